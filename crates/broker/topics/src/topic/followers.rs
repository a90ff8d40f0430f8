//! Followers: components that read a topic's log on behalf of the topic itself (deduplication, compaction and the
//! transaction buffer).
//!
//! A follower reads the log from the position it needs ([`LogReader`]). Most have a [`SystemCursor`], which keeps
//! unread entries from being trimmed and stores the follower's state. Each follower has a submodule and a field in
//! [`Followers`], and its results are routed to it by its [`TokenOwner`].

pub(super) mod compaction;
pub(super) mod deduplication;
pub(super) mod transactions;

use std::sync::Arc;

use managed_ledger::{
    CursorId, Effects, Entry, InitialPosition, ManagedLedger, NewCursor, Position, Read, ReadError, ReadLimit,
};
use pulsar_proto::TxnId;
use small_collections::OnDemand;

use self::compaction::Compaction;
use self::deduplication::Deduplication;
use self::transactions::Transactions;
use super::ShardContext;
use super::log::TopicLog;
use super::tokens::{TokenOwner, Tokens};

/// The state of a topic's followers.
#[derive(Default)]
pub(super) struct Followers {
    /// `None` if deduplication is off.
    pub deduplication: Option<Box<Deduplication>>,
    pub compaction: OnDemand<Compaction>,
    /// `None` until a transaction is encountered after the topic is opened.
    pub transactions: Option<Box<Transactions>>,
    /// When recovery of the open transactions began and ended, in Unix milliseconds; 0 means not yet.
    pub recovered_ms: (u64, u64),
    /// The oldest live transaction of each of this broker's coordinators, as last reported.
    pub oldest_transactions: Option<Arc<[TxnId]>>,
}

/// Whether only the broker itself may use this cursor name.
pub(super) fn is_reserved(cursor: &str) -> bool {
    cursor == deduplication::CURSOR || cursor == compaction::CURSOR || cursor.starts_with("pulsar.repl")
}

/// A durable cursor that belongs to a follower. It has at most one operation in flight.
pub(super) struct SystemCursor {
    name: &'static str,
    owner: TokenOwner,
    /// The token of the operation in flight.
    token: Option<u64>,
}

impl SystemCursor {
    pub(super) fn new(name: &'static str, owner: TokenOwner) -> Self {
        Self { name, owner, token: None }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.token.is_some()
    }

    /// Whether `token` is that of the operation in flight. If so, the operation is marked as finished.
    pub(super) fn is_done(&mut self, token: u64) -> bool {
        self.token.take_if(|awaited| *awaited == token).is_some()
    }

    /// Ignores the result of the operation in flight.
    pub(super) fn forget(&mut self) {
        self.token = None;
    }

    fn begin(&mut self, tokens: &mut Tokens) -> u64 {
        *self.token.insert(tokens.next(self.owner))
    }

    /// Creates the cursor. The result arrives as [`managed_ledger::Effect::CursorCreated`].
    pub(super) fn create(
        &mut self,
        initial: InitialPosition,
        log: &mut TopicLog,
        tokens: &mut Tokens,
        ctx: &mut ShardContext<'_>,
    ) {
        let new = NewCursor {
            name: self.name.to_owned(),
            initial,
            durable: true,
            properties: Vec::new(),
            cursor_properties: Vec::new(),
        };
        log.create_cursor(ctx.now, new, self.begin(tokens), ctx.effects);
    }

    /// Deletes the cursor. The result arrives as [`managed_ledger::Effect::CursorDeleted`].
    pub(super) fn delete(&mut self, id: CursorId, log: &mut TopicLog, tokens: &mut Tokens, ctx: &mut ShardContext<'_>) {
        log.delete_cursor(id, self.begin(tokens), ctx.effects);
    }

    /// Stores the follower's state in the cursor's properties. The result arrives as
    /// [`managed_ledger::Effect::AckDone`]. The cursor must not move before then, or entries that the stored state does
    /// not cover could be trimmed.
    pub(super) fn write(
        &mut self,
        id: CursorId,
        properties: Vec<(String, i64)>,
        ledger: &mut ManagedLedger,
        tokens: &mut Tokens,
        ctx: &mut ShardContext<'_>,
    ) {
        ledger.set_cursor_properties(ctx.now, id, properties, Some(self.begin(tokens)), ctx.effects);
    }
}

/// Reads a log in batches, from a position to its current end.
#[derive(Debug)]
pub(super) struct LogReader {
    /// The reader id in the managed ledger.
    reader: u64,
    from: Position,
}

/// The result of [`LogReader::next`].
pub(super) enum ReadProgress {
    Entries(Vec<Entry>),
    /// The entries will arrive as [`managed_ledger::Effect::EntriesRead`]; pass them to [`LogReader::on_read`].
    Pending,
    End,
}

impl LogReader {
    pub(super) fn new(from: Position, owner: TokenOwner, tokens: &mut Tokens) -> Self {
        Self { reader: tokens.next(owner), from }
    }

    pub(super) fn next(&mut self, limit: ReadLimit, log: &mut TopicLog, out: &mut Effects) -> ReadProgress {
        match log.read(self.reader, self.from, limit, out) {
            Read::Ready(entries) => {
                self.advance(&entries);
                ReadProgress::Entries(entries)
            }
            Read::Pending => ReadProgress::Pending,
            Read::AtEnd => {
                self.end(log);
                ReadProgress::End
            }
        }
    }

    /// Handles the result of a pending read. Returns `None` if it belongs to another reader, and no entries if lost
    /// entries are skipped.
    ///
    /// # Errors
    /// The entries cannot be read. The reader has then ended.
    pub(super) fn on_read(
        &mut self,
        reader: u64,
        at: Position,
        result: Result<Vec<Entry>, ReadError>,
        log: &mut TopicLog,
    ) -> Option<Result<Vec<Entry>, ReadError>> {
        if reader != self.reader {
            return None;
        }
        match result {
            Ok(entries) => {
                self.advance(&entries);
                Some(Ok(entries))
            }
            Err(error) if log.skips_lost(&error) => {
                self.from = at.next_entry();
                Some(Ok(Vec::new()))
            }
            Err(error) => {
                self.end(log);
                Some(Err(error))
            }
        }
    }

    fn advance(&mut self, entries: &[Entry]) {
        if let Some(last) = entries.last() {
            self.from = last.position.next_entry();
        }
    }

    /// Releases the reader.
    pub(super) fn end(&self, log: &mut TopicLog) {
        log.forget_reader(self.reader);
    }
}
