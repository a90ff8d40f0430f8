//! Collects a topic's statistics and metrics. Rates are computed over a *window*, the broker's statistics interval.

use std::collections::BTreeMap;

use bookkeeper_proto::LedgerId;
use broker_types::{iso, iso_opt};
use managed_ledger::{CursorId, ManagedLedger, Now, Position, Stats, WriteState};

use super::backlog_quota::bytes_after;
use super::dead_letters::DeadLetters;
use super::followers::{Followers, is_reserved};
use super::publishing::Publishing;
use super::rates::{Rates, Window};
use super::storage_metrics::StorageMeter;
use super::subscriptions::Consuming;
use super::{CountedQuery, Env, ShardContext, Topic, TopicLog};
use crate::consuming::SubscriptionType;
use crate::formats::deduplication::RESERVED_PREFIX;
use crate::mailbox::Reply;
use crate::stats::{
    ConsumerMetrics, ConsumerStats, CursorMetrics, CursorStats, LedgerStats, LogStats, MetricsDetail, ProducerMetrics,
    PublisherStats, StatsDetail, SubscriptionMetrics, SubscriptionStats, TopicInternalStats, TopicLoad, TopicMetrics,
    TopicStats, TopicTraffic,
};
use crate::subscription::{Consumer, KeyAssignment, Subscription};

/// The total of dropped messages, and their rate in the last complete window.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DropRate {
    pub total: u64,
    /// The value of `total` at the start of the current window.
    before: u64,
    per_second: f64,
}

impl DropRate {
    fn roll(&mut self, elapsed_ms: u64) {
        self.per_second = (self.total - self.before) as f64 * 1000.0 / elapsed_ms as f64;
        self.before = self.total;
    }

    /// The drop rate, or `None` for a persistent topic.
    fn shown(&self, log: &TopicLog) -> Option<f64> {
        log.managed().is_none().then_some(self.per_second)
    }
}

/// A topic's counters and the rates derived from them.
pub(super) struct TopicMeters {
    pub counters: TopicCounters,
    pub window: Window,
    /// Messages in, bytes in, messages out, bytes out.
    pub rates: Rates<4>,
    /// Messages to a non-persistent topic that the listener dropped for lack of capacity.
    pub dropped: DropRate,
    pub storage: StorageMeter,
}

impl TopicMeters {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            counters: TopicCounters::default(),
            window: Window::new(now_ms),
            rates: Rates::default(),
            dropped: DropRate::default(),
            storage: StorageMeter::default(),
        }
    }

    /// Messages and bytes sent to consumers, since the topic was opened.
    pub(super) fn out_counters(&self, consuming: &Consuming) -> (u64, u64) {
        let before = (self.counters.messages_out_before, self.counters.bytes_out_before);
        consuming.subscriptions.values().fold(before, |(messages, bytes), subscription| {
            (messages + subscription.counters.messages_out, bytes + subscription.counters.bytes_out)
        })
    }

    /// Updates all rates at the end of a statistics window.
    pub(super) fn measure_rates(
        &mut self,
        elapsed_ms: u64,
        publishing: &mut Publishing,
        consuming: &mut Consuming,
        log: &mut TopicLog,
    ) {
        let (messages_out, bytes_out) = self.out_counters(consuming);
        let counters = &self.counters;
        self.rates.roll([counters.messages_in, counters.bytes_in, messages_out, bytes_out], elapsed_ms);
        self.dropped.roll(elapsed_ms);
        let reads = log.managed_mut().map(ManagedLedger::take_read_counts).unwrap_or_default();
        self.storage.roll(reads, elapsed_ms);
        for producer in publishing.producers.values_mut() {
            producer.rates.roll([producer.messages_in, producer.bytes_in, producer.chunks_in], elapsed_ms);
            producer.dropped.roll(elapsed_ms);
        }
        for subscription in consuming.subscriptions.values_mut() {
            subscription.measure_rates(elapsed_ms);
            subscription.dropped.roll(elapsed_ms);
        }
    }
}

/// A topic's totals since it was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TopicCounters {
    pub entries_in: u64,
    pub messages_in: u64,
    pub bytes_in: u64,
    pub chunks_in: u64,
    pub last_publish_ms: u64,
    /// The totals of subscriptions that no longer exist, and of readers by offset.
    pub messages_out_before: u64,
    pub bytes_out_before: u64,
}

/// Maximum number of individually acknowledged ranges shown for a cursor.
const MAX_SHOWN_RANGES: usize = 1000;

/// A request for statistics.
pub(crate) enum StatsQuery {
    Topic { detail: StatsDetail, reply: Reply<Box<TopicStats>> },
    Internal { reply: Reply<Box<TopicInternalStats>> },
}

impl Topic {
    /// Answers a request for statistics once the figures of the compacted topic are known.
    pub(super) fn query_stats(&mut self, query: StatsQuery, ctx: &mut ShardContext<'_>) {
        if self.followers.compaction.if_used().is_none() {
            return self.answer_stats(query, ctx);
        }
        self.follow(Followers::compaction, ctx, |one, topic, ctx| {
            one.count_for(CountedQuery::Stats(query), topic, ctx)
        });
    }

    pub(super) fn answer_stats(&self, query: StatsQuery, ctx: &ShardContext<'_>) {
        match query {
            StatsQuery::Topic { detail, reply } => drop(reply.send(Ok(Box::new(self.stats(detail, ctx.env, ctx.now))))),
            StatsQuery::Internal { reply } => drop(reply.send(Ok(Box::new(self.internal_stats())))),
        }
    }

    pub(crate) fn traffic(&self, env: &Env, now: Now) -> TopicTraffic {
        let (TopicMeters { counters, window, rates, .. }, (messages_out, bytes_out)) =
            (&self.meters, self.meters.out_counters(&self.consuming));
        let current = [counters.messages_in, counters.bytes_in, messages_out, bytes_out];
        let window_ms = env.config.stats_window.as_millis() as u64;
        let samples = if counters.entries_in > 0 { counters.entries_in } else { messages_out };
        TopicTraffic {
            topic: self.name.clone(),
            rates: rates.sliding(current, samples, window.elapsed_ms(now.monotonic_ms), window_ms),
            producers: self.publishing.producers.len() as u64,
            consumers: self.consuming.consumers.len() as u64,
        }
    }

    pub(crate) fn load(&self, env: &Env, now: Now) -> TopicLoad {
        let stats = self.stats(StatsDetail::default(), env, now);
        let unacked = |name: &String| self.ledger.backlog_entries(self.consuming.subscriptions[name.as_str()].cursor);
        TopicLoad {
            topic: self.name.clone(),
            pending_adds: self.ledger.stats().pending_adds as u64,
            unacked_entries: stats.subscriptions.keys().map(unacked).collect(),
            stats,
        }
    }

    pub(super) fn stats(&self, detail: StatsDetail, env: &Env, now: Now) -> TopicStats {
        let storage = self.ledger.stats();
        let (messages_out, bytes_out) = self.meters.out_counters(&self.consuming);
        let rates = self.meters.rates.per_second();
        let subscriptions: BTreeMap<String, SubscriptionStats> = self
            .consuming
            .subscriptions
            .iter()
            .map(|(name, subscription)| {
                (name.to_string(), self.subscription_stats(subscription, &storage, detail, now))
            })
            .collect();
        let slowest = self.backlogs().slowest();
        let backlog_quota = self.maintenance.quota.metrics(self.backlogs(), &storage, now);
        let mut publishers: Vec<PublisherStats> = Vec::new();
        if env.config.expose_publisher_stats && detail.publishers {
            publishers.extend(self.publishing.local_producers().map(|producer| {
                let [messages, bytes, chunks] = producer.rates.per_second();
                PublisherStats {
                    access_mode: producer.access_mode.name().to_owned(),
                    msg_drop_rate: producer.dropped.shown(&self.ledger),
                    msg_rate_in: messages,
                    msg_throughput_in: bytes,
                    average_msg_size: average(bytes, messages),
                    chunked_message_rate: chunks,
                    producer_id: producer.producer_id,
                    producer_name: producer.name.to_string(),
                    address: producer.peer.address.to_string(),
                    connected_since: iso(producer.connected_since_ms),
                    client_version: producer.peer.client_version.as_deref().map(str::to_owned),
                    supports_partial_producer: producer.supports_partial_producer,
                    metadata: producer.options.to_metadata(BTreeMap::clone(&producer.metadata)),
                }
            }));
        }
        publishers.sort_by(|a, b| a.producer_name.cmp(&b.producer_name));
        let all_drops = self
            .consuming
            .subscriptions
            .values()
            .fold(self.meters.dropped.per_second, |sum, subscription| sum + subscription.dropped.per_second);
        let offload = self.ledger.managed().map(ManagedLedger::offload_stats).unwrap_or_default();
        let mut stats = TopicStats {
            msg_drop_rate: self.ledger.managed().is_none().then_some(all_drops),
            offset_readers: Some(self.offset_readers()).filter(|readers| *readers > 0),
            policies_in_doubt: self.policies.is_in_doubt,
            write_cache: self.ledger.managed().and_then(ManagedLedger::write_cache_stats).map(Into::into),
            msg_rate_in: rates[0],
            msg_throughput_in: rates[1],
            msg_rate_out: rates[2],
            msg_throughput_out: rates[3],
            bytes_in_counter: self.meters.counters.bytes_in,
            msg_in_counter: self.meters.counters.messages_in,
            bytes_out_counter: bytes_out,
            msg_out_counter: messages_out,
            // The average over the last window, as in Pulsar.
            average_msg_size: average(rates[1], rates[0]),
            msg_chunk_published: self.meters.counters.chunks_in > 0,
            storage_size: storage.bytes,
            offloaded_storage_size: offload.offloaded_bytes,
            last_offload_ledger_id: offload.last_ledger,
            last_offload_success_time_stamp: offload.succeeded_ms,
            last_offload_failure_time_stamp: offload.failed_ms,
            backlog_size: slowest.map_or(0, |(_, position)| bytes_after(&storage.ledgers, position)),
            backlog_quota_limit_size: backlog_quota.limit_bytes,
            backlog_quota_limit_time: backlog_quota.limit_seconds,
            oldest_backlog_message_age_seconds: backlog_quota.age_seconds,
            oldest_backlog_message_subscription_name: slowest
                .filter(|_| backlog_quota.age_seconds >= 0)
                .map(|(name, _)| name.to_string()),
            non_contiguous_deleted_messages_ranges: subscriptions
                .values()
                .map(|one| one.non_contiguous_deleted_messages_ranges)
                .sum(),
            publishers,
            subscriptions,
            waiting_publishers: u32::try_from(self.publishing.access.waiting()).unwrap_or(u32::MAX),
            topic_epoch: self.publishing.access.epoch,
            replication: self.followers.replication.stats(&self.ledger, &self.publishing, now),
            owner_broker: env.config.broker_id.clone(),
            topic_creation_time_stamp: self.ledger.managed().map_or(0, ManagedLedger::created_ms),
            last_publish_time_stamp: self.meters.counters.last_publish_ms,
            publish_rate_limited_times: self.throttling.publish_waits(),
            ..TopicStats::default()
        };
        stats.takes_mixed_batches = self.name.is_segment()
            && !self.followers.deduplication.is_tracking()
            && self.consuming.keyed_subscription(&self.ledger).is_none();
        stats.awaits_resends = self.name.is_segment()
            && self.check_not_terminated().is_ok()
            && self.followers.deduplication.awaits_resends(&self.publishing, now.monotonic_ms);
        self.followers.all().for_each(|follower| follower.add_stats(&self.ledger, &mut stats));
        stats
    }

    fn subscription_stats(
        &self,
        subscription: &Subscription,
        storage: &Stats,
        detail: StatsDetail,
        now: Now,
    ) -> SubscriptionStats {
        let backlog = self.backlogs().entries(subscription);
        let delayed =
            self.maintenance.unread_delays.count(subscription, backlog, self.meters.counters.entries_in, now.unix_ms);
        let counters = subscription.counters;
        let assignment = subscription.key_assignment();
        let mut consumers: Vec<ConsumerStats> =
            subscription.consumers().iter().map(|consumer| consumer_stats(consumer, assignment.as_ref())).collect();
        let [messages_out, bytes_out, redelivered, acked, expired] = subscription.rates.per_second();
        let draining_hashes_count = consumers.iter().map(|consumer| consumer.draining_hashes_count).sum();
        let draining_hashes_cleared_total =
            consumers.iter().map(|consumer| consumer.draining_hashes_cleared_total).sum();
        let draining_hashes_unacked_messages =
            consumers.iter().map(|consumer| consumer.draining_hashes_unacked_messages).sum();
        if !detail.consumers {
            consumers.clear();
        }
        for consumer in consumers.iter_mut().filter(|_| self.name.is_segment()) {
            consumer.never_disconnected = !self.consuming.disconnected.may_contain(&consumer.consumer_name);
        }
        if !consumers.is_empty() && self.sealing.is_read_by(&self.ledger, subscription) {
            consumers.iter_mut().zip(subscription.progress()).for_each(|(one, progress)| one.progress = progress);
        }
        let [own, topic, broker] = subscription.throttle.as_ref().map(|throttle| throttle.pauses).unwrap_or_default();
        SubscriptionStats {
            msg_rate_out: messages_out,
            msg_throughput_out: bytes_out,
            msg_rate_redeliver: redelivered,
            message_ack_rate: acked,
            msg_rate_expired: expired,
            last_mark_delete_advanced_timestamp: counters.last_advanced_ms,
            non_contiguous_deleted_messages_ranges: self
                .ledger
                .managed()
                .map_or(0, |ledger| ledger.acked_ranges(subscription.cursor) as u64),
            msg_drop_rate: subscription.dropped.shown(&self.ledger),
            bytes_out_counter: counters.bytes_out,
            msg_out_counter: counters.messages_out,
            // Counted in entries, as in Pulsar: a batch counts as one.
            msg_backlog: backlog,
            msg_backlog_no_delayed: backlog - delayed,
            msg_delayed: delayed,
            backlog_size: if detail.backlog_size { self.backlogs().bytes(subscription, storage) as i64 } else { -1 },
            blocked_subscription_on_unacked_msgs: subscription.is_blocked(),
            msg_in_replay: subscription.in_replay() as u64,
            unacked_messages: subscription.unacked_anywhere(),
            consumers_returning: subscription.misses_workers(),
            sub_type: subscription.sub_type().map_or("None", SubscriptionType::name).to_owned(),
            active_consumer_name: subscription.active_consumer().map(|consumer| consumer.name.to_string()),
            total_msg_expired: counters.expired,
            msg_expired: counters.expired,
            oldest_backlog_message_age_seconds: self
                .maintenance
                .ages
                .seconds(self.backlogs(), subscription, now)
                .map_or(-1, |age| age as i64),
            dispatch_throttled_msg_events_by_subscription_limit: own[0],
            dispatch_throttled_bytes_events_by_subscription_limit: own[1],
            dispatch_throttled_msg_events_by_topic_limit: topic[0],
            dispatch_throttled_bytes_events_by_topic_limit: topic[1],
            dispatch_throttled_msg_events_by_broker_limit: broker[0],
            dispatch_throttled_bytes_events_by_broker_limit: broker[1],
            last_expire_timestamp: counters.last_expire_ms,
            last_consumed_flow_timestamp: counters.last_flow_ms,
            last_consumed_timestamp: counters.last_consumed_ms,
            last_acked_timestamp: counters.last_acked_ms,
            unreadable_position: subscription.unreadable(&self.ledger).map(|position| position.to_string()),
            allow_out_of_order_delivery: assignment.as_ref().is_some_and(KeyAssignment::allows_out_of_order_delivery),
            key_shared_mode: assignment.as_ref().map(|shares| shares.mode().name().to_owned()),
            draining_hashes_count,
            draining_hashes_cleared_total,
            draining_hashes_unacked_messages,
            consumers,
            is_durable: subscription.durable,
            durable: subscription.durable,
            is_replicated: subscription.is_replicated,
            replicated: subscription.is_replicated,
            subscription_properties: subscription.properties.clone(),
            ..SubscriptionStats::default()
        }
    }

    pub(super) fn internal_stats(&self) -> TopicInternalStats {
        let mut stats = TopicInternalStats {
            entries_added_counter: self.meters.counters.entries_in,
            cursors: self
                .consuming
                .subscriptions
                .iter()
                .map(|(name, one)| (name.to_string(), one.cursor_stats(&self.ledger)))
                .chain(self.ledger.managed().into_iter().flat_map(|ledger| system_cursor_stats(ledger, is_reserved)))
                .collect(),
            ..storage_stats(self.ledger.managed())
        };
        self.followers.all().for_each(|follower| follower.add_internal_stats(&mut stats));
        stats
    }

    pub(crate) fn metrics(&self, detail: MetricsDetail, now: Now) -> TopicMetrics {
        let (messages_out, bytes_out) = self.meters.out_counters(&self.consuming);
        let [rate_in, throughput_in, rate_out, throughput_out] = self.meters.rates.per_second();
        let subscription_metrics: Vec<SubscriptionMetrics> =
            self.consuming.subscriptions.values().map(|one| self.subscription_metrics(one, detail, now)).collect();
        let mut producer_metrics = Vec::new();
        if detail.producers {
            producer_metrics.extend(self.publishing.local_producers().map(|producer| {
                let [rate_in, throughput_in, _] = producer.rates.per_second();
                ProducerMetrics {
                    name: producer.name.to_string(),
                    id: producer.producer_id,
                    rate_in,
                    throughput_in,
                    average_msg_size: average(throughput_in, rate_in),
                }
            }));
        }
        let storage = self.ledger.stats();
        TopicMetrics {
            unread_dead_letters: DeadLetters::of(self).unread(),
            delay_beyond_ttl: self.maintenance.longest_delay.beyond(self.policies.message_ttl, now.unix_ms),
            topic: self.name.to_string(),
            producers: self.publishing.local_producers().count() as u64,
            subscriptions: self.consuming.subscriptions.len() as u64,
            consumers: self.consuming.consumers.len() as u64,
            msg_in: self.meters.counters.messages_in,
            bytes_in: self.meters.counters.bytes_in,
            msg_out: messages_out,
            bytes_out,
            rate_in,
            rate_out,
            throughput_in,
            throughput_out,
            average_msg_size: average(throughput_in, rate_in),
            storage_size: storage.bytes,
            offloaded_size: self.ledger.managed().map_or(0, |ledger| ledger.offload_stats().offloaded_bytes),
            backlog: subscription_metrics.iter().map(|one| one.backlog).sum(),
            backlog_size: self.backlogs().slowest().map_or(0, |(_, position)| bytes_after(&storage.ledgers, position)),
            backlog_quota: self.maintenance.quota.metrics(self.backlogs(), &storage, now),
            cached_bytes: storage.cached_bytes as u64,
            failed_compactions: self.followers.compaction.has_failed().into(),
            recent_losses: self.ledger.has_recent_loss(now).into(),
            storage: self.meters.storage.last().map(Box::new),
            transactions: self.followers.transactions.counts(),
            replication: match detail.replication {
                true => self.followers.replication.metrics(&self.ledger, &self.publishing, now),
                false => Vec::new(),
            },
            subscription_metrics,
            producer_metrics,
            properties: if detail.properties { self.properties() } else { BTreeMap::new() },
        }
    }

    fn subscription_metrics(
        &self,
        subscription: &Subscription,
        detail: MetricsDetail,
        now: Now,
    ) -> SubscriptionMetrics {
        let backlog = self.backlogs().entries(subscription);
        let counters = subscription.counters;
        let [rate_out, throughput_out, rate_redeliver, ack_rate, rate_expired] = subscription.rates.per_second();
        let mut consumer_metrics = Vec::new();
        if detail.consumers {
            consumer_metrics.extend(subscription.consumers().iter().map(|consumer| {
                let [rate_out, throughput_out, rate_redeliver, ack_rate] = consumer.rates.per_second();
                ConsumerMetrics {
                    name: consumer.name.to_string(),
                    id: consumer.consumer_id,
                    msg_out: consumer.counters.messages_out,
                    bytes_out: consumer.counters.bytes_out,
                    rate_out,
                    throughput_out,
                    rate_redeliver,
                    ack_rate,
                    unacked: consumer.unacked(),
                    permits: consumer.permits(),
                    blocked: consumer.is_blocked(),
                }
            }));
        }
        SubscriptionMetrics {
            backlog_age_seconds: self.maintenance.ages.seconds(self.backlogs(), subscription, now),
            subscription: subscription.name.to_string(),
            transactions: subscription.pending_acks.as_ref().map(|pending_acks| pending_acks.outcome_counts()),
            backlog,
            delayed: self.maintenance.unread_delays.count(
                subscription,
                backlog,
                self.meters.counters.entries_in,
                now.unix_ms,
            ),
            unacked: subscription.unacked(),
            consumers: subscription.consumers().len() as u64,
            msg_out: counters.messages_out,
            bytes_out: counters.bytes_out,
            rate_out,
            throughput_out,
            rate_redeliver,
            ack_rate,
            rate_expired,
            drop_rate: subscription.dropped.per_second,
            total_expired: counters.expired,
            cursor: self.ledger.managed().filter(|_| detail.cursors).map(|log| {
                let counts = log.cursor_counts(subscription.cursor);
                Box::new(CursorMetrics { acked_ranges: log.acked_ranges(subscription.cursor) as u64, counts })
            }),
            in_replay: subscription.in_replay() as u64,
            blocked: subscription.is_blocked(),
            last_expire_ms: counters.last_expire_ms,
            last_acked_ms: counters.last_acked_ms,
            last_flow_ms: counters.last_flow_ms,
            last_consumed_ms: counters.last_consumed_ms,
            last_advanced_ms: counters.last_advanced_ms,
            consumer_metrics,
        }
    }
}

impl Subscription {
    fn cursor_stats(&self, log: &TopicLog) -> CursorStats {
        let read = log.next_unacked(self.cursor, self.read_position());
        let mut stats = CursorStats {
            read_position: read.to_string(),
            pending_read_ops: u32::from(self.reading.is_some()),
            waiting_read_op: self.reading.is_none() && read > log.last_confirmed(),
            messages_consumed_counter: self.counters.acked,
            cursor_ledger: -1,
            cursor_ledger_last_entry: -1,
            state: "NoLedger".to_owned(),
            active: !self.consumers().is_empty(),
            number_of_entries_since_first_not_acked_message: log.backlog_entries(self.cursor),
            subscription_have_pending_read: self.reading.is_some(),
            ..CursorStats::default()
        };
        if let Some(ledger) = log.managed() {
            add_stored(ledger, self.cursor, self.durable, &mut stats);
        }
        if let Some(position) = self.unreadable(log) {
            // Append it to the state for tools that do not know the `unreadablePosition` field.
            stats.state = format!("{}, cannot read {position}", stats.state);
        }
        stats
    }

    /// The unreadable entry at which the subscription's dispatch has stopped.
    fn unreadable(&self, log: &TopicLog) -> Option<Position> {
        self.unreadable.filter(|position| !log.is_acked(self.cursor, *position))
    }
}

fn average(sum: f64, count: f64) -> f64 {
    if count == 0.0 { 0.0 } else { sum / count }
}

/// Returns a consumer's statistics. `assignment` is the key assignment of its subscription, if that is Key_Shared.
pub(super) fn consumer_stats(consumer: &Consumer, assignment: Option<&KeyAssignment<'_>>) -> ConsumerStats {
    let counters = consumer.counters;
    let draining = assignment.map(|shares| shares.draining(consumer.key));
    let ranges = assignment.and_then(|shares| shares.ranges.get(&consumer.key)).filter(|ranges| !ranges.is_empty());
    let [messages_out, bytes_out, redelivered, acked] = consumer.rates.per_second();
    ConsumerStats {
        msg_rate_out: messages_out,
        msg_throughput_out: bytes_out,
        msg_rate_redeliver: redelivered,
        message_ack_rate: acked,
        draining_hashes_count: draining.as_ref().map_or(0, Vec::len) as u32,
        draining_hashes_cleared_total: assignment.map_or(0, |shares| shares.drained(consumer.key)),
        draining_hashes_unacked_messages: draining.iter().flatten().map(|one| one.unack_msgs).sum(),
        draining_hashes: draining,
        key_hash_range_arrays: ranges.map(|ranges| ranges.iter().map(|(first, last)| [*first, *last]).collect()),
        key_hash_ranges: ranges.map(|ranges| ranges.iter().map(|(first, last)| format!("[{first}, {last}]")).collect()),
        bytes_out_counter: counters.bytes_out,
        msg_out_counter: counters.messages_out,
        consumer_name: consumer.name.to_string(),
        available_permits: consumer.permits(),
        unacked_messages: consumer.unacked(),
        avg_messages_per_entry: average(counters.messages_out as f64, counters.entries_out as f64).round() as u32,
        blocked_consumer_on_unacked_msgs: consumer.is_blocked(),
        address: consumer.peer.address.to_string(),
        connected_since: iso(consumer.connected_since_ms),
        app_id: consumer.peer.role.as_deref().map(str::to_owned),
        client_version: consumer.peer.client_version.as_deref().map(str::to_owned),
        last_acked_timestamp: counters.last_acked_ms,
        last_consumed_timestamp: counters.last_consumed_ms,
        last_consumed_flow_timestamp: counters.last_flow_ms,
        first_messages_sent_timestamp: counters.first_sent_ms,
        first_consumed_flow_timestamp: counters.first_flow_ms,
        metadata: consumer.metadata.clone(),
        last_acked_time: iso(counters.last_acked_ms),
        last_consumed_time: iso(counters.last_consumed_ms),
        ..ConsumerStats::default()
    }
}

/// The statistics of a managed ledger that is not a topic.
pub(crate) fn log_stats(ledger: &ManagedLedger) -> LogStats {
    let cursors = system_cursor_stats(ledger, |_| true).into_iter().collect();
    LogStats {
        managed_ledger_name: ledger.name().to_owned(),
        managed_ledger_internal_stats: TopicInternalStats { cursors, ..storage_stats(Some(ledger)) },
    }
}

fn storage_stats(ledger: Option<&ManagedLedger>) -> TopicInternalStats {
    let storage = ledger.map(ManagedLedger::stats).unwrap_or_default();
    let ledgers: Vec<LedgerStats> = storage
        .ledgers
        .iter()
        .map(|stats| LedgerStats {
            ledger_id: stats.ledger.0,
            // Pulsar reports a ledger's entries and size only once it is closed.
            entries: if stats.closed_ms.is_some() { stats.entries } else { 0 },
            size: if stats.closed_ms.is_some() { stats.bytes } else { 0 },
            offloaded: ledger.is_some_and(|ledger| ledger.is_offloaded(stats.ledger)),
            ..LedgerStats::default()
        })
        .collect();
    let open = storage.ledgers.last().filter(|part| part.closed_ms.is_none());
    TopicInternalStats {
        end_offset: ledger.map(ManagedLedger::next_index),
        number_of_entries: storage.entries,
        total_size: storage.bytes,
        current_ledger_entries: open.map_or(0, |part| part.entries),
        current_ledger_size: open.map_or(0, |part| part.bytes),
        last_ledger_created_timestamp: iso_opt(ledger.map(|_| storage.ledger_created_ms)),
        pending_add_entries_count: u32::try_from(storage.pending_adds).unwrap_or(u32::MAX),
        last_confirmed_entry: ledger.map_or(Position::EARLIEST, ManagedLedger::last_confirmed).to_string(),
        state: match storage.state {
            WriteState::Open => "LedgerOpened",
            WriteState::Switching => "CreatingLedger",
            WriteState::Recovering => "WriteFailed",
            WriteState::Terminated => "Terminated",
            WriteState::Closed => "Closed",
            WriteState::Fenced => "Fenced",
        }
        .to_owned(),
        ledgers,
        ..TopicInternalStats::default()
    }
}

/// The statistics of cursors that are not subscriptions, selected by name.
fn system_cursor_stats(ledger: &ManagedLedger, is_selected: fn(&str) -> bool) -> Vec<(String, CursorStats)> {
    let stats = |(cursor, name): (CursorId, &str)| {
        let mut stats = CursorStats {
            cursor_ledger: -1,
            cursor_ledger_last_entry: -1,
            state: "NoLedger".to_owned(),
            number_of_entries_since_first_not_acked_message: ledger.backlog_entries(cursor),
            ..CursorStats::default()
        };
        add_stored(ledger, cursor, true, &mut stats);
        stats.read_position.clone_from(&stats.mark_delete_position);
        (name.to_owned(), stats)
    };
    ledger.cursors().filter(|(_, name)| is_selected(name)).map(stats).collect()
}

fn add_stored(ledger: &ManagedLedger, cursor: CursorId, is_durable: bool, stats: &mut CursorStats) {
    let Some(stored) = ledger.cursor_stats(cursor, MAX_SHOWN_RANGES) else { return };
    stats.last_ledger_switch_timestamp = Some(iso(stored.switched_ms));
    stats.mark_delete_position = stored.mark_delete.to_string();
    if let Some((ledger, last)) = stored.ledger {
        (stats.cursor_ledger, stats.cursor_ledger_last_entry) = (ledger.0, last.0);
    }
    if stored.ledger.is_some() || !is_durable {
        stats.state = "Open".to_owned();
    }
    stats.total_non_contiguous_deleted_messages_range = stored.range_count as u64;
    // Ranges are open on the left, as Pulsar formats them.
    let range = |(ledger, first, last): &(LedgerId, i64, i64)| format!("({ledger}:{}..{ledger}:{last}]", first - 1);
    let ranges: Vec<String> = stored.ranges.iter().map(range).collect();
    stats.individually_deleted_messages = format!("[{}]", ranges.join(","));
    stats.properties = stored.properties.into_iter().filter(|(name, _)| !name.starts_with(RESERVED_PREFIX)).collect();
}
