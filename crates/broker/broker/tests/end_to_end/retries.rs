//! Retry backoff: a failed open or read is not retried immediately, and client requests do not make it happen sooner.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::time::Duration;

use broker::api::{SeekTo, SubscriptionType};
use broker::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use metadata::{Expected, MetadataStore};
use tokio::time::Instant;

use super::TOPIC;
use super::corruption::topic_with_corrupt_entry;
use super::test_env::{Client, TestEnv, send, topic};

const NODE: &str = "/managed-ledgers/public/default/persistent/t";

/// The first delay of one second, less the rounding of the shards' clocks.
const BACKOFF: Duration = Duration::from_millis(990);

/// Makes one opening of the topic fail, and repairs its node. Returns a time before the failure, and the error.
async fn fail_once(env: &TestEnv, client: &mut Client) -> (Instant, BrokerError) {
    let began = Instant::now();
    client.broker.unload_topic(&topic(TOPIC)).await.unwrap();
    let good = env.store.get(NODE).await.unwrap().unwrap().value;
    env.store.put(NODE, Bytes::from_static(b"noise"), Expected::Any).await.unwrap();
    let error = client.produce_to(TOPIC).await.err().unwrap();
    assert_eq!(error.kind, BrokerErrorKind::Metadata);
    assert!(error.message.contains("cannot open topic") && error.message.contains(NODE), "{}", error.message);
    env.store.put(NODE, good, Expected::Any).await.unwrap();
    (began, error)
}

#[tokio::test]
async fn a_topic_that_cannot_be_opened_is_refused_at_once_until_it_is_time_to_try_again() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    send(&mut client, &producer, "a").await;
    broker.shutdown().await;

    let broker = env.start().await;
    let mut client = Client::new(&broker);
    // The shards have real clocks. A round in which the test has been held up beyond the backoff proves nothing.
    for round in 0.. {
        assert!(round < 60, "100 refusals and an unload never fit into one backoff");
        let (began, first) = fail_once(&env, &mut client).await;
        let mut answers = Vec::new();
        for _ in 0..100 {
            answers.push(client.produce_to(TOPIC).await.err().map(|again| (again.kind, again.message)));
        }
        broker.unload_topic(&topic(TOPIC)).await.unwrap();
        client.produce_to(TOPIC).await.expect("unloading the topic resets the backoff");
        if began.elapsed() < BACKOFF {
            // The broker has not read the repaired node: it has repeated the same error with its cause.
            assert_eq!(answers, vec![Some((first.kind, first.message)); 100]);
            break;
        }
    }

    let (began, _) = fail_once(&env, &mut client).await;
    let failed = Instant::now();
    loop {
        let is_due = failed.elapsed() > 2 * BACKOFF;
        if client.produce_to(TOPIC).await.is_ok() {
            break;
        }
        assert!(!is_due, "it is tried again after a second");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert!(began.elapsed() > BACKOFF, "{:?}", began.elapsed());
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
