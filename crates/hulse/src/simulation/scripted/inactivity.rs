//! What inactivity spares by default, and the conditions that report messages which are about to go unread.

use client::{ConsumerOptions, InitialPosition, OutgoingMessage, ProducerOptions};

use crate::simulation::script::*;

const CONFIGURED: [&str; 4] = ["granted", "limited", "typed", "with-properties"];

async fn listed(server: &Server) -> Vec<String> {
    let all = server.get("persistent/public/default").await;
    let names = all.as_array().unwrap().iter().filter_map(|name| name.as_str()?.rsplit('/').next());
    let mut names = Vec::from_iter(names.filter(|name| !name.starts_with("__")).map(str::to_owned));
    names.sort();
    names
}

/// Creates the topics [`CONFIGURED`] and `plain`, and publishes to each.
async fn configure(server: &Server) {
    server.put(&topic("with-properties"), json!({"team": "billing"})).await;
    for name in ["granted", "limited", "typed", "plain"] {
        server.put(&topic(name), ()).await;
    }
    server.post(&topic("granted/permissions/app"), ["produce"]).await;
    server.post(&topic("limited/maxProducers"), 9).await;
    let schema = json!({"type": "STRING", "schema": "", "properties": {}});
    assert_eq!(server.call("POST", "schemas/public/default/typed/schema", schema).await.0, 200);
    for name in CONFIGURED.into_iter().chain(["plain"]) {
        server.publish(name, ["any"]).await;
    }
}

#[test]
fn by_default_inactivity_deletes_no_topic_that_somebody_has_configured() {
    script(async || {
        let server = standalone("").await;
        configure(&server).await;
        wait(200 * SECOND).await;
        assert_eq!(listed(&server).await, CONFIGURED);
        assert_eq!(server.metric("hulse_discarded_topics_total", &["reason=\"inactive_topic\""]).await, 1.0);

        server.put(&topic("created"), ()).await;
        server.post("namespaces/public/default/autoTopicCreation", json!({"allowAutoTopicCreation": false})).await;
        wait(200 * SECOND).await;
        assert!(listed(&server).await.contains(&"created".to_owned()));
    });
}

#[test]
fn an_explicit_setting_deletes_configured_topics_too() {
    for key in ["brokerDeleteInactiveTopicsEnabled=true", ""] {
        script(async move || {
            let server = standalone(key).await;
            if key.is_empty() {
                let policy = json!({"inactiveTopicDeleteMode": "delete_when_no_subscriptions",
                    "maxInactiveDurationSeconds": 60, "deleteWhileInactive": true});
                server.post("namespaces/public/default/inactiveTopicPolicies", policy).await;
            }
            configure(&server).await;
            wait(200 * SECOND).await;
            assert_eq!(listed(&server).await, [""; 0]);
        });
    }
}

#[test]
fn unread_dead_letters_stay_for_a_week_also_across_a_restart() {
    const KEPT: [&str; 4] = ["named-by-origin", "named-by-producer", "p-s-DLQ-partition-0", "t-s-DLQ"];
    script(async || {
        let server = standalone("brokerDeleteInactiveTopicsEnabled=true").await;
        server.put(&topic("p-s-DLQ/partitions"), 1).await;
        for name in ["t-s-DLQ", "p-s-DLQ", "plain"] {
            server.publish(name, ["dead"]).await;
        }
        let options = ProducerOptions { name: Some("t-s-consumer-DLQ".to_owned()), ..ProducerOptions::default() };
        server.pulsar().producer("named-by-producer", options).await.unwrap().publish(["dead"]).await;
        let properties = ["REAL_TOPIC", "ORIGIN_MESSAGE_ID"].map(|key| (key.to_owned(), "any".to_owned())).to_vec();
        let unbatched = ProducerOptions { batching: None, ..ProducerOptions::default() };
        let producer = server.pulsar().producer("named-by-origin", unbatched).await.unwrap();
        producer.send(OutgoingMessage { properties, ..message("dead") }).await.unwrap();
        drop(producer);
        Server::close_pulsar_clients().await;
        skip(3 * DAY).await;
        assert_eq!(listed(&server).await, KEPT);

        server.crash().await;
        for name in KEPT {
            server.trim(name).await;
        }
        skip(3 * DAY).await;
        for name in KEPT {
            assert_eq!(server.read(name).await, ["dead"], "{name}");
        }
        Server::close_pulsar_clients().await;
        skip(8 * DAY).await;
        assert_eq!(listed(&server).await, [""; 0]);
    });
}

#[test]
fn restored_dead_letters_stay_when_the_restore_is_accepted() {
    script(async || {
        let (server, restored) = (standalone("").await, topic("t-s-DLQ/subscription/hulse-restored"));
        server.put(&restored, ()).await;
        server.publish("t-s-DLQ", ["dead"]).await;
        Server::close_pulsar_clients().await;
        server.put(&topic("t-s-DLQ/unload"), ()).await;
        server.delete(&restored).await;
        server.put(&topic("t-s-DLQ/unload"), ()).await;
        server.trim("t-s-DLQ").await;
        assert_eq!(server.read("t-s-DLQ").await, ["dead"]);
    });
}

#[test]
fn a_replayed_dead_letter_does_not_override_a_retention_policy() {
    script(async || {
        let server = standalone("").await;
        let retention = json!({"retentionTimeInMinutes": 1, "retentionSizeInMB": -1});
        server.post("namespaces/public/default/retention", retention).await;
        let properties = ["REAL_TOPIC", "ORIGIN_MESSAGE_ID"].map(|key| (key.to_owned(), "any".to_owned())).to_vec();
        let unbatched = ProducerOptions { batching: None, ..ProducerOptions::default() };
        let producer = server.pulsar().producer("t", unbatched).await.unwrap();
        producer.send(OutgoingMessage { properties, ..message("replayed") }).await.unwrap();
        drop(producer);
        Server::close_pulsar_clients().await;
        skip(DAY).await;
        assert_eq!(listed(&server).await, [""; 0]);
    });
}

/// Returns the topic for which a condition is open.
async fn reported(server: &Server, condition: &str) -> Value {
    wait(5 * SECOND).await;
    server.get("alerts").await["alerts"][condition]["worst"][0]["topic"].clone()
}

#[test]
fn dead_letters_are_a_condition_until_they_are_consumed() {
    script(async || {
        let (server, condition) = (standalone("").await, "HulseDeadLettersUnread");
        server.publish("plain", ["any"]).await;
        // The producer outlasts the subscription that has kept its first dead letter.
        let (first, producer) = (server.subscribe("t-s-DLQ", "first").await, server.producer("t-s-DLQ").await);
        producer.publish(["dead"]).await;
        first.close().await;
        server.delete(&topic("t-s-DLQ/subscription/first")).await;
        producer.publish(["dead"]).await;
        drop(producer);
        Server::close_pulsar_clients().await;
        assert_eq!(reported(&server, condition).await, "persistent://public/default/t-s-DLQ");
        server.crash().await;
        wait(60 * SECOND).await;
        assert_eq!(reported(&server, condition).await, "persistent://public/default/t-s-DLQ");
        let options = ConsumerOptions { initial_position: InitialPosition::Earliest, ..ConsumerOptions::default() };
        server.subscribe_with("t-s-DLQ", "s", options).await.close().await;
        assert_eq!(reported(&server, condition).await, "persistent://public/default/t-s-DLQ");
        let consumer = server.subscribe("t-s-DLQ", "s").await;
        assert_eq!(consumer.take(2).await, ["dead"; 2]);
        consumer.close().await;
        assert_eq!(reported(&server, condition).await, Value::Null);
    });
}

#[test]
fn a_subscription_at_the_end_has_not_read_the_dead_letters_before_it() {
    for way_out in ["skip_all", "resetcursor/1"] {
        script(async move || {
            let (server, condition) = (standalone("").await, "HulseDeadLettersUnread");
            server.publish("t-s-DLQ", ["missed"]).await;
            let options = ConsumerOptions { initial_position: InitialPosition::Latest, ..ConsumerOptions::default() };
            let consumer = server.subscribe_with("t-s-DLQ", "s", options).await;
            server.publish("t-s-DLQ", ["read"]).await;
            assert_eq!(consumer.take(1).await, ["read"]);
            assert_eq!(reported(&server, condition).await, "persistent://public/default/t-s-DLQ");
            consumer.close().await;
            Server::close_pulsar_clients().await;
            server.crash().await;
            wait(60 * SECOND).await;
            assert_eq!(reported(&server, condition).await, "persistent://public/default/t-s-DLQ");
            server.post(&topic(&format!("t-s-DLQ/subscription/s/{way_out}")), ()).await;
            let _consumer = server.subscribe("t-s-DLQ", "s").await;
            assert_eq!(reported(&server, condition).await, Value::Null);
        });
    }
}

#[test]
fn dead_letters_in_a_backlog_are_a_condition_also_after_a_restart() {
    script(async || {
        let server = standalone("").await;
        server.subscribe("t-s-DLQ", "initial").await.close().await;
        server.publish("t-s-DLQ", ["dead"]).await;
        Server::close_pulsar_clients().await;
        server.crash().await;
        wait(60 * SECOND).await;
        assert_eq!(reported(&server, "HulseDeadLettersUnread").await, "persistent://public/default/t-s-DLQ");
    });
}

#[test]
fn a_delay_beyond_the_ttl_is_a_condition_until_the_ttl_is_raised() {
    script(async || {
        let (server, condition) = (standalone("").await, "HulseDelaysExceedTtl");
        let set_ttl = async |ttl: Duration| server.post("namespaces/public/default/messageTTL", ttl.as_secs()).await;
        server.subscribe("t", "s").await.close().await;
        let producer = server.producer("t").await;
        let deliver_at_ms = Some(unix_ms() + DAY.as_millis() as u64);
        producer.send(OutgoingMessage { deliver_at_ms, ..message("tomorrow") }).await.unwrap();
        assert_eq!(reported(&server, condition).await, Value::Null);
        set_ttl(60 * SECOND).await;
        assert_eq!(reported(&server, condition).await, "persistent://public/default/t");
        // The message has expired by then.
        wait(400 * SECOND).await;
        assert_eq!(reported(&server, condition).await, "persistent://public/default/t");
        set_ttl(2 * DAY).await;
        assert_eq!(reported(&server, condition).await, Value::Null);
    });
}
