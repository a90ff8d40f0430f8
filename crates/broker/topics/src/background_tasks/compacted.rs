//! Reads a compacted ledger. Its entries are in topic order, and each carries its position in the topic.

use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId, LedgerState};
use bytes::Bytes;
use compaction::entry::{self, EntryError};
use ledger::{LedgerError, Ledgers};
use managed_ledger::{Entry, Position};
use pulsar_proto::MessageId;

/// Maximum decompressed size of a batch whose messages compaction inspects.
pub(crate) const MAX_BATCH_BYTES: usize = 32 << 20;

/// A completely written compacted ledger.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CompactedLedger {
    pub ledger: LedgerId,
    /// The id of the last entry in the compacted ledger itself.
    pub last: EntryId,
    pub bytes: u64,
    /// The last topic position that the compaction covers.
    pub end: Position,
    /// The topic position and batch index (-1 if not batched) of the last message; `None` if the ledger is empty.
    pub last_message: Option<(Position, i32)>,
}

/// Why a compacted ledger cannot be opened or read.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CompactedError {
    #[error(transparent)]
    Ledger(#[from] LedgerError),
    #[error("entry {entry} of ledger {ledger} is not a valid entry of a compacted topic")]
    Entry { ledger: LedgerId, entry: EntryId, source: EntryError },
}

/// Opens a compacted ledger. `mark_delete` is the mark-delete position of the compaction cursor.
pub(crate) async fn open(
    ledgers: &Ledgers,
    ledger: LedgerId,
    mark_delete: Position,
) -> Result<CompactedLedger, CompactedError> {
    let handle = ledgers.open_read_only(ledger).await?;
    let last = handle.last_confirmed;
    let bytes = match handle.metadata.state {
        LedgerState::Closed { length, .. } => length,
        LedgerState::Open | LedgerState::InRecovery => 0,
    };
    let mut compacted = CompactedLedger { ledger, last, bytes, end: mark_delete, last_message: None };
    if let Some(entry) = read(ledgers, ledger, last, last, 0).await?.pop() {
        // The cursor moves only after the ledger is recorded, so after a crash it may be before the ledger's end.
        compacted.end = mark_delete.max(entry.position);
        compacted.last_message = Some((entry.position, compaction::last_message(&entry.data, MAX_BATCH_BYTES)));
    }
    Ok(compacted)
}

/// Reads entries `first..=last` and returns them with their topic positions. An empty range returns nothing.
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

/// A request to read the next compacted entries for a subscription.
#[derive(Debug)]
pub(crate) struct ReadCompacted {
    pub compacted: Arc<CompactedLedger>,
    /// The subscription's reader id in the managed ledger.
    pub reader: u64,
    /// The topic position to start at.
    pub from: Position,
    /// The id in the compacted ledger of the first entry at or after `from`, if known.
    pub at: Option<EntryId>,
    pub max_entries: usize,
    pub max_bytes: usize,
}

/// The result of one read from a compacted ledger.
#[derive(Debug)]
pub(crate) struct CompactedEntries {
    /// The id of the first of `entries` in the compacted ledger.
    pub first: EntryId,
    /// Empty at the end of the ledger.
    pub entries: Vec<Entry>,
}

impl ReadCompacted {
    pub(super) async fn run(self, ledgers: &Ledgers) -> Result<CompactedEntries, CompactedError> {
        let CompactedLedger { ledger, last, .. } = *self.compacted;
        let first = match self.at {
            Some(at) => at,
            None => self.find(ledgers).await?,
        };
        let until = last.min(EntryId(first.0.saturating_add(self.max_entries.max(1) as i64 - 1)));
        Ok(CompactedEntries { first, entries: read(ledgers, ledger, first, until, self.max_bytes).await? })
    }

    /// Finds the first entry at or after `from` by binary search.
    async fn find(&self, ledgers: &Ledgers) -> Result<EntryId, CompactedError> {
        let CompactedLedger { ledger, last, .. } = *self.compacted;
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
