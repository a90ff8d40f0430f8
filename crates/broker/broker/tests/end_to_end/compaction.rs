//! Topic compaction: consumers that read compacted get only the newest message of each key.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::BookieId;
use broker::api::{
    Ack, AckId, AckRequest, Broker, CompactionStatus, ConsumerHandle, Expiry, LastMessageId, OutgoingMessage, Policies,
    Position, ProducerHandle, Redeliver, SeekTo, StoredMessage, SubscriptionType,
};
use broker::{BrokerConfig, BrokerError, BrokerErrorKind, TopicCompaction};
use bytes::Bytes;
use ledger::{BookieAccess, Ledgers, LedgersConfig};
use managed_ledger::ManagedLedgerConfig;
use metadata::{
    CreateMode, Created, Expected, MemoryStore, MetadataError, MetadataStore, Node, SessionWatch, Stat, Watch,
};
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, ack, eventually, publish_with, text, topic};

/// Returns an environment whose ledgers roll over after three entries and are deleted as soon as they are not needed.
fn small_ledgers() -> TestEnv {
    let mut env = TestEnv::new();
    env.ledger_config =
        ManagedLedgerConfig { max_entries_per_ledger: 3, min_rollover_time: Duration::ZERO, ..Default::default() };
    env
}

fn config() -> BrokerConfig {
    BrokerConfig { shards: Some(1), connection_liveness_check_timeout: Duration::ZERO, ..BrokerConfig::default() }
}

/// Publishes messages written as `key=value`, such as `a=1 b=`. An empty value removes its key, and a number
/// is also the publish time.
pub(crate) async fn send(client: &mut Client, producer: &ProducerHandle, messages: &str) -> Vec<Position> {
    let mut sent = Vec::new();
    for message in messages.split_whitespace() {
        let (key, value) = message.split_once('=').unwrap();
        let metadata = MessageMetadata {
            producer_name: "p".to_owned(),
            publish_time: value.parse().unwrap_or(1),
            partition_key: Some(key.to_owned()),
            ..MessageMetadata::default()
        };
        producer.send(publish_with(metadata, value.as_bytes()));
        sent.push(client.receipt().await.1);
    }
    sent
}

fn shown(message: &OutgoingMessage) -> String {
    let block = PayloadBlock::parse(message.entry.clone()).unwrap();
    let metadata = MessageMetadata::decode(block.metadata().unwrap()).unwrap();
    format!("{}={}", metadata.partition_key(), text(message))
}

/// Receives messages up to and including `last`.
async fn until(client: &mut Client, last: &str) -> String {
    let mut seen = Vec::new();
    while seen.last().is_none_or(|message| message != last) {
        seen.push(shown(&client.message().await));
    }
    seen.join(" ")
}

async fn outcome(broker: &Broker) -> CompactionStatus {
    outcome_of(broker, TOPIC).await
}

async fn outcome_of(broker: &Broker, name: &str) -> CompactionStatus {
    eventually("an outcome", async || {
        let status = broker.compaction_status(&topic(name)).await.unwrap();
        (status != CompactionStatus::Running).then_some(status)
    })
    .await
}

async fn compact(broker: &Broker) {
    broker.compact_topic(&topic(TOPIC)).await.unwrap();
    assert_eq!(outcome(broker).await, CompactionStatus::Succeeded);
}

async fn subscribe(client: &mut Client, name: &str) -> ConsumerHandle {
    let mut request = client.consumer(TOPIC, name, SubscriptionType::Exclusive);
    request.read_compacted = true;
    let consumer = client.broker.internal_session().subscribe(request).await.unwrap();
    consumer.flow(1000);
    consumer
}

/// Creates a compacted reader that starts at `start`, which may be the earliest position.
async fn read(client: &mut Client, start: Position) -> ConsumerHandle {
    let mut request = client.consumer(TOPIC, "reader", SubscriptionType::Exclusive);
    (request.read_compacted, request.durable, request.start_at) = (true, false, Some(start));
    let reader = client.broker.internal_session().subscribe(request).await.unwrap();
    reader.flow(1000);
    reader
}

#[tokio::test]
async fn consumers_get_the_newest_message_of_each_key_and_then_all_later_ones() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    assert_eq!(
        broker.compaction_status(&topic(TOPIC)).await.unwrap_err().kind,
        BrokerErrorKind::TopicNotFound,
        "nobody creates a topic by asking"
    );
    // Subscribe before anything is sent, so that the subscription retains all messages.
    subscribe(&mut client, "s").await.close().await;
    let producer = client.produce_to(TOPIC).await.unwrap();
    assert_eq!(broker.compaction_status(&topic(TOPIC)).await.unwrap(), CompactionStatus::NotRun);
    send(&mut client, &producer, "a=1 b=1 a=2 c=1 b= a=3").await;
    compact(&broker).await;
    let stats = broker.topic_internal_stats(&topic(TOPIC)).await.unwrap();
    assert!(stats.compacted_ledger.ledger_id >= 0 && stats.compacted_ledger.size > 0);
    assert_eq!(stats.compacted_ledger.entries, 2);
    assert_eq!(stats.cursors["__compaction"].properties["CompactedTopicLedger"], stats.compacted_ledger.ledger_id);
    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap().compaction;
    assert_eq!(stats.last_compaction_removed_event_count, 4);
    assert!(stats.last_compaction_succeed_timestamp > 0 && stats.last_compaction_failed_timestamp == 0);
    assert!(!broker.subscriptions(&topic(TOPIC)).await.unwrap().contains(&"__compaction".to_owned()));

    send(&mut client, &producer, "c=2 c=3 d=1").await;
    let consumer = subscribe(&mut client, "s").await;
    assert_eq!(until(&mut client, "d=1").await, "c=1 a=3 c=2 c=3 d=1");
    consumer.close().await;
    let all = client.subscribe(TOPIC, "all", SubscriptionType::Exclusive).await.unwrap();
    all.flow(1000);
    assert_eq!(until(&mut client, "d=1").await, "a=1 b=1 a=2 c=1 b= a=3 c=2 c=3 d=1");

    for sub_type in [SubscriptionType::Shared, SubscriptionType::KeyShared] {
        let mut request = client.consumer(TOPIC, "shared", sub_type);
        request.read_compacted = true;
        assert_eq!(broker.internal_session().subscribe(request).await.err().unwrap().kind, BrokerErrorKind::NotAllowed);
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn trimmed_messages_remain_in_the_compacted_ledger() {
    let env = small_ledgers();
    let broker = env.start().await;
    broker.create_topic(&topic(TOPIC)).await.unwrap();
    // From now on nothing is trimmed before it is compacted. The topic is still empty.
    compact(&broker).await;
    assert_eq!(broker.topic_internal_stats(&topic(TOPIC)).await.unwrap().compacted_ledger.ledger_id, -1);
    let mut model = BTreeMap::new();
    for round in 0..6 {
        let mut client = Client::new(&broker);
        let producer = client.produce_to(TOPIC).await.unwrap();
        let messages: Vec<String> = (0..7).map(|n| format!("k{}={}", (round * 7 + n) % 11, round * 7 + n)).collect();
        let mut messages = messages.join(" ");
        messages.push_str(&format!(" k{round}="));
        let sent = send(&mut client, &producer, &messages).await;
        for message in messages.split(' ') {
            let (key, value) = message.split_once('=').unwrap();
            match value {
                "" => drop(model.remove(key)),
                value => drop(model.insert(key.to_owned(), value.to_owned())),
            }
        }
        compact(&broker).await;
        // All ledgers except the open one are deleted.
        eventually("trimmed", async || {
            let stats = broker.topic_internal_stats(&topic(TOPIC)).await.unwrap();
            (stats.ledgers[0].ledger_id >= sent[5].ledger.0).then_some(())
        })
        .await;
        if round % 2 == 1 {
            broker.unload_topic(&topic(TOPIC)).await.unwrap();
        }
        let mut other = Client::new(&broker);
        let reader = read(&mut other, Position::EARLIEST).await;
        let last = reader.last_message_id().await.unwrap().position;
        let mut view = BTreeMap::new();
        loop {
            let message = other.message().await;
            let text = shown(&message);
            let (key, value) = text.split_once('=').unwrap();
            assert_eq!(view.insert(key.to_owned(), value.to_owned()), None, "one message of each key");
            if message.position == last {
                break;
            }
        }
        assert_eq!(view, model, "round {round}");
    }
    // A subscription that is created now gets the compacted messages too.
    let (mut other, mut expected) = (Client::new(&broker), model.len());
    let _consumer = subscribe(&mut other, "late").await;
    while expected > 0 {
        other.message().await;
        expected -= 1;
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn a_reader_sees_removed_keys_despite_concurrent_compactions() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    send(&mut client, &producer, "a=1 b=1 c=1").await;
    compact(&broker).await;
    // The reader has received one of three messages when the next compaction runs.
    let mut reading = Client::new(&broker);
    let mut request = reading.consumer(TOPIC, "reader", SubscriptionType::Exclusive);
    (request.read_compacted, request.durable, request.start_at) = (true, false, Some(Position::EARLIEST));
    let reader = broker.internal_session().subscribe(request).await.unwrap();
    reader.flow(1);
    assert_eq!(shown(&reading.message().await), "a=1");
    send(&mut client, &producer, "a= b=2 d=1").await;
    compact(&broker).await;
    reader.flow(100);
    assert_eq!(until(&mut reading, "d=1").await, "b=1 c=1 a= b=2 d=1");
    let last = send(&mut client, &producer, "b= e=1").await[1];
    compact(&broker).await;
    assert_eq!(until(&mut reading, "e=1").await, "b= e=1");
    // The reader reconnects at its previous position.
    reader.close().await;
    send(&mut client, &producer, "e= f=1").await;
    compact(&broker).await;
    let _reader = read(&mut reading, last).await;
    assert_eq!(until(&mut reading, "f=1").await, "e=1 e= f=1");
    broker.shutdown().await;
}

#[tokio::test]
async fn acknowledgements_and_seeks_work_in_a_compacted_topic() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    subscribe(&mut client, "s").await.close().await;
    let producer = client.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut client, &producer, "a=1 b=1 c=1 b=2 d=1 a=2 e=1").await;
    compact(&broker).await;
    let mut client = Client::new(&broker);
    let consumer = subscribe(&mut client, "s").await;
    let mut positions = Vec::new();
    for expected in ["c=1", "b=2", "d=1", "a=2", "e=1"] {
        let message = client.message().await;
        assert_eq!(shown(&message), expected);
        positions.push(message.position);
    }
    assert_eq!(positions, [2, 3, 4, 5, 6].map(|index| sent[index]), "where they were sent");
    // Acknowledge individually, except the second to last: messages removed by compaction do not count as backlog.
    for (request, position) in [(1, positions[0]), (2, positions[1]), (3, positions[2]), (4, positions[4])] {
        consumer.ack(ack(position, None, Some(request)));
        assert_eq!(client.ack_response().await, request);
    }
    assert_eq!(broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions["s"].msg_backlog, 1);
    consumer.close().await;
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    let consumer = subscribe(&mut client, "s").await;
    assert_eq!(shown(&client.message().await), "a=2");
    for (to, expected) in [(sent[3], "b=2 d=1 a=2 e=1"), (Position::EARLIEST, "c=1 b=2 d=1 a=2 e=1")] {
        let consumer = if to == sent[3] { &consumer } else { &subscribe(&mut Client::new(&broker), "other").await };
        consumer.seek(SeekTo::Position { position: to, ack_set: None }).await.unwrap();
        let name = if to == sent[3] { "s" } else { "other" };
        let mut new_client = Client::new(&broker);
        let consumer = subscribe(&mut new_client, name).await;
        assert_eq!(until(&mut new_client, "e=1").await, expected);
        consumer.close().await;
    }
    broker.shutdown().await;
}

/// Compacts these messages and reopens the topic until the log no longer has any of them.
async fn compact_and_trim(broker: &Broker, messages: &str) -> Vec<Position> {
    let mut client = Client::new(broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut client, &producer, messages).await;
    compact(broker).await;
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    trimmed(broker).await;
    sent
}

async fn trimmed(broker: &Broker) {
    let entries = async || broker.topic_internal_stats(&topic(TOPIC)).await.unwrap().number_of_entries;
    eventually("an empty log", async || (entries().await == 0).then_some(())).await;
}

async fn backlog(broker: &Broker, subscription: &str) -> u64 {
    broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions[subscription].msg_backlog
}

async fn acknowledge(client: &mut Client, consumer: &ConsumerHandle, positions: &[Position]) {
    for position in positions {
        consumer.ack(ack(*position, None, Some(1)));
        assert_eq!(client.ack_response().await, 1);
    }
}

/// Publishes `end=<mark>`, and returns what a consumer of the subscription receives up to it.
async fn rest(broker: &Broker, subscription: &str, mark: &str) -> String {
    let (mut client, mut sender, end) = (Client::new(broker), Client::new(broker), format!("end={mark}"));
    let consumer = subscribe(&mut client, subscription).await;
    let producer = sender.produce_to(TOPIC).await.unwrap();
    send(&mut sender, &producer, &end).await;
    let received = until(&mut client, &end).await;
    consumer.close().await;
    received
}

#[tokio::test]
async fn acknowledged_messages_that_only_the_compacted_ledger_has_do_not_come_again() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let sent = compact_and_trim(&broker, "x=0 a=1 b=1 c=1 d=1 x=1 e=1 f=1 g=1 h=1 i=1 x= j=1").await;
    let mut client = Client::new(&broker);
    let consumer = subscribe(&mut client, "s").await;
    assert_eq!(backlog(&broker, "s").await, 10);
    assert_eq!(until(&mut client, "j=1").await, "a=1 b=1 c=1 d=1 e=1 f=1 g=1 h=1 i=1 j=1");
    acknowledge(&mut client, &consumer, &[sent[1], sent[3], sent[12], sent[6]]).await;
    assert_eq!(backlog(&broker, "s").await, 6);
    consumer.redeliver(Redeliver::All, None);
    assert_eq!(until(&mut client, "i=1").await, "b=1 d=1 f=1 g=1 h=1 i=1");

    // The receipts hold although the broker closes nothing.
    env.lose_session();
    let broker = env.start().await;
    assert_eq!(backlog(&broker, "s").await, 6);
    let mut client = Client::new(&broker);
    let consumer = subscribe(&mut client, "s").await;
    assert_eq!(until(&mut client, "i=1").await, "b=1 d=1 f=1 g=1 h=1 i=1");
    consumer.ack(AckRequest { ack: Ack::Cumulative(AckId { position: sent[7], ack_set: None }), request_id: Some(2) });
    assert_eq!(client.ack_response().await, 2);
    assert_eq!(backlog(&broker, "s").await, 3);
    acknowledge(&mut client, &consumer, &sent[8..11]).await;
    assert_eq!(backlog(&broker, "s").await, 0);
    consumer.close().await;
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    assert_eq!(rest(&broker, "s", "1").await, "end=1");
    broker.shutdown().await;
}

#[tokio::test]
async fn seeks_and_skips_reach_messages_that_only_the_compacted_ledger_has() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let sent = compact_and_trim(&broker, "a=1 b=1 c=1 b=2 d=1").await;
    let name = topic(TOPIC);
    let consumer = subscribe(&mut Client::new(&broker), "s").await;
    consumer.seek(SeekTo::Position { position: sent[1], ack_set: None }).await.unwrap();
    broker.unload_topic(&name).await.unwrap();
    assert_eq!(backlog(&broker, "s").await, 3);
    broker.unload_topic(&name).await.unwrap();
    broker.skip(&name, "s", 2).await.unwrap();
    assert_eq!(rest(&broker, "s", "1").await, "d=1 end=1");
    assert_eq!(rest(&broker, "s", "2").await, "d=1 end=1 end=2");
    // A consumer that does not read compacted cannot get the message, and does not acknowledge it either.
    Client::new(&broker).subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap().close().await;
    assert_eq!(backlog(&broker, "s").await, 2);
    assert_eq!(rest(&broker, "s", "3").await, "d=1 end=1 end=2 end=3");
    broker.skip(&name, "s", 2).await.unwrap();
    assert_eq!(rest(&broker, "s", "4").await, "end=2 end=3 end=4");
    broker.shutdown().await;
}

#[tokio::test]
async fn expiring_all_messages_so_far_reaches_those_that_only_the_compacted_ledger_has() {
    let env = TestEnv::new();
    let broker = env.start().await;
    compact_and_trim(&broker, "a=1 b=1 a=2").await;
    subscribe(&mut Client::new(&broker), "s").await.close().await;
    assert_eq!(backlog(&broker, "s").await, 2);
    let found = broker.find().subscription(&topic(TOPIC), "s").await.unwrap();
    broker.expire_messages(&found, Expiry::OlderThan(Duration::from_secs(3600))).await.unwrap_err();
    assert_eq!(backlog(&broker, "s").await, 2);
    broker.expire_messages(&found, Expiry::ALL_SO_FAR).await.unwrap();
    assert_eq!(backlog(&broker, "s").await, 0);
    assert_eq!(rest(&broker, "s", "1").await, "end=1");
    broker.shutdown().await;
}

#[tokio::test]
async fn admin_requests_see_the_compacted_ledger_before_the_log() {
    let (env, name) = (TestEnv::new(), topic(TOPIC));
    let broker = env.start_with(config()).await;
    let sent = compact_and_trim(&broker, "a=10 b=20 a=30 c=40").await;
    assert_eq!(broker.last_message_id(&name).await.unwrap().position, sent[3]);
    let stats = broker.topic_stats(&name).await.unwrap();
    let bytes = broker.topic_internal_stats(&name).await.unwrap().compacted_ledger.size.unsigned_abs();
    assert_eq!((stats.storage_size, stats.compacted_storage_size), (0, bytes));
    broker.unload_topic(&name).await.unwrap();
    assert_eq!(broker.closed_topics().storage_bytes(&name).await, Some(bytes));

    // This opens the topic, and so waits for the compacted ledger.
    assert_eq!(broker.message_id_by_time(&name, 0).await.unwrap(), sent[1]);
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let stored = [&sent[1..], &send(&mut client, &producer, "d=50 e=60").await].concat();
    for (at_ms, index) in [(10, 0), (20, 0), (21, 1), (40, 2), (41, 3), (51, 4)] {
        assert_eq!(broker.message_id_by_time(&name, at_ms).await.unwrap(), stored[index], "{at_ms}");
    }
    let position = |message: Option<StoredMessage>| message.map(|message| message.position);
    assert_eq!(position(broker.message(&name, sent[0]).await.unwrap()), None, "it was replaced");
    for &at in &stored {
        assert_eq!(position(broker.message(&name, at).await.unwrap()), Some(at));
    }
    for n in 1..=6 {
        let (oldest, newest) = (stored.get(n as usize - 1).copied(), stored.iter().rev().nth(n as usize - 1).copied());
        assert_eq!(position(broker.examine_message(&name, n, true).await.unwrap()), oldest, "{n}");
        assert_eq!(position(broker.examine_message(&name, n, false).await.unwrap()), newest, "{n}");
        assert_eq!(position(broker.peek(&name, "missing", n).await.unwrap()), oldest, "{n}");
    }
    let all = Position::EARLIEST..Position::LATEST;
    assert_eq!(broker.first_trimmed(&name, all.clone(), 2).await.unwrap(), sent[1..3]);
    assert_eq!(broker.last_trimmed(&name, all, 2).await.unwrap(), sent[2..]);
    assert_eq!(broker.last_trimmed(&name, sent[2]..sent[3], 9).await.unwrap(), sent[2..3]);

    // A peek shows what the consumers of the subscription get.
    let consumer = subscribe(&mut client, "compacted").await;
    until(&mut client, "e=60").await;
    acknowledge(&mut client, &consumer, &[sent[2]]).await;
    broker.create_subscription(&name, "plain", Position::EARLIEST).await.unwrap();
    for (subscription, n, index) in [("compacted", 1, 0), ("compacted", 2, 2), ("compacted", 3, 3), ("plain", 1, 3)] {
        assert_eq!(position(broker.peek(&name, subscription, n).await.unwrap()), Some(stored[index]), "{n}");
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn a_start_by_time_lies_within_the_compacted_ledger() {
    let (env, name) = (TestEnv::new(), topic(TOPIC));
    let broker = env.start_with(config()).await;
    let now_ms = runtime::clock::unix_ms();
    compact_and_trim(&broker, &format!("a=10 b=20 a=30 c={now_ms}")).await;
    let mut client = Client::new(&broker);
    let mut request = client.consumer(TOPIC, "reader", SubscriptionType::Exclusive);
    request.read_compacted = true;
    request.durable = false;
    request.start_at = Some(Position::EARLIEST);
    request.start_rollback = Some(Duration::from_secs(3600));
    let reader = broker.internal_session().subscribe(request).await.unwrap();
    reader.flow(10);
    assert_eq!(shown(&client.message().await), format!("c={now_ms}"));

    subscribe(&mut client, "s").await.close().await;
    broker.reset_cursor_to_time(&broker.find().subscription(&name, "s").await.unwrap(), 25).await.unwrap();
    assert_eq!(rest(&broker, "s", "1").await, format!("a=30 c={now_ms} end=1"));
    broker.shutdown().await;
}

#[tokio::test]
async fn messages_acknowledged_before_they_were_compacted_and_trimmed_do_not_come_again() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let (mut client, mut sender) = (Client::new(&broker), Client::new(&broker));
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    let producer = sender.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut sender, &producer, "a=1 b=1").await;
    acknowledge(&mut client, &consumer, &sent).await;
    compact_and_trim(&broker, "").await;
    assert_eq!(rest(&broker, "s", "1").await, "end=1");
    broker.shutdown().await;
}

#[tokio::test]
async fn removed_messages_are_acknowledged_only_with_their_neighbours() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let (mut client, mut sender) = (Client::new(&broker), Client::new(&broker));
    subscribe(&mut client, "s").await.close().await;
    let producer = sender.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut sender, &producer, "a=1 b=1 a=2 c=1 c=2 d=1 d=").await;
    compact(&broker).await;
    for (acked, compacted, plain) in
        [(&[][..], "b=1 a=2 c=2", "a=1 b=1 a=2 c=1 c=2 d=1 d="), (&[sent[1]][..], "b=1 a=2 c=2", "a=2 c=1 c=2 d=1 d=")]
    {
        let consumer = subscribe(&mut client, "s").await;
        assert_eq!(until(&mut client, "c=2").await, compacted);
        acknowledge(&mut client, &consumer, acked).await;
        consumer.close().await;
        let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
        consumer.flow(100);
        assert_eq!(until(&mut client, "d=").await, plain);
        consumer.close().await;
    }
    let consumer = subscribe(&mut client, "s").await;
    assert_eq!(until(&mut client, "c=2").await, "a=2 c=2");
    acknowledge(&mut client, &consumer, &[sent[4], sent[2]]).await;
    assert_eq!(backlog(&broker, "s").await, 0, "the last message covers the removed ones after it");
    consumer.close().await;

    // If nothing of the backlog is left after a compaction, the next message covers it.
    send(&mut sender, &producer, "a=").await;
    compact(&broker).await;
    let consumer = subscribe(&mut client, "s").await;
    let next = send(&mut sender, &producer, "e=1").await;
    assert_eq!(until(&mut client, "e=1").await, "e=1");
    assert_eq!(backlog(&broker, "s").await, 2);
    acknowledge(&mut client, &consumer, &next).await;
    assert_eq!(backlog(&broker, "s").await, 0);
    broker.shutdown().await;
}

#[tokio::test]
async fn truncating_deletes_the_compacted_ledger() {
    for is_log_trimmed in [true, false] {
        let env = TestEnv::new();
        let broker = env.start().await;
        let name = topic(TOPIC);
        let ledger = async || broker.topic_internal_stats(&name).await.unwrap().compacted_ledger;
        if is_log_trimmed {
            compact_and_trim(&broker, "a=1 b=1 a=2").await;
            subscribe(&mut Client::new(&broker), "old").await.close().await;
            broker.unload_topic(&name).await.unwrap();
        } else {
            let mut client = Client::new(&broker);
            subscribe(&mut client, "old").await.close().await;
            let producer = client.produce_to(TOPIC).await.unwrap();
            send(&mut client, &producer, "a=1 b=1 a=2").await;
            compact(&broker).await;
        }
        // This is the first request to a topic that was unloaded.
        let before = ledger().await;
        assert_eq!((vec![before.ledger_id], before.entries), (compacted_ledgers(&env).await, 2));
        broker.truncate_topic(&broker.find().topic(&name).await.unwrap()).await.unwrap();
        assert_eq!((ledger().await.ledger_id, backlog(&broker, "old").await), (-1, 0));
        let reader = read(&mut Client::new(&broker), Position::EARLIEST).await;
        assert_eq!(reader.last_message_id().await.unwrap().position, Position::EARLIEST);
        reader.close().await;
        eventually("no compacted ledger", async || compacted_ledgers(&env).await.is_empty().then_some(())).await;
        assert_eq!(rest(&broker, "new", "1").await, "end=1");
        broker.unload_topic(&name).await.unwrap();
        assert_eq!(rest(&broker, "old", "2").await, "end=1 end=2");
        assert_eq!(rest(&broker, "newer", "3").await, "end=1 end=2 end=3");
        compact(&broker).await;
        assert_eq!(rest(&broker, "newest", "4").await, "end=3 end=4");
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn the_last_message_is_the_last_that_a_reader_gets() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let last = async |client: &mut Client| {
        let reader = read(client, Position::EARLIEST).await;
        let LastMessageId { position, batch_index, .. } = reader.last_message_id().await.unwrap();
        reader.close().await;
        assert_eq!(batch_index, -1);
        position
    };
    let mut reading = Client::new(&broker);
    assert_eq!(last(&mut reading).await, Position::EARLIEST);
    let sent = send(&mut client, &producer, "a=1 b=1 b=").await;
    assert_eq!(last(&mut reading).await, sent[2]);
    compact(&broker).await;
    assert_eq!(last(&mut reading).await, sent[0]);
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    assert_eq!(last(&mut reading).await, sent[0]);
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let removed = send(&mut client, &producer, "a=").await;
    assert_eq!(last(&mut reading).await, removed[0]);
    compact(&broker).await;
    assert_eq!(last(&mut reading).await, Position::EARLIEST, "there is nothing to wait for");
    broker.shutdown().await;
}

#[tokio::test]
async fn reaching_the_threshold_triggers_compaction() {
    let env = TestEnv::new();
    let compaction = TopicCompaction { check_interval: Duration::from_secs(1), ..TopicCompaction::default() };
    let broker = env.start_with(BrokerConfig { compaction, ..config() }).await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let threshold = |policies: &mut Policies| {
        policies.compaction_threshold = Some(100);
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&topic(TOPIC).namespace(), threshold).await.unwrap();
    let ledger = async || {
        let stats = broker.topic_internal_stats(&topic(TOPIC)).await.unwrap();
        // The cursor exists before there is enough to compact, and retains all entries for the compaction.
        stats.cursors.contains_key("__compaction").then_some(stats.compacted_ledger.ledger_id)
    };
    assert_eq!(eventually("a cursor", ledger).await, -1);
    send(&mut client, &producer, "a=1 a=2 a=3 a=4 a=5").await;
    let first = eventually("a compacted ledger", async || ledger().await.filter(|ledger| *ledger >= 0)).await;
    send(&mut client, &producer, "b=1 b=2 b=3 b=4 b=5").await;
    eventually("the next one", async || ledger().await.filter(|ledger| *ledger > first)).await;
    broker.shutdown().await;
}

#[tokio::test]
async fn topics_on_64_shards_share_a_pool_that_is_too_small_for_each() {
    // One pass holds 8 keys.
    let compaction = TopicCompaction { memory_bytes: 1000, ..TopicCompaction::default() };
    let broker = TestEnv::new().start_with(BrokerConfig { shards: Some(64), compaction, ..config() }).await;
    let mut client = Client::new(&broker);
    let names: Vec<String> = (0..12).map(|number| format!("{TOPIC}-{number}")).collect();
    let messages: Vec<String> = (0..150).map(|number| format!("{}={number}", number % 100)).collect();
    for name in &names {
        let producer = client.produce_to(name).await.unwrap();
        send(&mut client, &producer, &messages.join(" ")).await;
    }
    for name in &names {
        broker.compact_topic(&topic(name)).await.unwrap();
    }
    for name in &names {
        assert_eq!(outcome_of(&broker, name).await, CompactionStatus::Succeeded);
        assert_eq!(broker.topic_internal_stats(&topic(name)).await.unwrap().compacted_ledger.entries, 100);
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn more_messages_than_fit_into_memory_are_compacted_in_steps() {
    // One compaction takes 720 messages.
    let compaction = TopicCompaction { memory_bytes: 200, ..TopicCompaction::default() };
    let broker = TestEnv::new().start_with(BrokerConfig { compaction, ..config() }).await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let updates: String = (1..=722).map(|number| format!(" b={number}")).collect();
    send(&mut client, &producer, &format!("a=1{updates}")).await;
    for expected in ["a=1 b=719 b=720 b=721 b=722", "a=1 b=722"] {
        compact(&broker).await;
        let reader = read(&mut client, Position::EARLIEST).await;
        assert_eq!(until(&mut client, "b=722").await, expected);
        reader.close().await;
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn a_failed_compaction_is_reported_and_loses_nothing() {
    let compaction = TopicCompaction { memory_bytes: 200, ..TopicCompaction::default() };
    let broker = TestEnv::new().start_with(BrokerConfig { compaction, ..config() }).await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    send(&mut client, &producer, "a=1 a=2").await;
    let first_chunk = MessageMetadata {
        producer_name: "p".to_owned(),
        publish_time: 1,
        uuid: Some("u".to_owned()),
        chunk_id: Some(0),
        num_chunks_from_msg: Some(2),
        ..MessageMetadata::default()
    };
    producer.send(publish_with(first_chunk, b"x"));
    client.receipt().await;
    broker.compact_topic(&topic(TOPIC)).await.unwrap();
    let error = "the topic has too many incomplete chunked messages: there is memory for 0".to_owned();
    assert_eq!(outcome(&broker).await, CompactionStatus::Failed(error));
    let mut failed = Vec::new();
    for batch in broker.stats_collector().open_topics().await {
        let metrics = broker.stats_collector().summaries_of(batch).await.into_iter().filter_map(|(_, metrics)| metrics);
        failed.extend(metrics.map(|metrics| metrics.failed_compactions));
    }
    assert_eq!(failed, [1]);
    let _reader = read(&mut client, Position::EARLIEST).await;
    assert_eq!(until(&mut client, "a=2").await, "a=1 a=2");
    broker.shutdown().await;
}

/// Returns the ids of all compacted ledgers.
async fn compacted_ledgers(env: &TestEnv) -> Vec<i64> {
    let bookies: Vec<(BookieId, Arc<dyn BookieAccess>)> = vec![("b:1".into(), env.bookie.clone())];
    let store = Arc::new(env.store.connect());
    let ledgers = Ledgers::new(store, bookies, LedgersConfig::default(), StdRng::seed_from_u64(2));
    let mut found = Vec::new();
    for ledger in ledgers.list().await.unwrap() {
        // The ledger may have been deleted in the meantime.
        let custom = ledgers.metadata(ledger).await.unwrap().map(|metadata| metadata.custom).unwrap_or_default();
        found.extend(custom.contains(&("component".to_owned(), "compacted-ledger".into())).then_some(ledger.0));
    }
    found
}

/// A metadata store that fails all requests after a number of changes, which simulates a killed process.
pub(crate) struct CrashingStore {
    /// Puts wait while this is locked.
    pub(crate) puts: tokio::sync::RwLock<()>,
    pub(crate) before_get: parking_lot::Mutex<Option<ReadHook>>,
    inner: MemoryStore,
    changes_left: AtomicI64,
    /// If set, the next write of the topic's ledger list reports itself here and never ends.
    stall: std::sync::OnceLock<tokio::sync::Notify>,
    /// If set, writes take effect but fail with this error, and deletions only fail with it.
    pub(crate) failure: std::sync::OnceLock<MetadataError>,
}

/// A path, and what its next reader runs first.
type ReadHook = (&'static str, Box<dyn FnOnce() + Send>);

impl CrashingStore {
    pub(crate) fn new(env: &TestEnv) -> Arc<Self> {
        Arc::new(Self {
            puts: Default::default(),
            before_get: Default::default(),
            inner: env.store.connect(),
            changes_left: AtomicI64::new(i64::MAX),
            stall: Default::default(),
            failure: Default::default(),
        })
    }

    fn spend_changes(&self, changes: i64) -> Result<(), MetadataError> {
        if self.changes_left.fetch_sub(changes, Ordering::SeqCst) < changes.max(1) {
            self.changes_left.store(0, Ordering::SeqCst);
            return Err(MetadataError::SessionLost);
        }
        Ok(())
    }
}

#[async_trait]
impl MetadataStore for CrashingStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.spend_changes(0)?;
        let hook = self.before_get.lock().take_if(|(hooked, _)| *hooked == path);
        if let Some((_, run)) = hook {
            run();
        }
        self.inner.get(path).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.spend_changes(1)?;
        if let Some(stall) = self.stall.get().filter(|_| path.rsplit('/').next() == TOPIC.rsplit('/').next()) {
            stall.notify_one();
            std::future::pending::<()>().await;
        }
        drop(self.puts.read().await);
        let put = self.inner.put(path, value, expected).await;
        self.failure.get().cloned().map_or(put, Err)
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        self.spend_changes(1)?;
        self.inner.create(path, value, mode).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.spend_changes(1)?;
        self.failure.get().cloned().map_or(Ok(()), Err)?;
        self.inner.delete(path, expected).await
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.spend_changes(1)?;
        self.inner.delete_recursive(path).await
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.spend_changes(0)?;
        self.inner.children(path).await
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.spend_changes(0)?;
        self.inner.exists(path).await
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.inner.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.inner.session()
    }
}

#[tokio::test]
async fn consumers_that_start_during_a_trim_get_the_compacted_messages() {
    // The ledger that stays is empty in the first case.
    for (later, expected) in [("", "b=1 a=2 z=1"), ("c=1", "b=1 a=2 c=1 z=1")] {
        let env = TestEnv::new();
        let broker = env.start_with(config()).await;
        let mut client = Client::new(&broker);
        let producer = client.produce_to(TOPIC).await.unwrap();
        compact(&broker).await;
        send(&mut client, &producer, "a=1 b=1 a=2").await;
        broker.shutdown().await;

        let store = CrashingStore::new(&env);
        let broker = env.start_with_store(config(), store.clone()).await;
        let [mut client, mut reading, mut consuming] = [(); 3].map(|()| Client::new(&broker));
        let producer = client.produce_to(TOPIC).await.unwrap();
        send(&mut client, &producer, later).await;
        let stall = store.stall.get_or_init(Default::default);
        compact(&broker).await;
        let trimming = eventually("a trim begins", async || broker.trim_topic(&topic(TOPIC)).await.err());
        runtime::select! {
            () = stall.notified() => {}
            error = trimming => panic!("{error}"),
        }
        let _reader = read(&mut reading, Position::EARLIEST).await;
        let _consumer = subscribe(&mut consuming, "s").await;
        send(&mut client, &producer, "z=1").await;
        assert_eq!(until(&mut reading, "z=1").await, expected);
        assert_eq!(until(&mut consuming, "z=1").await, expected);
    }
}

/// Kills the broker after each metadata change of a second compaction in turn: no message is lost and no ledger is
/// leaked.
#[tokio::test]
async fn killed_at_every_step() {
    let mut whole = false;
    for steps in 0.. {
        let env = small_ledgers();
        let broker = env.start_with(config()).await;
        let mut client = Client::new(&broker);
        let producer = client.produce_to(TOPIC).await.unwrap();
        compact(&broker).await;
        send(&mut client, &producer, "a=1 b=1 c=1 a=2").await;
        compact(&broker).await;
        send(&mut client, &producer, "b= c=2 d=1 c=3").await;
        broker.shutdown().await;

        let crashing = CrashingStore::new(&env);
        let broker = env.start_with_store(config(), crashing.clone()).await;
        broker.topic_stats(&topic(TOPIC)).await.unwrap();
        crashing.changes_left.store(steps, Ordering::SeqCst);
        if broker.compact_topic(&topic(TOPIC)).await.is_ok() {
            eventually("it ends, or the broker does", async || {
                let status = broker.compaction_status(&topic(TOPIC)).await;
                let is_dead = crashing.changes_left.load(Ordering::SeqCst) <= 0;
                whole = !is_dead && matches!(status, Ok(CompactionStatus::Succeeded));
                (is_dead || whole).then_some(())
            })
            .await;
        }
        crashing.changes_left.store(0, Ordering::SeqCst);
        crashing.inner.lose_session();

        let next = env.start_with(config()).await;
        let mut client = Client::new(&next);
        let reader = read(&mut client, Position::EARLIEST).await;
        let last = reader.last_message_id().await.unwrap().position;
        let mut view = BTreeMap::new();
        loop {
            let message = client.message().await;
            let text = shown(&message);
            let (key, value) = text.split_once('=').unwrap();
            view.insert(key.to_owned(), value.to_owned());
            if message.position == last {
                break;
            }
        }
        view.retain(|_, value| !value.is_empty());
        let expected = [("a", "2"), ("c", "3"), ("d", "1")].map(|(key, value)| (key.to_owned(), value.to_owned()));
        assert_eq!(view, BTreeMap::from(expected), "after {steps} steps");
        reader.close().await;
        compact(&next).await;
        next.unload_topic(&topic(TOPIC)).await.unwrap();
        eventually(&format!("only the compacted ledger is left after {steps} steps"), async || {
            let compacted = next.topic_internal_stats(&topic(TOPIC)).await.unwrap().compacted_ledger.ledger_id;
            (compacted_ledgers(&env).await == [compacted]).then_some(())
        })
        .await;
        next.delete_topic(&next.find().topic(&topic(TOPIC)).await.unwrap(), true).await.unwrap();
        assert_eq!(compacted_ledgers(&env).await, [0; 0], "it goes with its topic");
        next.shutdown().await;
        if whole {
            assert!(steps > 5, "a compaction has more steps than {steps}");
            return;
        }
    }
}
