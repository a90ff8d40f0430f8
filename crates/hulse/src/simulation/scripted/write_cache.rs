//! Topics that confirm messages from the memory of their ack quorum: the policy, its cost, and what each fault takes.

use client::ProducerOptions;
use futures_util::FutureExt as _;

use crate::simulation::script::*;

const POLICY: &str = "namespaces/public/default/writeCache";
const LOSS: &str = "confirmed from their write caches may be lost";
const WAITING: &str = "cannot compare open ledgers with all their replicas";

/// Starts three nodes whose namespace has the policy. The subscription `keep` keeps all messages of the topic `t`.
async fn start(settings: &str, sync_within_ms: u32) -> [Server; 3] {
    let servers = nodes(settings).await;
    servers[0].post(POLICY, sync_within_ms).await;
    wait(SECOND).await;
    servers[0].subscribe("t", "keep").await.close().await;
    servers
}

/// Returns the servers with the owner of the topic first.
async fn owner_first(mut servers: [Server; 3], name: &str) -> [Server; 3] {
    let owner = servers[0].get(&topic(&format!("{name}/stats"))).await["ownerBroker"].take();
    servers.sort_by_key(|server| !owner.as_str().unwrap().contains(&server.host().to_string()));
    servers
}

async fn stats(server: &Server, name: &str) -> Value {
    server.get(&topic(&format!("{name}/stats"))).await["writeCache"].take()
}

async fn black_out(servers: &[Server]) {
    announce_fault(warnings::ABSENT_NODE);
    announce("several bookies have crashed");
    servers.iter().for_each(Server::cut_power);
    wait(7 * SECOND).await;
    join_all(servers.iter().map(Server::start)).await;
}

/// Cuts the power of the owner of `t` when only it and one more node hold four confirmed messages. Returns the owner, that
/// holder and the third node. Without the holder, the other two would make the majority that ends the ledger.
async fn crash_one_of_two_holders(servers: [Server; 3]) -> [Server; 3] {
    announce_fault(warnings::ABSENT_NODE);
    announce_fault(warnings::PARTITION);
    announce("cannot open topic");
    let [owner, holder, third] = owner_first(servers, "t").await;
    let producer = owner.producer("t").await;
    // The owner has not connected to that bookie yet, so nothing arrives there later.
    owner.partition(&third);
    producer.publish(numbers(0..4)).await;
    owner.cut_power();
    wait(10 * MILLISECOND).await;
    heal();
    [owner, holder, third]
}

async fn opens(server: &Server, name: &str) -> bool {
    server.pulsar().producer(name, ProducerOptions::default()).await.is_ok()
}

/// Sends 1 000 entries of 10 KB in one second. Returns their median latency, and the fsyncs of the server's disk.
async fn load(server: &Server, name: &str) -> (Duration, u64) {
    let (producer, text) = (server.producer(name).await, "x".repeat(10_000));
    producer.publish(["first", "second"]).await;
    wait(SECOND).await;
    let before = server.disk().counts().syncs;
    let send = async |number: u32| {
        wait(number * MILLISECOND).await;
        let began = Instant::now();
        producer.publish([&text]).await;
        began.elapsed()
    };
    let mut latencies = join_all((0..1000).map(send)).await;
    latencies.sort();
    (latencies[500], server.disk().counts().syncs - before)
}

#[test]
fn the_policy_is_checked_inherited_and_overridden() {
    script(async || {
        announce("these configuration keys have no effect");
        // The nodes read each other's policy events until they stop.
        announce("connection lost");
        let [server, _, _] = nodes("journalSyncData=false").await;
        server.publish("t", ["synced"]).await;
        assert_eq!(stats(&server, "t").await, Value::Null);
        for invalid in [-1, 1, 1001] {
            let (status, reason) = server.call("POST", POLICY, invalid).await;
            assert!(status == 412 && reason.contains("2 to 1000 milliseconds"), "{status} {reason}");
        }
        let own = topic("t/writeCache");
        let shown = async || {
            server.publish("t", ["any"]).await;
            let stats = stats(&server, "t").await;
            json!([stats["syncWithinMs"], stats["active"]])
        };
        server.post(POLICY, 20).await;
        until_equal(async || shown().await, json!([20, true])).await;
        assert_eq!([server.get(POLICY).await, server.get(&format!("{own}?applied=true")).await], [20, 20]);
        server.post(&own, 50).await;
        until_equal(async || shown().await, json!([50, true])).await;
        server.post(&own, 0).await;
        until_equal(async || shown().await, json!([null, null])).await;
        assert_eq!(server.get(&own).await, 0);
        server.delete(&own).await;
        until_equal(async || shown().await, json!([20, true])).await;
        assert_eq!(stats(&server, "__change_events").await, Value::Null);
    });
}

#[test]
fn a_single_server_syncs_each_message_and_says_so() {
    script(async || {
        announce("needs an ack quorum of at least 2");
        let server = standalone("").await;
        server.post(POLICY, 1000).await;
        server.subscribe("t", "keep").await.close().await;
        server.publish("t", numbers(0..10)).await;
        assert_eq!(stats(&server, "t").await["active"], false);
        assert!(is_logged("needs an ack quorum of at least 2"));
        server.crash().await;
        assert_eq!(server.read("t").await, numbers(0..10));
    });
}

/// The simulated network takes longer than a commit on the cloud volume, so a slower disk shows the latency.
#[test]
fn a_steady_load_takes_a_hundred_commits_a_second_and_does_not_wait_for_them() {
    let slow = Speed { operations_per_second: 100, ..Speed::CLOUD_VOLUME };
    for (speed, sync_within_ms, factor) in [(Speed::CLOUD_VOLUME, 20, 1), (slow, 200, 3)] {
        script(async move || {
            runtime::simulation::speed_up_network();
            let servers = owner_first(start("journalCommitOnIoThreads=false", sync_within_ms).await, "t").await;
            let owner = &servers[0];
            servers.iter().for_each(|server| server.set_disk_speed(speed));
            let cached = load(owner, "t").await;
            owner.post(POLICY, 0).await;
            until_equal(async || stats(owner, "t").await, Value::Null).await;
            let synced = load(owner, "t").await;
            eprintln!("{speed:?}: median and fsyncs from memory {cached:?}, synced {synced:?}");
            assert!(cached.1 <= 102 && cached.1 < synced.1, "{cached:?} {synced:?}");
            assert!(cached.0 * factor <= synced.0, "{cached:?} {synced:?}");
        });
    }
}

#[test]
fn an_entry_that_no_disk_has_yet_is_read() {
    script(async || {
        let [server, ..] = owner_first(start("", 1000).await, "t").await;
        let producer = server.producer("t").await;
        producer.publish(numbers(0..3)).await;
        let began = Instant::now();
        assert_eq!(server.get(&topic("t/examinemessage?initialPosition=latest&messagePosition=1")).await, 2);
        assert!(began.elapsed() < 100 * MILLISECOND, "{:?}", began.elapsed());
    });
}

#[test]
fn a_crashed_bookie_does_not_testify_that_an_entry_is_absent() {
    script(async || {
        let [owner, holder, third] = crash_one_of_two_holders(start("", 1000).await).await;
        holder.partition(&owner);
        holder.partition(&third);
        let meanwhile = async {
            owner.start().await;
            let opened = third.pulsar().producer("t", ProducerOptions::default()).await;
            assert!(opened.is_err_and(|error| format!("{error:?}").contains("nor proves its absence")));
        };
        tokio::join!(meanwhile, wait(25 * SECOND).map(|()| heal()));
        assert_eq!(third.subscribe("t", "keep").await.take(4).await, numbers(0..4));
        assert!(!is_logged(LOSS));
    });
}

#[test]
fn a_crashed_bookie_waits_for_the_other_holder_and_holds_up_no_synced_topic() {
    for is_registered in [true, false] {
        script(async move || {
            announce_fault(warnings::TAKEOVER);
            announce("this bookie may have lost entries, and cannot compare open ledgers");
            let servers = start("", 1000).await;
            servers[0].put("namespaces/public/synced", json!({})).await;
            let synced = Vec::from_iter((0..6).map(|number| format!("persistent://public/synced/{number}")));
            for name in &synced {
                servers[0].subscribe(name, "keep").await.close().await;
            }
            let [owner, holder, third] = crash_one_of_two_holders(servers).await;
            if is_registered {
                holder.partition(&owner);
                holder.partition(&third);
            } else {
                holder.freeze();
                wait(7 * SECOND).await;
            }
            owner.start().await;
            wait(MINUTE).await;
            assert!(!opens(&third, "t").await && is_logged(WAITING));
            for name in &synced {
                until(async || opens(&third, name).await).await;
            }
            assert!(!opens(&third, "t").await);

            heal();
            holder.resume();
            until(async || opens(&third, "t").await).await;
            assert_eq!(third.read("t").await, numbers(0..4));
            assert!(!is_logged(LOSS));
        });
    }
}

#[test]
fn an_operator_gives_up_a_holder_that_is_gone_and_the_loss_is_reported() {
    script(async || {
        announce("this bookie may have lost entries, and cannot compare open ledgers");
        announce("several bookies have crashed");
        let [owner, holder, third] = crash_one_of_two_holders(start("", 1000).await).await;
        holder.cut_power();
        wait(7 * SECOND).await;
        owner.start().await;
        until(async || is_logged(WAITING) && is_logged("starting this one with --accept-log-loss")).await;
        assert!(!opens(&third, "t").await);

        owner.stop().await;
        owner.set("--accept-log-loss");
        owner.start().await;
        until(async || opens(&third, "t").await).await;
        assert_eq!(third.read("t").await, numbers(0..1));
        assert!(is_logged(LOSS) && stats(&third, "t").await["possibleLosses"] == 1);
    });
}

#[test]
fn the_power_loss_of_one_machine_takes_nothing() {
    for (victim, returns, quorums) in [
        (0, true, [3, 3, 2]),
        (0, false, [3, 3, 2]),
        (1, true, [3, 3, 2]),
        (0, true, [2, 2, 2]),
        (1, true, [3, 2, 2]),
        (1, false, [2, 2, 2]),
    ] {
        script(async move || {
            announce_fault(warnings::ABSENT_NODE);
            announce_fault(warnings::TAKEOVER);
            let servers = start("", 1000).await;
            let [ensemble, write, ack] = quorums;
            let persistence =
                json!({"bookkeeperEnsemble": ensemble, "bookkeeperWriteQuorum": write, "bookkeeperAckQuorum": ack});
            servers[0].post("namespaces/public/default/persistence", persistence).await;
            servers[0].put(&topic("t/unload"), ()).await;
            let servers = owner_first(servers, "t").await;
            servers[2].publish("t", numbers(0..20)).await;
            servers[victim].cut_power();
            if returns {
                servers[victim].start().await;
            }
            servers[2].publish("t", numbers(20..21)).await;
            assert_eq!(servers[2].subscribe("t", "keep").await.take(21).await, numbers(0..21));
            assert!(!is_logged(LOSS) && stats(&servers[2], "t").await["possibleLosses"] == 0);
        });
    }
}

#[test]
fn a_power_loss_of_all_takes_only_the_stated_tail_and_says_so() {
    script(async || {
        let servers = start("brokerDeduplicationEnabled=true brokerDeduplicationEntriesInterval=7", 120).await;
        let [server, ..] = &servers;
        server.subscribe("synced", "keep").await.close().await;
        server.post(&topic("synced/writeCache"), 0).await;
        until_equal(async || stats(server, "synced").await, Value::Null).await;
        let options = ProducerOptions { name: Some("p".to_owned()), batching: None, ..ProducerOptions::default() };
        let producer = server.pulsar().producer("t", options.clone()).await.unwrap();
        let (other, consumer) = (server.producer("synced").await, server.subscribe("t", "s").await);
        let mut sent_at = Vec::new();
        for text in numbers(0..52) {
            if sent_at.len() < 50 {
                other.publish([&text]).await;
            }
            sent_at.push(Instant::now());
            producer.publish([&text]).await;
            assert_eq!(consumer.take(1).await, [text]);
        }
        black_out(&servers).await;
        Server::close_pulsar_clients().await;

        assert_eq!(server.read("synced").await, numbers(0..50));
        assert_eq!(stats(server, "synced").await, Value::Null);
        let kept = server.read("t").await;
        assert_eq!(kept, numbers(0..kept.len()));
        assert!(kept.len() < 52 && sent_at[51] - sent_at[kept.len()] < 120 * MILLISECOND, "{} are kept", kept.len());
        let shown = stats(server, "t").await;
        assert!(is_logged(LOSS) && shown["possibleLosses"] == 1, "{shown}");
        assert!(shown["lastPossibleLossAfter"].as_str().unwrap().ends_with(&format!(":{}", kept.len() - 1)), "{shown}");
        let counts = join_all(servers.iter().map(|server| server.metric("hulse_topics_with_possible_loss", &[]))).await;
        let alert = server.get("alerts").await["alerts"]["HulseMessagesPossiblyLost"].take();
        assert!(counts.iter().sum::<f64>() == 1.0 && alert["count"] == 1, "{counts:?} {alert}");
        assert_eq!(alert["worst"][0]["topic"], "persistent://public/default/t");

        // Deduplication has forgotten the lost messages, so they can be sent again.
        let producer = server.pulsar().producer("t", options).await.unwrap();
        assert_eq!(producer.next_sequence_id(0), kept.len() as u64);
        producer.publish(numbers(kept.len()..52)).await;
        assert_eq!(server.read("t").await, numbers(0..52));
        let consumer = server.subscribe("t", "s").await;
        while consumer.take(1).await != [kept.len().to_string()] {}
        // Nothing shows the server that the messages have been sent again.
        server.cures(&[list::POSSIBLE_LOSS], leap(DAY)).await;
    });
}

#[test]
fn an_idempotent_producer_goes_on_after_its_last_batches_are_lost() {
    script(async || {
        announce("the offsets skip ahead");
        let servers = owner_first(start("--kafka", 1000).await, "t").await;
        let mut kafka = servers[0].kafka().await;
        for sequence in 0..20 {
            kafka.try_produce_in_sequence("t", sequence).await.unwrap();
            // After the pause, no earlier write has a deadline that could sync the last batches with it.
            if sequence == 16 {
                wait(2 * SECOND).await;
            }
        }
        black_out(&servers).await;
        Server::close_pulsar_clients().await;
        let kept = servers[0].read("t").await.len();
        assert!(kept < 20, "nothing was lost");

        let servers = owner_first(servers, "t").await;
        let mut kafka = servers[0].kafka().await;
        assert!(kafka.try_produce_in_sequence("t", 20).await.is_err_and(|error| error.is_retriable()));
        let offset = kafka.try_produce_in_sequence("t", 20).await.unwrap();
        assert_eq!(kafka.try_produce_in_sequence("t", 20).await, Ok(offset));
        // The loss explains only one gap.
        for _ in 0..2 {
            assert!(kafka.try_produce_in_sequence("t", 30).await.is_err());
        }
        assert_eq!(kafka.try_produce_in_sequence("t", 21).await, Ok(offset + 1));
    });
}

#[test]
fn no_cursor_is_stored_beyond_the_synced_entries() {
    script(async || {
        let servers = owner_first(start("", 1000).await, "t").await;
        let producer = servers[0].producer("t").await;
        producer.publish(numbers(0..3)).await;
        servers[0].put(&topic("t/subscription/at-the-end"), json!({"ledgerId": i64::MAX, "entryId": i64::MAX})).await;
        black_out(&servers).await;
        assert_eq!(servers[0].read("t").await, numbers(0..3));
    });
}

#[test]
fn a_transaction_is_synced_with_all_that_precedes_it() {
    script(async || {
        announce("cannot end a transaction in a topic");
        let servers = start("transactionCoordinatorEnabled=true", 1000).await;
        servers[0].subscribe("u", "keep").await.close().await;
        let client = servers[0].pulsar();
        let options = ProducerOptions { batching: None, send_timeout: None, ..ProducerOptions::default() };
        let mut producers = Vec::new();
        for name in ["t", "u"] {
            producers.push(client.producer(name, options.clone()).await.unwrap());
        }
        let mut transaction = client.transaction(MINUTE).await.unwrap();
        for producer in &producers {
            producer.publish(numbers(0..3)).await;
            transaction.queue(producer, message("3")).await.unwrap();
        }
        transaction.commit().await.unwrap();
        black_out(&servers).await;
        for name in ["t", "u"] {
            assert_eq!(servers[0].subscribe(name, "keep").await.take(4).await, numbers(0..4), "{name}");
        }
    });
}

#[test]
fn the_offsets_of_lost_records_are_not_used_again() {
    script(async || {
        announce("the offsets skip ahead");
        let servers = start("--kafka", 1000).await;
        servers[0].kafka().await.create("k", "").await;
        let servers = owner_first(servers, "k-partition-0").await;
        let mut kafka = servers[0].kafka().await;
        kafka.produce("k", &[("key", "kept")]).await;
        assert_eq!(kafka.read("k", 0).await, ["0=kept"]);
        wait(2 * SECOND).await;
        assert_eq!(kafka.produce("k", &[("key", "lost")]).await, 1);
        black_out(&servers).await;

        assert_eq!(servers[0].read("k-partition-0").await, ["kept"]);
        let mut kafka = owner_first(servers, "k-partition-0").await[0].kafka().await;
        let offset = kafka.produce("k", &[("key", "new")]).await;
        assert!(offset > 2, "{offset}");
        assert_eq!(kafka.read("k", 2).await, [format!("{offset}=new")]);
    });
}
