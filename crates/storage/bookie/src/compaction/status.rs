//! What operators ask compaction for, what they are told, and how log and compaction wake each other.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bookkeeper_proto::LedgerId;
use parking_lot::{Condvar, Mutex};

use crate::state::Tier;

/// The two periodic compactions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum CompactionKind {
    Minor,
    Major,
}

/// What compaction has done since the bookie was opened, and what it does now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CompactionStatus {
    pub minor: RunStatus,
    pub major: RunStatus,
    /// Length of the files that merges freed, less those that they wrote.
    pub reclaimed_by_compaction_bytes: u64,
    /// Length of the files of segments that died by themselves.
    pub reclaimed_by_deletion_bytes: u64,
    pub merges: u64,
    /// Moved by merges.
    pub entries: u64,
    /// Written by merges, index and padding included.
    pub written_bytes: u64,
    /// Segments that cannot be read as a whole and are left alone; each is reported in the log when it is found.
    pub quarantined_segments: u64,
    /// Merges that were given up.
    pub failures: u64,
}

/// One of the periodic compactions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RunStatus {
    pub running: bool,
    /// It was asked for and has not ended.
    pub forced: bool,
    pub suspended: bool,
    /// That have ended.
    pub runs: u64,
    /// Of the end of the last one, milliseconds since 1970.
    pub last_end_unix_ms: Option<u64>,
}

impl CompactionStatus {
    fn of(&mut self, kind: CompactionKind) -> &mut RunStatus {
        match kind {
            CompactionKind::Minor => &mut self.minor,
            CompactionKind::Major => &mut self.major,
        }
    }

    /// Of two folders together: one that runs, is forced or suspended in either is so, and the last end is the later one.
    pub(crate) fn add(&mut self, other: &CompactionStatus) {
        let CompactionStatus {
            minor,
            major,
            reclaimed_by_compaction_bytes,
            reclaimed_by_deletion_bytes,
            merges,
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

/// What log, compaction and operators have to tell each other.
#[derive(Default)]
pub(crate) struct Control {
    is_attached: AtomicBool,
    collect: AtomicBool,
    is_hurried: AtomicBool,
    has_folder: AtomicBool,
    status: Mutex<CompactionStatus>,
    raised: Mutex<bool>,
    on_raise: Condvar,
    wake_log: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl Control {
    /// Somebody steps the compactor.
    pub(super) fn attach(&self) {
        self.is_attached.store(true, Ordering::Release);
    }

    pub(crate) fn is_attached(&self) -> bool {
        self.is_attached.load(Ordering::Acquire)
    }

    /// Whether the sorted tier's folder is durable.
    pub(super) fn has_folder(&self) -> bool {
        self.has_folder.load(Ordering::Acquire)
    }

    pub(super) fn note_folder(&self) {
        self.has_folder.store(true, Ordering::Release);
    }

    /// The log is to free what can be freed.
    pub(crate) fn order_collection(&self) {
        self.collect.store(true, Ordering::Release);
        if let Some(wake) = self.wake_log.get() {
            wake();
        }
    }

    pub(crate) fn take_collect_order(&self) -> bool {
        self.collect.load(Ordering::Acquire) && self.collect.swap(false, Ordering::AcqRel)
    }

    /// Called when the log is asked for something by compaction; once.
    pub(crate) fn wake_log_with(&self, wake: impl Fn() + Send + Sync + 'static) {
        // A second one would belong to another log thread, and there is one.
        let _ = self.wake_log.set(Box::new(wake));
    }

    /// There may be something to do for compaction.
    pub(crate) fn raise(&self) {
        *self.raised.lock() = true;
        self.on_raise.notify_all();
    }

    /// Waits until there may be something to do.
    pub(crate) fn wait(&self, timeout: Duration) {
        let mut raised = self.raised.lock();
        if !*raised {
            self.on_raise.wait_for(&mut raised, timeout);
        }
        *raised = false;
    }

    pub(crate) fn status(&self) -> CompactionStatus {
        *self.status.lock()
    }

    pub(super) fn note(&self, change: impl FnOnce(&mut CompactionStatus)) {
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
        self.raise();
    }

    /// A minor compaction is worth its while now, whenever the next one is due.
    pub(crate) fn hurry(&self) {
        self.is_hurried.store(true, Ordering::Release);
        self.raise();
    }

    pub(super) fn take_hurry(&self) -> bool {
        self.is_hurried.swap(false, Ordering::AcqRel)
    }

    pub(crate) fn suspend(&self, kind: CompactionKind, suspended: bool) {
        self.status.lock().of(kind).suspended = suspended;
        self.raise();
    }
}

/// Files of segments that were freed and are still to be removed. Until that is durable they count as holders of their ledgers' records.
#[derive(Default)]
pub(crate) struct Garbage(Mutex<Vec<GarbageFile>>);

pub(super) struct GarbageFile {
    pub(super) tier: Tier,
    pub(super) name: String,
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
