//! Entries that hold a compressed Kafka batch as it was produced, and their conversion for all other readers. This is a
//! stored format.
//!
//! | Part of the payload block | Content |
//! |--|--|
//! | first field of the metadata | [`AsProduced`](pulsar_proto::HulseField::AsProduced) with the version, which is 1 |
//! | second field | the property `entry.format=kafka`, so that every reader of that format reads this one too |
//! | other fields | those of the equivalent Pulsar batch, with its key and `uncompressed_size`, but no `compression` |
//! | payload | the batch, with the base offset -1 and the true highest timestamp |
//!
//! Any producer can write these fields. An entry that is not what they say is treated like any other Pulsar entry.

use std::borrow::Cow;

use bytes::Bytes;
use pulsar_proto::PayloadBlock;
use pulsar_proto::compression::contexts::{Deflate, write_deflated};
use pulsar_proto::compression::{DecompressError, compress, decompress};
use pulsar_proto::entry_metadata::prefix_len;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::CompressionType;

use crate::fields::entry;
use crate::to_entry::{Protobuf as _, message_bytes, put_message};
use crate::{Batch, buffers, stored};

/// The first two fields. They have a fixed place, so that delivering any other entry costs only a comparison.
pub(crate) const MARK: &[u8] = b"\xf0\x3e\x01\x22\x15\x0a\x0centry.format\x12\x05kafka";

/// The largest `uncompressed_size` of this format.
pub(crate) const MAX_PLAIN_BYTES: usize = 8 << 20;

/// The decompressed records take at most this many times `uncompressed_size`. Usually they are the smaller.
pub(crate) const MAX_RECORDS_RATIO: usize = 2;

/// The magic, the checksum and the size of the metadata.
const BLOCK_HEAD_BYTES: usize = 10;

/// An entry in Pulsar's format with its payload decompressed, whichever way it is stored.
pub struct PlainEntry<'a> {
    /// The encoded `MessageMetadata`, which names `compression`.
    pub metadata: Cow<'a, [u8]>,
    pub compression: CompressionType,
    pub payload: Bytes,
}

/// Whether an entry, with or without broker entry metadata, needs [`to_pulsar`] before a Pulsar client or broker gets it.
#[inline]
pub fn is_as_produced(entry: &[u8]) -> bool {
    entry.get(prefix_len(entry).unwrap_or(0) + BLOCK_HEAD_BYTES..).is_some_and(|metadata| metadata.starts_with(MARK))
}

/// For an entry that is stored as produced, returns about how many bytes [`to_pulsar`] decompresses and compresses.
pub fn conversion_bytes(entry: &Bytes) -> Option<usize> {
    if !is_as_produced(entry) {
        return None;
    }
    let peek = MetadataPeek::parse(stored::split(entry)?.0).ok()?;
    Some(entry.len().max(peek.uncompressed_size_bytes as usize))
}

/// Converts a payload block that is stored as produced to a Pulsar batch with the same codec. Returns any other as it is.
pub fn to_pulsar(stored: Bytes) -> Bytes {
    let Ok(block) = PayloadBlock::parse(stored.clone()) else { return stored };
    let Some(plain) = PlainEntry::converted(&block) else { return stored };
    let payload = match plain.compression {
        // The default level would take several times as long as all the rest.
        CompressionType::Zlib => {
            let mut out = Vec::new();
            write_deflated(Deflate::FastZlib, &plain.payload, &mut out);
            out.into()
        }
        codec => compress(codec, &plain.payload),
    };
    PayloadBlock::build_encoded(&plain.metadata, &payload).into_bytes()
}

impl<'a> PlainEntry<'a> {
    /// Decompresses a block that is not encrypted into at most `limit_bytes`. `peek` is its metadata.
    pub fn of(block: &'a PayloadBlock, peek: &MetadataPeek<'_>, limit_bytes: usize) -> Result<Self, DecompressError> {
        let uncompressed_bytes = peek.uncompressed_size_bytes as usize;
        if is_as_produced(block.bytes()) && uncompressed_bytes > limit_bytes {
            return Err(DecompressError::TooLarge { uncompressed_bytes, limit_bytes });
        }
        if let Some(converted) = Self::converted(block) {
            return Ok(converted);
        }
        let stored = block.payload().unwrap_or_default();
        let payload = decompress(peek.compression, &stored, uncompressed_bytes, limit_bytes)?;
        Ok(Self { metadata: block.metadata().unwrap_or_default().into(), compression: peek.compression, payload })
    }

    fn converted(block: &PayloadBlock) -> Option<Self> {
        let fields = block.metadata().ok()?.strip_prefix(MARK)?;
        // A corrupt entry must not get a new checksum.
        block.verify().ok()?;
        let peek = MetadataPeek::parse(fields).ok()?;
        let plain_bytes = Some(peek.uncompressed_size_bytes as usize).filter(|bytes| *bytes <= MAX_PLAIN_BYTES)?;
        let stored = block.payload().ok().filter(|_| peek.is_batch())?;
        let batch = Batch::parse_produced(&stored).ok().filter(|batch| batch.header.count == peek.messages())?;
        let records = batch.decompress(MAX_RECORDS_RATIO * plain_bytes).ok()?;
        let mut messages = buffers::take(plain_bytes);
        for record in batch.header.records(&records) {
            let record = record.ok().filter(|record| messages.len() + message_bytes(record) <= plain_bytes)?;
            put_message(&record, &mut messages);
        }
        buffers::recycle(records);
        let compression = batch.header.codec.for_pulsar();
        let mut metadata = fields.to_vec();
        metadata.number(entry::COMPRESSION, compression as u64);
        (messages.len() == plain_bytes).then(|| Self {
            metadata: metadata.into(),
            compression,
            payload: buffers::freeze(messages),
        })
    }
}
