//! The rules of `packaging/helm/monitoring/alerts.yaml` that a broker can judge by itself. A test compares the two.

use std::collections::BTreeMap;
use std::time::Duration;

use broker::api::{ResourceUsage, TenantUsage};
use broker::stats::{PublishCounts, TopicMetrics};
use serde::{Deserialize, Serialize};

/// A rule lists its worst cases, and only counts the others.
const MAX_CASES: usize = 5;

/// The percentile or share of fewer samples a minute than this says little.
const MIN_SAMPLES_PER_MINUTE: f64 = 100.0;

const GIB: f64 = (1u64 << 30) as f64;
const DAY: f64 = 86_400.0;

/// The threshold of a severity that a rule does not have.
const NEVER: f64 = f64::INFINITY;

/// An alert is open while its figure is above a threshold. The figure of a condition is 1 if it holds. That of a
/// time left is negative, so that the highest figure is the worst here too.
pub(super) struct Rule {
    name: &'static str,
    warning: f64,
    critical: f64,
}

macro_rules! rules {
    ($($rule:ident $name:literal $warning:expr, $critical:expr;)*) => {
        $(pub(super) const $rule: Rule = Rule { name: $name, warning: $warning, critical: $critical };)*
        #[cfg(test)]
        const ALL: &[Rule] = &[$($rule),*];
    };
}

rules! {
    SERVER_DOWN "HulseServerDown" NEVER, 0.0;
    PUBLISH_P99 "HulsePublishLatencyP99High" 0.05, 0.2;
    PUBLISH_P95 "HulsePublishLatencyP95High" 0.02, 0.1;
    BACKLOG "HulseBacklogHigh" 5000.0, 100_000.0;
    KAFKA_LAG "HulseKafkaLagHigh" 5000.0, 100_000.0;
    KAFKA_STALL "HulseKafkaGroupStalled" 300.0, NEVER;
    BACKLOG_SIZE "HulseBacklogSizeHigh" 5.0 * GIB, 20.0 * GIB;
    TIME_QUOTA "HulseBacklogNearTimeQuota" 0.5, 0.8;
    SIZE_QUOTA "HulseBacklogNearSizeQuota" 0.5, 0.8;
    TENANT_LIMIT "HulseTenantNearLimit" 0.8, 0.99;
    TENANT_RATE "HulseTenantRateLimited" 0.0, NEVER;
    TENANT_BUFFER "HulseTenantWaitsForBuffer" 0.9, NEVER;
    UNACKED "HulseUnackedMessagesHigh" 0.5, 0.9;
    BLOCKED "HulseSubscriptionBlocked" NEVER, 0.0;
    REDELIVERY "HulseRedeliveryHigh" 0.05, 0.25;
    COMPACTION "HulseTopicCompactionFailed" 0.0, NEVER;
    POSSIBLE_LOSS "HulseMessagesPossiblyLost" NEVER, 0.0;
    BOOKIE_ADD "HulseBookieAddLatencyHigh" 100.0, 500.0;
    BOOKIE_READ "HulseBookieReadLatencyHigh" 1000.0, NEVER;
    JOURNAL_SYNC "HulseJournalSyncSlow" 20.0, 100.0;
    NOT_WRITABLE "HulseBookieNotWritable" 0.0, NEVER;
    TOO_FEW_WRITABLE "HulseTooFewWritableBookies" NEVER, 0.0;
    STANDALONE_READ_ONLY "HulseStandaloneReadOnly" NEVER, 0.0;
    DISK "HulseBookieDiskFilling" 75.0, 90.0;
    DISK_TIME "HulseDiskFullSoon" -7.0 * DAY, -DAY;
    STORE "HulseMetadataStoreFilling" 75.0, 90.0;
    STORE_TIME "HulseMetadataStoreFullSoon" -30.0 * DAY, -3.0 * DAY;
    REPLICA_LAG "HulseReplicaLagging" 1_048_576.0, NEVER;
    UNDER_REPLICATED "HulseLedgersUnderReplicated" 0.0, NEVER;
    REPLICATION_DELAY "HulseReplicationDelayed" 60.0, 600.0;
    REPLICATION_CUT "HulseReplicationDisconnected" NEVER, 0.0;
    NOT_FINALIZED "HulseUpgradeNotFinalized" 0.0, NEVER;
}

/// The open alerts by the name of their rule. Its size does not depend on the number of topics.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct OpenAlerts(BTreeMap<String, Cases>);

#[derive(Clone, Default, Serialize, Deserialize)]
struct Cases {
    count: u64,
    /// The highest value is first.
    worst: Vec<Case>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Case {
    severity: String,
    value: f64,
    /// What the alert is about, such as `topic` and `subscription`.
    #[serde(flatten)]
    labels: BTreeMap<String, String>,
}

impl OpenAlerts {
    /// Opens an alert if `value` is above a threshold of the rule.
    pub(super) fn judge(&mut self, rule: &Rule, value: f64, labels: &[(&'static str, &str)]) {
        let severity = match value {
            _ if value > rule.critical => "critical",
            _ if value > rule.warning => "warning",
            _ => return,
        };
        let cases = self.0.entry(rule.name.to_owned()).or_default();
        cases.count += 1;
        // Equal values are ordered by name, so that the list does not change with the order of the topics.
        let labels_sorted = || labels.iter().copied().collect::<BTreeMap<_, _>>().into_values();
        let is_before = |case: &Case| {
            case.value > value || case.value == value && case.labels.values().map(String::as_str).lt(labels_sorted())
        };
        let rank = cases.worst.partition_point(is_before);
        if rank < MAX_CASES {
            let labels = labels.iter().map(|(label, name)| ((*label).to_owned(), (*name).to_owned())).collect();
            cases.worst.insert(rank, Case { severity: severity.to_owned(), value, labels });
            cases.worst.truncate(MAX_CASES);
        }
    }

    /// Opens an alert if fewer seconds are left than the rule allows. `None` means that there is no end.
    pub(super) fn judge_time_left(&mut self, rule: &Rule, seconds: Option<f64>, labels: &[(&'static str, &str)]) {
        self.judge(rule, -seconds.unwrap_or(NEVER), labels);
    }

    /// Adds the alerts of another broker.
    pub(crate) fn merge(&mut self, other: OpenAlerts) {
        for (name, Cases { count, worst }) in other.0 {
            let cases = self.0.entry(name).or_default();
            cases.count = cases.count.saturating_add(count);
            cases.worst.extend(worst);
            cases
                .worst
                .sort_by(|one, other| other.value.total_cmp(&one.value).then_with(|| one.labels.cmp(&other.labels)));
            cases.worst.truncate(MAX_CASES);
        }
    }

    /// Judges a row of the list of Kafka groups.
    pub(super) fn judge_group(&mut self, row: &serde_json::Value) {
        let labels =
            ["tenant", "group", "topic", "stall"].map(|label| (label, row[label].as_str().unwrap_or_default()));
        self.judge(&KAFKA_LAG, row["lag"].as_f64().unwrap_or(0.0), &labels);
        if row["stall"].is_string() {
            self.judge(&KAFKA_STALL, row["lagSeconds"].as_f64().unwrap_or(0.0), &labels);
        }
    }

    pub(super) fn judge_tenant(&mut self, tenant: &str, usage: &TenantUsage) {
        for (resource, ResourceUsage { limit, used, is_reached }) in usage {
            let labels = [("tenant", tenant), ("resource", resource.name())];
            if resource.is_rate() {
                self.judge(&TENANT_RATE, (*is_reached).into(), &labels);
            } else if *limit > 0 {
                self.judge(&TENANT_LIMIT, used.unwrap_or(0) as f64 / *limit as f64, &labels);
            }
        }
    }

    /// Judges a topic with its subscriptions and replicators. Without a backlog, only a fault opens an alert.
    pub(crate) fn judge_topic(&mut self, metrics: &TopicMetrics) {
        let (topic, quota) = (("topic", metrics.topic.as_str()), &metrics.backlog_quota);
        let share = |used: f64, limit: i64| if limit > 0 { used / limit as f64 } else { 0.0 };
        self.judge(&BACKLOG_SIZE, metrics.backlog_size as f64, &[topic]);
        self.judge(&SIZE_QUOTA, share(metrics.backlog_size as f64, quota.limit_bytes), &[topic]);
        self.judge(&TIME_QUOTA, share(quota.age_seconds as f64, quota.limit_seconds), &[topic]);
        self.judge(&COMPACTION, metrics.failed_compactions as f64, &[topic]);
        self.judge(&POSSIBLE_LOSS, metrics.recent_losses as f64, &[topic]);
        for one in &metrics.subscription_metrics {
            let labels = [topic, ("subscription", one.subscription.as_str())];
            let default_limit = (one.consumers * 50_000).clamp(50_000, 200_000);
            self.judge(&BACKLOG, one.backlog.saturating_sub(one.delayed) as f64, &labels);
            self.judge(&UNACKED, one.unacked as f64 / default_limit as f64, &labels);
            self.judge(&BLOCKED, one.blocked.into(), &labels);
            if has_enough_samples(one.rate_out) {
                self.judge(&REDELIVERY, one.rate_redeliver / one.rate_out, &labels);
            }
        }
        for one in &metrics.replication {
            let (labels, stats) = ([topic, ("remoteCluster", one.cluster.as_str())], &one.stats);
            self.judge(&REPLICATION_DELAY, stats.replication_delay_in_seconds as f64, &labels);
            self.judge(&REPLICATION_CUT, (!stats.connected && stats.replication_backlog > 0).into(), &labels);
        }
    }

    /// Judges the publishes of one period. Each threshold is the bound of a bucket, so the buckets decide exactly.
    pub(crate) fn judge_publishes(&mut self, broker: &str, publishes: &PublishCounts, period: Duration) {
        if has_enough_samples(publishes.counts.iter().sum::<u64>() as f64 / period.as_secs_f64()) {
            for (rule, part) in [(PUBLISH_P99, 0.99), (PUBLISH_P95, 0.95)] {
                self.judge(&rule, publishes.quantile(part).unwrap_or(0) as f64 / 1e6, &[("broker", broker)]);
            }
        }
    }
}

pub(super) fn has_enough_samples(per_second: f64) -> bool {
    per_second * 60.0 >= MIN_SAMPLES_PER_MINUTE
}

#[cfg(test)]
impl OpenAlerts {
    /// One line for each listed case: the rule without `Hulse`, the severity and the labels.
    pub(super) fn lines(&self) -> Vec<String> {
        let line = |name: &str, case: &Case| {
            let labels: Vec<&str> = case.labels.values().map(String::as_str).collect();
            format!("{} {} {}", name.trim_start_matches("Hulse"), case.severity, labels.join(" ")).trim().to_owned()
        };
        self.0.iter().flat_map(|(name, cases)| cases.worst.iter().map(move |case| line(name, case))).collect()
    }
}

#[cfg(test)]
mod tests {
    use broker::stats::{PUBLISH_US, ReplicationMetrics, ReplicatorStats, SubscriptionMetrics};

    use super::*;

    #[test]
    fn names_and_thresholds_are_those_of_the_rules_for_prometheus() {
        let read = |path: &str| std::fs::read_to_string(format!("{}/{path}", env!("CARGO_MANIFEST_DIR"))).unwrap();
        let (yaml, page) = (read("../../../packaging/helm/monitoring/alerts.yaml"), read("assets/health.js"));
        let yaml = yaml.replace("20 * 2^30", &(20.0 * GIB).to_string()).replace("5 * 2^30", &(5.0 * GIB).to_string());
        for rule in ALL {
            assert!(page.contains(&format!("{}:", rule.name)), "the console does not describe {}", rule.name);
            for (severity, threshold) in [("warning", rule.warning), ("critical", rule.critical)] {
                let mut rules = yaml.split("- alert: ").filter(|text| text.starts_with(&format!("{}\n", rule.name)));
                let found = rules.find(|text| text.contains(&format!("severity: {severity}")));
                // A broker does not know for how long ledgers have been under-replicated.
                let needs_history = rule.name == UNDER_REPLICATED.name && severity == "critical";
                assert_eq!(found.is_some() && !needs_history, threshold != NEVER, "{} {severity}", rule.name);
                let end = format!("{} {}\n", if threshold < 0.0 { '<' } else { '>' }, threshold.abs());
                let is_same = |text: &str| threshold == 0.0 || text.contains(&end);
                assert!(needs_history || found.is_none_or(is_same), "{} {severity}", rule.name);
            }
        }
    }

    #[test]
    fn each_rule_of_a_topic_opens_above_its_threshold() {
        let check = |change: &dyn Fn(&mut TopicMetrics), expected: &[&str]| {
            let subscription = SubscriptionMetrics { subscription: "s".to_owned(), ..Default::default() };
            let mut topic =
                TopicMetrics { topic: "t".to_owned(), subscription_metrics: vec![subscription], ..Default::default() };
            change(&mut topic);
            let mut alerts = OpenAlerts::default();
            alerts.judge_topic(&topic);
            assert_eq!(alerts.lines(), expected);
        };
        let of_subscription = |change: fn(&mut SubscriptionMetrics), expected: &[&str]| {
            check(&|topic| change(&mut topic.subscription_metrics[0]), expected);
        };
        of_subscription(|one| one.backlog = 5000, &[]);
        of_subscription(|one| one.backlog = 5001, &["BacklogHigh warning s t"]);
        of_subscription(|one| one.backlog = 100_001, &["BacklogHigh critical s t"]);
        of_subscription(|one| (one.backlog, one.delayed) = (9000, 4000), &[]);
        of_subscription(|one| one.unacked = 25_001, &["UnackedMessagesHigh warning s t"]);
        of_subscription(|one| (one.unacked, one.consumers) = (25_001, 2), &[]);
        of_subscription(|one| one.blocked = true, &["SubscriptionBlocked critical s t"]);
        of_subscription(|one| (one.rate_out, one.rate_redeliver) = (1.0, 1.0), &[]);
        of_subscription(|one| (one.rate_out, one.rate_redeliver) = (10.0, 1.0), &["RedeliveryHigh warning s t"]);
        check(&|topic| topic.backlog_size = 6 << 30, &["BacklogSizeHigh warning t"]);
        check(&|topic| topic.failed_compactions = 1, &["TopicCompactionFailed warning t"]);
        check(&|topic| topic.recent_losses = 1, &["MessagesPossiblyLost critical t"]);
        check(
            &|topic| (topic.backlog_size, topic.backlog_quota.limit_bytes) = (9, 10),
            &["BacklogNearSizeQuota critical t"],
        );
        check(
            &|topic| (topic.backlog_quota.age_seconds, topic.backlog_quota.limit_seconds) = (6, 10),
            &["BacklogNearTimeQuota warning t"],
        );
        for (connected, replication_backlog, replication_delay_in_seconds, expected) in [
            (false, 0, 0, &[][..]),
            (false, 1, 0, &["ReplicationDisconnected critical west t"]),
            (true, 1, 61, &["ReplicationDelayed warning west t"]),
        ] {
            let stats =
                ReplicatorStats { connected, replication_backlog, replication_delay_in_seconds, ..Default::default() };
            let west = ReplicationMetrics { cluster: "west".to_owned(), stats, connected: 0, disconnected: 0 };
            check(&|topic| topic.replication = vec![west.clone()], expected);
        }
    }

    #[test]
    fn slow_publishes_count_only_with_enough_samples() {
        for (bound_us, count, expected) in [
            (20_000, 100, &[][..]),
            (50_000, 100, &["PublishLatencyP95High warning b"]),
            (200_000, 100, &["PublishLatencyP95High critical b", "PublishLatencyP99High warning b"]),
            (200_000, 99, &[]),
        ] {
            let (mut publishes, mut alerts) = (PublishCounts::default(), OpenAlerts::default());
            publishes.counts[PUBLISH_US.binary_search(&bound_us).unwrap()] = count;
            alerts.judge_publishes("b", &publishes, Duration::from_secs(60));
            assert_eq!(alerts.lines(), expected);
        }
    }

    #[test]
    fn only_the_worst_cases_are_kept() {
        let mut alerts = OpenAlerts::default();
        for (topic, value) in [("g", 6e3), ("f", 6e3), ("e", 7e3), ("b", 6e3), ("a", 6e3), ("c", 6e3), ("d", 8e3)] {
            alerts.judge(&BACKLOG, value, &[("topic", topic)]);
        }
        assert_eq!(alerts.lines(), ["d", "e", "a", "b", "c"].map(|topic| format!("BacklogHigh warning {topic}")));
        assert_eq!(alerts.0[BACKLOG.name].count, 7);
    }
}
