//! The embedded metadata store: a durable tree in one file, used by a single process.
//!
//! `file` opens and creates the file, `checksums` verifies its blocks, `tables` maps the tree to database tables,
//! `commit` makes writes durable, and `copying` writes a point-in-time copy to another disk. Reads are served from
//! snapshots on the calling thread and never wait for a commit.
//!
//! The database is redb with one-phase commits: a commit is one fsync, and after a crash the newest root with valid
//! checksums is the current state. Every byte is verified when a store is opened. After a clean shutdown the file is
//! compared with the close marker, a checksum of the whole file; otherwise the database checks it page by page. In an
//! unoptimised build, opening takes 2 ms of CPU time (20 ms with 100,000 nodes); after `kill -9` it takes 4 ms with
//! 5,000 nodes and 160 ms with 100,000. A single write takes 0.2 ms and a read 3 µs.
//!
//! # Invariants
//!
//! - The file gets its final name only when it is complete.
//! - A store that has a [`Witness`] (an external record of its commit count) acknowledges a write only after the
//!   witness has been notified of it.
//! - Nothing refers to bytes beyond the durable length of the file.
//! - After a failed commit no call succeeds.
//!
//! Two things are deliberately absent: retrying a failed fsync (the kernel may have dropped the pages that it could not
//! write), and a lock on the directory (`disk::RealDisk` holds one).

mod checksums;
mod commit;
mod copying;
mod file;
mod quiet;
mod tables;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use disk::Disk;
use parking_lot::Mutex;
use redb::{Database, StorageError};
use runtime::{TaskKind, Worker};

use self::commit::{Committer, Queue};
pub use self::copying::{CopyError, StoreCopy};
use self::file::CloseMarker;
pub use self::file::FILE as STORE_FILE;
use self::tables::Snapshot;
use crate::tree::{Op, Reply};
use crate::{
    Clock, CreateMode, Created, Expected, MetadataError, MetadataStore, Node, SessionWatch, Stat, Watch, path,
};

/// The named points at which the embedded store calls fsync.
pub mod sync_points {
    use disk::SyncPoint;

    /// Syncs the ancestors of the store's directory, so that the directory itself is durable.
    pub const FOLDER: SyncPoint = SyncPoint("metadata-folder");
    /// Syncs the content of a new store before the file gets its final name.
    pub const CREATE: SyncPoint = SyncPoint("metadata-create");
    /// Syncs the directory entry of a new store.
    pub const APPEAR: SyncPoint = SyncPoint("metadata-appear");
    /// Syncs a larger file length before anything refers to the added bytes.
    pub const GROW: SyncPoint = SyncPoint("metadata-grow");
    /// Syncs a commit. This is the fsync that writers wait for.
    pub const COMMIT: SyncPoint = SyncPoint("metadata-commit");

    /// All sync points of the store. Omitting any one of them can lose acknowledged writes.
    pub const ALL: [SyncPoint; 5] = [FOLDER, CREATE, APPEAR, GROW, COMMIT];
}

/// Selects the thread that performs commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// A dedicated thread commits all queued writes together (group commit).
    Threaded,
    /// The calling thread commits within the call. This needs no thread or runtime, and is meant for the simulator.
    Inline,
}

/// Counters since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    pub commits: u64,
    /// Number of operations that the commits made durable.
    pub writes: u64,
}

/// Records the store's commit count outside the store, so that a rollback can be detected. A file whose newest commit
/// is corrupt, or an older copy of the file, is a valid store in itself: only an external record shows that commits are
/// missing.
pub struct Witness {
    /// The node in which the caller records the witness's own progress. A commit that writes only this node is not
    /// reported to the witness, because the two would otherwise trigger each other forever.
    pub own_node: &'static str,
    /// Durably records the commit count and blocks until that is done; the commit's writers are acknowledged
    /// afterwards. A failure here does not undo the commit, and the count recorded earlier remains valid.
    pub record: Box<dyn Fn(u64) + Send + Sync>,
}

impl Witness {
    fn must_record(&self, ops: &[Op]) -> bool {
        ops.iter().any(|op| !matches!(op, Op::Put { path, .. } if path == self.own_node))
    }
}

/// Why the store cannot be opened. None of its data was deleted.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot {doing} metadata store `{path}`: {source}")]
    Io { doing: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "`{path}` is not a metadata store, or its header is corrupt: restore it from a backup, or choose another data directory"
    )]
    /// The file does not start with a valid header of a metadata store.
    Foreign { path: PathBuf },
    #[error(
        "metadata store `{path}` has format {found}, but this version reads formats up to {supported}: \
         start the newer version that wrote it"
    )]
    /// The file has a newer format version than this program supports.
    Newer { path: PathBuf, found: u32, supported: u32 },
    #[error("metadata store `{path}` is corrupt ({reason}): restore it and the log from the same backup")]
    Corrupt { path: PathBuf, reason: String },
    #[error("cannot start the metadata commit thread: {0}")]
    Thread(#[source] io::Error),
}

/// One durable tree in one file, for one process. There is one session, which lasts as long as the store is open;
/// ephemeral nodes of an earlier process are gone when [`EmbeddedStore::open`] returns.
///
/// After a failed commit the store *stops* until it is opened again: the writes of that commit fail with
/// [`MetadataError::OutcomeUnknown`], all later calls fail with [`MetadataError::Stopped`], and the session is lost. A
/// disk that is filling up is detected earlier: writes that add data fail with [`MetadataError::Full`] while a few MiB
/// are still free.
pub struct EmbeddedStore {
    committer: Arc<Committer>,
    close_marker: CloseMarker,
    /// Queue of the commit thread. `None` in inline mode.
    queue: Option<Arc<Queue>>,
    thread: Mutex<Option<Worker>>,
}

impl EmbeddedStore {
    /// Opens the store in directory `dir` of `disk`, creating both if necessary. The caller must ensure that no other
    /// process has the store open.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, clock: Clock, mode: Mode) -> Result<EmbeddedStore, OpenError> {
        let (database, close_marker) = file::open(&*disk, dir)?;
        let path = file::path_in(&*disk, dir);
        let committer = Arc::new(Committer::new(disk, clock, database));
        committer.remove_orphans().map_err(|error| OpenError::Io {
            doing: "remove the ephemeral nodes of an earlier process from",
            path,
            source: tables::into_io(error),
        })?;
        let queue = (mode == Mode::Threaded).then(|| Arc::new(Queue::new()));
        let thread = queue.clone().map(|queue| {
            let committer = committer.clone();
            let commit = async move || queue.run(&committer).await;
            Worker::start("metadata", TaskKind::Critical("metadata commits"), commit).map_err(OpenError::Thread)
        });
        Ok(EmbeddedStore { committer, close_marker, queue, thread: Mutex::new(thread.transpose()?) })
    }

    /// Commits what is queued and closes the file, so that it opens without a check; later calls fail with
    /// [`MetadataError::Closed`]. Blocks. Dropping the store does the same.
    pub fn close(&self) -> Result<(), MetadataError> {
        if let Some(queue) = &self.queue {
            queue.close();
        }
        if let Some(thread) = self.thread.lock().take() {
            thread.join();
        }
        let result = self.committer.check_running();
        let database = self.committer.database.write().take();
        let Some(database) = database else { return result };
        self.committer.end();
        // A database that has already failed may panic again when dropped; no more data can be lost by that.
        let closed = catch_unwind(AssertUnwindSafe(|| drop(database)));
        if result.is_ok() && closed.is_ok() {
            self.close_marker.write();
        }
        result
    }

    /// Ends the session and immediately starts a new one. For tests and simulations.
    pub async fn expire_session(&self) -> Result<(), MetadataError> {
        let session = self.committer.session.get().generation;
        self.submit(Op::EndSession { session }).await.map(drop)
    }

    /// Sets the creation time of a node to now. Unlike a deletion and a put, this cannot lose the node in a crash.
    pub async fn reset_creation_time(&self, path: &str) -> Result<(), MetadataError> {
        path::check_writable(path)?;
        self.submit(Op::ResetCreationTime { path: path.into() }).await.map(drop)
    }

    /// Returns the number of commits reported to a witness over the whole life of the store.
    ///
    /// # Errors
    /// [`MetadataError::Io`], [`MetadataError::Stopped`] and [`MetadataError::Closed`].
    pub fn commits(&self) -> Result<u64, MetadataError> {
        self.read_database(tables::commits)
    }

    /// Registers the witness that is notified of each later commit.
    ///
    /// # Panics
    /// Panics if the store already has a witness.
    pub fn set_witness(&self, witness: Witness) {
        let is_first = self.committer.witness.set(witness).is_ok();
        assert!(is_first, "a store has one witness");
    }

    /// Waits until the store stops because of a disk failure, and returns the reason. Closing the store does not end
    /// the wait.
    pub async fn stopped(&self) -> Arc<str> {
        let mut session = self.committer.session.watch();
        loop {
            if let Some(reason) = self.committer.stopped.get() {
                return reason.clone();
            }
            session.changed().await;
        }
    }

    pub fn stats(&self) -> StoreStats {
        self.committer.stats()
    }

    async fn submit(&self, op: Op) -> Result<Reply, MetadataError> {
        match &self.queue {
            Some(queue) => queue.submit(op).await,
            None => self.committer.commit(&[op]).pop().expect("one operation has one answer"),
        }
    }

    fn read<T>(&self, read: impl FnOnce(&Snapshot) -> Result<T, StorageError>) -> Result<T, MetadataError> {
        self.read_database(|database| read(&Snapshot::take(database)?))
    }

    fn read_database<T>(&self, read: impl FnOnce(&Database) -> Result<T, StorageError>) -> Result<T, MetadataError> {
        self.committer.check_running()?;
        let guard = self.committer.database.read();
        let database = guard.as_ref().ok_or(MetadataError::Closed)?;
        read(database).map_err(|error| {
            // The database is unusable after any failure, even that of a read.
            let error = tables::into_io(error);
            self.committer.stop(&error.to_string());
            MetadataError::Io(Arc::new(error))
        })
    }
}

impl Drop for EmbeddedStore {
    fn drop(&mut self) {
        // Any failure was logged when it happened.
        let _ = self.close();
    }
}

#[async_trait]
impl MetadataStore for EmbeddedStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        path::check(path)?;
        let session = self.committer.session.get().generation;
        Ok(self.read(|snapshot| snapshot.get(path))?.map(|record| record.into_node(session)))
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.submit(Op::put(path, value, expected)?).await.map(Reply::into_stat)
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        let session = self.committer.session.get().generation;
        self.submit(Op::create(path, value, mode, session)?).await.map(Reply::into_created)
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.submit(Op::delete(path, expected)?).await.map(drop)
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.submit(Op::delete_recursive(path)?).await.map(drop)
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        path::check(path)?;
        self.read(|snapshot| snapshot.children(path))
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        path::check(path)?;
        self.read(|snapshot| snapshot.exists(path))
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.committer.watchers.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.committer.session.watch()
    }

    async fn close(&self) {
        // Any failure was logged when it happened, and no caller is left that could act on it.
        let _ = EmbeddedStore::close(self);
    }
}
