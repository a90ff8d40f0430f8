//! Tests of the ZooKeeper and etcd backends against real servers: the conformance suite, and the behaviour of sessions,
//! watches and writes when servers are killed, paused or unreachable.

#![allow(clippy::unwrap_used, reason = "test code outside of test functions")]
#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "tests are not simulated")]

mod bursts;
mod ensembles;
mod faults;
mod limits;
mod rules;
mod scale;
mod secured;
mod servers;
mod unanswered;
mod upkeep;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metadata::{Address, ConnectOptions, MetadataStore, SessionState};
use metadata_remote::connect;
use parking_lot::Mutex;
use servers::proxy::Proxy;
use servers::{Kind, Server};

/// Timeout of any test step. It is long enough that only a hang exceeds it.
const WITHIN: Duration = Duration::from_secs(40);

fn options() -> ConnectOptions {
    ConnectOptions {
        // ZooKeeper's client treats a connection as lost after two fifths of this without a response, as during a slow
        // fsync.
        session_timeout: Duration::from_secs(6),
        operation_timeout: Duration::from_secs(20),
        connect_deadline: Duration::from_secs(30),
        ..ConnectOptions::default()
    }
}

/// A store connected through a proxy that can cut the network.
struct Remote {
    proxy: Proxy,
    address: Address,
    store: Mutex<Option<Arc<dyn MetadataStore>>>,
}

impl Remote {
    /// Connects through a new proxy, in a chroot of its own if the server supports that.
    async fn new(server: &Server, chroot: &str) -> Remote {
        let proxy = Proxy::to(server.port()).await;
        let mut address = server.address_through(proxy.port);
        if let Address::ZooKeeper { chroot: place, .. } = &mut address {
            *place = Some(format!("/{chroot}"));
        }
        let store = connect(&address, &options()).await.unwrap();
        Remote { proxy, address, store: Mutex::new(Some(store)) }
    }

    /// Returns the address of the same tree without the proxy.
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

/// Runs a test against a ZooKeeper server and then an etcd server, with a timeout.
fn on_every_server(test: impl AsyncFn(Server)) {
    for kind in [Kind::ZooKeeper, Kind::Etcd] {
        let server = Server::start(kind);
        println!("{kind:?}");
        run(async { within(test(server)).await });
    }
}

async fn within<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(WITHIN, future).await.expect("the test step timed out")
}

fn run<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Polls until the condition holds.
async fn until(mut holds: impl AsyncFnMut() -> bool) {
    while !holds().await {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

fn value(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}
