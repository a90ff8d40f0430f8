//! How the brokers of a cluster find and call each other: one registry, and authenticated calls and streams to the
//! owner of a topic.
//!
//! A listener offers a [`Service`], whose requests this crate never interprets. Brokers connect to ports that clients
//! use too; `network` tells them apart by [`FIRST_BYTE`] and serves them. A standalone uses nothing of this crate.
//!
//! Read first: [`Peers`], `wire` (the bytes) and `handshake`. The tests are in `tests`, and in
//! `tests/e2e/clusters/test_peers.py`.
//!
//! # Invariants
//!
//! - The metadata store holds only public keys. A private key exists only in the memory of its process.
//! - No request is sent or read before each side has proved that it has the key of a registered broker.
//! - Calls and streams fail as soon as fast failover takes the other broker for dead.
//! - A broker that is missing from the registry may be alive: it may run Pulsar or an earlier release.

mod announcing;
mod calling;
mod error;
#[doc(hidden)]
pub mod fuzz;
mod handshake;
mod heartbeats;
mod legacy;
mod member;
mod proving;
mod registry;
mod roster;
#[cfg(test)]
mod tests;
mod wire;

use std::sync::Arc;

use broker::{BrokerConfig, PeerLiveness, Proof};
use cluster_version::Announcement;
use metadata::MetadataStore;
use parking_lot::Mutex;
use tls::ClientTls;
use tokio::io::{AsyncRead, AsyncWrite};

pub use self::announcing::{AnnounceError, CHANGES};
pub use self::calling::{CALL_TIMEOUT, IDLE_TIMEOUT};
use self::calling::{IdleConnections, Refusals};
pub use self::error::{PeerError, Problem};
pub use self::handshake::Accepted;
use self::handshake::Identity;
pub use self::heartbeats::HEARTBEATS;
pub use self::member::{Address, Member, Offer, Owner, PeerPort};
use self::member::{Offered, Record};
pub use self::proving::{PROOF, Standing};
use self::registry::Registry;
pub use self::registry::{COOKIES, Registration, is_offering};
pub use self::roster::RosterRules;
pub use self::wire::{FIRST_BYTE, answer_header};

/// Something that a listener does for the same listener on other brokers.
#[derive(Debug)]
pub struct Service {
    /// The name in the registry and on the wire.
    pub name: &'static str,
    /// The version of its requests. A broker refuses callers of any other.
    pub version: u32,
    /// The configuration key that opens the listener, for error messages.
    pub key: &'static str,
    /// Whether a caller with `brokerClientTlsEnabled` uses a plaintext port if the other broker has no TLS port.
    pub allows_plaintext: bool,
}

/// Pulsar's protocol with every permission, for the clients that a broker runs itself. See [`Peers::dial`].
pub const PULSAR: Service = Service { name: "pulsar", version: 1, key: "brokerServicePort", allows_plaintext: false };

/// A connection to another broker.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

/// This broker as a member of its cluster. Cheap to clone.
#[derive(Clone)]
pub struct Peers(Arc<Inner>);

struct Inner {
    identity: Identity,
    own: Mutex<Record>,
    /// The ports for Pulsar's protocol.
    pulsar_ports: Vec<PeerPort>,
    registry: Registry,
    /// `None` unless this broker keeps the roster.
    roster_rules: Mutex<Option<RosterRules>>,
    tls: Option<ClientTls>,
    liveness: PeerLiveness,
    idle: IdleConnections,
    symptoms: Arc<broker::symptoms::Symptoms>,
    refusals: Refusals,
    proof: Proof,
    max_answer_bytes: usize,
}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Socket for S {}

impl Peers {
    /// Draws this process's key. `tls` is for connections to other brokers. Nothing is stored before [`Self::register`].
    pub fn new(
        config: &BrokerConfig,
        store: Arc<dyn MetadataStore>,
        tls: Option<ClientTls>,
        liveness: PeerLiveness,
        symptoms: Arc<broker::symptoms::Symptoms>,
        proof: Proof,
    ) -> Peers {
        let identity = Identity::new(config.broker_id.clone(), runtime::random::value());
        let mut own = Record::new(config, identity.public_key());
        own.supports = Announcement::of_this_release();
        let urls = [Some(&config.service_url), config.service_url_tls.as_ref()];
        let mut pulsar_ports: Vec<_> = urls.into_iter().flatten().filter_map(|url| PeerPort::of_url(url)).collect();
        pulsar_ports.dedup();
        Peers(Arc::new(Inner {
            identity,
            own: Mutex::new(own),
            pulsar_ports,
            registry: Registry::new(store, &config.broker_id, proof.clone()),
            roster_rules: Mutex::default(),
            tls,
            liveness,
            idle: IdleConnections::default(),
            symptoms,
            refusals: Refusals::default(),
            proof,
            // An answer may hold the largest message, also that of a broker with a higher limit.
            max_answer_bytes: (2 * config.max_message_bytes).max(64 << 20),
        }))
    }

    /// Adds a service to what [`Self::register`] stores, and accepts callers for it.
    pub fn offer(&self, service: &Service, mut offer: Offer) {
        if offer.ports.is_empty() {
            offer.ports.clone_from(&self.0.pulsar_ports);
        }
        self.0.own.lock().services.insert(service.name.to_owned(), Offered { version: service.version, offer });
    }

    /// Stores this broker's key and offers, and keeps them stored. Call it once, when all listeners have started. A
    /// failure is logged and repeated.
    pub async fn register(&self) -> Registration {
        let own = self.0.own.lock().clone();
        self.0.registry.register(&own).await
    }

    /// Whether [`Self::register`] has returned, and its registration is held. Other brokers refuse calls before that.
    pub fn is_registered(&self) -> bool {
        self.0.registry.is_registered()
    }

    /// Returns the other brokers that are registered.
    pub async fn members(&self) -> Result<Arc<[Member]>, metadata::MetadataError> {
        Ok(self.0.registry.listing().await?.members.clone())
    }

    /// Returns the last result of [`Self::members`], even if a change has been reported since, which cannot be read.
    pub fn outdated_members(&self) -> Option<Arc<[Member]>> {
        Some(self.0.registry.last_listing()?.members.clone())
    }

    /// Returns the other brokers that offer a service, if they are [serving](Member::is_serving).
    pub async fn offering(&self, service: &Service) -> Result<Vec<Owner>, metadata::MetadataError> {
        let members = self.members().await?;
        Ok(members.iter().filter(|one| one.is_serving && one.offer(service).is_some()).map(Member::as_owner).collect())
    }

    /// Like [`Self::offering`], but includes the brokers that have withdrawn and still run.
    pub async fn running(&self, service: &Service) -> Result<Vec<Owner>, metadata::MetadataError> {
        let members = self.members().await?;
        let is_running = |one: &&Member| one.offer(service).is_some() && !self.is_dead(one);
        Ok(members.iter().filter(is_running).map(Member::as_owner).collect())
    }

    /// Whether every other broker offers these services. One that runs Pulsar or is starting does not.
    pub async fn do_all_offer(&self, services: &[Service]) -> Result<bool, metadata::MetadataError> {
        let listing = self.0.registry.listing().await?;
        let offers_all = |member: &Member| services.iter().all(|service| member.offer(service).is_some());
        Ok(!listing.has_others && listing.members.iter().all(offers_all))
    }

    /// Whether fast failover has taken a broker for dead, whose session has not expired yet.
    pub fn is_dead(&self, Member { record, is_serving, .. }: &Member) -> bool {
        !*is_serving && self.0.liveness.cutoff(&record.web_service_url, record.web_service_url_tls.as_deref()).is_set()
    }

    fn offered_version(&self, service: &str) -> Option<u32> {
        self.0.own.lock().services.get(service).map(|offered| offered.version)
    }
}
