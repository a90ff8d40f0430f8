//! The virtual hosts that a broker has open. One is opened by its first use on any broker, and closed after its namespace is deleted.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use broker::api::NamespaceName;
use parking_lot::Mutex;
use runtime::HashMap;
use tokio::sync::OnceCell;

use super::VirtualHost;

/// It is empty while its virtual host is being opened.
type Slot = Arc<OnceCell<Arc<VirtualHost>>>;

#[derive(Default)]
pub(crate) struct OpenHosts {
    slots: Mutex<HashMap<NamespaceName, Slot>>,
    /// The delayed messages that have found no queue in the virtual hosts that are closed.
    unroutable_of_closed: AtomicU64,
    /// Counts the dead letters of all virtual hosts that were dropped because they would go round for ever.
    pub(crate) cycles: Arc<AtomicU64>,
}

impl OpenHosts {
    pub(crate) fn slot(&self, namespace: &NamespaceName) -> Slot {
        self.slots.lock().entry(namespace.clone()).or_default().clone()
    }

    /// Whether the virtual host is open or being opened.
    pub(crate) fn contains(&self, namespace: &NamespaceName) -> bool {
        self.slots.lock().contains_key(namespace)
    }

    pub(crate) fn get(&self, namespace: &NamespaceName) -> Option<Arc<VirtualHost>> {
        self.slots.lock().get(namespace)?.get().cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<VirtualHost>> {
        self.slots.lock().values().filter_map(|slot| slot.get().cloned()).collect()
    }

    /// Counts the delayed messages that have found no queue when they were due.
    pub(crate) fn unroutable_later(&self) -> u64 {
        let slots = self.slots.lock();
        let open = slots.values().filter_map(|slot| slot.get()).map(|vhost| vhost.delays.unroutable.load(Relaxed));
        open.sum::<u64>() + self.unroutable_of_closed.load(Relaxed)
    }

    /// Forgets a virtual host unless somebody besides the caller uses it, or is about to. Returns whether it has.
    pub(super) fn close_if_unused(&self, vhost: &Arc<VirtualHost>) -> bool {
        let mut slots = self.slots.lock();
        let is_unused = |slot: &Slot| Arc::strong_count(slot) == 1 && Arc::strong_count(vhost) == 2;
        if !slots.get(&vhost.namespace).is_some_and(is_unused) {
            return false;
        }
        slots.remove(&vhost.namespace);
        self.unroutable_of_closed.fetch_add(vhost.delays.unroutable.load(Relaxed), Relaxed);
        true
    }
}
