//! Disks, metadata writes, months, and the faults of nodes.

mod full_nodes;

use bookkeeper_proto::BookieId;
use ledger::directory::RemoteBookies;

use crate::simulation::script::*;

#[test]
fn a_confirmed_message_has_cost_an_fsync_and_no_metadata_write() {
    script(async || {
        let [node] = nodes("").await;
        let producer = node.producer("t").await;
        producer.publish(["first"]).await;
        let (syncs, writes) = (node.disk().counts().syncs, node.metadata_writes());
        producer.publish(numbers(0..50)).await;
        assert!(node.disk().counts().syncs >= syncs + 50);
        assert!(writes > 0 && node.metadata_writes() < writes + 5, "{writes}, then {}", node.metadata_writes());
    });
}

#[test]
fn an_idle_standalone_writes_nothing() {
    script(async || {
        let server = standalone("").await;
        let _consumer = server.subscribe("t", "s").await;
        server.publish("t", ["waiting"]).await;
        wait(MINUTE).await;
        let before = (server.disk().counts().writes, server.metadata_writes());
        assert!(before.0 > 0 && before.1 > 0);
        wait(3 * MINUTE).await;
        assert_eq!((server.disk().counts().writes, server.metadata_writes()), before);
    });
}

#[test]
fn a_backlog_is_read_from_a_slow_disk_once() {
    script(async || {
        let server = standalone("").await;
        server.subscribe("t", "s").await.close().await;
        server.publish("t", vec!["x".repeat(100_000); 20]).await;
        server.crash().await;
        let before = server.disk().counts();
        server.set_disk_speed(Speed { bytes_per_second: 1_000_000, ..Speed::CLOUD_VOLUME });
        let began = Instant::now();
        server.subscribe("t", "s").await.take(20).await;
        let read_bytes = server.disk().counts().read_bytes - before.read_bytes;
        assert!((2_000_000..3_000_000).contains(&read_bytes), "{read_bytes}");
        assert!(began.elapsed() >= 2 * SECOND, "{:?}", began.elapsed());
    });
}

#[test]
fn the_metrics_show_how_full_the_disk_is() {
    script(async || {
        let server = standalone("").await;
        server.publish("t", ["x"]).await;
        server.disk().set_capacity_bytes(Some(1 << 30));
        let used_percent = 100.0 * server.disk().used_bytes() as f64 / f64::from(1 << 30);
        let shown = server.metric("bookie_ledger_dir_data_usage", &[]).await;
        assert!((shown / used_percent - 1.0).abs() < 0.1, "{shown} is not {used_percent}");
    });
}

#[test]
fn a_ttl_of_a_month_expires_only_what_is_older() {
    script(async || {
        let server = standalone("").await;
        server.post("namespaces/public/default/messageTTL", (30 * DAY).as_secs()).await;
        server.subscribe("t", "s").await.close().await;
        server.publish("t", ["old"]).await;
        skip(29 * DAY).await;
        server.publish("t", ["young"]).await;
        assert_eq!(server.get(&topic("t/stats")).await["subscriptions"]["s"]["msgBacklog"], 2);
        skip(2 * DAY).await;
        assert_eq!(server.subscribe("t", "s").await.take(1).await, ["young"]);
    });
}

#[test]
fn skipped_days_close_a_ledger_and_end_its_retention_but_no_connection() {
    script(async || {
        let [node] = nodes("").await;
        let retention = json!({"retentionTimeInMinutes": 24 * 60, "retentionSizeInMB": -1});
        node.post("namespaces/public/default/retention", retention).await;
        let (consumer, producer) = (node.subscribe("t", "s").await, node.producer("t").await);
        let connected_since = async || node.get(&topic("t/stats")).await["publishers"][0]["connectedSince"].clone();
        let before = connected_since().await;
        producer.publish(["old"]).await;
        consumer.take(1).await;
        leap(5 * HOUR).await;
        assert_eq!(node.read("t").await, ["old"]);
        skip(2 * DAY).await;
        producer.publish(["young"]).await;
        assert_eq!(node.read("t").await, ["young"]);
        assert!(before.is_string() && connected_since().await == before);
    });
}

#[test]
fn nodes_keep_what_they_confirm_while_one_is_cut_off_and_another_loses_power() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::PARTITION);
        announce_fault(warnings::TAKEOVER);
        let [first, second, third] = nodes("").await;
        first.subscribe("t", "s").await.close().await;
        first.partition(&second);
        first.partition(&third);
        first.cut_from_store();
        wait(10 * SECOND).await;
        second.publish("t", numbers(0..10)).await;
        heal();
        first.resume();
        second.cut_power();
        wait(10 * SECOND).await;
        assert_eq!(third.subscribe("t", "s").await.take(10).await, numbers(0..10));
    });
}

/// An answer of another length would be cut into other pieces by the network, which changes all that follows.
#[test]
fn a_simulated_bookie_does_not_report_the_space_of_the_real_disk() {
    script(async || {
        let [node] = nodes("").await;
        let (address, runtime) = (format!("{}:3181", node.host()), tokio::runtime::Handle::current());
        let bookies = RemoteBookies::new(node.store(), Default::default(), Default::default(), runtime);
        let info = bookies.find(&BookieId(address)).await.unwrap().info().await.unwrap();
        assert_eq!((info.total_disk_bytes, info.free_disk_bytes), (Some(256 << 30), Some(128 << 30)));
    });
}
