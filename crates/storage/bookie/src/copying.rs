//! Copies a snapshot of the log's segment files to another disk, for a backup, while the log keeps running.
//!
//! The snapshot is a handle of each segment, which is dropped as soon as that segment has been copied. Until then the
//! segment is neither merged nor freed, even if its entries are deleted. All others are, as at any other time. The copy
//! opens like the log would after a crash at the time of the snapshot.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::sync::Arc;

use disk::{BLOCK, Disk, FileCopy, OpenMode, SyncPoint};

use crate::compaction::has_space_to_reclaim;
use crate::corruption::Trail;
use crate::pieces;
use crate::reader::Shared;
use crate::segment_file::BackupHandle;
use crate::state::{Index, LogState, Segment, Tier};
use crate::{BookieReader, IoClass};

/// Makes a copied segment's content durable.
pub const SYNC_COPIED_CONTENT: SyncPoint = SyncPoint("copied-content");
/// Makes the names of copied segments durable.
pub const SYNC_COPIED_NAMES: SyncPoint = SyncPoint("copied-names");

/// A copy in progress of a snapshot of the log; see [`BookieReader::copy`].
pub struct LogCopy {
    shared: Arc<Shared>,
    /// The copy of the first of `parts`, while it is in progress. Declared first, so that its descriptor is closed before
    /// the handle is dropped.
    current: Option<FileCopy>,
    /// The segments still to copy, oldest first, because the oldest are also the first to become dead.
    parts: VecDeque<SegmentToCopy>,
}

/// A segment that has not been copied completely yet.
struct SegmentToCopy {
    segment: BackupHandle,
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
    /// Takes a snapshot of the log for copying. The snapshot contains every commit that was acknowledged and none that
    /// is still in flight.
    pub fn copy(&self) -> LogCopy {
        self.snapshot(&self.shared.state.read())
    }

    /// Takes snapshots of several logs at one instant, so that none has an entry whose cause another one lacks.
    pub fn copy_all(logs: &[BookieReader]) -> Vec<LogCopy> {
        let states = Vec::from_iter(logs.iter().map(|log| log.shared.state.read()));
        logs.iter().zip(&states).map(|(log, state)| log.snapshot(state)).collect()
    }

    fn snapshot(&self, state: &LogState) -> LogCopy {
        let newest = state.segments.values().rfind(|segment| segment.tier == Tier::Log);
        let newest = newest.map(|segment| segment.stamp.generation);
        let part = |segment: &Segment| {
            // After its last commit, the active segment may hold an unacknowledged or partly written commit.
            let takes_commits = newest == Some(segment.stamp.generation) && matches!(segment.index, Index::Open(_));
            SegmentToCopy {
                segment: segment.file.backup_handle(),
                end: takes_commits.then_some(CopyEnd { offset: segment.end, last_sequence: segment.last_sequence }),
            }
        };
        LogCopy { shared: self.shared.clone(), current: None, parts: state.segments.values().map(part).collect() }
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

    /// Whether the log is about to run out of disk space while this copy keeps space from being reclaimed.
    pub fn blocks_needed_space(&self) -> bool {
        let wanted = self.shared.kept_bytes(Tier::Log) + self.shared.config.reserve_bytes;
        if self.shared.disk.available_bytes().is_ok_and(|available| available >= wanted) {
            return false;
        }
        let state = self.shared.state.read();
        let config = &self.shared.config.compaction;
        self.parts.iter().any(|part| has_space_to_reclaim(state.segment(&part.segment), config))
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
            self.parts.pop_front();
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
}

impl SegmentToCopy {
    fn bytes(&self, shared: &Shared) -> io::Result<u64> {
        if let Some(CopyEnd { offset, .. }) = self.end {
            return Ok(offset);
        }
        self.segment.open(shared, OpenMode::Read)?.allocated_bytes()
    }

    fn begin(&self, shared: &Arc<Shared>, target: &dyn Disk) -> io::Result<FileCopy> {
        target.create_dir(shared.tier(self.segment.tier).1)?;
        let from = shared.reader(IoClass::Offload).own_file(&self.segment)?;
        let file_bytes = from.len()?;
        let to = target.create(&self.segment.path(shared), OpenMode::Direct)?;
        let Some(CopyEnd { offset, last_sequence }) = self.end else {
            return Ok(FileCopy::new(from, to, file_bytes, file_bytes));
        };
        // Write an end marker. Without it, corruption of the copy's last commit would look like a write torn by a
        // crash, and acknowledged entries would be reported as absent.
        let next = last_sequence + 1;
        let end_marker = pieces::end_marker(&self.segment.stamp, next, Trail::starting_at(next), &Arc::default());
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
