//! The faults of a history, which come one after the other. Late watches come alone, or together with another fault.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use runtime::{clock, simulation};
use tokio::time::sleep;

use super::Scene;
use crate::simulation::draw;
use crate::simulation::faults::cut_from_store;
use crate::simulation::node::Node;

/// Faults begin for this time divided by the number of nodes, so that all histories cost about the same.
const FAULTS_TIME: Duration = Duration::from_secs(75);

/// The clients have this time to open their connections and topics.
const WARM_UP: Duration = Duration::from_secs(2);

/// A fault may end before a proof does, before its node is taken for dead, before its session expires, or after that.
const LENGTHS_MS: [Range<u64>; 3] = [100..2500, 2500..6000, 6000..10_000];
const LAGS_MS: [Range<u64>; 3] = [1..100, 100..2000, 2000..6000];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    CutFromSomePeers,
    CutFromAllPeers,
    CutFromStore,
    CutFromPeersAndStore,
    Freeze,
    StoreAwayForAll,
    LateWatches,
}

const KINDS: [Kind; 7] = [
    Kind::CutFromSomePeers,
    Kind::CutFromAllPeers,
    Kind::CutFromStore,
    Kind::CutFromPeersAndStore,
    Kind::Freeze,
    Kind::StoreAwayForAll,
    Kind::LateWatches,
];

/// What a cut between the victim and its peers holds back.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Direction {
    Both,
    ToVictim,
    FromVictim,
}

/// Nodes are named by their index.
pub(super) struct Fault {
    kind: Kind,
    victim: usize,
    /// The nodes that the victim does not reach.
    lost_peers: Vec<usize>,
    direction: Direction,
    /// A node whose watches are late meanwhile, and by how much.
    lag: Option<(usize, Duration)>,
    length: Duration,
    /// Whether the clock of a frozen node stands still too.
    stops_clock: bool,
    /// The time until the next fault.
    pause: Duration,
}

pub(super) fn draw_all(nodes: usize) -> Vec<Fault> {
    let mut faults = Vec::<Fault>::new();
    while faults.iter().map(|fault| fault.length + fault.pause).sum::<Duration>() < FAULTS_TIME / nodes as u32 {
        faults.push(Fault::draw(nodes));
    }
    // Each history ends with a cut in one direction.
    let cut = std::iter::repeat_with(|| Fault::draw(nodes)).find(|fault| !fault.lost_peers.is_empty());
    let direction = [Direction::ToVictim, Direction::FromVictim][draw(0..2)];
    faults.extend(cut.map(|cut| Fault { direction, ..cut }));
    faults
}

/// Returns a description of each fault when all are over, and no watch is late any more.
pub(super) async fn inject(faults: &[Fault], scene: &Scene) -> Vec<String> {
    let nodes = &scene.home.brokers;
    sleep(WARM_UP).await;
    let mut timeline = Vec::new();
    for fault in faults {
        let description = fault.describe(nodes);
        tracing::info!(description, "simulated fault");
        timeline.push(description);
        scene.victim.set(Some(nodes[fault.victim].host));
        if fault.stops_clock {
            let wakes_at = clock::since_start() + fault.length;
            scene.false_leases.borrow_mut().push((nodes[fault.victim].host, wakes_at..wakes_at + metadata::LEASE));
        }
        fault.play(nodes).await;
        scene.victim.set(None);
        sleep(fault.pause).await;
    }
    while nodes.iter().any(|node| node.machine().store.late_events() > 0) {
        sleep(Duration::from_millis(100)).await;
    }
    timeline
}

impl Fault {
    fn draw(nodes: usize) -> Fault {
        let kind = KINDS[draw(0..KINDS.len())];
        let victim = draw(0..nodes);
        let mut lost_peers = Vec::from_iter((0..nodes).filter(|node| *node != victim));
        let lost_count = match kind {
            Kind::CutFromSomePeers => draw(1..lost_peers.len()),
            Kind::CutFromAllPeers | Kind::CutFromPeersAndStore => lost_peers.len(),
            Kind::CutFromStore | Kind::Freeze | Kind::StoreAwayForAll | Kind::LateWatches => 0,
        };
        while lost_peers.len() > lost_count {
            lost_peers.remove(draw(0..lost_peers.len()));
        }
        // Late watches matter most on a node that the others cannot tell about a change.
        let late_node = if kind == Kind::LateWatches || draw(0..3) > 0 { victim } else { draw(0..nodes) };
        let lag = (kind == Kind::LateWatches || draw(0..2) == 0).then(|| (late_node, draw_time(&LAGS_MS)));
        let pause = Duration::from_millis(draw(0..3000));
        let length = draw_time(&LENGTHS_MS);
        let stops_clock = kind == Kind::Freeze && !length.as_millis().is_multiple_of(3);
        Fault { kind, victim, lost_peers, direction: Direction::Both, lag, length, stops_clock, pause }
    }

    async fn play(&self, nodes: &[Node]) {
        let victim = &nodes[self.victim];
        if let Some((node, lag)) = self.lag {
            nodes[node].machine().store.set_watch_lag(lag);
        }
        for peer in self.lost_peers.iter().map(|peer| nodes[*peer].host) {
            match self.direction {
                Direction::Both => simulation::partition(victim.host, peer),
                Direction::ToVictim => simulation::partition_one_way(peer, victim.host),
                Direction::FromVictim => simulation::partition_one_way(victim.host, peer),
            }
        }
        match self.kind {
            Kind::CutFromSomePeers | Kind::CutFromAllPeers | Kind::LateWatches => sleep(self.length).await,
            Kind::CutFromStore | Kind::CutFromPeersAndStore => cut_from_store(victim, self.length).await,
            Kind::StoreAwayForAll => drop(join_all(nodes.iter().map(|node| cut_from_store(node, self.length))).await),
            Kind::Freeze => {
                victim.process().freeze();
                cut_from_store(victim, self.length).await;
                victim.process().resume_with_stopped_clock(if self.stops_clock { self.length } else { Duration::ZERO });
            }
        }
        simulation::heal();
        // A node that was frozen gets its events only now, and they are to be late too.
        sleep(Duration::from_millis(1)).await;
        nodes.iter().for_each(|node| node.machine().store.set_watch_lag(Duration::ZERO));
    }

    fn describe(&self, nodes: &[Node]) -> String {
        let mut text = format!("at {:.3?} for {:.3?} {:?}", clock::since_start(), self.length, self.kind);
        if self.kind != Kind::StoreAwayForAll {
            text += &format!(" {}", nodes[self.victim].host);
        }
        if self.kind == Kind::CutFromSomePeers {
            text += &format!(" {:?}", Vec::from_iter(self.lost_peers.iter().map(|peer| nodes[*peer].host)));
        }
        if self.stops_clock {
            text += " with its clock";
        }
        if self.direction != Direction::Both {
            text += &format!(" {:?}", self.direction);
        }
        if let Some((node, lag)) = self.lag {
            text += &format!(" with the watches of {} late by {lag:?}", nodes[node].host);
        }
        text
    }
}

fn draw_time(ranges_ms: &[Range<u64>]) -> Duration {
    Duration::from_millis(draw(ranges_ms[draw(0..ranges_ms.len())].clone()))
}
