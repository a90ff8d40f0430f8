//! One storage node: entries of ledgers, kept in one append-only log that is written once.
//!
//! Lives here: the log's files (`format`, `index`, `scan`, `open`), the rules about keys, fences, LACs and deletions and the group
//! commit ([`BookieCore`]), reads ([`BookieReader`]), the thread that runs the core ([`Bookie`]), and several log folders as one
//! storage ([`Storage`]).
//! Must never know: topics, cursors, ensembles, the metadata store; how a request travelled.
//! Read first: [`Request`], [`BookieCore`], then `core/plan.rs` for the decisions, `format.rs` for the bytes, `state.rs` for
//! what is in memory, `core/segments.rs` for how segments come and go, and `compaction.rs` for how live data is moved ([`Compactor`]).
//! Tests: `tests/` (rules, crashes at every byte, damage, full and failing disks, golden folder), tables beside the decisions.
//!
//! The log is a folder of segments. A segment takes commits until it is full, is then sealed with an index, and is freed whole when all
//! ledgers with entries in it are deleted. **Invariant:** a block that holds acknowledged bytes is not given other bytes before every byte
//! in the segment is dead and what the segment alone knew (keys, fences, LACs, deletion marks) is durable elsewhere. **Invariant:** the
//! commits alone rebuild everything; an index is only a short cut. What lives in segments that are mostly dead moves
//! to the sorted tier.

mod ahead;
mod at_hand;
mod block;
mod commit;
mod commit_stats;
mod compaction;
mod config;
mod copying;
mod core;
mod damage;
mod error;
mod format;
mod gate;
mod held;
mod histogram;
mod index;
pub mod inspect;
mod open;
mod overlap;
mod reader;
mod recent;
mod scan;
mod scrub;
mod sealed_runs;
mod shell;
mod sorted;
mod state;
mod stats;
mod storage;
mod stretches;
mod tables;

pub use crate::commit_stats::CommitStats;
pub use crate::compaction::{
    CompactionConfig, CompactionKind, CompactionNow, CompactionRate, CompactionStatus, Compactor, Rewriting, RunStatus,
    SYNC_SORTED_CONTENT, SYNC_SORTED_FOLDER, SYNC_SORTED_GONE, SYNC_SORTED_NAME, Strewn,
};
pub use crate::config::BookieConfig;
pub use crate::copying::{LogCopy, SYNC_COPIED_CONTENT, SYNC_COPIED_NAMES};
pub use crate::core::{
    BookieCore, Chore, Done, Priority, Request, SYNC_COMMIT, SYNC_FREED_NAME, SYNC_SEGMENT_HEADER, SYNC_SEGMENT_NAME,
};
pub use crate::error::{Damage, OpenError, Recovered};
pub use crate::gate::Admission;
pub use crate::held::EntryRun;
pub use crate::histogram::Distribution;
pub use crate::open::{SYNC_FOUND_COMMITS, SYNC_FOUND_NAMES, SYNC_FOUND_SORTED_NAMES, SYNC_LOG_FOLDER};
pub use crate::reader::{BookieReader, LastAddConfirmed, LogEnd};
pub use crate::scrub::{DamagedPart, ScrubConfig, ScrubFinding};
pub use crate::shell::Bookie;
pub use crate::stats::Stats;
pub use crate::storage::{
    DiskLevel, DiskSpace, DiskUseConfig, DiskUseError, FolderState, FolderStats, FoundFolder, LogFolder, LostFolder,
    OpenStorageError, Pass, STORAGE_SYNC_POINTS, SYNC_MEMBERS, ScrubStats, Storage, StorageConfig, StorageReader,
    StorageState,
};

/// Every sync that the log issues. Leaving out any of them can lose what was acknowledged.
pub const SYNC_POINTS: [disk::SyncPoint; 12] = [
    SYNC_COMMIT,
    SYNC_SEGMENT_HEADER,
    SYNC_SEGMENT_NAME,
    SYNC_FREED_NAME,
    SYNC_LOG_FOLDER,
    SYNC_FOUND_NAMES,
    SYNC_FOUND_COMMITS,
    SYNC_SORTED_FOLDER,
    SYNC_FOUND_SORTED_NAMES,
    SYNC_SORTED_CONTENT,
    SYNC_SORTED_NAME,
    SYNC_SORTED_GONE,
];
