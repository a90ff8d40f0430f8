//! The transaction buffer of a topic: decides which transactional messages are visible, which are the committed ones.
//!
//! A [`Buffer`] makes the decision. To know a message's outcome it must have seen everything after that message, so one
//! buffer follows the log from the first transaction that the topic encounters. When a reader reaches an earlier
//! message, another buffer reads from there to the marker of its transaction, and goes on as the reader does. It
//! replaces the first if it reaches the end of the log. Meanwhile only the readers that far back wait. A topic without
//! transactions pays nothing. A buffer together with its read progress is a *scan*, and a *marker* is the log entry that
//! commits or aborts a transaction.
//!
//! What the scans have found is stored as an index (`transactions/index.rs`). After a restart they continue where they
//! were, and a message before that is decided without reading.
//!
//! A reopened topic may have open transactions that no reader has encountered. So while it has transactions, the
//! [`OPEN_FROM`] property says where reading must begin. Only the last message id and statistics depend on that
//! property; what consumers receive never does.

mod index;
mod scan;

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use ledger::ErrorChain;
use managed_ledger::{AddError, CursorId, Effect, Entry, NewEntry, Position};
use pulsar_proto::TopicName;
use pulsar_proto::transaction::{Outcome, Role, TxnId, marker, role_of};
use transactions::Buffer;
use transactions::aborted_index::Finding;
use transactions::buffer::EndAction;

use self::index::StoreSchedule;
use self::scan::BufferScan;
use super::{FollowedTopic, Follower, LastMessageQuery, Request};
use crate::formats::properties::OPEN_FROM;
use crate::mailbox::Reply;
use crate::stats::{BufferStats, TopicStats, TransactionCounts};
use crate::topic::tokens::TokenOwner;
use crate::topic::{ShardContext, TopicLog};

/// How often [`OPEN_FROM`] is advanced or removed.
const OPEN_FROM_INTERVAL_MS: u64 = 10_000;

/// While writes are interrupted, no orphaned transaction is aborted for this long after a marker has failed.
const ABORT_RETRY_MS: u64 = 10_000;

/// A scan on demand is kept for this many ticks after its last use, or for one if the topic has more than
/// [`KEPT_LOOKUPS`].
const LOOKUP_TICKS: u32 = 60;
const KEPT_LOOKUPS: usize = 8;

/// The follower that knows the outcomes of transactions.
#[derive(Default)]
pub(in crate::topic) struct TransactionBuffer {
    /// `None` until a transaction is encountered after the topic is opened.
    state: Option<Box<Transactions>>,
    /// When recovery of the open transactions began and ended, in Unix milliseconds; 0 means not yet.
    recovered_ms: (u64, u64),
    /// The oldest live transaction of each of this broker's coordinators, as last reported.
    oldest: Option<Arc<[TxnId]>>,
}

/// The transaction state of a topic in which a transaction has been encountered.
struct Transactions {
    /// The scan that follows the end of the log. It decides what may be written.
    recent: BufferScan,
    /// A scan that starts before `recent`, for the queries that must know everything up to the end of the log.
    earlier: Option<Box<BufferScan>>,
    /// The scans on demand, for the readers that are further back than those two.
    lookups: Vec<BufferScan>,
    /// The value of [`OPEN_FROM`], and the monotonic time at which it was last checked.
    open_from: Option<(Position, u64)>,
    schedule: StoreSchedule,
    /// A transactional message has been published since that check.
    is_in_use: bool,
    /// Another follower has stopped before a message whose outcome is not known.
    has_waiting_follower: bool,
    /// The number of transactions committed since the topic was opened.
    committed: u64,
    /// The markers being written, with their tokens.
    markers: Vec<(u64, TxnId, Outcome)>,
    /// The end of [`ABORT_RETRY_MS`], in monotonic milliseconds.
    next_abort_ms: u64,
    /// The end-transaction requests that wait for a marker.
    ending: Vec<(TxnId, Reply<()>)>,
    /// See [`TransactionBuffer::watch_oldest_open`].
    watched: Option<(TxnId, u64)>,
}

/// A request that is answered when a scan has reached the end of the log.
pub(in crate::topic) enum DeferredQuery {
    LastMessage(LastMessageQuery),
    Stats { about: Option<TxnId>, from: Option<Position>, reply: Reply<BufferStats> },
}

/// Whether a transactional message may be delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::topic) enum Visibility {
    Committed,
    /// The message is skipped as if it did not exist.
    Aborted,
    /// The transaction is open. The reader waits and is resumed when that changes.
    Open,
    /// The log after the message is still being read. The reader waits as for `Open`.
    Unknown,
}

impl Transactions {
    /// `open_from` is the value of [`OPEN_FROM`].
    fn load(open_from: Option<Position>, log: &TopicLog) -> Box<Self> {
        let (recent, lookups) = index::load(open_from, log);
        Box::new(Self {
            recent,
            earlier: None,
            lookups,
            open_from: None,
            schedule: StoreSchedule::default(),
            is_in_use: false,
            has_waiting_follower: false,
            committed: 0,
            markers: Vec::new(),
            next_abort_ms: 0,
            ending: Vec::new(),
            watched: None,
        })
    }

    /// Returns a scan that starts at or before `position`, starting or restarting one if necessary.
    fn scan_covering(&mut self, position: Position) -> &mut BufferScan {
        if position >= self.recent.from {
            return &mut self.recent;
        }
        let new = || Box::new(BufferScan::new(position, self.recent.buffer.empty_for_replay()));
        let earlier = self.earlier.get_or_insert_with(new);
        if position < earlier.from {
            earlier.restart(position);
        }
        earlier
    }

    /// Decides a message for a reader, by a scan that starts before it or by an index, or else by a scan on demand.
    fn visibility(&mut self, id: TxnId, position: Position, log: &TopicLog) -> Visibility {
        let mut aborted_by = Position::LATEST;
        if self.reaches(position) {
            return self.scan_covering(position).visibility(id, position, aborted_by);
        }
        match self.scans().find_map(|scan| Some((scan.find(id, position)?, scan))) {
            Some((Finding::Committed, _)) => return Visibility::Committed,
            Some((Finding::Aborted, _)) => return Visibility::Aborted,
            Some((Finding::Open, scan)) => return scan.visibility(id, position, aborted_by),
            Some((Finding::CommittedUnlessAbortedBy(limit), _)) => aborted_by = from_txn_position(limit),
            None => {}
        }
        let index = self.lookups.iter().position(|scan| scan.is_near(position, log)).unwrap_or_else(|| {
            self.lookups.push(BufferScan::new(position, self.recent.buffer.empty_for_replay()).on_demand());
            self.lookups.len() - 1
        });
        self.lookups[index].visibility(id, position, aborted_by)
    }

    /// The visibility of a message that no scan reaches, if the index decides it without any reading.
    fn indexed(&self, id: TxnId, position: Position) -> Option<Visibility> {
        let of_recent = self.recent.find(id, position);
        match of_recent.or_else(|| self.lookups.iter().find_map(|scan| scan.find(id, position)))? {
            _ if self.reaches(position) => None,
            Finding::Committed => Some(Visibility::Committed),
            Finding::Aborted => Some(Visibility::Aborted),
            Finding::Open => of_recent.map(|_| Visibility::Open),
            Finding::CommittedUnlessAbortedBy(_) => None,
        }
    }

    /// Lets a scan that is at the end of the log replace the recent one, if it has seen more.
    fn merge(&mut self, mut other: BufferScan, log: &mut TopicLog) {
        if other.from <= self.recent.from {
            other.end_demand();
            std::mem::swap(&mut self.recent, &mut other);
            self.recent.take_over(&mut other);
            self.schedule.has_merged = true;
        }
        self.recent.waiting_queries.extend(other.waiting_queries);
        other.reader.into_iter().for_each(|reader| log.forget_reader(reader));
    }

    fn scans(&mut self) -> impl Iterator<Item = &mut BufferScan> {
        std::iter::once(&mut self.recent).chain(self.earlier.as_deref_mut()).chain(&mut self.lookups)
    }

    /// Whether a scan starts at or before `position`.
    fn reaches(&self, position: Position) -> bool {
        self.recent.from <= position || self.earlier.as_ref().is_some_and(|earlier| earlier.from <= position)
    }

    fn store_open_from(&mut self, from: Option<Position>, topic: &mut FollowedTopic<'_>, now_ms: u64) {
        let before = std::mem::replace(&mut self.open_from, from.map(|from| (from, now_ms)));
        if before.map(|(before, _)| before) != from {
            topic.set_property(OPEN_FROM, from.map(|from| from.to_string()));
        }
    }
}

/// Converts a position to the type that the `transactions` crate uses.
pub fn to_txn_position(position: Position) -> transactions::Position {
    transactions::Position::new(position.ledger.0, position.entry.0)
}

/// The inverse of [`to_txn_position`].
pub fn from_txn_position(position: transactions::Position) -> Position {
    Position::new(position.ledger, position.entry)
}

impl Follower for TransactionBuffer {
    /// Starts recovering the open transactions.
    fn open(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        self.recovered_ms = (ctx.now.unix_ms, ctx.now.unix_ms);
        let Some(stored) = topic.log.property(OPEN_FROM).and_then(Position::parse) else { return };
        self.recovered_ms.1 = 0;
        let from = stored.min(topic.log.last_confirmed().next_entry());
        self.state.insert(Transactions::load(Some(from), topic.log)).open_from = Some((from, ctx.now.monotonic_ms));
        *topic.dirty = true;
    }

    fn on_effect(&mut self, effect: Effect, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let Some(state) = &mut self.state else { return };
        match effect {
            Effect::Added { token, .. } => self.marker_written(token, Ok(()), topic.name),
            Effect::AddFailed { token, error } => {
                state.next_abort_ms = ctx.now.monotonic_ms + ABORT_RETRY_MS;
                self.marker_written(token, Err(error), topic.name);
            }
            Effect::EntriesRead { reader, from, result } => {
                let Some(scan) = state.scans().find(|scan| scan.reader == Some(reader)) else { return };
                scan.on_read(topic.name, from, !topic.log.contains(from), result, ctx.now.monotonic_ms);
                self.advance(topic, ctx);
                // Readers by offset wait for the end of a scan.
                *topic.dirty = true;
            }
            _ => unreachable!("the transaction buffer makes no other requests"),
        }
    }

    fn advance(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        self.advance_scans(topic, ctx);
    }

    fn tick(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let now_ms = ctx.now.monotonic_ms;
        let Some(state) = &mut self.state else { return };
        state.scans().for_each(|scan| scan.tick(now_ms));
        let ticks = if state.lookups.len() > KEPT_LOOKUPS { 1 } else { LOOKUP_TICKS };
        let stored = Vec::from_iter(state.stored_lookups(topic.log).into_iter().map(|scan| scan.index.from));
        let unused =
            state.lookups.extract_if(.., |scan| scan.is_unused_for(ticks) && !stored.contains(&scan.index.from));
        unused.filter_map(|scan| scan.reader).for_each(|reader| topic.log.forget_reader(reader));
        self.advance(topic, ctx);
        let Some(state) = &mut self.state else { return };
        let is_due = state.recent.is_at_end()
            && state.open_from.is_some_and(|(_, at_ms)| now_ms >= at_ms + OPEN_FROM_INTERVAL_MS);
        if is_due {
            // The two properties then share one write.
            state.schedule.hurry();
        }
        state.store_index_if_due(topic, now_ms);
        if is_due {
            let next = std::mem::take(&mut state.is_in_use).then_some(state.recent.next);
            let from = state.recent.buffer.first_open().map(from_txn_position).or(next);
            state.store_open_from(from, topic, now_ms);
        }
    }

    fn close(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let Some(state) = &mut self.state else { return };
        state.recent.advance(topic.log, || topic.tokens.next(TokenOwner::Transactions), ctx);
        state.store_index_at_close(topic);
    }

    fn closed(&mut self) {
        self.state = None;
    }

    fn add_stats(&self, _log: &TopicLog, stats: &mut TopicStats) {
        let TransactionCounts { open, committed, aborted } = self.counts().unwrap_or_default();
        (stats.ongoing_txn_count, stats.committed_txn_count, stats.aborted_txn_count) = (open, committed, aborted);
    }
}

impl TransactionBuffer {
    /// Whether a transaction has been encountered, so that the buffer follows the log.
    #[inline]
    pub(in crate::topic) fn is_tracking(&self) -> bool {
        self.state.is_some()
    }

    /// Whether the recent scan was at the end of the log when it was last advanced. This is true if there is none.
    pub(in crate::topic) fn is_at_end(&self) -> bool {
        self.state.as_ref().is_none_or(|known| known.recent.is_at_end())
    }

    /// Returns the state, and starts tracking at the end of the log if there is none.
    fn tracked(&mut self, log: &TopicLog) -> &mut Transactions {
        self.state.get_or_insert_with(|| Transactions::load(None, log))
    }

    /// Returns the visibility of an entry whose metadata names a transaction.
    pub(in crate::topic) fn visibility(&mut self, log: &TopicLog, entry: &Entry) -> Visibility {
        let Some(Role::Message(id)) = role_of(&entry.data) else { return Visibility::Committed };
        self.tracked(log).visibility(id, entry.position, log)
    }

    /// Like [`Self::visibility`], and has the followers advanced when an undecided answer may have changed.
    pub(super) fn visibility_for_follower(&mut self, log: &TopicLog, entry: &Entry) -> Visibility {
        let visibility = self.visibility(log, entry);
        if matches!(visibility, Visibility::Open | Visibility::Unknown) {
            self.tracked(log).has_waiting_follower = true;
        }
        visibility
    }

    /// Returns the visibility of any entry to a search that goes backwards. A marker counts as aborted.
    pub(in crate::topic) fn visibility_of_last(&mut self, log: &TopicLog, entry: &Entry) -> Visibility {
        match entry.facts {
            facts if facts.is_marker => Visibility::Aborted,
            facts if facts.is_transactional => {
                let Some(Role::Message(id)) = role_of(&entry.data) else { return Visibility::Committed };
                let state = self.tracked(log);
                if !state.reaches(entry.position) && state.indexed(id, entry.position).is_none() {
                    // Each step back rescans everything after it, so step back a whole ledger.
                    state.scan_covering(Position::new(entry.position.ledger.0, 0));
                }
                self.visibility(log, entry)
            }
            _ => Visibility::Committed,
        }
    }

    /// Advances the scans, if the topic has transactions.
    fn advance_scans(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let Some(state) = &mut self.state else { return };
        let mut has_progress = false;
        for scan in state.scans() {
            has_progress |= scan.advance(topic.log, || topic.tokens.next(TokenOwner::Transactions), ctx);
        }
        if has_progress {
            *topic.dirty |= std::mem::take(&mut state.has_waiting_follower);
            for subscription in topic.consuming.subscriptions.values_mut() {
                *topic.dirty |= subscription.resume_after_transaction();
            }
        }
        if !state.recent.is_at_end() {
            return;
        }
        if let Some(earlier) = state.earlier.take_if(|earlier| earlier.is_at_end()) {
            state.merge(*earlier, topic.log);
        }
        while let Some(index) = state.lookups.iter().position(BufferScan::is_complete) {
            let lookup = state.lookups.remove(index);
            state.merge(lookup, topic.log);
        }
        state.recent.buffer.caught_up();
        if self.recovered_ms.1 == 0 {
            self.recovered_ms.1 = ctx.now.unix_ms;
        }
        state.recent.buffer.trimmed(topic.log.start().ledger.0);
        let queries = std::mem::take(&mut state.recent.waiting_queries);
        // Do this first: answering a query may restart a scan, and in mid-scan all transactions look open.
        self.abort_orphaned(topic, ctx);
        for query in queries {
            match query {
                DeferredQuery::LastMessage(query) => topic.ask(Request::LastMessageId(query)),
                DeferredQuery::Stats { about, from, reply } => self.stats(about, from, reply, topic, ctx),
            }
        }
    }

    /// Advances the scans. Returns whether all have reached the end of the log, which is true if there are none.
    fn catch_up(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) -> bool {
        self.advance_scans(topic, ctx);
        self.state.as_ref().is_none_or(|known| known.recent.is_at_end() && known.earlier.is_none())
    }

    /// Ends the transactions older than `oldest`, which lists the oldest live transaction of each coordinator.
    pub(in crate::topic) fn end_before(
        &mut self,
        oldest: &Arc<[TxnId]>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        self.oldest = Some(oldest.clone());
        let Some(state) = &mut self.state else { return };
        for oldest in oldest.iter() {
            state.recent.buffer.advance_low_water_mark(oldest.coordinator, oldest.sequence);
        }
        self.advance_scans(topic, ctx);
    }

    fn first_open(&self) -> Option<Position> {
        self.state.as_ref()?.recent.buffer.first_open().map(from_txn_position)
    }

    /// Returns the oldest open transaction, and the number of its messages since a call has first returned it.
    pub(in crate::topic) fn watch_oldest_open(&mut self) -> Option<(TxnId, u64)> {
        let state = self.state.as_mut()?;
        let (oldest, _) = state.recent.buffer.open().min_by_key(|(_, first)| *first)?;
        state.watched = state.watched.filter(|(id, _)| *id == oldest).or(Some((oldest, 0)));
        state.watched
    }

    /// The index of the first message of the oldest open transaction that is known.
    #[inline]
    pub(in crate::topic) fn first_open_index(&self) -> Option<u64> {
        self.state.as_ref()?.recent.open_indexes.values().min().copied()
    }

    /// Whether the scan that decides a message at `position` has been asked for it, and has not begun to read.
    pub(in crate::topic) fn has_idle_scan(&self, position: Position) -> bool {
        let Some(known) = &self.state else { return false };
        let is_due = |lookup: &BufferScan| lookup.is_awaited() && lookup.is_at_end() && !lookup.is_complete();
        match std::iter::once(&known.recent).chain(known.earlier.as_deref()).find(|scan| scan.from <= position) {
            Some(scan) => scan.is_at_end() && scan.next == scan.from,
            None => known.lookups.iter().any(is_due),
        }
    }

    /// The last position before the first known open transaction, where reading of committed messages must stop.
    fn last_readable(&self, log: &TopicLog) -> Position {
        self.first_open().map_or_else(|| log.last_confirmed(), |first| log.preceding(first))
    }

    /// An upper bound for the position of the last message that consumers can receive.
    pub(in crate::topic) fn last_possible_message(&self, log: &TopicLog) -> Position {
        let Some(state) = &self.state else { return log.last_confirmed() };
        let unread = || log.preceding(log.at_or_after(state.recent.from));
        self.last_readable(log).min(state.recent.last_visible.unwrap_or_else(unread))
    }

    /// The entries of a backlog that no open transaction holds back.
    pub(in crate::topic) fn readable_backlog(&self, log: &TopicLog, cursor: CursorId) -> u64 {
        let all = log.backlog_entries(cursor);
        // In mid-scan, finished transactions look open. Also, the cursor may have been moved past an open one.
        let is_sure = self.state.as_ref().is_some_and(|known| known.recent.is_at_end());
        let first = self.first_open().filter(|first| is_sure && !log.is_acked(cursor, *first));
        let hidden = first.zip(log.managed()).map_or(0, |(first, log)| log.entries_after(first) + 1);
        all.saturating_sub(hidden)
    }

    pub(in crate::topic) fn may_have_open(
        &mut self,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) -> bool {
        let is_in_use = self.state.as_ref().is_some_and(|known| known.open_from.is_some());
        !self.catch_up(topic, ctx)
            || self.state.as_ref().is_some_and(|known| known.lookups.iter().any(BufferScan::is_awaited))
            || self.first_open().is_some()
            || is_in_use && !topic.publishing.pending.is_empty()
    }

    pub(in crate::topic) fn counts(&self) -> Option<TransactionCounts> {
        self.state.as_ref().map(|known| TransactionCounts {
            open: known.recent.buffer.open().count() as u64,
            committed: known.committed,
            aborted: known.recent.buffer.aborted().len() as u64,
        })
    }

    pub(in crate::topic) fn stats(
        &mut self,
        about: Option<TxnId>,
        from: Option<Position>,
        reply: Reply<BufferStats>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let indexed = about.zip(from).and_then(|(id, from)| self.tracked(topic.log).indexed(id, from));
        if let Some(from) = from.filter(|_| indexed.is_none()) {
            self.tracked(topic.log).scan_covering(from);
        }
        if !self.catch_up(topic, ctx) {
            return self.defer(DeferredQuery::Stats { about, from, reply }, Position::EARLIEST, topic, ctx);
        }
        let none = Buffer::default();
        let buffer = self.state.as_ref().map_or(&none, |known| &known.recent.buffer);
        drop(reply.send(Ok(BufferStats {
            last_readable: self.last_readable(topic.log),
            recovered_ms: self.recovered_ms,
            counts: self.counts().unwrap_or_default(),
            low_water_marks: buffer.low_water_marks().clone(),
            first_message: buffer.open().find(|(id, _)| Some(*id) == about).map(|(_, first)| from_txn_position(first)),
            is_aborted: match indexed {
                Some(visibility) => visibility == Visibility::Aborted,
                None => about.zip(self.state.as_ref()).is_some_and(|(id, known)| {
                    buffer.is_aborted(id) || from.is_none() && known.recent.index.listed.contains_key(&id)
                }),
            },
        })));
    }

    /// Defers a query until the scan that starts nearest to `from` has reached the end of the log.
    pub(in crate::topic) fn defer(
        &mut self,
        query: DeferredQuery,
        from: Position,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        if let Some(state) = &mut self.state {
            let earlier = state.earlier.as_deref_mut().filter(|_| from < state.recent.from);
            earlier.unwrap_or(&mut state.recent).waiting_queries.push(query);
        }
        self.advance_scans(topic, ctx);
    }

    /// Checks that a transactional message may be stored. The error tells the producer why not, for example because its
    /// transaction has ended.
    pub(in crate::topic) fn admit(
        &mut self,
        id: TxnId,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) -> Result<(), String> {
        if topic.log.managed().is_none() {
            return Err(format!("topic {} is non-persistent: it takes part in no transactions", topic.name));
        }
        let oldest =
            self.oldest.iter().flat_map(|all| all.iter()).find(|one| one.coordinator == id.coordinator).copied();
        let state = self.tracked(topic.log);
        state.is_in_use = true;
        if let Some((_, messages)) = state.watched.as_mut().filter(|(watched, _)| *watched == id) {
            *messages += 1;
        }
        if let Some(oldest) = oldest {
            state.recent.buffer.advance_low_water_mark(oldest.coordinator, oldest.sequence);
        }
        let admitted = state.recent.buffer.admit(id);
        if state.open_from.is_none() {
            let end = topic.log.last_confirmed().next_entry();
            let from = state.recent.buffer.first_open().map_or(end, from_txn_position);
            state.store_index_if_behind(topic);
            state.store_open_from(Some(from), topic, ctx.now.monotonic_ms);
        }
        admitted.map_err(|ended| ended.to_string())
    }

    /// Ends a transaction on this topic and replies when that is durable. `oldest` is the oldest live transaction of
    /// its coordinator.
    pub(in crate::topic) fn end(
        &mut self,
        id: TxnId,
        outcome: Outcome,
        oldest: Option<u64>,
        reply: Reply<()>,
        topic: &mut FollowedTopic<'_>,
        ctx: &mut ShardContext<'_>,
    ) {
        let state = self.tracked(topic.log);
        match state.recent.buffer.end(id, outcome, oldest) {
            EndAction::Write => {
                state.ending.push((id, reply));
                self.write_marker(id, outcome, topic, ctx);
            }
            EndAction::Wait if state.markers.iter().any(|(_, other, _)| *other == id) => state.ending.push((id, reply)),
            // The marker is durable but may not have been scanned yet.
            EndAction::Wait | EndAction::Done => drop(reply.send(Ok(()))),
            EndAction::Contradicts => {
                let message =
                    format!("transaction {id} has already ended with the opposite outcome in topic {}", topic.name);
                tracing::error!(topic = %topic.name, %id, ?outcome, "rejected a request to end a transaction that has already ended with the opposite outcome");
                drop(reply.send(Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))));
            }
        }
    }

    fn write_marker(&mut self, id: TxnId, outcome: Outcome, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        let token = topic.tokens.next(TokenOwner::Transactions);
        if let Some(state) = &mut self.state {
            state.markers.push((token, id, outcome));
        }
        if let Some(ledger) = topic.log.managed_mut() {
            ledger.expect_markers();
        }
        let payload = marker(id, outcome, ctx.now.unix_ms).into_bytes();
        let entry = NewEntry { payload_crc: crc32c::crc32c(&payload), payload, messages: 1, token };
        match topic.log.managed_mut() {
            // An open transaction holds back the consumers that would free a full disk.
            Some(ledger) => ledger.add_from_reserve(ctx.now, entry, ctx.effects),
            None => topic.log.add(ctx.now, entry, ctx.effects),
        }
    }

    /// Handles the result of writing a marker. After an error the outcome is unknown.
    fn marker_written(&mut self, token: u64, result: Result<(), AddError>, topic: &TopicName) {
        let Some(state) = &mut self.state else { return };
        let Some(at) = state.markers.iter().position(|(other, ..)| *other == token) else { return };
        let (_, id, outcome) = state.markers.swap_remove(at);
        state.committed += u64::from(result.is_ok() && outcome == Outcome::Committed);
        let result = result.or_else(|error| {
            state.recent.buffer.marker_failed(id);
            let kind = match error {
                AddError::Terminated if state.recent.buffer.is_open(id) => BrokerErrorKind::NotAllowed,
                // The transaction has no message in this topic and never will.
                AddError::Terminated => return Ok(()),
                _ => BrokerErrorKind::Persistence,
            };
            Err(BrokerError::new(kind, format!("cannot end transaction {id} in topic {topic}: {}", ErrorChain(&error))))
        });
        for (_, reply) in state.ending.extract_if(.., |(other, _)| *other == id) {
            drop(reply.send(result.clone()));
        }
    }

    /// Aborts the open transactions that their coordinator no longer has, because nothing else will end them. Markers
    /// use the reserve, so this also works while writes are interrupted.
    fn abort_orphaned(&mut self, topic: &mut FollowedTopic<'_>, ctx: &mut ShardContext<'_>) {
        while topic.is_serving
            && let Some(state) = &mut self.state
            && let Some(log) = topic.log.managed()
            && (log.is_writable() || log.write_failure().is_some() && ctx.now.monotonic_ms >= state.next_abort_ms)
            && !state.recent.has_gaps
            && let Some(id) = state.recent.buffer.next_orphan()
            && state.recent.buffer.end(id, Outcome::Aborted, None) == EndAction::Write
        {
            tracing::warn!(topic = %topic.name, %id, "aborting a transaction that its coordinator does not have any more");
            self.write_marker(id, Outcome::Aborted, topic, ctx);
        }
    }
}
