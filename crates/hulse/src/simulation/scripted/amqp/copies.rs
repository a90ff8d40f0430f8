//! What a client writes or copies discards nothing: `x-death`, a publish time, or the property `expires-at`.

use runtime::simulation::Process;

use super::{NONE, dead_letters_to, declare_delayed_exchange, delayed};
use crate::simulation::protocols::amqp::*;
use crate::simulation::script::*;

const CYCLES: &str = "hulse_amqp_dead_letter_cycles_total";

fn waiting_for(queue: &str, ttl_ms: u32) -> Value {
    let mut arguments = dead_letters_to(queue);
    arguments["x-message-ttl"] = json!(ttl_ms);
    arguments
}

/// Returns the queue and the count of each death.
fn deaths(content: &Content) -> Value {
    content.headers["x-death"].as_array().unwrap().iter().map(|death| json!([death["queue"], death["count"]])).collect()
}

/// Publishes with a Pulsar producer whose clock is two hours slow.
async fn publish_with_slow_clock(server: &Server, queue: &'static str, text: &'static str) {
    let (server, (done, is_done)) = (server.clone(), tokio::sync::oneshot::channel());
    let producer = Process::start([10, 9, 9, 9].into(), async move {
        server.publish(queue, [text]).await;
        done.send(()).unwrap();
    });
    producer.set_clock_behind(2 * HOUR);
    is_done.await.unwrap();
}

#[test]
fn a_job_that_is_published_again_with_its_headers_arrives_in_every_round() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("long", waiting_for("short", 2000)).await;
        channel.declare("short", waiting_for("work", 1000)).await;
        channel.declare("work", NONE).await;
        channel.consume("work").await;
        let mut job = Content::new("job");
        for _ in 0..4 {
            channel.try_publish("", "long", &job).await.unwrap();
            job = channel.delivery().await.content;
            assert_eq!(deaths(&job), json!([["short", 1], ["long", 1]]));
        }
        channel.try_publish("", "work", &job).await.unwrap();
        assert_eq!(channel.delivery().await.content.headers, job.headers);
        assert_eq!(server.metric(CYCLES, &[]).await, 0.0);
    });
}

#[test]
fn a_real_cycle_is_cut_counted_and_logged() {
    script(async || {
        announce("dead letters return to a queue in which they have died");
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("a", waiting_for("b", 5000)).await;
        channel.declare("b", waiting_for("a", 15_000)).await;
        channel.publish("a", ["first", "second"]).await;
        until_equal(async || channel.ready("b").await, 2).await;
        // A crash before the acknowledgements are written would repeat the dead letters.
        wait(3 * SECOND).await;
        server.crash().await;
        let mut channel = server.amqp().await;
        wait(20 * SECOND).await;
        assert_eq!([channel.ready("a").await, channel.ready("b").await], [0, 0]);
        assert_eq!(server.metric(CYCLES, &[]).await, 2.0);
    });
}

#[test]
fn a_dead_letter_keeps_its_deaths_in_a_delayed_exchange() {
    script(async || {
        let mut channel = standalone("--amqp").await.amqp().await;
        declare_delayed_exchange(&mut channel, "later").await;
        channel.declare("q", json!({"x-dead-letter-exchange": "later"})).await;
        channel.bind("q", "later", "q").await;
        channel.consume("q").await;
        channel.try_publish("", "q", &delayed("job", json!(1000))).await.unwrap();
        for _ in 0..2 {
            let tag = channel.delivery().await.tag;
            channel.reject(tag).await;
        }
        assert_eq!(deaths(&channel.delivery().await.content), json!([["q", 2]]));
    });
}

#[test]
fn a_ttl_goes_by_the_time_of_the_broker_for_the_consumers_of_every_node() {
    script(async || {
        let nodes: [Server; 3] = nodes("--amqp").await;
        let mut channel = nodes[0].amqp().await;
        channel.declare("dead", NONE).await;
        channel.declare("q", waiting_for("dead", 30_000)).await;
        for node in &nodes {
            publish_with_slow_clock(node, "q", "alive").await;
            wait(3 * SECOND).await;
            let mut worker = node.amqp().await;
            worker.consume("q").await;
            let delivery = worker.delivery().await;
            assert_eq!(delivery.content.body, "alive");
            // The consumer has a permit, so it is its own node that finds the message expired.
            wait(30 * SECOND).await;
            worker.requeue(delivery.tag).await;
            assert!(worker.deliveries().await.is_empty());
            worker.close().await;
        }
        publish_with_slow_clock(&nodes[0], "q", "unread").await;
        for (seconds, expected) in [(29, [1, 3]), (3, [0, 4])] {
            wait(seconds * SECOND).await;
            assert_eq!([channel.ready("q").await, channel.ready("dead").await], expected);
        }
        announce_the_final_stop();
    });
}

#[test]
fn an_expiry_that_a_pulsar_client_has_copied_is_only_a_header() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        channel.declare("q", NONE).await;
        channel.declare("failed", dead_letters_to("q")).await;
        let reader = server.subscribe("q", "copy").await;
        channel.try_publish("", "q", &Content { expiration: Some("1000".into()), ..Content::new("") }).await.unwrap();
        let mut copy = message("copy");
        copy.properties = reader.next_message().await.properties;
        server.producer("failed").await.send(copy).await.unwrap();
        wait(10 * SECOND).await;
        assert_eq!([channel.ready("q").await, channel.ready("failed").await], [0, 1]);
        let Content { body, headers, expiration } = channel.get("failed").await.unwrap().content;
        assert_eq!((&*body, headers["expires-at"].is_string(), expiration), ("copy", true, None));
    });
}
