//! Finds how far the records of a Kafka topic have expired.
//!
//! Kafka keeps a segment until its largest timestamp is older than the retention time. Nothing stores that timestamp, so
//! a ledger is read once it is old enough by the broker's clock. That works alike for recovered, replicated and old
//! ledgers, and costs a publish nothing.

use std::sync::Arc;

use bookkeeper_proto::EntryId;
use ledger::ErrorChain;
use managed_ledger::{Entry, LedgerLocations, Lost, Position};

use super::compacted::{self, CompactedLedger};
use super::compacting::{CancellationToken, CompactingError, IO_WINDOW_BYTES};
use super::pool::Turn;
use crate::cleaning::{ExpiryPlan, Unexpired};

/// The input of one check.
pub(crate) struct ExpiryJob {
    pub plan: ExpiryPlan,
    /// The compacted ledger, and the position up to which it stands for the log.
    pub compacted: Option<(Arc<CompactedLedger>, Position)>,
    pub locations: LedgerLocations,
    /// The records before this offset have been deleted on request, so their timestamps keep nothing.
    pub deleted_before: u64,
    /// A ledger beyond the size limit expires even if it cannot be read.
    pub passes_unread_excess: bool,
    /// The operator has given up the entries that are lost or corrupt, so they do not keep their ledger.
    pub skips_lost_entries: bool,
    pub max_batch_bytes: usize,
    pub cancellation: CancellationToken,
}

/// What a check has found.
pub(crate) struct ExpiryResult {
    /// The entries up to here have expired.
    pub through: Position,
    /// The offset after the last of them that was read, or 0.
    pub offset: u64,
    /// `None` if all that the plan covers has expired.
    pub unexpired: Option<Unexpired>,
    /// Some entries were lost or unreadable, or had just been trimmed.
    pub has_skipped: bool,
    /// Why the check has stopped early.
    pub error: Option<CompactingError>,
}

impl ExpiryJob {
    pub(super) async fn run(self, turn: &Turn) -> Result<ExpiryResult, CompactingError> {
        let _memory = turn.memory.acquire(1).await;
        let mut result =
            ExpiryResult { through: Position::EARLIEST, offset: 0, unexpired: None, has_skipped: false, error: None };
        self.check_compacted(&mut result, turn).await?;
        for &end in &self.plan.ledger_ends {
            if result.unexpired.is_none() && result.error.is_none() {
                result.error = self.check_ledger(end, &mut result, turn).await.err();
            }
        }
        Ok(result)
    }

    /// The entries of a compacted ledger expire one by one.
    async fn check_compacted(&self, result: &mut ExpiryResult, turn: &Turn) -> Result<(), CompactingError> {
        let Some((ledger, end)) = &self.compacted else { return Ok(()) };
        let (mut next, mut bytes) = (EntryId(0), 0);
        while next <= ledger.last_stored() {
            if self.cancellation.is_cancelled() {
                return Err(CompactingError::Cancelled);
            }
            let read = compacted::read(&turn.context.ledgers, ledger, next, ledger.last_stored(), IO_WINDOW_BYTES);
            for entry in turn.read(read).await?.map_err(CompactingError::Previous)? {
                if entry.position > *end {
                    return Ok(());
                }
                let id = pulsar_proto::MessageId::new(entry.position.ledger.0, entry.position.entry.0, 0);
                (next, bytes) = (next.next(), bytes + compaction::entry::encode(&id, &entry.data).len() as u64);
                let Some(indexes) = entry.indexes() else { continue };
                if entry.position > self.plan.certain_through && bytes > self.plan.excess_bytes {
                    let time_ms = self.time_of(&entry);
                    if time_ms >= self.plan.before_ms {
                        result.unexpired = Some(Unexpired { end: entry.position, time_ms, head_bytes: Some(bytes) });
                        return Ok(());
                    }
                }
                (result.through, result.offset) = (entry.position, indexes.end);
            }
        }
        Ok(())
    }

    async fn check_ledger(&self, end: Position, result: &mut ExpiryResult, turn: &Turn) -> Result<(), CompactingError> {
        let is_certain = end <= self.plan.certain_through;
        let (mut next, mut time_ms, mut offset) = (if is_certain { end.entry } else { EntryId(0) }, 0, result.offset);
        while next <= end.entry {
            if self.cancellation.is_cancelled() {
                return Err(CompactingError::Cancelled);
            }
            match turn.read(self.locations.read(&turn.context, end.ledger, next, end.entry, IO_WINDOW_BYTES)).await? {
                Ok(entries) => {
                    time_ms = entries.iter().map(|entry| self.time_of(entry)).fold(time_ms, u64::max);
                    offset = entries.last().and_then(Entry::indexes).map_or(offset, |indexes| indexes.end);
                    next = entries.last().map_or(next, |last| last.position.entry).next();
                }
                Err(error) if error.lost().is_none() && is_certain && self.passes_unread_excess => {
                    tracing::warn!(ledger = %end.ledger, error = %ErrorChain(&error), "cannot read a ledger; it expires because it is beyond the size limit");
                    result.has_skipped = true;
                    break;
                }
                Err(error) => {
                    let is_accepted = self.skips_lost_entries || error.is_given_up();
                    let may_pass = |lost: &Lost| *lost == Lost::Ledger || is_certain || is_accepted;
                    let lost = error.lost().filter(may_pass).ok_or(CompactingError::Read(error))?;
                    result.has_skipped = true;
                    next = if lost == Lost::Entry { next.next() } else { end.entry.next() };
                }
            }
        }
        if is_certain || time_ms < self.plan.before_ms {
            (result.through, result.offset) = (end, offset);
        } else {
            result.unexpired = Some(Unexpired { end, time_ms, head_bytes: None });
        }
        Ok(())
    }

    /// Returns the time from which an entry's age counts.
    fn time_of(&self, entry: &Entry) -> u64 {
        if entry.indexes().is_some_and(|indexes| indexes.end <= self.deleted_before) {
            return 0;
        }
        let largest = kafka_records::largest_timestamp(&entry.data, self.max_batch_bytes);
        largest.and_then(|ms| u64::try_from(ms).ok()).max(entry.stored_ms()).unwrap_or(0)
    }
}
