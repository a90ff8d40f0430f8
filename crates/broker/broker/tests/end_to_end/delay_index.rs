//! The index of delayed messages, whose buckets are stored in ledgers.
//!
//! No test waits for a delivery time. Messages are either due in centuries or long overdue; in the latter case the test
//! writes their bucket, as a broker would have.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::collections::BTreeMap;
use std::sync::Arc;

use bookkeeper_proto::{BookieId, EntryId, LedgerId, LedgerState};
use broker::BrokerConfig;
use broker::api::{Broker, ConsumerHandle, Position, SubscriptionType};
use bytes::Bytes;
use delayed_delivery::Delay;
use delayed_delivery::format::PROPERTY;
use ledger::{BookieAccess, Ledgers, LedgersConfig};
use managed_ledger::formats::{ManagedCursorInfo, StringProperty};
use metadata::{Expected, MetadataStore};
use prost::Message;
use pulsar_proto::hash::murmur3;
use pulsar_proto::proto::MessageMetadata;
use rand::SeedableRng;
use rand::rngs::StdRng;

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, ack, eventually, publish_with, text, topic};

const FAR_MS: u64 = 1 << 43;

struct Fixture {
    env: TestEnv,
    ledgers: Ledgers,
    broker: Broker,
    client: Client,
    sent: Vec<Delay>,
}

fn config() -> BrokerConfig {
    BrokerConfig { shards: Some(1), delay_bucket_entries: 4, ..BrokerConfig::default() }
}

impl Fixture {
    async fn new() -> Self {
        let env = TestEnv::new();
        let broker = env.start_with(config()).await;
        let bookies: Vec<(BookieId, Arc<dyn BookieAccess>)> = vec![("b:1".into(), env.bookie.clone())];
        let ledgers =
            Ledgers::new(Arc::new(env.store.connect()), bookies, LedgersConfig::default(), StdRng::seed_from_u64(2));
        let mut fixture = Self { client: Client::new(&broker), env, ledgers, broker, sent: Vec::new() };
        fixture.consume(SubscriptionType::Shared).await.close().await;
        fixture
    }

    /// Returns a fixture in which messages 0 to 7 wait in two buckets and no consumer is connected.
    async fn with_buckets() -> Self {
        let mut fixture = Self::new().await;
        let consumer = fixture.consume(SubscriptionType::Shared).await;
        for buckets in 1..=2 {
            fixture.publish([FAR_MS; 4]).await;
            fixture.until_buckets(buckets).await;
        }
        consumer.close().await;
        fixture
    }

    /// Publishes one message per delivery time, with its number as the payload. A time of 0 means no delay.
    async fn publish(&mut self, times: impl IntoIterator<Item = u64>) {
        let producer = self.client.produce_to(TOPIC).await.unwrap();
        for at_ms in times {
            let metadata = MessageMetadata {
                partition_key: Some("k".to_owned()),
                deliver_at_time: (at_ms > 0).then_some(at_ms as i64),
                ..MessageMetadata::default()
            };
            producer.send(publish_with(metadata, self.sent.len().to_string().as_bytes()));
            self.sent.push(Delay { at_ms, position: self.client.receipt().await.1, key_hash: murmur3(b"k") });
        }
        producer.close().await;
    }

    async fn consume(&mut self, sub_type: SubscriptionType) -> ConsumerHandle {
        let consumer = self.client.subscribe(TOPIC, "s", sub_type).await.unwrap();
        consumer.flow(1000);
        consumer
    }

    async fn start_again(&mut self) {
        self.broker = self.env.start_with(config()).await;
        self.client = Client::new(&self.broker);
    }

    /// Counts the buckets that are completely written.
    async fn buckets(&self) -> usize {
        let mut count = 0;
        for ledger in self.ledgers.list().await.unwrap() {
            let Some(found) = self.ledgers.metadata(ledger).await.unwrap() else { continue };
            let is_bucket = found.custom.contains(&("component".to_owned(), "hulse-delays".into()));
            count += usize::from(is_bucket && matches!(found.state, LedgerState::Closed { .. }));
        }
        count
    }

    async fn until_buckets(&self, count: usize) {
        eventually("so many buckets", async || (self.buckets().await == count).then_some(())).await;
    }

    async fn write_bucket(&self, numbers: impl IntoIterator<Item = usize>) -> LedgerId {
        let custom = [
            ("application", "pulsar"),
            ("component", "hulse-delays"),
            ("pulsar/delayedIndexTopic", TOPIC),
            ("pulsar/delayedIndexCursor", "s"),
        ];
        let custom = custom.map(|(name, value)| (name.to_owned(), Bytes::from(value))).into();
        let ledger = self.ledgers.allocate_id().await.unwrap();
        let mut open = self.ledgers.write_as(ledger, custom).await.unwrap();
        let mut delays: Vec<Delay> = numbers.into_iter().map(|number| self.sent[number]).collect();
        delays.sort_unstable();
        delayed_delivery::format::write(&delays, 2).into_iter().for_each(|entry| _ = open.add(entry).unwrap());
        open.close().await.unwrap();
        ledger
    }

    async fn restart_with(&mut self, ledgers: &[LedgerId]) {
        self.broker.shutdown().await;
        let (store, path) = (self.env.store.connect(), "/managed-ledgers/public/default/persistent/t/s");
        let mut info = ManagedCursorInfo::decode(store.get(path).await.unwrap().unwrap().value).unwrap();
        let value = delayed_delivery::format::write_ledger_ids(&ledgers.iter().copied().collect()).unwrap();
        info.cursor_properties.push(StringProperty { name: PROPERTY.to_owned(), value });
        store.put(path, info.encode_to_vec().into(), Expected::Any).await.unwrap();
        self.start_again().await;
    }

    /// Checks that all sent messages arrive and are followed by a new one, which shows that none arrives twice.
    async fn each_comes_once(&mut self) {
        let mut numbers: Vec<usize> = Vec::new();
        for _ in 0..self.sent.len() {
            numbers.push(text(&self.client.message().await).parse().unwrap());
        }
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..self.sent.len()));
        self.publish([0]).await;
        assert_eq!(self.client.messages(1).await, numbers.len().to_string());
    }
}

#[tokio::test]
async fn indexed_messages_are_not_read_again_whatever_users_do_to_properties() {
    let mut fixture = Fixture::with_buckets().await;
    let properties =
        |names: &[&str]| BTreeMap::from_iter(names.iter().map(|name| ((*name).to_owned(), "1".to_owned())));
    fixture.broker.set_subscription_properties(&topic(TOPIC), "s", properties(&["team", PROPERTY])).await.unwrap();
    fixture.publish([0]).await;
    fixture.broker.shutdown().await;
    for Delay { position: Position { ledger, entry }, .. } in &fixture.sent[..8] {
        fixture.env.bookie.corrupt(*ledger, *entry);
    }
    fixture.start_again().await;
    for sub_type in [SubscriptionType::Shared, SubscriptionType::KeyShared] {
        let consumer = fixture.consume(sub_type).await;
        assert_eq!(fixture.client.messages(1).await, "8");
        consumer.close().await;
    }
    assert_eq!(fixture.env.bookie.requests().corrupt_reads, 0);
    let stats = &fixture.broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions["s"];
    assert_eq!((stats.msg_delayed, &stats.subscription_properties), (8, &properties(&["team"])));
    fixture.broker.shutdown().await;
}

#[tokio::test]
async fn overdue_messages_are_delivered_in_order_until_acknowledged() {
    for sub_type in [SubscriptionType::Shared, SubscriptionType::KeyShared] {
        let mut fixture = Fixture::new().await;
        fixture.publish(1..=12).await;
        // The first message and the last two are only in the log, not in a bucket.
        let buckets = [fixture.write_bucket(1..6).await, fixture.write_bucket(6..10).await];
        fixture.restart_with(&buckets).await;
        let consumer = fixture.consume(sub_type).await;
        assert_eq!(fixture.client.messages(12).await, "0 1 2 3 4 5 6 7 8 9 10 11");
        [1, 2, 4, 6, 7, 8, 9]
            .into_iter()
            .for_each(|number| consumer.ack(ack(fixture.sent[number].position, None, None)));
        consumer.close().await;
        fixture.until_buckets(1).await;
        let _consumer = fixture.consume(sub_type).await;
        assert_eq!(fixture.client.messages(5).await, "0 3 5 10 11");
        fixture.broker.shutdown().await;
    }
}

#[tokio::test]
async fn overlapping_or_corrupt_buckets_neither_hide_nor_repeat_messages() {
    // The corrupt entry is: none, the first segment, a later segment, the summary.
    for corrupt_entry in [None, Some(0), Some(2), Some(4)] {
        for sub_type in [SubscriptionType::Shared, SubscriptionType::KeyShared] {
            let mut fixture = Fixture::new().await;
            fixture.publish((0..40).map(|number| number * 7 % 41)).await;
            let buckets = [fixture.write_bucket((1..40).step_by(5)).await, fixture.write_bucket(20..40).await];
            if let Some(entry) = corrupt_entry {
                fixture.env.bookie.corrupt(buckets[0], EntryId(entry));
            }
            fixture.restart_with(&buckets).await;
            let _consumer = fixture.consume(sub_type).await;
            fixture.each_comes_once().await;
            fixture.broker.shutdown().await;
        }
    }
}

#[tokio::test]
async fn a_foreign_ledger_listed_as_a_bucket_is_not_deleted() {
    let mut fixture = Fixture::new().await;
    fixture.publish([0]).await;
    let foreign = fixture.ledgers.allocate_id().await.unwrap();
    fixture.ledgers.write_as(foreign, Vec::new()).await.unwrap().close().await.unwrap();
    fixture.restart_with(&[foreign, LedgerId(999_999)]).await;
    let _consumer = fixture.consume(SubscriptionType::Shared).await;
    fixture.each_comes_once().await;
    fixture.broker.delete_topic(&fixture.broker.find().topic(&topic(TOPIC)).await.unwrap(), true).await.unwrap();
    assert!(fixture.ledgers.metadata(foreign).await.unwrap().is_some());
    fixture.broker.shutdown().await;
}

#[tokio::test]
async fn bucket_ledgers_are_deleted_when_they_become_useless() {
    for how in ["exclusive", "seek", "skip", "subscription", "topic"] {
        for is_unloaded in [false, true] {
            let (mut fixture, topic) = (Fixture::with_buckets().await, &topic(TOPIC));
            if is_unloaded {
                fixture.broker.unload_topic(topic).await.unwrap();
            }
            match how {
                "exclusive" => {
                    let _consumer = fixture.consume(SubscriptionType::Exclusive).await;
                    assert_eq!(fixture.client.messages(8).await, "0 1 2 3 4 5 6 7");
                }
                "seek" => fixture
                    .broker
                    .reset_cursor_to_time(&fixture.broker.find().subscription(topic, "s").await.unwrap(), 0)
                    .await
                    .unwrap(),
                "skip" => fixture
                    .broker
                    .skip_all(&fixture.broker.find().subscription(topic, "s").await.unwrap())
                    .await
                    .unwrap(),
                "subscription" => fixture
                    .broker
                    .delete_subscription(&fixture.broker.find().subscription(topic, "s").await.unwrap(), false)
                    .await
                    .unwrap(),
                _ => fixture
                    .broker
                    .delete_topic(&fixture.broker.find().topic(topic).await.unwrap(), false)
                    .await
                    .unwrap(),
            }
            assert!(
                !["subscription", "topic"].contains(&how) || fixture.buckets().await == 0,
                "they go before the {how}"
            );
            fixture.until_buckets(0).await;
            fixture.broker.shutdown().await;
        }
    }
}
