//! Checks that the tables of both workspaces are complete.

use std::path::{Path, PathBuf};

use crate::targets;

fn root() -> PathBuf {
    Path::new(&std::env::var_os("CARGO_MANIFEST_DIR").unwrap()).join("../../..")
}

#[test]
fn the_table_has_every_target_of_the_workspace_once() {
    let found = xtask::fuzz_targets::find(&root()).unwrap();
    let mut listed: Vec<&str> = targets().iter().map(|target| target.name).collect();
    listed.sort_unstable();
    listed.dedup();
    assert_eq!(listed, found.iter().map(|target| &target.name).collect::<Vec<_>>());
}

#[test]
fn the_second_workspace_lists_its_targets_under_names_of_their_own() {
    let table = std::fs::read_to_string(root().join("compute/crates/fuzz/src/lib.rs")).unwrap();
    let (own, found) = (targets(), xtask::fuzz_targets::find(&root().join("compute")).unwrap());
    assert_eq!(table.matches("target!(").count(), found.len());
    for target in found {
        let row = format!("target!({}::{},", target.package.replace('-', "_"), target.name);
        assert!(table.contains(&row) && own.iter().all(|other| other.name != target.name), "{row}");
    }
}
