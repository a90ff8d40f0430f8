//! Opens a metadata store by its address.

use std::sync::Arc;

use metadata::{Address, ConnectError, ConnectOptions, MemoryStore, MetadataStore};
use parking_lot::Mutex;
use runtime::HashMap;

use crate::etcd::EtcdStore;
use crate::zookeeper::ZooKeeperStore;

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
    use metadata::Expected;

    use super::*;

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
