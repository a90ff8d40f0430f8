//! Pulsar's storage formats (proto2) for the nodes below `/schemas` and for schema ledgers.

use bookkeeper_proto::unknown::{PAIR, Shape};
use bytes::Bytes;
use prost::Message;

/// The known fields of [`SchemaLocator`].
pub(super) const LOCATOR: Shape =
    Shape { last: 2, id: 1, inner: &[(2, Shape { last: 3, id: 1, inner: &[(2, PAIR)] })] };

/// The value of the node `/schemas/<tenant>/<namespace>/<topic>`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SchemaLocator {
    /// The newest version.
    #[prost(message, required, tag = "1")]
    pub info: IndexEntry,
    /// All versions, oldest first.
    #[prost(message, repeated, tag = "2")]
    pub index: Vec<IndexEntry>,
}

/// Hulse's field of a [`SchemaLocator`], which is kept like any unknown one. The last occurrence counts.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Origin {
    /// Clients have registered all versions by themselves, and nobody has uploaded one.
    #[prost(bool, optional, tag = "1000")]
    pub is_automatic: Option<bool>,
}

impl Origin {
    pub(super) fn field(is_automatic: bool) -> Vec<u8> {
        Origin { is_automatic: Some(is_automatic) }.encode_to_vec()
    }

    pub(super) fn is_automatic_in(locator: &[u8]) -> bool {
        Origin::decode(locator).is_ok_and(|origin| origin.is_automatic == Some(true))
    }
}

/// One version of a schema, and where it is stored.
#[derive(Clone, PartialEq, Message)]
pub(super) struct IndexEntry {
    #[prost(int64, required, tag = "1")]
    pub version: i64,
    #[prost(message, required, tag = "2")]
    pub position: PositionInfo,
    /// SHA-256 of the schema's data. Empty for a tombstone.
    #[prost(bytes = "bytes", required, tag = "3")]
    pub hash: Bytes,
}

/// The ledger entry that holds a version.
#[derive(Clone, PartialEq, Message)]
pub(super) struct PositionInfo {
    #[prost(int64, required, tag = "1")]
    pub ledger_id: i64,
    #[prost(int64, required, tag = "2")]
    pub entry_id: i64,
}

/// The only entry of a version's ledger.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SchemaEntry {
    /// An encoded [`SchemaInfo`].
    #[prost(bytes = "bytes", required, tag = "2")]
    pub schema_data: Bytes,
    /// The earlier versions. The first version lists itself, without a position.
    #[prost(message, repeated, tag = "5")]
    pub index: Vec<IndexEntry>,
}

/// One version of a schema: its definition and properties.
#[derive(Clone, PartialEq, Message)]
pub(super) struct SchemaInfo {
    #[prost(string, required, tag = "1")]
    pub schema_id: String,
    #[prost(string, required, tag = "2")]
    pub user: String,
    /// See [`SchemaType::stored`](broker_types::SchemaType::stored).
    #[prost(int32, required, tag = "3")]
    pub kind: i32,
    #[prost(bytes = "bytes", required, tag = "4")]
    pub schema: Bytes,
    /// The registration time, in Unix milliseconds.
    #[prost(int64, required, tag = "5")]
    pub timestamp: i64,
    /// True for a tombstone: a version that marks the schema as deleted.
    #[prost(bool, required, tag = "6")]
    pub deleted: bool,
    #[prost(message, repeated, tag = "7")]
    pub props: Vec<KeyValuePair>,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct KeyValuePair {
    #[prost(string, required, tag = "1")]
    pub key: String,
    #[prost(string, required, tag = "2")]
    pub value: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pulsar's bytes for version 0 at entry 0 of ledger 14.
    #[test]
    fn a_locator_is_read_and_written_as_in_pulsar() {
        let entry = [&[0x08, 0x00, 0x12, 0x04, 0x08, 0x0e, 0x10, 0x00, 0x1a, 0x20][..], &[7; 32]].concat();
        let golden = [&[0x0a, 0x2a][..], &entry, &[0x12, 0x2a], &entry].concat();
        let read = SchemaLocator::decode(&golden[..]).unwrap();
        assert_eq!(read.info.position, PositionInfo { ledger_id: 14, entry_id: 0 });
        assert_eq!((read.info.version, read.index.len()), (0, 1));
        assert_eq!(read.encode_to_vec(), golden);
    }

    #[test]
    fn golden_origins() {
        let (automatic, uploaded) = (b"\xc0\x3e\x01", b"\xc0\x3e\x00");
        assert_eq!([Origin::field(true), Origin::field(false)], [automatic, uploaded]);
        let both = [*automatic, *uploaded].concat();
        assert_eq!([&automatic[..], &both, b""].map(Origin::is_automatic_in), [true, false, false]);
    }
}
