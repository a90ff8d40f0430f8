//! Announces the steps of a long command and records the wall and CPU time of each, and what was skipped.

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
    /// The CPU time of the programs that it ran. It is zero on systems other than Linux.
    cpu: Duration,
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
        let cpu_before = cpu_of_children();
        let (result, took) = timed(work);
        self.finished.push(Finished { name, took, cpu: cpu_of_children() - cpu_before, passed: result.is_ok() });
        result
    }

    /// Formats one row for each step, and their total.
    pub(crate) fn table(&self) -> String {
        let row = |name: &str, took: Duration, cpu: Duration, remark: &str| {
            format!("{name:<24}{:>8.1} s wall{:>8.1} s CPU{remark}\n", took.as_secs_f64(), cpu.as_secs_f64())
        };
        let remark = |step: &Finished| if step.passed { "" } else { "  FAILED" };
        let rows = self.finished.iter().map(|step| row(step.name, step.took, step.cpu, remark(step)));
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
        let ms = Duration::from_millis;
        let step = |name, took_ms, cpu_ms, passed| Finished { name, took: ms(took_ms), cpu: ms(cpu_ms), passed };
        let finished = vec![step("format", 1_500, 500, true), step("Rust tests", 60_000, 110_000, false)];
        let table = Steps { finished, ..Steps::new(IfMissing::Skip) }.table();
        let rows: Vec<String> = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        let expected = [
            "format 1.5 s wall 0.5 s CPU",
            "Rust tests 60.0 s wall 110.0 s CPU FAILED",
            "total 61.5 s wall 110.5 s CPU",
        ];
        assert_eq!(rows, expected);
    }
}
