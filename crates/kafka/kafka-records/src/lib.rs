//! Kafka record batches (version 2), and their conversion to and from Pulsar entries.
//!
//! The crate converts between bytes and does no I/O. It must not know topics, connections or Kafka's error codes.
//!
//! Read first: [`Batch`], then [`to_entry`] (what a Kafka producer stores) and [`to_batch`] (what a Kafka consumer
//! gets). The head of `fields` has the mapping field by field. A compressed batch may be stored as it was produced, so
//! other code reads the messages of an entry through [`PlainEntry`] or [`to_messages`], and sends it through [`to_pulsar`].
//!
//! `tests/golden.rs` reads batches that real clients wrote, `tests/conversion.rs` has one rule per test and the round
//! trip as a property, and `tests/hostile.rs` has lying batches and decompression bombs.
//!
//! Invariants:
//!
//! - A record that Kafka wrote comes back with the same key, value, headers and timestamp.
//! - Every stored entry converts to something that a consumer can pass. What cannot be decoded is delivered as it is,
//!   with a header that says so, and is never dropped.
//! - Nothing is allocated per record, and no buffer grows beyond the limit that the caller gives.

mod as_produced;
mod batch;
mod batch_run;
mod buffers;
mod chunks;
mod codec;
mod error;
mod fields;
#[doc(hidden)]
pub mod fuzz;
mod invalid_records;
mod lz4;
mod original;
mod stored;
mod timestamps;
mod to_batch;
mod to_entry;
mod value_prefix;
mod varint;
mod writer;

pub use as_produced::{PlainEntry, conversion_bytes, is_as_produced, to_pulsar};
pub use batch::{Batch, HEADER_BYTES, Header, Headers, Producer, Record, Records};
pub use batch_run::BatchRun;
pub use buffers::release_buffers;
pub use chunks::{ChunkedMessage, join_chunks};
pub use codec::{Codec, UnknownCodec};
pub use error::BatchError;
pub use invalid_records::{InvalidRecord, invalid_records};
pub use original::Original;
pub use timestamps::{largest_timestamp, timestamp_range};
pub use to_batch::{Converted, OffsetRange, ReadOptions, cover, producer_id_of, to_batch, visit_timestamps};
pub use to_entry::{EntryFormat, EntryOptions, UnknownEntryFormat, to_entry, to_messages, to_timed_entry};
pub use value_prefix::ValuePrefix;
pub use writer::BatchWriter;
