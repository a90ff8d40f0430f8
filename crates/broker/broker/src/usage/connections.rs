//! Counts the client connections of each tenant on this broker.
//!
//! No protocol but AMQP names a tenant when it connects. So a connection, which is known by the client's address and port,
//! counts for a tenant while it has a producer, a consumer or a reader on one of the tenant's topics. Connections are counted
//! for tenants without a limit too, because they are already open when a limit is set.

use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use runtime::HashMap;
use tokio::sync::OnceCell;

#[derive(Default)]
pub(super) struct Connections(Mutex<HashMap<Arc<str>, ByAddress>>);

type ByAddress = HashMap<SocketAddr, Weak<CountedConnection>>;

/// A connection that counts for a tenant until this is dropped.
pub(crate) struct CountedConnection {
    connections: Arc<Connections>,
    tenant: Arc<str>,
    address: SocketAddr,
    /// The error has the limit by which it was refused.
    pub(super) admission: OnceCell<Result<(), u64>>,
}

impl Connections {
    /// Counts a connection unless it is counted. Also returns the number of the tenant's connections, with this one.
    pub(super) fn count(self: &Arc<Self>, tenant: &str, address: SocketAddr) -> (Arc<CountedConnection>, u64) {
        let mut all = self.0.lock();
        let tenant = all.get_key_value(tenant).map_or_else(|| tenant.into(), |(known, _)| known.clone());
        let of_tenant = all.entry(tenant.clone()).or_default();
        let connection = of_tenant.get(&address).and_then(Weak::upgrade).unwrap_or_else(|| {
            let new =
                Arc::new(CountedConnection { connections: self.clone(), tenant, address, admission: OnceCell::new() });
            of_tenant.insert(address, Arc::downgrade(&new));
            new
        });
        (connection, of_tenant.len() as u64)
    }

    pub(super) fn of(&self, tenant: &str) -> u64 {
        self.0.lock().get(tenant).map_or(0, |of_tenant| of_tenant.len() as u64)
    }
}

impl Drop for CountedConnection {
    fn drop(&mut self) {
        let mut all = self.connections.0.lock();
        let Some(of_tenant) = all.get_mut(&self.tenant) else { return };
        // Another thread may have counted the address again since the last reference was dropped.
        if of_tenant.get(&self.address).is_some_and(|counted| counted.strong_count() == 0) {
            of_tenant.remove(&self.address);
        }
        if of_tenant.is_empty() {
            all.remove(&self.tenant);
        }
    }
}
