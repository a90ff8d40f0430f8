//! Cluster migration: when the clients of a topic are sent to the other cluster.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::api::{Broker, ClientId, ClusterUrl, Outgoing, SubscriptionType};
use broker::{BrokerConfig, BrokerErrorKind};

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, ack, eventually, send, topic};

const GREEN: &str = "pulsar://green.invalid:6650";

fn config() -> BrokerConfig {
    BrokerConfig {
        shards: Some(1),
        migration_check_interval: Some(Duration::from_millis(20)),
        ..BrokerConfig::default()
    }
}

async fn set_migration(broker: &Broker, migrated: bool) {
    let to = ClusterUrl { broker_service_url: Some(GREEN.to_owned()), ..ClusterUrl::default() };
    broker.migration().set_migration("standalone", migrated, to).await.unwrap();
}

/// Tries to connect a producer, which must be refused with an error that clients retry. Returns where it is sent.
async fn refused_producer(broker: &Broker, name: &str, producer: Option<&str>) -> Option<String> {
    let mut client = Client::new(broker);
    assert_eq!(client.produce_as(name, producer).await.err().unwrap().kind, BrokerErrorKind::ServiceNotReady);
    let mut sent = Vec::new();
    client.outbox.take(&mut sent);
    match &sent[..] {
        [] => None,
        [Outgoing::Migrated { client: ClientId::Producer(1), to }] => to.broker_service_url.clone(),
        other => panic!("{other:?}"),
    }
}

async fn expect_redirected(consumer: &mut Client) {
    let migrated = consumer.next().await;
    assert!(matches!(migrated, Outgoing::Migrated { client: ClientId::Consumer(1), .. }), "{migrated:?}");
    assert!(matches!(consumer.next().await, Outgoing::CloseConsumer { .. }));
}

#[tokio::test]
async fn producers_move_at_once_and_consumers_after_their_backlog() {
    let env = TestEnv::new();
    let broker = env.start_with(config()).await;
    let (mut sender, mut receiver) = (Client::new(&broker), Client::new(&broker));
    receiver.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap().close().await;
    let producer = sender.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut sender, &producer, "a b").await;
    set_migration(&broker, true).await;
    assert!(matches!(sender.next().await, Outgoing::CloseProducer { .. }));
    assert_eq!(eventually("a redirect", async || refused_producer(&broker, TOPIC, None).await).await, GREEN);
    assert_eq!(refused_producer(&broker, TOPIC, Some("pulsar.repl.green-->standalone")).await, None);

    // The topic stays migrated after a restart, and also without the mark.
    set_migration(&broker, false).await;
    broker.shutdown().await;
    let broker = env.start_with(config()).await;
    assert_eq!(eventually("a redirect", async || refused_producer(&broker, TOPIC, None).await).await, GREEN);
    let mut receiver = Client::new(&broker);
    let consumer = receiver.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(10);
    assert_eq!(receiver.messages(2).await, "a b");
    consumer.ack(ack(sent[1], None, Some(1)));
    assert_eq!(receiver.ack_response().await, 1, "the consumer stays while a message is unacknowledged");
    consumer.ack(ack(sent[0], None, None));
    expect_redirected(&mut receiver).await;
    broker.shutdown().await;
}

#[tokio::test]
async fn only_marked_namespaces_move_unless_the_cluster_is_marked() {
    let env = TestEnv::new();
    let broker = env.start_with(config()).await;
    let (moving, staying) = ("non-persistent://public/default/t", "persistent://pulsar/system/t");
    let (mut sender, mut receiver, mut other) = (Client::new(&broker), Client::new(&broker), Client::new(&broker));
    let stays = other.produce_to(staying).await.unwrap();
    let _producer = sender.produce_to(moving).await.unwrap();
    let _consumer = receiver.subscribe(moving, "s", SubscriptionType::Shared).await.unwrap();
    set_migration(&broker, false).await;
    broker.update_local_policies(&topic(moving).namespace(), |local| local.migrated = true).await.unwrap();
    assert!(matches!(sender.next().await, Outgoing::CloseProducer { .. }));
    expect_redirected(&mut receiver).await;
    assert_eq!(send(&mut other, &stays, "a").await.len(), 1);
    broker.shutdown().await;
}
