//! The quotas, retention and rates of a namespace.

use super::*;

/// The error with which Kafka's clients are told to send a batch again later.
const LATER: &str = "KafkaStorageError";

#[test]
fn a_publish_rate_holds_for_large_batches_and_for_clients_that_connect_again() {
    const RATE: usize = 2;
    for protocol in PROTOCOLS {
        script(async move || {
            let server = standalone(ALL_PROTOCOLS).await;
            server.post("namespaces/public/default/publishRate", json!({"publishThrottlingRateInMsg": RATE})).await;
            protocol.prepare(&server).await;
            let has_batches = !matches!(protocol, Protocol::Mqtt | Protocol::Amqp);
            let batch = vec!["x"; if has_batches { 12 * RATE } else { 1 }];
            let mut publisher = protocol.publisher(&server).await;
            for connects_again in [false, true] {
                let (began, mut stored) = (Instant::now(), 0);
                while began.elapsed() < if has_batches { 30 * SECOND } else { 8 * SECOND } {
                    if connects_again {
                        publisher = protocol.publisher(&server).await;
                    }
                    match publisher.send(&batch).await {
                        Ok(()) => stored += batch.len(),
                        Err(error) => {
                            assert_eq!(error, LATER);
                            wait(SECOND).await;
                        }
                    }
                    // A second's worth passes at once, and the last batch is still owed.
                    let allowed = RATE as f64 * (began.elapsed().as_secs_f64() + 1.1) + batch.len() as f64;
                    assert!(stored as f64 <= allowed, "{protocol:?}: {stored} in {:?}", began.elapsed());
                }
                let least = 0.85 * RATE as f64 * began.elapsed().as_secs_f64() - batch.len() as f64;
                assert!(stored as f64 >= least, "{protocol:?}: only {stored} in {:?}", began.elapsed());
            }
        });
    }
}

#[test]
fn the_retention_size_of_a_namespace_bounds_a_topic_of_kafka() {
    const MIB: u64 = 1 << 20;
    script(async || {
        let server = standalone("--kafka").await;
        let quota = json!({"limitSize": MIB / 2, "limitTime": -1, "policy": "producer_exception"});
        server.post("namespaces/public/default/backlogQuota", quota).await;
        let retention = json!({"retentionTimeInMinutes": -1, "retentionSizeInMB": 1});
        server.post("namespaces/public/default/retention", retention).await;
        Protocol::Kafka.prepare(&server).await;
        let (mut publisher, text) = (Protocol::Kafka.publisher(&server).await, "x".repeat(MIB as usize / 2));
        for sent in 1..=16 {
            publisher.send(&[&text]).await.unwrap();
            wait(5 * SECOND).await;
            let stored = server.get(&topic("Kafka-partition-0/stats")).await["storageSize"].as_u64().unwrap();
            assert!((MIB.min(sent * MIB / 2)..3 * MIB).contains(&stored), "{stored} bytes after {sent} messages");
        }
    });
}

#[test]
fn a_quota_by_age_refuses_producers_while_the_ledger_is_still_open() {
    script(async || {
        let server = standalone("backlogQuotaCheckIntervalInSeconds=5").await;
        let quota = json!({"limitSize": -1, "limitTime": 10, "policy": "producer_exception"});
        server.post("namespaces/public/default/backlogQuota?backlogQuotaType=message_age", quota).await;
        let (consumer, producer) = (server.subscribe("t", "s").await, server.producer("t").await);
        producer.publish(["a", "b"]).await;
        wait(9 * SECOND).await;
        assert_eq!(refusal(&server, "t").await, None);
        producer.publish(["c"]).await;
        wait(7 * SECOND).await;
        assert!(producer.send(message("refused")).await.is_err());
        // The age is that of the first message that is left.
        for (text, is_refused) in [("a", true), ("b", false)] {
            assert_eq!(consumer.take(1).await, [text]);
            wait(SECOND / 2).await;
            let found = refusal(&server, "t").await;
            assert_eq!(found.is_some_and(|error| error.contains("backlog quota exceeded")), is_refused, "after {text}");
        }
        assert_eq!(consumer.take(1).await, ["c"]);
    });
}
