//! The settings of one log, the append-only store of a bookie's entries. The log is a directory of *segment* files and
//! is written in *commits* (one fsync each). Compaction moves entries to the *sorted tier*, a second
//! directory of segments.

use std::path::PathBuf;
use std::time::Duration;

use crate::compaction::CompactionConfig;
use crate::corruption::Trail;
use crate::{CommitReport, OpenError};

/// The settings of a bookie's log. [`BookieConfig::default`] suits production; tests use small values.
#[derive(Clone, Debug)]
pub struct BookieConfig {
    /// The log's directory, relative to the disk's root. Only the last component is created; its parent must exist.
    pub folder: PathBuf,
    /// The sorted tier's directory, relative to the root of that tier's disk. Only the last component is created; its
    /// parent must exist.
    pub sorted_folder: PathBuf,
    /// The size of a new segment file in bytes, a multiple of the block size. Existing segments keep their size.
    pub segment_bytes: u64,
    /// A commit takes no further request once it is this long, in bytes. A single entry may be longer.
    pub commit_bytes: usize,
    /// Under load, the limit of a commit grows up to this many bytes if the disk's latency requires it.
    pub max_commit_bytes: usize,
    /// The maximum bytes of entries queued for the log thread. Further adds are refused.
    pub queue_bytes: usize,
    /// The maximum number of requests queued for the log thread. Further adds are refused.
    pub queue_requests: usize,
    /// Whether [`Bookie::add_all_maybe_inline`](crate::Bookie::add_all_maybe_inline) may commit on its caller's thread.
    pub allow_inline_commits: bool,
    /// Whether new segments are filled with zeros ahead of the commits while the load is low, if that pays.
    pub prefill: bool,
    /// How long a fast stream of tiny requests may wait to share a block. More than a millisecond is never used.
    pub max_group_wait: Duration,
    /// Bytes of recent commits kept in memory for tailing reads, as long as such reads occur.
    pub recent_bytes: usize,
    /// Bytes of index tables of sealed segments kept in memory for reads of old entries.
    pub index_cache_bytes: usize,
    /// Bytes of summaries of sealed segments kept in memory. A summary takes 16 bytes for each ledger in its segment,
    /// and those that do not fit are read from disk when they are needed.
    pub summary_bytes: usize,
    /// Bytes of segments kept in memory for the readers of interleaved ledgers, and ahead of readers of single entries.
    /// With less than 2 MB, nothing is kept.
    pub read_ahead_bytes: usize,
    /// Entries are refused while the disk has fewer free bytes than this, or than half of this plus the live bytes of
    /// the fullest segment. That space is for fences, deletions, compaction and
    /// entries of [`Priority::Reserve`](crate::Priority).
    pub reserve_bytes: u64,
    /// The number of dead segments kept for reuse. Further ones are removed, unless [more are expected to be
    /// needed](crate::BookieStateMachine::set_expected_bytes). A nearly full disk keeps fewer.
    pub pool_segments: usize,
    /// The number that seeds the checksums of a new log; `None` picks a random one. Only simulations set it.
    pub log_number: Option<u64>,
    /// Whether to give up the data in corrupt ranges of the log. Entries that are not found elsewhere are then reported
    /// as absent, and ledger recovery closes ledgers before them. Only an operator can make this decision.
    pub accept_corruption: bool,
    /// Whether a recovery add brings a deleted ledger back, fenced. The bookie of a cluster deletes its surplus copy of a
    /// ledger that lives on, and may have to store it again. Entries from before the deletion may then reappear.
    pub revives_ledgers: bool,
    /// See [`CompactionConfig`].
    pub compaction: CompactionConfig,
    /// Called after each commit of a [`Bookie`](crate::Bookie), on the thread that made it. It must be quick.
    pub on_commit: Option<fn(&CommitReport<'_>)>,
}

impl Default for BookieConfig {
    fn default() -> Self {
        BookieConfig {
            folder: PathBuf::from("log"),
            sorted_folder: PathBuf::from("sorted"),
            segment_bytes: 64 << 20,
            commit_bytes: 1 << 20,
            max_commit_bytes: 34 << 20,
            queue_bytes: 64 << 20,
            queue_requests: 100_000,
            allow_inline_commits: true,
            prefill: true,
            max_group_wait: Duration::from_millis(1),
            recent_bytes: 8 << 20,
            index_cache_bytes: 8 << 20,
            summary_bytes: 8 << 20,
            read_ahead_bytes: 16 << 20,
            reserve_bytes: 64 << 20,
            pool_segments: 4,
            log_number: None,
            accept_corruption: false,
            revives_ledgers: false,
            compaction: CompactionConfig::default(),
            on_commit: None,
        }
    }
}

const MIN_SEGMENT_BYTES: u64 = 32 << 10;
const MAX_SEGMENT_BYTES: u64 = 1 << 30;

impl BookieConfig {
    pub(crate) fn check(&self) -> Result<(), OpenError> {
        let range = MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES;
        if !range.contains(&self.segment_bytes) || !self.segment_bytes.is_multiple_of(disk::BLOCK as u64) {
            return Err(OpenError::SegmentBytes {
                given: self.segment_bytes,
                least: *range.start(),
                most: *range.end(),
            });
        }
        Ok(())
    }

    /// Returns [`Self::max_commit_bytes`] for clients that may have `window_bytes` of adds in progress. One commit is
    /// written while the next is received. A commit is a second copy of its adds, for which a small server has no memory.
    pub fn max_commit_for(window_bytes: usize) -> usize {
        window_bytes.saturating_sub(28 << 20) / 2
    }

    /// The longest entry that fits into a segment of its own, in bytes.
    pub fn max_entry_bytes(&self) -> usize {
        // The header, footer, commit header, padding, one index slot and one ledger state total well under seven
        // blocks.
        let segment_bytes = usize::try_from(self.segment_bytes).unwrap_or(usize::MAX);
        segment_bytes - 7 * disk::BLOCK - Trail::max_len(segment_bytes)
    }
}
