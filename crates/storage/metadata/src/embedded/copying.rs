//! Point-in-time copies of the embedded store, written to another disk while the store keeps running.

use std::io;
use std::path::Path;
use std::sync::Arc;

use disk::Disk;
use redb::{Database, Durability, ReadTransaction, StorageError};

use super::{EmbeddedStore, OpenError, file, tables};
use crate::MetadataError;

/// A point-in-time snapshot of the store; see [`EmbeddedStore::copy`]. While it exists, the store's file retains the
/// pages that the snapshot refers to.
pub struct StoreCopy {
    snapshot: ReadTransaction,
}

/// Why a copy could not be written. A partial copy is unusable.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("cannot begin a copy of the metadata store")]
    Open(#[from] OpenError),
    #[error("cannot copy the metadata store")]
    Io(#[from] io::Error),
}

impl From<StorageError> for CopyError {
    fn from(error: StorageError) -> CopyError {
        CopyError::Io(tables::into_io(error))
    }
}

impl EmbeddedStore {
    /// Waits for the commit in progress and takes a snapshot, which contains every acknowledged write and no write that
    /// is still queued. `while_paused` runs at the same instant, that is, before the next commit.
    ///
    /// # Errors
    /// [`MetadataError::Closed`], [`MetadataError::Stopped`], [`MetadataError::Io`].
    pub fn copy<T>(&self, while_paused: impl FnOnce() -> T) -> Result<(StoreCopy, T), MetadataError> {
        let _committing = self.committer.committing.lock();
        self.committer.check_running()?;
        let snapshot = self.committer.database.read().as_ref().ok_or(MetadataError::Closed)?.begin_read();
        let io = |error| MetadataError::Io(Arc::new(tables::into_io(tables::from_transaction_error(error))));
        let snapshot = snapshot.map_err(io)?;
        Ok((StoreCopy { snapshot }, while_paused()))
    }
}

impl StoreCopy {
    /// Writes the snapshot as a new store into directory `dir` of `disk`, which must not contain a store yet. On return
    /// the store is durable, except for the directory entry of `dir` itself. `on_bytes` receives the number of bytes
    /// copied since its last call, and can abort the copy by returning an error.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub fn write(
        self,
        disk: &dyn Disk,
        dir: &Path,
        on_bytes: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> Result<(), CopyError> {
        let (database, close_marker) = file::open(disk, dir)?;
        self.fill(&database, on_bytes)?;
        drop(database);
        close_marker.write();
        Ok(())
    }

    fn fill(&self, database: &Database, on_bytes: &mut dyn FnMut(u64) -> io::Result<()>) -> Result<(), StorageError> {
        let mut transaction = database.begin_write().map_err(tables::from_transaction_error)?;
        transaction.set_durability(Durability::Immediate);
        tables::copy(&self.snapshot, &transaction, on_bytes)?;
        transaction.commit().map_err(tables::from_commit_error)
    }
}

impl std::fmt::Debug for StoreCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreCopy").finish_non_exhaustive()
    }
}
