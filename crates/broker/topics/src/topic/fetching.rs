//! The topic's side of reading by offset: publishes its offsets, and reads the log for [`crate::LogHandle`]s.

use std::num::NonZeroU64;
use std::sync::Arc;

use bookkeeper_proto::LedgerId;
use broker_types::{BrokerError, BrokerErrorKind};
use ledger::ErrorChain;
use managed_ledger::leader_epoch::OffsetHistory;
use managed_ledger::{Entry, Lost, Position, READ_BY_OFFSET, Read, ReadError, ReadLimit};
use policies::Effective;
use pulsar_proto::TopicName;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::followers::compaction::Compaction;
use super::followers::transactions::{TransactionBuffer, Visibility};
use super::followers::{Follower, Followers};
use super::stats::TopicCounters;
use super::throttling::Throttling;
use super::tokens::{TokenOwner, Tokens};
use super::traced::TopicTraces;
use super::{ShardContext, Topic, TopicLog};
use crate::cleaning::LogFact;
use crate::fetching::{
    FetchError, FetchedEntry, IsolationLevel, LogCommand, LogRead, LogRequest, LogStatus, LogView, OpenedLog, Place,
    ReadOutcome, SharedLog, Traffic,
};
use crate::formats::cleaning::deleted_before;
use crate::mailbox::{PropertyChanges, Reply};

/// The most entries of one fetch.
const MAX_ENTRIES: usize = 4096;

/// The state of a topic that has handles. Dropping it tells them that the topic is closed.
pub(super) struct Fetching {
    shared: Arc<SharedLog>,
    /// What was last published.
    status: LogStatus,
    /// The number of open handles.
    handles: usize,
    /// Whether a reader has asked for [`READ_BY_OFFSET`], which may not be stored yet.
    keeps_offsets: bool,
    /// The reads that wait for the managed ledger, by reader id, each with the time at which it began.
    reading: FxHashMap<u64, (LogRead, u64)>,
    /// The reads that wait until the outcome of a transaction has been found in the log, by reader id.
    undecided: FxHashMap<u64, LogRead>,
    /// Requests for a handle, which wait until the open transactions are known.
    opening: Vec<Reply<OpenedLog>>,
    /// Requests for a view, which wait until the compacted ledger is open.
    viewing: Vec<oneshot::Sender<Result<LogView, FetchError>>>,
    /// The highest log start that has been requested, which may not be stored yet.
    requested_start: Option<(u64, LedgerId)>,
}

/// The parts of a topic that [`Fetching`] may use during one call.
pub(super) struct FetchedTopic<'a> {
    key: u64,
    name: &'a TopicName,
    policies: &'a Effective,
    ledger: &'a mut TopicLog,
    tokens: &'a mut Tokens,
    transactions: &'a mut TransactionBuffer,
    compaction: &'a Compaction,
    throttling: &'a mut Throttling,
    counters: &'a mut TopicCounters,
    traces: &'a mut TopicTraces,
    dirty: &'a mut bool,
}

impl Drop for Fetching {
    fn drop(&mut self) {
        self.shared.publish(None);
    }
}

impl Topic {
    pub(super) fn open_log(&mut self, keeps_offsets: bool, reply: Reply<OpenedLog>, ctx: &mut ShardContext<'_>) {
        if let Some(source) = self.ledger.shadow_source() {
            let message = format!("topic {} is a shadow topic and has no offsets: read {source} instead", self.name);
            return drop(reply.send(Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))));
        }
        if keeps_offsets
            && self.fetching.as_ref().is_none_or(|open| !open.keeps_offsets)
            && !self.ledger.must_keep_offsets()
        {
            // The result is ignored. If the write fails, the topic is opened again, and so are its handles.
            self.change_properties(
                vec![(READ_BY_OFFSET.to_owned(), Some("true".to_owned()))],
                oneshot::channel().0,
                ctx,
            );
        }
        let status = self.fetched().1.log_status(0, false);
        let fetching = self.fetching.get_or_insert_with(|| {
            Box::new(Fetching {
                shared: Arc::new(SharedLog::new(status)),
                status,
                handles: 0,
                keeps_offsets,
                reading: FxHashMap::default(),
                undecided: FxHashMap::default(),
                opening: Vec::new(),
                viewing: Vec::new(),
                requested_start: None,
            })
        });
        fetching.keeps_offsets |= keeps_offsets;
        fetching.opening.retain(|waiting| !waiting.is_closed());
        fetching.opening.push(reply);
        fetching.publish_expiry(&self.ledger);
        self.advance_fetching(ctx);
    }

    /// The number of connections that read a topic with log configs by offset. They count as its consumers.
    pub(super) fn offset_readers(&self) -> usize {
        self.fetching.as_ref().filter(|_| self.policies.log.is_some()).map_or(0, |fetching| fetching.handles)
    }

    pub(crate) fn log_command(&mut self, reader: u64, command: LogCommand, ctx: &mut ShardContext<'_>) {
        let (Some(fetching), mut topic) = self.fetched() else { return };
        match command.0 {
            LogRequest::Read(read) => {
                fetching.undecided.remove(&reader);
                if fetching.reading.remove(&reader).is_some() {
                    topic.ledger.forget_reader(reader);
                }
                fetching.read_log(reader, read, &mut topic, ctx);
            }
            LogRequest::View(reply) => {
                fetching.viewing.retain(|waiting| !waiting.is_closed());
                fetching.viewing.push(reply);
                self.advance_fetching(ctx);
            }
            LogRequest::DeleteBefore { offset, ledger, reply } => {
                let changes = fetching.delete_before(offset, ledger, topic.ledger);
                self.change_properties(changes, reply, ctx);
            }
            LogRequest::TimeIndex(kind, reply) => {
                drop(reply.send(self.followers.times.index(kind, &self.ledger)));
            }
            LogRequest::AddToTimeIndex(kind, found, bytes) => {
                self.followers.times.searched(kind, &found, bytes, &self.ledger);
            }
            LogRequest::Count(traffic) => topic.count_fetch(traffic, ctx),
            LogRequest::Producers(reply) => self.followers.idempotence.list(reply),
            LogRequest::Replication(reply) => drop(reply.send(super::followers::replication::progress(&self.ledger))),
            LogRequest::Close => {
                fetching.handles -= 1;
                fetching.reading.remove(&reader);
                fetching.undecided.remove(&reader);
                topic.ledger.forget_reader(reader);
            }
        }
    }

    /// Publishes the offsets if they have changed, and continues the requests that were waiting.
    pub(super) fn advance_fetching(&mut self, ctx: &mut ShardContext<'_>) {
        if self.fetching.is_none() {
            return;
        }
        if self.followers.transactions.is_tracking() {
            self.follow(Followers::transactions, ctx, Follower::advance);
        }
        let due_ms = self.throttling.fetches_due_ms(ctx);
        self.request_timer(due_ms);
        if let (Some(fetching), mut topic) = self.fetched() {
            fetching.advance(due_ms.is_some(), &mut topic, ctx);
        }
    }

    pub(super) fn fetched(&mut self) -> (Option<&mut Fetching>, FetchedTopic<'_>) {
        let topic = FetchedTopic {
            key: self.key,
            name: &self.name,
            policies: &self.policies,
            ledger: &mut self.ledger,
            tokens: &mut self.tokens,
            transactions: &mut self.followers.transactions,
            compaction: &self.followers.compaction,
            throttling: &mut self.throttling,
            counters: &mut self.meters.counters,
            traces: &mut self.traces,
            dirty: &mut self.dirty,
        };
        (self.fetching.as_deref_mut(), topic)
    }
}

impl TopicLog {
    /// Whether the topic must not be deleted for inactivity. It would be created again with offsets from 0, and readers
    /// that have stored an offset would skip the messages before it.
    pub(super) fn must_keep_offsets(&self) -> bool {
        self.property(READ_BY_OFFSET).is_some()
    }
}

impl FetchedTopic<'_> {
    /// `stable_before` stays the last stable offset while the transaction buffer is behind the end of the log.
    fn log_status(&self, stable_before: u64, is_throttled: bool) -> LogStatus {
        let next = self.ledger.managed().map_or(0, |log| log.next_index());
        // Skipped offsets count only once a message follows, because some clients wait for a record at the end.
        let end = self.ledger.managed().map_or(0, |log| log.before_skipped(next));
        let transactions = &self.transactions;
        let (cleaned_start, head) = self.compaction.head().unzip();
        let compacted_start = cleaned_start.filter(|start| *start > 0).max(self.compaction.log_start);
        let compacted_start = compacted_start.zip(self.ledger.managed()).map(|(start, log)| log.before_skipped(start));
        LogStatus {
            first: self.ledger.start(),
            stored_start: self.ledger.managed().and_then(deleted_before).max(compacted_start),
            head,
            prefers_log: self.policies.log.is_some(),
            is_compacted: self.compaction.has_ledger(),
            is_throttled,
            has_markers: transactions.is_tracking(),
            stable: if transactions.is_at_end() {
                transactions.first_open_index().unwrap_or(end)
            } else {
                stable_before
            },
            end,
            next,
        }
    }

    fn count_fetch(&mut self, traffic: Traffic, ctx: &ShardContext<'_>) {
        self.counters.messages_out_before += traffic.messages;
        self.counters.bytes_out_before += traffic.bytes;
        // The dispatch tells the readers if they must wait.
        *self.dirty |= self.throttling.charge_fetch(traffic, ctx);
    }
}

impl Fetching {
    /// Tells the handles how far records have expired.
    pub(super) fn publish_expiry(&self, log: &TopicLog) {
        if let Some(log) = log.managed() {
            self.shared.set_expired_before(log.expired().offset);
        }
    }

    /// Returns the offsets of the reads that wait for storage since a time that `is_old`, in monotonic microseconds.
    pub(super) fn offsets_read_since(&self, is_old: impl Fn(u64) -> bool) -> impl Iterator<Item = u64> {
        self.reading.values().filter(move |(_, since_us)| is_old(*since_us)).map(|(read, _)| read.fetch.offset)
    }

    /// Returns an offset at which a reader waits for the outcome of a transaction.
    pub(super) fn offset_behind_transaction(&self) -> Option<u64> {
        let is_held_back = self.status.stable < self.status.end && self.shared.holds_reader_back();
        let undecided = self.undecided.values().map(|read| read.fetch.offset).min();
        undecided.or(is_held_back.then_some(self.status.stable))
    }

    /// Whether the state can be freed. A log start that is still being stored is kept, so that no lower one follows it.
    pub(super) fn is_unused(&self) -> bool {
        let is_stored = self.requested_start.map(|(offset, _)| offset) <= self.status.stored_start;
        self.handles == 0 && self.opening.is_empty() && is_stored
    }

    fn advance(&mut self, is_throttled: bool, topic: &mut FetchedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let status = topic.log_status(self.status.stable, is_throttled);
        let Some(log) = topic.ledger.managed() else { return };
        if std::mem::replace(&mut self.status, status) != status {
            self.shared.publish(Some(status));
        }
        if !self.opening.is_empty() && topic.transactions.is_at_end() {
            let end = Place { offset: status.end, position: log.last_confirmed().next_entry() };
            for reply in self.opening.drain(..) {
                self.handles += 1;
                let (mailbox, shared) = (ctx.env.mailbox.clone(), self.shared.clone());
                let (reader, history) = (topic.tokens.next(TokenOwner::Fetching), OffsetHistory::of(log));
                let name = topic.name.clone();
                let symptoms = ctx.env.symptoms.clone();
                // If the caller has stopped waiting, dropping the handle closes it.
                drop(reply.send(Ok(OpenedLog {
                    mailbox,
                    topic: topic.key,
                    name,
                    symptoms,
                    reader,
                    shared,
                    end,
                    history,
                })));
            }
        }
        if !self.viewing.is_empty()
            && let Some(compacted) = topic.compaction.readable_ledger()
        {
            for reply in self.viewing.drain(..) {
                let view = compacted.clone().map(|compacted| LogView { log: log.snapshot(), compacted });
                drop(reply.send(view.map_err(FetchError::Storage)));
            }
        }
        if !self.undecided.is_empty() {
            for (reader, read) in std::mem::take(&mut self.undecided) {
                self.read_log(reader, read, topic, ctx);
            }
        }
    }

    /// Returns the changes that move the log start, which are none if it is stored already.
    fn delete_before(&mut self, offset: u64, ledger: LedgerId, log: &TopicLog) -> PropertyChanges {
        if log.managed().and_then(deleted_before).is_some_and(|stored| offset <= stored) {
            return Vec::new();
        }
        // The end of the log lies in its last ledger until a write creates the next.
        let is_emptied = log.managed().is_some_and(|log| offset >= log.next_index() && log.has_closed(ledger));
        let ledger = if is_emptied { LedgerId(ledger.0 + 1) } else { ledger };
        let (offset, ledger) = self.requested_start.unwrap_or((offset, ledger)).max((offset, ledger));
        self.requested_start = Some((offset, ledger));
        LogFact::DeletedBefore(offset, ledger).to_changes()
    }

    fn read_log(&mut self, reader: u64, mut read: LogRead, topic: &mut FetchedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let limit =
            topic.throttling.cap_fetch(ReadLimit { max_entries: MAX_ENTRIES, max_bytes: read.fetch.max_bytes }, ctx);
        loop {
            if read.from < topic.ledger.start() {
                return drop(read.reply.send(Ok(ReadOutcome::Trimmed)));
            }
            let entries = match topic.ledger.read(reader, read.from, limit, ctx.effects) {
                Read::Ready(entries) => entries,
                Read::AtEnd => Vec::new(),
                Read::Pending => {
                    self.reading.insert(reader, (read, ctx.now.monotonic_us));
                    return;
                }
            };
            let Some(unanswered) = self.answer_read(reader, read, entries, topic, ctx) else { return };
            read = unanswered;
        }
    }

    /// Handles the result of a read that was pending.
    pub(super) fn on_log_read(
        &mut self,
        reader: u64,
        from: Position,
        result: Result<Vec<Entry>, ReadError>,
        topic: &mut FetchedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some((mut read, since_us)) = self.reading.remove(&reader) else {
            return;
        };
        match result {
            // The outcomes of transactions are forgotten when their ledgers are trimmed, which can happen during a read.
            Ok(entries) if from < topic.ledger.start() && entries.iter().any(|entry| entry.facts.is_transactional) => {
                return drop(read.reply.send(Ok(ReadOutcome::Trimmed)));
            }
            Ok(entries) => {
                topic.traces.read_since_us = NonZeroU64::new(since_us);
                let unanswered = self.answer_read(reader, read, entries, topic, ctx);
                topic.traces.read_since_us = None;
                let Some(unanswered) = unanswered else { return };
                read = unanswered;
            }
            Err(_) if !topic.ledger.contains(from) => return drop(read.reply.send(Ok(ReadOutcome::Trimmed))),
            Err(error) if topic.ledger.skips_lost(&error) => {
                tracing::error!(topic = %topic.name, position = %from, error = %ErrorChain(&error),
                    "entries are lost; a reader by offset skips them (autoSkipNonRecoverableData)");
                read.from = match error.lost() {
                    Some(Lost::Ledger) => Position::new(from.ledger.0 + 1, 0),
                    Some(Lost::Entry) | None => from.next_entry(),
                };
            }
            Err(error) => {
                let message = format!("cannot read entry {from} of topic {}: {}", topic.name, ErrorChain(&error));
                let kind = if error.is_corruption() { FetchError::Corrupt } else { FetchError::Storage };
                return drop(read.reply.send(Err(kind(message))));
            }
        }
        self.read_log(reader, read, topic, ctx);
    }

    /// Answers a read with the entries that it may see; none means the end of the log. Returns the read if they are all
    /// before its offset, so that it must continue.
    fn answer_read(
        &mut self,
        reader: u64,
        mut read: LogRead,
        entries: Vec<Entry>,
        topic: &mut FetchedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) -> Option<LogRead> {
        let is_committed_only = read.fetch.isolation == IsolationLevel::ReadCommitted;
        let limit = if is_committed_only { self.status.stable } else { self.status.end };
        let mut is_at_limit = entries.is_empty();
        let mut fetched = Vec::with_capacity(entries.len());
        for entry in entries {
            let Some(indexes) = entry.indexes() else {
                if fetched.is_empty() {
                    drop(read.reply.send(Err(FetchError::Unindexed(entry.position))));
                    return None;
                }
                break;
            };
            if indexes.start >= limit {
                is_at_limit = true;
                break;
            }
            if indexes.end <= read.fetch.offset {
                read.from = entry.position.next_entry();
                continue;
            }
            // After a crash, the last stable offset may be beyond an open transaction until a reader meets that.
            let visibility = if is_committed_only && entry.facts.is_transactional {
                topic.transactions.visibility(topic.ledger, &entry)
            } else {
                Visibility::Committed
            };
            if matches!(visibility, Visibility::Open | Visibility::Unknown) {
                if fetched.is_empty() {
                    // The dispatch starts the scan that decides it. If one is running, its next result does.
                    *topic.dirty |= topic.transactions.has_idle_scan(entry.position);
                    self.undecided.insert(reader, read);
                    return None;
                }
                break;
            }
            read.from = entry.position.next_entry();
            let is_aborted = visibility == Visibility::Aborted;
            if let Some(subject) = topic.traces.select(&entry, ctx) {
                topic.traces.fetched(subject, ctx);
            }
            fetched.push(FetchedEntry { is_aborted, ..FetchedEntry::new(entry, indexes.start) });
        }
        let offset = match fetched.last() {
            Some(last) => last.next_offset(),
            None if is_at_limit => limit.max(read.fetch.offset),
            None => return Some(read),
        };
        if read.is_counted {
            topic.count_fetch(Traffic::of(&fetched, limit), ctx);
        }
        let next = Place { offset, position: read.from };
        drop(read.reply.send(Ok(ReadOutcome::Entries { entries: fetched, next })));
        None
    }
}
