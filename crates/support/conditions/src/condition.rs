//! The definition of a condition, and the wording of its figure.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The percentile or share of fewer samples a minute than this says little.
const MIN_SAMPLES_PER_MINUTE: f64 = 100.0;

/// Something that can be wrong.
#[derive(Debug)]
pub struct Condition {
    /// The name of its alert. A released name never changes.
    pub name: &'static str,
    /// What is wrong, without a full stop. `{value}` stands for the figure, and `{topic}` for that label of the subject.
    pub summary: &'static str,
    /// The first sentence of its runbook, which is about no particular subject. `{limit}` stands for the first threshold.
    pub description: &'static str,
    pub unit: Unit,
    pub warning: Option<Threshold>,
    /// With the same limit as `warning`, only Prometheus uses it, because only the duration differs.
    pub critical: Option<Threshold>,
    /// What follows from it, in full sentences.
    pub effect: &'static str,
    pub cure: &'static str,
    /// The section of the manual with the details, as a path below `docs`.
    pub details: Option<&'static str>,
    pub evaluation: Evaluation,
    /// The expression of the alert, in which `LIMIT` stands for the threshold. It is for a figure that has a metric of its
    /// own, so that all subjects and also Java servers are covered. Without it, the alert goes by `hulse_condition`.
    pub query: Option<&'static str>,
    /// Replaces `summary` in the alert, if `query` has other labels or another figure.
    pub query_summary: Option<&'static str>,
    /// Whether the log line is a warning. It is not if other lines warn already, or if the cause lies with clients.
    pub warns_in_log: bool,
}

/// The condition is open above `limit`. The alert fires, and the log tells of it, when it has been for `duration`.
#[derive(Clone, Copy, Debug)]
pub struct Threshold {
    pub limit: f64,
    pub duration: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    Warning,
    Critical,
}

/// What a figure measures. The figure of something that either holds or does not is the count 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Count,
    Bytes,
    Milliseconds,
    Seconds,
    /// The figure and its limits are negative, so that the highest is the worst here too.
    SecondsLeft,
    /// The whole is 1.
    Share,
    Percent,
}

/// Who evaluates a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evaluation {
    /// The [`Monitor`](crate::Monitor) of each server, all the time.
    Always,
    /// The broker that is asked for the alerts of the cluster, because that takes requests to other servers.
    OnRequest,
    /// `hulse node status`, which compares the nodes.
    NodeStatus,
}

impl Condition {
    /// Returns `None` if the condition is not open at this figure.
    pub fn severity_at(&self, value: f64) -> Option<Severity> {
        let exceeded = |threshold: Option<Threshold>| threshold.map(|it| it.limit).filter(|limit| value > *limit);
        match (exceeded(self.warning), exceeded(self.critical)) {
            (None, None) => None,
            (warning, Some(critical)) if warning != Some(critical) => Some(Severity::Critical),
            (_, _) => Some(Severity::Warning),
        }
    }

    pub fn threshold(&self, severity: Severity) -> Option<Threshold> {
        match severity {
            Severity::Warning => self.warning,
            Severity::Critical => self.critical,
        }
    }
}

impl Severity {
    pub const ALL: [Severity; 2] = [Severity::Warning, Severity::Critical];

    pub fn name(self) -> &'static str {
        match self {
            Severity::Warning => "warning",
            Severity::Critical => "critical",
        }
    }
}

impl Unit {
    pub(crate) fn words(self, value: f64) -> String {
        let time = |seconds: f64| roughly(Duration::try_from_secs_f64(seconds).unwrap_or_default());
        match self {
            Unit::Count => format!("{value:.0}"),
            Unit::Bytes => format!("{:.0} MB", value / f64::from(1 << 20)),
            Unit::Milliseconds => format!("{value:.0} ms"),
            Unit::Seconds if value < 2.0 => format!("{:.0} ms", value * 1000.0),
            Unit::Seconds => time(value),
            Unit::SecondsLeft => time(-value),
            Unit::Share => format!("{:.0} %", value * 100.0),
            Unit::Percent => format!("{value:.0} %"),
        }
    }
}

/// Whether a percentile or a share counts at this rate of samples.
pub fn has_enough_samples(per_second: f64) -> bool {
    per_second * 60.0 >= MIN_SAMPLES_PER_MINUTE
}

/// Words a time for an operator, who needs no precision.
pub fn roughly(time: Duration) -> String {
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} seconds"),
        seconds @ ..7200 => format!("{} minutes", seconds / 60),
        seconds @ ..172_800 => format!("{} hours", seconds / 3600),
        seconds @ ..63_072_000 => format!("{} days", seconds / 86_400),
        seconds => format!("{} years", seconds / 31_536_000),
    }
}

/// Replaces each `{name}` of a summary. What is put in is not looked at again, because clients choose it.
pub(crate) fn fill(summary: &str, text_of: impl Fn(&str) -> String) -> String {
    let part = |(index, part): (usize, &str)| if index % 2 == 0 { part.to_owned() } else { text_of(part) };
    summary.split(['{', '}']).enumerate().map(part).collect()
}
