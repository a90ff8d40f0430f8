//! Policy events as messages: choosing their schema, and decoding them from entries.
//!
//! An event holds all topic-level policies of one topic, and is stored in the `__change_events` topic of its namespace.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use policies::events::{self, Event};
use policies::{TopicPolicies, avro};
use prost::Message as _;
use pulsar_proto::TopicName;
use pulsar_proto::batch::BatchReader;
use pulsar_proto::compression::decompress;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use runtime::HashMap;

use super::TopicPolicyStore;

/// Cache of the Avro schemas that events were written with, by version.
#[derive(Default)]
pub(super) struct Schemas(HashMap<i64, Arc<avro::Schema>>);

/// One message of a `__change_events` topic.
pub(super) struct StoredEvent {
    pub(super) key: String,
    /// The encoded event, or `None` for a null value.
    pub(super) value: Option<Bytes>,
    /// The writer's schema version. `None` means the built-in schema.
    pub(super) schema_version: Option<i64>,
}

fn corrupt_entry(error: impl std::fmt::Display) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Metadata, format!("cannot decode an entry: {error}"))
}

impl TopicPolicyStore {
    /// Returns the event that sets these policies, and the text of its schema.
    ///
    /// That is Pulsar 4.0's if it holds them. Otherwise it is the one that keeps most, among Pulsar 5.0's and those that
    /// other brokers have registered, so that a policy which only a newer broker knows is written back.
    pub(super) async fn encode_event(
        &self,
        topic: &TopicName,
        policies: &TopicPolicies,
    ) -> Result<(Event, String), BrokerError> {
        let encode = |schema: &avro::Schema, text: String| {
            Event::set(topic, policies, &self.config.cluster, schema)
                .map(|event| (event.lost_members(policies, schema), event, text))
        };
        let mut best = encode(events::schema(), events::SCHEMA_TEXT.to_owned());
        if !matches!(best, Ok((0, ..))) {
            let registered = self.topic_schemas.schemas(&super::change_events_topic(&topic.namespace())?).await?;
            let texts = registered.iter().rev().map(|stored| String::from_utf8_lossy(&stored.schema.data).into_owned());
            for text in texts.chain([events::schema_text_5()]) {
                if let Ok(schema) = avro::Schema::parse(text.as_bytes())
                    && let Ok(other) = encode(&schema, text)
                    && best.as_ref().ok().is_none_or(|(lost, ..)| other.0 < *lost)
                {
                    best = Ok(other);
                }
            }
        }
        best.map(|(_, event, text)| (event, text))
            .map_err(|error| BrokerError::new(BrokerErrorKind::InvalidArgument, ledger::ErrorChain(&error).to_string()))
    }

    /// Returns the events of an entry, or none if the entry is corrupt or was not written by a broker.
    pub(super) fn events_in(&self, topic: &TopicName, entry: Bytes) -> Vec<StoredEvent> {
        self.messages_in(entry).unwrap_or_else(|error| {
            tracing::error!(%topic, %error, "skipping an unreadable entry of topic-level policies");
            Vec::new()
        })
    }

    fn messages_in(&self, entry: Bytes) -> Result<Vec<StoredEvent>, BrokerError> {
        let block = PayloadBlock::parse(entry).map_err(corrupt_entry)?;
        let metadata = MessageMetadata::decode(block.metadata().map_err(corrupt_entry)?).map_err(corrupt_entry)?;
        let (stored, size) = (block.payload().map_err(corrupt_entry)?, metadata.uncompressed_size() as usize);
        let payload =
            decompress(metadata.compression(), &stored, size, self.config.max_message_bytes).map_err(corrupt_entry)?;
        let version = metadata.schema_version.as_deref().and_then(|bytes| bytes.try_into().ok());
        let schema_version = version.map(i64::from_be_bytes);
        // A message without a key does not refer to any topic.
        let event = |key: Option<String>, is_null: bool, body: Bytes| {
            key.map(|key| StoredEvent { key, value: (!is_null).then_some(body), schema_version })
        };
        let Some(count) = metadata.num_messages_in_batch else {
            let is_null = metadata.null_value();
            return Ok(event(metadata.partition_key, is_null, payload).into_iter().collect());
        };
        let mut events = Vec::new();
        for message in BatchReader::new(payload, u32::try_from(count).unwrap_or(0)) {
            let message = message.map_err(corrupt_entry)?;
            let is_null = message.metadata.null_value();
            events.extend(event(message.metadata.partition_key, is_null, message.body));
        }
        Ok(events)
    }

    /// Returns the Avro schema that events of this schema version were written with.
    ///
    /// # Errors
    /// The schema cannot be read at the moment.
    pub(super) async fn schema_of_events(
        &self,
        topic: &TopicName,
        version: Option<i64>,
        schemas: &mut Schemas,
    ) -> Result<Arc<avro::Schema>, BrokerError> {
        let built_in = || Arc::new(events::schema().clone());
        let Some(version) = version else { return Ok(built_in()) };
        if let Some(schema) = schemas.0.get(&version) {
            return Ok(schema.clone());
        }
        let schema = match self.topic_schemas.schema(topic, Some(version)).await? {
            Some(stored) => avro::Schema::parse(&stored.schema.data).map(Arc::new).unwrap_or_else(|error| {
                tracing::error!(%topic, version, %error, "cannot parse the schema of topic-level policies: trying the built-in schema");
                built_in()
            }),
            None => built_in(),
        };
        schemas.0.insert(version, schema.clone());
        Ok(schema)
    }
}
