//! Shows the copies on bookies as Kafka's replicas, which are brokers. It asks no server.
//!
//! The numbers are real: a partition has as many replicas as its new records should have copies, and as many in-sync
//! replicas as they get. But each ledger has bookies of its own, so the followers are simply the brokers after the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use broker::api::TopicName;
use kafka_protocol::messages::BrokerId;
use kafka_protocol::protocol::StrBytes;
use tokio::time::{Instant, timeout_at};

use crate::nodes::node_id;
use crate::{Cx, text};

/// Copies for which no broker is left get the ids after this one, which no broker has.
const WITHOUT_BROKER: i32 = 2_000_000_000;

/// How long a request waits for policies in all. Producers and consumers need its answer, and do not need replicas.
const POLICY_WAIT: Duration = Duration::from_millis(250);

/// The brokers and bookies as one request sees them.
pub(crate) struct Topology {
    brokers: BTreeMap<i32, Machine>,
    writable_bookies: usize,
    deadline: Instant,
}

struct Machine {
    rack: Option<StrBytes>,
    has_writable_bookie: bool,
}

/// The replicas of one partition. The leader is the first, and is always in sync.
pub(crate) struct Replicas {
    pub all: Vec<BrokerId>,
    pub in_sync: Vec<BrokerId>,
}

impl Topology {
    pub(crate) async fn of(cx: &Cx) -> Topology {
        let nodes = &cx.shared.nodes;
        let mut names = BTreeMap::from([(nodes.own_id(), cx.broker().config().broker_id.clone())]);
        if let Some(peers) = &nodes.peers
            && let Ok(members) = peers.members().await
        {
            names.extend(members.iter().map(|member| (node_id(&member.id), member.id.clone())));
        }
        let listed = nodes.all(&cx.client.listener).await;
        let bookies = cx.broker().bookie_cluster();
        let writable = bookies.writable();
        let hosts = BTreeSet::from_iter(writable.iter().map(|bookie| host_of(&bookie.0)));
        let machine = |host: &str| Machine {
            rack: bookies.rack_of(host).map(|rack| text(rack.trim_start_matches('/'))),
            has_writable_bookie: hosts.contains(host),
        };
        let brokers =
            listed.iter().filter_map(|node| Some((node.id, machine(host_of(names.get(&node.id)?))))).collect();
        Topology { brokers, writable_bookies: writable.len(), deadline: Instant::now() + POLICY_WAIT }
    }

    pub(crate) fn rack(&self, broker: i32) -> Option<StrBytes> {
        self.brokers.get(&broker)?.rack.clone()
    }

    /// Returns the number of copies that the records of a topic should have.
    pub(crate) async fn factor_of(&self, cx: &Cx, topic: &TopicName) -> usize {
        if cx.broker().bookie_cluster().size() <= 1 {
            return 1;
        }
        let policies = timeout_at(self.deadline, Box::pin(cx.broker().effective_policies(topic))).await;
        let policies = policies.ok().and_then(Result::ok);
        replication_factor(cx, policies.and_then(|all| Some(all.persistence.as_ref()?.bookkeeper_write_quorum)))
    }

    pub(crate) fn replicas(&self, leader: i32, factor: usize) -> Replicas {
        let followers = self.brokers.range(leader + 1..).chain(self.brokers.range(..leader)).map(|(id, _)| *id);
        let all = std::iter::once(leader).chain(followers).chain(WITHOUT_BROKER + 1..);
        let all = Vec::from_iter(all.take(factor).map(BrokerId));
        let mut in_sync = all.clone();
        in_sync[1..].sort_by_key(|id| !self.brokers.get(&id.0).is_some_and(|machine| machine.has_writable_bookie));
        in_sync.truncate(self.writable_bookies.max(1));
        Replicas { all, in_sync }
    }
}

/// Returns the number of copies under a policy with this write quorum, or by default.
pub(crate) fn replication_factor(cx: &Cx, write_quorum: Option<i32>) -> usize {
    let bookies = cx.broker().bookie_cluster();
    let wanted = write_quorum.unwrap_or_else(|| bookies.default_persistence().bookkeeper_write_quorum);
    (wanted as usize).min(bookies.size()).max(1)
}

fn host_of(id: &str) -> &str {
    id.rsplit_once(':').map_or(id, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replicas_count_the_copies_whatever_the_number_of_brokers() {
        const OTHER: i32 = WITHOUT_BROKER + 1;
        // A sign is a broker, with `+` if its host has a writable bookie. Broker 1 leads, and the factor is 3.
        for (brokers, writable_bookies, all, in_sync) in [
            ("+++", 3, [1, 2, 0], &[1, 2, 0][..]),
            ("+++++", 5, [1, 2, 3], &[1, 2, 3]),
            ("++-", 2, [1, 2, 0], &[1, 0]),
            ("++", 2, [1, 0, OTHER], &[1, 0]),
            ("--", 4, [1, 0, OTHER], &[1, 0, OTHER]),
            ("---", 0, [1, 2, 0], &[1]),
        ] {
            let machines = brokers.chars().map(|sign| Machine { rack: None, has_writable_bookie: sign == '+' });
            let topology =
                Topology { brokers: (0..).zip(machines).collect(), writable_bookies, deadline: Instant::now() };
            let found = topology.replicas(1, 3);
            assert!(found.all == all && found.in_sync == in_sync, "{brokers}: {:?} {:?}", found.all, found.in_sync);
        }
    }
}
