//! The records of *evicted* topics: those that were closed to free memory. A record tells when its topic has to be opened
//! for *upkeep*, which is its TTL, backlog quota, retention, offloading, compaction, subscription expiry or deletion.
//!
//! A topic that a restart or a move has left unloaded gets a *surveyed* record, which is made from its metadata. Its upkeep
//! is only the TTL and the retention, and closes it again.
//!
//! **Invariant:** opening a topic removes its record. A record only causes an opening; the open topic decides what to discard.

use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::ops::Bound;

use broker_types::HOLDING_CURSOR;
use managed_ledger::discarding::{Gate, ReasonKind};
use managed_ledger::unloaded::UnloadedLog;
use managed_ledger::{ManagedLedgerConfig, Retention, RetentionSize, RetentionTime};
use parking_lot::Mutex;
use policies::Effective;
use pulsar_proto::{NamespaceName, TopicName};
use rustc_hash::FxBuildHasher;
use tokio::sync::Notify;

use crate::is_reserved;
use crate::options::TopicFlag;

/// The memory of a record besides the text of its name, in a tree whose nodes are half full.
const RECORD_BYTES: usize = 2 * size_of::<(TopicName, EvictedTopic)>() + 32;

/// The number of records that are looked at together.
const BATCH: usize = 32;

/// How long a namespace gets batches before the next has its turn. With one batch each, a namespace that has little to do
/// would be searched only as fast as another opens its topics.
const TURN_MS: u64 = 300;

/// A longer time between two batches means that the process was paused. It is twice the longest rest.
const MAX_GAP_MS: u64 = 120_000;

/// What is remembered of an evicted topic. Times are in monotonic milliseconds, and `u64::MAX` means never.
#[derive(Clone, Copy, Debug, Default)]
pub struct EvictedTopic {
    pub(crate) due_ms: u64,
    pub(crate) evicted_ms: u64,
    /// The broker's ownership term, which ends with its metadata session.
    pub(crate) term: u64,
    pub(crate) inactive_since_ms: u64,
    /// The creation time in Unix milliseconds and the last version of its node, which show whether it was opened since.
    pub(crate) node: (u64, i64),
    pub(crate) backlog_entries: u64,
    pub(crate) storage_bytes: u64,
    /// The [`digest`] of the policies from which `due_ms` follows.
    pub(crate) policies: u32,
    /// Its policies include Kafka's rules, which are not known while it is closed.
    pub(crate) has_log_rules: bool,
    pub(crate) is_opened_for_upkeep: bool,
    /// No client has used the topic on this broker, so nothing is known of its inactivity.
    pub(crate) is_surveyed: bool,
}

/// The sums over the evicted topics of a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EvictedStats {
    pub topics: u64,
    pub backlog_entries: u64,
    pub storage_bytes: u64,
}

/// The records of all shards.
pub struct EvictedTopics {
    limit_bytes: usize,
    records: Mutex<Records>,
    added: Notify,
}

#[derive(Default)]
struct Records {
    /// None of them is empty.
    namespaces: BTreeMap<NamespaceName, NamespaceRecords>,
    /// The namespace of the last batch, and when its turn ends.
    turn: Option<NamespaceName>,
    turn_ends_ms: u64,
    bytes: usize,
    /// The number of records that were dropped for lack of room.
    dropped: u64,
    /// How many of those had to give way to others.
    displaced: u64,
    /// When the last batch was asked for, and when the first one after the last pause was.
    asked_ms: u64,
    running_since_ms: u64,
}

#[derive(Default)]
struct NamespaceRecords {
    topics: BTreeMap<TopicName, EvictedTopic>,
    stats: EvictedStats,
    /// The last topic that the current pass has returned.
    passed: Option<TopicName>,
    next_pass_ms: u64,
}

impl EvictedTopic {
    /// Returns the surveyed record of a topic. `config` is that of the broker, and `now_ms` is monotonic.
    pub fn of_unloaded(
        log: &UnloadedLog,
        policies: &Effective,
        config: &ManagedLedgerConfig,
        now_ms: u64,
        unix_ms: u64,
    ) -> Self {
        let subscriptions = || log.cursors.iter().filter(|cursor| !is_reserved(&cursor.name));
        let is_held = subscriptions().any(|cursor| cursor.name == HOLDING_CURSOR);
        let ttl = policies
            .message_ttl
            .filter(|_| Gate { is_in_doubt: policies.is_in_doubt, is_held }.allows(ReasonKind::Ttl));
        let since_ms = subscriptions().filter_map(|cursor| log.backlog_since_ms(cursor.mark_delete)).min();
        let expiry_ms = since_ms.zip(ttl).map(|(since_ms, ttl)| managed_ledger::after(since_ms, ttl));
        // The default keeps nothing, but nobody has asked for that. A TTL concerns only subscriptions.
        let by_ttl =
            ttl.filter(|_| subscriptions().next().is_some()).map_or(RetentionTime::Unlimited, RetentionTime::For);
        let retention =
            chosen_retention(policies, config).unwrap_or(Retention { time: by_ttl, size: RetentionSize::Unlimited });
        // Their listeners load the topics with Kafka's rules, and delete the disposable ones whose node stays unchanged.
        let is_swept = policies.inactive_topics.delete_while_inactive
            && subscriptions().next().is_none()
            && log.properties.iter().any(|key| key == TopicFlag::Disposable.key());
        let trim_ms = log
            .next_trim_ms(&ManagedLedgerConfig { retention, ..config.clone() })
            .filter(|_| policies.log.is_none() && !is_swept);
        let due_ms = expiry_ms.into_iter().chain(trim_ms).min();
        Self {
            due_ms: due_ms.map_or(u64::MAX, |at_ms| now_ms.saturating_add(at_ms.saturating_sub(unix_ms))),
            inactive_since_ms: u64::MAX,
            backlog_entries: subscriptions().map(|cursor| log.entries_after(cursor.mark_delete)).sum(),
            storage_bytes: log.bytes(),
            policies: digest(policies),
            has_log_rules: policies.log.is_some(),
            is_surveyed: true,
            ..Self::default()
        }
    }

    /// Whether the record was made from metadata for other policies. Reading that again is cheaper than an opening.
    pub fn needs_new_survey(&self, policies: &Effective) -> bool {
        self.is_surveyed && !policies.is_in_doubt && !self.has_log_rules && self.policies != digest(policies)
    }

    /// Whether the topic has to be opened, given its current policies.
    pub fn is_due(&self, policies: &Effective, now_ms: u64) -> bool {
        !policies.is_in_doubt
            && !policies.is_provisional
            && (self.due_ms <= now_ms || !self.has_log_rules && self.policies != digest(policies))
    }
}

impl EvictedTopics {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Self { limit_bytes, records: Mutex::default(), added: Notify::new() }
    }

    /// Waits until there is a record. Only one task may call this.
    pub async fn wait_for_any(&self) {
        while self.bytes() == 0 {
            self.added.notified().await;
        }
    }

    /// Returns the next records, all of one namespace. The namespaces take turns, and each rests for `rest_ms` after its
    /// last record. Returns `None` if all are resting.
    pub fn next_batch(&self, now_ms: u64, rest_ms: u64) -> Option<Vec<(TopicName, EvictedTopic)>> {
        let records = &mut *self.records.lock();
        if now_ms > std::mem::replace(&mut records.asked_ms, now_ms) + MAX_GAP_MS {
            records.running_since_ms = now_ms;
        }
        let name = records.namespace_in_turn(now_ms)?;
        let namespace = records.namespaces.get_mut(&name)?;
        let left = namespace.topics.range::<TopicName, _>(after(namespace.passed.take()));
        let batch = Vec::from_iter(left.take(BATCH).map(|(topic, record)| (topic.clone(), *record)));
        match batch.get(BATCH - 1) {
            Some((last, _)) => namespace.passed = Some(last.clone()),
            None => namespace.next_pass_ms = now_ms + rest_ms,
        }
        Some(batch)
    }

    /// Marks the topic's next opening as one for upkeep. Returns false if it has been opened meanwhile.
    pub fn begin_upkeep(&self, topic: &TopicName) -> bool {
        let mut records = self.records.lock();
        let record = records.namespaces.get_mut(&topic.namespace()).and_then(|one| one.topics.get_mut(topic));
        record.map(|record| record.is_opened_for_upkeep = true).is_some()
    }

    /// Whether the topic has a record, and if so, whether that is a surveyed one.
    pub fn is_surveyed(&self, topic: &TopicName) -> Option<bool> {
        Some(self.records.lock().get(topic)?.is_surveyed)
    }

    /// Adds a surveyed record, unless an eviction has left a better one.
    pub fn insert_surveyed(&self, topic: TopicName, record: EvictedTopic, now_ms: u64) {
        let mut records = self.records.lock();
        let old = records.get(&topic).copied();
        if old.is_none_or(|old| old.is_surveyed) {
            let is_opened_for_upkeep = record.due_ms <= now_ms || old.is_some_and(|old| old.is_opened_for_upkeep);
            self.insert_into(&mut records, topic, EvictedTopic { is_opened_for_upkeep, ..record });
        }
    }

    /// Removes the surveyed record of a topic that is open or loading, unless the load may be one for upkeep, which needs it.
    pub fn remove_needless(&self, topic: &TopicName) {
        self.remove_if(topic, |record| record.is_surveyed && !record.is_opened_for_upkeep);
    }

    /// To be called when a topic is open for its upkeep. It still has its record if it was open before that was made.
    pub fn end_upkeep(&self, topic: &TopicName) {
        self.remove_if(topic, |record| record.is_surveyed && record.is_opened_for_upkeep);
    }

    fn remove_if(&self, topic: &TopicName, holds: fn(&EvictedTopic) -> bool) {
        let mut records = self.records.lock();
        if records.get(topic).is_some_and(holds) {
            records.remove(topic);
        }
    }

    pub fn remove(&self, topic: &TopicName) -> Option<EvictedTopic> {
        self.records.lock().remove(topic)
    }

    pub fn stats(&self) -> BTreeMap<String, EvictedStats> {
        self.records.lock().namespaces.iter().map(|(name, one)| (name.to_string(), one.stats)).collect()
    }

    /// Returns how many records have been dropped for lack of room.
    pub fn dropped(&self) -> u64 {
        self.records.lock().dropped
    }

    /// Returns how much of the time since an eviction follows the last pause of the process, in which no client could connect.
    pub(crate) fn running_ms(&self, evicted_ms: u64, now_ms: u64) -> u64 {
        let records = self.records.lock();
        let since_ms = if now_ms > records.asked_ms + MAX_GAP_MS { now_ms } else { records.running_since_ms };
        now_ms.saturating_sub(since_ms.max(evicted_ms))
    }

    pub(crate) fn bytes(&self) -> usize {
        self.records.lock().bytes
    }

    /// Adds a record. If there is no room, the namespace with the most records loses some.
    pub(crate) fn insert(&self, topic: TopicName, record: EvictedTopic) {
        self.insert_into(&mut self.records.lock(), topic, record);
    }

    fn insert_into(&self, records: &mut Records, topic: TopicName, record: EvictedTopic) {
        records.remove(&topic);
        // The next survey finds the topic again, whereas nothing brings back the record of an eviction.
        if record.is_surveyed && !record.is_opened_for_upkeep && records.bytes > self.limit_bytes / 2 {
            records.dropped += 1;
            return;
        }
        records.bytes += RECORD_BYTES + topic.as_str().len();
        let NamespaceRecords { topics, stats, .. } = records.namespaces.entry(topic.namespace()).or_default();
        stats.topics += 1;
        stats.backlog_entries += record.backlog_entries;
        stats.storage_bytes += record.storage_bytes;
        topics.insert(topic, record);
        while records.bytes > self.limit_bytes {
            let largest = records.namespaces.values().max_by_key(|one| one.topics.len());
            let Some(topic) = largest.and_then(|one| one.topics.keys().next().cloned()) else { break };
            records.remove(&topic);
            records.dropped += 1;
            records.displaced += 1;
            if records.displaced.is_power_of_two() {
                tracing::warn!(%topic, topics = records.displaced, "too many topics for --memory-limit: the deletion, offloading and compaction of some wait until they are next used");
            }
        }
        self.added.notify_one();
    }
}

impl Records {
    fn get(&self, topic: &TopicName) -> Option<&EvictedTopic> {
        self.namespaces.get(&topic.namespace())?.topics.get(topic)
    }

    fn namespace_in_turn(&mut self, now_ms: u64) -> Option<NamespaceName> {
        let current = self.turn.as_ref().and_then(|name| self.namespaces.get(name));
        if now_ms >= self.turn_ends_ms || current.is_none_or(|one| one.passed.is_none()) {
            let mut next = self.namespaces.range(after(self.turn.take())).chain(&self.namespaces);
            self.turn = next.find(|(_, one)| one.next_pass_ms <= now_ms).map(|(name, _)| name.clone());
            self.turn_ends_ms = now_ms + TURN_MS;
        }
        self.turn.clone()
    }

    fn remove(&mut self, topic: &TopicName) -> Option<EvictedTopic> {
        let name = topic.namespace();
        let NamespaceRecords { topics, stats, .. } = self.namespaces.get_mut(&name)?;
        let record = topics.remove(topic)?;
        stats.topics -= 1;
        stats.backlog_entries -= record.backlog_entries;
        stats.storage_bytes -= record.storage_bytes;
        if topics.is_empty() {
            self.namespaces.remove(&name);
        }
        self.bytes -= RECORD_BYTES + topic.as_str().len();
        Some(record)
    }
}

/// Returns the retention that somebody has set for a topic with these policies, or for the broker with this `config`.
pub fn chosen_retention(policies: &Effective, config: &ManagedLedgerConfig) -> Option<Retention> {
    match &policies.retention {
        Some(policy) => Some(Retention::from_policy(policy.retention_time_in_minutes, policy.retention_size_in_mb)),
        None => Some(config.retention).filter(|retention| *retention != Retention::default()),
    }
}

/// Hashes the policies that decide when upkeep is due.
pub(crate) fn digest(policies: &Effective) -> u32 {
    let (inactive, offload) = (&policies.inactive_topics, &policies.offload);
    let quotas = [policies.backlog_size, policies.backlog_age];
    FxBuildHasher.hash_one((
        (policies.message_ttl, policies.subscription_expiration, policies.compaction_threshold_bytes),
        policies.retention.as_ref().map(|one| (one.retention_time_in_minutes, one.retention_size_in_mb)),
        quotas.map(|one| (one.limit_bytes, one.limit_seconds, one.policy as u8)),
        (
            inactive.delete_while_inactive,
            inactive.max_inactive_duration_seconds,
            inactive.inactive_topic_delete_mode as u8,
        ),
        (offload.threshold_bytes, offload.threshold_seconds, offload.deletion_lag_ms),
    )) as u32
}

fn after<K>(key: Option<K>) -> (Bound<K>, Bound<K>) {
    (key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Evicts 2 topics of the tenant `b`, and then 70 of `a`, with room for `room` records.
    fn flooded(room: usize) -> EvictedTopics {
        let evicted = EvictedTopics::new(room * (RECORD_BYTES + "persistent://a/n/00".len()));
        for (tenant, count) in [("b", 2), ("a", 70)] {
            for index in 0..count {
                let topic = TopicName::parse(&format!("persistent://{tenant}/n/{index:02}")).unwrap();
                evicted.insert(topic, EvictedTopic { backlog_entries: 3, ..EvictedTopic::default() });
            }
        }
        evicted
    }

    #[test]
    fn namespaces_take_turns_and_rest_after_a_pass() {
        let evicted = flooded(100);
        let sizes = [0, 300, 300, 600, 600, 899].map(|now_ms| evicted.next_batch(now_ms, 300).map(|batch| batch.len()));
        assert_eq!(sizes, [Some(32), Some(2), Some(32), Some(2), Some(6), None]);
    }

    #[test]
    fn quick_batches_do_not_each_wait_for_another_namespace() {
        let evicted = flooded(100);
        let sizes = [0, 1, 2, 3, 4].map(|now_ms| evicted.next_batch(now_ms, 300).map(|batch| batch.len()));
        assert_eq!(sizes, [Some(32), Some(32), Some(6), Some(2), None]);
    }

    #[test]
    fn a_pause_of_the_process_ages_no_record() {
        let evicted = flooded(1);
        for (asked_s, now_s, expected_s) in [(60, 70, 65), (120, 130, 125), (180, 900, 0), (900, 910, 10)] {
            evicted.next_batch(asked_s * 1000, 0);
            assert_eq!(evicted.running_ms(5000, now_s * 1000), expected_s * 1000);
        }
    }

    #[test]
    fn surveyed_records_take_half_of_the_room_and_replace_no_eviction() {
        let evicted = EvictedTopics::new(10 * (RECORD_BYTES + "persistent://a/n/0".len()) - 1);
        let name = |index: u64| TopicName::parse(&format!("persistent://a/n/{index}")).unwrap();
        evicted.insert(name(0), EvictedTopic::default());
        for index in 0..8 {
            // Only the last is due.
            evicted.insert_surveyed(
                name(index),
                EvictedTopic { due_ms: 7 - index, is_surveyed: true, ..EvictedTopic::default() },
                0,
            );
        }
        let found = [0, 4, 5, 7].map(|index| evicted.is_surveyed(&name(index)));
        assert_eq!((found, evicted.dropped()), ([Some(false), Some(true), None, Some(true)], 2));
        [0, 4, 7].into_iter().for_each(|index| evicted.remove_needless(&name(index)));
        assert_eq!([0, 4, 7].map(|index| evicted.is_surveyed(&name(index))), [Some(false), None, Some(true)]);
    }

    #[test]
    fn a_flood_of_records_displaces_only_its_own() {
        let evicted = flooded(10);
        let sums = Vec::from_iter(evicted.stats().values().map(|one| (one.topics, one.backlog_entries)));
        assert_eq!((sums, evicted.dropped()), (vec![(8, 24), (2, 6)], 62));
    }
}
