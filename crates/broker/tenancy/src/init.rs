//! Cluster initialization: the metadata that a new cluster starts with.
//!
//! [`initialize_cluster`] prepares a cluster before its brokers start. A standalone broker calls
//! [`Tenancy::initialise`] at startup instead.

use std::sync::Arc;

use broker_types::{BrokerError, Bundles};
use bytes::Bytes;
use futures_util::future::try_join_all;
use metadata::{Expected, MetadataStore};
use policies::{ClusterData, PartitionedTopicMetadata, Policies, TenantInfo};
use pulsar_proto::NamespaceName;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Tenancy, TenancyLimits, encode, metadata_error, version_error};

/// Default number of bundles of a new namespace: enough to spread it over the brokers of a cluster.
const DEFAULT_BUNDLES: u32 = 16;

/// Describes a cluster to initialize before its brokers start.
#[derive(Clone, Debug)]
pub struct NewCluster {
    pub name: String,
    /// The URLs at which the cluster will be reachable.
    pub data: ClusterData,
    /// Number of bundles of `public/default`. `None` means 16.
    pub default_namespace_bundles: Option<u32>,
    /// Number of transaction coordinators. An existing number is only ever increased.
    pub transaction_coordinators: u32,
}

/// Creates the metadata that a cluster needs before its first broker starts, except for the ledgers root. Idempotent:
/// existing metadata is kept.
///
/// `local` is the cluster's own metadata store, and `configuration` holds the clusters, tenants and namespaces. Several
/// clusters may share the `configuration` store. In that case this cluster is added to their common tenants and
/// namespaces.
pub async fn initialize_cluster(
    local: &dyn MetadataStore,
    configuration: Arc<dyn MetadataStore>,
    cluster: &NewCluster,
) -> Result<(), BrokerError> {
    cluster_version::initialize(local).await.map_err(version_error)?;
    for (path, value) in [("/bookies", "{}"), ("/managed-ledgers", ""), ("/namespace", "")] {
        match local.put(path, Bytes::from_static(value.as_bytes()), Expected::Absent).await {
            Err(error) if !error.is_bad_version() => return Err(metadata_error(path, error)),
            _ => {}
        }
    }
    let tenancy = Tenancy::new(configuration, cluster.name.clone(), limits_of_tools());
    let name = &cluster.name;
    tenancy.create_object(&format!("/admin/clusters/{name}"), &cluster.data).await?;
    // Replicated namespaces belong to the `global` cluster.
    tenancy.create_object("/admin/clusters/global", &ClusterData::default()).await?;

    let tenant = tenancy.own_tenant();
    let add_this_cluster = |clusters: &mut Vec<String>| {
        let is_new = !clusters.contains(name);
        if is_new {
            clusters.push(name.clone());
        }
        is_new
    };
    for path in ["/admin/policies/public", "/admin/policies/pulsar"] {
        tenancy.create_or_change(path, &tenant, |tenant| add_this_cluster(&mut tenant.allowed_clusters)).await?;
    }
    let bundles = |count| Policies { bundles: Some(Bundles::even(count).data()), ..tenancy.default_policies() };
    for (path, count) in [
        ("/admin/policies/public/default", cluster.default_namespace_bundles.unwrap_or(DEFAULT_BUNDLES)),
        ("/admin/policies/pulsar/system", DEFAULT_BUNDLES),
    ] {
        let add_this_cluster = |policies: &mut Policies| add_this_cluster(&mut policies.replication_clusters);
        tenancy.create_or_change(path, &bundles(count), add_this_cluster).await?;
    }
    let partitions = cluster.transaction_coordinators;
    let coordinators = PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() };
    let grow = |found: &mut PartitionedTopicMetadata| {
        let is_smaller = found.partitions < partitions;
        found.partitions = found.partitions.max(partitions);
        is_smaller
    };
    tenancy.create_or_change(COORDINATORS, &coordinators, grow).await
}

/// Returns whether [`initialize_cluster`] has run to its end for the cluster `name`: the cluster exists, and so does the
/// node that is written last.
pub async fn is_initialized(configuration: &dyn MetadataStore, name: &str) -> Result<bool, BrokerError> {
    for path in [&format!("/admin/clusters/{name}"), COORDINATORS] {
        if !configuration.exists(path).await.map_err(|error| metadata_error(path, error))? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Lists the clusters that were initialized in a configuration store, without `global`.
pub async fn clusters_in(configuration: &dyn MetadataStore) -> Result<Vec<String>, BrokerError> {
    let path = "/admin/clusters";
    let mut names = configuration.children(path).await.map_err(|error| metadata_error(path, error))?;
    names.retain(|name| name != "global");
    Ok(names)
}

/// Metadata path of the partitioned topic that has one partition for each transaction coordinator.
const COORDINATORS: &str = "/admin/partitioned-topics/pulsar/system/persistent/transaction_coordinator_assign";

/// The URLs at which the cluster is reachable.
pub struct ClusterUrls<'a> {
    /// The URL of the admin REST API.
    pub web_service_url: &'a str,
    /// The URL of the binary protocol.
    pub service_url: &'a str,
    pub web_service_url_tls: Option<&'a str>,
    pub service_url_tls: Option<&'a str>,
}

/// The limits of a command that writes to the store without a broker.
pub(crate) fn limits_of_tools() -> TenancyLimits {
    TenancyLimits { default_bundles: DEFAULT_BUNDLES, max_tenants: None, max_namespaces_per_tenant: None, threads: 1 }
}

impl Tenancy {
    /// Creates the cluster, the tenants `public` and `pulsar`, and the namespaces `public/default` and `pulsar/system`,
    /// where they are missing. Existing ones are changed only if the cluster has a new name.
    pub async fn initialise(&self, urls: ClusterUrls<'_>) -> Result<(), BrokerError> {
        let cluster = ClusterData {
            service_url: Some(urls.web_service_url.to_owned()),
            broker_service_url: Some(urls.service_url.to_owned()),
            service_url_tls: urls.web_service_url_tls.map(str::to_owned),
            broker_service_url_tls: urls.service_url_tls.map(str::to_owned),
            ..ClusterData::default()
        };
        let tenant = self.own_tenant();
        let policies = self.default_policies();
        let coordinators = PartitionedTopicMetadata { partitions: 1, ..PartitionedTopicMetadata::default() };
        let nodes = [
            (format!("/admin/clusters/{}", self.cluster), encode(&cluster)),
            ("/admin/policies/public".to_owned(), encode(&tenant)),
            ("/admin/policies/pulsar".to_owned(), encode(&tenant)),
            ("/admin/policies/public/default".to_owned(), encode(&policies)),
            ("/admin/policies/pulsar/system".to_owned(), encode(&policies)),
            (COORDINATORS.to_owned(), encode(&coordinators)),
        ];
        // The writes run concurrently so that they share one commit.
        try_join_all(nodes.iter().map(|(path, value)| self.put_missing(path, value))).await?;
        self.follow_renaming().await
    }

    /// Moves the tenants and namespaces of a standalone server to its new `clusterName`. They would otherwise belong to
    /// another cluster, and not be served.
    ///
    /// `pulsar/system` has the former name. It is changed last, so the next start completes an interrupted run.
    async fn follow_renaming(&self) -> Result<(), BrokerError> {
        let system = NamespaceName::parse("pulsar/system").expect("the name is valid");
        let Some(stored) = self.namespace(&system).await? else { return Ok(()) };
        let [former] = &stored.policies.replication_clusters[..] else { return Ok(()) };
        if *former == self.cluster {
            return Ok(());
        }
        let is_outdated = |clusters: &[String]| clusters.contains(former) && !clusters.contains(&self.cluster);
        for name in self.tenants().await? {
            if let Some(mut tenant) = self.tenant(&name).await?.filter(|tenant| is_outdated(&tenant.allowed_clusters)) {
                tenant.allowed_clusters.push(self.cluster.clone());
                self.update_tenant(&name, &tenant).await?;
            }
        }
        let rename = |policies: &mut Policies| {
            if is_outdated(&policies.replication_clusters) {
                policies.replication_clusters.retain(|cluster| cluster != former);
                policies.replication_clusters.push(self.cluster.clone());
            }
            Ok::<(), BrokerError>(())
        };
        let namespaces = self.all_namespaces().await?;
        for namespace in namespaces.iter().filter(|namespace| **namespace != system).chain([&system]) {
            self.update_namespace(namespace, rename).await?;
        }
        tracing::info!(from = former, to = self.cluster, "moved the tenants and namespaces to the new cluster name");
        Ok(())
    }

    /// Writes `value` unless the node already has a value.
    async fn put_missing(&self, path: &str, value: &Bytes) -> Result<(), BrokerError> {
        loop {
            let expected = match self.store.get(path).await.map_err(|error| metadata_error(path, error))? {
                None => Expected::Absent,
                // A child node was created first, which implicitly created this node as its empty parent.
                Some(node) if node.value.is_empty() => node.stat.unchanged(),
                Some(_) => return Ok(()),
            };
            match self.store.put(path, value.clone(), expected).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(metadata_error(path, error)),
            }
        }
    }

    /// Creates an object, or applies `change` to the existing one and retries on a version conflict. Nothing is written
    /// if `change` returns false.
    pub(crate) async fn create_or_change<T: Serialize + DeserializeOwned>(
        &self,
        path: &str,
        new: &T,
        change: impl Fn(&mut T) -> bool,
    ) -> Result<(), BrokerError> {
        loop {
            if self.create_object(path, new).await? {
                return Ok(());
            }
            let Some((mut found, revision)) = self.read::<T>(path).await? else { continue };
            if !change(&mut found) {
                return Ok(());
            }
            match self.store.put(path, self.rewritten(path, found).await?, Expected::Revision(revision)).await {
                Ok(_) => return Ok(()),
                Err(error) if error.is_bad_version() => {}
                Err(error) => return Err(metadata_error(path, error)),
            }
        }
    }

    /// Returns a tenant that allows only this cluster.
    fn own_tenant(&self) -> TenantInfo {
        TenantInfo {
            admin_roles: Some(Vec::new()),
            allowed_clusters: vec![self.cluster.clone()],
            ..TenantInfo::default()
        }
    }

    /// Returns the policies of a namespace that is created without any.
    pub fn default_policies(&self) -> Policies {
        Policies {
            replication_clusters: vec![self.cluster.clone()],
            bundles: Some(Bundles::even(self.limits.read().default_bundles).data()),
            ..Policies::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn clusters_that_share_their_configuration_share_tenants_and_namespaces() {
        let configuration: Arc<dyn MetadataStore> = Arc::new(MemoryStore::new());
        let cluster = |name: &str, transaction_coordinators| NewCluster {
            name: name.to_owned(),
            data: ClusterData { service_url: Some(format!("http://{name}")), ..ClusterData::default() },
            default_namespace_bundles: None,
            transaction_coordinators,
        };
        for (name, coordinators) in [("a", 16), ("b", 4), ("a", 32)] {
            let local = MemoryStore::new();
            initialize_cluster(&local, configuration.clone(), &cluster(name, coordinators)).await.unwrap();
            assert_eq!(local.get("/bookies").await.unwrap().unwrap().value, "{}");
        }
        assert_eq!(clusters_in(&*configuration).await.unwrap(), ["a", "b"]);
        for (path, expected) in [
            ("/admin/clusters/b", r#""serviceUrl":"http://b""#),
            ("/admin/policies/public", r#""allowedClusters":["a","b"]"#),
            ("/admin/policies/public/default", r#""replication_clusters":["a","b"]"#),
            ("/admin/policies/pulsar/system", r#""numBundles":16"#),
            (COORDINATORS, r#""partitions":32"#),
        ] {
            let node = configuration.get(path).await.unwrap().unwrap();
            let value = String::from_utf8_lossy(&node.value);
            assert!(value.contains(expected), "{path}: {value}");
        }
    }
}
