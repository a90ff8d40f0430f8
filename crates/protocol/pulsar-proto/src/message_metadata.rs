//! Reads the message metadata fields that the broker needs, without building a full `MessageMetadata`.

use std::borrow::Cow;

use crate::frame::metadata_range;
use crate::proto::CompressionType;
use crate::wire::{Field, Reader, WireError};

/// An error from parsing message metadata.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MetadataError {
    #[error("message metadata without the required field {field}")]
    NoField { field: &'static str },
    #[error("cannot parse message metadata: {0}")]
    Wire(#[from] WireError),
}

/// The fields of a `MessageMetadata` that determine how a broker treats the message. They borrow from the input, so
/// parsing does not allocate.
///
/// Ids and timestamps keep their wire types. A field is `None` if it is absent from the metadata.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MetadataPeek<'a> {
    pub producer_name: &'a str,
    pub sequence_id: u64,
    pub highest_sequence_id: Option<u64>,
    pub publish_time_ms: u64,
    pub event_time_ms: Option<u64>,
    /// If present (even with the value 1), the payload is a batch.
    pub num_messages_in_batch: Option<i32>,
    pub partition_key: Option<&'a str>,
    pub partition_key_b64_encoded: bool,
    pub ordering_key: Option<&'a [u8]>,
    pub deliver_at_time_ms: Option<i64>,
    /// If present, the message is a broker-internal marker that is never delivered.
    pub marker_type: Option<i32>,
    pub txnid_least_bits: Option<u64>,
    pub txnid_most_bits: Option<u64>,
    pub replicated_from: Option<&'a str>,
    /// Whether the payload, including its batch structure, is encrypted.
    pub encrypted: bool,
    pub compression: CompressionType,
    pub uncompressed_size_bytes: u32,
    /// Whether the message is a tombstone (has a null value).
    pub null_value: bool,
    pub schema_version: Option<&'a [u8]>,
    pub uuid: Option<&'a str>,
    pub chunk_id: Option<i32>,
    pub num_chunks_from_msg: Option<i32>,
}

/// Returns the delivery delay of the message in a payload block: its delivery time minus its publish time, both by the
/// producer's clock.
pub fn delay_of(block: &[u8]) -> Option<std::time::Duration> {
    let peek = MetadataPeek::parse(&block[metadata_range(block).ok()?]).ok()?;
    let due_ms = u64::try_from(peek.deliver_at_time_ms?).ok()?;
    due_ms.checked_sub(peek.publish_time_ms).map(std::time::Duration::from_millis)
}

impl<'a> MetadataPeek<'a> {
    /// Reads an encoded `MessageMetadata`.
    pub fn parse(metadata: &'a [u8]) -> Result<Self, MetadataError> {
        Self::parse_with(metadata, |_| {})
    }

    /// Like [`Self::parse`], and passes the remaining fields to `other`.
    #[inline]
    pub fn parse_with(metadata: &'a [u8], mut other: impl FnMut(Field<'a>)) -> Result<Self, MetadataError> {
        let mut peek = MetadataPeek::default();
        let (mut producer_name, mut sequence_id, mut publish_time_ms) = (None, None, None);
        let mut reader = Reader::new(metadata);
        while let Some(field) = reader.next_field()? {
            match field.number {
                1 => producer_name = Some(field.str()?),
                2 => sequence_id = Some(field.varint()?),
                3 => publish_time_ms = Some(field.varint()?),
                5 => peek.replicated_from = Some(field.str()?),
                6 => peek.partition_key = Some(field.str()?),
                8 => peek.compression = CompressionType::try_from(field.int32()?).unwrap_or_default(),
                9 => peek.uncompressed_size_bytes = field.varint()? as u32,
                11 => peek.num_messages_in_batch = Some(field.int32()?),
                12 => peek.event_time_ms = Some(field.varint()?),
                13 => peek.encrypted = true,
                16 => peek.schema_version = Some(field.bytes()?),
                17 => peek.partition_key_b64_encoded = field.varint()? != 0,
                18 => peek.ordering_key = Some(field.bytes()?),
                19 => peek.deliver_at_time_ms = Some(field.varint()? as i64),
                20 => peek.marker_type = Some(field.int32()?),
                22 => peek.txnid_least_bits = Some(field.varint()?),
                23 => peek.txnid_most_bits = Some(field.varint()?),
                24 => peek.highest_sequence_id = Some(field.varint()?),
                25 => peek.null_value = field.varint()? != 0,
                26 => peek.uuid = Some(field.str()?),
                27 => peek.num_chunks_from_msg = Some(field.int32()?),
                29 => peek.chunk_id = Some(field.int32()?),
                _ => other(field),
            }
        }
        peek.producer_name = producer_name.ok_or(MetadataError::NoField { field: "producer_name" })?;
        peek.sequence_id = sequence_id.ok_or(MetadataError::NoField { field: "sequence_id" })?;
        peek.publish_time_ms = publish_time_ms.ok_or(MetadataError::NoField { field: "publish_time" })?;
        Ok(peek)
    }

    /// Returns the number of messages in the entry. The result is at least 1, even if the metadata claims fewer.
    pub fn messages(&self) -> u32 {
        self.num_messages_in_batch.map_or(1, |count| u32::try_from(count).unwrap_or(1).max(1))
    }

    /// Returns whether the payload, once decrypted and decompressed, is a batch. A batch may hold a single message.
    pub fn is_batch(&self) -> bool {
        self.num_messages_in_batch.is_some()
    }

    /// Returns the key that selects the consumer on a Key_Shared subscription: the ordering key, else the partition key
    /// (decoded if it is base64), else the producer name and sequence id.
    pub fn sticky_key(&self) -> Cow<'a, [u8]> {
        match (self.ordering_key, self.partition_key) {
            (Some(key), _) => Cow::Borrowed(key),
            (None, Some(key)) if self.partition_key_b64_encoded => match decode_base64(key.as_bytes()) {
                Some(decoded) => Cow::Owned(decoded),
                // The key is flagged as base64 but is not valid base64. Any key will do as long as it is deterministic.
                None => Cow::Borrowed(key.as_bytes()),
            },
            (None, Some(key)) => Cow::Borrowed(key.as_bytes()),
            (None, None) => Cow::Owned(format!("{}-{}", self.producer_name, self.sequence_id as i64).into_bytes()),
        }
    }
}

/// Decodes base64 with the standard alphabet and optional padding.
fn decode_base64(text: &[u8]) -> Option<Vec<u8>> {
    let text = text.strip_suffix(b"==").or_else(|| text.strip_suffix(b"=")).unwrap_or(text);
    let mut out = Vec::with_capacity(text.len() / 4 * 3 + 2);
    for group in text.chunks(4) {
        let mut bits = 0u32;
        for byte in group {
            let value = match byte {
                b'A'..=b'Z' => byte - b'A',
                b'a'..=b'z' => byte - b'a' + 26,
                b'0'..=b'9' => byte - b'0' + 52,
                b'+' => 62,
                b'/' => 63,
                _ => return None,
            };
            bits = bits << 6 | u32::from(value);
        }
        let bytes = (bits << (6 * (4 - group.len()))).to_be_bytes();
        match group.len() {
            1 => return None,
            len => out.extend_from_slice(&bytes[1..len]),
        }
    }
    Some(out)
}

#[cfg(test)]
#[path = "message_metadata_tests.rs"]
mod tests;
