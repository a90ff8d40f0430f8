//! What keeps a cluster whole without an operator: repairs, restarts, and the size of its stores.

use crate::simulation::script::*;

const COPIED: &str = "ledger re-replicated";
const FILLED: &str = "copied the entries that this bookie had missed";

/// Fewer system logs make the nodes cheaper.
const QUIET: &str = "transactionCoordinatorEnabled=false";

const SLOW: Speed = Speed { bytes_per_second: 50_000, ..Speed::CLOUD_VOLUME };

fn texts(count: usize, bytes: usize) -> Vec<String> {
    vec!["x".repeat(bytes); count]
}

#[test]
fn a_growing_disk_has_a_forecast() {
    script(async || {
        let server = standalone("").await;
        server.disk().set_capacity_bytes(Some(1 << 30));
        server.subscribe("t", "s").await.close().await;
        let (producer, before) = (server.producer("t").await, server.disk().used_bytes());
        assert_eq!(server.metric("hulse_disk_seconds_until_full", &[]).await, f64::INFINITY);
        for _ in 0..12 {
            producer.publish(texts(1, 200_000)).await;
            wait(MINUTE).await;
        }
        let used = server.disk().used_bytes();
        let expected = 12.0 * 60.0 * ((1 << 30) - used) as f64 / (used - before) as f64;
        let shown = server.metric("hulse_disk_seconds_until_full", &[]).await;
        assert!((shown / expected - 1.0).abs() < 0.3, "{shown} is not {expected}");
    });
}

/// Returns four nodes, each of which has closed ledgers.
async fn four_nodes(settings: &str) -> [Server; 4] {
    announce_fault(warnings::ABSENT_NODE);
    let all = nodes(&format!("{QUIET} {settings}")).await;
    for name in numbers(0..6) {
        all[0].subscribe(&name, "s").await.close().await;
        all[0].publish(&name, ["kept"]).await;
        all[0].call("PUT", &topic(&format!("{name}/unload")), ()).await;
    }
    all
}

#[test]
fn a_restart_copies_nothing_but_a_crash_does() {
    script(async || {
        let [.., last] = four_nodes("").await;
        last.stop().await;
        wait(15 * SECOND).await;
        last.start().await;
        assert!(!is_logged("marked as under-replicated") && !is_logged(COPIED));
        last.kill();
        wait(45 * SECOND).await;
        assert!(is_logged(COPIED));
    });
}

#[test]
fn a_node_that_stays_stopped_is_replaced_after_the_delay() {
    for (settings, delay) in [("", 300 * SECOND), ("lostBookieRecoveryDelay=0", Duration::ZERO)] {
        script(async move || {
            let [.., last] = four_nodes(settings).await;
            let began = Instant::now();
            last.stop().await;
            wait(delay.saturating_sub(5 * SECOND)).await;
            assert!(delay.is_zero() || !is_logged("marked as under-replicated"));
            until(async || is_logged("marked as under-replicated")).await;
            assert!(began.elapsed() < delay + 15 * SECOND, "{:?}", began.elapsed());
        });
    }
}

#[test]
fn a_node_is_ready_for_a_rollout_once_it_has_copied_what_it_missed() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let [first, _, third] = nodes(QUIET).await;
        first.subscribe("t", "s").await.close().await;
        let producer = first.producer("t").await;
        third.stop().await;
        producer.publish(texts(50, 10_000)).await;
        third.start().await;
        third.set_disk_speed(SLOW);
        let status = async |path: &str| third.call("GET", path, ()).await.0;
        assert_eq!([status("/status.html").await, status("/status.html?replicas=complete").await], [200, 503]);
        until_equal(async || status("/status.html?replicas=complete").await, 200).await;
        assert!(third.disk().counts().written_bytes > 500_000);
    });
}

#[test]
fn the_repair_begins_when_a_partition_heals() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::PARTITION);
        let [first, second, third] = nodes(&format!("{QUIET} bookkeeperClientTimeoutInSeconds=5")).await;
        first.subscribe("t", "s").await.close().await;
        let producer = first.producer("t").await;
        // The nodes have searched for the last time before the next minute.
        wait(MINUTE).await;
        let owner = first.get("/lookup/v2/topic/persistent/public/default/t").await["brokerUrl"].to_string();
        let (owners, others): (Vec<_>, Vec<_>) =
            [&first, &second, &third].into_iter().partition(|node| owner.contains(&format!("{}:", node.host())));
        owners[0].partition(others[0]);
        producer.publish(["in flight"]).await;
        wait(10 * SECOND).await;
        producer.publish(numbers(0..10)).await;
        assert!(!is_logged(FILLED));
        heal();
        let healed = Instant::now();
        until(async || is_logged(FILLED)).await;
        assert!(healed.elapsed() < 10 * SECOND, "{:?}", healed.elapsed());
    });
}

/// Returns three nodes, a producer of `t`, and a node with a slow disk that does not own that topic.
async fn with_a_slow_replica(settings: &str, create: impl AsyncFnOnce(&Server)) -> (client::Producer, Server) {
    announce_fault(warnings::ABSENT_NODE);
    let [first, second, third] = nodes(&format!("{QUIET} journalCommitOnIoThreads=false {settings}")).await;
    create(&first).await;
    let producer = first.producer("t-partition-0").await;
    producer.publish(["first"]).await;
    let owner = first.get("/lookup/v2/topic/persistent/public/default/t-partition-0").await["brokerUrl"].to_string();
    let slow = if owner.contains(&format!("{}:", third.host())) { second } else { third };
    slow.set_disk_speed(SLOW);
    (producer, slow)
}

async fn create_topic(server: &Server) {
    server.put(&topic("t/partitions"), 1).await;
}

async fn time_of(work: impl Future) -> Duration {
    let began = Instant::now();
    work.await;
    began.elapsed()
}

#[test]
fn a_slow_replica_delays_nothing_and_shows_what_it_lacks() {
    script(async || {
        let (producer, slow) = with_a_slow_replica("", create_topic).await;
        // A node searches 8 and 16 seconds after its start, and a simulated commit is visible as soon as it begins. So
        // the publishing lies between those searches, and most entries are still queued at the second one.
        slow.set_disk_speed(Speed { bytes_per_second: 20_000, ..SLOW });
        wait(3 * SECOND).await;
        let before = slow.disk().counts().written_bytes;
        let unwritten = || 1_000_000.0 - (slow.disk().counts().written_bytes - before) as f64;
        assert!(time_of(producer.publish(texts(100, 10_000))).await < 5 * SECOND);
        let most = unwritten();
        let missing = async || slow.metric("hulse_missing_replica_bytes", &[]).await;
        until(async || missing().await > 0.0).await;
        let (shown, least) = (missing().await, unwritten());
        assert!(shown > 300_000.0, "{shown}");
        // The gauge counts with the average entry, and the disk also gets headers and padding.
        assert!((least - 20_000.0..most + 50_000.0).contains(&shown), "{shown} is not between {least} and {most}");
        until_equal(missing, 0.0).await;
    });
}

#[test]
fn a_ledger_that_is_opened_without_a_slow_node_counts_as_missing_until_it_is_copied() {
    script(async || {
        let create = async |server: &Server| {
            create_topic(server).await;
            server.subscribe("t-partition-0", "s").await.close().await;
        };
        let (producer, slow) = with_a_slow_replica("", create).await;
        let unload = async || {
            let (status, _) = slow.call("PUT", &topic("t-partition-0/unload"), ()).await;
            assert_eq!(status, 204, "the topic was not unloaded");
        };
        slow.set_disk_speed(Speed { bytes_per_second: 20_000, ..SLOW });
        until(async || {
            producer.publish(texts(5, 10_000)).await;
            is_logged("bookie is slow")
        })
        .await;
        producer.close().await;
        unload().await;
        slow.publish("t-partition-0", texts(50, 10_000)).await;
        let written = slow.disk().counts().written_bytes;
        let missing = async || slow.metric("hulse_missing_replica_bytes", &[]).await;
        until(async || missing().await >= 500_000.0).await;
        let shown = missing().await;
        assert!(shown < 700_000.0, "the gauge shows {shown} for a ledger of 500 000 bytes and the end of another");
        slow.set_disk_speed(Speed::CLOUD_VOLUME);
        until_equal(missing, 0.0).await;
        let copied = slow.disk().counts().written_bytes - written;
        assert!(copied >= 500_000, "the gauge is 0, but the node has received only {copied} bytes of the ledger");
    });
}

#[test]
fn a_bounded_lag_slows_producers_only_while_the_replica_makes_progress() {
    script(async || {
        let (producer, slow) = with_a_slow_replica("maxReplicaLagBytes=30000", create_topic).await;
        let before = slow.disk().counts().written_bytes;
        producer.publish(texts(50, 10_000)).await;
        let written = slow.disk().counts().written_bytes - before;
        assert!(written > 450_000, "{written}");
        slow.freeze();
        let took = time_of(producer.publish(texts(50, 10_000))).await;
        assert!(took < 5 * SECOND, "{took:?}");
    });
}

#[test]
fn min_insync_replicas_raises_the_ack_quorum_as_far_as_there_are_nodes() {
    for (wanted, quorum) in [(1, 2), (3, 3), (4, 3)] {
        script(async move || {
            announce("min.insync.replicas exceeds the number of bookies");
            let create = async |server: &Server| {
                let mut kafka = server.kafka().await;
                kafka.create("t", &format!("min.insync.replicas={wanted}")).await;
                assert_eq!(kafka.config("t", "min.insync.replicas").await, wanted.to_string());
            };
            let (producer, _) = with_a_slow_replica("--kafka", create).await;
            let took = time_of(producer.publish(texts(1, 100_000))).await;
            assert_eq!(took > SECOND, quorum == 3, "{took:?}");
            assert_eq!(is_logged("min.insync.replicas exceeds the number of bookies"), wanted == 4);
        });
    }
}

#[test]
fn the_only_node_warns_that_it_cannot_meet_min_insync_replicas() {
    script(async || {
        announce("min.insync.replicas exceeds the number of bookies");
        let [node] = nodes("--kafka").await;
        let mut kafka = node.kafka().await;
        kafka.create("t", "min.insync.replicas=2").await;
        assert_eq!(kafka.config("t", "min.insync.replicas").await, "2");
        assert!(is_logged("min.insync.replicas exceeds the number of bookies"));
    });
}

#[test]
#[ignore = "long"]
fn a_node_is_refilled_with_few_reads() {
    const TOPICS: usize = 8;
    const ENTRIES: usize = 2000;
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let [first, second, third] = nodes(&format!("{QUIET} journalCommitOnIoThreads=false")).await;
        let mut producers = Vec::new();
        for name in numbers(0..TOPICS) {
            first.subscribe(&name, "s").await.close().await;
            producers.push(first.producer(&name).await);
        }
        third.stop().await;
        let text = "x".repeat(1000);
        for _ in 0..ENTRIES / 100 {
            let sends = producers.iter().cycle().take(100 * TOPICS).map(|producer| producer.send(message(&text)));
            assert!(join_all(sends).await.iter().all(Result::is_ok));
        }
        // The others sort what they have stored.
        wait(2 * MINUTE).await;
        let reads = || first.disk().counts().reads + second.disk().counts().reads;
        let (before, megabytes) = (reads(), (TOPICS * ENTRIES / 1000) as u64);
        third.start().await;
        until_equal(async || third.call("GET", "/status.html?replicas=complete", ()).await.0, 200).await;
        assert!(third.disk().counts().written_bytes > megabytes * 1_000_000 * 3 / 4);
        assert!(reads() - before <= 30 * megabytes, "{} reads for {megabytes} MB", reads() - before);
    });
}
