//! The entries of a system log.
//!
//! An entry is an ordinary Pulsar batch with one message for each record. The message's key is the record's key in
//! Base64, as Pulsar's clients write binary keys, and a tombstone has a null value.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use prost::Message as _;
use pulsar_proto::batch::{BatchBuilder, BatchReader};
use pulsar_proto::compression::decompress;
use pulsar_proto::frame::PayloadBlock;
use pulsar_proto::proto::{MessageMetadata, SingleMessageMetadata};
use topics::Publish;

use super::{LogRecord, MAX_BATCH_BYTES};

/// The key of the message that a writer appends when it opens the log. It is not Base64, so no record has it. The
/// message has a value, the broker's id, so that compaction cannot remove it before the replay has reached it.
const WRITER_KEY: &str = "hulse.writer";

/// An upper bound of what a message takes in a batch besides its key and value.
const MESSAGE_OVERHEAD_BYTES: usize = 32;

/// An entry that is being filled with batches of records.
#[derive(Default)]
pub(super) struct NextEntry {
    messages: BatchBuilder,
    last_batch: u64,
    /// The sum of the records' sizes, as [`size_of`] counts them.
    bytes: usize,
}

impl NextEntry {
    /// Returns the first entry of a new writer.
    pub(super) fn opening(broker_id: &str) -> Self {
        let mut entry = Self::default();
        let metadata = SingleMessageMetadata { partition_key: Some(WRITER_KEY.to_owned()), ..Default::default() };
        entry.messages.push(metadata, format!("opened by {broker_id}").as_bytes());
        entry
    }

    pub(super) fn add(&mut self, batch: u64, records: &[LogRecord]) {
        self.last_batch = batch;
        for record in records {
            let metadata = SingleMessageMetadata {
                partition_key: Some(BASE64.encode(&record.key)),
                partition_key_b64_encoded: Some(true),
                null_value: record.value.is_none().then_some(true),
                ..Default::default()
            };
            self.messages.push(metadata, record.value.as_deref().unwrap_or_default());
            self.bytes += size_of(record);
        }
    }

    pub(super) fn last_batch(&self) -> u64 {
        self.last_batch
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn into_publish(self, producer_name: &str, publish_time: u64) -> Publish {
        let (messages, sequence_id) = (self.messages.count(), self.last_batch);
        let batch = self.messages.finish();
        let metadata = MessageMetadata {
            producer_name: producer_name.to_owned(),
            sequence_id,
            publish_time,
            num_messages_in_batch: Some(messages as i32),
            uncompressed_size: Some(batch.len() as u32),
            ..MessageMetadata::default()
        };
        Publish { messages, ..Publish::single(sequence_id, PayloadBlock::build(&metadata, &batch).into_bytes()) }
    }
}

/// Returns an upper bound of the bytes that the record takes in an entry.
pub(super) fn size_of(record: &LogRecord) -> usize {
    MESSAGE_OVERHEAD_BYTES + record.key.len() * 4 / 3 + record.value.as_ref().map_or(0, Bytes::len)
}

/// Passes the records of an entry to `replay`, and returns the number of permits that the entry has used. Messages that
/// are not batched, compressed or without a key are understood too, because Kafka-on-Pulsar writes them.
pub(super) fn read(entry: Bytes, replay: &mut impl FnMut(LogRecord) -> Result<(), String>) -> Result<u32, String> {
    let block = PayloadBlock::parse(entry).map_err(text)?;
    let metadata = MessageMetadata::decode(block.metadata().map_err(text)?).map_err(text)?;
    let (stored, size) = (block.payload().map_err(text)?, metadata.uncompressed_size() as usize);
    let payload = decompress(metadata.compression(), &stored, size, 2 * MAX_BATCH_BYTES).map_err(text)?;
    let mut message = |key: Option<&str>, is_base64: bool, value: Bytes| {
        let Some(key) = key.filter(|key| *key != WRITER_KEY) else { return Ok(()) };
        let key = if is_base64 { BASE64.decode(key).map_err(text)? } else { key.as_bytes().to_vec() };
        // The value is copied, because a slice that the caller keeps would keep the whole entry alive.
        replay(LogRecord { key: key.into(), value: (!value.is_empty()).then(|| Bytes::copy_from_slice(&value)) })
    };
    let Some(count) = metadata.num_messages_in_batch else {
        message(metadata.partition_key.as_deref(), metadata.partition_key_b64_encoded(), payload)?;
        return Ok(1);
    };
    let count = u32::try_from(count).map_err(text)?;
    for batched in BatchReader::new(payload, count) {
        let batched = batched.map_err(text)?;
        if !batched.metadata.compacted_out() {
            let single = &batched.metadata;
            message(single.partition_key.as_deref(), single.partition_key_b64_encoded(), batched.body)?;
        }
    }
    Ok(count.max(1))
}

fn text(error: impl std::fmt::Display) -> String {
    error.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn golden_bytes() {
        let records = [
            LogRecord { key: Bytes::from_static(b"\x00\xff"), value: Some(Bytes::from_static(b"v")) },
            LogRecord { key: Bytes::from_static(b"k"), value: None },
        ];
        let mut entry = NextEntry::default();
        entry.add(7, &records);
        let bound = entry.bytes();
        let stored = entry.into_publish("p", 1).payload;
        let batch = PayloadBlock::parse(stored.clone()).unwrap().payload().unwrap();
        assert_eq!(batch, &b"\0\0\0\x0a\x12\x04AP8=\x18\x01\x30\x01v\0\0\0\x0c\x12\x04aw==\x18\0\x30\x01\x48\x01"[..]);
        assert!(batch.len() <= bound);
        let mut replayed = Vec::new();
        let mut keep = |record| {
            replayed.push(record);
            Ok(())
        };
        assert_eq!(read(stored, &mut keep), Ok(2));
        assert_eq!(replayed, records);
    }
}
