//! The ledgers that this process has created without using them, or has failed to delete. The broker deletes them once
//! it has checked that nothing names them.

use std::collections::BTreeMap;
use std::sync::Arc;

use bookkeeper_proto::LedgerId;
use metadata::Expected;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::Ledgers;

/// Further ledgers are left to `hulse verify --repair`.
const MAX_ABANDONED: usize = 65_536;

/// Each ledger comes with the condition of the last write that may name it in its owner's node, if there was one.
#[derive(Default)]
pub(super) struct Abandoned {
    ledgers: Mutex<BTreeMap<LedgerId, Option<Expected>>>,
    has_more: Notify,
}

/// Abandons a new ledger if it is dropped before [`Self::named`] is called.
#[derive(Default)]
pub struct AbandonOnDrop(Option<Box<Unnamed>>);

struct Unnamed {
    ledgers: Arc<Ledgers>,
    ledger: LedgerId,
    naming: Option<Expected>,
}

impl Ledgers {
    /// Notes a ledger that this process will not use. `naming` is the condition of a write that may yet name it.
    pub fn abandon(&self, ledger: LedgerId, naming: Option<Expected>) {
        let mut all = self.abandoned.ledgers.lock();
        if all.len() < MAX_ABANDONED {
            let known = all.entry(ledger).or_default();
            *known = naming.or(*known);
            self.abandoned.has_more.notify_one();
        }
    }

    /// Waits for abandoned ledgers, and hands them to the caller. Cancel-safe.
    pub async fn take_abandoned(&self) -> BTreeMap<LedgerId, Option<Expected>> {
        self.abandoned.has_more.notified().await;
        std::mem::take(&mut *self.abandoned.ledgers.lock())
    }
}

impl AbandonOnDrop {
    pub fn new(ledgers: &Arc<Ledgers>, ledger: LedgerId) -> AbandonOnDrop {
        AbandonOnDrop(Some(Box::new(Unnamed { ledgers: Arc::clone(ledgers), ledger, naming: None })))
    }

    /// Must be called before each write that names the ledger, with that write's condition.
    pub fn naming(&mut self, expected: Expected) {
        self.0.iter_mut().for_each(|unnamed| unnamed.naming = Some(expected));
    }

    /// Notes that such a write has succeeded.
    pub fn named(&mut self) {
        self.0 = None;
    }
}

impl Drop for AbandonOnDrop {
    fn drop(&mut self) {
        if let Some(unnamed) = &self.0 {
            unnamed.ledgers.abandon(unnamed.ledger, unnamed.naming);
        }
    }
}
