//! An entry as readers see it.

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

    /// Returns the broker entry metadata, or `None` if it is absent or cannot be decoded.
    #[must_use]
    pub fn broker_metadata(&self) -> Option<BrokerEntryMetadata> {
        entry_metadata::peek(&self.data).ok().flatten()
    }
}
