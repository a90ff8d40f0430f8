//! The store at one instant, written to another disk while the store goes on.

use std::io;
use std::path::Path;
use std::sync::Arc;

use disk::Disk;
use redb::{Database, Durability, ReadTransaction, StorageError};

use super::{EmbeddedStore, OpenError, file, space};
use crate::MetadataError;

/// The store at one instant; see [`EmbeddedStore::copy`]. While it is there, the store's file keeps what it refers to.
pub struct StoreCopy {
    snapshot: ReadTransaction,
}

/// Why a copy could not be written. What there is of it is of no use.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error("cannot begin a copy of the metadata store")]
    Open(#[from] OpenError),
    #[error("cannot copy the metadata store")]
    Io(#[from] io::Error),
}

impl From<StorageError> for CopyError {
    fn from(error: StorageError) -> CopyError {
        CopyError::Io(space::into_io(error))
    }
}

impl EmbeddedStore {
    /// Takes the state at this instant: every write that was ever answered, and none that is still on its way. `beside` runs at the same
    /// instant, that is, before the next commit. Waits for the commit that is on its way.
    ///
    /// # Errors
    /// [`MetadataError::Closed`], [`MetadataError::Stopped`], [`MetadataError::Io`].
    pub fn copy<T>(&self, beside: impl FnOnce() -> T) -> Result<(StoreCopy, T), MetadataError> {
        let _committing = self.core.committing.lock();
        self.core.check_running()?;
        let snapshot = self.core.database.read().as_ref().ok_or(MetadataError::Closed)?.begin_read();
        let io = |error| MetadataError::Io(Arc::new(space::into_io(space::of_transaction(error))));
        let snapshot = snapshot.map_err(io)?;
        Ok((StoreCopy { snapshot }, beside()))
    }
}

impl StoreCopy {
    /// Writes a store with this content into folder `dir` of a disk, which must not have one. On return it is durable, but for the name of
    /// its folder. `on_bytes` is told what was copied since the last time, and can end it with an error.
    ///
    /// # Errors
    /// See [`CopyError`].
    pub fn write(
        self,
        disk: &dyn Disk,
        dir: &Path,
        on_bytes: &mut dyn FnMut(u64) -> io::Result<()>,
    ) -> Result<(), CopyError> {
        let (database, end_mark) = file::open(disk, dir)?;
        self.fill(&database, on_bytes)?;
        drop(database);
        end_mark.leave();
        Ok(())
    }

    fn fill(&self, database: &Database, on_bytes: &mut dyn FnMut(u64) -> io::Result<()>) -> Result<(), StorageError> {
        let mut transaction = database.begin_write().map_err(space::of_transaction)?;
        transaction.set_durability(Durability::Immediate);
        space::copy(&self.snapshot, &transaction, on_bytes)?;
        transaction.commit().map_err(space::of_commit)
    }
}

impl std::fmt::Debug for StoreCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreCopy").finish_non_exhaustive()
    }
}
