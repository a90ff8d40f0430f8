//! Runs other programs and turns their failures into one error type.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::process::Command;

/// A failure, described for the developer who ran the command.
#[derive(Debug)]
pub struct Failed(pub String);

/// Describes `error` together with its chain of causes.
pub fn failed(error: impl std::error::Error) -> Failed {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        text += &format!(": {inner}");
        cause = inner.source();
    }
    Failed(text)
}

/// Prepares a child process that does not inherit the variables by which `cargo run` describes this package.
///
/// Build scripts such as that of `ring` watch these variables. A child cargo that saw them would rebuild what a cargo
/// started from the shell has just built, and the other way round.
pub fn child(program: impl AsRef<OsStr>) -> Command {
    let mut child = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(describes_this_package) {
            child.env_remove(name);
        }
    }
    child
}

fn describes_this_package(variable: &str) -> bool {
    variable.starts_with("CARGO_PKG_") || variable.starts_with("CARGO_MANIFEST_") || variable == "OUT_DIR"
}

/// Runs a program to its end with additional environment variables. Any exit code but 0 is a failure.
pub fn command(program: &str, arguments: &[&str], variables: &[(&str, &str)]) -> Result<(), Failed> {
    let shown = format!("{program} {}", arguments.join(" "));
    let status = child(program)
        .args(arguments)
        .envs(variables.iter().copied())
        .status()
        .map_err(|error| Failed(format!("cannot run `{shown}`: {error}")))?;
    if status.success() { Ok(()) } else { Err(Failed(format!("`{shown}` failed: {status}"))) }
}

/// Runs a program to its end and returns its standard output. Its standard error is shown only if it fails.
pub fn output(program: &str, arguments: &[&str]) -> Result<Vec<u8>, Failed> {
    let shown = format!("{program} {}", arguments.join(" "));
    let done =
        child(program).args(arguments).output().map_err(|error| Failed(format!("cannot run `{shown}`: {error}")))?;
    if done.status.success() {
        Ok(done.stdout)
    } else {
        Err(Failed(format!("`{shown}` failed: {}", String::from_utf8_lossy(&done.stderr))))
    }
}

/// Runs cargo to its end.
pub fn cargo(arguments: &[&str]) -> Result<(), Failed> {
    command(&cargo_program(), arguments, &[])
}

/// Returns the cargo that started this program, so that both use the same toolchain.
pub fn cargo_program() -> String {
    std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned())
}

/// Returns cargo's build directory. The path is absolute, because tests start programs in other directories.
pub fn target() -> PathBuf {
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| PathBuf::from("target"), PathBuf::from);
    std::path::absolute(&target).unwrap_or(target)
}

/// Returns the directory in which the end-to-end tests build their Java and Go programs.
pub fn clients() -> String {
    target().join("e2e").display().to_string()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_child_keeps_the_users_cargo_settings_and_loses_the_package_description() {
        let script = r#"echo "${CARGO_MANIFEST_DIR-unset} ${CARGO_PKG_NAME-unset} ${PROPTEST_RNG_SEED+kept}""#;
        assert!(std::env::var_os("CARGO_MANIFEST_DIR").is_some());
        assert_eq!(super::output("sh", &["-c", script]).unwrap(), b"unset unset kept\n");
    }
}
