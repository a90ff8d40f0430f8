//! Admits a request in which an extension publishes one message, within the limits of all publishing over REST.

use authorization::Caller;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use broker::api::{REST_PRODUCER, Schema, TopicName};
use bytes::Bytes;
use prost::Message as _;
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;

use super::{admit, now_ms};
use crate::path::PathParams;
use crate::reply::Refusal;
use crate::{Admin, unsupported};

/// Extracts a request that publishes one message to the topic in its path, which must exist. It is charged to the
/// topic's tenant from before its body is read. The route must require the permission to produce.
pub struct SinglePublisher {
    pub topic: TopicName,
    pub caller: Caller,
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
        unsupported::check_exists(admin, &topic).await?;
        let caller = parts.extensions.get::<Caller>().cloned().unwrap_or_default();
        Ok(SinglePublisher { topic, caller, _charges: Box::new(charges) })
    }
}
