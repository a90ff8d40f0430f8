//! The header of a sorted segment, the kind of file that compaction writes to the sorted tier's directory.
//!
//! A sorted segment has the same layout as a log segment (`format.rs`): header, commits, index, footer. Its commits
//! hold only entries, and are numbered from 1. The entries form one or more slices, each ordered by ledger and entry; only
//! the index tells where an entry is. A backup copy of the header precedes the footer.
//! The file is written once under a temporary name, and is renamed when all of it is durable.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 8 | magic `HULSESRT` |
//! | 8 | 4 | format version |
//! | 12 | 4 | CRC-32C of the whole block with this field as zero |
//! | 16 | 8 | log |
//! | 24 | 8 | generation, allocated from the same sequence as those of log segments |
//! | 32 | 8 | oldest: no record in it was written before this segment of the log |
//! | 40 | 8 | age: segments with a higher age hold newer records, those with a lower age older ones |
//! | 48 | 8 | length of the file |
//! | 56 | 4 | number of ranges |
//! | 60 | 4 | number of commits |
//! | 64 | 16 each | ranges of the generations of the segments that it replaces: first, last |

use disk::BLOCK;

use crate::format::{
    FORMAT_VERSION, HeaderError, MAX_RANGES, SegmentId, check_block, ids_in, put_ranges, ranges_of, seal_block, u32_at,
    u64_at,
};

const MAGIC: [u8; 8] = *b"HULSESRT";

/// The number of sources that always fit into a header, even if no two of their ids are consecutive.
pub(crate) const MAX_SOURCES: usize = MAX_RANGES;

/// The first block of a sorted segment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct SortedHeader {
    pub(crate) log: u64,
    pub(crate) generation: SegmentId,
    pub(crate) oldest: SegmentId,
    pub(crate) age: SegmentId,
    pub(crate) file_bytes: u64,
    /// The number of commits, which is also the sequence number of the last one. Below 2^32.
    pub(crate) commits: u64,
    /// The segments that this one replaces, sorted. A source of which only some ledgers have moved is not among them.
    pub(crate) sources: Vec<SegmentId>,
}

impl SortedHeader {
    pub(crate) fn encode(&self, block: &mut [u8]) {
        let ranges = ranges_of(&self.sources);
        assert!(ranges.len() <= MAX_RANGES, "a merge has at most MAX_SOURCES sources");
        block[..BLOCK].fill(0);
        block[0..8].copy_from_slice(&MAGIC);
        block[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        block[16..24].copy_from_slice(&self.log.to_le_bytes());
        block[24..32].copy_from_slice(&self.generation.0.to_le_bytes());
        block[32..40].copy_from_slice(&self.oldest.0.to_le_bytes());
        block[40..48].copy_from_slice(&self.age.0.to_le_bytes());
        block[48..56].copy_from_slice(&self.file_bytes.to_le_bytes());
        block[56..60].copy_from_slice(&(ranges.len() as u32).to_le_bytes());
        block[60..64].copy_from_slice(&(self.commits as u32).to_le_bytes());
        put_ranges(block, ranges);
        seal_block(block);
    }

    pub(crate) fn decode(block: &[u8]) -> Result<SortedHeader, HeaderError> {
        check_block(block, &MAGIC)?;
        let ranges = u32_at(block, 56) as usize;
        if ranges > MAX_RANGES {
            return Err(HeaderError::Corrupt);
        }
        Ok(SortedHeader {
            log: u64_at(block, 16),
            generation: SegmentId(u64_at(block, 24)),
            oldest: SegmentId(u64_at(block, 32)),
            age: SegmentId(u64_at(block, 40)),
            file_bytes: u64_at(block, 48),
            commits: u64::from(u32_at(block, 60)),
            sources: ids_in(block, 0..ranges)?,
        })
    }
}

/// The name of a sorted segment.
pub(crate) fn sorted_name(id: SegmentId) -> String {
    format!("{id}.sorted")
}

/// The name of a sorted segment that is being written.
pub(crate) fn unfinished_name(id: SegmentId) -> String {
    format!("{id}.unfinished")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_header_that_lists_more_segments_than_can_exist_is_corrupt() {
        for ranges in [vec![(1, 1 << 40)], vec![(0, u64::MAX); 2], vec![(1, 1 << 20); 5]] {
            let mut block = [0; BLOCK];
            block[0..8].copy_from_slice(&MAGIC);
            block[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
            block[56..60].copy_from_slice(&(ranges.len() as u32).to_le_bytes());
            put_ranges(&mut block, ranges);
            seal_block(&mut block);
            assert_eq!(SortedHeader::decode(&block), Err(HeaderError::Corrupt));
        }
    }

    #[test]
    fn the_header_round_trips_and_corruption_is_detected() {
        let header = SortedHeader {
            log: 7,
            generation: SegmentId(90),
            oldest: SegmentId(3),
            age: SegmentId(80),
            file_bytes: 1 << 30,
            commits: 1000,
            sources: (0..MAX_SOURCES as u64).map(|i| SegmentId(3 + 2 * i)).collect(),
        };
        let mut block = vec![0; BLOCK];
        header.encode(&mut block);
        assert_eq!(SortedHeader::decode(&block), Ok(header));
        for at in (0..BLOCK).step_by(13) {
            let mut block = block.clone();
            block[at] ^= 1;
            assert!(SortedHeader::decode(&block).is_err(), "{at}");
        }
        assert_eq!(SortedHeader::decode(&block[..100]), Err(HeaderError::NotALog));
        assert_eq!(crate::format::Header::decode(&block), Err(HeaderError::NotALog));
    }
}
