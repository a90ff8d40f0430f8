//! Counts the log lines that clients can cause at will, such as failed authentication, instead of writing all of them.
//!
//! Errors, audit lines, and the lines of the broker and the storage below the listeners are always written.

#![cfg_attr(not(test), expect(clippy::disallowed_methods, reason = "a thread of the log cannot log its own failure"))]

use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use runtime::{HashMap, clock};
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// The crates and modules whose lines are caused by single requests or connections, beside those of the crates whose
/// names end with `_listener`.
const COUNTED_TARGETS: [&str; 8] = [
    "admin",
    "authentication",
    "bookie_server::wire",
    "gateway",
    "network::brokers",
    "proxy",
    "topics::topic::throttling",
    "websocket",
];

/// The period to which the limits apply, and after which the counts are logged.
const PERIOD: Duration = Duration::from_secs(10);

/// The most lines per period that one statement writes with the same `reason` field. A flood of one failure therefore
/// does not hide another.
const MAX_LINES_PER_REASON: usize = 10;

/// The most lines per period that one statement writes, because a reason may contain a client's text.
const MAX_LINES: usize = 100;

/// The layer that drops repeated lines and logs their number.
#[derive(Default)]
pub(super) struct CountRepeats(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    statements: HashMap<Identifier, Statement>,
    /// Whether a thread is waiting to log the counts. There is none while no line is dropped.
    is_report_due: bool,
}

/// The recent lines of one logging statement.
#[derive(Default)]
struct Statement {
    period_start: Option<Instant>,
    /// The hash of the reason of each line that was written in this period.
    written: Vec<u64>,
    /// The number of lines dropped since the last report, and the message of the last one.
    left_out: u64,
    message: String,
}

/// The fields of a line by which it is counted.
#[derive(Default)]
struct Line {
    message: String,
    reason: DefaultHasher,
}

impl<S: Subscriber> Layer<S> for CountRepeats {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        if !is_counted(event.metadata()) {
            return true;
        }
        let mut line = Line::default();
        event.record(&mut line);
        let mut state = self.0.lock();
        let is_written = state.statements.entry(event.metadata().callsite()).or_default().admit(clock::now(), line);
        if !is_written && !state.is_report_due {
            let shared = Arc::clone(&self.0);
            let thread = std::thread::Builder::new().name("log-repeats".to_owned());
            // The thread is detached and ends after one period. If it cannot start, the next dropped line tries again.
            state.is_report_due = thread.spawn(move || report_after_period(&shared)).is_ok();
        }
        is_written
    }
}

impl Statement {
    /// Returns whether the line is written. Otherwise it is counted.
    fn admit(&mut self, now: Instant, line: Line) -> bool {
        if self.period_start.is_none_or(|start| now >= start + PERIOD) {
            self.period_start = Some(now);
            self.written.clear();
        }
        let reason = line.reason.finish();
        let is_written = self.written.len() < MAX_LINES
            && self.written.iter().filter(|written| **written == reason).count() < MAX_LINES_PER_REASON;
        if is_written {
            self.written.push(reason);
        } else {
            self.left_out += 1;
            self.message = line.message;
        }
        is_written
    }
}

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        match field.name() {
            "message" => self.message = format!("{value:?}"),
            "reason" => format!("{value:?}").hash(&mut self.reason),
            _ => {}
        }
    }
}

fn is_counted(line: &Metadata<'_>) -> bool {
    let is_in = |module: &&str| {
        line.target().strip_prefix(*module).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
    };
    let is_listener = || line.target().split("::").next().is_some_and(|name| name.ends_with("_listener"));
    [Level::INFO, Level::WARN].contains(line.level()) && (is_listener() || COUNTED_TARGETS.iter().any(is_in))
}

fn report_after_period(state: &Mutex<State>) {
    std::thread::sleep(PERIOD);
    let counts: Vec<(u64, String)> = {
        let mut state = state.lock();
        state.is_report_due = false;
        let repeated = state.statements.values_mut().filter(|statement| statement.left_out > 0);
        repeated.map(|one| (std::mem::take(&mut one.left_out), std::mem::take(&mut one.message))).collect()
    };
    for (left_out, line) in counts {
        tracing::info!(left_out, line, "repeated log lines were counted and not written");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "an instant has no other constructor")]
    fn lines_are_limited_by_reason_and_in_total() {
        let (start, mut statement) = (Instant::now(), Statement::default());
        let mut written = |seconds: u64, reasons: Vec<u32>| {
            let admit = |reason: &u32| {
                let mut line = Line::default();
                reason.hash(&mut line.reason);
                statement.admit(start + Duration::from_secs(seconds), line)
            };
            reasons.into_iter().filter(admit).count()
        };
        assert_eq!(written(0, vec![0; 300]), 10);
        assert_eq!(written(1, vec![0, 1]), 1);
        assert_eq!(written(9, (2..302).collect()), 89);
        assert_eq!(written(10, vec![0; 11]), 10);
        assert_eq!(statement.left_out, 290 + 1 + 211 + 1);
    }
}
