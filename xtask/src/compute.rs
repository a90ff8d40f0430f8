//! Builds the second workspace, `compute/`, in a build directory of its own.

use std::process::Command;

use crate::run::{self, Failed};

/// The target for which functions are compiled.
pub const MODULE_TARGET: &str = "wasm32-unknown-unknown";

/// The option that makes a cargo command work on the second workspace.
pub const MANIFEST: &str = "--manifest-path=compute/Cargo.toml";

/// Returns the build directory. `tests/e2e/support/wasm_support.py` looks there too.
pub fn target() -> String {
    run::target().join("compute").display().to_string()
}

/// Prepares the cargo command `verb` for the second workspace.
pub fn child(verb: &str) -> Command {
    let mut cargo = run::child(run::cargo_program());
    cargo.args([verb, MANIFEST, "--locked"]).env("CARGO_TARGET_DIR", target());
    cargo
}

/// Runs the cargo command `verb` in the second workspace, with additional environment variables.
pub fn cargo(verb: &str, arguments: &[&str], variables: &[(&str, &str)]) -> Result<(), Failed> {
    let target = target();
    let variables = [variables, &[("CARGO_TARGET_DIR", &target)]].concat();
    run::command(&run::cargo_program(), &[&[verb, MANIFEST, "--locked"], arguments].concat(), &variables)
}

/// Builds the programs that the end-to-end tests need, in the dev profile.
pub fn build_for_tests() -> Result<(), Failed> {
    // With the test targets, the libraries have the same features as for the tests and are compiled only once.
    cargo("build", &["--all-targets"], &[])
}

/// Builds the example modules, which needs [`MODULE_TARGET`].
pub fn build_modules() -> Result<(), Failed> {
    cargo("build", &["--package=hulse-function", "--examples", "--profile=module", "--target", MODULE_TARGET], &[])
}

/// Builds the release binary of `hulse-io` and returns its path.
pub fn release_binary() -> Result<String, Failed> {
    cargo("build", &["--release", "--package=hulse-io"], &[])?;
    Ok(format!("{}/release/hulse-io", target()))
}
