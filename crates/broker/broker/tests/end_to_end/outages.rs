//! A broker that keeps its bundles while it has no metadata session.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::sync::Arc;

use broker::BrokerConfig;
use broker::api::{Outgoing, SubscriptionType};

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, send};

#[tokio::test]
async fn a_topic_that_had_another_owner_meanwhile_is_opened_again() {
    let env = TestEnv::new();
    let session = Arc::new(env.store.connect());
    let broker = env.start_with_store(BrokerConfig::default(), session.clone()).await;
    broker.owners().keep_bundles_without_session();
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let _consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    session.lose_session();
    send(&mut client, &producer, "a").await;

    let other = env.start().await;
    let mut other_client = Client::new(&other);
    let producer = other_client.produce_to(TOPIC).await.unwrap();
    send(&mut other_client, &producer, "b").await;
    other.shutdown().await;

    session.regain_session();
    assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    assert!(matches!(client.next().await, Outgoing::CloseConsumer { .. }));
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    consumer.flow(2);
    assert_eq!(client.messages(2).await, "a b");
    broker.shutdown().await;
}
