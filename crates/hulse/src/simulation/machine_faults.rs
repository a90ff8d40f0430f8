//! The faults of real machines: addresses, names and disks that are not what they were. Each leaves one intact replica of
//! every confirmed entry.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use auto_recovery::Catalog;
use bookkeeper_proto::LedgersRoot;
use futures_util::future::join_all;
use ledger::directory::{DirectoryStores, RegisteredBookies};
use ledger::{Ledgers, LedgersConfig};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use runtime::{random, simulation};
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::cluster::Region;
use super::faults::{cut_from_store, kill};
use super::node::Node;
use super::{eventually, pause};

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// A node that was away returns at the address of one that has just died.
    ReusedAddress,
    /// A node returns from a snapshot that was taken while it ran.
    RevertedDisk,
    /// A copy of a node starts while that node runs, and again while that node is frozen.
    ClonedDisk,
    /// The name of a node stops resolving, and the node dies.
    VanishedName,
    /// A node reaches the metadata store and the clients, but no other node.
    Isolation,
}

pub(super) const FAULTS: [Fault; 5] =
    [Fault::ReusedAddress, Fault::RevertedDisk, Fault::ClonedDisk, Fault::VanishedName, Fault::Isolation];

/// Returns when the fault is over, and all nodes have been started again.
pub(super) async fn inject(fault: Fault, region: &Region, random: &mut SmallRng) -> Result<(), String> {
    let mut nodes = Vec::from_iter(&region.brokers);
    nodes.shuffle(random);
    let (victim, absent, holder, copy) = (nodes[0], nodes[1], nodes[2], tempfile::tempdir().unwrap());
    let power_off = |node| kill(node).after_crash(random::value());
    pause(500..2000).await;
    tracing::info!(victim = %victim.host, absent = %absent.host, holder = %holder.host, ?fault, "simulated fault");
    match fault {
        Fault::ReusedAddress => {
            let outdated = power_off(absent);
            pause(2000..8000).await;
            let disk = power_off(victim);
            victim.swap_folders(absent);
            stall(region, holder, || victim.restart(outdated)).await;
            absent.restart(disk);
        }
        Fault::RevertedDisk => {
            let outdated = power_off(absent);
            pause(0..2000).await;
            let snapshot = victim.machine().disk.after_crash(random::value());
            copy_folder(&victim.folder(), copy.path());
            pause(100..6000).await;
            kill(victim);
            copy_folder(copy.path(), &victim.folder());
            stall(region, holder, || {
                victim.restart(snapshot);
                absent.restart(outdated);
            })
            .await;
        }
        Fault::ClonedDisk => {
            let start_clone = || {
                copy_folder(&victim.folder(), copy.path());
                victim.start_clone([127, 0, 1, 9].into(), copy.path())
            };
            exits(&start_clone(), "is running already").await?;
            victim.check()?;
            victim.process().freeze();
            let clone = start_clone();
            cut_from_store(victim, Duration::from_secs(8)).await;
            victim.process().resume();
            exits(victim, "serves in its place").await?;
            clone.check()?;
            // The operator keeps the first node, which lacks what the copy has confirmed.
            kill(&clone);
            let disk = power_off(victim);
            pause(1..1000).await;
            victim.restart(disk);
        }
        Fault::VanishedName => {
            simulation::remove_name(victim.host);
            pause(0..3000).await;
            let disk = power_off(victim);
            pause(1000..8000).await;
            victim.restart(disk);
            pause(0..3000).await;
        }
        Fault::Isolation => {
            nodes[1..].iter().for_each(|other| simulation::partition(victim.host, other.host));
            pause(5000..15_000).await;
        }
    }
    simulation::heal();
    Ok(())
}

/// Silences the only node with all entries, while ledgers are recovered without it.
async fn stall(region: &Region, holder: &Node, start_others: impl FnOnce()) {
    if random::value() {
        holder.process().freeze();
    } else {
        let others = region.nodes().map(|node| node.host).chain([[127, 0, 0, 1].into()]);
        others.filter(|other| *other != holder.host).for_each(|other| simulation::partition(holder.host, other));
    }
    pause(1..500).await;
    start_others();
    pause(1000..2000).await;
    // Most recoveries must wait for the holder.
    let _ = timeout(Duration::from_secs(2), recover_all(region)).await;
    pause(0..10_000).await;
    holder.process().resume();
    simulation::heal();
}

/// Does what new owners do first. Brokers that have just started would rarely get that far during a stall.
async fn recover_all(region: &Region) {
    let (store, root) = (Arc::new(region.store.connect()), LedgersRoot::default());
    let all = Catalog { store: store.clone(), root: root.clone() }.ledgers().await.unwrap();
    let (stores, handle) = (DirectoryStores { ledgers: store.clone(), root, racks: store.clone() }, Handle::current());
    let bookies =
        RegisteredBookies::follow(stores, Default::default(), Default::default(), random::generator(), &handle);
    let bookies = Arc::new(bookies.await.unwrap());
    let client = Ledgers::with_bookies(store, bookies, LedgersConfig::default(), random::generator());
    join_all(all.into_iter().map(|ledger| client.open_recover(ledger))).await;
}

async fn exits(node: &Node, reason: &str) -> Result<(), String> {
    let has_exited = async || match node.check() {
        Err(exit) if exit.contains(reason) => Ok(()),
        other => Err(format!("two directories serve under one identity: {other:?}")),
    };
    eventually(Duration::from_secs(30), Duration::from_millis(100), has_exited).await
}

fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        match entry.path().is_dir() {
            true => copy_folder(&entry.path(), &to.join(entry.file_name())),
            false => _ = fs::copy(entry.path(), to.join(entry.file_name())).unwrap(),
        }
    }
}
