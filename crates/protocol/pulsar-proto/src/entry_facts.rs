//! The metadata fields that the broker needs to dispatch a stored entry, parsed once for all subscriptions.

use std::hash::{DefaultHasher, Hash, Hasher};

use crate::entry_metadata::prefix_len;
use crate::frame::metadata_range;
use crate::hash::murmur3;
use crate::message_metadata::MetadataPeek;
use crate::wire::Field;

/// The dispatch-relevant metadata of one entry. It is the same for every subscription, is built without allocating, and
/// is cheap to copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryFacts {
    /// The number of messages in the entry; at least 1.
    pub messages: u32,
    /// The byte offset of the client's payload block, which follows the broker entry metadata.
    pub block_at: u32,
    /// The publish time by the producer's clock, or `None` if the entry cannot be parsed.
    pub publish_time_ms: Option<u64>,
    /// The earliest delivery time, in Unix milliseconds.
    pub deliver_at_ms: Option<u64>,
    /// Set if the entry is one chunk of a larger message.
    pub chunk: Option<Chunk>,
    /// Whether the payload is a batch. A batch may hold a single message.
    pub is_batch: bool,
    /// Whether the entry is a marker, which brokers use internally and never deliver to consumers.
    pub is_marker: bool,
    /// Whether the entry belongs to a transaction and is therefore valid only if that transaction commits.
    pub is_transactional: bool,
    /// Whether the producer has named a version of the topic's schema.
    pub has_schema_version: bool,
}

/// One chunk of a message that was too large for a single entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// A hash of the chunked message's UUID. It is comparable only within one process.
    pub message: u64,
    pub is_last: bool,
}

/// The key used for an entry that cannot be parsed.
const NO_KEY: &[u8] = b"NONE_KEY";

impl EntryFacts {
    /// Parses a stored entry. An entry that cannot be parsed counts as one message, so that its consumer still learns
    /// that it exists.
    pub fn of(entry: &[u8]) -> EntryFacts {
        let block_at = prefix_len(entry).unwrap_or(0);
        let unknown = EntryFacts {
            messages: 1,
            block_at: block_at as u32,
            publish_time_ms: None,
            deliver_at_ms: None,
            chunk: None,
            is_batch: false,
            is_marker: false,
            is_transactional: false,
            has_schema_version: false,
        };
        let Some(peek) = peek(&entry[block_at..]) else { return unknown };
        EntryFacts {
            messages: peek.messages(),
            // Clients write a signed timestamp. A time before 1970 must sort first instead of wrapping around to a huge
            // value.
            publish_time_ms: Some(u64::try_from(peek.publish_time_ms as i64).unwrap_or(0)),
            deliver_at_ms: peek.deliver_at_time_ms.and_then(|time| u64::try_from(time).ok()),
            chunk: match (peek.uuid, peek.chunk_id, peek.num_chunks_from_msg) {
                (Some(uuid), Some(index), Some(count)) => Some(Chunk::new(uuid, index, count)),
                _ => None,
            },
            is_batch: peek.is_batch(),
            is_marker: peek.marker_type.is_some(),
            is_transactional: peek.txnid_most_bits.is_some() && peek.txnid_least_bits.is_some(),
            has_schema_version: peek.schema_version.is_some(),
            ..unknown
        }
    }
}

impl Chunk {
    /// Describes chunk number `index` out of `count` chunks of the message with the given `uuid`.
    pub fn new(uuid: &str, index: i32, count: i32) -> Chunk {
        let mut hasher = DefaultHasher::new();
        uuid.hash(&mut hasher);
        Chunk { message: hasher.finish(), is_last: index >= count - 1 }
    }
}

/// Returns whether other logs rely on a client's block once it is confirmed: it is a marker, belongs to a transaction, or
/// is a copy from another cluster. A block that cannot be parsed counts as such.
pub fn is_relied_on(block: &[u8]) -> bool {
    peek(block).is_none_or(|peek| {
        peek.marker_type.is_some() || peek.txnid_most_bits.is_some() || peek.replicated_from.is_some()
    })
}

/// Returns the hash that selects the consumer of an entry on a Key_Shared subscription. It is not part of
/// [`EntryFacts`] because most subscriptions do not need it. Its lower 16 bits select the entry bucket.
pub fn key_hash(entry: &[u8]) -> u32 {
    let (block, mut bucket) = (&entry[prefix_len(entry).unwrap_or(0)..], None);
    let note_bucket = |field: Field<'_>| {
        if field.number == ENTRY_HASH_MIN {
            bucket = field.varint().ok().and_then(|hash| u16::try_from(hash).ok());
        }
    };
    let peek = metadata_range(block).ok().and_then(|range| MetadataPeek::parse_with(&block[range], note_bucket).ok());
    let Some(peek) = peek else { return murmur3(NO_KEY) };
    let hash = murmur3(&peek.sticky_key());
    // A V5 batch that begins without a key may go on with keys, so it must stay in their entry bucket.
    let bucket = bucket.filter(|_| peek.partition_key.is_none() && peek.ordering_key.is_none());
    bucket.map_or(hash, |bucket| hash & !0xffff | u32::from(bucket))
}

/// The metadata field that tells the entry bucket on a scalable topic.
const ENTRY_HASH_MIN: u32 = 33;

fn peek(block: &[u8]) -> Option<MetadataPeek<'_>> {
    MetadataPeek::parse(&block[metadata_range(block).ok()?]).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::PayloadBlock;
    use crate::entry_metadata::EntryPrefix;
    use crate::proto::MessageMetadata;

    fn plain() -> MessageMetadata {
        MessageMetadata {
            producer_name: "p".into(),
            sequence_id: 7,
            publish_time: 1_700_000_000_000,
            ..Default::default()
        }
    }

    #[test]
    fn facts_match_the_message_metadata() {
        let unknown = EntryFacts::of(b"whatever");
        let one = EntryFacts { publish_time_ms: Some(1_700_000_000_000), ..unknown };
        assert_eq!((unknown.messages, unknown.publish_time_ms, unknown.is_marker), (1, None, false));
        for (metadata, expected) in [
            (plain(), one),
            (
                MessageMetadata { num_messages_in_batch: Some(5), ..plain() },
                EntryFacts { messages: 5, is_batch: true, ..one },
            ),
            (MessageMetadata { num_messages_in_batch: Some(-5), ..plain() }, EntryFacts { is_batch: true, ..one }),
            (MessageMetadata { marker_type: Some(21), ..plain() }, EntryFacts { is_marker: true, ..one }),
            (
                MessageMetadata { txnid_most_bits: Some(0), txnid_least_bits: Some(0), ..plain() },
                EntryFacts { is_transactional: true, ..one },
            ),
            (
                MessageMetadata { schema_version: Some(vec![0; 8].into()), ..plain() },
                EntryFacts { has_schema_version: true, ..one },
            ),
            (MessageMetadata { deliver_at_time: Some(9), ..plain() }, EntryFacts { deliver_at_ms: Some(9), ..one }),
            (MessageMetadata { deliver_at_time: Some(-9), ..plain() }, one),
            (MessageMetadata { publish_time: -9i64 as u64, ..plain() }, EntryFacts { publish_time_ms: Some(0), ..one }),
            (
                MessageMetadata { uuid: Some("u".into()), chunk_id: Some(2), num_chunks_from_msg: Some(3), ..plain() },
                EntryFacts { chunk: Some(Chunk { is_last: true, ..Chunk::new("u", 0, 3) }), ..one },
            ),
        ] {
            let block = PayloadBlock::build(&metadata, b"payload").into_bytes();
            assert_eq!(EntryFacts::of(&block), expected, "{metadata:?}");
            let prefix = EntryPrefix::new(1, 2);
            let entry = [prefix.as_bytes(), &block].concat();
            let block_at = prefix.as_bytes().len() as u32;
            assert_eq!(EntryFacts::of(&entry), EntryFacts { block_at, ..expected }, "{metadata:?} with a prefix");
        }
    }

    #[test]
    fn key_hash_matches_pulsar() {
        for (metadata, key) in [
            (MessageMetadata { partition_key: Some("key-1".into()), ..plain() }, &b"key-1"[..]),
            (
                MessageMetadata {
                    partition_key: Some("x".into()),
                    ordering_key: Some(b"key".to_vec().into()),
                    ..plain()
                },
                b"key",
            ),
            (plain(), b"p-7"),
        ] {
            let entry = [EntryPrefix::new(1, 2).as_bytes(), PayloadBlock::build(&metadata, b"").bytes()].concat();
            assert_eq!(key_hash(&entry), murmur3(key), "{metadata:?}");
        }
        assert_eq!(key_hash(b"whatever"), murmur3(b"NONE_KEY"));
    }
}
