//! Compaction's status, operators' requests to it, and the wake-ups between the log thread and the compaction thread.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use parking_lot::Mutex;
use runtime::{Condvar, clock};

use crate::format::SegmentId;
use crate::state::Tier;

/// The two periodic compactions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CompactionKind {
    Minor,
    Major,
}

/// What compaction has done since the bookie was opened, and what it is doing now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionStatus {
    pub minor: RunStatus,
    pub major: RunStatus,
    /// The size of the files that merges freed, minus the size of those they wrote.
    pub reclaimed_by_compaction_bytes: u64,
    /// The size of the segments that were freed without a merge, because all their ledgers were deleted.
    pub reclaimed_by_deletion_bytes: u64,
    pub merges: u64,
    /// The number of segments out of which merges have moved only some ledgers.
    pub partial_sources: u64,
    /// The number of entries moved by merges.
    pub entries: u64,
    /// Bytes written by merges, index and padding included.
    pub written_bytes: u64,
    /// Segments that cannot be read completely and are excluded from compaction. Each is logged when it is found.
    pub quarantined_segments: u64,
    /// The number of merges that failed.
    pub failures: u64,
}

/// The status of minor or major compaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunStatus {
    pub running: bool,
    /// Whether a run was requested and has not ended yet.
    pub forced: bool,
    pub suspended: bool,
    /// The number of runs that have ended.
    pub runs: u64,
    /// When the last run ended, in milliseconds since the Unix epoch.
    pub last_end_unix_ms: Option<u64>,
}

impl CompactionStatus {
    fn of(&mut self, kind: CompactionKind) -> &mut RunStatus {
        match kind {
            CompactionKind::Minor => &mut self.minor,
            CompactionKind::Major => &mut self.major,
        }
    }

    /// Adds the status of another directory. A compaction counts as running, forced or suspended if it is so in either
    /// directory, and the later end time wins.
    pub(crate) fn add(&mut self, other: &CompactionStatus) {
        let CompactionStatus {
            minor,
            major,
            reclaimed_by_compaction_bytes,
            reclaimed_by_deletion_bytes,
            merges,
            partial_sources,
            entries,
            written_bytes,
            quarantined_segments,
            failures,
        } = other;
        for (sum, other) in [(&mut self.minor, minor), (&mut self.major, major)] {
            sum.running |= other.running;
            sum.forced |= other.forced;
            sum.suspended |= other.suspended;
            sum.runs += other.runs;
            sum.last_end_unix_ms = sum.last_end_unix_ms.max(other.last_end_unix_ms);
        }
        self.reclaimed_by_compaction_bytes += reclaimed_by_compaction_bytes;
        self.reclaimed_by_deletion_bytes += reclaimed_by_deletion_bytes;
        self.merges += merges;
        self.partial_sources += partial_sources;
        self.entries += entries;
        self.written_bytes += written_bytes;
        self.quarantined_segments += quarantined_segments;
        self.failures += failures;
    }

    pub(super) fn is_forced(mut self, kind: CompactionKind) -> bool {
        self.of(kind).forced
    }

    pub(super) fn is_suspended(mut self, kind: CompactionKind) -> bool {
        self.of(kind).suspended
    }
}

/// The state through which the log, the compactor and operators communicate.
#[derive(Default)]
pub(crate) struct CompactionControl {
    /// Whether a compactor exists. Without one, the log removes the files of freed segments itself.
    is_attached: AtomicBool,
    /// Whether the log has been asked to free the segments that are no longer needed.
    is_collection_requested: AtomicBool,
    is_early_minor_requested: AtomicBool,
    /// Whether a merge has begun, and has neither failed nor had its sources superseded.
    is_merging: AtomicBool,
    /// The active segment, if the log has been asked to seal it.
    to_seal: Mutex<Option<SegmentId>>,
    /// Whether the sorted tier's directory is known to be durable.
    has_folder: AtomicBool,
    status: Mutex<CompactionStatus>,
    is_wake_pending: Mutex<bool>,
    wake_signal: Condvar,
    wake_log: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl CompactionControl {
    /// Records that a compactor exists and is being stepped.
    pub(super) fn attach(&self) {
        self.is_attached.store(true, Ordering::Release);
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.is_attached.load(Ordering::Acquire)
    }

    /// Whether the sorted tier's directory is known to be durable.
    pub(super) fn has_folder(&self) -> bool {
        self.has_folder.load(Ordering::Acquire)
    }

    pub(super) fn note_folder(&self) {
        self.has_folder.store(true, Ordering::Release);
    }

    pub(crate) fn is_merging(&self) -> bool {
        self.is_merging.load(Ordering::Acquire)
    }

    pub(super) fn set_merging(&self, is_merging: bool) {
        self.is_merging.store(is_merging, Ordering::Release);
    }

    /// Asks the log to free all segments that can be freed.
    pub(crate) fn request_collection(&self) {
        self.is_collection_requested.store(true, Ordering::Release);
        self.wake_log();
    }

    /// Like [`Self::request_collection`], for a caller that may have locked the state. Waking the log locks its queue,
    /// under which others wait for the state, so that is [left to the compactor](Self::forward_collection_request).
    pub(crate) fn request_collection_through_compactor(&self) {
        self.is_collection_requested.store(true, Ordering::Release);
        self.wake_compactor();
    }

    pub(super) fn forward_collection_request(&self) {
        if self.is_collection_requested.load(Ordering::Acquire) {
            self.wake_log();
        }
    }

    pub(crate) fn wake_log(&self) {
        if let Some(wake) = self.wake_log.get() {
            wake();
        }
    }

    pub(crate) fn take_collection_request(&self) -> bool {
        self.is_collection_requested.load(Ordering::Acquire)
            && self.is_collection_requested.swap(false, Ordering::AcqRel)
    }

    /// Asks the log to seal this segment if it is still the active one.
    pub(super) fn request_seal(&self, segment: SegmentId) {
        *self.to_seal.lock() = Some(segment);
        self.request_collection();
    }

    pub(crate) fn take_seal_request(&self) -> Option<SegmentId> {
        self.to_seal.lock().take()
    }

    /// Sets the callback that wakes the log thread when compaction has a request for it. Only the first call has an
    /// effect.
    pub(crate) fn wake_log_with(&self, wake: impl Fn() + Send + Sync + 'static) {
        // A second callback would belong to a second log thread, and there is only one.
        let _ = self.wake_log.set(Box::new(wake));
    }

    /// Wakes the compactor, because it may have work.
    pub(crate) fn wake_compactor(&self) {
        *self.is_wake_pending.lock() = true;
        self.wake_signal.notify_all();
    }

    /// Blocks until the compactor is woken or the timeout passes.
    #[expect(clippy::await_holding_lock, reason = "the wait unlocks the mutex")]
    pub(crate) async fn wait(&self, timeout: Duration) {
        let mut is_pending = self.is_wake_pending.lock();
        if !*is_pending {
            (is_pending, _) = self.wake_signal.wait(is_pending, clock::now().checked_add(timeout)).await;
        }
        *is_pending = false;
    }

    pub(crate) fn status(&self) -> CompactionStatus {
        *self.status.lock()
    }

    pub(crate) fn note(&self, change: impl FnOnce(&mut CompactionStatus)) {
        change(&mut self.status.lock());
    }

    pub(super) fn began(&self, kind: CompactionKind) {
        self.status.lock().of(kind).running = true;
    }

    pub(super) fn ended(&self, kind: CompactionKind, unix_ms: u64) {
        let mut status = self.status.lock();
        let of_kind = status.of(kind);
        of_kind.running = false;
        of_kind.forced = false;
        of_kind.runs += 1;
        of_kind.last_end_unix_ms = Some(unix_ms);
    }

    pub(crate) fn force(&self, kind: CompactionKind) {
        self.status.lock().of(kind).forced = true;
        self.wake_compactor();
    }

    /// Requests a minor compaction now, ahead of its schedule, because it would reclaim enough space.
    pub(crate) fn request_early_minor(&self) {
        self.is_early_minor_requested.store(true, Ordering::Release);
        self.wake_compactor();
    }

    pub(super) fn take_early_minor_request(&self) -> bool {
        self.is_early_minor_requested.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn suspend(&self, kind: CompactionKind, suspended: bool) {
        self.status.lock().of(kind).suspended = suspended;
        self.wake_compactor();
    }
}

/// Files of freed segments that are still to be removed. Until the removal is durable, a crash could bring them back,
/// so the tombstones of the ledgers with records in them must be kept.
#[derive(Default)]
pub(crate) struct Garbage(Mutex<Vec<GarbageFile>>);

/// A file to be removed.
pub(super) struct GarbageFile {
    pub(super) tier: Tier,
    pub(super) name: String,
    /// The ledgers with records in the file.
    pub(super) mentioned: Vec<LedgerId>,
}

impl Garbage {
    pub(crate) fn push(&self, tier: Tier, name: String, mentioned: Vec<LedgerId>) {
        self.0.lock().push(GarbageFile { tier, name, mentioned });
    }

    pub(super) fn take(&self) -> Vec<GarbageFile> {
        std::mem::take(&mut *self.0.lock())
    }

    pub(super) fn put_back(&self, file: GarbageFile) {
        self.0.lock().push(file);
    }
}
