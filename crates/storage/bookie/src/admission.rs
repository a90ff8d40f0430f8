//! Admission control for adds while a log's disk fills up. `Storage`, which owns the bookie's logs (one per log
//! directory), sets the admission level, and the log checks it for every add.

use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

use crate::Priority;

/// The refusal of a log that has no space left.
pub(crate) const DISK_FULL: &str = "its disk is full";

/// Which adds a log directory accepts. Fences, LACs, deletions and entries of [`Priority::Reserve`] are always accepted,
/// as long as they fit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[repr(u8)]
pub enum Admission {
    /// No other entries.
    Nobody = 0,
    /// Only entries of [`Priority::High`].
    HighPriority = 1,
    /// All entries.
    #[default]
    Everybody = 2,
}

impl Admission {
    /// Whether an add of this priority is accepted.
    pub fn admits(self, priority: Priority) -> bool {
        match priority {
            Priority::Normal => self == Admission::Everybody,
            Priority::High => self >= Admission::HighPriority,
            Priority::Reserve => true,
        }
    }
}

/// The admission level of one log, shared between the log and the `Storage` that owns it.
///
/// Invariant: the reason is set before the admission level that it explains.
pub(crate) struct AdmissionGate {
    admission: AtomicU8,
    /// Why the admission level refuses some adds.
    reason: Mutex<Arc<str>>,
    /// Why the log itself refuses entries, regardless of the admission level: its disk is full, or a write has failed.
    log_refusal: Mutex<Option<Arc<str>>>,
    /// The callback that runs when `log_refusal` changes.
    on_refusal_change: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl Default for AdmissionGate {
    fn default() -> AdmissionGate {
        AdmissionGate {
            admission: AtomicU8::new(Admission::Everybody as u8),
            reason: Mutex::new("".into()),
            log_refusal: Mutex::default(),
            on_refusal_change: OnceLock::new(),
        }
    }
}

impl AdmissionGate {
    pub(crate) fn set(&self, admission: Admission, reason: &Arc<str>) {
        *self.reason.lock() = reason.clone();
        self.admission.store(admission as u8, Ordering::Release);
    }

    pub(crate) fn admission(&self) -> Admission {
        match self.admission.load(Ordering::Acquire) {
            0 => Admission::Nobody,
            1 => Admission::HighPriority,
            _ => Admission::Everybody,
        }
    }

    /// Why an add of this priority is refused, if it is.
    pub(crate) fn refusal_for(&self, priority: Priority) -> Option<Arc<str>> {
        (!self.admission().admits(priority)).then(|| self.reason.lock().clone())
    }

    /// Records why the log itself refuses entries, or `None` if it accepts them.
    pub(crate) fn set_log_refusal(&self, refusal: Option<Arc<str>>) {
        *self.log_refusal.lock() = refusal;
        if let Some(callback) = self.on_refusal_change.get() {
            callback();
        }
    }

    pub(crate) fn log_refusal(&self) -> Option<Arc<str>> {
        self.log_refusal.lock().clone()
    }

    /// Registers a callback that the log thread calls whenever [`AdmissionGate::log_refusal`] changes. May be called
    /// only once.
    pub(crate) fn watch_log_refusal(&self, callback: impl Fn() + Send + Sync + 'static) {
        assert!(self.on_refusal_change.set(Box::new(callback)).is_ok(), "a log belongs to one storage");
    }
}

impl std::fmt::Debug for AdmissionGate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("AdmissionGate").field("admission", &self.admission()).finish_non_exhaustive()
    }
}
