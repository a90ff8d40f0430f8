//! Histories of geo-replication: two or three clusters in a full mesh, with one topic and one replicated subscription.
//!
//! The replicators and the subscriptions are the product's state machines. Around them are a log in memory, links that
//! lose, delay and repeat what they carry, and topics that change their owner and forget what was not stored.
//!
//! # Invariants
//!
//! - A replicator's cursor passes a message only when the remote cluster has it.
//! - A cluster gets each other cluster's messages in order, without gaps and only from that cluster. With
//!   deduplication, it gets each once.
//! - A message is acknowledged only if a consumer has acknowledged it in some cluster.
//! - After healing, all clusters have all messages, acknowledgements have followed, and nothing more is written.

mod link;
mod topic;

use std::collections::{BTreeMap, BTreeSet};

use rand::RngExt;
use rand::rngs::SmallRng;

use self::link::Link;
use self::topic::Topic;
use crate::invariant::{InvariantError, ensure_invariant};
use crate::streams::stream;

/// The number of steps with faults.
const STEPS: usize = 1500;

/// A mistake in a driver or in the remote cluster that the invariants must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// An entry counts as stored when it is sent.
    ConfirmsOnSend,
    /// The remote cluster stores the entries after one that it has refused.
    StoresAfterRefusal,
    /// The receipts of a link that was given up count for the next one.
    KeepsOldReceipts,
    /// A new owner replicates from the end of the log.
    ResumesAtEnd,
    /// A snapshot asks only one of two other clusters.
    AsksOneCluster,
}

impl InjectedBug {
    pub const ALL: [InjectedBug; 5] = [
        Self::ConfirmsOnSend,
        Self::StoresAfterRefusal,
        Self::KeepsOldReceipts,
        Self::ResumesAtEnd,
        Self::AsksOneCluster,
    ];
}

/// How often each notable thing happened in a history.
pub type Counts = BTreeMap<&'static str, u64>;

/// What must happen in a series of histories for it to prove anything.
pub const REQUIRED: [&str; 8] = [
    "link lost",
    "entry refused",
    "receipt repeated",
    "late entry",
    "duplicate recognized",
    "owner changed",
    "snapshot",
    "acknowledged remotely",
];

/// A message: the cluster in which it was published, and its number there.
type MessageId = (usize, u32);

/// What all parts of a history share.
struct World {
    now_ms: u64,
    has_deduplication: bool,
    bug: Option<InjectedBug>,
    counts: Counts,
    /// The messages that a consumer has acknowledged in any cluster.
    consumed: BTreeSet<MessageId>,
}

struct History {
    world: World,
    topics: Vec<Topic>,
    /// By source and destination.
    links: BTreeMap<(usize, usize), Link>,
}

/// Plays the history of this seed.
///
/// # Errors
/// The invariant that was violated.
pub fn play(seed: u64, bug: Option<InjectedBug>) -> Result<Counts, InvariantError> {
    let (mut plan, mut work, mut faults) = (stream(seed, "plan"), stream(seed, "work"), stream(seed, "faults"));
    let (clusters, changes_owners) = (plan.random_range(2..=3), plan.random_bool(0.6));
    let has_deduplication = plan.random_bool(0.6);
    let world = World { now_ms: 0, has_deduplication, bug, counts: Counts::new(), consumed: BTreeSet::new() };
    let topics = (0..clusters).map(|index| Topic::new(index, clusters, &world)).collect();
    let pairs = (0..clusters).flat_map(|from| (0..clusters).map(move |to| (from, to)));
    let links = pairs.filter(|(from, to)| from != to).map(|pair| (pair, Link::default())).collect();
    let mut history = History { world, topics, links };
    // The consumer is in one cluster at a time, and leaves some messages unacknowledged.
    let mut active = 0;
    for _ in 0..STEPS {
        let (cluster, world) = (work.random_range(0..clusters), &mut history.world);
        match work.random_range(0..1000) {
            0..200 => history.topics[cluster].publish(),
            200..400 => history.topics[active].consume(|| work.random_bool(0.8), world),
            400..403 => active = cluster,
            403..409 if changes_owners => history.change_owner(cluster),
            _ => {}
        }
        history.step(work.random_range(0..40), Some(&mut faults))?;
    }
    history.check_convergence(active, has_deduplication && !changes_owners)?;
    Ok(history.world.counts)
}

impl History {
    /// Lets time pass, and moves something on each link. Without `faults`, everything arrives at once.
    fn step(&mut self, elapsed_ms: u64, mut faults: Option<&mut SmallRng>) -> Result<(), InvariantError> {
        self.world.now_ms += elapsed_ms;
        for (&(from, to), link) in &mut self.links {
            link.carry(&mut self.topics[to], &mut self.world, faults.as_deref_mut())?;
            let [source, destination] = self.topics.get_disjoint_mut([from, to]).expect("a link joins two clusters");
            source.replicate(destination, link, &self.world)?;
        }
        self.topics.iter_mut().try_for_each(|topic| topic.advance(&mut self.world))
    }

    fn change_owner(&mut self, cluster: usize) {
        self.world.count("owner changed");
        self.topics[cluster].reopen(&self.world);
        for (&(from, to), link) in &mut self.links {
            if from == cluster {
                link.abandon(&self.world);
            } else if to == cluster {
                link.close_remotely();
            }
        }
    }

    /// Runs without faults until a silent link has timed out and all snapshots are complete.
    fn settle(&mut self) -> Result<(), InvariantError> {
        (0..200).try_for_each(|step| self.step(if step < 100 { 1000 } else { 100 }, None))
    }

    /// `loses_no_report` says that every message is stored once and that no owner has forgotten an update.
    fn check_convergence(&mut self, active: usize, loses_no_report: bool) -> Result<(), InvariantError> {
        self.settle()?;
        let published: Vec<u32> = self.topics.iter().map(Topic::published).collect();
        for topic in &self.topics {
            ensure_invariant!(topic.received() == published, "{topic} has {:?} of {published:?}", topic.received());
            let repeated = topic.unacknowledged().find(|message| self.world.consumed.contains(message));
            ensure_invariant!(!loses_no_report || repeated.is_none(), "{topic} would repeat {repeated:?}");
        }
        // A new message leads to a snapshot, which repairs what lost reports have left.
        self.topics[active].publish();
        for _ in 0..3 {
            self.topics[active].consume_all(&mut self.world);
            self.settle()?;
        }
        for topic in &self.topics {
            let left = topic.unacknowledged().next();
            ensure_invariant!(left.is_none(), "{topic} has not acknowledged {left:?}, although all was consumed");
        }
        let before: Vec<usize> = self.topics.iter().map(Topic::entries).collect();
        self.settle()?;
        let after: Vec<usize> = self.topics.iter().map(Topic::entries).collect();
        ensure_invariant!(before == after, "idle topics grew from {before:?} to {after:?} entries");
        Ok(())
    }
}

impl World {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    fn has(&self, bug: InjectedBug) -> bool {
        self.bug == Some(bug)
    }
}
