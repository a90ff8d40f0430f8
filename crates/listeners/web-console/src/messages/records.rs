//! Reads and publishes one message as the record of `hulse tail` and `hulse publish`.

use std::time::Duration;

use admin::reply::{self, Answer, Refusal};
use admin::{Admin, SingleMessage, SinglePublisher, TopicInPath, Viewed};
use axum::extract::State;
use axum::http::StatusCode;
use broker::api::{self, Broker, BrokerError, BrokerErrorKind, FetchedEntry, TopicName, search_from};
use bytes::Bytes;
use client::schema::Schema;
use client::{Native, OutgoingMessage};
use gateway::{MessageCopy, Unpacked, unpack};
use json_record::{
    Key, KeySample, Origin, Partitioner, Payloads, ProtobufUse, Publication, Record, SchemaName, Schemas,
};
use network::Question;
use prost::Message as _;
use pulsar_proto::proto::{KeyValue, MessageMetadata};
use pulsar_proto::{MessageId, PayloadBlock};
use serde_json::json;
use serde_json::value::RawValue;
use tokio::time::timeout;

use super::browsing::ask;
use super::search::Turns;
use super::{MAX_EXPANSION, read_error, schema_version};
use crate::protocols::Asked;
use crate::{Console, INSPECTOR};

/// The questions to the owner of a partition, which checks the caller's permission.
pub(crate) const READ: &str = "record";
pub(crate) const KEYS: &str = "oldest-keys";

const SAMPLE_TIME: Duration = Duration::from_secs(10);

/// How long a publish waits for its owner and its receipt. Client libraries use the same timeout.
const RECEIPT_TIME: Duration = Duration::from_secs(30);

/// The most entries of one partition that are decompressed for their keys.
const SAMPLE_ENTRIES: usize = 32;

/// Returns the record at `offset`, as `hulse tail --raw` prints it.
pub(super) async fn get(TopicInPath(topic): TopicInPath, asked: Asked) -> Answer {
    let (id, line): (String, String) = ask(&asked.network, &topic, asked.question(INSPECTOR, READ)).await?;
    let record =
        RawValue::from_string(line).map_err(|error| Refusal::new(StatusCode::BAD_GATEWAY, error.to_string()))?;
    let mut response = reply::confidential_json(record)?;
    response.extensions_mut().insert(Viewed::Messages(id));
    Ok(response)
}

/// Publishes the record in the body. One with a key goes to the partition of that key.
///
/// A browser cannot follow a redirect to the owner, so the message takes the gateway.
pub(super) async fn publish(
    State(admin): State<Admin>,
    publisher: SinglePublisher,
    asked: Asked,
    body: Bytes,
) -> Answer {
    let gateway = &Console::of(&admin).gateway;
    let broker = gateway.broker();
    let mut versions = broker.topic_schemas().schemas(&publisher.topic).await?;
    let encoding = runtime::blocking("encoding of a record", move || {
        let mut schemas = Schemas::new(versions.pop().map(|latest| latest.schema.into()), ProtobufUse::Bytes)?;
        schemas.extend(versions.into_iter().map(|one| one.schema.into()));
        schemas.publication(Record::parse(&body)?)
    });
    let publication = encoding.await.map_err(|_| BrokerError::stopping())?;
    let publication = publication.map_err(|reason| Refusal::new(StatusCode::BAD_REQUEST, reason))?;
    let (topic, warning) = partition_of(&asked, &publisher.topic, Key::of_outgoing(&publication.message)).await?;
    let message = single_message(publication)?;
    let schema = message.schema.clone().filter(|schema| schema.kind != api::SchemaType::None);
    let build = |version| {
        let entry = message.into_entry(version, broker.config().max_message_bytes);
        entry.map_err(|reason| BrokerError::new(BrokerErrorKind::InvalidArgument, reason))
    };
    let publishing = gateway.publish_one(broker.session(publisher.caller.clone()), topic.clone(), schema, build);
    let unknown = "no receipt arrived: the message may or may not have been stored";
    let outcome = timeout(RECEIPT_TIME, Box::pin(publishing)).await;
    let position = outcome.map_err(|_| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, unknown))??;
    let id = format!("{position}:{}", topic.partition_index().map_or(-1, i64::from));
    reply::json(json!({ "topic": topic.as_str(), "id": id, "warning": warning }))
}

/// Returns the id of the message at `offset`, and its record.
pub(crate) async fn read(broker: &Broker, turns: &Turns, question: &Question) -> Result<(String, String), BrokerError> {
    let topic = question.topic("topic")?;
    let offset: u64 = question.number("offset")?.ok_or_else(|| Question::invalid("offset", "a value"))?;
    let missing = || {
        let reason =
            format!("{topic} has no whole message at offset {offset}: it may be deleted, encrypted or a chunk");
        BrokerError::new(BrokerErrorKind::NotFound, reason)
    };
    let _turn = turns.of_tenant(topic.tenant()).await;
    let mut log = broker.session(question.caller()).inspect_log(&topic).await?;
    if !(log.earliest().await.map_err(read_error)?..log.offsets().map_err(read_error)?.end).contains(&offset) {
        return Err(missing());
    }
    let fetched = search_from(&mut log, offset).await.map_err(read_error)?;
    let entry = fetched.entries.into_iter().rfind(|entry| entry.first_offset <= offset).ok_or_else(missing)?;
    let version = metadata_of(&entry.payload).and_then(|(metadata, _)| schema_version(&metadata));
    let schema = match version {
        Some(_) => broker.topic_schemas().schema(&topic, version).await?,
        None => None,
    };
    let schema = schema.map(|found| (found.version, Schema::from(found.schema)));
    let is_kafka = broker.effective_policies(&topic).await?.log.is_some();
    let stored = Stored { topic: topic.clone(), entry, schema, is_kafka };
    let limit_bytes = MAX_EXPANSION * broker.config().max_message_bytes;
    let decoding = runtime::blocking("decoding of a record", move || stored.record_at(offset, limit_bytes));
    decoding.await.map_err(|_| BrokerError::stopping())?.ok_or_else(missing)
}

/// Returns the keys in the first entries of a partition, each with whether it is in Base64.
pub(crate) async fn oldest_keys(
    broker: &Broker,
    turns: &Turns,
    question: &Question,
) -> Result<Vec<(String, bool)>, BrokerError> {
    let topic = question.topic("topic")?;
    let _turn = turns.of_tenant(topic.tenant()).await;
    let mut log = broker.session(question.caller()).inspect_log(&topic).await?;
    let start = log.earliest().await.map_err(read_error)?;
    if start >= log.offsets().map_err(read_error)?.end {
        return Ok(Vec::new());
    }
    let entries = search_from(&mut log, start).await.map_err(read_error)?.entries;
    let limit_bytes = broker.config().max_message_bytes;
    let unpacking = runtime::blocking("sample of keys", move || {
        let messages = entries
            .iter()
            .take(SAMPLE_ENTRIES)
            .flat_map(|entry| MessageCopy::all_of(&entry.payload, limit_bytes))
            .flatten();
        let mut room = limit_bytes;
        let keys = messages.take(KeySample::MAX_MESSAGES).filter_map(|MessageCopy { metadata, .. }| {
            let is_base64 = metadata.partition_key_b64_encoded();
            let key = metadata.partition_key?;
            room = room.checked_sub(key.len())?;
            Some((key, is_base64))
        });
        keys.collect()
    });
    unpacking.await.map_err(|_| BrokerError::stopping())
}

/// An entry, and what its records need to know of its topic.
struct Stored {
    topic: TopicName,
    entry: FetchedEntry,
    schema: Option<(i64, Schema)>,
    is_kafka: bool,
}

impl Stored {
    fn record_at(&self, offset: u64, limit_bytes: usize) -> Option<(String, String)> {
        let Stored { topic, entry, schema, is_kafka } = self;
        let index = u32::try_from(offset - entry.first_offset).ok()?;
        // A marker has no message, and compaction leaves only the places of some.
        let Unpacked::Messages(mut messages) = unpack(&entry.payload, limit_bytes) else { return None };
        messages.find(|(at, _)| *at == index)?;
        let (of_entry, native) = metadata_of(&entry.payload)?;
        let MessageCopy { metadata, body, .. } =
            MessageCopy::all_of(&entry.payload, limit_bytes)?.into_iter().nth(index as usize)?;
        let message = OutgoingMessage {
            payload: body,
            key_is_base64: metadata.partition_key_b64_encoded(),
            is_null: metadata.null_value(),
            key: metadata.partition_key,
            ordering_key: metadata.ordering_key,
            properties: metadata.properties.into_iter().map(|one| (one.key, one.value)).collect(),
            event_time_ms: metadata.event_time,
            deliver_at_ms: of_entry.deliver_at_time.and_then(|unix_ms| u64::try_from(unix_ms).ok()),
            native: native.map(Box::new),
            ..OutgoingMessage::default()
        };
        let partition = topic.partition_index();
        let id =
            MessageId::new(entry.position.ledger.0, entry.position.entry.0, partition.map_or(-1, u32::cast_signed));
        let id =
            MessageId { batch_index: if messages.is_batch() { index.cast_signed() } else { -1 }, ..id }.to_string();
        let origin = Origin { topic: topic.to_string(), id: id.clone(), publish_time_ms: of_entry.publish_time };
        let mut record = Record::of(origin, &message);
        record.partition = Some(partition.unwrap_or(0));
        record.offset = Some(offset);
        record.raw = schema.is_none();
        record.schema =
            schema.as_ref().map(|(version, schema)| match SchemaName::may_define(schema.r#type(), *is_kafka) {
                true => SchemaName::with_definition(schema, *version),
                false => SchemaName::of(schema, *version),
            });
        match Payloads::of(schema.as_ref().map(|(_, schema)| schema), ProtobufUse::Bytes) {
            // A value that cannot be decoded is in Base64.
            Ok(payloads) => drop(record.set_value(&message, &payloads)),
            Err(_) => record.set_bytes(&message.payload),
        }
        Some((id, record.to_line()))
    }
}

fn metadata_of(entry: &Bytes) -> Option<(MessageMetadata, Option<Native>)> {
    let block = PayloadBlock::parse(entry.clone()).ok()?;
    let encoded = block.metadata().ok()?;
    let metadata = MessageMetadata::decode(encoded).ok()?;
    let native = Native::find(encoded, metadata.replicated_from.is_some());
    Some((metadata, native))
}

/// Returns the partition for a message, or the topic if it has none, and a warning if the hash of its key is in doubt.
async fn partition_of(
    asked: &Asked,
    topic: &TopicName,
    key: Option<Key>,
) -> Result<(TopicName, Option<String>), BrokerError> {
    let broker = asked.network.broker();
    let partitions = match broker.partitioned_metadata(topic).await?.map(|metadata| metadata.partitions) {
        None | Some(0) => return Ok((topic.clone(), None)),
        Some(partitions) => partitions,
    };
    let Some(key) = key.filter(|_| partitions > 1) else {
        return Ok((topic.partition(runtime::random::value::<u32>() % partitions), None));
    };
    let is_kafka = broker.effective_policies(topic).await?.log.is_some();
    let usual = if is_kafka { Partitioner::Murmur2 } else { Partitioner::Pulsar };
    // Without topic-level policies no topic has Kafka's rules, whoever uses it.
    let sample = if is_kafka || !broker.config().topic_policies {
        let reading = timeout(SAMPLE_TIME, sample(asked, topic, partitions));
        reading.await.unwrap_or_else(|_| Err("it takes too long".to_owned()))
    } else {
        Ok(KeySample::default())
    };
    let (partitioner, warning) = usual.unless_topic_has_another(topic, partitions, sample);
    Ok((topic.partition(partitioner.partition(&key, partitions)), warning))
}

async fn sample(asked: &Asked, topic: &TopicName, partitions: u32) -> Result<KeySample, String> {
    let mut sample = KeySample::default();
    for index in 0..partitions {
        match ask::<Vec<(String, bool)>>(&asked.network, &topic.partition(index), asked.question(INSPECTOR, KEYS)).await
        {
            Ok(keys) => sample.add(index, keys.iter().filter_map(|(key, is_base64)| Key::of_text(key, *is_base64))),
            // A partition may be created only with its first message.
            Err(error) if error.kind == BrokerErrorKind::TopicNotFound => {}
            Err(error) => return Err(error.message),
        }
        if sample.is_full() {
            break;
        }
    }
    Ok(sample)
}

fn single_message(Publication { message, schema, has_lost_amqp_types }: Publication) -> Result<SingleMessage, Refusal> {
    let bad = |reason| Refusal::new(StatusCode::BAD_REQUEST, reason);
    if has_lost_amqp_types {
        return Err(bad(
            "the key, the headers or the event time of an AMQP message were changed: remove the field `amqp`",
        ));
    }
    let registrable = |schema: &Schema| {
        let kind =
            api::SchemaType::from_wire(schema.r#type).ok_or_else(|| bad("a topic cannot have this schema type"))?;
        let properties = schema.properties.iter().map(|one| (one.key.clone(), one.value.clone())).collect();
        Ok::<_, Refusal>(api::Schema { kind, data: schema.schema_data.clone(), properties })
    };
    let metadata = MessageMetadata {
        producer_name: "console".to_owned(),
        properties: message.properties.into_iter().map(|(key, value)| KeyValue { key, value }).collect(),
        partition_key: message.key,
        partition_key_b64_encoded: message.key_is_base64.then_some(true),
        ordering_key: message.ordering_key,
        event_time: message.event_time_ms,
        deliver_at_time: message.deliver_at_ms.and_then(|unix_ms| i64::try_from(unix_ms).ok()),
        null_value: message.is_null.then_some(true),
        ..MessageMetadata::default()
    };
    Ok(SingleMessage {
        metadata,
        more_metadata: message.native.map(|native| native.encode()).unwrap_or_default(),
        payload: message.payload,
        schema: schema.as_deref().map(registrable).transpose()?,
    })
}
