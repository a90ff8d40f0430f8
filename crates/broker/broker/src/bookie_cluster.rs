//! What the metadata says about the bookies: which there are, their state, and their admin addresses.

use std::sync::Arc;

use bookkeeper_proto::identity::{HttpRight, PortKey};
use bookkeeper_proto::service_info::BOOKIE_RPC;
use bookkeeper_proto::{BookieId, LedgersRoot, ServiceInfo, UnderReplicationPaths};
use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::Context;
use metadata::MetadataStore;
use tenancy::metadata_error;

use crate::parts::Resources;

/// The bookies that store this broker's ledgers, as an operator sees them.
pub struct BookieCluster {
    storage: Context,
}

impl BookieCluster {
    pub(crate) fn new(resources: &Resources) -> Arc<Self> {
        Arc::new(Self { storage: resources.storage.clone() })
    }

    /// Returns BookKeeper's metadata store, which may be another than the broker's (`bookkeeperMetadataServiceUri`).
    pub fn bookie_store(&self) -> &Arc<dyn MetadataStore> {
        self.storage.ledgers.store()
    }

    /// Lists the ids of all bookies that have a cookie, whether they are running or not.
    pub async fn bookies(&self) -> Result<Vec<String>, BrokerError> {
        let path = LedgersRoot::default().cookies();
        self.bookie_store().children(&path).await.map_err(|error| metadata_error(&path, error))
    }

    /// Returns the ids of the bookies that are registered as writable, and of those that are registered as read-only.
    pub async fn running_bookies(&self) -> Result<(Vec<String>, Vec<String>), BrokerError> {
        let (store, root) = (self.bookie_store(), LedgersRoot::default());
        let (available, read_only) = (root.available(), root.read_only());
        let mut writable = store.children(&available).await.map_err(|error| metadata_error(&available, error))?;
        writable.retain(|name| name != LedgersRoot::READ_ONLY);
        Ok((writable, store.children(&read_only).await.map_err(|error| metadata_error(&read_only, error))?))
    }

    /// Counts the ledgers that are marked as under-replicated. Each marker has a directory of its own, four levels deep.
    pub async fn under_replicated_ledgers(&self) -> Result<usize, BrokerError> {
        let mut paths = vec![UnderReplicationPaths::new(&LedgersRoot::default()).ledgers()];
        for _ in 0..4 {
            for path in std::mem::take(&mut paths) {
                let names = self.bookie_store().children(&path).await;
                let names = names.map_err(|error| metadata_error(&path, error))?;
                paths.extend(names.iter().map(|name| format!("{path}/{name}")));
            }
        }
        Ok(paths.len())
    }

    /// Returns the URL of a bookie's admin port, as the bookie has registered it.
    ///
    /// # Errors
    /// `NotFound` if the bookie is not registered, and `PreconditionFailed` if it has no admin port.
    pub async fn bookie_admin_url(&self, bookie: &str) -> Result<String, BrokerError> {
        let not_found = || BrokerError::new(BrokerErrorKind::NotFound, "it is not registered");
        let (id, root) = (BookieId::parse(bookie).map_err(|_| not_found())?, LedgersRoot::default());
        for path in [root.writable_bookie(&id), root.read_only_bookie(&id)] {
            let node = self.bookie_store().get(&path).await.map_err(|error| metadata_error(&path, error))?;
            if let Some(node) = node {
                let info = ServiceInfo::decode(&node.value).ok().flatten().unwrap_or_default();
                let without_port = "it has no admin port: set httpServerEnabled=true on it";
                return admin_url(&info)
                    .ok_or_else(|| BrokerError::new(BrokerErrorKind::PreconditionFailed, without_port));
            }
        }
        Err(not_found())
    }

    /// Returns the bearer token for the admin ports, if the cluster has the key from which it is derived.
    pub async fn bookie_admin_token(&self) -> Result<Option<String>, BrokerError> {
        let path = PortKey::path(&LedgersRoot::default());
        let node = self.bookie_store().get(&path).await.map_err(|error| metadata_error(&path, error))?;
        Ok(node.map(|node| PortKey(node.value).http_token(HttpRight::Admin)))
    }

    /// Returns the quorums of a new ledger, unless a policy says otherwise.
    pub fn default_persistence(&self) -> policies::PersistencePolicies {
        let quorums = self.storage.ledgers.quorums();
        policies::PersistencePolicies {
            bookkeeper_ensemble: quorums.ensemble() as i32,
            bookkeeper_write_quorum: quorums.write() as i32,
            bookkeeper_ack_quorum: quorums.ack() as i32,
            ..Default::default()
        }
    }

    /// Returns the number of bookies in the cluster, counting those that are down.
    pub fn size(&self) -> usize {
        self.storage.ledgers.cluster_size()
    }

    /// Returns the bookies that take this broker's messages now, without a request. A standalone lists none.
    pub fn writable(&self) -> Vec<BookieId> {
        self.storage.ledgers.bookies().writable()
    }

    /// Returns the rack of the bookies on a host, without a request.
    pub fn rack_of(&self, host: &str) -> Option<String> {
        self.storage.ledgers.bookies().rack_of(host)
    }

    /// Whether enough bookies accept messages, as far as this broker knows.
    pub fn is_writable(&self) -> bool {
        self.storage.ledgers.check_writable(self.storage.ledgers.quorums()).is_ok()
    }

    /// Returns the number of bookies that a new ledger needs, unless a policy says otherwise.
    pub fn default_ensemble_size(&self) -> usize {
        self.storage.ledgers.quorums().ensemble()
    }
}

/// The admin endpoint names the address that it listens on, which may stand for all addresses of the machine.
fn admin_url(info: &ServiceInfo) -> Option<String> {
    let admin = info.endpoints.iter().find(|endpoint| endpoint.id == "httpserver")?;
    let is_any = admin.host.parse::<std::net::IpAddr>().is_ok_and(|address| address.is_unspecified());
    let named = if is_any { info.endpoints.iter().find(|endpoint| endpoint.protocol == BOOKIE_RPC)? } else { admin };
    let host = named.host.trim_matches(['[', ']']);
    let host = if host.contains(':') { format!("[{host}]") } else { host.to_owned() };
    Some(format!("{}://{host}:{}", admin.protocol, admin.port))
}
