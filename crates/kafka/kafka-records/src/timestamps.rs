//! The timestamps by which retention goes.

use bytes::Bytes;
use pulsar_proto::compression::decompress;
use pulsar_proto::wire::Reader;

use crate::Batch;
use crate::fields::{entry, single};
use crate::stored::{self, Message, Metadata};

/// Returns the largest timestamp that a Kafka producer has given to a record of an entry, in Unix milliseconds.
///
/// The event times of Pulsar's producers do not count: applications choose their meaning and unit, and Pulsar's retention
/// ignores them. Neither does an entry that decompresses to more than `limit_bytes`.
pub fn largest_timestamp(entry: &Bytes, limit_bytes: usize) -> Option<i64> {
    let (encoded, payload) = stored::split(entry)?;
    let metadata = Metadata::parse(encoded).filter(|all| !all.has_append_time && !all.peek.encrypted)?;
    let peek = &metadata.peek;
    if metadata.is_kafka_format {
        let (mut rest, mut room, mut largest) = (&payload[..], limit_bytes, None);
        // Not every producer fills in the largest timestamp in the header.
        while let Ok((batch, after)) = Batch::parse(rest) {
            let records = batch.decompress(room).ok()?;
            largest = largest.max(batch.header.records(&records).flatten().map(|record| record.timestamp_ms).max());
            (rest, room) = (after, room.checked_sub(records.len())?);
        }
        return largest;
    }
    if !peek.is_batch() {
        return metadata.message(&[]).timestamp_ms.filter(|_| has_field(encoded, entry::VALUE_HEAD));
    }
    let plain = decompress(peek.compression, &payload, peek.uncompressed_size_bytes as usize, limit_bytes).ok()?;
    let (size, first) = plain.split_first_chunk()?;
    // Only Pulsar's producers number their messages.
    if has_field(first.get(..u32::from_be_bytes(*size) as usize)?, single::SEQUENCE_ID) {
        return None;
    }
    let mut rest = &plain[..];
    let messages = (0..peek.messages()).map_while(|_| Message::take(&mut rest));
    messages.filter(|message| !message.is_compacted_out).filter_map(|message| message.timestamp_ms).max()
}

fn has_field(encoded: &[u8], number: u32) -> bool {
    let mut fields = Reader::new(encoded);
    std::iter::from_fn(|| fields.next_field().ok()?).any(|field| field.number == number)
}
