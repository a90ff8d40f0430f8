//! The figures with which the [record](crate::evicted) of a closed topic answers questions: its offsets and its backlogs.
//! They are what the topic would report if it were opened.

use std::sync::Arc;

use bookkeeper_proto::LedgerState;
use broker_types::COMPACTION_CURSOR;
use managed_ledger::leader_epoch::OffsetHistory;
use managed_ledger::unloaded::UnloadedLog;
use managed_ledger::{
    Context, LedgerStats, ManagedLedgerConfig, OpenError, Position, READ_BY_OFFSET, RetentionSize, RetentionTime,
    after, quorums_of_policy,
};
use policies::Effective;
use pulsar_proto::TopicName;

use crate::background_tasks::compacted::CompactedLedger;
use crate::cleaning::ledger_limits;
use crate::evicted::chosen_retention;
use crate::fetching::LogOffsets;
use crate::formats::cleaning::{CompactionRecord, LOG_START};
use crate::formats::properties::OPEN_FROM;
use crate::is_reserved;
use crate::stats::{BacklogQuotaMetrics, SubscriptionMetrics, TopicMetrics};
use crate::topic::{bytes_after, unread_dead_letters};

/// The answer to a question about the offsets of a closed topic.
#[derive(Clone, Debug)]
pub struct LogEnds {
    /// The log start. It is `None` if only the open topic can tell it, or would move it by its retention.
    pub start: Option<u64>,
    /// Like `start`, but after the records that Kafka's retention has passed.
    pub unexpired_start: Option<u64>,
    /// The offset after the last message. It is the last stable offset too.
    pub end: u64,
    pub history: OffsetHistory,
    pub storage_bytes: u64,
}

/// The offsets of a closed topic, and what decides for how long they hold.
#[derive(Debug)]
pub struct ClosedOffsets {
    ends: LogEnds,
    /// `None` if retention has nothing left to remove.
    oldest: Option<OldestLedger>,
    has_offsets: bool,
    is_read_by_offset: bool,
}

/// The ledger that retention removes next.
#[derive(Clone, Copy, Debug)]
struct OldestLedger {
    /// Its retention time begins then or later, in Unix milliseconds.
    closed_ms: u64,
    /// The size of the other ledgers.
    other_bytes: u64,
}

/// The backlogs of a closed topic.
#[derive(Debug)]
pub struct ClosedBacklog {
    /// See [`TopicMetrics::unread_dead_letters`].
    pub(crate) dead_letters: u64,
    /// The bytes after the slowest subscription.
    pub(crate) bytes: u64,
    pub(crate) quota_bytes: i64,
    pub(crate) quota_seconds: i64,
    /// Only those that have a backlog.
    pub(crate) subscriptions: Vec<SubscriptionBacklog>,
}

/// The backlog of one subscription of a closed topic.
#[derive(Debug)]
pub(crate) struct SubscriptionBacklog {
    pub name: Arc<str>,
    pub entries: u64,
    /// The time from which its age counts, in Unix milliseconds.
    pub since_ms: u64,
}

/// Whether the policies keep a topic from being deleted for inactivity, which would start its offsets at 0 again.
pub fn policies_keep_offsets(policies: &Effective) -> bool {
    policies.log.is_some() && !policies.inactive_topics.delete_while_inactive && !policies.is_in_doubt
}

impl ClosedOffsets {
    /// Returns `None` if the stored state does not prove the offsets.
    pub async fn read(log: &UnloadedLog, policies: &Effective, storage: &Context) -> Result<Option<Self>, OpenError> {
        // Only a scan finds the transactions that are open.
        if log.property(OPEN_FROM).is_some() {
            return Ok(None);
        }
        let quorums = policies.persistence.as_ref().map_or(storage.config.quorums, |policy| {
            quorums_of_policy(policy.bookkeeper_ensemble, policy.bookkeeper_write_quorum, policy.bookkeeper_ack_quorum)
        });
        let config = ManagedLedgerConfig { quorums, ..(*storage.config).clone() };
        let Some(indexes) = log.indexes(storage, &config).await? else { return Ok(None) };
        let compaction = compaction_of(log);
        let is_compacted =
            compaction.as_ref().and_then(|record| record.ledger).is_some_and(|id| id != CompactedLedger::NOT_STORED);
        let start = compaction.and_then(|record| {
            let cleaned = record.head.filter(|_| record.ledger.is_some()).map(|head| head.start);
            let compacted = cleaned.filter(|start| *start > 0).max(record.log_start);
            let deleted = log.property(LOG_START).and_then(|text| text.parse().ok());
            let stored = deleted.max(compacted.map(|start| log.before_skipped(start)));
            let first = indexes.first.filter(|first| first.unindexed.is_none() || stored.is_some());
            let trimmed = if is_compacted { 0 } else { first?.index };
            Some(LogOffsets::start_of(trimmed, stored, indexes.end))
        });
        let expired = log.expired();
        let through = expired.map_or(Position::EARLIEST, |expired| expired.through);
        let is_left =
            |one: &LedgerStats| one.entries > 0 && Position::new(one.ledger.0, one.entries as i64 - 1) > through;
        let oldest = match is_compacted {
            // The age and the size of the compacted ledger are not known.
            true => Some(OldestLedger { closed_ms: 0, other_bytes: u64::MAX }),
            false => log.ledgers().find(is_left).map(|one| OldestLedger {
                closed_ms: one.closed_ms.unwrap_or(log.written_ms()),
                other_bytes: log.bytes() - one.bytes,
            }),
        };
        let ends = LogEnds {
            start,
            unexpired_start: start.map(|start| expired.map_or(0, |all| all.offset).clamp(start, indexes.end)),
            end: indexes.end,
            history: log.history(),
            storage_bytes: storage_bytes(log, storage).await,
        };
        let is_read_by_offset = log.property(READ_BY_OFFSET).is_some();
        Ok(Some(Self { ends, oldest, has_offsets: log.has_offsets, is_read_by_offset }))
    }

    /// Returns what may be told to a client now. `config` is that of the broker.
    ///
    /// It is `None` if the topic must first store that readers know its offsets.
    pub fn ends(&self, policies: &Effective, config: &ManagedLedgerConfig, unix_ms: u64) -> Option<LogEnds> {
        if !(self.ends.end == 0 || self.is_read_by_offset || self.has_offsets && policies_keep_offsets(policies)) {
            return None;
        }
        let (retention, _) = ledger_limits(policies, chosen_retention(policies, config).unwrap_or(config.retention));
        let deletes = policies.log.as_ref().is_none_or(|rules| rules.deletes);
        // A consumer that was given the start would be out of range as soon as its fetch has opened the topic.
        let is_due = self.oldest.filter(|_| deletes).is_some_and(|oldest| {
            matches!(retention.time, RetentionTime::For(time) if after(oldest.closed_ms, time) <= unix_ms)
                || matches!(retention.size, RetentionSize::Bytes(limit) if oldest.other_bytes >= limit)
        });
        let ends = self.ends.clone();
        Some(if is_due { LogEnds { start: None, unexpired_start: None, ..ends } } else { ends })
    }

    /// An estimate of its memory. An epoch and a skipped range take 16 bytes each, and a log has at most 16 of both.
    pub(crate) fn memory_bytes(&self) -> usize {
        let history = &self.ends.history;
        size_of::<Self>() + 32 + if history.last_epoch() < 0 && history.skipped().is_empty() { 0 } else { 512 }
    }
}

impl ClosedBacklog {
    /// Returns `None` if it has neither a backlog nor dead letters. To be called after [`UnloadedLog::measure`].
    pub async fn read(
        topic: &TopicName,
        log: &UnloadedLog,
        policies: &Effective,
        storage: &Context,
    ) -> Result<Option<Self>, OpenError> {
        let (mut subscriptions, mut slowest) = (Vec::new(), Position::LATEST);
        for cursor in log.cursors.iter().filter(|cursor| !is_reserved(&cursor.name)) {
            if let Some(found) = log.backlog(storage, cursor).await? {
                slowest = slowest.min(found.mark_delete);
                let name = cursor.name.as_str().into();
                subscriptions.push(SubscriptionBacklog { name, entries: found.entries, since_ms: found.since_ms });
            }
        }
        let unread = unread_dead_letters(topic, log, &subscriptions, policies, storage).await?;
        let backlog = Self::new(subscriptions, bytes_after(&Vec::from_iter(log.ledgers()), slowest), policies);
        Ok(Self::with_dead_letters(backlog, unread))
    }

    /// Adds the unread dead letters, which a topic can have without a subscription.
    pub(crate) fn with_dead_letters(backlog: Option<Self>, dead_letters: u64) -> Option<Self> {
        let empty = Self { dead_letters, bytes: 0, quota_bytes: -1, quota_seconds: -1, subscriptions: Vec::new() };
        backlog.map(|backlog| Self { dead_letters, ..backlog }).or((dead_letters > 0).then_some(empty))
    }

    pub(crate) fn new(mut subscriptions: Vec<SubscriptionBacklog>, bytes: u64, policies: &Effective) -> Option<Self> {
        subscriptions.shrink_to_fit();
        (!subscriptions.is_empty()).then_some(Self {
            dead_letters: 0,
            bytes,
            quota_bytes: policies.backlog_size.limit_bytes,
            quota_seconds: policies.backlog_age.limit_seconds,
            subscriptions,
        })
    }

    /// Returns the topic's metrics, of which only those of backlogs have a value.
    pub fn metrics(&self, topic: &TopicName, has_subscription_ages: bool, unix_ms: u64) -> TopicMetrics {
        let age_seconds = |one: &SubscriptionBacklog| unix_ms.saturating_sub(one.since_ms) / 1000;
        let subscription = |one: &SubscriptionBacklog| SubscriptionMetrics {
            subscription: one.name.to_string(),
            backlog: one.entries,
            backlog_age_seconds: has_subscription_ages.then(|| age_seconds(one)),
            ..SubscriptionMetrics::default()
        };
        TopicMetrics {
            topic: topic.to_string(),
            unread_dead_letters: self.dead_letters,
            backlog: self.entries(),
            backlog_size: self.bytes,
            backlog_quota: BacklogQuotaMetrics {
                limit_bytes: self.quota_bytes,
                limit_seconds: self.quota_seconds,
                age_seconds: self.subscriptions.iter().map(age_seconds).max().map_or(-1, |age| age as i64),
                ..BacklogQuotaMetrics::default()
            },
            subscription_metrics: self.subscriptions.iter().map(subscription).collect(),
            ..TopicMetrics::default()
        }
    }

    pub(crate) fn entries(&self) -> u64 {
        self.subscriptions.iter().map(|one| one.entries).sum()
    }

    /// An estimate of its memory, and of its place in the list of backlogs.
    pub(crate) fn memory_bytes(&self) -> usize {
        let subscription = |one: &SubscriptionBacklog| size_of_val(one) + 32 + one.name.len();
        size_of::<Self>() + 160 + self.subscriptions.iter().map(subscription).sum::<usize>()
    }
}

/// Returns the size of a closed topic. It includes the compacted ledger, unless the size of that cannot be read.
pub async fn storage_bytes(log: &UnloadedLog, storage: &Context) -> u64 {
    let compacted = compaction_of(log).and_then(|record| record.ledger).filter(|id| *id != CompactedLedger::NOT_STORED);
    let Some(compacted) = compacted else { return log.bytes() };
    match storage.ledgers.metadata(compacted).await.ok().flatten().map(|metadata| metadata.state) {
        Some(LedgerState::Closed { length, .. }) => log.bytes() + length,
        Some(LedgerState::Open | LedgerState::InRecovery) | None => log.bytes(),
    }
}

/// Returns what the compaction cursor stores, or `None` if its node may be behind.
fn compaction_of(log: &UnloadedLog) -> Option<CompactionRecord> {
    let Some(cursor) = log.cursors.iter().find(|cursor| cursor.name == COMPACTION_CURSOR) else {
        return Some(CompactionRecord::default());
    };
    let properties = cursor.properties()?.iter().map(|property| (property.name.clone(), property.value));
    Some(CompactionRecord::from_properties(&Vec::from_iter(properties)))
}
