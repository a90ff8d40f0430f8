//! The transaction buffer of a topic: decides which transactional messages are visible, which are the committed ones.
//!
//! A [`Buffer`] makes the decision. To know a message's outcome it must have seen everything after that message, so one
//! buffer follows the log from the first transaction that the topic encounters. When a reader reaches an earlier
//! message, a second buffer reads from there and replaces the first when it reaches the end of the log. Meanwhile only
//! the readers that far back wait. A topic without transactions pays nothing. A buffer together with its read progress
//! is a *scan*, and a *marker* is the log entry that commits or aborts a transaction.
//!
//! A reopened topic may have open transactions that no reader has encountered. So while it has transactions, the
//! [`OPEN_FROM`] property says where reading must begin. Only the last message id and statistics depend on that
//! property; what consumers receive never does.

mod scan;

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use ledger::ErrorChain;
use managed_ledger::{AddError, CursorId, Entry, NewEntry, Position, ReadError};
use pulsar_proto::transaction::{Outcome, Role, TxnId, marker, role_of};
use tokio::sync::oneshot;
use transactions::Buffer;
use transactions::buffer::EndAction;

use self::scan::BufferScan;
use crate::consuming::LastMessageId;
use crate::mailbox::Reply;
use crate::producing::Publish;
use crate::stats::{BufferStats, TransactionCounts};
use crate::topic::tokens::TokenOwner;
use crate::topic::{ShardContext, Topic, TopicLog};

/// The managed ledger property with a position (`ledger:entry`) before which no transaction is open. This is a Hulse
/// extension.
pub(in crate::topic) const OPEN_FROM: &str = "hulse.open-transactions-from";

/// How often [`OPEN_FROM`] is advanced or removed.
const OPEN_FROM_INTERVAL_MS: u64 = 10_000;

/// The transaction state of a topic in which a transaction has been encountered.
pub(in crate::topic) struct Transactions {
    /// The scan that follows the end of the log. It decides what may be written.
    recent: BufferScan,
    /// A scan that starts before `recent`.
    earlier: Option<Box<BufferScan>>,
    /// The value of [`OPEN_FROM`], and the monotonic time at which it was last checked.
    open_from: Option<(Position, u64)>,
    /// A transactional message has been published since that check.
    is_in_use: bool,
    /// The number of transactions committed since the topic was opened.
    committed: u64,
    /// The markers being written, with their tokens.
    markers: Vec<(u64, TxnId, Outcome)>,
    /// The end-transaction requests that wait for a marker.
    ending: Vec<(TxnId, Reply<()>)>,
}

/// A request that is answered when a scan has reached the end of the log.
pub(in crate::topic) enum DeferredQuery {
    LastMessage { subscription: Option<Arc<str>>, reply: Reply<LastMessageId> },
    Stats { about: Option<TxnId>, reply: Reply<BufferStats> },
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

/// Returns the visibility of an entry whose metadata names a transaction.
pub(in crate::topic) fn visibility(
    transactions: &mut Option<Box<Transactions>>,
    log: &TopicLog,
    entry: &Entry,
) -> Visibility {
    let Some(Role::Message(id)) = role_of(&entry.data) else { return Visibility::Committed };
    ensure_tracking(transactions, log).scan_covering(entry.position).visibility(id, entry.position)
}

/// Returns the topic's transaction state, and starts tracking at the end of the log if there is none.
fn ensure_tracking<'a>(transactions: &'a mut Option<Box<Transactions>>, log: &TopicLog) -> &'a mut Transactions {
    transactions.get_or_insert_with(|| Transactions::from(log.last_confirmed().next_entry()))
}

impl Transactions {
    fn from(position: Position) -> Box<Self> {
        Box::new(Self {
            recent: BufferScan::new(position, Buffer::default()),
            earlier: None,
            open_from: None,
            is_in_use: false,
            committed: 0,
            markers: Vec::new(),
            ending: Vec::new(),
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

    fn scans(&mut self) -> impl Iterator<Item = &mut BufferScan> {
        std::iter::once(&mut self.recent).chain(self.earlier.as_deref_mut())
    }

    /// Whether a scan starts at or before `position`.
    pub(in crate::topic) fn reaches(&self, position: Position) -> bool {
        self.earlier.as_deref().unwrap_or(&self.recent).from <= position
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

impl Topic {
    /// Starts recovering the open transactions when the topic is opened.
    pub(in crate::topic) fn open_transactions(&mut self, ctx: &mut ShardContext<'_>) {
        self.followers.recovered_ms = (ctx.now.unix_ms, ctx.now.unix_ms);
        let Some((ledger, entry)) = self.ledger.property(OPEN_FROM).and_then(|text| text.split_once(':')) else {
            return;
        };
        let (Ok(ledger), Ok(entry)) = (ledger.parse(), entry.parse()) else { return };
        self.followers.recovered_ms.1 = 0;
        let from = Position::new(ledger, entry).min(self.ledger.last_confirmed().next_entry());
        self.followers.transactions.insert(Transactions::from(from)).open_from = Some((from, ctx.now.monotonic_ms));
        self.dirty = true;
    }

    /// Ensures that a scan starts at or before `from`.
    pub(in crate::topic) fn scan_transactions_from(&mut self, from: Position) {
        ensure_tracking(&mut self.followers.transactions, &self.ledger).scan_covering(from);
    }

    /// Advances the scans, if the topic has transactions.
    pub(in crate::topic) fn read_transactions(&mut self, ctx: &mut ShardContext<'_>) {
        let Some(state) = &mut self.followers.transactions else { return };
        let mut has_progress = false;
        for scan in state.scans() {
            has_progress |= scan.advance(&mut self.ledger, || self.tokens.next(TokenOwner::Transactions), ctx);
        }
        if has_progress {
            for subscription in self.consuming.subscriptions.values_mut() {
                self.dirty |= subscription.resume_after_transaction();
            }
        }
        if !state.recent.is_at_end() {
            return;
        }
        if let Some(earlier) = state.earlier.take_if(|earlier| earlier.is_at_end()) {
            let former = std::mem::replace(&mut state.recent, *earlier);
            state.recent.buffer.take_over(former.buffer);
            state.recent.waiting_queries.extend(former.waiting_queries);
            former.reader.into_iter().for_each(|reader| self.ledger.forget_reader(reader));
        }
        state.recent.buffer.caught_up();
        if self.followers.recovered_ms.1 == 0 {
            self.followers.recovered_ms.1 = ctx.now.unix_ms;
        }
        state.recent.buffer.trimmed(self.ledger.start().ledger.0);
        let queries = std::mem::take(&mut state.recent.waiting_queries);
        // Do this first: answering a query may restart a scan, and in mid-scan all transactions look open.
        self.abort_orphaned(ctx);
        for query in queries {
            match query {
                DeferredQuery::LastMessage { subscription, reply } => self.last_message_id(subscription, reply, ctx),
                DeferredQuery::Stats { about, reply } => self.buffer_stats(about, None, reply, ctx),
            }
        }
    }

    /// Advances the scans. Returns whether all have reached the end of the log, which is true if there are none.
    fn catch_up_all_scans(&mut self, ctx: &mut ShardContext<'_>) -> bool {
        self.catch_up_recent_scan(ctx)
            && self.followers.transactions.as_ref().is_none_or(|known| known.earlier.is_none())
    }

    /// Like [`Self::catch_up_all_scans`], but does not wait for the earlier scan.
    pub(in crate::topic) fn catch_up_recent_scan(&mut self, ctx: &mut ShardContext<'_>) -> bool {
        self.read_transactions(ctx);
        self.followers.transactions.as_ref().is_none_or(|known| known.recent.is_at_end())
    }

    /// Handles the result of a scan's asynchronous read.
    pub(in crate::topic) fn transactions_read(
        &mut self,
        reader: u64,
        from: Position,
        result: Result<Vec<Entry>, ReadError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(state) = &mut self.followers.transactions else { return };
        let Some(scan) = state.scans().find(|scan| scan.reader == Some(reader)) else { return };
        scan.on_read(&self.name, &self.ledger, from, result, ctx.now.monotonic_ms);
        self.read_transactions(ctx);
    }

    /// To be called once a second.
    pub(in crate::topic) fn tick_transactions(&mut self, ctx: &mut ShardContext<'_>) {
        let now_ms = ctx.now.monotonic_ms;
        let Some(state) = &mut self.followers.transactions else { return };
        state.scans().for_each(|scan| scan.tick(now_ms));
        if self.catch_up_recent_scan(ctx)
            && let Some(state) = &mut self.followers.transactions
            && state.open_from.is_some_and(|(_, at_ms)| now_ms >= at_ms + OPEN_FROM_INTERVAL_MS)
        {
            let next = std::mem::take(&mut state.is_in_use).then_some(state.recent.next);
            let from = state.recent.buffer.first_open().map(from_txn_position).or(next);
            self.store_open_from(from, ctx);
        }
    }

    fn store_open_from(&mut self, from: Option<Position>, ctx: &mut ShardContext<'_>) {
        let Some(state) = &mut self.followers.transactions else { return };
        let before = std::mem::replace(&mut state.open_from, from.map(|from| (from, ctx.now.monotonic_ms)));
        if before.map(|(before, _)| before) != from {
            let change = (OPEN_FROM.to_owned(), from.map(|from| from.to_string()));
            // The result is ignored.
            self.change_properties(vec![change], oneshot::channel().0, ctx);
        }
    }

    /// Ends the transactions older than `oldest`, which lists the oldest live transaction of each coordinator.
    pub(crate) fn end_transactions_before(&mut self, oldest: &Arc<[TxnId]>, ctx: &mut ShardContext<'_>) {
        if !self.is_serving() {
            return;
        }
        self.followers.oldest_transactions = Some(oldest.clone());
        for oldest in oldest.iter() {
            self.release_acks_before(*oldest, ctx.now);
            if let Some(state) = &mut self.followers.transactions {
                state.recent.buffer.advance_low_water_mark(oldest.coordinator, oldest.sequence);
            }
        }
        self.read_transactions(ctx);
    }

    fn first_open(&self) -> Option<Position> {
        self.followers.transactions.as_ref()?.recent.buffer.first_open().map(from_txn_position)
    }

    /// The last position before the first known open transaction, where reading of committed messages must stop.
    fn last_readable(&self) -> Position {
        self.first_open().map_or_else(|| self.ledger.last_confirmed(), |first| self.ledger.preceding(first))
    }

    /// An upper bound for the position of the last message that consumers can receive.
    pub(in crate::topic) fn last_possible_message(&self) -> Position {
        let Some(state) = &self.followers.transactions else { return self.ledger.last_confirmed() };
        let unread = || self.ledger.preceding(self.ledger.at_or_after(state.recent.from));
        self.last_readable().min(state.recent.last_visible.unwrap_or_else(unread))
    }

    /// The entries of a backlog that no open transaction holds back.
    pub(in crate::topic) fn readable_backlog(&self, cursor: CursorId) -> u64 {
        let all = self.ledger.backlog_entries(cursor);
        // In mid-scan, finished transactions look open. Also, the cursor may have been moved past an open one.
        let is_sure = self.followers.transactions.as_ref().is_some_and(|known| known.recent.is_at_end());
        let first = self.first_open().filter(|first| is_sure && !self.ledger.is_acked(cursor, *first));
        let hidden = first.zip(self.ledger.managed()).map_or(0, |(first, log)| log.entries_after(first) + 1);
        all.saturating_sub(hidden)
    }

    pub(in crate::topic) fn may_have_open_transactions(&mut self, ctx: &mut ShardContext<'_>) -> bool {
        let is_in_use = self.followers.transactions.as_ref().is_some_and(|known| known.open_from.is_some());
        !self.catch_up_all_scans(ctx) || self.first_open().is_some() || is_in_use && !self.publishing.pending.is_empty()
    }

    pub(in crate::topic) fn transaction_counts(&self) -> Option<TransactionCounts> {
        self.followers.transactions.as_ref().map(|known| TransactionCounts {
            open: known.recent.buffer.open().count() as u64,
            committed: known.committed,
            aborted: known.recent.buffer.aborted().len() as u64,
        })
    }

    pub(in crate::topic) fn buffer_stats(
        &mut self,
        about: Option<TxnId>,
        from: Option<Position>,
        reply: Reply<BufferStats>,
        ctx: &mut ShardContext<'_>,
    ) {
        if let Some(from) = from {
            self.scan_transactions_from(from);
        }
        if !self.catch_up_all_scans(ctx) {
            return self.wait_for_transactions(DeferredQuery::Stats { about, reply }, Position::EARLIEST, ctx);
        }
        let none = Buffer::default();
        let buffer = self.followers.transactions.as_ref().map_or(&none, |known| &known.recent.buffer);
        drop(reply.send(Ok(BufferStats {
            last_readable: self.last_readable(),
            recovered_ms: self.followers.recovered_ms,
            counts: self.transaction_counts().unwrap_or_default(),
            low_water_marks: buffer.low_water_marks().clone(),
            first_message: buffer.open().find(|(id, _)| Some(*id) == about).map(|(_, first)| from_txn_position(first)),
            is_aborted: about.is_some_and(|id| buffer.is_aborted(id)),
        })));
    }

    /// Defers a query until the scan that starts nearest to `from` has reached the end of the log.
    pub(in crate::topic) fn wait_for_transactions(
        &mut self,
        query: DeferredQuery,
        from: Position,
        ctx: &mut ShardContext<'_>,
    ) {
        if let Some(state) = &mut self.followers.transactions {
            let earlier = state.earlier.as_deref_mut().filter(|_| from < state.recent.from);
            earlier.unwrap_or(&mut state.recent).waiting_queries.push(query);
        }
        self.read_transactions(ctx);
    }

    /// Whether a transactional message may be stored. If not, for example because its transaction has ended, the
    /// producer gets an error in order.
    pub(in crate::topic) fn admits_transactional(
        &mut self,
        id: TxnId,
        key: u64,
        publish: &Publish,
        ctx: &mut ShardContext<'_>,
    ) -> bool {
        let why = if self.ledger.managed().is_none() {
            format!("topic {} is non-persistent: it takes part in no transactions", self.name)
        } else {
            let end = self.ledger.last_confirmed().next_entry();
            let state = ensure_tracking(&mut self.followers.transactions, &self.ledger);
            state.is_in_use = true;
            let mut oldest = self.followers.oldest_transactions.iter().flat_map(|all| all.iter());
            if let Some(oldest) = oldest.find(|oldest| oldest.coordinator == id.coordinator) {
                state.recent.buffer.advance_low_water_mark(oldest.coordinator, oldest.sequence);
            }
            let admitted = state.recent.buffer.admit(id);
            if state.open_from.is_none() {
                self.store_open_from(self.first_open().or(Some(end)), ctx);
            }
            let Err(ended) = admitted else { return true };
            ended.to_string()
        };
        self.refuse_publish(key, publish, &why, ctx);
        false
    }

    /// Ends a transaction on this topic and replies when that is durable. `oldest` is the oldest live transaction of
    /// its coordinator.
    pub(in crate::topic) fn end_transaction(
        &mut self,
        id: TxnId,
        outcome: Outcome,
        oldest: Option<u64>,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) {
        let state = ensure_tracking(&mut self.followers.transactions, &self.ledger);
        match state.recent.buffer.end(id, outcome, oldest) {
            EndAction::Write => {
                state.ending.push((id, reply));
                self.write_marker(id, outcome, ctx);
            }
            EndAction::Wait if state.markers.iter().any(|(_, other, _)| *other == id) => state.ending.push((id, reply)),
            // The marker is durable but may not have been scanned yet.
            EndAction::Wait | EndAction::Done => drop(reply.send(Ok(()))),
            EndAction::Contradicts => {
                let message =
                    format!("transaction {id} has already ended with the opposite outcome in topic {}", self.name);
                tracing::error!(topic = %self.name, %id, ?outcome, "rejected a request to end a transaction that has already ended with the opposite outcome");
                drop(reply.send(Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))));
            }
        }
    }

    fn write_marker(&mut self, id: TxnId, outcome: Outcome, ctx: &mut ShardContext<'_>) {
        let token = self.tokens.next(TokenOwner::Transactions);
        if let Some(state) = &mut self.followers.transactions {
            state.markers.push((token, id, outcome));
        }
        let payload = marker(id, outcome, ctx.now.unix_ms).into_bytes();
        let entry = NewEntry { payload_crc: crc32c::crc32c(&payload), payload, messages: 1, token };
        self.ledger.add(ctx.now, entry, ctx.effects);
    }

    /// Handles the result of writing a marker. After an error the outcome is unknown.
    pub(in crate::topic) fn marker_written(&mut self, token: u64, result: Result<(), AddError>) {
        let Some(state) = &mut self.followers.transactions else { return };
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
            Err(BrokerError::new(
                kind,
                format!("cannot end transaction {id} in topic {}: {}", self.name, ErrorChain(&error)),
            ))
        });
        for (_, reply) in state.ending.extract_if(.., |(other, _)| *other == id) {
            drop(reply.send(result.clone()));
        }
    }

    /// Aborts the open transactions that their coordinator no longer has, because nothing else will end them.
    fn abort_orphaned(&mut self, ctx: &mut ShardContext<'_>) {
        while self.is_serving()
            && self.ledger.managed().is_some_and(|log| log.is_writable())
            && let Some(state) = &mut self.followers.transactions
            && !state.recent.has_gaps
            && let Some(id) = state.recent.buffer.next_orphan()
            && state.recent.buffer.end(id, Outcome::Aborted, None) == EndAction::Write
        {
            tracing::warn!(topic = %self.name, %id, "aborting a transaction that its coordinator does not have any more");
            self.write_marker(id, Outcome::Aborted, ctx);
        }
    }
}
