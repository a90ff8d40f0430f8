//! All conditions. Each module is a group of the alert rules and a section of the runbooks.

use std::time::Duration;

pub use self::balance::*;
pub use self::functions::*;
pub use self::latency::*;
pub use self::metadata::*;
pub use self::nodes::*;
pub use self::replication::*;
pub use self::servers::*;
pub use self::storage::*;
pub use self::symptoms::*;
pub use self::topics::*;
use crate::{Condition, Evaluation, Threshold, Unit};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

/// The defaults of a condition that each server evaluates all the time.
const SERVER: Condition = Condition {
    name: "",
    summary: "",
    description: "",
    unit: Unit::Count,
    warning: None,
    critical: None,
    effect: "",
    cure: "",
    details: None,
    evaluation: Evaluation::Always,
    query: None,
    query_summary: None,
    warns_in_log: false,
};
const ON_REQUEST: Condition = Condition { evaluation: Evaluation::OnRequest, ..SERVER };

/// The conditions of one module.
pub struct Group {
    /// The name of the group of alert rules.
    pub name: &'static str,
    pub title: &'static str,
    pub conditions: &'static [&'static Condition],
}

pub const GROUPS: [Group; 10] = [
    Group { name: "hulse-servers", title: "Servers", conditions: servers::ALL },
    Group { name: "hulse-symptoms", title: "Symptoms", conditions: symptoms::ALL },
    Group { name: "hulse-metadata", title: "The metadata store", conditions: metadata::ALL },
    Group { name: "hulse-storage", title: "Disks and replicas", conditions: storage::ALL },
    Group { name: "hulse-subscriptions", title: "Topics and tenants", conditions: topics::ALL },
    Group { name: "hulse-latency", title: "Latency", conditions: latency::ALL },
    Group { name: "hulse-functions", title: "Functions and connectors", conditions: functions::ALL },
    Group { name: "hulse-replication", title: "Geo-replication", conditions: replication::ALL },
    Group { name: "hulse-balance", title: "Load balancing", conditions: balance::ALL },
    Group { name: "hulse-nodes", title: "The setup of nodes", conditions: nodes::ALL },
];

pub fn all() -> impl Iterator<Item = &'static Condition> {
    GROUPS.into_iter().flat_map(|group| group.conditions.iter().copied())
}

const fn above(limit: f64, for_seconds: u64) -> Option<Threshold> {
    Some(Threshold { limit, duration: Duration::from_secs(for_seconds) })
}

/// The threshold of a condition that has no figure.
const fn after(seconds: u64) -> Option<Threshold> {
    above(0.0, seconds)
}

/// The threshold of [`Unit::SecondsLeft`].
const fn within(seconds_left: u64, for_seconds: u64) -> Option<Threshold> {
    above(-(seconds_left as f64), for_seconds)
}

/// Defines a constant for each condition, and `ALL`.
macro_rules! conditions {
    ($($name:ident = $condition:expr;)*) => {
        $(pub const $name: Condition = $condition;)*
        pub(super) const ALL: &[&Condition] = &[$(&$name),*];
    };
}

// These come after the macro, which they use.
mod balance;
mod functions;
mod latency;
mod metadata;
mod nodes;
mod replication;
mod servers;
mod storage;
mod symptoms;
mod topics;
