//! What a queue knows about earlier deliveries: the flag `redelivered`, the counts, and delayed retries.

use client::{ConsumerOptions, ProducerOptions, SubscriptionType};
use metadata::Expected;

use super::{NONE, dead_letters_to};
use crate::simulation::protocols::amqp::*;
use crate::simulation::script::*;

const TOPIC: &str = "persistent/public/default/q";

fn retrying(kind: &str, min_seconds: u64, max_seconds: u64) -> Value {
    json!({
        "x-queue-type": "quorum", "x-delayed-retry-type": kind, "x-delayed-retry-min": min_seconds * 1000,
        "x-delayed-retry-max": max_seconds * 1000,
    })
}

async fn worker(server: &Server) -> Channel {
    let mut channel = server.amqp().await;
    channel.consume("q").await;
    channel
}

/// Returns how often a message has come back, and how often it has failed.
fn counts(delivery: &Delivery) -> [u64; 2] {
    ["x-acquired-count", "x-delivery-count"].map(|name| delivery.content.headers[name].as_u64().unwrap_or(0))
}

/// Returns the next delivery, and the whole seconds from `since` until then.
async fn next(worker: &mut Channel, since: Instant) -> (Delivery, u64) {
    (worker.delivery().await, since.elapsed().as_secs())
}

async fn restart(server: &Server) {
    server.stop().await;
    server.start().await;
}

async fn redelivered(server: &Server) -> Vec<bool> {
    let mut working = worker(server).await;
    // After a restart, the first delivery waits for the workers that held messages.
    let first = working.delivery().await;
    [first].into_iter().chain(working.deliveries().await).map(|delivery| delivery.is_redelivered).collect()
}

#[test]
fn only_what_a_client_may_have_had_is_redelivered() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("q", NONE).await;
        channel.publish("q", ["a", "b", "c", "d"]).await;
        restart(&server).await;
        let mut channel = server.amqp().await;
        let [returned, held] = [channel.get("q").await.unwrap(), channel.get("q").await.unwrap()];
        assert!(!returned.is_redelivered && !held.is_redelivered);
        channel.requeue(returned.tag).await;
        assert_eq!(channel.ready("q").await, 3);
        restart(&server).await;
        assert_eq!(redelivered(&server).await, [true, true, false, false]);

        let mut holding = worker(&server).await;
        holding.publish("q", ["e"]).await;
        assert_eq!(holding.bodies(5).await.len(), 5);
        server.crash().await;
        assert_eq!(redelivered(&server).await, [true; 5]);
    });
}

#[test]
fn the_type_of_a_delayed_retry_says_which_returns_wait() {
    // The seconds after a rejection, a nack, a rejection, and the end of the connection.
    for (kind, expected) in [("all", [4, 4, 8, 10]), ("failed", [4, 0, 8, 10]), ("returned", [0, 4, 0, 0])] {
        script(async move || {
            let server = standalone("--amqp").await;
            let mut channel = server.amqp().await;
            channel.declare("q", retrying(kind, 4, 10)).await;
            channel.publish("q", ["job"]).await;
            let mut working = worker(&server).await;
            let mut tag = working.delivery().await.tag;
            for (step, expected_counts) in [[1, 1], [2, 1], [3, 2], [4, 3]].into_iter().enumerate() {
                let began = Instant::now();
                match step {
                    1 => working.requeue(tag).await,
                    3 => working = worker(&server).await,
                    _ => working.fail(tag).await,
                }
                let (delivery, seconds) = next(&mut working, began).await;
                assert_eq!((seconds, counts(&delivery)), (expected[step], expected_counts), "{kind}, step {step}");
                tag = delivery.tag;
            }
        });
    }
}

#[test]
fn only_failures_count_towards_the_limit_of_a_quorum_queue() {
    script(async || {
        let server = standalone("--amqp").await;
        let (mut channel, mut arguments) = (server.amqp().await, dead_letters_to("dead"));
        arguments["x-queue-type"] = "quorum".into();
        arguments["x-delivery-limit"] = 1.into();
        channel.declare("dead", NONE).await;
        channel.declare("q", arguments).await;
        channel.publish("q", ["job"]).await;
        let mut working = worker(&server).await;
        for round in 0..30 {
            let delivery = working.delivery().await;
            assert_eq!(counts(&delivery), [round, u64::from(round > 9)]);
            if round == 9 || round == 29 {
                working.fail(delivery.tag).await
            } else {
                working.requeue(delivery.tag).await
            }
        }
        until_equal(async || channel.ready("dead").await, 1).await;
        assert!(working.deliveries().await.is_empty());
    });
}

#[test]
fn a_waiting_retry_is_overtaken_and_survives_moves_restarts_and_crashes() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("q", retrying("all", 60, 60)).await;
        channel.publish("q", ["job"]).await;
        let mut working = worker(&server).await;
        let mut tag = working.delivery().await.tag;
        for (failures, event) in (1..).zip(["move", "restart", "crash"]) {
            let began = Instant::now();
            working.fail(tag).await;
            wait(10 * SECOND).await;
            match event {
                "move" => server.put(&format!("{TOPIC}/unload"), ()).await,
                "restart" => restart(&server).await,
                _ => server.crash().await,
            }
            if event != "move" {
                working = worker(&server).await;
            }
            let shown = server.get("/api/queues/%2F/q").await;
            assert_eq!(
                json!([shown["messages"], shown["messages_ready"], shown["messages_delayed"]]),
                json!([1, 0, 1])
            );
            server.amqp().await.publish("q", ["other"]).await;
            let other = working.delivery().await;
            assert_eq!((&*other.content.body, other.is_redelivered), ("other", false));
            working.acknowledge(other.tag).await;
            let (delivery, seconds) = next(&mut working, began).await;
            assert!((60..=61).contains(&seconds), "{seconds} s with a {event}");
            assert_eq!(counts(&delivery), [failures; 2]);
            tag = delivery.tag;
        }
    });
}

#[test]
fn waiting_retries_take_room_in_a_queue_that_rejects_its_overflow() {
    // A message takes a little more than its body.
    for (limit, value) in [("x-max-length", 5), ("x-max-length-bytes", 55_000)] {
        script(async move || {
            let server = standalone("--amqp").await;
            let (mut channel, mut arguments) = (server.amqp().await, retrying("all", 60, 60));
            arguments[limit] = value.into();
            arguments["x-overflow"] = "reject-publish".into();
            channel.declare("q", arguments).await;
            let (mut working, job) = (worker(&server).await, Content::new(&"x".repeat(10_000)));
            for _ in 0..5 {
                channel.try_publish("", "q", &job).await.unwrap();
                let tag = working.delivery().await.tag;
                working.fail(tag).await;
                wait(2 * SECOND).await;
            }
            assert_eq!(channel.try_publish("", "q", &job).await, Err(0), "{limit}");
            let tag = working.delivery().await.tag;
            working.acknowledge(tag).await;
            assert_eq!(channel.try_publish("", "q", &job).await, Ok(()), "{limit}");
        });
    }
}

#[test]
fn a_backlog_keeps_its_counts_and_delays_through_an_outage_with_a_restart() {
    script(async || {
        let (server, count) = (standalone("--amqp").await, 2500);
        let mut channel = server.amqp().await;
        channel.declare("q", retrying("all", 100, 100)).await;
        let mut publisher = Channel::transactional(server.host(), "/").await;
        publisher.publish("q", (0..count).map(|number| number.to_string())).await;
        publisher.commit().await;
        let (mut working, began) = (worker(&server).await, Instant::now());
        for _ in 0..count {
            let tag = working.delivery().await.tag;
            working.fail(tag).await;
        }
        wait(SECOND).await;
        restart(&server).await;
        let mut working = worker(&server).await;
        for number in 0..count {
            let (delivery, seconds) = next(&mut working, began).await;
            assert!(seconds >= 100 && counts(&delivery) == [1, 1], "{delivery:?} after {seconds} s");
            assert_eq!(delivery.content.body, number.to_string());
        }
    });
}

#[test]
fn a_policy_delays_the_retries_of_a_batch_and_a_purge_ends_them() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("q", json!({"x-queue-type": "quorum"})).await;
        let policy = json!({"pattern": "", "definition": {"delayed-retry-type": "all", "delayed-retry-min": 5000}});
        assert_eq!(server.call("PUT", "/api/policies/%2F/p", &policy).await.0, 201);
        assert_eq!(server.get("/api/queues/%2F/q").await["effective_policy_definition"], policy["definition"]);
        let producer = server.pulsar().producer("q", ProducerOptions::default()).await.unwrap();
        join_all(["done", "failing"].map(|text| producer.send(message(text)))).await;
        assert_eq!(channel.ready("q").await, 1, "the two messages are one batch");

        let mut working = worker(&server).await;
        let ([done, failing], began) = ([working.delivery().await, working.delivery().await], Instant::now());
        working.fail(failing.tag).await;
        working.acknowledge(done.tag).await;
        let (again, seconds) = next(&mut working, began).await;
        assert_eq!((&*again.content.body, seconds, counts(&again)), ("failing", 5, [1, 1]));
        working.fail(again.tag).await;
        wait(SECOND).await;
        assert_eq!(server.call("DELETE", "/api/queues/%2F/q?if-empty=true", ()).await.0, 400);
        channel.purge("q").await;
        wait(10 * SECOND).await;
        assert!(working.deliveries().await.is_empty());
    });
}

#[test]
fn a_worker_on_another_node_has_the_same_retries() {
    script(async || {
        let nodes: [Server; 3] = nodes("--amqp").await;
        let mut channel = nodes[0].amqp().await;
        channel.declare("q", retrying("all", 4, 60)).await;
        let owner = nodes[0].get(&format!("/lookup/v2/topic/{TOPIC}")).await["brokerUrl"].to_string();
        let mut working = worker(nodes.iter().find(|node| !owner.contains(&node.host().to_string())).unwrap()).await;
        channel.publish("q", ["job"]).await;
        let mut tag = working.delivery().await.tag;
        for (is_failure, expected) in [(false, (4, [1, 0])), (true, (4, [2, 1])), (true, (8, [3, 2]))] {
            let began = Instant::now();
            if is_failure {
                working.fail(tag).await
            } else {
                working.requeue(tag).await
            }
            let (delivery, seconds) = next(&mut working, began).await;
            assert_eq!((seconds, counts(&delivery)), expected);
            tag = delivery.tag;
        }
    });
}

#[test]
fn a_message_that_succeeds_or_fails_for_a_pulsar_consumer_stores_no_attempt() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("q", retrying("all", 4, 4)).await;
        let options = ConsumerOptions { subscription_type: SubscriptionType::Shared, ..ConsumerOptions::default() };
        let consumer = server.subscribe_with("q", "pulsar", options).await;
        channel.publish("q", ["job"]).await;
        let mut working = worker(&server).await;
        let tag = working.delivery().await.tag;
        working.acknowledge(tag).await;
        consumer.negative_acknowledge(consumer.next_message().await.id()).unwrap();
        assert_eq!(consumer.next_message().await.redelivery_count(), 1);
        server.put(&format!("{TOPIC}/unload"), ()).await;
        assert_eq!(consumer.next_message().await.redelivery_count(), 0);
        let cursors = server.get(&format!("{TOPIC}/internalStats")).await["cursors"].to_string();
        assert!(cursors.contains("hulse.queue-1.") && !cursors.contains("hulse.attempts-1."), "{cursors}");
    });
}

#[test]
fn until_the_upgrade_is_finalized_each_return_is_a_failure_and_is_stored_as_before() {
    script(async || {
        let [node] = nodes("--amqp").await;
        node.store().delete(cluster_version::NODE, Expected::Any).await.unwrap();
        announce_fault(warnings::ABSENT_NODE);
        restart(&node).await;
        let mut channel = node.amqp().await;
        channel.declare("q", retrying("all", 4, 60)).await;
        channel.publish("q", ["job"]).await;
        let mut working = worker(&node).await;
        let mut tag = working.delivery().await.tag;
        for (expected, stored) in [((0, [0, 1]), "hulse.queue-1.returns."), ((4, [2, 1]), "hulse.attempts-1.")] {
            let began = Instant::now();
            working.requeue(tag).await;
            let (delivery, seconds) = next(&mut working, began).await;
            assert_eq!((seconds, counts(&delivery)), expected);
            tag = delivery.tag;
            node.put(&format!("{TOPIC}/unload"), ()).await;
            let cursors = node.get(&format!("{TOPIC}/internalStats")).await["cursors"].to_string();
            let forms =
                ["hulse.queue-1.returns.", "hulse.attempts-1."].into_iter().filter(|form| cursors.contains(form));
            assert_eq!(Vec::from_iter(forms), [stored]);
            assert_eq!(node.call("POST", "hulse/cluster-version", ()).await.0, 200);
            wait(10 * SECOND).await;
        }
    });
}
