//! Message deduplication: a message that is already stored is not stored again.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::api::{Broker, Outgoing, Policies, Position, ProducerHandle, Scope, SubscriptionType, TopicPolicies};
use broker::{BrokerConfig, BrokerError, BrokerErrorKind, DeduplicationConfig};
use metadata::{Expected, MetadataStore};

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, eventually, publish, topic};

const CURSOR: &str = "/managed-ledgers/public/default/persistent/t/pulsar.dedup";

/// Enables deduplication with a snapshot after every third entry.
fn config() -> BrokerConfig {
    BrokerConfig {
        shards: Some(1),
        connection_liveness_check_timeout: Duration::ZERO,
        deduplication: DeduplicationConfig { is_enabled: true, snapshot_entries: 3, ..DeduplicationConfig::default() },
        ..BrokerConfig::default()
    }
}

/// Connects the producer `p`, and returns it with the last sequence id that the topic knows for it.
async fn connect(client: &mut Client) -> Result<(ProducerHandle, i64), BrokerError> {
    let request = client.producer(TOPIC, Some("p"));
    let (producer, created) = client.broker.internal_session().create_producer(request).await?;
    Ok((producer, created.last_sequence_id))
}

fn send_ids(producer: &ProducerHandle, ids: impl IntoIterator<Item = u64>) {
    ids.into_iter().for_each(|id| producer.send(publish(id, id.to_string().as_bytes(), None)));
}

/// Returns the next receipts: `5` means that it was stored, `5=` that it was a duplicate.
async fn receipts(client: &mut Client, count: usize) -> String {
    let mut seen = Vec::new();
    for _ in 0..count {
        let (id, position) = client.receipt().await;
        seen.push(if position == Position::EARLIEST { format!("{id}=") } else { id.to_string() });
    }
    seen.join(" ")
}

/// Returns a producer that has stored its first message. Its next messages stay pending until the bookie answers again.
async fn with_silent_bookie(env: &TestEnv) -> (Broker, Client, ProducerHandle) {
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let (producer, _) = connect(&mut client).await.unwrap();
    send_ids(&producer, 0..1);
    assert_eq!(receipts(&mut client, 1).await, "0");
    env.bookie.hold_adds();
    (broker, client, producer)
}

/// Returns all messages of the topic, as a new subscription receives them.
async fn consume(broker: &Broker, count: usize) -> String {
    let mut client = Client::new(broker);
    let consumer = client.subscribe(TOPIC, "audit", SubscriptionType::Exclusive).await.unwrap();
    consumer.flow(1000);
    let messages = client.messages(count).await;
    let entries = broker.topic_internal_stats(&topic(TOPIC)).await.unwrap().number_of_entries;
    assert_eq!(entries, count as u64, "and no more");
    consumer.unsubscribe(true).await.unwrap();
    messages
}

async fn switch(broker: &Broker, on: Option<bool>, status: &str) {
    let change = |policies: &mut Policies| {
        policies.deduplication_enabled = on;
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&topic(TOPIC).namespace(), change).await.unwrap();
    until_status(broker, status).await;
}

async fn until_status(broker: &Broker, status: &str) {
    let reached = async {
        while broker.topic_stats(&topic(TOPIC)).await.unwrap().deduplication_status != status {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(10), reached).await.unwrap_or_else(|_| panic!("it is never {status}"));
}

#[tokio::test]
async fn duplicates_are_detected_across_ownership_changes() {
    let env = TestEnv::new();
    let mut next = 0;
    for round in 0..4 {
        let broker = env.start_with(config()).await;
        let mut client = Client::new(&broker);
        let (producer, last) = connect(&mut client).await.unwrap();
        assert_eq!(last, next as i64 - 1, "round {round}");
        send_ids(&producer, 0..next + 5);
        let expected: Vec<String> =
            (0..next + 5).map(|id| if id < next { format!("{id}=") } else { id.to_string() }).collect();
        assert_eq!(receipts(&mut client, expected.len()).await, expected.join(" "));
        next += 5;
        broker.shutdown().await;
    }
    let broker = env.start_with(config()).await;
    assert_eq!(consume(&broker, 20).await, (0..20).map(|id| id.to_string()).collect::<Vec<_>>().join(" "));
    broker.shutdown().await;
}

#[tokio::test]
async fn a_producer_cannot_use_the_sequence_ids_of_another() {
    let env = TestEnv::new();
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let (producer, _) = connect(&mut client).await.unwrap();
    let mut other = Client::new(&broker);
    let (impostor, _) =
        broker.internal_session().create_producer(other.producer(TOPIC, Some("stranger"))).await.unwrap();
    // Its messages carry the producer name `p` in their metadata, like all messages in these tests.
    send_ids(&impostor, [1 << 40]);
    assert_eq!(receipts(&mut other, 1).await, (1u64 << 40).to_string());
    send_ids(&producer, [0, 1]);
    assert_eq!(receipts(&mut client, 2).await, "0 1");
    send_ids(&producer, [1, 2]);
    assert_eq!(receipts(&mut client, 2).await, "1= 2");
    let refused = broker.internal_session().create_producer(other.producer(TOPIC, Some(&"n".repeat(1025)))).await.err();
    assert_eq!(refused.map(|error| error.kind), Some(BrokerErrorKind::NotAllowed));
    broker.shutdown().await;
}

/// Stores these sequence ids, and stops as if the broker had been killed before it took a snapshot.
async fn store_and_crash(env: &TestEnv, ids: std::ops::Range<u64>) -> Vec<Position> {
    let never = DeduplicationConfig { snapshot_entries: u64::MAX, ..config().deduplication };
    let broker = env.start_with(BrokerConfig { deduplication: never, ..config() }).await;
    let mut client = Client::new(&broker);
    let (producer, _) = connect(&mut client).await.unwrap();
    let node = env.store.get(CURSOR).await.unwrap().unwrap().value;
    send_ids(&producer, ids.clone());
    let mut positions = Vec::new();
    for _ in ids {
        positions.push(client.receipt().await.1);
    }
    broker.shutdown().await;
    env.store.put(CURSOR, node, Expected::Any).await.unwrap();
    positions
}

#[tokio::test]
async fn a_replay_counts_sequence_ids_for_the_producer_that_has_sent_them() {
    let env = TestEnv::new();
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let request = client.producer(TOPIC, Some("stranger"));
    let (impostor, _) = broker.internal_session().create_producer(request).await.unwrap();
    let node = env.store.get(CURSOR).await.unwrap().unwrap().value;
    // Its message carries the producer name `p`.
    send_ids(&impostor, [100]);
    assert_eq!(receipts(&mut client, 1).await, "100");
    broker.shutdown().await;
    env.store.put(CURSOR, node, Expected::Any).await.unwrap();

    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let (producer, last) = connect(&mut client).await.unwrap();
    assert_eq!(last, -1);
    send_ids(&producer, [0]);
    assert_eq!(receipts(&mut client, 1).await, "0");
    let mut other = Client::new(&broker);
    let request = other.producer(TOPIC, Some("stranger"));
    let (_impostor, created) = broker.internal_session().create_producer(request).await.unwrap();
    assert_eq!(created.last_sequence_id, 100);
    broker.shutdown().await;
}

#[tokio::test]
async fn entries_after_the_last_snapshot_are_replayed() {
    let env = TestEnv::new();
    store_and_crash(&env, 0..4).await;
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let (producer, last) = connect(&mut client).await.unwrap();
    assert_eq!(last, 3);
    send_ids(&producer, 2..6);
    assert_eq!(receipts(&mut client, 4).await, "2= 3= 4 5");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_snapshot_that_is_due_during_another_follows_it() {
    let env = TestEnv::new();
    let (broker, mut client, producer) = with_silent_bookie(&env).await;
    send_ids(&producer, 1..=6);
    eventually("the adds", async || (env.bookie.held_adds() == 6).then_some(())).await;
    // The snapshot after the third entry is still held when the others are stored.
    env.bookie.release_adds(6);
    assert_eq!(receipts(&mut client, 5).await, "1 2 3 4 5");
    let (_, last) = client.receipt().await;
    env.bookie.resume_adds();
    eventually("the second snapshot", async || {
        let stats = broker.topic_internal_stats(&topic(TOPIC)).await.unwrap();
        (stats.cursors["pulsar.dedup"].mark_delete_position == last.to_string()).then_some(())
    })
    .await;
    broker.shutdown().await;
}

#[tokio::test]
async fn a_failed_message_is_accepted_when_it_is_resent() {
    let env = TestEnv::new();
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let (producer, _) = connect(&mut client).await.unwrap();
    send_ids(&producer, 0..2);
    assert_eq!(receipts(&mut client, 2).await, "0 1");
    env.bookie.fail_next_adds(1);
    send_ids(&producer, 2..4);
    let mut failed = 0;
    loop {
        match client.next().await {
            Outgoing::SendError { error: BrokerError { kind: BrokerErrorKind::Persistence, .. }, .. } => failed += 1,
            Outgoing::CloseProducer { .. } => break,
            other => panic!("expected errors, got {other:?}"),
        }
    }
    assert!(failed >= 1);
    let again = async {
        loop {
            match connect(&mut client).await {
                Ok(connected) => break connected,
                Err(error) => assert_eq!(error.kind, BrokerErrorKind::ServiceNotReady),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let (producer, last) = tokio::time::timeout(Duration::from_secs(10), again).await.unwrap();
    assert_eq!(last, 1);
    send_ids(&producer, 1..5);
    assert_eq!(receipts(&mut client, 4).await, "1= 2 3 4");
    assert_eq!(consume(&broker, 5).await, "0 1 2 3 4");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_reconnecting_producer_learns_the_outcome_of_its_messages() {
    let env = TestEnv::new();
    let (broker, _client, producer) = with_silent_bookie(&env).await;
    // The second 1 and the 0 are answered after the messages that were sent before them.
    send_ids(&producer, [1, 2, 0, 1]);
    // The connection breaks.
    drop(producer);
    let mut other = Client::new(&broker);
    let (connected, ()) = tokio::join!(connect(&mut other), async {
        // This request is queued behind the producer's, so that one has reached the topic when it returns.
        broker.topic_stats(&topic(TOPIC)).await.unwrap();
        env.bookie.resume_adds();
    });
    let connected = connected.unwrap();
    assert_eq!(connected.1, 2);
    send_ids(&connected.0, 1..4);
    assert_eq!(receipts(&mut other, 3).await, "1= 2= 3");
    assert_eq!(consume(&broker, 4).await, "0 1 2 3");
    broker.shutdown().await;
}

#[tokio::test]
async fn duplicates_are_answered_in_order() {
    let env = TestEnv::new();
    let (broker, mut client, producer) = with_silent_bookie(&env).await;
    send_ids(&producer, [1, 0, 2, 2]);
    // This request is queued behind the messages.
    broker.topic_stats(&topic(TOPIC)).await.unwrap();
    env.bookie.resume_adds();
    assert_eq!(receipts(&mut client, 3).await, "1 0= 2");
    // The second 2 arrived while the outcome of the first was still unknown.
    match client.next().await {
        Outgoing::SendError {
            sequence_id: 2, error: BrokerError { kind: BrokerErrorKind::Persistence, .. }, ..
        } => {}
        other => panic!("expected an error, got {other:?}"),
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn deduplication_can_be_toggled_while_the_topic_is_open() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let (producer, last) = connect(&mut client).await.unwrap();
    assert_eq!(last, -1);
    send_ids(&producer, [0, 1, 1]);
    assert_eq!(receipts(&mut client, 3).await, "0 1 1");

    switch(&broker, Some(true), "Enabled").await;
    send_ids(&producer, [2, 2]);
    assert_eq!(receipts(&mut client, 1).await, "2");
    assert!(matches!(client.next().await, Outgoing::SendError { .. } | Outgoing::Receipt { .. }));
    send_ids(&producer, [2, 3]);
    assert_eq!(receipts(&mut client, 2).await, "2= 3");
    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
    assert!(stats.subscriptions.is_empty() && broker.subscriptions(&topic(TOPIC)).await.unwrap().is_empty());
    let cursors = broker.topic_internal_stats(&topic(TOPIC)).await.unwrap().cursors;
    assert_eq!(cursors.keys().collect::<Vec<_>>(), ["pulsar.dedup"], "Pulsar shows the cursor there");

    switch(&broker, None, "Disabled").await;
    send_ids(&producer, [2]);
    assert_eq!(receipts(&mut client, 1).await, "2");
    assert!(broker.topic_internal_stats(&topic(TOPIC)).await.unwrap().cursors.is_empty());

    // The sequence ids from before deduplication was disabled are forgotten.
    switch(&broker, Some(true), "Enabled").await;
    producer.close().await;
    let (producer, last) = connect(&mut client).await.unwrap();
    assert_eq!(last, -1);
    send_ids(&producer, [3]);
    assert_eq!(receipts(&mut client, 1).await, "3");
    broker.delete_topic(&broker.find().topic(&topic(TOPIC)).await.unwrap(), true).await.unwrap();
    assert!(env.store.children("/managed-ledgers/public/default/persistent").await.unwrap().is_empty());
    broker.shutdown().await;
}

#[tokio::test]
async fn producers_are_refused_while_the_sequence_ids_cannot_be_recovered() {
    let env = TestEnv::new();
    let positions = store_and_crash(&env, 0..1).await;
    env.bookie.corrupt(positions[0].ledger, positions[0].entry);
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let refused = connect(&mut client).await.err().unwrap();
    assert_eq!(refused.kind, BrokerErrorKind::ServiceNotReady);
    assert!(refused.message.contains("cannot recover the deduplication state"), "{}", refused.message);
    until_status(&broker, "Failed").await;
    // An operator can discard the deduplication state.
    switch(&broker, Some(false), "Disabled").await;
    connect(&mut client).await.unwrap();
    broker.shutdown().await;
}

#[tokio::test]
async fn sequence_ids_are_snapshotted_periodically_and_expire_later() {
    let env = TestEnv::new();
    let second = Duration::from_secs(1);
    let by_time = DeduplicationConfig {
        snapshot_entries: u64::MAX,
        // The namespace policy overrides this.
        snapshot_interval: None,
        snapshot_check_interval: Some(second),
        forget_producers_after: 2 * second,
        ..config().deduplication
    };
    let broker = env.start_with(BrokerConfig { deduplication: by_time, ..config() }).await;
    let every_second = |policies: &mut Policies| {
        policies.deduplication_snapshot_interval_seconds = Some(1);
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&topic(TOPIC).namespace(), every_second).await.unwrap();
    let written = async |expected: &[(&str, i64)]| {
        let reached = async {
            loop {
                let mut cursors = broker.topic_internal_stats(&topic(TOPIC)).await.unwrap().cursors;
                let cursor = cursors.remove("pulsar.dedup").unwrap();
                let known: Vec<(&str, i64)> = cursor.properties.iter().map(|(name, id)| (name.as_str(), *id)).collect();
                if known == expected && cursor.number_of_entries_since_first_not_acked_message == 0 {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(10 * second, reached).await.unwrap_or_else(|_| panic!("never {expected:?}"));
    };
    let mut client = Client::new(&broker);
    let (producer, _) = connect(&mut client).await.unwrap();
    send_ids(&producer, 0..3);
    assert_eq!(receipts(&mut client, 3).await, "0 1 2");
    written(&[("p", 2)]).await;
    producer.close().await;
    written(&[]).await;
    assert_eq!(connect(&mut client).await.unwrap().1, -1);
    broker.shutdown().await;
}

#[tokio::test]
async fn a_snapshot_of_another_broker_is_used_if_the_entries_before_it_are_unreadable() {
    let env = TestEnv::new();
    let positions = store_and_crash(&env, 0..2).await;
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    connect(&mut client).await.unwrap().0.close().await;
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    let mut node = env.store.get(CURSOR).await.unwrap().unwrap().value.to_vec();
    let version = node.windows(5).position(|text| text == b"end-1").unwrap() + 4;
    node[version] = b'9';
    env.store.put(CURSOR, node.into(), Expected::Any).await.unwrap();
    env.bookie.corrupt(positions[0].ledger, positions[0].entry);
    let (producer, _) = connect(&mut client).await.unwrap();
    send_ids(&producer, 1..3);
    assert_eq!(receipts(&mut client, 2).await, "1= 2");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_topic_without_deduplication_does_not_get_it_while_its_policies_are_unreadable() {
    let env = TestEnv::new();
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let (producer, _) = connect(&mut client).await.unwrap();
    let exempt = |policies: &mut TopicPolicies| {
        policies.deduplication_enabled = Some(false);
        Ok::<(), BrokerError>(())
    };
    broker.topic_policy_store().change_topic_policies(&topic(TOPIC), Scope::Local, exempt).await.unwrap();
    until_status(&broker, "Disabled").await;
    send_ids(&producer, [7, 7]);
    assert_eq!(receipts(&mut client, 2).await, "7 7");
    broker.shutdown().await;
    env.store
        .put("/managed-ledgers/public/default/persistent/__change_events", "{".into(), Expected::Any)
        .await
        .unwrap();
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let (producer, _) = connect(&mut client).await.unwrap();
    send_ids(&producer, [7, 7]);
    assert_eq!(receipts(&mut client, 2).await, "7 7");
    broker.shutdown().await;
}
