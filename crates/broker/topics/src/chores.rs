//! What a topic has done for it at the side, because it takes long: the shard runs it and brings back what came of it.
//!
//! [`compacting`] writes the ledger that compaction makes of a topic, [`compacted`] reads it. [`delayed`] serves delayed messages.

pub(crate) mod compacted;
pub(crate) mod compacting;
pub(crate) mod delayed;

use bookkeeper_proto::LedgerId;
use ledger::{LedgerError, Ledgers};
use managed_ledger::Position;

use self::compacted::{Compacted, CompactedError, Portion, ReadCompacted};
use self::compacting::{CompactingError, CompactionJob};
use self::delayed::{DelayChore, DelayDone};

pub(crate) enum Chore {
    Delays(Box<DelayChore>),
    /// Finds an id for a ledger, so that it can be written down before there is such a ledger.
    DrawId,
    /// Takes long, and a thread of its own.
    Compact(Box<CompactionJob>),
    Open {
        ledger: LedgerId,
        /// Of compaction's cursor.
        mark_delete: Position,
    },
    Read(ReadCompacted),
    Delete {
        ledger: LedgerId,
    },
}

/// What came of an [`Chore`].
pub(crate) enum ChoreDone {
    Delays(Box<DelayDone>),
    IdDrawn(Result<LedgerId, LedgerError>),
    Compacted(Result<(Compacted, u64), CompactingError>),
    Opened { ledger: LedgerId, result: Result<Compacted, CompactedError> },
    Read { reader: u64, from: Position, result: Result<Portion, CompactedError> },
    Deleted { ledger: LedgerId, result: Result<(), LedgerError> },
}

impl Chore {
    pub(crate) async fn run(self, ledgers: &Ledgers) -> ChoreDone {
        match self {
            Chore::Delays(chore) => ChoreDone::Delays(Box::new(chore.run(ledgers).await)),
            Chore::DrawId => ChoreDone::IdDrawn(ledgers.draw_id().await),
            Chore::Compact(job) => ChoreDone::Compacted(job.run(ledgers).await),
            Chore::Open { ledger, mark_delete } => {
                ChoreDone::Opened { ledger, result: compacted::open(ledgers, ledger, mark_delete).await }
            }
            Chore::Read(read) => {
                ChoreDone::Read { reader: read.reader, from: read.from, result: read.run(ledgers).await }
            }
            Chore::Delete { ledger } => ChoreDone::Deleted { ledger, result: ledgers.delete(ledger).await },
        }
    }
}
