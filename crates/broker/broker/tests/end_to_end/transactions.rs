//! Transactional messages: all of them become visible on commit, and none otherwise.

#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::api::{
    Broker, CompactionStatus, ConsumerHandle, CoordinatorError, CoordinatorRefusal, CoordinatorRequest,
    InitialPosition, Outcome, Outgoing, Participant, ProducerHandle, Publish, SubscriptionType, TransactionOwner,
    TxnId,
};
use broker::{BrokerConfig, BrokerErrorKind, TransactionsConfig};
use bytes::Bytes;
use managed_ledger::ManagedLedger;
use metadata::{Expected, MetadataStore};
use pulsar_proto::proto::MessageMetadata;
use pulsar_proto::transaction::marker;
use transactions::coordinator::{Record, Step};
use transactions::formats::transaction_log;

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, ack, eventually, publish, publish_with, text, topic};

fn id(sequence: u64) -> TxnId {
    TxnId::new(0, sequence)
}

/// Builds an entry from its notation. `a` is a plain message, `1a` the same in transaction 1, and `+1` and `-1` are its
/// commit and abort markers, as another broker would have written them.
fn entry(text: &str) -> Publish {
    let sequence = |text: &str| text.parse().map(id).unwrap();
    if let Some(committed) = text.strip_prefix('+') {
        return marker_of(sequence(committed), Outcome::Committed);
    }
    if let Some(aborted) = text.strip_prefix('-') {
        return marker_of(sequence(aborted), Outcome::Aborted);
    }
    match text.split_at(text.len() - 1) {
        ("", payload) => publish(0, payload.as_bytes(), None),
        (transaction, payload) => in_transaction(sequence(transaction), payload),
    }
}

fn in_transaction(id: TxnId, payload: &str) -> Publish {
    let metadata = MessageMetadata {
        producer_name: "p".to_owned(),
        partition_key: Some("key".to_owned()),
        txnid_most_bits: Some(id.coordinator),
        txnid_least_bits: Some(id.sequence),
        ..MessageMetadata::default()
    };
    publish_with(metadata, payload.as_bytes())
}

fn marker_of(id: TxnId, outcome: Outcome) -> Publish {
    let payload = marker(id, outcome, 1).into_bytes();
    Publish { payload_crc: crc32c::crc32c(&payload), payload, ..publish(0, b"", None) }
}

async fn write(client: &mut Client, producer: &ProducerHandle, log: &str) {
    for text in log.split_whitespace() {
        producer.send(entry(text));
        client.receipt().await;
    }
}

async fn consumer(client: &mut Client, subscription: &str) -> ConsumerHandle {
    let consumer = client.subscribe(TOPIC, subscription, SubscriptionType::Exclusive).await.unwrap();
    consumer.flow(1000);
    consumer
}

async fn end(broker: &Broker, sequence: u64, outcome: Outcome, oldest: Option<u64>) -> Result<(), BrokerErrorKind> {
    let ended = broker.transactions().end_transaction_in_topic(&topic(TOPIC), id(sequence), outcome, oldest).await;
    ended.map_err(|error| error.kind)
}

/// Each case gives the log's contents, and what a consumer receives before the `.` that is written after them.
#[tokio::test]
async fn committed_messages_are_seen_and_aborted_ones_are_not() {
    for (log, seen) in [
        ("a 1b c +1", "a b c"),
        ("a 1b c -1", "a c"),
        ("1a 2b 1c -1 +2", "b"),
        ("1a 2b +2 1c +1 -3", "a b c"),
        ("1a -1 2b -2", ""),
        ("+1 -2 a", "a"),
    ] {
        let env = TestEnv::new();
        let broker = env.start().await;
        let mut writer = Client::new(&broker);
        let producer = writer.produce_to(TOPIC).await.unwrap();
        let mut client = Client::new(&broker);
        let first = consumer(&mut client, "first").await;
        write(&mut writer, &producer, log).await;
        write(&mut writer, &producer, ".").await;
        let expected = format!("{seen} .").trim().to_owned();
        let count = expected.split(' ').count();
        assert_eq!(client.messages(count).await, expected, "{log}");
        drop(first);

        // A consumer that arrives later sees the same, even after a restart has cleared the transaction buffer.
        broker.shutdown().await;
        let broker = env.start().await;
        let mut late = Client::new(&broker);
        let _late = consumer(&mut late, "first").await;
        assert_eq!(late.messages(count).await, expected, "{log}, after a restart");
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn readers_wait_for_open_transactions_to_end() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut writer = Client::new(&broker);
    let producer = writer.produce_to(TOPIC).await.unwrap();
    let mut client = Client::new(&broker);
    let consumer = consumer(&mut client, "s").await;
    write(&mut writer, &producer, "a 1b 2c d").await;
    assert_eq!(client.messages(1).await, "a");
    let last = consumer.last_message_id().await.unwrap().position;
    assert_eq!(last.entry.0, 0, "no reader can get past the open transaction");

    end(&broker, 2, Outcome::Committed, Some(1)).await.unwrap();
    write(&mut writer, &producer, "e").await;
    end(&broker, 1, Outcome::Aborted, Some(1)).await.unwrap();
    assert_eq!(client.messages(3).await, "c d e");
    assert_eq!(consumer.last_message_id().await.unwrap().position.entry.0, 5, "markers are no messages");

    // Late, repeated and contradictory commands.
    end(&broker, 1, Outcome::Aborted, Some(1)).await.unwrap();
    assert_eq!(end(&broker, 1, Outcome::Committed, None).await, Err(BrokerErrorKind::NotAllowed));
    producer.send(entry("1x"));
    let refused = writer.next().await;
    assert!(
        matches!(
            refused,
            Outgoing::SendError { error: broker::BrokerError { kind: BrokerErrorKind::NotAllowed, .. }, .. }
        ),
        "{refused:?}"
    );
    broker.shutdown().await;
}

#[tokio::test]
async fn a_consumer_reading_old_entries_does_not_block_others() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let (mut writer, name) = (Client::new(&broker), topic(TOPIC));
    writer.subscribe(TOPIC, "late", SubscriptionType::Exclusive).await.unwrap();
    // Write a transaction that the topic has no record of, with each entry in its own ledger.
    let mut last = None;
    for text in ["1a", "+1", "b"] {
        let mut writer = Client::new(&broker);
        let producer = writer.produce_to(TOPIC).await.unwrap();
        producer.send(Publish { transaction: None, ..entry(text) });
        let (_, position) = writer.receipt().await;
        last = if text == "+1" { Some(position.ledger) } else { last };
        broker.unload_topic(&name).await.unwrap();
    }
    let (mut live, mut late, mut writer) = (Client::new(&broker), Client::new(&broker), Client::new(&broker));
    let mut request = live.consumer(TOPIC, "live", SubscriptionType::Exclusive);
    request.initial_position = InitialPosition::Latest;
    let at_the_end = broker.internal_session().subscribe(request).await.unwrap();
    at_the_end.flow(10);
    env.bookie.hold_reads(last.unwrap());
    let _far_back = consumer(&mut late, "late").await;
    eventually("the marker is being read", async || (env.bookie.requests().held_reads > 0).then_some(())).await;

    let producer = writer.produce_to(TOPIC).await.unwrap();
    write(&mut writer, &producer, "2c 3d").await;
    end(&broker, 3, Outcome::Aborted, None).await.unwrap();
    end(&broker, 2, Outcome::Committed, None).await.unwrap();
    let message = live.message().await;
    assert_eq!((&*text(&message), message.position), ("c", at_the_end.last_message_id().await.unwrap().position));

    env.bookie.resume_reads();
    write(&mut writer, &producer, ".").await;
    assert_eq!(late.messages(4).await, "a b c .");
    assert_eq!(end(&broker, 3, Outcome::Committed, None).await, Err(BrokerErrorKind::NotAllowed));
    broker.shutdown().await;
}

#[tokio::test]
async fn a_transaction_forgotten_by_its_coordinator_is_aborted() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    write(&mut client, &producer, "1a 3b c").await;
    let _consumer = consumer(&mut client, "s").await;
    end(&broker, 3, Outcome::Committed, Some(3)).await.unwrap();
    assert_eq!(client.messages(2).await, "b c");
    broker.shutdown().await;
}

#[tokio::test]
async fn an_operator_can_skip_an_open_transaction() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    write(&mut client, &producer, "a 7b c").await;
    let _consumer = consumer(&mut client, "s").await;
    assert_eq!(client.messages(1).await, "a");
    broker.skip(&topic(TOPIC), "s", 2).await.unwrap();
    assert_eq!(client.messages(1).await, "c");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_topic_that_ends_with_markers_is_at_its_end() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let consumer = consumer(&mut client, "s").await;
    write(&mut client, &producer, "a 1b 2c -1 -2").await;
    let Outgoing::Message(message) = client.next().await else { panic!("expected a message") };
    consumer.ack(ack(message.position, None, None));
    eventually("no backlog", async || {
        let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
        (stats.subscriptions["s"].msg_backlog == 0).then_some(())
    })
    .await;
    assert_eq!(consumer.last_message_id().await.unwrap().position, message.position);
    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
    assert_eq!((stats.ongoing_txn_count, stats.aborted_txn_count), (0, 2));
    broker.shutdown().await;
}

#[tokio::test]
async fn ending_a_transaction_in_a_missing_topic_succeeds() {
    let env = TestEnv::new();
    let broker = env.start().await;
    end(&broker, 1, Outcome::Committed, None).await.unwrap();
    assert!(broker.topic_stats(&topic(TOPIC)).await.is_err(), "the command does not create it");
    broker.shutdown().await;
}

#[tokio::test]
async fn open_transactions_are_tracked_without_consumers() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let (mut client, name) = (Client::new(&broker), topic(TOPIC));
    client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    let producer = client.produce_to(TOPIC).await.unwrap();
    write(&mut client, &producer, "a 1b c").await;
    for _ in 0..2 {
        let last = broker.last_message_id(&name).await.unwrap().position;
        let stats = broker.topic_stats(&name).await.unwrap();
        assert_eq!((last.entry.0, stats.ongoing_txn_count, stats.subscriptions["s"].msg_backlog), (0, 1, 1));
        assert!(broker.topic_properties(&name).await.unwrap().is_empty());
        assert_eq!(
            broker.terminate_topic(&broker.find().topic(&name).await.unwrap()).await.unwrap_err().kind,
            BrokerErrorKind::PreconditionFailed
        );
        broker.unload_topic(&name).await.unwrap();
        let stored = ManagedLedger::stored(&env.store, &name.managed_ledger_name()).await.unwrap().unwrap();
        let noted = stored.info.properties.iter().find(|one| one.key == "hulse.open-transactions-from");
        assert_eq!(noted.unwrap().value, format!("{}:1", last.ledger.0));
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn the_last_message_is_found_behind_any_number_of_aborted_ones() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    write(&mut client, &producer, &format!("2a {} -1 +2", "1b ".repeat(2000))).await;
    assert_eq!(broker.last_message_id(&topic(TOPIC)).await.unwrap().position.entry.0, 0);
    broker.shutdown().await;
}

/// All transactional messages have the same key. Each case gives what is written, and what a reader finds after the
/// next compaction.
#[tokio::test]
async fn compaction_keeps_the_newest_that_is_committed() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let (mut writer, name) = (Client::new(&broker), topic(TOPIC));
    let producer = writer.produce_to(TOPIC).await.unwrap();
    for (log, seen) in
        [("1a", ""), ("+1 2b +2 3c -3", "b"), ("4d 5e +4", "d"), ("-5", "d"), ("6f 7g +7", "d"), ("+6", "g")]
    {
        write(&mut writer, &producer, log).await;
        broker.compact_topic(&name).await.unwrap();
        let ended = async || broker.compaction_status(&name).await.ok().filter(|is| *is != CompactionStatus::Running);
        assert_eq!(eventually("compacted", ended).await, CompactionStatus::Succeeded, "{log}");
        let mut client = Client::new(&broker);
        let mut request = client.consumer(TOPIC, log, SubscriptionType::Exclusive);
        (request.read_compacted, request.durable) = (true, false);
        let reader = broker.internal_session().subscribe(request).await.unwrap();
        let last = reader.last_message_id().await.unwrap().position;
        if seen.is_empty() {
            assert_eq!(last.entry.0, -1, "{log}");
            continue;
        }
        reader.flow(10);
        let message = client.message().await;
        assert_eq!((&*text(&message), message.position), (seen, last), "{log}");
    }
    broker.shutdown().await;
}

/// Starts a broker with transactions enabled and coordinator 0 running.
async fn start_with_coordinator(env: &TestEnv) -> Broker {
    let broker = env.start_with(with_coordinators()).await;
    broker.transactions().connect_coordinator(0).await.unwrap();
    broker
}

fn with_coordinators() -> BrokerConfig {
    BrokerConfig {
        shards: Some(2),
        transactions: Some(TransactionsConfig { max_active: Some(2) }),
        connection_liveness_check_timeout: Duration::ZERO,
        ..BrokerConfig::default()
    }
}

async fn begin(broker: &Broker) -> Result<TxnId, CoordinatorError> {
    broker.transactions().ask_coordinator(0, CoordinatorRequest::Begin { ttl_ms: 60_000, owner: None }).await
}

async fn join(broker: &Broker, id: TxnId, topics: &[&str]) -> Result<TxnId, CoordinatorError> {
    let participants = topics.iter().map(|topic| Participant::Topic((*topic).into())).collect();
    let what = CoordinatorRequest::Join { id, caller: TransactionOwner::Unrestricted, participants };
    broker.transactions().ask_coordinator(0, what).await
}

async fn finish(broker: &Broker, id: TxnId, outcome: Outcome) -> Result<TxnId, CoordinatorError> {
    let what = CoordinatorRequest::End { id, caller: TransactionOwner::Unrestricted, outcome };
    broker.transactions().ask_coordinator(0, what).await
}

const OTHER: &str = "persistent://public/default/other";

#[tokio::test]
async fn messages_to_several_topics_are_seen_together_or_never() {
    let env = TestEnv::new();
    let broker = start_with_coordinator(&env).await;
    let mut writer = Client::new(&broker);
    let (one, two) = (writer.produce_to(TOPIC).await.unwrap(), writer.produce_to(OTHER).await.unwrap());
    for (payload, outcome) in [("a", Outcome::Committed), ("b", Outcome::Aborted), ("c", Outcome::Committed)] {
        let id = begin(&broker).await.unwrap();
        join(&broker, id, &[TOPIC, OTHER]).await.unwrap();
        for producer in [&one, &two] {
            producer.send(in_transaction(id, payload));
            writer.receipt().await;
        }
        finish(&broker, id, outcome).await.unwrap();
        let other = if outcome == Outcome::Committed { Outcome::Aborted } else { Outcome::Committed };
        assert!(matches!(finish(&broker, id, other).await, Err(CoordinatorError::Refused(_))), "it is over");
    }
    for topic in [TOPIC, OTHER] {
        let mut client = Client::new(&broker);
        let consumer = client.subscribe(topic, "s", SubscriptionType::Exclusive).await.unwrap();
        consumer.flow(10);
        assert_eq!(client.messages(2).await, "a c", "{topic}");
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn a_coordinator_goes_on_after_a_restart() {
    let env = TestEnv::new();
    let broker = start_with_coordinator(&env).await;
    let mut writer = Client::new(&broker);
    let producer = writer.produce_to(TOPIC).await.unwrap();
    // Without a subscription, the ledger from before the restart is trimmed.
    writer.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    let done = begin(&broker).await.unwrap();
    finish(&broker, done, Outcome::Committed).await.unwrap();
    let open = begin(&broker).await.unwrap();
    join(&broker, open, &[TOPIC]).await.unwrap();
    producer.send(in_transaction(open, "a"));
    writer.receipt().await;
    broker.shutdown().await;

    let broker = start_with_coordinator(&env).await;
    let next = begin(&broker).await.unwrap();
    assert!(next > open && open > done, "no id comes twice: {done} {open} {next}");
    let refused = begin(&broker).await;
    assert!(
        matches!(refused, Err(CoordinatorError::Refused(CoordinatorRefusal::TooMany { .. }))),
        "two are open: {refused:?}"
    );
    finish(&broker, open, Outcome::Committed).await.unwrap();
    let mut client = Client::new(&broker);
    let _consumer = consumer(&mut client, "s").await;
    assert_eq!(client.messages(1).await, "a");
    // The whole log may be deleted now, and the ids must still not start again from zero.
    finish(&broker, next, Outcome::Aborted).await.unwrap();
    broker.shutdown().await;
    let broker = start_with_coordinator(&env).await;
    let after_all = begin(&broker).await.unwrap();
    assert!(after_all > next, "{after_all} {next}");
    broker.shutdown().await;
}

#[tokio::test]
async fn transactions_end_after_a_restart_although_no_client_comes_back() {
    let env = TestEnv::new();
    let broker = start_with_coordinator(&env).await;
    let mut writer = Client::new(&broker);
    writer.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    let producer = writer.produce_to(TOPIC).await.unwrap();
    // The topic has not joined the transaction, so it is not even notified of the timeout.
    broker.transactions().ask_coordinator(0, CoordinatorRequest::Begin { ttl_ms: 500, owner: None }).await.unwrap();
    write(&mut writer, &producer, "0a b").await;
    broker.shutdown().await;

    let broker = env.start_with(with_coordinators()).await;
    let mut client = Client::new(&broker);
    let _consumer = consumer(&mut client, "s").await;
    assert_eq!(client.messages(1).await, "b");
    broker.shutdown().await;
}

#[tokio::test]
async fn the_last_record_of_a_transaction_is_written_although_no_other_follows() {
    let env = TestEnv::new();
    let broker = start_with_coordinator(&env).await;
    let id = begin(&broker).await.unwrap();
    finish(&broker, id, Outcome::Committed).await.unwrap();
    let is_over = async || (broker.transactions().running_coordinators().await[&0].oldest > id.sequence).then_some(());
    eventually("the coordinator forgets it", is_over).await;
    broker.shutdown().await;
}

/// Leaves a log as Pulsar writes it with `transactionLogBatchedWriteEnabled`: transaction 0 is open, and 1 has ended
/// but shares an entry with it.
async fn leave_batched_log(env: &TestEnv, broker: Broker) {
    let begin = || Step::Begin { opened_ms: 0, ttl_ms: u64::MAX, owner: None };
    let join = || Step::JoinTopics(vec![TOPIC.into()]);
    let records = [(0, begin()), (0, join()), (1, begin()), (1, join())].map(|(sequence, what)| Record {
        id: id(sequence),
        written_ms: 0,
        newest: sequence,
        what,
    });
    let payload = Bytes::from(transaction_log::write_several(&records));
    // A transaction log accepts no clients, so it is written under another name.
    let mut client = Client::new(&broker);
    let cursor = client.subscribe(OTHER, transaction_log::CURSOR, SubscriptionType::Exclusive).await.unwrap();
    let producer = client.produce_to(OTHER).await.unwrap();
    producer.send(Publish { payload_crc: crc32c::crc32c(&payload), payload, ..publish(0, b"", None) });
    let (_, position) = client.receipt().await;
    cursor.ack(ack(position, Some(&[0b0011]), Some(1)));
    client.ack_response().await;
    broker.shutdown().await;
    for node in ["", "/transaction.subscription"] {
        let path = |name: String| format!("/managed-ledgers/{name}{node}");
        let written = env.store.get(&path(topic(OTHER).managed_ledger_name())).await.unwrap().unwrap();
        env.store.put(&path(transaction_log::ledger_name(0)), written.value, Expected::Any).await.unwrap();
    }
}

#[tokio::test]
async fn a_coordinator_goes_on_with_batched_records() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut writer = Client::new(&broker);
    writer.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    let producer = writer.produce_to(TOPIC).await.unwrap();
    write(&mut writer, &producer, "0a 1b +1").await;
    leave_batched_log(&env, broker).await;

    for _ in 0..2 {
        let broker = start_with_coordinator(&env).await;
        let stats = &broker.transactions().running_coordinators().await[&0];
        assert_eq!((stats.active, stats.oldest, stats.newest), (1, 0, Some(1)));
        broker.shutdown().await;
    }
    let broker = start_with_coordinator(&env).await;
    finish(&broker, id(0), Outcome::Committed).await.unwrap();
    let mut client = Client::new(&broker);
    let _consumer = consumer(&mut client, "s").await;
    assert_eq!(client.messages(2).await, "a b");
    eventually("it is forgotten", async || {
        (broker.transactions().running_coordinators().await[&0].oldest == 2).then_some(())
    })
    .await;
    broker.shutdown().await;
    let broker = start_with_coordinator(&env).await;
    assert_eq!(broker.transactions().running_coordinators().await[&0].active, 0);
    broker.shutdown().await;
}

#[tokio::test]
async fn a_coordinator_reads_its_log_in_large_parts() {
    let env = TestEnv::new();
    let config = || BrokerConfig { transactions: Some(TransactionsConfig { max_active: None }), ..with_coordinators() };
    let broker = env.start_with(config()).await;
    broker.transactions().connect_coordinator(0).await.unwrap();
    for index in 0..900 {
        let id = begin(&broker).await.unwrap();
        if index % 3 == 1 {
            finish(&broker, id, Outcome::Aborted).await.unwrap();
        }
    }
    broker.shutdown().await;
    let reads_before = env.bookie.requests().reads;
    let broker = env.start_with(config()).await;
    broker.transactions().connect_coordinator(0).await.unwrap();
    assert_eq!(broker.transactions().running_coordinators().await[&0].active, 600);
    let reads = env.bookie.requests().reads - reads_before;
    assert!(reads < 20, "{reads} reads");
    broker.shutdown().await;
}
