//! The static checks of `cargo xtask lint`, quickest first.

mod console;
mod core_size;
mod crates;
mod documents;
mod formats;
mod python;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use xtask::compute;
use xtask::run::{self, Failed, cargo};

use crate::prerequisites::{CARGO_DENY, CLIPPY, GIT, MDBOOK, NODE, PYTHON, RUSTFMT, WASM_TARGET};
use crate::steps::{Runner, Step};

/// Runs `cargo xtask lint`: the checks with these `names`, or all of them. It stops at the first that fails.
pub(crate) fn run(runner: &mut Runner, names: &[&str]) -> Result<(), Failed> {
    if names == ["quick"] {
        return runner.run_until_failure(&quick());
    }
    let mut steps = Vec::from_iter([quick(), clippy(), clippy_on_compute()].into_iter().flatten());
    let known = Vec::from_iter(steps.iter().map(|step| step.name.as_str()));
    if let Some(name) = names.iter().find(|name| !known.contains(name)) {
        return Err(Failed(format!("unknown lint `{name}`: use `quick` alone, or some of `{}`", known.join("`, `"))));
    }
    steps.retain(|step| names.is_empty() || names.contains(&step.name.as_str()));
    runner.run_until_failure(&steps)
}

/// Returns the checks that compile nothing.
pub(crate) fn quick() -> Vec<Step> {
    vec![
        Step::new("format", &[RUSTFMT], || {
            cargo(&["fmt", "--all", "--check"])?;
            cargo(&["fmt", compute::MANIFEST, "--all", "--check"])
        }),
        Step::new("crates", &[], || crates::check(&packages(&[])?)),
        Step::new("licences", &[CARGO_DENY], || {
            cargo(&["deny", "--locked", "check", "licenses", "bans"])?;
            let advice = "If a crate that compute/ uses has new dependencies, run `cargo update --workspace` there.";
            cargo(&["deny", compute::MANIFEST, "--locked", "check", "--allow=unused-wrapper", "licenses", "bans"])
                .map_err(|Failed(why)| Failed(format!("{why}\n{advice}")))
        }),
        Step::new("documents", &[GIT], documents::check),
        Step::new("stored formats", &[GIT], formats::check),
        Step::new("manual", &[PYTHON, MDBOOK], crate::site::build),
        Step::new("size of the core", &[GIT], core_size::check),
        Step::new("ruff and mypy", &[GIT, PYTHON], python::check),
        Step::new("eslint and tsc", &[NODE], console::check),
    ]
}

/// Returns the steps that run clippy on the first workspace.
pub(crate) fn clippy() -> Vec<Step> {
    vec![
        Step::new("clippy", &[CLIPPY], || {
            cargo(&["clippy", "--workspace", "--all-targets", "--", "--deny", "warnings"])
        }),
        Step::new("clippy: no features", &[CLIPPY], || clippy_with_feature("")),
    ]
}

/// Returns the steps that run clippy on the second workspace.
pub(crate) fn clippy_on_compute() -> Vec<Step> {
    let clippy =
        |selection: &[&str]| compute::cargo("clippy", &[selection, &["--", "--deny", "warnings"]].concat(), &[]);
    vec![
        Step::new("clippy: compute", &[CLIPPY], move || clippy(&["--workspace", "--all-targets"])),
        // The guest crate is empty on every other target.
        Step::new("clippy: WebAssembly", &[CLIPPY, WASM_TARGET], move || {
            clippy(&["--package=hulse-function", "--lib", "--examples", "--target", compute::MODULE_TARGET])
        }),
    ]
}

/// Returns the directory of the second workspace, and those of all crates and targets that it has or uses by path.
pub(crate) fn directories_of_compute() -> Result<Vec<String>, Failed> {
    let packages = packages(&[compute::MANIFEST])?;
    let own = packages.iter().filter(|package| package.source.is_none());
    let files = own.flat_map(|own| own.targets.iter().map(|target| &target.src_path).chain([&own.manifest_path]));
    let directories = files.filter_map(|file| file.parent()).chain([Path::new("compute")]);
    Ok(directories.map(|directory| directory.display().to_string()).collect())
}

/// Runs clippy on the library `hulse` once for each feature that a program can choose by itself.
pub(crate) fn clippy_with_each_feature() -> Result<(), Failed> {
    let packages = packages(&[])?;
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

/// Lists the crates and libraries of the first workspace, or of the one that the `options` choose.
fn packages(options: &[&str]) -> Result<Vec<Package>, Failed> {
    #[derive(Deserialize)]
    struct Metadata {
        packages: Vec<Package>,
    }
    let arguments = [&["metadata", "--format-version", "1", "--locked", "--all-features"], options].concat();
    let json = run::output(&run::cargo_program(), &arguments)?;
    let metadata: Metadata =
        serde_json::from_slice(&json).map_err(|error| Failed(format!("cannot read cargo's metadata: {error}")))?;
    Ok(metadata.packages)
}
