//! Backlog quotas by size and by age.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::api::{BacklogPolicy, BacklogQuota, Broker, Outgoing, SubscriptionType};
use broker::{BrokerConfig, BrokerErrorKind};

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, ack, publish, send, stored_at, topic};

/// Starts a broker that checks quotas only on request, and reads messages for their precise age if there is a time
/// limit.
async fn start(env: &TestEnv, limit_bytes: i64, limit_seconds: i64, policy: BacklogPolicy) -> Broker {
    let config = BrokerConfig {
        shards: Some(1),
        default_backlog_quota: BacklogQuota { limit_bytes, limit_seconds, policy },
        backlog_quota_check_interval: None,
        precise_backlog_age: limit_seconds > 0,
        ..BrokerConfig::default()
    };
    env.start_with(config).await
}

#[tokio::test]
async fn producers_get_their_receipts_before_being_closed_and_reconnect_below_the_quota() {
    let env = TestEnv::new();
    let broker = start(&env, 1, -1, BacklogPolicy::ProducerException).await;
    let (mut sender, mut reader) = (Client::new(&broker), Client::new(&broker));
    let consumer = reader.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    let producer = sender.produce_to(TOPIC).await.unwrap();
    broker.backlog_quotas().check_backlog_quotas().await;
    let first = send(&mut sender, &producer, "a").await[0];

    env.bookie.hold_adds();
    producer.send(publish(1, b"b", None));
    broker.backlog_quotas().check_backlog_quotas().await;
    producer.send(publish(2, b"too late", None));
    // This request is queued behind the message, so the message has reached the topic when it returns.
    broker.topic_stats(&topic(TOPIC)).await.unwrap();
    env.bookie.resume_adds();
    let (sequence_id, second) = sender.receipt().await;
    assert_eq!(sequence_id, 1);
    assert!(matches!(sender.next().await, Outgoing::CloseProducer { .. }));

    let refused = sender.produce_to(TOPIC).await.err().unwrap();
    assert_eq!(refused.kind, BrokerErrorKind::ProducerFailedQuotaExceeded);
    consumer.flow(10);
    assert_eq!(reader.messages(2).await, "a b");
    for (request_id, position) in [(1, first), (2, second)] {
        consumer.ack(ack(position, None, Some(request_id)));
        assert_eq!(reader.ack_response().await, request_id);
    }
    let producer = sender.produce_to(TOPIC).await.unwrap();
    send(&mut sender, &producer, "c").await;
    assert_eq!(reader.messages(1).await, "c", "what came too late was not stored");
    broker.shutdown().await;
}

/// Stores two very old messages and one whose timestamp is far in the future.
async fn send_old(client: &mut Client) -> Vec<broker::api::Position> {
    let producer = client.produce_to(TOPIC).await.unwrap();
    let mut positions = Vec::new();
    for (sequence_id, time_ms) in [(0, 1000), (1, 2000), (2, u64::MAX >> 2)] {
        producer.send(stored_at(time_ms, publish(sequence_id, b"x", None)));
        positions.push(client.receipt().await.1);
    }
    positions
}

#[tokio::test]
async fn a_new_producer_is_refused_by_the_current_age_of_the_backlog() {
    let env = TestEnv::without_timestamps();
    let broker = start(&env, -1, 60, BacklogPolicy::ProducerRequestHold).await;
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    let positions = send_old(&mut client).await;
    for (request_id, position) in [(1, positions[0]), (2, positions[1])] {
        let refused = client.produce_to(TOPIC).await.err().unwrap();
        assert_eq!(refused.kind, BrokerErrorKind::ProducerBlockedQuotaExceeded);
        consumer.ack(ack(position, None, Some(request_id)));
        assert_eq!(client.ack_response().await, request_id);
    }
    client.produce_to(TOPIC).await.unwrap();
    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
    assert_eq!((stats.backlog_quota_limit_size, stats.backlog_quota_limit_time), (-1, 60));
    assert_eq!(stats.oldest_backlog_message_age_seconds, 0);
    assert_eq!(stats.oldest_backlog_message_subscription_name.as_deref(), Some("s"));
    broker.shutdown().await;
}

#[tokio::test]
async fn a_publish_time_neither_evicts_nor_refuses() {
    let policies = [BacklogPolicy::ProducerException, BacklogPolicy::ConsumerBacklogEviction];
    for (policy, precise_backlog_age) in policies.into_iter().flat_map(|policy| [(policy, false), (policy, true)]) {
        let env = TestEnv::new();
        let config = BrokerConfig {
            shards: Some(1),
            default_backlog_quota: BacklogQuota { limit_bytes: -1, limit_seconds: 60, policy },
            backlog_quota_check_interval: None,
            precise_backlog_age,
            ..BrokerConfig::default()
        };
        let broker = env.start_with(config).await;
        let mut client = Client::new(&broker);
        let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
        // The publish times of these messages lie in 1970.
        let producer = client.produce_to(TOPIC).await.unwrap();
        send(&mut client, &producer, "x x x").await;
        let age = async || broker.topic_stats(&topic(TOPIC)).await.unwrap().oldest_backlog_message_age_seconds;
        let checked = async {
            while age().await < 0 {
                broker.backlog_quotas().check_backlog_quotas().await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), checked).await.expect("statistics show the age");
        assert!(age().await < 60);
        client.produce_to(TOPIC).await.unwrap();
        consumer.flow(10);
        assert_eq!(client.messages(3).await, "x x x");
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn only_what_is_too_old_is_evicted() {
    let env = TestEnv::without_timestamps();
    let broker = start(&env, -1, 60, BacklogPolicy::ConsumerBacklogEviction).await;
    let mut client = Client::new(&broker);
    let _consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    send_old(&mut client).await;
    let backlog = async || broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions["s"].msg_backlog;
    assert_eq!(backlog().await, 3);
    broker.backlog_quotas().check_backlog_quotas().await;
    let evicted = async {
        while backlog().await == 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), evicted).await.expect("the old messages go");
    broker.backlog_quotas().check_backlog_quotas().await;
    assert_eq!(backlog().await, 1);
    client.produce_to(TOPIC).await.unwrap();
    broker.shutdown().await;
}
