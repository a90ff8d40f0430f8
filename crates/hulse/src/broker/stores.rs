//! The metadata stores of a cluster: one store, or up to three if the configuration store and BookKeeper's store are
//! separate.

use std::mem::discriminant;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bookie_server::continuity::{CheckedStore, ContinuityError};
use bookkeeper_proto::LedgersRoot;
use broker::BrokerError;
use bytes::Bytes;
use metadata::{
    Address, ConnectError, ConnectOptions, CreateMode, Created, Expected, MetadataError, MetadataStore, Node, Remember,
    SessionWatch, Stat, Trust, View, Watch,
};
use thiserror::Error;

use super::settings::ClusterSettings;
use super::view::{SPARE_WITH_ABSENCE, SUBTREES, WATCHED};
use crate::capacity::etcd::EtcdForecast;
use crate::exposure::store::Store;
use crate::machine::Machine;
use crate::metadata_command::{Access, reconcile_at_start};
use crate::starting_store::Starting;

/// The broker's open metadata stores. Stores with the same address share one connection.
pub(super) struct Stores {
    /// The store that the broker uses. It routes the paths that clusters share to the configuration store.
    pub(super) all: Arc<dyn MetadataStore>,
    /// The same store as `all`.
    pub(super) view: Arc<View>,
    /// The configuration store, which holds the tenants, namespaces and clusters.
    configuration: Arc<dyn MetadataStore>,
    /// The store for ledger metadata and bookie registrations.
    pub(super) bookkeeper: Arc<dyn MetadataStore>,
    /// The same store as `bookkeeper`, which reports when it has gone back in time.
    pub(super) checked: Arc<CheckedStore>,
    /// The upkeep of each store, except that of a node's bookie.
    pub(super) forecasts: Vec<Arc<EtcdForecast>>,
}

/// The reason why the broker cannot join its cluster.
#[derive(Debug, Error)]
pub(super) enum StoresError {
    #[error("cannot connect to the metadata store `{address}`")]
    Connect { address: Box<Address>, source: ConnectError },
    #[error(transparent)]
    Continuity(#[from] ContinuityError),
    #[error("cannot check whether the cluster is initialized")]
    Broker(#[from] BrokerError),
    #[error(
        "there is no cluster `{cluster}` in {address}{}; if clusterName and the address are correct, initialize the cluster once: \
         hulse initialize-cluster-metadata --cluster {cluster} --metadata-store {metadata} --web-service-url http://HOST:8080 \
         --broker-service-url pulsar://HOST:6650",
        others(known)
    )]
    NoCluster { cluster: String, address: Box<Address>, metadata: Box<Address>, known: Vec<String> },
}

fn others(known: &[String]) -> String {
    if known.is_empty() { String::new() } else { format!(", but there is {}", known.join(", ")) }
}

/// Returns each of a broker's stores once.
pub(super) fn configured(cluster_settings: &ClusterSettings, keys: &hulse_config::Cluster) -> Vec<Store> {
    let options = ConnectOptions {
        session_timeout: Duration::from_millis(u64::from(keys.metadata_store_session_timeout_ms.0)),
        operation_timeout: Duration::from_secs(u64::from(keys.metadata_store_operation_timeout_seconds.0)),
        max_packet_bytes: keys.max_packet_bytes.0 as usize,
        private_nodes: keys.zk_enable_security,
        watch_scope: WATCHED,
        ..ConnectOptions::default()
    };
    let own = keys.metadata_store_config_path.as_str();
    // BookKeeper's store has no key for a configuration file, so it uses that of the metadata store if both are of the
    // same kind.
    let is_same_kind = discriminant(&cluster_settings.bookkeeper.store) == discriminant(&cluster_settings.metadata);
    let mut stores: Vec<Store> = Vec::new();
    for (address, file) in [
        (&cluster_settings.metadata, own),
        (&cluster_settings.configuration, &keys.configuration_store_config_path),
        (&cluster_settings.bookkeeper.store, if is_same_kind { own } else { "" }),
    ] {
        if stores.iter().all(|known| known.address != *address) {
            let options = ConnectOptions { config_path: (!file.is_empty()).then(|| file.into()), ..options.clone() };
            stores.push(Store { address: address.clone(), options });
        }
    }
    stores
}

impl Stores {
    pub(super) async fn connect(
        cluster_settings: &ClusterSettings,
        access: Access<'_>,
        machine: &dyn Machine,
        starting: &Starting,
        is_node: bool,
        view_bytes: usize,
    ) -> Result<Stores, StoresError> {
        let keys = access.cluster;
        let mut open: Vec<(Address, Arc<dyn MetadataStore>)> = Vec::new();
        let mut forecasts = Vec::new();
        for Store { address, options } in &configured(cluster_settings, keys) {
            let failed = |source| StoresError::Connect { address: Box::new(address.clone()), source };
            if !is_node || *address != cluster_settings.bookkeeper.store {
                forecasts.push(EtcdForecast::start(address, options, keys.etcd_compaction.0).map_err(failed)?);
            }
            open.push((address.clone(), machine.connect_store(address, options).await.map_err(failed)?));
        }
        let of = |address: &Address| {
            let found = open.iter().find(|(known, _)| known == address);
            found.map(|(_, store)| store.clone()).expect("each of them was opened above")
        };
        let (checking, root) = (Starting::default(), LedgersRoot::default());
        let checked = loop {
            let store = of(&cluster_settings.bookkeeper.store);
            let checked = match CheckedStore::for_client(checking.wrap(store.clone()), root.clone()).await {
                // A bookie has accepted the store during the check, before this process has used it.
                Err(ContinuityError::Accepted) => continue,
                checked => checked?,
            };
            if !checked.is_unreconciled().await.map_err(ContinuityError::from)? {
                break checked;
            }
            // Each further bookie that accepts the store ends a checked one, so this is checked again afterwards.
            Box::pin(reconcile_at_start(&store, access)).await;
        };
        drop(checking);
        let of = |address: &Address| -> Arc<dyn MetadataStore> {
            starting.wrap(if *address == cluster_settings.bookkeeper.store { checked.clone() } else { of(address) })
        };
        let (local, configuration) = (of(&cluster_settings.metadata), of(&cluster_settings.configuration));
        let view = if cluster_settings.metadata == cluster_settings.configuration {
            View::start(local, SUBTREES, view_bytes)
        } else {
            // The brokers of other clusters write to the configuration store too, and announce nothing here.
            let subtrees = Vec::from_iter(SUBTREES.iter().map(|&(root, remember)| {
                (root, if SHARED.contains(&root) { Remember { trust: Trust::Never, ..remember } } else { remember })
            }));
            View::start(Arc::new(SplitStore { local, configuration: configuration.clone() }), &subtrees, view_bytes)
        };
        let bookies = [(&*root.available(), SPARE_WITH_ABSENCE)];
        let bookkeeper = View::start(of(&cluster_settings.bookkeeper.store), &bookies, view_bytes);
        Ok(Stores { all: view.clone(), view, configuration, bookkeeper, checked, forecasts })
    }

    pub(super) async fn check_cluster(&self, cluster_settings: &ClusterSettings) -> Result<(), StoresError> {
        let known = broker::clusters_in(&*self.configuration).await?;
        if known.contains(&cluster_settings.cluster) {
            return Ok(());
        }
        let (address, metadata) = (cluster_settings.configuration.clone(), cluster_settings.metadata.clone());
        Err(StoresError::NoCluster {
            cluster: cluster_settings.cluster.clone(),
            address: address.into(),
            metadata: metadata.into(),
            known,
        })
    }

    /// Closes the sessions, which removes the remaining ephemeral registrations immediately.
    pub(super) async fn close(&self) {
        self.all.close().await;
        self.configuration.close().await;
        self.bookkeeper.close().await;
    }
}

/// Presents the local metadata store and the configuration store as one store, routing each request by its path.
struct SplitStore {
    local: Arc<dyn MetadataStore>,
    configuration: Arc<dyn MetadataStore>,
}

/// The root paths that belong in the configuration store, because several clusters may share them.
const SHARED: [&str; 6] = [
    "/admin/clusters",
    "/admin/policies",
    "/admin/partitioned-topics",
    "/admin/resourcegroups",
    broker::ACL_PAGES,
    broker::api::DELETED_TENANTS,
];

impl SplitStore {
    fn store_for(&self, path: &str) -> &dyn MetadataStore {
        let is_below =
            |root: &str| path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        if SHARED.into_iter().any(is_below) { &*self.configuration } else { &*self.local }
    }
}

#[async_trait]
impl MetadataStore for SplitStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.store_for(path).get(path).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.store_for(path).put(path, value, expected).await
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        self.store_for(path).create(path, value, mode).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.store_for(path).delete(path, expected).await
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.store_for(path).delete_recursive(path).await
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.store_for(path).children(path).await
    }

    async fn grandchildren(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.store_for(path).grandchildren(path).await
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.store_for(path).exists(path).await
    }

    /// The view trusts no shared path, so the configuration store may be away.
    async fn sync_watches(&self) -> Result<(), MetadataError> {
        self.local.sync_watches().await
    }

    async fn sync_configuration(&self) -> Result<(), MetadataError> {
        self.configuration.sync_watches().await
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.store_for(prefix).watch(prefix)
    }

    /// Returns the session of the local store, which holds all ephemeral nodes.
    fn session(&self) -> SessionWatch {
        self.local.session()
    }

    async fn close(&self) {
        self.local.close().await;
        self.configuration.close().await;
    }
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn shared_paths_go_to_the_configuration_store() {
        let (local, configuration) = (Arc::new(MemoryStore::new()), Arc::new(MemoryStore::new()));
        let split = SplitStore { local: local.clone(), configuration: configuration.clone() };
        for (path, is_shared) in [
            ("/admin/policies/public", true),
            ("/admin/clusters", true),
            ("/admin/local-policies/public/default", false),
            ("/admin/policies-x", false),
            ("/managed-ledgers/public", false),
        ] {
            split.put(path, Bytes::new(), Expected::Any).await.unwrap();
            let found = (local.exists(path).await.unwrap(), configuration.exists(path).await.unwrap());
            assert_eq!(found, (!is_shared, is_shared), "{path}");
        }
    }

    #[tokio::test]
    async fn only_the_sync_of_the_configuration_needs_its_store() {
        let configuration = Arc::new(MemoryStore::new());
        let split = SplitStore { local: Arc::new(MemoryStore::new()), configuration: configuration.clone() };
        let view = View::start(Arc::new(split), &[("/loadbalance", SPARE_WITH_ABSENCE)], 1 << 20);
        view.sync_configuration().await.unwrap();
        configuration.close().await;
        view.sync_watches().await.unwrap();
        assert!(view.sync_configuration().await.is_err());
    }
}
