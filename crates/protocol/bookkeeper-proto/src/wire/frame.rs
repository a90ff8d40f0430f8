use bytes::{Buf, Bytes, BytesMut};

use super::WireError;

/// Length of the number before a frame's body.
pub const FRAME_LENGTH_LEN: usize = 4;

/// The default of `nettyMaxFrameSizeBytes` where Pulsar runs: its largest message and 10 KiB, the length word included.
pub const DEFAULT_MAX_FRAME_BYTES: usize = 5_253_120;

/// Cuts frames off a read buffer.
#[derive(Clone, Copy, Debug)]
pub struct FrameCutter {
    limit_bytes: usize,
}

impl FrameCutter {
    /// `limit_bytes`: the largest frame, its length word included.
    pub fn new(limit_bytes: usize) -> FrameCutter {
        FrameCutter { limit_bytes }
    }

    /// The length of the frame at the front of `buffer`, its length word included; `None` while that word is not whole.
    ///
    /// To be asked before room for the frame is made.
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

    /// Takes the body of the next whole frame off `buffer`, as a slice of it; leaves an incomplete one alone.
    /// # Errors
    /// [`WireError::TooLarge`]
    pub fn cut(&self, buffer: &mut BytesMut) -> Result<Option<Bytes>, WireError> {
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
