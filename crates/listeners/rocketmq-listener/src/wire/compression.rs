//! The compression of a message's body, which clients apply above 4 KiB.

use std::io::{self, Read};

use bytes::Bytes;
use pulsar_proto::compression::contexts::{ZstdError, read_zstd_frame};

use super::{MAX_BODY_BYTES, Malformed};

const COMPRESSED_FLAG: i32 = 1;

const TOO_LARGE: Malformed = Malformed("the body has more than 4 MiB once it is decompressed");
const CORRUPT: Malformed = Malformed("the body cannot be decompressed");

/// Returns the plain body of a message with these system flags. The output stops growing at [`MAX_BODY_BYTES`].
pub(crate) fn decompress(system_flags: i32, body: &Bytes) -> Result<Bytes, Malformed> {
    let input = &body[..];
    let plain = match system_flags >> 8 & 7 {
        _ if system_flags & COMPRESSED_FLAG == 0 => return Ok(body.clone()),
        1 => read(lz4_flex::frame::FrameDecoder::new(input)),
        2 => {
            let mut plain = Vec::new();
            return match read_zstd_frame(&mut &body[..], &mut plain, MAX_BODY_BYTES) {
                Ok(()) => Ok(plain.into()),
                Err(ZstdError::TooLarge) => Err(TOO_LARGE),
                Err(ZstdError::Window { .. } | ZstdError::Corrupt(_)) => Err(CORRUPT),
            };
        }
        0 | 3 => read(flate2::bufread::ZlibDecoder::new(input)),
        _ => return Err(Malformed("the body has an unknown compression")),
    };
    match plain.map_err(|_| CORRUPT)? {
        plain if plain.len() > MAX_BODY_BYTES => Err(TOO_LARGE),
        plain => Ok(plain.into()),
    }
}

fn read(decoder: impl Read) -> io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    decoder.take(MAX_BODY_BYTES as u64 + 1).read_to_end(&mut plain)?;
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn zlib(plain: &[u8]) -> Bytes {
        let mut encoder = flate2::write::ZlibEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(plain).unwrap();
        encoder.finish().unwrap().into()
    }

    #[test]
    fn the_flags_select_the_codec_and_the_output_is_limited() {
        assert_eq!(decompress(0x300, &"plain".into()), Ok("plain".into()));
        assert_eq!(decompress(0x001, &zlib(b"old client")), Ok("old client".into()));
        assert_eq!(decompress(0x301, &zlib(b"new client")), Ok("new client".into()));
        for flags in [0x101, 0x201, 0x301] {
            assert_eq!(decompress(flags, &"not compressed".into()), Err(CORRUPT));
        }
        assert!(decompress(0x401, &zlib(b"x")).unwrap_err().0.contains("unknown"));
        assert!(decompress(0x301, &zlib(&vec![0; MAX_BODY_BYTES + 1])).unwrap_err().0.contains("4 MiB"));
    }
}
