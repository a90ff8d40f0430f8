//! Random histories of long faults, with three rules:
//!
//! - While a client has failed for a minute, some node names a fault as the cause, and no node that runs says that all is well.
//! - A symptom is open then too, unless the client's only node is down. No symptom is open before the faults.
//! - Five minutes after the last fault, no condition is open on any node.
//!
//! A client knows only one node if its protocol allows that, so that it also fails from faults that others get around.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::IpAddr;

use bytes::Bytes;
use rand::seq::SliceRandom as _;
use runtime::random::Source;
use runtime::simulation;

use super::*;
use crate::process::AnyError;
use crate::simulation::cluster::{NAMESPACE, TENANT};
use crate::simulation::protocols::Protocol;
use crate::simulation::{draw, pause};

const KEYS: &str = "--kafka --mqtt --amqp transactionCoordinatorEnabled=false numIOThreads=1 amqpTenant=acme
    mqttSessionLogPartitions=1 offsetsTopicNumPartitions=1 kafkaTxnLogTopicNumPartitions=1
    rocketmqListeners=rocketmq://HOST:9876 defaultNumberOfNamespaceBundles=4";

/// A client begins an attempt this often, and gives it up after [`ATTEMPT_TIMEOUT`].
const ROUND: Duration = Duration::from_secs(5);
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

const TIME_TO_CLOSE: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    Stop,
    Kill,
    PowerLoss,
    Freeze,
    StoreOutage,
    FullDisk,
    /// The victims reach no other node.
    Isolation,
    /// Each victim loses the link to the next node.
    Partition,
}

const KINDS: [Kind; 8] = [
    Kind::Stop,
    Kind::Kill,
    Kind::PowerLoss,
    Kind::Freeze,
    Kind::StoreOutage,
    Kind::FullDisk,
    Kind::Isolation,
    Kind::Partition,
];

#[derive(Debug)]
struct Fault {
    kind: Kind,
    /// Indexes of nodes. No node has two faults.
    victims: Vec<usize>,
}

/// A client that publishes, and in all protocols but Pulsar's also consumes. Pulsar's opens a new topic each time.
#[derive(Debug)]
struct Probe {
    protocol: Option<Protocol>,
    node: usize,
    /// When its last successful attempt began.
    served_at: Cell<Instant>,
}

#[test]
fn conditions_name_the_faults() {
    script_with_seeds(0..2, async || history(Duration::ZERO).await);
}

/// The same histories, which also show that nothing opens late. That doubles their cost.
#[test]
#[ignore = "long"]
fn conditions_stay_closed_after_the_faults() {
    // In the history of seed 576581546, Kafka's client must find its way around a frozen node.
    // In that of 670319632, its commit waits for half a minute, and then its coordinator cannot start.
    script_with_seeds([0, 1, 576_581_546, 670_319_632], async || history(TIME_TO_CLOSE).await);
}

/// Ends when no condition is open, but looks for that only from `idle_time` after the last fault on.
async fn history(idle_time: Duration) {
    announce_fault(warnings::ABSENT_NODE);
    announce_fault(warnings::TAKEOVER);
    announce_fault(warnings::STORE_OUTAGE);
    announce_fault(warnings::PARTITION);
    announce_fault(warnings::FULL_DISKS);
    announce_fault(warnings::LOST_QUORUM);
    announce("timeout reading topic-level policies");
    shrink_logs(4 * MB, 4 * MB);
    simulation::speed_up_network();
    let keys = format!("{KEYS} fastFailoverEnabled={}", draw(0..4) > 0);
    let all = if draw(0..4) > 0 { Vec::from(nodes::<3>(&keys).await) } else { Vec::from(nodes::<4>(&keys).await) };
    all[0].call("PUT", &format!("tenants/{TENANT}"), json!({"allowedClusters": ["hulse"]})).await;
    all[0].put(&format!("namespaces/{NAMESPACE}"), ()).await;
    let mut protocols = [Protocol::Kafka, Protocol::Mqtt, Protocol::Amqp, Protocol::RocketMq].map(Some);
    protocols.shuffle(&mut Source);
    let probe = |(node, protocol)| Probe { protocol, node, served_at: Cell::new(Instant::now()) };
    let probes = Vec::from_iter((0..all.len()).zip([None].into_iter().chain(protocols)).map(probe));
    let faults = Fault::draw(all.len());
    eprintln!("{faults:?} among {:?}", Vec::from_iter(probes.iter().map(|probe| probe.protocol)));

    let is_over = Cell::new(false);
    let steps = async {
        until_served(&probes).await;
        assert_eq!(symptoms(&all[0].findings().await), NONE);
        for fault in &faults {
            pause(0..8000).await;
            join_all(fault.victims.iter().map(|victim| fault.begin(&all, *victim))).await;
        }
        watch(&all, &probes, &faults, draw(62..80) * SECOND).await;
        let ended = Instant::now();
        join_all(faults.iter().flat_map(|fault| fault.victims.iter().map(|victim| fault.end(&all[*victim])))).await;
        until_served(&probes).await;
        is_over.set(true);
        ended
    };
    let (ended, _) = tokio::join!(steps, join_all(probes.iter().map(|probe| probe.run(&all, &is_over))));
    Server::close_pulsar_clients().await;
    let mut next = ended + idle_time;
    // Asking takes a few seconds.
    let last = ended + TIME_TO_CLOSE - 5 * SECOND;
    loop {
        tokio::time::sleep_until(next.min(last)).await;
        let reports = join_all(all.iter().map(Server::findings)).await;
        let Some(found) = reports.iter().find(|found| !found.is_empty()) else { break };
        assert!(next < last, "five minutes after the last fault: {found:?}");
        next = Instant::now() + 20 * SECOND;
    }
    eprintln!("no condition is open {:?} after the last fault", ended.elapsed());
    // A clean stop would take time, and has its own tests.
    all.iter().for_each(Server::kill);
}

/// Without a fault, nothing could name a cause, so no client may fail for a minute.
async fn until_served(probes: &[Probe]) {
    let began = Instant::now();
    while let Some(probe) = probes.iter().find(|probe| probe.served_at.get() <= began) {
        assert!(began.elapsed() < MINUTE, "{probe:?} has failed for a minute without a fault");
        wait(SECOND).await;
    }
}

/// Checks the first two rules for as long as the faults last.
async fn watch(all: &[Server], probes: &[Probe], faults: &[Fault], time: Duration) {
    let silent = BTreeSet::from_iter(faults.iter().filter(|fault| fault.kind.silences()).flat_map(|it| &it.victims));
    let running = Vec::from_iter((0..all.len()).filter(|node| !silent.contains(node)).map(|node| &all[node]));
    let began = Instant::now();
    while began.elapsed() < time {
        wait(SECOND).await;
        let Some(failing_since) = Instant::now().checked_sub(MINUTE) else { continue };
        let Some(probe) = probes.iter().find(|probe| probe.served_at.get() <= failing_since) else { continue };
        let reports = join_all(running.iter().map(|node| node.findings())).await;
        let lines = Vec::from_iter(reports.iter().map(Findings::lines));
        assert!(!reports.iter().any(Findings::is_empty), "{probe:?} fails, but a node reports nothing: {lines:#?}");
        // One of two faults can hide the other, as the death of a node hides the loss of the link to it.
        let is_named = faults.iter().any(|fault| reports.iter().any(|found| fault.is_named(all, found)));
        assert!(is_named, "{probe:?} fails, but nothing names {faults:?}: {lines:#?}");
        let reaches_a_node = |probe: &&Probe| probe.protocol == Some(Protocol::Kafka) || !silent.contains(&probe.node);
        if let Some(probe) = probes.iter().filter(reaches_a_node).find(|probe| probe.served_at.get() <= failing_since) {
            let open = Vec::from_iter(reports.iter().flat_map(symptoms));
            assert!(!open.is_empty(), "{probe:?} fails, but no symptom is open: {lines:#?}");
            eprintln!("a symptom is open while {:?} fails: {}", probe.protocol, open[0]);
        }
        eprintln!("a fault is named while {:?} fails", probe.protocol);
        wait(10 * SECOND).await;
    }
}

impl Kind {
    fn silences(self) -> bool {
        matches!(self, Kind::Stop | Kind::Kill | Kind::PowerLoss | Kind::Freeze)
    }
}

impl Fault {
    /// Returns one or two faults. They leave a node that can be asked.
    fn draw(nodes: usize) -> Vec<Fault> {
        let mut spared = Vec::from_iter(0..nodes);
        spared.shuffle(&mut Source);
        let mut faults = Vec::new();
        while faults.is_empty() || (faults.len() < 2 && spared.len() > 1 && draw(0..2) == 0) {
            let kind = KINDS[draw(0..KINDS.len())];
            let may_hit_all = faults.is_empty() && !kind.silences();
            let count = draw(1..spared.len() + usize::from(may_hit_all));
            faults.push(Fault { kind, victims: spared.drain(..count).collect() });
        }
        faults
    }

    async fn begin(&self, all: &[Server], victim: usize) {
        let node = &all[victim];
        match self.kind {
            Kind::Stop => node.stop().await,
            Kind::Kill => node.kill(),
            Kind::PowerLoss => node.cut_power(),
            Kind::Freeze => node.freeze(),
            Kind::StoreOutage => node.cut_from_store(),
            Kind::FullDisk => node.disk().set_capacity_bytes(Some(node.disk().used_bytes())),
            Kind::Isolation => all.iter().filter(|other| other.host() != node.host()).for_each(|it| node.partition(it)),
            Kind::Partition => node.partition(&all[(victim + 1) % all.len()]),
        }
    }

    async fn end(&self, node: &Server) {
        match self.kind {
            Kind::Stop | Kind::Kill | Kind::PowerLoss => node.start().await,
            Kind::Freeze | Kind::StoreOutage => node.resume(),
            Kind::FullDisk => node.disk().set_capacity_bytes(None),
            Kind::Isolation | Kind::Partition => heal(),
        }
    }

    /// Whether a condition of this kind of fault has a victim as its subject.
    fn is_named(&self, all: &[Server], found: &Findings) -> bool {
        let has = |condition: &Condition, node: usize| {
            let host = format!("{}:", all[node].host());
            found.cases().iter().any(|(name, case)| *name == condition.name && case.cause.contains(&host))
        };
        self.victims.iter().any(|&victim| match self.kind {
            Kind::Stop | Kind::Kill | Kind::PowerLoss | Kind::Freeze => has(&list::SERVER_DOWN, victim),
            Kind::StoreOutage => has(&list::STORE_UNREACHABLE, victim),
            Kind::FullDisk => has(&list::DISK_FULL, victim),
            Kind::Isolation => has(&list::PEER_UNREACHABLE, victim) || has(&list::BOOKIES_UNREACHABLE, victim),
            Kind::Partition => has(&list::PEER_UNREACHABLE, victim),
        })
    }
}

impl Probe {
    async fn run(&self, all: &[Server], is_over: &Cell<bool>) {
        let node = &all[self.node];
        let Some(protocol) = self.protocol else {
            let mut topics = (0..).map(|number| format!("t{number}"));
            let client = node.pulsar();
            let attempt = async || {
                let producer = client.producer(&topics.next()?, ProducerOptions::default()).await.ok()?;
                producer.send(message("x")).await.ok()?;
                producer.close().await;
                Some(())
            };
            return self.repeat(attempt, is_over).await;
        };
        let name = format!("of-{}", self.node);
        node.subscribe(&format!("{NAMESPACE}/{name}"), "keep").await.close().await;
        let [mut publisher, mut consumer] = [(); 2].map(|()| protocol.client(&name));
        // Only the owner of a topic serves Kafka's clients.
        let known = if protocol == Protocol::Kafka { all } else { std::slice::from_ref(node) };
        let payload = Bytes::from_static(b"x");
        let [of_consumer, of_publisher] = [(); 2].map(|()| Cell::new(draw(0..known.len())));
        let attempt = async || {
            through_any(known, &of_consumer, async |host| consumer.receive(host).await).await?;
            through_any(known, &of_publisher, async |host| publisher.publish(host, &payload).await).await
        };
        self.repeat(attempt, is_over).await;
        // A group that leaves a record unread would stand still.
        while through_any(known, &of_consumer, async |host| consumer.receive(host).await)
            .await
            .is_none_or(|got| !got.is_empty())
        {
            wait(SECOND).await;
        }
    }

    async fn repeat(&self, mut attempt: impl AsyncFnMut() -> Option<()>, is_over: &Cell<bool>) {
        while !is_over.get() {
            let began = Instant::now();
            if let Ok(Some(())) = timeout(ATTEMPT_TIMEOUT, attempt()).await {
                self.served_at.set(began);
            }
            wait(ROUND.saturating_sub(began.elapsed())).await;
        }
    }
}

/// Tries a call with each of the nodes until it succeeds, beginning with the one at `next`.
///
/// As a real client does, it stays with a node that has served it, and turns to another one after a failure or a timeout.
async fn through_any<T>(
    nodes: &[Server],
    next: &Cell<usize>,
    mut call: impl AsyncFnMut(IpAddr) -> Result<T, AnyError>,
) -> Option<T> {
    for _ in nodes {
        let index = next.replace((next.get() + 1) % nodes.len());
        match call(nodes[index].host()).await {
            Ok(result) => {
                next.set(index);
                return Some(result);
            }
            Err(error) => tracing::info!(host = %nodes[index].host(), %error, "a simulated client has failed"),
        }
    }
    None
}
