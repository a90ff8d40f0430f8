//! Partitioned topics and topic properties.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::collections::BTreeMap;

use broker::api::{Broker, Domain, Outgoing, PartitionedTopicMetadata, SubscriptionType, TopicName, TopicsMode};
use broker::stats::StatsDetail;
use broker::{BrokerConfig, BrokerError, BrokerErrorKind, TopicType};
use metadata::{Expected, MetadataStore};

use crate::test_env::{Client, TestEnv, send, topic};

const TOPIC: &str = "persistent://public/default/p";

async fn create(broker: &Broker, topic: &TopicName, partitions: u32) -> Result<(), BrokerError> {
    let metadata = PartitionedTopicMetadata { partitions, ..PartitionedTopicMetadata::default() };
    broker.create_partitioned_topic(topic, metadata).await
}

fn kind(result: Result<(), BrokerError>) -> BrokerErrorKind {
    result.expect_err("it is refused").kind
}

#[tokio::test]
async fn a_topic_gets_more_partitions_with_the_subscriptions_of_the_first() {
    let env = TestEnv::new();
    let config = BrokerConfig { max_partitions_per_topic: Some(5), shards: Some(2), ..BrokerConfig::default() };
    let broker = env.start_with(config).await;
    let mut client = Client::new(&broker);
    let p = topic(TOPIC);
    assert_eq!(kind(create(&broker, &p, 0).await), BrokerErrorKind::InvalidArgument);
    assert_eq!(kind(create(&broker, &p, 6).await), BrokerErrorKind::InvalidArgument);
    create(&broker, &p, 2).await.unwrap();
    let durable = client.subscribe(&p.partition(0).to_string(), "s", SubscriptionType::Shared).await.unwrap();
    let mut reader = client.consumer(&p.partition(0).to_string(), "reader", SubscriptionType::Exclusive);
    reader.durable = false;
    let _reader = broker.internal_session().subscribe(reader).await.unwrap();

    assert_eq!(kind(broker.update_partitions(&p, 1, false).await), BrokerErrorKind::InvalidArgument);
    assert_eq!(kind(broker.update_partitions(&p, 6, false).await), BrokerErrorKind::InvalidArgument);
    let other = topic("persistent://public/default/other");
    assert_eq!(kind(broker.update_partitions(&other, 3, false).await), BrokerErrorKind::AlreadyExists);
    broker.update_partitions(&p, 4, false).await.unwrap();
    assert_eq!(broker.partitions(&p, false).await.unwrap(), 4);
    for index in 1..4 {
        assert_eq!(broker.subscriptions(&p.partition(index)).await.unwrap(), ["s"], "partition {index}");
    }
    // Repeating the call, as after a failure, creates what is missing.
    broker.delete_subscription(&broker.find().subscription(&p.partition(3), "s").await.unwrap(), false).await.unwrap();
    broker.delete_topic(&broker.find().topic(&p.partition(2)).await.unwrap(), false).await.unwrap();
    broker.update_partitions(&p, 4, false).await.unwrap();
    assert_eq!(broker.subscriptions(&p.partition(2)).await.unwrap(), ["s"]);
    assert_eq!(broker.subscriptions(&p.partition(3)).await.unwrap(), ["s"]);
    broker.delete_topic(&broker.find().topic(&p.partition(1)).await.unwrap(), false).await.unwrap();
    broker.create_missed_partitions(&p).await.unwrap();
    let names = broker.topics(&p.namespace(), TopicsMode::Persistent, false).await.unwrap();
    assert_eq!(names, [0, 1, 2, 3].map(|index| p.partition(index).to_string()));
    assert_eq!(kind(broker.create_missed_partitions(&other).await), BrokerErrorKind::TopicNotFound);

    // An existing topic with the name of a new partition blocks the update, unless it is forced.
    let q = topic("persistent://public/default/q");
    broker.create_topic(&q.partition(1)).await.unwrap();
    create(&broker, &q, 1).await.unwrap();
    assert_eq!(kind(broker.update_partitions(&q, 2, false).await), BrokerErrorKind::PreconditionFailed);
    broker.update_partitions(&q, 2, true).await.unwrap();

    // While a client is connected nothing is deleted, not even the unused partitions.
    assert_eq!(
        kind(broker.delete_partitioned_topic(&broker.find().partitioned(&p).await.unwrap(), false).await),
        BrokerErrorKind::PreconditionFailed
    );
    assert_eq!(broker.topics(&p.namespace(), TopicsMode::All, false).await.unwrap().len(), 6);
    broker.delete_partitioned_topic(&broker.find().partitioned(&p).await.unwrap(), true).await.unwrap();
    assert!(matches!(client.next().await, Outgoing::CloseConsumer { .. }));
    drop(durable);
    assert_eq!(broker.topics(&p.namespace(), TopicsMode::All, false).await.unwrap().len(), 2);
    assert_eq!(kind(broker.find().partitioned(&p).await.map(drop)), BrokerErrorKind::TopicNotFound);
    broker.shutdown().await;
}

#[tokio::test]
async fn statistics_are_those_of_all_partitions() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let p = topic(TOPIC);
    create(&broker, &p, 3).await.unwrap();
    for index in 0..2 {
        let name = p.partition(index).to_string();
        let (producer, _) = client.produce_as(&name, Some("mine")).await.unwrap();
        let consumer = client.subscribe(&name, "s", SubscriptionType::Shared).await.unwrap();
        send(&mut client, &producer, "a b").await;
        producer.close().await;
        consumer.close().await;
    }
    let stats = broker.partitioned_stats(&p, true, StatsDetail::default()).await.unwrap();
    assert_eq!((stats.sum.msg_in_counter, stats.sum.subscriptions["s"].msg_backlog), (4, 4));
    assert_eq!((stats.metadata.partitions, stats.partitions.len()), (3, 3));
    assert_eq!(stats.partitions[p.partition(1).as_str()].msg_in_counter, 2);
    assert_eq!(stats.partitions[p.partition(2).as_str()].msg_in_counter, 0);
    assert!(broker.partitioned_stats(&p, false, StatsDetail::default()).await.unwrap().partitions.is_empty());
    assert_eq!(broker.partitioned_internal_stats(&p).await.unwrap().partitions.len(), 3);
    // The base name has no statistics of its own.
    assert_eq!(broker.topic_stats(&p).await.err().unwrap().kind, BrokerErrorKind::TopicNotFound);
    assert_eq!(
        broker.partitioned_stats(&p.partition(0), true, StatsDetail::default()).await.err().unwrap().kind,
        BrokerErrorKind::TopicNotFound
    );
    broker.shutdown().await;
}

#[tokio::test]
async fn non_persistent_partitions_are_created_by_their_clients() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let p = topic("non-persistent://public/default/p");
    create(&broker, &p, 2).await.unwrap();
    assert_eq!(broker.partitioned_topics(Domain::NonPersistent, &p.namespace()).await.unwrap(), [p.to_string()]);
    assert!(broker.partitioned_topics(Domain::Persistent, &p.namespace()).await.unwrap().is_empty());
    assert!(broker.topics(&p.namespace(), TopicsMode::All, false).await.unwrap().is_empty());
    let beyond = client.produce_to(&p.partition(2).to_string()).await.err().unwrap();
    assert_eq!(beyond.kind, BrokerErrorKind::TopicNotFound);
    broker.update_partitions(&p, 3, false).await.unwrap();
    let producer = client.produce_to(&p.partition(2).to_string()).await.unwrap();
    send(&mut client, &producer, "a").await;
    let stats = broker.partitioned_stats(&p, true, StatsDetail::default()).await.unwrap();
    assert_eq!((stats.sum.msg_in_counter, stats.sum.msg_drop_rate, stats.partitions.len()), (1, Some(0.0), 3));
    assert_eq!(
        kind(broker.delete_partitioned_topic(&broker.find().partitioned(&p).await.unwrap(), false).await),
        BrokerErrorKind::PreconditionFailed
    );
    broker.delete_partitioned_topic(&broker.find().partitioned(&p).await.unwrap(), true).await.unwrap();
    assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    assert_eq!(broker.partitioned_metadata(&p).await.unwrap(), None);
    broker.shutdown().await;
}

#[tokio::test]
async fn topics_are_auto_created_with_the_configured_partitions() {
    let env = TestEnv::new();
    let config = BrokerConfig {
        auto_topic_creation_type: TopicType::Partitioned,
        default_num_partitions: 4,
        shards: Some(2),
        ..BrokerConfig::default()
    };
    let broker = env.start_with(config).await;
    for name in [TOPIC, "non-persistent://public/default/p"] {
        let p = topic(name);
        assert_eq!(broker.partitions(&p, false).await.err().unwrap().kind, BrokerErrorKind::TopicNotFound);
        assert_eq!(broker.partitions(&p, true).await.unwrap(), 4);
        assert_eq!(broker.partitions(&p, false).await.unwrap(), 4);
        assert_eq!(broker.partitions(&p.partition(3), false).await.unwrap(), 0);
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn unloading_a_partitioned_topic_unloads_its_partitions() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let p = topic(TOPIC);
    create(&broker, &p, 2).await.unwrap();
    let _producers = (
        client.produce_to(&p.partition(0).to_string()).await.unwrap(),
        client.produce_to(&p.partition(1).to_string()).await.unwrap(),
    );
    broker.unload_topic(&p).await.unwrap();
    for _ in 0..2 {
        assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn topic_properties_survive_a_restart() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let p = topic(TOPIC);
    let properties = BTreeMap::from([("a".to_owned(), "1".to_owned())]);
    let metadata = PartitionedTopicMetadata { partitions: 1, properties: Some(properties), ..Default::default() };
    broker.create_partitioned_topic(&p, metadata).await.unwrap();
    let t = topic("persistent://public/default/t");
    broker.create_topic(&t).await.unwrap();
    broker.change_topic_properties(&t, vec![("a".to_owned(), Some("1".to_owned()))]).await.unwrap();
    for topic in [&p, &t] {
        let changes = vec![("a".to_owned(), None), ("b".to_owned(), Some("2".to_owned()))];
        broker.change_topic_properties(topic, changes).await.unwrap();
    }
    broker.shutdown().await;
    let broker = env.start().await;
    for topic in [&p, &t] {
        let expected = BTreeMap::from([("b".to_owned(), "2".to_owned())]);
        assert_eq!(broker.topic_properties(topic).await.unwrap(), expected, "{topic}");
    }
    let missing = broker.topic_properties(&topic("persistent://public/default/nothing")).await.err().unwrap();
    assert_eq!(missing.kind, BrokerErrorKind::TopicNotFound);
    broker.shutdown().await;
}

#[tokio::test]
async fn a_partition_that_its_topic_lacks_is_never_created_but_stays_readable() {
    use BrokerErrorKind::{Metadata, NotAllowed, TopicNotFound};

    let (env, node) = (TestEnv::new(), "/admin/partitioned-topics/public/default/persistent/p");
    let broker = env.start().await;
    let (mut client, [stored, missing]) = (Client::new(&broker), [1, 2].map(|index| topic(TOPIC).partition(index)));
    create(&broker, &topic(TOPIC), 2).await.unwrap();
    client.subscribe(stored.as_str(), "s", SubscriptionType::Shared).await.unwrap().close().await;
    let producer = client.produce_to(stored.as_str()).await.unwrap();
    send(&mut client, &producer, "a").await;
    producer.close().await;
    for (metadata, refusal) in [
        (Some("{"), Metadata),
        (Some(r#"{"partitions":3,"deleted":true}"#), TopicNotFound),
        (None, TopicNotFound),
        (Some(r#"{"partitions":1}"#), NotAllowed),
    ] {
        match metadata {
            Some(text) => _ = env.store.put(node, text.into(), Expected::Any).await.unwrap(),
            None => env.store.delete(node, Expected::Any).await.unwrap(),
        }
        assert_eq!(kind(client.produce_to(missing.as_str()).await.map(drop)), refusal);
        assert_eq!(kind(client.subscribe(missing.as_str(), "s", SubscriptionType::Shared).await.map(drop)), refusal);
        // Without any metadata it is a topic of its own.
        let refused = client.produce_to(stored.as_str()).await.err().map(|error| error.kind);
        assert_eq!(refused, metadata.and(Some(refusal)));
        if refusal != Metadata {
            let consumer = client.subscribe(stored.as_str(), "s", SubscriptionType::Shared).await.unwrap();
            consumer.flow(1);
            assert_eq!(client.messages(1).await, "a");
            consumer.close().await;
        }
    }
    broker.delete_topic(&broker.find().topic(&stored).await.unwrap(), true).await.unwrap();
    broker.delete_namespace_with_topics(&broker.find().namespace(&stored.namespace()).await.unwrap()).await.unwrap();
    assert_eq!(kind(client.produce_to(topic(TOPIC).partition(0).as_str()).await.map(drop)), TopicNotFound);
    broker.shutdown().await;
}
