use std::sync::Arc;

use disk::Disk;

use super::disk_use::{DiskUseConfig, DiskUseError};
use super::members::MAX_MEMBERS;
use super::settle::LostFolder;
use crate::{BookieConfig, CompactionConfig, OpenError, Recovered, ScrubConfig};

/// How a node keeps its storage.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// Of the log in each folder. What may wait in queues and be kept in memory counts for all folders together.
    pub log: BookieConfig,
    pub disk_use: DiskUseConfig,
    /// How damage is looked for in the background; `None`: not at all.
    pub scrub: Option<ScrubConfig>,
    /// Give up the folders that are lost: they are no part of the storage any more, and what was in them is said to be absent. Only an
    /// operator can decide that, after other bookies have given their copies to somebody else.
    pub accept_lost_folders: bool,
}

impl Default for StorageConfig {
    fn default() -> Self {
        StorageConfig {
            log: BookieConfig::default(),
            disk_use: DiskUseConfig::default(),
            scrub: Some(ScrubConfig::default()),
            accept_lost_folders: false,
        }
    }
}

impl StorageConfig {
    /// What each of so many folders gets.
    pub(super) fn log_of_one(&self, folders: usize) -> BookieConfig {
        let all = &self.log;
        BookieConfig {
            queue_bytes: all.queue_bytes / folders,
            queue_requests: all.queue_requests.div_ceil(folders),
            recent_bytes: all.recent_bytes / folders,
            index_cache_bytes: all.index_cache_bytes / folders,
            read_ahead_bytes: all.read_ahead_bytes / folders,
            compaction: CompactionConfig {
                memory_bytes: all.compaction.memory_bytes / folders,
                rate: all.compaction.rate.shared_by(folders),
                ..all.compaction.clone()
            },
            ..all.clone()
        }
    }
}

/// One folder of a storage.
#[derive(Clone)]
pub struct LogFolder {
    /// As the operator wrote it into the configuration: for messages and metrics.
    pub path: String,
    /// The log lies in the folder [`BookieConfig::folder`] of it, beside the list of all folders. Or why it cannot be used.
    pub disk: Result<Arc<dyn Disk>, Arc<str>>,
}

impl std::fmt::Debug for LogFolder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogFolder").field("path", &self.path).finish_non_exhaustive()
    }
}

/// What was found in one folder when a storage was opened.
#[derive(Clone, Debug)]
pub struct FoundFolder {
    pub path: String,
    /// Whoever opened the storage logs the damage. That a folder is lost has been logged.
    pub found: Result<Recovered, LostFolder>,
}

/// Why a storage cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenStorageError {
    #[error("no log folder is configured: name at least one")]
    NoFolder,
    #[error("too many log folders: {given}, at most {} are possible", MAX_MEMBERS)]
    TooManyFolders { given: usize },
    #[error("`{folder}` is named twice as a log folder")]
    SameFolder { folder: String },
    #[error(transparent)]
    DiskUse(#[from] DiskUseError),
    /// The folders were not touched.
    #[error("the log folders belong to different storages: name only those of one of them")]
    Mixed,
    #[error("no log folder can be used; {}", .folders.iter().map(|(path, why)| format!("`{path}`: {why} ({})", why.way_out())).collect::<Vec<_>>().join("; "))]
    NoneUsable { folders: Vec<(String, LostFolder)> },
    #[error("cannot start the log")]
    Log(#[source] OpenError),
}
