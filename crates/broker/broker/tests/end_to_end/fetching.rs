//! Reading by offset: continuous offsets, long polls, the log start, transactions and compaction.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::task::{Context, Waker};
use std::time::Duration;

use broker::api::IsolationLevel::{ReadCommitted, ReadUncommitted};
use broker::api::{
    Broker, CompactionStatus, Fetch, FetchError, IsolationLevel, LogHandle, LogOffsets, Outcome, Outgoing, Position,
    ProducerHandle, SubscriptionType, TopicsMode, TxnId,
};
use broker::{BrokerConfig, BrokerErrorKind, InactiveMode, InactiveTopics, RatesConfig};
use managed_ledger::{ManagedLedgerConfig, Retention};
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use rate_limit::{Rate, Rates};

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, eventually, publish_with, topic};

/// Returns an environment whose ledgers roll over after three entries.
fn small_ledgers(retention: Retention) -> TestEnv {
    let mut env = TestEnv::new();
    let min_rollover_time = Duration::ZERO;
    env.ledger_config =
        ManagedLedgerConfig { max_entries_per_ledger: 3, min_rollover_time, retention, ..Default::default() };
    env
}

fn forever() -> Retention {
    Retention::from_policy(-1, -1)
}

async fn open(broker: &Broker) -> LogHandle {
    broker.internal_session().open_log(&topic(TOPIC)).await.unwrap()
}

/// Publishes entries and returns their offsets and positions. The first letter is the key. `a*3` is a batch of three,
/// and `a/1` is in transaction 1.
async fn write(client: &mut Client, producer: &ProducerHandle, entries: &str) -> Vec<(u64, Position)> {
    let mut receipts = Vec::new();
    for text in entries.split_whitespace() {
        let transaction: Option<u64> = text.split_once('/').map(|(_, id)| id.parse().unwrap());
        let metadata = MessageMetadata {
            producer_name: "p".to_owned(),
            partition_key: Some(text[..1].to_owned()),
            num_messages_in_batch: text.split_once('*').map(|(_, count)| count.parse().unwrap()),
            txnid_most_bits: transaction.map(|_| 0),
            txnid_least_bits: transaction,
            ..MessageMetadata::default()
        };
        producer.send(publish_with(metadata, text.as_bytes()));
        let Outgoing::Receipt { first_index, position, .. } = client.next().await else { panic!("no receipt") };
        receipts.push((first_index.unwrap(), position));
    }
    receipts
}

/// Fetches from `offset` to the limit. A marker is shown as `#`, and an aborted entry ends with `!`.
async fn read_as(log: &mut LogHandle, mut offset: u64, isolation: IsolationLevel) -> Result<String, FetchError> {
    let mut seen = Vec::new();
    loop {
        let fetched = log.fetch(Fetch { offset, max_bytes: 100, isolation }).await?;
        for entry in &fetched.entries {
            let payload = PayloadBlock::parse(entry.payload.clone()).unwrap().payload().unwrap();
            let text = if entry.facts.is_marker { "#" } else { std::str::from_utf8(&payload).unwrap() };
            seen.push(format!("{}:{text}{}", entry.first_offset, if entry.is_aborted { "!" } else { "" }));
        }
        if fetched.next_offset >= fetched.offsets.limit(isolation) {
            return Ok(seen.join(" "));
        }
        assert!(fetched.next_offset > offset, "a fetch before the limit makes progress");
        offset = fetched.next_offset;
    }
}

async fn read(log: &mut LogHandle, offset: u64) -> String {
    read_as(log, offset, ReadUncommitted).await.unwrap()
}

fn offsets(start: u64, stable: u64, end: u64) -> LogOffsets {
    LogOffsets { start, stable, end }
}

#[tokio::test]
async fn offsets_continue_over_batches_ledgers_and_restarts() {
    let env = small_ledgers(forever());
    let mut all = Vec::new();
    for (entries, expected) in [("a b*3 c d", &[0, 1, 4, 5][..]), ("", &[]), ("e*300 f g h", &[6, 306, 307, 308])] {
        let broker = env.start().await;
        let mut client = Client::new(&broker);
        let producer = client.produce_to(TOPIC).await.unwrap();
        let written = write(&mut client, &producer, entries).await;
        assert_eq!(written.iter().map(|(offset, _)| *offset).collect::<Vec<_>>(), expected);
        all.extend(expected.iter().copied().zip(entries.split_whitespace()));
        let mut log = open(&broker).await;
        for offset in [0, 3, 5, 2, 200, 4, 307].into_iter().filter(|offset| *offset <= all.last().unwrap().0) {
            let first = all.partition_point(|(first, _)| *first <= offset) - 1;
            let expected: Vec<String> = all[first..].iter().map(|(first, text)| format!("{first}:{text}")).collect();
            assert_eq!(read(&mut log, offset).await, expected.join(" "));
            assert_eq!(read(&mut open(&broker).await, offset).await, expected.join(" "));
        }
        broker.shutdown().await;
    }
    let broker = env.start().await;
    let mut log = open(&broker).await;
    let fetch = |offset| Fetch { offset, max_bytes: 0, isolation: ReadCommitted };
    assert_eq!(log.fetch(fetch(7)).await.unwrap().next_offset, 306, "the first entry is returned whole");
    assert!(log.fetch(fetch(309)).await.unwrap().entries.is_empty());
    assert_eq!(log.fetch(fetch(310)).await.unwrap_err(), FetchError::OutOfRange(offsets(0, 309, 309)));
    let stored_ms = log.fetch(fetch(306)).await.unwrap().entries[0].stored_ms.unwrap();
    assert!(log.offset_at_time(stored_ms).await.unwrap().unwrap() <= 306);
    assert_eq!((log.offset_at_time(0).await, log.offset_at_time(u64::MAX).await), (Ok(Some(0)), Ok(None)));
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(1000);
    for (offset, _) in all {
        assert_eq!(client.message().await.first_index, Some(offset));
    }
}

#[tokio::test]
async fn a_long_poll_ends_with_an_append_or_an_unload() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let missing = broker.internal_session().open_log(&topic(TOPIC)).await.err().unwrap();
    assert_eq!(missing.kind, BrokerErrorKind::TopicNotFound);
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let mut log = open(&broker).await;
    assert_eq!((log.earliest().await, log.offsets()), (Ok(0), Ok(offsets(0, 0, 0))));
    assert!(log.poll_beyond(0, ReadCommitted, &mut Context::from_waker(Waker::noop())).is_pending());
    tokio::join!(log.wait_beyond(0, ReadCommitted), write(&mut client, &producer, "a"));
    assert_eq!(read(&mut log, 0).await, "0:a");
    env.bookie.hold_reads(write(&mut client, &producer, "b").await[0].1.ledger);
    assert_eq!(read(&mut log, 1).await, "1:b", "the tail comes from the cache");
    env.bookie.resume_reads();
    let name = topic(TOPIC);
    tokio::join!(log.wait_beyond(2, ReadCommitted), broker.unload_topic(&name)).1.unwrap();
    assert_eq!(read_as(&mut log, 2, ReadCommitted).await, Err(FetchError::Moved));
}

#[tokio::test]
async fn trimming_moves_the_log_start() {
    let env = small_ledgers(Retention::default());
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let mut log = open(&broker).await;
    write(&mut client, &producer, "a b c").await;
    eventually("a trim", async || (log.earliest().await == Ok(3)).then_some(())).await;
    write(&mut client, &producer, "d").await;
    assert_eq!(read_as(&mut log, 2, ReadCommitted).await, Err(FetchError::OutOfRange(offsets(3, 4, 4))));
    assert_eq!(read(&mut log, 3).await, "3:d");
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    let mut log = open(&broker).await;
    eventually("a trim", async || (log.earliest().await == Ok(4)).then_some(())).await;
    assert_eq!(log.offsets(), Ok(offsets(4, 4, 4)));
}

#[tokio::test]
async fn a_stored_log_start_survives_a_restart_and_frees_ledgers() {
    let env = small_ledgers(forever());
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let written = write(&mut client, &producer, "a b c d e f g").await;
    let mut log = open(&broker).await;
    assert_eq!(log.delete_before(8).await, Err(FetchError::OutOfRange(offsets(0, 7, 7))));
    assert_eq!((log.delete_before(5).await, log.delete_before(2).await), (Ok(5), Ok(5)));
    broker.shutdown().await;
    let broker = env.start().await;
    let mut log = open(&broker).await;
    assert_eq!(read_as(&mut log, 4, ReadCommitted).await, Err(FetchError::OutOfRange(offsets(5, 7, 7))));
    broker.trim_topic(&topic(TOPIC)).await.unwrap();
    let ledgers = broker.topic_internal_stats(&topic(TOPIC)).await.unwrap().ledgers;
    assert_eq!(ledgers[0].ledger_id, written[5].1.ledger.0);
    assert_eq!(read(&mut log, 5).await, "5:f 6:g");
}

#[tokio::test]
async fn no_offset_is_given_out_again_after_entries_are_lost() {
    for kept in 0..3 {
        let mut env = TestEnv::new();
        env.ledger_config = ManagedLedgerConfig { retention: forever(), ..Default::default() };
        let broker = env.start().await;
        let mut client = Client::new(&broker);
        let producer = client.produce_to(TOPIC).await.unwrap();
        let written = write(&mut client, &producer, "a*1000 b*1000 c*1000").await;
        broker.shutdown().await;
        written[kept..].iter().for_each(|(_, lost)| env.bookie.lose(lost.ledger, lost.entry));
        let broker = env.start().await;
        let mut client = Client::new(&broker);
        let producer = client.produce_to(TOPIC).await.unwrap();
        let offset = write(&mut client, &producer, "d").await[0].0;
        assert!(offset >= 3000, "{offset} with {kept} entries left");
        let mut log = open(&broker).await;
        if kept > 0 {
            let error = read_as(&mut log, 2000, ReadCommitted).await.unwrap_err();
            assert!(matches!(error, FetchError::Storage(_)), "{error}");
        }
        assert_eq!(read(&mut log, offset).await, format!("{offset}:d"));
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn entries_without_an_index_are_refused_and_never_repeat_an_offset() {
    for owners in [&[false, true][..], &[true, false, true]] {
        let (mut env, mut written) = (small_ledgers(forever()), Vec::new());
        for adds_entry_metadata in owners {
            env.ledger_config.adds_entry_metadata = *adds_entry_metadata;
            let broker = env.start().await;
            let mut client = Client::new(&broker);
            let producer = client.produce_to(TOPIC).await.unwrap();
            written.extend(write(&mut client, &producer, "a").await);
            broker.shutdown().await;
        }
        let [.., (_, unindexed), (last, _)] = written[..] else { unreachable!() };
        let broker = env.start().await;
        let mut log = open(&broker).await;
        if owners[0] {
            assert_eq!(read_as(&mut log, 0, ReadCommitted).await, Err(FetchError::Unindexed(unindexed)));
        } else {
            assert_eq!(log.earliest().await, Err(FetchError::Unindexed(unindexed)));
        }
        assert_eq!(read(&mut log, last).await, format!("{last}:a"));
        assert_eq!((log.delete_before(last).await, log.earliest().await), (Ok(last), Ok(last)));
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn committed_reads_stop_at_the_oldest_open_transaction() {
    let env = small_ledgers(forever());
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    write(&mut client, &producer, "a b/1 c/2 d e/1").await;
    let name = topic(TOPIC);
    for is_reloaded in [false, true] {
        if is_reloaded {
            broker.unload_topic(&name).await.unwrap();
        }
        let mut log = open(&broker).await;
        assert_eq!(read_as(&mut log, 0, ReadCommitted).await.unwrap(), "0:a");
        assert_eq!(log.offsets(), Ok(offsets(0, 1, 5)));
        assert_eq!(read(&mut log, 0).await, "0:a 1:b/1 2:c/2 3:d 4:e/1");
    }
    let mut log = open(&broker).await;
    broker.transactions().end_transaction_in_topic(&name, TxnId::new(0, 1), Outcome::Aborted, None).await.unwrap();
    log.wait_beyond(1, ReadCommitted).await;
    assert_eq!(read_as(&mut log, 0, ReadCommitted).await.unwrap(), "0:a 1:b/1!");
    broker.transactions().end_transaction_in_topic(&name, TxnId::new(0, 2), Outcome::Committed, None).await.unwrap();
    broker.unload_topic(&name).await.unwrap();
    let all = read_as(&mut open(&broker).await, 0, ReadCommitted).await.unwrap();
    assert_eq!(all, "0:a 1:b/1! 2:c/2 3:d 4:e/1! 5:# 6:#");
}

/// A broker that crashes may not have recorded that the topic has transactions. These entries are written likewise.
#[tokio::test]
async fn an_open_transaction_is_found_without_a_record_of_it() {
    let env = small_ledgers(forever());
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    write(&mut client, &producer, "a").await;
    let metadata = MessageMetadata { txnid_most_bits: Some(0), txnid_least_bits: Some(1), ..Default::default() };
    producer.send(broker::api::Publish { transaction: None, ..publish_with(metadata, b"b") });
    client.receipt().await;
    write(&mut client, &producer, "c d e").await;
    let mut log = open(&broker).await;
    assert_eq!(read_as(&mut log, 0, ReadCommitted).await.unwrap(), "0:a");
    assert_eq!(log.offsets(), Ok(offsets(0, 1, 5)));
}

#[tokio::test]
async fn a_compacted_topic_keeps_its_offsets_and_its_log_start() {
    for retention in [Retention::default(), forever()] {
        let env = small_ledgers(retention);
        let broker = env.start().await;
        let mut client = Client::new(&broker);
        let producer = client.produce_to(TOPIC).await.unwrap();
        let name = topic(TOPIC);
        let compact = async || {
            broker.compact_topic(&name).await.unwrap();
            let is_done = async || broker.compaction_status(&name).await.unwrap() == CompactionStatus::Succeeded;
            eventually("compaction", async || is_done().await.then_some(())).await;
        };
        compact().await;
        write(&mut client, &producer, "a1 b1 a2 c1 d1 e1 a3").await;
        compact().await;
        write(&mut client, &producer, "c2").await;
        compact().await;
        write(&mut client, &producer, "b2").await;
        for _ in 0..2 {
            broker.trim_topic(&name).await.unwrap();
            let mut log = open(&broker).await;
            assert_eq!(read(&mut log, 0).await, "1:b1 4:d1 5:e1 6:a3 7:c2 8:b2");
            assert_eq!(read(&mut log, 4).await, "4:d1 5:e1 6:a3 7:c2 8:b2");
            assert_eq!(read(&mut open(&broker).await, 5).await, "5:e1 6:a3 7:c2 8:b2");
            assert_eq!(log.earliest().await, Ok(0));
            broker.unload_topic(&name).await.unwrap();
        }
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn fetches_are_counted_and_wait_for_the_dispatch_rate_limit() {
    // The first batch takes 15 minutes at the lower rate, and one second at the higher.
    for (rate, is_resumed) in [(1, false), (450, true)] {
        let dispatch_per_topic = Rates { messages: Rate::per_second(rate), bytes: None };
        let rates = RatesConfig { dispatch_per_topic, ..RatesConfig::default() };
        let env = TestEnv::new();
        let broker = env.start_with(BrokerConfig { shards: Some(1), rates, ..BrokerConfig::default() }).await;
        let mut client = Client::new(&broker);
        let producer = client.produce_to(TOPIC).await.unwrap();
        write(&mut client, &producer, "a*900 b").await;
        let mut log = open(&broker).await;
        let fetch = |offset| Fetch { offset, max_bytes: 0, isolation: ReadCommitted };
        assert_eq!(log.fetch(fetch(0)).await.unwrap().next_offset, 900);
        assert_eq!(broker.topic_stats(&topic(TOPIC)).await.unwrap().msg_out_counter, 900);
        // The topic publishes its state before it answers this.
        log.earliest().await.unwrap();
        if is_resumed {
            log.wait_beyond(900, ReadCommitted).await;
        } else {
            assert!(log.poll_beyond(900, ReadCommitted, &mut Context::from_waker(Waker::noop())).is_pending());
        }
        assert_eq!(log.fetch(fetch(900)).await.unwrap().entries.len(), usize::from(is_resumed));
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn a_topic_that_is_read_by_offset_is_never_deleted_as_inactive() {
    let (mode, check_interval) = (InactiveMode::WithoutSubscriptions, Duration::from_secs(1));
    let inactive_topics = Some(InactiveTopics { mode, check_interval, max_inactive_duration: Duration::ZERO });
    let env = TestEnv::new();
    let broker = env.start_with(BrokerConfig { shards: Some(1), inactive_topics, ..BrokerConfig::default() }).await;
    let producer = Client::new(&broker).produce_to(TOPIC).await.unwrap();
    let log = open(&broker).await;
    producer.close().await;
    broker.create_topic(&topic("persistent://public/default/unused")).await.unwrap();
    let namespace = topic(TOPIC).namespace();
    let list = async || broker.topics(&namespace, TopicsMode::All, false).await.unwrap();
    eventually("the deletion of the other topic", async || (list().await == [TOPIC]).then_some(())).await;
    assert!(log.offsets().is_ok());
    drop(log);
    // Topics that become inactive later show that the time for the deletion has passed.
    for witness in ["first", "second"] {
        broker.create_topic(&topic(&format!("persistent://public/default/{witness}"))).await.unwrap();
        eventually("the deletion of the later topic", async || (list().await == [TOPIC]).then_some(())).await;
    }
}
