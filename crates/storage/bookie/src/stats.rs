//! Counters and statistics of one log, the append-only store in one of a bookie's log directories. A log consists of
//! *segment* files; those that compaction wrote form its *sorted tier*.

use std::sync::atomic::{AtomicU64, Ordering};

/// The live counters behind [`Stats`]. They are read one by one, so a snapshot may be slightly inconsistent.
#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) commits: AtomicU64,
    pub(crate) syncs: AtomicU64,
    pub(crate) entries: AtomicU64,
    pub(crate) entry_bytes: AtomicU64,
    pub(crate) written_bytes: AtomicU64,
    pub(crate) reads: AtomicU64,
    pub(crate) reads_from_disk: AtomicU64,
    pub(crate) damaged_reads: AtomicU64,
    pub(crate) write_failures: AtomicU64,
    pub(crate) queue_bytes: AtomicU64,
    pub(crate) queue_requests: AtomicU64,
    pub(crate) free_segments: AtomicU64,
    /// The limit of a commit, or 0 until a load has set it.
    pub(crate) commit_limit_bytes: AtomicU64,
    /// 1 while the log refuses entries, otherwise 0.
    pub(crate) read_only: AtomicU64,
    /// The size of the segments that were freed without a merge, because all their ledgers were deleted.
    pub(crate) reclaimed_by_deletion_bytes: AtomicU64,
}

impl Counters {
    pub(crate) fn wanted_window_bytes(&self) -> usize {
        2 * self.commit_limit_bytes.load(Ordering::Relaxed) as usize
    }

    pub(crate) fn add(counter: &AtomicU64, n: u64) {
        counter.fetch_add(n, Ordering::Relaxed);
    }

    pub(crate) fn set(counter: &AtomicU64, n: u64) {
        counter.store(n, Ordering::Relaxed);
    }
}

/// What a bookie has done since it was opened, and what it holds now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// The number of durable commits, each a batch of records with one write and one fsync.
    pub commits: u64,
    /// Fsyncs of files and directories, including those of commits.
    pub syncs: u64,
    /// The number of acknowledged entries.
    pub entries: u64,
    /// The size of the acknowledged entries as received, headers included.
    pub entry_bytes: u64,
    /// All bytes that the log wrote to disk.
    pub written_bytes: u64,
    /// The number of entries returned to readers.
    pub reads: u64,
    /// The number of disk reads for entries. One may cover several entries.
    pub reads_from_disk: u64,
    /// The number of reads that found a corrupt entry.
    pub damaged_reads: u64,
    /// The number of commits whose write or fsync failed with an unknown outcome.
    pub write_failures: u64,
    /// The size of the requests that are waiting for the log thread.
    pub queue_bytes: u64,
    /// The number of requests that are waiting for the log thread.
    pub queue_requests: u64,
    /// The number of ledgers that are not deleted.
    pub ledgers: u64,
    /// The number of entries of those ledgers. An entry that was written to two segments counts twice.
    pub stored_entries: u64,
    /// The size of what is cached for readers: the latest commits, and the spans of segments that readers want.
    pub read_cache_bytes: u64,
    /// Segments of the log that hold commits.
    pub segments: u64,
    /// Segments waiting for reuse.
    pub free_segments: u64,
    /// The total file size of the log's segments that hold commits.
    pub segment_bytes: u64,
    /// The number of segments in the sorted tier.
    pub sorted_segments: u64,
    /// The total file size of the sorted segments.
    pub sorted_bytes: u64,
    /// The total size of the records of live entries, in both tiers. After a deletion it may stay too high for a while
    /// if the summaries exceed [`crate::BookieConfig::summary_bytes`].
    pub live_bytes: u64,
    /// Whether adds are refused at the moment.
    pub read_only: bool,
}

impl Stats {
    /// Adds another log's statistics. The sum is read-only only if both are.
    pub(crate) fn add(&mut self, other: &Stats) {
        let Stats {
            commits,
            syncs,
            entries,
            entry_bytes,
            written_bytes,
            reads,
            reads_from_disk,
            damaged_reads,
            write_failures,
            queue_bytes,
            queue_requests,
            ledgers,
            stored_entries,
            read_cache_bytes,
            segments,
            free_segments,
            segment_bytes,
            sorted_segments,
            sorted_bytes,
            live_bytes,
            read_only,
        } = other;
        self.commits += commits;
        self.syncs += syncs;
        self.entries += entries;
        self.entry_bytes += entry_bytes;
        self.written_bytes += written_bytes;
        self.reads += reads;
        self.reads_from_disk += reads_from_disk;
        self.damaged_reads += damaged_reads;
        self.write_failures += write_failures;
        self.queue_bytes += queue_bytes;
        self.queue_requests += queue_requests;
        self.ledgers += ledgers;
        self.stored_entries += stored_entries;
        self.read_cache_bytes += read_cache_bytes;
        self.segments += segments;
        self.free_segments += free_segments;
        self.segment_bytes += segment_bytes;
        self.sorted_segments += sorted_segments;
        self.sorted_bytes += sorted_bytes;
        self.live_bytes += live_bytes;
        self.read_only &= read_only;
    }
}
