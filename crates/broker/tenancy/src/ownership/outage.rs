//! Ownership through an outage of the metadata store.
//!
//! A broker that keeps its bundles without a session serves the topics that are open, and opens no others. In the next
//! session it creates the node of each bundle again. If another broker was first, it unloads the bundle. Otherwise each
//! topic checks its own node, because another broker may have had the bundle in between.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use broker_types::{BrokerError, BrokerErrorKind, Bundle};
use metadata::SessionState;
use tokio::sync::oneshot;

use super::{Event, NamespaceEphemeralData, NodeOwner, OwnershipDriver};

impl OwnershipDriver {
    /// From now on, the loss of the session closes no topics.
    pub fn keep_bundles_without_session(&self) {
        self.keeps_bundles.store(true, Ordering::Relaxed);
    }

    /// Closes all topics and refuses lookups, unless or until the store is reachable. Call it when other brokers turn
    /// out to reach the store.
    pub fn give_up_until_reconnected(self: &Arc<Self>) {
        if !self.has_session() && !self.is_store_unreachable.swap(true, Ordering::Relaxed) {
            tracing::warn!("broker cut off from the metadata store while others reach it: closing all topics");
            self.feed(Event::SessionLost);
        }
    }

    /// Returns whether topics of an owned bundle may be opened, which takes a node in the current session. Opening a
    /// topic would otherwise fence its rightful owner.
    pub fn may_open_topics(&self, bundle: &Bundle) -> bool {
        if !self.keeps_bundles.load(Ordering::Relaxed) {
            return true;
        }
        let session = self.store.session().current();
        session.state != SessionState::Lost && self.node_generations.lock().get(bundle) == Some(&session.generation)
    }

    /// Like [`Self::other_owner`]. During an outage, and until that broker has had time to take the bundle again, it
    /// returns the last known owner.
    pub async fn last_known_other_owner(
        &self,
        bundle: &Bundle,
    ) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        self.other_owner_in(bundle, self.store.get_from_view(&bundle.owner_path()).await)
    }

    pub(super) fn has_session(&self) -> bool {
        self.store.session().current().state == SessionState::Alive
    }

    /// Creates the node of a bundle that was acquired in an earlier session. Returns false if that must be repeated.
    pub(super) async fn acquire_again(self: &Arc<Self>, bundle: &Bundle) -> bool {
        match self.acquire(bundle).await {
            Ok(NodeOwner::Us) => self.shards.iter().for_each(|shard| shard.check_bundle(bundle.clone())),
            Err(error) if error.kind == BrokerErrorKind::Metadata => {
                tracing::debug!(%bundle, %error, "cannot acquire a bundle again yet");
                return false;
            }
            Err(error) if error.is_stopping() => {}
            Ok(NodeOwner::Other(_)) | Err(_) => {
                tracing::warn!(%bundle, "bundle was taken over while this broker had no metadata session: closing its topics");
                self.feed(Event::Unload { bundle: bundle.clone(), done: oneshot::channel().0 });
            }
        }
        true
    }
}
