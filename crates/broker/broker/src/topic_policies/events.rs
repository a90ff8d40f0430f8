//! Policy events as messages: decoding them from entries, and publishing them.
//!
//! An event holds all topic-level policies of one topic, and is stored in the `__change_events` topic of its namespace.
//! That topic may be served by this broker or by another one.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, Schema, SchemaType};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ledger::ErrorChain;
use managed_ledger::Position;
use policies::avro;
use policies::events::{self, Event};
use prost::Message as _;
use pulsar_proto::MessageId;
use pulsar_proto::TopicName;
use pulsar_proto::batch::BatchReader;
use pulsar_proto::compression::decompress;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::{self, MessageMetadata};
use runtime::{HashMap, clock};
use tenancy::{NamespaceEphemeralData, Owner};
use topics::{AccessMode, NewProducer, Outgoing, Peer, Publish};

use crate::peer_brokers::peer_url;
use crate::serving::Broker;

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

/// Builds the schema in the form in which Pulsar's brokers register it for their system topics.
fn schema(avro: &'static str) -> Schema {
    let properties = events::SCHEMA_PROPERTIES.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    Schema { kind: SchemaType::Avro, data: Bytes::from_static(avro.as_bytes()), properties }
}

impl Broker {
    /// Creates a client for topics that another broker serves.
    pub(crate) fn client_of(&self, owner: &NamespaceEphemeralData) -> Result<client::Client, BrokerError> {
        let peers = self.inner().peers.get();
        let url = match peers {
            Some(peers) => peer_url(&**peers, &owner.native_url, owner.native_url_tls.as_deref())?,
            None => &owner.native_url,
        };
        let url = url.parse().map_err(|error: client::UrlError| {
            BrokerError::new(BrokerErrorKind::Unknown, format!("cannot reach a broker: {error}"))
        })?;
        let ours = peers.map(|peer_brokers| peer_brokers.client_options()).unwrap_or_default();
        Ok(client::Client::new(url, client::ClientOptions { operation_timeout: super::READ_BACK_TIMEOUT, ..ours }))
    }
}

pub(super) fn position(id: MessageId) -> Position {
    Position::new(id.ledger_id, id.entry_id)
}

fn corrupt_entry(error: impl std::fmt::Display) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Metadata, format!("cannot decode an entry: {error}"))
}

impl Broker {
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
        let payload = decompress(metadata.compression(), &stored, size, self.config().max_message_bytes)
            .map_err(corrupt_entry)?;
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
        let schema = match self.schema(topic, Some(version)).await? {
            Some(stored) => avro::Schema::parse(&stored.schema.data).map(Arc::new).unwrap_or_else(|error| {
                tracing::error!(%topic, version, %error, "cannot parse the schema of topic-level policies: trying the built-in schema");
                built_in()
            }),
            None => built_in(),
        };
        schemas.0.insert(version, schema.clone());
        Ok(schema)
    }

    /// Publishes an event and returns when it is durable. `avro` is the schema of its value.
    pub(crate) async fn publish_event(
        &self,
        topic: &TopicName,
        avro: &'static str,
        event: Event,
    ) -> Result<Position, BrokerError> {
        match self.owner(topic).await? {
            (_, Owner::Us { .. }) => self.publish_locally(topic, avro, event).await,
            (_, Owner::Other(other)) => self.publish_remotely(topic, avro, event, &other).await,
        }
    }

    fn publish_remotely<'a>(
        &'a self,
        topic: &'a TopicName,
        avro: &'static str,
        event: Event,
        owner: &'a NamespaceEphemeralData,
    ) -> BoxFuture<'a, Result<Position, BrokerError>> {
        Box::pin(async move {
            let write_error = |error: &dyn std::error::Error| {
                let message = format!("cannot write to {topic} at {}: {}", owner.native_url, ErrorChain(error));
                BrokerError::new(BrokerErrorKind::ServiceNotReady, message)
            };
            // Schema versions are the same on every broker, so the schema can be registered here.
            let version = self.register_schema(topic, &schema(avro)).await?;
            let client = self.client_of(owner)?;
            let options = client::ProducerOptions {
                batching: None,
                schema: Some(proto::Schema {
                    name: topic.local_name().to_owned(),
                    schema_data: Bytes::from_static(avro.as_bytes()).to_vec().into(),
                    r#type: proto::schema::Type::Avro as i32,
                    properties: events::SCHEMA_PROPERTIES
                        .map(|(key, value)| proto::KeyValue { key: key.to_owned(), value: value.to_owned() })
                        .into(),
                }),
                send_timeout: Some(super::READ_BACK_TIMEOUT),
                ..Default::default()
            };
            let producer = client.producer(topic.as_str(), options).await.map_err(|error| write_error(&error))?;
            let message = client::OutgoingMessage {
                is_null: event.value.is_none(),
                payload: event.value.unwrap_or_default().into(),
                key: Some(event.key),
                replicate_to: event.replicate_to.unwrap_or_default(),
                schema_version: Some(version),
                ..Default::default()
            };
            let sent = producer.send(message).await.map_err(|error| write_error(&error))?;
            producer.close().await;
            client.close().await;
            Ok(position(sent))
        })
    }

    async fn publish_locally(
        &self,
        topic: &TopicName,
        avro: &'static str,
        event: Event,
    ) -> Result<Position, BrokerError> {
        let outbox = self.new_outbox();
        let request = NewProducer {
            topic: topic.clone(),
            producer_id: 0,
            name: None,
            epoch: 0,
            user_provided_name: false,
            access_mode: AccessMode::Shared,
            topic_epoch: None,
            encrypted: false,
            metadata: Default::default(),
            schema: Some(schema(avro)),
            initial_subscription: None,
            supports_partial_producer: false,
            queued: None,
            peer: Peer::default(),
            outbox: outbox.clone(),
        };
        let (producer, created) = self.create_producer(request).await?;
        let now = clock::unix();
        let metadata = MessageMetadata {
            producer_name: created.name,
            sequence_id: 0,
            publish_time: now.as_millis() as u64,
            partition_key: Some(event.key),
            null_value: event.value.is_none().then_some(true),
            replicate_to: event.replicate_to.unwrap_or_default(),
            schema_version: created.schema_version.map(|version| version.to_be_bytes().to_vec().into()),
            ..MessageMetadata::default()
        };
        let payload = PayloadBlock::build(&metadata, &event.value.unwrap_or_default()).into_bytes();
        producer.send(Publish {
            sequence_id: 0,
            highest_sequence_id: None,
            messages: 1,
            payload_crc: crc32c::crc32c(&payload),
            payload,
            is_chunk: false,
            sequencing: Default::default(),
            transaction: None,
        });
        let mut items = Vec::new();
        let result = loop {
            outbox.take(&mut items);
            items.iter().for_each(|item| outbox.written(item.weight()));
            let answer = items.drain(..).find_map(|item| match item {
                Outgoing::Receipt { position, .. } => Some(Ok(position)),
                Outgoing::SendError { kind, message, .. } => Some(Err(BrokerError::new(kind, &*message))),
                Outgoing::CloseProducer { .. } => {
                    let message = format!("topic {topic} was closed while an event was written to it");
                    Some(Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message)))
                }
                _ => None,
            });
            match answer {
                Some(answer) => break answer,
                None => outbox.ready().await,
            }
        };
        producer.close().await;
        result
    }
}
