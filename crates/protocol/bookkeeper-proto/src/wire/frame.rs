//! Splits a byte stream into length-prefixed frames.

use bytes::{Buf, Bytes, BytesMut};

use super::WireError;

/// The size of the length prefix of a frame, in bytes.
pub const FRAME_LENGTH_LEN: usize = 4;

/// Pulsar's default for `nettyMaxFrameSizeBytes`: its maximum message size plus 10 KiB. The length prefix is included.
pub const DEFAULT_MAX_FRAME_BYTES: usize = 5_253_120;

/// Splits frames off a read buffer and enforces the frame size limit.
#[derive(Clone, Copy, Debug)]
pub struct FrameSplitter {
    limit_bytes: usize,
}

impl FrameSplitter {
    /// `limit_bytes` is the size of the largest allowed frame, including its length prefix.
    pub fn new(limit_bytes: usize) -> FrameSplitter {
        FrameSplitter { limit_bytes }
    }

    /// Returns the length of the frame at the front of `buffer`, including its length prefix, or `None` while the
    /// prefix is incomplete.
    ///
    /// Call this before allocating memory for the frame.
    ///
    /// # Errors
    /// [`WireError::TooLarge`]
    pub fn front_len(&self, buffer: &[u8]) -> Result<Option<usize>, WireError> {
        let Some(length) = buffer.first_chunk() else { return Ok(None) };
        let frame_bytes = FRAME_LENGTH_LEN + u32::from_be_bytes(*length) as usize;
        if frame_bytes > self.limit_bytes {
            return Err(WireError::TooLarge { frame_bytes, limit_bytes: self.limit_bytes });
        }
        Ok(Some(frame_bytes))
    }

    /// Removes the next complete frame from `buffer` and returns its body without copying. An incomplete frame stays in
    /// the buffer.
    /// # Errors
    /// [`WireError::TooLarge`]
    pub fn next_frame(&self, buffer: &mut BytesMut) -> Result<Option<Bytes>, WireError> {
        match self.front_len(buffer)? {
            Some(frame_bytes) if frame_bytes <= buffer.len() => {
                let mut frame = buffer.split_to(frame_bytes);
                frame.advance(FRAME_LENGTH_LEN);
                Ok(Some(frame.freeze()))
            }
            Some(_) | None => Ok(None),
        }
    }
}
