//! An entry as readers see it.

use std::ops::Range;

use bytes::Bytes;
use pulsar_proto::proto::BrokerEntryMetadata;
use pulsar_proto::{EntryFacts, entry_metadata};

use crate::position::Position;

/// A confirmed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub position: Position,
    /// The stored bytes: broker entry metadata, if any, followed by the client's block.
    pub data: Bytes,
    /// The header fields parsed from `data`.
    pub facts: EntryFacts,
}

impl Entry {
    /// Creates an entry from its stored bytes, and parses its `facts`.
    #[must_use]
    pub fn new(position: Position, data: Bytes) -> Entry {
        Entry { position, facts: EntryFacts::of(&data), data }
    }

    /// The client's block (`0e01 crc metadata payload`), without broker entry metadata.
    #[must_use]
    pub fn payload(&self) -> Bytes {
        self.data.slice(self.facts.block_at as usize..)
    }

    /// The indexes of the entry's messages, or `None` if it was stored without an index.
    #[must_use]
    #[inline]
    pub fn indexes(&self) -> Option<Range<u64>> {
        let end = self.broker_metadata()?.index?.checked_add(1)?;
        Some(end.saturating_sub(u64::from(self.facts.messages))..end)
    }

    /// When the broker stored the entry, in Unix milliseconds. Unlike the publish time, no client can set it. Pulsar
    /// stores none by default.
    #[must_use]
    #[inline]
    pub fn stored_ms(&self) -> Option<u64> {
        self.broker_metadata()?.broker_timestamp
    }

    /// Returns the broker entry metadata, or `None` if it is absent or cannot be decoded.
    ///
    /// This runs for every delivery, so it first tries the layout of all known writers: a timestamp of six bytes, and
    /// then the index as the last field.
    #[must_use]
    #[inline(always)]
    pub fn broker_metadata(&self) -> Option<BrokerEntryMetadata> {
        let prefix = self.data.get(..self.facts.block_at as usize)?;
        if let [_, _, _, _, _, _, 0x08, a, b, c, d, e, f @ 0..0x80, 0x10, index @ ..] = prefix
            && a & b & c & d & e >= 0x80
            && index.iter().position(|byte| *byte < 0x80).is_some_and(|last| last + 1 == index.len())
        {
            let varint = |bytes: &[u8]| bytes.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f));
            let broker_timestamp = Some(varint(&[*a, *b, *c, *d, *e, *f]));
            return Some(BrokerEntryMetadata { broker_timestamp, index: Some(varint(index)) });
        }
        entry_metadata::peek(&self.data).ok().flatten()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use pulsar_proto::entry_metadata::EntryPrefix;

    use super::*;

    proptest! {
        #[test]
        fn the_index_and_the_time_are_read_as_they_were_written(time: u64, time_shift in 0..40u32, index: u64, shift in 1..64u32) {
            let index = index >> shift;
            let data = [EntryPrefix::new(time >> time_shift, index).as_bytes(), b"block"].concat();
            let entry = Entry::new(Position::EARLIEST, data.into());
            prop_assert_eq!(entry.indexes(), Some(index..index + 1));
            prop_assert_eq!(entry.broker_metadata().unwrap().broker_timestamp, Some(time >> time_shift));
        }
    }
}
