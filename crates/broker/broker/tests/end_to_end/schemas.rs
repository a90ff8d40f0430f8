//! Schemas through the broker's API: versions, which clients may register them, and persistence across restarts.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use broker::api::{
    Broker, ConsumerHandle, ProducerCreated, ProducerHandle, Schema, SchemaCompatibility, SchemaType, SubscriptionType,
};
use broker::{BrokerConfig, BrokerError, BrokerErrorKind};
use serde_json::json;

use crate::test_env::{Client, TestEnv, publish, topic};

const TOPIC: &str = "persistent://public/default/typed";

pub(crate) fn avro(fields: &[(&str, &str)]) -> Schema {
    let fields: Vec<_> = fields.iter().map(|(name, kind)| json!({"name": name, "type": kind})).collect();
    let data = json!({"type": "record", "name": "R", "fields": fields}).to_string();
    Schema { kind: SchemaType::Avro, data: data.into(), properties: [("k".to_owned(), "v".to_owned())].into() }
}

fn optional(name: &str) -> Schema {
    let fields = json!([{"name": "a", "type": "int"}, {"name": name, "type": ["null", "string"], "default": null}]);
    let data = json!({"type": "record", "name": "R", "fields": fields}).to_string();
    Schema { data: data.into(), ..avro(&[]) }
}

fn string() -> Schema {
    Schema { kind: SchemaType::String, data: Default::default(), properties: Default::default() }
}

async fn produce(
    client: &mut Client,
    name: &str,
    schema: Option<Schema>,
) -> Result<(ProducerHandle, ProducerCreated), BrokerError> {
    let request = broker::api::NewProducer { schema, ..client.producer(name, None) };
    client.broker.internal_session().create_producer(request).await
}

async fn consume(client: &mut Client, name: &str, schema: Schema) -> Result<ConsumerHandle, BrokerError> {
    let mut request = client.consumer(name, "sub", SubscriptionType::Shared);
    request.schema = Some(schema);
    client.broker.internal_session().subscribe(request).await
}

async fn numbers(broker: &Broker, name: &str) -> Vec<(i64, bool)> {
    let all = broker.topic_schemas().schemas(&topic(name)).await.unwrap();
    all.iter().map(|version| (version.version, version.deleted)).collect()
}

#[tokio::test]
async fn versions_are_given_once_and_outlive_the_broker() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let one = avro(&[("a", "int")]);
    for (schema, expected) in [
        (None, None),
        (Some(one.clone()), Some(0)),
        (Some(one.clone()), Some(0)),
        (Some(optional("b")), Some(1)),
        (Some(one.clone()), Some(0)),
        (None, None),
    ] {
        let (producer, created) = produce(&mut client, TOPIC, schema).await.unwrap();
        assert_eq!(created.schema_version, expected);
        producer.close().await;
    }
    for wrong in [avro(&[("a", "int"), ("c", "int")]), string()] {
        let error = produce(&mut client, TOPIC, Some(wrong)).await.err().unwrap();
        assert_eq!(error.kind, BrokerErrorKind::IncompatibleSchema, "{error}");
    }
    let broken = Schema { data: "{".into(), ..one.clone() };
    assert_eq!(produce(&mut client, TOPIC, Some(broken)).await.err().unwrap().kind, BrokerErrorKind::InvalidSchema);
    broker.shutdown().await;

    let broker = env.start().await;
    let name = topic(TOPIC);
    assert_eq!(numbers(&broker, TOPIC).await, [(0, false), (1, false)]);
    assert_eq!(broker.topic_schemas().schema(&name, Some(0)).await.unwrap().unwrap().schema, one);
    assert_eq!(broker.topic_schemas().schema(&name, None).await.unwrap().unwrap().schema, optional("b"));
    assert_eq!(broker.topic_schemas().schema(&name, Some(2)).await.unwrap(), None);
    assert_eq!(broker.topic_schemas().schema_version(&name, &one).await.unwrap(), Some(0));
    // All partitions of a topic have one schema.
    let partition = format!("{TOPIC}-partition-3");
    assert_eq!(broker.topic_schemas().schema(&topic(&partition), None).await.unwrap().unwrap().version, 1);
    // Deleting the topic deletes all versions.
    broker.delete_topic(&broker.find().topic(&name).await.unwrap(), false).await.unwrap();
    assert_eq!(numbers(&broker, TOPIC).await, []);
    broker.shutdown().await;
}

#[tokio::test]
async fn a_deleted_schema_starts_again_with_the_next_version() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let name = topic(TOPIC);
    assert_eq!(broker.topic_schemas().delete_schema(&name, false).await.unwrap(), None);
    assert_eq!(broker.topic_schemas().register_schema(&name, &avro(&[("a", "int")])).await.unwrap(), 0);
    assert_eq!(broker.topic_schemas().delete_schema(&name, false).await.unwrap(), Some(1));
    assert_eq!(broker.topic_schemas().schema(&name, None).await.unwrap(), None);
    // Versions from before the deletion are not visible.
    assert_eq!(broker.topic_schemas().schema(&name, Some(0)).await.unwrap(), None);
    assert_eq!(numbers(&broker, TOPIC).await, []);
    assert_eq!(broker.topic_schemas().register_schema(&name, &string()).await.unwrap(), 2);
    assert_eq!(broker.topic_schemas().schema(&name, Some(0)).await.unwrap(), None);
    assert_eq!(broker.topic_schemas().schema(&name, Some(1)).await.unwrap(), None);
    assert_eq!(numbers(&broker, TOPIC).await, [(2, false)]);
    assert_eq!(broker.topic_schemas().delete_schema(&name, true).await.unwrap(), Some(2));
    assert_eq!(numbers(&broker, TOPIC).await, []);
    assert_eq!(broker.topic_schemas().register_schema(&name, &string()).await.unwrap(), 0);
    broker.shutdown().await;
}

#[tokio::test]
async fn a_consumer_registers_a_schema_only_on_an_unused_topic() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let one = avro(&[("a", "int")]);
    // The first consumer registers the schema, the second is compatible with it, and the third is not.
    let first = consume(&mut client, TOPIC, one.clone()).await.unwrap();
    assert_eq!(numbers(&broker, TOPIC).await, [(0, false)]);
    assert!(consume(&mut client, TOPIC, optional("b")).await.is_ok());
    let error = consume(&mut client, TOPIC, avro(&[("b", "int")])).await.err().unwrap();
    assert_eq!(error.kind, BrokerErrorKind::IncompatibleSchema, "{error}");
    assert_eq!(numbers(&broker, TOPIC).await, [(0, false)]);
    first.close().await;

    // A topic that is used without a schema gets none from a consumer.
    const USED: &str = "persistent://public/default/used";
    let (producer, _) = produce(&mut client, USED, None).await.unwrap();
    for in_use in [true, false] {
        let error = consume(&mut client, USED, one.clone()).await.err().unwrap();
        let expected = "Failed to add schema to an active topic with empty(BYTES) schema: new schema type AVRO: \
            Topic does not have schema to check";
        assert_eq!(error.message, expected);
        if in_use {
            producer.send(publish(0, b"x", None));
            client.receipt().await;
        }
    }
    producer.close().await;

    // A consumer that accepts any schema does not make the topic count as used.
    const WATCHED: &str = "persistent://public/default/watched";
    let mut watcher = client.consumer(WATCHED, "watch", SubscriptionType::Shared);
    watcher.takes_any_schema = true;
    let watcher = broker.internal_session().subscribe(watcher).await.unwrap();
    assert!(consume(&mut client, WATCHED, string()).await.is_ok());
    watcher.close().await;
    broker.shutdown().await;
}

#[tokio::test]
async fn compatibility_strategies_and_policies_decide_which_schemas_are_accepted() {
    let config = || BrokerConfig { shards: Some(1), ..BrokerConfig::default() };
    let (one, two) = (avro(&[("a", "int")]), avro(&[("a", "int"), ("b", "int")]));
    for (config, may_follow, may_be_untyped) in [
        (config(), false, true),
        (BrokerConfig { schema_compatibility: SchemaCompatibility::AlwaysCompatible, ..config() }, true, true),
        (BrokerConfig { schema_compatibility: SchemaCompatibility::Forward, ..config() }, true, true),
        (BrokerConfig { allow_auto_update_schema: false, ..config() }, false, true),
        (BrokerConfig { schema_validation_enforced: true, ..config() }, false, false),
    ] {
        let shown = format!("{config:?}");
        let env = TestEnv::new();
        let broker = env.start_with(config).await;
        let mut client = Client::new(&broker);
        // An administrator may always register a schema.
        broker.topic_schemas().register_schema(&topic(TOPIC), &one).await.unwrap();
        let (_producer, created) = produce(&mut client, TOPIC, Some(one.clone())).await.unwrap();
        assert_eq!(created.schema_version, Some(0));
        assert_eq!(produce(&mut client, TOPIC, Some(two.clone())).await.is_ok(), may_follow, "{shown}");
        assert_eq!(produce(&mut client, TOPIC, None).await.is_ok(), may_be_untyped, "{shown}");
        broker.shutdown().await;
    }
}

#[tokio::test]
async fn concurrent_registrations_of_one_schema_get_the_same_version() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let name = topic(TOPIC);
    let all = (0..8).map(|index| {
        let (broker, name) = (broker.clone(), name.clone());
        tokio::spawn(async move {
            let schema = if index % 2 == 0 { avro(&[("a", "int")]) } else { optional("b") };
            (index % 2, broker.topic_schemas().register_schema(&name, &schema).await.unwrap())
        })
    });
    let mut found = std::collections::BTreeSet::new();
    for one in all.collect::<Vec<_>>() {
        found.insert(one.await.unwrap());
    }
    assert_eq!(found.len(), 2, "{found:?}");
    assert_eq!(numbers(&broker, TOPIC).await.len(), 2);
    // Requests that lost the race left no ledger behind: there are two schema ledgers.
    let locations = broker.topic_schemas().schema_locations(&name).await.unwrap();
    assert_eq!(
        locations.iter().map(|location| (location.version, location.entry)).collect::<Vec<_>>(),
        [(0, 0), (1, 0)]
    );
    broker.shutdown().await;
}

#[tokio::test]
async fn a_client_that_asks_for_a_version_needs_the_topic() {
    let env = TestEnv::new();
    let broker = env.start().await;
    let mut client = Client::new(&broker);
    let name = topic(TOPIC);
    let error = broker.topic_schemas().get_or_create_schema(&name, Some(&string())).await.unwrap_err();
    assert_eq!(error.kind, BrokerErrorKind::TopicNotFound);
    let (_producer, _) = produce(&mut client, TOPIC, None).await.unwrap();
    assert_eq!(broker.topic_schemas().get_or_create_schema(&name, None).await.unwrap(), None);
    assert_eq!(broker.topic_schemas().get_or_create_schema(&name, Some(&string())).await.unwrap(), Some(0));
    let error = broker.topic_schemas().get_or_create_schema(&name, Some(&avro(&[]))).await.unwrap_err();
    let expected = "org.apache.pulsar.broker.service.schema.exceptions.IncompatibleSchemaException: \
        Incompatible schema: exists schema type STRING, new schema type AVRO";
    assert_eq!(error.message, expected);
    let (strategy, allowed) = broker.topic_schemas().schema_compatibility(&name, &avro(&[])).await.unwrap();
    assert_eq!((strategy, allowed), (SchemaCompatibility::Full, false));
    broker.shutdown().await;
}

#[tokio::test]
async fn always_compatible_admits_a_typed_consumer_on_an_untyped_topic() {
    let env = TestEnv::new();
    let schema_compatibility = SchemaCompatibility::AlwaysCompatible;
    let broker =
        env.start_with(BrokerConfig { shards: Some(1), schema_compatibility, ..BrokerConfig::default() }).await;
    let mut client = Client::new(&broker);
    let (_producer, _) = produce(&mut client, TOPIC, None).await.unwrap();
    consume(&mut client, TOPIC, string()).await.unwrap().close().await;
    assert_eq!(numbers(&broker, TOPIC).await, []);
    broker.shutdown().await;
}
