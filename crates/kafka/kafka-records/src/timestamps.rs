//! The timestamps of an entry, for retention and for the time index.

use bytes::Bytes;
use pulsar_proto::compression::decompress;
use pulsar_proto::proto::CompressionType;
use pulsar_proto::wire::Reader;

use crate::fields::{entry, single};
use crate::stored::{self, Message, Metadata};
use crate::{Batch, is_as_produced};

/// Returns the largest timestamp that a Kafka producer has given to a record of an entry, in Unix milliseconds.
///
/// The event times of Pulsar's producers do not count: applications choose their meaning and unit, and Pulsar's retention
/// ignores them. Neither does an entry that decompresses to more than `limit_bytes`.
pub fn largest_timestamp(entry: &Bytes, limit_bytes: usize) -> Option<i64> {
    let (encoded, payload) = stored::split(entry)?;
    let metadata = Metadata::parse(encoded).filter(|all| !all.has_append_time && !all.peek.encrypted)?;
    let peek = &metadata.peek;
    if is_as_produced(entry) {
        return Some(Batch::parse(&payload).ok()?.0.header.max_timestamp_ms);
    }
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

/// Returns the smallest and the largest timestamp that [`visit_timestamps`](crate::visit_timestamps) finds in an entry, or a
/// wider range. For a marker, the first is above the second.
///
/// It reads no payload. So it returns `None` for a batch that is compressed, malformed or in Kafka's format.
pub fn timestamp_range(entry: &Bytes) -> Option<[i64; 2]> {
    let (encoded, payload) = stored::split(entry)?;
    let metadata = Metadata::parse(encoded).filter(|all| !all.is_kafka_format)?;
    let (peek, publish_time_ms) = (&metadata.peek, metadata.publish_time_ms());
    let mut range = [i64::MAX, i64::MIN];
    let mut include = |own_ms: Option<i64>| {
        let time_ms = own_ms.filter(|_| !metadata.has_append_time).unwrap_or(publish_time_ms);
        range = [range[0].min(time_ms), range[1].max(time_ms)];
    };
    match peek.is_batch() {
        _ if peek.marker_type.is_some() => {}
        true if peek.uuid.is_some() => return None,
        true if !peek.encrypted && peek.compression != CompressionType::None => return None,
        true if !peek.encrypted => {
            let mut rest = &payload[..];
            for _ in 0..peek.messages() {
                include(Message::take(&mut rest)?.timestamp_ms);
            }
        }
        true | false => include(metadata.message(&[]).timestamp_ms),
    }
    Some(range)
}

fn has_field(encoded: &[u8], number: u32) -> bool {
    let mut fields = Reader::new(encoded);
    std::iter::from_fn(|| fields.next_field().ok()?).any(|field| field.number == number)
}
