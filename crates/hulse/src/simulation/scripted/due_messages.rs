//! A destination that is held does not delay the delayed AMQP and RocketMQ messages of others.

use std::collections::BTreeSet;

use client::{Client, ClientOptions, Credentials, ProducerOptions};

use crate::simulation::protocols::amqp::{Channel, Content, DURABLE};
use crate::simulation::script::*;

async fn declare_queues(channel: &mut Channel) {
    let direct = json!({"x-delayed-type": "direct"});
    channel.declare_exchange("later", "x-delayed-message", DURABLE, direct).await.unwrap();
    for queue in ["held", "other"] {
        channel.declare(queue, Value::Null).await;
        channel.bind(queue, "later", queue).await;
    }
}

/// Delays the numbers up to 20 for the queue `held`, and requires that a later message for `other` is on time.
async fn delay_beside_held_queue(channel: &mut Channel) {
    let (began, later) = (Instant::now(), [("other", "other".to_owned(), 8000)]);
    let held = (0..20).map(|number| ("held", number.to_string(), 3000 + 100 * number));
    for (queue, body, delay_ms) in later.into_iter().chain(held) {
        let content = Content { headers: json!({"x-delay": delay_ms}), ..Content::new(&body) };
        channel.try_publish("later", queue, &content).await.unwrap();
    }
    channel.consume("other").await;
    assert_eq!(channel.bodies(1).await, ["other"]);
    assert!(began.elapsed() < 10 * SECOND, "{:?}", began.elapsed());
}

async fn expect_numbers(channel: &mut Channel) {
    channel.consume("held").await;
    let mut bodies = channel.bodies(20).await;
    bodies.sort_by_key(|body| body.parse::<usize>().unwrap());
    assert_eq!(bodies, numbers(0..20));
}

#[test]
fn a_queue_with_a_limit_of_producers_or_a_rate_debt_delays_no_other() {
    for (policy, value) in [("maxProducers", json!(1)), ("publishRate", json!({"publishThrottlingRateInByte": 1000}))] {
        script(async move || {
            announce("cannot store delayed AMQP messages in their queue");
            let (server, policy) = (standalone("--amqp").await, topic(&format!("held/{policy}")));
            let (mut channel, mut rival) = (server.amqp().await, server.amqp().await);
            declare_queues(&mut channel).await;
            server.post(&policy, value).await;
            wait(SECOND).await;
            rival.publish("held", ["x".repeat(25_000)]).await;
            channel.purge("held").await;
            delay_beside_held_queue(&mut channel).await;
            server.delete(&policy).await;
            expect_numbers(&mut channel).await;
        });
    }
}

/// Returns a channel on a node that does not own the queue `held`, which takes so many messages in a second.
async fn beside_limited_queue(nodes: &[Server; 3], rate: u32) -> Channel {
    // The nodes stop one after the other.
    ["cannot re-replicate a ledger", "no ledger can be created now", "connection lost"].into_iter().for_each(announce);
    let bundles = json!({"bundles": {"boundaries": ["0x00000000", "0xffffffff"], "numBundles": 1}});
    nodes[0].put("namespaces/public/one", bundles).await;
    let owner = nodes[0].get("/lookup/v2/topic/persistent/public/one/held").await["brokerUrl"].to_string();
    let other = nodes.iter().find(|node| !owner.contains(&format!("{}:", node.host()))).unwrap();
    let mut channel = Channel::confirming(other.host(), "public/one").await;
    declare_queues(&mut channel).await;
    other.post("persistent/public/one/held/publishRate", json!({"publishThrottlingRateInMsg": rate})).await;
    wait(2 * SECOND).await;
    channel
}

#[test]
fn a_queue_with_a_rate_limit_on_another_node_delays_no_other() {
    script(async || {
        let nodes = nodes("--amqp").await;
        let mut channel = beside_limited_queue(&nodes, 1).await;
        delay_beside_held_queue(&mut channel).await;
        expect_numbers(&mut channel).await;
    });
}

#[test]
fn a_burst_far_above_the_rate_limit_of_a_queue_keeps_its_order_and_delays_no_other() {
    script_with_seeds(0..1, async || {
        runtime::simulation::speed_up_network();
        let nodes = nodes("--amqp").await;
        let (mut channel, began) = (beside_limited_queue(&nodes, 10).await, Instant::now());
        let mut unconfirmed = Channel::open(nodes[0].host(), "public/one").await;
        for number in numbers(0..1000) {
            let content = Content { headers: json!({"x-delay": 10_000}), ..Content::new(&number) };
            unconfirmed.try_publish("later", "held", &content).await.unwrap();
        }
        // The answer follows the publishes.
        assert_eq!(unconfirmed.ready("held").await, 0);
        assert!(began.elapsed() < 8 * SECOND, "too few are due at once after {:?}", began.elapsed());
        let content = Content { headers: json!({"x-delay": 10_000}), ..Content::new("other") };
        channel.try_publish("later", "other", &content).await.unwrap();
        let sent = Instant::now();
        channel.consume("other").await;
        assert_eq!(channel.bodies(1).await, ["other"]);
        assert!(sent.elapsed() < 12 * SECOND, "{:?}", sent.elapsed());
        channel.consume("held").await;
        assert_eq!(channel.bodies(1000).await, numbers(0..1000));
    });
}

#[test]
fn a_rocketmq_queue_that_a_slow_disk_keeps_behind_gets_its_due_messages_in_order() {
    script_with_seeds(0..1, async || {
        runtime::simulation::speed_up_network();
        let server = standalone("--rocketmq journalCommitOnIoThreads=false").await;
        let (mut client, due_ms) = (server.rocketmq().await, unix_ms() + 20_000);
        for number in 0..300 {
            let body = format!("{number:<50000}");
            client.send("T", &body, json!({"TIMER_DELIVER_MS": due_ms + number})).await;
        }
        server.set_disk_speed(Speed { bytes_per_second: 1_500_000, ..Speed::CLOUD_VOLUME });
        wait(Duration::from_millis(due_ms + 5000 - unix_ms())).await;
        assert!((1..200).contains(&client.end_of("T").await), "the queue is not behind");
        until_equal(async || client.end_of("T").await, 300).await;
        server.set_disk_speed(Speed::CLOUD_VOLUME);
        let bodies = client.bodies("T", 0, 300).await;
        assert_eq!(Vec::from_iter(bodies.iter().map(|body| body.trim_end())), numbers(0..300));
    });
}

#[test]
#[ignore = "long"]
fn a_rocketmq_queue_that_is_far_behind_keeps_its_order_and_delays_no_other_tenant() {
    script_with_seeds(0..1, async || {
        runtime::simulation::speed_up_network();
        let server = standalone("--rocketmq journalCommitOnIoThreads=false").await;
        server.put("tenants/quiet", json!({"allowedClusters": ["standalone"]})).await;
        server.put("namespaces/quiet/ns", ()).await;
        let (mut client, due_ms) = (server.rocketmq().await, unix_ms() + 60_000);
        client.send("quiet|ns%t", "first", Value::Null).await;
        for number in 0..2400 {
            client.send("T", &format!("{number:<10}"), json!({"TIMER_DELIVER_MS": due_ms})).await;
        }
        client.send("quiet|ns%t", "due", json!({"TIMER_DELIVER_MS": due_ms + 1000})).await;
        // The schedule is read in a few operations, but each batch of the queue needs a commit.
        server.set_disk_speed(Speed { operations_per_second: 20, ..Speed::CLOUD_VOLUME });
        wait(Duration::from_millis(due_ms - unix_ms())).await;
        assert_eq!(client.bodies("quiet|ns%t", 1, 1).await, ["due"]);
        let late_ms = unix_ms().saturating_sub(due_ms + 1000);
        assert!(late_ms < 1000, "{late_ms} ms late");
        assert!(client.end_of("T").await < 1200, "the queue is not behind");
        until_equal(async || client.end_of("T").await, 2400).await;
        server.set_disk_speed(Speed::CLOUD_VOLUME);
        let bodies = client.bodies("T", 0, 2400).await;
        assert_eq!(Vec::from_iter(bodies.iter().map(|body| body.trim_end())), numbers(0..2400));
    });
}

#[test]
#[ignore = "long"]
fn a_rocketmq_tenant_that_may_keep_no_more_due_messages_delays_no_other() {
    // The memory of the smallest node has room for about 21 000 positions of one tenant.
    const COUNT: usize = 24_000;
    script_with_seeds(0..1, async || {
        // A node stops, and a topic lacks its bookie.
        announce_fault(warnings::ABSENT_NODE);
        runtime::simulation::speed_up_network();
        let nodes: [Server; 4] = nodes("rocketmqListeners=rocketmq://HOST:9876 --memory-limit=128M").await;
        let (server, partition) = (&nodes[0], "public/wide/T-partition-0");
        let four = json!({"bookkeeperEnsemble": 4, "bookkeeperWriteQuorum": 4, "bookkeeperAckQuorum": 4});
        server.put("namespaces/public/wide", json!({"persistence": four})).await;
        server.put("persistent/public/wide/T/partitions", 1).await;
        server.subscribe(partition, "s").await.close().await;
        let (mut client, due_ms) = (server.rocketmq().await, unix_ms() + 300_000);
        client.retries = 100;
        for body in numbers(0..COUNT) {
            client.send("public|wide%T", &body, json!({"TIMER_DELIVER_MS": due_ms})).await;
        }
        server.put("namespaces/public/wide/unload", ()).await;
        nodes[3].stop().await;
        wait(10 * SECOND).await;

        let mut quiet = server.rocketmq().await;
        quiet.retries = 100;
        quiet.send("other", "first", Value::Null).await;
        quiet.send("other", "due", json!({"TIMER_DELIVER_MS": due_ms + 700})).await;
        assert!(unix_ms() < due_ms, "the messages are due too early");
        wait(Duration::from_millis(due_ms - unix_ms())).await;
        // The earlier connection has been closed as idle.
        assert_eq!(server.rocketmq().await.bodies("other", 1, 1).await, ["due"]);
        let late_ms = unix_ms().saturating_sub(due_ms + 700);
        assert!(late_ms < 1000, "{late_ms} ms late");

        server.delete("namespaces/public/wide/persistence").await;
        wait(SECOND).await;
        let (consumer, mut missing) = (server.subscribe(partition, "s").await, BTreeSet::from_iter(numbers(0..COUNT)));
        while !missing.is_empty() {
            missing.remove(&consumer.take(1).await[0]);
        }
    });
}

#[test]
fn only_a_broker_sends_due_messages_without_waiting_and_the_next_producer_pays_for_them() {
    script(async || {
        let server = standalone(TOKENS).await;
        server.put(&topic("t"), ()).await;
        server.post(&topic("t/permissions/user"), ["produce"]).await;
        server.post(&topic("t/publishRate"), json!({"publishThrottlingRateInMsg": 10})).await;
        wait(2 * SECOND).await;
        // The superuser stands for another broker.
        for (role, seconds) in [("admin", 0..1), ("user", 7..12)] {
            let options = ClientOptions { credentials: Credentials::token(token(role)), ..ClientOptions::default() };
            let client = Client::new(format!("pulsar://{}:6650", server.host()).parse().unwrap(), options);
            let properties = vec![("hulse.releases-due".to_owned(), "true".to_owned())];
            let options = ProducerOptions { batching: None, properties, ..ProducerOptions::default() };
            let (producer, began) = (client.producer("t", options).await.unwrap(), Instant::now());
            producer.publish(numbers(0..50)).await;
            assert!(seconds.contains(&began.elapsed().as_secs()), "{role}: {:?}", began.elapsed());
            client.close().await;
        }
    });
}

#[test]
fn many_rocketmq_queues_with_a_limit_of_producers_delay_no_other() {
    script(async || {
        announce("cannot release a delayed or committed message");
        let (server, held) = (standalone("--rocketmq").await, "persistent/rocketmq/default/held");
        let mut client = server.rocketmq().await;
        client.send("other", "first", Value::Null).await;
        server.put(&format!("{held}/partitions"), 16).await;
        server.subscribe("rocketmq/default/held", "s").await.close().await;
        let due_ms = unix_ms() + 20_000;
        // These are more than the releaser holds, and the client keeps a producer on each queue.
        for queue in (0..16).cycle().take(16 * 70) {
            assert_eq!(client.try_send("held", queue, "held", json!({"TIMER_DELIVER_MS": due_ms})).await, 0);
        }
        server.post(&format!("{held}/maxProducers"), 1).await;
        client.send("other", "due", json!({"TIMER_DELIVER_MS": due_ms + 500})).await;
        assert_eq!(client.bodies("other", 1, 1).await, ["due"]);
        assert!(unix_ms() < due_ms + 1000, "{} ms late", unix_ms() - due_ms - 500);
        assert_eq!(client.end_of("held").await, 0);
        server.delete(&format!("{held}/maxProducers")).await;
        until_equal(async || client.end_of("held").await, 70).await;
    });
}
