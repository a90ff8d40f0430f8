//! Clusters, tenants, namespaces and partitioned topics as the metadata store holds them, and the ownership of bundles.
//!
//! This crate contains everything below `/admin` in the metadata store, the lists of topics, and the logic that decides
//! which broker owns which bundle (a hash range of a namespace's topics). It must not depend on how topics work
//! (`topics`) or on any listener.
//!
//! Read [`Tenancy`] and [`OwnershipDriver`] first. Unit tests are next to the code; the rest is tested in the `broker`
//! crate, through `broker::api`.
//!
//! **Invariant:** a broker opens a topic only while its current metadata session holds the node of the topic's bundle.
//!
//! - To change the metadata of a new cluster, start in `init`.
//! - To change how bundles are acquired, unloaded and released, start in `ownership`.
//! - To change when the bundles of a broker whose process has ended are freed, start in `failover`.
//! - To change how many subjects or ACLs are stored, start in `pages` and `acl_pages`.
//! - To change resource groups, start in `resource_groups`, and for the stored limits of tenants in `tenant_limits`.

mod acl_pages;
mod audit_starts;
mod failover;
mod homes;
mod init;
mod migration;
mod namespaces;
mod ownership;
pub mod pages;
mod placement;
mod racks;
mod resource_groups;
mod resource_quotas;
mod scalable;
mod settings;
mod stored_info;
mod tenant_limits;
mod topics;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use broker_types::{BrokerError, BrokerErrorKind, Namespace};
use bytes::Bytes;
use metadata::{Cache, Expected, Guard, MetadataError, MetadataStore, Node, Revision, Stat};
use parking_lot::{Mutex, RwLock};
use policies::TenantInfo;
use rustc_hash::FxHashMap;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::resource_groups::GroupLimits;

pub use self::acl_pages::{ACL_PAGES, newest_acl_page};
pub use self::failover::{FAILOVER_GRACE, FAILOVER_QUIET_TIME, Failover, Probe, Prober};
pub use self::homes::{HOMES, Home, HomeGiver};
pub use self::init::{ClusterUrls, NewCluster, clusters_in, initialize_cluster, is_initialized};
pub use self::namespaces::{ChangedNamespaces, policies_path, tenant_path};
pub use self::ownership::{NamespaceEphemeralData, Owner, OwnershipDriver};
pub use self::racks::{BookieInfo, BookieRacks, move_to_rack};
pub use self::stored_info::StoredTopicInfo;
pub use self::tenant_limits::TENANT_LIMITS;

/// Lists the brokers that may be running, also without a session. The crate `peers` keeps it.
pub const ROSTER: &str = "/hulse/roster-1";

/// Reads and writes the metadata below `/admin`, and caches namespaces until they change.
pub struct Tenancy {
    store: Arc<dyn MetadataStore>,
    /// The name of this broker's cluster.
    cluster: String,
    limits: RwLock<TenancyLimits>,
    /// Cache of the namespaces, by `tenant/namespace`.
    namespaces: Cache<String, FxHashMap<String, Arc<Namespace>>>,
    /// Cache of the tenants that were read for authorization checks.
    cached_tenants: Cache<String, FxHashMap<String, Arc<TenantInfo>>>,
    /// Cache of the pages of ACLs, by namespace. Pages never change, so it needs no invalidation.
    paged_acls: Mutex<FxHashMap<String, acl_pages::PagedAcls>>,
    /// The rate limiters of each resource group, by group name.
    groups: Mutex<FxHashMap<String, GroupLimits>>,
    /// See [`Self::reads_of_rights`].
    reads_of_rights: AtomicU64,
    /// Set while the cluster is known never to have had a scalable topic.
    has_no_scalable_topics: AtomicBool,
}

/// Limits and defaults that come from the broker's configuration.
#[derive(Clone, Copy, Debug)]
pub struct TenancyLimits {
    /// Number of bundles of a namespace that is created without specifying any.
    pub default_bundles: u32,
    pub max_tenants: Option<u32>,
    pub max_namespaces_per_tenant: Option<u32>,
    /// Number of threads that share the rate limits of a resource group.
    pub threads: usize,
}

impl Tenancy {
    pub fn new(store: Arc<dyn MetadataStore>, cluster: String, limits: TenancyLimits) -> Self {
        Self {
            store,
            cluster,
            limits: RwLock::new(limits),
            namespaces: Cache::default(),
            cached_tenants: Cache::default(),
            paged_acls: Mutex::default(),
            groups: Mutex::default(),
            reads_of_rights: AtomicU64::new(1),
            has_no_scalable_topics: AtomicBool::new(false),
        }
    }

    /// Reads a node as JSON and returns its value with the node's revision, or `None` if there is no such object.
    async fn read<T: DeserializeOwned>(&self, path: &str) -> Result<Option<(T, Revision)>, BrokerError> {
        Self::decode(path, self.store.get(path).await)
    }

    /// Like [`Self::read`], but from the view, which also answers during an outage of the store.
    async fn read_from_view<T: DeserializeOwned>(&self, path: &str) -> Result<Option<(T, Revision)>, BrokerError> {
        Self::decode(path, self.store.get_from_view(path).await)
    }

    fn decode<T: DeserializeOwned>(
        path: &str,
        read: Result<Option<Node>, MetadataError>,
    ) -> Result<Option<(T, Revision)>, BrokerError> {
        let Some(node) = read.map_err(|error| metadata_error(path, error))? else {
            return Ok(None);
        };
        // Parent nodes are created implicitly with an empty value. Such a node does not represent an object.
        if node.value.is_empty() {
            return Ok(None);
        }
        let value = serde_json::from_slice(&node.value).map_err(|error| {
            // An unparsable value is never replaced by a default: that could authorize untrusted clients or lose data.
            BrokerError::new(BrokerErrorKind::Metadata, format!("cannot parse metadata node `{path}`: {error}"))
        })?;
        Ok(Some((value, node.stat.revision())))
    }

    async fn write<T: Serialize>(&self, path: &str, value: &T, expected: Expected) -> Result<(), BrokerError> {
        let value = encode(value);
        self.store.put(path, value, expected).await.map(drop).map_err(|error| metadata_error(path, error))
    }

    /// Encodes the new value of a node, and keeps the members that only a newer broker knows.
    async fn rewritten<T: Serialize + DeserializeOwned>(&self, path: &str, value: T) -> Result<Bytes, BrokerError> {
        let stored = self.read::<serde_json::Value>(path).await?.map(|(stored, _)| stored).unwrap_or_default();
        let merged = policies::with_unknown_members(&value, &stored);
        // Only the type writes its members in Pulsar's order.
        Ok(if merged == serde_json::json!(value) { encode(&value) } else { encode(&merged) })
    }

    /// Creates an object whose node may already exist as an empty parent. Returns false if the object already exists.
    async fn create_object<T: Serialize>(&self, path: &str, value: &T) -> Result<bool, BrokerError> {
        Ok(self.try_create_object(path, value).await?.is_some())
    }

    /// Like [`Self::create_object`], but returns the attributes of the new object's node.
    async fn try_create_object<T: Serialize>(&self, path: &str, value: &T) -> Result<Option<Stat>, BrokerError> {
        let expected = match self.store.get(path).await.map_err(|error| metadata_error(path, error))? {
            None => Expected::Absent,
            Some(node) if node.value.is_empty() => node.stat.unchanged(),
            Some(_) => return Ok(None),
        };
        match self.store.put(path, encode(value), expected).await {
            Ok(stat) => Ok(Some(stat)),
            Err(error) if error.is_bad_version() => Ok(None),
            Err(error) => Err(metadata_error(path, error)),
        }
    }

    /// Returns a guard that always holds.
    pub fn guard(&self) -> Guard {
        Guard::unconditional(self.store.clone())
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, BrokerError> {
        self.store.children(path).await.map_err(|error| metadata_error(path, error))
    }

    async fn children_from_view(&self, path: &str) -> Result<Vec<String>, BrokerError> {
        self.store.children_from_view(path).await.map_err(|error| metadata_error(path, error))
    }
}

/// Converts a failure of the metadata store at `path` into the error that clients get.
pub fn metadata_error(path: &str, error: MetadataError) -> BrokerError {
    if let MetadataError::InvalidPath { reason, .. } = error {
        // Retrying does not help.
        return BrokerError::new(
            BrokerErrorKind::NotAllowed,
            format!("the name cannot be stored at metadata path `{path:.200}`: {reason}"),
        );
    }
    if error.is_superseded() {
        return BrokerError::new(BrokerErrorKind::NotFound, error.to_string());
    }
    BrokerError::new(BrokerErrorKind::Metadata, format!("metadata of `{path}`: {error}"))
}

/// Treats the refusal of a [`Guard`] as success: a successor has the name, and what is left under it is its own.
pub fn unless_superseded(removed: Result<(), BrokerError>) -> Result<(), BrokerError> {
    removed.or_else(|error| if error.kind == BrokerErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Converts a failure to read or store the cluster version.
pub fn version_error(error: cluster_version::VersionError) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Metadata, error.to_string())
}

fn encode<T: Serialize>(value: &T) -> Bytes {
    Bytes::from(serde_json::to_vec(value).expect("plain structs with string keys always encode"))
}
