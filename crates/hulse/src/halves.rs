//! Metadata store and log belong together: whether they are of one node and of one time.
//!
//! Each alone looks sound when the other is missing, when it was restored from an older copy, or when its newest part is damaged. Going
//! on would forget what was acknowledged and destroy what is left: without its metadata every ledger in the log counts as deleted, and
//! ledger ids would be given out twice.
//!
//! So each keeps a lower bound of how far the other was. The log is told of each commit of the metadata store before those who wait for
//! the commit; the metadata store is told twice a second how far the log is, while that moves.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bookie::{Bookie, BookieConfig, LogEnd};
use bookkeeper_proto::{BookieError, EntryId, LedgerId, LedgerState};
use bytes::Bytes;
use disk::{Disk, OpenMode};
use ledger::{LedgerError, Ledgers};
use metadata::{EmbeddedStore, Expected, MetadataError, MetadataStore, Mode, Witness};
use parking_lot::Mutex;
use rand::SeedableRng;
use thiserror::Error;
use tokio::sync::oneshot;
use tracing::warn;

use crate::found;
use crate::process::now_ms;

/// Where the metadata store keeps what it knows about the log: number, newest segment and last commit, in decimal.
const NODE: &str = "/hulse/log";

/// Of the metadata store, in the data folder.
pub(crate) const STORE_FOLDER: &str = "metadata";

/// Some ten thousand topics.
const LARGE_STORE_BYTES: u64 = 8 << 20;

/// Which losses the operator has accepted.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Accepted {
    pub(crate) log: bool,
    pub(crate) metadata: bool,
}

/// Why the two cannot be opened.
#[derive(Debug, Error)]
pub(crate) enum OpenError {
    #[error("cannot use the data folder `{}`", folder.display())]
    Mismatch { folder: PathBuf, source: Box<MismatchError> },
    #[error(transparent)]
    Metadata(#[from] metadata::OpenError),
    #[error(transparent)]
    Log(#[from] bookie::OpenError),
}

/// Why the two halves must not be used together. Nothing was deleted or written over.
#[derive(Debug, Error)]
pub(crate) enum MismatchError {
    #[error(
        "the metadata store `{}` is missing, but there is a log: restore both from copies of the same time; \
         or give up all data with --wipe-data",
        file.display()
    )]
    NoMetadata { file: PathBuf },
    #[error(
        "the metadata store knows nothing of the {ledgers} ledgers in the log: it is empty or an older copy; \
         restore both from copies of the same time, or give up all data with --wipe-data"
    )]
    NewMetadata { ledgers: usize },
    #[error(
        "the metadata store is an older copy than the log: ledger {ledger} is in the log, but the store has not given out \
         ids beyond {given_out} yet; restore both from copies of the same time"
    )]
    OlderMetadata { ledger: LedgerId, given_out: LedgerId },
    #[error(
        "the metadata store lacks the last {lacking} of its commits: it is an older copy, or its newest part is damaged; restore metadata \
         and log from copies of the same time; to go on without what is missing (topics, policies, subscriptions and \
         acknowledgements), start with --accept-metadata-loss"
    )]
    LostMetadata { lacking: u64 },
    #[error(
        "the log `{}` is missing, but the metadata store knows ledgers with entries in it: put it back, or restore both \
         from copies of the same time; to go on without what is missing, start with --accept-log-loss",
        folder.display()
    )]
    NoLog { folder: PathBuf },
    #[error("the log is not the one that the metadata store belongs to: restore both from copies of the same node")]
    OtherLog,
    #[error(
        "the log ends at commit {found} in segment {found_segment}, but it went on to commit {known} in segment {known_segment} \
         before: it is an older copy, a file is missing, or its end is damaged; put the file back, or restore log and metadata from \
         copies of the same time; to go on without what is missing, start with --accept-log-loss"
    )]
    OlderLog { found: u64, found_segment: u64, known: u64, known_segment: u64 },
    #[error("cannot compare metadata store and log")]
    Metadata(#[from] MetadataError),
    #[error("cannot compare metadata store and log")]
    Ledger(#[from] LedgerError),
    #[error("cannot note in the log that the loss of metadata is accepted")]
    Log(#[from] BookieError),
}

/// Opens both. `root`: the folder of `disk`, for messages. Before anybody is answered, [`introduce`] is to be called.
pub(crate) async fn open(
    disk: Arc<dyn Disk>,
    root: &Path,
    log: BookieConfig,
    accepted: Accepted,
) -> Result<(Arc<EmbeddedStore>, Arc<Bookie>), OpenError> {
    let mismatch = |source| OpenError::Mismatch { folder: root.to_owned(), source: Box::new(source) };
    let log = BookieConfig { accept_damage: accepted.log, ..log };
    // A store that is refused leaves the log as it was. The lock is held while the store is opened.
    let has_store = Mutex::new(false);
    let open_log = || Bookie::open_if(log.clone(), Arc::clone(&disk), || *has_store.lock());
    let (metadata, opened_log) = std::thread::scope(|threads| {
        let mut is_open = has_store.lock();
        // Without a thread it is opened afterwards.
        let beside = takes_long(&*disk).then(|| std::thread::Builder::new().spawn_scoped(threads, open_log).ok());
        let metadata =
            EmbeddedStore::open(Arc::clone(&disk), Path::new(STORE_FOLDER), Arc::new(now_ms), Mode::Threaded);
        *is_open = metadata.is_ok();
        drop(is_open);
        (metadata, beside.flatten().map(|log| log.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
    });
    let metadata = Arc::new(metadata?);
    // Knows ledgers, reads none.
    let catalogue = Ledgers::new(metadata.clone(), Vec::new(), Default::default(), rand::rngs::StdRng::from_os_rng());
    check_log_is_there(&*disk, root, &*metadata, &catalogue, accepted).await.map_err(mismatch)?;
    let (bookie, recovered) = opened_log.unwrap_or_else(open_log)?;
    found::report(&recovered, "subscriptions stop where messages may be missing");
    check(&bookie, &metadata, &catalogue, accepted).await.map_err(mismatch)?;
    Ok((metadata, Arc::new(bookie)))
}

/// Whether there are both, and so much of them that they are better opened side by side.
fn takes_long(disk: &dyn Disk) -> bool {
    let store = disk.open(&store_file(), OpenMode::Read).and_then(|file| file.len());
    store.is_ok_and(|bytes| bytes >= LARGE_STORE_BYTES)
        && disk.list(Path::new("log")).is_ok_and(|names| has_segment(&names))
}

/// In the data folder.
pub(crate) fn store_file() -> PathBuf {
    Path::new(STORE_FOLDER).join(metadata::STORE_FILE)
}

fn has_segment(names: &[String]) -> bool {
    names.iter().any(|name| name.ends_with(".seg"))
}

/// From now on the log is told of each commit of the metadata store. What a node founds before it serves needs that not: nobody counts
/// on it, and the next start does it again.
pub(crate) fn introduce(metadata: &EmbeddedStore, bookie: &Arc<Bookie>) {
    metadata.tell(witness(Arc::clone(bookie)));
}

/// Lets the log know of commits of the metadata store.
fn witness(bookie: Arc<Bookie>) -> Witness {
    let is_failing = AtomicBool::new(false);
    let tell = move |commits| {
        let told = bookie.keep_number(commits);
        let was_failing = is_failing.swap(told.is_err(), Ordering::Relaxed);
        match told {
            // Closed: the server is stopping.
            Ok(()) | Err(BookieError::Gone { .. }) => {}
            // The store goes on: deletions, for which it is needed, make room on a full disk.
            Err(error) if !was_failing => warn!(
                %error,
                "cannot note in the log how far the metadata store is; until that works, loss of its newest commits would not be noticed"
            ),
            Err(_) => {}
        }
    };
    Witness { own_node: NODE, tell: Box::new(tell) }
}

/// Before anything is opened, so that a refusal leaves the folder as it was.
pub(crate) fn check_files(root: &Path) -> Result<(), OpenError> {
    let file = root.join(store_file());
    // Both are looked into when they are opened; a folder that cannot be listed is reported there.
    let has_log = std::fs::read_dir(root.join("log"))
        .is_ok_and(|names| names.flatten().any(|name| name.path().extension().is_some_and(|kind| kind == "seg")));
    if !has_log || file.exists() {
        return Ok(());
    }
    Err(OpenError::Mismatch { folder: root.to_owned(), source: Box::new(MismatchError::NoMetadata { file }) })
}

/// With the metadata store open and the log not: whether there must be a log where there is none.
async fn check_log_is_there(
    disk: &dyn Disk,
    root: &Path,
    metadata: &dyn MetadataStore,
    ledgers: &Ledgers,
    accepted: Accepted,
) -> Result<(), MismatchError> {
    match find_log(disk, root, metadata, ledgers).await {
        Err(error @ MismatchError::NoLog { .. }) if accepted.log => {
            warn!(%error, "going on as asked for");
            // A new log begins, with a number of its own.
            match metadata.delete(NODE, Expected::Any).await {
                Err(error) if !error.is_not_found() => Err(error.into()),
                _ => Ok(()),
            }
        }
        result => result,
    }
}

async fn find_log(
    disk: &dyn Disk,
    root: &Path,
    metadata: &dyn MetadataStore,
    ledgers: &Ledgers,
) -> Result<(), MismatchError> {
    let names = disk.list(Path::new("log"));
    if names.as_ref().is_ok_and(|names| has_segment(names)) {
        return Ok(());
    }
    let no_log = || MismatchError::NoLog { folder: root.join("log") };
    if metadata.get(NODE).await?.is_some() {
        return Err(no_log());
    }
    let known = match ledgers.list().await {
        Ok(known) => known,
        Err(LedgerError::NotInitialized) => return Ok(()),
        Err(error) => return Err(error.into()),
    };
    // The folder is there before the first ledger is made; a ledger may be made without ever getting an entry.
    if names.is_err() && !known.is_empty() {
        return Err(no_log());
    }
    for ledger in known {
        let has_entries = |metadata: &bookkeeper_proto::ledger_metadata::LedgerMetadata| matches!(metadata.state, LedgerState::Closed { last_entry, .. } if last_entry > EntryId::NONE);
        if ledgers.metadata(ledger).await?.is_some_and(|metadata| has_entries(&metadata)) {
            return Err(no_log());
        }
    }
    Ok(())
}

/// With both open and before anything is created or collected.
async fn check(
    bookie: &Bookie,
    metadata: &EmbeddedStore,
    ledgers: &Ledgers,
    accepted: Accepted,
) -> Result<(), MismatchError> {
    let known = known_end(metadata).await?;
    if let (Some(known), Some(found)) = (known, bookie.end()) {
        if found.log != known.log {
            return Err(MismatchError::OtherLog);
        }
        if (found.segment, found.sequence) < (known.segment, known.sequence) {
            let (found_segment, known_segment) = (found.segment, known.segment);
            let error =
                MismatchError::OlderLog { found: found.sequence, found_segment, known: known.sequence, known_segment };
            if !accepted.log {
                return Err(error);
            }
            warn!(%error, "going on as asked for");
            note(found, metadata).await;
        }
    }
    let (commits, told) = (metadata.commits()?, bookie.kept_number());
    // After a crash in its first second the store may not know the log yet, and have deleted every ledger that the log still has.
    let is_proven_current = told > 0 && commits >= told;
    if known.is_none() && !is_proven_current && !bookie.ledgers().is_empty() && ledgers.list().await?.is_empty() {
        return Err(MismatchError::NewMetadata { ledgers: bookie.ledgers().len() });
    }
    if commits < told {
        let error = MismatchError::LostMetadata { lacking: told - commits };
        if !accepted.metadata {
            return Err(error);
        }
        warn!(%error, "going on as asked for");
    }
    if let Some(&newest) = bookie.ledgers().last()
        && ledgers.metadata(newest).await?.is_none()
    {
        // Deleted, or never heard of? Ids only ever grow.
        let mut drawn = ledgers.draw_id().await?;
        while drawn <= newest && accepted.metadata {
            drawn = ledgers.draw_id().await?;
        }
        if drawn <= newest {
            return Err(MismatchError::OlderMetadata { ledger: newest, given_out: drawn });
        }
    }
    if commits < told {
        // Accepted once and for all.
        bookie.keep_number(commits)?;
    }
    Ok(())
}

/// How often it is looked how far the log is, while it moves.
pub(crate) const LOOK: Duration = Duration::from_millis(500);

/// Notes how far the log was one look ago, while it moves. What came since may be lost with a power cut, to disks that promise more
/// than they keep: the log itself warns of that and goes on. Runs until it is aborted.
pub(crate) async fn follow(bookie: Arc<Bookie>, metadata: Arc<dyn MetadataStore>, look: Duration) {
    let mut noted = known_end(&*metadata).await.ok().flatten();
    loop {
        // An idle server does not wake up.
        let (call, called) = oneshot::channel();
        bookie.call_when_past(noted, move || {
            // Whoever was aborted does not listen.
            let _ = call.send(());
        });
        let _ = called.await;
        let seen = bookie.end();
        tokio::time::sleep(look).await;
        if let Some(end) = seen {
            note(end, &*metadata).await;
        }
        noted = seen;
    }
}

/// Lets the metadata store know how far the log is. What it knows is a lower bound, so that it need not be told of each commit.
pub(crate) async fn note(end: LogEnd, metadata: &dyn MetadataStore) {
    let LogEnd { log, segment, sequence } = end;
    let value = Bytes::from(format!("{log} {segment} {sequence}"));
    if let Err(error) = metadata.put(NODE, value, Expected::Any).await {
        warn!(%error, "cannot note how far the log is; an older copy of it would not be noticed");
    }
}

async fn known_end(metadata: &dyn MetadataStore) -> Result<Option<LogEnd>, MismatchError> {
    let node = metadata.get(NODE).await?;
    Ok(node.and_then(|node| parse(&node.value)))
}

fn parse(value: &[u8]) -> Option<LogEnd> {
    let mut numbers = std::str::from_utf8(value).ok()?.split(' ').map(str::parse);
    let mut next = || numbers.next()?.ok();
    Some(LogEnd { log: next()?, segment: next()?, sequence: next()? })
}

#[cfg(test)]
mod tests;
