//! Message time to live (TTL).
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::api::{Broker, Expiry, Policies, Position, Publish, SubscriptionType};
use broker::{BrokerConfig, BrokerError};
use runtime::clock::unix_ms;

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, eventually, publish_at, stored_at, topic};

const HOUR_MS: u64 = 3_600_000;
const FUTURE_MS: u64 = u64::MAX >> 2;

/// Starts a broker whose topic has these messages in the backlog of the subscription `s`.
async fn start(env: &TestEnv, publishes: impl IntoIterator<Item = Publish>) -> Broker {
    let config = BrokerConfig {
        shards: Some(1),
        message_expiry_check_interval: Duration::from_millis(20),
        ..BrokerConfig::default()
    };
    let broker = env.start_with(config).await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    broker.create_subscription(&topic(TOPIC), "s", Position::EARLIEST).await.unwrap();
    for publish in publishes {
        producer.send(publish);
        client.receipt().await;
    }
    broker
}

/// Sets a TTL of one hour. Returns the backlog and the number of expired messages after the first check.
async fn expire(broker: &Broker) -> (u64, u64) {
    let limit = |policies: &mut Policies| {
        policies.message_ttl_in_seconds = Some(3600);
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&topic(TOPIC).namespace(), limit).await.unwrap();
    eventually("a check", async || {
        let subscription = &broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions["s"];
        (subscription.last_expire_timestamp > 0).then_some((subscription.msg_backlog, subscription.total_msg_expired))
    })
    .await
}

#[tokio::test]
async fn what_is_older_than_the_time_to_live_expires_and_the_rest_stays() {
    let (env, now) = (TestEnv::without_timestamps(), unix_ms());
    // The times of storage and of publishing.
    let times = [(1000, FUTURE_MS), (now - 2 * HOUR_MS, 1000), (now - HOUR_MS / 2, 2000), (now, now)];
    let publishes =
        (0..).zip(times).map(|(id, (stored, published))| stored_at(stored, publish_at(published, id, b"x", None)));
    let broker = start(&env, publishes).await;
    let mut client = Client::new(&broker);
    let mut reader = client.consumer(TOPIC, "reader", SubscriptionType::Exclusive);
    reader.durable = false;
    let reader = client.broker.internal_session().subscribe(reader).await.unwrap();
    let backlog = broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions["s"].msg_backlog;
    assert_eq!(backlog, 4, "nothing expires without a time to live");
    assert_eq!(expire(&broker).await, (2, 2));
    reader.flow(10);
    assert_eq!(client.messages(4).await, "x x x x", "a reader sees what is stored, however old");
    broker.shutdown().await;
}

#[tokio::test]
async fn the_slow_clock_of_a_producer_expires_nothing() {
    for env in [TestEnv::new(), TestEnv::without_timestamps()] {
        let broker = start(&env, [publish_at(unix_ms() - 2 * HOUR_MS, 0, b"x", None)]).await;
        assert_eq!(expire(&broker).await, (1, 0));
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn an_entry_without_a_timestamp_is_as_old_as_the_end_of_its_ledger() {
    let env = TestEnv::without_timestamps();
    let broker = start(&env, [publish_at(FUTURE_MS, 0, b"old", None)]).await;
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    producer.send(publish_at(1000, 1, b"new", None));
    let (_, in_open_ledger) = client.receipt().await;
    let subscription = broker.find().subscription(&topic(TOPIC), "s").await.unwrap();
    let oldest_after = async |age_ms| {
        broker.expire_messages(&subscription, Expiry::OlderThan(Duration::from_millis(age_ms))).await.unwrap();
        broker.peek(&topic(TOPIC), "s", 1).await.unwrap().unwrap().position
    };
    assert!(oldest_after(HOUR_MS).await < in_open_ledger);
    eventually("the expiry", async || (oldest_after(1).await == in_open_ledger).then_some(())).await;
    broker.shutdown().await;
}
