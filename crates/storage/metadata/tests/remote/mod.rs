//! The stores behind a network, on real servers: every rule of the trait, and what becomes of sessions, watches and
//! writes when servers die, stop, or cannot be reached.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "test code outside of test functions")]

mod faults;
mod limits;
mod rules;
mod secured;
mod servers;
mod unanswered;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metadata::{Address, ConnectOptions, MetadataStore, SessionState, connect};
use parking_lot::Mutex;
use servers::proxy::Proxy;
use servers::{Kind, Server};

/// Longer than any step of a test takes; what hangs fails.
const WITHIN: Duration = Duration::from_secs(40);

fn options() -> ConnectOptions {
    ConnectOptions {
        // ZooKeeper's client takes a connection for lost that is silent for two fifths of it, as during a slow sync.
        session_timeout: Duration::from_secs(6),
        operation_timeout: Duration::from_secs(20),
        connect_deadline: Duration::from_secs(30),
        ..ConnectOptions::default()
    }
}

/// One store behind a network that can be cut.
struct Remote {
    proxy: Proxy,
    address: Address,
    store: Mutex<Option<Arc<dyn MetadataStore>>>,
}

impl Remote {
    /// In a tree of its own, where the server can give it one.
    async fn new(server: &Server, chroot: &str) -> Remote {
        let proxy = Proxy::to(server.port()).await;
        let mut address = server.address_through(proxy.port);
        if let Address::ZooKeeper { chroot: place, .. } = &mut address {
            *place = Some(format!("/{chroot}"));
        }
        let store = connect(&address, &options()).await.unwrap();
        Remote { proxy, address, store: Mutex::new(Some(store)) }
    }

    /// The same tree, past the weather.
    fn direct(&self, server: &Server) -> Address {
        match (&self.address, server.address()) {
            (Address::ZooKeeper { chroot, .. }, Address::ZooKeeper { servers, .. }) => {
                Address::ZooKeeper { servers, chroot: chroot.clone() }
            }
            (_, direct) => direct,
        }
    }

    fn store(&self) -> Arc<dyn MetadataStore> {
        self.store.lock().clone().unwrap()
    }

    async fn session_is(&self, state: SessionState) {
        let mut session = self.store().session();
        while session.current().state != state {
            session.changed().await;
        }
    }
}

/// Runs a test against a server of each kind, one after the other; nothing in it may hang.
fn on_every_server(test: impl AsyncFn(Server)) {
    for kind in [Kind::ZooKeeper, Kind::Etcd] {
        if let Some(server) = Server::start(kind) {
            println!("{kind:?}");
            run(async { within(test(server)).await });
        }
    }
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(WITHIN, future).await.expect("it hangs")
}

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Until a condition holds, as seen in a store.
async fn until(mut holds: impl AsyncFnMut() -> bool) {
    while !holds().await {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn value(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
