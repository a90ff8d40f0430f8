//! Judges the open topics of a broker, the closed ones that have a backlog, and the latency of publishes.

use std::collections::BTreeMap;
use std::time::Duration;

use broker::Broker;
use broker::api::{TopicFigures, TopicName, is_system};
use broker::stats::{PublishCounts, TopicMetrics};
use conditions::{Check, Findings, has_enough_samples, list};
use tokio::time::Instant;

/// With more topics than this, a result is used again for so long for each. That bounds the share of a core that
/// requests can take.
const MAX_UNSHARED_TOPICS: usize = 2000;
const REUSE_PER_TOPIC: Duration = Duration::from_micros(200);

/// Every failover delays some writes, so they count only if each check for this long has found some.
const SLOW_WRITES_PATIENCE: Duration = Duration::from_secs(300);

pub(crate) struct Topics {
    broker: Broker,
    /// The topics that had slow writes at the last check, and since when.
    slow_since: BTreeMap<String, Instant>,
    /// The last result, and until when it is used.
    reused: Option<(Findings, Instant)>,
}

/// The subscriptions whose backlogs may be too high, until their messages are counted.
#[derive(Default)]
struct LargeBacklogs {
    topics: Vec<TopicFigures>,
    /// The delayed entries of each backlog, in the same order.
    delayed: Vec<u64>,
}

/// Whether the broker keeps the topic for itself: a system topic, or the topic of its health check.
pub fn is_internal(topic: &TopicName) -> bool {
    is_system(topic) || (topic.tenant() == "pulsar" && topic.local_name() == "healthcheck")
}

impl Topics {
    pub(crate) fn new(broker: Broker) -> Self {
        Self { broker, slow_since: BTreeMap::new(), reused: None }
    }
}

impl Check for Topics {
    async fn run(&mut self, found: &mut Findings) -> Result<(), String> {
        if let Some((last, _)) = self.reused.as_ref().filter(|(_, until)| Instant::now() < *until) {
            found.clone_from(last);
            return Ok(());
        }
        let (collector, config) = (self.broker.stats_collector(), self.broker.config());
        let closed = self.broker.closed_topics().backlog_metrics().await.into_iter();
        let mut closed = BTreeMap::from_iter(closed.map(|metrics| (metrics.topic.clone(), metrics)));
        let (mut count, mut large) = (closed.len(), LargeBacklogs::default());
        let mut slow_since = BTreeMap::new();
        for batch in collector.open_topics().await {
            count += batch.count();
            for (figures, metrics) in collector.summaries_of(batch).await {
                // It may have been opened since the closed topics were listed.
                closed.remove(figures.topic.as_str());
                if let Some(metrics) = metrics.filter(|_| !is_internal(&figures.topic)) {
                    judge_topic(found, &metrics);
                    large.add(figures, &metrics);
                    if metrics.storage.as_ref().is_some_and(|storage| storage.has_slow_writes()) {
                        let since = self.slow_since.get(&metrics.topic).copied();
                        slow_since.insert(metrics.topic, since.unwrap_or_else(Instant::now));
                    }
                }
            }
        }
        for (topic, since) in &slow_since {
            found.judge(&list::SLOW_WRITES, (since.elapsed() >= SLOW_WRITES_PATIENCE).into(), &[("topic", topic)]);
        }
        self.slow_since = slow_since;
        for metrics in closed.values() {
            judge_topic(found, metrics);
            for one in &metrics.subscription_metrics {
                judge_backlog(found, &metrics.topic, &one.subscription, one.backlog.saturating_sub(one.delayed));
            }
        }
        collector.count_backlogs(&mut large.topics).await;
        large.judge(found);
        judge_publishes(found, &config.broker_id, &collector.publishes().await.recent, config.stats_window);
        let until = Instant::now() + REUSE_PER_TOPIC * count as u32;
        self.reused = (count > MAX_UNSHARED_TOPICS).then(|| (found.clone(), until));
        Ok(())
    }
}

impl LargeBacklogs {
    /// Counting may take a read, so it leaves out what cannot be above the threshold.
    fn add(&mut self, mut figures: TopicFigures, metrics: &TopicMetrics) {
        figures.backlogs.retain(|backlog| list::BACKLOG.severity_at(backlog.most_messages() as f64).is_some());
        if figures.backlogs.is_empty() {
            return;
        }
        let delayed = metrics.subscription_metrics.iter().map(|one| (one.subscription.as_str(), one.delayed));
        let delayed = BTreeMap::from_iter(delayed);
        self.delayed.extend(figures.backlogs.iter().map(|one| delayed.get(&*one.subscription).copied().unwrap_or(0)));
        self.topics.push(figures);
    }

    fn judge(&self, found: &mut Findings) {
        let backlogs = self.topics.iter().flat_map(|one| one.backlogs.iter().map(move |backlog| (&one.topic, backlog)));
        // Clients send a delayed message in an entry of its own.
        for ((topic, backlog), delayed) in backlogs.zip(&self.delayed) {
            if backlog.entries > *delayed {
                judge_backlog(found, topic.as_str(), &backlog.subscription, backlog.messages.saturating_sub(*delayed));
            }
        }
    }
}

fn judge_backlog(found: &mut Findings, topic: &str, subscription: &str, due_messages: u64) {
    found.judge(&list::BACKLOG, due_messages as f64, &[("topic", topic), ("subscription", subscription)]);
}

/// Judges a topic with its subscriptions and replicators. It is called only for one with a backlog or a fault.
fn judge_topic(found: &mut Findings, metrics: &TopicMetrics) {
    let (topic, quota) = (("topic", metrics.topic.as_str()), &metrics.backlog_quota);
    let share = |used: f64, limit: i64| if limit > 0 { used / limit as f64 } else { 0.0 };
    found.judge(&list::BACKLOG_SIZE, metrics.backlog_size as f64, &[topic]);
    found.judge(&list::SIZE_QUOTA, share(metrics.backlog_size as f64, quota.limit_bytes), &[topic]);
    found.judge(&list::TIME_QUOTA, share(quota.age_seconds as f64, quota.limit_seconds), &[topic]);
    found.judge(&list::COMPACTION_FAILED, metrics.failed_compactions as f64, &[topic]);
    found.judge(&list::POSSIBLE_LOSS, metrics.recent_losses as f64, &[topic]);
    found.judge(&list::DEAD_LETTERS_UNREAD, metrics.unread_dead_letters as f64, &[topic]);
    found.judge(&list::DELAYS_EXCEED_TTL, metrics.delay_beyond_ttl.unwrap_or_default().as_secs_f64(), &[topic]);
    for one in &metrics.subscription_metrics {
        let labels = [topic, ("subscription", one.subscription.as_str())];
        let default_limit = (one.consumers * 50_000).clamp(50_000, 200_000);
        found.judge(&list::UNACKED, one.unacked as f64 / default_limit as f64, &labels);
        found.judge(&list::BLOCKED, one.blocked.into(), &labels);
        if has_enough_samples(one.rate_out) {
            found.judge(&list::REDELIVERY, one.rate_redeliver / one.rate_out, &labels);
        }
    }
    for one in &metrics.replication {
        let (labels, stats) = ([topic, ("remoteCluster", one.cluster.as_str())], &one.stats);
        found.judge(&list::REPLICATION_DELAY, stats.replication_delay_in_seconds as f64, &labels);
        found.judge(&list::REPLICATION_CUT, (!stats.connected && stats.replication_backlog > 0).into(), &labels);
    }
}

/// Judges the publishes of one period. Each threshold is the bound of a bucket, so the buckets decide exactly.
fn judge_publishes(found: &mut Findings, broker: &str, publishes: &PublishCounts, period: Duration) {
    if has_enough_samples(publishes.counts.iter().sum::<u64>() as f64 / period.as_secs_f64()) {
        for (condition, part) in [(&list::PUBLISH_P99, 0.99), (&list::PUBLISH_P95, 0.95)] {
            found.judge(condition, publishes.quantile(part).unwrap_or(0) as f64 / 1e6, &[("broker", broker)]);
        }
    }
}

#[cfg(test)]
mod tests {
    use broker::stats::{Backlog, PUBLISH_US, ReplicationMetrics, ReplicatorStats, SubscriptionMetrics};

    use super::*;

    #[test]
    fn a_backlog_counts_the_messages_that_are_due() {
        for (entries, messages, delayed, expected) in [
            (5000, 5000, 0, None),
            (5001, 5001, 0, Some("warning")),
            (720, 200_000, 0, Some("critical")),
            (9000, 9000, 4000, None),
            // The estimate goes by the earlier batches.
            (100, 100_000, 100, None),
        ] {
            let backlog = Backlog {
                subscription: "s".into(),
                entries,
                messages,
                is_exact: true,
                has_markers: false,
                start: None,
            };
            let topic = TopicName::parse("persistent://public/default/t").unwrap();
            let subscription = SubscriptionMetrics { subscription: "s".to_owned(), delayed, ..Default::default() };
            let (mut large, mut found) = (LargeBacklogs::default(), Findings::default());
            large.add(
                TopicFigures { topic, summary: Default::default(), backlogs: vec![backlog] },
                &TopicMetrics { subscription_metrics: vec![subscription], ..Default::default() },
            );
            large.judge(&mut found);
            assert_eq!(found.worst(&list::BACKLOG).map(|case| case.severity.name()), expected, "{entries} {messages}");
        }
    }

    #[test]
    fn each_condition_of_a_topic_opens_above_its_threshold() {
        let check = |change: &dyn Fn(&mut TopicMetrics), expected: &[&str]| {
            let subscription = SubscriptionMetrics { subscription: "s".to_owned(), ..Default::default() };
            let mut topic =
                TopicMetrics { topic: "t".to_owned(), subscription_metrics: vec![subscription], ..Default::default() };
            change(&mut topic);
            let mut found = Findings::default();
            judge_topic(&mut found, &topic);
            assert_eq!(found.lines(), expected);
        };
        let of_subscription = |change: fn(&mut SubscriptionMetrics), expected: &[&str]| {
            check(&|topic| change(&mut topic.subscription_metrics[0]), expected);
        };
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
            let (mut publishes, mut found) = (PublishCounts::default(), Findings::default());
            publishes.counts[PUBLISH_US.binary_search(&bound_us).unwrap()] = count;
            judge_publishes(&mut found, "b", &publishes, Duration::from_secs(60));
            assert_eq!(found.lines(), expected);
        }
    }
}
