//! Reading a compacted ledger. Its entries lie in the order of the topic's, and each says where it lay there.

use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId, LedgerState};
use bytes::Bytes;
use compaction::entry::{self, EntryError};
use ledger::{LedgerError, Ledgers};
use managed_ledger::{Entry, Position};
use pulsar_proto::MessageId;

/// Larger batches are not looked into once they are decompressed.
pub(crate) const MAX_BATCH_BYTES: usize = 32 << 20;

/// A compacted ledger that is whole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Compacted {
    pub ledger: LedgerId,
    /// Of its own entries.
    pub last: EntryId,
    pub bytes: u64,
    /// What lies behind this in the topic is not in here.
    pub end: Position,
    /// Where its last message lay in the topic, and in which place of a batch (-1: it was alone); `None`: it is empty.
    pub last_message: Option<(Position, i32)>,
}

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CompactedError {
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error("entry {entry} of ledger {ledger} is not one of a compacted topic")]
    Entry { ledger: LedgerId, entry: EntryId, source: EntryError },
}

/// `mark_delete`: of compaction's cursor.
pub(crate) async fn open(
    ledgers: &Ledgers,
    ledger: LedgerId,
    mark_delete: Position,
) -> Result<Compacted, CompactedError> {
    let handle = ledgers.open_read_only(ledger).await?;
    let last = handle.last_confirmed;
    let bytes = match handle.metadata.state {
        LedgerState::Closed { length, .. } => length,
        LedgerState::Open | LedgerState::InRecovery => 0,
    };
    let mut compacted = Compacted { ledger, last, bytes, end: mark_delete, last_message: None };
    if let Some(entry) = read(ledgers, ledger, last, last, 0).await?.pop() {
        // The cursor moves when the ledger is written down, so after a crash it may lie before the end.
        compacted.end = mark_delete.max(entry.position);
        compacted.last_message = Some((entry.position, compaction::last_message(&entry.data, MAX_BATCH_BYTES)));
    }
    Ok(compacted)
}

/// Entries of the topic, with their places there; none of an empty range.
pub(super) async fn read(
    ledgers: &Ledgers,
    ledger: LedgerId,
    first: EntryId,
    last: EntryId,
    max_bytes: usize,
) -> Result<Vec<Entry>, CompactedError> {
    if last < first.max(EntryId(0)) {
        return Ok(Vec::new());
    }
    let views = ledgers.read(ledger, first, last, max_bytes).await?;
    let decode = |(view, number): (bookkeeper_proto::EntryView, i64)| {
        let failed = |source| CompactedError::Entry { ledger, entry: EntryId(number), source };
        let (MessageId { ledger_id, entry_id, .. }, data): (_, Bytes) =
            entry::decode(view.payload()).map_err(failed)?;
        Ok(Entry::new(Position::new(ledger_id, entry_id), data))
    };
    views.into_iter().zip(first.0..).map(decode).collect()
}

/// The next entries for a consumer.
#[derive(Debug)]
pub(crate) struct ReadCompacted {
    pub compacted: Arc<Compacted>,
    /// The managed ledger's number for who reads.
    pub reader: u64,
    /// Of the topic.
    pub from: Position,
    /// The entry of the ledger that is the first at or behind `from`, if that is known.
    pub at: Option<EntryId>,
    pub max_entries: usize,
    pub max_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct Portion {
    /// In the ledger.
    pub first: EntryId,
    /// Empty at the end.
    pub entries: Vec<Entry>,
}

impl ReadCompacted {
    pub(super) async fn run(self, ledgers: &Ledgers) -> Result<Portion, CompactedError> {
        let Compacted { ledger, last, .. } = *self.compacted;
        let first = match self.at {
            Some(at) => at,
            None => self.find(ledgers).await?,
        };
        let until = last.min(EntryId(first.0.saturating_add(self.max_entries.max(1) as i64 - 1)));
        Ok(Portion { first, entries: read(ledgers, ledger, first, until, self.max_bytes).await? })
    }

    /// The first entry at or behind `from`.
    async fn find(&self, ledgers: &Ledgers) -> Result<EntryId, CompactedError> {
        let Compacted { ledger, last, .. } = *self.compacted;
        let (mut first, mut end) = (0, last.0 + 1);
        while first < end && self.from > Position::EARLIEST {
            let middle = first + (end - first) / 2;
            let entry = read(ledgers, ledger, EntryId(middle), EntryId(middle), 0).await?;
            if entry.first().is_some_and(|entry| entry.position < self.from) {
                first = middle + 1;
            } else {
                end = middle;
            }
        }
        Ok(EntryId(first))
    }
}
