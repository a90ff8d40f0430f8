//! Finds the fuzz targets in the sources, so that they can be listed without a build.
//!
//! A test of the `fuzz` crate checks that its table has exactly these targets.

use std::fs;
use std::path::{Path, PathBuf};

use crate::run::{Failed, failed};

/// A function `pub fn NAME(input: &[u8])` in a crate's `src/fuzz.rs`.
#[derive(Debug, PartialEq, Eq)]
pub struct FuzzTarget {
    pub name: String,
    /// The directory of its crate.
    pub package: String,
    /// The first sentence of its doc comment.
    pub about: String,
}

/// Returns the targets of the workspace at `root`, sorted by name. A `src/fuzz.rs` without a target is an error.
pub fn find(root: &Path) -> Result<Vec<FuzzTarget>, Failed> {
    let mut targets = Vec::new();
    // A crate is one or two levels below `crates`.
    let groups = children(&root.join("crates"));
    let crates = groups.iter().flat_map(|group| children(group)).chain(groups.iter().cloned());
    for directory in crates.filter(|directory| directory.join("src/fuzz.rs").exists()) {
        let (package, file) =
            (directory.file_name().unwrap_or_default().to_string_lossy(), directory.join("src/fuzz.rs"));
        let found = parse(&package, &fs::read_to_string(&file).map_err(failed)?);
        if found.is_empty() {
            return Err(Failed(format!("{} has no `pub fn NAME(input: &[u8])`", file.display())));
        }
        targets.extend(found);
    }
    targets.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(targets)
}

fn children(directory: &Path) -> Vec<PathBuf> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn parse(package: &str, source: &str) -> Vec<FuzzTarget> {
    let target = |item: &str| {
        let name = item.lines().find_map(|line| line.strip_prefix("pub fn ")?.strip_suffix("(input: &[u8]) {"))?;
        let comment = item.lines().filter_map(|line| line.strip_prefix("/// ")).collect::<Vec<_>>().join(" ");
        let sentence = comment.split(". ").next().unwrap_or_default();
        Some(FuzzTarget {
            name: name.to_owned(),
            package: package.to_owned(),
            about: sentence.trim_end_matches('.').to_owned(),
        })
    };
    source.split("\n\n").filter_map(target).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_functions_of_an_input_are_targets() {
        let source =
            "/// Reads\n/// a. More.\npub fn a(input: &[u8]) {\n}\n\nfn b(input: &[u8]) {\n}\n\npub fn c() {\n}\n";
        assert_eq!(
            parse("p", source),
            [FuzzTarget { name: "a".to_owned(), package: "p".to_owned(), about: "Reads a".to_owned() }]
        );
    }
}
