//! What reads a topic's log for the topic itself.
//!
//! A follower reads the log from where it has to ([`Along`]). Most have a cursor of the system, which keeps what they have not seen
//! from being trimmed and remembers for them what they know ([`SystemCursor`]). What it does with that is its own: each has a file below
//! and a field in [`Followers`], and its answers find it by its [`Owner`].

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
use super::Turn;
use super::log::TopicLog;
use super::owners::{Owner, Tokens};

#[derive(Default)]
pub(super) struct Followers {
    /// `None`: whatever comes is stored.
    pub deduplication: Option<Box<Deduplication>>,
    pub compaction: OnDemand<Compaction>,
    /// `None`: nobody has come upon any since the topic was opened.
    pub transactions: Option<Box<Transactions>>,
    /// When the search for open transactions began and ended, in Unix milliseconds; 0: not yet.
    pub recovered_ms: (u64, u64),
    /// Of the coordinators of this broker, as last told.
    pub oldest_transactions: Option<Arc<[TxnId]>>,
}

/// Names that only the broker itself may use for cursors.
pub(super) fn is_reserved(cursor: &str) -> bool {
    cursor == deduplication::CURSOR || cursor == compaction::CURSOR || cursor.starts_with("pulsar.repl")
}

/// A durable cursor of the system. It is told to do one thing at a time.
pub(super) struct SystemCursor {
    name: &'static str,
    owner: Owner,
    /// What the managed ledger does for it at the moment.
    token: Option<u64>,
}

impl SystemCursor {
    pub(super) fn new(name: &'static str, owner: Owner) -> Self {
        Self { name, owner, token: None }
    }

    pub(super) fn is_busy(&self) -> bool {
        self.token.is_some()
    }

    /// Whether that is the answer to what it was last told.
    pub(super) fn is_done(&mut self, token: u64) -> bool {
        self.token.take_if(|awaited| *awaited == token).is_some()
    }

    /// The answer to what it was told last is no news any more.
    pub(super) fn forget(&mut self) {
        self.token = None;
    }

    fn begin(&mut self, tokens: &mut Tokens) -> u64 {
        *self.token.insert(tokens.next(self.owner))
    }

    /// [`managed_ledger::Effect::CursorCreated`] answers.
    pub(super) fn create(
        &mut self,
        initial: InitialPosition,
        log: &mut TopicLog,
        tokens: &mut Tokens,
        turn: &mut Turn<'_>,
    ) {
        let new = NewCursor {
            name: self.name.to_owned(),
            initial,
            durable: true,
            properties: Vec::new(),
            cursor_properties: Vec::new(),
        };
        log.create_cursor(turn.now, new, self.begin(tokens), turn.effects);
    }

    /// [`managed_ledger::Effect::CursorDeleted`] answers.
    pub(super) fn delete(&mut self, id: CursorId, log: &mut TopicLog, tokens: &mut Tokens, turn: &mut Turn<'_>) {
        log.delete_cursor(id, self.begin(tokens), turn.effects);
    }

    /// Writes what the follower wants to find again; [`managed_ledger::Effect::AckDone`] answers. The cursor must not move
    /// before: entries that only the log tells of would be trimmed.
    pub(super) fn write(
        &mut self,
        id: CursorId,
        properties: Vec<(String, i64)>,
        ledger: &mut ManagedLedger,
        tokens: &mut Tokens,
        turn: &mut Turn<'_>,
    ) {
        ledger.set_cursor_properties(turn.now, id, properties, Some(self.begin(tokens)), turn.effects);
    }
}

/// Reads a log in portions, from one entry up to the end there is.
#[derive(Debug)]
pub(super) struct Along {
    /// The managed ledger's number for it.
    reader: u64,
    from: Position,
}

/// What [`Along::next`] has.
pub(super) enum Portion {
    Entries(Vec<Entry>),
    /// They come with [`managed_ledger::Effect::EntriesRead`], for [`Along::arrived`].
    Later,
    End,
}

impl Along {
    pub(super) fn new(from: Position, owner: Owner, tokens: &mut Tokens) -> Self {
        Self { reader: tokens.next(owner), from }
    }

    pub(super) fn next(&mut self, limit: ReadLimit, log: &mut TopicLog, out: &mut Effects) -> Portion {
        match log.read(self.reader, self.from, limit, out) {
            Read::Ready(entries) => {
                self.pass(&entries);
                Portion::Entries(entries)
            }
            Read::Pending => Portion::Later,
            Read::AtEnd => {
                self.end(log);
                Portion::End
            }
        }
    }

    /// What was read, if this waits for it; nothing where entries are lost and readers go on behind them.
    ///
    /// # Errors
    /// They cannot be read. This has ended.
    pub(super) fn arrived(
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
                self.pass(&entries);
                Some(Ok(entries))
            }
            Err(error) if log.passes_over(&error) => {
                self.from = at.next_entry();
                Some(Ok(Vec::new()))
            }
            Err(error) => {
                self.end(log);
                Some(Err(error))
            }
        }
    }

    fn pass(&mut self, entries: &[Entry]) {
        if let Some(last) = entries.last() {
            self.from = last.position.next_entry();
        }
    }

    /// Nothing more is read.
    pub(super) fn end(&self, log: &mut TopicLog) {
        log.forget_reader(self.reader);
    }
}
