//! Compression codecs for message payloads. Sizes come from untrusted clients, so the limit is checked before
//! allocating.

pub mod contexts;

use bytes::Bytes;

use self::contexts::{Deflate, ZstdError};
use crate::proto::CompressionType;

/// An error from decompressing a payload.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DecompressError {
    #[error("payload of {uncompressed_bytes} bytes once decompressed is larger than the limit of {limit_bytes}")]
    TooLarge { uncompressed_bytes: usize, limit_bytes: usize },
    #[error("payload does not decompress to the {expected_bytes} bytes its metadata claims")]
    WrongSize { expected_bytes: usize },
    #[error("cannot decompress {codec:?}: {reason}")]
    Corrupt { codec: CompressionType, reason: String },
}

/// Decompresses a payload.
///
/// `uncompressed_bytes` is the `uncompressed_size` claimed by the message metadata. The result has exactly this length,
/// and no more than that is decompressed. An uncompressed payload is returned unchanged.
pub fn decompress(
    codec: CompressionType,
    payload: &Bytes,
    uncompressed_bytes: usize,
    limit_bytes: usize,
) -> Result<Bytes, DecompressError> {
    if codec == CompressionType::None {
        return Ok(payload.clone());
    }
    if uncompressed_bytes > limit_bytes {
        return Err(DecompressError::TooLarge { uncompressed_bytes, limit_bytes });
    }
    let corrupt = |reason: String| DecompressError::Corrupt { codec, reason };
    let wrong_size = DecompressError::WrongSize { expected_bytes: uncompressed_bytes };
    let mut out = vec![0; if codec == CompressionType::Zstd { 0 } else { uncompressed_bytes }];
    let len = match codec {
        CompressionType::None => unreachable!("returned above"),
        CompressionType::Lz4 => {
            lz4_flex::block::decompress_into(payload, &mut out).map_err(|error| corrupt(error.to_string()))?
        }
        CompressionType::Zlib => {
            // Clients end the stream with a zlib sync flush instead of the trailer, so success means only that the
            // output is full.
            let mut zlib = flate2::Decompress::new(true);
            zlib.decompress(payload, &mut out, flate2::FlushDecompress::Sync)
                .map_err(|error| corrupt(error.to_string()))?;
            zlib.total_out() as usize
        }
        CompressionType::Zstd => {
            out.reserve_exact(uncompressed_bytes);
            match contexts::read_zstd_frame(&mut &payload[..], &mut out, uncompressed_bytes) {
                Ok(()) => out.len(),
                Err(ZstdError::TooLarge) => return Err(wrong_size),
                Err(error) => return Err(corrupt(error.to_string())),
            }
        }
        CompressionType::Snappy => {
            // The decoder returns an error if the output buffer is too small.
            snap::raw::Decoder::new().decompress(payload, &mut out).map_err(|error| corrupt(error.to_string()))?
        }
    };
    if len == uncompressed_bytes { Ok(out.into()) } else { Err(wrong_size) }
}

/// Compresses a payload. The caller puts the codec and the size of `payload` into the metadata.
pub fn compress(codec: CompressionType, payload: &Bytes) -> Bytes {
    match codec {
        CompressionType::None => payload.clone(),
        CompressionType::Lz4 => lz4_flex::block::compress(payload).into(),
        CompressionType::Zlib => {
            let mut out = Vec::new();
            contexts::write_deflated(Deflate::Zlib, payload, &mut out);
            out.into()
        }
        CompressionType::Zstd => {
            let mut out = Vec::new();
            contexts::write_zstd_frame(payload, &mut out);
            out.shrink_to_fit();
            out.into()
        }
        CompressionType::Snappy => {
            snap::raw::Encoder::new().compress_vec(payload).expect("a payload is far below 4 GiB").into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const CODECS: [CompressionType; 4] =
        [CompressionType::Lz4, CompressionType::Zlib, CompressionType::Zstd, CompressionType::Snappy];

    #[test]
    fn sizes_are_checked() {
        let plain = Bytes::from(vec![7; 1000]);
        for codec in CODECS {
            let compressed = compress(codec, &plain);
            let too_large = DecompressError::TooLarge { uncompressed_bytes: 1000, limit_bytes: 999 };
            assert_eq!(decompress(codec, &compressed, 1000, 999), Err(too_large));
            let wrong_size = DecompressError::WrongSize { expected_bytes: 1001 };
            assert_eq!(decompress(codec, &compressed, 1001, 2000), Err(wrong_size));
            // A stream longer than its declared size is rejected, except with zlib, which is not read to its end.
            assert_eq!(decompress(codec, &compressed, 999, 2000).is_ok(), codec == CompressionType::Zlib, "{codec:?}");
            assert!(decompress(codec, &Bytes::new(), 1000, 2000).is_err(), "{codec:?}");
        }
        assert_eq!(decompress(CompressionType::None, &plain, 0, 0), Ok(plain));
    }

    #[test]
    fn zstd_bomb_is_refused_by_its_window() {
        // A window of 2 TiB, then run-length blocks of 128 KiB each.
        let mut bomb = vec![0x28, 0xb5, 0x2f, 0xfd, 0x00, 31 << 3];
        for _ in 0..1000 {
            bomb.extend_from_slice(&[0x02, 0x00, 0x10, b'a']);
        }
        let error = decompress(CompressionType::Zstd, &bomb.into(), 10, 10).unwrap_err();
        assert!(["window", "2199023255552", "8388608"].iter().all(|word| error.to_string().contains(word)), "{error}");
    }

    #[test]
    fn zstd_block_cannot_expand_beyond_the_declared_size() {
        // A window of 128 KiB and one raw block, then a block of 1000 sequences that each repeat 64 KiB or more.
        let mut bomb = vec![0x28, 0xb5, 0x2f, 0xfd, 0x00, 7 << 3, 8 << 3, 0, 0];
        bomb.extend_from_slice(b"aaaaaaaa");
        let block = [&[0x00, 0x83, 0xe8, 0x54, 0, 0, 52][..], &[0; 2000], &[1]].concat();
        bomb.extend_from_slice(&(((block.len() as u32) << 3) | 0b101).to_le_bytes()[..3]);
        bomb.extend_from_slice(&block);
        let error = decompress(CompressionType::Zstd, &bomb.into(), 10, 10).unwrap_err();
        assert_eq!(error, DecompressError::WrongSize { expected_bytes: 10 });
    }

    proptest! {
        #[test]
        fn round_trips(plain in proptest::collection::vec(0u8..4, 0..4000)) {
            let plain = Bytes::from(plain);
            for codec in CODECS {
                let compressed = compress(codec, &plain);
                prop_assert_eq!(decompress(codec, &compressed, plain.len(), 4000), Ok(plain.clone()), "{:?}", codec);
            }
        }
    }
}
