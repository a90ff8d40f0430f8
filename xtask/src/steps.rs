//! Announces the steps of a long command and records how long each takes.

use std::time::{Duration, Instant};

use xtask::run::Failed;

/// The steps that have run so far, in order.
#[derive(Default)]
pub(crate) struct Steps(Vec<Finished>);

struct Finished {
    name: &'static str,
    took: Duration,
    passed: bool,
}

impl Steps {
    /// Prints `name`, runs `work` and records its duration, also if it fails.
    pub(crate) fn run<T>(&mut self, name: &'static str, work: impl FnOnce() -> Result<T, Failed>) -> Result<T, Failed> {
        eprintln!("\n== {name}");
        let (result, took) = timed(work);
        self.0.push(Finished { name, took, passed: result.is_ok() });
        result
    }

    /// Formats one row for each step, and their total.
    pub(crate) fn table(&self) -> String {
        let row =
            |name: &str, took: Duration, remark: &str| format!("{name:<24}{:>8.1} s{remark}\n", took.as_secs_f64());
        let rows = self.0.iter().map(|step| row(step.name, step.took, if step.passed { "" } else { "  FAILED" }));
        rows.chain([row("total", self.0.iter().map(|step| step.took).sum(), "")]).collect()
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

    #[test]
    fn the_table_marks_a_failed_step_and_adds_up() {
        let step = |name, took_ms, passed| Finished { name, took: Duration::from_millis(took_ms), passed };
        let table = Steps(vec![step("format", 1_500, true), step("Rust tests", 60_000, false)]).table();
        let rows: Vec<String> = table.lines().map(|row| row.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(rows, ["format 1.5 s", "Rust tests 60.0 s FAILED", "total 61.5 s"]);
    }
}
