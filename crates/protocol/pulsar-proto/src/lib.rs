//! Encoding and decoding of the Pulsar binary protocol (version 21): frames, commands, message metadata, batches,
//! compression, topic names and message ids.
//!
//! This crate converts between bytes and typed values and does no I/O. It must not depend on sockets, loaded topics,
//! ledger storage or broker logic.
//!
//! Read first: [`frame::FrameDecoder`] (bytes to commands), [`proto`] (the command types, defined in
//! `proto/PulsarApi.proto`) and [`topic_name::TopicName`].
//!
//! Unit tests are beside each module. `tests/golden.rs` compares with bytes written by Pulsar, `tests/hostile.rs` feeds
//! in malformed input, and `cargo xtask fuzz` runs the same checks under a fuzzer.
//!
//! **Invariant:** the input comes from untrusted clients, so every decoder uses bounded memory and never panics.
//!
//! - To change the encoding of a command, start in `proto/PulsarApi.proto`. The hot-path commands are hand-coded in
//!   [`wire`].
//! - To change which fields of an entry the dispatcher reads, start in [`entry_facts`].
//! - To add a field to the metadata of messages, start in [`HulseField`]; `tests/e2e/clusters/test_geo_protocols.py`
//!   tests such fields across clusters.
//! - To change transaction markers, start in [`transaction`].

pub mod batch;
pub mod command;
pub mod compression;
pub mod entry_facts;
pub mod entry_metadata;
pub mod frame;
#[doc(hidden)]
pub mod fuzz;
pub mod hash;
mod hulse_field;
pub mod message_id;
pub mod message_metadata;
mod required;
pub mod topic_name;
pub mod topics_hash;
pub mod transaction;
pub mod wire;

/// The wire types, generated from `proto/PulsarApi.proto`.
///
/// An unknown enum value counts as absent, so use the generated getters (`subscribe.sub_type()`) instead of the raw
/// `i32` fields.
#[allow(clippy::all, clippy::pedantic, missing_docs, unreachable_pub)]
pub mod proto {
    include!(concat!(env!("OUT_DIR"), "/pulsar.proto.rs"));
}

pub use command::{Command, DecodeError};
pub use entry_facts::EntryFacts;
pub use frame::{Frame, FrameDecoder, FrameError, PayloadBlock};
pub use hulse_field::HulseField;
pub use message_id::MessageId;
pub use topic_name::{Domain, NamespaceName, TopicName};
pub use transaction::TxnId;

/// The protocol version that Hulse implements. CONNECTED carries the lower of this version and the client's.
pub const PROTOCOL_VERSION: i32 = 21;

/// The request id of an ERROR or CLOSE_* command that is not a response to a request (2^64 - 1, which is -1 in Pulsar).
pub const NO_REQUEST: u64 = u64::MAX;
