//! Checks that the metadata store and the log of `hulse standalone` belong to the same node and the same point in time.
//! The log is the bookie's storage for entries; it consists of files called segments.
//!
//! Each of them looks valid on its own when the other is missing, was restored from an older backup, or is corrupt at
//! its end. Starting anyway would lose acknowledged data and destroy the rest: without its metadata, every ledger in
//! the log counts as deleted, and ledger ids would be allocated twice.
//!
//! So each records a lower bound of the other's progress. The log records every commit of the metadata store before the
//! commit is acknowledged. The metadata store records the end of the log twice a second while the log grows.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bookie::{Bookie, BookieConfig, LogEnd, Storage};
use bookkeeper_proto::{BookieError, EntryId, LedgerId, LedgerState, LedgersRoot};
use bytes::Bytes;
use disk::{Disk, OpenMode};
use futures_util::FutureExt as _;
use ledger::{LedgerError, Ledgers};
use metadata::{EmbeddedStore, Expected, MetadataError, MetadataStore, Mode, Witness};
use parking_lot::Mutex;
use runtime::random;
use thiserror::Error;
use tokio::sync::Notify;
use tracing::warn;

use crate::added_disks::{AddedDisks, DisksError};
use crate::process::now_ms;
use crate::recovery_report;

/// The metadata node that records the end of the log: log id, newest segment and last commit, in decimal.
/// With added disks, [`ADDED_ENDS_VERSION`] follows, and the same for each of their logs.
pub(crate) const NODE: &str = "/hulse/log";
const ADDED_ENDS_VERSION: u64 = 2;

/// The subdirectory of the data directory that holds the metadata store.
pub(crate) const STORE_FOLDER: &str = "metadata";

/// The size from which the metadata store is opened in parallel with the log. It corresponds to roughly ten thousand
/// topics.
const LARGE_STORE_BYTES: u64 = 8 << 20;

/// The kinds of data loss that the operator has accepted on the command line.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct AcceptedLoss {
    /// `--accept-log-loss`: entries in the log may be missing or corrupt.
    pub(crate) log: bool,
    /// `--accept-metadata-loss`: the newest commits of the metadata store may be missing.
    pub(crate) metadata: bool,
}

/// The reason why the metadata store and the log cannot be opened.
#[derive(Debug, Error)]
pub(crate) enum OpenError {
    #[error("cannot use the data directory `{}`", folder.display())]
    Mismatch { folder: PathBuf, source: Box<MismatchError> },
    #[error(transparent)]
    Metadata(#[from] metadata::OpenError),
    #[error(transparent)]
    Version(#[from] cluster_version::VersionError),
    #[error(transparent)]
    Log(#[from] bookie::OpenError),
    #[error(transparent)]
    Disks(#[from] DisksError),
}

/// The reason why the metadata store and the log must not be used together. Nothing was deleted or overwritten.
#[derive(Debug, Error)]
pub(crate) enum MismatchError {
    #[error(
        "the metadata store `{}` is missing, but there is a log: restore both from the same backup, or discard all data with --wipe-data",
        file.display()
    )]
    NoMetadata { file: PathBuf },
    #[error(
        "the metadata store has no record of the {ledgers} ledgers in the log: it is empty or an older copy; restore both from the same backup, or discard all data with --wipe-data"
    )]
    NewMetadata { ledgers: usize },
    #[error(
        "the metadata store is an older copy than the log: ledger {ledger} is in the log, but the store has not allocated ids beyond {given_out} yet; restore both from the same backup"
    )]
    OlderMetadata { ledger: LedgerId, given_out: LedgerId },
    #[error(
        "the metadata store lacks the last {lacking} of its commits: it is an older copy, or its end is corrupt; restore metadata and log from the same backup; to continue without the missing topics, policies, subscriptions and acknowledgements, start with --accept-metadata-loss"
    )]
    LostMetadata { lacking: u64 },
    #[error(
        "the log `{}` is missing, but the metadata store lists ledgers with entries in it: put it back, or restore both from the same backup; to continue without the missing data, start with --accept-log-loss",
        folder.display()
    )]
    NoLog { folder: PathBuf },
    #[error("the log is not the one that the metadata store belongs to: restore both from a backup of the same node")]
    OtherLog,
    #[error(
        "the log ends at commit {found} in segment {found_segment}, but it had already reached commit {known} in segment {known_segment}: it is an older copy, a file is missing, or its end is corrupt; put the file back, or restore log and metadata from the same backup; to continue without the missing data, start with --accept-log-loss"
    )]
    OlderLog { index: usize, found: u64, found_segment: u64, known: u64, known_segment: u64 },
    #[error("cannot compare metadata store and log")]
    Metadata(#[from] MetadataError),
    #[error("cannot compare metadata store and log")]
    Ledger(#[from] LedgerError),
    #[error("cannot record in the log that the loss of metadata was accepted")]
    Log(#[from] BookieError),
}

/// Opens the metadata store and the log and checks that they match. `root` is the directory of `disk`, for error
/// messages. Call [`record_commits_in_log`] before serving any client.
pub(crate) async fn open(
    disk: Arc<dyn Disk>,
    root: &Path,
    added: &AddedDisks,
    log: BookieConfig,
    accepted: AcceptedLoss,
) -> Result<(Arc<EmbeddedStore>, Arc<Storage>), OpenError> {
    let mismatch = |source| OpenError::Mismatch { folder: root.to_owned(), source: Box::new(source) };
    let log = BookieConfig { accept_corruption: accepted.log, ..log };
    // If the store is rejected, the log must stay unchanged. The lock is held while the store is being opened, so the
    // log waits for that result.
    let has_store = Mutex::new(false);
    let open_log = || Bookie::open_if(log.clone(), Arc::clone(&disk), || *has_store.lock());
    let (metadata, opened_log) = std::thread::scope(|threads| {
        let mut is_open = has_store.lock();
        // If no thread can be spawned, the log is opened after the store.
        let log_thread =
            should_open_in_parallel(&*disk).then(|| std::thread::Builder::new().spawn_scoped(threads, open_log).ok());
        let metadata = open_store(Arc::clone(&disk));
        *is_open = metadata.is_ok();
        drop(is_open);
        (metadata, log_thread.flatten().map(|log| log.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))))
    });
    let metadata = Arc::new(metadata?);
    // This ledger client has no bookies: it is only used for ledger metadata.
    let ledger_client = Ledgers::new(metadata.clone(), Vec::new(), Default::default(), random::generator());
    check_log_is_there(&*disk, root, &*metadata, &ledger_client, accepted).await.map_err(mismatch)?;
    let (bookie, recovered) = opened_log.unwrap_or_else(open_log)?;
    recovery_report::report(&recovered, "subscriptions stop where messages may be missing");
    if added.missing().next().is_some() {
        record_lost_entries(&*metadata, &ledger_client).await.map_err(mismatch)?;
    }
    let bookie = Storage::of_logs(bookie, added.open_logs(&log)?);
    let folders = Vec::from_iter([root.to_owned()].into_iter().chain(added.paths()));
    let checked = check(&bookie, &metadata, &ledger_client, accepted).await;
    checked.map_err(|source| match source {
        MismatchError::OlderLog { index, .. } => {
            OpenError::Mismatch { folder: folders[index].clone(), source: Box::new(source) }
        }
        _ => mismatch(source),
    })?;
    check_logs_were_not_replaced(root, added, &log_ends(&bookie), &metadata, &ledger_client).await.map_err(mismatch)?;
    Ok((metadata, Arc::new(bookie)))
}

/// Opens the metadata store, unless its cluster version is too new for this program.
fn open_store(disk: Arc<dyn Disk>) -> Result<EmbeddedStore, OpenError> {
    let store = EmbeddedStore::open(disk, Path::new(STORE_FOLDER), Arc::new(now_ms), Mode::Threaded)?;
    cluster_version::stored(&store).now_or_never().expect("the embedded store reads without waiting")?;
    Ok(store)
}

/// Returns whether there is a log and the store is large enough that opening both in parallel pays off.
fn should_open_in_parallel(disk: &dyn Disk) -> bool {
    let store = disk.open(&store_file(), OpenMode::Read).and_then(|file| file.len());
    store.is_ok_and(|bytes| bytes >= LARGE_STORE_BYTES)
        && disk.list(Path::new("log")).is_ok_and(|names| has_segment(&names))
}

/// Returns the path of the metadata store's file, relative to the data directory.
pub(crate) fn store_file() -> PathBuf {
    Path::new(STORE_FOLDER).join(metadata::STORE_FILE)
}

fn has_segment(names: &[String]) -> bool {
    names.iter().any(|name| name.ends_with(".seg"))
}

/// Makes the log record every further commit of the metadata store. The metadata that a node initializes before it
/// serves does not need this: no client relies on it yet, and the next start would create it again.
pub(crate) fn record_commits_in_log(metadata: &EmbeddedStore, bookie: &Arc<Storage>) {
    metadata.set_witness(witness(Arc::clone(bookie)));
}

/// Builds the hook that records the metadata store's commit count in the log.
fn witness(bookie: Arc<Storage>) -> Witness {
    let is_failing = AtomicBool::new(false);
    let record_commits = move |commits| {
        let recorded = bookie.store_counter(commits);
        let was_failing = is_failing.swap(recorded.is_err(), Ordering::Relaxed);
        match recorded {
            // `Gone` means that the log is closed because the server is stopping.
            Ok(()) | Err(BookieError::Gone { .. }) => {}
            // The store keeps working, because it is needed for the deletions that free space on a full disk.
            Err(error) if !was_failing => warn!(
                %error,
                "cannot record the metadata store's progress in the log; until this works again, a loss of its newest commits would go undetected"
            ),
            Err(_) => {}
        }
    };
    Witness { own_node: NODE, record: Box::new(record_commits) }
}

/// Checks that a log does not exist without a metadata store. Call this before opening anything, so that a rejection
/// leaves the directory unchanged.
pub(crate) fn check_files(root: &Path) -> Result<(), OpenError> {
    let file = root.join(store_file());
    // The contents of both are checked when they are opened; a directory that cannot be listed is reported then.
    let has_log = std::fs::read_dir(root.join("log"))
        .is_ok_and(|names| names.flatten().any(|name| name.path().extension().is_some_and(|kind| kind == "seg")));
    if !has_log || file.exists() {
        return Ok(());
    }
    Err(OpenError::Mismatch { folder: root.to_owned(), source: Box::new(MismatchError::NoMetadata { file }) })
}

/// Checks that the log exists if the metadata store expects one. It runs after the store is opened and before the log
/// is.
async fn check_log_is_there(
    disk: &dyn Disk,
    root: &Path,
    metadata: &dyn MetadataStore,
    ledgers: &Ledgers,
    accepted: AcceptedLoss,
) -> Result<(), MismatchError> {
    match find_log(disk, root, metadata, ledgers).await {
        Err(error @ MismatchError::NoLog { .. }) if accepted.log => {
            warn!(%error, "continuing despite data loss, as requested");
            record_lost_entries(metadata, ledgers).await?;
            // A new log is started, which has a new id.
            match metadata.delete(NODE, Expected::Any).await {
                Err(error) if !error.is_not_found() => Err(error.into()),
                _ => Ok(()),
            }
        }
        result => result,
    }
}

/// Notes that all ledgers so far may have lost their last entries, so that no offset is given out twice.
async fn record_lost_entries(metadata: &dyn MetadataStore, ledgers: &Ledgers) -> Result<(), MismatchError> {
    let next = ledgers.allocate_id().await?;
    metadata.put(&LedgersRoot::default().lost_before(), next.0.to_string().into(), Expected::Any).await?;
    Ok(())
}

/// Notices a log whose directory alone was replaced, by its creation time. A copy from the last second before a crash is
/// not behind the recorded end, and may still lack entries.
async fn check_logs_were_not_replaced(
    root: &Path,
    added: &AddedDisks,
    ends: &[LogEnd],
    metadata: &EmbeddedStore,
    ledgers: &Ledgers,
) -> Result<(), MismatchError> {
    let Some(node) = metadata.get(NODE).await? else { return Ok(()) };
    let first_recorded = std::time::UNIX_EPOCH + Duration::from_millis(node.stat.created_ms + 1);
    let is_newer =
        |folder: PathBuf| folder.metadata().and_then(|found| found.created()).is_ok_and(|at| at > first_recorded);
    let known = parse(&node.value);
    // A disk that has just been added is newer too, but has no recorded end.
    let (old, new): (Vec<_>, Vec<_>) =
        added.disks().zip(ends.iter().skip(1)).partition(|(_, end)| known.iter().any(|known| known.log == end.log));
    let is_replaced = old.iter().map(|(disk, _)| disk.root()).chain([root]).any(|home| is_newer(home.join("log")));
    if is_replaced || !new.is_empty() {
        if is_replaced && !is_newer(root.join(STORE_FOLDER)) {
            tracing::info!("the directory of the log was replaced, and may lack entries");
            record_lost_entries(metadata, ledgers).await?;
        }
        // The node becomes newer than all directories again. After a crash before this, the next start repeats the check.
        metadata.reset_creation_time(NODE).await?;
    }
    if !new.is_empty() {
        record_log_ends(ends, metadata).await;
    }
    Ok(())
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
    // The log directory is created before the first ledger. An empty directory is valid, because a ledger may never get
    // an entry.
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

/// Compares the open metadata store with the open log. It must run before anything is created or garbage-collected.
async fn check(
    bookie: &Storage,
    metadata: &EmbeddedStore,
    ledgers: &Ledgers,
    accepted: AcceptedLoss,
) -> Result<(), MismatchError> {
    let (known, ends) = (known_ends(metadata).await?, log_ends(bookie));
    if known.first().zip(ends.first()).is_some_and(|(known, found)| known.log != found.log) {
        return Err(MismatchError::OtherLog);
    }
    for (index, found) in ends.iter().enumerate() {
        let Some(known) = known.iter().find(|known| known.log == found.log) else { continue };
        if (found.segment, found.sequence) < (known.segment, known.sequence) {
            let (found_segment, known_segment) = (found.segment, known.segment);
            let error = MismatchError::OlderLog {
                index,
                found: found.sequence,
                found_segment,
                known: known.sequence,
                known_segment,
            };
            if !accepted.log {
                return Err(error);
            }
            warn!(%error, "continuing despite data loss, as requested");
            record_lost_entries(metadata, ledgers).await?;
            record_log_ends(&ends, metadata).await;
        }
    }
    let (commits, recorded) = (metadata.commits()?, bookie.stored_counter());
    // After a crash in its first second, the store may have no record of the log yet and may have deleted every ledger
    // that the log still has.
    let is_proven_current = recorded > 0 && commits >= recorded;
    if known.is_empty() && !is_proven_current && !bookie.ledgers().is_empty() && ledgers.list().await?.is_empty() {
        return Err(MismatchError::NewMetadata { ledgers: bookie.ledgers().len() });
    }
    if commits < recorded {
        let error = MismatchError::LostMetadata { lacking: recorded - commits };
        if !accepted.metadata {
            return Err(error);
        }
        warn!(%error, "continuing despite data loss, as requested");
    }
    if let Some(&newest) = bookie.ledgers().last()
        && ledgers.metadata(newest).await?.is_none()
    {
        // The ledger was either deleted or never known to this store. Ids only grow, so allocating a new one tells the
        // two cases apart.
        let mut allocated = ledgers.allocate_id().await?;
        while allocated <= newest && accepted.metadata {
            allocated = ledgers.allocate_id().await?;
        }
        if allocated <= newest {
            return Err(MismatchError::OlderMetadata { ledger: newest, given_out: allocated });
        }
    }
    if commits < recorded {
        // Record the accepted loss, so that later starts do not need the option.
        bookie.store_counter(commits)?;
    }
    Ok(())
}

/// The interval at which the end of the log is recorded while the log grows.
pub(crate) const RECORD_INTERVAL: Duration = Duration::from_millis(500);

/// Records in the metadata store where the log ended one `interval` ago, for as long as the log grows. Runs until it is
/// aborted.
///
/// The delay is deliberate: a power cut may lose the newest commits on disks that do not honor fsync, and in that case
/// the log only warns and continues.
pub(crate) async fn track_log_end(bookie: Arc<Storage>, metadata: Arc<dyn MetadataStore>, interval: Duration) {
    let mut recorded = known_ends(&*metadata).await.unwrap_or_default();
    loop {
        // Wait for a log to grow instead of polling, so that an idle server does not wake up.
        let grown = Arc::new(Notify::new());
        for log in bookie.logs() {
            let grown = Arc::clone(&grown);
            log.call_when_past(log.end(), move || grown.notify_one());
        }
        if log_ends(&bookie) == recorded {
            grown.notified().await;
        }
        recorded = log_ends(&bookie);
        tokio::time::sleep(interval).await;
        record_log_ends(&recorded, &*metadata).await;
    }
}

/// Returns the ends of all logs, that of the data directory first. While it has none, no log has an entry.
pub(crate) fn log_ends(bookie: &Storage) -> Vec<LogEnd> {
    bookie.logs().iter().map_while(bookie::BookieReader::end).collect()
}

/// Records the ends of the logs in the metadata store. The record is a lower bound, so it need not be updated for every
/// commit.
pub(crate) async fn record_log_ends(ends: &[LogEnd], metadata: &dyn MetadataStore) {
    let mut fields = Vec::from_iter(ends.iter().map(|end| format!("{} {} {}", end.log, end.segment, end.sequence)));
    match fields.len() {
        0 => return,
        1 => {}
        _ => fields.insert(1, ADDED_ENDS_VERSION.to_string()),
    }
    let value = Bytes::from(fields.join(" "));
    if let Err(error) = metadata.put(NODE, value, Expected::Any).await {
        warn!(%error, "cannot record the end of the log in the metadata store; restoring an older copy of the log would go undetected");
    }
}

async fn known_ends(metadata: &dyn MetadataStore) -> Result<Vec<LogEnd>, MismatchError> {
    let node = metadata.get(NODE).await?;
    Ok(node.map(|node| parse(&node.value)).unwrap_or_default())
}

fn parse(value: &[u8]) -> Vec<LogEnd> {
    let mut numbers =
        Vec::from_iter(String::from_utf8_lossy(value).split(' ').map_while(|field| field.parse::<u64>().ok()));
    if numbers.len() > 3 && numbers.remove(3) != ADDED_ENDS_VERSION {
        numbers.truncate(3);
    }
    numbers.as_chunks().0.iter().map(|&[log, segment, sequence]| LogEnd { log, segment, sequence }).collect()
}

#[cfg(test)]
mod tests;
