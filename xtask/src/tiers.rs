//! The parts of `cargo xtask test`. The first is the gate, which `.ci/run` calls, and all together are the whole check.
//!
//! A test belongs to the gate unless it has a marker: `#[ignore = "long"]` in Rust, and `long`, `release` or `compute`
//! in pytest. An interruption loses the step that is running, so a step should take less than twenty minutes.
//! After the gate, the steps run in [`lanes`].

use std::fmt::Write;
use std::path::Path;

use xtask::run::{self, Failed, cargo, failed};
use xtask::{build, compute};

use crate::changes::Changed;
use crate::journal::{self, Journal};
use crate::lanes::{self, Lane, Order};
use crate::prerequisites::{CLIPPY, DOCKER, ETCD, GIT, KUBERNETES, MAVEN, PYTHON, Prerequisite, VALGRIND, ZOOKEEPER};
use crate::steps::{EarlierResults, Runner, Step};
use crate::{end_to_end, lint, python, seeds};

/// The name of a part, and its steps for a seed.
type Part = (&'static str, fn(u64) -> Vec<Step>);

/// Each part builds what it needs, so they can run on separate machines.
const PARTS: [Part; 5] =
    [(GATE, gate), ("long", long), ("release", release), (COMPUTE, compute), ("containers", containers)];
const GATE: &str = "gate";
const COMPUTE: &str = "compute";

/// Selects the end-to-end tests of the gate.
const UNMARKED: &str = "not (long or release or compute)";

/// The end-to-end tests that send the most unusual input or corrupt the most data. Their long tests run against the dev
/// binary too, whose overflow checks and debug assertions find what the release binary would pass over.
const UNUSUAL_INPUT: [&str; 6] =
    ["test_admin.py", "test_faults.py", "test_messages.py", "test_rest.py", "test_strangers.py", "test_websocket.py"];

/// The long simulations are divided into steps by these parts of their names. The first that matches counts, and a last
/// step has all other long tests.
const LONG_TESTS: [&str; 5] =
    ["scripted::year::", "scripted::old_data::", "simulation::scripted::", "injected_bugs_are_found", "simulation::"];
const OTHER_TESTS: &str = "other tests";

/// The numbers of steps into which the end-to-end tests of a part are divided.
const RELEASE_SHARDS: u32 = 8;
const COMPUTE_SHARDS: u32 = 4;

/// The steps of `kubernetes_run.py`, in groups that share an installation.
const KUBERNETES_STEPS: [(&str, &[&str]); 3] = [
    ("upgrade", &["upgrade", "roll_back", "roll_back_chart"]),
    ("changes", &["reconfigure", "renew_certificate", "delete_pod", "scale", "enlarge_volumes"]),
    ("losses", &["lose_etcd_volume", "lose_data_volume", "delete_all_pods", "restore_metadata"]),
];

/// Runs `cargo xtask test`. Only a failure of the gate stops the other parts.
pub(crate) fn run(runner: &mut Runner, arguments: &[&str]) -> Result<(), Failed> {
    let (options, names): (Vec<&str>, Vec<&str>) = arguments.iter().partition(|argument| argument.starts_with('-'));
    let parts = select(&names)?;
    let journal = Journal::open(Path::new("."), &run::target().join("check"));
    match options[..] {
        [] => {}
        ["--again"] => journal.iter().try_for_each(Journal::forget_all)?,
        ["--missing"] => return require_finished(runner, journal?, &parts),
        _ => return Err(Failed("wrong options: see `cargo xtask test --help`".to_owned())),
    }
    let seed = journal.as_ref().map_or_else(|_| Ok(journal::new_seed()), Journal::seed)?;
    match journal {
        Ok(journal) => runner.use_journal(journal, earlier_results(&parts)),
        Err(Failed(why)) => runner.record_skipped(format!("the recording of results for the whole check: {why}")),
    }
    let has = |name| parts.iter().any(|part| part.0 == name);
    if has(GATE) {
        runner.run_until_failure(&gate(seed))?;
        if !has(COMPUTE) {
            check_compute_if_changed(runner)?;
        }
    }
    lanes::run_all(runner, &after_the_gate(&parts, seed), &names, seed)
}

/// Runs one lane of the parts with these `names`, for the `cargo xtask test` that has started this process.
pub(crate) fn run_lane(runner: &mut Runner, order: &str, names: &[&str]) -> Result<(), Failed> {
    let order: Order = serde_json::from_str(order).map_err(failed)?;
    lanes::serve(runner, &order, &after_the_gate(&select(names)?, order.seed))
}

fn after_the_gate(parts: &[Part], seed: u64) -> Vec<Step> {
    parts.iter().filter(|part| part.0 != GATE).flat_map(|part| part.1(seed)).collect()
}

/// Says what the whole check still lacks for the commit. It is empty if results are not recorded.
pub(crate) fn progress(runner: &Runner) -> String {
    let Some(journal) = runner.journal() else { return String::new() };
    match missing(runner, &PARTS).as_str() {
        "" => format!("\nCommit {} has passed the whole check.\n", journal.commit()),
        lines => format!("\nThe whole check of commit {} still lacks these steps:\n{lines}", journal.commit()),
    }
}

/// Fails unless the commit has passed these parts. It runs nothing.
fn require_finished(runner: &mut Runner, journal: Journal, parts: &[Part]) -> Result<(), Failed> {
    runner.use_journal(journal, EarlierResults::Take);
    for step in parts.iter().flat_map(|part| part.1(0)) {
        if let Some(passed) = runner.recorded(&step) {
            runner.record_left_out(&step, &passed);
        }
    }
    if missing(runner, parts).is_empty() { Ok(()) } else { Err(Failed("steps are missing".to_owned())) }
}

/// Formats a line for each of the `parts` that has steps without a result.
fn missing(runner: &Runner, parts: &[Part]) -> String {
    let mut lines = String::new();
    for (name, steps) in parts {
        // The names of the steps do not depend on the seed.
        let steps = steps(0);
        let missing = Vec::from_iter(steps.iter().filter(|step| runner.recorded(step).is_none()));
        if missing.len() == steps.len() {
            let _ = writeln!(lines, "- {name}: all {}", steps.len());
        } else if !missing.is_empty() {
            let _ = writeln!(lines, "- {name}: {}", Vec::from_iter(missing.iter().map(|step| &*step.name)).join("; "));
        }
    }
    lines
}

fn select(names: &[&str]) -> Result<Vec<Part>, Failed> {
    let known = PARTS.map(|(name, _)| name);
    match names.iter().find(|name| !known.contains(name)) {
        Some(name) => Err(Failed(format!("unknown part `{name}`: the parts are {}", known.join(", ")))),
        None => Ok(PARTS.into_iter().filter(|(name, _)| names.is_empty() || names.contains(name)).collect()),
    }
}

/// The gate by itself always runs all its steps.
fn earlier_results(parts: &[Part]) -> EarlierResults {
    if matches!(parts, [(GATE, _)]) { EarlierResults::RunAgain } else { EarlierResults::Take }
}

/// Makes one build of the first workspace, in the dev profile, and uses only fixed seeds.
fn gate(_seed: u64) -> Vec<Step> {
    let mut steps = lint::quick();
    steps.push(Step::new("cargo test: build", &[], || cargo(&["test", "--no-run"])));
    steps.push(Step::new("cargo test", &[], || cargo(&["test", "--no-fail-fast"])));
    steps.extend(lint::clippy());
    steps.push(Step::with_skips("end-to-end", &[PYTHON], || end_to_end::run(&dev_server()?, &["-m", UNMARKED])));
    steps
}

/// Adds the first steps of the part `compute` to the gate, if the second workspace or a crate that it uses has changed.
fn check_compute_if_changed(runner: &mut Runner) -> Result<(), Failed> {
    let steps = compute_in_gate();
    if !(GIT.provide)() {
        return runner.run_until_failure(&steps);
    }
    let inputs = lint::directories_of_compute()?;
    let inputs = Vec::from_iter(inputs.iter().map(String::as_str));
    let Some(changed) = Changed::find(Path::new("."), &inputs, &run::target().join("check/compute-inputs"))? else {
        runner.record_skipped("clippy and the Rust tests of compute: its inputs have not changed".to_owned());
        return Ok(());
    };
    runner.run_until_failure(&steps)?;
    if steps.iter().all(|step| runner.has_passed(step)) { changed.accept() } else { Ok(()) }
}

fn compute_in_gate() -> Vec<Step> {
    let mut steps = lint::clippy_on_compute();
    steps.push(Step::new("cargo test: compute", &[], || test_compute(&[])));
    steps
}

fn long(seed: u64) -> Vec<Step> {
    let ignored = |packages: &[&str], filters: &[String]| {
        let filters = Vec::from_iter(filters.iter().map(String::as_str));
        cargo(&[&["test", "--no-fail-fast"], packages, &["--", "--ignored"], &filters].concat())
    };
    let mut steps = Vec::from_iter(partition(&LONG_TESTS).into_iter().map(|(name, filters)| {
        let packages = ["--workspace", "--exclude=metadata", "--exclude=sim", "--exclude=metadata-remote"];
        // Some of the other tests have a real clock.
        let lane = if name == OTHER_TESTS { Lane::Main } else { Lane::Background };
        Step::new(format!("long: {name}"), &[], move || ignored(&packages, &filters)).in_lane(lane)
    }));
    steps.extend([
        // These open the embedded store thousands of times, which pays for a second build of their crates.
        Step::new("cargo test: crashes", &[], move || {
            ignored(&["--package=metadata", "--package=sim", "--config=profile.dev.package.redb.opt-level=1"], &[])
        })
        .in_lane(Lane::Background),
        Step::new("etcd and ZooKeeper", &[ETCD, ZOOKEEPER], move || ignored(&["--package=metadata-remote"], &[])),
        Step::new("clippy: each feature", &[CLIPPY], lint::clippy_with_each_feature).in_lane(Lane::Background),
        // Only here do the libraries lack the features that other crates add, as in a program that embeds a server.
        Step::new("check: embedded", &[], || cargo(&["check", "--package=hulse", "--lib", "--no-default-features"]))
            .in_lane(Lane::Background),
        Step::new("cargo test: no features", &[], || {
            cargo(&["test", "--package=hulse", "--no-default-features", "--test=integration"])
        }),
        Step::with_skips("end-to-end: long", &[PYTHON], || {
            end_to_end::run(&dev_server()?, &[&["-m", "long"], &UNUSUAL_INPUT[..]].concat())
        }),
    ]);
    steps.extend(seeds::first_workspace(seed));
    steps
}

/// Returns a name and the test program's arguments for each filter, and for the rest. Each test is selected once.
fn partition(filters: &[&str]) -> Vec<(String, Vec<String>)> {
    let skip = |earlier: &[&str]| Vec::from_iter(earlier.iter().map(|filter| format!("--skip={filter}")));
    let groups = filters.iter().enumerate().map(|(index, filter)| {
        (filter.trim_matches(':').to_owned(), [vec![(*filter).to_owned()], skip(&filters[..index])].concat())
    });
    groups.chain([(OTHER_TESTS.to_owned(), skip(filters))]).collect()
}

/// Tests the binary that users run.
fn release(_seed: u64) -> Vec<Step> {
    let mut steps = vec![
        Step::new("release build", &[], || build::release_binary().map(drop)),
        Step::new("instructions", &[VALGRIND], || {
            build::release_binary()?;
            run::command(&build::dev_binary("devtools")?, &["instructions"], &[])
        }),
        Step::new("kill -9", &[PYTHON], || python::script("crash", &["--kills", "8"])),
    ];
    steps.extend(["nodes", "standalone"].map(|case| {
        deployment(&format!("upgrade: {case}"), &[PYTHON, GIT, ETCD, MAVEN], "upgrade", vec!["--cases", case])
    }));
    steps.extend(end_to_end::shards("release", RELEASE_SHARDS, "not compute", build::release_binary));
    steps
}

fn compute(seed: u64) -> Vec<Step> {
    let mut steps = compute_in_gate();
    steps.push(Step::new("cargo test: compute, long", &[], || test_compute(&["--ignored"])));
    steps.push(seeds::second_workspace(seed));
    let build = || end_to_end::build_compute().and_then(|()| build::release_binary());
    steps.extend(end_to_end::shards(COMPUTE, COMPUTE_SHARDS, "compute", build));
    steps
}

/// Runs the image and the chart on real engines.
fn containers(_seed: u64) -> Vec<Step> {
    let mut steps = vec![deployment("Docker", &[PYTHON, MAVEN, DOCKER], "docker_run", Vec::new())];
    for mode in ["nodes", "cluster"] {
        steps.extend(KUBERNETES_STEPS.map(|(name, steps)| {
            let arguments = [&["--modes", mode, "--steps"], steps].concat();
            deployment(&format!("Kubernetes: {mode}, {name}"), &[PYTHON, GIT, KUBERNETES], "kubernetes_run", arguments)
        }));
    }
    steps
}

/// Makes a step of a long run that mostly waits.
fn deployment(name: &str, needs: &'static [Prerequisite], script: &'static str, arguments: Vec<&'static str>) -> Step {
    let work = move || python::script_against(&lanes::release_binary()?, script, &arguments);
    Step::new(name, needs, work).in_lane(Lane::Deployments)
}

fn test_compute(options: &[&str]) -> Result<(), Failed> {
    compute::cargo("test", &[&["--workspace", "--no-fail-fast", "--"], options].concat(), &[])
}

fn dev_server() -> Result<String, Failed> {
    build::dev_binary("hulse")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::git::TestRepository;
    use crate::journal::Passed;
    use crate::steps::IfMissing;

    #[test]
    fn parts_run_in_their_own_order_and_a_mistyped_one_runs_nothing() {
        let names = |given| select(given).map(|parts| Vec::from_iter(parts.into_iter().map(|part| part.0)));
        assert_eq!(names(&[]).unwrap(), ["gate", "long", "release", "compute", "containers"]);
        assert_eq!(names(&["release", "gate"]).unwrap(), ["gate", "release"]);
        let refusal = names(&["gate", "lung"]).unwrap_err().0;
        assert_eq!(refusal, "unknown part `lung`: the parts are gate, long, release, compute, containers");
    }

    #[test]
    fn the_gate_by_itself_takes_no_earlier_result() {
        let of = |names| earlier_results(&select(names).unwrap());
        assert_eq!(of(&["gate"]), EarlierResults::RunAgain);
        assert_eq!([of(&[]), of(&["long"]), of(&["gate", "long"])], [EarlierResults::Take; 3]);
    }

    #[test]
    fn each_step_has_a_result_of_its_own_whatever_the_seed() {
        let files = |seed| {
            Vec::from_iter(PARTS.iter().flat_map(|part| part.1(seed)).map(|step| journal::file_name(&step.name)))
        };
        assert_eq!(BTreeSet::from_iter(files(0)).len(), files(0).len());
        assert_eq!(files(0), files(7));
    }

    #[test]
    fn the_whole_check_has_passed_only_when_no_step_is_missing() {
        let repository = TestRepository::new();
        let open = || Journal::open(&repository.path, &repository.target).unwrap();
        let journal = open();
        let mut runner = Runner::new(IfMissing::Skip);
        require_finished(&mut runner, open(), &PARTS).unwrap_err();
        assert!(progress(&runner).contains("\n- long: all "));

        for step in PARTS.iter().flat_map(|part| part.1(0)) {
            journal.record(&step.name, &Passed { left_out: Vec::new(), was_strict: false }).unwrap();
        }
        require_finished(&mut runner, open(), &PARTS).unwrap();
        assert_eq!(progress(&runner), format!("\nCommit {} has passed the whole check.\n", journal.commit()));

        journal.forget("upgrade: nodes").unwrap();
        journal.forget("kill -9").unwrap();
        require_finished(&mut runner, open(), &PARTS).unwrap_err();
        assert!(progress(&runner).ends_with("lacks these steps:\n- release: kill -9; upgrade: nodes\n"));
    }

    #[test]
    fn a_group_of_long_tests_skips_the_earlier_groups_and_the_last_has_the_rest() {
        let groups = partition(&["a::b::", "a::"]).into_iter();
        let groups = Vec::from_iter(groups.map(|(name, filters)| format!("{name} = {}", filters.join(" "))));
        assert_eq!(groups, ["a::b = a::b::", "a = a:: --skip=a::b::", "other tests = --skip=a::b:: --skip=a::"]);
    }
}
