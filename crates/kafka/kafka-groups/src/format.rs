//! The records of the offsets topic. Keys and values start with a 16-bit version.
//!
//! | key version | after the group id | value | defined by |
//! |--:|---|---|---|
//! | 1 (0 is read too) | topic, partition | a committed offset; versions 0 to 4 are read, 4 is written | Kafka |
//! | 2 | | a classic group; versions 0 to 4 are read, 3 is written | Kafka |
//! | 1000 | topic, partition, producer id | a staged offset: its sequence, then a committed offset's value | Hulse |
//! | 1001 | | a KIP-848 group: its epoch and when that was raised | Hulse |
//! | 1002 | member id | a member of a KIP-848 group: [`ConsumerMember`] | Hulse |
//!
//! Kafka stages offsets in transactional batches, which Pulsar's compaction would let replace committed ones. Its
//! records for KIP-848 assume that all members see the same topics, which does not hold where rights and namespaces
//! differ.

pub(crate) mod envelope;
pub(crate) mod public;
pub(crate) mod wire;

use std::collections::BTreeMap;

use bytes::Bytes;

use self::wire::{Reader, Writer};
use crate::api::{Assignment, ClientInfo, ConsumerMember, Identity, Offset, Partition, Protocol, Topic, TopicId};
use crate::assignors::Assignor;
use crate::classic::{self, ClassicGroup};
use crate::committed::StoredOffset;
use crate::consumer::ConsumerGroup;
use crate::offsets::StagedOffset;

/// The longest string that can be stored.
pub const MAX_STRING_BYTES: usize = i16::MAX as usize;

/// The tagged fields of a committed offset. Kafka defines the first since 4.1, and the others are Hulse's.
const TOPIC_ID_TAG: u64 = 0;
const EXPIRE_TAG: u64 = 1000;
const COPY_TAG: u64 = 1001;

/// One message of the offsets topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub key: Bytes,
    /// `None` is a tombstone.
    pub value: Option<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FormatError {
    #[error("a record ends too early")]
    Truncated,
    #[error("{0}")]
    Invalid(&'static str),
    #[error("version {version} of a {of} is not known: a newer broker may have written it")]
    UnknownVersion { of: &'static str, version: i16 },
}

/// What a record of a group is about.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Key {
    Offset(Partition),
    Classic,
    Staged(Partition, i64),
    Consumer,
    Member(String),
}

impl Record {
    pub(crate) fn new(key: Bytes, value: &[u8], unix_ms: i64) -> Self {
        Self { value: Some(envelope::wrap(&key, value, unix_ms)), key }
    }

    /// Returns a record that changes nothing: the tombstone of a key that is never used.
    pub(crate) fn probe() -> Self {
        Self { key: Bytes::from_static(&[0x7f, 0xff]), value: None }
    }

    /// Returns the size that the record counts as in a batch of the system log.
    pub(crate) fn stored_bytes(&self) -> usize {
        32 + self.key.len() * 4 / 3 + self.value.as_ref().map_or(0, Bytes::len)
    }
}

impl Key {
    pub(crate) fn encode(&self, group: &str) -> Bytes {
        let mut writer = Writer::versioned(match self {
            Key::Offset(_) => 1,
            Key::Classic => 2,
            Key::Staged(..) => 1000,
            Key::Consumer => 1001,
            Key::Member(_) => 1002,
        });
        writer.string(group);
        if let Key::Offset(partition) | Key::Staged(partition, _) = self {
            writer.string(&partition.topic);
            writer.i32(partition.index);
        }
        match self {
            Key::Staged(_, producer_id) => writer.i64(*producer_id),
            Key::Member(id) => writer.string(id),
            Key::Offset(_) | Key::Classic | Key::Consumer => {}
        }
        writer.finish()
    }

    /// Returns the group id and the key.
    pub(crate) fn decode(bytes: &[u8]) -> Result<(String, Key), FormatError> {
        let reader = &mut Reader::new(bytes);
        let partition = |reader: &mut Reader<'_>| Ok(Partition { topic: reader.string()?, index: reader.i32()? });
        Ok(match reader.i16()? {
            0 | 1 => (reader.string()?, Key::Offset(partition(reader)?)),
            2 => (reader.string()?, Key::Classic),
            1000 => (reader.string()?, Key::Staged(partition(reader)?, reader.i64()?)),
            1001 => (reader.string()?, Key::Consumer),
            1002 => (reader.string()?, Key::Member(reader.string()?)),
            version => return Err(FormatError::UnknownVersion { of: "key", version }),
        })
    }
}

/// Returns the version of a value and a reader for the rest. Kafka's values are flexible from version 4.
fn open<'a>(value: &'a [u8], of: &'static str, latest: i16) -> Result<(i16, Reader<'a>), FormatError> {
    let mut reader = Reader::new(value);
    let version = reader.i16()?;
    reader.is_flexible = version >= 4;
    if (0..=latest).contains(&version) {
        Ok((version, reader))
    } else {
        Err(FormatError::UnknownVersion { of, version })
    }
}

pub(crate) fn encode_offset(stored: &StoredOffset) -> Bytes {
    let Offset { offset, leader_epoch, metadata, topic_id } = &stored.offset;
    let mut writer = Writer::versioned(4);
    writer.i64(*offset);
    writer.i32(*leader_epoch);
    writer.unsigned_varint(metadata.len() + 1);
    writer.raw(metadata.as_bytes());
    writer.i64(stored.commit_ms);
    writer.unsigned_varint(
        usize::from(*topic_id != 0) + usize::from(stored.expire_ms.is_some()) + usize::from(stored.is_copy),
    );
    let mut tagged = |tag: u64, value: &[u8]| {
        writer.unsigned_varint(tag as usize);
        writer.unsigned_varint(value.len());
        writer.raw(value);
    };
    if *topic_id != 0 {
        tagged(TOPIC_ID_TAG, &topic_id.to_be_bytes());
    }
    if let Some(expire_ms) = stored.expire_ms {
        tagged(EXPIRE_TAG, &expire_ms.to_be_bytes());
    }
    if stored.is_copy {
        tagged(COPY_TAG, &[]);
    }
    writer.finish()
}

pub(crate) fn decode_offset(value: &[u8]) -> Result<StoredOffset, FormatError> {
    let (version, mut reader) = open(value, "committed offset", 4)?;
    let offset = Offset {
        offset: reader.i64()?,
        leader_epoch: if version >= 3 { reader.i32()? } else { -1 },
        metadata: reader.string()?,
        topic_id: 0,
    };
    // Version 1 goes on with an expiry time. Kafka-on-Pulsar derives it from its configuration, so ours replaces it.
    let mut stored = StoredOffset { offset, commit_ms: reader.i64()?, expire_ms: None, is_copy: false };
    reader.tagged_fields(|tag, mut field| {
        match tag {
            TOPIC_ID_TAG => stored.offset.topic_id = field.uuid()?,
            EXPIRE_TAG => stored.expire_ms = Some(field.i64()?),
            COPY_TAG => stored.is_copy = true,
            _ => {}
        }
        Ok(())
    })?;
    Ok(stored)
}

pub(crate) fn encode_staged(staged: &StagedOffset) -> Bytes {
    let mut writer = Writer::versioned(0);
    writer.i64(staged.sequence);
    writer.raw(&encode_offset(&staged.stored));
    writer.finish()
}

pub(crate) fn decode_staged(value: &[u8]) -> Result<StagedOffset, FormatError> {
    let (_, mut reader) = open(value, "staged offset", 0)?;
    Ok(StagedOffset { sequence: reader.i64()?, stored: decode_offset(reader.rest())? })
}

pub(crate) fn encode_classic(group: &ClassicGroup) -> Bytes {
    let mut writer = Writer::versioned(3);
    writer.string(&group.protocol_type);
    writer.i32(group.generation);
    writer.nullable_string(group.protocol.as_deref());
    writer.nullable_string(group.stable_leader());
    writer.i64(group.changed_ms);
    writer.list(group.members.iter(), |writer, (id, member)| {
        writer.string(id);
        writer.nullable_string(member.instance_id.as_deref());
        writer.string(&member.client.id);
        writer.string(&member.client.host);
        writer.u32(member.rebalance_timeout_ms);
        writer.u32(member.session_timeout_ms);
        writer.bytes(&member.metadata(group.protocol.as_deref()));
        writer.bytes(&member.assignment);
    });
    writer.finish()
}

/// Versions before 2 do not say when the group became empty, and `fallback_ms` is used instead.
pub(crate) fn decode_classic(value: &[u8], fallback_ms: i64) -> Result<ClassicGroup, FormatError> {
    let (version, mut reader) = open(value, "classic group", 4)?;
    let (protocol_type, generation) = (reader.string()?, reader.i32()?);
    let (protocol, leader) = (reader.nullable_string()?, reader.nullable_string()?);
    let changed_ms = if version >= 2 { reader.i64()? } else { fallback_ms };
    let members = reader.list(|reader| {
        let id = reader.string()?;
        let instance_id = if version >= 3 { reader.nullable_string()? } else { None };
        let client = ClientInfo { id: reader.string()?, host: reader.string()? };
        let rebalance_timeout_ms = if version >= 1 { u32::try_from(reader.i32()?).ok() } else { None };
        let session_timeout_ms = reader.u32()?;
        let member = classic::Member {
            instance_id,
            client,
            session_timeout_ms,
            rebalance_timeout_ms: rebalance_timeout_ms.unwrap_or(session_timeout_ms),
            protocols: vec![Protocol { name: protocol.clone().unwrap_or_default(), metadata: reader.bytes()? }],
            assignment: reader.bytes()?,
            ..classic::Member::default()
        };
        reader.tagged_fields(|_, _| Ok(()))?;
        Ok((id, member))
    })?;
    Ok(ClassicGroup::restore(protocol_type, generation, protocol, leader, changed_ms, members))
}

pub(crate) fn encode_consumer(group: &ConsumerGroup) -> Bytes {
    let mut writer = Writer::versioned(0);
    writer.i32(group.epoch);
    writer.i64(group.changed_ms);
    writer.finish()
}

/// Returns the epoch and when it was raised.
pub(crate) fn decode_consumer(value: &[u8]) -> Result<(i32, i64), FormatError> {
    let (_, mut reader) = open(value, "consumer group", 0)?;
    Ok((reader.i32()?, reader.i64()?))
}

pub(crate) fn encode_member(member: &ConsumerMember) -> Bytes {
    let mut writer = Writer::versioned(0);
    writer.nullable_string(member.identity.instance_id.as_deref());
    writer.string(&member.client.id);
    writer.string(&member.client.host);
    writer.nullable_string(member.rack_id.as_deref());
    writer.u32(member.session_timeout_ms);
    writer.u32(member.heartbeat_interval_ms);
    writer.u32(member.rebalance_timeout_ms);
    writer.list(member.names.iter(), |writer, name| writer.string(name));
    writer.nullable_string(member.regex.as_deref());
    writer.nullable_string(member.assignor.map(Assignor::name));
    writer.list(member.topics.iter(), |writer, topic| {
        writer.string(&topic.name);
        writer.string(&topic.full_name);
        writer.uuid(topic.id);
        writer.u32(topic.partitions);
    });
    writer.list(member.protocols.iter(), |writer, protocol| {
        writer.string(&protocol.name);
        writer.bytes(&protocol.metadata);
    });
    writer.i32(member.epoch);
    writer.i32(member.previous_epoch);
    for partitions in [&member.target, &member.assigned, &member.revoking] {
        let mut by_topic = BTreeMap::<TopicId, Vec<i32>>::new();
        partitions.iter().for_each(|(topic, index)| by_topic.entry(*topic).or_default().push(*index));
        writer.list(by_topic.into_iter(), |writer, (topic, indexes)| {
            writer.uuid(topic);
            writer.list(indexes.into_iter(), Writer::i32);
        });
    }
    writer.finish()
}

pub(crate) fn decode_member(member_id: String, value: &[u8]) -> Result<ConsumerMember, FormatError> {
    let (_, mut reader) = open(value, "consumer group member", 0)?;
    let partitions = |reader: &mut Reader<'_>| -> Result<Assignment, FormatError> {
        let topics: Vec<(TopicId, Vec<i32>)> = reader.list(|reader| Ok((reader.uuid()?, reader.list(Reader::i32)?)))?;
        Ok(topics.iter().flat_map(|(topic, indexes)| indexes.iter().map(|index| (*topic, *index))).collect())
    };
    Ok(ConsumerMember {
        identity: Identity { member_id, instance_id: reader.nullable_string()? },
        client: ClientInfo { id: reader.string()?, host: reader.string()? },
        rack_id: reader.nullable_string()?,
        session_timeout_ms: reader.u32()?,
        heartbeat_interval_ms: reader.u32()?,
        rebalance_timeout_ms: reader.u32()?,
        names: reader.list(Reader::string)?,
        regex: reader.nullable_string()?,
        assignor: reader.nullable_string()?.as_deref().and_then(Assignor::parse),
        topics: reader.list(|reader| {
            Ok(Topic {
                name: reader.string()?,
                full_name: reader.string()?,
                id: reader.uuid()?,
                partitions: reader.u32()?,
            })
        })?,
        protocols: reader.list(|reader| Ok(Protocol { name: reader.string()?, metadata: reader.bytes()? }))?,
        epoch: reader.i32()?,
        previous_epoch: reader.i32()?,
        target: partitions(&mut reader)?,
        assigned: partitions(&mut reader)?,
        revoking: partitions(&mut reader)?,
    })
}
