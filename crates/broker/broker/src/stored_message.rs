//! A stored entry as operators look at it.

use broker_types::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use managed_ledger::{Entry, Position};
use prost::Message as _;
use pulsar_proto::compression::decompress;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;

/// An entry taken apart.
#[derive(Clone, Debug)]
pub struct StoredMessage {
    pub position: Position,
    pub metadata: MessageMetadata,
    /// Unix milliseconds by the broker's clock.
    pub broker_timestamp_ms: Option<u64>,
    /// Of the entry's last message.
    pub index: Option<u64>,
    /// Of the client's block as it is stored, but for its metadata.
    pub stored_bytes: usize,
    /// Decompressed; a batch is still packed. Encrypted ones stay as they are.
    pub payload: Bytes,
    /// Its transaction is.
    pub is_aborted: bool,
    /// It belongs to an open transaction, or lies behind a message that does.
    pub is_held_back: bool,
}

impl StoredMessage {
    /// `Metadata` for an entry that cannot be understood.
    pub(super) fn of(entry: &Entry, max_bytes: usize) -> Result<Self, BrokerError> {
        let damaged = |why: String| {
            BrokerError::new(BrokerErrorKind::Metadata, format!("cannot understand entry {}: {why}", entry.position))
        };
        let broker = entry.broker_metadata();
        let block = PayloadBlock::parse(entry.payload()).map_err(|error| damaged(error.to_string()))?;
        let metadata = block.metadata().map_err(|error| damaged(error.to_string()))?;
        let stored_bytes = block.bytes().len() - metadata.len();
        let metadata = MessageMetadata::decode(metadata).map_err(|error| damaged(error.to_string()))?;
        let stored = block.payload().map_err(|error| damaged(error.to_string()))?;
        let payload = if metadata.encryption_keys.is_empty() {
            let size = metadata.uncompressed_size() as usize;
            decompress(metadata.compression(), &stored, size, max_bytes).map_err(|error| damaged(error.to_string()))?
        } else {
            stored
        };
        Ok(Self {
            position: entry.position,
            broker_timestamp_ms: broker.as_ref().and_then(|broker| broker.broker_timestamp),
            index: broker.and_then(|broker| broker.index),
            metadata,
            stored_bytes,
            payload,
            is_aborted: false,
            is_held_back: false,
        })
    }
}
