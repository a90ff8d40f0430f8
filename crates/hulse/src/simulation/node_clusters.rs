//! Histories of `hulse node`: three or four nodes start at once on an empty store, and then get the usual clients and
//! faults, after one of the [`machine_faults`].

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use disk::simulated::SimDisk;
use futures_util::future::try_join_all;
use metadata::MemoryStore;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use runtime::{clock, random};
use tokio::time::sleep;

use super::clients::{Stream, Workload};
use super::cluster::{BROKER_KEYS, Cluster, Region};
use super::isolation::History;
use super::node::{Node, SimulatedMachine};
use super::objects::Objects;
use super::{Verdict, faults, in_time, machine_faults, run_all};

const KEYS: &str = "clusterName=home advertisedAddress=HOST bookieId=HOST:3181 localScrubInterval=0
    journalPrefillSegments=false openLedgerRereplicationGracePeriod=3000 managedLedgerMaxEntriesPerLedger=30";

pub(super) async fn history(seed: u64, shards: usize, has_usual_faults: bool) -> Verdict {
    let (turn, kinds) = ((seed / 2) as usize, machine_faults::FAULTS.len());
    let (fault, count) = (machine_faults::FAULTS[turn % kinds], 3 + (turn / kinds % 2) as u8);
    let home = start_with(count, shards, BROKER_KEYS).await;
    let cluster = Cluster::of(home);
    cluster.check_processes()?;
    in_time("creating the namespace", cluster.create_namespace()).await?;
    let (is_calm, mut random) = (Cell::new(false), SmallRng::seed_from_u64(seed));
    let workloads = Workload::ALL.into_iter().filter(|workload| *workload == Workload::Pulsar || random.random());
    let workloads = Vec::from_iter(workloads);
    let opening = workloads.iter().map(|workload| Stream::open(&cluster, *workload));
    let streams = in_time("subscribing", try_join_all(opening)).await??;
    let faults = async {
        machine_faults::inject(fault, &cluster.home, &mut random).await?;
        let happened = if has_usual_faults { faults::inject(&cluster, &mut random).await? } else { Default::default() };
        is_calm.set(true);
        Ok(happened)
    };
    let (mut happened, _) = tokio::try_join!(faults, run_all(streams.iter().map(|stream| stream.run(&is_calm))))?;
    happened.extend(workloads.into_iter().map(Workload::topic).chain([format!("{fault:?}")]));
    run_all(streams.into_iter().map(Stream::audit)).await?;
    cluster.check_processes()?;
    Ok(happened)
}

pub(super) async fn start(count: u8) -> Region {
    start_with(count, runtime::cores(), BROKER_KEYS).await
}

pub(super) async fn start_with(count: u8, shards: usize, broker_keys: &str) -> Region {
    let threads = format!("numIOThreads={shards}");
    let (store, objects) = (MemoryStore::with_clock(Arc::new(clock::unix_ms)), Objects::default());
    let cookies = tempfile::tempdir().unwrap();
    let node = |number| {
        let host = IpAddr::from([127, 0, 1, number]);
        let folder = format!("--data-dir={}/{number}", cookies.path().display());
        let keys = broker_keys.split_whitespace().chain(KEYS.split_whitespace()).chain([threads.as_str()]);
        let sets = keys.map(|key| format!("--set={key}").replace("HOST", &host.to_string()));
        let command_line = ["hulse", "node", folder.as_str()].map(str::to_owned).into_iter().chain(sets).collect();
        Node::start(host, command_line, SimulatedMachine::new(&store, objects.clone(), SimDisk::new(random::value())))
    };
    let brokers = (1..=count).map(node).collect();
    sleep(Duration::from_secs(5)).await;
    Region { name: "home", brokers, bookies: Vec::new(), store, objects, _cookies: cookies }
}

#[test]
fn clients_of_nodes_survive_a_fault_of_a_machine() {
    History::new(async |seed| history(seed, runtime::cores(), false).await).check([0]);
}

#[test]
#[ignore = "long"]
fn believing_the_wrong_bookie_is_found() {
    let history = History::new(async |seed| history(seed, runtime::cores(), false).await);
    for (bug, first_seed) in [("any bookie is believed", 60), ("a reverted disk is believed", 2)] {
        // These seeds have the same fault, on three nodes.
        history.check_finds(bug, "is lost", (first_seed..).step_by(4 * machine_faults::FAULTS.len()).take(5));
    }
}
