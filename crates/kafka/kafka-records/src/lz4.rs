//! Reads LZ4 frames, at a cost that follows what they hold and not what they declare.
//!
//! The library's reader of frames clears a buffer of the declared block size, and Go's clients declare 4 MB for any batch.
//! It also accepts a frame without its end, which Kafka's consumers refuse. Numbers are little-endian.
//!
//! | bytes | content |
//! |--|--|
//! | 4 | magic |
//! | 1 | flags |
//! | 1 | bits 6-4: the code of the block size, from 4 for 64 KB to 7 for 4 MB |
//! | 0 or 8 | content size |
//! | 1 | the second byte of the XXH32 of the fields after the magic |
//! | … | the blocks, each after its size in four bytes, and perhaps before its XXH32 |
//! | 4 | the size 0 |
//! | 0 or 4 | the XXH32 of the content |

use bytes::Buf as _;
use lz4_flex::block::{DecompressError, decompress_into, decompress_into_with_dict};
use twox_hash::XxHash32;

use crate::{BatchError, Codec};

const MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];

const HAS_CONTENT_CHECKSUM: u8 = 0x04;
const HAS_CONTENT_SIZE: u8 = 0x08;
const HAS_BLOCK_CHECKSUMS: u8 = 0x10;
const INDEPENDENT_BLOCKS: u8 = 0x20;
/// The other flags: version 1, and no dictionary.
const VERSION: u8 = 0x40;

/// The bit in the size of a block that is not compressed.
const PLAIN_BLOCK: u32 = 1 << 31;

/// The output for a block starts at this multiple of its size, and grows by it.
pub(crate) const EXPANSION: usize = 8;

const CUT_OFF: &str = "the frame is cut off";

/// What the header of a frame says.
struct Frame {
    flags: u8,
    max_block_bytes: usize,
    content_bytes: Option<u64>,
}

/// Decompresses a frame into the empty `out`. Returns whether all Kafka clients read it: its blocks are independent and
/// not empty, and nothing follows it.
pub(crate) fn read_frame(mut input: &[u8], out: &mut Vec<u8>, limit_bytes: usize) -> Result<bool, BatchError> {
    let frame = Frame::take(&mut input).ok_or_else(|| corrupt("the header of the frame is not valid"))?;
    let mut is_portable = frame.has(INDEPENDENT_BLOCKS);
    while let size @ 1.. = input.try_get_u32_le().map_err(|_| corrupt(CUT_OFF))? {
        let block = input.split_off(..(size & !PLAIN_BLOCK) as usize).ok_or_else(|| corrupt(CUT_OFF))?;
        if block.len() > frame.max_block_bytes {
            return Err(corrupt("a block is larger than the frame allows"));
        }
        if frame.has(HAS_BLOCK_CHECKSUMS) {
            take_checksum(&mut input, block)?;
        }
        is_portable &= !block.is_empty();
        if size & PLAIN_BLOCK == 0 {
            frame.decompress(block, out, limit_bytes)?;
        } else if out.len() + block.len() <= limit_bytes {
            out.extend_from_slice(block);
        } else {
            return Err(BatchError::TooLarge { limit_bytes });
        }
    }
    if frame.content_bytes.is_some_and(|bytes| bytes != out.len() as u64) {
        return Err(corrupt("the content does not have the size that the frame declares"));
    }
    if frame.has(HAS_CONTENT_CHECKSUM) {
        take_checksum(&mut input, out)?;
    }
    Ok(is_portable && input.is_empty())
}

impl Frame {
    fn take(input: &mut &[u8]) -> Option<Frame> {
        const OPTIONS: u8 = HAS_CONTENT_CHECKSUM | HAS_CONTENT_SIZE | HAS_BLOCK_CHECKSUMS | INDEPENDENT_BLOCKS;
        *input = input.strip_prefix(&MAGIC)?;
        let flags = *input.first().filter(|flags| **flags & !OPTIONS == VERSION)?;
        let fields = input.split_off(..if flags & HAS_CONTENT_SIZE == 0 { 2 } else { 10 })?;
        let has_checksum = *input.split_off_first()? == XxHash32::oneshot(0, fields).to_le_bytes()[1];
        if !has_checksum || !matches!(fields[1], 0x40 | 0x50 | 0x60 | 0x70) {
            return None;
        }
        let max_block_bytes = 256usize << (2 * (fields[1] >> 4));
        let content_bytes = fields[2..].first_chunk().map(|bytes| u64::from_le_bytes(*bytes));
        Some(Frame { flags, max_block_bytes, content_bytes })
    }

    fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// Appends the content of a compressed block, which is not empty.
    fn decompress(&self, block: &[u8], out: &mut Vec<u8>, limit_bytes: usize) -> Result<(), BatchError> {
        let start = out.len();
        let most_bytes = self.max_block_bytes.min(limit_bytes - start);
        let mut room_bytes = block.len();
        loop {
            room_bytes = most_bytes.min(EXPANSION * room_bytes);
            out.resize(start + room_bytes, 0);
            let (earlier, room) = out.split_at_mut(start);
            let outcome = if self.has(INDEPENDENT_BLOCKS) {
                decompress_into(block, room)
            } else {
                decompress_into_with_dict(block, room, earlier)
            };
            match outcome {
                Ok(len) => {
                    out.truncate(start + len);
                    return Ok(());
                }
                Err(DecompressError::OutputTooSmall { .. }) if room_bytes < most_bytes => {}
                Err(DecompressError::OutputTooSmall { .. }) if start + room_bytes == limit_bytes => {
                    return Err(BatchError::TooLarge { limit_bytes });
                }
                Err(error) => return Err(corrupt(error)),
            }
        }
    }
}

fn take_checksum(input: &mut &[u8], of: &[u8]) -> Result<(), BatchError> {
    let expected = input.try_get_u32_le().map_err(|_| corrupt(CUT_OFF))?;
    if expected == XxHash32::oneshot(0, of) { Ok(()) } else { Err(corrupt("a checksum is wrong")) }
}

fn corrupt(reason: impl ToString) -> BatchError {
    BatchError::Compression { codec: Codec::Lz4, reason: reason.to_string() }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

    use super::*;

    fn frame(info: FrameInfo, size: BlockSize, plain: &[u8]) -> Vec<u8> {
        let mut encoder = FrameEncoder::with_frame_info(info.block_size(size), Vec::new());
        encoder.write_all(plain).unwrap();
        encoder.finish().unwrap()
    }

    fn read(frame: &[u8]) -> Result<bool, BatchError> {
        read_frame(frame, &mut Vec::new(), usize::MAX)
    }

    #[test]
    fn a_small_frame_takes_little_memory_whatever_it_declares() {
        let mut out = Vec::new();
        assert_eq!(read_frame(&frame(FrameInfo::new(), BlockSize::Max4MB, &[7; 100]), &mut out, usize::MAX), Ok(true));
        assert!(out == [7; 100] && out.capacity() < 1000);
    }

    #[test]
    fn blocks_of_any_size_are_read_and_checked() {
        for mode in [BlockMode::Independent, BlockMode::Linked] {
            for (len, size) in [(3, BlockSize::Max4MB), (200_000, BlockSize::Max64KB), (1_100_000, BlockSize::Max4MB)] {
                let plain = Vec::from_iter((0..len).map(|at| (at % 251) as u8));
                let good = frame(FrameInfo::new().block_mode(mode).content_checksum(true), size, &plain);
                assert!(Codec::Lz4.decompress(&good, len).unwrap() == plain);
                assert_eq!(read(&good), Ok(mode == BlockMode::Independent));
                assert!(matches!(Codec::Lz4.decompress(&good, len - 1), Err(BatchError::TooLarge { .. })));
            }
        }
    }

    #[test]
    fn a_frame_that_is_cut_off_or_damaged_is_refused() {
        let checked = FrameInfo::new().content_size(Some(100)).block_checksums(true).content_checksum(true);
        let good = frame(checked, BlockSize::Max64KB, &[7; 100]);
        assert_eq!(read(&good), Ok(true));
        assert_eq!(read(&[&good[..], &[0]].concat()), Ok(false));
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert!(read(&bad).is_err() && read(&good[..at]).is_err(), "byte {at}");
        }
    }
}
