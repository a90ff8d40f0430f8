//! The context that all parts of a history (one simulated execution) share: virtual time, the model of what the ledgers
//! have confirmed, and the record of events.

use std::sync::Arc;

use parking_lot::Mutex;

use super::event_queue::EventQueue;
use super::model::Model;
use crate::harness::Record;
use crate::invariant::InvariantError;

/// The shared state of one history. Clones share the same state.
#[derive(Clone)]
pub(super) struct SimContext {
    pub(super) events: EventQueue,
    model: Arc<Mutex<Model>>,
    record: Arc<Mutex<Record>>,
    violation: Arc<Mutex<Option<InvariantError>>>,
}

impl SimContext {
    pub(super) fn new(record: Record, model: Model) -> SimContext {
        SimContext {
            events: EventQueue::default(),
            model: Arc::new(Mutex::new(model)),
            record: Arc::new(Mutex::new(record)),
            violation: Arc::default(),
        }
    }

    /// Updates or queries the model. If `check` returns an error, that violation ends the history.
    pub(super) fn with_model<T: Default>(&self, check: impl FnOnce(&mut Model) -> Result<T, InvariantError>) -> T {
        check(&mut self.model.lock()).unwrap_or_else(|error| {
            self.violation.lock().get_or_insert(error);
            T::default()
        })
    }

    /// Returns the first invariant violation, if there was one.
    pub(super) fn violation(&self) -> Option<InvariantError> {
        self.violation.lock().clone()
    }

    /// Counts an interesting event for the coverage summary.
    pub(super) fn count(&self, what: &'static str) {
        self.record.lock().count(what);
    }

    /// Appends a line to the event log, if one is kept.
    pub(super) fn log(&self, line: impl FnOnce() -> String) {
        let now = self.events.now();
        self.record.lock().log(|| format!("{:>10.3} ms  {}", now.as_secs_f64() * 1000.0, line()));
    }

    /// Takes the event counts and the event log.
    pub(super) fn take_record(&self) -> Record {
        std::mem::take(&mut *self.record.lock())
    }
}
