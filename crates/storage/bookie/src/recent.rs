//! A cache of the log's most recent commits (the buffers that it wrote). Tailing reads, which follow closely behind the
//! writer, are served as slices of them.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::Bytes;
use disk::BLOCK;

use crate::format::{RECORD_HEAD_LEN, SegmentId};
use crate::index::Location;

/// The cache size while there are no readers. Memory that is reused soon is still in the CPU caches, which saves a
/// tenth of the CPU time.
const UNREAD_BYTES: usize = 256 << 10;

/// After a read, the full size limit applies until this many times the limit has been written.
const ROUNDS_AFTER_READ: usize = 16;

/// The most recent commits, within a size limit that shrinks while no reader uses them.
#[derive(Debug, Default)]
pub(crate) struct RecentCommits {
    /// Segment, offset in it, bytes; oldest first.
    commits: VecDeque<(SegmentId, u64, Bytes)>,
    /// The memory of `commits`.
    bytes: usize,
    /// Whether a lookup happened since the last commit.
    was_read: AtomicBool,
    /// The full size limit applies until this many more bytes have been committed.
    full_limit_for_bytes: usize,
}

impl RecentCommits {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push(&mut self, segment: SegmentId, offset: u64, commit: Bytes, limit_bytes: usize) {
        if std::mem::take(self.was_read.get_mut()) {
            self.full_limit_for_bytes = limit_bytes.saturating_mul(ROUNDS_AFTER_READ);
        }
        let limit_bytes = if self.full_limit_for_bytes > 0 { limit_bytes } else { limit_bytes.min(UNREAD_BYTES) };
        self.full_limit_for_bytes = self.full_limit_for_bytes.saturating_sub(commit.len());
        self.bytes += memory_bytes(&commit);
        self.commits.push_back((segment, offset, commit));
        self.shrink_to(limit_bytes);
    }

    /// Keeps only the newest commits. Slow writes would otherwise fill the cache with those of days.
    pub(crate) fn release_idle_memory(&mut self) {
        self.shrink_to(UNREAD_BYTES);
        self.commits.shrink_to_fit();
    }

    fn shrink_to(&mut self, limit_bytes: usize) {
        while self.bytes > limit_bytes {
            let Some((_, _, oldest)) = self.commits.pop_front() else { break };
            self.bytes -= memory_bytes(&oldest);
        }
    }

    /// Whether the record is not older than all cached commits. This is much cheaper than [`Self::get`].
    pub(crate) fn may_hold(&self, segment: SegmentId, location: Location) -> bool {
        self.commits.front().is_some_and(|(id, offset, _)| (*id, *offset) <= (segment, location.offset.into()))
    }

    pub(crate) fn get(&self, segment: SegmentId, location: Location) -> Option<Bytes> {
        self.was_read.store(true, Relaxed);
        let record = u64::from(location.offset);
        let behind = self.commits.partition_point(|(id, offset, _)| (*id, *offset) <= (segment, record));
        let (id, offset, commit) = self.commits.get(behind.checked_sub(1)?)?;
        let start = usize::try_from(record - offset).ok().filter(|_| *id == segment)? + RECORD_HEAD_LEN;
        let end = start + location.len as usize;
        (end <= commit.len()).then(|| commit.slice(start..end))
    }
}

/// Aligning a buffer takes one more block, which doubles the memory of a small commit.
fn memory_bytes(commit: &Bytes) -> usize {
    commit.len() + BLOCK
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_full_limit_applies_only_while_there_are_readers() {
        const LIMIT: usize = 1 << 20;
        let (mut recent, block, mut offset) = (RecentCommits::default(), Bytes::from(vec![0; 4096]), 0);
        let mut write = |recent: &mut RecentCommits, bytes: usize| {
            for _ in 0..bytes / block.len() {
                recent.push(SegmentId(1), offset, block.clone(), LIMIT);
                offset += block.len() as u64;
            }
            recent.bytes
        };
        let at = |offset: usize| Location { offset: offset as u32, len: 100 };
        assert_eq!(write(&mut recent, LIMIT), UNREAD_BYTES);
        assert_eq!(recent.get(SegmentId(1), at(0)), None);
        assert_eq!(write(&mut recent, LIMIT), LIMIT);
        // Half of the memory of such small commits goes to their alignment.
        assert_eq!(recent.get(SegmentId(1), at(LIMIT * 3 / 2)), Some(block.slice(..100)));
        assert_eq!(recent.get(SegmentId(1), at(LIMIT * 3 / 2 - 4096)), None);
        recent.release_idle_memory();
        assert_eq!(recent.bytes, UNREAD_BYTES);
        assert_eq!(write(&mut recent, 16 * LIMIT), LIMIT);
        assert_eq!(write(&mut recent, 4096), UNREAD_BYTES);
    }
}
