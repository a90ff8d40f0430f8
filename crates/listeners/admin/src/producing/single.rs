//! Publishes one message that an extension has encoded, within the limits of all publishing over REST.

use authorization::Caller;
use axum::extract::FromRequestParts;
use axum::http::StatusCode;
use axum::http::request::Parts;
use broker::api::{OwnOutbox, Position, PublishHeader, REST_PRODUCER, Schema, TopicName};
use bytes::Bytes;
use http_server::DisconnectWatch;
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;

use super::{admit, choose_topic, now_ms, open_producer, send};
use crate::Admin;
use crate::path::PathParams;
use crate::reply::Refusal;

/// Extracts a request that publishes one message to the topic in its path. It is charged to the topic's tenant from
/// before its body is read. The route must require the permission to produce.
pub struct SinglePublisher {
    pub topic: TopicName,
    pub caller: Caller,
    admin: Admin,
    client: Option<DisconnectWatch>,
    _charges: Box<dyn Send>,
}

/// A message for a [`SinglePublisher`].
pub struct SingleMessage {
    /// What the application sets, and the name of the producer.
    pub metadata: MessageMetadata,
    /// Further encoded fields of the metadata.
    pub more_metadata: Vec<u8>,
    pub payload: Bytes,
    pub schema: Option<Schema>,
}

impl SingleMessage {
    /// Builds the entry, with this version of the schema. The error says that it has more than `max_bytes`.
    pub fn into_entry(self, version: Option<i64>, max_bytes: usize) -> Result<PayloadBlock, String> {
        let metadata = MessageMetadata {
            producer_name: format!("{REST_PRODUCER}{}", self.metadata.producer_name),
            sequence_id: 0,
            publish_time: now_ms(),
            uncompressed_size: u32::try_from(self.payload.len()).ok(),
            schema_version: version.map(|version| Bytes::copy_from_slice(&version.to_be_bytes())),
            ..self.metadata
        };
        let encoded = [metadata.encode_to_vec(), self.more_metadata].concat();
        if encoded.len() + self.payload.len() > max_bytes {
            return Err(format!("the message is larger than {max_bytes} bytes (maxMessageSize)"));
        }
        Ok(PayloadBlock::build_encoded(&encoded, &self.payload))
    }
}

impl FromRequestParts<Admin> for SinglePublisher {
    type Rejection = Refusal;

    async fn from_request_parts(parts: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        let topic = PathParams::read(parts, admin).await?.topic()?;
        let charges = admit(admin, &topic, &parts.headers).await?;
        Ok(SinglePublisher {
            topic,
            admin: admin.clone(),
            caller: parts.extensions.get::<Caller>().cloned().unwrap_or_default(),
            client: parts.extensions.get::<DisconnectWatch>().cloned(),
            _charges: Box::new(charges),
        })
    }
}

impl SinglePublisher {
    /// Publishes to `topic`, or else to any of its partitions. Returns where the message is durably stored.
    ///
    /// # Errors
    /// A redirect to the owner, a refusal of the message, or 503 with the reason if no receipt has arrived.
    pub async fn publish(self, message: SingleMessage) -> Result<(TopicName, Position), Refusal> {
        let SinglePublisher { topic, admin, caller, client, _charges } = self;
        let bad = |reason: String| Refusal::new(StatusCode::BAD_REQUEST, reason);
        let topic = choose_topic(&admin, topic, None).await?;
        let outbox = OwnOutbox::new(admin.broker.new_outbox());
        let (producer, version) = open_producer(&admin, caller, &topic, message.schema.clone(), &outbox).await?;
        let block = message.into_entry(version, admin.broker.config().max_message_bytes).map_err(bad)?;
        let header = PublishHeader { messages: 1, ..PublishHeader::default() };
        let publish = producer.validate_built(header, block).map_err(|why| bad(why.to_string()))?;
        let disconnected = client.map(|client| client.disconnected());
        let account = admin.network.account(topic.tenant());
        let outcome = send(&producer, outbox, &account, vec![publish], disconnected).await.remove(0);
        Ok((topic, outcome.map_err(|why| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, &*why))?))
    }
}
