//! The conditions of topics, groups, tenants and replication.

use std::cell::Cell;

use super::*;
use crate::simulation::protocols::kafka::Routed;

const POLICIES: &str = "namespaces/public/default";
const LIMITS: &str = "tenants/public/limits";

#[test]
fn a_backlog_is_near_its_quotas_until_they_are_raised_or_it_is_drained() {
    script(async || {
        let server = standalone("backlogQuotaCheckIntervalInSeconds=5 preciseTimeBasedBacklogQuotaCheck=true").await;
        let set_quota = async |kind: &str, bytes: i64, seconds: i64| {
            let quota = json!({"limitSize": bytes, "limitTime": seconds, "policy": "producer_exception"});
            server.post(&format!("{POLICIES}/backlogQuota?backlogQuotaType={kind}"), quota).await;
        };
        let consumer = server.subscribe("t", "s").await;
        server.publish("t", ["x".repeat(6000)]).await;
        set_quota("destination_storage", 10_000, -1).await;
        server.cures(&[list::SIZE_QUOTA], set_quota("destination_storage", 20_000, -1)).await;
        set_quota("message_age", -1, 60).await;
        server.cures(&[list::TIME_QUOTA], consumer.take(1)).await;
    });
}

#[test]
fn many_messages_are_unacknowledged_until_the_consumer_acknowledges_them() {
    script(async || {
        let server = standalone("").await;
        let consumer = server.subscribe_with("t", "s", ConsumerOptions { receiver_queue: 30_000, ..shared() }).await;
        let producer = server.pulsar().producer("t", ProducerOptions::default()).await.unwrap();
        for _ in 0..26 {
            assert!(join_all((0..1000).map(|_| producer.send(message("")))).await.iter().all(Result::is_ok));
        }
        server.cures(&[list::UNACKED], consumer.take(26_000)).await;
    });
}

#[test]
fn a_message_is_redelivered_until_it_becomes_a_dead_letter_which_waits_for_a_reader() {
    script(async || {
        let server = standalone("statsUpdateFrequencyInSecs=5").await;
        let options = ConsumerOptions { redelivery_delay: 100 * MILLISECOND, ..shared() };
        let consumer = server.subscribe_with("t", "s", options).await;
        server.publish("t", ["always fails"]).await;
        let has_policy = Cell::new(false);
        let consume = async || {
            let id = consumer.next_message().await.id();
            if has_policy.get() {
                server.publish("t-s-DLQ", ["always fails"]).await;
                consumer.acknowledge(id).unwrap();
            } else {
                consumer.negative_acknowledge(id).unwrap();
            }
        };
        repeating(consume, server.cures(&[list::REDELIVERY], async { has_policy.set(true) })).await;
        let from_start = ConsumerOptions { initial_position: client::InitialPosition::Earliest, ..shared() };
        let read = async {
            let reader = server.subscribe_with("t-s-DLQ", "s", from_start).await;
            reader.take(1).await;
            reader.close().await;
        };
        server.cures(&[list::DEAD_LETTERS_UNREAD], read).await;
    });
}

#[test]
fn a_delay_exceeds_the_ttl_until_that_is_removed() {
    script(async || {
        let server = standalone("").await;
        let ttl = format!("{POLICIES}/messageTTL");
        server.post(&ttl, HOUR.as_secs()).await;
        server.subscribe("t", "s").await.close().await;
        let deliver_at_ms = Some(unix_ms() + DAY.as_millis() as u64);
        server.producer("t").await.send(client::OutgoingMessage { deliver_at_ms, ..message("x") }).await.unwrap();
        server.cures(&[list::DELAYS_EXCEED_TTL], server.delete(&ttl)).await;
    });
}

#[test]
fn a_kafka_group_lags_and_stands_still_until_its_consumer_returns() {
    script(async || {
        let server = standalone("--kafka").await;
        let mut kafka = server.kafka().await;
        kafka.create("t", "").await;
        kafka.produce_at("t", &vec![unix_ms() as i64; 6000], "x").await;
        let mut group = Routed::new(server.host(), "t", "g");
        group.commit(1).await;
        leap(10 * MINUTE).await;
        server.cures(&[list::KAFKA_LAG, list::KAFKA_STALL], group.commit(6000)).await;
    });
}

#[test]
fn a_tenant_is_at_its_limits_until_they_are_raised() {
    script(async || {
        let server = standalone("").await;
        let producer = server.producer("t").await;
        server.post(LIMITS, json!({"topics": 1, "publishRateInMsgs": 2})).await;
        let publish = async || _ = tokio::join!(producer.publish(["x"]), wait(100 * MILLISECOND));
        let raise = server.post(LIMITS, json!({"topics": 100, "publishRateInMsgs": 100}));
        repeating(publish, server.cures(&[list::TENANT_LIMIT, list::TENANT_RATE], raise)).await;
    });
}

#[test]
fn replication_is_cut_and_delayed_until_the_url_is_corrected() {
    script(async || {
        let east = standalone("clusterName=east").await;
        let west = standalone("clusterName=west").await;
        announce("cannot replicate; the messages are kept");
        announce("connection lost");
        let urls = |port: u16| {
            let host = west.host();
            json!({"serviceUrl": format!("http://{host}:8080"), "brokerServiceUrl": format!("pulsar://{host}:{port}")})
        };
        assert_eq!(east.call("PUT", "clusters/west", urls(6649)).await.0, 200);
        east.post("tenants/public", json!({"allowedClusters": ["east", "west"]})).await;
        assert_eq!(east.call("POST", &format!("{POLICIES}/replication"), ["east", "west"]).await.0, 200);
        let consumer = west.subscribe("t", "s").await;
        east.publish("t", ["x"]).await;
        let correct = async { assert!(east.call("POST", "clusters/west", urls(6650)).await.0 < 300) };
        east.cures(&[list::REPLICATION_CUT, list::REPLICATION_DELAY], correct).await;
        assert_eq!(consumer.take(1).await, ["x"]);
    });
}
