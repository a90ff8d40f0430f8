//! The settings of one share group: the broker's, and what `kafka-configs --entity-type groups` has changed.

use std::collections::BTreeMap;
use std::time::Duration;

use broker::api::IsolationLevel;

use super::OffsetReset;
use super::window::Limits;
use crate::{Cx, Refusal, ShareSettings};

#[derive(Clone, Copy, Debug)]
pub(super) struct GroupConfig {
    pub(super) offset_reset: OffsetReset,
    /// Unlike in Kafka, this is off by default: groups that exist must not begin to get aborted records.
    pub(super) reads_uncommitted: bool,
    pub(super) limits: Limits,
    pub(super) lock_duration: Duration,
    pub(super) may_renew_locks: bool,
    pub(super) session_timeout: Duration,
    pub(super) heartbeat_interval: Duration,
}

impl GroupConfig {
    pub(super) async fn read(cx: &Cx, group: &str) -> Result<Self, Refusal> {
        Ok(Self::of(&cx.shared.settings.share_groups, &cx.group_config(group).await?))
    }

    pub(super) fn isolation(reads_uncommitted: bool) -> IsolationLevel {
        if reads_uncommitted { IsolationLevel::ReadUncommitted } else { IsolationLevel::ReadCommitted }
    }

    /// The values were checked when they were set. One that cannot be read counts as not set.
    fn of(defaults: &ShareSettings, changed: &BTreeMap<String, String>) -> Self {
        let number = |key: &str| changed.get(key).and_then(|text| text.parse::<u32>().ok());
        let duration = |key: &str| number(key).map(|ms| Duration::from_millis(ms.into()));
        let is = |key: &str, word: &str| changed.get(key).is_some_and(|value| value.eq_ignore_ascii_case(word));
        // A start that a later release has written may be earlier than the end, so no record is skipped.
        let parse_reset = |text: &String| OffsetReset::parse(text).unwrap_or(OffsetReset::Earliest);
        let deliveries = number("share.delivery.count.limit").unwrap_or(defaults.max_deliveries);
        Self {
            offset_reset: changed.get(OffsetReset::CONFIG).map_or(OffsetReset::Latest, parse_reset),
            reads_uncommitted: is("share.isolation.level", "read_uncommitted"),
            limits: Limits {
                deliveries: deliveries.try_into().unwrap_or(u16::MAX),
                locks: number("share.partition.max.record.locks").unwrap_or(defaults.max_locks).into(),
            },
            lock_duration: duration("share.record.lock.duration.ms").unwrap_or(defaults.lock_duration),
            may_renew_locks: !is("share.renew.acknowledge.enable", "false"),
            session_timeout: duration("share.session.timeout.ms").unwrap_or(defaults.session_timeout),
            heartbeat_interval: duration("share.heartbeat.interval.ms").unwrap_or(defaults.heartbeat_interval),
        }
    }
}
