//! Seeks, readers, admin operations on subscriptions, and topic termination.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bookkeeper_proto::EntryId;
use broker::api::{
    Ack, AckId, AckRequest, Broker, ConsumerHandle, Expiry, InitialPosition, Outgoing, Position, Publish, ResetTo,
    SeekTo, SubscriptionStart, SubscriptionType,
};
use broker::{BrokerError, BrokerErrorKind};

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, ack, publish, publish_at, send, stored_at, text, topic};

const EXCLUSIVE: SubscriptionType = SubscriptionType::Exclusive;

#[expect(clippy::disallowed_methods, reason = "the test reads the clock as a client would")]
fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64
}

/// Publishes `a` with the first publish time, `b` with the second, and so on.
async fn published_at(client: &mut Client, times: &[u64]) -> Vec<Position> {
    send_timed(client, times, |_, publish| publish).await
}

/// Like [`published_at`], but the entries are also [`stored_at`] these times.
async fn published_and_stored_at(client: &mut Client, times: &[u64]) -> Vec<Position> {
    send_timed(client, times, stored_at).await
}

async fn send_timed(client: &mut Client, times: &[u64], finish: fn(u64, Publish) -> Publish) -> Vec<Position> {
    let producer = client.produce_to(TOPIC).await.unwrap();
    let mut positions = Vec::new();
    for (index, time_ms) in times.iter().enumerate() {
        let payload = [b'a' + index as u8];
        producer.send(finish(*time_ms, publish_at(*time_ms, index as u64, &payload, None)));
        positions.push(client.receipt().await.1);
    }
    positions
}

async fn seek(consumer: &ConsumerHandle, client: &mut Client, to: SeekTo) -> Result<(), BrokerError> {
    consumer.seek(to).await?;
    assert!(matches!(client.next().await, Outgoing::CloseConsumer { .. }));
    Ok(())
}

fn to(position: Position) -> SeekTo {
    SeekTo::Position { position, ack_set: None }
}

fn kind<T>(result: Result<T, BrokerError>) -> BrokerErrorKind {
    result.err().expect("refused").kind
}

#[tokio::test]
async fn a_seek_by_time_goes_to_the_first_message_published_then_or_later() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    published_at(&mut client, &[100, 200, 200, 300, 400]).await;
    for sub_type in [EXCLUSIVE, SubscriptionType::Shared, SubscriptionType::Failover] {
        let mut consumer = client.subscribe(TOPIC, "s", sub_type).await.unwrap();
        for (time_ms, expected) in
            [(0, "a b c d e"), (100, "a b c d e"), (101, "b c d e"), (200, "b c d e"), (201, "d e"), (400, "e")]
        {
            consumer.seek(SeekTo::PublishTime(time_ms)).await.unwrap();
            while !matches!(client.next().await, Outgoing::CloseConsumer { .. }) {}
            consumer = client.subscribe(TOPIC, "s", sub_type).await.unwrap();
            consumer.flow(1000);
            let mut got = Vec::new();
            while got.len() < expected.split(' ').count() {
                match client.next().await {
                    Outgoing::Message(message) => got.push(text(&message)),
                    Outgoing::ActiveConsumerChange { .. } => {}
                    other => panic!("expected a message, got {other:?}"),
                }
            }
            assert_eq!(got.join(" "), expected, "{time_ms} ms, {sub_type:?}");
        }
        consumer.seek(SeekTo::PublishTime(401)).await.unwrap();
        while !matches!(client.next().await, Outgoing::CloseConsumer { .. }) {}
        let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
        assert_eq!(stats.subscriptions["s"].msg_backlog, 0, "after everything");
        broker
            .delete_subscription(&broker.find().subscription(&topic(TOPIC), "s").await.unwrap(), false)
            .await
            .unwrap();
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn seeks_to_any_position_succeed_and_survive_a_restart() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut client, &producer, "a b c").await;
    let ledger = sent[0].ledger.0;
    let mut consumer = client.subscribe(TOPIC, "s", EXCLUSIVE).await.unwrap();
    let mut broker = broker;
    for (position, backlog) in [
        (Position::EARLIEST, 3),
        (Position::LATEST, 0),
        (sent[1], 2),
        (Position::new(ledger, 3), 0),
        (Position::new(ledger, 999), 0),
        (Position::new(ledger + 1_000_000, 5), 0),
        // A position in a ledger that never belonged to the topic, or was deleted.
        (Position::new(ledger - 1, 7), 3),
        (sent[2], 1),
    ] {
        seek(&consumer, &mut client, to(position)).await.unwrap();
        let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
        assert_eq!(stats.subscriptions["s"].msg_backlog, backlog, "{position}");
        // A seek that was confirmed is durable.
        broker.shutdown().await;
        broker = env.start().await;
        client = Client::new(&broker);
        let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
        assert_eq!(stats.subscriptions["s"].msg_backlog, backlog, "{position}, afterwards");
        consumer = client.subscribe(TOPIC, "s", EXCLUSIVE).await.unwrap();
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn a_second_concurrent_seek_is_refused() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut client, &producer, "a b").await;
    let consumer = client.subscribe(TOPIC, "s", EXCLUSIVE).await.unwrap();
    let name = topic(TOPIC);
    // The consumer's seek starts first and lasts until the bookie answers. The reset does not wait for it.
    env.bookie.hold_adds();
    let (seeking, resetting) = tokio::join!(consumer.seek(to(sent[1])), async {
        let first = ResetTo { position: sent[0], batch_index: -1, excluded: false };
        let resetting = broker.reset_cursor(&name, "s", first).await;
        env.bookie.resume_adds();
        resetting
    });
    seeking.unwrap();
    let refused = resetting.unwrap_err();
    assert_eq!(
        (refused.kind, refused.message.as_str()),
        (BrokerErrorKind::ConsumerBusy, "Failed to fence subscription")
    );
    assert!(matches!(client.next().await, Outgoing::CloseConsumer { .. }));
    let consumer = client.subscribe(TOPIC, "s", EXCLUSIVE).await.unwrap();
    consumer.flow(10);
    assert_eq!(client.messages(1).await, "b");
    broker.shutdown().await;
}

async fn reader(client: &mut Client, name: &str, start: Option<Position>, initial: InitialPosition) -> ConsumerHandle {
    let mut request = client.consumer(name, "reader", EXCLUSIVE);
    (request.durable, request.start_at, request.initial_position) = (false, start, initial);
    client.broker.internal_session().subscribe(request).await.unwrap()
}

#[tokio::test]
async fn readers_begin_at_ends_and_beyond_them() {
    use InitialPosition::{Earliest, Latest};
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    type Start = fn(&[Position]) -> Option<Position>;
    // The C++ client cannot express the full largest entry id.
    const LATEST: Position = Position::new(i64::MAX, (1 << 48) - 1);
    let cases: [(Start, InitialPosition, &str); 10] = [
        (|_| None, Earliest, "a b c d"),
        (|_| None, Latest, "d"),
        (|_| Some(Position::EARLIEST), Latest, "a b c d"),
        (|_| Some(Position::LATEST), Latest, "d"),
        (|_| Some(LATEST), Latest, "d"),
        (|_| Some(LATEST), Earliest, "a b c d"),
        (|sent| Some(Position::new(sent[2].ledger.0, 9)), Latest, "d"),
        (|sent| Some(sent[1]), Latest, "b c d"),
        (|sent| Some(sent[2]), Latest, "c d"),
        (|sent| Some(Position::new(sent[0].ledger.0 - 1, 3)), Latest, "a b c d"),
    ];
    for (index, (start, initial, expected)) in cases.into_iter().enumerate() {
        let name = format!("persistent://public/default/reading-{index}");
        let producer = client.produce_to(&name).await.unwrap();
        let sent = send(&mut client, &producer, "a b c").await;
        let reader = reader(&mut client, &name, start(&sent), initial).await;
        send(&mut client, &producer, "d").await;
        reader.flow(1000);
        let got = client.messages(expected.split(' ').count()).await;
        assert_eq!(got, expected, "case {index}: {:?}, {initial:?}", start(&sent));
        reader.close().await;
        assert!(broker.subscriptions(&topic(&name)).await.unwrap().is_empty(), "a reader leaves nothing");
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn a_reader_reconnects_at_its_seek_position() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let sent = published_at(&mut client, &[100, 200, 300, 400]).await;
    let mut one = reader(&mut client, TOPIC, None, InitialPosition::Earliest).await;
    one.flow(1000);
    assert_eq!(client.messages(4).await, "a b c d");
    for (target, expected) in [(to(sent[2]), "c d"), (SeekTo::PublishTime(200), "b c d"), (to(Position::LATEST), "")] {
        seek(&one, &mut client, target).await.unwrap();
        // The start position that the reader asks for is ignored, because the seek has moved it.
        one = reader(&mut client, TOPIC, None, InitialPosition::Earliest).await;
        one.flow(1000);
        let count = expected.split_whitespace().count();
        assert_eq!(client.messages(count).await, expected);
    }
    one.close().await;
    assert!(broker.subscriptions(&topic(TOPIC)).await.unwrap().is_empty());
    broker.shutdown().await;
}

#[tokio::test]
async fn a_consumer_may_begin_at_a_time() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let now = now_ms();
    published_at(&mut client, &[now - 500_000, now - 400_000, now - 300_000, now - 200_000]).await;
    for (durable, seconds, expected) in [
        (false, 350, "c d"),
        (false, 450, "b c d"),
        (true, 350, "c d"),
        (true, 900, "a b c d"),
        // The subscription already exists, and is moved to the time that this consumer asks for.
        (true, 250, "d"),
    ] {
        let mut request = client.consumer(TOPIC, if durable { "durable" } else { "reader" }, EXCLUSIVE);
        (request.durable, request.start_rollback) = (durable, Some(Duration::from_secs(seconds)));
        let consumer = broker.internal_session().subscribe(request).await.unwrap();
        consumer.flow(1000);
        assert_eq!(client.messages(expected.split(' ').count()).await, expected, "{seconds} s ago, durable {durable}");
        consumer.close().await;
    }
    assert_eq!(broker.subscriptions(&topic(TOPIC)).await.unwrap(), ["durable"]);
    broker.shutdown().await;
}

#[tokio::test]
async fn many_readers_of_one_topic_each_get_everything() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut sender = Client::new(&broker);
    let producer = sender.produce_to(TOPIC).await.unwrap();
    let payloads: Vec<String> = (0..50).map(|n| n.to_string()).collect();
    let payloads = payloads.join(" ");
    send(&mut sender, &producer, &payloads).await;
    let mut all = Vec::new();
    for n in 0..100 {
        let mut client = Client::new(&broker);
        let mut request = client.consumer(TOPIC, &format!("reader-{n}"), EXCLUSIVE);
        request.durable = false;
        let handle = broker.internal_session().subscribe(request).await.unwrap();
        handle.flow(1000);
        all.push((client, handle));
    }
    for (client, handle) in &mut all {
        assert_eq!(client.messages(50).await, payloads);
        let last = handle.last_message_id().await.unwrap();
        assert_eq!((last.position.entry.0, last.batch_index), (49, -1));
        assert_eq!(last.mark_delete.entry.0, -1);
    }
    drop(all);
    while !broker.subscriptions(&topic(TOPIC)).await.unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn an_empty_topic_has_no_last_message_and_a_batch_has_a_last_index() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", EXCLUSIVE).await.unwrap();
    let last = consumer.last_message_id().await.unwrap();
    assert_eq!((last.position, last.batch_index, last.partition), (Position::EARLIEST, -1, -1));
    let producer = client.produce_to(TOPIC).await.unwrap();
    producer.send(publish(0, b"batch", Some(7)));
    let (_, position) = client.receipt().await;
    let last = broker.last_message_id(&topic(TOPIC)).await.unwrap();
    assert_eq!((last.position, last.batch_index), (position, 6));
    broker.shutdown().await;
}

#[tokio::test]
async fn operators_skip_expire_and_reset() {
    let env = TestEnv::without_timestamps();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let name = topic(TOPIC);
    let now = now_ms();
    let sent =
        published_and_stored_at(&mut client, &[now - 50_000, now - 40_000, now - 30_000, now - 20_000, now - 10_000])
            .await;
    let start = |position| SubscriptionStart { position, properties: [("a".into(), "b".into())].into() };
    broker.create_subscription_with(&name, "s", start(sent[1])).await.unwrap();
    let again = broker.create_subscription_with(&name, "s", start(sent[1])).await;
    assert_eq!(kind(again), BrokerErrorKind::AlreadyExists);
    let backlog = async |broker: &Broker| broker.topic_stats(&name).await.unwrap().subscriptions["s"].msg_backlog;
    assert_eq!(backlog(&broker).await, 4, "that message itself is its first");

    // The consumer has received two messages, and the second one is acknowledged individually.
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(2);
    assert_eq!(client.messages(2).await, "b c");
    consumer.ack(ack(sent[2], None, Some(1)));
    client.ack_response().await;
    assert_eq!(broker.peek(&name, "s", 1).await.unwrap().unwrap().position, sent[1]);
    assert_eq!(broker.peek(&name, "s", 2).await.unwrap().unwrap().position, sent[3]);
    assert!(broker.peek(&name, "s", 4).await.unwrap().is_none());
    let scanned = broker.analyze_backlog(&name, "s", Position::EARLIEST).await.unwrap();
    assert_eq!((scanned.entries, scanned.messages, scanned.aborted), (3, 3, false));
    assert_eq!((scanned.first, scanned.last), (Some(sent[1]), Some(sent[4])));
    broker.skip(&name, "s", 2).await.unwrap();
    assert_eq!(backlog(&broker).await, 1, "two that were not acknowledged are");
    let stats = broker.topic_stats(&name).await.unwrap();
    assert_eq!(stats.subscriptions["s"].unacked_messages, 0, "nor does the consumer hold them");
    consumer.flow(10);
    assert_eq!(client.messages(1).await, "e");
    assert_eq!(
        kind(broker.delete_subscription(&broker.find().subscription(&name, "s").await.unwrap(), false).await),
        BrokerErrorKind::PreconditionFailed
    );
    consumer.close().await;

    let to_time = |position, excluded| ResetTo { position, batch_index: -1, excluded };
    broker.reset_cursor(&name, "s", to_time(sent[1], false)).await.unwrap();
    assert_eq!(backlog(&broker).await, 4);
    broker.reset_cursor(&name, "s", to_time(sent[1], true)).await.unwrap();
    assert_eq!(backlog(&broker).await, 3);
    broker.reset_cursor_to_time(&broker.find().subscription(&name, "s").await.unwrap(), now - 40_000).await.unwrap();
    assert_eq!(backlog(&broker).await, 4);

    let older = |seconds| Expiry::OlderThan(Duration::from_secs(seconds));
    for (expiry, left) in [
        (older(0), 4),
        (older(45), 4),
        (older(35), 3),
        (Expiry::Through(sent[2]), 2),
        (Expiry::Through(sent[0]), 2),
        (older(15), 1),
    ] {
        broker.expire_messages(&broker.find().subscription(&name, "s").await.unwrap(), expiry).await.unwrap();
        assert_eq!(backlog(&broker).await, left, "{expiry:?}");
    }
    let stats = broker.topic_stats(&name).await.unwrap();
    assert_eq!(stats.subscriptions["s"].total_msg_expired, 3);
    assert!(stats.subscriptions["s"].last_expire_timestamp >= now);
    let beyond = Expiry::Through(Position::new(sent[4].ledger.0, 99));
    assert_eq!(
        kind(broker.expire_messages(&broker.find().subscription(&name, "s").await.unwrap(), beyond).await),
        BrokerErrorKind::AlreadyExists
    );
    broker.skip_all(&broker.find().subscription(&name, "s").await.unwrap()).await.unwrap();
    assert_eq!(backlog(&broker).await, 0);
    assert_eq!(
        kind(broker.expire_messages(&broker.find().subscription(&name, "s").await.unwrap(), older(1)).await),
        BrokerErrorKind::AlreadyExists
    );
    assert_eq!(kind(broker.skip(&name, "nobody", 1).await), BrokerErrorKind::SubscriptionNotFound);

    // All of this is durable, including the properties.
    broker.shutdown().await;
    let broker = env.start().await;
    assert_eq!(backlog(&broker).await, 0);
    let stats = broker.topic_stats(&name).await.unwrap();
    assert_eq!(stats.subscriptions["s"].subscription_properties["a"], "b");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_connected_subscription_with_little_backlog_expires_only_old_messages() {
    let env = TestEnv::without_timestamps();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let now = now_ms();
    let consumer = client.subscribe(TOPIC, "s", EXCLUSIVE).await.unwrap();
    published_and_stored_at(&mut client, &[now - 50_000, now - 1000]).await;
    let older = |seconds| Expiry::OlderThan(Duration::from_secs(seconds));
    assert_eq!(
        kind(broker.expire_messages(&broker.find().subscription(&topic(TOPIC), "s").await.unwrap(), older(60)).await),
        BrokerErrorKind::AlreadyExists
    );
    broker.expire_all_messages(&topic(TOPIC), older(40)).await.unwrap();
    // The consumer has not read anything yet, and the expired message is not delivered.
    consumer.flow(10);
    assert_eq!(client.messages(1).await, "b");
    broker.shutdown().await;
}

#[tokio::test]
async fn stored_messages_can_be_examined() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let name = topic(TOPIC);
    let _hold = client.subscribe(TOPIC, "s", EXCLUSIVE).await.unwrap();
    assert_eq!(kind(broker.examine_message(&name, 1, true).await), BrokerErrorKind::PreconditionFailed);
    let sent = published_at(&mut client, &[100, 200, 300]).await;
    let payload = async |n, oldest| {
        let message = broker.examine_message(&name, n, oldest).await.unwrap();
        message.map(|message| String::from_utf8(message.payload.to_vec()).unwrap())
    };
    for (n, oldest, expected) in [
        (1, true, Some("a")),
        (3, true, Some("c")),
        (4, true, None),
        (1, false, Some("c")),
        (3, false, Some("a")),
        (4, false, None),
    ] {
        assert_eq!(payload(n, oldest).await.as_deref(), expected, "{n}, from the oldest: {oldest}");
    }
    let message = broker.message(&name, sent[1]).await.unwrap().unwrap();
    assert_eq!((message.position, message.metadata.publish_time, message.index), (sent[1], 200, Some(1)));
    assert!(broker.message(&name, Position::new(sent[1].ledger.0, 3)).await.unwrap().is_none());
    assert!(broker.message(&name, Position::new(sent[1].ledger.0 + 77, 0)).await.unwrap().is_none());
    for (time_ms, expected) in [(0, sent[0]), (200, sent[1]), (201, sent[2]), (301, sent[2].next_entry())] {
        assert_eq!(broker.message_id_by_time(&name, time_ms).await.unwrap(), expected, "{time_ms}");
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn a_cursor_can_be_reset_into_a_batch() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    producer.send(publish(0, b"batch", Some(3)));
    let (_, position) = client.receipt().await;
    for (batch_index, excluded, words) in [
        (0, false, Some(None)),
        (0, true, Some(Some(0b110))),
        (1, false, Some(Some(0b110))),
        (2, false, Some(Some(0b100))),
        (2, true, None),
    ] {
        broker.create_subscription(&topic(TOPIC), "s", Position::LATEST).await.unwrap();
        broker.reset_cursor(&topic(TOPIC), "s", ResetTo { position, batch_index, excluded }).await.unwrap();
        let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
        consumer.flow(10);
        let backlog = broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions["s"].msg_backlog;
        assert_eq!(backlog, u64::from(words.is_some()), "index {batch_index}, excluded {excluded}");
        if let Some(word) = words {
            let message = client.message().await;
            assert_eq!(message.ack_set.as_deref().map(|words| words[0]), word, "index {batch_index}, {excluded}");
        }
        consumer.close().await;
        broker
            .delete_subscription(&broker.find().subscription(&topic(TOPIC), "s").await.unwrap(), false)
            .await
            .unwrap();
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn a_cumulative_ack_of_entry_minus_one_acknowledges_all_earlier_ledgers() {
    let env = TestEnv::new();
    // Each broker run writes its own ledger.
    for text in ["a b", "c"] {
        let broker = env.start().await;
        let mut client = Client::new(&broker);
        let producer = client.produce_to(TOPIC).await.unwrap();
        let last = *send(&mut client, &producer, text).await.last().unwrap();
        if text == "c" {
            let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
            consumer.flow(10);
            assert_eq!(client.messages(3).await, "a b c");
            let before = Position { entry: EntryId(-1), ..last };
            consumer.ack(AckRequest {
                ack: Ack::Cumulative(AckId { position: before, ack_set: None }),
                request_id: Some(1),
            });
            assert_eq!(client.ack_response().await, 1);
            assert_eq!(broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions["s"].msg_backlog, 1);
        }
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn a_topic_ends_for_producers_at_once_and_for_consumers_when_they_have_everything() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let (mut sender, mut client, mut late) = (Client::new(&broker), Client::new(&broker), Client::new(&broker));
    let producer = sender.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut sender, &producer, "a b").await;
    let caught_up = late.subscribe(TOPIC, "caught-up", EXCLUSIVE).await.unwrap();
    caught_up.flow(10);
    assert_eq!(late.messages(2).await, "a b");
    caught_up.ack(AckRequest { ack: Ack::Cumulative(AckId { position: sent[1], ack_set: None }), request_id: Some(1) });
    late.ack_response().await;
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(10);
    assert_eq!(client.messages(2).await, "a b");

    for _ in 0..2 {
        assert_eq!(broker.terminate_topic(&broker.find().topic(&topic(TOPIC)).await.unwrap()).await.unwrap(), sent[1]);
    }
    assert!(matches!(sender.next().await, Outgoing::CloseProducer { .. }));
    assert_eq!(kind(sender.produce_to(TOPIC).await), BrokerErrorKind::TopicTerminated);
    assert!(matches!(late.next().await, Outgoing::ReachedEnd { .. }));
    consumer.ack(ack(sent[0], None, Some(2)));
    assert_eq!(client.ack_response().await, 2);
    consumer.ack(ack(sent[1], None, Some(3)));
    let (mut answered, mut ended) = (false, false);
    while !(answered && ended) {
        match client.next().await {
            Outgoing::AckResponse { request_id: 3, error: None, .. } => answered = true,
            Outgoing::ReachedEnd { .. } => ended = true,
            other => panic!("expected the end, got {other:?}"),
        }
    }

    // Termination is permanent, and also applies to clients that connect later.
    broker.shutdown().await;
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    assert_eq!(broker.terminate_topic(&broker.find().topic(&topic(TOPIC)).await.unwrap()).await.unwrap(), sent[1]);
    assert_eq!(kind(client.produce_to(TOPIC).await), BrokerErrorKind::TopicTerminated);
    let consumer = client.subscribe(TOPIC, "s", EXCLUSIVE).await.unwrap();
    consumer.flow(1);
    assert!(matches!(client.next().await, Outgoing::ReachedEnd { .. }));
    seek(&consumer, &mut client, to(sent[1])).await.unwrap();
    let consumer = client.subscribe(TOPIC, "s", EXCLUSIVE).await.unwrap();
    consumer.flow(1);
    assert_eq!(client.messages(1).await, "b");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_consumer_that_subscribes_during_a_seek_waits_for_it() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut client, &producer, "a b c").await;
    let mut consumer = client.subscribe(TOPIC, "s", EXCLUSIVE).await.unwrap();
    for (target, expected) in [(sent[1], "b c"), (sent[2], "c"), (sent[0], "a b c")] {
        let request = client.consumer(TOPIC, "s", EXCLUSIVE);
        // The order matters: the second exclusive consumer is accepted because the seek has closed the first by then.
        let session = broker.internal_session();
        let (moved, back) = tokio::join!(consumer.seek(to(target)), session.subscribe(request));
        moved.unwrap();
        consumer = back.unwrap();
        assert!(matches!(client.next().await, Outgoing::CloseConsumer { .. }));
        consumer.flow(100);
        assert_eq!(client.messages(expected.split(' ').count()).await, expected);
    }
    broker.shutdown().await;
    assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    assert!(matches!(client.next().await, Outgoing::CloseConsumer { .. }));
}

#[tokio::test]
async fn internal_stats_report_the_actual_state() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let name = topic(TOPIC);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let consumer = client.subscribe(TOPIC, "s/1", SubscriptionType::Shared).await.unwrap();
    let sent = send(&mut client, &producer, "a b c d e").await;
    let ledger = sent[0].ledger.0;
    let before = broker.topic_internal_stats(&name).await.unwrap();
    let cursor = &before.cursors["s/1"];
    assert_eq!((cursor.state.as_str(), cursor.cursor_ledger, cursor.cursor_ledger_last_entry), ("NoLedger", -1, -1));
    assert_eq!(cursor.mark_delete_position, format!("{ledger}:-1"));

    for (request, index) in [(1, 0), (2, 2), (3, 3)] {
        consumer.ack(ack(sent[index], None, Some(request)));
        client.ack_response().await;
    }
    let stats = broker.topic_internal_stats(&name).await.unwrap();
    assert_eq!((stats.state.as_str(), stats.entries_added_counter, stats.number_of_entries), ("LedgerOpened", 5, 5));
    assert_eq!((stats.current_ledger_entries, stats.last_confirmed_entry.as_str()), (5, &*sent[4].to_string()));
    let cursor = &stats.cursors["s/1"];
    assert_eq!((cursor.state.as_str(), cursor.cursor_ledger_last_entry), ("Open", 2));
    assert!(cursor.cursor_ledger > ledger);
    assert_eq!(cursor.mark_delete_position, format!("{ledger}:0"));
    assert_eq!(cursor.individually_deleted_messages, format!("[({ledger}:1..{ledger}:3]]"));
    assert_eq!(cursor.total_non_contiguous_deleted_messages_range, 1);
    assert_eq!(cursor.number_of_entries_since_first_not_acked_message, 2);

    let stored = broker.stored_info(&name).await.unwrap();
    assert_eq!(stored.ledgers.unwrap()[0].ledger_id, ledger);
    let cursors = stored.cursors.unwrap();
    assert_eq!(cursors["s/1"].cursors_ledger_id, cursor.cursor_ledger);
    assert!(stored.terminated_position.is_none() && stored.partitions.is_none());

    broker.terminate_topic(&broker.find().topic(&name).await.unwrap()).await.unwrap();
    let stats = broker.topic_internal_stats(&name).await.unwrap();
    assert_eq!((stats.state.as_str(), stats.ledgers[0].entries), ("Terminated", 5));
    let stored = broker.stored_info(&name).await.unwrap();
    assert_eq!(stored.terminated_position.unwrap().entry_id, 4);
    let missing = broker.stored_info(&topic("persistent://public/default/missing")).await;
    assert_eq!(missing.err().unwrap().kind, BrokerErrorKind::TopicNotFound);
    broker.shutdown().await;
}

#[tokio::test]
async fn operations_on_a_partitioned_topic_apply_to_all_partitions_or_require_one() {
    let env = TestEnv::without_timestamps();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let name = topic("persistent://public/default/parted");
    let metadata = broker::api::PartitionedTopicMetadata { partitions: 3, ..Default::default() };
    broker.create_partitioned_topic(&name, metadata).await.unwrap();
    broker.create_subscription(&name, "s", Position::EARLIEST).await.unwrap();
    assert_eq!(kind(broker.create_subscription(&name, "s", Position::LATEST).await), BrokerErrorKind::AlreadyExists);
    for index in 0..3 {
        let producer = client.produce_to(&format!("{name}-partition-{index}")).await.unwrap();
        for sequence_id in 0..2 {
            producer.send(stored_at(1000, publish(sequence_id, b"x", None)));
            client.receipt().await;
        }
        drop(producer);
    }
    let backlogs = async || {
        let mut backlogs = Vec::new();
        for index in 0..3 {
            backlogs.push(broker.topic_stats(&name.partition(index)).await.unwrap().subscriptions["s"].msg_backlog);
        }
        backlogs
    };
    assert_eq!(backlogs().await, [2, 2, 2]);
    broker.skip_all(&broker.find().subscription(&name, "s").await.unwrap()).await.unwrap();
    assert_eq!(backlogs().await, [0, 0, 0]);
    broker.reset_cursor_to_time(&broker.find().subscription(&name, "s").await.unwrap(), 0).await.unwrap();
    assert_eq!(backlogs().await, [2, 2, 2]);
    broker.expire_all_messages(&name, Expiry::OlderThan(Duration::from_secs(3600))).await.unwrap();
    assert_eq!(backlogs().await, [0, 0, 0]);
    let position = Position::EARLIEST;
    let to = ResetTo { position, batch_index: -1, excluded: false };
    for refused in [
        broker.skip(&name, "s", 1).await.err(),
        broker.reset_cursor(&name, "s", to).await.err(),
        broker
            .expire_messages(&broker.find().subscription(&name, "s").await.unwrap(), Expiry::Through(position))
            .await
            .err(),
        broker.peek(&name, "s", 1).await.err(),
        broker.examine_message(&name, 1, true).await.err(),
        broker.message_id_by_time(&name, 1).await.err(),
        broker.analyze_backlog(&name, "s", Position::EARLIEST).await.err(),
        broker.terminate_topic(&broker.find().topic(&name).await.unwrap()).await.err(),
    ] {
        assert_eq!(refused.map(|error| error.kind), Some(BrokerErrorKind::NotAllowed));
    }
    assert_eq!(broker.stored_info(&name).await.unwrap().partitions.unwrap().len(), 3);
    let ends = broker.terminate_partitions(&name).await.unwrap();
    assert_eq!(ends.iter().map(|end| end.entry.0).collect::<Vec<_>>(), [1, 1, 1]);
    broker.delete_subscription(&broker.find().subscription(&name, "s").await.unwrap(), false).await.unwrap();
    assert!(broker.subscriptions(&name).await.unwrap().is_empty());
    broker.shutdown().await;
}

/// Clients would wait forever after a dedicated send error, whereas a closed producer reconnects and learns the reason.
#[tokio::test]
async fn a_send_during_termination_gets_a_receipt_or_a_closed_producer() {
    let env = TestEnv::new();
    let broker = env.start().await;
    for number in 0..50 {
        let name = format!("{TOPIC}-ending-{number}");
        let mut client = Client::new(&broker);
        let producer = client.produce_to(&name).await.unwrap();
        let ending =
            async { broker.terminate_topic(&broker.find().topic(&topic(&name)).await.unwrap()).await.unwrap() };
        let sending = async {
            for sequence_id in 0..20 {
                producer.send(publish(sequence_id, b"a", None));
                tokio::task::yield_now().await;
            }
        };
        let (end, ()) = tokio::join!(ending, sending);
        let mut stored = 0;
        loop {
            match client.next().await {
                Outgoing::Receipt { .. } => stored += 1,
                Outgoing::CloseProducer { .. } => break,
                other => panic!("expected receipts and the end, got {other:?}"),
            }
        }
        assert_eq!(end.entry.0 + 1, stored);
    }
}
