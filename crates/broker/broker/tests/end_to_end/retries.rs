//! Retry backoff: a failed open or read is not retried immediately, and client requests do not make it happen sooner.

use std::time::Duration;

use broker::BrokerErrorKind;
use broker::api::{SeekTo, SubscriptionType};
use bytes::Bytes;
use metadata::{Expected, MetadataStore};
use tokio::time::Instant;

use super::TOPIC;
use super::corruption::topic_with_corrupt_entry;
use super::test_env::{Client, TestEnv, send, topic};

const NODE: &str = "/managed-ledgers/public/default/persistent/t";

#[tokio::test]
async fn a_topic_that_cannot_be_opened_is_refused_at_once_until_it_is_time_to_try_again() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    send(&mut client, &producer, "a").await;
    broker.shutdown().await;
    let good = env.store.get(NODE).await.unwrap().unwrap().value;
    env.store.put(NODE, Bytes::from_static(b"noise"), Expected::Any).await.unwrap();

    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let first = client.produce_to(TOPIC).await.err().unwrap();
    assert_eq!(first.kind, BrokerErrorKind::Metadata);
    assert!(first.message.contains("cannot open topic") && first.message.contains(NODE), "{}", first.message);
    env.store.put(NODE, good.clone(), Expected::Any).await.unwrap();
    // The broker does not read the store again: it repeats the same error with its cause.
    let began = Instant::now();
    for _ in 0..100 {
        let again = client.produce_to(TOPIC).await.err().unwrap();
        assert_eq!((again.kind, &again.message), (first.kind, &first.message));
    }
    assert!(began.elapsed() < Duration::from_millis(500));
    let opened = tokio::time::timeout(Duration::from_secs(5), async {
        while client.produce_to(TOPIC).await.is_err() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    opened.await.expect("it is tried again after a second");
    assert!(began.elapsed() > Duration::from_millis(700), "{:?}", began.elapsed());

    // Unloading the topic resets the backoff.
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    env.store.put(NODE, Bytes::from_static(b"noise"), Expected::Any).await.unwrap();
    client.produce_to(TOPIC).await.err().unwrap();
    env.store.put(NODE, good, Expected::Any).await.unwrap();
    client.produce_to(TOPIC).await.err().unwrap();
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    client.produce_to(TOPIC).await.unwrap();
    broker.shutdown().await;
}

#[tokio::test]
async fn a_corrupt_entry_is_retried_with_backoff_and_a_seek_continues_at_once() {
    let env = TestEnv::new();
    let sent = topic_with_corrupt_entry(&env).await;

    let broker = env.start().await;
    let (mut client, mut sender) = (Client::new(&broker), Client::new(&broker));
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    consumer.flow(100);
    assert_eq!(client.messages(2).await, "a b");
    let producer = sender.produce_to(TOPIC).await.unwrap();
    let began = Instant::now();
    while began.elapsed() < Duration::from_millis(2500) {
        // Activity on the topic must not trigger earlier retries.
        send(&mut sender, &producer, "x").await;
        consumer.flow(1);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // The entry is read immediately and again after a second; the next attempt is two seconds after that.
    let met = env.bookie.requests().corrupt_reads;
    assert!((1..=3).contains(&met), "{met}");

    consumer.seek(SeekTo::Position { position: sent[3], ack_set: None }).await.unwrap();
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    consumer.flow(1);
    assert_eq!(client.messages(1).await, "d");
    broker.shutdown().await;
}
