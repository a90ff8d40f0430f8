//! The workloads in which several producers and several consumers share a topic. Each odd seed has one of them.

use std::cell::Cell;
use std::collections::BTreeSet;

use client::SubscriptionType::{self, Failover, KeyShared};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;

use super::cluster::Cluster;
use super::isolation::History;
use super::protocols::{Group, GroupProtocol};
use super::subscriptions::Subscription;
use super::{Verdict, faults, in_time, too_late};

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Pulsar(SubscriptionType),
    ChangingPolicies(SubscriptionType),
    Kafka(GroupProtocol),
}

/// The seeds take these in turn.
pub(super) const KINDS: [Kind; 6] = [
    Kind::Pulsar(KeyShared),
    Kind::Pulsar(Failover),
    Kind::Kafka(GroupProtocol::Classic),
    Kind::Kafka(GroupProtocol::Consumer),
    Kind::ChangingPolicies(Failover),
    Kind::ChangingPolicies(KeyShared),
];

pub(super) enum Clients<'a> {
    Pulsar(Box<Subscription<'a>>),
    Kafka(Box<Group<'a>>),
}

impl Kind {
    pub(super) fn of(seed: u64) -> Kind {
        KINDS[seed as usize % KINDS.len()]
    }

    pub(super) async fn open(self, cluster: &Cluster) -> Clients<'_> {
        match self {
            Kind::Pulsar(kind) => Clients::Pulsar(Subscription::open(cluster, kind, false).await.into()),
            Kind::ChangingPolicies(kind) => Clients::Pulsar(Subscription::open(cluster, kind, true).await.into()),
            Kind::Kafka(protocol) => Clients::Kafka(Group::open(cluster, protocol).await.into()),
        }
    }
}

impl Clients<'_> {
    /// Publishes and consumes until the faults are over, and then audits the topic.
    pub(super) async fn run(&self, is_calm: &Cell<bool>) -> Result<(), String> {
        let running = async {
            match self {
                Clients::Pulsar(subscription) => Box::pin(subscription.run(is_calm)).await,
                Clients::Kafka(group) => Box::pin(group.run(is_calm)).await,
            }
        };
        runtime::select! {
            ran = running => ran.map_err(|why| format!("the group: {why}")),
            () = too_late(is_calm) => Err("the group did not resume".to_owned()),
        }
    }
}

/// Plays a group without other workloads.
async fn history(seed: u64) -> Verdict {
    let (mut random, is_calm) = (SmallRng::seed_from_u64(seed), Cell::new(false));
    let cluster = in_time("starting the cluster", Cluster::start(&mut random, runtime::cores())).await??;
    let clients = in_time("preparing the group", Kind::of(seed).open(&cluster)).await?;
    let faults = async { faults::inject(&cluster, &mut random).await.map(|_| is_calm.set(true)) };
    tokio::try_join!(faults, clients.run(&is_calm)).map(|_| BTreeSet::new())
}

#[test]
#[ignore = "long"]
fn a_key_shared_subscription_survives_one_history() {
    History::new(history).check([0]);
}

#[test]
#[ignore = "long"]
fn injected_bugs_are_found() {
    let history = History::new(history);
    for (bug, first_seed, symptom) in [
        ("keys move without draining", 0, "without the unacknowledged"),
        ("failover without rewinding", 1, "without the unacknowledged"),
        ("receipt before durability", 0, "after the receipt"),
        ("former members commit", 8, "after it was replaced"),
        ("former members commit", 15, "after it was replaced"),
        ("producers share sequence ids", 4, "of producer"),
        ("policy change is not written", 4, "a confirmed change is lost"),
    ] {
        history.check_finds(bug, symptom, (first_seed..).step_by(KINDS.len()).take(20));
    }
}
