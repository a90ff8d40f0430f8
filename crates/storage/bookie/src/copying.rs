//! Copies a snapshot of the log's segment files to another disk, for a backup, while the log keeps running.
//!
//! The segments of the snapshot are *pinned*: a segment is neither removed nor recycled until it has been copied, even
//! if its entries are deleted. The copy opens like the log would after a crash at the time of the snapshot.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;

use disk::{BLOCK, Disk, FileCopy, OpenMode, SyncPoint};
use parking_lot::{Mutex, MutexGuard};

use crate::corruption::Trail;
use crate::format::{SegmentId, SegmentStamp};
use crate::pieces;
use crate::reader::Shared;
use crate::state::{Index, LogState, Segment, Tier};
use crate::{BookieReader, IoClass};

/// Makes a copied segment's content durable.
pub const SYNC_COPIED_CONTENT: SyncPoint = SyncPoint("copied-content");
/// Makes the names of copied segments durable.
pub const SYNC_COPIED_NAMES: SyncPoint = SyncPoint("copied-names");

/// The segments that must not be freed yet, each with the number of copies that still need it.
///
/// Lock order: this lock is taken before the lock of the log's state.
#[derive(Default)]
pub(crate) struct PinnedSegments(Mutex<BTreeMap<SegmentId, u32>>);

impl PinnedSegments {
    /// While the guard is held, no segment is freed and none is pinned.
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<SegmentId, u32>> {
        self.0.lock()
    }

    fn unpin(&self, id: SegmentId) {
        let mut pinned = self.lock();
        if let Some(copies) = pinned.get_mut(&id) {
            *copies -= 1;
            if *copies == 0 {
                pinned.remove(&id);
            }
        }
    }
}

/// A copy in progress of a snapshot of the log; see [`BookieReader::copy`].
pub struct LogCopy {
    shared: Arc<Shared>,
    /// The segments still to copy, oldest first, because the oldest are also the first to become dead.
    parts: VecDeque<SegmentToCopy>,
    /// The copy of the first of `parts`, while it is in progress.
    current: Option<FileCopy>,
}

/// A pinned segment that has not been copied completely yet.
struct SegmentToCopy {
    id: SegmentId,
    tier: Tier,
    name: String,
    stamp: SegmentStamp,
    /// Where to stop copying; `None` means at the end of the file.
    end: Option<CopyEnd>,
}

/// The end of the last commit that is copied.
#[derive(Clone, Copy)]
struct CopyEnd {
    offset: u64,
    last_sequence: u64,
}

impl BookieReader {
    /// Pins a snapshot of the log for copying. The snapshot contains every commit that was acknowledged and none that
    /// is still in flight.
    pub fn copy(&self) -> LogCopy {
        self.pin(&mut self.shared.pinned_segments.lock(), &self.shared.state.read())
    }

    /// Pins snapshots of several logs at one instant, so that none has an entry whose cause another one lacks.
    pub fn copy_all(logs: &[BookieReader]) -> Vec<LogCopy> {
        let mut locks =
            Vec::from_iter(logs.iter().map(|log| (log.shared.pinned_segments.lock(), log.shared.state.read())));
        logs.iter().zip(&mut locks).map(|(log, (pinned, state))| log.pin(pinned, state)).collect()
    }

    fn pin(&self, pinned: &mut BTreeMap<SegmentId, u32>, state: &LogState) -> LogCopy {
        let newest = state.segments.values().rfind(|segment| segment.tier == Tier::Log);
        let newest = newest.map(|segment| segment.stamp.generation);
        let part = |(id, segment): (&SegmentId, &Segment)| {
            // After its last commit, the active segment may hold an unacknowledged or partly written commit.
            let takes_commits = newest == Some(*id) && matches!(segment.index, Index::Open(_));
            SegmentToCopy {
                id: *id,
                tier: segment.tier,
                name: segment.file_name(),
                stamp: segment.stamp,
                end: takes_commits.then_some(CopyEnd { offset: segment.end, last_sequence: segment.last_sequence }),
            }
        };
        let parts: VecDeque<SegmentToCopy> = state.segments.iter().map(part).collect();
        for part in &parts {
            *pinned.entry(part.id).or_default() += 1;
        }
        LogCopy { shared: self.shared.clone(), parts, current: None }
    }
}

impl LogCopy {
    /// Returns the bytes still to be copied, excluding known holes in the files.
    ///
    /// # Errors
    /// I/O errors of the disks.
    pub fn bytes(&self) -> io::Result<u64> {
        self.parts.iter().map(|part| part.bytes(&self.shared)).sum()
    }

    /// Whether the log is about to run out of disk space while this copy pins segments that could otherwise be freed.
    pub fn blocks_needed_space(&self) -> bool {
        let wanted = self.shared.kept_bytes(Tier::Log) + self.shared.config.reserve_bytes;
        if self.shared.disk.available_bytes().is_ok_and(|available| available >= wanted) {
            return false;
        }
        let state = self.shared.state.read();
        let is_dead = |part: &SegmentToCopy| state.segments.get(&part.id).is_some_and(|segment| segment.live.is_dead());
        self.parts.iter().any(is_dead)
    }

    /// Copies the next chunk, at most 256 KiB, to the same path on `target` and returns its length in bytes. Returns
    /// `None` when the copy is complete and durable.
    ///
    /// # Errors
    /// I/O errors of the disks. The copy is then unusable.
    pub fn step(&mut self, target: &dyn Disk) -> io::Result<Option<u64>> {
        while let Some(part) = self.parts.front() {
            if self.current.is_none() {
                self.current = Some(part.begin(&self.shared, target)?);
            }
            if let Some(copy) = &mut self.current
                && let Some(bytes) = copy.step(SYNC_COPIED_CONTENT)?
            {
                return Ok(Some(bytes));
            }
            self.current = None;
            self.unpin_first();
        }
        let [log, sorted] = [Tier::Log, Tier::Sorted].map(|tier| self.shared.tier(tier).1);
        // A log's directory exists from the first start on, even if it is empty.
        target.create_dir(log)?;
        for folder in [log, sorted] {
            match target.sync_dir(folder, SYNC_COPIED_NAMES) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                synced => synced?,
            }
            target.sync_dir(folder.parent().unwrap_or(Path::new("")), SYNC_COPIED_NAMES)?;
        }
        Ok(None)
    }

    fn unpin_first(&mut self) {
        if let Some(part) = self.parts.pop_front() {
            self.shared.pinned_segments.unpin(part.id);
            self.shared.compaction.request_collection();
        }
    }
}

impl Drop for LogCopy {
    fn drop(&mut self) {
        while !self.parts.is_empty() {
            self.unpin_first();
        }
    }
}

impl SegmentToCopy {
    fn bytes(&self, shared: &Shared) -> io::Result<u64> {
        if let Some(CopyEnd { offset, .. }) = self.end {
            return Ok(offset);
        }
        let (disk, folder) = shared.tier(self.tier);
        disk.open(&folder.join(&self.name), OpenMode::Read)?.allocated_bytes()
    }

    fn begin(&self, shared: &Shared, target: &dyn Disk) -> io::Result<FileCopy> {
        let (disk, folder) = shared.tier(self.tier);
        let path: &Path = &folder.join(&self.name);
        target.create_dir(folder)?;
        let from = shared.scheduled(self.tier, disk.open(path, OpenMode::Direct)?, IoClass::Offload).shared();
        let file_bytes = from.len()?;
        let to = target.create(path, OpenMode::Direct)?;
        let Some(CopyEnd { offset, last_sequence }) = self.end else {
            return Ok(FileCopy::new(from, to, file_bytes, file_bytes));
        };
        // Write an end marker. Without it, corruption of the copy's last commit would look like a write torn by a
        // crash, and acknowledged entries would be reported as absent.
        let next = last_sequence + 1;
        let end_marker = pieces::end_marker(&self.stamp, next, Trail::starting_at(next), &Arc::default());
        if offset + end_marker.len() as u64 + BLOCK as u64 <= file_bytes {
            to.write_all_at(&end_marker, offset)?;
        }
        Ok(FileCopy::new(from, to, offset, file_bytes))
    }
}

impl std::fmt::Debug for LogCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogCopy").field("parts", &self.parts.len()).finish_non_exhaustive()
    }
}
