//! Pulsar's format of an offloaded ledger: a data object and an index object. No I/O. All numbers are big-endian.
//!
//! The data object is a sequence of blocks. An entry never spans blocks.
//!
//! | size | field of a block |
//! |---|---|
//! | 4 | `FB DB AB CB` |
//! | 8 | length of this header, 128 |
//! | 8 | length of the block |
//! | 8 | id of its first entry |
//! | 100 | zeros |
//! | 12 + n, repeated | length (4) and id (8) of an entry, then its bytes |
//! | rest | `FE DC DE AD`, repeated |
//!
//! | size | field of the index |
//! |---|---|
//! | 4 | `DE 47 DE 47` |
//! | 4 | length of the index |
//! | 8 | length of the data object |
//! | 8 | length of a block's header |
//! | 4 | number of blocks |
//! | 4 + n | length and protobuf message of the ledger's metadata |
//! | 20, repeated | first entry id (8), number from 1 (4) and offset (8) of a block |
//!
//! Pulsar pads its blocks to 64 MB and uploads each as one part. Hulse ends a block after its last entry and keeps it
//! as small as one range read, so that a reader finds an entry without scanning and can check a block before using it.
//! The checksums are the custom metadata `hulse/block-crc32c` of the ledger: the version, 1, in one byte, and then the
//! CRC-32C of each block. Pulsar's reader takes block boundaries from the index and ignores that metadata.
//!
//! Entries that were [given up](ledger::given_up_entries) are stored empty, and the ledger's metadata lists them.

use std::ops::Range;

use bookkeeper_proto::wire::Availability;
use bookkeeper_proto::{EntryId, LedgerMetadata, LedgerState};
use bytes::{Buf, BufMut, Bytes};
use prost::Message;

const BLOCK_MAGIC: u32 = 0xFBDB_ABCB;
const INDEX_MAGIC: u32 = 0xDE47_DE47;
const BLOCK_HEADER_BYTES: usize = 128;
const INDEX_HEADER_BYTES: usize = 32;
const INDEX_ENTRY_BYTES: usize = 20;

/// The bytes before each entry: its length and its id.
pub const ENTRY_HEADER_BYTES: usize = 12;

const CHECKSUMS: &str = "hulse/block-crc32c";
const CHECKSUMS_VERSION: u8 = 1;

/// A decoded index. It has at least one block, the first starts with entry 0 at offset 0, and ids and offsets rise.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    pub entries: u64,
    pub data_bytes: u64,
    /// The length of a block's header. Every block is longer.
    pub header_bytes: u64,
    pub blocks: Vec<Block>,
    /// The CRC-32C of each block, if Hulse wrote the objects.
    pub checksums: Option<Vec<u32>>,
    /// The managed ledger that the ledger was created for.
    pub managed_ledger: Option<String>,
    /// The entries that were lost before the upload.
    pub given_up: Availability,
}

/// Where a block of the data object starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Block {
    pub first_entry: u64,
    pub offset: u64,
}

/// Why some bytes are not an index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct FormatError(&'static str);

/// The fields of BookKeeper's `LedgerMetadataFormat` that a reader needs.
#[derive(Clone, PartialEq, Message)]
struct StoredMetadata {
    #[prost(int64, optional, tag = "4")]
    last_entry_id: Option<i64>,
    #[prost(message, repeated, tag = "11")]
    custom: Vec<StoredCustom>,
}

#[derive(Clone, PartialEq, Message)]
struct StoredCustom {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

impl Index {
    /// Decodes an index object.
    ///
    /// # Errors
    /// It is truncated or inconsistent.
    pub fn decode(object: &[u8]) -> Result<Index, FormatError> {
        let require = |holds: bool, otherwise| if holds { Ok(()) } else { Err(FormatError(otherwise)) };
        let mut rest = object;
        require(rest.len() >= INDEX_HEADER_BYTES, "it is shorter than its header")?;
        require(rest.get_u32() == INDEX_MAGIC, "it does not start like an index")?;
        require(rest.get_u32() as usize == object.len(), "its length differs from the one in its header")?;
        let (data_bytes, header_bytes) = (rest.get_u64(), rest.get_u64());
        let (count, metadata_bytes) = (u64::from(rest.get_u32()), u64::from(rest.get_u32()));
        let parts_bytes = metadata_bytes + count * INDEX_ENTRY_BYTES as u64;
        require(parts_bytes == rest.len() as u64, "its parts do not add up to its length")?;
        require(i64::try_from(data_bytes).is_ok(), "the length of the data object is negative")?;
        let (metadata, rest) = rest.split_at(metadata_bytes as usize);
        let metadata = StoredMetadata::decode(metadata).map_err(|_| FormatError("its ledger metadata is corrupt"))?;
        let last = metadata.last_entry_id.and_then(|last| u64::try_from(last).ok());
        let entries = last.ok_or(FormatError("its ledger has no entries"))? + 1;

        let block = |mut stored: &[u8]| {
            let (first_entry, _number, offset) = (stored.get_u64(), stored.get_u32(), stored.get_u64());
            Block { first_entry, offset }
        };
        let blocks: Vec<Block> = rest.as_chunks::<INDEX_ENTRY_BYTES>().0.iter().map(|entry| block(entry)).collect();
        require(blocks.first() == Some(&Block { first_entry: 0, offset: 0 }), "its first block is missing")?;
        let end = Block { first_entry: entries, offset: data_bytes };
        let is_in_order = blocks.iter().zip(blocks.iter().skip(1).chain([&end])).all(|(block, next)| {
            block.first_entry < next.first_entry && block.offset.saturating_add(header_bytes) < next.offset
        });
        require(is_in_order, "its blocks are not in order")?;

        let custom = |key: &str| metadata.custom.iter().find(|pair| pair.key == key).map(|pair| &pair.value[..]);
        let checksums = match custom(CHECKSUMS) {
            Some([CHECKSUMS_VERSION, checksums @ ..]) => {
                require(checksums.len() == 4 * blocks.len(), "it does not have one checksum for each block")?;
                Some(checksums.as_chunks().0.iter().copied().map(u32::from_be_bytes).collect())
            }
            // Without checksums, or with those of a later version, the objects are read like Pulsar's.
            _ => None,
        };
        let managed_ledger = custom("pulsar/managed-ledger").map(|name| String::from_utf8_lossy(name).into_owned());
        let given_up = custom(ledger::GIVEN_UP).and_then(|list| Availability::decode(list).ok()).unwrap_or_default();
        Ok(Index { entries, data_bytes, header_bytes, blocks, checksums, managed_ledger, given_up })
    }

    /// Returns the number of the block that holds the entry, counted from 0.
    #[must_use]
    pub fn block_of(&self, entry: u64) -> usize {
        self.blocks.partition_point(|block| block.first_entry <= entry) - 1
    }

    /// Returns the bytes of the data object that a block occupies.
    #[must_use]
    pub fn range_of(&self, block: usize) -> Range<u64> {
        self.blocks[block].offset..self.blocks.get(block + 1).map_or(self.data_bytes, |next| next.offset)
    }
}

/// Decodes the header of an entry into its id and length. Returns `None` for padding and for a block's header.
#[must_use]
pub fn entry_header(header: &[u8; ENTRY_HEADER_BYTES]) -> Option<(u64, usize)> {
    let mut header = &header[..];
    let length = usize::try_from(header.get_i32()).ok()?;
    Some((header.get_u64(), length))
}

/// Turns the entries of a ledger into blocks and an index. It holds one block at a time.
#[derive(Debug)]
pub struct Writer {
    /// A block is longer only if it has a single entry.
    max_block_bytes: usize,
    /// The current block; empty before its first entry.
    block: Vec<u8>,
    blocks: Vec<Block>,
    checksums: Vec<u8>,
    entries: u64,
    data_bytes: u64,
}

impl Writer {
    #[must_use]
    pub fn new(max_block_bytes: usize) -> Writer {
        let checksums = vec![CHECKSUMS_VERSION];
        Writer { max_block_bytes, block: Vec::new(), blocks: Vec::new(), checksums, entries: 0, data_bytes: 0 }
    }

    /// Adds the next entry. Returns the previous block if the entry did not fit into it.
    pub fn push(&mut self, entry: &[u8]) -> Option<Bytes> {
        let needed = ENTRY_HEADER_BYTES + entry.len();
        let is_full = !self.block.is_empty() && self.block.len() + needed > self.max_block_bytes;
        let finished = is_full.then(|| self.finish_block());
        if self.block.is_empty() {
            self.blocks.push(Block { first_entry: self.entries, offset: self.data_bytes });
            self.block.reserve_exact(self.max_block_bytes.max(BLOCK_HEADER_BYTES + needed));
            self.block.resize(BLOCK_HEADER_BYTES, 0);
        }
        self.block.put_i32(i32::try_from(entry.len()).expect("an entry is smaller than 2 GB"));
        self.block.put_u64(self.entries);
        self.block.put_slice(entry);
        self.entries += 1;
        finished
    }

    fn finish_block(&mut self) -> Bytes {
        let mut block = std::mem::take(&mut self.block);
        block.shrink_to_fit();
        let (length, mut header) = (block.len() as u64, &mut block[..]);
        header.put_u32(BLOCK_MAGIC);
        header.put_u64(BLOCK_HEADER_BYTES as u64);
        header.put_u64(length);
        header.put_u64(self.blocks.last().expect("a block was begun").first_entry);
        self.checksums.put_u32(crc32c::crc32c(&block));
        self.data_bytes += length;
        block.into()
    }

    /// Returns the last block and the index object. `metadata` is that of the ledger, all of whose entries were pushed.
    #[must_use]
    pub fn finish(mut self, mut metadata: LedgerMetadata) -> (Bytes, Bytes) {
        let last = EntryId(self.entries as i64 - 1);
        assert!(
            self.entries > 0 && matches!(metadata.state, LedgerState::Closed { last_entry, .. } if last_entry == last),
            "{} entries were written of a ledger that is {:?}",
            self.entries,
            metadata.state
        );
        let last_block = self.finish_block();
        (metadata.password, metadata.creator_token) = (None, None);
        metadata.custom.push((CHECKSUMS.to_owned(), self.checksums.into()));
        let metadata = bare_message(&metadata);
        let length = INDEX_HEADER_BYTES + metadata.len() + INDEX_ENTRY_BYTES * self.blocks.len();
        let mut index = Vec::with_capacity(length);
        index.put_u32(INDEX_MAGIC);
        index.put_u32(length as u32);
        index.put_u64(self.data_bytes);
        index.put_u64(BLOCK_HEADER_BYTES as u64);
        index.put_u32(self.blocks.len() as u32);
        index.put_u32(metadata.len() as u32);
        index.put_slice(&metadata);
        for (block, number) in self.blocks.iter().zip(1..) {
            index.put_u64(block.first_entry);
            index.put_u32(number);
            index.put_u64(block.offset);
        }
        (last_block, index.into())
    }
}

/// Encodes ledger metadata without the version line and the length that it has in the metadata store.
fn bare_message(metadata: &LedgerMetadata) -> Bytes {
    let mut stored = metadata.encode();
    stored.advance(stored.iter().position(|byte| *byte == b'\n').expect("the version is on a line of its own") + 1);
    prost::decode_length_delimiter(&mut stored).expect("the length follows the version");
    stored
}
