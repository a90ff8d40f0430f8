//! Nothing is discarded by a policy that has been lifted, or by a clock that is wrong.

use client::{ConsumerOptions, OutgoingMessage, SubscriptionType};
use runtime::simulation::{Process, inject_bug};

use crate::simulation::protocols::kafka::Routed;
use crate::simulation::protocols::mqtt::{Login, Message};
use crate::simulation::script::*;
use crate::simulation::store::delay_watches;

const OFTEN: &str = "transactionCoordinatorEnabled=false messageExpiryCheckIntervalInMinutes=1";
const NAMESPACE: &str = "namespaces/public/default";
const POLICY: &str = "/api/policies/%2F/p";
const YEAR: Duration = Duration::from_secs(365 * 86_400);
const WEEK_SECONDS: u32 = 7 * 86_400;

fn retention(minutes: i64) -> Value {
    json!({"retentionTimeInMinutes": minutes, "retentionSizeInMB": -1})
}

async fn owner_and_other<'a>(all: &'a [Server], name: &str) -> (&'a Server, &'a Server) {
    let owner = all[0].get(&topic(&format!("{name}/stats"))).await["ownerBroker"].take();
    let at = all.iter().position(|node| owner == format!("{}:8080", node.host())).unwrap();
    (&all[at], &all[(at + 1) % all.len()])
}

async fn backlog(server: &Server, name: &str) -> Value {
    server.get(&topic(&format!("{name}/stats"))).await["subscriptions"]["s"]["msgBacklog"].take()
}

async fn discarded(server: &Server, reason: &str) -> f64 {
    server.metric("hulse_discarded_entries_total", &[&format!("reason=\"{reason}\"")]).await
}

async fn set_policy(server: &Server, pattern: &str, definition: Value) {
    assert_eq!(server.call("PUT", POLICY, json!({"pattern": pattern, "definition": definition})).await.0, 201);
}

/// Starts three nodes whose watches report nothing during an outage.
async fn cluster(settings: &str) -> [Server; 3] {
    delay_watches();
    let all = nodes(&format!("{OFTEN} {settings}")).await;
    [warnings::STORE_OUTAGE, warnings::TAKEOVER, warnings::ABSENT_NODE, warnings::PARTITION]
        .into_iter()
        .for_each(announce_fault);
    announce("cannot read changed policies");
    announce("no longer registered");
    all
}

/// Cuts a node off from the store and the others during these steps. It keeps its session if they take a few seconds.
async fn while_cut_off(node: &Server, all: &[Server], steps: impl Future<Output = ()>) {
    all.iter().filter(|other| other.host() != node.host()).for_each(|other| node.partition(other));
    node.cut_from_store();
    Box::pin(steps).await;
    wait(SECOND / 4).await;
    heal();
    node.resume();
}

/// Takes the store from the owner of a topic for 25 s. `lift` runs on another node at the beginning of that time.
async fn lift_during_outage(all: &[Server], name: &str, lift: impl AsyncFnOnce(&Server)) {
    [warnings::STORE_OUTAGE, warnings::TAKEOVER, warnings::ABSENT_NODE].into_iter().for_each(announce_fault);
    announce("cannot read changed policies");
    let (owner, other) = owner_and_other(all, name).await;
    owner.cut_from_store();
    tokio::join!(lift(other), wait(25 * SECOND));
    owner.resume();
    wait(20 * SECOND).await;
}

#[test]
fn a_retention_that_is_lifted_while_the_owner_has_no_store_deletes_nothing() {
    script(async || {
        let all: [Server; 3] = nodes(OFTEN).await;
        let path = format!("{NAMESPACE}/retention");
        all[0].post(&path, retention(1)).await;
        all[0].publish("t", numbers(0..100)).await;
        all[0].put(&topic("t/unload"), ()).await;
        let _keeps_it_open = all[0].producer("t").await;
        wait(45 * SECOND).await;
        lift_during_outage(&all, "t", async |other| other.post(&path, retention(-1)).await).await;
        assert_eq!(all[0].read("t").await, numbers(0..100));

        all[0].post(&path, retention(1)).await;
        until_equal(async || all[0].read("t").await.len(), 0).await;
    });
}

#[test]
fn a_ttl_that_is_lifted_while_the_owner_has_no_store_skips_nothing() {
    script(async || {
        let all: [Server; 3] = nodes(OFTEN).await;
        let path = format!("{NAMESPACE}/messageTTL");
        all[0].post(&path, 50).await;
        all[0].subscribe("t", "s").await.close().await;
        all[0].publish("t", numbers(0..1)).await;
        wait(45 * SECOND).await;
        lift_during_outage(&all, "t", async |other| other.post(&path, WEEK_SECONDS).await).await;
        assert_eq!(backlog(&all[0], "t").await, 1);
    });
}

#[test]
fn an_amqp_policy_that_is_lifted_while_the_owner_has_no_store_deletes_no_queue() {
    script(async || {
        let all: [Server; 3] = nodes(&format!("{OFTEN} --amqp")).await;
        set_policy(&all[0], "", json!({"expires": 15_000})).await;
        let mut channel = all[0].amqp().await;
        channel.declare("q", Value::Null).await;
        channel.publish("q", ["m"]).await;
        channel.close().await;
        lift_during_outage(&all, "q", async |other| other.delete(POLICY).await).await;
        assert_eq!(all[0].amqp().await.get("q").await.unwrap().content.body, "m");
    });
}

#[test]
fn a_ttl_that_its_owner_has_missed_skips_a_message_only_if_topics_do_not_ask() {
    for asks in [true, false] {
        script(async move || {
            if !asks {
                inject_bug("topics do not ask");
            }
            let all = cluster("").await;
            let path = format!("{NAMESPACE}/messageTTL");
            all[0].post(&path, 100).await;
            all[0].subscribe("t", "s").await.close().await;
            all[0].publish("t", ["m"]).await;
            let (owner, other) = owner_and_other(&all, "t").await;
            while_cut_off(owner, &all, async {
                other.post(&path, WEEK_SECONDS).await;
                leap(3 * MINUTE).await;
            })
            .await;
            wait(10 * SECOND).await;
            assert_eq!(discarded(owner, "ttl").await, if asks { 0.0 } else { 1.0 });
        });
    }
}

#[test]
fn a_topic_does_not_inherit_a_ttl_whose_removal_was_compacted_before_its_owner_read_it() {
    const TOPIC: &str = "persistent/public/pair/t";
    const EVENTS: &str = "persistent/public/pair/__change_events";
    let history = async |is_changed_at_once: bool| {
        let [first, second, _] = &cluster("").await;
        let [of_topic, of_events] = ["0x00000000_0x80000000", "0x80000000_0xffffffff"];
        let move_to = async |bundle: &str, node: &Server| {
            let path = format!("namespaces/public/pair/{bundle}/unload?destinationBroker={}:8080", node.host());
            first.put(&path, ()).await;
        };
        let ttl = async || first.call("GET", &format!("{TOPIC}/messageTTL"), ()).await.1;
        first.put("namespaces/public/pair", json!({"bundles": {"numBundles": 2}})).await;
        first.put(TOPIC, ()).await;
        first.post(&format!("{TOPIC}/messageTTL?messageTTL=60"), ()).await;
        move_to(of_events, first).await;
        for owner in [second, first] {
            move_to(of_topic, owner).await;
            assert_eq!(ttl().await, "60");
        }
        wait(5 * SECOND).await;

        first.partition(second);
        first.put(&format!("{EVENTS}/unload"), ()).await;
        first.delete(TOPIC).await;
        first.put(&format!("{EVENTS}/compaction"), ()).await;
        until_equal(async || first.get(&format!("{EVENTS}/compaction")).await["status"].take(), "SUCCESS").await;
        wait(2 * SECOND).await;
        heal();
        if !is_changed_at_once {
            wait(5 * SECOND).await;
        }

        first.put(TOPIC, ()).await;
        move_to(of_topic, second).await;
        if is_changed_at_once {
            // This event has all policies that the owner takes the topic to have.
            first.post(&format!("{TOPIC}/maxProducers"), 7).await;
            wait(5 * SECOND).await;
        }
        assert_eq!(ttl().await, "");
    };
    for is_changed_at_once in [false, true] {
        script(async move || history(is_changed_at_once).await);
    }
}

#[test]
fn a_confirmed_trim_does_not_outlive_an_outage() {
    script(async || {
        let all = cluster("").await;
        let path = format!("{NAMESPACE}/retention");
        all[0].post(&path, retention(-1)).await;
        all[0].publish("t", numbers(0..10)).await;
        all[0].put(&topic("t/unload"), ()).await;
        let _keeps_it_open = all[0].producer("t").await;
        leap(2 * MINUTE).await;
        let (owner, other) = owner_and_other(&all, "t").await;
        owner.stall_writes(&["/managed-ledgers/public/default/persistent/t"]);
        other.post(&path, retention(1)).await;
        wait(5 * SECOND).await;
        while_cut_off(owner, &all, other.post(&path, retention(-1))).await;
        owner.stall_writes(&[]);
        until(async || is_logged("interrupted trim withdrawn")).await;
        wait(5 * SECOND).await;
        assert_eq!(all[0].read("t").await, numbers(0..10));

        all[0].post(&path, retention(1)).await;
        until_equal(async || all[0].read("t").await.len(), 0).await;
    });
}

#[test]
fn an_amqp_message_expires_into_the_first_policy_that_its_owner_has_missed() {
    script(async || {
        let all = cluster("--amqp").await;
        all[0].amqp().await.declare("q", json!({"x-message-ttl": 2000})).await;
        let (owner, other) = owner_and_other(&all, "q").await;
        let mut channel = other.amqp().await;
        channel.declare("dead", Value::Null).await;
        channel.publish("q", ["m"]).await;
        let dead_letters = json!({"dead-letter-exchange": "", "dead-letter-routing-key": "dead"});
        while_cut_off(owner, &all, set_policy(other, "^q$", dead_letters)).await;
        until_equal(async || channel.ready("dead").await, 1).await;
    });
}

#[test]
fn a_last_attempt_and_a_rejection_follow_the_first_amqp_policy_that_their_node_has_missed() {
    for is_rejected in [false, true] {
        script(async move || {
            let all = cluster("--amqp").await;
            all[0].amqp().await.declare("q", json!({"x-queue-type": "quorum"})).await;
            let (owner, other) = owner_and_other(&all, "q").await;
            let mut consumer = owner.amqp().await;
            consumer.publish("q", ["m"]).await;
            consumer.consume("q").await;
            // The default limit allows 20 failures.
            for _ in 0..20 {
                let tag = consumer.delivery().await.tag;
                consumer.fail(tag).await;
            }
            let tag = consumer.delivery().await.tag;
            while_cut_off(owner, &all, async {
                set_policy(other, "^q$", json!({"delivery-limit": 100, "dead-letter-exchange": "amq.fanout"})).await;
                if is_rejected { consumer.reject(tag).await } else { consumer.fail(tag).await }
            })
            .await;
            assert_eq!(consumer.bodies(1).await, ["m"]);
        });
    }
}

#[test]
fn an_amqp_queue_without_a_policy_keeps_its_limits_while_all_nodes_lack_the_store() {
    script(async || {
        let all = cluster("--amqp").await;
        all[0].amqp().await.declare("q", json!({"x-message-ttl": 1500, "x-delivery-limit": 0})).await;
        let (owner, _) = owner_and_other(&all, "q").await;
        let mut channel = owner.amqp().await;
        channel.publish("q", ["fails", "expires"]).await;
        let tag = channel.get("q").await.unwrap().tag;
        wait(SECOND / 2).await;
        all.iter().for_each(Server::cut_from_store);
        wait(SECOND / 2).await;
        channel.fail(tag).await;
        wait(3 * SECOND).await;
        let count = discarded(owner, "queue_limit").await;
        all.iter().for_each(Server::resume);
        assert_eq!(count, 2.0);
    });
}

#[test]
fn an_amqp_consumer_drops_an_overdue_message_only_on_an_answer_and_is_not_held_up_without_one() {
    script(async || {
        let all = cluster("--amqp").await;
        set_policy(&all[0], "", json!({"message-ttl": 2000})).await;
        all[0].amqp().await.declare("q", Value::Null).await;
        let (owner, _) = owner_and_other(&all, "q").await;
        let mut consumer = owner.amqp().await;
        consumer.consume("q").await;
        consumer.publish("q", ["overdue"]).await;
        let tag = consumer.delivery().await.tag;
        owner.cut_from_store();
        wait(3 * SECOND).await;
        consumer.requeue(tag).await;
        let delivery = consumer.delivery().await;
        assert_eq!(delivery.content.body, "overdue");

        owner.resume();
        wait(5 * SECOND).await;
        consumer.requeue(delivery.tag).await;
        let began = Instant::now();
        consumer.publish("q", ["fresh"]).await;
        assert_eq!(consumer.bodies(1).await, ["fresh"]);
        assert!(began.elapsed() < SECOND / 2, "{:?}", began.elapsed());
        until_equal(async || discarded(owner, "queue_limit").await, 1.0).await;
    });
}

#[test]
fn an_amqp_stream_keeps_what_a_policy_that_its_owner_has_missed_keeps() {
    for has_policy in [false, true] {
        script(async move || {
            let all = cluster("--amqp").await;
            let arguments =
                json!({"x-queue-type": "stream", "x-stream-max-segment-size-bytes": 1000, "x-max-age": "100s"});
            all[0].amqp().await.declare("s", arguments).await;
            if has_policy {
                set_policy(&all[0], "", json!({"max-age": "90s"})).await;
            }
            let (owner, other) = owner_and_other(&all, "s").await;
            other.amqp().await.publish("s", ["x".repeat(2000)]).await;
            while_cut_off(owner, &all, async {
                let policy = json!({"pattern": "", "definition": {"max-age": "7D"}});
                assert!(other.call("PUT", POLICY, policy).await.0 < 300);
                leap(3 * MINUTE).await;
            })
            .await;
            wait(10 * SECOND).await;
            let mut channel = other.amqp().await;
            assert_eq!((channel.ready("s").await, discarded(owner, "queue_limit").await), (1, 0.0));

            other.delete(POLICY).await;
            until_equal(async || channel.ready("s").await, 0).await;
        });
    }
}

#[test]
fn a_jump_of_the_clock_neither_hastens_nor_stops_the_timeout_of_a_transaction() {
    script(async || {
        announce("HulseClockContradicted");
        let server = standalone("--kafka transactionCoordinatorEnabled=true").await;
        server.kafka().await.create("k", "").await;
        let earlier = server.pulsar().transaction(5 * MINUTE).await.unwrap();
        // Its timeout is 20 s.
        let mut kafka = Routed::transactional(server.host(), "k", "id");
        let end = kafka.open_transaction(["m"]).await;
        server.node().process().set_clock_ahead(YEAR);
        wait(12 * SECOND).await;
        kafka.commit_transaction(end).await;

        let later = server.pulsar().transaction(10 * SECOND).await.unwrap();
        wait(2 * MINUTE).await;
        earlier.commit().await.unwrap();
        assert!(later.commit().await.is_err());
    });
}

#[test]
fn a_start_with_a_clock_that_is_ahead_neither_hastens_nor_stops_a_will() {
    script(async || {
        announce("HulseClockContradicted");
        let server = standalone(&format!("{OFTEN} --mqtt")).await;
        let mut watcher = server.mqtt(Login::lasting("watcher")).await;
        watcher.subscribe("status").await;
        watcher.disconnect().await;
        drop(server.mqtt(Login { will_delay_s: 120, ..Login::lasting("device").with_will("status") }).await);
        wait(SECOND).await;
        server.stop().await;
        server.start_with(|process| process.set_clock_ahead(YEAR)).await;
        let mut watcher = server.mqtt(Login::lasting("watcher")).await;
        wait(MINUTE).await;
        watcher.expect_nothing().await;
        wait(MINUTE).await;
        assert_eq!(watcher.receive().await, "device");
    });
}

#[test]
fn a_node_with_a_wrong_clock_goes_by_the_time_of_the_others() {
    for set_clock in [Process::set_clock_ahead, Process::set_clock_behind] {
        script(async move || {
            let [first, _second, wrong] = nodes(OFTEN).await;
            announce("HulseClockContradicted");
            announce_fault(warnings::ABSENT_NODE);
            first.post(&format!("{NAMESPACE}/messageTTL"), WEEK_SECONDS).await;
            first.post(&format!("{NAMESPACE}/retention"), retention(7 * 24 * 60)).await;
            first.subscribe("t", "s").await.close().await;
            first.publish("t", ["before"]).await;
            wrong.stop().await;
            wrong.start_with(|process| set_clock(process, YEAR)).await;
            until(async || {
                first.put(&format!("{NAMESPACE}/unload"), ()).await;
                let lookup = "/lookup/v2/topic/persistent/public/default/t?authoritative=true";
                wrong.call("GET", lookup, ()).await.1.contains(&wrong.host().to_string())
            })
            .await;
            first.publish("t", ["meanwhile"]).await;
            wait(70 * SECOND).await;
            assert_eq!(backlog(&first, "t").await, 2);
            wrong.cures(&[list::CLOCK_CONTRADICTED], async { set_clock(wrong.node().process(), Duration::ZERO) }).await;

            // Its stamps are neither a year old nor a year ahead.
            first.put(&topic("t/unload"), ()).await;
            assert_eq!(first.read("t").await, ["before", "meanwhile"]);
            assert_eq!(backlog(&first, "t").await, 2);
            leap(8 * DAY).await;
            until_equal(async || backlog(&first, "t").await, 0).await;
        });
    }
}

#[test]
fn a_lone_server_whose_clock_has_jumped_expires_nothing_until_that_is_confirmed() {
    for restarts in [false, true] {
        script(async move || {
            announce("HulseClockContradicted");
            let server = standalone(&format!("{OFTEN} --kafka --mqtt --amqp")).await;
            server.subscribe("t", "s").await.close().await;
            server.post(&topic("t/messageTTL?messageTTL=604800"), ()).await;
            server.publish("t", ["m"]).await;
            server.subscribe("later", "s").await.close().await;
            let later = OutgoingMessage { deliver_at_ms: Some(unix_ms() + 86_400_000), ..message("m") };
            server.producer("later").await.send(later).await.unwrap();
            server.kafka().await.create("k", "retention.ms=604800000").await;
            let mut kafka = Routed::new(server.host(), "k", "g");
            kafka.produce("key", "m").await;
            kafka.commit(1).await;
            // Only the records of a closed ledger expire.
            server.put(&topic("k-partition-0/unload"), ()).await;
            let away = || Login { expiry_s: 86_400, ..Login::lasting("away") };
            let mut device = server.mqtt(away()).await;
            device.subscribe("news").await;
            device.disconnect().await;
            let news = Message { expiry_s: Some(86_400), ..Message::new("news", "m") };
            assert_eq!(server.mqtt(Login::clean("")).await.try_publish(&news).await, 0);
            let mut channel = server.amqp().await;
            channel.declare("q", json!({"x-message-ttl": 86_400_000, "x-expires": 86_400_000})).await;
            channel.publish("q", ["m"]).await;
            channel.close().await;

            if restarts {
                server.stop().await;
                server.start_with(|process| process.set_clock_ahead(YEAR)).await;
            } else {
                server.node().process().set_clock_ahead(YEAR);
            }
            let shared = ConsumerOptions { subscription_type: SubscriptionType::Shared, ..Default::default() };
            let waiting = server.subscribe_with("later", "s", shared).await;
            wait(11 * MINUTE).await;
            assert!(tokio::time::timeout(SECOND, waiting.take(1)).await.is_err());
            let mut kafka = Routed::new(server.host(), "k", "g");
            assert_eq!(backlog(&server, "t").await, 1);
            assert_eq!((kafka.leader().await.log_start("k").await, kafka.committed().await), (0, Some(1)));
            assert_eq!(server.mqtt(away()).await.receive().await, "m");
            assert_eq!(server.amqp().await.get("q").await.unwrap().content.body, "m");

            let confirmation = format!("brokers/configuration/confirmedUnixTime/{}", unix_ms() / 1000 + YEAR.as_secs());
            server.cures(&[list::CLOCK_CONTRADICTED], server.call("POST", &confirmation, ())).await;
            assert_eq!(waiting.take(1).await, ["m"]);
            until_equal(async || backlog(&server, "t").await, 0).await;
            until_equal(async || kafka.leader().await.log_start("k").await, 1).await;
        });
    }
}
