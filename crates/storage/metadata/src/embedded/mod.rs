//! The durable store of one process: a tree in one file.
//!
//! `file` opens and creates the file, `checksums` knows what should be in it, `space` lays the tree out in tables, `commit` makes
//! writes durable, `copying` writes the state of one instant to another disk. Reads are served from snapshots on the calling thread and
//! never wait for a commit.
//!
//! The database is redb, with one-phase commits: a commit is one sync, and after a crash the newest root whose checksums
//! hold is the state. Every byte is verified when a store is opened: against the end mark, a checksum of the whole file, if it was
//! closed in order; otherwise page by page by the database. Processor time without optimisation: 2 ms, with 100 000 nodes 20 ms; after
//! `kill -9` 4 ms with 5 000 nodes and 160 ms with 100 000. A lone write takes 0.2 ms, a read 3 µs.
//!
//! **Invariants.** The file has its name only when it is whole. A store that has a [`Witness`] answers a write when the witness knows
//! of it. Nothing refers to bytes beyond a length that is not yet
//! durable. After a failed commit no call succeeds. What is absent on purpose: retrying a failed sync (the kernel may have
//! dropped what it could not write), and a lock on the folder (`disk::RealDisk` holds one).

mod checksums;
mod commit;
mod copying;
mod file;
mod quiet;
mod space;

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use async_trait::async_trait;
use bytes::Bytes;
use disk::Disk;
use parking_lot::Mutex;
use redb::{Database, StorageError};

use self::commit::{Core, Queue};
pub use self::copying::{CopyError, StoreCopy};
use self::file::EndMark;
pub use self::file::FILE as STORE_FILE;
use self::space::Snapshot;
use crate::tree::{Op, Reply};
use crate::{
    Clock, CreateMode, Created, Expected, MetadataError, MetadataStore, Node, SessionWatch, Stat, Watch, path,
};

/// Where this store syncs.
pub mod sync_points {
    use disk::SyncPoint;

    /// The folder of the store, in its parents.
    pub const FOLDER: SyncPoint = SyncPoint("metadata-folder");
    /// The content of a new store, before it gets its name.
    pub const CREATE: SyncPoint = SyncPoint("metadata-create");
    /// The name of a new store.
    pub const APPEAR: SyncPoint = SyncPoint("metadata-appear");
    /// A longer file, before anything refers to its new end.
    pub const GROW: SyncPoint = SyncPoint("metadata-grow");
    /// A commit; the one that callers wait for.
    pub const COMMIT: SyncPoint = SyncPoint("metadata-commit");

    /// All of them. Leaving out any one can lose what was acknowledged.
    pub const ALL: [SyncPoint; 5] = [FOLDER, CREATE, APPEAR, GROW, COMMIT];
}

/// Who performs commits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// A commit thread; what waits is committed together.
    Threaded,
    /// The calling thread, within the call: no thread and no runtime, for the simulator.
    Inline,
}

/// Counts since the store was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    pub commits: u64,
    /// Operations that those commits made durable.
    pub writes: u64,
}

/// Remembers, outside of the store, how far it was. A file whose newest commit is damaged, or an older copy of it, is a sound
/// store: only somebody else can know that there was more.
pub struct Witness {
    /// The node in which the caller notes how far the witness itself is. Of a write to it alone the witness is not told: each of the
    /// two would go on answering the other.
    pub own_node: &'static str,
    /// Makes durable how many commits there were. Blocks until then; the callers of the commit are answered afterwards. What fails
    /// here takes nothing back: an earlier number remains true.
    pub tell: Box<dyn Fn(u64) + Send + Sync>,
}

impl Witness {
    fn is_concerned(&self, ops: &[Op]) -> bool {
        ops.iter().any(|op| !matches!(op, Op::Put { path, .. } if path == self.own_node))
    }
}

/// Why the store cannot be opened. Nothing of what it holds was deleted.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot {doing} metadata store `{path}`: {source}")]
    Io { doing: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "`{path}` is not a metadata store, or its beginning is damaged: restore it from a copy, or choose another data folder"
    )]
    Foreign { path: PathBuf },
    #[error(
        "metadata store `{path}` has format {found}, but this version reads formats up to {supported}: \
         start the newer version that wrote it"
    )]
    Newer { path: PathBuf, found: u32, supported: u32 },
    #[error("metadata store `{path}` is damaged ({reason}): restore it and the log from copies of the same time")]
    Damaged { path: PathBuf, reason: String },
    #[error("cannot start the metadata commit thread: {0}")]
    Thread(#[source] io::Error),
}

/// One durable tree in one file, for one process. There is one session, which lasts as long as the store is open;
/// ephemeral nodes of an earlier process are gone when [`EmbeddedStore::open`] returns.
///
/// After a failed commit the store *stops*: the writes concerned are answered [`MetadataError::OutcomeUnknown`], all
/// later calls [`MetadataError::Stopped`], and the session is lost, until the store is opened anew. A disk that runs full is
/// noticed before: growing writes are refused with [`MetadataError::Full`] while a few MiB are left.
pub struct EmbeddedStore {
    core: Arc<Core>,
    end_mark: EndMark,
    /// None in inline mode.
    queue: Option<Arc<Queue>>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl EmbeddedStore {
    /// Opens the store in folder `dir` of `disk`, or creates both. The caller sees to it that no other process has it
    /// open.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, clock: Clock, mode: Mode) -> Result<EmbeddedStore, OpenError> {
        let (database, end_mark) = file::open(&*disk, dir)?;
        let path = file::path_in(&*disk, dir);
        let core = Arc::new(Core::new(disk, clock, database));
        core.remove_orphans().map_err(|error| OpenError::Io {
            doing: "remove the ephemeral nodes of an earlier process from",
            path,
            source: space::into_io(error),
        })?;
        let queue = (mode == Mode::Threaded).then(|| Arc::new(Queue::new()));
        let thread = queue.clone().map(|queue| {
            let core = core.clone();
            thread::Builder::new().name("metadata".into()).spawn(move || queue.run(&core)).map_err(OpenError::Thread)
        });
        Ok(EmbeddedStore { core, end_mark, queue, thread: Mutex::new(thread.transpose()?) })
    }

    /// Commits what is queued and closes the file, so that it opens without a check; later calls fail with
    /// [`MetadataError::Closed`]. Blocks. Dropping the store does the same.
    pub fn close(&self) -> Result<(), MetadataError> {
        if let Some(queue) = &self.queue {
            queue.close();
        }
        if let Some(thread) = self.thread.lock().take() {
            // A panic of the thread has been answered and reported by `Core::commit`.
            let _ = thread.join();
        }
        let result = self.core.check_running();
        let database = self.core.database.write().take();
        let Some(database) = database else { return result };
        self.core.end();
        // A database that failed before may assert so once more; it has nothing left to lose.
        let closed = catch_unwind(AssertUnwindSafe(|| drop(database)));
        if result.is_ok() && closed.is_ok() {
            self.end_mark.leave();
        }
        result
    }

    /// Ends the session and starts a new one at once, as a test or a simulation wants it.
    pub async fn expire_session(&self) -> Result<(), MetadataError> {
        let session = self.core.session.get().generation;
        self.submit(Op::EndSession { session }).await.map(drop)
    }

    /// How many commits there were of which a witness was told, in the whole life of the store.
    ///
    /// # Errors
    /// [`MetadataError::Io`], [`MetadataError::Stopped`] and [`MetadataError::Closed`].
    pub fn commits(&self) -> Result<u64, MetadataError> {
        self.read_database(space::commits)
    }

    /// From now on this witness is told of each commit. A second one is not taken.
    pub fn tell(&self, witness: Witness) {
        let is_first = self.core.witness.set(witness).is_ok();
        assert!(is_first, "a store has one witness");
    }

    /// Waits until the store has stopped, which it does when its disk fails, and says why. A store that is closed does not stop.
    pub async fn stopped(&self) -> Arc<str> {
        let mut session = self.core.session.watch();
        loop {
            if let Some(reason) = self.core.stopped.get() {
                return reason.clone();
            }
            session.changed().await;
        }
    }

    pub fn stats(&self) -> StoreStats {
        self.core.stats()
    }

    async fn submit(&self, op: Op) -> Result<Reply, MetadataError> {
        match &self.queue {
            Some(queue) => queue.submit(op).await,
            None => self.core.commit(&[op]).pop().expect("one operation has one answer"),
        }
    }

    fn read<T>(&self, read: impl FnOnce(&Snapshot) -> Result<T, StorageError>) -> Result<T, MetadataError> {
        self.read_database(|database| read(&Snapshot::take(database)?))
    }

    fn read_database<T>(&self, read: impl FnOnce(&Database) -> Result<T, StorageError>) -> Result<T, MetadataError> {
        self.core.check_running()?;
        let guard = self.core.database.read();
        let database = guard.as_ref().ok_or(MetadataError::Closed)?;
        read(database).map_err(|error| {
            // The database does not go on after a failure, not even of a read.
            let error = space::into_io(error);
            self.core.stop(&error.to_string());
            MetadataError::Io(Arc::new(error))
        })
    }
}

impl Drop for EmbeddedStore {
    fn drop(&mut self) {
        // A failure has been logged when it happened.
        let _ = self.close();
    }
}

#[async_trait]
impl MetadataStore for EmbeddedStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        path::check(path)?;
        let session = self.core.session.get().generation;
        Ok(self.read(|snapshot| snapshot.get(path))?.map(|record| record.into_node(session)))
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.submit(Op::put(path, value, expected)?).await.map(Reply::into_stat)
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        let session = self.core.session.get().generation;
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
        self.core.watchers.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.core.session.watch()
    }

    async fn close(&self) {
        // A failure has been logged when it happened, and nobody is left to whom it makes a difference.
        let _ = EmbeddedStore::close(self);
    }
}
