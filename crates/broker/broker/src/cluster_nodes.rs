//! What the metadata says about the other nodes of the cluster: their admin addresses, and the state of the bookies.

use std::collections::BTreeMap;
use std::sync::Arc;

use bookkeeper_proto::service_info::BOOKIE_RPC;
use bookkeeper_proto::{BookieId, LedgersRoot, ServiceInfo, UnderReplicationPaths};
use broker_types::{BrokerError, BrokerErrorKind, WebAddress};
use metadata::MetadataStore;
use tenancy::metadata_error;

use crate::serving::Broker;

impl Broker {
    /// Returns the admin REST addresses of the other registered brokers, by id.
    pub async fn other_brokers(&self) -> Result<BTreeMap<String, WebAddress>, BrokerError> {
        if self.config().initializes_cluster {
            return Ok(BTreeMap::new());
        }
        let mut addresses = self.read_reports().await?.addresses();
        addresses.remove(&self.config().broker_id);
        Ok(addresses)
    }

    /// Returns BookKeeper's metadata store, which may be another than the broker's (`bookkeeperMetadataServiceUri`).
    pub(crate) fn bookie_store(&self) -> &Arc<dyn MetadataStore> {
        self.inner().storage.ledgers.store()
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
