//! Read by offset: the API with which listeners read a topic without a subscription.
//!
//! An *offset* is the index of a message: it counts the messages of a topic from 0, markers included. No offset is used
//! twice, but compaction and lost entries leave gaps.
//!
//! A [`LogHandle`] translates offsets to positions. It remembers where its last read was, and searches only when it is
//! asked for something else. Searches and reads of the compacted ledger run in the caller's task. Reads of the log go
//! to the topic (`topic::fetching`), which has the entry cache and knows the outcomes of transactions.

mod handle;
mod shared;

use std::sync::Arc;

use bookkeeper_proto::LedgerId;
use bytes::Bytes;
use managed_ledger::{Entry, LogSnapshot, Position};
use pulsar_proto::EntryFacts;
use pulsar_proto::transaction::{Role, role_of};
use tokio::sync::oneshot;

use crate::background_tasks::compacted::CompactedLedger;
use crate::idempotence::ProducerState;
use crate::mailbox::Reply;
use crate::time_index::{TimeIndex, TimeKind};

pub use self::handle::{LogHandle, OpenedLog, Published, read_for_index};
pub(crate) use self::shared::{LogStatus, SharedLog};

/// Which messages of transactions a reader gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IsolationLevel {
    /// All messages, up to the end of the log.
    ReadUncommitted,
    /// The messages before the first open transaction. Aborted ones are flagged.
    ReadCommitted,
}

/// The range of offsets of a log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogOffsets {
    /// The log start. It lags behind trimming until the next fetch; see [`LogHandle::earliest`].
    pub start: u64,
    /// The last stable offset: that of the first message of the oldest open transaction, or else `end`.
    pub stable: u64,
    /// The offset after the last durable message.
    pub end: u64,
}

/// How far a log has been copied to other clusters.
#[derive(Clone, Debug)]
pub struct LogReplication {
    /// The epoch in the copies of its entries. `None` if the log has no replicator.
    pub epoch: Option<u64>,
    /// The offset after the last durable entry, and that entry's position.
    pub end: (u64, Position),
    /// The position of the first entry that each cluster lacks, unless it has all.
    pub unsent: Vec<(String, Position)>,
}

/// A request to read from an offset.
#[derive(Clone, Copy, Debug)]
pub struct Fetch {
    pub offset: u64,
    /// The first entry is returned even if it is larger.
    pub max_bytes: usize,
    pub isolation: IsolationLevel,
}

/// The result of a [`Fetch`].
#[derive(Debug)]
pub struct Fetched {
    /// The first entry may begin before the requested offset.
    pub entries: Vec<FetchedEntry>,
    /// Where to continue. Offsets before it that no entry holds are gaps.
    pub next_offset: u64,
    pub offsets: LogOffsets,
}

/// An entry with its offsets. It may be a marker.
#[derive(Clone, Debug)]
pub struct FetchedEntry {
    pub position: Position,
    pub first_offset: u64,
    pub facts: EntryFacts,
    /// `0e01 crc size metadata payload`. It may be a slice of a commit buffer, so copy it to keep it for long.
    pub payload: Bytes,
    /// When the broker stored the entry, in Unix milliseconds.
    pub stored_ms: Option<u64>,
    /// `None` for the messages of a compacted ledger, which are all committed.
    pub transaction: Option<Role>,
    /// Set only under [`IsolationLevel::ReadCommitted`].
    pub is_aborted: bool,
    /// The entry is from the compacted ledger, and may hold fewer messages than the log's entry at this position.
    pub is_compacted: bool,
}

/// Why a log could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FetchError {
    /// The handle is of no further use. Look the topic up and open it again.
    #[error("the topic was closed on this broker")]
    Moved,
    #[error("the offset is not between {} and {}", .0.start, .0.end)]
    OutOfRange(LogOffsets),
    #[error(
        "the entry at {0} has no offset, because it was stored or compacted without an index: read from a later \
         offset, or delete the messages before that offset"
    )]
    Unindexed(Position),
    /// No replica has an intact copy of the entry. Those after it can be read from their offsets.
    #[error("{0}")]
    Corrupt(String),
    /// A later attempt may succeed.
    #[error("{0}")]
    Storage(String),
}

/// A request of a [`LogHandle`] to its topic. A dropped reply means that the topic is closed.
pub struct LogCommand(pub(crate) LogRequest);

pub(crate) enum LogRequest {
    /// Replaces the handle's previous read, if that is still in progress.
    Read(LogRead),
    View(oneshot::Sender<Result<LogView, FetchError>>),
    /// Stores a log start. `ledger` is the first ledger that has messages from there on.
    DeleteBefore {
        offset: u64,
        ledger: LedgerId,
        reply: Reply<()>,
    },
    TimeIndex(TimeKind, oneshot::Sender<TimeIndex>),
    /// Reports what a search has found in this many bytes.
    AddToTimeIndex(TimeKind, TimeIndex, u64),
    /// Reports a read of the compacted ledger.
    Count(Traffic),
    Producers(Reply<Vec<ProducerState>>),
    Replication(oneshot::Sender<LogReplication>),
    Close,
}

/// A read of the log from a position at or before the entry that holds the requested offset.
pub(crate) struct LogRead {
    pub fetch: Fetch,
    pub from: Position,
    /// Whether it counts for statistics and rate limits.
    pub is_counted: bool,
    pub reply: oneshot::Sender<Result<ReadOutcome, FetchError>>,
}

pub(crate) enum ReadOutcome {
    Entries {
        entries: Vec<FetchedEntry>,
        /// The place after the entries.
        next: Place,
    },
    /// The log no longer has the position.
    Trimmed,
}

/// What one fetch has returned, for statistics and rate limits.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Traffic {
    pub entries: u64,
    pub messages: u64,
    pub bytes: u64,
    /// The reader has no backlog left.
    pub is_tail: bool,
}

/// An offset, and a position before which the log has only lower offsets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub offset: u64,
    pub position: Position,
}

/// What a handle needs to search a topic.
pub(crate) struct LogView {
    pub log: LogSnapshot,
    pub compacted: Option<Arc<CompactedLedger>>,
}

impl LogOffsets {
    /// The offset before which a reader stops.
    #[inline]
    pub fn limit(&self, isolation: IsolationLevel) -> u64 {
        match isolation {
            IsolationLevel::ReadUncommitted => self.end,
            IsolationLevel::ReadCommitted => self.stable,
        }
    }
}

impl Traffic {
    /// Counts the entries other than markers and aborted ones. `limit` is the offset before which the reader stops.
    pub(crate) fn of(entries: &[FetchedEntry], limit: u64) -> Self {
        let is_tail = entries.last().is_none_or(|last| last.next_offset() >= limit);
        let mut traffic = Traffic { entries: 0, messages: 0, bytes: 0, is_tail };
        for entry in entries.iter().filter(|entry| !entry.facts.is_marker && !entry.is_aborted) {
            traffic.entries += 1;
            traffic.messages += u64::from(entry.facts.messages);
            traffic.bytes += entry.payload.len() as u64;
        }
        traffic
    }
}

impl FetchedEntry {
    /// The offset after the entry's last message.
    #[inline]
    pub fn next_offset(&self) -> u64 {
        self.first_offset + u64::from(self.facts.messages)
    }

    pub(crate) fn new(entry: Entry, first_offset: u64) -> Self {
        let stored_ms = entry.broker_metadata().and_then(|metadata| metadata.broker_timestamp);
        let transaction = entry.facts.is_transactional.then(|| role_of(&entry.data)).flatten();
        let Entry { position, data: mut payload, facts } = entry;
        bytes::Buf::advance(&mut payload, facts.block_at as usize);
        let facts = EntryFacts { block_at: 0, ..facts };
        Self { position, first_offset, facts, payload, stored_ms, transaction, is_aborted: false, is_compacted: false }
    }
}
