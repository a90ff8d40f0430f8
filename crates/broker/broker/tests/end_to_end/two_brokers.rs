//! Bundle ownership among brokers that share a metadata store and bookies.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use broker::api::{Broker, Outgoing, PartitionedTopicMetadata, TopicsMode};
use broker::{BrokerConfig, BrokerErrorKind, Listener};
use metadata::{Expected, MetadataStore};

use crate::test_env::{Client, TestEnv, send, topic};

const TOPIC: &str = "persistent://public/default/t";

/// Returns the advertised listener `outside` of the broker with this name.
fn outside(name: &str) -> Listener {
    Listener { broker_service_url: Some(format!("pulsar://{name}.example.com:6650")), ..Listener::default() }
}

async fn start(env: &TestEnv, name: &str) -> Broker {
    env.start_with(BrokerConfig {
        shards: Some(1),
        broker_id: format!("{name}:8080"),
        service_url: format!("pulsar://{name}:6650"),
        web_service_url: format!("http://{name}:8080"),
        listeners: [("outside".to_owned(), outside(name))].into(),
        ..BrokerConfig::default()
    })
    .await
}

#[tokio::test]
async fn a_topic_is_served_by_the_first_broker_asked() {
    let env = TestEnv::new();
    let (one, two) = (start(&env, "one").await, start(&env, "two").await);
    assert_eq!(one.brokers().await.unwrap(), ["one:8080", "two:8080"]);
    let mut client = Client::new(&one);
    let producer = client.produce_to(TOPIC).await.unwrap();
    send(&mut client, &producer, "a").await;

    let found = two.lookup(&topic(TOPIC)).await.unwrap();
    assert_eq!((found.service_url.as_str(), found.local), ("pulsar://one:6650", false));
    let through = |name| found.clone().for_listener(name).map(|found| found.service_url);
    assert_eq!(through("outside").as_deref(), Some("pulsar://one.example.com:6650"));
    assert_eq!(through("elsewhere"), None);
    assert_eq!(through("internal").as_deref(), Some("pulsar://one:6650"));
    let refused = Client::new(&two).produce_to(TOPIC).await.err().unwrap();
    assert_eq!(refused.kind, BrokerErrorKind::ServiceNotReady);
    assert_eq!(refused.redirect_to.map(|there| there.url.clone()).as_deref(), Some("http://one:8080"));

    // Each partition is created by the owner of its bundle, but all of them are listed immediately.
    let base = topic("persistent://public/default/parts");
    let metadata = PartitionedTopicMetadata { partitions: 8, ..Default::default() };
    two.create_partitioned_topic(&base, metadata).await.unwrap();
    let topics = one.topics(&base.namespace(), TopicsMode::Persistent, false).await.unwrap();
    assert_eq!(topics.len(), 9, "{topics:?}");

    one.shutdown().await;
    assert_eq!(two.brokers().await.unwrap(), ["two:8080"]);
    assert!(two.lookup(&topic(TOPIC)).await.unwrap().local);
    two.shutdown().await;
}

#[tokio::test]
async fn a_broker_whose_node_is_taken_away_closes_the_topics() {
    let env = TestEnv::new();
    let one = start(&env, "one").await;
    let mut client = Client::new(&one);
    let _producer = client.produce_to(TOPIC).await.unwrap();
    let store = env.store.connect();
    let bundle = one.bundle_of(&topic(TOPIC)).await.unwrap();
    store.delete(&format!("/namespace/public/default/{bundle}"), Expected::Any).await.unwrap();
    assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    one.shutdown().await;
}
