//! No policy discards anything while the stored policies may differ from those that the broker knows.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::time::Duration;

use broker::api::log_configs::LogConfigs;
use broker::api::{BacklogPolicy, BacklogQuota, Broker, Policies, Scope, SubscriptionType, TopicPolicies};
use broker::log_rules::record_path;
use broker::{BrokerConfig, BrokerError};
use metadata::{Expected, MetadataStore};
use pulsar_proto::proto::MessageMetadata;

use crate::TOPIC;
use crate::test_env::{Client, TestEnv, publish, publish_with, stored_at, topic};

const EVENTS: &str = "persistent://public/default/__change_events";

/// Starts a broker whose namespace expires and evicts whatever [`check_kept`] publishes.
async fn start(env: &TestEnv) -> Broker {
    let often = Duration::from_millis(20);
    let config = BrokerConfig {
        shards: Some(1),
        message_expiry_check_interval: often,
        backlog_quota_check_interval: Some(often),
        ..BrokerConfig::default()
    };
    let broker = env.start_with(config).await;
    let limit = |policies: &mut Policies| {
        policies.message_ttl_in_seconds = Some(60);
        policies.backlog_quota_map.destination_storage =
            Some(BacklogQuota { limit_bytes: 1, limit_seconds: -1, policy: BacklogPolicy::ConsumerBacklogEviction });
        Ok::<(), BrokerError>(())
    };
    broker.update_namespace(&topic(TOPIC).namespace(), limit).await.unwrap();
    broker.create_topic(&topic(TOPIC)).await.unwrap();
    set_policies(&broker).await;
    broker
}

async fn set_policies(broker: &Broker) {
    let change = |policies: &mut TopicPolicies| {
        policies.max_producer_per_topic = Some(9);
        Ok::<(), BrokerError>(())
    };
    broker.topic_policy_store().change_topic_policies(&topic(TOPIC), Scope::Local, change).await.unwrap();
}

async fn until(condition: impl AsyncFn() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap();
}

/// Checks that old messages stay after `damage`, and go after `repair`.
async fn check_kept(broker: &Broker, damage: impl Future, repair: impl Future) {
    let mut client = Client::new(broker);
    let consumer = client.subscribe(TOPIC, "s", SubscriptionType::Exclusive).await.unwrap();
    let producer = client.produce_to(TOPIC).await.unwrap();
    damage.await;
    let mut stored = Vec::new();
    for sequence_id in 0..3 {
        producer.send(stored_at(1000, publish(sequence_id, b"x", None)));
        client.receipt().await;
        stored.push(consumer.last_message_id().await.unwrap().position);
    }
    // This is more than one tick.
    tokio::time::sleep(Duration::from_millis(1200)).await;
    // The cursor may have left an empty ledger meanwhile.
    assert!(consumer.last_message_id().await.unwrap().mark_delete < stored[0]);
    repair.await;
    until(async || consumer.last_message_id().await.unwrap().mark_delete >= stored[2]).await;
    broker.shutdown().await;
}

async fn check_kept_without_node(env: &TestEnv, broker: &Broker, path: &str) {
    let stored = env.store.get(path).await.unwrap().unwrap().value;
    let put = async |value| env.store.put(path, value, Expected::Any).await.unwrap();
    check_kept(broker, put("{".into()), put(stored)).await;
}

#[tokio::test]
async fn unreadable_policies_of_the_namespace() {
    let env = TestEnv::without_timestamps();
    check_kept_without_node(&env, &start(&env).await, "/admin/policies/public/default").await;
}

#[tokio::test]
async fn an_unreadable_record_of_kafka_configs() {
    let env = TestEnv::without_timestamps();
    let broker = start(&env).await;
    broker.log_rules().receive(&topic(TOPIC), &LogConfigs::default()).await.unwrap();
    let (id, _) = broker.log_rules().records().identify(&topic(TOPIC)).await.unwrap().unwrap();
    check_kept_without_node(&env, &broker, &record_path(id)).await;
}

#[tokio::test]
async fn an_unreadable_event_of_the_topic() {
    let env = TestEnv::without_timestamps();
    let broker = start(&env).await;
    let damage = async {
        let mut client = Client::new(&broker);
        let producer = client.produce_to(EVENTS).await.unwrap();
        let metadata = MessageMetadata { partition_key: Some(TOPIC.to_owned()), ..MessageMetadata::default() };
        producer.send(publish_with(metadata, b"no event"));
        client.receipt().await;
    };
    check_kept(&broker, damage, set_policies(&broker)).await;
}

#[tokio::test]
async fn events_that_can_no_longer_be_followed() {
    let env = TestEnv::without_timestamps();
    let broker = start(&env).await;
    let path = format!("/managed-ledgers/{}", topic(EVENTS).managed_ledger_name());
    let damage = async {
        env.store.put(&path, "{".into(), Expected::Any).await.unwrap();
        // The topic may be fenced before it is closed.
        let _ = broker.unload_topic(&topic(EVENTS)).await;
    };
    check_kept(&broker, damage, env.store.delete_recursive(&path)).await;
}

#[tokio::test]
async fn the_owner_obeys_a_record_whose_copy_is_behind() {
    let env = TestEnv::without_timestamps();
    let (broker, name) = (start(&env).await, topic(TOPIC));
    broker.log_rules().receive(&name, &LogConfigs::default()).await.unwrap();
    let (id, _) = broker.log_rules().records().identify(&name).await.unwrap().unwrap();
    let record = format!(r#"{{"version":1,"topic":"{TOPIC}","revision":5,"configs":{{"retention.ms":"-1"}}}}"#);
    env.store.put(&record_path(id), record.into(), Expected::Any).await.unwrap();
    let minutes =
        async || broker.effective_policies(&name).await.unwrap().retention.clone().unwrap().retention_time_in_minutes;
    until(async || minutes().await == -1).await;
    assert!(!broker.log_rules().is_adopted(&name));
    broker.log_rules().reconcile(id, &name).await.unwrap();
    assert!(broker.log_rules().is_adopted(&name));
    broker.shutdown().await;
}
