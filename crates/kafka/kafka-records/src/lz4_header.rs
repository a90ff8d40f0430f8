//! Lets an LZ4 frame cost what it holds, and not what it declares.
//!
//! The decoder clears a buffer of the declared block size. Go's clients declare 4 MB for any batch, which takes
//! milliseconds. So the decoder first gets headers that declare less.
//!
//! | bytes | content |
//! |--|--|
//! | 4 | magic |
//! | 1 | flags: bit 3 says that the content size follows, and bit 5 that the blocks are independent |
//! | 1 | bits 6-4: the code of the block size, from 4 for 64 KB to 7 for 4 MB |
//! | 0 or 8 | content size |
//! | 1 | the second byte of the XXH32 of the fields after the magic |

use twox_hash::XxHash32;

const MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
const HAS_CONTENT_SIZE: u8 = 0x08;
const INDEPENDENT_BLOCKS: u8 = 0x20;
const SIZE_CODE: u8 = 0x70;

/// Returns the frame's header with each smaller block size that is likely to suffice, or `None` if it is not valid.
pub(crate) fn smaller_headers(frame: &[u8]) -> Option<impl Iterator<Item = Vec<u8>>> {
    let rest = frame.strip_prefix(&MAGIC)?;
    let (fields, rest) = rest.split_at_checked(if rest.first()? & HAS_CONTENT_SIZE == 0 { 2 } else { 10 })?;
    let codes = (4..(fields[1] & SIZE_CODE) >> 4).filter(move |code| 256usize << (2 * code) >= 3 * frame.len());
    let headers = codes.map(move |code| {
        let mut header =
            [&MAGIC[..], &[fields[0], (fields[1] & !SIZE_CODE) | (code << 4)], &fields[2..], &[0]].concat();
        let last = header.len() - 1;
        header[last] = checksum(&header[MAGIC.len()..last]);
        header
    });
    (*rest.first()? == checksum(fields)).then_some(headers)
}

/// Whether no block of the frame refers to an earlier one. Kafka's Java client reads no other frames.
pub(crate) fn has_independent_blocks(frame: &[u8]) -> bool {
    frame.strip_prefix(&MAGIC).and_then(<[u8]>::first).is_some_and(|flags| flags & INDEPENDENT_BLOCKS != 0)
}

fn checksum(fields: &[u8]) -> u8 {
    XxHash32::oneshot(0, fields).to_le_bytes()[1]
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};

    use super::*;
    use crate::{BatchError, Codec};

    fn frame(info: FrameInfo, size: BlockSize, plain: &[u8]) -> Vec<u8> {
        let mut encoder = FrameEncoder::with_frame_info(info.block_size(size), Vec::new());
        encoder.write_all(plain).unwrap();
        encoder.finish().unwrap()
    }

    #[test]
    fn a_small_frame_is_first_read_with_the_smallest_blocks() {
        for info in [FrameInfo::new(), FrameInfo::new().content_size(Some(3))] {
            let [small, large] = [BlockSize::Max64KB, BlockSize::Max4MB].map(|size| frame(info.clone(), size, b"abc"));
            assert!(small.starts_with(&smaller_headers(&large).unwrap().next().unwrap()));
            assert_eq!(smaller_headers(&small).unwrap().count(), 0);
        }
    }

    #[test]
    fn blocks_of_any_size_are_read_and_checked() {
        for mode in [BlockMode::Independent, BlockMode::Linked] {
            for len in [100, 70_000, 1_100_000] {
                let plain = vec![7; len];
                let good = frame(FrameInfo::new().block_mode(mode).content_checksum(true), BlockSize::Max4MB, &plain);
                assert!(Codec::Lz4.decompress(&good, len).unwrap() == plain);
                assert!(matches!(Codec::Lz4.decompress(&good, len - 1), Err(BatchError::TooLarge { .. })));
                for checksum_at in [6, good.len() - 1] {
                    let mut bad = good.clone();
                    bad[checksum_at] ^= 1;
                    assert!(matches!(Codec::Lz4.decompress(&bad, len), Err(BatchError::Compression { .. })));
                }
            }
        }
    }
}
