//! A span: a fixed part of a segment, with the marks of its wanted records and the extents that have been read of it.

use std::ops::Range;
use std::sync::Arc;

use disk::BLOCK;

use super::{Extent, READ_COST_BYTES};

/// Also the longest shared extent. Readers of a few hundred KB each then all take a part in reading the disk.
pub(super) const SPAN_BYTES: u64 = 512 << 10;

const BLOCK_BYTES: u64 = BLOCK as u64;
const BLOCKS: usize = (SPAN_BYTES / BLOCK_BYTES) as usize;
/// The bytes of one mark. A record is longer, so that it has a mark that no other record has.
const MARK_BYTES: u64 = BLOCK_BYTES / u128::BITS as u64;
/// An extent goes on across this many blocks that are not wanted.
const MAX_GAP_BLOCKS: usize = (READ_COST_BYTES / BLOCK_BYTES) as usize;

pub(super) struct Span {
    /// One word for each block. A record has the bits from that of its first byte to before that of the byte after it.
    marks: Box<[u128; BLOCKS]>,
    /// The number of words that are not 0.
    wanted_blocks: usize,
    /// They begin and end on blocks of this span, and do not overlap.
    pub(super) extents: Vec<Arc<Extent>>,
    /// The cache's count of served bytes when a reader last marked or took a record.
    pub(super) used_at: u64,
}

impl Default for Span {
    fn default() -> Span {
        Span { marks: Box::new([0; BLOCKS]), wanted_blocks: 0, extents: Vec::new(), used_at: 0 }
    }
}

impl Span {
    /// The memory of a span without its extents.
    pub(super) const MEMORY_BYTES: usize = size_of::<[u128; BLOCKS]>() + 2 * size_of::<Span>();

    pub(super) fn is_wanted(&self) -> bool {
        self.wanted_blocks > 0
    }

    /// `bytes` are offsets in the span.
    pub(super) fn mark(&mut self, bytes: Range<u64>) {
        for (block, bits) in marks_of(bytes) {
            self.wanted_blocks += usize::from(self.marks[block] == 0);
            self.marks[block] |= bits;
        }
    }

    pub(super) fn unmark(&mut self, bytes: Range<u64>) {
        for (block, bits) in marks_of(bytes) {
            let word = &mut self.marks[block];
            self.wanted_blocks -= usize::from(*word != 0 && *word & !bits == 0);
            *word &= !bits;
        }
    }

    /// Returns the range to read for an offset in the segment, and how many of its bytes are wanted. It covers the wanted
    /// blocks near the offset, and none that an extent holds already.
    pub(super) fn wanted_around(&self, offset: u64) -> (Range<u64>, u64) {
        let start = offset / SPAN_BYTES * SPAN_BYTES;
        let block_of = |offset: u64| ((offset - start) / BLOCK_BYTES) as usize;
        let block = block_of(offset);
        let ends = self.extents.iter().map(|extent| block_of(extent.range.end));
        let starts = self.extents.iter().map(|extent| block_of(extent.range.start));
        let lowest = ends.filter(|end| *end <= block).max().unwrap_or(0);
        let limit = starts.filter(|start| *start > block).min().unwrap_or(BLOCKS);
        let first = self.furthest_wanted(block, (lowest..block).rev());
        let end = self.furthest_wanted(block, block + 1..limit) + 1;
        let marks: u32 = self.marks[first..end].iter().map(|word| word.count_ones()).sum();
        (start + first as u64 * BLOCK_BYTES..start + end as u64 * BLOCK_BYTES, u64::from(marks) * MARK_BYTES)
    }

    fn furthest_wanted(&self, mut furthest: usize, blocks: impl Iterator<Item = usize>) -> usize {
        for block in blocks {
            if block.abs_diff(furthest) > MAX_GAP_BLOCKS + 1 {
                break;
            }
            if self.marks[block] != 0 {
                furthest = block;
            }
        }
        furthest
    }
}

/// Splits offsets in a segment into the numbers of their spans, each with the offsets in that span.
pub(super) fn split(bytes: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
    (bytes.start / SPAN_BYTES..bytes.end.div_ceil(SPAN_BYTES)).map(move |number| {
        let start = number * SPAN_BYTES;
        (number, bytes.start.saturating_sub(start)..(bytes.end - start).min(SPAN_BYTES))
    })
}

/// Returns the blocks of some offsets in a span, each with its bits, of which there is at least one.
fn marks_of(bytes: Range<u64>) -> impl Iterator<Item = (usize, u128)> {
    const WORD: u64 = u128::BITS as u64;
    let first = bytes.start / MARK_BYTES;
    let end = bytes.end / MARK_BYTES;
    let blocks = if first < end { first / WORD..end.div_ceil(WORD) } else { 0..0 };
    blocks.map(move |block| {
        let below = first.saturating_sub(block * WORD);
        let above = ((block + 1) * WORD).saturating_sub(end);
        (block as usize, (u128::MAX << below) & (u128::MAX >> above))
    })
}
