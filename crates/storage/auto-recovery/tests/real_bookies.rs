//! Tests of whole daemons with an in-memory metadata store and real Hulse bookies behind their wire servers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use auto_recovery::auditor::ElectionProtocol;
use auto_recovery::fragments::all_fragments;
use auto_recovery::worker::{DeferralConfig, Outcome, SalvageError};
use auto_recovery::{Decommission, DecommissionError, RepairError, Repairer, Stats, WorkerConfig};
use bookkeeper_proto::{BookieId, EntryId, LedgerId, LedgerState};

use crate::cluster::{Bookie, Cluster, worker_config};

/// Writes three ledgers on bookies 0 to 2, one of them striped. The fourth bookie stays empty.
fn write_ledgers(cluster: &Cluster) -> Vec<LedgerId> {
    [(2, 2), (3, 2), (3, 3)].into_iter().map(|(ensemble, write)| cluster.write_ledger(ensemble, write, 50)).collect()
}

#[test]
fn a_bookie_that_is_gone_for_good_is_replaced_in_all_its_ledgers() {
    let mut cluster = Cluster::start(4);
    let ledgers = write_ledgers(&cluster);
    let daemon = cluster.daemon("a", 0);
    cluster.kill(0);
    let gone = cluster.id(0);
    cluster.wait("no ledger names the lost bookie and none is marked", async |cluster| {
        cluster.ledgers_of(&gone).await.is_empty() && cluster.marks().await.is_empty()
    });
    for ledger in &ledgers {
        cluster.check_every_replica(*ledger, 50);
    }
    cluster.stop(daemon);
    cluster.end();
}

#[test]
fn replicas_stay_in_several_racks() {
    let mut cluster = Cluster::start(6);
    cluster.put_racks(&["/a", "/b", "/a", "/a", "/a", "/c"]);
    let ledgers: Vec<LedgerId> = (0..4).map(|_| cluster.write_ledger(2, 2, 5)).collect();
    let daemon = cluster.daemon("a", 0);
    // This bookie is alone in its rack. Of the four possible replacements, only one is not in the rack of the other
    // replica.
    cluster.kill(1);
    let (gone, elsewhere) = (cluster.id(1), cluster.id(5));
    cluster.wait("every ledger has another bookie", async |cluster| {
        cluster.ledgers_of(&gone).await.is_empty() && cluster.marks().await.is_empty()
    });
    assert_eq!(cluster.block_on(cluster.ledgers_of(&elsewhere)), ledgers);
    cluster.stop(daemon);
    cluster.end();
}

#[test]
fn replicas_in_one_rack_are_counted_and_moved_apart_on_demand() {
    let cluster = Cluster::start(4);
    let (together, apart) = (cluster.write_ledger_over(&[0, 1], 2, 30), cluster.write_ledger_over(&[1, 2], 2, 10));
    let open = cluster.write_open_ledger(2, 2, 2, 3);
    let before = [apart, open].map(|ledger| cluster.metadata(ledger));
    cluster.put_racks(&["/a", "/a", "/b", "/a"]);
    let has_counted = |stats: &Stats, wanted: u64| {
        stats.auditor.placement_checks.succeeded.load(Ordering::Relaxed) == 1
            && stats.auditor.misplaced.load(Ordering::Relaxed) == wanted
    };
    let daemon = cluster.daemon("a", 0);
    cluster.wait("the ledger is counted", async |_| has_counted(&daemon.stats, 1));
    assert_eq!(cluster.block_on(cluster.marks()), []);
    cluster.stop(daemon);

    cluster.forget_checks();
    let daemon = cluster.daemon_with("b", 0, WorkerConfig { repairs_placement: true, ..worker_config() });
    cluster.wait("the ledger is moved", async |cluster| {
        daemon.stats.worker.placement_repairs.load(Ordering::Relaxed) == 1 && cluster.marks().await.is_empty()
    });
    cluster.stop(daemon);
    // One replica has moved, and only one.
    let bookies = &cluster.metadata(together).segments[0].bookies;
    assert!(*bookies == [cluster.id(2), cluster.id(1)] || *bookies == [cluster.id(0), cluster.id(2)], "{bookies:?}");
    cluster.check_every_replica(together, 30);
    assert_eq!([apart, open].map(|ledger| cluster.metadata(ledger)), before);

    cluster.forget_checks();
    let daemon = cluster.daemon("c", 0);
    cluster.wait("nothing is left to count", async |_| has_counted(&daemon.stats, 0));
    cluster.stop(daemon);
    cluster.end();
}

#[test]
fn entries_that_lack_replicas_are_reported() {
    let mut cluster = Cluster::start(3);
    let all = [10, 10, 5].map(|count| cluster.entries(0, cluster.write_ledger(2, 2, count), count as i64 - 1));
    // Both bookies return with missing entries: different ones in the middle of the second ledger, and the same one in
    // the middle of the third. Only a full entry list reveals this.
    for (index, gap) in [(0, 4), (1, 6)] {
        cluster.kill(index);
        cluster.bookies[index] = Some(Bookie::start(100 + index as u64, Some(&cluster.addresses[index].clone())));
        cluster.register(index);
        cluster.write_entries(index, &all[0]);
        cluster.write_entries(index, &[&all[1][..gap], &all[1][gap + 1..]].concat());
        cluster.write_entries(index, &[&all[2][..2], &all[2][3..]].concat());
    }
    let daemon = cluster.daemon("a", 3600);
    let (stats, auditor) = (daemon.stats.clone(), &daemon.stats.auditor);
    cluster.wait("the check is done", async |_| stats.auditor.replicas_checks.succeeded.load(Ordering::Relaxed) == 1);
    let counts = [&auditor.without_replica, &auditor.below_ack_quorum, &auditor.below_write_quorum];
    assert_eq!(counts.map(|count| count.load(Ordering::Relaxed)), [1, 1, 0]);
    cluster.stop(daemon);
    cluster.end();
}

#[test]
fn a_bookie_that_comes_back_within_the_delay_changes_nothing() {
    let cluster = Cluster::start(4);
    let ledgers = write_ledgers(&cluster);
    let before: Vec<_> = ledgers.iter().map(|ledger| cluster.metadata(*ledger)).collect();
    let daemon = cluster.daemon("a", 3600);
    let stats = daemon.stats.clone();
    cluster.wait("the auditor has looked once", async |_| stats.auditor.indexing.succeeded.load(Ordering::Relaxed) > 0);
    cluster.unregister(0);
    cluster.wait("the absence is noticed", async |_| stats.auditor.delayed_now.load(Ordering::Relaxed) == 1);
    cluster.register(0);
    cluster.wait("the return is noticed", async |_| stats.auditor.delayed_now.load(Ordering::Relaxed) == 0);
    // No bookie is missing any more, so a requested audit finds nothing.
    cluster.trigger_audit();
    cluster
        .wait("the auditor has looked again", async |_| stats.auditor.indexing.succeeded.load(Ordering::Relaxed) > 1);
    let after: Vec<_> = ledgers.iter().map(|ledger| cluster.metadata(*ledger)).collect();
    assert_eq!(before, after);
    cluster.wait("nothing is marked", async |cluster| cluster.marks().await.is_empty());
    cluster.stop(daemon);
    cluster.end();
}

#[test]
fn two_daemons_share_the_work_and_one_of_them_may_stop() {
    two_daemons(ElectionProtocol::BookKeeper);
}

#[test]
fn two_daemons_elect_their_auditor_as_pulsar_does() {
    two_daemons(ElectionProtocol::Pulsar);
}

fn two_daemons(election: ElectionProtocol) {
    let mut cluster = Cluster::start(5);
    cluster.election = election;
    let ledgers: Vec<LedgerId> = (0..12).map(|_| cluster.write_ledger(3, 2, 20)).collect();
    let (first, second) = (cluster.daemon("a", 0), cluster.daemon("b", 0));
    cluster.wait("there is an auditor", async |cluster| cluster.nodes().auditor().await.unwrap().is_some());
    cluster.kill(0);
    let gone = cluster.id(0);
    cluster.wait("some ledgers are replicated", async |cluster| cluster.ledgers_of(&gone).await.len() < ledgers.len());
    // As when a process is killed, nothing is released and the session just ends.
    cluster.crash(first);
    cluster.wait("the other one has done the rest", async |cluster| {
        cluster.ledgers_of(&gone).await.is_empty() && cluster.marks().await.is_empty()
    });
    cluster.wait("the other one is the auditor", async |cluster| {
        cluster.nodes().auditor().await.unwrap().as_deref() == Some("b")
    });
    let leader = cluster.nodes().paths().leader();
    let expected = (election == ElectionProtocol::Pulsar).then(|| "\"b\"".into());
    assert_eq!(cluster.value_at(&leader), expected);
    for ledger in &ledgers {
        cluster.check_every_replica(*ledger, 20);
    }
    cluster.stop(second);
    cluster.end();
}

#[test]
fn entries_that_a_bookie_has_lost_are_copied_back_to_it() {
    let mut cluster = Cluster::start(3);
    let ledgers: Vec<LedgerId> = [(2, 2), (3, 2)].map(|(e, w)| cluster.write_ledger(e, w, 30)).into();
    // The same bookie returns with an empty disk, and there are too few other bookies to replace it.
    cluster.kill(0);
    cluster.bookies[0] = Some(Bookie::start(100, Some(&cluster.addresses[0].clone())));
    cluster.register(0);
    let before: Vec<_> = ledgers.iter().map(|ledger| cluster.metadata(*ledger)).collect();
    // The fragment check, which has never run in this cluster, finds the loss.
    let daemon = cluster.daemon("a", 0);
    let stats = daemon.stats.clone();
    cluster.wait("all is found and repaired", async |cluster| {
        stats.worker.ledgers.load(Ordering::Relaxed) == 2 && cluster.marks().await.is_empty()
    });
    let after: Vec<_> = ledgers.iter().map(|ledger| cluster.metadata(*ledger)).collect();
    assert_eq!(before, after);
    for ledger in ledgers {
        cluster.check_every_replica(ledger, 30);
    }
    cluster.stop(daemon);
    cluster.end();
}

#[test]
fn bookies_that_have_lost_different_entries_help_each_other() {
    let mut cluster = Cluster::start(2);
    let ledger = cluster.write_ledger(2, 2, 3);
    let entries = cluster.entries(0, ledger, 2);
    // Bookie 0 is the only holder of entry 0, which is copied back to it along with the missing entry. The same applies
    // to bookie 1 and entry 2.
    for (index, rest) in [(0, &entries[..2]), (1, &entries[1..])] {
        cluster.kill(index);
        cluster.bookies[index] = Some(Bookie::start(100 + index as u64, Some(&cluster.addresses[index].clone())));
        cluster.register(index);
        cluster.write_entries(index, rest);
    }
    let mut repairer = Repairer::new(cluster.catalog(), cluster.bookies(), &worker_config(), Stats::default().into());
    cluster.lock(ledger);
    let done = cluster.block_on(repairer.repair(ledger, false)).unwrap();
    assert_eq!((done.outcome, done.fragments), (Outcome::Complete, 2));
    cluster.check_every_replica(ledger, 3);
    cluster.end();
}

#[test]
fn the_writer_of_an_open_ledger_is_fenced_only_after_its_grace_period() {
    let mut cluster = Cluster::start(4);
    let ledger = cluster.write_open_ledger(3, 3, 2, 10);
    cluster.kill(0);
    let mut worker = worker_config();
    worker.waits = DeferralConfig { open_ledger: Duration::from_secs(3600), ..worker.waits };
    let repairer =
        |cluster: &Cluster| Repairer::new(cluster.catalog(), cluster.bookies(), &worker, Stats::default().into());
    let mut first = repairer(&cluster);
    let found = cluster.block_on(first.repair(ledger, false)).unwrap();
    assert_eq!(found.outcome, Outcome::OpenWithLostBookies);
    assert_eq!(cluster.metadata(ledger).state, LedgerState::Open);
    // Without the lock the metadata is not updated, because a bookie's garbage collection could be deleting the copy.
    let refused = cluster.block_on(first.repair(ledger, true));
    assert!(matches!(refused, Err(RepairError::LockLost)), "{refused:?}");
    cluster.lock(ledger);
    let found = cluster.block_on(first.repair(ledger, true)).unwrap();
    assert_eq!((found.outcome, found.fragments), (Outcome::Complete, 1));
    let metadata = cluster.metadata(ledger);
    assert!(matches!(metadata.state, LedgerState::Closed { .. }), "{metadata:?}");
    assert_eq!(all_fragments(&metadata).count(), 3);
    cluster.check_every_replica(ledger, 10);
    cluster.end();
}

#[test]
fn an_open_ledger_is_recovered_although_its_ack_quorum_includes_the_lost_bookie() {
    let mut cluster = Cluster::start(3);
    let ledger = cluster.write_open_ledger(2, 2, 2, 10);
    cluster.kill(0);
    cluster.lock(ledger);
    let mut repairer = Repairer::new(cluster.catalog(), cluster.bookies(), &worker_config(), Stats::default().into());
    assert_eq!(cluster.block_on(repairer.repair(ledger, true)).unwrap().outcome, Outcome::Complete);
    cluster.check_every_replica(ledger, 10);
    cluster.end();
}

#[test]
fn an_unrepairable_ledger_does_not_stop_the_others() {
    let mut cluster = Cluster::start(4);
    // Both bookies of this ledger are killed, so no replica of its entries remains.
    let lost = cluster.write_ledger(2, 2, 10);
    let rest = cluster.write_ledger_over(&[0, 2], 2, 10);
    let daemon = cluster.daemon("a", 0);
    cluster.kill(0);
    cluster.kill(1);
    let gone: BookieId = cluster.id(0);
    cluster.wait("the other ledger is repaired", async |cluster| cluster.ledgers_of(&gone).await == [lost]);
    cluster.wait("only the lost one is marked", async |cluster| cluster.marks().await == [lost]);
    cluster.check_every_replica(rest, 10);
    cluster.stop(daemon);
    cluster.end();
}

#[test]
fn a_worker_that_is_killed_while_it_copies_leaves_work_for_another() {
    let mut cluster = Cluster::start(3);
    let ledger = cluster.write_ledger(2, 2, 50);
    cluster.kill(0);
    let before = cluster.metadata(ledger);
    cluster.lock(ledger);
    // At about ten entries per second, the copy is unfinished when the repairer is cancelled.
    let slow = WorkerConfig { batch_size: 1, bytes_per_second: Some(700), ..worker_config() };
    let stats = Arc::new(Stats::default());
    let mut killed = Repairer::new(cluster.catalog(), cluster.bookies(), &slow, stats.clone());
    cluster.block_on(async {
        let some = async {
            while stats.worker.entries_written.load(Ordering::Relaxed) < 3 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            _ = killed.repair(ledger, false) => panic!("it cannot be done yet"),
            () = some => {}
        }
    });
    // The metadata never names a bookie that has only part of the entries.
    assert_eq!(cluster.metadata(ledger), before);
    let mut other = Repairer::new(cluster.catalog(), cluster.bookies(), &worker_config(), stats);
    let done = cluster.block_on(other.repair(ledger, false)).unwrap();
    assert_eq!((done.outcome, done.fragments, done.entries), (Outcome::Complete, 1, 50));
    cluster.check_every_replica(ledger, 50);
    cluster.end();
}

/// One write of a whole batch can end up in several commits, so the batches are counted by the worker's progress.
#[test]
fn batches_are_as_large_as_the_key_and_the_limit_on_bytes_allow() {
    // An entry has about 48 bytes, so 256 KiB are about 5500 entries.
    for (ensemble, entries, batch_size, largest) in
        [(2, 6000, 10_000, 5000..5800), (2, 300, 100, 100..101), (3, 300, 150, 150..151)]
    {
        let mut cluster = Cluster::start(4);
        let ledger = cluster.write_ledger(ensemble, 2, entries);
        cluster.kill(0);
        cluster.lock(ledger);
        let (config, stats) = (WorkerConfig { batch_size, ..worker_config() }, Arc::new(Stats::default()));
        let mut repairer = Repairer::new(cluster.catalog(), cluster.bookies(), &config, stats.clone());
        let (mut before, mut most) = (0, 0);
        let done = cluster.block_on(async {
            let mut repair = std::pin::pin!(repairer.repair(ledger, false));
            let watched = std::future::poll_fn(|cx| {
                let polled = repair.as_mut().poll(cx);
                let written = stats.worker.entries_written.load(Ordering::Relaxed);
                most = most.max(written - std::mem::replace(&mut before, written));
                polled
            });
            watched.await.unwrap()
        });
        assert_eq!(done.outcome, Outcome::Complete);
        assert!(largest.contains(&most), "{most} entries in a batch of at most {batch_size}");
        if entries < 1000 {
            cluster.check_every_replica(ledger, entries);
        }
        cluster.end();
    }
}

#[test]
fn a_stopped_bookie_is_decommissioned_and_a_running_one_is_not() {
    let mut cluster = Cluster::start(4);
    let ledgers = write_ledgers(&cluster);
    let leaving = cluster.id(0);
    let decommission = Decommission {
        catalog: cluster.catalog(),
        nodes: cluster.nodes(),
        bookie: leaving.clone(),
        poll_interval: Duration::from_millis(20),
    };
    let refused = cluster.block_on(decommission.run(|_| {}));
    assert!(matches!(refused, Err(DecommissionError::StillRunning { .. })), "{refused:?}");
    let daemon = cluster.daemon("a", 3600);
    cluster.wait("there is an auditor", async |cluster| cluster.nodes().auditor().await.unwrap().is_some());
    cluster.kill(0);
    let mut left = Vec::new();
    // Decommissioning triggers an audit, so it does not wait for the recovery delay.
    cluster.block_on(decommission.run(|ledgers| left.push(ledgers))).unwrap();
    assert_eq!(left.last(), Some(&0), "{left:?}");
    for ledger in &ledgers {
        cluster.check_every_replica(*ledger, 50);
    }
    cluster.stop(daemon);
    cluster.end();
}

#[test]
fn a_bookie_that_runs_is_emptied_on_demand() {
    let cluster = Cluster::start(3);
    let only_replica = cluster.write_ledger(1, 1, 10);
    let shared = cluster.write_ledger(2, 2, 10);
    let leaving = vec![cluster.id(0)];
    let mut repairer = Repairer::new(cluster.catalog(), cluster.bookies(), &worker_config(), Stats::default().into())
        .without(leaving.clone());
    for ledger in [only_replica, shared] {
        cluster.lock(ledger);
        assert_eq!(cluster.block_on(repairer.repair(ledger, false)).unwrap().entries, 10);
        cluster.check_every_replica(ledger, 10);
    }
    cluster.wait("nothing is left on it", async |cluster| cluster.ledgers_of(&leaving[0]).await.is_empty());
    cluster.end();
}

#[test]
fn a_salvage_takes_neither_doubt_nor_silence_for_absence() {
    let mut cluster = Cluster::start(4);
    let (open, single) = (cluster.write_open_ledger(3, 3, 2, 5), cluster.write_ledger(1, 1, 5));
    cluster.kill(0);
    let loss = |cluster: &Cluster, ledger: LedgerId| {
        let metadata = cluster.metadata(ledger);
        cluster.block_on(async {
            let repairer = Repairer::new(cluster.catalog(), cluster.bookies(), &worker_config(), Arc::default());
            let registered = cluster.catalog().registered().await.unwrap();
            repairer.without(vec![cluster.id(0)]).loss(ledger, &metadata, &registered).await
        })
    };
    assert!(!loss(&cluster, open).unwrap().is_end_unknown);
    cluster.bookies[1].as_ref().unwrap().storage.doubts().set(open, EntryId(i64::MAX));
    assert!(loss(&cluster, open).unwrap().is_end_unknown);

    assert_eq!(loss(&cluster, single).unwrap().missing.count(), 5);
    cluster.kill(3);
    cluster.register(3);
    assert!(matches!(loss(&cluster, single), Err(SalvageError::NoAnswer(_))));
    cluster.end();
}
