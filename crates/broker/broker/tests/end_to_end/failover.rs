//! Failover subscriptions, through the broker's API.

use std::time::Duration;

use broker::BrokerConfig;
use broker::api::{Ack, AckId, AckRequest, Outgoing, Redeliver, SubscriptionType};

use crate::test_env::{Client, TestEnv, ack, send, topic};

/// On this topic the consumer named "b" is active whenever it is connected.
const TOPIC: &str = "persistent://public/default/t";

fn config(delay: Duration) -> BrokerConfig {
    BrokerConfig { shards: Some(2), active_consumer_failover_delay: delay, ..BrokerConfig::default() }
}

async fn next_is_active(client: &mut Client) -> bool {
    match client.next().await {
        Outgoing::ActiveConsumerChange { is_active, .. } => is_active,
        other => panic!("expected an active consumer change, got {other:?}"),
    }
}

#[tokio::test]
async fn another_consumer_takes_over_in_order_and_without_loss() {
    let env = TestEnv::new();
    let broker = env.start_with(config(Duration::from_millis(50))).await;
    let (mut one, mut two, mut sender) = (Client::new(&broker), Client::new(&broker), Client::new(&broker));
    let producer = sender.produce_to(TOPIC).await.unwrap();
    let mut request = one.consumer(TOPIC, "s", SubscriptionType::Failover);
    request.name = "a".to_owned();
    let a = broker.internal_session().subscribe(request).await.unwrap();
    assert!(next_is_active(&mut one).await);
    a.flow(100);
    let mut request = two.consumer(TOPIC, "s", SubscriptionType::Failover);
    request.name = "b".to_owned();
    let b = broker.internal_session().subscribe(request).await.unwrap();
    b.flow(100);
    assert!(!next_is_active(&mut one).await, "the other name is nearer to the topic's");
    assert!(next_is_active(&mut two).await);

    let sent = send(&mut sender, &producer, "a b c d e").await;
    assert_eq!(two.messages(5).await, "a b c d e");
    b.ack(ack(sent[1], None, Some(1)));
    b.ack(AckRequest { ack: Ack::Cumulative(AckId { position: sent[0], ack_set: None }), request_id: Some(2) });
    assert_eq!((two.ack_response().await, two.ack_response().await), (1, 2));
    b.redeliver(Redeliver::All, None);
    assert_eq!(two.messages(3).await, "c d e", "never counted as redelivered");
    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions.remove("s").unwrap();
    assert_eq!((stats.sub_type.as_str(), stats.active_consumer_name.as_deref()), ("Failover", Some("b")));
    let names: Vec<&str> = stats.consumers.iter().map(|consumer| consumer.consumer_name.as_str()).collect();
    assert_eq!(names, ["a", "b"]);
    assert_eq!(stats.unacked_messages, 0, "like Pulsar, which counts them on shared subscriptions only");

    // The active consumer disconnects abruptly. Acknowledgements made before the next one starts still count.
    a.ack(ack(sent[2], None, Some(3)));
    drop(b);
    assert_eq!(one.ack_response().await, 3);
    assert!(next_is_active(&mut one).await);
    assert_eq!(one.messages(2).await, "d e");
    send(&mut sender, &producer, "f g").await;
    assert_eq!(one.messages(2).await, "f g");
    broker.shutdown().await;
}

#[tokio::test]
async fn partitions_are_spread_over_the_consumers() {
    let env = TestEnv::new();
    let broker = env.start_with(config(Duration::ZERO)).await;
    let parted = topic("persistent://public/default/parted");
    let metadata = broker::api::PartitionedTopicMetadata { partitions: 4, ..Default::default() };
    broker.create_partitioned_topic(&parted, metadata).await.unwrap();
    let mut clients = [Client::new(&broker), Client::new(&broker), Client::new(&broker)];
    let mut open = Vec::new();
    for partition in 0..4 {
        let name = parted.partition(partition);
        // The consumers join in a different order than that of their names, and one of them is only a standby.
        for (client, consumer, priority) in [(2, "standby", 1), (1, "b", 0), (0, "a", 0)] {
            let client: &mut Client = &mut clients[client];
            let mut request = client.consumer(name.as_str(), "s", SubscriptionType::Failover);
            (request.name, request.priority_level) = (consumer.to_owned(), priority);
            open.push(broker.internal_session().subscribe(request).await.unwrap());
        }
        let active = broker.topic_stats(&name).await.unwrap().subscriptions["s"].active_consumer_name.clone();
        assert_eq!(active.as_deref(), Some(["a", "b"][partition as usize % 2]));
    }
    broker.shutdown().await;
}
