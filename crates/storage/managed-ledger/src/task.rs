//! Slow work as data: what the shell runs at the side, and what it brings back.

use std::sync::Arc;

use bookkeeper_proto::{DigestType, EntryId, EntryView, LedgerId, LedgerState};
use bytes::Bytes;
use ledger::{LacNews, LedgerError, Ledgers, Quorums, Succession, Vacancies};
use metadata::{Expected, MetadataError, MetadataStore, Stat};

use crate::appender::Appender;
use crate::cache::CacheBudget;
use crate::config::ManagedLedgerConfig;
use crate::effect::{self, CursorId};
use crate::entry::Entry;
use crate::find::{self, Scanned, Span};
use crate::position::Position;

/// What tasks and openings need of the world. Cheap to clone.
#[derive(Clone)]
pub struct Context {
    pub metadata: Arc<dyn MetadataStore>,
    pub ledgers: Arc<Ledgers>,
    /// Of the ledgers that [`Context::ledgers`] creates.
    pub digest: DigestType,
    /// For managed ledgers opened without settings of their own.
    pub config: Arc<ManagedLedgerConfig>,
    pub cache: Arc<CacheBudget>,
}

/// Work of one managed ledger. A task that is dropped before it ends leaves the managed ledger waiting for ever: run it
/// to its end, or drop the managed ledger, too.
#[derive(Debug)]
pub struct Task {
    pub(crate) purpose: Purpose,
    pub(crate) work: Work,
}

/// The end of a task; only the managed ledger that asked for it understands it.
#[derive(Debug)]
pub struct TaskResult {
    pub(crate) purpose: Purpose,
    pub(crate) outcome: Outcome,
}

/// Whom a task serves; comes back with its result.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The next data ledger.
    NextLedger,
    /// Bookies of this ledger failed: one that takes adds, or a cursor's.
    Ensemble(LedgerId),
    /// Find the end of the ledger whose write failed.
    Recover,
    /// Adds may go on when bookies take entries.
    Resume,
    /// The `ManagedLedgerInfo` in `info_put`.
    Info,
    CloseLedger,
    Read {
        first: Position,
    },
    Search {
        token: u64,
    },
    CursorLedger(CursorId),
    CursorInfo(CursorId),
    CreateCursor(CursorId),
    DeleteCursor(CursorId),
    /// Nobody waits for it.
    Cleanup,
}

#[derive(Debug)]
pub(crate) enum Work {
    CreateLedger {
        /// See [`ManagedLedgerConfig::quorums`].
        quorums: Option<Quorums>,
        custom: Vec<(String, Bytes)>,
        /// On bookies that refuse entries it would be made in vain.
        only_if_writable: bool,
    },
    ReplaceBookies(Vacancies),
    TellLac(LacNews),
    /// Asks whether a ledger could take entries now.
    CheckWritable {
        quorums: Option<Quorums>,
    },
    /// Ends a ledger: at what its writer confirmed, or, if somebody else fenced it, where recovery finds the end.
    Recover {
        ledger: LedgerId,
        confirmed: Option<(EntryId, u64)>,
    },
    /// Closes a ledger of which we are the writer.
    Close {
        ledger: LedgerId,
        last: EntryId,
        length: u64,
    },
    /// Closes (if asked for), then compares and sets a node.
    Put {
        close: Option<(LedgerId, EntryId, u64)>,
        path: String,
        value: Bytes,
        expected: Expected,
    },
    DeleteNode {
        path: String,
    },
    DeleteLedger {
        ledger: LedgerId,
    },
    Read {
        ledger: LedgerId,
        first: EntryId,
        last: EntryId,
        max_bytes: usize,
    },
    /// Finds the last entry of the span published before then.
    Find {
        span: Span,
        time_ms: u64,
    },
    /// Counts what the span's first entries hold.
    Scan {
        span: Span,
        max_entries: u64,
        read_bytes: usize,
    },
}

#[derive(Debug)]
pub(crate) enum Outcome {
    Created(Result<Box<Appender>, LedgerError>),
    Succession(Succession),
    Writable(Result<(), LedgerError>),
    Recovered(Result<Recovered, LedgerError>),
    Closed(Result<(), LedgerError>),
    Put(Result<Stat, PutError>),
    Deleted(Result<(), MetadataError>),
    Read(Result<Vec<Entry>, LedgerError>),
    Found(Result<Option<Position>, (Position, LedgerError)>),
    Scanned(Result<Scanned, (Position, LedgerError)>),
    CleanedUp,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum PutError {
    #[error("the ledger before cannot be closed")]
    Close(#[source] LedgerError),
    #[error("the metadata store did not take it")]
    Put(#[source] MetadataError),
}

/// What recovery found in a ledger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Recovered {
    pub last: EntryId,
    pub length: u64,
    /// The index after the last entry's; `None`: the ledger is empty or its entries carry no index.
    pub next_index: Option<u64>,
}

impl Task {
    /// Does the work; never fails, its errors are for the managed ledger. A plain future: no runtime is needed.
    pub async fn run(self, context: &Context) -> TaskResult {
        let outcome = match self.work {
            Work::CreateLedger { quorums, custom, only_if_writable } => {
                let refused = if only_if_writable { check_writable(context, quorums).err() } else { None };
                Outcome::Created(match refused {
                    None => create_ledger(context, quorums, custom).await,
                    Some(error) => Err(error),
                })
            }
            Work::ReplaceBookies(vacancies) => Outcome::Succession(context.ledgers.replace_bookies(&vacancies).await),
            Work::TellLac(news) => {
                news.tell().await;
                Outcome::CleanedUp
            }
            Work::CheckWritable { quorums } => Outcome::Writable(check_writable(context, quorums)),
            Work::Recover { ledger, confirmed } => Outcome::Recovered(recover(context, ledger, confirmed).await),
            Work::Close { ledger, last, length } => Outcome::Closed(context.ledgers.close(ledger, last, length).await),
            Work::Put { close, path, value, expected } => {
                Outcome::Put(close_and_put(context, close, &path, value, expected).await)
            }
            Work::DeleteNode { path } => Outcome::Deleted(delete_node(context, &path).await),
            Work::DeleteLedger { ledger } => {
                if let Err(error) = context.ledgers.delete(ledger).await {
                    tracing::warn!(%ledger, %error, "cannot delete ledger; it stays as garbage");
                }
                Outcome::CleanedUp
            }
            Work::Read { ledger, first, last, max_bytes } => {
                Outcome::Read(read(context, ledger, first, last, max_bytes).await)
            }
            Work::Find { span, time_ms } => Outcome::Found(find::last_published_before(context, &span, time_ms).await),
            Work::Scan { span, max_entries, read_bytes } => {
                Outcome::Scanned(find::scan(context, &span, max_entries, read_bytes).await)
            }
        };
        TaskResult { purpose: self.purpose, outcome }
    }
}

fn check_writable(context: &Context, quorums: Option<Quorums>) -> Result<(), LedgerError> {
    context.ledgers.check_writable(quorums.unwrap_or(context.ledgers.quorums()))
}

pub(crate) async fn create_ledger(
    context: &Context,
    quorums: Option<Quorums>,
    custom: Vec<(String, Bytes)>,
) -> Result<Box<Appender>, LedgerError> {
    let quorums = quorums.unwrap_or(context.ledgers.quorums());
    Ok(Box::new(Appender::new(context.ledgers.create_on(quorums, custom).await?, context.digest)))
}

/// Ends a ledger, and reads the index off its last entry.
///
/// With `confirmed` (we are its writer, and a write failed) it ends there: what was not confirmed is then certainly not in
/// it, so that producers can send it again without duplicates. Else, and if somebody was faster, recovery finds the end.
pub(crate) async fn recover(
    context: &Context,
    ledger: LedgerId,
    confirmed: Option<(EntryId, u64)>,
) -> Result<Recovered, LedgerError> {
    if let Some((last, length)) = confirmed {
        match context.ledgers.close(ledger, last, length).await {
            Ok(()) => return Ok(Recovered { last, length, next_index: None }),
            Err(LedgerError::ClosedElsewhere { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let closed = context.ledgers.open_recover(ledger).await?;
    let LedgerState::Closed { last_entry: last, length } = closed.metadata.state else {
        unreachable!("recovery returns a closed ledger");
    };
    let next_index = if last.is_none() { None } else { next_index_at(context, ledger, last).await? };
    Ok(Recovered { last, length, next_index })
}

/// The index after that of the last entry of a closed ledger, if it carries one.
///
/// An entry that is lost or damaged keeps nobody from what is left of the topic: then the index goes on as if every entry from
/// the first that is lost up to it held one message; if none is left, where the owner before stored it.
pub(crate) async fn next_index_at(
    context: &Context,
    ledger: LedgerId,
    last: EntryId,
) -> Result<Option<u64>, LedgerError> {
    match index_after(context, ledger, last).await {
        Err(error) if effect::lost(&error).is_some() => {
            tracing::warn!(%ledger, entry = %last, %error, "the last entry cannot be read: the topic goes on behind it");
        }
        result => return result,
    }
    let (mut first, mut lost, mut index) = (0, last.0, None);
    while first < lost {
        let middle = first + (lost - first) / 2;
        match index_after(context, ledger, EntryId(middle)).await {
            Ok(found) => (first, index) = (middle + 1, found),
            Err(error) if effect::lost(&error).is_some() => lost = middle,
            Err(error) => return Err(error),
        }
    }
    Ok(index.map(|index| index + (last.0 + 1 - lost) as u64))
}

async fn index_after(context: &Context, ledger: LedgerId, entry: EntryId) -> Result<Option<u64>, LedgerError> {
    let entries = read(context, ledger, entry, entry, 0).await?;
    let metadata = entries.first().and_then(Entry::broker_metadata);
    Ok(metadata.and_then(|metadata| metadata.index).map(|index| index + 1))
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

async fn close_and_put(
    context: &Context,
    close: Option<(LedgerId, EntryId, u64)>,
    path: &str,
    value: Bytes,
    expected: Expected,
) -> Result<Stat, PutError> {
    if let Some((ledger, last, length)) = close {
        context.ledgers.close(ledger, last, length).await.map_err(PutError::Close)?;
    }
    put(&*context.metadata, path, value, expected).await.map_err(PutError::Put)
}

/// Compares and sets; a write that turns out to have happened already counts as ours, because every value we write names
/// a ledger (or a version) that nobody else writes. So it may be repeated after an unknown outcome.
pub(crate) async fn put(
    store: &dyn MetadataStore,
    path: &str,
    value: Bytes,
    expected: Expected,
) -> Result<Stat, MetadataError> {
    match store.put(path, value.clone(), expected).await {
        Err(error) if error.is_bad_version() || error.is_outcome_unknown() => match store.get(path).await? {
            Some(node) if node.value == value => Ok(node.stat),
            _ => Err(error),
        },
        settled => settled,
    }
}

async fn delete_node(context: &Context, path: &str) -> Result<(), MetadataError> {
    match context.metadata.delete(path, Expected::Any).await {
        Err(error) if error.is_not_found() => Ok(()),
        settled => settled,
    }
}
