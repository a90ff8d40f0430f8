//! Idempotent producers: a batch that is sent again is stored once and gets its old offset.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use broker::api::{Broker, Outgoing, ProducerHandle, ProducerSequence, Publish, Sequencing};
use broker::{BrokerConfig, BrokerErrorKind};
use metadata::{Expected, MetadataStore};
use pulsar_proto::proto::MessageMetadata;

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, eventually, publish_with, topic};

/// A batch of two messages of producer 7.
fn batch(epoch: u16, first: u32) -> Publish {
    let sequence = ProducerSequence { producer: 7, epoch, first };
    let metadata = MessageMetadata {
        producer_name: sequence.producer_name(),
        sequence_id: first.into(),
        num_messages_in_batch: Some(2),
        ..MessageMetadata::default()
    };
    Publish { sequencing: Sequencing::Idempotent(sequence), ..publish_with(metadata, b"two") }
}

async fn connect(broker: &Broker) -> (Client, ProducerHandle) {
    let mut client = Client::new(broker);
    let producer = eventually("a producer", async || client.produce_to(TOPIC).await.ok()).await;
    (client, producer)
}

async fn answers(client: &mut Client, count: usize) -> Vec<Result<u64, BrokerErrorKind>> {
    let mut answers = Vec::new();
    for _ in 0..count {
        answers.push(match client.next().await {
            Outgoing::Receipt { first_index, .. } => Ok(first_index.unwrap()),
            Outgoing::SendError { error, .. } => Err(error.kind),
            other => panic!("expected an answer, got {other:?}"),
        });
    }
    answers
}

/// Sends batches without waiting, over a new connection.
async fn send(broker: &Broker, batches: &[(u16, u32)]) -> Vec<Result<u64, BrokerErrorKind>> {
    let (mut client, producer) = connect(broker).await;
    batches.iter().for_each(|(epoch, first)| producer.send(batch(*epoch, *first)));
    answers(&mut client, batches.len()).await
}

#[tokio::test]
async fn duplicates_get_their_old_offsets_after_an_unload_and_a_crash() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let (gap, fenced) = (Err(BrokerErrorKind::PreconditionFailed), Err(BrokerErrorKind::ProducerFenced));
    assert_eq!(send(&broker, &[(0, 0), (0, 2), (0, 0), (0, 6), (0, 4)]).await, [Ok(0), Ok(2), Ok(0), gap, Ok(4)]);
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    assert_eq!(send(&broker, &[(0, 2), (0, 6), (1, 2), (1, 0), (0, 8)]).await, [Ok(2), Ok(6), gap, Ok(8), fenced]);
    // The first broker writes no snapshot, because the second fences it.
    env.lose_session();
    let next = env.start_with(BrokerConfig { shards: Some(1), ..BrokerConfig::default() }).await;
    assert_eq!(send(&next, &[(1, 0), (0, 6), (1, 2)]).await, [Ok(8), fenced, Ok(10)]);
    let log = next.internal_session().open_log(&topic(TOPIC)).await.unwrap();
    let [state] = log.producers().await.unwrap()[..] else { panic!("there is one producer") };
    assert_eq!((state.producer, state.epoch, state.last_sequence, log.offsets().unwrap().end), (7, 1, 3, 12));
    assert!(next.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions.is_empty());
}

#[tokio::test]
async fn a_duplicate_waits_for_the_outcome_of_its_original() {
    let env = TestEnv::new();
    let broker = env.start().await;
    assert_eq!(send(&broker, &[(0, 0)]).await, [Ok(0)]);
    let ((_lost, first), (mut client, second)) = (connect(&broker).await, connect(&broker).await);
    env.bookie.hold_adds();
    first.send(batch(0, 2));
    [2, 4].into_iter().for_each(|sequence| second.send(batch(0, sequence)));
    eventually("the write", async || (env.bookie.held_adds() > 0).then_some(())).await;
    env.bookie.resume_adds();
    assert_eq!(answers(&mut client, 2).await, [Ok(2), Ok(4)]);
}

#[tokio::test]
async fn a_batch_whose_write_failed_is_stored_when_it_is_sent_again() {
    let env = TestEnv::new();
    let broker = env.start().await;
    assert_eq!(send(&broker, &[(0, 0)]).await, [Ok(0)]);
    env.bookie.fail_next_adds(1);
    assert_eq!(send(&broker, &[(0, 2)]).await, [Err(BrokerErrorKind::Persistence)]);
    assert_eq!(send(&broker, &[(0, 0), (0, 2), (0, 4)]).await, [Ok(0), Ok(2), Ok(4)]);
}

#[tokio::test]
async fn a_batch_is_refused_if_the_log_is_unreadable_and_stored_if_the_state_is_missing() {
    let (env, cursor) = (TestEnv::new(), "/managed-ledgers/public/default/persistent/t/hulse.idempotence");
    let broker = env.start().await;
    assert_eq!(send(&broker, &[(0, 0)]).await, [Ok(0)]);
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    let stale = env.store.get(cursor).await.unwrap().unwrap().value;
    let (mut client, producer) = connect(&broker).await;
    producer.send(batch(0, 2));
    let (_, position) = client.receipt().await;
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    env.store.put(cursor, stale, Expected::Any).await.unwrap();
    env.bookie.corrupt(position.ledger, position.entry);
    assert_eq!(send(&broker, &[(0, 2)]).await, [Err(BrokerErrorKind::Persistence)]);
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    env.store.delete(cursor, Expected::Any).await.unwrap();
    // The close has recorded the next offset, so the corrupt last entry leaves no gap.
    assert_eq!(send(&broker, &[(0, 2)]).await, [Ok(4)]);
}
