//! The routes that search a topic and replay its dead letters, and how both show a message. Pulsar does not have them.
//!
//! A request does one bounded *step* on the owner of one topic or partition, and returns where the next begins. The
//! broker keeps nothing in between, so a client shows progress as it goes, and cancels by not asking again.

pub(crate) mod browsing;
pub(crate) mod dead_letters;
pub(crate) mod records;
pub(crate) mod search;

use std::collections::BTreeMap;

use admin::reply::{self, Answer, Refusal};
use admin::{Routes, TopicInPath, Viewed, get, post};
use authorization::{Permission, TopicOperation};
use broker::api::{Broker, BrokerError, BrokerErrorKind, FetchError, FetchedEntry, SchemaType, TopicName};
use bytes::Bytes;
use gateway::Message;
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use serde_json::{Value, json};

use crate::INSPECTOR;
use crate::protocols::Asked;

/// The most messages of one response, and how much it has of each.
const MAX_SHOWN: usize = 100;
const SHOWN_BYTES: usize = 1000;
const SHOWN_PROPERTIES: usize = 30;

/// An entry may decompress to this many times `maxMessageSize`.
const MAX_EXPANSION: usize = 8;

pub(crate) fn routes() -> Routes {
    let [peek, consume] = [TopicOperation::PeekMessages, TopicOperation::Consume].map(Permission::Topic);
    Routes::new()
        .route("/entryIds", get(peek, browsing::ids))
        .route("/entries", get(peek, browsing::entries).showing_messages())
        .route("/record", get(peek, records::get).showing_messages())
        .route("/search", get(peek, |topic, asked| step(topic, asked, "search")).showing_messages())
        .route("/deadLetters", get(peek, |topic, asked| step(topic, asked, "dead-letters")).showing_messages())
        .route("/deadLetters/replay", post(consume, |topic, asked| step(topic, asked, "replay")))
}

/// The route that publishes. It is below `/topics`, like the others whose requests are not audited as changes.
pub(crate) fn publishing_routes() -> Routes {
    let produce = Permission::Topic(TopicOperation::Produce);
    Routes::new().route("/topics/{domain}/{tenant}/{namespace}/{topic}/record", post(produce, records::publish))
}

async fn step(TopicInPath(topic): TopicInPath, asked: Asked, verb: &'static str) -> Answer {
    let question = asked.question(INSPECTOR, verb);
    if asked.network.broker().partitioned_metadata(&topic).await?.is_some() {
        return Err(Refusal::precondition(format!("{topic} is partitioned: ask each of its partitions")));
    }
    let question = question.with("topic", &topic);
    let ask = || asked.network.inspect_owner::<Value>(&topic, &question);
    let answer = match verb {
        // A step that failed may have published a copy, so the operator decides whether to go on.
        "replay" => ask().await.map_err(with_way_out)?,
        _ => asked.network.broker().retry_while_moving(ask).await?,
    };
    let ids = Vec::from_iter(answer["messages"].as_array().into_iter().flatten().filter_map(|one| one["id"].as_str()));
    let mut response = reply::confidential_json(&answer)?;
    response.extensions_mut().insert(Viewed::Messages(ids.join(" ")));
    Ok(response)
}

fn with_way_out(error: BrokerError) -> BrokerError {
    if error.kind != BrokerErrorKind::ServiceNotReady {
        return error;
    }
    BrokerError::new(error.kind, format!("{}; replay again to continue with the letters that are left", error.message))
}

/// The Avro schemas of one topic, by version.
#[derive(Default)]
struct AvroSchemas(BTreeMap<i64, avro::Schema>);

impl AvroSchemas {
    async fn of(broker: &Broker, topic: &TopicName) -> Result<AvroSchemas, BrokerError> {
        let versions = broker.topic_schemas().schemas(topic).await?.into_iter();
        let versions = versions.filter(|one| one.schema.kind == SchemaType::Avro);
        Ok(AvroSchemas(
            versions.filter_map(|one| Some((one.version, avro::Schema::parse(&one.schema.data).ok()?))).collect(),
        ))
    }

    fn of_entry(&self, entry: &Bytes) -> Option<&avro::Schema> {
        if self.0.is_empty() {
            return None;
        }
        let metadata = MessageMetadata::decode(PayloadBlock::parse(entry.clone()).ok()?.metadata().ok()?).ok()?;
        self.0.get(&schema_version(&metadata)?)
    }
}

fn schema_version(metadata: &MessageMetadata) -> Option<i64> {
    Some(i64::from_be_bytes(metadata.schema_version.as_deref()?.try_into().ok()?))
}

/// Returns the beginning of each part of a message as text. `index` is its place in the entry.
fn preview(entry: &FetchedEntry, index: u32, message: &Message, schema: Option<&avro::Schema>) -> Value {
    let text = |bytes: &[u8]| String::from_utf8_lossy(&bytes[..bytes.len().min(SHOWN_BYTES)]).into_owned();
    let decoded = schema.and_then(|schema| schema.decode(&message.body).ok()).map(|value| value.to_string());
    let properties = message.properties.iter().take(SHOWN_PROPERTIES);
    let properties = BTreeMap::from_iter(properties.map(|one| (text(one.name.as_bytes()), text(&one.value))));
    json!({
        "id": entry.position.to_string(),
        "offset": entry.first_offset + u64::from(index),
        "storedAt": entry.stored_ms.unwrap_or(message.publish_time_ms),
        "key": message.key.as_deref().map(text),
        "properties": properties,
        "value": text(decoded.as_ref().map_or(&message.body[..], String::as_bytes)),
        "bytes": message.body.len(),
    })
}

fn read_error(error: FetchError) -> BrokerError {
    let is_lasting = matches!(error, FetchError::Unindexed(_) | FetchError::Corrupt(_));
    let kind = if is_lasting { BrokerErrorKind::PreconditionFailed } else { BrokerErrorKind::ServiceNotReady };
    BrokerError::new(kind, format!("cannot read the topic: {error}"))
}
