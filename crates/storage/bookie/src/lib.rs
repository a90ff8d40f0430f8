//! A bookie's storage engine: ledger entries in an append-only log, where what dies young is written once.
//!
//! This crate contains the log's files (`format`, `index`, `scan`, `open`), the group commit and the rules for master
//! keys, fences, LACs and deletions ([`BookieStateMachine`]), reads ([`BookieReader`]), compaction ([`Compactor`]), the
//! threads that drive them ([`Bookie`]), and the combination of several log directories into one storage ([`Storage`]).
//! It must not depend on topics, cursors, ensembles, the metadata store, or how a request was transported.
//!
//! Read [`Request`] and [`BookieStateMachine`] first, then `state_machine/plan.rs` for the decisions, `format.rs` for
//! the on-disk format, `state.rs` for the in-memory state and `state_machine/segments.rs` for the life cycle of
//! segments. `tests/` covers the rules, crashes at every byte, deletions and merges inside every read, corruption, full
//! and failing disks, and a golden log directory. Table tests are beside the code that makes each decision.
//! `crates/testing/sim/tests/node.rs` crashes a whole node at every write, and `cargo xtask soak small-disk` checks
//! that reclaiming keeps up.
//!
//! The log is a directory of segment files. The *active* segment receives commits until it is full and is then *sealed*
//! with an index. An entry is *live* until its ledger is deleted, and *dead* afterwards. A segment is freed as a whole
//! when all its entries are dead. Compaction moves the live entries of mostly dead or interleaved segments to the *sorted
//! tier*, in whose segments the entries of a ledger are adjacent.
//!
//! # Invariants
//!
//! - A block that holds acknowledged bytes is not overwritten with other bytes until everything in its segment is dead
//!   and the state that only this segment held (master keys, fences, LACs, tombstones) is durable elsewhere.
//! - The commits alone are enough to rebuild all state; an index only speeds that up.
//! - Compaction frees a segment only after the sorted segment that replaces it is durable, directory entry included,
//!   and recorded in the log.
//! - After a failed write or fsync, nothing is retried as if the data were on disk; the outcome is reported as unknown.
//! - "No such entry" is a proof of absence. Corruption, loss and doubt have their own errors.
//! - A ledger lives in one log directory. Before it is created, every other directory has recorded a higher ledger id,
//!   so that after the loss of a directory the ledgers that may have been in it can be distinguished from new ones.
//! - A lookup returns a *handle*, which is the only way to a segment's file. No segment is freed while a read, a merge,
//!   scrubbing or a backup has one, so nothing is retried because a file has moved.
//! - Only the thread that owns the log changes the state, except that whoever finds corruption records it.
//! - Entries never take the disk space that compaction needs to merge any one segment.
//! - A commit never waits for the scheduler. All other reads and writes of entries in a running log do.
//! - On purpose, there is no switch to turn fsync off, and `Ok` always means durable. Only an add that asks for it is delayed.
//!
//! # Where to start a change
//!
//! - The on-disk format: `format.rs`; this needs a new format version.
//! - Master keys, fences and the content of a commit: `state_machine/plan.rs`.
//! - Which thread writes a group commit: `driver/log.rs`; `commit_stats.rs` measures its latency.
//! - How long a group commit is: `commit_limit.rs`. Its buffers: `pieces.rs`. When it waits: `driver/pace.rs`,
//!   `driver/gathering.rs`.
//! - Which adds are answered from memory first: `driver/write_cache.rs`.
//! - Whether segments are filled with zeros: `prefill.rs`.
//! - Who gets the disk's time: `scheduler.rs`; the reasons are in `docs/decisions/disk-scheduler.md`.
//! - Who keeps a segment from being freed: `segment_file.rs`. How other threads change the state:
//!   `state_machine/changes.rs`. What a backup keeps: `copying.rs`.
//! - What survives a crash: `state.rs`, `open.rs`.
//! - Which ledgers corruption may have affected: `corruption.rs`, `scan.rs`, `LogState::missing_entry_error`.
//!   [`BookieStateMachine::mark_end`] distinguishes corruption from a torn write.
//! - Background scrubbing: `scrub.rs` (what is verified), `storage/scrubbing.rs` and
//!   `storage/scrub_progress.rs` (when and how fast).
//! - Where an entry is in a sealed segment: `index.rs`, `sealed_runs.rs`, `index_cache.rs`. Which segment holds it:
//!   `segment_list.rs`, `overlap.rs`.
//! - How much of the sealed segments' indexes stays in memory: `summaries.rs`, `run_pages.rs`.
//! - Which bytes a read fetches, and what readers share: `span_cache.rs`; `reader/stretch.rs` performs its plans, and the
//!   reasons are in `docs/decisions/reading.md`. Entries that were just written: `recent.rs`.
//! - Compaction and the sorted tier: `compaction.rs`, `compaction/`; the reasons are in `docs/decisions/compaction.md`.
//! - Which live segments are sorted: `compaction/sorting.rs`.
//! - How much disk space stays free: `space.rs`. When dead bytes cannot wait: `compaction/pressure.rs`.
//! - Returning dead space and memory to the system: [`BookieStateMachine::release_idle_resources`] and
//!   [`BookieStateMachine::set_expected_bytes`]; `driver/load.rs` decides when.
//! - Which log directory a ledger lives in: `storage.rs`, `storage/routes.rs`.
//! - Which log directories belong together, and the handling of a lost one: `storage/reconcile.rs`,
//!   `storage/members.rs` (which has its own format version).
//! - When a directory is full or the storage is read-only: `storage/disk_use.rs`.

mod admission;
mod block;
mod commit_limit;
mod commit_report;
mod commit_stats;
mod compaction;
mod config;
mod copying;
mod corruption;
mod driver;
mod entry_list;
mod error;
mod format;
#[doc(hidden)]
pub mod fuzz;
mod histogram;
mod index;
mod index_cache;
pub mod inspect;
mod open;
mod overlap;
mod pieces;
mod prefill;
mod reader;
mod recent;
mod run_pages;
mod scan;
mod scheduler;
mod scrub;
mod sealed_runs;
mod segment_file;
mod segment_list;
mod sorted;
mod space;
mod span_cache;
mod state;
mod state_machine;
mod stats;
mod storage;
mod summaries;

pub use crate::admission::Admission;
pub use crate::commit_report::CommitReport;
pub use crate::commit_stats::CommitStats;
pub use crate::compaction::{
    CompactionConfig, CompactionKind, CompactionNow, CompactionRate, CompactionStatus, Compactor, PeriodicCompaction,
    RunStatus, SYNC_SORTED_CONTENT, SYNC_SORTED_FOLDER, SYNC_SORTED_GONE, SYNC_SORTED_NAME,
};
pub use crate::config::BookieConfig;
pub use crate::copying::{LogCopy, SYNC_COPIED_CONTENT, SYNC_COPIED_NAMES};
pub use crate::driver::Bookie;
pub use crate::entry_list::EntryRun;
pub use crate::error::{Corruption, OpenError, Recovered};
pub use crate::histogram::Distribution;
pub use crate::open::{
    LogFinding, SYNC_FOUND_COMMITS, SYNC_FOUND_NAMES, SYNC_FOUND_SORTED_NAMES, SYNC_LOG_FOLDER, identify_log,
};
pub use crate::reader::{BookieReader, LastAddConfirmed, LogEnd};
pub use crate::scheduler::{Account, DiskUsage, IoClass};
pub use crate::scrub::{CorruptPart, ScrubConfig, ScrubFinding};
pub use crate::state_machine::{
    BookieStateMachine, NextTick, Priority, Request, RequestCallback, SYNC_COMMIT, SYNC_FREED_NAME,
    SYNC_SEGMENT_HEADER, SYNC_SEGMENT_NAME,
};
pub use crate::stats::Stats;
pub use crate::storage::{
    DiskLevel, DiskSpace, DiskUseConfig, DiskUseError, Doubts, FolderState, FolderStats, FoundFolder, LogFolder,
    LostFolder, Occupancy, OpenStorageError, STORAGE_SYNC_POINTS, SYNC_MEMBERS, ScrubPass, ScrubStats, Storage,
    StorageConfig, StorageReader, StorageState,
};

/// Every fsync that the log issues. Skipping any of them can lose acknowledged data.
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
