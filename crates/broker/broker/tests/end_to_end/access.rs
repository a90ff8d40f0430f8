//! Producer access modes: exclusive producers, waiting and fencing.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use broker::api::{
    AccessMode, Broker, NewProducer, Outgoing, ProducerCreated, ProducerHandle, SHADOW_SOURCE, SubscriptionType,
};
use broker::{BrokerError, BrokerErrorKind};
use metadata::{Expected, MetadataStore};
use tokio::sync::oneshot;

use crate::test_env::{Client, TestEnv, send, topic};

const TOPIC: &str = "persistent://public/default/t";

type Created = Result<(ProducerHandle, ProducerCreated), BrokerError>;

fn request(client: &mut Client, topic: &str, mode: AccessMode, topic_epoch: Option<u64>) -> NewProducer {
    NewProducer { access_mode: mode, topic_epoch, ..client.producer(topic, None) }
}

async fn create(client: &mut Client, mode: AccessMode, topic_epoch: Option<u64>) -> Created {
    let request = request(client, TOPIC, mode, topic_epoch);
    client.broker.internal_session().create_producer(request).await
}

fn epoch(created: &Created) -> Option<u64> {
    created.as_ref().unwrap().1.topic_epoch
}

fn kind(created: Created) -> BrokerErrorKind {
    created.err().expect("the producer is refused").kind
}

async fn stats(broker: &Broker) -> (Option<u64>, u32, Vec<String>) {
    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
    let modes = stats.publishers.into_iter().map(|publisher| publisher.access_mode).collect();
    (stats.topic_epoch, stats.waiting_publishers, modes)
}

#[tokio::test]
async fn an_exclusive_producer_is_alone_and_has_a_durable_epoch() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let shared = create(&mut client, AccessMode::Shared, None).await;
    assert_eq!(epoch(&shared), None);
    assert_eq!(kind(create(&mut client, AccessMode::Exclusive, None).await), BrokerErrorKind::ProducerFenced);
    shared.unwrap().0.close().await;

    let first = create(&mut client, AccessMode::Exclusive, None).await;
    assert_eq!(epoch(&first), Some(0));
    let name = first.as_ref().unwrap().1.name.clone();
    let refused = create(&mut client, AccessMode::Shared, None).await.err().unwrap();
    assert_eq!(refused.kind, BrokerErrorKind::ProducerBusy);
    assert_eq!(refused.message, format!("Topic has an existing exclusive producer: {name}"));
    assert_eq!(kind(create(&mut client, AccessMode::Exclusive, None).await), BrokerErrorKind::ProducerFenced);
    assert_eq!(stats(&broker).await, (Some(0), 0, vec!["Exclusive".to_owned()]));

    // The same producer reconnects with its epoch; a different one gets the next epoch.
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    let again = create(&mut client, AccessMode::Exclusive, Some(0)).await;
    assert_eq!(epoch(&again), Some(0));
    again.unwrap().0.close().await;
    let next = create(&mut client, AccessMode::Exclusive, None).await;
    assert_eq!(epoch(&next), Some(1));
    next.unwrap().0.close().await;
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    let stale = create(&mut client, AccessMode::Exclusive, Some(0)).await.err().unwrap();
    assert_eq!(stale.kind, BrokerErrorKind::ProducerFenced);
    assert_eq!(stale.message, "Topic epoch has already moved. Current epoch: 1, Producer epoch: 0");
    let shared = create(&mut client, AccessMode::Shared, None).await;
    assert_eq!(epoch(&shared), Some(1));
    broker.shutdown().await;

    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let next = create(&mut client, AccessMode::ExclusiveWithFencing, None).await;
    assert_eq!(epoch(&next), Some(2), "the epoch outlives the broker");
    broker.shutdown().await;
}

/// Starts a producer that waits for exclusive access, and returns once the broker has queued it.
async fn wait_in_line(client: &mut Client) -> tokio::task::JoinHandle<Created> {
    let (queued, on_queued) = oneshot::channel();
    let mut request = request(client, TOPIC, AccessMode::WaitForExclusive, None);
    request.queued = Some(queued);
    let broker = client.broker.clone();
    let waiting = tokio::spawn(async move { broker.internal_session().create_producer(request).await });
    assert!(on_queued.await.unwrap().starts_with("standalone-"));
    waiting
}

#[tokio::test]
async fn waiting_producers_get_exclusive_access_in_order() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let first = create(&mut client, AccessMode::WaitForExclusive, None).await;
    assert_eq!(epoch(&first), Some(0), "nobody is there, so there is nothing to wait for");
    let (second, impatient, third) =
        (wait_in_line(&mut client).await, wait_in_line(&mut client).await, wait_in_line(&mut client).await);
    assert_eq!(stats(&broker).await.1, 3);
    assert_eq!(kind(create(&mut client, AccessMode::Shared, None).await), BrokerErrorKind::ProducerBusy);
    impatient.abort();
    let _ = impatient.await;
    assert_eq!(stats(&broker).await.1, 2);
    first.unwrap().0.close().await;
    let second = second.await.unwrap();
    assert_eq!(epoch(&second), Some(1));
    assert_eq!(stats(&broker).await, (Some(1), 1, vec!["WaitForExclusive".to_owned()]));
    drop(second);
    let third = third.await.unwrap();
    assert_eq!(epoch(&third), Some(2));

    // A producer that is waiting when the topic closes is told to retry.
    let fourth = wait_in_line(&mut client).await;
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    assert_eq!(kind(fourth.await.unwrap()), BrokerErrorKind::ServiceNotReady);
    broker.shutdown().await;
}

#[tokio::test]
async fn an_exclusive_producer_waits_for_shared_producers() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let (one, two) =
        (create(&mut client, AccessMode::Shared, None).await, create(&mut client, AccessMode::Shared, None).await);
    let waiting = wait_in_line(&mut client).await;
    one.unwrap().0.close().await;
    assert!(!waiting.is_finished());
    two.unwrap().0.close().await;
    assert_eq!(epoch(&waiting.await.unwrap()), Some(0));
    broker.shutdown().await;
}

#[tokio::test]
async fn fencing_disconnects_all_other_producers() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let (mut client, mut other) = (Client::new(&broker), Client::new(&broker));
    let first = create(&mut client, AccessMode::ExclusiveWithFencing, None).await;
    let waiting = wait_in_line(&mut client).await;
    let second = create(&mut other, AccessMode::ExclusiveWithFencing, None).await;
    assert_eq!((epoch(&first), epoch(&second)), (Some(0), Some(1)));
    assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    let fenced = waiting.await.unwrap().err().unwrap();
    assert_eq!((fenced.kind, fenced.message.as_str()), (BrokerErrorKind::ProducerFenced, "Fenced out"));
    // The first producer reconnects with its stale epoch, and fences no other producer.
    let stale = create(&mut client, AccessMode::ExclusiveWithFencing, Some(0)).await;
    assert_eq!(kind(stale), BrokerErrorKind::ProducerFenced);
    let (handle, _) = second.unwrap();
    send(&mut other, &handle, "still here").await;
    broker.shutdown().await;
}

#[tokio::test]
async fn a_non_persistent_topic_has_epochs_while_it_is_open() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    for expected in 0..2 {
        let request = request(&mut client, "non-persistent://public/default/t", AccessMode::Exclusive, None);
        let (handle, created) = broker.internal_session().create_producer(request).await.unwrap();
        assert_eq!(created.topic_epoch, Some(expected));
        handle.close().await;
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn a_shadow_of_another_topic_takes_no_messages() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    broker.create_topic(&topic(TOPIC)).await.unwrap();
    let change = |source: Option<&str>| vec![(SHADOW_SOURCE.to_owned(), source.map(str::to_owned))];
    broker.change_topic_properties(&topic(TOPIC), change(Some("persistent://public/default/s"))).await.unwrap();
    let refused = client.produce_to(TOPIC).await.err().unwrap();
    assert_eq!(refused.kind, BrokerErrorKind::NotAllowed);
    assert!(refused.message.contains("shadow of persistent://public/default/s"), "{}", refused.message);
    let replicator = |source: &str| format!("pulsar.repl-persistent://public/default/{source}-->{TOPIC}");
    let other = client.produce_as(TOPIC, Some(&replicator("other"))).await.err().unwrap();
    assert_eq!(other.kind, BrokerErrorKind::NotAllowed);
    client.produce_as(TOPIC, Some(&replicator("s"))).await.unwrap().0.close().await;
    client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    broker.change_topic_properties(&topic(TOPIC), change(None)).await.unwrap();
    client.produce_to(TOPIC).await.unwrap();
    let former = client.produce_as(TOPIC, Some(&replicator("s"))).await.err().unwrap();
    assert_eq!(former.kind, BrokerErrorKind::NotAllowed, "a source cannot write to a topic that does not name it");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_shadow_that_pulsar_has_served_leaves_the_ledgers_of_its_source_alone() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap().close().await;
    let producer = client.produce_to(TOPIC).await.unwrap();
    send(&mut client, &producer, "a").await;
    // Concatenated protobuf messages merge, so this node has the source's ledgers and the shadow's property.
    let source = env.store.get("/managed-ledgers/public/default/persistent/t").await.unwrap().unwrap();
    let node = [source.value, managed_ledger::new_shadow_node(TOPIC)].concat();
    env.store.put("/managed-ledgers/public/default/persistent/shadow", node.into(), Expected::Absent).await.unwrap();
    let shadow = topic("persistent://public/default/shadow");
    assert_eq!(broker.topic_internal_stats(&shadow).await.unwrap().number_of_entries, 0);
    broker.delete_topic(&broker.find().topic(&shadow).await.unwrap(), false).await.unwrap();
    send(&mut client, &producer, "b").await;
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    consumer.flow(2);
    assert_eq!(client.messages(2).await, "a b");
    broker.shutdown().await;
}
