//! Topic-level policies: they apply immediately, are durable, and never block a topic.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::api::{
    Broker, Outgoing, PartitionedTopicMetadata, Policies, Scope, SubscriptionType, TopicPolicies, TopicsMode,
};
use broker::{BrokerError, BrokerErrorKind};
use pulsar_proto::NamespaceName;
use pulsar_proto::proto::MessageMetadata;

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, publish_with, topic};

const EVENTS: &str = "persistent://public/default/__change_events";

async fn set(broker: &Broker, name: &str, change: impl FnOnce(&mut TopicPolicies)) {
    let change = |policies: &mut TopicPolicies| {
        change(policies);
        Ok::<(), BrokerError>(())
    };
    broker.topic_policy_store().change_topic_policies(&topic(name), Scope::Local, change).await.unwrap();
}

/// Returns how many producers the topic accepts, by connecting up to 5.
async fn producer_capacity(broker: &Broker, name: &str) -> usize {
    let mut client = Client::new(broker);
    let mut producers = Vec::new();
    while producers.len() < 5 {
        match client.produce_to(name).await {
            Ok(producer) => producers.push(producer),
            Err(error) => {
                assert_eq!(error.kind, BrokerErrorKind::ProducerBusy, "{error}");
                break;
            }
        }
    }
    let count = producers.len();
    for producer in producers {
        producer.close().await;
    }
    count
}

#[tokio::test]
async fn policies_apply_at_once_and_survive_the_broker_but_not_the_topic() {
    let env = TestEnv::new();
    let broker = env.start().await;
    assert_eq!(producer_capacity(&broker, TOPIC).await, 5);
    set(&broker, TOPIC, |policies| policies.max_producer_per_topic = Some(2)).await;
    assert_eq!(producer_capacity(&broker, TOPIC).await, 2, "an open topic applies the change");
    assert_eq!(producer_capacity(&broker, "persistent://public/default/other").await, 5);
    broker.shutdown().await;

    let broker = env.start().await;
    assert_eq!(producer_capacity(&broker, TOPIC).await, 2, "the policies are loaded before the topic accepts a client");
    let own = broker.topic_policy_store().topic_policies(&topic(TOPIC), Scope::Local).await.unwrap().unwrap();
    assert_eq!(own.max_producer_per_topic, Some(2));
    assert!(broker.topic_policy_store().topic_policies(&topic(TOPIC), Scope::Global).await.unwrap().is_none());

    broker.delete_topic(&broker.find().topic(&topic(TOPIC)).await.unwrap(), false).await.unwrap();
    assert_eq!(producer_capacity(&broker, TOPIC).await, 5, "a new topic begins without them");
    broker.shutdown().await;
    let broker = env.start().await;
    assert_eq!(producer_capacity(&broker, TOPIC).await, 5);
    broker.shutdown().await;
}

#[tokio::test]
async fn partitions_have_the_policies_of_their_topic_and_local_ones_override_global_ones_field_by_field() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let parts = topic("persistent://public/default/parts");
    let metadata = PartitionedTopicMetadata { partitions: 2, ..Default::default() };
    broker.create_partitioned_topic(&parts, metadata).await.unwrap();
    let part = "persistent://public/default/parts-partition-1";
    let change = |policies: &mut TopicPolicies| {
        policies.max_producer_per_topic = Some(3);
        Ok::<(), BrokerError>(())
    };
    broker.topic_policy_store().change_topic_policies(&parts, Scope::Global, change).await.unwrap();
    assert_eq!(producer_capacity(&broker, part).await, 3);
    set(&broker, parts.as_str(), |policies| policies.max_consumer_per_topic = Some(1)).await;
    assert_eq!(producer_capacity(&broker, part).await, 3);
    set(&broker, parts.as_str(), |policies| policies.max_producer_per_topic = Some(1)).await;
    assert_eq!(producer_capacity(&broker, part).await, 1);
    set(&broker, parts.as_str(), |policies| policies.max_producer_per_topic = None).await;
    assert_eq!(producer_capacity(&broker, part).await, 3);
    broker.delete_partitioned_topic(&broker.find().partitioned(&parts).await.unwrap(), true).await.unwrap();
    assert!(broker.topic_policy_store().topic_policies(&parts, Scope::Local).await.unwrap().is_none());
    assert_eq!(producer_capacity(&broker, "persistent://public/default/parts").await, 5);
    broker.shutdown().await;
}

#[tokio::test]
async fn changes_in_quick_succession_lose_none() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let steps: [fn(&mut TopicPolicies); 6] = [
        |policies| policies.max_producer_per_topic = Some(1),
        |policies| policies.max_consumer_per_topic = Some(2),
        |policies| policies.max_subscriptions_per_topic = Some(3),
        |policies| policies.message_ttl_in_seconds = Some(4),
        |policies| policies.deduplication_enabled = Some(true),
        |policies| policies.subscription_types_enabled = vec!["Shared".into()],
    ];
    let [one, two, three, four, five, six] = steps.map(|step| set(&broker, TOPIC, step));
    tokio::join!(one, two, three, four, five, six);
    let mut expected = TopicPolicies::of(Scope::Local);
    steps.iter().for_each(|step| step(&mut expected));
    assert_eq!(
        *broker.topic_policy_store().topic_policies(&topic(TOPIC), Scope::Local).await.unwrap().unwrap(),
        expected
    );
    let refused = Client::new(&broker).subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.err().unwrap();
    assert_eq!(refused.kind, BrokerErrorKind::NotAllowed);
    broker.shutdown().await;
}

#[tokio::test]
async fn undecodable_events_are_skipped() {
    let env = TestEnv::new();
    let broker = env.start().await;
    set(&broker, TOPIC, |policies| policies.max_producer_per_topic = Some(2)).await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(EVENTS).await.unwrap();
    for (sequence_id, key) in [Some(TOPIC), Some("nonsense"), None].into_iter().enumerate() {
        let metadata = MessageMetadata {
            producer_name: "p".to_owned(),
            sequence_id: sequence_id as u64,
            partition_key: key.map(str::to_owned),
            ..MessageMetadata::default()
        };
        producer.send(publish_with(metadata, b"no event"));
        client.receipt().await;
    }
    producer.close().await;
    set(&broker, "persistent://public/default/other", |policies| policies.max_producer_per_topic = Some(1)).await;
    broker.shutdown().await;
    let broker = env.start().await;
    assert_eq!(producer_capacity(&broker, TOPIC).await, 2);
    assert_eq!(producer_capacity(&broker, "persistent://public/default/other").await, 1);
    broker.shutdown().await;
}

#[tokio::test]
async fn a_corrupt_policy_topic_keeps_no_topic_from_opening() {
    let env = TestEnv::new();
    let broker = env.start().await;
    set(&broker, TOPIC, |policies| policies.max_producer_per_topic = Some(2)).await;
    let last = {
        let mut client = Client::new(&broker);
        let mut request = client.consumer(EVENTS, "look", SubscriptionType::Exclusive);
        request.durable = false;
        let consumer = broker.internal_session().subscribe(request).await.unwrap();
        consumer.last_message_id().await.unwrap().position
    };
    broker.shutdown().await;
    env.bookie.corrupt(last.ledger, last.entry);

    let broker = env.start().await;
    let opened = tokio::time::timeout(Duration::from_secs(20), producer_capacity(&broker, TOPIC)).await.unwrap();
    assert_eq!(opened, 5, "without its own policies");
    // Policies that could not be read must not be overwritten.
    let refused = broker
        .topic_policy_store()
        .change_topic_policies(&topic(TOPIC), Scope::Local, |_| Ok::<(), BrokerError>(()))
        .await;
    assert_eq!(refused.unwrap_err().kind, BrokerErrorKind::ServiceNotReady);
    broker.shutdown().await;
}

#[tokio::test]
async fn a_namespace_policy_is_in_effect_on_return_although_the_shard_that_pushes_it_is_busy() {
    let broker = TestEnv::new().start().await;
    assert_eq!(producer_capacity(&broker, TOPIC).await, 5);
    let (started, is_busy) = tokio::sync::oneshot::channel();
    broker.spawn_on(0, runtime::TaskKind::Critical("long work"), || async {
        started.send(()).unwrap();
        std::thread::sleep(Duration::from_millis(200));
    });
    is_busy.await.unwrap();
    let require = |policies: &mut Policies| {
        policies.encryption_required = true;
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&topic(TOPIC).namespace(), require).await.unwrap();
    assert!(broker.effective_policies(&topic(TOPIC)).await.unwrap().encryption_required);
    broker.shutdown().await;
}

#[tokio::test]
async fn the_policy_topic_does_not_count_as_content_of_its_namespace() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let namespace = NamespaceName::parse("public/limited").unwrap();
    broker.create_namespace(&namespace, None).await.unwrap();
    let limit = |policies: &mut broker::api::Policies| {
        policies.max_topics_per_namespace = Some(1);
        policies.message_ttl_in_seconds = Some(1);
        policies.encryption_required = true;
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&namespace, limit).await.unwrap();
    let one = "persistent://public/limited/one";
    broker.create_topic(&topic(one)).await.unwrap();
    set(&broker, one, |policies| policies.max_producer_per_topic = Some(2)).await;
    assert_eq!(broker.topics(&namespace, TopicsMode::All, false).await.unwrap(), [one]);
    let refused = broker.delete_namespace(&broker.find().namespace(&namespace).await.unwrap()).await.unwrap_err();
    assert_eq!(refused.kind, BrokerErrorKind::PreconditionFailed);
    broker.delete_topic(&broker.find().topic(&topic(one)).await.unwrap(), false).await.unwrap();
    broker.delete_namespace(&broker.find().namespace(&namespace).await.unwrap()).await.unwrap();
    assert!(broker.namespace(&namespace).await.unwrap().is_none());
    broker.shutdown().await;
}

/// A policy change does not disturb connected consumers.
#[tokio::test]
async fn connected_clients_stay_connected() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(10);
    set(&broker, TOPIC, |policies| {
        policies.max_consumer_per_topic = Some(1);
        policies.delayed_delivery_enabled = Some(false);
    })
    .await;
    producer.send(crate::test_env::publish(0, b"a", None));
    client.receipt().await;
    assert_eq!(client.messages(1).await, "a");
    let second = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.err().unwrap();
    assert_eq!(second.kind, BrokerErrorKind::ConsumerBusy);
    broker.shutdown().await;
    assert!(matches!(client.next().await, Outgoing::CloseProducer { .. } | Outgoing::CloseConsumer { .. }));
}

#[tokio::test]
async fn a_reconnecting_policy_reader_acquires_no_bundle_of_a_namespace_being_deleted() {
    let broker = TestEnv::new().start().await;
    let mark = |policies: &mut Policies| {
        policies.deleted = true;
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&topic(EVENTS).namespace(), mark).await.unwrap();
    let refusal = Client::new(&broker).subscribe(EVENTS, "s", SubscriptionType::Shared).await.err();
    assert_eq!(refusal.map(|error| error.kind), Some(BrokerErrorKind::TopicNotFound));
    assert_eq!(broker.owned_bundles(), [""; 0]);
    broker.shutdown().await;
}
