//! The records of *evicted* topics: those that were closed to free memory. A record tells when its topic has to be opened
//! for *upkeep*, which is its TTL, backlog quota, retention, offloading, compaction, subscription expiry or deletion.
//!
//! A topic that a restart or a move has left unloaded gets a *surveyed* record, which is made from its metadata. Its upkeep
//! is only the TTL and the retention, and closes it again.
//!
//! A record also has the [figures](crate::closed) that answer questions about its topic.
//!
//! **Invariants:** opening a topic removes its record. A record only causes an opening; the open topic decides what to discard.
//! Figures hold only in the tenure in which they were made, and offsets only until a load of the topic begins.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::BuildHasher;
use std::ops::Bound;
use std::sync::Arc;

use broker_types::HOLDING_CURSOR;
use managed_ledger::discarding::ReasonKind;
use managed_ledger::unloaded::UnloadedLog;
use managed_ledger::{ManagedLedgerConfig, Retention, RetentionSize, RetentionTime};
use parking_lot::Mutex;
use policies::Effective;
use pulsar_proto::{NamespaceName, TopicName};
use rustc_hash::FxBuildHasher;
use tokio::sync::Notify;

use crate::closed::{ClosedBacklog, ClosedOffsets};
use crate::is_reserved;
use crate::options::TopicFlag;
use crate::topic::gate_of;

/// The memory of a record besides the text of its name, in a tree whose nodes are half full.
const RECORD_BYTES: usize = 2 * size_of::<(TopicName, Record)>() + 32;

/// Topics with a backlog of this many entries are the last to be evicted, and to lose their records.
pub(crate) const LARGE_BACKLOG: u64 = 1000;

/// The most topics that wait for a survey of their own. More are closed at once only with their bundle.
const MAX_CHANGED: usize = 10_000;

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
    pub(crate) node: managed_ledger::Revision,
    pub(crate) storage_bytes: u64,
    /// The [`digest`] of the policies from which `due_ms` follows.
    pub(crate) policies: u32,
    /// Its policies include Kafka's rules, which are not known while it is closed.
    pub(crate) has_log_rules: bool,
    pub(crate) is_opened_for_upkeep: bool,
    /// No client has used the topic on this broker, so nothing is known of its inactivity.
    pub(crate) is_surveyed: bool,
}

/// What a record tells about its topic.
#[derive(Clone, Default)]
pub struct Figures {
    /// The tenure of the topic's bundle in which they were made. It is 0, which no tenure is, if they are unknown.
    pub tenure: u64,
    pub backlog: Option<Arc<ClosedBacklog>>,
    /// They are read when a client first asks for them.
    pub offsets: Option<Arc<ClosedOffsets>>,
}

/// A read of what is stored about a closed topic. It is void once a load of the topic has begun.
pub struct Reading<'a> {
    topics: &'a EvictedTopics,
    key: (TopicName, u64),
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
    /// The records that have a backlog, largest first, each with the tenure of its figures.
    backlogs: BTreeMap<(Reverse<u64>, TopicName), (u64, Arc<ClosedBacklog>)>,
    /// The [`Reading`]s that are not void, and the number of the last one.
    readings: BTreeSet<(TopicName, u64)>,
    last_reading: u64,
    /// The topics that were closed with a backlog, or changed while they were closed.
    changed: BTreeSet<TopicName>,
}

#[derive(Clone)]
struct Record {
    upkeep: EvictedTopic,
    figures: Figures,
}

#[derive(Default)]
struct NamespaceRecords {
    topics: BTreeMap<TopicName, Record>,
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
        let ttl = policies.message_ttl.filter(|_| gate_of(policies, is_held).allows(ReasonKind::Ttl));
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
            && log.property(TopicFlag::Disposable.key()).is_some();
        let trim_ms = log
            .next_trim_ms(&ManagedLedgerConfig { retention, ..config.clone() })
            .filter(|_| policies.log.is_none() && !is_swept);
        let due_ms = expiry_ms.into_iter().chain(trim_ms).min();
        Self {
            due_ms: due_ms.map_or(u64::MAX, |at_ms| now_ms.saturating_add(at_ms.saturating_sub(unix_ms))),
            inactive_since_ms: u64::MAX,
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
        let batch = Vec::from_iter(left.take(BATCH).map(|(topic, record)| (topic.clone(), record.upkeep)));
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
        record.map(|record| record.upkeep.is_opened_for_upkeep = true).is_some()
    }

    /// Returns the tenure of the topic's figures, if it has a record.
    pub fn tenure_of(&self, topic: &TopicName) -> Option<u64> {
        Some(self.records.lock().get(topic)?.figures.tenure)
    }

    /// Returns the offsets of a closed topic, if they have been read in this tenure.
    pub fn offsets(&self, topic: &TopicName, tenure: u64) -> Option<Arc<ClosedOffsets>> {
        self.records.lock().get(topic).filter(|record| record.figures.tenure == tenure)?.figures.offsets.clone()
    }

    /// Returns at most `limit` backlogs, each with its topic and the tenure in which it was counted.
    pub fn largest_backlogs(&self, limit: usize) -> Vec<(TopicName, u64, Arc<ClosedBacklog>)> {
        let records = self.records.lock();
        let largest = records.backlogs.iter().take(limit);
        largest.map(|((_, topic), (tenure, backlog))| (topic.clone(), *tenure, backlog.clone())).collect()
    }

    /// The caller must check afterwards that the topic is neither open nor loading.
    pub fn begin_reading(&self, topic: &TopicName) -> Reading<'_> {
        let mut records = self.records.lock();
        records.last_reading += 1;
        let key = (topic.clone(), records.last_reading);
        records.readings.insert(key.clone());
        Reading { topics: self, key }
    }

    /// To be called before a load begins. Even one that fails may change the offsets.
    pub(crate) fn note_loading(&self, topic: &TopicName) {
        self.records.lock().forget_offsets(topic);
    }

    /// Asks for a survey of a closed topic whose figures are missing, estimated or outdated.
    pub fn note_changed(&self, topic: &TopicName) {
        let mut records = self.records.lock();
        records.forget_offsets(topic);
        if records.changed.len() < MAX_CHANGED {
            records.changed.insert(topic.clone());
        }
    }

    /// Returns the topics for which [`Self::note_changed`] was called since the last call.
    pub fn take_changed(&self) -> BTreeSet<TopicName> {
        std::mem::take(&mut self.records.lock().changed)
    }

    pub fn remove(&self, topic: &TopicName) -> Option<EvictedTopic> {
        Some(self.records.lock().remove(topic)?.upkeep)
    }

    /// Removes the records of a namespace that are `unwanted`.
    pub fn remove_where(&self, namespace: &NamespaceName, unwanted: impl Fn(&TopicName) -> bool) {
        let mut passed = None;
        loop {
            // The lock is released after each batch, because every opening needs it.
            let mut records = self.records.lock();
            let Some(all) = records.namespaces.get(namespace) else { return };
            let left = all.topics.range::<TopicName, _>(after(passed.take()));
            let mut batch = Vec::from_iter(left.take(BATCH).map(|(topic, _)| topic.clone()));
            batch.iter().filter(|topic| unwanted(topic)).for_each(|topic| _ = records.remove(topic));
            let Some(last) = batch.pop() else { return };
            passed = Some(last);
        }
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
    pub(crate) fn insert(&self, topic: TopicName, upkeep: EvictedTopic, figures: Figures) {
        self.insert_into(&mut self.records.lock(), topic, Record { upkeep, figures });
    }

    fn insert_into(&self, records: &mut Records, topic: TopicName, record: Record) {
        records.remove(&topic);
        // The next survey or question finds the topic again, whereas nothing brings back the record of an eviction.
        let is_dispensable = record.upkeep.is_surveyed && !record.upkeep.is_opened_for_upkeep;
        if is_dispensable && record.backlog_entries() < LARGE_BACKLOG && records.bytes > self.limit_bytes / 2 {
            records.dropped += 1;
            return;
        }
        records.insert(topic, record);
        while records.bytes > self.limit_bytes {
            let largest = records.namespaces.values().max_by_key(|one| one.topics.len());
            let candidates = largest.into_iter().flat_map(|one| one.topics.iter().take(BATCH));
            let Some((topic, _)) = candidates.min_by_key(|(_, record)| record.backlog_entries()) else { break };
            let topic = topic.clone();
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

impl Reading<'_> {
    /// Keeps what has been read and returns the record, unless the reading is void. Without new `figures`, the old ones stay.
    ///
    /// The times of a survey may be too early. So they replace neither those of an eviction nor those that an opening for
    /// upkeep has left, or each reading would open the topic again.
    pub fn finish(self, surveyed: EvictedTopic, figures: Option<Figures>, now_ms: u64) -> Option<EvictedTopic> {
        let (topic, mut records) = (&self.key.0, self.topics.records.lock());
        if !records.readings.contains(&self.key) {
            return None;
        }
        let old = records.get(topic).cloned();
        let figures = figures.or_else(|| Some(old.as_ref()?.figures.clone())).unwrap_or_default();
        let is_current =
            |old: &Record| (old.figures.tenure, old.upkeep.policies) == (figures.tenure, surveyed.policies);
        let upkeep = match old {
            Some(old) if !old.upkeep.is_surveyed || is_current(&old) => {
                EvictedTopic { storage_bytes: surveyed.storage_bytes, ..old.upkeep }
            }
            old => {
                let was_due = old.is_some_and(|old| old.upkeep.is_opened_for_upkeep);
                EvictedTopic { is_opened_for_upkeep: was_due || surveyed.due_ms <= now_ms, ..surveyed }
            }
        };
        self.topics.insert_into(&mut records, topic.clone(), Record { upkeep, figures });
        Some(upkeep)
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        self.topics.records.lock().readings.remove(&self.key);
    }
}

impl Record {
    fn backlog_entries(&self) -> u64 {
        self.figures.backlog.as_ref().map_or(0, |backlog| backlog.entries())
    }

    fn memory_bytes(&self, topic: &TopicName) -> usize {
        let backlog = self.figures.backlog.as_ref().map_or(0, |backlog| backlog.memory_bytes());
        let offsets = self.figures.offsets.as_ref().map_or(0, |offsets| offsets.memory_bytes());
        RECORD_BYTES + topic.as_str().len() + backlog + offsets
    }
}

impl Records {
    fn get(&self, topic: &TopicName) -> Option<&Record> {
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

    /// Drops the topic's offsets, and voids the readings that might bring them back.
    fn forget_offsets(&mut self, topic: &TopicName) {
        while let Some(key) = self.readings.range((topic.clone(), 0)..).next().filter(|key| key.0 == *topic).cloned() {
            self.readings.remove(&key);
        }
        let record = self.namespaces.get_mut(&topic.namespace()).and_then(|one| one.topics.get_mut(topic));
        self.bytes -= record.and_then(|record| record.figures.offsets.take()).map_or(0, |old| old.memory_bytes());
    }

    fn insert(&mut self, topic: TopicName, record: Record) {
        self.bytes += record.memory_bytes(&topic);
        if let Some(backlog) = &record.figures.backlog {
            self.backlogs.insert((Reverse(backlog.entries()), topic.clone()), (record.figures.tenure, backlog.clone()));
        }
        let NamespaceRecords { topics, stats, .. } = self.namespaces.entry(topic.namespace()).or_default();
        stats.topics += 1;
        stats.backlog_entries += record.backlog_entries();
        stats.storage_bytes += record.upkeep.storage_bytes;
        topics.insert(topic, record);
    }

    fn remove(&mut self, topic: &TopicName) -> Option<Record> {
        let name = topic.namespace();
        let NamespaceRecords { topics, stats, .. } = self.namespaces.get_mut(&name)?;
        let record = topics.remove(topic)?;
        stats.topics -= 1;
        stats.backlog_entries -= record.backlog_entries();
        stats.storage_bytes -= record.upkeep.storage_bytes;
        if topics.is_empty() {
            self.namespaces.remove(&name);
        }
        self.backlogs.remove(&(Reverse(record.backlog_entries()), topic.clone()));
        self.bytes -= record.memory_bytes(topic);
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
    use crate::closed::SubscriptionBacklog;

    fn backlog(entries: u64) -> Figures {
        let subscriptions = vec![SubscriptionBacklog { name: "s".into(), entries, since_ms: 0 }];
        let backlog = ClosedBacklog { dead_letters: 0, bytes: 0, quota_bytes: -1, quota_seconds: -1, subscriptions };
        Figures { tenure: 1, backlog: Some(Arc::new(backlog)), offsets: None }
    }

    fn name(index: u64) -> TopicName {
        TopicName::parse(&format!("persistent://a/n/{index:02}")).unwrap()
    }

    /// The memory of this many records with a backlog.
    fn bytes_of(records: usize) -> usize {
        records * Record { upkeep: EvictedTopic::default(), figures: backlog(1) }.memory_bytes(&name(0))
    }

    fn surveyed(due_ms: u64) -> EvictedTopic {
        EvictedTopic { due_ms, is_surveyed: true, ..EvictedTopic::default() }
    }

    /// Evicts 2 topics of the tenant `b`, and then 70 of `a`, with room for `room` records.
    fn flooded(room: usize) -> EvictedTopics {
        let evicted = EvictedTopics::new(bytes_of(room));
        for (tenant, count) in [("b", 2), ("a", 70)] {
            for index in 0..count {
                let topic = TopicName::parse(&format!("persistent://{tenant}/n/{index:02}")).unwrap();
                evicted.insert(topic, EvictedTopic::default(), backlog(3));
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
        let evicted = EvictedTopics::new(bytes_of(10) - 1);
        evicted.insert(name(0), EvictedTopic::default(), backlog(1));
        for index in 0..8 {
            // Only the last is due.
            evicted.begin_reading(&name(index)).finish(surveyed(7 - index), Some(backlog(1)), 0).unwrap();
        }
        let found = [0, 4, 5, 7].map(|index| evicted.remove(&name(index)).map(|record| record.is_surveyed));
        assert_eq!((found, evicted.dropped()), ([Some(false), Some(true), None, Some(true)], 2));
    }

    #[test]
    fn the_largest_backlogs_keep_their_records_when_there_is_no_room() {
        let evicted = EvictedTopics::new(bytes_of(4));
        for (index, entries) in (0..).zip([1, 2, 3, 4, 5000, 7000, 6000]) {
            evicted.begin_reading(&name(index)).finish(surveyed(1), Some(backlog(entries)), 0);
        }
        let largest = |limit| Vec::from_iter(evicted.largest_backlogs(limit).iter().map(|one| one.2.entries()));
        assert_eq!((largest(9), largest(2)), (vec![7000, 6000, 5000, 3], vec![7000, 6000]));
        evicted.remove_where(&name(0).namespace(), |topic| *topic != name(4));
        assert_eq!((largest(9), evicted.bytes()), (vec![5000], bytes_of(1)));
    }

    #[test]
    fn a_load_voids_the_readings_of_its_topic_that_have_begun() {
        let evicted = EvictedTopics::new(usize::MAX);
        let [first, second, other] = [1, 1, 2].map(|index| evicted.begin_reading(&name(index)));
        evicted.note_loading(&name(1));
        let later = evicted.begin_reading(&name(1));
        let kept =
            [first, second, other, later].map(|reading| reading.finish(surveyed(1), Some(backlog(1)), 0).is_some());
        assert_eq!((kept, evicted.records.lock().readings.len()), ([false, false, true, true], 0));
    }

    #[test]
    fn a_flood_of_records_displaces_only_its_own() {
        let evicted = flooded(10);
        let sums = Vec::from_iter(evicted.stats().values().map(|one| (one.topics, one.backlog_entries)));
        assert_eq!((sums, evicted.dropped()), (vec![(8, 24), (2, 6)], 62));
    }
}
