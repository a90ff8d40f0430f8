//! Builds the Rust test programs of both workspaces and runs several at a time.
//!
//! `cargo test` runs one program after another, so the cores idle whenever a program waits for a timer or a server.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::thread;

use serde::Deserialize;
use xtask::compute;
use xtask::run::{self, Failed, failed};

use crate::steps::timed;

/// One executable of unit or integration tests.
pub(crate) struct TestProgram {
    executable: PathBuf,
    /// The directory of its crate, in which cargo would run it.
    directory: PathBuf,
    /// The directory name of its crate and the name of its target.
    name: String,
}

/// The fields of cargo's `compiler-artifact` message that identify a test program.
#[derive(Deserialize)]
struct Artifact {
    executable: PathBuf,
    manifest_path: PathBuf,
    target: Target,
    profile: Profile,
}

#[derive(Deserialize)]
struct Target {
    name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Compiles all test programs.
pub(crate) fn build() -> Result<Vec<TestProgram>, Failed> {
    let mut programs = build_with(run::child(run::cargo_program()).arg("test"))?;
    programs.extend(build_with(&mut compute::child("test"))?);
    Ok(programs)
}

fn build_with(cargo: &mut Command) -> Result<Vec<TestProgram>, Failed> {
    cargo.args(["--workspace", "--no-run", "--message-format", "json-render-diagnostics"]);
    let built = cargo.stderr(Stdio::inherit()).output().map_err(failed)?;
    let programs = test_programs(&String::from_utf8_lossy(&built.stdout));
    match (built.status.success(), programs.is_empty()) {
        (false, _) => Err(Failed("the tests do not compile".to_owned())),
        (true, true) => Err(Failed("cargo's output names no test program".to_owned())),
        (true, false) => Ok(programs),
    }
}

fn test_programs(messages: &str) -> Vec<TestProgram> {
    let artifacts = messages.lines().filter_map(|line| serde_json::from_str::<Artifact>(line).ok());
    let program = |Artifact { executable, manifest_path, target, .. }| {
        let directory = manifest_path.parent().unwrap_or(Path::new(".")).to_owned();
        let name = format!("{}/{}", directory.file_name().unwrap_or_default().display(), target.name);
        TestProgram { executable, directory, name }
    };
    artifacts.filter(|artifact| artifact.profile.test).map(program).collect()
}

/// Runs all `programs`, also after one has failed, and prints the output of each in one piece when it ends.
pub(crate) fn run(mut programs: Vec<TestProgram>) -> Result<(), Failed> {
    // Integration tests take longest, so they start first. The queue is emptied from its end.
    programs.sort_by_key(|program| program.name.ends_with("/integration"));
    let queue = Mutex::new(programs);
    let next = || queue.lock().expect("nothing panics while it holds the queue").pop();
    let work = || std::iter::from_fn(next).filter(|program| !passes(program)).map(|program| program.name).collect();
    let failures: Vec<String> = thread::scope(|scope| {
        let workers: Vec<_> = (0..crate::cores() + 1).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().unwrap_or_else(|_| vec!["the runner".to_owned()])).collect()
    });
    if failures.is_empty() { Ok(()) } else { Err(Failed(format!("tests failed in {}", failures.join(", ")))) }
}

fn passes(TestProgram { executable, directory, name }: &TestProgram) -> bool {
    let mut program = run::child(executable);
    program.arg("--quiet").current_dir(directory).env("CARGO_MANIFEST_DIR", directory);
    let (output, took) = timed(|| program.output());
    let (passed, text) = match output {
        Ok(output) => {
            let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
            let ending = if output.status.success() { String::new() } else { format!("\n{}", output.status) };
            (output.status.success(), format!("{stderr}{}{ending}", stdout.trim()))
        }
        Err(error) => (false, format!("cannot run {}: {error}", executable.display())),
    };
    // The verdict stands even if nobody reads the output.
    let _ = writeln!(std::io::stdout().lock(), "-- {name} ({:.1} s)\n{text}", took.as_secs_f64());
    passed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_executables_built_as_tests_are_run() {
        let artifact = |executable: &str, test: bool| {
            format!(
                r#"{{"executable":{executable},"manifest_path":"/w/topics/Cargo.toml","target":{{"name":"unit"}},"profile":{{"test":{test}}}}}"#
            )
        };
        let messages = [artifact("null", false), artifact(r#""/t/example""#, false), artifact(r#""/t/tests""#, true)];
        let found = test_programs(&(messages.join("\n") + "\n{\"reason\":\"build-finished\"}"));
        let [TestProgram { executable, directory, name }] = &found[..] else { panic!("{} programs", found.len()) };
        assert_eq!(
            (executable.to_str(), directory.to_str(), &**name),
            (Some("/t/tests"), Some("/w/topics"), "topics/unit")
        );
    }

    #[test]
    fn a_program_that_fails_or_cannot_start_fails_the_run() {
        let program =
            |name: &str| TestProgram { executable: name.into(), directory: ".".into(), name: name.to_owned() };
        assert!(run(vec![program("true"), program("true")]).is_ok());
        for bad in ["false", "/no/such/program"] {
            let Failed(message) = run(vec![program("true"), program(bad), program("true")]).unwrap_err();
            assert_eq!(message, format!("tests failed in {bad}"));
        }
    }
}
