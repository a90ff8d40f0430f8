//! Running programs and saying what takes how long.

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

/// What went wrong, for a developer.
pub(crate) struct Failed(pub(crate) String);

/// An error with its causes.
pub(crate) fn failed(error: impl std::error::Error) -> Failed {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(inner) = cause {
        text += &format!(": {inner}");
        cause = inner.source();
    }
    Failed(text)
}

/// Runs on this thread.
pub(crate) fn block_on<T>(work: impl Future<Output = Result<T, Failed>>) -> Result<T, Failed> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| Failed(format!("cannot start: {error}")))?.block_on(work)
}

/// Prints the step's name before and its duration after it.
pub(crate) fn step(name: &str, run: impl FnOnce() -> Result<(), Failed>) -> Result<(), Failed> {
    eprintln!("\n== {name}");
    #[expect(clippy::disallowed_methods, reason = "progress for a person at the terminal")]
    let started = std::time::Instant::now();
    run()?;
    eprintln!("== {name}: {:.1} s", started.elapsed().as_secs_f64());
    Ok(())
}

/// Runs a program to its end; anything but exit code 0 is a failure.
pub(crate) fn command(program: &str, arguments: &[&str], variables: &[(&str, &str)]) -> Result<(), Failed> {
    let shown = format!("{program} {}", arguments.join(" "));
    let status = Command::new(program)
        .args(arguments)
        .envs(variables.iter().copied())
        .status()
        .map_err(|error| Failed(format!("cannot run `{shown}`: {error}")))?;
    if status.success() { Ok(()) } else { Err(Failed(format!("`{shown}` failed: {status}"))) }
}

pub(crate) fn cargo(arguments: &[&str]) -> Result<(), Failed> {
    command(&cargo_program(), arguments, &[])
}

pub(crate) fn cargo_program() -> String {
    std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned())
}

/// Cargo's build folder.
pub(crate) fn target() -> PathBuf {
    std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| PathBuf::from("target"), PathBuf::from)
}

/// Where the end-to-end tests build their programs in other languages.
pub(crate) fn clients() -> String {
    target().join("e2e").display().to_string()
}

const BUILD_RELEASE: [&str; 4] = ["build", "--release", "--package", "hulse"];

/// The release build, in the time that other steps leave the cores idle. Stopped when dropped; [`release_binary`] does what is left, and
/// says what is wrong.
pub(crate) struct HeadStart(Option<Child>);

impl HeadStart {
    pub(crate) fn begin() -> HeadStart {
        let mut nice = Command::new("nice");
        HeadStart(nice.args(["-n", "19", &cargo_program()]).args(BUILD_RELEASE).stderr(Stdio::null()).spawn().ok())
    }
}

impl Drop for HeadStart {
    fn drop(&mut self) {
        if let Some(build) = &mut self.0 {
            // It may have ended already.
            let _ = build.kill().and_then(|()| build.wait());
        }
    }
}

/// Builds the release binary and returns where it is.
pub(crate) fn release_binary() -> Result<String, Failed> {
    cargo(&BUILD_RELEASE)?;
    Ok(target().join("release/hulse").display().to_string())
}

/// The same code, for tools that name its functions.
pub(crate) fn release_binary_with_symbols() -> Result<String, Failed> {
    cargo(&["rustc", "--release", "--package", "hulse", "--bin", "hulse", "--", "-C", "strip=none"])?;
    Ok(target().join("release/hulse").display().to_string())
}

/// What a program prints.
pub(crate) fn output(program: &str, arguments: &[&str]) -> Result<Vec<u8>, Failed> {
    let shown = format!("{program} {}", arguments.join(" "));
    let done = Command::new(program)
        .args(arguments)
        .output()
        .map_err(|error| Failed(format!("cannot run `{shown}`: {error}")))?;
    if done.status.success() {
        Ok(done.stdout)
    } else {
        Err(Failed(format!("`{shown}` failed: {}", String::from_utf8_lossy(&done.stderr))))
    }
}
