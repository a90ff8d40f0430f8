//! Runs the steps of a long command, and keeps the wall and CPU time of each and what was skipped.
//!
//! With a [`Journal`], it records each step that passes, and can leave out those that the commit has passed before.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use xtask::run::Failed;

use crate::journal::{Journal, Passed};
use crate::lanes::Lane;
use crate::prerequisites::Prerequisite;

/// One check. It builds what it needs, because the steps before it may have run long ago.
pub(crate) struct Step {
    pub(crate) name: String,
    pub(crate) lane: Lane,
    needs: &'static [Prerequisite],
    /// Returns the tests that it has skipped, with their reasons.
    work: Box<dyn Fn() -> Result<Vec<String>, Failed>>,
}

/// Runs steps one after the other.
pub(crate) struct Runner {
    if_missing: IfMissing,
    /// It is dropped as soon as the files differ from its commit.
    journal: Option<Journal>,
    earlier_results: EarlierResults,
    finished: Vec<Finished>,
    /// What did not run, each with the reason or the remedy.
    skipped: Vec<String>,
}

/// What happens to a step that lacks a prerequisite.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfMissing {
    Skip,
    Fail,
}

/// What happens to a step that the commit has passed in an earlier run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EarlierResults {
    Take,
    RunAgain,
}

/// What the runner of another process has done.
#[derive(Serialize, Deserialize)]
pub(crate) struct Report {
    finished: Vec<Finished>,
    skipped: Vec<String>,
    failures: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct Finished {
    name: String,
    took: Duration,
    /// The CPU time of the programs that it ran. It is zero on systems other than Linux.
    cpu: Duration,
    passed: bool,
}

impl Step {
    pub(crate) fn new(
        name: impl Into<String>,
        needs: &'static [Prerequisite],
        work: impl Fn() -> Result<(), Failed> + 'static,
    ) -> Self {
        Self::with_skips(name, needs, move || work().map(|()| Vec::new()))
    }

    /// Makes a step whose `work` returns the tests that it has skipped.
    pub(crate) fn with_skips(
        name: impl Into<String>,
        needs: &'static [Prerequisite],
        work: impl Fn() -> Result<Vec<String>, Failed> + 'static,
    ) -> Self {
        Self { name: name.into(), lane: Lane::Main, needs, work: Box::new(work) }
    }

    pub(crate) fn in_lane(self, lane: Lane) -> Self {
        Self { lane, ..self }
    }
}

impl Runner {
    pub(crate) fn new(if_missing: IfMissing) -> Self {
        let earlier_results = EarlierResults::RunAgain;
        Self { if_missing, journal: None, earlier_results, finished: Vec::new(), skipped: Vec::new() }
    }

    pub(crate) fn use_journal(&mut self, journal: Journal, earlier_results: EarlierResults) {
        self.journal = Some(journal);
        self.earlier_results = earlier_results;
    }

    pub(crate) fn journal(&self) -> Option<&Journal> {
        self.journal.as_ref()
    }

    /// Returns the result that the commit has for a step. A run that may skip nothing does not trust the skips of one
    /// that may.
    pub(crate) fn recorded(&self, step: &Step) -> Option<Passed> {
        let passed = self.journal.as_ref()?.result(&step.name)?;
        (passed.was_strict || passed.left_out.is_empty() || self.if_missing == IfMissing::Skip).then_some(passed)
    }

    /// Returns whether the step has run and passed in this run.
    pub(crate) fn has_passed(&self, step: &Step) -> bool {
        self.finished.iter().any(|finished| finished.name == step.name && finished.passed)
    }

    pub(crate) fn record_skipped(&mut self, line: String) {
        self.skipped.push(line);
    }

    /// Runs the `steps` up to the first that fails.
    pub(crate) fn run_until_failure(&mut self, steps: &[Step]) -> Result<(), Failed> {
        steps.iter().try_for_each(|step| self.run(step))
    }

    /// Runs all `steps`, and joins their failures.
    pub(crate) fn run_all<'a>(&mut self, steps: impl IntoIterator<Item = &'a Step>) -> Result<(), Failed> {
        let run = |step: &Step| self.run(step).map_err(|Failed(what)| Failed(format!("{}: {what}", step.name)));
        join_failures(steps.into_iter().map(run))
    }

    /// Moves the times and the skips so far into a report with this `result`.
    pub(crate) fn take_report(&mut self, result: Result<(), Failed>) -> Report {
        let failures = result.err().map(|Failed(what)| what);
        Report { finished: std::mem::take(&mut self.finished), skipped: std::mem::take(&mut self.skipped), failures }
    }

    /// Adds the times and the skips of a report to this run, and returns its result.
    pub(crate) fn add_report(&mut self, report: Report) -> Result<(), Failed> {
        self.finished.extend(report.finished);
        self.skipped.extend(report.skipped);
        report.failures.map_or(Ok(()), |what| Err(Failed(what)))
    }

    fn run(&mut self, step: &Step) -> Result<(), Failed> {
        let name = &step.name;
        self.drop_outdated_journal();
        if let Some(passed) = self.recorded(step).filter(|_| self.earlier_results == EarlierResults::Take) {
            eprintln!("\n== {name}: this commit has passed it before");
            self.record_left_out(step, &passed);
            return Ok(());
        }
        if !self.can_run(step)? {
            return Ok(());
        }
        // If the step fails now, an earlier success no longer counts.
        self.journal.iter().try_for_each(|journal| journal.forget(name))?;
        eprintln!("\n== {name}");
        let cpu_before = cpu_of_children();
        let (result, took) = timed(&step.work);
        let cpu = cpu_of_children() - cpu_before;
        self.finished.push(Finished { name: name.clone(), took, cpu, passed: result.is_ok() });
        let passed = Passed { left_out: result?, was_strict: self.if_missing == IfMissing::Fail };
        self.record_left_out(step, &passed);
        self.drop_outdated_journal();
        self.journal.iter().try_for_each(|journal| journal.record(name, &passed))
    }

    /// Returns whether the machine has all that the step needs. Otherwise the step is listed as skipped.
    fn can_run(&mut self, step: &Step) -> Result<bool, Failed> {
        let missing: Vec<&str> = step.needs.iter().filter(|need| !(need.provide)()).map(|need| need.advice).collect();
        if !missing.is_empty() {
            let line = format!("{}: {}", step.name, missing.join("; "));
            match self.if_missing {
                IfMissing::Skip => self.record_skipped(line),
                IfMissing::Fail => return Err(Failed(format!("cannot run {line}"))),
            }
        }
        Ok(missing.is_empty())
    }

    pub(crate) fn record_left_out(&mut self, step: &Step, passed: &Passed) {
        self.skipped.extend(passed.left_out.iter().map(|line| format!("{}: {line}", step.name)));
    }

    /// Stops taking and recording results if the files are no longer those of the commit.
    pub(crate) fn drop_outdated_journal(&mut self) {
        if let Some(Err(Failed(why))) = self.journal.as_ref().map(Journal::check_current) {
            self.record_skipped(format!("the recording of later results for the whole check: {why}"));
            self.journal = None;
        }
    }

    /// Formats one row for each step that has run, and their total. It is empty if none has.
    pub(crate) fn table(&self) -> String {
        if self.finished.is_empty() {
            return String::new();
        }
        let row = |name: &str, took: Duration, cpu: Duration, remark: &str| {
            format!("{name:<32}{:>8.1} s wall{:>8.1} s CPU{remark}\n", took.as_secs_f64(), cpu.as_secs_f64())
        };
        let remark = |step: &Finished| if step.passed { "" } else { "  FAILED" };
        let rows = self.finished.iter().map(|step| row(&step.name, step.took, step.cpu, remark(step)));
        let sum = |time: fn(&Finished) -> Duration| self.finished.iter().map(time).sum();
        rows.chain([row("total", sum(|step| step.took), sum(|step| step.cpu), "")]).collect()
    }

    /// Formats the list of what was skipped, which is empty if everything ran.
    pub(crate) fn skipped(&self) -> String {
        match self.skipped.is_empty() {
            true => String::new(),
            false => format!("\nNot run (see docs/contributing/development.md):\n- {}\n", self.skipped.join("\n- ")),
        }
    }
}

/// Consumes all `results`, and puts each failure on a line of its own.
pub(crate) fn join_failures(results: impl IntoIterator<Item = Result<(), Failed>>) -> Result<(), Failed> {
    let failures = Vec::from_iter(results.into_iter().filter_map(Result::err).map(|Failed(what)| what));
    if failures.is_empty() { Ok(()) } else { Err(Failed(failures.join("\n"))) }
}

/// Returns the result of `work` and how long it took.
#[expect(clippy::disallowed_methods, reason = "the durations are shown to a person at the terminal")]
pub(crate) fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let started = Instant::now();
    (work(), started.elapsed())
}

/// Returns the CPU time of all child processes that have ended, including that of their children.
fn cpu_of_children() -> Duration {
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
    // `cutime` and `cstime` are the 14th and 15th fields after the program's name, in ticks of 10 ms.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(13).take(2);
    Duration::from_millis(10 * fields.filter_map(|ticks| ticks.parse::<u64>().ok()).sum::<u64>())
}

#[cfg(test)]
mod tests;
