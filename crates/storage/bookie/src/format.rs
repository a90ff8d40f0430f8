//! The on-disk format of the log. Every integer is little-endian; every block is [`BLOCK`] bytes. This module does no
//! I/O.
//!
//! A segment is one file: header block, commits (each starting on a block), index, padding, footer in the last block. A
//! *commit* is the records that are written and fsynced together.
//!
//! Header block:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | magic `HULSELOG` |
//! | 8 | 4 | format version |
//! | 12 | 4 | CRC-32C of the whole block with this field as zero |
//! | 16 | 8 | log: a random number that all segments of one log share |
//! | 24 | 8 | generation: the segment's id, never used twice in a log |
//! | 32 | 8 | sequence number of the first commit |
//! | 40 | 8 | generation of the segment before, 0 for none |
//! | 48 | 8 | length of the file |
//! | 56 | 4 | number of ranges of the log's segments, `u32::MAX` if there were too many ranges to list |
//! | 60 | 4 | number of ranges of sorted segments, which follow the others (version 3) |
//! | 64 | 16 each | ranges of the generations alive when this segment began: first, last |
//!
//! Commit header, followed by the records:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 4 | magic `HCMT` |
//! | 4 | 4 | stamped checksum of bytes 8..40 |
//! | 8 | 8 | generation |
//! | 16 | 8 | sequence number |
//! | 24 | 4 | length of header and records, without the padding to the block |
//! | 28 | 4 | number of records |
//! | 32 | 4 | stamped checksum of all record heads in order |
//! | 36 | 1 | tag: folded from the checksums of all bodies |
//! | 37 | 3 | zero |
//!
//! Record head, followed by the body:
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 1 | kind: 1 entry, 2 ledger state, 3 freed segment, 4 trail, 5 existing segments; with 16 set: an entry written by recovery |
//! | 1 | 1 | the commit's tag |
//! | 2 | 2 | hash of the ledger id of an entry or a state |
//! | 4 | 4 | length of the body |
//! | 8 | 4 | CRC-32C of the body, not stamped: an entry brings it along |
//! | 12 | 4 | stamped checksum of bytes 0..12 |
//!
//! The *trail*, the first record of a commit, lists the ledgers that the preceding commits wrote to. The hash in a
//! record head shows which of these ledgers a record with a corrupt body belonged to. The *tag* distinguishes the
//! records of a commit from those of an earlier commit that was torn at the same offset.
//!
//! The last commit may be followed by an *end marker*: an empty commit that holds only its trail. It proves that the
//! last commit was durable. The next commit overwrites it and reuses its sequence number.
//!
//! An *existing segments* record (version 3) lists segments that the header does not: the sorted segments created since
//! it was written (see `sorted.rs`), and those of both tiers if it had no space for its ranges. Version 2 had neither
//! these records nor the ranges of sorted segments in the header. Version 2 segments can be read, but receive no
//! further commits.
//!
//! A *stamped* checksum is seeded with the log's number and the segment's generation. Neither the former content of a
//! recycled file nor a client's payload that imitates a commit can therefore pass as a commit.

use bookkeeper_proto::{LedgerId, MasterKey};
use bytes::Bytes;
use disk::BLOCK;

pub(crate) const FORMAT_VERSION: u32 = 3;
/// The oldest format version that can be read.
pub(crate) const OLDEST_VERSION: u32 = 2;
pub(crate) const COMMIT_HEADER_LEN: usize = 40;
pub(crate) const RECORD_HEAD_LEN: usize = 16;
pub(crate) const STATE_LEN: usize = 31;
/// The maximum length of an explicit LAC blob. Ledger id, LAC and the longest digest fit into it many times.
pub(crate) const MAX_LAC_BLOB_LEN: usize = 1024;

const HEADER_MAGIC: [u8; 8] = *b"HULSELOG";
const COMMIT_MAGIC: [u8; 4] = *b"HCMT";
const FOOTER_MAGIC: [u8; 8] = *b"HULSEIDX";
/// How many ranges of ids a header block holds.
pub(crate) const MAX_RANGES: usize = (BLOCK - 64) / 16;

/// The most segments that one list in a header may cover: 256 TiB in segments of 64 MiB. A checksum does not prove that
/// the writer was right, and the ranges are expanded in memory.
const MAX_LISTED_IDS: usize = 1 << 22;

/// The id of a segment, which is also its generation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct SegmentId(pub(crate) u64);

impl std::fmt::Display for SegmentId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

/// The identity of a segment (log number and generation), and the checksum seed derived from it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentStamp {
    /// The random number that all segments of one log share.
    pub(crate) log: u64,
    pub(crate) generation: SegmentId,
    seed: u32,
}

impl SegmentStamp {
    pub(crate) fn new(log: u64, generation: SegmentId) -> SegmentStamp {
        let seed = crc32c::crc32c_append(crc32c::crc32c(&log.to_le_bytes()), &generation.0.to_le_bytes());
        SegmentStamp { log, generation, seed }
    }

    pub(crate) fn checksum(&self, bytes: &[u8]) -> u32 {
        crc32c::crc32c_append(self.seed, bytes)
    }
}

pub(crate) fn round_up(len: u64) -> u64 {
    len.next_multiple_of(BLOCK as u64)
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(std::array::from_fn(|i| bytes[at + i]))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(std::array::from_fn(|i| bytes[at + i]))
}

/// The first block of a segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Header {
    /// The version found on disk. Encoding always writes [`FORMAT_VERSION`].
    pub(crate) version: u32,
    pub(crate) log: u64,
    pub(crate) generation: SegmentId,
    /// The sequence number of the segment's first commit.
    pub(crate) first_sequence: u64,
    pub(crate) previous: Option<SegmentId>,
    pub(crate) segment_bytes: u64,
    /// The segments that existed when this one was created; `None` if their ranges do not fit into the header.
    pub(crate) alive: Option<SegmentSet>,
}

/// The segments of a log at one time, by tier. Each list is sorted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct SegmentSet {
    pub(crate) log: Vec<SegmentId>,
    pub(crate) sorted: Vec<SegmentId>,
}

/// Why a block is not a header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HeaderError {
    NotALog,
    OtherVersion { version: u32 },
    Corrupt,
}

impl Header {
    pub(crate) fn encode(&self, block: &mut [u8]) {
        block[..BLOCK].fill(0);
        block[0..8].copy_from_slice(&HEADER_MAGIC);
        block[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        block[16..24].copy_from_slice(&self.log.to_le_bytes());
        block[24..32].copy_from_slice(&self.generation.0.to_le_bytes());
        block[32..40].copy_from_slice(&self.first_sequence.to_le_bytes());
        block[40..48].copy_from_slice(&self.previous.map_or(0, |id| id.0).to_le_bytes());
        block[48..56].copy_from_slice(&self.segment_bytes.to_le_bytes());
        let listed = self.alive.as_ref().filter(|alive| Self::can_list(alive));
        match listed.map(|alive| (ranges_of(&alive.log), ranges_of(&alive.sorted))) {
            Some((log, sorted)) => {
                block[56..60].copy_from_slice(&(log.len() as u32).to_le_bytes());
                block[60..64].copy_from_slice(&(sorted.len() as u32).to_le_bytes());
                put_ranges(block, log.into_iter().chain(sorted));
            }
            None => block[56..60].copy_from_slice(&u32::MAX.to_le_bytes()),
        }
        seal_block(block);
    }

    /// Whether [`Header::encode`] has space to list these segments.
    pub(crate) fn can_list(alive: &SegmentSet) -> bool {
        alive.log.len().max(alive.sorted.len()) <= MAX_LISTED_IDS
            && ranges_of(&alive.log).len() + ranges_of(&alive.sorted).len() <= MAX_RANGES
    }

    pub(crate) fn decode(block: &[u8]) -> Result<Header, HeaderError> {
        let mut header = Header::decode_without_list(block)?;
        let (log, sorted) = (u32_at(block, 56) as usize, u32_at(block, 60) as usize);
        if log.checked_add(sorted).is_some_and(|count| count <= MAX_RANGES) {
            header.alive = Some(SegmentSet { log: ids_in(block, 0..log)?, sorted: ids_in(block, log..log + sorted)? });
        }
        Ok(header)
    }

    /// Leaves out [`Header::alive`], which for all segments together would grow with the square of their number.
    pub(crate) fn decode_without_list(block: &[u8]) -> Result<Header, HeaderError> {
        let version = check_block(block, &HEADER_MAGIC)?;
        Ok(Header {
            version,
            log: u64_at(block, 16),
            generation: SegmentId(u64_at(block, 24)),
            first_sequence: u64_at(block, 32),
            previous: Some(SegmentId(u64_at(block, 40))).filter(|id| id.0 != 0),
            segment_bytes: u64_at(block, 48),
            alive: None,
        })
    }
}

/// Fills in the checksum of a header block.
pub(crate) fn seal_block(block: &mut [u8]) {
    block[12..16].fill(0);
    let checksum = crc32c::crc32c(&block[..BLOCK]);
    block[12..16].copy_from_slice(&checksum.to_le_bytes());
}

/// Verifies the magic, checksum and version of a header block, and returns the version.
pub(crate) fn check_block(block: &[u8], magic: &[u8; 8]) -> Result<u32, HeaderError> {
    if block.len() < BLOCK || block[0..8] != *magic {
        return Err(HeaderError::NotALog);
    }
    let checksum = crc32c::crc32c(&block[..12]);
    let checksum = crc32c::crc32c_append(checksum, &[0; 4]);
    let checksum = crc32c::crc32c_append(checksum, &block[16..BLOCK]);
    if checksum != u32_at(block, 12) {
        return Err(HeaderError::Corrupt);
    }
    let version = u32_at(block, 8);
    if !(OLDEST_VERSION..=FORMAT_VERSION).contains(&version) {
        return Err(HeaderError::OtherVersion { version });
    }
    Ok(version)
}

/// Writes ranges into a header block, from offset 64 on; at most [`MAX_RANGES`].
pub(crate) fn put_ranges(block: &mut [u8], ranges: impl IntoIterator<Item = (u64, u64)>) {
    for (i, (first, last)) in ranges.into_iter().enumerate() {
        block[64 + i * 16..72 + i * 16].copy_from_slice(&first.to_le_bytes());
        block[72 + i * 16..80 + i * 16].copy_from_slice(&last.to_le_bytes());
    }
}

/// Returns the ids in the given ranges of a header block. More than [`MAX_LISTED_IDS`] count as corruption.
pub(crate) fn ids_in(block: &[u8], ranges: std::ops::Range<usize>) -> Result<Vec<SegmentId>, HeaderError> {
    let range = |i: usize| u64_at(block, 64 + i * 16)..=u64_at(block, 72 + i * 16);
    // The size hint of a range is exact, except that it saturates.
    let count = ranges.clone().map(|i| range(i).size_hint().0).fold(0, usize::saturating_add);
    if count > MAX_LISTED_IDS {
        return Err(HeaderError::Corrupt);
    }
    Ok(ranges.flat_map(range).map(SegmentId).collect())
}

pub(crate) fn ranges_of(sorted: &[SegmentId]) -> Vec<(u64, u64)> {
    let mut ranges: Vec<(u64, u64)> = Vec::new();
    for id in sorted {
        match ranges.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(id.0) => *last = id.0,
            _ => ranges.push((id.0, id.0)),
        }
    }
    ranges
}

/// The header of a commit; the module documentation gives its layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CommitHeader {
    pub(crate) sequence: u64,
    /// The length of the header and the records in bytes, without padding.
    pub(crate) len: u32,
    /// The number of records.
    pub(crate) records: u32,
    pub(crate) heads_checksum: u32,
    pub(crate) tag: u8,
}

impl CommitHeader {
    pub(crate) fn encode(&self, stamp: &SegmentStamp) -> [u8; COMMIT_HEADER_LEN] {
        let mut bytes = [0; COMMIT_HEADER_LEN];
        bytes[0..4].copy_from_slice(&COMMIT_MAGIC);
        bytes[8..16].copy_from_slice(&stamp.generation.0.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..28].copy_from_slice(&self.len.to_le_bytes());
        bytes[28..32].copy_from_slice(&self.records.to_le_bytes());
        bytes[32..36].copy_from_slice(&self.heads_checksum.to_le_bytes());
        bytes[36] = self.tag;
        let checksum = stamp.checksum(&bytes[8..]);
        bytes[4..8].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Returns `None` if the bytes are not a commit header of this segment.
    pub(crate) fn decode(bytes: &[u8], stamp: &SegmentStamp) -> Option<CommitHeader> {
        let bytes = bytes.get(..COMMIT_HEADER_LEN)?;
        let is_ours = bytes[0..4] == COMMIT_MAGIC
            && u64_at(bytes, 8) == stamp.generation.0
            && u32_at(bytes, 4) == stamp.checksum(&bytes[8..]);
        is_ours.then(|| CommitHeader {
            sequence: u64_at(bytes, 16),
            len: u32_at(bytes, 24),
            records: u32_at(bytes, 28),
            heads_checksum: u32_at(bytes, 32),
            tag: bytes[36],
        })
    }
}

/// A two-byte hash of a ledger id, usually enough to distinguish the ledgers of one commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LedgerHash(u16);

impl From<LedgerId> for LedgerHash {
    fn from(ledger: LedgerId) -> LedgerHash {
        // Fibonacci hashing: the upper bits of the product mix all bits of the id.
        LedgerHash(((ledger.0 as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as u16)
    }
}

/// What the body of a record holds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum RecordKind {
    Entry = 1,
    /// A [`StateRecord`].
    State = 2,
    /// The id of a segment that was freed.
    Freed = 3,
    /// The ledgers that the preceding commits wrote to.
    Trail = 4,
    /// The ids of segments that the header does not list.
    Existing = 5,
}

/// The fixed-size part before a record's body; the module documentation gives its layout.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RecordHead {
    pub(crate) kind: RecordKind,
    /// Whether ledger recovery wrote the entry.
    pub(crate) recovery: bool,
    pub(crate) tag: u8,
    /// `None` if the record does not belong to a ledger.
    pub(crate) ledger: Option<LedgerHash>,
    /// The length of the body, in bytes.
    pub(crate) len: u32,
    pub(crate) body_crc: u32,
}

impl RecordHead {
    pub(crate) fn encode(&self, stamp: &SegmentStamp) -> [u8; RECORD_HEAD_LEN] {
        let mut bytes = [0; RECORD_HEAD_LEN];
        bytes[0] = self.kind as u8 | u8::from(self.recovery) << 4;
        bytes[1] = self.tag;
        bytes[2..4].copy_from_slice(&self.ledger.map_or(0, |ledger| ledger.0).to_le_bytes());
        bytes[4..8].copy_from_slice(&self.len.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.body_crc.to_le_bytes());
        let checksum = stamp.checksum(&bytes[..12]);
        bytes[12..16].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Returns `None` if the bytes are not a record head of this segment.
    pub(crate) fn decode(bytes: &[u8], stamp: &SegmentStamp) -> Option<RecordHead> {
        let bytes = bytes.get(..RECORD_HEAD_LEN)?;
        let kind = match bytes[0] & 15 {
            1 => RecordKind::Entry,
            2 => RecordKind::State,
            3 => RecordKind::Freed,
            4 => RecordKind::Trail,
            5 => RecordKind::Existing,
            _ => return None,
        };
        // The checksum comes last, because recovery tries every byte of a hole in a commit.
        if u32_at(bytes, 12) != stamp.checksum(&bytes[..12]) {
            return None;
        }
        Some(RecordHead {
            kind,
            recovery: bytes[0] & 16 != 0,
            tag: bytes[1],
            ledger: matches!(kind, RecordKind::Entry | RecordKind::State)
                .then(|| LedgerHash(u16::from_le_bytes([bytes[2], bytes[3]]))),
            len: u32_at(bytes, 4),
            body_crc: u32_at(bytes, 8),
        })
    }
}

/// Everything that the log stores about a ledger other than its entries. The last such record in the log wins.
///
/// | offset | size | field |
/// |---|---|---|
/// | 0 | 8 | ledger id |
/// | 8 | 1 | flags: 1 fenced, 2 deleted |
/// | 9 | 20 | master key |
/// | 29 | 2 | length of the explicit LAC blob, 0 for none |
/// | 31 | n | explicit LAC blob as the client sent it |
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct StateRecord {
    pub(crate) ledger: LedgerId,
    pub(crate) key: MasterKey,
    pub(crate) fenced: bool,
    pub(crate) deleted: bool,
    pub(crate) explicit_lac: Option<Bytes>,
}

impl StateRecord {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let blob = self.explicit_lac.as_deref().unwrap_or_default();
        assert!(blob.len() <= MAX_LAC_BLOB_LEN, "the length was checked when the request was accepted");
        let mut bytes = Vec::with_capacity(STATE_LEN + blob.len());
        bytes.extend_from_slice(&self.ledger.0.to_le_bytes());
        bytes.push(u8::from(self.fenced) | u8::from(self.deleted) << 1);
        bytes.extend_from_slice(&self.key.0);
        bytes.extend_from_slice(&(blob.len() as u16).to_le_bytes());
        bytes.extend_from_slice(blob);
        bytes
    }

    /// Returns the record and its encoded length, or `None` if the bytes are too short.
    pub(crate) fn decode(bytes: &[u8]) -> Option<(StateRecord, usize)> {
        let fixed = bytes.get(..STATE_LEN)?;
        let blob_len = usize::from(u16::from_le_bytes([fixed[29], fixed[30]]));
        let blob = bytes.get(STATE_LEN..STATE_LEN + blob_len)?;
        let record = StateRecord {
            ledger: LedgerId(u64_at(fixed, 0) as i64),
            key: MasterKey(std::array::from_fn(|i| fixed[9 + i])),
            fenced: fixed[8] & 1 != 0,
            deleted: fixed[8] & 2 != 0,
            explicit_lac: (blob_len > 0).then(|| Bytes::copy_from_slice(blob)),
        };
        Some((record, STATE_LEN + blob_len))
    }
}

pub(crate) fn decode_freed(body: &[u8]) -> Option<SegmentId> {
    Some(SegmentId(u64::from_le_bytes(body.try_into().ok()?)))
}

/// The body of a record of existing segments: their ids, u64 each.
pub(crate) fn encode_ids(ids: &[SegmentId]) -> Vec<u8> {
    ids.iter().flat_map(|id| id.0.to_le_bytes()).collect()
}

pub(crate) fn decode_ids(body: &[u8]) -> Option<Vec<SegmentId>> {
    let (ids, []) = body.as_chunks::<8>() else { return None };
    Some(ids.iter().map(|id| SegmentId(u64::from_le_bytes(*id))).collect())
}

/// The last block of a sealed segment, which locates the segment's index.
///
/// | offset | size | field |
/// |---|---|---|
/// | 0 | 8 | magic `HULSEIDX` |
/// | 8 | 4 | format version |
/// | 12 | 4 | stamped checksum of bytes 16..64 |
/// | 16 | 8 | generation |
/// | 24 | 8 | offset where the commits end and the index begins |
/// | 32 | 8 | length of the index's summary |
/// | 40 | 8 | stamped checksum of the summary (the upper half is zero) |
/// | 48 | 8 | sequence number of the last commit |
/// | 56 | 8 | zero |
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Footer {
    /// The offset where the commits end and the index begins, in bytes.
    pub(crate) end: u64,
    pub(crate) summary_len: u64,
    pub(crate) summary_checksum: u32,
    pub(crate) last_sequence: u64,
}

impl Footer {
    pub(crate) fn encode(&self, stamp: &SegmentStamp, block: &mut [u8]) {
        block[..BLOCK].fill(0);
        block[0..8].copy_from_slice(&FOOTER_MAGIC);
        block[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        block[16..24].copy_from_slice(&stamp.generation.0.to_le_bytes());
        block[24..32].copy_from_slice(&self.end.to_le_bytes());
        block[32..40].copy_from_slice(&self.summary_len.to_le_bytes());
        block[40..44].copy_from_slice(&self.summary_checksum.to_le_bytes());
        block[48..56].copy_from_slice(&self.last_sequence.to_le_bytes());
        let checksum = stamp.checksum(&block[16..64]);
        block[12..16].copy_from_slice(&checksum.to_le_bytes());
    }

    /// Returns `None` if the block is not a valid footer of this segment, which then counts as unsealed.
    pub(crate) fn decode(block: &[u8], stamp: &SegmentStamp) -> Option<Footer> {
        let block = block.get(..64)?;
        let is_ours = block[0..8] == FOOTER_MAGIC
            && (OLDEST_VERSION..=FORMAT_VERSION).contains(&u32_at(block, 8))
            && u64_at(block, 16) == stamp.generation.0
            && u32_at(block, 12) == stamp.checksum(&block[16..64]);
        is_ours.then(|| Footer {
            end: u64_at(block, 24),
            summary_len: u64_at(block, 32),
            summary_checksum: u32_at(block, 40),
            last_sequence: u64_at(block, 48),
        })
    }
}
