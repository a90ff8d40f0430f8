//! Kafka's compression codecs. Unlike Pulsar, Kafka does not announce the decompressed size, so the output is limited
//! while it grows.

use std::borrow::Cow;
use std::fmt;
use std::io::{Read, Write as _};
use std::str::FromStr;

use pulsar_proto::compression::contexts::{self, Deflate, ZstdError};
use pulsar_proto::proto::CompressionType;

use crate::{BatchError, buffers, lz4};

/// The compression of a record batch. The numbers are those of the batch's attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Codec {
    None = 0,
    Gzip = 1,
    Snappy = 2,
    Lz4 = 3,
    Zstd = 4,
}

/// The records of a batch.
pub(crate) struct Decompressed<'a> {
    pub(crate) records: Cow<'a, [u8]>,
    /// Whether every Kafka client reads their compressed form, and this crate does so under any limit that they fit.
    pub(crate) is_portable: bool,
}

/// The head of snappy-java's stream format: magic, version and oldest compatible version. Blocks follow, each after its
/// size in four bytes. Other clients send one raw block.
const XERIAL_HEAD: &[u8; 16] = b"\x82SNAPPY\0\0\0\0\x01\0\0\0\x01";
const XERIAL_MAGIC_BYTES: usize = 8;
const XERIAL_BLOCK_BYTES: usize = 64 * 1024;

/// The head of a gzip member: magic, deflate, no flags, no time, the fastest level and an unknown system.
const GZIP_HEAD: [u8; 10] = [0x1f, 0x8b, 8, 0, 0, 0, 0, 0, 4, 0xff];

/// The descriptor of a zstd window of 8 MiB, which every decoder supports.
const ZSTD_PORTABLE_WINDOW: u8 = 13 << 3;

/// The descriptor of a window of 128 MiB. The highest level of zstd declares it, and its streaming decoder, which Kafka's
/// brokers and Java consumers use, refuses a larger one.
const ZSTD_LARGEST_WINDOW: u8 = 17 << 3;

const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
const ZSTD_SINGLE_SEGMENT: u8 = 0x20;

const IN_MEMORY: &str = "writing to memory cannot fail";

impl Codec {
    pub const ALL: [Codec; 5] = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];

    /// The name in Kafka's configuration.
    pub fn name(self) -> &'static str {
        ["none", "gzip", "snappy", "lz4", "zstd"][self as usize]
    }

    pub(crate) fn of_pulsar(codec: CompressionType) -> Codec {
        match codec {
            CompressionType::None => Codec::None,
            CompressionType::Zlib => Codec::Gzip,
            CompressionType::Snappy => Codec::Snappy,
            CompressionType::Lz4 => Codec::Lz4,
            CompressionType::Zstd => Codec::Zstd,
        }
    }

    pub(crate) fn for_pulsar(self) -> CompressionType {
        match self {
            Codec::None => CompressionType::None,
            Codec::Gzip => CompressionType::Zlib,
            Codec::Snappy => CompressionType::Snappy,
            Codec::Lz4 => CompressionType::Lz4,
            Codec::Zstd => CompressionType::Zstd,
        }
    }

    /// Decompresses the records of a batch into at most `limit_bytes`.
    pub(crate) fn decompress(self, input: &[u8], limit_bytes: usize) -> Result<Cow<'_, [u8]>, BatchError> {
        self.inspect(input, limit_bytes).map(|decompressed| decompressed.records)
    }

    /// Like [`Self::decompress`], for a batch that may be stored as it is.
    pub(crate) fn inspect(self, mut input: &[u8], limit_bytes: usize) -> Result<Decompressed<'_>, BatchError> {
        let expansion = match self {
            Codec::None => 0,
            Codec::Snappy => 5,
            Codec::Lz4 => lz4::EXPANSION,
            Codec::Gzip | Codec::Zstd => 8,
        };
        let bytes = buffers::take(input.len().saturating_mul(expansion).min(limit_bytes));
        let mut out = Output { codec: self, bytes, limit_bytes };
        let mut is_portable = true;
        match self {
            Codec::None => return Ok(Decompressed { records: Cow::Borrowed(input), is_portable }),
            Codec::Gzip => out.read(flate2::bufread::MultiGzDecoder::new(input))?,
            Codec::Lz4 => is_portable = lz4::read_frame(input, &mut out.bytes, limit_bytes)?,
            Codec::Zstd => is_portable = out.zstd_frames(input)?,
            Codec::Snappy if input.starts_with(&XERIAL_HEAD[..XERIAL_MAGIC_BYTES]) => {
                is_portable = input.starts_with(XERIAL_HEAD);
                let cut_off = "the stream ends within a block";
                input.split_off(..XERIAL_HEAD.len()).ok_or_else(|| out.corrupt(cut_off))?;
                while !input.is_empty() {
                    let size = input.split_first_chunk();
                    let block = size.and_then(|(size, rest)| rest.split_at_checked(u32::from_be_bytes(*size) as usize));
                    let (block, rest) = block.ok_or_else(|| out.corrupt(cut_off))?;
                    out.snappy_block(block)?;
                    input = rest;
                }
            }
            Codec::Snappy => out.snappy_block(input)?,
        }
        Ok(Decompressed { records: Cow::Owned(out.bytes), is_portable })
    }

    /// Whether these records are one raw block of Snappy. Their producer may not be able to read the framing.
    pub(crate) fn is_raw_snappy(self, compressed: &[u8]) -> bool {
        self == Codec::Snappy && !compressed.starts_with(&XERIAL_HEAD[..XERIAL_MAGIC_BYTES])
    }

    /// Appends `records` to `out` as one raw block of Snappy.
    pub(crate) fn compress_raw_snappy(records: &[u8], out: &mut Vec<u8>) {
        let start = out.len();
        out.resize(start + snap::raw::max_compress_len(records.len()), 0);
        let len =
            snap::raw::Encoder::new().compress(records, &mut out[start..]).expect("the output has the largest size");
        out.truncate(start + len);
    }

    /// Appends `records` to `out` in the form that Kafka's brokers write.
    pub(crate) fn compress(self, records: &[u8], out: &mut Vec<u8>) {
        match self {
            Codec::None => out.extend_from_slice(records),
            Codec::Gzip => {
                out.extend_from_slice(&GZIP_HEAD);
                contexts::write_deflated(Deflate::Raw, records, out);
                let mut checksum = flate2::Crc::new();
                checksum.update(records);
                out.extend([checksum.sum(), checksum.amount()].into_iter().flat_map(u32::to_le_bytes));
            }
            Codec::Snappy => {
                out.extend_from_slice(XERIAL_HEAD);
                let mut snappy = snap::raw::Encoder::new();
                for block in records.chunks(XERIAL_BLOCK_BYTES) {
                    let start = out.len() + 4;
                    out.resize(start + snap::raw::max_compress_len(block.len()), 0);
                    let len = snappy.compress(block, &mut out[start..]).expect("the output has the largest size");
                    out[start - 4..start].copy_from_slice(&(len as u32).to_be_bytes());
                    out.truncate(start + len);
                }
            }
            Codec::Lz4 => {
                // The Java client reads only independent blocks, which are the library's default.
                let info = lz4_flex::frame::FrameInfo::new().block_size(lz4_flex::frame::BlockSize::Max64KB);
                let mut lz4 = lz4_flex::frame::FrameEncoder::with_frame_info(info, out);
                lz4.write_all(records).expect(IN_MEMORY);
                lz4.finish().expect(IN_MEMORY);
            }
            Codec::Zstd => contexts::write_zstd_frame(records, out),
        }
    }
}

impl fmt::Display for Codec {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

/// A name that no [`Codec`] has.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected `none`, `gzip`, `snappy`, `lz4` or `zstd`, not `{name}`")]
pub struct UnknownCodec {
    pub name: String,
}

/// Reads a codec's name in any case. Topic configurations call [`Codec::None`] `uncompressed`.
impl FromStr for Codec {
    type Err = UnknownCodec;

    fn from_str(name: &str) -> Result<Codec, UnknownCodec> {
        let named = Codec::ALL.into_iter().find(|codec| name.eq_ignore_ascii_case(codec.name()));
        named
            .or(name.eq_ignore_ascii_case("uncompressed").then_some(Codec::None))
            .ok_or_else(|| UnknownCodec { name: name.to_owned() })
    }
}

/// Decompressed records, which must stay within a limit.
struct Output {
    codec: Codec,
    bytes: Vec<u8>,
    limit_bytes: usize,
}

impl Output {
    fn read(&mut self, decoder: impl Read) -> Result<(), BatchError> {
        let room = (self.limit_bytes - self.bytes.len()) as u64;
        decoder.take(room.saturating_add(1)).read_to_end(&mut self.bytes).map_err(|error| self.corrupt(error))?;
        self.check(self.bytes.len())
    }

    /// Returns whether the frames are portable.
    ///
    /// A streaming compressor declares the window of its level, however little it writes. The decoder's only window is the
    /// output, so a large one costs no memory here. It is lowered in a copy, because [`contexts::read_zstd_frame`] refuses
    /// a window above the limit.
    fn zstd_frames(&mut self, input: &[u8]) -> Result<bool, BatchError> {
        const WINDOW_AT: usize = 5;
        let mut input = Cow::Borrowed(input);
        let mut start = 0;
        let mut is_portable = true;
        while start < input.len() {
            if let [a, b, c, d, flags, window, ..] = input[start..]
                && flags & ZSTD_SINGLE_SEGMENT == 0
                && window > ZSTD_PORTABLE_WINDOW
            {
                is_portable = false;
                if [a, b, c, d] == ZSTD_MAGIC && window <= ZSTD_LARGEST_WINDOW {
                    input.to_mut()[start + WINDOW_AT] = ZSTD_PORTABLE_WINDOW;
                }
            }
            let mut rest = &input[start..];
            contexts::read_zstd_frame(&mut rest, &mut self.bytes, self.limit_bytes).map_err(|error| match error {
                ZstdError::TooLarge => BatchError::TooLarge { limit_bytes: self.limit_bytes },
                ZstdError::Window { bytes, .. } => {
                    self.corrupt(format!("the window has {bytes} bytes, and Kafka's consumers read at most 128 MiB"))
                }
                ZstdError::Corrupt(_) => self.corrupt(error),
            })?;
            start = input.len() - rest.len();
        }
        Ok(is_portable)
    }

    fn snappy_block(&mut self, block: &[u8]) -> Result<(), BatchError> {
        let start = self.bytes.len();
        let len = snap::raw::decompress_len(block).map_err(|error| self.corrupt(error))?;
        self.check(start.saturating_add(len))?;
        // Three bytes of snappy give at most 64, so a few bytes cannot make the broker clear a large buffer.
        if len / 32 > block.len() {
            return Err(self.corrupt("a block is too short for the size that it announces"));
        }
        self.bytes.resize(start + len, 0);
        snap::raw::Decoder::new().decompress(block, &mut self.bytes[start..]).map_err(|error| self.corrupt(error))?;
        Ok(())
    }

    fn check(&self, len: usize) -> Result<(), BatchError> {
        if len > self.limit_bytes { Err(BatchError::TooLarge { limit_bytes: self.limit_bytes }) } else { Ok(()) }
    }

    fn corrupt(&self, reason: impl ToString) -> BatchError {
        BatchError::Compression { codec: self.codec, reason: reason.to_string() }
    }
}
