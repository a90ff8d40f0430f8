//! The inputs of a managed ledger (commands and events), its outputs (effects), and its errors.
//!
//! A managed ledger is a state machine without I/O. Its *driver* is the task that owns it and performs its effects. A
//! `token` is the caller's identifier of a request, and is returned in the effect that answers it.

use std::sync::Arc;

use bookkeeper_proto::{AddDone, AddOp, BookieError, LedgerId, Remedy};
use bytes::Bytes;
use ledger::{BookieAccess, LedgerError};
use metadata::MetadataError;

use crate::entry::Entry;
use crate::find::Scanned;
use crate::offload::StorageError;
use crate::position::Position;
use crate::task::{Task, TaskResult};

/// The current time, as the driver read it at the start of its loop iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Now {
    /// Wall clock time in Unix milliseconds. It is used for stored timestamps, and may jump.
    pub unix_ms: u64,
    /// Milliseconds of a monotonic clock with an arbitrary origin. It is used to measure intervals.
    pub monotonic_ms: u64,
    /// The same monotonic clock in microseconds. It is used for statistics, not for decisions.
    pub monotonic_us: u64,
    /// By how much `unix_ms` may be ahead of the true time. It is zero while the time is agreed.
    pub doubt_ms: u64,
}

impl Now {
    /// The Unix time that has certainly come. Whatever expires or falls due goes by it.
    #[must_use]
    pub fn agreed_ms(self) -> u64 {
        self.unix_ms - self.doubt_ms
    }
}

/// An entry to append.
#[derive(Clone, Debug)]
pub struct NewEntry {
    /// The client's `0e01 crc metadata payload` block, verbatim.
    pub payload: Bytes,
    /// CRC32C over all of `payload`.
    pub payload_crc: u32,
    /// Number of messages in the entry, at least 1. The message index advances by this number.
    pub messages: u32,
    /// The caller's identifier of the add, returned in [`Effect::Added`] or [`Effect::AddFailed`].
    pub token: u64,
}

/// The completion of an effect that the state machine is waiting for.
#[derive(Debug)]
pub enum Event {
    /// A bookie responded to an [`Effect::Append`]. [`ManagedLedger::appended`](crate::ManagedLedger::appended) takes
    /// many responses at once.
    Appended(AddDone),
    /// The task of an [`Effect::Run`] has finished.
    Finished(TaskResult),
    /// Answers [`Effect::ConfirmTrim`] with its ledgers, or with none if the policies are not confirmed.
    TrimConfirmed(Vec<bookkeeper_proto::LedgerId>),
}

/// An action that the driver must perform. Effects must be performed in order.
#[derive(Debug)]
pub enum Effect {
    /// Send the add to the bookie, and feed the response back as [`Event::Appended`].
    Append {
        bookie: Arc<dyn BookieAccess>,
        op: AddOp,
    },
    /// Run the task in the background (`task.run(&context).await`), and feed the result back as [`Event::Finished`].
    /// Tasks of one managed ledger may run concurrently.
    Run(Task),
    /// The entry is durable and confirmed. Results are reported in the order of the adds.
    Added {
        token: u64,
        position: Position,
        /// Index of the entry's last message.
        index: u64,
    },
    /// The add failed, or its outcome is unknown. Results are reported in the order of the adds.
    AddFailed {
        token: u64,
        error: AddError,
    },
    /// The acknowledgement, reset or other change with this token is durable, or has failed for good.
    AckDone {
        token: u64,
        result: Result<(), CursorError>,
    },
    CursorCreated {
        token: u64,
        result: Result<CursorId, CursorError>,
    },
    CursorDeleted {
        token: u64,
        result: Result<(), CursorError>,
    },
    /// Answers a read that was [`Read::Pending`](crate::Read::Pending).
    EntriesRead {
        reader: u64,
        from: Position,
        result: Result<Vec<Entry>, ReadError>,
    },
    /// Answers [`ManagedLedger::find_published`](crate::ManagedLedger::find_published) with the last entry published
    /// before the given time, or `None` if there is none.
    Found {
        token: u64,
        result: Result<Option<Position>, ReadError>,
    },
    /// Answers [`ManagedLedger::scan`](crate::ManagedLedger::scan).
    Scanned {
        token: u64,
        result: Result<Scanned, ReadError>,
    },
    /// [`ManagedLedger::last_confirmed`](crate::ManagedLedger::last_confirmed) has advanced, so tailing readers can
    /// continue.
    NewEntries,
    /// A write or the creation of a ledger failed, and adds fail until [`Effect::WritesResumed`]. Disconnect the
    /// producers, so that they resend in order.
    WritesInterrupted {
        cause: WriteFailure,
    },
    WritesResumed,
    /// Retention does not keep these ledgers. Ask the source of the policies, and feed its answer back as
    /// [`Event::TrimConfirmed`]. Only a log whose [gate](crate::ManagedLedger::set_gate) needs answers asks.
    ConfirmTrim(Vec<bookkeeper_proto::LedgerId>),
    /// Another broker now owns this managed ledger, or its metadata is inconsistent. It accepts no more adds or
    /// acknowledgements, so drop it; closing it would not write anything.
    Fenced {
        reason: String,
    },
    /// Answers [`ManagedLedger::terminate`](crate::ManagedLedger::terminate) with the position of the final entry.
    Terminated {
        token: u64,
        result: Result<Position, CloseError>,
    },
    /// Answers [`ManagedLedger::close`](crate::ManagedLedger::close).
    Closed {
        token: u64,
        result: Result<(), CloseError>,
    },
}

/// The effects of one loop iteration, in order.
pub type Effects = Vec<Effect>;

/// Identifies a cursor within one open managed ledger. The id is not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CursorId(pub u64);

/// Why a managed ledger refuses adds for now.
#[derive(Clone, Debug, thiserror::Error)]
pub enum WriteFailure {
    /// An add has failed.
    #[error(transparent)]
    Add(BookieError),
    /// There is no open ledger, and none could be created.
    #[error(transparent)]
    NoLedger(Arc<LedgerError>),
}

/// Why an add was not confirmed. Only `OutcomeUnknown` means that the entry may be stored.
#[derive(Clone, Debug, thiserror::Error)]
pub enum AddError {
    /// The entry may or may not have been stored.
    #[error("outcome unknown: the ledger's write failed")]
    OutcomeUnknown(#[source] BookieError),
    /// The bookie rejected this entry or an earlier one. A later retry can succeed.
    #[error("nothing was written")]
    NotWritten(#[source] BookieError),
    /// The managed ledger is recovering from a failed write. Nothing was written, and a later retry can succeed.
    #[error("nothing was written: a write before it failed, and writing has not resumed")]
    Recovering(#[source] WriteFailure),
    /// Another broker owns the managed ledger. Entries that were already sent to a bookie fail with
    /// [`AddError::OutcomeUnknown`] instead.
    #[error("the managed ledger has another owner: {reason}")]
    Fenced { reason: String },
    #[error("the managed ledger is terminated")]
    Terminated,
    #[error("the managed ledger is closed")]
    Closed,
}

impl AddError {
    /// Returns the error for the pending entries of a failed ledger, given the error that the first of them met.
    pub(crate) fn of(cause: BookieError) -> AddError {
        match cause.remedy() {
            // The entry may have been written, or another client's recovery may find it.
            Remedy::OutcomeUnknown => AddError::OutcomeUnknown(cause),
            _ if matches!(cause, BookieError::Fenced { .. }) => AddError::OutcomeUnknown(cause),
            Remedy::RetryHere | Remedy::RetryElsewhere | Remedy::GiveUp => AddError::NotWritten(cause),
        }
    }
}

/// Why an operation on a cursor, or a change of the managed ledger's metadata, failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CursorError {
    #[error("there is already a cursor `{name}`")]
    Exists { name: String },
    #[error("no such cursor")]
    NotFound,
    #[error("the managed ledger has another owner: {reason}")]
    Fenced { reason: String },
    #[error("the managed ledger is closed")]
    Closed,
    /// The acknowledged entry does not exist yet.
    #[error("cannot acknowledge {position}: it is beyond the last confirmed entry")]
    BeyondEnd { position: Position },
    #[error("the properties are too large for one node of the metadata store: use fewer or shorter ones")]
    PropertiesTooLarge,
    /// The change may have been stored.
    #[error("cannot store cursor `{name}`")]
    Metadata {
        name: String,
        #[source]
        source: MetadataError,
    },
}

/// Why entries could not be read. [`ReadError::lost`] says whether a retry is pointless.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ReadError {
    #[error("cannot read ledger {ledger}")]
    Ledger {
        ledger: LedgerId,
        #[source]
        source: LedgerError,
    },
    /// The bookie responded without any entry.
    #[error("ledger {ledger} returned no data for a confirmed entry")]
    Nothing { ledger: LedgerId },
    /// This never counts as a loss: a missing or damaged object may be due to a wrong setting, or can be restored.
    #[error("cannot read ledger {ledger} from tiered storage")]
    Offloaded {
        ledger: LedgerId,
        #[source]
        source: StorageError,
    },
}

/// The extent of permanent data loss that a read error indicates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lost {
    /// The first entry of the read is lost.
    Entry,
    /// The whole ledger is lost.
    Ledger,
}

impl ReadError {
    /// Whether an operator has accepted this loss, so that readers skip it without `autoSkipNonRecoverableData`.
    #[must_use]
    pub fn is_given_up(&self) -> bool {
        let is_given_up = |error: &LedgerError| matches!(error, LedgerError::GivenUp { .. });
        matches!(self, ReadError::Ledger { source, .. } if is_given_up(source))
    }

    /// Whether the first entry of the read [is damaged](LedgerError::is_corruption) on all replicas that have it.
    #[must_use]
    pub fn is_corruption(&self) -> bool {
        matches!(self, ReadError::Ledger { source, .. } if source.is_corruption())
    }

    /// Returns what is permanently lost, or `None` if a later read may succeed.
    #[must_use]
    pub fn lost(&self) -> Option<Lost> {
        match self {
            ReadError::Ledger { source, .. } => lost(source),
            ReadError::Nothing { .. } | ReadError::Offloaded { .. } => None,
        }
    }
}

/// Returns what is permanently lost according to a ledger error.
pub(crate) fn lost(error: &LedgerError) -> Option<Lost> {
    match error {
        LedgerError::NotFound { .. } => Some(Lost::Ledger),
        // Even if one bookie lacks the whole ledger, other bookies may have the next entry.
        error if error.is_loss() || error.proves_absence() => Some(Lost::Entry),
        _ => None,
    }
}

/// Why closing or terminating a managed ledger failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CloseError {
    #[error("the managed ledger has another owner: {reason}")]
    Fenced { reason: String },
    #[error("cannot close the managed ledger: {reason}; its next owner recovers it")]
    Unclean { reason: String },
    /// The managed ledger is closed or closing. The request must be repeated after it has been opened again.
    #[error("the managed ledger is closed")]
    Closed,
}
