//! Simulates the whole platform on one thread: three brokers with all five listeners, four bookies with garbage
//! collection and auto-recovery, an object store and a second region. The processes are started from command lines by
//! the code that starts the real ones, which is why this module is here and not in the `sim` crate.
//!
//! A seed draws the settings ([`cluster`]), the clients ([`clients`], [`protocols`], [`groups`]) and the [`faults`].
//! [`checker`] judges what the clients saw, and [`remains`] what is left after the deletion. The metadata store
//! ([`store`]) and the object store ([`objects`]) are models. The bookies' logs are on simulated disks, and their cookies
//! in a temporary directory.
//!
//! Even seeds play nodes instead ([`node_clusters`]), which also get the [`machine_faults`].
//! Every 23rd seed draws wrong clocks and the [`lifting`] of policies.
//!
//! A test of one timer or fault is a [`script`], and those tests are in [`scripted`]. The [`schedules`] are scripts whose
//! consumers act at random.
//!
//! Each history runs in a process of its own ([`isolation`]).
//! `SIM_SEEDS=FIRST..END` chooses the seeds, and `SIM_LOG=info` prints the log of all processes.

mod checker;
mod clients;
mod cluster;
mod faults;
mod groups;
mod isolation;
mod large_clusters;
mod lifting;
mod log;
mod machine_faults;
mod mqtt_moves;
mod mqtt_sessions;
mod node;
mod node_clusters;
mod objects;
mod outages;
mod policies;
mod producers;
mod protocols;
mod remains;
mod scaling;
mod schedules;
mod script;
mod scripted;
mod steps;
mod store;
mod subscriptions;
mod suspicion;
mod write_cache;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{FuturesUnordered, TryStreamExt as _};
use parking_lot::Mutex;
use rand::distr::uniform::SampleUniform;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::{Instant, sleep, timeout};

use self::clients::{Stream, Workload};
use self::cluster::Cluster;
use self::isolation::{History, chosen_seeds};
use self::protocols::{Changelog, POLL_TIME, Protocol};

/// How long a step may take once there are no more faults.
const PATIENCE: Duration = Duration::from_secs(240);

/// The names of the features and faults of a history, or the rule that it violated.
type Verdict = Result<BTreeSet<String>, String>;

/// Returns the history whose seed draws everything, also the kind of cluster.
fn any_cluster() -> History {
    History::new(async |seed| {
        // The length is prime, so each number meets all else that the seeds take in turn.
        const SHARDS: [usize; 7] = [2, 1, 3, 64, 7, 4, 16];
        let shards = SHARDS[seed as usize % SHARDS.len()];
        match seed % 2 {
            _ if seed % 23 == 22 => Box::pin(lifting::history(seed, shards)).await,
            0 => Box::pin(node_clusters::history(seed, shards, true)).await,
            _ => Box::pin(history(seed, shards, Some(groups::Kind::of(seed / 2)))).await,
        }
    })
}

/// Plays brokers and bookies. `kind` is that of the group of clients, if there is one.
async fn history(seed: u64, shards: usize, kind: Option<groups::Kind>) -> Verdict {
    let mut random = SmallRng::seed_from_u64(seed);
    let cluster = in_time("starting the cluster", Cluster::start(&mut random, shards)).await??;
    let workloads = Workload::ALL.into_iter().filter(|workload| *workload == Workload::Pulsar || random.random());
    let workloads = Vec::from_iter(workloads);
    let opening = workloads.iter().map(|workload| Stream::open(&cluster, *workload));
    let streams = in_time("subscribing", try_join_all(opening)).await??;
    let changelog = workloads.contains(&Workload::Other(Protocol::Kafka)).then(|| Changelog::create(&cluster));
    let changelog = in_time("creating the changelog", join_all(changelog)).await?;
    let group = in_time("preparing the group", join_all(kind.map(|kind| kind.open(&cluster)))).await?;

    let is_calm = Cell::new(false);
    let faults = async { faults::inject(&cluster, &mut random).await.inspect(|_| is_calm.set(true)) };
    let cleaning = run_all(changelog.iter().map(|changelog| changelog.run(&is_calm)));
    let sharing = run_all(group.iter().map(|group| group.run(&is_calm)));
    let ran = tokio::try_join!(faults, cleaning, sharing, run_all(streams.iter().map(|stream| stream.run(&is_calm))));
    if is_calm.get() {
        cluster.check_processes()?;
    }
    let (mut happened, ..) = ran?;
    run_all(streams.into_iter().map(Stream::audit)).await?;
    remains::delete_and_check(&cluster, &workloads).await?;
    cluster.check_processes()?;

    happened.extend(workloads.into_iter().map(Workload::topic));
    happened.extend(kind.map(|kind| format!("{kind:?}")));
    happened.extend(cluster.remote.iter().map(|_| "replication".to_owned()));
    happened.extend(cluster.home.objects.was_read().then(|| "offloading".to_owned()));
    Ok(happened)
}

async fn in_time<T>(step: &str, work: impl Future<Output = T>) -> Result<T, String> {
    tracing::info!(step, "simulation step");
    timeout(PATIENCE, work).await.map_err(|_| format!("{step} did not finish"))
}

/// Ends when the faults have been over for too long.
async fn too_late(is_calm: &Cell<bool>) {
    while !is_calm.get() {
        sleep(POLL_TIME).await;
    }
    sleep(PATIENCE).await;
}

/// Repeats `check` until it succeeds or `time` has passed.
async fn eventually<T>(
    time: Duration,
    interval: Duration,
    mut check: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, String> {
    let deadline = Instant::now() + time;
    loop {
        match check().await {
            Err(_) if Instant::now() < deadline => sleep(interval).await,
            result => return result,
        }
    }
}

/// Runs clients until one fails. Unlike `try_join_all`, it polls only those that were woken.
async fn run_all(clients: impl IntoIterator<Item: Future<Output = Result<(), String>>>) -> Result<(), String> {
    FuturesUnordered::from_iter(clients).try_collect().await
}

fn draw<T: SampleUniform + PartialOrd>(range: Range<T>) -> T {
    runtime::random::Source.random_range(range)
}

async fn pause(range_ms: Range<u64>) {
    sleep(Duration::from_millis(draw(range_ms))).await;
}

#[test]
fn clients_of_brokers_and_bookies_survive_one_history_that_its_seed_repeats() {
    let history = History::new(async |seed| history(seed, runtime::cores(), None).await);
    for seed in chosen_seeds().unwrap_or(0..1) {
        let first = history.play(seed, "");
        assert!(first.result.is_ok() && first.failures.is_empty(), "seed {seed}: {first:?}");
        if cfg!(target_os = "linux") {
            assert_eq!(first, history.play(seed, ""), "seed {seed} gives two histories");
        }
    }
}

#[test]
#[ignore = "long"]
fn clients_lose_nothing_whatever_fails() {
    let history = any_cluster();
    // The first twelve seeds meet every workload and fault between them. The last one has failed before.
    let seeds = chosen_seeds().map_or_else(|| Vec::from_iter((0..12).chain([1438])), Vec::from_iter);
    let seeds = Mutex::new(seeds.into_iter());
    let (happened, failed) = (Mutex::new(BTreeSet::new()), Mutex::new(Vec::new()));
    let play_seeds = || {
        for seed in std::iter::from_fn(|| seeds.lock().next()) {
            let outcome = history.play(seed, "");
            println!("seed {seed}: {outcome:?}");
            match outcome.result {
                Ok(names) if outcome.failures.is_empty() => happened.lock().extend(names),
                _ => failed.lock().push(seed),
            }
        }
    };
    std::thread::scope(|scope| (0..runtime::cores()).for_each(|_| drop(scope.spawn(play_seeds))));
    let (happened, failed) = (happened.into_inner(), failed.into_inner());
    assert!(failed.is_empty(), "these seeds failed: {failed:?}");
    // The last two are offloading and replication.
    let all = Workload::ALL.len() + groups::KINDS.len() + faults::KINDS + machine_faults::FAULTS.len() + 2;
    assert!(chosen_seeds().is_some() || happened.len() == all, "only {happened:?} happened");
}

#[test]
#[ignore = "long"]
#[cfg(target_os = "linux")]
fn the_same_seed_gives_the_same_trace() {
    let history = any_cluster();
    // This seed draws all five protocols, offloading and replication.
    let first = history.play(5, "");
    assert_ne!(first.trace, 0, "{first:?}");
    assert_eq!(first, history.play(5, ""));
}

#[test]
#[ignore = "long"]
fn injected_bugs_are_found() {
    // A group makes a history much slower, and would report an injected bug in other words.
    let history = History::new(async |seed| history(seed, runtime::cores(), None).await);
    for (bug, symptom, known_seed) in [
        ("no garbage collection", "keeps the deleted ledger", 6),
        ("no fsync", "reading", 7),
        ("two owners of field 1001", "not a message with QoS 1", 27),
        ("reply before durability", "is lost, and commit", 27),
        ("retained message outlives its tenant", "a retained message has outlived", 6),
        ("coordinator panics", "an injected bug", 6),
    ] {
        history.check_finds(bug, symptom, [known_seed, 27, 20].into_iter().chain(0..20));
    }
}
