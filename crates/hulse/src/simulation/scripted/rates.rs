//! Rates: as much passes as the limit says, in messages and in bytes, and also in batches.

use std::cell::RefCell;

use client::{Batching, Producer, ProducerOptions};
use tokio::time::timeout;

use crate::simulation::script::*;

/// Messages a second. They have 1000 bytes, so that a limit in bytes comes to nearly the same.
const RATE: u32 = 50;
const MESSAGE_BYTES: u32 = 1000;
/// The messages of one burst and of five more seconds.
const COUNT: u32 = 6 * RATE;
const BATCH: u32 = 10;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Unit {
    Messages,
    Bytes,
}

/// Each unit is limited in the namespace of its name, which has a topic for each size of batches.
const CASES: [(Unit, u32); 4] = [(Unit::Messages, 1), (Unit::Messages, BATCH), (Unit::Bytes, 1), (Unit::Bytes, BATCH)];

/// `key` begins the names of the policy's fields.
async fn limit_namespaces(server: &Server, policy: &str, key: &str) {
    for (unit, field, limit) in [(Unit::Messages, "Msg", RATE), (Unit::Bytes, "Byte", RATE * MESSAGE_BYTES)] {
        let mut body = json!({format!("{key}ThrottlingRateIn{field}"): limit});
        if key == "dispatch" {
            body["ratePeriodInSecond"] = json!(1);
        }
        server.put(&format!("namespaces/public/{unit:?}"), ()).await;
        server.post(&format!("namespaces/public/{unit:?}/{policy}"), body).await;
    }
}

async fn producer(server: &Server, topic: &str, batch: u32) -> Producer {
    let batching = (batch > 1).then(|| Batching { max_messages: batch, ..Batching::default() });
    server.pulsar().producer(topic, ProducerOptions { batching, ..ProducerOptions::default() }).await.unwrap()
}

/// Sends this many messages at once, and notes when each is confirmed.
async fn flood(producer: &Producer, count: u32, confirmed_at: &RefCell<Vec<Instant>>) {
    let send = async |_| {
        producer.send(message(&"x".repeat(MESSAGE_BYTES as usize))).await.unwrap();
        confirmed_at.borrow_mut().push(Instant::now());
    };
    join_all((0..count).map(send)).await;
}

/// A second's worth may pass at once, the last batch is still owed, and metadata adds up to 6 % to a message's bytes.
fn check_rate((unit, batch): (Unit, u32), count: usize, took: Duration) {
    let allowed = f64::from(RATE) * (took.as_secs_f64() + 1.0);
    let least = 0.95 * allowed / if unit == Unit::Bytes { 1.06 } else { 1.0 };
    let range = least..=1.05 * allowed + f64::from(batch);
    assert!(range.contains(&(count as f64)), "{unit:?} in batches of {batch}: {count} in {took:?}");
}

#[test]
fn publishing_goes_as_fast_as_it_may() {
    script(async || {
        let server = standalone("").await;
        limit_namespaces(&server, "publishRate", "publish").await;
        for (unit, batch) in CASES {
            let (producer, began) =
                (producer(&server, &format!("public/{unit:?}/t{batch}"), batch).await, Instant::now());
            flood(&producer, COUNT, &RefCell::default()).await;
            check_rate((unit, batch), COUNT as usize, began.elapsed());
        }
        let stats = server.get("persistent/public/Messages/t1/stats").await;
        assert!(stats["publishRateLimitedTimes"].as_u64() >= Some(1));
    });
}

#[test]
fn dispatching_goes_as_fast_as_it_may() {
    for policy in ["dispatchRate", "subscriptionDispatchRate"] {
        script(async move || {
            let server = standalone("").await;
            limit_namespaces(&server, policy, "dispatch").await;
            for (unit, batch) in CASES {
                let topic = format!("public/{unit:?}/t{batch}");
                server.subscribe(&topic, "s").await.close().await;
                flood(&producer(&server, &topic, batch).await, COUNT, &RefCell::default()).await;
                let began = Instant::now();
                server.subscribe(&topic, "s").await.take(COUNT as usize).await;
                check_rate((unit, batch), COUNT as usize, began.elapsed());
            }
        });
    }
}

#[test]
fn a_resource_group_is_shared_and_a_raised_limit_is_felt_within_a_second() {
    script(async || {
        let server = standalone("").await;
        server.put("resourcegroups/g", json!({"publishRateInMsgs": RATE})).await;
        for namespace in ["one", "two"] {
            server.put(&format!("namespaces/public/{namespace}"), ()).await;
            server.post(&format!("namespaces/public/{namespace}/resourcegroup/g"), ()).await;
        }
        let (one, two) = (server.producer("public/one/t").await, server.producer("public/two/t").await);
        let confirmed_at = RefCell::default();
        let raise = async {
            wait(6 * SECOND).await;
            let before = Vec::len(&confirmed_at.borrow());
            check_rate((Unit::Messages, 1), before, 6 * SECOND);
            server.put("resourcegroups/g", json!({"publishRateInMsgs": 1_000_000})).await;
            (before, Instant::now())
        };
        let (_, _, (before, raised)) =
            tokio::join!(flood(&one, COUNT, &confirmed_at), flood(&two, COUNT, &confirmed_at), raise);
        assert!(confirmed_at.take()[before + 2 * RATE as usize] < raised + SECOND);
    });
}

#[test]
fn a_rate_of_the_broker_changes_while_it_runs() {
    for key in ["dispatchThrottlingRateInByte", "dispatchThrottlingRatePerTopicInByte"] {
        script(async move || {
            let (server, setting) = (standalone("").await, format!("brokers/configuration/{key}"));
            let consumer = server.subscribe("t", "s").await;
            assert!(matches!(server.call("POST", &format!("{setting}/1"), ()).await.0, 200 | 204));
            server.publish("t", ["x".repeat(1000)]).await;
            consumer.take(1).await;
            server.publish("t", ["has to wait"]).await;
            assert!(timeout(MINUTE, consumer.receive()).await.is_err());
            assert!(matches!(server.call("DELETE", &setting, ()).await.0, 200 | 204));
            assert_eq!(timeout(20 * SECOND, consumer.take(1)).await.unwrap(), ["has to wait"]);
        });
    }
}
