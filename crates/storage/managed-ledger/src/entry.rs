//! An entry as readers see it.

use bytes::Bytes;
use pulsar_proto::proto::BrokerEntryMetadata;
use pulsar_proto::{EntryFacts, entry_metadata};

use crate::position::Position;

/// A confirmed entry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub position: Position,
    /// As stored: broker entry metadata (if any), then the client's block.
    pub data: Bytes,
    /// Of `data`.
    pub facts: EntryFacts,
}

impl Entry {
    #[must_use]
    pub fn new(position: Position, data: Bytes) -> Entry {
        Entry { position, facts: EntryFacts::of(&data), data }
    }

    /// The client's block (`0e01 crc metadata payload`), without broker entry metadata.
    #[must_use]
    pub fn payload(&self) -> Bytes {
        self.data.slice(self.facts.block_at as usize..)
    }

    /// The broker entry metadata, if the entry has any (that can be read).
    #[must_use]
    pub fn broker_metadata(&self) -> Option<BrokerEntryMetadata> {
        entry_metadata::peek(&self.data).ok().flatten()
    }
}
