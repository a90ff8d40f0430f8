//! Counts the connections that nodes open and their reads of metadata, in a small and in a large cluster.
//! `SIM_LOG=hulse::simulation=info` prints the paths that are read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use metadata::MetadataStore as _;
use runtime::net::BoundPort;
use tokio::time::sleep;

use super::clients::retry;
use super::cluster::{Cluster, NAMESPACE, Region};
use super::isolation::History;
use super::{Verdict, faults, in_time, node_clusters};

/// The optional listeners are off, because their constant work would hide what grows.
const KEYS: &str = "metadataStoreUrl=zk:never-dialled.invalid:2181 tracingEnabled=false";

const SECOND: Duration = Duration::from_secs(1);

/// Counts for the average node, by their names.
type Figures = BTreeMap<String, f64>;

async fn history(nodes: u8) -> Verdict {
    let cluster = Cluster::of(node_clusters::start_with(nodes, 1, KEYS).await);
    let home = &cluster.home;
    in_time("starting the nodes", until_all_serve(home)).await?;
    in_time("creating the namespace", cluster.create_namespace()).await?;
    let (client, topics) =
        (home.client(), Vec::from_iter((0..nodes).map(|it| format!("persistent://{NAMESPACE}/t{it}"))));
    let _consumer = in_time("subscribing", retry(|| client.subscribe(&topics, "s", Default::default()))).await?;
    // The lasting connections are open once the nodes have compared their disks.
    sleep(30 * SECOND).await;

    let mut figures = count(home, "idle", sleep(30 * SECOND)).await?;
    for (phase, node, is_orderly) in [("restart", &home.brokers[1], true), ("crash", &home.brokers[2], false)] {
        let restart = async {
            if is_orderly {
                node.ask_to_stop();
                while node.process().is_alive() {
                    sleep(SECOND / 10).await;
                }
            }
            let disk = faults::kill(node).after_kill(0);
            sleep(8 * SECOND).await;
            node.restart(disk);
            until_all_serve(home).await;
            sleep(8 * SECOND).await;
        };
        figures.extend(count(home, phase, restart).await?);
    }
    cluster.check_processes()?;
    Ok(BTreeSet::from([serde_json::to_string(&figures).unwrap()]))
}

async fn until_all_serve(home: &Region) {
    while home.store.children("/loadbalance/brokers").await.unwrap().len() < home.brokers.len() {
        sleep(SECOND / 10).await;
    }
}

/// Returns each bundle that has an owner, with the record of that owner.
async fn owners(home: &Region) -> BTreeSet<(String, Vec<u8>)> {
    let (parent, mut owners) = (format!("/namespace/{NAMESPACE}"), BTreeSet::new());
    for bundle in home.store.children(&parent).await.unwrap() {
        let node = home.store.get(&format!("{parent}/{bundle}")).await.unwrap();
        owners.extend(node.map(|node| (bundle, node.value.to_vec())));
    }
    owners
}

async fn count(home: &Region, phase: &str, work: impl Future<Output = ()>) -> Result<Figures, String> {
    // The simulated network gives out its ports in order, and each attempt to connect takes one.
    let next_port = || BoundPort::bind(([127, 0, 0, 1], 0).into()).unwrap().local_addr().unwrap().port();
    let stores = || Vec::from_iter(home.nodes().map(|node| node.machine().store));
    let earlier_owners = owners(home).await;
    let (first_port, earlier_stores) = (next_port(), stores());
    for store in &earlier_stores {
        store.take_reads();
    }
    in_time(phase, work).await?;
    let connections = next_port() - first_port - 1;
    let of_running = Vec::from_iter(earlier_stores.iter().flat_map(|store| store.take_reads()));
    // The new owner of a bundle looks for its closed topics, and so does the leader for the bundles without an owner.
    let moved = owners(home).await.difference(&earlier_owners).count();
    let topics = format!("/managed-ledgers/{NAMESPACE}/persistent");
    let listing = of_running.iter().filter(|(path, _)| *path == topics).count();
    if listing > moved + usize::from(phase != "idle") {
        return Err(format!(
            "{phase}: {listing} running nodes have listed the stored topics for {moved} moved bundles"
        ));
    }
    let mut reads = BTreeMap::<String, u32>::new();
    // A node that has restarted has a new connection to the store.
    for (path, count) in stores().iter().flat_map(|store| store.take_reads()).chain(of_running) {
        *reads.entry(path.replace(char::is_numeric, "")).or_default() += count;
    }
    tracing::info!(phase, ?reads, "reads of all nodes");
    let below =
        |prefix: &str| reads.iter().filter(|(path, _)| path.starts_with(prefix)).map(|(_, count)| count).sum::<u32>();
    let of_brokers = ["/hulse/brokers", "/loadbalance"].map(below).iter().sum();
    let counts = [("connections", u32::from(connections)), ("reads", below("/")), ("reads about brokers", of_brokers)];
    Ok(counts.map(|(name, count)| (format!("{phase}, {name}"), f64::from(count) / home.brokers.len() as f64)).into())
}

#[test]
#[ignore = "long"]
fn a_node_among_30_connects_and_reads_at_most_twice_as_often_as_among_3() {
    // The seed is also the number of nodes.
    let history = History::new(async |seed| history(seed as u8).await);
    let [small, large] = [3, 30].map(|nodes| {
        let outcome = history.play(nodes, "");
        assert!(outcome.failures.is_empty(), "{outcome:?}");
        serde_json::from_str::<Figures>(outcome.result.unwrap().first().unwrap()).unwrap()
    });
    for (name, count) in &small {
        println!("{name}: {count:.1} for each of 3 nodes, and {:.1} for each of 30", large[name]);
    }
    // The ratio of counts near zero says nothing.
    assert!(small.iter().all(|(name, count)| large[name] <= (2.0 * count).max(1.0)));
}
