//! Topics that are closed to free memory, and their upkeep.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::pin::pin;
use std::time::Duration;

use broker::api::{BacklogPolicy, BacklogQuota, Broker, Policies, Position, ProducerHandle, SubscriptionType};
use broker::{BrokerConfig, BrokerError, InactiveMode, InactiveTopics, TopicCompaction};
use futures_util::FutureExt as _;
use futures_util::future::join;
use metadata::{Expected, MetadataStore};
use tokio::time::timeout;

use crate::compaction::CrashingStore;
use crate::test_env::{Client, TestEnv, eventually, publish_at, send, topic};

const NAME: &str = "persistent://public/default/t";
const NODE: &str = "/managed-ledgers/public/default/persistent/t";

/// There is room for some records, but for no open topic.
fn config() -> BrokerConfig {
    let message_expiry_check_interval = Duration::from_secs(1);
    BrokerConfig { shards: Some(2), max_topic_bytes: 4000, message_expiry_check_interval, ..BrokerConfig::default() }
}

/// Waits until one topic is evicted, with this backlog, and with or without stored bytes.
async fn evicted(broker: &Broker, backlog_entries: u64, has_data: bool) {
    eventually("the topic is evicted", async || {
        let sum = broker.topic_memory().evicted.stats().remove("public/default")?;
        ((sum.topics, sum.backlog_entries, sum.storage_bytes > 0) == (1, backlog_entries, has_data)).then_some(())
    })
    .await;
}

/// Gives the subscription `s` a backlog of two messages. The returned producer keeps the topic open.
async fn with_backlog(client: &mut Client) -> ProducerHandle {
    let producer = client.produce_to(NAME).await.unwrap();
    client.broker.create_subscription(&topic(NAME), "s", Position::EARLIEST).await.unwrap();
    send(client, &producer, "a b").await;
    producer
}

async fn set_policy(broker: &Broker, change: fn(&mut Policies)) {
    let change = |policies: &mut Policies| {
        change(policies);
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&topic(NAME).namespace(), change).await.unwrap();
}

/// Makes a request while the eviction of a topic with a backlog waits for the store.
async fn during_eviction<T>(broker: &Broker, store: &CrashingStore, request: impl Future<Output = T>) -> T {
    let mut client = Client::new(broker);
    let producer = with_backlog(&mut client).await;
    eventually("the topic is counted", async || (broker.topic_memory().bytes() > 0).then_some(())).await;
    let held = store.puts.write().await;
    producer.close().await;
    eventually("its eviction begins", async || (broker.topic_memory().bytes() == 0).then_some(())).await;
    let mut request = pin!(request);
    assert!(timeout(Duration::from_millis(500), &mut request).await.is_err(), "the request waits");
    drop(held);
    request.await
}

#[tokio::test]
async fn clients_that_come_during_an_eviction_wait_and_are_served() {
    let env = TestEnv::new();
    let store = CrashingStore::new(&env);
    let broker = env.start_with_store(config(), store.clone()).await;
    let [mut writing, mut reading] = [(); 2].map(|()| Client::new(&broker));
    let both = Box::pin(join(writing.produce_to(NAME), reading.subscribe(NAME, "s", SubscriptionType::Shared)));
    let (producer, consumer) = during_eviction(&broker, &store, both).await;
    let (producer, consumer) = (producer.unwrap(), consumer.unwrap());
    send(&mut writing, &producer, "c").await;
    consumer.flow(3);
    assert_eq!(reading.messages(3).await, "a b c");
    assert!(broker.topic_memory().evicted.stats().is_empty());
    broker.shutdown().await;
}

#[tokio::test]
async fn a_deletion_during_an_eviction_leaves_no_record() {
    let env = TestEnv::new();
    let store = CrashingStore::new(&env);
    let broker = env.start_with_store(config(), store.clone()).await;
    let deletion = async { broker.delete_topic(&broker.find().topic(&topic(NAME)).await?, true).await };
    during_eviction(&broker, &store, Box::pin(deletion)).await.unwrap();
    assert!(broker.topic_memory().evicted.stats().is_empty() && !env.store.exists(NODE).await.unwrap());
    broker.shutdown().await;
}

#[tokio::test]
async fn upkeep_neither_creates_a_deleted_topic_nor_takes_a_bundle_back() {
    for is_deleted in [true, false] {
        let env = TestEnv::new();
        let broker = env.start_with(config()).await;
        with_backlog(&mut Client::new(&broker)).await.close().await;
        evicted(&broker, 2, true).await;
        if is_deleted {
            env.store.delete_recursive(NODE).await.unwrap();
        } else {
            broker.bundle_moves().unload_namespace(&topic(NAME).namespace()).await.unwrap();
        }
        let version = async || env.store.get(NODE).await.unwrap().map(|node| node.stat.version);
        let before = version().await;
        set_policy(&broker, |policies| policies.message_ttl_in_seconds = Some(1)).await;
        eventually("the record is gone", async || broker.topic_memory().evicted.stats().is_empty().then_some(())).await;
        assert_eq!(version().await, before);
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn a_bundle_that_is_released_in_the_middle_of_upkeep_stays_released() {
    let env = TestEnv::new();
    let store = CrashingStore::new(&env);
    // A reader of topic-level policies could acquire a bundle too.
    let broker = env.start_with_store(BrokerConfig { topic_policies: false, ..config() }, store.clone()).await;
    for name in [NAME, "persistent://public/default/u"] {
        broker.create_topic(&topic(name)).await.unwrap();
    }
    let records = || broker.topic_memory().evicted.stats().remove("public/default").map_or(0, |sum| sum.topics);
    eventually("both are evicted", async || (records() == 2).then_some(())).await;
    let owner = broker.clone();
    let release = move || {
        for bundle in owner.owned_bundles() {
            // The first poll ends the ownership, and a task does the rest.
            let range = bundle.rsplit('/').next().unwrap();
            owner.bundle_moves().unload_bundle(&topic(NAME).namespace(), range).now_or_never();
        }
    };
    // Upkeep reads this after it has seen that both topics are owned, and before it asks for the second.
    *store.before_get.lock() = Some(("/admin/partitioned-topics/public/default/persistent/t", Box::new(release)));
    set_policy(&broker, |policies| policies.message_ttl_in_seconds = Some(1)).await;
    eventually("the records are gone", async || (records() == 0).then_some(())).await;
    assert_eq!(broker.owned_bundles(), Vec::<String>::new());
    broker.shutdown().await;
}

#[tokio::test]
async fn a_new_quota_discards_the_backlog_of_an_evicted_topic() {
    let env = TestEnv::new();
    let broker = env.start_with(config()).await;
    with_backlog(&mut Client::new(&broker)).await.close().await;
    evicted(&broker, 2, true).await;
    set_policy(&broker, |policies| {
        policies.backlog_quota_map.message_age =
            Some(BacklogQuota { limit_bytes: -1, limit_seconds: 1, policy: BacklogPolicy::ConsumerBacklogEviction });
    })
    .await;
    let sum = || broker.topic_memory().evicted.stats().remove("public/default");
    eventually("the backlog is gone", async || sum().filter(|sum| sum.backlog_entries == 0)).await;
    broker.shutdown().await;
}

#[tokio::test]
async fn the_subscription_of_an_evicted_topic_expires_but_not_early() {
    let (env, limit) = (TestEnv::new(), Duration::from_secs(6));
    let expiring = BrokerConfig {
        subscription_expiration: Some(limit),
        subscription_expiry_check_interval: Duration::from_secs(1),
        ..config()
    };
    let (broker, began) = (env.start_with(expiring).await, tokio::time::Instant::now());
    with_backlog(&mut Client::new(&broker)).await.close().await;
    eventually("it expires", async || env.store.children(NODE).await.unwrap().is_empty().then_some(())).await;
    assert!(began.elapsed() >= limit);
    broker.shutdown().await;
}

#[tokio::test]
async fn a_topic_that_is_evicted_over_its_threshold_is_compacted() {
    let env = TestEnv::new();
    let compaction = TopicCompaction { check_interval: Duration::from_secs(3), ..TopicCompaction::default() };
    let broker = env.start_with(BrokerConfig { compaction, ..config() }).await;
    set_policy(&broker, |policies| policies.compaction_threshold = Some(1)).await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(NAME).await.unwrap();
    // The first tick has checked the threshold, so the next check comes after the eviction.
    eventually("a tick", async || (broker.topic_memory().bytes() > 0).then_some(())).await;
    crate::compaction::send(&mut client, &producer, "a=1 a=2").await;
    producer.close().await;
    // A request for statistics would open the topic.
    eventually("the cursor names a compacted ledger", async || {
        let cursor = env.store.get(&format!("{NODE}/__compaction")).await.unwrap()?;
        String::from_utf8_lossy(&cursor.value).contains("CompactedTopicLedger").then_some(())
    })
    .await;
    broker.shutdown().await;
}

#[tokio::test]
async fn topics_with_clients_stay_open_and_an_evicted_one_keeps_its_backlog() {
    let env = TestEnv::new();
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let used = client.produce_to("persistent://public/default/used").await.unwrap();
    with_backlog(&mut client).await.close().await;
    evicted(&broker, 2, true).await;
    let version = async || env.store.get(NODE).await.unwrap().unwrap().stat.version;
    let before = version().await;
    // Wait for two passes.
    tokio::time::sleep(Duration::from_millis(2200)).await;
    assert_eq!(version().await, before, "nothing is due, so it stays closed");
    send(&mut client, &used, "c").await;
    let consumer = client.subscribe(NAME, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(2);
    assert_eq!(client.messages(2).await, "a b");
    broker.shutdown().await;
    assert_eq!(broker.topic_memory().bytes(), 0);
}

#[tokio::test]
async fn a_new_time_to_live_expires_and_trims_an_evicted_topic() {
    let env = TestEnv::new();
    let broker = env.start_with(config()).await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(NAME).await.unwrap();
    broker.create_subscription(&topic(NAME), "s", Position::EARLIEST).await.unwrap();
    producer.send(publish_at(1000, 0, b"x", None));
    client.receipt().await;
    producer.close().await;
    evicted(&broker, 1, true).await;
    set_policy(&broker, |policies| policies.message_ttl_in_seconds = Some(1)).await;
    evicted(&broker, 0, false).await;
    broker.shutdown().await;
}

#[tokio::test]
async fn an_evicted_topic_is_deleted_when_it_has_been_inactive() {
    assert_eq!(openings_until_deleted(0).await, 1);
}

#[tokio::test]
async fn inactivity_begins_anew_if_another_broker_has_had_the_evicted_topic() {
    assert_eq!(openings_until_deleted(1).await, 2);
}

/// Counts the openings of an inactive topic after its eviction, and after this many foreign writes of its node.
async fn openings_until_deleted(foreign_writes: usize) -> usize {
    let inactive = InactiveTopics {
        mode: InactiveMode::WithoutSubscriptions,
        check_interval: Duration::from_secs(3600),
        max_inactive_duration: Duration::from_secs(4),
    };
    let env = TestEnv::new();
    let broker = env.start_with(BrokerConfig { inactive_topics: Some(inactive), ..config() }).await;
    Client::new(&broker).produce_to(NAME).await.unwrap().close().await;
    evicted(&broker, 0, false).await;
    for _ in 0..foreign_writes {
        env.store.put(NODE, env.store.get(NODE).await.unwrap().unwrap().value, Expected::Any).await.unwrap();
    }
    // Each opening writes the node once, and one further write trims the producer's empty ledger.
    let mut changes = env.store.watch(NODE);
    eventually("the topic is deleted", async || env.store.get(NODE).await.unwrap().is_none().then_some(())).await;
    let events = std::iter::from_fn(|| changes.try_next());
    let count = events.filter(|event| matches!(event, metadata::Event::Modified { path } if **path == *NODE)).count();
    broker.shutdown().await;
    count - 1
}
