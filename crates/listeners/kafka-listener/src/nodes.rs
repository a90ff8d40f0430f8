//! The brokers of the cluster as Kafka clients know them: a node id, and an address for each listener name.

use broker::api::Lookup;
use kafka_protocol::protocol::StrBytes;
use network::Network;
use peers::{Address, Member, Offer, Owner, Peers, Service};

use crate::{Code, Refusal, text};

/// It advertises the addresses for clients, and answers calls about transactions on the ports of Pulsar's protocol.
pub(crate) const SERVICE: Service =
    Service { name: "kafka", version: 1, key: "kafkaListeners", allows_plaintext: false };

/// A broker with its address for one listener name.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) id: i32,
    pub(crate) host: StrBytes,
    pub(crate) port: i32,
    pub(crate) is_local: bool,
}

/// This broker's addresses, and the way to those of the others.
pub(crate) struct Nodes {
    /// `None` on a standalone.
    pub(crate) peers: Option<Peers>,
    own_id: i32,
    own: Offer,
}

impl Nodes {
    pub(crate) fn new(network: &Network, own: Offer) -> Nodes {
        let peers = network.peers().cloned();
        Nodes { own_id: peers.as_ref().map_or(0, |_| node_id(&network.broker().config().broker_id)), peers, own }
    }

    pub(crate) fn own_id(&self) -> i32 {
        self.own_id
    }

    /// Returns the brokers that have a listener of this name, ordered by id.
    pub(crate) async fn all(&self, listener: &str) -> Vec<Node> {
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
    pub(crate) async fn of(&self, found: &Lookup, listener: &str) -> Result<Node, Refusal> {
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
            let message = format!("the owner, {}, has no Kafka listener named {listener}", found.web_service_url);
            Refusal::new(Code::ListenerNotFound, message)
        })
    }

    fn other(&self, member: &Member, listener: &str) -> Option<Node> {
        self.node(node_id(&member.id), member.offer(&SERVICE).filter(|_| member.is_serving)?, listener)
    }

    fn node(&self, id: i32, offer: &Offer, listener: &str) -> Option<Node> {
        let Address { host, port } = offer.advertised.get(listener)?;
        Some(Node { id, host: text(host), port: i32::from(*port), is_local: id == self.own_id })
    }
}

/// Derives the node id from the broker id, so that it survives restarts. It stays below 2^30 because Java clients use
/// `i32::MAX - id` for their connection to a coordinator.
fn node_id(broker_id: &str) -> i32 {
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
