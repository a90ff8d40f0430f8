//! Why a record batch is refused.

use crate::Codec;

/// A record batch that cannot be stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchError {
    #[error("the record batch is shorter than its header says")]
    Truncated,
    #[error("record batch checksum mismatch: computed {computed:08x}, but the sender gave {expected:08x}")]
    Checksum { expected: u32, computed: u32 },
    #[error("message format {0} is not supported: send record batches of version 2")]
    Magic(u8),
    #[error("compression codec {0} is unknown")]
    UnknownCodec(u16),
    #[error("cannot decompress the records with {codec}: {reason}")]
    Compression { codec: Codec, reason: String },
    #[error("the records take more than {limit_bytes} bytes when they are decompressed: send smaller batches")]
    TooLarge { limit_bytes: usize },
    #[error("record {index} has the timestamp {timestamp_ms}, but the topic accepts only {first_ms} to {last_ms} now")]
    Timestamp { index: u32, timestamp_ms: i64, first_ms: i64, last_ms: i64 },
    #[error("invalid record batch: {0}")]
    Header(&'static str),
    #[error("invalid record {index} of the batch: {reason}")]
    Record { index: u32, reason: &'static str },
}
