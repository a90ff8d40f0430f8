//! Builds the server and the developer tools, and says where the binaries are.

use crate::run::{self, Failed, cargo};

/// Builds the release binary of the server, with its functions ordered as in the packages, and returns its path.
pub fn release_binary() -> Result<String, Failed> {
    crate::order::build(path("release/hulse").as_ref(), &[], &[])?;
    Ok(path("release/hulse"))
}

/// Builds the release binary with its symbols, for profilers, and returns its path. The machine code is the same.
pub fn release_binary_with_symbols() -> Result<String, Failed> {
    cargo(&["rustc", "--release", "--package", "hulse", "--bin", "hulse", "--", "-C", "strip=none"])?;
    Ok(path("release/hulse"))
}

/// Builds the binary of `package` in the dev profile and returns its path.
///
/// It is built with the library features of the tests, so it reuses every crate that `cargo test` has compiled.
pub fn dev_binary(package: &str) -> Result<String, Failed> {
    cargo(&["build", "--package", package, "--package", "unified-features"])?;
    Ok(path(&format!("debug/{package}")))
}

fn path(in_target: &str) -> String {
    run::target().join(in_target).display().to_string()
}
