//! The context that all parts of a history share: virtual time, the model, and the record of events.

use std::sync::Arc;

use parking_lot::Mutex;

use super::agenda::Agenda;
use super::promises::Promises;
use crate::broken::Broken;
use crate::harness::Record;

/// The shared state of one history. Clones share the same state.
#[derive(Clone)]
pub(super) struct Scene {
    pub(super) agenda: Agenda,
    promises: Arc<Mutex<Promises>>,
    record: Arc<Mutex<Record>>,
    broken: Arc<Mutex<Option<Broken>>>,
}

impl Scene {
    pub(super) fn new(record: Record, promises: Promises) -> Scene {
        Scene {
            agenda: Agenda::default(),
            promises: Arc::new(Mutex::new(promises)),
            record: Arc::new(Mutex::new(record)),
            broken: Arc::default(),
        }
    }

    /// Updates or queries the model. If `check` returns an error, that violation ends the history.
    pub(super) fn promises<T: Default>(&self, judge: impl FnOnce(&mut Promises) -> Result<T, Broken>) -> T {
        judge(&mut self.promises.lock()).unwrap_or_else(|broken| {
            self.broken.lock().get_or_insert(broken);
            T::default()
        })
    }

    /// Returns the first invariant violation, if there was one.
    pub(super) fn broken(&self) -> Option<Broken> {
        self.broken.lock().clone()
    }

    /// Counts an interesting event for the coverage summary.
    pub(super) fn count(&self, what: &'static str) {
        self.record.lock().count(what);
    }

    /// Appends a line to the event log, if one is kept.
    pub(super) fn tell(&self, line: impl FnOnce() -> String) {
        let now = self.agenda.now();
        self.record.lock().tell(|| format!("{:>10.3} ms  {}", now.as_secs_f64() * 1000.0, line()));
    }

    /// Takes the event counts and the event log.
    pub(super) fn take_record(&self) -> Record {
        std::mem::take(&mut *self.record.lock())
    }
}
