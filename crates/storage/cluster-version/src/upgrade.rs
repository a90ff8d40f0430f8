//! The state of an upgrade, and its last step.

use std::fmt;

use bookkeeper_proto::identity::{Claim, PLUGIN};
use bookkeeper_proto::{BookieId, LedgersRoot, ServiceInfo};
use metadata::{MetadataError, MetadataStore};
use serde::Serialize;
use serde_json::Value;

use crate::brokers::{Brokers, PULSAR_BROKERS};
use crate::stored::{raise, stored};
use crate::{ClusterVersion, Feature, VersionError};

/// Where a cluster stands between two versions. It is also the answer of the REST API.
#[derive(Debug, Serialize)]
pub struct Upgrade {
    /// The stored version.
    pub version: ClusterVersion,
    /// The version to which this program would raise it.
    pub newest: ClusterVersion,
    /// The sentences of the features that this would switch on.
    pub changes: Vec<&'static str>,
    /// The running brokers and all bookies of Hulse. Java servers are left out, because they are never too old.
    pub servers: Vec<Server>,
}

/// A broker or a bookie. A node is one of each.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Server {
    pub role: Role,
    pub id: String,
    pub running: bool,
    /// Whether it supports the newest version. For a stopped bookie, its last start counts.
    pub upgraded: bool,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    Broker,
    Bookie,
}

/// Why the version was not raised, or why that is unknown. Finalizing can be repeated.
#[derive(Debug, thiserror::Error)]
pub enum FinalizeError {
    #[error(
        "cannot finalize, because these servers have not started with Hulse {}.0 or later: {}; upgrade and start them, or remove them from the cluster",
        ClusterVersion::NEWEST,
        .0.join(", ")
    )]
    TooOld(Vec<String>),
    #[error(transparent)]
    Version(#[from] VersionError),
}

impl Upgrade {
    /// Reads the state of a standalone server, which has no other servers to wait for.
    pub async fn of_standalone(store: &dyn MetadataStore) -> Result<Self, VersionError> {
        let version = stored(store).await?;
        let waiting = Feature::ALL.iter().filter(|feature| !version.allows(**feature));
        let changes = waiting.map(|feature| feature.sentence()).collect();
        Ok(Self { version, newest: ClusterVersion::NEWEST, changes, servers: Vec::new() })
    }

    /// Reads the state of a cluster. `bookkeeper` is the store of its bookies, which is usually the same.
    pub async fn of_cluster(store: &dyn MetadataStore, bookkeeper: &dyn MetadataStore) -> Result<Self, VersionError> {
        let mut upgrade = Self::of_standalone(store).await?;
        upgrade.servers.extend(brokers(store).await?);
        upgrade.servers.extend(bookies(bookkeeper).await?);
        Ok(upgrade)
    }

    /// Raises the stored version to the newest, unless a server is too old.
    pub async fn finalize(
        self,
        store: &dyn MetadataStore,
        bookkeeper: &dyn MetadataStore,
    ) -> Result<Self, FinalizeError> {
        let too_old = Vec::from_iter(self.servers.iter().filter(|server| !server.upgraded).map(Server::to_string));
        if !too_old.is_empty() {
            return Err(FinalizeError::TooOld(too_old));
        }
        // The brokers' store comes last, so an interrupted call leaves the upgrade visibly unfinished.
        raise(bookkeeper).await?;
        raise(store).await?;
        if self.version < self.newest {
            tracing::info!(from = %self.version, to = %self.newest, "raised the cluster version");
        }
        Ok(Self { version: self.newest, changes: Vec::new(), ..self })
    }
}

impl fmt::Display for Server {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let role = match self.role {
            Role::Broker => "broker",
            Role::Bookie => "bookie",
        };
        write!(formatter, "{role} {}{}", self.id, if self.running { "" } else { " (stopped)" })
    }
}

async fn brokers(store: &dyn MetadataStore) -> Result<Vec<Server>, MetadataError> {
    let broker = |id, upgraded| Server { role: Role::Broker, id, running: true, upgraded };
    let mut brokers = Brokers::default();
    brokers.refresh(store).await?;
    let mut servers = Vec::new();
    for id in brokers.unknown(store).await? {
        let Some(node) = store.get(&format!("{PULSAR_BROKERS}/{id}")).await? else { continue };
        let report: Value = serde_json::from_slice(&node.value).unwrap_or_default();
        if report["brokerVersionString"].as_str().is_some_and(|name| name.starts_with("hulse")) {
            servers.push(broker(id, false));
        }
    }
    servers.extend(brokers.0.into_iter().map(|(id, supported)| broker(id, supported == ClusterVersion::NEWEST)));
    Ok(servers)
}

/// Every start replaces a bookie's claim, so it also shows a return to an earlier release.
async fn bookies(store: &dyn MetadataStore) -> Result<Vec<Server>, MetadataError> {
    let root = LedgersRoot::default();
    let mut servers = Vec::new();
    for id in store.children(&root.cookies()).await?.into_iter().map(BookieId) {
        let paths = [Claim::path(&root, &id), root.writable_bookie(&id), root.read_only_bookie(&id)];
        let mut nodes = store.get_all(&paths).await?.into_iter();
        let Some(claim) = nodes.next().flatten() else { continue };
        let registration = nodes.flatten().next();
        let info = registration.as_ref().and_then(|node| ServiceInfo::decode(&node.value).ok().flatten());
        // A Java bookie that has taken over the id leaves the claim as it is.
        if info.is_some_and(|info| !info.properties.contains_key(PLUGIN)) {
            continue;
        }
        let supported = Claim::parse(&claim.value).and_then(|it| ClusterVersion::supported_by(&it.cluster_version));
        let upgraded = supported == Some(ClusterVersion::NEWEST);
        servers.push(Server { role: Role::Bookie, id: id.0, running: registration.is_some(), upgraded });
    }
    Ok(servers)
}
