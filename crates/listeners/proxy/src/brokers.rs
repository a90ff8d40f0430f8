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
use serde_json::Value;
use thiserror::Error;
use tls::ClientTls;
use tls::rustls::pki_types::ServerName;
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;

use crate::link::Stream;
use crate::{Allowed, Door, Place, Settings};

pub(crate) struct Brokers {
    configured: Vec<(Door, Place)>,
    store: Option<Arc<dyn MetadataStore>>,
    /// The known broker addresses. The most recently named one is last.
    known: Mutex<Vec<Known>>,
    /// Signals that a broker was not found, so the metadata store should be read again.
    missed: Notify,
    /// Signals that the metadata store has been read.
    read: Notify,
    turn: AtomicUsize,
    allowed: Allowed,
    tls: Option<ClientTls>,
    connect_timeout: Duration,
}

/// An address that is known to belong to a broker of the cluster.
pub(crate) struct Broker {
    place: Place,
    /// Whether the operator's allow lists apply to this connection.
    is_narrowed: bool,
}

struct Known {
    door: Door,
    place: Place,
    witness: Witness,
}

/// The source from which the proxy learned a broker's address.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Witness {
    Store,
    /// The metadata store lists it in `advertisedListeners`. It is used only for clients that ask for it.
    Listener,
    Broker {
        at: Instant,
    },
}

#[derive(Debug, Error)]
pub(crate) enum DialError {
    #[error("{0} is not known as a broker of this cluster")]
    Unknown(Place),
    #[error("broker {0} is not allowed by the proxy's brokerProxyAllowed… keys")]
    NotAllowed(Place),
    #[error("no broker is registered")]
    Nobody,
    #[error("cannot reach broker {0}: {1}")]
    Unreachable(Place, io::Error),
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
        let binary = settings.brokers.iter().map(|place| (Door::Binary, place.clone()));
        let web = settings.web_brokers.iter().map(|place| (Door::Web, place.clone()));
        Self {
            configured: binary.chain(web).collect(),
            store,
            known: Mutex::default(),
            missed: Notify::new(),
            read: Notify::new(),
            turn: AtomicUsize::new(0),
            allowed: settings.allowed.clone(),
            tls: settings.tls.clone(),
            connect_timeout: settings.connect_timeout,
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
    pub(crate) fn place(&self, door: Door, clear: Option<&str>, secured: Option<&str>) -> Option<Place> {
        Place::of(if self.is_tls() { secured } else { clear }?, door, self.is_tls())
    }

    /// Records an address that a broker has named as another broker. It is ignored if there is a metadata store, which
    /// is then the only source.
    pub(crate) fn named(&self, door: Door, place: &Place) {
        if self.has_store() {
            return;
        }
        let mut known = self.known.lock();
        known.retain(|one| one.door != door || one.place != *place);
        if known.len() == MAX_NAMED {
            known.remove(0);
        }
        known.push(Known { door, place: place.clone(), witness: Witness::Broker { at: Instant::now() } });
    }

    /// Checks that an untrusted address belongs to a known broker.
    pub(crate) async fn find(&self, door: Door, place: &Place) -> Result<Broker, DialError> {
        if !self.knows(door, place) {
            self.read_again().await;
            if !self.knows(door, place) {
                return Err(DialError::Unknown(place.clone()));
            }
        }
        Ok(Broker { place: place.clone(), is_narrowed: door == Door::Binary })
    }

    fn knows(&self, door: Door, place: &Place) -> bool {
        let counts = |one: &Known| match one.witness {
            Witness::Store | Witness::Listener => true,
            Witness::Broker { at } => at.elapsed() < NAMED_FOR,
        };
        self.configured.iter().any(|one| one.0 == door && one.1 == *place)
            || self.known.lock().iter().any(|one| one.door == door && one.place == *place && counts(one))
    }

    /// Connects to any broker, in round-robin order. Unreachable brokers are skipped.
    pub(crate) async fn dial_any(&self, door: Door) -> Result<(Place, Stream), DialError> {
        if self.entrances(door).is_empty() {
            self.read_again().await;
        }
        let places = self.entrances(door);
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % places.len().max(1);
        let mut failure = DialError::Nobody;
        for place in places[first..].iter().chain(&places[..first]) {
            match self.dial(&Broker { place: place.clone(), is_narrowed: false }).await {
                Ok(stream) => return Ok((place.clone(), stream)),
                Err(error) => failure = error,
            }
        }
        self.missed.notify_one();
        Err(failure)
    }

    fn entrances(&self, door: Door) -> Vec<Place> {
        let mut places: Vec<Place> =
            self.configured.iter().filter(|one| one.0 == door).map(|one| one.1.clone()).collect();
        if places.is_empty() {
            let is_entrance = |one: &&Known| one.door == door && one.witness == Witness::Store;
            places.extend(self.known.lock().iter().filter(is_entrance).map(|one| one.place.clone()));
        }
        places
    }

    pub(crate) async fn dial(&self, broker: &Broker) -> Result<Stream, DialError> {
        let Broker { place, is_narrowed } = broker;
        let failed = |error| DialError::Unreachable(place.clone(), error);
        let dialling = async {
            // Resolve only once, so that the addresses that are checked are the ones that are connected to.
            let mut addresses: Vec<_> = lookup_host((place.host.as_str(), place.port)).await.map_err(failed)?.collect();
            addresses.retain(|one| !is_narrowed || self.allowed.has_place(place) && self.allowed.has_address(one.ip()));
            if addresses.is_empty() {
                return Err(DialError::NotAllowed(place.clone()));
            }
            let socket = TcpStream::connect(&addresses[..]).await.map_err(failed)?;
            socket.set_nodelay(true).map_err(failed)?;
            let Some(tls) = &self.tls else { return Ok(Box::new(socket) as Stream) };
            let name = ServerName::try_from(place.host.clone()).map_err(io::Error::other).map_err(failed)?;
            Ok(Box::new(tls.connector().connect(name, socket).await.map_err(failed)?))
        };
        let dialled = timeout(self.connect_timeout, Box::pin(dialling)).await;
        dialled.unwrap_or_else(|_| Err(failed(io::ErrorKind::TimedOut.into())))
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
    pub(crate) async fn follow(&self) {
        let Some(store) = &self.store else { return };
        let mut was_read = true;
        loop {
            let found = self.registered(&**store).await;
            let is_read = found.is_ok();
            match found {
                Ok(found) => *self.known.lock() = found,
                Err(error) if was_read => {
                    warn!(%error, "cannot read the list of brokers from the metadata store; keeping the previous list")
                }
                Err(_) => {}
            }
            was_read = is_read;
            self.read.notify_waiters();
            sleep(READ_PAUSE).await;
            let _ = timeout(READ_EVERY, self.missed.notified()).await;
        }
    }

    async fn registered(&self, store: &dyn MetadataStore) -> Result<Vec<Known>, MetadataError> {
        let mut found = Vec::new();
        for name in store.children(REGISTRATIONS).await? {
            let Some(node) = store.get(&format!("{REGISTRATIONS}/{name}")).await? else { continue };
            // A registration that cannot be parsed contributes no address.
            let data: Value = serde_json::from_slice(&node.value).unwrap_or_default();
            let mut take = |data: &Value, door, clear: &str, secured: &str, witness| {
                let place = self.place(door, data[clear].as_str(), data[secured].as_str());
                found.extend(place.map(|place| Known { door, place, witness }));
            };
            take(&data, Door::Binary, "pulsarServiceUrl", "pulsarServiceUrlTls", Witness::Store);
            take(&data, Door::Web, "webServiceUrl", "webServiceUrlTls", Witness::Store);
            for (_, listener) in data["advertisedListeners"].as_object().into_iter().flatten() {
                take(listener, Door::Binary, "brokerServiceUrl", "brokerServiceUrlTls", Witness::Listener);
                take(listener, Door::Web, "brokerHttpUrl", "brokerHttpsUrl", Witness::Listener);
            }
        }
        Ok(found)
    }
}
