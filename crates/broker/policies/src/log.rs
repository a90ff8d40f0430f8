//! The *log configs* of a topic that Kafka clients use: Kafka's topic configs, and the rules for retention and
//! compaction that follow from them. A topic without them follows Pulsar's rules.
//!
//! They are stored in a [`LogRecord`]. Brokers of 0.4.0 trim by a *copy* among the topic-level policies, which is also all
//! that a restore of the metadata recovers of later changes. So the copy is still written, and counts if it is newer. It
//! is the name of an empty entry of `subscriptionPolicies`: `hulse.log-configs.v1:` and then [`LogConfigs`] in JSON.

mod record;

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{InactiveTopicPolicies, RetentionPolicies, SubscriptionPolicies, TopicPolicies};

pub use self::record::{LogRecord, RecordError};

/// Kafka's default retention, which a topic gets if it inherits none.
pub const DEFAULT_RETENTION_MINUTES: i64 = 7 * 24 * 60;

/// The default compaction threshold of a compacted topic. It caps `segment.bytes`.
pub const COMPACTION_THRESHOLD_BYTES: u64 = 64 << 20;

/// The highest revision of configs that no request has set: those of a topic that was in use before it had log configs.
pub const ADOPTED: u64 = 1;

/// The name of a second empty entry of `subscriptionPolicies`. It says that the topic's retention time is Kafka's
/// default, which gives way to a retention that the topic inherits later.
pub const DEFAULT_RETENTION_MARK: &str = "hulse.default-retention.v1";

const KEEPS_NOTHING: RetentionPolicies = RetentionPolicies { retention_time_in_minutes: 0, retention_size_in_mb: 0 };
const NAME_PREFIX: &str = "hulse.log-configs.v1:";
const DAY_MS: u64 = 24 * 60 * 60 * 1000;

/// The name of each retention config, and how many of its units make one of Pulsar's.
const RETENTION_MS: (&str, u64) = ("retention.ms", 60_000);
const RETENTION_BYTES: (&str, u64) = ("retention.bytes", 1 << 20);

/// The configs that have been set on a topic, by name.
pub type Configs = BTreeMap<String, String>;

/// One revision of a topic's configs. Of two values the greater one is valid, so all regions agree in the end.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogConfigs {
    /// The time of the change in Unix milliseconds, or at most [`ADOPTED`].
    #[serde(default, skip_serializing_if = "is_zero")]
    pub revision: u64,
    pub configs: Configs,
}

/// The parsed log configs of a topic.
#[derive(Clone, Debug, PartialEq)]
pub struct LogRules {
    pub source: LogConfigs,
    pub compacts: bool,
    pub deletes: bool,
    /// Whether `retention.ms` is set.
    pub has_retention_time: bool,
    /// Whether `max.message.bytes` is set, so that batches may exceed the broker's limit.
    pub has_size_limit: bool,
    pub segment_bytes: u64,
    pub segment_ms: u64,
    pub delete_retention_ms: u64,
    pub min_compaction_lag_ms: u64,
    pub max_compaction_lag_ms: u64,
    pub min_dirty_ratio: f64,
    /// `min.insync.replicas`, the least ack quorum.
    pub min_replicas: usize,
}

impl LogRules {
    /// A value that is missing or invalid has Kafka's default.
    pub fn new(source: LogConfigs) -> Self {
        let configs = &source.configs;
        Self {
            compacts: has_cleanup_policy(configs, "compact"),
            deletes: has_cleanup_policy(configs, "delete"),
            has_retention_time: configs.contains_key(RETENTION_MS.0),
            has_size_limit: configs.contains_key("max.message.bytes"),
            segment_bytes: parsed(configs, "segment.bytes").unwrap_or(1 << 30),
            segment_ms: parsed(configs, "segment.ms").unwrap_or(7 * DAY_MS),
            delete_retention_ms: parsed(configs, "delete.retention.ms").unwrap_or(DAY_MS),
            min_compaction_lag_ms: parsed(configs, "min.compaction.lag.ms").unwrap_or(0),
            max_compaction_lag_ms: parsed(configs, "max.compaction.lag.ms").unwrap_or(u64::MAX),
            min_dirty_ratio: parsed(configs, "min.cleanable.dirty.ratio")
                .filter(|ratio: &f64| !ratio.is_nan())
                .unwrap_or(0.5),
            min_replicas: parsed(configs, "min.insync.replicas").unwrap_or(1),
            source,
        }
    }

    /// Returns `retention.ms` and `retention.bytes`, each if it is a limit and `policy` is its rounded value. Otherwise
    /// Pulsar's admin API has changed the policy, which then counts.
    pub fn exact_retention(&self, policy: &RetentionPolicies) -> (Option<u64>, Option<u64>) {
        let configs = &self.source.configs;
        let exact = |config: (&str, u64), units: i64| {
            parsed(configs, config.0).filter(|_| self.deletes && units > 0 && rounded(configs, config) == Some(units))
        };
        (exact(RETENTION_MS, policy.retention_time_in_minutes), exact(RETENTION_BYTES, policy.retention_size_in_mb))
    }
}

impl TopicPolicies {
    /// Returns the copy of the log configs.
    pub fn log_configs(&self) -> Option<LogConfigs> {
        // An entry with a rate is that of a subscription, whatever its name.
        let mut empty = self.subscription_policies.iter().filter(|(_, policies)| policies.dispatch_rate.is_none());
        empty.find_map(|(name, _)| serde_json::from_str(name.strip_prefix(NAME_PREFIX)?).ok())
    }

    /// Brings the copy up to `configs`, and restores what has been removed of it and of the policies that stand for it.
    pub fn follow_log_configs(&mut self, configs: &LogConfigs, inherited: &RetentionPolicies) {
        let copy = self.log_configs();
        let of_operator = self.retention_policies.clone().filter(|_| copy.is_none());
        if self.retention_policies.is_none() {
            self.retention_policies =
                longer_than_inherited(&copy.as_ref().map_or(configs, |copy| copy.max(configs)).configs, inherited);
        }
        self.update_log_configs(configs, inherited);
        if of_operator.is_some() {
            self.retention_policies = of_operator;
            self.subscription_policies.remove(DEFAULT_RETENTION_MARK);
        }
    }

    /// Stores log configs unless newer ones are stored, and changes the policies that stand for the changed configs.
    /// Other policies stay as Pulsar's admin API has set them. `inherited` is the retention without these policies.
    pub fn update_log_configs(&mut self, new: &LogConfigs, inherited: &RetentionPolicies) {
        let old = self.log_configs();
        if old.as_ref().is_some_and(|old| old >= new) {
            return;
        }
        if old.is_none() {
            if self.retention_policies.is_none() {
                self.set_retention(&Configs::new(), inherited);
            }
            // The offsets of a partition would start again at 0.
            let never = InactiveTopicPolicies { delete_while_inactive: false, ..InactiveTopicPolicies::default() };
            self.inactive_topic_policies.get_or_insert(never);
        }
        if new.revision > ADOPTED {
            let (before, after) = (&old.unwrap_or_default().configs, &new.configs);
            let is_set = |name| after.get(name).is_some_and(|value| before.get(name) != Some(value));
            let retention = retention_of(after, inherited);
            if retention != retention_of(before, inherited) || is_set(RETENTION_MS.0) || is_set(RETENTION_BYTES.0) {
                self.set_retention(after, inherited);
            }
            let compacts = has_cleanup_policy(after, "compact");
            if compacts != has_cleanup_policy(before, "compact") {
                self.compaction_threshold = compacts.then_some(COMPACTION_THRESHOLD_BYTES as i64);
            }
        }
        let json = serde_json::to_string(new).expect("a struct of strings and numbers encodes");
        self.subscription_policies.retain(|name, _| !name.starts_with(NAME_PREFIX));
        self.subscription_policies.insert(format!("{NAME_PREFIX}{json}"), SubscriptionPolicies::default());
    }

    /// Removes the log configs and the policies that stand for them.
    pub fn clear_log_configs(&mut self) {
        self.subscription_policies.retain(|name, _| !name.starts_with(NAME_PREFIX) && name != DEFAULT_RETENTION_MARK);
        (self.retention_policies, self.compaction_threshold, self.inactive_topic_policies) = (None, None, None);
    }

    /// Returns the retention of a topic with log configs. `None` stands for that of the broker.
    pub(crate) fn retention_of_log(
        &self,
        configs: &Configs,
        inherited: Option<RetentionPolicies>,
    ) -> Option<RetentionPolicies> {
        // A broker that does not know the mark leaves it when it changes the policy.
        let is_default = self.subscription_policies.contains_key(DEFAULT_RETENTION_MARK)
            && self.retention_policies == retention_of(configs, &KEEPS_NOTHING);
        match (&self.retention_policies, inherited) {
            (Some(_), Some(inherited)) if is_default => retention_of(configs, &inherited).or(Some(inherited)),
            (None, Some(inherited)) => retention_of(&Configs::new(), &inherited).or(Some(inherited)),
            (own, _) => own.clone(),
        }
    }

    fn set_retention(&mut self, configs: &Configs, inherited: &RetentionPolicies) {
        self.retention_policies = retention_of(configs, inherited);
        self.subscription_policies.remove(DEFAULT_RETENTION_MARK);
        if !keeps_messages(inherited) && has_cleanup_policy(configs, "delete") && !configs.contains_key(RETENTION_MS.0)
        {
            self.subscription_policies.insert(DEFAULT_RETENTION_MARK.to_owned(), SubscriptionPolicies::default());
        }
    }
}

/// Returns the retention policy that stands for `configs`, or `None` if the inherited one does.
pub fn retention_of(configs: &Configs, inherited: &RetentionPolicies) -> Option<RetentionPolicies> {
    let (inherited_minutes, inherited_megabytes) = match keeps_messages(inherited) {
        true => (inherited.retention_time_in_minutes, inherited.retention_size_in_mb),
        false => (DEFAULT_RETENTION_MINUTES, -1),
    };
    let (minutes, megabytes) = match (rounded(configs, RETENTION_MS), rounded(configs, RETENTION_BYTES)) {
        _ if !has_cleanup_policy(configs, "delete") => (-1, -1),
        (None, None) if keeps_messages(inherited) => return None,
        (minutes, megabytes) => (minutes.unwrap_or(inherited_minutes), megabytes.unwrap_or(inherited_megabytes)),
    };
    Some(RetentionPolicies { retention_time_in_minutes: minutes, retention_size_in_mb: megabytes })
}

/// Returns the inherited retention with the limits that `configs` raise, unless they raise none.
fn longer_than_inherited(configs: &Configs, inherited: &RetentionPolicies) -> Option<RetentionPolicies> {
    let own = retention_of(configs, inherited)?;
    let inherited = retention_of(&Configs::new(), inherited).unwrap_or_else(|| inherited.clone());
    let higher = |one: i64, other: i64| if one < 0 || other < 0 { -1 } else { one.max(other) };
    let longer = RetentionPolicies {
        retention_time_in_minutes: higher(own.retention_time_in_minutes, inherited.retention_time_in_minutes),
        retention_size_in_mb: higher(own.retention_size_in_mb, inherited.retention_size_in_mb),
    };
    (longer != inherited).then_some(longer)
}

/// Returns whether a retention policy keeps messages that no subscription needs.
pub fn keeps_messages(retention: &RetentionPolicies) -> bool {
    retention.retention_time_in_minutes != 0 && retention.retention_size_in_mb != 0
}

pub fn has_cleanup_policy(configs: &Configs, policy: &str) -> bool {
    configs.get("cleanup.policy").map_or("delete", String::as_str).split(',').any(|item| item.trim() == policy)
}

/// Pulsar has no limit between 0, which keeps nothing, and one unit, so limits are rounded up.
fn rounded(configs: &Configs, (name, unit): (&str, u64)) -> Option<i64> {
    let units = u64::try_from(parsed::<i64>(configs, name)?).map(|value| value.div_ceil(unit).max(1));
    Some(units.ok().and_then(|units| i32::try_from(units).ok()).map_or(-1, i64::from))
}

fn parsed<T: FromStr>(configs: &Configs, name: &str) -> Option<T> {
    configs.get(name)?.parse().ok()
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn configs(revision: u64, text: &str) -> LogConfigs {
        let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
        LogConfigs { revision, configs: pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect() }
    }

    fn policy((minutes, megabytes): (i64, i64)) -> RetentionPolicies {
        RetentionPolicies { retention_time_in_minutes: minutes, retention_size_in_mb: megabytes }
    }

    #[test]
    fn configs_become_retention_and_compaction() {
        for (text, inherited, retention, is_compacted) in [
            ("", (0, 0), Some((10_080, -1)), false),
            ("", (60, 5), None, false),
            ("retention.ms=60001", (0, 0), Some((2, -1)), false),
            ("retention.ms=0", (0, 0), Some((1, -1)), false),
            ("retention.ms=-1", (60, 5), Some((-1, 5)), false),
            ("retention.ms=9223372036854775807", (0, 0), Some((-1, -1)), false),
            ("retention.bytes=1", (0, 0), Some((10_080, 1)), false),
            ("retention.bytes=-5 retention.ms=60000", (60, 5), Some((1, -1)), false),
            ("cleanup.policy=compact retention.ms=60000", (60, 5), Some((-1, -1)), true),
            ("cleanup.policy=compact,delete retention.ms=60000", (0, 0), Some((1, -1)), true),
        ] {
            let mut own = TopicPolicies::default();
            own.update_log_configs(&configs(5, text), &policy(inherited));
            let found = (own.retention_policies, own.compaction_threshold.is_some());
            assert_eq!(found, (retention.map(policy), is_compacted), "{text}");
        }
    }

    #[test]
    fn policies_that_are_missing_or_behind_follow_the_record() {
        let (for_ever, minute) = ("retention.ms=-1", "retention.ms=60000");
        for (copy, before, record, after) in [
            (None, None, (5, for_ever), Some((-1, 5))),
            (None, None, (ADOPTED, for_ever), Some((-1, 5))),
            (None, None, (5, minute), Some((1, 5))),
            (None, Some((9, 9)), (5, minute), Some((9, 9))),
            (Some((5, for_ever)), None, (5, for_ever), Some((-1, 5))),
            (Some((5, minute)), None, (5, minute), None),
            (Some((4, minute)), Some((1, 5)), (5, for_ever), Some((-1, 5))),
            (Some((6, for_ever)), Some((-1, 5)), (5, minute), Some((-1, 5))),
        ] {
            let (mut own, inherited) = (TopicPolicies::default(), policy((60, 5)));
            if let Some((revision, text)) = copy {
                own.update_log_configs(&configs(revision, text), &inherited);
            }
            own.retention_policies = before.map(policy);
            own.follow_log_configs(&configs(record.0, record.1), &inherited);
            assert_eq!(own.retention_policies, after.map(policy), "{copy:?} {before:?} {record:?}");
        }
    }

    #[test]
    fn the_mark_of_the_default_retention_is_stable() {
        let mut own = TopicPolicies::default();
        own.update_log_configs(&configs(0, ""), &KEEPS_NOTHING);
        let golden = ["hulse.default-retention.v1", r#"hulse.log-configs.v1:{"configs":{}}"#];
        assert_eq!(own.subscription_policies.keys().collect::<Vec<_>>(), golden);
    }

    #[test]
    fn only_a_newer_change_of_retention_replaces_the_policy_of_an_operator() {
        let mut own = TopicPolicies { retention_policies: Some(policy((9, 9))), ..TopicPolicies::default() };
        for (revision, text, retention, exact_ms) in [
            (ADOPTED, "retention.ms=5", (9, 9), None),
            (7, "retention.ms=5 segment.ms=1", (9, 9), None),
            (6, "retention.ms=6", (9, 9), None),
            (8, "retention.ms=6", (1, -1), Some(6)),
        ] {
            own.update_log_configs(&configs(revision, text), &policy((0, 0)));
            assert_eq!(own.retention_policies, Some(policy(retention)), "{revision}");
            assert_eq!(LogRules::new(own.log_configs().unwrap()).exact_retention(&policy(retention)), (exact_ms, None));
        }
        let golden = r#"hulse.log-configs.v1:{"revision":8,"configs":{"retention.ms":"6"}}"#;
        assert_eq!(own.subscription_policies.keys().collect::<Vec<_>>(), [golden]);
    }
}
