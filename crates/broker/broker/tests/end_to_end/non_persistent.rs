//! Non-persistent topics.

use broker::BrokerErrorKind;
use broker::api::{DroppedPublish, Outgoing, Position, Redeliver, SeekTo, SubscriptionType, TopicsMode};

use crate::test_env::{Client, TestEnv, ack, publish, send, text, topic};

const TOPIC: &str = "non-persistent://public/default/t";

#[tokio::test]
async fn connected_consumers_get_messages_up_to_their_permits_and_the_rest_is_dropped() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let (mut one, mut two, mut sender) = (Client::new(&broker), Client::new(&broker), Client::new(&broker));
    let producer = sender.produce_to(TOPIC).await.unwrap();
    assert_eq!(send(&mut sender, &producer, "early").await, [Position::new(0, 0)]);

    let first = one.subscribe(TOPIC, "one", SubscriptionType::Exclusive).await.unwrap();
    let second = two.subscribe(TOPIC, "two", SubscriptionType::Exclusive).await.unwrap();
    first.flow(2);
    second.flow(100);
    first.stats().await.unwrap();
    assert_eq!(send(&mut sender, &producer, "a b c").await, [Position::new(0, 0); 3]);
    assert_eq!(two.messages(3).await, "a b c");
    assert_eq!(one.messages(2).await, "a b");
    // There was no permit for "c", and it is not kept for later permits.
    first.flow(100);
    first.stats().await.unwrap();
    send(&mut sender, &producer, "d").await;
    let message = one.message().await;
    assert_eq!(
        (text(&message), message.position, message.redeliveries.to_wire()),
        ("d".into(), Position::new(0, 0), 0)
    );
    assert_eq!(two.messages(1).await, "d");

    // Acknowledgements, redelivery requests and seeks are accepted, and change nothing.
    first.ack(ack(message.position, None, Some(7)));
    assert_eq!(one.ack_response().await, 7);
    first.redeliver(Redeliver::All, None);
    first.seek(SeekTo::Position { position: Position::EARLIEST, ack_set: None }).await.unwrap();
    assert_eq!(first.last_message_id().await.err().unwrap().kind, BrokerErrorKind::Unknown);
    send(&mut sender, &producer, "e").await;
    assert_eq!(one.messages(1).await, "e");

    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
    assert_eq!((stats.msg_in_counter, stats.msg_out_counter, stats.storage_size), (6, 9, 0));
    assert_eq!(stats.msg_drop_rate, Some(0.0), "no window has ended");
    assert_eq!((stats.subscriptions["one"].msg_backlog, stats.subscriptions["one"].unacked_messages), (0, 0));
    broker.shutdown().await;
}

#[tokio::test]
async fn shared_and_failover_consumers_share_and_take_over() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let (mut one, mut two, mut sender) = (Client::new(&broker), Client::new(&broker), Client::new(&broker));
    let producer = sender.produce_to(TOPIC).await.unwrap();
    let first = one.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    let second = two.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    first.flow(2);
    second.flow(2);
    first.stats().await.unwrap();
    second.stats().await.unwrap();
    for payload in ["a", "b", "c", "d", "lost"] {
        send(&mut sender, &producer, payload).await;
    }
    let (mine, theirs) = (one.messages(2).await, two.messages(2).await);
    let mut all: Vec<&str> = mine.split(' ').chain(theirs.split(' ')).collect();
    all.sort_unstable();
    assert_eq!(all, ["a", "b", "c", "d"]);
    // Acknowledgements are not tracked, so nothing is redelivered when a consumer leaves.
    first.close().await;
    second.flow(10);
    second.stats().await.unwrap();
    send(&mut sender, &producer, "e").await;
    assert_eq!(two.messages(1).await, "e");

    let a = one.subscribe(TOPIC, "f", SubscriptionType::Failover).await.unwrap();
    assert!(matches!(one.next().await, Outgoing::ActiveConsumerChange { is_active: true, .. }));
    a.flow(10);
    a.stats().await.unwrap();
    send(&mut sender, &producer, "f").await;
    assert_eq!(one.messages(1).await, "f");
    broker.shutdown().await;
}

#[tokio::test]
async fn a_subscription_ends_with_its_last_consumer_and_a_topic_with_its_broker() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let namespace = topic(TOPIC).namespace();
    let list = async |broker: &broker::Broker, mode| broker.topics(&namespace, mode, false).await.unwrap();
    assert_eq!(broker.topic_stats(&topic(TOPIC)).await.err().unwrap().kind, BrokerErrorKind::TopicNotFound);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    assert_eq!(list(&broker, TopicsMode::NonPersistent).await, [TOPIC]);
    assert_eq!(list(&broker, TopicsMode::All).await, [TOPIC]);
    assert!(list(&broker, TopicsMode::Persistent).await.is_empty());
    assert_eq!(broker.subscriptions(&topic(TOPIC)).await.unwrap(), ["s"]);
    consumer.close().await;
    assert!(broker.subscriptions(&topic(TOPIC)).await.unwrap().is_empty());

    let producer = client.produce_to(TOPIC).await.unwrap();
    let busy = broker.delete_topic(&broker.find().topic(&topic(TOPIC)).await.unwrap(), false).await.err().unwrap();
    assert_eq!(busy.kind, BrokerErrorKind::PreconditionFailed);
    broker.unload_topic(&topic(TOPIC)).await.unwrap();
    assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    drop(producer);
    let _producer = client.produce_to(TOPIC).await.unwrap();
    broker.delete_topic(&broker.find().topic(&topic(TOPIC)).await.unwrap(), true).await.unwrap();
    assert!(matches!(client.next().await, Outgoing::CloseProducer { .. }));
    assert!(list(&broker, TopicsMode::All).await.is_empty());
    broker.shutdown().await;
}

#[tokio::test]
async fn a_message_dropped_by_the_listener_is_answered_in_order() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let producer = client.produce_to(TOPIC).await.unwrap();
    producer.send(publish(0, b"a", None));
    producer.drop_message(DroppedPublish { sequence_id: 1, highest_sequence_id: None, messages: 3 });
    producer.send(publish(2, b"c", None));
    let receipts = [client.receipt().await, client.receipt().await, client.receipt().await];
    assert_eq!(receipts, [(0, Position::new(0, 0)), (1, Position::EARLIEST), (2, Position::new(0, 0))]);
    assert_eq!(broker.topic_stats(&topic(TOPIC)).await.unwrap().msg_in_counter, 2);
    broker.shutdown().await;
}
