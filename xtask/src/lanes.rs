//! Runs the steps that only compute, and those that mostly wait, beside the other steps of the whole check.
//!
//! The steps of one [`Lane`] run in order. Each further lane is another `cargo xtask test` with an [`Order`], so that
//! it has its own output, priority and CPU time. It records its results in the same journal.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use serde::{Deserialize, Serialize};
use xtask::build;
use xtask::run::{self, Failed, failed};

use crate::end_to_end::SPARE_WORKER;
use crate::journal::Journal;
use crate::python;
use crate::steps::{EarlierResults, Report, Runner, Step, join_failures};

/// The option that gives a process its [`Order`], as JSON.
pub(crate) const OPTION: &str = "--lane=";

/// The variable that names the release binary for [`Lane::Deployments`].
const RELEASE_BINARY: &str = "HULSE_TEST_LANE_BINARY";

/// Says beside what a step may run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lane {
    /// Tests with real clocks and ports.
    Main,
    /// Long runs that mostly wait for restarts. They have their own ports and their own copy of the release binary.
    Deployments,
    /// Simulations and compilers, which no deadline can fail. They get the CPU time that the other lanes leave.
    Background,
    /// Tests with a browser, which run when the other lanes have ended. Chromium cancels its requests when a container
    /// adds a network interface.
    Last,
}

/// What the process of a lane must share with its parent.
#[derive(Serialize, Deserialize)]
pub(crate) struct Order {
    lane: Lane,
    pub(crate) seed: u64,
    /// The commit for which results are recorded, if any.
    commit: Option<String>,
}

/// A lane that runs in another process.
struct Started {
    lane: Lane,
    process: Child,
    /// The directory of its output and its report.
    directory: PathBuf,
}

/// Runs all `steps`, which are those of these `parts` for this `seed`, and joins their failures.
pub(crate) fn run_all(runner: &mut Runner, steps: &[Step], parts: &[&str], seed: u64) -> Result<(), Failed> {
    run_with(runner, steps, &directory(), |runner, lane| {
        let mut command = command(lane)?;
        // The preparation may have taken minutes.
        runner.drop_outdated_journal();
        let order = Order { lane, seed, commit: runner.journal().map(|journal| journal.commit().to_owned()) };
        let order = serde_json::to_string(&order).map_err(failed)?;
        command.args(["xtask", "test", &format!("{OPTION}{order}")]).args(parts);
        Ok(command)
    })
}

/// Runs those of the `steps` that belong to the lane of the `order`, and leaves a report for the parent.
pub(crate) fn serve(runner: &mut Runner, order: &Order, steps: &[Step]) -> Result<(), Failed> {
    let journal = Journal::open(Path::new("."), &run::target().join("check")).ok();
    if let Some(journal) = journal.filter(|journal| Some(journal.commit()) == order.commit.as_deref()) {
        runner.use_journal(journal, EarlierResults::Take);
    }
    let result = runner.run_all(steps.iter().filter(|step| step.lane == order.lane));
    let report = serde_json::to_vec(&runner.take_report(result)).map_err(failed)?;
    fs::write(file(&directory(), order.lane, "json"), report).map_err(failed)
}

/// Returns the release binary for a step of [`Lane::Deployments`].
pub(crate) fn release_binary() -> Result<String, Failed> {
    std::env::var(RELEASE_BINARY).or_else(|_| build::release_binary())
}

fn run_with(
    runner: &mut Runner,
    steps: &[Step],
    directory: &Path,
    prepare: impl Fn(&mut Runner, Lane) -> Result<Command, Failed>,
) -> Result<(), Failed> {
    let has_work = |lane: &Lane| steps.iter().any(|step| step.lane == *lane && runner.recorded(step).is_none());
    let busy = Vec::from_iter([Lane::Main, Lane::Deployments, Lane::Background].into_iter().filter(has_work));
    let mut started = Vec::new();
    // This process takes the first lane. The background starts first, because it needs no preparation.
    for &lane in busy.iter().skip(1).rev() {
        match prepare(runner, lane).and_then(|command| Started::spawn(lane, command, directory)) {
            Ok(lane) => started.push(lane),
            Err(Failed(why)) => eprintln!("warning: the steps of the lane {lane:?} run among the others: {why}"),
        }
    }
    let is_own = |step: &&Step| step.lane != Lane::Last && started.iter().all(|other| other.lane != step.lane);
    let mut results = vec![runner.run_all(steps.iter().filter(is_own))];
    for lane in started {
        results.push(lane.wait().and_then(|report| runner.add_report(report)));
    }
    results.push(runner.run_all(steps.iter().filter(|step| step.lane == Lane::Last)));
    join_failures(results)
}

/// Prepares what a lane shares with the others, and returns its cargo command without arguments.
fn command(lane: Lane) -> Result<Command, Failed> {
    match lane {
        Lane::Background => {
            let mut command = run::child("nice");
            command.args(["-n", "19", &run::cargo_program()]);
            Ok(command)
        }
        Lane::Deployments => {
            python::install_test_packages()?;
            // Each build replaces the release binary for a moment, even if nothing has changed.
            let copy = directory().join("hulse");
            let binary = build::release_binary()?;
            fs::create_dir_all(directory()).and_then(|()| fs::copy(binary, &copy)).map_err(failed)?;
            let mut command = run::child(run::cargo_program());
            command.env(RELEASE_BINARY, copy).env("PYTEST_XDIST_WORKER", SPARE_WORKER);
            Ok(command)
        }
        Lane::Main | Lane::Last => Ok(run::child(run::cargo_program())),
    }
}

impl Started {
    fn spawn(lane: Lane, mut command: Command, directory: &Path) -> Result<Self, Failed> {
        fs::create_dir_all(directory).map_err(failed)?;
        // The report of an earlier run must not count if this one writes none.
        File::create(file(directory, lane, "json")).map_err(failed)?;
        let path = file(directory, lane, "log");
        let log = File::create(&path).map_err(failed)?;
        command.stdin(Stdio::null()).stdout(log.try_clone().map_err(failed)?).stderr(log);
        let process = command.spawn().map_err(failed)?;
        eprintln!("\n== the lane {lane:?} has started, and writes to {}", path.display());
        Ok(Self { lane, process, directory: directory.to_owned() })
    }

    /// Waits for the end of the process, and prints its output.
    fn wait(mut self) -> Result<Report, Failed> {
        let lane = self.lane;
        eprintln!("\n== waiting for the lane {lane:?}");
        let status = self.process.wait().map_err(failed)?;
        let mut log = File::open(file(&self.directory, lane, "log")).map_err(failed)?;
        io::copy(&mut log, &mut io::stderr()).map_err(failed)?;
        let report = fs::read(file(&self.directory, lane, "json")).map_err(failed)?;
        serde_json::from_slice(&report).map_err(|_| Failed(format!("the lane {lane:?} did not finish: {status}")))
    }
}

fn directory() -> PathBuf {
    run::target().join("check/lanes")
}

fn file(directory: &Path, lane: Lane, extension: &str) -> PathBuf {
    directory.join(format!("{lane:?}.{extension}").to_lowercase())
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::rc::Rc;

    use super::*;
    use crate::steps::IfMissing;

    /// Runs one step in each of the `lanes`. A process of a lane runs the shell `script`, with its report as `$0`.
    /// Returns the lanes that ran in this process, and the failures.
    fn check(lanes: &[Lane], script: &str) -> (Vec<Lane>, String) {
        let directory = tempfile::tempdir().unwrap();
        let own = Rc::new(RefCell::new(Vec::new()));
        let steps = Vec::from_iter(lanes.iter().map(|&lane| {
            let own = own.clone();
            let work = move || {
                own.borrow_mut().push(lane);
                Ok(())
            };
            Step::new(format!("{lane:?}"), &[], work).in_lane(lane)
        }));
        let result = run_with(&mut Runner::new(IfMissing::Skip), &steps, directory.path(), |_, lane| {
            let mut command = Command::new(if script.is_empty() { "/nonexistent" } else { "sh" });
            command.args(["-c", script]).arg(file(directory.path(), lane, "json"));
            Ok(command)
        });
        (own.take(), result.err().map(|Failed(what)| what).unwrap_or_default())
    }

    fn reporting(result: Result<(), Failed>) -> String {
        let report = serde_json::to_string(&Runner::new(IfMissing::Skip).take_report(result)).unwrap();
        format!("echo '{report}' > \"$0\"")
    }

    #[test]
    fn the_first_lane_with_work_and_the_last_run_in_this_process() {
        let passes = reporting(Ok(()));
        let all = [Lane::Last, Lane::Background, Lane::Main, Lane::Deployments];
        assert_eq!(check(&all, &passes), (vec![Lane::Main, Lane::Last], String::new()));
        assert_eq!(check(&[Lane::Background, Lane::Deployments], &passes), (vec![Lane::Deployments], String::new()));
    }

    #[test]
    fn a_lane_that_fails_or_leaves_no_report_fails_the_check() {
        let lanes = [Lane::Main, Lane::Background, Lane::Last];
        let fails = reporting(Err(Failed("a step: failed".to_owned())));
        assert_eq!(check(&lanes, &fails), (vec![Lane::Main, Lane::Last], "a step: failed".to_owned()));
        assert_eq!(check(&lanes, "true").1, "the lane Background did not finish: exit status: 0");
    }

    #[test]
    fn the_steps_of_a_lane_that_cannot_start_are_not_lost() {
        let lanes = [Lane::Background, Lane::Main];
        assert_eq!(check(&lanes, ""), (lanes.to_vec(), String::new()));
    }
}
