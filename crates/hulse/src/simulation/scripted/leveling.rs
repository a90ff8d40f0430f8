//! Three nodes with nearly full disks get a fourth, and closed ledgers move there.

use std::cell::Cell;
use std::rc::Rc;

use auto_recovery::{Bookies as _, Catalog, GapSearch, set_leveling_paused};
use bookkeeper_proto::{BookieId, LedgerId, LedgerMetadata, LedgerState, LedgersRoot, MasterKey};
use futures_util::TryStreamExt as _;
use ledger::directory::RemoteBookies;
use metadata_backup::Inventory as _;
use runtime::random;

use crate::simulation::node::shrink_logs;
use crate::simulation::script::*;
use crate::simulation::steps::{self, Decision, Step};

const DISK_BYTES: u64 = 24 << 20;
const MESSAGE_BYTES: usize = 32 << 10;

/// A ledger has at least 256 KiB. A node that is away for a moment keeps its replicas.
const SETTINGS: &str = "transactionCoordinatorEnabled=false managedLedgerMaxEntriesPerLedger=8
    managedLedgerMinLedgerRolloverTimeMinutes=0 defaultRetentionSizeInMB=-1 lostBookieRecoveryDelay=600";

const FOR_EVER: &str = "defaultRetentionTimeInMinutes=-1";

/// More than the steps that a node takes from the lock of one ledger to that of the next.
const STEPS_PER_MOVE: u64 = 48;

/// Four nodes whose leveling is paused. The first three have the topic `t`, and the last is empty.
struct Grown {
    nodes: [Server; 4],
    messages: usize,
    catalog: Catalog,
    bookies: RemoteBookies,
}

#[derive(Clone, Copy, Debug)]
enum Fault {
    SourceLosesPower,
    SourceLosesSession,
    TargetLosesPower,
}

#[test]
fn a_new_node_gets_its_share_unless_leveling_is_paused() {
    script(async || {
        let cluster = Grown::start(FOR_EVER).await;
        // The owner remembers where each ledger is.
        cluster.check_messages().await;
        wait(30 * SECOND).await;
        assert_eq!(cluster.moved_bytes().await, 0);
        assert!(cluster.nodes[0].metric_sum("hulse_leveling_left_bytes", &[]).await > DISK_BYTES / 8);

        cluster.resume().await;
        cluster.until_level().await;
        let moved_percent = cluster.moved_bytes().await * 100 / DISK_BYTES;
        assert!((50..70).contains(&moved_percent), "{moved_percent} % of a disk have moved");
        assert!(!is_logged("ledger re-replicated") && !is_logged("lacks entries"), "a move has needed a repair");
        cluster.check_messages().await;

        wait(MINUTE).await;
        cluster.nodes[0].take_metadata_reads();
        wait(MINUTE).await;
        let paths = cluster.nodes[0].take_metadata_reads_by_path();
        assert!(!paths.keys().any(|path| path.contains("/disks") || path.contains("leveling")), "{paths:?}");
        announce_the_final_stop();
    });
}

#[test]
fn fenced_ledgers_move_and_leave_their_fences_behind() {
    script(async || {
        let cluster = Grown::start(FOR_EVER).await;
        let fence = async |bookie: &BookieId, ledger| {
            cluster.bookies.access_to(bookie).await.unwrap().fence(ledger, MasterKey::from_password(b"")).await
        };
        let before = cluster.closed_ledgers().await;
        for (ledger, metadata) in &before {
            for bookie in &metadata.segments[0].bookies {
                fence(bookie, *ledger).await.unwrap();
            }
        }
        cluster.resume().await;
        cluster.until_level().await;
        wait(5 * MINUTE).await;
        // A bookie that has forgotten a ledger creates it again for a fence, as it would for the former writer.
        let mut deleted_copies = 0;
        for id in cluster.nodes[..3].iter().map(id_of) {
            let bookie = cluster.bookies.find(&id).await.unwrap();
            let stored = bookie.ledgers().await.unwrap();
            for (ledger, _) in before.iter().filter(|(ledger, _)| !stored.contains(ledger)) {
                fence(&id, *ledger).await.unwrap();
                assert!(!bookie.ledgers().await.unwrap().contains(ledger), "{id} has forgotten ledger {ledger}");
                deleted_copies += 1;
            }
        }
        assert!(deleted_copies > 10, "{deleted_copies}");
        cluster.check_messages().await;
        announce_the_final_stop();
    });
}

#[test]
fn ledgers_that_retention_will_soon_delete_stay() {
    script(async || {
        let cluster = Grown::start("defaultRetentionTimeInMinutes=120").await;
        cluster.resume().await;
        wait(30 * SECOND).await;
        assert_eq!(cluster.moved_bytes().await, 0);

        let week = json!({"retentionTimeInMinutes": 7 * 24 * 60, "retentionSizeInMB": -1});
        cluster.nodes[0].post("namespaces/public/default/retention", week).await;
        leap(HOUR).await;
        cluster.until_level().await;
        announce_the_final_stop();
    });
}

/// The metadata names a target that has nothing, as after a move whose source was paused while the target's garbage
/// collection deleted the copy.
#[test]
fn a_node_keeps_its_copy_until_the_new_holder_has_every_entry() {
    script(async || {
        let cluster = Grown::start(FOR_EVER).await;
        // The new node now looks for missed entries only rarely.
        wait(2 * MINUTE).await;
        let (source, target) = (id_of(&cluster.nodes[0]), id_of(&cluster.nodes[3]));
        let (ledger, mut metadata) = cluster.closed_ledgers().await.pop().unwrap();
        let place = metadata.segments[0].bookies.iter_mut().find(|bookie| **bookie == source).unwrap();
        place.clone_from(&target);
        let found = cluster.catalog.find(ledger).await.unwrap().unwrap();
        assert!(cluster.catalog.replace(&found, &metadata).await.unwrap());

        let entries_on = async |bookie: &BookieId| cluster.bookies.entries_of(bookie, ledger).await.unwrap().count();
        let all = entries_on(&source).await;
        assert!(all >= 8);
        cluster.resume().await;
        while entries_on(&target).await != all {
            assert!(entries_on(&source).await == all || entries_on(&target).await == all);
            wait(MILLISECOND).await;
        }
        cluster.until_level().await;
        assert!(is_logged("ledger re-replicated"));
        announce_the_final_stop();
    });
}

#[test]
fn a_fault_during_a_move_takes_no_replica() {
    script(strike_a_move);
}

#[test]
#[ignore = "long"]
fn faults_at_many_steps_of_a_move_take_no_replica() {
    script_with_seeds(1..25, strike_a_move);
}

/// Freezes a source before a step of its first move, and then applies a fault. Both are drawn.
async fn strike_a_move() {
    let cluster = Grown::start(FOR_EVER).await;
    let [source, .., target] = &cluster.nodes;
    let faults = [Fault::SourceLosesPower, Fault::SourceLosesSession, Fault::TargetLosesPower];
    let (fault, chosen_step) = (faults[random::value::<u64>() as usize % 3], random::value::<u64>() % STEPS_PER_MOVE);
    let (is_frozen, mut taken_steps) = (Rc::new(Cell::new(false)), 0);
    let has_frozen = is_frozen.clone();
    steps::watch(&source.node(), move |step| {
        let is_lock = matches!(&step, Step::Write { path, .. } if path.contains("/locks/"));
        taken_steps += u64::from(is_lock || taken_steps > 0);
        if taken_steps != chosen_step + 1 {
            return Decision::Perform;
        }
        eprintln!("{fault:?} before: {step}");
        has_frozen.set(true);
        Decision::Freeze
    });
    cluster.resume().await;
    until(async || is_frozen.get()).await;
    for warnings in [warnings::ABSENT_NODE, warnings::TAKEOVER, warnings::STORE_OUTAGE] {
        announce_fault(warnings);
    }
    match fault {
        Fault::SourceLosesPower => source.crash().await,
        Fault::SourceLosesSession => {
            source.freeze();
            wait(15 * SECOND).await;
            source.resume();
        }
        Fault::TargetLosesPower => {
            target.cut_power();
            source.node().process().resume();
            target.start().await;
        }
    }
    cluster.until_level().await;
    cluster.check_messages().await;
}

impl Grown {
    async fn start(retention: &str) -> Grown {
        shrink_logs(512 << 10, 512 << 10);
        runtime::simulation::speed_up_network();
        let settings = format!("{SETTINGS} {retention}");
        let [first, second, third] = nodes(&settings).await;
        let catalog = Catalog { store: first.store(), root: LedgersRoot::default() };
        set_leveling_paused(&catalog, true).await.unwrap();
        [&first, &second, &third].iter().for_each(|node| node.disk().set_capacity_bytes(Some(DISK_BYTES)));
        let (producer, mut messages) = (first.producer("t").await, 0);
        while used_percent(&first) < 85 {
            producer.publish([text(messages)]).await;
            messages += 1;
        }
        producer.close().await;
        let fourth = first.add_node([127, 0, 1, 4], &settings).await;
        fourth.disk().set_capacity_bytes(Some(DISK_BYTES));
        // All nodes report their disks.
        wait(15 * SECOND).await;
        let (store, runtime) = (catalog.store.clone(), tokio::runtime::Handle::current());
        let bookies = RemoteBookies::new(store, catalog.root.clone(), Default::default(), runtime);
        Grown { nodes: [first, second, third, fourth], messages, catalog, bookies }
    }

    async fn resume(&self) {
        set_leveling_paused(&self.catalog, false).await.unwrap();
    }

    async fn moved_bytes(&self) -> u64 {
        let metrics = self.nodes.iter().map(|node| node.metric_sum("hulse_leveling_moved_bytes_total", &[]));
        join_all(metrics).await.into_iter().sum()
    }

    /// Waits until the disks are within ten points of each other, and checks the replicas meanwhile.
    async fn until_level(&self) {
        let spread = async || {
            self.check_replicas().await;
            let mut percents = self.nodes.each_ref().map(used_percent);
            percents.sort_unstable();
            if percents[3] - percents[0] <= 10 { None } else { Some(percents) }
        };
        until_equal(spread, None).await;
    }

    /// Returns the full ledgers of `t` in ascending order.
    async fn closed_ledgers(&self) -> Vec<(LedgerId, LedgerMetadata)> {
        let mut all: Vec<(_, LedgerMetadata)> = self.catalog.all().await.unwrap().try_collect().await.unwrap();
        let is_full = |state| matches!(state, LedgerState::Closed { length, .. } if length >= 8 * MESSAGE_BYTES as u64);
        all.retain(|(_, metadata)| is_full(metadata.state));
        all
    }

    /// Requires that each ledger names three bookies, and that none of them lacks an entry while it is named.
    async fn check_replicas(&self) {
        let search = GapSearch::new(&self.bookies);
        for (ledger, metadata) in self.closed_ledgers().await {
            assert_eq!(metadata.segments[0].bookies.len(), 3);
            for bookie in &metadata.segments[0].bookies {
                let lacks = search.gaps(ledger, &metadata, bookie).await.is_some_and(|gaps| !gaps.is_empty());
                let is_named = self.catalog.find(ledger).await.unwrap().unwrap().metadata == metadata;
                assert!(!(lacks && is_named), "{bookie} lacks entries of ledger {ledger}");
            }
        }
    }

    async fn check_messages(&self) {
        assert!(self.nodes[1].read("t").await.into_iter().eq((0..self.messages).map(text)));
    }
}

fn id_of(node: &Server) -> BookieId {
    BookieId(format!("{}:3181", node.host()))
}

fn used_percent(node: &Server) -> u64 {
    node.disk().used_bytes() * 100 / DISK_BYTES
}

fn text(number: usize) -> String {
    format!("{number:8}").repeat(MESSAGE_BYTES / 8)
}
