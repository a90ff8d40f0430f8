//! The settings of one share group: Kafka's defaults, and what `kafka-configs --entity-type groups` has changed.

use std::collections::BTreeMap;
use std::time::Duration;

use broker::api::InitialPosition;

#[derive(Clone, Copy, Debug)]
pub(super) struct GroupConfig {
    /// Where the group starts on a partition that has no subscription of its name.
    pub(super) initial_position: InitialPosition,
    /// Unlike in Kafka, this is off by default: groups that exist must not begin to get aborted records.
    pub(super) reads_uncommitted: bool,
    pub(super) lock_duration: Duration,
    pub(super) session_timeout: Duration,
    pub(super) heartbeat_interval: Duration,
}

impl GroupConfig {
    /// The values were checked when they were set. One that cannot be read counts as not set.
    pub(super) fn of(changed: &BTreeMap<String, String>) -> Self {
        let duration = |key: &str, default_ms: u32| {
            Duration::from_millis(changed.get(key).and_then(|ms| ms.parse().ok()).unwrap_or(default_ms).into())
        };
        let starts_earliest = changed.get("share.auto.offset.reset").is_some_and(|reset| reset == "earliest");
        Self {
            initial_position: if starts_earliest { InitialPosition::Earliest } else { InitialPosition::Latest },
            reads_uncommitted: changed.get("share.isolation.level").is_some_and(|level| level == "read_uncommitted"),
            lock_duration: duration("share.record.lock.duration.ms", 30_000),
            session_timeout: duration("share.session.timeout.ms", 45_000),
            heartbeat_interval: duration("share.heartbeat.interval.ms", 5_000),
        }
    }
}
