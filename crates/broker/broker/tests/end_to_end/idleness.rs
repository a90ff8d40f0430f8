//! Deletion and closing of inactive topics, and expiry of unused subscriptions.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::api::{
    Broker, InactiveTopicDeleteMode, InactiveTopicPolicies, Policies, Position, SubscriptionFlag, SubscriptionStart,
    SubscriptionType, TopicsMode,
};
use broker::{BrokerConfig, InactiveMode, InactiveTopics};
use metadata::{Expected, MetadataStore};
use tokio::time::Instant;

use crate::test_env::{Client, TestEnv, ack, send, topic};

fn config(mode: InactiveMode) -> BrokerConfig {
    let inactive_topics =
        InactiveTopics { mode, check_interval: Duration::from_secs(1), max_inactive_duration: Duration::ZERO };
    BrokerConfig {
        shards: Some(1),
        inactive_topics: Some(inactive_topics),
        deletes_configured_topics: true,
        ..BrokerConfig::default()
    }
}

/// Waits until exactly these topics remain, and checks that they then stay.
async fn left(broker: &Broker, expected: &[&str]) {
    let namespace = topic(expected[0]).namespace();
    let list = async || broker.topics(&namespace, TopicsMode::All, true).await.unwrap();
    let gone = async {
        while list().await != expected {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    if tokio::time::timeout(Duration::from_secs(20), gone).await.is_err() {
        panic!("expected {expected:?}, got {:?}", list().await);
    }
    // Wait for two more checks.
    tokio::time::sleep(Duration::from_millis(2200)).await;
    assert_eq!(list().await, expected);
}

#[tokio::test]
async fn a_topic_without_subscriptions_is_deleted_when_its_last_client_has_left() {
    let env = TestEnv::new();
    let broker = env.start_with(config(InactiveMode::WithoutSubscriptions)).await;
    let mut client = Client::new(&broker);
    client.produce_to("non-persistent://public/default/unused").await.unwrap().close().await;
    let last_client = client.produce_to("persistent://public/default/unused").await.unwrap();
    let with_schema = topic("persistent://public/default/unused");
    broker.topic_schemas().register_schema(&with_schema, &crate::schemas::avro(&[("a", "int")])).await.unwrap();
    last_client.close().await;
    let _producer = client.produce_to("persistent://public/default/produced").await.unwrap();
    let consumer =
        client.subscribe("persistent://public/default/subscribed", "s", SubscriptionType::Shared).await.unwrap();
    consumer.close().await;
    let _listener =
        client.subscribe("non-persistent://public/default/heard", "s", SubscriptionType::Shared).await.unwrap();
    broker.create_topic(&topic("persistent://public/default/__change_events")).await.unwrap();
    left(
        &broker,
        &[
            "non-persistent://public/default/heard",
            "persistent://public/default/__change_events",
            "persistent://public/default/produced",
            "persistent://public/default/subscribed",
        ],
    )
    .await;
    assert!(broker.topic_schemas().schemas(&with_schema).await.unwrap().is_empty(), "its schema goes with it");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_topic_with_subscriptions_is_deleted_when_they_have_caught_up_if_that_is_set() {
    let env = TestEnv::new();
    let broker = env.start_with(config(InactiveMode::CaughtUp)).await;
    let mut client = Client::new(&broker);
    let (behind, done) = ("persistent://public/default/behind", "persistent://public/default/done");
    for name in [behind, done] {
        let producer = client.produce_to(name).await.unwrap();
        let consumer = client.subscribe(name, "s", SubscriptionType::Shared).await.unwrap();
        let sent = send(&mut client, &producer, "a").await;
        if name == done {
            consumer.ack(ack(sent[0], None, Some(1)));
            client.ack_response().await;
        }
        producer.close().await;
        consumer.close().await;
    }
    let (queue, properties) = ("persistent://public/default/queue", SubscriptionFlag::WorkQueue.to_properties());
    let start = SubscriptionStart { position: Position::EARLIEST, properties };
    broker.create_subscription_with(&topic(queue), "s", start).await.unwrap();
    left(&broker, &[behind, queue]).await;
    broker.shutdown().await;
}

#[tokio::test]
async fn a_namespace_policy_overrides_the_broker_setting() {
    let env = TestEnv::new();
    let broker = env.start_with(config(InactiveMode::WithoutSubscriptions)).await;
    let mut client = Client::new(&broker);
    let (subscribed, unused) = ("persistent://public/default/subscribed", "persistent://public/keep/unused");
    let keep = topic(unused).namespace();
    let never = Policies { inactive_topic_policies: Some(InactiveTopicPolicies::default()), ..Policies::default() };
    broker.create_namespace(&keep, Some(never)).await.unwrap();
    let caught_up = InactiveTopicPolicies {
        inactive_topic_delete_mode: InactiveTopicDeleteMode::DeleteWhenSubscriptionsCaughtUp,
        max_inactive_duration_seconds: 0,
        delete_while_inactive: true,
    };
    let change = |policies: &mut Policies| {
        policies.inactive_topic_policies = Some(caught_up);
        Ok::<(), broker::BrokerError>(())
    };
    broker.update_namespace(&topic(subscribed).namespace(), change).await.unwrap();
    client.subscribe(subscribed, "s", SubscriptionType::Shared).await.unwrap().close().await;
    client.produce_to(unused).await.unwrap().close().await;
    left(&broker, &[unused]).await;
    let all = broker.topics(&topic(subscribed).namespace(), TopicsMode::All, true).await.unwrap();
    assert!(all.is_empty(), "{all:?}");
    broker.shutdown().await;
}

#[tokio::test]
async fn of_many_unused_topics_only_some_stay_open() {
    let env = TestEnv::new();
    // There is room for the topic with a producer, two unused ones, and the records of the others.
    let config = BrokerConfig { shards: Some(1), max_topic_bytes: 28_000, ..BrokerConfig::default() };
    let broker = env.start_with(config).await;
    let mut client = Client::new(&broker);
    let names: Vec<String> = (0..6).map(|index| format!("persistent://public/default/t{index}")).collect();
    for name in &names {
        let producer = client.produce_to(name).await.unwrap();
        client.subscribe(name, "s", SubscriptionType::Shared).await.unwrap().close().await;
        send(&mut client, &producer, "a").await;
        producer.close().await;
    }
    let used = client.produce_to("persistent://public/default/used").await.unwrap();
    let closed = async {
        while broker.stats_collector().open_topics().await.iter().map(|portion| portion.count()).sum::<usize>() > 3 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), closed).await.expect("unused topics are closed");
    send(&mut client, &used, "still here").await;
    for name in &names {
        let consumer = client.subscribe(name, "s", SubscriptionType::Shared).await.unwrap();
        consumer.flow(1);
        assert_eq!(client.messages(1).await, "a", "{name}");
        consumer.close().await;
    }
    broker.shutdown().await;
}

/// Waits until the condition holds.
async fn until(what: &str, is_so: impl AsyncFn() -> bool) {
    let waiting = async {
        while !is_so().await {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), waiting).await.unwrap_or_else(|_| panic!("never: {what}"));
}

#[tokio::test]
async fn the_subscription_of_a_declared_queue_does_not_expire() {
    let (env, soon) = (TestEnv::new(), Duration::from_millis(1));
    let config = BrokerConfig {
        shards: Some(1),
        subscription_expiration: Some(soon),
        subscription_expiry_check_interval: soon,
        ..BrokerConfig::default()
    };
    let (broker, name) = (env.start_with(config).await, topic("persistent://public/default/q"));
    let properties = SubscriptionFlag::WorkQueue.to_properties();
    let start = SubscriptionStart { position: Position::EARLIEST, properties };
    broker.create_subscription_with(&name, "queue", start).await.unwrap();
    broker.create_subscription(&name, "left", Position::EARLIEST).await.unwrap();
    until("only the queue is left", async || broker.subscriptions(&name).await.unwrap() == ["queue"]).await;
    broker.shutdown().await;
}

#[tokio::test]
async fn unused_subscriptions_are_deleted_if_that_is_set() {
    let env = TestEnv::new();
    let soon = Duration::from_millis(1);
    let config = |expiration| BrokerConfig {
        shards: Some(1),
        subscription_expiration: Some(expiration),
        subscription_expiry_check_interval: soon,
        ..BrokerConfig::default()
    };
    let broker = env.start_with(config(Duration::from_secs(3600))).await;
    let mut client = Client::new(&broker);
    let (name, kept) = ("persistent://public/default/t", "persistent://public/keep/t");
    let never = Policies { subscription_expiration_time_minutes: Some(0), ..Policies::default() };
    broker.create_namespace(&topic(kept).namespace(), Some(never)).await.unwrap();
    for name in [name, kept] {
        let producer = client.produce_to(name).await.unwrap();
        for subscription in ["left", "used"] {
            client.subscribe(name, subscription, SubscriptionType::Shared).await.unwrap().close().await;
        }
        send(&mut client, &producer, "a").await;
    }
    let unused_ms = async |broker: &Broker, subscription: &str| {
        let stats = broker.topic_internal_stats(&topic(name)).await.unwrap();
        stats.cursors[subscription].properties.get("hulse.unused-ms").copied()
    };
    let is_noted = async |broker: &Broker, subscription: &str| unused_ms(broker, subscription).await.is_some();
    until("both are unused", async || is_noted(&broker, "left").await && is_noted(&broker, "used").await).await;
    let is_longer = async |subscription: &str| unused_ms(&broker, subscription).await > Some(1500);
    until("they have been for a while", async || is_longer("left").await && is_longer("used").await).await;
    client.subscribe(name, "used", SubscriptionType::Shared).await.unwrap().close().await;
    assert!(!is_longer("used").await, "a consumer connected between two checks");
    assert!(is_longer("left").await);
    until("it is unused again", async || is_noted(&broker, "used").await).await;
    let closing = Instant::now();
    let before_ms = unused_ms(&broker, "left").await.unwrap();
    broker.shutdown().await;
    let closing = closing.elapsed();

    // While no broker runs, the subscription cannot be used.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let opened = Instant::now();
    let broker = env.start_with(config(Duration::from_secs(3600))).await;
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(name, "used", SubscriptionType::Shared).await.unwrap();
    until("one is used", async || !is_noted(&broker, "used").await).await;
    until("the other is looked at", async || unused_ms(&broker, "left").await > Some(before_ms + 900)).await;
    let counted_ms = unused_ms(&broker, "left").await.unwrap() - before_ms;
    // The value may have been a second old.
    let open = closing + opened.elapsed() + Duration::from_secs(2);
    assert!(counted_ms < open.as_millis() as i64, "{counted_ms}: the time without a broker counts");
    drop(consumer);
    broker.shutdown().await;

    let broker = env.start_with(config(soon)).await;
    let mut client = Client::new(&broker);
    let _consumer = client.subscribe(name, "used", SubscriptionType::Shared).await.unwrap();
    let _producer = client.produce_to(kept).await.unwrap();
    until("one is deleted", async || broker.subscriptions(&topic(name)).await.unwrap() == ["used"]).await;
    assert_eq!(broker.subscriptions(&topic(kept)).await.unwrap(), ["left", "used"]);
    broker.shutdown().await;
}

#[tokio::test]
async fn no_topic_or_subscription_is_deleted_while_the_policies_are_unreadable() {
    let (env, soon) = (TestEnv::new(), Duration::from_millis(1));
    let config = BrokerConfig {
        subscription_expiration: Some(soon),
        subscription_expiry_check_interval: soon,
        ..config(InactiveMode::CaughtUp)
    };
    let (broker, policies) = (env.start_with(config).await, "/admin/policies/public/default");
    let (mut client, node) = (Client::new(&broker), "/managed-ledgers/public/default/persistent/t");
    let consumer = client.subscribe(crate::TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    let readable = env.store.get(policies).await.unwrap().unwrap().value;
    env.store.put(policies, "{".into(), Expected::Any).await.unwrap();
    let known = async || broker.effective_policies(&topic(crate::TOPIC)).await.ok();
    until("the policies are in doubt", async || known().await.is_none_or(|all| all.is_in_doubt)).await;
    consumer.close().await;
    // Wait for two checks.
    tokio::time::sleep(Duration::from_millis(2200)).await;
    assert_eq!(env.store.children(node).await.unwrap(), ["s"]);
    env.store.put(policies, readable, Expected::Any).await.unwrap();
    until("the topic is deleted", async || env.store.get(node).await.unwrap().is_none()).await;
    broker.shutdown().await;
}
