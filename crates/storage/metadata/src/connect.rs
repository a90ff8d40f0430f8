//! Opens a metadata store by its address.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use runtime::HashMap;

use crate::etcd::EtcdStore;
use crate::zookeeper::ZooKeeperStore;
use crate::{Address, BadConfig, MemoryStore, MetadataStore};

/// Connection settings. The defaults are those of Pulsar's configuration files and start scripts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectOptions {
    /// How long the store keeps the session's ephemeral nodes without contact with this client (`zkTimeout`,
    /// `metadataStoreSessionTimeoutMillis`). Servers clamp the value to their own bounds.
    pub session_timeout: Duration,
    /// Timeout of one call, including any wait for a reconnection (`metadataStoreOperationTimeoutSeconds`). A write
    /// that times out fails with "outcome unknown".
    pub operation_timeout: Duration,
    /// How long [`connect`] tries to get a first session before it gives up.
    pub connect_deadline: Duration,
    /// Maximum size of one ZooKeeper request including its value (`jute.maxbuffer`). Larger values are rejected, as are
    /// values above the servers' own limit of the same name. On etcd only the servers' limit applies.
    pub max_packet_bytes: usize,
    /// The file that configures certificates and credentials (`metadataStoreConfigPath`): YAML for etcd, Java
    /// properties for ZooKeeper.
    pub config_path: Option<PathBuf>,
    /// Whether new ZooKeeper nodes get an ACL that restricts them to this client's identity (`zkEnableSecurity`).
    pub private_nodes: bool,
    pub watch_scope: WatchScope,
}

/// Which changes the servers send to this client. [`MetadataStore::watch`] works for any path with either.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchScope {
    /// All changes, so a watch costs no request. This suits a broker, which watches many paths.
    WholeTree,
    /// Only the changes below paths that are being watched. This suits a process that watches a few paths for a long
    /// time, and would otherwise receive every cursor update of the cluster. On ZooKeeper, the first watch of a path
    /// starts with an [`Event::Resync`](crate::Event::Resync).
    OnDemand,
}

impl Default for ConnectOptions {
    fn default() -> ConnectOptions {
        ConnectOptions {
            session_timeout: Duration::from_secs(30),
            operation_timeout: Duration::from_secs(30),
            connect_deadline: Duration::from_secs(30),
            max_packet_bytes: 10 << 20,
            config_path: None,
            private_nodes: false,
            watch_scope: WatchScope::WholeTree,
        }
    }
}

/// Why [`connect`] failed.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{service} is too old: {oldest} or newer is needed")]
    TooOld { service: &'static str, oldest: &'static str },
    #[error(transparent)]
    Config(#[from] BadConfig),
    #[error(transparent)]
    Migrated(#[from] crate::Migrated),
    /// The configuration asks for a security feature that would have no effect.
    #[error("{0}")]
    Unprotected(&'static str),
    #[error("cannot listen on 127.0.0.1, which the connection to ZooKeeper needs")]
    Loopback(#[source] std::io::Error),
    #[error("cannot use TLS to reach the metadata store")]
    Tls(#[from] tls::TlsError),
    #[error(
        "the metadata store refuses the connection: {reason}. Logins and certificates go into the file of metadataStoreConfigPath"
    )]
    Refused { reason: String },
    /// No session was established before the deadline. A retry can succeed.
    #[error(
        "no metadata session on `{servers}` within {within:?}: {reason}; check that the metadata store is running at that address"
    )]
    Unreachable { servers: String, within: Duration, reason: String },
}

/// Connects to the store at `address` and waits for a session.
///
/// Call this function inside a tokio runtime with timers. The runtime must outlive the store, whose background tasks
/// run on it. The store's methods may be called from any such runtime. The session ends when the last handle is
/// dropped.
pub async fn connect(address: &Address, options: &ConnectOptions) -> Result<Arc<dyn MetadataStore>, ConnectError> {
    connect_as(User::Tool, address, options).await
}

/// Like [`connect`], for a process that goes on using the store. It holds up Pulsar's migration of the store to Oxia.
pub async fn connect_server(
    address: &Address,
    options: &ConnectOptions,
) -> Result<Arc<dyn MetadataStore>, ConnectError> {
    connect_as(User::Server, address, options).await
}

/// The kind of process that uses a store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum User {
    Tool,
    Server,
}

async fn connect_as(
    user: User,
    address: &Address,
    options: &ConnectOptions,
) -> Result<Arc<dyn MetadataStore>, ConnectError> {
    match address {
        Address::Memory { name } => Ok(Arc::new(memory(name))),
        Address::ZooKeeper { servers, chroot } => {
            Ok(Arc::new(ZooKeeperStore::connect(servers, chroot.as_deref(), options, user).await?))
        }
        Address::Etcd { .. } if options.private_nodes => Err(ConnectError::Unprotected(
            "zkEnableSecurity protects nothing on etcd: remove the setting, and configure an etcd user with a role instead",
        )),
        Address::Etcd { endpoints } => Ok(Arc::new(EtcdStore::connect(endpoints, options).await?)),
    }
}

/// Follows Pulsar's rule: `local` is private to the connection, and other names are shared for the lifetime of the
/// process.
fn memory(name: &str) -> MemoryStore {
    static SHARED: Mutex<Option<HashMap<String, MemoryStore>>> = Mutex::new(None);
    if name == "local" {
        return MemoryStore::new();
    }
    let mut shared = SHARED.lock();
    shared.get_or_insert_default().entry(name.to_owned()).or_default().connect()
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::Expected;

    async fn connected(url: &str) -> Arc<dyn MetadataStore> {
        connect(&url.parse().unwrap(), &ConnectOptions::default()).await.unwrap()
    }

    #[tokio::test]
    async fn trees_in_memory_are_shared_by_name() {
        for (first, second, shared) in
            [("memory:a", "memory:a", true), ("memory:a1", "memory:b1", false), ("memory:local", "memory:local", false)]
        {
            let (first, second) = (connected(first).await, connected(second).await);
            first.put("/x", Bytes::new(), Expected::Any).await.unwrap();
            assert_eq!(second.exists("/x").await.unwrap(), shared);
        }
    }
}
