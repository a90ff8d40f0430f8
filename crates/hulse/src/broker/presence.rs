//! Whether this broker is *awaited*: all others tell it of a change, or wait for its lease to end, before they confirm that.
//!
//! They do so only for a broker whose registration they have seen. So the store must have both of its nodes, and the others
//! must have had the time to hear of them, or say that they have. Why a node was missing does not matter.

use std::time::Duration;

use cluster_version::{HULSE_BROKERS, PULSAR_BROKERS};
use metadata::{Event, Incarnation, LEASE, MetadataError, MetadataStore as _, View, Watch};
use runtime::clock::session_time;

/// Follows the registration of this broker. The times are those of [`session_time`].
pub(super) struct Presence<'a> {
    store: &'a View,
    nodes: [OwnNode; 2],
    /// From when on the others know of the last creation or deletion of a node.
    known_from: Duration,
    /// Whether the others have not been asked about that yet.
    is_new: bool,
}

struct OwnNode {
    path: String,
    watch: Watch,
    /// `None` while the node is missing, or belongs to an earlier session, with which it can expire at any time.
    incarnation: Option<Incarnation>,
    /// Whether the node may have been created or deleted, or the session may have changed, since it was read.
    is_outdated: bool,
}

impl<'a> Presence<'a> {
    pub(super) fn new(store: &'a View, broker_id: &str) -> Self {
        let nodes = [PULSAR_BROKERS, HULSE_BROKERS].map(|root| {
            let path = format!("{root}/{broker_id}");
            OwnNode { watch: store.watch(&path), path, incarnation: None, is_outdated: true }
        });
        Presence { store, nodes, known_from: Duration::ZERO, is_new: false }
    }

    /// Call this when the watches have caught up. It reads the store only after an event, and is cancel-safe.
    pub(super) async fn refresh(&mut self) -> Result<(), MetadataError> {
        for node in &mut self.nodes {
            while let Some(event) = node.watch.try_next() {
                node.is_outdated |= !matches!(event, Event::Modified { .. });
            }
            if node.is_outdated {
                let own = self.store.get(&node.path).await?.filter(|found| found.stat.mine);
                let found = own.map(|found| found.stat.incarnation);
                if found != node.incarnation {
                    // The views of the others may be one lease behind.
                    (self.known_from, self.is_new) = (session_time() + LEASE, true);
                }
                (node.incarnation, node.is_outdated) = (found, false);
            }
        }
        Ok(())
    }

    /// Returns true once after each registration.
    pub(super) fn take_new_registration(&mut self) -> bool {
        self.is_registered() && std::mem::take(&mut self.is_new)
    }

    fn is_registered(&self) -> bool {
        self.nodes.iter().all(|node| node.incarnation.is_some())
    }

    /// Records that all other brokers have said, since the last refresh, that this one is registered.
    pub(super) fn note_known_to_all(&mut self) {
        self.known_from = self.known_from.min(session_time());
    }

    /// Whether the others have had the time to hear of the last creation or deletion of a node.
    pub(super) fn is_settled_at(&self, time: Duration) -> bool {
        time >= self.known_from
    }

    /// Whether the others wait for a lease that begins at this time.
    pub(super) fn is_awaited_at(&self, time: Duration) -> bool {
        self.is_registered() && self.is_settled_at(time)
    }
}
