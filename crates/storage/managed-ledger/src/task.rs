//! The slow operations of a managed ledger, represented as data. A managed ledger does no I/O itself: it returns a
//! [`Task`], and its driver (the code that owns it) runs the task in the background and passes the [`TaskResult`] back.

use std::sync::Arc;

use bookkeeper_proto::{DigestType, EntryId, EntryView, LedgerId, LedgerState};
use bytes::Bytes;
use ledger::{
    AbandonOnDrop, END_UNKNOWN, EnsembleChangeOutcome, FailedSlots, LacBroadcast, LedgerError, Ledgers, Quorums,
};
use metadata::{Expected, MetadataError, MetadataStore, Revision, Stat};

use crate::appender::Appender;
use crate::cache::CacheBudget;
use crate::config::ManagedLedgerConfig;
use crate::effect::{CursorId, ReadError};
use crate::entry::Entry;
use crate::find::{self, Scanned, Span};
use crate::managed_ledger::shadow::SourceLedgers;
use crate::managed_ledger::{InfoWork, OpenError};
use crate::next_index::LedgerTail;
use crate::offload::TieredStorage;
use crate::offload::work::{OffloadOutcome, OffloadWork};
use crate::position::Position;
use crate::remainder::{Copied, CopyError, CopyWork, Remainders};
use crate::source::LedgerLocations;
use crate::stored_list::writing::Written;

/// The services and settings needed to run tasks and to open managed ledgers. Cheap to clone.
#[derive(Clone)]
pub struct Context {
    pub metadata: Arc<dyn MetadataStore>,
    pub ledgers: Arc<Ledgers>,
    /// Digest type of the ledgers that [`Context::ledgers`] creates.
    pub digest: DigestType,
    /// Settings for managed ledgers that are opened without their own.
    pub config: Arc<ManagedLedgerConfig>,
    pub cache: Arc<CacheBudget>,
    /// Without it, a managed ledger that has offloaded ledgers cannot be opened.
    pub tiered: Option<Arc<dyn TieredStorage>>,
}

/// A background task of one managed ledger. If it is dropped before it finishes, the managed ledger waits forever, so
/// either run it to completion or drop the managed ledger too.
#[derive(Debug)]
pub struct Task {
    pub(crate) purpose: Purpose,
    pub(crate) work: Work,
}

/// The result of a task. It is opaque, and must be passed to the managed ledger that requested the task.
#[derive(Debug)]
pub struct TaskResult {
    pub(crate) purpose: Purpose,
    pub(crate) outcome: Outcome,
}

/// Identifies what a task was started for. It is returned with the result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Creates the next data ledger.
    NextLedger,
    /// Changes the ensemble of this data ledger or cursor ledger after bookies failed.
    Ensemble(LedgerId),
    /// Finds the last entry of the ledger whose write failed.
    Recover,
    /// Checks whether bookies accept entries, so that adds can resume.
    Resume,
    /// Writes the `ManagedLedgerInfo`.
    Info,
    Read {
        first: Position,
    },
    Search {
        token: u64,
    },
    /// Finds out whether this ledger has the marker of a transaction.
    Markers(LedgerId),
    /// Creates the next ledger of a cursor.
    CursorLedger(CursorId),
    /// Writes a cursor's metadata node.
    CursorInfo(CursorId),
    CreateCursor(CursorId),
    DeleteCursor(CursorId),
    /// Deletes a ledger that a cursor no longer needs.
    DeleteCursorLedger(LedgerId),
    /// A step of the offloader.
    Offload,
    /// Writes a remainder.
    Carry,
    /// Reads the node of a shadow topic's source.
    Source,
    /// Nothing waits for the result.
    Cleanup,
}

/// The operation that a task performs, with its parameters.
#[derive(Debug)]
pub(crate) enum Work {
    CreateLedger {
        /// See [`create_ledger`].
        previous: Option<LedgerId>,
        /// See [`ManagedLedgerConfig::quorums`].
        quorums: Option<Quorums>,
        /// The custom metadata of the new ledger.
        custom: Vec<(String, Bytes)>,
        /// Fail instead of creating a ledger on bookies that reject entries.
        only_if_writable: bool,
    },
    ReplaceBookies(FailedSlots),
    SendExplicitLac(LacBroadcast),
    /// Checks whether enough bookies accept entries for a new ledger.
    CheckWritable {
        quorums: Option<Quorums>,
    },
    /// Closes a ledger at its writer's last confirmed entry or, if another client fenced it, at the entry that recovery
    /// finds.
    Recover {
        ledger: LedgerId,
        /// The writer's last confirmed entry and the ledger's length, or `None` if the ledger was fenced.
        confirmed: Option<(EntryId, u64)>,
    },
    PutInfo(Arc<InfoWork>),
    /// Writes a cursor's node by compare-and-set.
    Put {
        path: String,
        value: Bytes,
        expected: Expected,
    },
    /// Creates a cursor's node below `parent`, the node of its managed ledger.
    CreateCursorNode {
        parent: String,
        path: String,
        value: Bytes,
    },
    DeleteNode {
        path: String,
        expected: Expected,
    },
    DeleteLedger {
        ledger: LedgerId,
    },
    ListLedgers {
        managed_ledger: Arc<str>,
        /// The remainders whose headers need not be read again.
        known: Remainders,
    },
    Carry(Box<CopyWork>),
    Offload(Box<OffloadWork>),
    Read {
        locations: LedgerLocations,
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    },
    /// Finds the last entry of the span that was published before `time_ms`.
    Find {
        locations: LedgerLocations,
        span: Span,
        time_ms: u64,
    },
    /// Finds the last entry of the span that was stored before `time_ms`.
    FindExpired {
        locations: LedgerLocations,
        span: Span,
        time_ms: u64,
        /// The last ledger that was closed before that time.
        last_closed: Option<LedgerId>,
    },
    /// Finds the first marker of a transaction in the ledger that ends with `last`.
    FindMarker {
        locations: LedgerLocations,
        last: Position,
    },
    /// Counts the messages in the first `max_entries` entries of the span.
    Scan {
        locations: LedgerLocations,
        span: Span,
        max_entries: u64,
        read_bytes: usize,
    },
}

/// The result of a [`Work`].
#[derive(Debug)]
pub(crate) enum Outcome {
    Created(Result<Box<Appender>, LedgerError>),
    EnsembleChanged(EnsembleChangeOutcome),
    Writable(Result<(), LedgerError>),
    Recovered(Result<Recovered, LedgerError>),
    InfoPut(Result<Written, PutError>),
    Put(Result<Stat, PutError>),
    /// The new node of a cursor, and the version that the managed ledger's node had afterwards.
    CursorNodeCreated(Result<(Stat, Option<Revision>), MetadataError>),
    Deleted(Result<(), MetadataError>),
    Listed(Box<Result<SourceLedgers, OpenError>>),
    Copied(Result<Box<Copied>, CopyError>),
    Offload(OffloadOutcome),
    Read(Result<Vec<Entry>, ReadError>),
    Found(Result<Option<Position>, ReadError>),
    Scanned(Result<Scanned, ReadError>),
    CleanedUp,
}

/// Which step of a write to a node failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PutError {
    #[error("cannot close the previous ledger")]
    Close(#[source] LedgerError),
    #[error("cannot write to the metadata store")]
    Put(#[source] MetadataError),
}

/// What recovery found in a ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Recovered {
    pub last: EntryId,
    pub length: u64,
    /// Empty if the ledger is, or if its writer closed it.
    pub tail: LedgerTail,
    /// See [`END_UNKNOWN`].
    pub is_end_unknown: bool,
    /// Whether recovery has found a ledger whose entries may have been confirmed from memory.
    pub had_write_cache: bool,
}

impl Task {
    /// Returns whether the task reads entries for the readers of the log.
    pub fn is_read(&self) -> bool {
        matches!(self.purpose, Purpose::Read { .. })
    }

    /// Runs the task. Errors are part of the result, for the managed ledger to handle. The future needs no particular
    /// runtime.
    pub async fn run(self, context: &Context) -> TaskResult {
        let outcome = match self.work {
            Work::CreateLedger { previous, quorums, custom, only_if_writable } => {
                let refused = if only_if_writable { check_writable(context, quorums).err() } else { None };
                Outcome::Created(match refused {
                    None => create_ledger(context, previous, quorums, custom).await,
                    Some(error) => Err(error),
                })
            }
            Work::ReplaceBookies(failed_slots) => {
                Outcome::EnsembleChanged(context.ledgers.replace_bookies(&failed_slots).await)
            }
            Work::SendExplicitLac(broadcast) => {
                broadcast.send().await;
                Outcome::CleanedUp
            }
            Work::CheckWritable { quorums } => Outcome::Writable(check_writable(context, quorums)),
            Work::Recover { ledger, confirmed } => {
                if confirmed.is_none() {
                    context.ledgers.note_fenced_writer(ledger);
                }
                Outcome::Recovered(recover(context, ledger, confirmed).await)
            }
            Work::PutInfo(work) => Outcome::InfoPut(Box::pin(work.run(context)).await),
            Work::Put { path, value, expected } => {
                Outcome::Put(put(&*context.metadata, &path, value, expected).await.map_err(PutError::Put))
            }
            Work::CreateCursorNode { parent, path, value } => {
                Outcome::CursorNodeCreated(create_cursor_node(&*context.metadata, &parent, &path, value).await)
            }
            Work::DeleteNode { path, expected } => Outcome::Deleted(delete_node(context, &path, expected).await),
            Work::DeleteLedger { ledger } => {
                remove(context, ledger).await;
                Outcome::CleanedUp
            }
            Work::ListLedgers { managed_ledger, known } => {
                Outcome::Listed(Box::new(Box::pin(SourceLedgers::read(context, &managed_ledger, &known)).await))
            }
            // These futures are boxed, so that they do not enlarge every task.
            Work::Carry(work) => Outcome::Copied(Box::pin(work.run(context)).await.map(Box::new)),
            Work::Offload(work) => Box::pin(work.run(context)).await,
            Work::Read { locations, ledger, first, last, max_bytes } => {
                Outcome::Read(locations.read(context, ledger, first, last, max_bytes).await)
            }
            Work::Find { locations, span, time_ms } => {
                Outcome::Found(find::last_published_before(context, &locations, &span, time_ms).await)
            }
            Work::FindExpired { locations, span, time_ms, last_closed } => {
                Outcome::Found(Box::pin(find::last_expired(context, &locations, &span, time_ms, last_closed)).await)
            }
            Work::FindMarker { locations, last } => Outcome::Found(find::first_marker(context, &locations, last).await),
            Work::Scan { locations, span, max_entries, read_bytes } => {
                Outcome::Scanned(find::scan(context, &locations, &span, max_entries, read_bytes).await)
            }
        };
        TaskResult { purpose: self.purpose, outcome }
    }
}

fn check_writable(context: &Context, quorums: Option<Quorums>) -> Result<(), LedgerError> {
    context.ledgers.check_writable(quorums.unwrap_or(context.ledgers.quorums()))
}

/// Creates a ledger whose id is greater than `previous`, or without that, greater than all earlier ones.
pub(crate) async fn create_ledger(
    context: &Context,
    previous: Option<LedgerId>,
    quorums: Option<Quorums>,
    custom: Vec<(String, Bytes)>,
) -> Result<Box<Appender>, LedgerError> {
    let quorums = quorums.unwrap_or(context.ledgers.quorums());
    let wanted_write_cache = custom.iter().any(|(key, _)| key == ledger::write_cache::KEY);
    let mut appender = Appender::new(context.ledgers.create_after(previous, quorums, custom).await?, context.digest);
    appender.wanted_write_cache = wanted_write_cache;
    appender.may_overlap = context.ledgers.may_overlap();
    appender.cleanup = AbandonOnDrop::new(&context.ledgers, appender.ledger());
    Ok(Box::new(appender))
}

/// Deletes a ledger that no node names, now or later.
#[expect(
    clippy::disallowed_methods,
    reason = "a compare-and-set has removed the ledger from its node, or has failed to add it"
)]
pub(crate) async fn remove(context: &Context, ledger: LedgerId) {
    if let Err(error) = context.ledgers.delete(ledger).await {
        tracing::warn!(%ledger, %error, "cannot delete ledger; trying again later");
        context.ledgers.abandon(ledger, None);
    }
}

/// Closes a ledger and determines its last entry and the next message index.
///
/// If `confirmed` is given (this process is the writer, and a write failed), the ledger is closed at that entry.
/// Unconfirmed entries are then certainly not in it, so producers can resend them without duplicates. Otherwise, or if
/// another client closed it first, ledger recovery finds the last entry.
pub(crate) async fn recover(
    context: &Context,
    ledger: LedgerId,
    confirmed: Option<(EntryId, u64)>,
) -> Result<Recovered, LedgerError> {
    if let Some((last, length)) = confirmed {
        match context.ledgers.close(ledger, last, length).await {
            Ok(()) => {
                let tail = LedgerTail::default();
                return Ok(Recovered { last, length, tail, is_end_unknown: false, had_write_cache: false });
            }
            Err(LedgerError::ClosedElsewhere { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let closed = context.ledgers.open_recover(ledger).await?;
    let LedgerState::Closed { last_entry: last, length } = closed.metadata.state else {
        unreachable!("recovery returns a closed ledger");
    };
    let tail = if last.is_none() { LedgerTail::default() } else { LedgerTail::read(context, ledger, last).await? };
    let is_end_unknown = closed.metadata.custom_text(END_UNKNOWN).is_some();
    Ok(Recovered {
        last,
        length,
        tail,
        is_end_unknown,
        had_write_cache: ledger::write_cache::is_used(&closed.metadata),
    })
}

pub(crate) async fn read(
    context: &Context,
    ledger: LedgerId,
    first: EntryId,
    last: EntryId,
    max_bytes: usize,
) -> Result<Vec<Entry>, LedgerError> {
    let entries = context.ledgers.read(ledger, first, last, max_bytes).await?;
    let entry = |view: EntryView| Entry::new(Position { ledger, entry: view.header.entry }, view.payload());
    Ok(entries.into_iter().map(entry).collect())
}

/// Writes a node by compare-and-set, and may be repeated after an unknown outcome. If the node already holds `value`,
/// the write counts as successful, because every value names a ledger, a version or a token that no other writer uses.
///
/// The node must also have the version that this write gives it. A new owner rewrites a cursor's node with the same
/// value, and the previous owner would escape that fence by adopting the new version.
pub(crate) async fn put(
    store: &dyn MetadataStore,
    path: &str,
    value: Bytes,
    expected: Expected,
) -> Result<Stat, MetadataError> {
    match store.put(path, value.clone(), expected).await {
        Err(error) if error.is_bad_version() || error.is_outcome_unknown() => match store.get(path).await? {
            Some(node) if node.value == value && expected.is_followed_by(node.stat.revision()) => Ok(node.stat),
            _ => Err(error),
        },
        settled => settled,
    }
}

/// Creates the node of a cursor, and then reads the revision of its managed ledger's node at `parent`.
async fn create_cursor_node(
    store: &dyn MetadataStore,
    parent: &str,
    path: &str,
    value: Bytes,
) -> Result<(Stat, Option<Revision>), MetadataError> {
    let stat = put(store, path, value, Expected::Absent).await?;
    Ok((stat, store.get(parent).await?.map(|node| node.stat.revision())))
}

async fn delete_node(context: &Context, path: &str, expected: Expected) -> Result<(), MetadataError> {
    match context.metadata.delete(path, expected).await {
        Err(error) if error.is_not_found() => Ok(()),
        settled => settled,
    }
}
