//! Unloading: bundles are released, and topics are closed together with their clients.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use broker::BrokerErrorKind;
use broker::api::{Outgoing, SubscriptionType};
use metadata::MetadataStore;

use crate::test_env::{Client, TestEnv, ack, publish, send, topic};

const TOPIC: &str = "persistent://public/default/t";

#[tokio::test]
async fn an_unloaded_namespace_has_no_owner_until_a_client_connects() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let namespace = topic(TOPIC).namespace();
    let store = env.store.connect();
    let owned = async || store.children("/namespace/public/default").await.unwrap().len();
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let non_persistent = client.produce_to("non-persistent://public/default/t").await.unwrap();
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(10);
    let sent = send(&mut client, &producer, "a b").await;
    assert_eq!(client.messages(2).await, "a b");
    consumer.ack(ack(sent[0], None, Some(1)));
    assert_eq!(client.ack_response().await, 1);
    assert!(owned().await > 0);

    broker.bundle_moves().unload_namespace(&namespace).await.unwrap();
    assert_eq!(owned().await, 0);
    let mut closed = [0, 0];
    for _ in 0..3 {
        match client.next().await {
            Outgoing::CloseProducer { .. } => closed[0] += 1,
            Outgoing::CloseConsumer { .. } => closed[1] += 1,
            other => panic!("expected to be closed, got {other:?}"),
        }
    }
    assert_eq!(closed, [2, 1]);
    drop((producer, non_persistent, consumer));

    let producer = client.produce_to(TOPIC).await.unwrap();
    assert_eq!(owned().await, 1);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(10);
    assert_eq!(client.messages(1).await, "b", "what was acknowledged does not come again");
    send(&mut client, &producer, "c").await;
    assert_eq!(client.messages(1).await, "c");
    broker.shutdown().await;
}

#[tokio::test]
async fn only_the_topics_of_the_bundle_are_closed() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let namespace = topic(TOPIC).namespace();
    let mut client = Client::new(&broker);
    let names: Vec<String> = (0..20).map(|index| format!("persistent://public/default/t{index}")).collect();
    let mut producers = Vec::new();
    for name in &names {
        producers.push(client.produce_to(name).await.unwrap());
    }
    let lower = |name: &&String| topic(name).bundle_hash() < 0x4000_0000;
    let inside = names.iter().filter(lower).count();
    assert!((1..20).contains(&inside), "the names are on both sides");
    broker.bundle_moves().unload_bundle(&namespace, "0x00000000_0x40000000").await.unwrap();
    for _ in 0..inside {
        assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    }
    // The topics of other bundles keep working.
    for (name, producer) in names.iter().zip(&producers).filter(|(name, _)| !lower(name)) {
        assert_eq!(send(&mut client, producer, "a").await.len(), 1, "{name}");
    }
    for wrong in ["0x00000000_0x40000001", "x"] {
        let error = broker.bundle_moves().unload_bundle(&namespace, wrong).await.err().unwrap();
        assert_eq!(error.kind, BrokerErrorKind::InvalidArgument);
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn clients_that_connect_during_an_unload_wait_until_it_ends() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let namespace = topic(TOPIC).namespace();
    for round in 0..50 {
        let (mut one, mut two) = (Client::new(&broker), Client::new(&broker));
        let producer = one.produce_to(TOPIC).await.unwrap();
        send(&mut one, &producer, "a").await;
        let (unloaded, again) = tokio::join!(broker.bundle_moves().unload_namespace(&namespace), two.produce_to(TOPIC));
        unloaded.unwrap();
        // The producer attaches before or after the unload, or is told to look up again. It is never left in a closed
        // topic.
        match again {
            Ok(producer) => {
                producer.send(crate::test_env::publish(0, b"b", None));
                assert!(
                    matches!(two.next().await, Outgoing::Receipt { .. } | Outgoing::CloseProducer { .. }),
                    "{round}"
                );
            }
            Err(error) => assert_eq!(error.kind, BrokerErrorKind::ServiceNotReady, "{error}"),
        }
    }
    broker.shutdown().await;
}

#[tokio::test]
async fn producers_of_a_lost_topic_are_closed_despite_pending_adds() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    send(&mut client, &producer, "a").await;
    env.bookie.hold_adds();
    producer.send(publish(1, b"b", None));
    env.lose_session();
    // Otherwise producers would wait for as long as the bookie takes, although the next owner is ready for them.
    assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    env.bookie.resume_adds();
    env.regain_session();
    broker.shutdown().await;
}

#[tokio::test]
async fn acknowledgements_are_answered_although_the_topic_closes() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(10);
    let sent = send(&mut client, &producer, "a b c").await;
    assert_eq!(client.messages(3).await, "a b c");
    consumer.ack(ack(sent[0], None, Some(1)));
    assert_eq!(client.ack_response().await, 1);

    env.bookie.hold_adds();
    consumer.ack(ack(sent[1], None, Some(2)));
    let received = async {
        let mut received = Vec::new();
        for _ in 0..4 {
            received.push(match client.next().await {
                Outgoing::CloseProducer { .. } => "producer closed".to_owned(),
                Outgoing::CloseConsumer { .. } => {
                    consumer.ack(ack(sent[2], None, Some(3)));
                    "consumer closed".to_owned()
                }
                Outgoing::AckResponse { request_id, error, .. } => {
                    // Acknowledgement 3 is answered without waiting for the bookie; acknowledgement 2 waits for it.
                    env.bookie.resume_adds();
                    format!("{request_id} {}", if error.is_none() { "stored" } else { "not stored" })
                }
                other => panic!("unexpected {other:?}"),
            });
        }
        received.join(", ")
    };
    let name = topic(TOPIC);
    let (unloaded, received) = tokio::join!(broker.unload_topic(&name), received);
    unloaded.unwrap();
    assert_eq!(received, "producer closed, consumer closed, 3 not stored, 2 stored");

    let again = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    again.flow(10);
    assert_eq!(client.messages(1).await, "c");
    broker.shutdown().await;
}
