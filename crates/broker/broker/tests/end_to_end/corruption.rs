//! Corrupt entries, as consumers and operators encounter them.

#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::api::{Broker, Position, SubscriptionType};

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, send, topic};

/// Creates a topic with the messages `a b c d`, of which `c` is corrupt, and a subscription `s` that has not consumed
/// them. Returns their positions.
pub(crate) async fn topic_with_corrupt_entry(env: &TestEnv) -> Vec<Position> {
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    let producer = client.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut client, &producer, "a b c d").await;
    // Stop the broker to drop its entry cache.
    broker.shutdown().await;
    env.bookie.corrupt(sent[2].ledger, sent[2].entry);
    sent
}

async fn unreadable(broker: &Broker) -> Option<String> {
    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
    stats.subscriptions["s"].unreadable_position.clone()
}

#[tokio::test]
async fn statistics_name_a_corrupt_entry_and_an_operator_skips_it() {
    let env = TestEnv::new();
    let at = topic_with_corrupt_entry(&env).await[2];
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    consumer.flow(100);
    assert_eq!(client.messages(2).await, "a b");
    let named = async {
        while unreadable(&broker).await != Some(at.to_string()) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), named).await.unwrap();
    let internal = broker.topic_internal_stats(&topic(TOPIC)).await.unwrap();
    assert!(internal.cursors["s"].state.ends_with(&format!("cannot read {at}")), "{}", internal.cursors["s"].state);

    // Skip `a`, `b` and the corrupt entry.
    broker.skip(&topic(TOPIC), "s", 3).await.unwrap();
    assert_eq!(client.messages(1).await, "d");
    assert_eq!(unreadable(&broker).await, None);
    broker.shutdown().await;
}

#[tokio::test]
async fn corrupt_entries_are_skipped_where_that_is_configured() {
    let mut env = TestEnv::new();
    env.ledger_config.skips_lost_entries = true;
    topic_with_corrupt_entry(&env).await;
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    consumer.flow(100);
    assert_eq!(client.messages(3).await, "a b d");
    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
    assert_eq!(stats.subscriptions["s"].msg_backlog, 3, "the corrupt entry counts as acknowledged");
    broker.shutdown().await;
}
