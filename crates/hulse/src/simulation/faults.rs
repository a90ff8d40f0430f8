//! Injects the faults. At first, at most one broker, one bookie and one machine of the other region have a fault at a time,
//! while bundles change and the object store comes and goes. Then the metadata store may fail, and last all machines do.

use std::collections::BTreeSet;
use std::time::Duration;

use disk::simulated::SimDisk;
use futures_util::future::join_all;
use metadata::MetadataStore as _;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use runtime::{TaskKind, simulation};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, NAMESPACE, Region};
use super::node::Node;
use super::store::SESSION_TIMEOUT;

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// SIGTERM, and SIGKILL if the process has not ended in time.
    Stop,
    Kill,
    /// A kill that also loses or tears the writes that were not fsynced.
    PowerLoss,
    Freeze,
    Partition,
    StoreOutage,
}

const FAULTS: [Fault; 6] =
    [Fault::Stop, Fault::Kill, Fault::PowerLoss, Fault::Freeze, Fault::Partition, Fault::StoreOutage];
const BUNDLE_CHANGES: [&str; 2] = ["unload", "split"];
/// The number of names that [`inject`] can return.
pub(super) const KINDS: usize = FAULTS.len() + BUNDLE_CHANGES.len() + 2;

/// For how long the faults of single machines begin.
const FAULTS_TIME: Duration = Duration::from_secs(40);

/// Returns the names of the faults when all of them are over.
pub(super) async fn inject(cluster: &Cluster, random: &mut SmallRng) -> Result<BTreeSet<String>, String> {
    let (home, end) = (&cluster.home, Instant::now() + FAULTS_TIME);
    let mut groups = vec![Vec::from_iter(&home.brokers), Vec::from_iter(&home.bookies)];
    groups.extend(cluster.remote.iter().map(|remote| remote.nodes().collect()));
    groups.retain(|nodes| !nodes.is_empty());
    let (of_nodes, of_bundles, of_objects) = tokio::join!(
        join_all(groups.iter().map(|nodes| disturb(cluster, nodes, SmallRng::from_rng(random), end))),
        change_bundles(home, SmallRng::from_rng(random), end),
        interrupt_objects(cluster, SmallRng::from_rng(random), end),
    );
    let mut happened: BTreeSet<_> = of_nodes.into_iter().chain([of_bundles, of_objects]).flatten().collect();
    if random.random_ratio(1, 3) {
        let time = (2 * SESSION_TIMEOUT).mul_f64(random.random());
        tracing::info!(?time, "simulated outage of the metadata store");
        join_all(home.nodes().map(|node| cut_from_store(node, time))).await;
        sleep(SESSION_TIMEOUT.mul_f64(random.random())).await;
        happened.insert("outage of the metadata store".to_owned());
    }
    // The restarts would hide that a process has ended by itself.
    cluster.check_processes()?;
    black_out(cluster, random).await;
    Ok(happened)
}

/// Cuts the power of all machines, so that nothing survives in a cache. The bookies go first, so that what the brokers
/// confirm without them is lost.
async fn black_out(cluster: &Cluster, random: &mut SmallRng) {
    tracing::info!("simulated blackout");
    let after = |delay_ms| move |node| (node, Duration::from_millis(delay_ms));
    let order = cluster
        .regions()
        .flat_map(|region| region.bookies.iter().map(after(0)).chain(region.brokers.iter().map(after(1500))));
    let cut = async |(node, delay), seed| {
        sleep(delay).await;
        crash(node, Fault::PowerLoss, seed, SESSION_TIMEOUT).await;
    };
    join_all(order.map(|next| cut(next, random.random()))).await;
}

async fn interrupt_objects(cluster: &Cluster, mut random: SmallRng, end: Instant) -> Vec<String> {
    let mut happened = Vec::new();
    while cluster.offloads && Instant::now() + SESSION_TIMEOUT < end {
        sleep(Duration::from_millis(random.random_range(1000..10_000))).await;
        let time = Duration::from_millis(random.random_range(10..4000));
        tracing::info!(?time, "simulated outage of the object store");
        cluster.home.objects.go_down(time).await;
        happened.push("outage of the object store".to_owned());
    }
    happened
}

/// Gives one of the nodes at a time a fault, until `end`.
pub(super) async fn disturb(cluster: &Cluster, nodes: &[&Node], mut random: SmallRng, end: Instant) -> Vec<String> {
    let mut happened = Vec::new();
    loop {
        sleep(Duration::from_millis(random.random_range(1000..6000))).await;
        let (node, fault) = (nodes.choose(&mut random).unwrap(), *FAULTS.choose(&mut random).unwrap());
        let time = (2 * SESSION_TIMEOUT).mul_f64(random.random());
        // A restart would hide that the process has ended by itself.
        if Instant::now() >= end || !node.process().is_alive() {
            return happened;
        }
        tracing::info!(host = %node.host, ?fault, ?time, "simulated fault");
        happened.push(format!("{fault:?}"));
        match fault {
            Fault::Stop => {
                node.ask_to_stop();
                sleep(time).await;
                crash(node, fault, random.random(), Duration::ZERO).await;
            }
            Fault::Kill | Fault::PowerLoss => crash(node, fault, random.random(), time).await,
            Fault::Freeze => {
                node.process().freeze();
                cut_from_store(node, time).await;
                node.process().resume();
            }
            Fault::Partition => {
                let others = cluster.nodes().map(|other| other.host).chain([[127, 0, 0, 1].into()]);
                let cut_off = others.filter(|other| *other != node.host && random.random());
                cut_off.for_each(|other| simulation::partition(node.host, other));
                sleep(time).await;
                simulation::heal();
            }
            Fault::StoreOutage => cut_from_store(node, time).await,
        }
    }
}

/// Kills the process and starts it again after `downtime`. Its session lasts until the timeout.
async fn crash(node: &Node, fault: Fault, seed: u64, downtime: Duration) {
    let disk = match fault {
        Fault::PowerLoss => kill(node).after_crash(seed),
        _ => kill(node).after_kill(seed),
    };
    // The ports are free as soon as any time has passed.
    sleep(downtime + Duration::from_millis(1)).await;
    node.restart(disk);
}

/// Kills the process, and returns its disk.
pub(super) fn kill(node: &Node) -> SimDisk {
    let machine = node.machine();
    node.process().kill();
    runtime::spawn(TaskKind::Job("session expiry"), async move {
        sleep(SESSION_TIMEOUT).await;
        machine.store.close().await;
    });
    machine.disk
}

pub(super) async fn cut_from_store(node: &Node, time: Duration) {
    let machine = node.machine();
    let session = &machine.store.0;
    session.suspend_session(true);
    sleep(time.min(SESSION_TIMEOUT)).await;
    let Some(rest) = time.checked_sub(SESSION_TIMEOUT) else { return session.suspend_session(false) };
    session.expire_session();
    sleep(rest).await;
    session.lose_session();
    session.regain_session();
}

async fn change_bundles(region: &Region, mut random: SmallRng, end: Instant) -> Vec<String> {
    let mut happened = Vec::new();
    while Instant::now() < end {
        sleep(Duration::from_millis(random.random_range(1000..10_000))).await;
        let Some((200, body)) = region.admin("GET", &format!("namespaces/{NAMESPACE}/bundles"), &Value::Null).await
        else {
            continue;
        };
        let mut bundles: Value = serde_json::from_slice(&body).unwrap();
        let boundaries: Vec<String> = serde_json::from_value(bundles["boundaries"].take()).unwrap();
        let bundle = boundaries[random.random_range(0..boundaries.len() - 1)..][..2].join("_");
        let change = *BUNDLE_CHANGES.choose(&mut random).unwrap();
        if let Some((204, _)) =
            region.admin("PUT", &format!("namespaces/{NAMESPACE}/{bundle}/{change}"), &Value::Null).await
        {
            happened.push(change.to_owned());
        }
    }
    happened
}
