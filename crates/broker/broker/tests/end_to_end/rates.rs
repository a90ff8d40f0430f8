//! Rate limits on dispatching and subscribing: which clients are throttled, and which are not.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::api::{Ack, AckId, AckRequest, Broker, NamespaceName, Policies, ResourceGroup, SubscriptionType};
use broker::{BrokerConfig, BrokerError, BrokerErrorKind, RatesConfig};
use rate_limit::{Rate, Rates};
use serde_json::{Value, json};

use crate::test_env::{Client, TestEnv, eventually, publish, topic};

const TOPIC: &str = "persistent://public/default/t";

fn messages(rate: i64) -> Rates {
    Rates { messages: Rate::per_second(rate), bytes: None }
}

async fn set(broker: &Broker, policy: &str, value: Value) {
    let change = |policies: &mut Policies| {
        policies.rest.insert(policy.to_owned(), json!({ "standalone": value }));
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&NamespaceName::parse("public/default").unwrap(), change).await.unwrap();
}

fn config(rates: RatesConfig) -> BrokerConfig {
    BrokerConfig {
        shards: Some(2),
        connection_liveness_check_timeout: Duration::ZERO,
        rates,
        ..BrokerConfig::default()
    }
}

/// Sends a batch of 900 messages, which takes 15 minutes at a limit of one message per second, followed by two single
/// messages.
async fn send(client: &mut Client) {
    let producer = client.produce_to(TOPIC).await.unwrap();
    for (sequence_id, (payload, batch)) in [("many", Some(900)), ("a", None), ("b", None)].into_iter().enumerate() {
        producer.send(publish(sequence_id as u64, payload.as_bytes(), batch));
        client.receipt().await;
    }
}

/// Asserts that nothing arrives, although there is a backlog and the consumer has permits.
async fn assert_throttled(client: &mut Client, what: &str) {
    let next = tokio::time::timeout(Duration::from_millis(100), client.next()).await;
    assert!(next.is_err(), "{what}: {next:?}");
}

#[tokio::test]
async fn every_limit_throttles_dispatching_and_nothing_else() {
    let unlimited = RatesConfig::default();
    for (what, rates, is_throttled) in [
        ("the broker's", RatesConfig { dispatch: messages(1), ..unlimited }, true),
        ("a topic's", RatesConfig { dispatch_per_topic: messages(1), ..unlimited }, true),
        ("a subscription's", RatesConfig { dispatch_per_subscription: messages(1), ..unlimited }, true),
        (
            "of bytes",
            RatesConfig { dispatch_per_topic: Rates { messages: None, bytes: Rate::per_second(1) }, ..unlimited },
            true,
        ),
        ("none", unlimited, false),
        (
            "not without a backlog",
            RatesConfig { dispatch_per_topic: messages(1), dispatch_without_backlog: false, ..unlimited },
            false,
        ),
        (
            "a batch is one message",
            RatesConfig { dispatch_per_topic: messages(3), dispatch_counts_batches: true, ..unlimited },
            false,
        ),
    ] {
        let env = TestEnv::new();
        let broker = env.start_with(config(rates)).await;
        let mut client = Client::new(&broker);
        send(&mut client).await;
        let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
        consumer.flow(10_000);
        let batch = client.message().await;
        if is_throttled {
            assert_throttled(&mut client, what).await;
        } else {
            assert_eq!(client.messages(2).await, "a b", "{what}");
        }
        let ack = Ack::Cumulative(AckId { position: batch.position, ack_set: None });
        consumer.ack(AckRequest { ack, request_id: Some(7) });
        assert_eq!(client.ack_response().await, 7, "{what}");
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn policies_override_settings_and_a_raised_limit_applies_at_once() {
    let env = TestEnv::new();
    let generous = RatesConfig { dispatch_per_topic: messages(1_000_000), ..Default::default() };
    let broker = env.start_with(config(generous)).await;
    let mut client = Client::new(&broker);
    client.subscribe(TOPIC, "keeps the messages", SubscriptionType::Shared).await.unwrap().close().await;
    send(&mut client).await;
    for (policy, value) in [
        ("topicDispatchRate", json!({ "dispatchThrottlingRateInMsg": 1, "ratePeriodInSecond": 1 })),
        ("subscriptionDispatchRate", json!({ "dispatchThrottlingRateInByte": 10, "ratePeriodInSecond": 100 })),
    ] {
        set(&broker, policy, value).await;
        eventually("in force", async || {
            let all = broker.effective_policies(&topic(TOPIC)).await.unwrap();
            let (rate, period) = if policy == "topicDispatchRate" {
                (all.dispatch_rate, 1)
            } else {
                (all.subscription_dispatch_rate, 100)
            };
            rate.filter(|rate| rate.rate_period_in_second == period && rate.dispatch_throttling_rate_in_msg <= 1)
        })
        .await;
        // An open topic would learn of the policy slightly later, so reopen it.
        broker.unload_topic(&topic(TOPIC)).await.unwrap();
        let mut client = Client::new(&broker);
        // The policy name serves as a distinct subscription name.
        let consumer = client.subscribe(TOPIC, policy, SubscriptionType::Shared).await.unwrap();
        consumer.flow(10_000);
        assert_eq!(client.messages(1).await, "many");
        assert_throttled(&mut client, policy).await;
        set(&broker, policy, json!({ "dispatchThrottlingRateInMsg": -1, "dispatchThrottlingRateInByte": -1 })).await;
        assert_eq!(client.messages(2).await, "a b", "{policy}");
        consumer.close().await;
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn a_resource_group_throttles_all_its_namespaces_together() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let group = |messages| ResourceGroup { dispatch_rate_in_msgs: Some(messages), ..Default::default() };
    broker.set_resource_group("g", group(1)).await.unwrap();
    let join = |policies: &mut Policies| {
        policies.rest.insert("resource_group_name".to_owned(), json!("g"));
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&NamespaceName::parse("public/default").unwrap(), join).await.unwrap();
    let refused = broker.delete_resource_group("g").await.err().map(|error| error.kind);
    assert_eq!(refused, Some(BrokerErrorKind::PreconditionFailed));
    let mut client = Client::new(&broker);
    send(&mut client).await;
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    consumer.flow(10_000);
    assert_eq!(client.messages(1).await, "many");
    assert_throttled(&mut client, "the group's").await;
    broker.set_resource_group("g", group(1_000_000)).await.unwrap();
    assert_eq!(client.messages(2).await, "a b");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_consumer_that_subscribes_too_often_is_refused() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    client.produce_to(TOPIC).await.unwrap();
    set(
        &broker,
        "clusterSubscribeRate",
        json!({ "subscribeThrottlingRatePerConsumer": 2, "ratePeriodInSecond": 1000 }),
    )
    .await;
    let request = client.consumer(TOPIC, "s", SubscriptionType::Shared);
    let mut allowed = 0;
    // The policy takes a moment to reach the topic.
    let refused = loop {
        match broker.internal_session().subscribe(request.clone()).await {
            Ok(consumer) => consumer.close().await,
            Err(error) => break error,
        }
        allowed += 1;
        tokio::time::sleep(Duration::from_millis(1)).await;
    };
    assert!(allowed >= 2);
    assert_eq!(refused.kind, BrokerErrorKind::NotAllowed);
    assert_eq!(refused.message, "Subscribe limited by subscribe rate limit per consumer.");
    // Another consumer has to wait until its subscription is created, which still counts as one attempt.
    let request = client.consumer(TOPIC, "new", SubscriptionType::Shared);
    for _ in 0..2 {
        broker.internal_session().subscribe(request.clone()).await.unwrap().close().await;
    }
    assert_eq!(
        broker.internal_session().subscribe(request).await.err().map(|error| error.kind),
        Some(BrokerErrorKind::NotAllowed)
    );
    broker.shutdown().await;
}

#[tokio::test]
async fn listeners_are_notified_of_the_limits_of_their_producers() {
    let env = TestEnv::new();
    let rates = RatesConfig { publish: messages(1), ..Default::default() };
    let broker = env.start_with(config(rates)).await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let first = producer.debt.limits().unwrap();
    // The topic's own limiter is included too, because it counts throttled publishes.
    assert_eq!(first.len(), 2);
    set(&broker, "publishMaxMessageRate", json!({ "publishThrottlingRateInMsg": 5 })).await;
    let changed = async || producer.debt.limits().filter(|limits| !std::sync::Arc::ptr_eq(limits, &first));
    assert_eq!(eventually("the limits change", changed).await.len(), 2);
    assert_eq!(broker.topic_stats(&topic(TOPIC)).await.unwrap().publish_rate_limited_times, 0);
    broker.shutdown().await;
}
