//! The conditions of disks and replicas.

use std::path::Path;

use disk::{Disk as _, OpenMode};

use super::*;

/// Takes space on a disk, as another program would.
fn occupy(server: &Server, file: &str, bytes: u64) {
    let file = server.disk().create(Path::new(file), OpenMode::Write).unwrap();
    file.write_all_at(&vec![1; bytes as usize], 0).unwrap();
}

#[test]
fn a_disk_fills_until_it_is_enlarged() {
    script(async || {
        shrink_logs(4 * MB, 4 * MB);
        let [node] = nodes(QUIET).await;
        node.disk().set_capacity_bytes(Some(node.disk().used_bytes() + 100 * MB));
        for file in ["first", "second"] {
            occupy(&node, file, 40 * MB);
            wait(MINUTE).await;
        }
        let enlarge = async { node.disk().set_capacity_bytes(Some(1 << 40)) };
        node.cures(&[list::DISK_FILLING, list::DISK_FULL_SOON], enlarge).await;
    });
}

#[test]
fn replicas_are_missing_until_the_lost_node_is_back() {
    script(async || {
        let [first, _second, third] = nodes(QUIET).await;
        first.subscribe("t", "s").await.close().await;
        first.publish("t", ["x"]).await;
        announce_fault(warnings::ABSENT_NODE);
        third.kill();
        first.cures(&[list::UNDER_REPLICATED], third.start()).await;
    });
}

#[test]
fn a_replica_lags_until_it_has_a_faster_disk() {
    script(async || {
        runtime::simulation::speed_up_network();
        let all = nodes::<3>(&format!("{QUIET} journalCommitOnIoThreads=false")).await;
        announce_fault(warnings::ABSENT_NODE);
        all[0].subscribe("t", "s").await.close().await;
        let producer = all[0].producer("t").await;
        producer.publish(["first"]).await;
        let slow = other_than_owner(&all, "t").await;
        slow.set_disk_speed(Speed { bytes_per_second: 40_000, ..Speed::CLOUD_VOLUME });
        let text = "x".repeat(100_000);
        let publish = async || _ = tokio::join!(producer.publish([&text]), wait(500 * MILLISECOND));
        let replace = async { slow.set_disk_speed(Speed::CLOUD_VOLUME) };
        repeating(publish, all[0].cures(&[list::REPLICA_LAG], replace)).await;
    });
}

#[test]
fn garbage_collection_stops_until_its_limit_is_lifted() {
    script(async || {
        let keys = "gcWaitTime=10000 managedLedgerMaxEntriesPerLedger=1 managedLedgerMinLedgerRolloverTimeMinutes=0";
        let [node] = nodes(&format!("{QUIET} {keys} gcMaxShareOfLedgersAtOnce=0.5")).await;
        announce_fault(warnings::ABSENT_NODE);
        announce("a larger share than gcMaxShareOfLedgersAtOnce");
        for (name, ledgers) in [("kept", 1), ("t", 120)] {
            node.subscribe(name, "s").await.close().await;
            let producer = node.producer(name).await;
            for _ in 0..ledgers {
                producer.publish(["x"]).await;
                wait(100 * MILLISECOND).await;
            }
            producer.close().await;
        }
        node.delete(&topic("t?force=true")).await;
        let lift = async {
            restart_with(&node, "gcMaxShareOfLedgersAtOnce=1").await;
            // The restart alone closes the condition until the next passes.
            until(async || node.metric("hulse_garbage_passes_total", &[]).await >= 3.0).await;
        };
        node.cures(&[list::GARBAGE_STOPPED], lift).await;
    });
}

#[test]
fn a_compaction_has_failed_until_one_succeeds() {
    script(async || {
        shrink_logs(4 * MB, 20 * MB);
        let server = standalone("").await;
        server.subscribe("keys", "s").await.close().await;
        let keyed = client::OutgoingMessage { key: Some("k".to_owned()), ..message("x") };
        server.producer("keys").await.send(keyed).await.unwrap();
        fill(std::slice::from_ref(&server), 30 * MB, &[list::DISK_FULL, list::STANDALONE_READ_ONLY]).await;
        server.put(&topic("keys/compaction"), ()).await;
        let cure = async {
            server.cures(&[list::STANDALONE_READ_ONLY], async { server.disk().set_capacity_bytes(None) }).await;
            server.put(&topic("keys/compaction"), ()).await;
        };
        server.cures(&[list::COMPACTION_FAILED], cure).await;
    });
}
