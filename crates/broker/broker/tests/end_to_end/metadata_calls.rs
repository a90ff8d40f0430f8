//! What the operations on one topic ask of the metadata store.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::collections::BTreeMap;
use std::sync::Arc;

use async_trait::async_trait;
use broker::api::{Broker, Position, Scope, SubscriptionType, TopicPolicies};
use broker::{BrokerConfig, BrokerError};
use bytes::Bytes;
use metadata::{
    CreateMode, Created, Expected, MemoryStore, MetadataError, MetadataStore, Node, SessionWatch, Stat, Watch,
};
use parking_lot::Mutex;

use crate::test_env::{Client, TestEnv, ack, eventually, send, topic};

const TOPIC: &str = "persistent://public/default/counted";

#[tokio::test]
async fn the_life_of_a_topic_costs_the_same_beside_many_others() {
    const OTHERS: usize = 300;
    let env = TestEnv::new();
    let (broker, store) = start(&env).await;
    let live = async || {
        store.take();
        let (name, mut client) = (topic(TOPIC), Client::new(&broker));
        broker.create_topic(&name).await.unwrap();
        broker.create_subscription(&name, "s", Position::EARLIEST).await.unwrap();
        let limit = |policies: &mut TopicPolicies| {
            policies.max_producer_per_topic = Some(3);
            Ok::<(), BrokerError>(())
        };
        broker.topic_policy_store().change_topic_policies(&name, Scope::Local, limit).await.unwrap();
        broker.unload_topic(&name).await.unwrap();
        let _producer = client.produce_to(TOPIC).await.unwrap();
        let _consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
        broker.delete_topic(&broker.find().topic(&name).await.unwrap(), true).await.unwrap();
        store.take().len()
    };
    // The first life also acquires the bundle, and creates the topic of the policies.
    live().await;
    let alone = live().await;
    for index in 0..OTHERS {
        broker.create_topic(&topic(&format!("{TOPIC}{index}"))).await.unwrap();
    }
    // Background tasks make a few calls at times of their own.
    let beside_others = live().await;
    assert!(beside_others < alone + OTHERS / 2, "{alone} alone, and {beside_others} beside the others");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_failover_takes_21_calls_for_a_topic_with_one_subscription() {
    let env = TestEnv::new();
    let serve = async |broker: &Broker| {
        let mut client = Client::new(broker);
        let producer = client.produce_to(TOPIC).await.unwrap();
        let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
        // One message of the first ledger stays unacknowledged, so that no trim adds calls.
        send(&mut client, &producer, "a b c").await;
        consumer.flow(1);
        consumer.ack(ack(client.message().await.position, None, Some(1)));
        client.ack_response().await;
        (client, producer, consumer)
    };
    let (first, first_store) = start(&env).await;
    let _clients = serve(&first).await;
    first_store.inner.lose_session();

    let (second, store) = start(&env).await;
    second.create_topic(&topic("persistent://public/default/other")).await.unwrap();
    second.lookup(&topic(TOPIC)).await.unwrap();
    store.take();
    let _clients = serve(&second).await;
    let is_deletion = |(verb, path): &Call| *verb == "delete" && kind_of(path) == Some("ledger");
    eventually("the cursor's old ledger is deleted", async || store.calls.lock().iter().any(is_deletion).then_some(()))
        .await;
    let mut counts = BTreeMap::new();
    for (verb, path) in store.take() {
        if let Some(kind) = kind_of(&path) {
            *counts.entry(format!("{kind}: {verb}")).or_insert(0) += 1;
        }
    }
    let expected = [
        // One for each client.
        ("partitioned topic: get", 2),
        ("topic: get", 1),
        ("topic: put", 1),
        ("topic: children", 1),
        // The first write fences the former owner, and the second names the new ledger.
        ("cursor: get", 1),
        ("cursor: put", 2),
        // The topic and the cursor each recover a ledger with two writes, and create one.
        ("ledger: get", 2),
        ("ledger: put", 6),
        ("ledger: delete", 1),
        ("ledger id: create", 2),
        ("ledger id: delete", 2),
    ];
    assert_eq!(counts, BTreeMap::from(expected.map(|(call, count)| (call.to_owned(), count))));
    second.shutdown().await;
    first_store.inner.regain_session();
    first.shutdown().await;
}

/// Returns `None` for a node that has nothing to do with [`TOPIC`].
fn kind_of(path: &str) -> Option<&'static str> {
    let kinds = [
        ("/admin/partitioned-topics/public/default/persistent/counted", "partitioned topic"),
        ("/managed-ledgers/public/default/persistent/counted/", "cursor"),
        ("/managed-ledgers/public/default/persistent/counted", "topic"),
        ("/ledgers/idgen", "ledger id"),
        ("/ledgers/00", "ledger"),
        ("counted", "other"),
    ];
    kinds.into_iter().find(|(part, _)| path.contains(part)).map(|(_, kind)| kind)
}

async fn start(env: &TestEnv) -> (Broker, Arc<RecordingStore>) {
    let store = Arc::new(RecordingStore { inner: env.store.connect(), calls: Mutex::default() });
    let config = BrokerConfig { shards: Some(2), ..BrokerConfig::default() };
    (env.start_with_store(config, store.clone()).await, store)
}

/// A verb and a path. Each name that a listing returns counts as a call with the verb `name`.
type Call = (&'static str, String);

struct RecordingStore {
    inner: MemoryStore,
    calls: Mutex<Vec<Call>>,
}

impl RecordingStore {
    fn record(&self, verb: &'static str, path: &str) -> &MemoryStore {
        self.calls.lock().push((verb, path.to_owned()));
        &self.inner
    }

    fn take(&self) -> Vec<Call> {
        std::mem::take(&mut self.calls.lock())
    }
}

#[async_trait]
impl MetadataStore for RecordingStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.record("get", path).get(path).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.record("put", path).put(path, value, expected).await
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        self.record("create", path).create(path, value, mode).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.record("delete", path).delete(path, expected).await
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.record("delete", path).delete_recursive(path).await
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        let names = self.record("children", path).children(path).await?;
        self.calls.lock().extend(names.iter().map(|name| ("name", name.clone())));
        Ok(names)
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.record("exists", path).exists(path).await
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.inner.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.inner.session()
    }
}
