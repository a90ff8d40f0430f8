//! Key_Shared subscriptions, through the broker's API.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use broker::BrokerConfig;
use broker::BrokerErrorKind;
use broker::api::{
    ConsumerHandle, HashRange, KeySharedMode, KeySharedPolicy, Position, Publish, Redeliver, SubscriptionType,
};
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;

use crate::test_env::{Client, TestEnv, ack, topic};

const TOPIC: &str = "persistent://public/default/t";

/// Returns a message whose key and payload are both `key`.
fn keyed(sequence_id: u64, key: &str) -> Publish {
    with_metadata(sequence_id, key, |metadata| metadata.partition_key = Some(key.to_owned()))
}

fn with_metadata(sequence_id: u64, payload: &str, set: impl FnOnce(&mut MessageMetadata)) -> Publish {
    let mut metadata =
        MessageMetadata { producer_name: "p".to_owned(), sequence_id, publish_time: 1, ..MessageMetadata::default() };
    set(&mut metadata);
    let payload = PayloadBlock::build(&metadata, payload.as_bytes()).into_bytes();
    let payload_crc = crc32c::crc32c(&payload);
    Publish {
        sequence_id,
        highest_sequence_id: None,
        messages: 1,
        payload_crc,
        payload,
        is_chunk: false,
        sequencing: Default::default(),
        times: None,
        deliver_at_ms: 0,
        transaction: None,
    }
}

async fn publish_all(client: &mut Client, publishes: impl IntoIterator<Item = Publish>) -> Vec<Position> {
    publish_to(TOPIC, client, publishes).await
}

async fn publish_to(name: &str, client: &mut Client, publishes: impl IntoIterator<Item = Publish>) -> Vec<Position> {
    let producer = client.produce_to(name).await.unwrap();
    let mut positions = Vec::new();
    for publish in publishes {
        producer.send(publish);
        positions.push(client.receipt().await.1);
    }
    producer.close().await;
    positions
}

async fn join(client: &mut Client, name: &str, keys: KeySharedPolicy) -> Result<ConsumerHandle, broker::BrokerError> {
    let mut request = client.consumer(TOPIC, "s", SubscriptionType::KeyShared);
    (request.name, request.key_shared) = (name.to_owned(), keys);
    client.broker.internal_session().subscribe(request).await
}

#[tokio::test]
async fn keys_go_to_the_consumers_that_pulsar_chooses() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut clients = [Client::new(&broker), Client::new(&broker), Client::new(&broker)];
    let mut consumers = Vec::new();
    for (index, client) in clients.iter_mut().enumerate() {
        let consumer = join(client, &format!("consumer-{}", index + 1), KeySharedPolicy::default()).await.unwrap();
        consumer.flow(100);
        consumers.push(consumer);
    }
    let mut sender = Client::new(&broker);
    publish_all(&mut sender, (0..40).map(|n| keyed(n, &format!("key-{n}")))).await;
    // Computed with Pulsar 4.0.1.
    let expected = "3313323113213122223131113333231332321221";
    for (index, client) in clients.iter_mut().enumerate() {
        let digit = char::from_digit(index as u32 + 1, 10).unwrap();
        let mine: Vec<String> =
            (0..40).filter(|n| expected.chars().nth(*n) == Some(digit)).map(|n| format!("key-{n}")).collect();
        assert_eq!(client.messages(mine.len()).await, mine.join(" "));
    }
    // The ordering key decides, then the partition key (also in base64), then producer and sequence id.
    let of_key_0 = &mut clients[2];
    publish_all(
        &mut sender,
        [
            with_metadata(0, "by-ordering-key", |metadata| {
                metadata.partition_key = Some("key-2".to_owned());
                metadata.ordering_key = Some("key-0".into());
            }),
            with_metadata(1, "by-base64", |metadata| {
                metadata.partition_key = Some("a2V5LTA=".to_owned());
                metadata.partition_key_b64_encoded = Some(true);
            }),
            with_metadata(2, "in-a-batch", |metadata| {
                metadata.partition_key = Some("key-0".to_owned());
                metadata.num_messages_in_batch = Some(1);
            }),
        ],
    )
    .await;
    assert_eq!(of_key_0.messages(3).await, "by-ordering-key by-base64 in-a-batch");

    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions.remove("s").unwrap();
    assert_eq!((stats.sub_type.as_str(), stats.key_shared_mode.as_deref()), ("Key_Shared", Some("AUTO_SPLIT")));
    assert!(!stats.allow_out_of_order_delivery && stats.active_consumer_name.is_none());
    let ranges = stats.consumers[0].key_hash_ranges.as_ref().unwrap();
    assert_eq!((ranges.len(), ranges[0].as_str(), ranges[61].as_str()), (62, "[1, 34]", "[65498, 65535]"));
    assert_eq!(stats.consumers[0].key_hash_range_arrays.as_ref().unwrap()[0], [1, 34]);
    broker.shutdown().await;
}

#[tokio::test]
async fn a_key_is_handed_over_when_its_messages_are_acknowledged() {
    let env = TestEnv::new();
    let config = BrokerConfig { shards: Some(2), key_shared_ring_points: None, ..BrokerConfig::default() };
    let broker = env.start_with(config).await;
    let (mut one, mut two, mut sender) = (Client::new(&broker), Client::new(&broker), Client::new(&broker));
    let first = join(&mut one, "a", KeySharedPolicy::default()).await.unwrap();
    first.flow(100);
    // The hash range is split in halves. "key" is in the lower half, which the second consumer takes.
    let sent = publish_all(&mut sender, [keyed(0, "key"), keyed(1, "key"), keyed(2, "NONE_KEY")]).await;
    assert_eq!(one.messages(3).await, "key key NONE_KEY");
    let second = join(&mut two, "b", KeySharedPolicy::default()).await.unwrap();
    second.flow(100);
    let later = publish_all(&mut sender, [keyed(3, "key"), keyed(4, "NONE_KEY")]).await;
    assert_eq!(one.messages(1).await, "NONE_KEY");
    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions.remove("s").unwrap();
    assert_eq!((stats.draining_hashes_count, stats.draining_hashes_unacked_messages, stats.msg_in_replay), (1, 2, 1));
    let draining = stats.consumers[0].draining_hashes.as_ref().unwrap();
    assert_eq!((draining[0].hash, draining[0].unack_msgs, draining[0].blocked_attempts), (27_204, 2, 1));
    assert_eq!(stats.consumers[1].draining_hashes.as_deref(), Some(&[][..]));

    first.ack(ack(sent[1], None, None));
    first.redeliver(Redeliver::Some(vec![sent[0]]), None);
    assert_eq!(two.messages(2).await, "key+1 key");
    let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap().subscriptions.remove("s").unwrap();
    assert_eq!((stats.draining_hashes_count, stats.draining_hashes_cleared_total, stats.msg_in_replay), (0, 1, 0));

    // The second consumer's unacknowledged messages go to the first, in order and before new ones.
    second.ack(ack(sent[0], None, Some(1)));
    assert_eq!(two.ack_response().await, 1);
    drop(second);
    publish_all(&mut sender, [keyed(5, "key")]).await;
    assert_eq!(one.message().await.position, later[0]);
    assert_eq!(one.messages(1).await, "key");
    broker.shutdown().await;
}

#[tokio::test]
async fn declared_ranges_must_not_overlap() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let sticky = |first, last| KeySharedPolicy {
        mode: KeySharedMode::Sticky,
        ranges: vec![HashRange { first, last }],
        ..KeySharedPolicy::default()
    };
    let backwards = join(&mut client, "a", sticky(9, 8)).await.err().unwrap();
    assert_eq!(
        (backwards.kind, backwards.message.as_str()),
        (BrokerErrorKind::ConsumerAssign, "Fixed hash range start > end")
    );
    let low = join(&mut client, "a", sticky(0, 29_999)).await.unwrap();
    let refused = join(&mut client, "b", sticky(29_999, 65_535)).await.err().unwrap();
    assert_eq!(refused.kind, BrokerErrorKind::ConsumerAssign, "{refused}");
    let refused = join(&mut client, "b", KeySharedPolicy::default()).await.err().unwrap();
    assert_eq!(refused.kind, BrokerErrorKind::ConsumerBusy, "{refused}");
    low.flow(100);
    // "key" hashes to 27204, and "NONE_KEY" to 48803, which no consumer covers yet.
    let mut sender = Client::new(&broker);
    publish_all(&mut sender, [keyed(0, "NONE_KEY"), keyed(1, "key")]).await;
    assert_eq!(client.messages(1).await, "key");
    let mut other = Client::new(&broker);
    let high = join(&mut other, "b", sticky(30_000, 65_535)).await.unwrap();
    high.flow(100);
    assert_eq!(other.messages(1).await, "NONE_KEY");
    broker.shutdown().await;
}

#[tokio::test]
async fn non_persistent_topics_route_by_key_without_draining() {
    let name = "non-persistent://public/default/t";
    let env = TestEnv::new();
    let config = BrokerConfig { shards: Some(2), key_shared_ring_points: None, ..BrokerConfig::default() };
    let broker = env.start_with(config).await;
    let (mut one, mut two, mut sender) = (Client::new(&broker), Client::new(&broker), Client::new(&broker));
    let first = one.subscribe(name, "s", SubscriptionType::KeyShared).await.unwrap();
    first.flow(100);
    first.stats().await.unwrap();
    publish_to(name, &mut sender, [keyed(0, "key"), keyed(1, "NONE_KEY")]).await;
    assert_eq!(one.messages(2).await, "key NONE_KEY");
    let second = two.subscribe(name, "s", SubscriptionType::KeyShared).await.unwrap();
    second.flow(1);
    second.stats().await.unwrap();
    publish_to(name, &mut sender, [keyed(2, "key"), keyed(3, "key"), keyed(4, "NONE_KEY")]).await;
    assert_eq!((one.messages(1).await, two.messages(1).await), ("NONE_KEY".to_owned(), "key".to_owned()));
    let stats = broker.topic_stats(&topic(name)).await.unwrap().subscriptions.remove("s").unwrap();
    assert_eq!((stats.msg_in_replay, stats.unacked_messages, stats.draining_hashes_count), (0, 0, 0));
    broker.shutdown().await;
}
