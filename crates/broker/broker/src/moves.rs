//! Unloads bundles, and announces moves to the shards, so that producers and consumers can be sent to the next owner.
//!
//! A move lasts from just before a topic is closed on this broker until its next owner (possibly this broker again) can
//! open it.

mod evacuation;
mod handover;
mod splitting;
mod spreading;

use std::sync::Arc;

use broker_types::{BrokerConfig, BrokerError, Bundle};
use pulsar_proto::NamespaceName;
use tenancy::{OwnershipDriver, Tenancy};
use topics::{Command, Move, MovingTopics};

use crate::catalog::Catalog;
use crate::dynamic_settings::Settings;
use crate::load_manager::LoadManager;
use crate::owners::Owners;
use crate::parts::Resources;
use crate::peer_brokers::peer_url;
use crate::peer_client::PeerClient;
use crate::placement::Placement;
use crate::registration::Registration;
use crate::shards::Shards;

pub use self::splitting::SplitPoint;

/// Unloads bundles, hands them over to other brokers, and splits them.
pub struct BundleMoves {
    /// Held during a split, so that a failed one releases no part of another.
    splitting: tokio::sync::Mutex<()>,
    /// A namespace uses one of these, by its hash; see [`Self::spread_partitions`].
    spreading: [tokio::sync::Mutex<()>; 32],
    config: Arc<BrokerConfig>,
    settings: Arc<Settings>,
    tenancy: Arc<Tenancy>,
    ownership: Arc<OwnershipDriver>,
    registration: Arc<Registration>,
    shards: Arc<Shards>,
    peers: Arc<PeerClient>,
    catalog: Arc<Catalog>,
    placement: Arc<Placement>,
    load_manager: Arc<LoadManager>,
    owners: Arc<Owners>,
}

impl BundleMoves {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        placement: &Arc<Placement>,
        load_manager: &Arc<LoadManager>,
        owners: &Arc<Owners>,
    ) -> Arc<Self> {
        Arc::new(Self {
            splitting: tokio::sync::Mutex::default(),
            spreading: Default::default(),
            config: resources.config.clone(),
            settings: resources.settings.clone(),
            tenancy: resources.tenancy.clone(),
            ownership: resources.ownership.clone(),
            registration: resources.registration.clone(),
            shards: resources.shards.clone(),
            peers: resources.peers.clone(),
            catalog: catalog.clone(),
            placement: placement.clone(),
            load_manager: load_manager.clone(),
            owners: owners.clone(),
        })
    }

    /// Unloads all bundles of a namespace. Their topics are closed, and reopen on whichever broker their clients reach.
    /// Fails with `NotFound`.
    pub async fn unload_namespace(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let known = self.catalog.existing_namespace(namespace).await?;
        for bundle in known.bundles.all(namespace.as_str()) {
            self.peers.retry_while_moving(|| self.unload_at_owner(namespace, &bundle)).await?;
        }
        Ok(())
    }

    async fn unload_at_owner(&self, namespace: &NamespaceName, bundle: &Bundle) -> Result<(), BrokerError> {
        match (self.owners.live_owner(bundle).await?, self.peers.get()) {
            (Some(other), Some(peers)) => {
                let url = peer_url(&**peers, &other.http_url, other.http_url_tls.as_deref())?;
                peers.unload_bundle(url, namespace, &bundle.range()).await?;
            }
            _ => self.release_bundle(bundle).await,
        }
        Ok(())
    }

    /// Unloads one bundle, given as `0xlow_0xhigh`. Fails with `InvalidArgument` if the range is not a bundle, or with
    /// `ServiceNotReady` if another broker owns it.
    pub async fn unload_bundle(&self, namespace: &NamespaceName, range: &str) -> Result<(), BrokerError> {
        let bundle = self.owners.own_bundle(namespace, range).await?;
        self.release_bundle(&bundle).await;
        Ok(())
    }

    /// Announces that topics are about to move. Call this before closing them, and keep the returned guard until their
    /// next owner can open them.
    pub(crate) fn begin_move(&self, topics: MovingTopics) -> Move {
        let guard = Move::default();
        // With several advertised listeners, only the client's own lookup determines which address it needs.
        if !self.config.listeners.is_empty() {
            return guard;
        }
        for shard in self.shards.all() {
            shard.post(Command::Moving { topics: topics.clone(), end: guard.end() });
        }
        guard
    }

    /// Releases a bundle to whichever broker its clients reach next. Only a standalone broker knows in advance which
    /// one that is.
    pub(crate) async fn release_bundle(&self, bundle: &Bundle) {
        let _move = self.config.initializes_cluster.then(|| self.begin_move(MovingTopics::Bundle(bundle.clone())));
        self.ownership.unload(bundle).await;
    }
}
