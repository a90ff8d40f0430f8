//! The static checks of `cargo xtask lint`, quickest first.

mod console;
mod core_size;
mod crates;
mod documents;
mod python;

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use xtask::compute;
use xtask::run::{self, Failed, cargo};

use crate::prerequisites::{CARGO_DENY, CLIPPY, GIT, MDBOOK, NODE, PYTHON, RUSTFMT, WASM_TARGET};
use crate::steps::Steps;

/// Runs the checks that compile nothing, and stops at the first that fails.
pub(crate) fn quick(steps: &mut Steps) -> Result<(), Failed> {
    steps.run_with("format", &[RUSTFMT], || {
        cargo(&["fmt", "--all", "--check"])?;
        cargo(&["fmt", compute::MANIFEST, "--all", "--check"])
    })?;
    steps.run("crates", || crates::check(&packages()?))?;
    steps.run_with("licences", &[CARGO_DENY], || {
        cargo(&["deny", "--locked", "check", "licenses"])?;
        let advice = "If a crate that compute/ uses has new dependencies, run `cargo update --workspace` there.";
        cargo(&["deny", compute::MANIFEST, "--locked", "check", "licenses"])
            .map_err(|Failed(why)| Failed(format!("{why}\n{advice}")))
    })?;
    steps.run_with("documents", &[GIT], documents::check)?;
    steps.run_with("manual", &[PYTHON, MDBOOK], crate::site::build)?;
    steps.run_with("size of the core", &[GIT], core_size::check)?;
    steps.run_with("ruff and mypy", &[GIT, PYTHON], python::check)?;
    steps.run_with("eslint and tsc", &[NODE], console::check)
}

/// Runs clippy on both workspaces.
pub(crate) fn clippy(steps: &mut Steps) -> Result<(), Failed> {
    steps.run_with("clippy", &[CLIPPY], || {
        cargo(&["clippy", "--workspace", "--all-targets", "--", "--deny", "warnings"])
    })?;
    steps.run_with("clippy: no features", &[CLIPPY], || clippy_with_feature(""))?;
    let clippy =
        |selection: &[&str]| compute::cargo("clippy", &[selection, &["--", "--deny", "warnings"]].concat(), &[]);
    steps.run_with("clippy: compute", &[CLIPPY], || clippy(&["--workspace", "--all-targets"]))?;
    // The guest crate is empty on every other target.
    steps.run_with("clippy: WebAssembly", &[CLIPPY, WASM_TARGET], || {
        clippy(&["--package=hulse-function", "--lib", "--examples", "--target", compute::MODULE_TARGET])
    })
}

/// Runs clippy on the library `hulse` once for each feature that a program can choose by itself.
pub(crate) fn clippy_with_each_feature() -> Result<(), Failed> {
    let packages = packages()?;
    let features = packages.iter().filter(|package| package.name == "hulse").flat_map(|hulse| hulse.features.keys());
    features.map(String::as_str).filter(|name| !["default", "cli"].contains(name)).try_for_each(clippy_with_feature)
}

/// Runs clippy on the library `hulse` with only this feature, which may be empty.
fn clippy_with_feature(feature: &str) -> Result<(), Failed> {
    // With `unified-features`, the libraries are those that have been checked already.
    let packages = ["clippy", "--package=hulse", "--package=unified-features", "--lib", "--no-default-features"];
    cargo(&[&packages[..], &["--features", feature, "--", "--deny", "warnings"]].concat())
}

/// A crate of the workspace or a library, as `cargo metadata` describes it.
#[derive(Deserialize)]
struct Package {
    name: String,
    /// The registry that it comes from, or `None` for a crate of the workspace.
    source: Option<String>,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
    targets: Vec<Target>,
    features: BTreeMap<String, Vec<String>>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `dev` or `build`, or `None` for a normal dependency.
    kind: Option<String>,
}

#[derive(Deserialize)]
struct Target {
    kind: Vec<String>,
    src_path: PathBuf,
    doctest: bool,
}

/// Lists the crates of the first workspace and their libraries.
fn packages() -> Result<Vec<Package>, Failed> {
    #[derive(Deserialize)]
    struct Metadata {
        packages: Vec<Package>,
    }
    let json =
        run::output(&run::cargo_program(), &["metadata", "--format-version", "1", "--locked", "--all-features"])?;
    let metadata: Metadata =
        serde_json::from_slice(&json).map_err(|error| Failed(format!("cannot read cargo's metadata: {error}")))?;
    Ok(metadata.packages)
}
