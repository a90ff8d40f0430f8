//! Reads and builds the payload of a batch: a sequence of (size, `SingleMessageMetadata`, message body) records.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message as _;

use crate::proto::SingleMessageMetadata;

/// An error that ends the iteration over a batch.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    #[error("batch ends within message {index}")]
    Truncated { index: u32 },
    #[error("cannot parse the metadata of message {index} of a batch: {reason}")]
    Malformed { index: u32, reason: String },
}

/// One message of a batch.
#[derive(Debug, Clone, PartialEq)]
pub struct BatchedMessage {
    pub metadata: SingleMessageMetadata,
    /// The message body, as a slice of the batch's buffer.
    pub body: Bytes,
}

/// Iterates over the messages of a batch that is already decrypted and decompressed. Iteration ends after the first
/// error.
#[derive(Debug, Clone)]
pub struct BatchReader {
    rest: Bytes,
    index: u32,
    count: u32,
}

impl BatchReader {
    /// Creates a reader for `count` messages, where `count` is `num_messages_in_batch` from the message metadata.
    pub fn new(batch: Bytes, count: u32) -> Self {
        BatchReader { rest: batch, index: 0, count }
    }

    /// Returns the bytes that have not been read yet.
    pub fn rest(&self) -> &Bytes {
        &self.rest
    }

    fn read(&mut self) -> Result<BatchedMessage, BatchError> {
        let index = self.index;
        let truncated = || BatchError::Truncated { index };
        let size = self.rest.try_get_u32().map_err(|_| truncated())? as usize;
        if size > self.rest.len() {
            return Err(truncated());
        }
        let metadata = SingleMessageMetadata::decode(&self.rest[..size])
            .map_err(|error| BatchError::Malformed { index, reason: error.to_string() })?;
        self.rest.advance(size);
        // A negative size is treated like a size that runs past the end of the batch.
        let body = usize::try_from(metadata.payload_size).map_err(|_| truncated())?;
        if body > self.rest.len() {
            return Err(truncated());
        }
        Ok(BatchedMessage { metadata, body: self.rest.split_to(body) })
    }
}

impl Iterator for BatchReader {
    type Item = Result<BatchedMessage, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.index >= self.count {
            return None;
        }
        let message = self.read();
        self.index = if message.is_ok() { self.index + 1 } else { self.count };
        Some(message)
    }
}

/// Builds the payload of a batch, one message at a time.
#[derive(Debug, Default)]
pub struct BatchBuilder {
    buffer: BytesMut,
    count: u32,
}

impl BatchBuilder {
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a builder that reuses `buffer`, discarding its contents.
    pub fn with_buffer(mut buffer: BytesMut) -> Self {
        buffer.clear();
        BatchBuilder { buffer, count: 0 }
    }

    /// Appends a message. `metadata.payload_size` is overwritten with the length of `body`.
    pub fn push(&mut self, mut metadata: SingleMessageMetadata, body: &[u8]) {
        metadata.payload_size = i32::try_from(body.len()).expect("a message is far below 2 GiB");
        self.buffer.put_u32(u32::try_from(metadata.encoded_len()).expect("message metadata is far below 4 GiB"));
        metadata.encode_raw(&mut self.buffer);
        self.buffer.put_slice(body);
        self.count += 1;
    }

    /// Returns the number of messages pushed so far.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Returns the encoded size of the batch so far, including per-message metadata.
    pub fn len_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Returns the uncompressed payload of the batch.
    pub fn finish(self) -> Bytes {
        self.buffer.freeze()
    }
}

#[cfg(test)]
#[path = "batch_tests.rs"]
mod tests;
