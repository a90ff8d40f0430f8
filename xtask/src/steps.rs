//! Announces the steps of a long command and records how long each takes and what was skipped.

use std::time::{Duration, Instant};

use xtask::run::Failed;

use crate::prerequisites::Prerequisite;

/// The steps that have run so far, in order.
pub(crate) struct Steps {
    if_missing: IfMissing,
    finished: Vec<Finished>,
    /// What did not run, each with the reason or the remedy.
    skipped: Vec<String>,
}

/// What happens to a step that lacks a prerequisite.
#[derive(Clone, Copy)]
pub(crate) enum IfMissing {
    Skip,
    Fail,
}

struct Finished {
    name: &'static str,
    took: Duration,
    passed: bool,
}

impl Steps {
    pub(crate) fn new(if_missing: IfMissing) -> Self {
        Self { if_missing, finished: Vec::new(), skipped: Vec::new() }
    }

    /// Returns whether the machine has all that the checks `name` need. Otherwise they are recorded as skipped.
    pub(crate) fn can_run(&mut self, name: &str, needs: &[Prerequisite]) -> Result<bool, Failed> {
        let missing: Vec<&str> = needs.iter().filter(|need| !(need.provide)()).map(|need| need.advice).collect();
        if !missing.is_empty() {
            let line = format!("{name}: {}", missing.join("; "));
            match self.if_missing {
                IfMissing::Skip => self.record_skipped([line]),
                IfMissing::Fail => return Err(Failed(format!("cannot run {line}"))),
            }
        }
        Ok(missing.is_empty())
    }

    pub(crate) fn record_skipped(&mut self, lines: impl IntoIterator<Item = String>) {
        self.skipped.extend(lines);
    }

    /// Runs `work` if the machine has all that it `needs`.
    pub(crate) fn run_with(
        &mut self,
        name: &'static str,
        needs: &[Prerequisite],
        work: impl FnOnce() -> Result<(), Failed>,
    ) -> Result<(), Failed> {
        if self.can_run(name, needs)? { self.run(name, work) } else { Ok(()) }
    }

    /// Prints `name`, runs `work` and records its duration, also if it fails.
    pub(crate) fn run<T>(&mut self, name: &'static str, work: impl FnOnce() -> Result<T, Failed>) -> Result<T, Failed> {
        eprintln!("\n== {name}");
        let (result, took) = timed(work);
        self.finished.push(Finished { name, took, passed: result.is_ok() });
        result
    }

    /// Formats one row for each step, and their total.
    pub(crate) fn table(&self) -> String {
        let row =
            |name: &str, took: Duration, remark: &str| format!("{name:<24}{:>8.1} s{remark}\n", took.as_secs_f64());
        let rows =
            self.finished.iter().map(|step| row(step.name, step.took, if step.passed { "" } else { "  FAILED" }));
        rows.chain([row("total", self.finished.iter().map(|step| step.took).sum(), "")]).collect()
    }

    /// Formats the list of what was skipped, which is empty if everything ran.
    pub(crate) fn skipped(&self) -> String {
        match self.skipped.is_empty() {
            true => String::new(),
            false => format!(
                "\nSkipped (see Requirements in docs/contributing/development.md):\n- {}\n",
                self.skipped.join("\n- ")
            ),
        }
    }
}

/// Returns the result of `work` and how long it took.
#[expect(clippy::disallowed_methods, reason = "the durations are shown to a person at the terminal")]
pub(crate) fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let started = Instant::now();
    (work(), started.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    const PRESENT: Prerequisite = Prerequisite { provide: || true, advice: "install a" };
    const ABSENT: Prerequisite = Prerequisite { provide: || false, advice: "install b" };

    #[test]
    fn a_step_without_its_prerequisite_is_listed_and_the_next_one_runs() {
        let mut steps = Steps::new(IfMissing::Skip);
        assert_eq!(steps.skipped(), "");
        steps.run_with("first", &[PRESENT, ABSENT], || panic!("must not run")).unwrap();
        assert_eq!(steps.run_with("second", &[PRESENT], || Err(Failed("ran".to_owned()))).unwrap_err().0, "ran");
        assert!(steps.skipped().ends_with(":\n- first: install b\n"));
    }

    #[test]
    fn a_missing_prerequisite_fails_a_run_that_may_skip_nothing() {
        let failure = Steps::new(IfMissing::Fail).run_with("first", &[ABSENT], || Ok(())).unwrap_err();
        assert_eq!(failure.0, "cannot run first: install b");
    }

    #[test]
    fn the_table_marks_a_failed_step_and_adds_up() {
        let step = |name, took_ms, passed| Finished { name, took: Duration::from_millis(took_ms), passed };
        let finished = vec![step("format", 1_500, true), step("Rust tests", 60_000, false)];
        let table = Steps { finished, ..Steps::new(IfMissing::Skip) }.table();
        let rows: Vec<String> = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(rows, ["format 1.5 s", "Rust tests 60.0 s FAILED", "total 61.5 s"]);
    }
}
