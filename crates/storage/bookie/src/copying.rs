//! The log at one instant, copied to another disk while the log goes on.
//!
//! The segments of that instant are *kept*: until one is copied it is neither removed nor recycled, whatever becomes of what it holds. What
//! is copied opens as the log would after a crash at that instant.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::Path;
use std::sync::Arc;

use disk::{BLOCK, Disk, FileCopy, OpenMode, SyncPoint};
use parking_lot::{Mutex, MutexGuard};

use crate::BookieReader;
use crate::commit;
use crate::damage::Trail;
use crate::format::{SegmentId, Stamp};
use crate::reader::Shared;
use crate::state::{Index, Segment, Tier};

/// Makes a copied segment's content durable.
pub const SYNC_COPIED_CONTENT: SyncPoint = SyncPoint("copied-content");
/// Makes the names of copied segments durable.
pub const SYNC_COPIED_NAMES: SyncPoint = SyncPoint("copied-names");

/// Segments that must not be freed yet, and how many copies are waiting for each.
///
/// The lock is taken before that of the log's state.
#[derive(Default)]
pub(crate) struct KeptForCopies(Mutex<BTreeMap<SegmentId, u32>>);

impl KeptForCopies {
    /// While this is locked, none is freed and none is added.
    pub(crate) fn lock(&self) -> MutexGuard<'_, BTreeMap<SegmentId, u32>> {
        self.0.lock()
    }

    fn let_go(&self, id: SegmentId) {
        let mut kept = self.lock();
        if let Some(copies) = kept.get_mut(&id) {
            *copies -= 1;
            if *copies == 0 {
                kept.remove(&id);
            }
        }
    }
}

/// The log at one instant, on its way to another disk; see [`BookieReader::copy`].
pub struct LogCopy {
    shared: Arc<Shared>,
    /// Oldest first: those die first, too.
    parts: VecDeque<Part>,
    /// The first of the parts, while it is being copied.
    current: Option<FileCopy>,
}

struct Part {
    id: SegmentId,
    tier: Tier,
    name: String,
    stamp: Stamp,
    /// Where to stop; `None`: at the end of the file.
    end: Option<End>,
}

/// The end of the last commit that is copied.
#[derive(Clone, Copy)]
struct End {
    offset: u64,
    last_sequence: u64,
}

impl BookieReader {
    /// Keeps the log as it is now for a copy: with every commit that was ever answered, and none that is still on its way.
    pub fn copy(&self) -> LogCopy {
        let mut kept = self.shared.kept_for_copies.lock();
        let state = self.shared.state.read();
        let newest = state.segments.values().rfind(|segment| segment.tier == Tier::Log);
        let newest = newest.map(|segment| segment.stamp.generation);
        let part = |(id, segment): (&SegmentId, &Segment)| {
            // Behind its last commit there may be one that nobody was told of, or a half of it.
            let takes_commits = newest == Some(*id) && matches!(segment.index, Index::Open(_));
            Part {
                id: *id,
                tier: segment.tier,
                name: segment.file_name(),
                stamp: segment.stamp,
                end: takes_commits.then_some(End { offset: segment.end, last_sequence: segment.last_sequence }),
            }
        };
        let parts: VecDeque<Part> = state.segments.iter().map(part).collect();
        for part in &parts {
            *kept.entry(part.id).or_default() += 1;
        }
        LogCopy { shared: self.shared.clone(), parts, current: None }
    }
}

impl LogCopy {
    /// What is still to be copied, in bytes, without the holes that files are known to have.
    ///
    /// # Errors
    /// Those of the disks.
    pub fn bytes(&self) -> io::Result<u64> {
        self.parts.iter().map(|part| part.bytes(&self.shared)).sum()
    }

    /// Whether the log is about to run out of room while this copy keeps segments that it could free.
    pub fn is_in_the_way(&self) -> bool {
        let wanted = 2 * self.shared.config.reserve_bytes;
        if self.shared.disk.available_bytes().is_ok_and(|available| available >= wanted) {
            return false;
        }
        let state = self.shared.state.read();
        let is_dead = |part: &Part| state.segments.get(&part.id).is_some_and(|segment| segment.live_bytes == 0);
        self.parts.iter().any(is_dead)
    }

    /// Copies the next piece to the same place on another disk, a quarter of a megabyte at most; its length in bytes. `None`: the copy is whole and
    /// durable.
    ///
    /// # Errors
    /// Those of the disks. The copy is of no use then.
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
            self.let_go_of_first();
        }
        let [log, sorted] = [Tier::Log, Tier::Sorted].map(|tier| self.shared.tier(tier).1);
        // There is one from the first start on, whatever is in it.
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

    fn let_go_of_first(&mut self) {
        if let Some(part) = self.parts.pop_front() {
            self.shared.kept_for_copies.let_go(part.id);
            self.shared.compaction.order_collection();
        }
    }
}

impl Drop for LogCopy {
    fn drop(&mut self) {
        while !self.parts.is_empty() {
            self.let_go_of_first();
        }
    }
}

impl Part {
    fn bytes(&self, shared: &Shared) -> io::Result<u64> {
        if let Some(End { offset, .. }) = self.end {
            return Ok(offset);
        }
        let (disk, folder) = shared.tier(self.tier);
        disk.open(&folder.join(&self.name), OpenMode::Read)?.allocated_bytes()
    }

    fn begin(&self, shared: &Shared, target: &dyn Disk) -> io::Result<FileCopy> {
        let (disk, folder) = shared.tier(self.tier);
        let path: &Path = &folder.join(&self.name);
        target.create_dir(folder)?;
        let from = disk.open(path, OpenMode::Direct)?;
        let file_bytes = from.len()?;
        let to = target.create(path, OpenMode::Direct)?;
        let Some(End { offset, last_sequence }) = self.end else {
            return Ok(FileCopy::new(from, to, file_bytes, file_bytes));
        };
        // Without it, damage to the copy's last commit would look like a commit that a crash cut short, and what was acknowledged would be
        // said to be absent.
        let next = last_sequence + 1;
        let mark = commit::empty(self.stamp, next, Trail::starting_at(next), &Arc::default());
        if offset + mark.len() as u64 + BLOCK as u64 <= file_bytes {
            to.write_all_at(&mark, offset)?;
        }
        Ok(FileCopy::new(from, to, offset, file_bytes))
    }
}

impl std::fmt::Debug for LogCopy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LogCopy").field("parts", &self.parts.len()).finish_non_exhaustive()
    }
}
