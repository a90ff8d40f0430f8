//! Checks the replica that one bookie has of a ledger, and repairs it from the others.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::wire::ReadPurpose::Replication;
use bookkeeper_proto::{
    AddOp, AddSink, BookieError, BookieId, EnsembleSlotId, EntryBuf, EntryId, LedgerId, LedgerMetadata, LedgerState,
};
use tokio::sync::mpsc;

use super::reading::within;
use super::{Layout, Ledgers};
use crate::LedgerError;
use crate::open_ledger::CompletionSink;

const READ_BYTES: usize = 1 << 20;

/// A remote bookie that takes longer to tell its end counts as slow, and is not asked for a while.
const END_TIMEOUT: Duration = Duration::from_secs(5);

/// What a check does about an entry that a bookie should have and cannot return.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnDamage {
    Report,
    /// Writes the entry to the bookie again, byte for byte as another one has it.
    Repair,
}

/// The result of [`Ledgers::check_replica`].
#[derive(Debug, Default)]
pub struct ReplicaCheck {
    /// The entries that were written again. They are durable, and were read back.
    pub repaired: u64,
    /// The entries that are still corrupt or missing.
    pub damaged: u64,
    /// The first of those, with the error of its read or of its repair.
    pub first_damaged: Option<(EntryId, LedgerError)>,
}

impl Ledgers {
    /// Reads from `bookie` those of `entries` that the metadata assigns to it. The ledger's writer is not disturbed.
    ///
    /// # Errors
    /// The metadata cannot be read, or the bookie does not answer.
    pub async fn check_replica(
        &self,
        ledger: LedgerId,
        bookie: &BookieId,
        entries: Range<EntryId>,
        on_damage: OnDamage,
    ) -> Result<ReplicaCheck, LedgerError> {
        let metadata = self.metadata_of(ledger).await?.metadata;
        let layout = self.cache_layout(ledger, &metadata)?;
        let (end, is_open) = match metadata.state {
            LedgerState::Closed { last_entry, .. } => (entries.end.min(last_entry.next()), false),
            LedgerState::Open | LedgerState::InRecovery => (entries.end, true),
        };
        let (mut check, mut next) = (ReplicaCheck::default(), entries.start);
        while next < end {
            let (entry, (segment, last)) = (next, layout.run_from(next, end.previous()));
            next = entry.next();
            if layout.is_given_up(entry)
                || layout.quorums.write_set(entry).all(|position| segment.bookies[position] != *bookie)
            {
                continue;
            }
            let repaired = match self.read_from(ledger, bookie, &layout, (entry, last), READ_BYTES, Replication).await {
                Ok(read) => {
                    next = EntryId(entry.0 + read.len() as i64);
                    continue;
                }
                // Beyond the ack quorum, the add may still be on its way.
                Err(error) if is_open && error.proves_absence() => continue,
                Err(error) if !is_damage(&error) => return Err(error),
                Err(error) if on_damage == OnDamage::Report => Err(error),
                Err(_) => self.write_again(ledger, bookie, &layout, entry).await,
            };
            match repaired {
                Ok(()) => check.repaired += 1,
                Err(error) => {
                    check.damaged += 1;
                    check.first_damaged.get_or_insert((entry, error));
                }
            }
        }
        Ok(check)
    }

    /// Returns the bookies that hold entries beyond the end of a closed ledger, each with its LAC. Only the entries up to
    /// that LAC are known to have been confirmed. Bookies that do not answer are left out.
    pub async fn replicas_beyond_end(&self, ledger: LedgerId, metadata: &LedgerMetadata) -> Vec<(BookieId, EntryId)> {
        let mut found = Vec::new();
        let LedgerState::Closed { last_entry, .. } = metadata.state else { return found };
        let bookies = BTreeSet::from_iter(metadata.segments.iter().flat_map(|segment| &segment.bookies));
        for id in bookies {
            let Some(bookie) = self.bookies.reach(id).await.filter(|_| self.bookies.is_healthy(id)) else { continue };
            let asking = async {
                let (lac, next) = (bookie.read_lac(ledger).await.ok()?, last_entry.next());
                (lac > last_entry || bookie.read(ledger, next, next, READ_BYTES).await.is_ok()).then_some(lac)
            };
            match within(bookie.is_remote().then_some(END_TIMEOUT), asking).await {
                Some(lac) => found.extend(lac.map(|lac| (id.clone(), lac))),
                None => self.bookies.note_slow(id),
            }
        }
        found
    }

    async fn write_again(
        &self,
        ledger: LedgerId,
        bookie: &BookieId,
        layout: &Layout,
        entry: EntryId,
    ) -> Result<(), LedgerError> {
        let good = self.read(ledger, entry, entry, READ_BYTES).await?;
        let bytes = EntryBuf::verbatim(good[0].bytes().clone()).expect("a parsed entry has a header");
        let add = AddOp { ledger, entry, key: self.key(), recovery: true, bytes, owner: 0, slot: EnsembleSlotId(0) };
        let (sender, mut completions) = mpsc::unbounded_channel();
        let access = self.access_to(ledger, bookie).await?;
        access.add(add, &(Arc::new(CompletionSink(sender)) as Arc<dyn AddSink>));
        let added = completions.recv().await.map_or(Err(BookieError::Gone { ledger }), |done| done.result);
        added.map_err(|source| LedgerError::Bookie { doing: "repair", ledger, bookie: bookie.clone(), source })?;
        self.read_from(ledger, bookie, layout, (entry, entry), READ_BYTES, Replication).await.map(drop)
    }
}

/// On the wire, a corrupt entry is an I/O error.
fn is_damage(error: &LedgerError) -> bool {
    let is_io_error = matches!(error, LedgerError::Bookie { source: BookieError::ReadFailed { .. }, .. });
    is_io_error || error.is_loss() || error.proves_absence()
}
