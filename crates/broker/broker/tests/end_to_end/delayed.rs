//! Delayed delivery: messages with a delivery time.
#![allow(
    clippy::unwrap_used,
    clippy::disallowed_methods,
    reason = "tests may unwrap, and these tests depend on real time"
)]

use std::time::{SystemTime, UNIX_EPOCH};

use broker::api::{Outgoing, SubscriptionType};
use broker::{BrokerConfig, DelayLimits};
use pulsar_proto::proto::MessageMetadata;

use crate::test_env::{Client, TestEnv, publish_with, topic};

const TOPIC: &str = "persistent://public/default/later";

fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as i64
}

fn config(delays: Option<DelayLimits>) -> BrokerConfig {
    BrokerConfig { shards: Some(1), delayed_delivery: delays, ..BrokerConfig::default() }
}

const STRICT: Option<DelayLimits> = Some(DelayLimits { early_ms: 0, tick_ms: 20 });

/// Publishes one message for each pair of name and delivery time. A time of 0 means no delay.
async fn publish(client: &mut Client, at: &[(&str, i64)]) {
    let producer = client.produce_to(TOPIC).await.unwrap();
    for (sequence_id, (name, at_ms)) in at.iter().enumerate() {
        let metadata = MessageMetadata {
            producer_name: "p".to_owned(),
            sequence_id: sequence_id as u64,
            publish_time: 1,
            partition_key: Some((*name).to_owned()),
            deliver_at_time: Some(*at_ms).filter(|at_ms| *at_ms > 0),
            ..MessageMetadata::default()
        };
        producer.send(publish_with(metadata, name.as_bytes()));
        client.receipt().await;
    }
    producer.close().await;
}

#[tokio::test]
async fn shared_consumers_get_delayed_messages_when_due_and_in_time_order() {
    for sub_type in [SubscriptionType::Shared, SubscriptionType::KeyShared] {
        let env = TestEnv::new();
        let broker = env.start_with(config(STRICT)).await;
        let mut client = Client::new(&broker);
        let due_ms = now_ms() + 2500;
        publish(&mut client, &[("late", due_ms + 300), ("early", due_ms), ("now", 0), ("past", 5)]).await;
        let consumer = client.subscribe(TOPIC, "s", sub_type).await.unwrap();
        consumer.flow(100);
        assert_eq!(client.messages(2).await, "now past");
        let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
        assert_eq!((stats.subscriptions["s"].msg_delayed, stats.subscriptions["s"].msg_backlog_no_delayed), (2, 2));
        assert_eq!(client.messages(1).await, "early");
        assert!(now_ms() >= due_ms, "{sub_type:?}: before its time");
        assert_eq!(client.messages(1).await, "late");
        assert!(now_ms() >= due_ms + 300, "{sub_type:?}: before its time");
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn delays_are_ignored_where_they_do_not_apply() {
    let in_an_hour = |limits: Option<DelayLimits>, sub_type| async move {
        let env = TestEnv::new();
        let broker = env.start_with(config(limits)).await;
        let mut client = Client::new(&broker);
        publish(&mut client, &[("first", now_ms() + 3_600_000), ("second", 0)]).await;
        let consumer = client.subscribe(TOPIC, "s", sub_type).await.unwrap();
        if sub_type == SubscriptionType::Failover {
            assert!(matches!(client.next().await, Outgoing::ActiveConsumerChange { .. }));
        }
        consumer.flow(100);
        let got = client.messages(2).await;
        broker.shutdown().await;
        got
    };
    assert_eq!(in_an_hour(STRICT, SubscriptionType::Exclusive).await, "first second");
    assert_eq!(in_an_hour(STRICT, SubscriptionType::Failover).await, "first second");
    assert_eq!(in_an_hour(None, SubscriptionType::Shared).await, "first second");
    // A message that is due within `early_ms` is delivered immediately.
    let early = Some(DelayLimits { early_ms: 7_200_000, tick_ms: 20 });
    assert_eq!(in_an_hour(early, SubscriptionType::Shared).await, "first second");
}

#[tokio::test]
async fn a_later_consumer_waits_for_the_same_messages() {
    let env = TestEnv::new();
    let broker = env.start_with(config(STRICT)).await;
    let mut client = Client::new(&broker);
    let due_ms = now_ms() + 2500;
    publish(&mut client, &[("later", due_ms), ("now", 0)]).await;
    let first = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    first.flow(100);
    assert_eq!(client.messages(1).await, "now");
    first.close().await;
    let second = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    second.flow(100);
    // The first consumer did not acknowledge this message.
    assert_eq!(client.messages(1).await, "now");
    assert_eq!(client.messages(1).await, "later");
    assert!(now_ms() >= due_ms);
    broker.shutdown().await;
}
