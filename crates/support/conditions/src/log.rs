//! Decides when the log tells of a condition. It has one line for a condition, however many subjects there are.

use std::collections::BTreeMap;

use tokio::time::Instant;
use tracing::{info, warn};

use crate::{Condition, Findings, Severity, list};

/// The conditions that were open at the last update, by name.
#[derive(Default)]
pub(crate) struct Log(BTreeMap<&'static str, Open>);

#[derive(Default)]
struct Open {
    /// Since when it has had at least each of [`Severity::ALL`].
    since: [Option<Instant>; 2],
    /// The highest severity that has been logged, so that a figure around a threshold causes no flood.
    logged: Option<Severity>,
}

impl Log {
    pub(crate) fn write(&mut self, now: Instant, found: &Findings) {
        for (condition, severity) in self.update(now, found) {
            let Some((severity, case)) = severity.zip(found.worst(condition)) else {
                info!(condition = condition.name, "a condition has closed");
                continue;
            };
            let (severity, subjects) = (severity.name(), found.count(condition));
            let (cause, cure) = (case.cause.as_str(), case.cure.as_str());
            match condition.warns_in_log {
                true => warn!(condition = condition.name, severity, subjects, cause, cure, "a condition is open"),
                false => info!(condition = condition.name, severity, subjects, cause, cure, "a condition is open"),
            }
        }
    }

    /// Returns the conditions that have lasted long enough for a higher severity, and with `None` those that have closed.
    fn update(&mut self, now: Instant, found: &Findings) -> Vec<(&'static Condition, Option<Severity>)> {
        let mut changes = Vec::new();
        for condition in list::all() {
            let Some(case) = found.worst(condition) else {
                if self.0.remove(condition.name).is_some_and(|open| open.logged.is_some()) {
                    changes.push((condition, None));
                }
                continue;
            };
            let open = self.0.entry(condition.name).or_default();
            let mut reached = None;
            for (severity, since) in Severity::ALL.into_iter().zip(&mut open.since) {
                *since = (case.severity >= severity).then(|| since.unwrap_or(now));
                if since.zip(condition.threshold(severity)).is_some_and(|(since, it)| now - since >= it.duration) {
                    reached = Some(severity);
                }
            }
            if reached > open.logged {
                open.logged = reached;
                changes.push((condition, reached));
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Each character is a minute of a condition whose thresholds need five: `.` closed, `w` warning, `c` critical. The
    /// result has the lines: `w`, `c`, and `-` for the closing.
    #[test]
    fn a_condition_is_logged_once_for_each_severity_that_lasts() {
        for (minutes, expected) in [
            ("wwwww.wwwww.", "            "),
            ("wwwwwww..", "     w - "),
            ("cccccc.", "     c-"),
            ("wwwccccccwcccccc", "     w  c       "),
        ] {
            let (mut log, began) = (Log::default(), Instant::now());
            let line = |(minute, state): (u64, char)| {
                let mut found = Findings::default();
                let seconds = [0.0, 61.0, 601.0][".wc".find(state).unwrap()];
                found.judge(&list::REPLICATION_DELAY, seconds, &[]);
                match log.update(began + Duration::from_secs(60 * minute), &found).pop() {
                    None => " ",
                    Some((_, severity)) => severity.map_or("-", |severity| &severity.name()[..1]),
                }
            };
            assert_eq!((0..).zip(minutes.chars()).map(line).collect::<String>(), expected, "{minutes}");
        }
    }
}
