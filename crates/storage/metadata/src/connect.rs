//! The door to every store by its address.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::etcd::EtcdStore;
use crate::zookeeper::ZooKeeperStore;
use crate::{Address, BadConfig, MemoryStore, MetadataStore};

/// How to connect. The defaults are those of the original's configuration files and start scripts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectOptions {
    /// How long the store keeps our ephemeral nodes without hearing of us: `zkTimeout`, `metadataStoreSessionTimeoutMillis`.
    /// Servers have bounds of their own and round it into them.
    pub session_timeout: Duration,
    /// How long one call may take, waits for a lost connection included: `metadataStoreOperationTimeoutSeconds`. A write
    /// that takes longer is answered with "outcome unknown".
    pub operation_timeout: Duration,
    /// How long [`connect`] tries to get a first session before it gives up.
    pub connect_deadline: Duration,
    /// What one request to ZooKeeper may hold, its value included: `jute.maxbuffer`. Larger values are refused; so are those beyond the
    /// servers' own limit, which has the same name. etcd has a limit of its servers only.
    pub max_packet_bytes: usize,
    /// The file with certificates and logins, YAML for etcd and properties for ZooKeeper: `metadataStoreConfigPath`.
    pub config_path: Option<PathBuf>,
    /// New nodes of ZooKeeper are only for those who log in as we do: `zkEnableSecurity`.
    pub private_nodes: bool,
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
        }
    }
}

/// Why there is no connection.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("{service} is too old: {oldest} or newer is needed")]
    TooOld { service: &'static str, oldest: &'static str },
    #[error(transparent)]
    Config(#[from] BadConfig),
    /// Protection is asked for that would not be there.
    #[error("{0}")]
    Unprotected(&'static str),
    #[error("cannot listen on 127.0.0.1, which TLS to ZooKeeper needs")]
    Loopback(#[source] std::io::Error),
    #[error("cannot use TLS to reach the metadata store")]
    Tls(#[from] tls::TlsError),
    #[error(
        "the metadata store refuses the connection: {reason}. Logins and certificates go into the file of metadataStoreConfigPath"
    )]
    Refused { reason: String },
    /// Worth another try.
    #[error("no metadata session on `{servers}` within {within:?}: {reason}; does a server run there?")]
    Unreachable { servers: String, within: Duration, reason: String },
}

/// Connects to the store at `address` and waits for a session.
///
/// Call it inside a tokio runtime with timers, which must live as long as the store: its background tasks run there. Calls
/// of the store may come from any such runtime. The session ends when the last handle is dropped.
pub async fn connect(address: &Address, options: &ConnectOptions) -> Result<Arc<dyn MetadataStore>, ConnectError> {
    match address {
        Address::Memory { name } => Ok(Arc::new(memory(name))),
        Address::ZooKeeper { servers, chroot } => {
            Ok(Arc::new(ZooKeeperStore::connect(servers, chroot.as_deref(), options).await?))
        }
        Address::Etcd { .. } if options.private_nodes => Err(ConnectError::Unprotected(
            "zkEnableSecurity protects nothing on etcd: take it away, and give etcd a user with a role instead",
        )),
        Address::Etcd { endpoints } => Ok(Arc::new(EtcdStore::connect(endpoints, options).await?)),
    }
}

/// The original's rule: `local` is private, other names are shared within the process for as long as it runs.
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
