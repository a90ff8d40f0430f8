//! The subscriptions and assignments that classic consumers exchange through the coordinator as opaque bytes.
//!
//! Both start with a version, and later versions only add fields at the end.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::format::FormatError;
use crate::format::wire::{Reader, Writer};

/// The protocol type of groups whose members are consumers.
pub const PROTOCOL_TYPE: &str = "consumer";

/// Partition indexes by the name of their topic, as the client writes it.
pub type NamedPartitions = BTreeMap<String, BTreeSet<i32>>;

/// The metadata with which a consumer joins.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Subscription {
    pub topics: BTreeSet<String>,
    /// What a cooperative consumer keeps during the rebalance.
    pub owned: NamedPartitions,
}

/// What the leader has decided for one consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DecodedAssignment {
    pub partitions: NamedPartitions,
    /// The assignor has added data of its own, as that of Kafka Streams does.
    pub has_user_data: bool,
}

impl Subscription {
    pub fn decode(bytes: &[u8]) -> Result<Self, FormatError> {
        let mut reader = Reader::new(bytes);
        let version = reader.i16()?;
        let topics = reader.list(Reader::string)?;
        reader.nullable_bytes()?;
        let owned = if version >= 1 { read_partitions(&mut reader)? } else { NamedPartitions::new() };
        Ok(Self { topics, owned })
    }

    /// Returns whether the encoded assignment takes away a partition that the consumer owned when it joined.
    pub(crate) fn has_to_revoke(&self, assignment: &[u8]) -> bool {
        let Ok(DecodedAssignment { partitions, .. }) = decode_assignment(assignment) else { return false };
        let is_kept = |topic, index| partitions.get(topic).is_some_and(|kept: &BTreeSet<i32>| kept.contains(index));
        self.owned.iter().any(|(topic, indexes)| indexes.iter().any(|index| !is_kept(topic, index)))
    }

    /// Encodes version 1, without user data.
    pub fn encode(&self) -> Bytes {
        let mut writer = Writer::versioned(1);
        writer.list(self.topics.iter(), |writer, topic| writer.string(topic));
        writer.i32(-1);
        write_partitions(&mut writer, &self.owned);
        writer.finish()
    }
}

/// No bytes at all are an empty assignment.
pub fn decode_assignment(bytes: &[u8]) -> Result<DecodedAssignment, FormatError> {
    if bytes.is_empty() {
        return Ok(DecodedAssignment::default());
    }
    let mut reader = Reader::new(bytes);
    reader.i16()?;
    let partitions = read_partitions(&mut reader)?;
    Ok(DecodedAssignment { partitions, has_user_data: !reader.nullable_bytes()?.is_empty() })
}

/// Encodes version 0, which every client reads, without user data.
pub fn encode_assignment(partitions: &NamedPartitions) -> Bytes {
    let mut writer = Writer::versioned(0);
    write_partitions(&mut writer, partitions);
    writer.i32(-1);
    writer.finish()
}

fn read_partitions(reader: &mut Reader<'_>) -> Result<NamedPartitions, FormatError> {
    reader.list(|reader| Ok((reader.string()?, reader.list(Reader::i32)?)))
}

fn write_partitions(writer: &mut Writer, partitions: &NamedPartitions) {
    writer.list(partitions.iter(), |writer, (topic, indexes)| {
        writer.string(topic);
        writer.list(indexes.iter(), |writer, index| writer.i32(*index));
    });
}
