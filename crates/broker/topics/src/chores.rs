//! Long-running work that a topic hands to its shard. The shard runs it in the background and passes the result back to
//! the topic.
//!
//! [`compacting`] writes a topic's compacted ledger and [`compacted`] reads it. [`delayed`] does the I/O for delayed
//! delivery.

pub(crate) mod compacted;
pub(crate) mod compacting;
pub(crate) mod delayed;

use bookkeeper_proto::LedgerId;
use ledger::{LedgerError, Ledgers};
use managed_ledger::Position;

use self::compacted::{Compacted, CompactedError, Portion, ReadCompacted};
use self::compacting::{CompactingError, CompactionJob};
use self::delayed::{DelayChore, DelayDone};

/// Work that a topic asks its shard to run in the background.
pub(crate) enum Chore {
    Delays(Box<DelayChore>),
    /// Allocates a ledger id, so that the id can be recorded before the ledger is created.
    DrawId,
    /// Compacts the topic. This is slow and runs on a thread of its own.
    Compact(Box<CompactionJob>),
    Open {
        ledger: LedgerId,
        /// The mark-delete position of the compaction cursor.
        mark_delete: Position,
    },
    Read(ReadCompacted),
    Delete {
        ledger: LedgerId,
    },
}

/// The result of a [`BackgroundTask`].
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
