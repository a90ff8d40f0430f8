//! How a protocol's byte stream is divided into frames.

/// Tells the length of a frame from its first bytes.
pub trait Framing: 'static {
    /// If not 0, a connection whose last read has taken at most half of this many bytes reads into a block of this
    /// size. Allocating a usual block and copying out of it costs more than handling a sensor's message.
    const TINY_BLOCK: usize = 0;

    /// Returns the length of the frame at the start of `received`, including its header. Returns `None` until enough
    /// of the header has arrived.
    fn frame_len(received: &[u8]) -> Option<usize>;
}

/// Frames that begin with the number of the following bytes, as a big-endian 32-bit integer.
#[derive(Debug)]
pub struct SizePrefixed;

impl Framing for SizePrefixed {
    #[inline]
    fn frame_len(received: &[u8]) -> Option<usize> {
        let size = received.first_chunk()?;
        Some(size.len() + u32::from_be_bytes(*size) as usize)
    }
}

/// A peer has announced a frame above the limit. The rest of its stream cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a frame of {bytes} bytes exceeds the limit of {max_bytes} bytes")]
pub struct FrameTooLarge {
    pub bytes: usize,
    pub max_bytes: usize,
}
