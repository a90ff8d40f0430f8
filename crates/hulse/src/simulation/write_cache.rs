//! Histories in which clients of all protocols lose nothing although their messages are confirmed from memory, because only
//! one machine at a time has a fault. The policy is switched on and off meanwhile, so that ledgers of both kinds are mixed.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::try_join_all;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;
use tokio::time::Instant;

use super::clients::{Stream, Workload};
use super::cluster::{Cluster, NAMESPACE};
use super::isolation::History;
use super::{Verdict, faults, in_time, node_clusters, pause, run_all};

const FAULTS_TIME: Duration = Duration::from_secs(30);

/// Even seeds play three or four nodes, and odd seeds brokers and bookies.
async fn history(seed: u64) -> Verdict {
    let mut random = SmallRng::seed_from_u64(seed);
    let cluster = if seed.is_multiple_of(2) {
        let cluster = Cluster::of(node_clusters::start(random.random_range(3..=4)).await);
        in_time("creating the namespace", cluster.create_namespace()).await?;
        cluster
    } else {
        in_time("starting the cluster", Cluster::start(&mut random, 2)).await??
    };
    let policy = format!("namespaces/{NAMESPACE}/writeCache");
    in_time("setting the policy", cluster.home.change("POST", &policy, json!(200))).await?;
    let workloads = Workload::ALL.into_iter().filter(|workload| *workload == Workload::Pulsar || random.random());
    let workloads = Vec::from_iter(workloads);
    let opening = workloads.iter().map(|workload| Stream::open(&cluster, *workload));
    let streams = in_time("subscribing", try_join_all(opening)).await??;

    let (is_calm, end, of_faults) = (Cell::new(false), Instant::now() + FAULTS_TIME, SmallRng::from_rng(&mut random));
    let switching = async {
        while Instant::now() < end {
            pause(2000..10_000).await;
            let sync_within_ms = [0, 10, 200, 200].choose(&mut random).copied();
            // It does not matter whether a fault makes this fail.
            cluster.home.admin("POST", &policy, &json!(sync_within_ms)).await;
        }
    };
    let nodes = Vec::from_iter(cluster.home.nodes());
    let faults = async {
        let (happened, ()) = tokio::join!(faults::disturb(&cluster, &nodes, of_faults, end), switching);
        is_calm.set(true);
        Ok(BTreeSet::from_iter(happened))
    };
    let (happened, ()) = tokio::try_join!(faults, run_all(streams.iter().map(|stream| stream.run(&is_calm))))?;
    run_all(streams.into_iter().map(Stream::audit)).await?;
    cluster.check_processes()?;
    Ok(happened)
}

#[test]
#[ignore = "long"]
fn no_fault_of_one_machine_takes_what_was_confirmed_from_memory() {
    History::new(history).check(0..6);
}
