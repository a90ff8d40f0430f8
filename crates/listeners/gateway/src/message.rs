//! The message that all protocols have in common, and the entry in which it is stored.

use std::borrow::Cow;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use prost::Message as _;
use pulsar_proto::proto::MessageMetadata;
use pulsar_proto::{HulseField, PayloadBlock};
use runtime::clock;

use crate::properties::{self, Property, names};

/// The most that the fields of a chunk add to the metadata, besides the text of its id.
const CHUNK_FIELDS_BYTES: usize = 32;

/// One message, whichever protocol wrote it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Message {
    /// The plain body. It may be a slice of a commit buffer, so copy it to keep it for long.
    pub body: Bytes,
    /// The partition key, or else the ordering key.
    pub key: Option<Bytes>,
    /// In order. Names may repeat.
    pub properties: Vec<Property>,
    pub event_time_ms: Option<u64>,
    pub deliver_at_ms: Option<u64>,
    /// By the clock of the producer, unless the message has native data. See [`Self::arrival_ms`].
    pub publish_time_ms: u64,
    /// The broker's timestamp of the entry, if that was read with its broker entry metadata.
    pub stored_ms: Option<u64>,
    pub native: Option<Native>,
}

/// What only the protocol that wrote a message needs, such as MQTT's QoS.
///
/// It is stored in a metadata field that clients skip, so a client that publishes a received message again does not copy
/// it. A producer that builds its own frames can write that field, so its content is untrusted input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Native {
    pub protocol: Protocol,
    pub bytes: Bytes,
}

/// A protocol with [`Native`] data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Mqtt,
    Amqp,
}

impl Native {
    /// The flag in the first byte of MQTT's data which says that the first [`names::EXPIRES_AT`] is no user property.
    pub const MQTT_EXPIRY: u8 = 1 << 4;

    /// Whether a property [`names::EXPIRES_AT`] is the listener's own. AMQP's stores no header under that name.
    fn vouches_for_expiry(&self) -> bool {
        match self.protocol {
            Protocol::Mqtt => self.bytes.first().is_some_and(|flags| flags & Self::MQTT_EXPIRY != 0),
            Protocol::Amqp => true,
        }
    }
}

impl Protocol {
    pub(crate) fn of_field(field: HulseField) -> Option<Protocol> {
        [Protocol::Mqtt, Protocol::Amqp].into_iter().find(|known| known.field() == field)
    }

    pub(crate) fn field(self) -> HulseField {
        match self {
            Protocol::Mqtt => HulseField::Mqtt,
            Protocol::Amqp => HulseField::Amqp,
        }
    }
}

impl Message {
    /// Returns the value of the first property with this name.
    pub fn property(&self, name: &str) -> Option<&Bytes> {
        self.properties.iter().find(|property| property.name == name).map(|property| &property.value)
    }

    /// Like [`Self::property`], if the value is UTF-8.
    pub fn text(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.property(name)?).ok()
    }

    /// Appends a property.
    pub fn push(&mut self, name: impl Into<String>, value: impl Into<Bytes>) {
        self.properties.push(Property::new(name, value));
    }

    /// Removes all properties with this name, and returns the value of the first.
    pub fn take(&mut self, name: &str) -> Option<Bytes> {
        let first = self.property(name)?.clone();
        self.properties.retain(|property| property.name != name);
        Some(first)
    }

    /// Returns the native data, if `protocol` wrote the message.
    pub fn native(&self, protocol: Protocol) -> Option<&Bytes> {
        self.native.as_ref().filter(|native| native.protocol == protocol).map(|native| &native.bytes)
    }

    /// Returns the time after which the message must not be delivered.
    ///
    /// Only a time that a listener has computed counts. The property alone may be an application's own, come from a wrong
    /// clock, or have been copied into a retry or a dead letter.
    pub fn expires_at_ms(&self) -> Option<u64> {
        self.native.as_ref().filter(|native| native.vouches_for_expiry())?;
        self.text(names::EXPIRES_AT)?.parse().ok()
    }

    /// Returns when the message has reached its topic, by the clock of a broker. It is `None` if only the producer tells.
    pub fn arrival_ms(&self) -> Option<u64> {
        self.stored_ms.or_else(|| self.native.is_some().then_some(self.publish_time_ms))
    }

    /// Builds the entry of this message: neither batched nor compressed, so that any client can read it.
    pub fn pack(&self, producer_name: &str, sequence_id: u64) -> PayloadBlock {
        self.pack_as(&self.metadata(producer_name, sequence_id), &self.body)
    }

    /// Builds the chunks of this message, which have about the same size. There is only one entry if the message fits
    /// into `max_bytes`, or if its metadata takes more than half of that.
    pub(crate) fn pack_in_chunks(&self, mut metadata: MessageMetadata, max_bytes: usize) -> Vec<PayloadBlock> {
        let head_bytes = self.pack_as(&metadata, &[]).bytes().len();
        let uuid = format!("{}-{}", metadata.producer_name, metadata.sequence_id);
        let room = max_bytes.saturating_sub(head_bytes + uuid.len() + CHUNK_FIELDS_BYTES);
        if head_bytes + self.body.len() <= max_bytes || room <= max_bytes / 2 {
            return vec![self.pack_as(&metadata, &self.body)];
        }
        let parts = self.body.chunks(self.body.len().div_ceil(self.body.len().div_ceil(room)));
        metadata.uuid = Some(uuid);
        metadata.num_chunks_from_msg = parts.len().try_into().ok();
        metadata.total_chunk_msg_size = self.body.len().try_into().ok();
        let pack = |(part, index)| {
            metadata.chunk_id = Some(index);
            self.pack_as(&metadata, part)
        };
        parts.zip(0..).map(pack).collect()
    }

    #[inline]
    pub(crate) fn metadata(&self, producer_name: &str, sequence_id: u64) -> MessageMetadata {
        let key = self.key.as_deref().map(properties::text_or_base64);
        MessageMetadata {
            producer_name: producer_name.to_owned(),
            sequence_id,
            publish_time: self.publish_time_ms,
            properties: properties::to_stored(&self.properties),
            partition_key_b64_encoded: matches!(key, Some(Cow::Owned(_))).then_some(true),
            partition_key: key.map(Cow::into_owned),
            uncompressed_size: u32::try_from(self.body.len()).ok(),
            event_time: self.event_time_ms,
            deliver_at_time: self.deliver_at_ms.map(|ms| i64::try_from(ms).unwrap_or(i64::MAX)),
            ..MessageMetadata::default()
        }
    }

    #[inline]
    fn pack_as(&self, metadata: &MessageMetadata, body: &[u8]) -> PayloadBlock {
        let Some(Native { protocol, bytes }) = &self.native else { return PayloadBlock::build(metadata, body) };
        let field = protocol.field() as u32;
        let mut encoded =
            Vec::with_capacity(metadata.encoded_len() + prost::encoding::bytes::encoded_len(field, bytes));
        metadata.encode_raw(&mut encoded);
        prost::encoding::bytes::encode(field, bytes, &mut encoded);
        PayloadBlock::build_encoded(&encoded, body)
    }
}

/// Returns the wall-clock time in Unix milliseconds.
pub fn now_ms() -> u64 {
    clock::unix_ms()
}

pub(crate) fn unix_ms(time: SystemTime) -> u64 {
    u64::try_from(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis()).unwrap_or(u64::MAX)
}
