//! Simulates the whole platform on one thread: three brokers with all five listeners, four bookies with garbage
//! collection and auto-recovery, an object store and a second region. The processes are started from command lines by
//! the code that starts the real ones, which is why this module is here and not in the `sim` crate.
//!
//! A seed draws the settings ([`cluster`]), the clients ([`clients`], [`protocols`]) and the [`faults`]. [`checker`]
//! judges what the clients saw, and [`remains`] what is left after the deletion. The metadata store ([`store`]) and the
//! object store ([`objects`]) are models. The bookies' logs are on simulated disks, and their cookies in a temporary
//! directory.
//!
//! `SIM_SEEDS=FIRST..END` chooses the seeds, and `SIM_LOG=info` prints the log of all processes.

mod checker;
mod clients;
mod cluster;
mod faults;
mod node;
mod objects;
mod protocols;
mod remains;
mod store;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use runtime::simulation::{self, Outcome};
use tokio::time::timeout;
use tracing_subscriber::fmt::format::Writer;

use self::clients::{Stream, Workload};
use self::cluster::Cluster;

/// How long a step may take once there are no more faults.
const PATIENCE: Duration = Duration::from_secs(240);

/// A defect that a test puts in, to show that the histories find it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InjectedBug {
    NoGarbageCollection,
    NoFsync,
    /// The product has it behind [`runtime::has_injected_bug`], with this name.
    InCode(&'static str),
}

/// The names of the features and faults of a history, or the rule that it violated.
type Verdict = Result<BTreeSet<String>, String>;

fn play(seed: u64, bug: Option<InjectedBug>) -> Outcome<Verdict> {
    // Simulations at the same time would share the semaphores that the product keeps in statics.
    static RUNNING: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
    let _alone = RUNNING.lock();
    let time: fn(&mut Writer<'_>) -> std::fmt::Result = |out| write!(out, "{:.3?}", runtime::clock::since_start());
    let filter = std::env::var("SIM_LOG").unwrap_or_else(|_| "off".to_owned());
    let log = tracing_subscriber::fmt().with_env_filter(filter).with_timer(time).with_ansi(false).with_test_writer();
    // The futures of a whole process need the stack of a main thread.
    let thread = std::thread::Builder::new().stack_size(16 << 20);
    let run = move || tracing::subscriber::with_default(log.finish(), || simulation::run(seed, history(seed, bug)));
    thread.spawn(run).unwrap().join().unwrap()
}

async fn history(seed: u64, bug: Option<InjectedBug>) -> Verdict {
    if let Some(InjectedBug::InCode(name)) = bug {
        simulation::inject_bug(name);
    }
    let mut random = SmallRng::seed_from_u64(seed);
    let cluster = in_time("starting the cluster", Cluster::start(&mut random, bug)).await??;
    let workloads = Workload::ALL.into_iter().filter(|workload| *workload == Workload::Pulsar || random.random());
    let workloads = Vec::from_iter(workloads);
    let opening = workloads.iter().map(|workload| Stream::open(&cluster, *workload));
    let streams = in_time("subscribing", try_join_all(opening)).await??;

    let is_calm = Cell::new(false);
    let faults = async { faults::inject(&cluster, &mut random).await.inspect(|_| is_calm.set(true)) };
    let ran = tokio::try_join!(faults, try_join_all(streams.iter().map(|stream| stream.run(&is_calm))));
    if is_calm.get() {
        cluster.check_processes()?;
    }
    let (mut happened, _) = ran?;
    try_join_all(streams.into_iter().map(Stream::audit)).await?;
    remains::delete_and_check(&cluster, &workloads).await?;
    cluster.check_processes()?;

    happened.extend(workloads.into_iter().map(Workload::topic));
    happened.extend(cluster.remote.iter().map(|_| "replication".to_owned()));
    happened.extend(cluster.home.objects.was_read().then(|| "offloading".to_owned()));
    Ok(happened)
}

async fn in_time<T>(step: &str, work: impl Future<Output = T>) -> Result<T, String> {
    tracing::info!(step, "simulation step");
    timeout(PATIENCE, work).await.map_err(|_| format!("{step} did not finish"))
}

#[test]
fn clients_lose_nothing_whatever_fails() {
    let chosen = std::env::var("SIM_SEEDS").ok();
    let (first, end) = chosen.as_deref().unwrap_or("0..12").split_once("..").unwrap();
    let (mut happened, mut failed) = (BTreeSet::new(), Vec::new());
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let outcome = play(seed, None);
        println!("seed {seed}: {outcome:?}");
        match outcome.result {
            Ok(names) if outcome.failures.is_empty() => happened.extend(names),
            _ => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    assert!(
        chosen.is_some() || happened.len() == Workload::ALL.len() + faults::KINDS + 2,
        "only {happened:?} happened"
    );
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    // This seed draws all five protocols, offloading and replication.
    assert_eq!(play(5, None), play(5, None));
}

#[test]
fn injected_bugs_are_found() {
    for (bug, symptom) in [
        (InjectedBug::NoGarbageCollection, "keeps the deleted ledger"),
        (InjectedBug::NoFsync, "reading"),
        (InjectedBug::InCode("two owners of field 1001"), "not a message with QoS 1"),
        (InjectedBug::InCode("reply before durability"), "is lost, and commit"),
        (InjectedBug::InCode("retained message outlives its tenant"), "a retained message has outlived"),
        (InjectedBug::InCode("coordinator panics"), "an injected bug"),
    ] {
        // These seeds draw Kafka, MQTT and replication.
        let mut outcomes = [27, 20, 25, 12, 26].into_iter().map(|seed| format!("{:?}", play(seed, Some(bug))));
        let has_symptom = |outcome: String| {
            println!("{bug:?}: {outcome}");
            outcome.contains(symptom)
        };
        assert!(outcomes.any(has_symptom), "{bug:?} was not found");
    }
}
