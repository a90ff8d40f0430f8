//! Framing: splits a byte stream into commands, and handles the payload block that follows SEND and MESSAGE.
//!
//! | bytes | content | checksummed |
//! |--|--|--|
//! | 4 | total size (of what follows) | |
//! | 4 | command size | |
//! | n | `BaseCommand` | |
//! | 2 | magic `0e01`, absent from very old clients together with the checksum | no |
//! | 4 | CRC32C | no |
//! | 4 | metadata size | yes |
//! | m | `MessageMetadata` | yes |
//! | … | payload | yes |
//!
//! The last five rows are the [`PayloadBlock`], which is stored verbatim as the entry and sent verbatim in MESSAGE.

use std::ops::Range;

use bytes::{Buf, Bytes, BytesMut};

use crate::command::{self, Command, DecodeError};

pub use crate::command::encode_command;
pub use crate::wire::{MessageHeader, SendReceipt, encode_message_header, encode_send_receipt};

/// The number of bytes by which a frame may exceed the maximum message size, to allow for its command and size fields.
pub const FRAME_OVERHEAD_BYTES: usize = 10 * 1024;

/// The default of `maxMessageSize`, which limits metadata and payload together.
pub const DEFAULT_MAX_MESSAGE_BYTES: usize = 5 * 1024 * 1024;

/// The magic bytes at the start of a payload block that carries a checksum.
pub const CHECKSUM_MAGIC: [u8; 2] = [0x0e, 0x01];

/// One decoded frame.
#[derive(Debug, Clone, PartialEq)]
pub struct Frame {
    pub command: Command,
    /// The payload block, present for SEND and MESSAGE and for no other command. If the client asked for broker entry
    /// metadata ([`crate::entry_metadata`]), the block of a MESSAGE may begin with that prefix: strip it and parse the
    /// rest again.
    pub payload: Option<PayloadBlock>,
}

/// An error from decoding a frame. Unless only its command is at fault, the start of the next frame cannot be found,
/// and the caller must close the connection.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    #[error("frame of {total_bytes} bytes is larger than the limit of {limit_bytes}")]
    TooLarge { total_bytes: usize, limit_bytes: usize },
    #[error("frame of {total_bytes} bytes cannot hold a command of {command_bytes} bytes")]
    BadSizes { total_bytes: usize, command_bytes: usize },
    #[error(transparent)]
    Command(#[from] DecodeError),
    #[error(transparent)]
    Block(#[from] BlockError),
}

/// Splits frames off the front of a read buffer.
#[derive(Debug, Clone, Copy)]
pub struct FrameDecoder {
    limit_bytes: usize,
}

impl FrameDecoder {
    /// Creates a decoder. `max_message_bytes` is the maximum size of metadata plus payload (`maxMessageSize`).
    pub fn new(max_message_bytes: usize) -> Self {
        FrameDecoder { limit_bytes: max_message_bytes.saturating_add(FRAME_OVERHEAD_BYTES) }
    }

    /// Returns how many more bytes must be read to complete the next frame, or 0 if it is complete.
    ///
    /// The size announced by the peer is checked here, before the caller reserves memory for the frame.
    /// # Errors
    /// [`FrameError::TooLarge`] if the announced size exceeds the limit.
    pub fn missing(&self, buffer: &[u8]) -> Result<usize, FrameError> {
        match self.total(buffer)? {
            Some(total) => Ok((SIZE_LEN + total).saturating_sub(buffer.len())),
            None => Ok(SIZE_LEN - buffer.len()),
        }
    }

    /// Removes the next complete frame from `buffer`. Returns `None` and leaves `buffer` unchanged if the frame is
    /// incomplete.
    ///
    /// The payload block is a slice of the buffer and keeps its allocation alive. The command is copied.
    pub fn decode(&self, buffer: &mut BytesMut) -> Result<Option<Frame>, FrameError> {
        let Some(total) = self.total(buffer)? else { return Ok(None) };
        if buffer.len() < SIZE_LEN + total {
            return Ok(None);
        }
        let command_bytes = match buffer.get(SIZE_LEN..SIZE_LEN + total).and_then(|frame| frame.first_chunk()) {
            Some(size) => u32::from_be_bytes(*size) as usize,
            None => return Err(FrameError::BadSizes { total_bytes: total, command_bytes: 0 }),
        };
        let block_at = SIZE_LEN + SIZE_LEN + command_bytes;
        if block_at > SIZE_LEN + total {
            return Err(FrameError::BadSizes { total_bytes: total, command_bytes });
        }
        let command = command::decode_command(&buffer[SIZE_LEN + SIZE_LEN..block_at])?;
        let payload = match command {
            Command::Send(_) | Command::Message(_) => {
                let mut frame = buffer.split_to(SIZE_LEN + total);
                frame.advance(block_at);
                Some(PayloadBlock::parse(frame.freeze())?)
            }
            // Bytes after any other command have no meaning. Pulsar skips them too.
            _ => {
                buffer.advance(SIZE_LEN + total);
                None
            }
        };
        Ok(Some(Frame { command, payload }))
    }

    /// Removes the frame for which [`Self::decode`] has returned [`FrameError::Command`].
    pub fn skip(&self, buffer: &mut BytesMut) {
        if let Ok(Some(total)) = self.total(buffer) {
            buffer.advance(buffer.len().min(SIZE_LEN + total));
        }
    }

    fn total(&self, buffer: &[u8]) -> Result<Option<usize>, FrameError> {
        let Some(size) = buffer.first_chunk() else { return Ok(None) };
        let total_bytes = u32::from_be_bytes(*size) as usize;
        if total_bytes > self.limit_bytes {
            return Err(FrameError::TooLarge { total_bytes, limit_bytes: self.limit_bytes });
        }
        Ok(Some(total_bytes))
    }
}

const SIZE_LEN: usize = 4;

/// The bytes of one entry as a client sends them: `[0e01 crc] metadata size, metadata, payload`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PayloadBlock {
    bytes: Bytes,
    checksum: Option<u32>,
}

/// An error from parsing a payload block.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BlockError {
    #[error("payload of {bytes} bytes is too short for its checksum")]
    NoChecksum { bytes: usize },
    #[error("payload of {bytes} bytes is too short for its metadata")]
    NoMetadata { bytes: usize },
}

/// The checksum sent by the client does not match the received bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("message checksum mismatch: computed {computed:08x}, but the sender gave {expected:08x}")]
pub struct ChecksumMismatch {
    pub expected: u32,
    pub computed: u32,
}

impl PayloadBlock {
    /// Reads the checksum, if there is one. The metadata size is not validated here, because corruption in it must be
    /// reported as a checksum mismatch first.
    pub fn parse(bytes: Bytes) -> Result<Self, BlockError> {
        let checksum = match bytes.strip_prefix(&CHECKSUM_MAGIC) {
            Some(rest) => {
                let crc = rest.first_chunk().ok_or(BlockError::NoChecksum { bytes: bytes.len() })?;
                Some(u32::from_be_bytes(*crc))
            }
            None => None,
        };
        Ok(PayloadBlock { bytes, checksum })
    }

    /// Builds the payload block of a message, including a checksum.
    pub fn build(metadata: &crate::proto::MessageMetadata, payload: &[u8]) -> Self {
        use prost::Message as _;
        Self::write(metadata.encoded_len(), |bytes| metadata.encode_raw(bytes), payload)
    }

    /// Like [`build`](Self::build), for metadata that is already encoded.
    pub fn build_encoded(metadata: &[u8], payload: &[u8]) -> Self {
        Self::write(metadata.len(), |bytes| bytes.extend_from_slice(metadata), payload)
    }

    fn write(metadata_len: usize, write_metadata: impl FnOnce(&mut BytesMut), payload: &[u8]) -> Self {
        let mut bytes = BytesMut::with_capacity(CHECKSUM_LEN + SIZE_LEN + metadata_len + payload.len());
        bytes.extend_from_slice(&CHECKSUM_MAGIC);
        bytes.extend_from_slice(&[0; 4]);
        let size = u32::try_from(metadata_len).expect("message metadata is far below 4 GiB");
        bytes.extend_from_slice(&size.to_be_bytes());
        write_metadata(&mut bytes);
        bytes.extend_from_slice(payload);
        let checksum = checksum::of_payload(&bytes[CHECKSUM_LEN..]);
        bytes[CHECKSUM_MAGIC.len()..CHECKSUM_LEN].copy_from_slice(&checksum.to_be_bytes());
        PayloadBlock { bytes: bytes.freeze(), checksum: Some(checksum) }
    }

    /// Returns the whole block, verbatim.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    pub fn into_bytes(self) -> Bytes {
        self.bytes
    }

    /// Returns the sender's CRC32C over metadata size, metadata and payload. The value is not verified.
    pub fn checksum(&self) -> Option<u32> {
        self.checksum
    }

    /// Verifies the client's checksum, if there is one, and returns the CRC32C over the whole of
    /// [`bytes`](Self::bytes).
    ///
    /// The payload is read only once: the checksum of the whole block is combined from the checksums of its parts.
    pub fn verify(&self) -> Result<u32, ChecksumMismatch> {
        let Some(expected) = self.checksum else { return Ok(checksum::of_payload(&self.bytes)) };
        let (head, covered) = self.bytes.split_at(CHECKSUM_LEN);
        let computed = checksum::of_payload(covered);
        if computed != expected {
            return Err(ChecksumMismatch { expected, computed });
        }
        Ok(checksum::join(crc32c::crc32c(head), computed, covered.len()))
    }

    /// Returns the range of the encoded `MessageMetadata` within [`bytes`](Self::bytes).
    ///
    /// # Errors
    /// [`BlockError::NoMetadata`] if the metadata size does not fit the block, which can happen even with a valid
    /// checksum.
    pub fn metadata_range(&self) -> Result<Range<usize>, BlockError> {
        metadata_range(&self.bytes)
    }

    /// The encoded `MessageMetadata`.
    pub fn metadata(&self) -> Result<&[u8], BlockError> {
        Ok(&self.bytes[self.metadata_range()?])
    }

    /// Returns the bytes after the metadata: the message or batch, which may be compressed or encrypted.
    pub fn payload(&self) -> Result<Bytes, BlockError> {
        Ok(self.bytes.slice(self.metadata_range()?.end..))
    }

    /// Returns the block without magic and checksum, for consumers with a protocol version below 11.
    pub fn without_checksum(&self) -> Bytes {
        self.bytes.slice(self.checksum.map_or(0, |_| CHECKSUM_LEN)..)
    }
}

const CHECKSUM_LEN: usize = CHECKSUM_MAGIC.len() + 4;

/// Like [`PayloadBlock::metadata_range`], for a borrowed slice.
pub(crate) fn metadata_range(block: &[u8]) -> Result<Range<usize>, BlockError> {
    let error = BlockError::NoMetadata { bytes: block.len() };
    let size_at = if block.starts_with(&CHECKSUM_MAGIC) { CHECKSUM_LEN } else { 0 };
    let Some(size) = block.get(size_at..).and_then(|rest| rest.first_chunk()) else { return Err(error) };
    let start = size_at + SIZE_LEN;
    let end = start + u32::from_be_bytes(*size) as usize;
    if end > block.len() { Err(error) } else { Ok(start..end) }
}

/// Appends the part of a SEND or MESSAGE frame that precedes its payload block.
pub fn encode_payload_command(command: impl Into<Command>, payload_len: usize, out: &mut BytesMut) {
    let start = out.len();
    encode_command(command, out);
    let total = out.len() - start - SIZE_LEN + payload_len;
    let total = u32::try_from(total).expect("an entry is far below 4 GiB");
    out[start..start + SIZE_LEN].copy_from_slice(&total.to_be_bytes());
}

#[cfg(test)]
#[path = "frame_tests.rs"]
mod tests;
