//! Publishes the keyed Avro events of Pulsar's system topics: topic-level policies and transaction buffer snapshots.
//! Such a topic may be served by this broker or by another one.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, Schema, SchemaType};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ledger::ErrorChain;
use managed_ledger::Position;
use policies::events::{self, Event};
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::{self, MessageMetadata};
use pulsar_proto::{MessageId, TopicName};
use runtime::clock;
use tenancy::{NamespaceEphemeralData, Owner};
use topics::options::PublishOptions;
use topics::{NewProducer, ProducerCreated};

use crate::attaching::TopicClients;
use crate::owners::Owners;
use crate::parts::Resources;
use crate::peer_client::PeerClient;
use crate::publishing::shared_producer;
use crate::schema_checks::TopicSchemas;
use crate::shards::Shards;

/// Timeout for an event that is sent to another broker.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Writes events to system topics on any broker.
pub(crate) struct EventPublisher {
    shards: Arc<Shards>,
    peers: Arc<PeerClient>,
    owners: Arc<Owners>,
    topic_schemas: Arc<TopicSchemas>,
    clients: Arc<TopicClients>,
}

impl EventPublisher {
    pub(crate) fn new(
        resources: &Resources,
        owners: &Arc<Owners>,
        topic_schemas: &Arc<TopicSchemas>,
        clients: &Arc<TopicClients>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shards: resources.shards.clone(),
            peers: resources.peers.clone(),
            owners: owners.clone(),
            topic_schemas: topic_schemas.clone(),
            clients: clients.clone(),
        })
    }

    /// Publishes an event and returns when it is durable. `avro` is the schema of its value.
    pub(crate) async fn publish_event(
        &self,
        topic: &TopicName,
        avro: &str,
        event: Event,
        options: PublishOptions,
    ) -> Result<Position, BrokerError> {
        match self.owners.owner(topic).await? {
            (_, Owner::Us { .. }) => self.publish_locally(topic, avro, event, options).await,
            (_, Owner::Other(other)) => self.publish_remotely(topic, avro, event, options, &other).await,
        }
    }

    fn publish_remotely<'a>(
        &'a self,
        topic: &'a TopicName,
        avro: &'a str,
        event: Event,
        options: PublishOptions,
        owner: &'a NamespaceEphemeralData,
    ) -> BoxFuture<'a, Result<Position, BrokerError>> {
        Box::pin(async move {
            let write_error = |error: &dyn std::error::Error| {
                let message = format!("cannot write to {topic} at {}: {}", owner.native_url, ErrorChain(error));
                BrokerError::new(BrokerErrorKind::ServiceNotReady, message)
            };
            // Schema versions are the same on every broker, so the schema can be registered here.
            let version = self.topic_schemas.register_schema(topic, &schema(avro)).await?;
            let client = self.peers.client_of(owner)?;
            let options = client::ProducerOptions {
                batching: None,
                properties: options.to_metadata(Default::default()).into_iter().collect(),
                schema: Some(proto::Schema {
                    name: topic.local_name().to_owned(),
                    schema_data: Bytes::copy_from_slice(avro.as_bytes()),
                    r#type: proto::schema::Type::Avro as i32,
                    properties: events::SCHEMA_PROPERTIES
                        .map(|(key, value)| proto::KeyValue { key: key.to_owned(), value: value.to_owned() })
                        .into(),
                }),
                send_timeout: Some(SEND_TIMEOUT),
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
            let sent = producer.send(message).await.map_err(|error| match error {
                client::SendError::Refused { code: proto::ServerError::NotAllowedError, message } => {
                    BrokerError::new(BrokerErrorKind::NotAllowed, message)
                }
                error => write_error(&error),
            })?;
            producer.close().await;
            Ok(position(sent))
        })
    }

    async fn publish_locally(
        &self,
        topic: &TopicName,
        avro: &str,
        event: Event,
        options: PublishOptions,
    ) -> Result<Position, BrokerError> {
        let request = shared_producer(topic.clone(), self.shards.new_outbox());
        let build = |created: ProducerCreated| {
            let metadata = MessageMetadata {
                producer_name: created.name,
                sequence_id: 0,
                publish_time: clock::unix().as_millis() as u64,
                partition_key: Some(event.key),
                null_value: event.value.is_none().then_some(true),
                replicate_to: event.replicate_to.unwrap_or_default(),
                schema_version: created.schema_version.map(|version| version.to_be_bytes().to_vec().into()),
                ..MessageMetadata::default()
            };
            PayloadBlock::build(&metadata, &event.value.unwrap_or_default())
        };
        self.clients.publish_one(NewProducer { schema: Some(schema(avro)), options, ..request }, build).await
    }
}

/// Builds the schema in the form in which Pulsar's brokers register it for their system topics.
fn schema(avro: &str) -> Schema {
    let properties = events::SCHEMA_PROPERTIES.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    Schema { kind: SchemaType::Avro, data: Bytes::copy_from_slice(avro.as_bytes()), properties }
}

pub(crate) fn position(id: MessageId) -> Position {
    Position::new(id.ledger_id, id.entry_id)
}
