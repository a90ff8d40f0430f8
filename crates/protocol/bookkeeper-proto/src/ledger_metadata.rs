//! The metadata of a ledger, as stored in the metadata store.
//!
//! The bytes start with the line `BookieMetadataFormatVersion\t<n>\n`. Hulse writes version 3 (a varint length, then a
//! protobuf message), and also reads version 1 (lines of text) and version 2 (the same message in protobuf text
//! format).

use bytes::Bytes;
use prost::Message;

use crate::unknown::{PAIR, Shape};
use crate::{BookieId, DigestType, EntryId, ledger_metadata_text};

const VERSION_KEY: &str = "BookieMetadataFormatVersion";

/// The last entry id with which version 1 denotes a ledger in recovery.
const V1_IN_RECOVERY: i64 = -102;

/// An ensemble is identified by its first entry, because a repair replaces its bookies.
const KNOWN_FIELDS: Shape = Shape { last: 12, id: 1, inner: &[(6, Shape { id: 2, ..PAIR }), (11, PAIR)] };

/// A ledger's quorums, ensembles and state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LedgerMetadata {
    /// The number of bookies that the ledger's entries are striped over; `ensemble_size >= write_quorum >= ack_quorum
    /// >= 1`.
    pub ensemble_size: u32,
    /// The number of bookies that each entry is sent to.
    pub write_quorum: u32,
    /// The number of bookies that must hold an entry before it is confirmed.
    pub ack_quorum: u32,
    pub state: LedgerState,
    /// The ledger's ensembles, ordered by first entry. Never empty; the first one starts at entry 0.
    pub segments: Vec<Segment>,
    /// The digest type, or `None` in version 1, which does not store it.
    pub digest: Option<DigestType>,
    /// The password, or `None` in version 1, which does not store it.
    pub password: Option<Bytes>,
    /// When the ledger was created, if its creator stored that. Otherwise the metadata node's creation time applies.
    pub created_ms: Option<i64>,
    /// The owner's custom metadata, in the order in which it was written.
    pub custom: Vec<(String, Bytes)>,
    /// A random number chosen by the creator. If a create fails because the node exists, an equal token shows that the
    /// node is the creator's own.
    pub creator_token: Option<i64>,
}

/// Open → InRecovery → Closed, or Open → Closed by the writer; each step by compare-and-set.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LedgerState {
    /// A writer may add entries.
    Open,
    /// A client is recovering the ledger to find its end. The writer can no longer close it or change its ensemble.
    InRecovery,
    /// The ledger ends at `last_entry` (-1 if it is empty) and has `length` payload bytes in total. This state is
    /// final.
    Closed { last_entry: EntryId, length: u64 },
}

/// One ensemble of a ledger: the bookies that hold the entries from `first_entry` up to the next segment's.
/// BookKeeper's metadata calls this a segment; it is not a file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Segment {
    pub first_entry: EntryId,
    pub bookies: Vec<BookieId>,
}

impl LedgerMetadata {
    /// The segment that holds the entry.
    pub fn segment_of(&self, entry: EntryId) -> &Segment {
        let after = self.segments.partition_point(|segment| segment.first_entry <= entry);
        &self.segments[after.saturating_sub(1)]
    }

    /// The value of a key of the custom metadata, if it is text.
    pub fn custom_text(&self, key: &str) -> Option<&str> {
        std::str::from_utf8(&self.custom.iter().find(|(name, _)| name == key)?.1).ok()
    }

    /// The segment that a writer adds to.
    pub fn last_segment(&self) -> &Segment {
        self.segments.last().expect("a ledger has at least one segment")
    }

    /// Encodes version 3, byte for byte as BookKeeper writes it.
    pub fn encode(&self) -> Bytes {
        self.encode_with(&[])
    }

    /// Like [`Self::encode`], with the [`Self::unknown_fields`] of the node that is replaced.
    pub fn encode_with(&self, unknown: &[u8]) -> Bytes {
        let mut bytes = format!("{VERSION_KEY}\t3\n").into_bytes();
        let message = KNOWN_FIELDS.with_unknown(LedgerMetadataFormat::from(self).encode_to_vec(), unknown);
        prost::encoding::encode_varint(message.len() as u64, &mut bytes);
        bytes.extend_from_slice(&message);
        bytes.into()
    }

    /// Returns the fields of a node that only a newer BookKeeper knows.
    pub fn unknown_fields(node: &[u8]) -> Vec<u8> {
        let message = || {
            let mut body = node.strip_prefix(VERSION_KEY.as_bytes())?.strip_prefix(b"\t3\n")?;
            let len = prost::decode_length_delimiter(&mut body).ok()?;
            body.get(..len)
        };
        KNOWN_FIELDS.unknown_fields(message().unwrap_or_default())
    }

    /// Decodes versions 1, 2 and 3. The result satisfies the invariants documented on the fields.
    pub fn decode(bytes: &[u8]) -> Result<LedgerMetadata, LedgerMetadataError> {
        let wrong_start = || LedgerMetadataError::WrongStart { found: bytes.iter().take(40).copied().collect() };
        let line_end = bytes.iter().take(40).position(|&byte| byte == b'\n').ok_or_else(wrong_start)?;
        let (line, body) = (&bytes[..line_end], &bytes[line_end + 1..]);
        let version =
            std::str::from_utf8(line).ok().and_then(|line| line.strip_prefix(VERSION_KEY)?.strip_prefix('\t'));
        let metadata = match version.ok_or_else(wrong_start)? {
            "1" => decode_v1(text(body)?)?,
            "2" => ledger_metadata_text::parse(text(body)?)?.try_into()?,
            "3" => LedgerMetadataFormat::decode_length_delimited(body).map_err(malformed)?.try_into()?,
            other => return Err(LedgerMetadataError::UnknownVersion { found: other.to_owned() }),
        };
        check(metadata)
    }
}

/// Why some bytes are not a ledger's metadata.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LedgerMetadataError {
    #[error("ledger metadata starts with `{}`: expected `BookieMetadataFormatVersion`", found.escape_ascii())]
    WrongStart { found: Vec<u8> },
    #[error("ledger metadata has version {found}: expected 1, 2 or 3")]
    UnknownVersion { found: String },
    #[error("ledger metadata cannot be read: {reason}")]
    Malformed { reason: String },
}

pub(crate) fn malformed(reason: impl ToString) -> LedgerMetadataError {
    LedgerMetadataError::Malformed { reason: reason.to_string() }
}

fn text(bytes: &[u8]) -> Result<&str, LedgerMetadataError> {
    std::str::from_utf8(bytes).map_err(malformed)
}

/// Checks the invariants that users of the metadata rely on without checking again.
fn check(metadata: LedgerMetadata) -> Result<LedgerMetadata, LedgerMetadataError> {
    let LedgerMetadata { ensemble_size, write_quorum, ack_quorum, ref segments, .. } = metadata;
    if !(ensemble_size >= write_quorum && write_quorum >= ack_quorum && ack_quorum >= 1) {
        let quorums = format!("ensemble {ensemble_size}, write quorum {write_quorum}, ack quorum {ack_quorum}");
        return Err(malformed(format!("{quorums}: expected ensemble >= write quorum >= ack quorum >= 1")));
    }
    if segments.first().is_none_or(|segment| segment.first_entry != EntryId(0)) {
        return Err(malformed("its first segment does not start at entry 0"));
    }
    if !segments.is_sorted_by(|a, b| a.first_entry < b.first_entry) {
        return Err(malformed("its segments are not in order"));
    }
    if let Some(segment) = segments.iter().find(|segment| segment.bookies.len() != ensemble_size as usize) {
        let found = segment.bookies.len();
        return Err(malformed(format!("segment {} has {found} bookies, not {ensemble_size}", segment.first_entry)));
    }
    Ok(metadata)
}

/// Decodes version 1. Its lines are: write quorum, ensemble size, length, and `first entry \t bookie \t bookie …` for
/// each segment; then `last entry \t CLOSED`, unless the ledger is open. The ack quorum equals the write quorum.
fn decode_v1(text: &str) -> Result<LedgerMetadata, LedgerMetadataError> {
    let mut lines = text.lines();
    let mut number = |name: &str| {
        let line = lines.next().unwrap_or_default();
        line.parse::<u64>().map_err(|_| malformed(format!("{name} is `{line}`: expected a number")))
    };
    let write_quorum = to_u32(number("write quorum")?)?;
    let ensemble_size = to_u32(number("ensemble size")?)?;
    let length = number("length")?;

    let mut state = LedgerState::Open;
    let mut segments = Vec::new();
    for line in lines.filter(|line| !line.is_empty()) {
        let mut fields = line.split('\t');
        let first = fields.next().unwrap_or_default();
        let entry: i64 = first.parse().map_err(|_| malformed(format!("`{first}`: expected an entry id")))?;
        if let Some("CLOSED") = fields.clone().next() {
            state = match entry {
                V1_IN_RECOVERY => LedgerState::InRecovery,
                last => LedgerState::Closed { last_entry: checked_last(last)?, length },
            };
            break;
        }
        let bookies = fields.map(BookieId::from).collect();
        segments.push(Segment { first_entry: EntryId(entry), bookies });
    }
    Ok(LedgerMetadata {
        ensemble_size,
        write_quorum,
        ack_quorum: write_quorum,
        state,
        segments,
        digest: None,
        password: None,
        created_ms: None,
        custom: Vec::new(),
        creator_token: None,
    })
}

fn to_u32(number: u64) -> Result<u32, LedgerMetadataError> {
    u32::try_from(number).map_err(malformed)
}

fn checked_last(last_entry: i64) -> Result<EntryId, LedgerMetadataError> {
    if last_entry < -1 {
        return Err(malformed(format!("it is closed at entry {last_entry}")));
    }
    Ok(EntryId(last_entry))
}

/// The message of versions 2 and 3.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LedgerMetadataFormat {
    #[prost(int32, required, tag = "1")]
    pub(crate) quorum_size: i32,
    #[prost(int32, required, tag = "2")]
    pub(crate) ensemble_size: i32,
    #[prost(int64, required, tag = "3")]
    pub(crate) length: i64,
    #[prost(int64, optional, tag = "4")]
    pub(crate) last_entry_id: Option<i64>,
    #[prost(int32, required, tag = "5")]
    pub(crate) state: i32,
    #[prost(message, repeated, tag = "6")]
    pub(crate) segment: Vec<SegmentFormat>,
    #[prost(int32, optional, tag = "7")]
    pub(crate) digest_type: Option<i32>,
    #[prost(bytes = "bytes", optional, tag = "8")]
    pub(crate) password: Option<Bytes>,
    #[prost(int32, optional, tag = "9")]
    pub(crate) ack_quorum_size: Option<i32>,
    #[prost(int64, optional, tag = "10")]
    pub(crate) ctime: Option<i64>,
    #[prost(message, repeated, tag = "11")]
    pub(crate) custom_metadata: Vec<CustomFormat>,
    #[prost(int64, optional, tag = "12")]
    pub(crate) c_token: Option<i64>,
}

/// A [`Segment`] as stored.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SegmentFormat {
    #[prost(string, repeated, tag = "1")]
    pub(crate) ensemble_member: Vec<String>,
    #[prost(int64, required, tag = "2")]
    pub(crate) first_entry_id: i64,
}

/// One key and value of the custom metadata as stored.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct CustomFormat {
    #[prost(string, optional, tag = "1")]
    pub(crate) key: Option<String>,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) value: Option<Bytes>,
}

pub(crate) const STATE_OPEN: i32 = 1;
pub(crate) const STATE_IN_RECOVERY: i32 = 2;
pub(crate) const STATE_CLOSED: i32 = 3;

impl From<&LedgerMetadata> for LedgerMetadataFormat {
    fn from(metadata: &LedgerMetadata) -> Self {
        let (state, last_entry, length) = match metadata.state {
            LedgerState::Open => (STATE_OPEN, EntryId::NONE, 0),
            LedgerState::InRecovery => (STATE_IN_RECOVERY, EntryId::NONE, 0),
            LedgerState::Closed { last_entry, length } => (STATE_CLOSED, last_entry, length),
        };
        let segment = |segment: &Segment| SegmentFormat {
            ensemble_member: segment.bookies.iter().map(|bookie| bookie.0.clone()).collect(),
            first_entry_id: segment.first_entry.0,
        };
        let custom =
            |(key, value): &(String, Bytes)| CustomFormat { key: Some(key.clone()), value: Some(value.clone()) };
        LedgerMetadataFormat {
            quorum_size: metadata.write_quorum as i32,
            ensemble_size: metadata.ensemble_size as i32,
            length: length as i64,
            last_entry_id: Some(last_entry.0),
            state,
            segment: metadata.segments.iter().map(segment).collect(),
            digest_type: metadata.digest.map(|digest| digest as i32),
            password: metadata.password.clone(),
            ack_quorum_size: Some(metadata.ack_quorum as i32),
            ctime: metadata.created_ms,
            custom_metadata: metadata.custom.iter().map(custom).collect(),
            c_token: metadata.creator_token,
        }
    }
}

impl TryFrom<LedgerMetadataFormat> for LedgerMetadata {
    type Error = LedgerMetadataError;

    fn try_from(format: LedgerMetadataFormat) -> Result<Self, LedgerMetadataError> {
        let size = |name: &str, size: i32| u32::try_from(size).map_err(|_| malformed(format!("{name} is {size}")));
        let length = || u64::try_from(format.length).map_err(|_| malformed(format!("its length is {}", format.length)));
        let state = match format.state {
            STATE_OPEN => LedgerState::Open,
            STATE_IN_RECOVERY => LedgerState::InRecovery,
            STATE_CLOSED => LedgerState::Closed {
                last_entry: checked_last(
                    format.last_entry_id.ok_or_else(|| malformed("it is closed without a last entry"))?,
                )?,
                length: length()?,
            },
            other => return Err(malformed(format!("state {other} is not known"))),
        };
        let digest = |number| {
            DigestType::from_number(number).ok_or_else(|| malformed(format!("digest type {number} is not known")))
        };
        let segment = |segment: SegmentFormat| Segment {
            first_entry: EntryId(segment.first_entry_id),
            bookies: segment.ensemble_member.into_iter().map(BookieId).collect(),
        };
        Ok(LedgerMetadata {
            ensemble_size: size("ensemble size", format.ensemble_size)?,
            write_quorum: size("write quorum", format.quorum_size)?,
            ack_quorum: size("ack quorum", format.ack_quorum_size.unwrap_or(format.quorum_size))?,
            state,
            segments: format.segment.into_iter().map(segment).collect(),
            digest: format.digest_type.map(digest).transpose()?,
            password: format.password,
            created_ms: format.ctime,
            custom: format
                .custom_metadata
                .into_iter()
                .map(|custom| (custom.key.unwrap_or_default(), custom.value.unwrap_or_default()))
                .collect(),
            creator_token: format.c_token,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::KNOWN_FIELDS;

    #[test]
    fn an_ensemble_keeps_its_unknown_fields_when_its_bookie_is_replaced() {
        let ensemble = |bookie: u8, first_entry: u8, more: &[u8]| {
            [&[0x32, 5 + more.len() as u8, 0x0a, 1, bookie, 0x10, first_entry], more].concat()
        };
        let node = |bookie, more: &[u8]| [ensemble(b'a', 0, &[]), ensemble(bookie, 9, more)].concat();
        let unknown = KNOWN_FIELDS.unknown_fields(&node(b'a', &[0x18, 7]));
        assert_eq!(KNOWN_FIELDS.with_unknown(node(b'b', &[]), &unknown), node(b'b', &[0x18, 7]));
    }
}
