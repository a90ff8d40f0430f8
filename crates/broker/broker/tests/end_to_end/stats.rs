//! Topic statistics.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::BrokerConfig;
use broker::api::SubscriptionType;
use broker::stats::{StatsDetail, TopicStats};

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, ack, publish_at, send, topic};

/// Polls the statistics until `ready` holds. The deadline only guards against hangs.
async fn when(broker: &broker::Broker, what: &str, ready: impl Fn(&TopicStats) -> bool) -> TopicStats {
    let ask = async {
        loop {
            let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
            if ready(&stats) {
                break stats;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), ask).await.unwrap_or_else(|_| panic!("waited for {what}"))
}

#[tokio::test]
async fn rates_are_of_the_last_window_and_fall_to_zero() {
    let env = TestEnv::new();
    let config = BrokerConfig { shards: Some(1), stats_window: Duration::from_millis(200), ..BrokerConfig::default() };
    let broker = env.start_with(config).await;
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(1_000_000);
    let producer = client.produce_to(TOPIC).await.unwrap();

    // A window may end at any time, so keep producing until one window has seen a publish, a delivery and an
    // acknowledgement.
    let rounds = async {
        loop {
            let sent = send(&mut client, &producer, "a").await;
            client.messages(1).await;
            consumer.ack(ack(sent[0], None, None));
            let stats = broker.topic_stats(&topic(TOPIC)).await.unwrap();
            let seen = &stats.subscriptions["s"].consumers[0];
            if stats.msg_rate_in > 0.0 && seen.msg_rate_out > 0.0 && seen.message_ack_rate > 0.0 {
                break stats;
            }
        }
    };
    let stats = tokio::time::timeout(Duration::from_secs(20), rounds).await.expect("a window with all of it");
    let (subscription, publisher) = (&stats.subscriptions["s"], &stats.publishers[0]);
    let consumer_stats = &subscription.consumers[0];
    assert!(stats.msg_throughput_in > stats.msg_rate_in, "an entry is longer than a byte");
    assert_eq!(publisher.average_msg_size, publisher.msg_throughput_in / publisher.msg_rate_in);
    assert_eq!(stats.average_msg_size, stats.msg_throughput_in / stats.msg_rate_in);
    assert_eq!(subscription.msg_rate_out, consumer_stats.msg_rate_out);
    assert_eq!((stats.backlog_quota_limit_size, stats.backlog_quota_limit_time), (-1, -1));

    when(&broker, "a window with nothing", |stats| {
        let subscription = &stats.subscriptions["s"];
        let rates = [
            stats.msg_rate_in,
            stats.msg_throughput_in,
            stats.msg_rate_out,
            stats.average_msg_size,
            stats.publishers[0].msg_rate_in,
            subscription.msg_rate_out,
            subscription.consumers[0].message_ack_rate,
        ];
        rates.iter().all(|rate| *rate == 0.0)
    })
    .await;
    broker.shutdown().await;
}

#[tokio::test]
async fn a_backlog_counts_unacknowledged_entries_after_the_mark_delete_position() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    consumer.flow(100);
    let producer = client.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut client, &producer, "a b c d").await;
    client.messages(4).await;
    consumer.ack(ack(sent[0], None, None));
    consumer.ack(ack(sent[2], None, None));

    let stats = when(&broker, "two acknowledgements", |stats| stats.subscriptions["s"].msg_backlog == 2).await;
    let subscription = &stats.subscriptions["s"];
    assert_eq!(subscription.unacked_messages, 2);
    assert_eq!(subscription.non_contiguous_deleted_messages_ranges, 1, "a is before the mark, c is a hole behind it");
    assert!(subscription.last_mark_delete_advanced_timestamp > 0);
    // Three of the four equally sized entries come after the mark-delete position, and two are unacknowledged.
    assert_eq!(stats.backlog_size, stats.storage_size - stats.storage_size / 4);
    assert_eq!(subscription.backlog_size as u64, stats.backlog_size * 2 / 3);
    broker.shutdown().await;
}

#[tokio::test]
async fn stats_have_the_requested_level_of_detail() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    let _caught_up = client.subscribe(TOPIC, "t", SubscriptionType::Exclusive).await.unwrap();
    let producer = client.produce_to(TOPIC).await.unwrap();
    let mut positions = Vec::new();
    for (sequence_id, time_ms) in [(0, 100), (1, 200), (2, 300)] {
        producer.send(publish_at(time_ms, sequence_id, b"x", None));
        positions.push(client.receipt().await.1);
    }
    broker.skip_all(&broker.find().subscription(&topic(TOPIC), "t").await.unwrap()).await.unwrap();
    consumer.ack(ack(positions[0], None, None));
    let all = when(&broker, "the acknowledgement", |stats| stats.subscriptions["s"].msg_backlog == 2).await;
    assert_eq!(all.subscriptions["s"].earliest_msg_publish_time_in_backlog, 0, "not asked for");

    let detail = StatsDetail { publishers: false, consumers: false, backlog_size: false, earliest_time: true };
    let stats = broker.topic_stats_with(&topic(TOPIC), detail).await.unwrap();
    assert!(stats.publishers.is_empty() && stats.subscriptions["s"].consumers.is_empty());
    assert_eq!(stats.subscriptions["s"].backlog_size, -1);
    let earliest = stats.subscriptions["s"].earliest_msg_publish_time_in_backlog;
    // The broker timestamp is used if the entry has one.
    assert!(earliest > 300, "{earliest}");
    assert_eq!(stats.subscriptions["t"].earliest_msg_publish_time_in_backlog, 0, "has no backlog");
    assert_eq!(stats.earliest_msg_publish_time_in_backlogs, earliest);
    broker.shutdown().await;
}

#[tokio::test]
async fn the_backlog_size_of_a_subscription_leaves_out_acknowledged_messages() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Shared).await.unwrap();
    let producer = client.produce_to(TOPIC).await.unwrap();
    let sent = send(&mut client, &producer, &"m ".repeat(100)).await;
    sent[1..].iter().for_each(|position| consumer.ack(ack(*position, None, None)));
    let stats = when(&broker, "the acknowledgements", |stats| stats.subscriptions["s"].msg_backlog == 1).await;
    assert_eq!(stats.subscriptions["s"].backlog_size as u64, stats.storage_size / 100);
    assert_eq!(stats.backlog_size, stats.storage_size, "the first message keeps all others stored");
    broker.shutdown().await;
}
