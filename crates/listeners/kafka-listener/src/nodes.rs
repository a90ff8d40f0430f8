//! The brokers of the cluster as Kafka clients know them: a node id, and an address for each listener name.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use broker::api::Lookup;
use kafka_protocol::protocol::StrBytes;
use network::Network;
use parking_lot::Mutex;
use peers::{Address, Member, Offer, Owner, Peers, Service};
use tokio::time::{Instant, sleep};

use crate::{Code, Refusal, Shared, text};

/// It advertises the addresses for clients, and answers calls about transactions on the ports of Pulsar's protocol.
pub(crate) const SERVICE: Service =
    Service { name: "kafka", version: 1, key: "kafkaListeners", allows_plaintext: false };

/// Nobody calls this service. A broker offers it to say that it knows `transaction.version` 2 and leader epochs.
const EPOCHS: Service = Service { name: "kafka-epochs", ..SERVICE };

/// How long a broker that has left is remembered. librdkafka caches a coordinator for 15 s after its last use.
const REMEMBERED: Duration = Duration::from_secs(20);

const LOOK_INTERVAL: Duration = Duration::from_secs(2);

/// A broker with its address for one listener name.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) id: i32,
    pub(crate) host: StrBytes,
    pub(crate) port: i32,
    pub(crate) is_local: bool,
}

/// How a client has reached this broker, which decides the addresses that it is given.
#[derive(Clone, Default)]
pub(crate) struct Entrance {
    /// The name of the listener.
    pub(crate) name: Arc<str>,
    /// The address that the client connected to, if it cannot use the advertised one.
    pub(crate) direct: Option<SocketAddr>,
}

/// This broker's addresses, and the way to those of the others.
pub(crate) struct Nodes {
    /// `None` on a standalone.
    pub(crate) peers: Option<Peers>,
    own_id: i32,
    own: Offer,
    /// The other brokers with Kafka ports by node id, each with the time until which it is remembered. `None` until the
    /// registry has been read.
    recent: Mutex<Option<BTreeMap<i32, (Member, Instant)>>>,
}

/// Keeps track of the other brokers, also while no client asks for them.
pub(crate) async fn follow(shared: Weak<Shared>) {
    loop {
        sleep(LOOK_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };
        shared.nodes.refresh().await;
    }
}

impl Nodes {
    pub(crate) fn new(network: &Network, own: Offer) -> Nodes {
        let peers = network.peers().cloned();
        peers.iter().for_each(|peers| peers.offer(&EPOCHS, Offer::default()));
        let own_id = peers.as_ref().map_or(0, |_| node_id(&network.broker().config().broker_id));
        Nodes { recent: Mutex::new(peers.is_none().then(BTreeMap::new)), own_id, peers, own }
    }

    /// Notes the brokers that are registered now, and forgets those that left long ago.
    pub(crate) async fn refresh(&self) {
        let Some(peers) = &self.peers else { return };
        let Ok(members) = peers.members().await else { return };
        let (mut recent, now) = (self.recent.lock(), Instant::now());
        let recent = recent.get_or_insert_default();
        for member in members.iter().filter(|member| member.is_serving && member.offer(&SERVICE).is_some()) {
            recent.insert(node_id(&member.id), (member.clone(), now + REMEMBERED));
        }
        recent.retain(|_, (_, until)| now < *until);
    }

    /// Whether all brokers offer [`EPOCHS`]. A client applies what one broker tells it to all.
    pub(crate) fn all_know_epochs(&self) -> bool {
        self.recent.lock().as_ref().is_some_and(|all| all.values().all(|(member, _)| member.offer(&EPOCHS).is_some()))
    }

    /// Like [`Self::all`], followed by the brokers that have just left, unless another has taken their address.
    pub(crate) async fn all_and_departed(&self, listener: &Entrance) -> Vec<Node> {
        self.refresh().await;
        let mut all = self.all(listener).await;
        for node in self.recent.lock().iter().flatten().filter_map(|(_, (member, _))| self.other(member, listener)) {
            if all.iter().all(|listed| listed.id != node.id && (&listed.host, listed.port) != (&node.host, node.port)) {
                all.push(node);
            }
        }
        all
    }

    pub(crate) fn own_id(&self) -> i32 {
        self.own_id
    }

    /// Returns the brokers that have a listener of this name, ordered by id.
    pub(crate) async fn all(&self, listener: &Entrance) -> Vec<Node> {
        let mut all = Vec::from_iter(self.node(self.own_id, &self.own, listener));
        // Without the metadata store, clients can still use the partitions that are served here.
        if let Some(peers) = &self.peers
            && let Ok(others) = peers.members().await
        {
            all.extend(others.iter().filter_map(|other| self.other(other, listener)));
        }
        all.sort_unstable_by_key(|node| node.id);
        all
    }

    /// Returns the broker that a lookup has found.
    pub(crate) async fn of(&self, found: &Lookup, listener: &Entrance) -> Result<Node, Refusal> {
        let node = match self.peers.as_ref().zip(Owner::other(found)) {
            Some((peers, owner)) => peers
                .members()
                .await?
                .iter()
                .filter(|other| other.is(&owner))
                .find_map(|other| self.other(other, listener)),
            None => self.node(self.own_id, &self.own, listener),
        };
        node.ok_or_else(|| {
            let message =
                format!("the owner, {}, has no Kafka listener named {}", found.web_service_url, listener.name);
            Refusal::new(Code::ListenerNotFound, message)
        })
    }

    fn other(&self, member: &Member, listener: &Entrance) -> Option<Node> {
        self.node(node_id(&member.id), member.offer(&SERVICE).filter(|_| member.is_serving)?, listener)
    }

    fn node(&self, id: i32, offer: &Offer, listener: &Entrance) -> Option<Node> {
        if let Some(direct) = listener.direct.filter(|_| id == self.own_id) {
            return Some(Node { id, host: text(direct.ip().to_string()), port: direct.port().into(), is_local: true });
        }
        let Address { host, port } = offer.advertised.get(&*listener.name)?;
        Some(Node { id, host: text(host), port: i32::from(*port), is_local: id == self.own_id })
    }
}

/// Derives the node id from the broker id, so that it survives restarts. It stays below 2^30 because Java clients use
/// `i32::MAX - id` for their connection to a coordinator.
pub(crate) fn node_id(broker_id: &str) -> i32 {
    let hash = ring::digest::digest(&ring::digest::SHA256, broker_id.as_bytes());
    hash.as_ref().iter().take(4).fold(0, |id, byte| id << 8 | i32::from(*byte)) & 0x3fff_ffff
}

#[cfg(test)]
mod tests {
    #[test]
    fn node_ids_are_stable() {
        assert_eq!(super::node_id("abc"), 980_948_671);
    }
}
