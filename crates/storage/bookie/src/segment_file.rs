//! The only way to the file of a segment (one file of the log or of the sorted tier) while the log runs.
//!
//! The log's state has the file's one [`FileOwner`]. A lookup in that state returns a [`SegmentHandle`], and reads,
//! merges, sorting, scrubbing and backups keep it for as long as they use the file. The log frees a dead segment only
//! when it has no handle, and the drop of the last one tells it so.
//!
//! **Invariant:** while a handle exists, its segment is in the state, and the file keeps its name and its commits. An
//! error of the file is therefore an error of the disk, whatever has been deleted or merged since the lookup.

use std::collections::VecDeque;
use std::io;
use std::ops::Deref;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use disk::{DiskFile, OpenMode};
use parking_lot::Mutex;

use crate::BookieReader;
use crate::compaction::CompactionControl;
use crate::format::{SegmentId, SegmentStamp};
use crate::reader::Shared;
use crate::scheduler::ScheduledFile;
use crate::sorted::sorted_name;
use crate::state::{Tier, file_name};

const MAX_OPEN_FILES: usize = 64;
/// The bit of [`SegmentFile::handles`] that is set once the log wants to free the segment. It is in the same word as the
/// count, so that either the log sees that the last handle is gone, or the last handle sees that the log waits.
const RETIRED: usize = 1 << (usize::BITS - 1);

/// The file of one segment.
pub(crate) struct SegmentFile {
    pub(crate) stamp: SegmentStamp,
    pub(crate) tier: Tier,
    /// The number of handles, and [`RETIRED`].
    handles: AtomicUsize,
    /// How many of the handles belong to backups.
    backups: AtomicU32,
    control: Arc<CompactionControl>,
}

/// The log's own reference to a segment's file, from which handles are made.
#[derive(Debug)]
pub(crate) struct FileOwner(Arc<SegmentFile>);

/// Keeps a segment from being freed. Making and dropping one takes no lock and allocates nothing, unless the log waits
/// for it.
#[derive(Debug)]
pub(crate) struct SegmentHandle(Arc<SegmentFile>);

/// The handle of a backup, which may keep it for hours. Compaction neither merges such a segment nor waits for it.
#[derive(Debug)]
pub(crate) struct BackupHandle(SegmentHandle);

/// Descriptors that stay open for further reads, the most recently used last.
#[derive(Default)]
pub(crate) struct OpenFiles(Mutex<VecDeque<OpenFile>>);

struct OpenFile {
    segment: SegmentId,
    mode: OpenMode,
    file: Arc<dyn DiskFile>,
}

impl SegmentFile {
    pub(crate) fn id(&self) -> SegmentId {
        self.stamp.generation
    }

    /// The file name within the tier's directory.
    pub(crate) fn name(&self) -> String {
        match self.tier {
            Tier::Log => file_name(self.id()),
            Tier::Sorted => sorted_name(self.id()),
        }
    }

    pub(crate) fn path(&self, shared: &Shared) -> PathBuf {
        shared.tier(self.tier).1.join(self.name())
    }

    /// Opens the file without scheduling its reads. The descriptor must not outlive the handle.
    pub(crate) fn open(&self, shared: &Shared, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        shared.tier(self.tier).0.open(&self.path(shared), mode)
    }

    /// Whether the segment is dead, and only its handles keep the log from freeing it.
    pub(crate) fn is_retired(&self) -> bool {
        self.handles.load(Ordering::Relaxed) & RETIRED != 0
    }

    /// Whether a backup has yet to copy the segment.
    pub(crate) fn awaits_backup(&self) -> bool {
        self.backups.load(Ordering::Relaxed) > 0
    }
}

impl FileOwner {
    pub(crate) fn new(shared: &Shared, stamp: SegmentStamp, tier: Tier) -> FileOwner {
        FileOwner(Arc::new(SegmentFile {
            stamp,
            tier,
            handles: AtomicUsize::new(0),
            backups: AtomicU32::new(0),
            control: shared.compaction.clone(),
        }))
    }

    pub(crate) fn handle(&self) -> SegmentHandle {
        SegmentHandle::new(&self.0)
    }

    pub(crate) fn backup_handle(&self) -> BackupHandle {
        self.0.backups.fetch_add(1, Ordering::Relaxed);
        BackupHandle(self.handle())
    }

    /// Announces that the log wants to free the segment, and returns whether it has no handle. If it has, the drop of the
    /// last one requests a collection. `true` stays true only while the state is locked for writing.
    pub(crate) fn retire(&self) -> bool {
        self.0.handles.fetch_or(RETIRED, Ordering::AcqRel) & !RETIRED == 0
    }
}

impl SegmentHandle {
    fn new(file: &Arc<SegmentFile>) -> SegmentHandle {
        // The state's lock, or the handle that is cloned, orders this before the log's next look at the count.
        file.handles.fetch_add(1, Ordering::Relaxed);
        SegmentHandle(file.clone())
    }
}

impl Clone for SegmentHandle {
    fn clone(&self) -> SegmentHandle {
        SegmentHandle::new(&self.0)
    }
}

impl Drop for SegmentHandle {
    fn drop(&mut self) {
        if self.0.handles.fetch_sub(1, Ordering::AcqRel) == RETIRED | 1 {
            self.0.control.request_collection_through_compactor();
        }
    }
}

impl Drop for BackupHandle {
    fn drop(&mut self) {
        self.backups.fetch_sub(1, Ordering::Relaxed);
        self.control.wake_compactor();
    }
}

impl Deref for FileOwner {
    type Target = SegmentFile;

    fn deref(&self) -> &SegmentFile {
        &self.0
    }
}

impl Deref for SegmentHandle {
    type Target = SegmentFile;

    fn deref(&self) -> &SegmentFile {
        &self.0
    }
}

impl Deref for BackupHandle {
    type Target = SegmentHandle;

    fn deref(&self) -> &SegmentHandle {
        &self.0
    }
}

impl std::fmt::Debug for SegmentFile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.name())
    }
}

impl OpenFiles {
    /// Closes the segment's descriptors, which would keep its disk space in use.
    pub(crate) fn forget(&self, segment: SegmentId) {
        self.0.lock().retain(|open| open.segment != segment);
    }

    fn get(&self, segment: SegmentId, mode: OpenMode) -> Option<Arc<dyn DiskFile>> {
        let mut files = self.0.lock();
        let at = files.iter().position(|open| (open.segment, open.mode) == (segment, mode))?;
        let found = files.remove(at)?;
        let file = found.file.clone();
        files.push_back(found);
        Some(file)
    }

    fn insert(&self, open: OpenFile) {
        let mut files = self.0.lock();
        if files.len() >= MAX_OPEN_FILES {
            files.pop_front();
        }
        files.push_back(open);
    }
}

impl BookieReader {
    /// Returns a handle of the segment, or `None` if it has been freed.
    pub(crate) fn handle(&self, id: SegmentId) -> Option<SegmentHandle> {
        Some(self.shared.state.read().segments.get(&id)?.file.handle())
    }

    /// Returns a segment's file, which stays open for further reads.
    pub(crate) fn file(&self, segment: &SegmentHandle, mode: OpenMode) -> io::Result<ScheduledFile> {
        let file = match self.shared.open_files.get(segment.id(), mode) {
            Some(file) => file,
            None => {
                let file = segment.open(&self.shared, mode)?;
                self.shared.open_files.insert(OpenFile { segment: segment.id(), mode, file: file.clone() });
                file
            }
        };
        Ok(self.shared.scheduled(segment.tier, file, self.account))
    }

    /// Opens a segment's file for direct I/O, for the caller alone.
    pub(crate) fn own_file(&self, segment: &SegmentHandle) -> io::Result<Arc<dyn DiskFile>> {
        let file = segment.open(&self.shared, OpenMode::Direct)?;
        Ok(self.shared.scheduled(segment.tier, file, self.account).shared())
    }
}
