//! Tracks which addresses are brokers of the cluster. This is the only module that opens connections to brokers.
//!
//! With a metadata store, the brokers are those that are registered there. Without one, they are those that a broker
//! has recently named.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use metadata::{MetadataError, MetadataStore};
use parking_lot::Mutex;
use runtime::BackgroundJob;
use runtime::net::TcpStream;
use serde_json::Value;
use thiserror::Error;
use tls::ClientTls;
use tls::rustls::pki_types::ServerName;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

use crate::link::Stream;
use crate::liveness::BrokerLiveness;
use crate::{Allowed, BrokerAddress, Protocol, Settings};

/// The known brokers of the cluster, and the settings for connecting to them.
pub(crate) struct Brokers {
    /// The broker addresses from the proxy's configuration.
    configured: Vec<(Protocol, BrokerAddress)>,
    store: Option<Arc<dyn MetadataStore>>,
    /// The known broker addresses. The most recently named one is last.
    known: Mutex<Vec<KnownBroker>>,
    /// Signals that a broker was not found, so the metadata store should be read again.
    missed: Notify,
    /// Signals that the metadata store has been read.
    read: Notify,
    round_robin: AtomicUsize,
    allowed: Allowed,
    tls: Option<ClientTls>,
    connect_timeout: Duration,
    /// `None` if fast failover is off.
    liveness: Option<Arc<BrokerLiveness>>,
}

/// An address that is known to belong to a broker of the cluster.
pub(crate) struct Broker {
    address: BrokerAddress,
    /// Whether the operator's allow lists apply to this connection.
    checks_allow_lists: bool,
}

struct KnownBroker {
    protocol: Protocol,
    address: BrokerAddress,
    source: AddressSource,
}

/// The source from which the proxy learned a broker's address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AddressSource {
    /// The broker is registered in the metadata store.
    Store,
    /// The metadata store lists it in `advertisedListeners`. It is used only for clients that ask for it.
    Listener,
    /// Another broker named this address, at the time `at`.
    Broker { at: Instant },
}

#[derive(Debug, Error)]
pub(crate) enum ConnectError {
    #[error("{0} is not known as a broker of this cluster")]
    Unknown(BrokerAddress),
    #[error("broker {0} is not allowed by the proxy's brokerProxyAllowed… keys")]
    NotAllowed(BrokerAddress),
    #[error("no broker is registered")]
    NoBrokers,
    #[error("cannot reach broker {0}: {1}")]
    Unreachable(BrokerAddress, io::Error),
}

const REGISTRATIONS: &str = "/loadbalance/brokers";

/// The interval between reads of the metadata store. It is read sooner when a broker is not found, but untrusted
/// clients cannot make the pause shorter than `READ_PAUSE`.
const READ_EVERY: Duration = Duration::from_secs(10);
const READ_PAUSE: Duration = Duration::from_millis(200);

/// How long an address that a broker has named stays trusted, and how many such addresses are kept. The address of a
/// broker that is gone may be reassigned to any host.
const NAMED_FOR: Duration = Duration::from_secs(3600);
const MAX_NAMED: usize = 4096;

impl Brokers {
    pub(crate) fn new(settings: &Settings, store: Option<Arc<dyn MetadataStore>>) -> Self {
        let binary = settings.brokers.iter().map(|address| (Protocol::Binary, address.clone()));
        let web = settings.web_brokers.iter().map(|address| (Protocol::Web, address.clone()));
        Self {
            configured: binary.chain(web).collect(),
            store,
            known: Mutex::default(),
            missed: Notify::new(),
            read: Notify::new(),
            round_robin: AtomicUsize::new(0),
            allowed: settings.allowed.clone(),
            tls: settings.tls.clone(),
            connect_timeout: settings.connect_timeout,
            liveness: settings.fast_failover.then(Arc::default),
        }
    }

    pub(crate) fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    pub(crate) fn has_store(&self) -> bool {
        self.store.is_some()
    }

    /// Chooses between a broker's plaintext and TLS URLs, according to this proxy's settings, and parses the chosen
    /// one.
    pub(crate) fn select_address(
        &self,
        protocol: Protocol,
        plaintext_url: Option<&str>,
        tls_url: Option<&str>,
    ) -> Option<BrokerAddress> {
        BrokerAddress::first_in_url(if self.is_tls() { tls_url } else { plaintext_url }?, protocol, self.is_tls())
    }

    /// Records an address that a broker has named as another broker. It is ignored if there is a metadata store, which
    /// is then the only source.
    pub(crate) fn record_named(&self, protocol: Protocol, address: &BrokerAddress) {
        if self.has_store() {
            return;
        }
        let mut known = self.known.lock();
        known.retain(|one| one.protocol != protocol || one.address != *address);
        if known.len() == MAX_NAMED {
            known.remove(0);
        }
        known.push(KnownBroker {
            protocol,
            address: address.clone(),
            source: AddressSource::Broker { at: Instant::now() },
        });
    }

    /// Checks that an untrusted address belongs to a known broker.
    pub(crate) async fn find(&self, protocol: Protocol, address: &BrokerAddress) -> Result<Broker, ConnectError> {
        if !self.knows(protocol, address) {
            self.read_again().await;
            if !self.knows(protocol, address) {
                return Err(ConnectError::Unknown(address.clone()));
            }
        }
        Ok(Broker { address: address.clone(), checks_allow_lists: protocol == Protocol::Binary })
    }

    fn knows(&self, protocol: Protocol, address: &BrokerAddress) -> bool {
        let is_current = |one: &KnownBroker| match one.source {
            AddressSource::Store | AddressSource::Listener => true,
            AddressSource::Broker { at } => at.elapsed() < NAMED_FOR,
        };
        self.configured.iter().any(|one| one.0 == protocol && one.1 == *address)
            || self
                .known
                .lock()
                .iter()
                .any(|one| one.protocol == protocol && one.address == *address && is_current(one))
    }

    /// Connects to any broker, in round-robin order. Unreachable brokers are skipped.
    pub(crate) async fn connect_any(&self, protocol: Protocol) -> Result<(BrokerAddress, Stream), ConnectError> {
        self.connect_from(protocol, self.round_robin.fetch_add(1, Ordering::Relaxed)).await
    }

    /// Like [`Self::connect_any`]. The same `turn` leads to the same broker while the brokers stay the same.
    pub(crate) async fn connect_from(
        &self,
        protocol: Protocol,
        turn: usize,
    ) -> Result<(BrokerAddress, Stream), ConnectError> {
        if self.entry_points(protocol).is_empty() {
            self.read_again().await;
        }
        let addresses = self.entry_points(protocol);
        let first = turn % addresses.len().max(1);
        let mut failure = ConnectError::NoBrokers;
        for candidate in addresses[first..].iter().chain(&addresses[..first]) {
            match self.connect(&Broker { address: candidate.clone(), checks_allow_lists: false }).await {
                Ok(stream) => return Ok((candidate.clone(), stream)),
                Err(error) => failure = error,
            }
        }
        self.missed.notify_one();
        Err(failure)
    }

    /// Returns the brokers to use when any will do: the configured ones, or else those that are registered in the
    /// store.
    fn entry_points(&self, protocol: Protocol) -> Vec<BrokerAddress> {
        let mut addresses: Vec<BrokerAddress> =
            self.configured.iter().filter(|one| one.0 == protocol).map(|one| one.1.clone()).collect();
        if addresses.is_empty() {
            let is_entry_point = |one: &&KnownBroker| one.protocol == protocol && one.source == AddressSource::Store;
            addresses.extend(self.known.lock().iter().filter(is_entry_point).map(|one| one.address.clone()));
        }
        addresses
    }

    pub(crate) async fn connect(&self, broker: &Broker) -> Result<Stream, ConnectError> {
        let Broker { address, checks_allow_lists } = broker;
        let failed = |error| ConnectError::Unreachable(address.clone(), error);
        let connecting = async {
            // Resolve only once, so that the addresses that are checked are the ones that are connected to.
            let mut addresses: Vec<_> =
                runtime::net::resolve((address.host.as_str(), address.port)).await.map_err(failed)?;
            addresses.retain(|one| {
                !checks_allow_lists || self.allowed.allows_host_and_port(address) && self.allowed.allows_ip(one.ip())
            });
            if addresses.is_empty() {
                return Err(ConnectError::NotAllowed(address.clone()));
            }
            let socket = match &self.liveness {
                Some(liveness) => liveness.connect(address, &addresses).await.map_err(failed)?,
                None => {
                    let socket = TcpStream::connect(&addresses[..]).await.map_err(failed)?;
                    socket.set_nodelay(true).map_err(failed)?;
                    Box::new(socket)
                }
            };
            let Some(tls) = &self.tls else { return Ok(socket) };
            let name = ServerName::try_from(address.host.clone()).map_err(io::Error::other).map_err(failed)?;
            Ok(Box::new(tls.connector().connect(name, socket).await.map_err(failed)?))
        };
        let connected = timeout(self.connect_timeout, Box::pin(connecting)).await;
        connected.unwrap_or_else(|_| Err(failed(io::ErrorKind::TimedOut.into())))
    }

    /// Records what a broker has said about itself in a handshake.
    pub(crate) fn note_kind(&self, broker: &BrokerAddress, is_hulse: bool) {
        if let Some(liveness) = &self.liveness {
            liveness.note_kind(broker, is_hulse);
        }
    }

    /// Returns when the next broker stops answering.
    async fn until_one_is_lost(&self) {
        match &self.liveness {
            Some(liveness) => liveness.lost.notified().await,
            None => std::future::pending().await,
        }
    }

    /// Returns when a connection from [`Self::connect_any`] may lead to a broker that has stopped answering, although
    /// its address answers: a configured address may be that of a load balancer.
    pub(crate) async fn until_entry_is_in_doubt(&self) {
        if self.configured.iter().all(|(protocol, _)| *protocol != Protocol::Binary) {
            return std::future::pending().await;
        }
        self.until_one_is_lost().await;
    }

    async fn read_again(&self) {
        if self.has_store() {
            let read = self.read.notified();
            self.missed.notify_one();
            // If the store does not respond in time, the current list is used.
            let _ = timeout(self.connect_timeout, read).await;
        }
    }

    /// Polls the metadata store for brokers until it is dropped. It uses no watch, because Pulsar brokers rewrite their
    /// nodes with every load report.
    pub(crate) async fn poll_store(&self) {
        let Some(store) = &self.store else { return };
        let mut job = BackgroundJob::new("read the list of brokers from the metadata store").urgent();
        loop {
            if let Some(found) = job.record(self.registered(&**store).await) {
                *self.known.lock() = found;
            }
            self.read.notify_waiters();
            sleep(READ_PAUSE).await;
            // Both branches only start the next read.
            runtime::select! {
                _ = job.wait_or(READ_EVERY, self.missed.notified()) => {}
                () = self.until_one_is_lost() => {}
            }
        }
    }

    async fn registered(&self, store: &dyn MetadataStore) -> Result<Vec<KnownBroker>, MetadataError> {
        let mut found = Vec::new();
        for name in store.children(REGISTRATIONS).await? {
            let Some(node) = store.get(&format!("{REGISTRATIONS}/{name}")).await? else { continue };
            // A registration that cannot be parsed contributes no address.
            let data: Value = serde_json::from_slice(&node.value).unwrap_or_default();
            let mut take = |data: &Value, protocol, plaintext_key: &str, tls_key: &str, source| {
                let selected = self.select_address(protocol, data[plaintext_key].as_str(), data[tls_key].as_str());
                found.extend(selected.map(|address| KnownBroker { protocol, address, source }));
            };
            take(&data, Protocol::Binary, "pulsarServiceUrl", "pulsarServiceUrlTls", AddressSource::Store);
            take(&data, Protocol::Web, "webServiceUrl", "webServiceUrlTls", AddressSource::Store);
            for (_, listener) in data["advertisedListeners"].as_object().into_iter().flatten() {
                take(listener, Protocol::Binary, "brokerServiceUrl", "brokerServiceUrlTls", AddressSource::Listener);
                take(listener, Protocol::Web, "brokerHttpUrl", "brokerHttpsUrl", AddressSource::Listener);
            }
        }
        Ok(found)
    }
}
