//! Divides the free space of a log's disks between new entries, the writes that free space, and compaction.
//!
//! A merge needs space for its output before it frees anything. Any segment may become worth merging after the disk has
//! filled, so entries are refused while there is still space to merge the segment with the most live bytes.
//!
//! | Free space, from zero upwards | May be used by |
//! |---|---|
//! | a quarter of the reserve | fences, deletions and the metadata store |
//! | a sixteenth of the reserve, and the largest merge | also a merge of one segment, if no other merge fits |
//! | up to [`Shared::kept_bytes`], at least three sixteenths of the reserve | also entries of [`Priority::Reserve`](crate::Priority) |
//! | the rest, [`Shared::spare_bytes`] | entries, and merges for half of it |
//!
//! Other programs keep to none of this. Whatever they take above the first row, entries of
//! [`Priority::Reserve`](crate::Priority) get a sixteenth of the reserve each time the disk fills, and after each start.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::compaction::output_bytes;
use crate::reader::Shared;
use crate::state::{CompactionRole, Segment, Tier};

/// What a log keeps free besides its reserve.
#[derive(Debug, Default)]
pub(crate) struct Headroom {
    /// The output of a merge of the segment with the most live bytes. Only the log thread changes it.
    merge_bytes: AtomicU64,
    /// The free bytes below which the log's `Storage` refuses entries, because of its usage threshold.
    threshold_bytes: AtomicU64,
    /// What is left of the last [`Shared::measure_reserve_room`]. Only the log thread changes it.
    reserve_room: AtomicU64,
    /// The bytes that have been added to the reserve since other entries last had room. Only the log thread changes it.
    reserve_taken: AtomicU64,
    /// The result of the last [`Shared::measure_spare_bytes`], for threads that must not wait for the disk.
    pub(crate) measured_spare_bytes: Mutex<Option<u64>>,
}

impl Headroom {
    /// Accounts for a segment that has grown since the last [`Shared::measure_headroom`].
    pub(crate) fn include(&self, segment: &Segment) {
        self.merge_bytes.fetch_max(output_bytes(segment), Ordering::Relaxed);
    }

    pub(crate) fn take_reserve_room(&self, bytes: u64) {
        self.reserve_room.store(self.reserve_room.load(Ordering::Relaxed).saturating_sub(bytes), Ordering::Relaxed);
        self.reserve_taken.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn set_threshold_bytes(&self, bytes: u64) {
        self.threshold_bytes.store(bytes, Ordering::Relaxed);
    }
}

impl Shared {
    /// The most live bytes that a segment may have, because the space to merge it stays free for as long as it lives.
    pub(crate) fn max_live_bytes(&self) -> u64 {
        (self.sorted_disk.total_bytes().unwrap_or(0) / 32).max(self.config.segment_bytes)
    }

    /// No space is kept for the larger segments of earlier releases, which could stop writes on a half-empty disk.
    pub(crate) fn measure_headroom(&self) {
        let limit = self.max_live_bytes();
        let state = self.state.read();
        let bytes = state.segments.values().filter(|segment| segment.live.bytes() <= limit).map(output_bytes).max();
        self.headroom.merge_bytes.store(bytes.unwrap_or(0), Ordering::Relaxed);
    }

    /// The bytes on the tier's disk that new entries must leave free.
    pub(crate) fn kept_bytes(&self, tier: Tier) -> u64 {
        let reserve = self.config.reserve_bytes;
        if tier == Tier::Log && self.has_separate_tiers() {
            return reserve;
        }
        // Of this half, a merge leaves one half alone. The other is for the commits of a full log.
        reserve.max(reserve / 2 + self.headroom.merge_bytes.load(Ordering::Relaxed))
    }

    /// Returns how far the log's free space is above [`Shared::kept_bytes`], or `None` if it is below. A disk that cannot
    /// be measured has room.
    pub(crate) fn measure_entry_room(&self) -> Option<u64> {
        let room = self.disk.available_bytes().unwrap_or(u64::MAX).checked_sub(self.kept_bytes(Tier::Log))?;
        self.headroom.reserve_room.store(self.least_reserve_room(), Ordering::Relaxed);
        self.headroom.reserve_taken.store(0, Ordering::Relaxed);
        Some(room)
    }

    /// Returns the bytes that a full log can take as entries of [`Priority::Reserve`](crate::Priority).
    pub(crate) fn measure_reserve_room(&self) -> u64 {
        let Headroom { merge_bytes, reserve_room, reserve_taken, .. } = &self.headroom;
        let available = self.disk.available_bytes().unwrap_or(0);
        let merge_bytes = if self.has_separate_tiers() { 0 } else { merge_bytes.load(Ordering::Relaxed) };
        let untouched = self.config.reserve_bytes / 2 - self.least_reserve_room() + merge_bytes;
        let mut room = available.saturating_sub(untouched);
        let left = reserve_room.load(Ordering::Relaxed).min(self.least_reserve_room());
        // A merge in progress fills the space that was kept for it, which must not count a second time.
        if room < left && self.is_merging() {
            room = left;
        }
        reserve_room.store(room, Ordering::Relaxed);
        // Space for a merge is of no use while nobody can write the policy or the offset that makes entries dead.
        let assured = (self.config.reserve_bytes / 16).saturating_sub(reserve_taken.load(Ordering::Relaxed));
        room.max(assured.min(available.saturating_sub(self.config.reserve_bytes / 4)))
    }

    /// The room that entries of [`Priority::Reserve`](crate::Priority) have when other entries have filled the disk.
    fn least_reserve_room(&self) -> u64 {
        self.config.reserve_bytes / 16 * 3
    }

    fn is_merging(&self) -> bool {
        let is_superseded = |segment: &Segment| segment.role == CompactionRole::Superseded;
        self.compaction.is_merging() || self.state.read().segments.values().any(is_superseded)
    }

    /// The bytes that can be added to the tier's disk before entries are refused.
    pub(crate) fn spare_bytes(&self, tier: Tier) -> io::Result<u64> {
        let has_threshold = tier == Tier::Log || !self.has_separate_tiers();
        let threshold = if has_threshold { self.headroom.threshold_bytes.load(Ordering::Relaxed) } else { 0 };
        Ok(self.tier(tier).0.available_bytes()?.saturating_sub(self.kept_bytes(tier).max(threshold)))
    }

    /// Returns and remembers the spare bytes of the log. The log thread calls this every few seconds while it has work.
    pub(crate) fn measure_spare_bytes(&self) -> Option<u64> {
        let bytes = self.spare_bytes(Tier::Log).ok();
        *self.headroom.measured_spare_bytes.lock() = bytes;
        bytes
    }

    /// Whether the sorted tier is on another file system than the log. Two [`disk::Disk`]s may share one.
    pub(crate) fn has_separate_tiers(&self) -> bool {
        self.config.compaction.sort_immediately
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use disk::simulated::SimDisk;

    use super::*;
    use crate::BookieConfig;

    #[test]
    fn the_reserve_the_largest_merge_and_the_threshold_limit_the_spare_bytes() {
        // The disk has 1000 bytes free, and the reserve is 64.
        for (is_separate, merge_bytes, threshold_bytes, log, sorted) in [
            (false, 10, 0, 936, 936),
            (false, 100, 50, 868, 868),
            (false, 100, 500, 500, 500),
            (true, 100, 0, 936, 868),
            (true, 100, 500, 500, 868),
        ] {
            let (disk, mut config) = (SimDisk::new(0), BookieConfig { reserve_bytes: 64, ..BookieConfig::default() });
            disk.set_capacity_bytes(Some(1000));
            config.compaction.sort_immediately = is_separate;
            let shared = Shared::new(config, Arc::new(disk.clone()), Arc::new(disk), 1);
            shared.headroom.merge_bytes.store(merge_bytes, Ordering::Relaxed);
            shared.headroom.set_threshold_bytes(threshold_bytes);
            assert_eq!([Tier::Log, Tier::Sorted].map(|tier| shared.spare_bytes(tier).unwrap()), [log, sorted]);
        }
    }
}
