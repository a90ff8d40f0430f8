//! The copy of an entry that is sent to another cluster. Only the metadata changes; the payload is not looked at.
//!
//! | field of `MessageMetadata` | in the copy |
//! |--|--|
//! | 5 `replicated_from` | the source cluster |
//! | 16 `schema_version` | the version that the same schema has in the remote cluster |
//! | 22, 23: the transaction id | removed |
//! | 1001 | the [`SourcePosition`] as three varints: epoch, ledger, entry. A fourth is the broker's timestamp of the original, if that has one. |
//! | 1002, 1003: the data of AMQP or MQTT | moved to the end |
//!
//! The last three are [`HulseField`]s. Pulsar's brokers and all clients skip them as unknown, so consumers see the
//! properties that the producer set and nothing else.

use bytes::{BufMut, BytesMut};
use managed_ledger::Position;
use prost::encoding::{self, DecodeContext, WireType};
use pulsar_proto::frame::{CHECKSUM_MAGIC, encode_payload_command};
use pulsar_proto::proto::CommandSend;
use pulsar_proto::wire::Reader;
use pulsar_proto::{HulseField, PayloadBlock};

/// An upper bound on the bytes by which a copy is larger than its original.
pub const COPY_OVERHEAD_BYTES: usize = 1024;

const REPLICATED_FROM: u32 = 5;
const REPLICATE_TO: u32 = 7;
const SCHEMA_VERSION: u32 = 16;
const MARKER_TYPE: u32 = 20;
const TXN_LEAST_BITS: u32 = 22;
const TXN_MOST_BITS: u32 = 23;
const SOURCE_POSITION: u32 = HulseField::SourcePosition as u32;
const AMQP: u32 = HulseField::Amqp as u32;
const MQTT: u32 = HulseField::Mqtt as u32;

/// Where the original of a copy is stored in its source cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SourcePosition {
    /// Distinguishes topics of the same name that follow each other, whose ledger ids may repeat if the whole cluster
    /// was set up again.
    pub epoch: u64,
    pub position: Position,
}

/// The fields of an entry's metadata that matter for replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Header<'a> {
    pub replicated_from: Option<&'a str>,
    pub marker_type: Option<i32>,
    /// Present in copies that a Hulse cluster has sent.
    pub source: Option<SourcePosition>,
    /// When that cluster stored the original, in Unix milliseconds, if the copy tells.
    pub source_stored_ms: Option<u64>,
    pub(crate) schema_version: Option<&'a [u8]>,
    /// Whether the producer has named the clusters that get the message.
    is_selective: bool,
    /// Whether there are fields that a copy must not have, or not in the same place.
    has_local_fields: bool,
    /// The data of AMQP or MQTT, provided that the entry is an original.
    native: Option<(HulseField, &'a [u8])>,
    metadata: &'a [u8],
}

/// What a copy gets in addition to the contents of its original.
pub(crate) struct Additions<'a> {
    pub source_cluster: &'a str,
    pub source: Option<SourcePosition>,
    pub source_stored_ms: Option<u64>,
    pub schema_version: Option<&'a [u8]>,
}

impl<'a> Header<'a> {
    /// Reads the header of a payload block. Returns `None` if its metadata is malformed.
    pub fn of(block: &'a PayloadBlock) -> Option<Self> {
        let metadata = block.metadata().ok()?;
        let mut header = Header { metadata, ..Header::default() };
        let mut reader = Reader::new(metadata);
        while let Some(field) = reader.next_field().ok()? {
            match field.number {
                REPLICATED_FROM => header.replicated_from = Some(field.str().ok()?),
                REPLICATE_TO => header.is_selective = true,
                SCHEMA_VERSION => header.schema_version = Some(field.bytes().ok()?).filter(|bytes| !bytes.is_empty()),
                MARKER_TYPE => header.marker_type = Some(field.int32().ok()?),
                TXN_LEAST_BITS | TXN_MOST_BITS => header.has_local_fields = true,
                SOURCE_POSITION | AMQP | MQTT => {
                    header.has_local_fields = true;
                    header.native = HulseField::of(field.number, false).zip(field.bytes().ok());
                    if field.number == SOURCE_POSITION {
                        let mut numbers = field.bytes().unwrap_or_default();
                        header.source = SourcePosition::decode(&mut numbers);
                        // Further bytes are ignored, so that a later version can add some.
                        header.source_stored_ms = encoding::decode_varint(&mut numbers).ok();
                    }
                }
                _ => {}
            }
        }
        Some(header)
    }

    /// The source cluster and the position there, if this is a copy that a Hulse cluster has sent.
    pub fn original(&self) -> Option<(&'a str, SourcePosition)> {
        self.replicated_from.zip(self.source)
    }

    /// Whether the producer allows the message to be copied to this cluster.
    pub(crate) fn is_for(&self, cluster: &str) -> bool {
        if !self.is_selective {
            return true;
        }
        let mut reader = Reader::new(self.metadata);
        std::iter::from_fn(|| reader.next_field().ok().flatten())
            .any(|field| field.number == REPLICATE_TO && field.str() == Ok(cluster))
    }

    /// Appends the SEND frame with the copy of `block`, whose header this is. `scratch` is any buffer.
    pub(crate) fn write_copy(
        &self,
        block: &PayloadBlock,
        additions: &Additions<'_>,
        command: CommandSend,
        scratch: &mut Vec<u8>,
        out: &mut BytesMut,
    ) {
        // From here on `scratch` holds the part of the copy that the checksum covers before the payload.
        scratch.clear();
        scratch.extend_from_slice(&[0; 4]);
        if self.has_local_fields || self.schema_version != additions.schema_version {
            self.write_other_fields(scratch);
            if let Some(version) = additions.schema_version {
                write_field(SCHEMA_VERSION, version, scratch);
            }
        } else {
            scratch.extend_from_slice(self.metadata);
        }
        write_field(REPLICATED_FROM, additions.source_cluster.as_bytes(), scratch);
        if let Some(source) = additions.source {
            source.encode(additions.source_stored_ms, scratch);
        }
        // Version 0.3.0 takes the last of Hulse's fields for this one, even if that is the source position.
        if let Some((field, bytes)) = self.native.filter(|_| !runtime::has_injected_bug("two owners of field 1001")) {
            write_field(field as u32, bytes, scratch);
        }
        let size = u32::try_from(scratch.len() - 4).expect("an entry is far below 4 GiB");
        scratch[..4].copy_from_slice(&size.to_be_bytes());

        let metadata = block.metadata_range().expect("the header was read from this block");
        let (old_head, payload) = block.bytes()[metadata.start - 4..].split_at(4 + metadata.len());
        let checksum = match block.checksum() {
            // A CRC is linear, so the old head's share of it can be exchanged for the new head's. This also means that
            // the remote cluster detects a payload that was corrupted here.
            Some(old) => checksum::join(crc32c::crc32c(old_head) ^ crc32c::crc32c(scratch), old, payload.len()),
            None => crc32c::crc32c_append(crc32c::crc32c(scratch), payload),
        };
        encode_payload_command(command, CHECKSUM_MAGIC.len() + 4 + scratch.len() + payload.len(), out);
        out.put_slice(&CHECKSUM_MAGIC);
        out.put_u32(checksum);
        out.put_slice(scratch);
        out.put_slice(payload);
    }

    /// Appends all fields, known or not, except those that a copy lacks or has with another value.
    fn write_other_fields(&self, out: &mut Vec<u8>) {
        let mut rest = self.metadata;
        while !rest.is_empty() {
            let field = rest;
            let Ok((number, wire_type)) = encoding::decode_key(&mut rest) else { break };
            if encoding::skip_field(wire_type, number, &mut rest, DecodeContext::default()).is_err() {
                break;
            }
            if ![SCHEMA_VERSION, TXN_LEAST_BITS, TXN_MOST_BITS, SOURCE_POSITION, AMQP, MQTT].contains(&number) {
                out.extend_from_slice(&field[..field.len() - rest.len()]);
            }
        }
    }
}

impl SourcePosition {
    /// The producer name under which deduplication tracks this position's entry id as a sequence id. The entries of one
    /// ledger arrive in order, so the highest id covers all earlier ones.
    pub fn sequence_name(&self, source_cluster: &str) -> String {
        format!("{}{source_cluster}/{}/{}", crate::PREFIX, self.epoch, self.position.ledger.0)
    }

    pub(crate) fn encode(self, stored_ms: Option<u64>, out: &mut Vec<u8>) {
        let numbers = [self.epoch, self.position.ledger.0 as u64, self.position.entry.0 as u64];
        let numbers = numbers.into_iter().chain(stored_ms);
        encoding::encode_key(SOURCE_POSITION, WireType::LengthDelimited, out);
        encoding::encode_varint(numbers.clone().map(encoding::encoded_len_varint).sum::<usize>() as u64, out);
        numbers.for_each(|number| encoding::encode_varint(number, out));
    }

    /// Takes the three numbers from the start of `bytes`.
    fn decode(bytes: &mut &[u8]) -> Option<Self> {
        let mut next = || encoding::decode_varint(&mut *bytes).ok();
        Some(Self { epoch: next()?, position: position_of(next()?, next()?)? })
    }
}

/// The position with these ids from the wire, if they are so small that no arithmetic on them overflows.
pub(crate) fn position_of(ledger: u64, entry: u64) -> Option<Position> {
    Some(Position::new(i64::try_from(ledger).ok()?, i64::try_from(entry).ok().filter(|entry| *entry < 1 << 62)?))
}

fn write_field(number: u32, value: &[u8], out: &mut Vec<u8>) {
    encoding::encode_key(number, WireType::LengthDelimited, out);
    encoding::encode_varint(value.len() as u64, out);
    out.extend_from_slice(value);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use prost::Message as _;
    use pulsar_proto::FrameDecoder;
    use pulsar_proto::proto::MessageMetadata;

    use super::*;

    fn copy(block: &PayloadBlock, source: SourcePosition, schema_version: Option<&[u8]>) -> PayloadBlock {
        copy_with(
            block,
            &Additions { source_cluster: "a", source: Some(source), source_stored_ms: None, schema_version },
        )
    }

    fn copy_with(block: &PayloadBlock, additions: &Additions<'_>) -> PayloadBlock {
        let mut out = BytesMut::new();
        Header::of(block).unwrap().write_copy(block, additions, CommandSend::default(), &mut Vec::new(), &mut out);
        let frame = FrameDecoder::new(1 << 20).decode(&mut out).unwrap().unwrap();
        assert!(out.is_empty());
        frame.payload.unwrap()
    }

    #[test]
    fn golden_metadata_of_a_copy() {
        let metadata = MessageMetadata { producer_name: "p".into(), sequence_id: 7, ..Default::default() };
        let source = SourcePosition { epoch: 300, position: Position::new(5, 6) };
        let copy = copy(&PayloadBlock::build(&metadata, b"hello"), source, None);
        assert_eq!(copy.metadata().unwrap(), b"\x0a\x01p\x10\x07\x18\x00\x2a\x01a\xca\x3e\x04\xac\x02\x05\x06");
        assert_eq!(source.sequence_name("a"), "pulsar.repl.a/300/5");
        assert_eq!(Header::of(&copy).unwrap().source_stored_ms, None);
    }

    #[test]
    fn the_time_of_storing_follows_the_position() {
        let source = Some(SourcePosition { epoch: 4, position: Position::new(5, 6) });
        let additions = Additions { source_cluster: "a", source, source_stored_ms: Some(300), schema_version: None };
        let copy = copy_with(&PayloadBlock::build_encoded(b"\x0a\x01p", b"x"), &additions);
        assert_eq!(copy.metadata().unwrap(), b"\x0a\x01p\x2a\x01a\xca\x3e\x05\x04\x05\x06\xac\x02");
        let header = Header::of(&copy).unwrap();
        assert_eq!((header.source, header.source_stored_ms), (source, Some(300)));
    }

    #[test]
    fn the_data_of_other_protocols_follows_the_source_position() {
        let source = SourcePosition { epoch: 4, position: Position::new(5, 6) };
        // The first byte of the field's key: AMQP, MQTT, and MQTT as 0.3.0 stored it.
        for (stored, copied) in [(0xd2, 0xd2), (0xda, 0xda), (0xca, 0xda)] {
            let copy = copy(&PayloadBlock::build_encoded(&[stored, 0x3e, 3, 1, 2, 3], b"x"), source, None);
            let expected = [&b"\x2a\x01a\xca\x3e\x03\x04\x05\x06"[..], &[copied, 0x3e, 3, 1, 2, 3]].concat();
            assert_eq!(copy.metadata().unwrap(), expected);
            assert_eq!(Header::of(&copy).unwrap().original(), Some(("a", source)));
        }
    }

    #[test]
    fn producers_select_clusters() {
        let check = |named: &[&str], expected: bool| {
            let replicate_to = named.iter().map(|name| name.to_string()).collect();
            let block = PayloadBlock::build(&MessageMetadata { replicate_to, ..Default::default() }, b"");
            assert_eq!(Header::of(&block).unwrap().is_for("b"), expected, "{named:?}");
        };
        check(&[], true);
        check(&["c", "b"], true);
        check(&["c"], false);
        check(&["__local__"], false);
    }

    proptest! {
        #[test]
        fn a_copy_differs_only_in_the_documented_fields(
            payload: Vec<u8>, partition_key: Option<String>, transaction: Option<u64>, has_checksum: bool,
            local in prop::option::of(0..3u8), remote in prop::option::of(0..3u8),
            epoch: u64, ledger in 0..i64::MAX, entry in 0..1i64 << 62,
        ) {
            let version = |number: Option<u8>| number.map(|number| Bytes::from(vec![number; 8]));
            let metadata = MessageMetadata {
                partition_key, txnid_least_bits: transaction, txnid_most_bits: transaction,
                schema_version: version(local), ..Default::default()
            };
            let block = PayloadBlock::build(&metadata, &payload);
            let block = if has_checksum { block } else { PayloadBlock::parse(block.without_checksum()).unwrap() };
            let source = SourcePosition { epoch, position: Position::new(ledger, entry) };
            let copy = copy(&block, source, version(remote).as_deref());
            prop_assert!(copy.checksum().is_some() && copy.verify().is_ok());
            prop_assert_eq!(copy.payload().unwrap(), payload);
            prop_assert_eq!(Header::of(&copy).unwrap().original(), Some(("a", source)));
            let expected = MessageMetadata {
                replicated_from: Some("a".into()), txnid_least_bits: None, txnid_most_bits: None,
                schema_version: version(remote), ..metadata
            };
            prop_assert_eq!(MessageMetadata::decode(copy.metadata().unwrap()).unwrap(), expected);
        }
    }
}
