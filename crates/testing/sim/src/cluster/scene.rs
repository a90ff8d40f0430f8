//! What everybody in a history shares: the time, what was promised, and what is written down.

use std::sync::Arc;

use parking_lot::Mutex;

use super::agenda::Agenda;
use super::promises::Promises;
use crate::broken::Broken;
use crate::harness::Record;

/// Clones see the same scene.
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

    /// Notes or asks for something that was promised. A promise that is not kept ends the history.
    pub(super) fn promises<T: Default>(&self, judge: impl FnOnce(&mut Promises) -> Result<T, Broken>) -> T {
        judge(&mut self.promises.lock()).unwrap_or_else(|broken| {
            self.broken.lock().get_or_insert(broken);
            T::default()
        })
    }

    /// The first promise that was not kept.
    pub(super) fn broken(&self) -> Option<Broken> {
        self.broken.lock().clone()
    }

    /// Something interesting happened.
    pub(super) fn count(&self, what: &'static str) {
        self.record.lock().count(what);
    }

    /// A line of the story, if it is told.
    pub(super) fn tell(&self, line: impl FnOnce() -> String) {
        let now = self.agenda.now();
        self.record.lock().tell(|| format!("{:>10.3} ms  {}", now.as_secs_f64() * 1000.0, line()));
    }

    /// Everything that was written down.
    pub(super) fn take_record(&self) -> Record {
        std::mem::take(&mut *self.record.lock())
    }
}
