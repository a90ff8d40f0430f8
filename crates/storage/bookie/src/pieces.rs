//! Copies the records of a commit into aligned buffers, its *pieces*, and writes them. The payload is copied here,
//! and nowhere else. `format.rs` describes the layout, in which the pieces leave no trace.
//!
//! A cached entry keeps its whole buffer in memory, so a long commit has many. A piece ends with a record, and the next
//! begins with a copy of its last, incomplete block. So every record is contiguous in one piece, and every write is
//! aligned.

use std::io;
use std::sync::Arc;

use bookkeeper_proto::{AddOp, LedgerId};
use bytes::Bytes;
use disk::{BLOCK, DiskFile};

use crate::block::{Block, BlockPool};
use crate::corruption::Trail;
use crate::format::{COMMIT_HEADER_LEN, CommitHeader, RECORD_HEAD_LEN, RecordHead, RecordKind, SegmentStamp};

/// The content of a record.
pub(crate) enum Body<'a> {
    Entry(&'a AddOp),
    /// An entry from another segment, whose checksum has been verified.
    Copied {
        ledger: LedgerId,
        recovery: bool,
        crc: u32,
        bytes: &'a [u8],
    },
    Other(RecordKind, Option<LedgerId>, Vec<u8>),
}

pub(crate) struct Piece {
    /// The offset in the commit, a multiple of [`BLOCK`].
    pub(crate) start: usize,
    pub(crate) bytes: Bytes,
}

/// Produces the pieces of a commit in order.
pub(crate) struct Encoder<'a> {
    /// The records that have not been copied yet.
    bodies: &'a [Body<'a>],
    /// The heads of all records.
    heads: Vec<[u8; RECORD_HEAD_LEN]>,
    /// The offset of the next piece, and the bytes with which it begins.
    start: usize,
    prefix: Vec<u8>,
    /// A piece takes no further record once it is this long.
    piece_bytes: usize,
    pool: &'a Arc<BlockPool>,
}

impl Body<'_> {
    /// The size of the record, head included.
    pub(crate) fn record_bytes(&self) -> usize {
        match self {
            Body::Entry(op) => RECORD_HEAD_LEN + op.bytes.len(),
            Body::Copied { bytes, .. } => RECORD_HEAD_LEN + bytes.len(),
            Body::Other(_, _, bytes) => RECORD_HEAD_LEN + bytes.len(),
        }
    }

    fn head(&self, tag: u8) -> RecordHead {
        let (kind, ledger, recovery, body_crc) = match self {
            Body::Entry(op) => (RecordKind::Entry, Some(op.ledger), op.recovery, op.bytes.crc32c()),
            Body::Copied { ledger, recovery, crc, .. } => (RecordKind::Entry, Some(*ledger), *recovery, *crc),
            Body::Other(kind, ledger, bytes) => (*kind, *ledger, false, crc32c::crc32c(bytes)),
        };
        let len = (self.record_bytes() - RECORD_HEAD_LEN) as u32;
        RecordHead { kind, recovery, tag, ledger: ledger.map(Into::into), len, body_crc }
    }
}

impl<'a> Encoder<'a> {
    pub(crate) fn new(
        (stamp, sequence, tag): (&SegmentStamp, u64, u8),
        bodies: &'a [Body<'a>],
        piece_bytes: usize,
        pool: &'a Arc<BlockPool>,
    ) -> Encoder<'a> {
        let heads = Vec::from_iter(bodies.iter().map(|body| body.head(tag).encode(stamp)));
        let len = (COMMIT_HEADER_LEN + bodies.iter().map(Body::record_bytes).sum::<usize>()) as u32;
        let heads_checksum = stamp.checksum(heads.as_flattened());
        let header = CommitHeader { sequence, len, records: heads.len() as u32, heads_checksum, tag };
        Encoder { bodies, heads, start: 0, prefix: header.encode(stamp).to_vec(), piece_bytes, pool }
    }
}

impl Iterator for Encoder<'_> {
    type Item = Piece;

    fn next(&mut self) -> Option<Piece> {
        let (mut len, mut count) = (self.prefix.len() + self.bodies.first()?.record_bytes(), 1);
        while let Some(body) = self.bodies.get(count).filter(|_| len < self.piece_bytes) {
            (len, count) = (len + body.record_bytes(), count + 1);
        }
        let mut buffer = Block::with_capacity(len.next_multiple_of(BLOCK), self.pool);
        buffer.put_slice(&self.prefix);
        for (body, head) in self.bodies[..count].iter().zip(&self.heads[self.heads.len() - self.bodies.len()..]) {
            buffer.put_slice(head);
            match body {
                Body::Entry(op) => buffer.put_with(|bytes| op.bytes.write_to(bytes)),
                Body::Copied { bytes, .. } => buffer.put_slice(bytes),
                Body::Other(_, _, bytes) => buffer.put_slice(bytes),
            }
        }
        assert_eq!(buffer.len(), len, "an entry writes exactly `len()` bytes");
        self.bodies = &self.bodies[count..];
        if self.bodies.is_empty() {
            buffer.resize(len.next_multiple_of(BLOCK));
        }
        assert!(buffer.is_aligned(), "the buffer must not have moved");
        let piece = Piece { start: self.start, bytes: Bytes::from_owner(buffer) };
        self.start = piece.end();
        self.prefix = piece.bytes[piece.blocks().len()..].to_vec();
        Some(piece)
    }
}

impl Piece {
    /// The part that is written from this piece.
    fn blocks(&self) -> &[u8] {
        &self.bytes[..self.bytes.len() / BLOCK * BLOCK]
    }

    /// The offset in the commit at which that part ends.
    pub(crate) fn end(&self) -> usize {
        self.start + self.blocks().len()
    }
}

/// Encodes a commit as one piece.
pub(crate) fn whole(stamp: &SegmentStamp, sequence: u64, tag: u8, bodies: &[Body<'_>], pool: &Arc<BlockPool>) -> Bytes {
    Encoder::new((stamp, sequence, tag), bodies, usize::MAX, pool)
        .next()
        .expect("a commit has at least its trail")
        .bytes
}

/// Encodes a commit that changes nothing and holds only its trail, the list of the ledgers that the preceding commits
/// wrote to. Its presence on disk proves that the previous commit was durable.
pub(crate) fn end_marker(stamp: &SegmentStamp, sequence: u64, mut trail: Trail, pool: &Arc<BlockPool>) -> Bytes {
    whole(stamp, sequence, 0, &[Body::Other(RecordKind::Trail, None, trail.encode(sequence, 0))], pool)
}

/// Returns the body, `len` bytes long, of the record at offset `at` of a commit.
pub(crate) fn body_at(commit: &[Piece], at: usize, len: usize) -> Bytes {
    let piece = &commit[commit.partition_point(|piece| piece.start <= at) - 1];
    let start = at - piece.start + RECORD_HEAD_LEN;
    piece.bytes.slice(start..start + len)
}

/// Writes consecutive pieces of the commit at `offset`, with one call.
pub(crate) fn write(file: &dyn DiskFile, pieces: &[Piece], offset: u64) -> io::Result<()> {
    match pieces {
        [] => Ok(()),
        [only] => file.write_all_at(only.blocks(), offset + only.start as u64),
        [first, ..] => {
            file.write_all_vectored_at(&Vec::from_iter(pieces.iter().map(Piece::blocks)), offset + first.start as u64)
        }
    }
}
