//! Runs the end-to-end tests: the real server binary, driven by the official clients under pytest.

use std::collections::BTreeMap;
use std::path::Path;

use xtask::run::{self, Failed, failed};
use xtask::{build, compute};

use crate::lanes::Lane;
use crate::prerequisites::{PYTHON, WASM_TARGET};
use crate::python;
use crate::steps::Step;

/// The tests mostly wait, so several share a core.
const WORKERS_PER_CORE: usize = 2;

/// `tests/e2e/hulse.py` divides the ports among eight workers, and the last is the [`SPARE_WORKER`].
const MAX_WORKERS: usize = 7;

/// The name of the worker whose ports and addresses a long run can use beside pytest.
pub(crate) const SPARE_WORKER: &str = "gw7";

/// Runs `cargo xtask end-to-end`. All `arguments` but `--release` go to pytest.
pub(crate) fn command(arguments: &[&str]) -> Result<(), Failed> {
    let (release, arguments): (Vec<&str>, Vec<&str>) = arguments.iter().partition(|argument| **argument == "--release");
    let server = if release.is_empty() { build::dev_binary("hulse")? } else { build::release_binary()? };
    let arguments = with_test_directories(&arguments);
    if needs_compute(&arguments) {
        build_compute()?;
    }
    pytest(&server, &arguments)
}

/// Runs the tests that the arguments in `selection` choose against `server`, and returns those that were skipped.
pub(crate) fn run(server: &str, selection: &[&str]) -> Result<Vec<String>, Failed> {
    let report = run::target().join("e2e-report.xml");
    let report_option = format!("--junit-xml={}", report.display());
    pytest(server, &with_test_directories(&[&["--durations", "10", &report_option], selection].concat()))?;
    Ok(skipped_in(&std::fs::read_to_string(report).map_err(failed)?))
}

/// Divides the tests that have these `markers` into `count` steps, and one more for those with a browser.
/// `build` returns the path of the server.
pub(crate) fn shards(
    part: &str,
    count: u32,
    markers: &'static str,
    build: fn() -> Result<String, Failed>,
) -> impl Iterator<Item = Step> {
    let with_browser = Step::with_skips(format!("end-to-end: {part}, browser"), &[PYTHON], move || {
        run(&build()?, &["-m", &format!("({markers}) and browser")])
    });
    let shards = (1..=count).map(move |number| {
        Step::with_skips(format!("end-to-end: {part} {number}/{count}"), &[PYTHON], move || {
            run(&build()?, &["-m", &format!("({markers}) and not browser"), &format!("--shard={number}/{count}")])
        })
    });
    shards.chain([with_browser.in_lane(Lane::Last)])
}

/// Builds the programs and modules that the tests of functions, connectors and SQL start.
pub(crate) fn build_compute() -> Result<(), Failed> {
    compute::build_for_tests()?;
    if (WASM_TARGET.provide)() { compute::build_modules() } else { Ok(()) }
}

fn skipped_in(report: &str) -> Vec<String> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for rest in report.split(r#"<skipped type="pytest.skip" message=""#).skip(1) {
        *counts.entry(rest.split_once('"').map_or(rest, |(reason, _)| reason)).or_default() += 1;
    }
    counts.iter().map(|(reason, count)| format!("{count} of the end-to-end tests: {reason}")).collect()
}

fn pytest(server: &str, arguments: &[String]) -> Result<(), Failed> {
    let workers = (crate::cores() * WORKERS_PER_CORE).min(MAX_WORKERS).to_string();
    // The summary names skipped tests with their reason, and failed tests last, where a shortened log keeps them.
    let options = ["-m", "pytest", "-q", "-rsfE", "-n", &workers, "--dist", "worksteal"];
    // Without a path among the arguments, `pytest.ini` selects all of `tests/e2e`.
    python::run(server, &options.into_iter().chain(arguments.iter().map(String::as_str)).collect::<Vec<_>>())
}

/// Returns whether pytest may run tests of functions. The others do not wait minutes for the second workspace.
fn needs_compute(arguments: &[String]) -> bool {
    let is_path =
        |argument: &&String| !argument.starts_with('-') && (argument.contains(".py") || argument.contains("e2e/"));
    let mut paths = arguments.iter().filter(is_path).peekable();
    paths.peek().is_none()
        || paths.any(|path| ["e2e/functions", "e2e/connectors", "e2e/sql"].iter().any(|name| path.contains(name)))
}

fn with_test_directories(arguments: &[&str]) -> Vec<String> {
    arguments.iter().map(|argument| with_test_directory(argument, Path::new("tests/e2e"))).collect()
}

/// Completes `test_rest.py` or `test_rest.py::name` to a path from the root of the workspace.
fn with_test_directory(argument: &str, tests: &Path) -> String {
    let file = argument.split("::").next().unwrap_or(argument);
    if !file.ends_with(".py") || file.starts_with('-') || Path::new(file).iter().count() > 1 {
        return argument.to_owned();
    }
    let mut subjects = std::fs::read_dir(tests).into_iter().flatten().flatten().map(|entry| entry.path());
    let directory = subjects.find(|directory| directory.join(file).exists());
    format!("{}/{argument}", directory.as_deref().unwrap_or(tests).display())
}

#[cfg(test)]
mod tests {
    #[test]
    fn skipped_tests_are_counted_by_reason() {
        let case = |why| {
            format!(r#"<testcase name="t"><skipped type="pytest.skip" message="{why}">t.py:1</skipped></testcase>"#)
        };
        let lines = super::skipped_in(&["no go", "no etcd", "no go"].map(case).concat());
        assert_eq!(lines, ["1 of the end-to-end tests: no etcd", "2 of the end-to-end tests: no go"]);
    }

    #[test]
    fn the_second_workspace_is_built_only_for_tests_of_functions() {
        let check = |line: &str| super::needs_compute(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert!(check("-k slow") && check("--ignore=test_rest.py") && check("test_rest.py tests/e2e/sql"));
        assert!(check("tests/e2e/functions/test_function_wasm.py::a") && !check("tests/e2e/protocols"));
        assert!(!check("test_rest.py -k function"));
    }

    #[test]
    fn bare_file_names_are_looked_up_in_the_test_directory() {
        for (given, expected) in [
            ("test_rest.py", "../tests/e2e/test_rest.py"),
            ("test_rest.py::test_a[b/c]", "../tests/e2e/test_rest.py::test_a[b/c]"),
            ("test_mqtt.py", "../tests/e2e/protocols/test_mqtt.py"),
            ("tests/e2e/test_rest.py", "tests/e2e/test_rest.py"),
            ("--ignore=test_rest.py", "--ignore=test_rest.py"),
            ("-k", "-k"),
        ] {
            assert_eq!(super::with_test_directory(given, "../tests/e2e".as_ref()), expected);
        }
    }
}
