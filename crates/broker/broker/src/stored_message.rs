//! A stored entry, decoded for the admin API (peek, examine, get message by id).

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use kafka_records::PlainEntry;
use managed_ledger::{Entry, Position};
use prost::Message as _;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::message_metadata::MetadataPeek;
use pulsar_proto::proto::MessageMetadata;
use schemas::Translator;

/// A stored entry, decoded into metadata and payload.
#[derive(Clone, Debug)]
pub struct StoredMessage {
    pub position: Position,
    /// The entry as it is stored, which also has the fields that `metadata` does not know.
    pub entry: Bytes,
    pub metadata: MessageMetadata,
    /// The broker's timestamp, in Unix milliseconds.
    pub broker_timestamp_ms: Option<u64>,
    /// The message index of the entry's last message.
    pub index: Option<u64>,
    /// Stored size of the block that the client sent, excluding its metadata.
    pub stored_bytes: usize,
    /// The decompressed payload. A batch is not unpacked, and an encrypted payload is left as it is.
    pub payload: Bytes,
    /// True if the entry's transaction was aborted.
    pub is_aborted: bool,
    /// True if the entry belongs to an open transaction, or comes after a message that does.
    pub is_held_back: bool,
}

impl StoredMessage {
    /// Changes the payload and the schema version to those that a consumer with a schema gets.
    pub async fn translate(&mut self, translator: &Arc<Translator>) -> Result<(), BrokerError> {
        let plain = MessageMetadata { compression: None, ..self.metadata.clone() };
        let entry = translator.clone().for_pulsar(PayloadBlock::build(&plain, &self.payload).into_bytes()).await?;
        // The translator compresses only an entry that outgrows the limit on messages, which is then shown as it is.
        if let Ok(block) = PayloadBlock::parse(entry)
            && let (Ok(Ok(metadata)), Ok(payload)) = (block.metadata().map(MessageMetadata::decode), block.payload())
            && metadata.compression.is_none()
        {
            self.metadata = MessageMetadata { compression: self.metadata.compression, ..metadata };
            self.payload = payload;
        }
        Ok(())
    }

    /// Decodes an entry. Fails with `Metadata` if it is corrupt.
    pub(super) fn of(entry: &Entry, max_bytes: usize) -> Result<Self, BrokerError> {
        let corrupt = |why: String| {
            BrokerError::new(BrokerErrorKind::Metadata, format!("cannot decode entry {}: {why}", entry.position))
        };
        let broker = entry.broker_metadata();
        let block = PayloadBlock::parse(entry.payload()).map_err(|error| corrupt(error.to_string()))?;
        let metadata = block.metadata().map_err(|error| corrupt(error.to_string()))?;
        let stored_bytes = block.bytes().len() - metadata.len();
        let (metadata, payload) = match MetadataPeek::parse(metadata) {
            Ok(peek) if !peek.encrypted => {
                let plain = PlainEntry::of(&block, &peek, max_bytes).map_err(|error| corrupt(error.to_string()))?;
                (plain.metadata, plain.payload)
            }
            Ok(_) | Err(_) => (metadata.into(), block.payload().map_err(|error| corrupt(error.to_string()))?),
        };
        let metadata = MessageMetadata::decode(&*metadata).map_err(|error| corrupt(error.to_string()))?;
        Ok(Self {
            position: entry.position,
            entry: entry.data.clone(),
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
