//! The packets of MQTT 3.1, 3.1.1 and 5, in both directions, and the grammar of topic names and filters.
//!
//! The crate converts between bytes and typed values and does no I/O. It must not know sessions or Pulsar.
//!
//! Read first: [`Packet`], [`packet_len`] and [`decode`]. `tests.rs` has packets that real clients sent, a table of
//! malformed ones, and the round trip as a property.
//!
//! **Invariant:** the input comes from untrusted clients, so decoding never panics, a payload is a slice of the input,
//! and everything else takes memory in proportion to the input.

mod decoding;
mod encoding;
#[doc(hidden)]
pub mod fuzz;
mod packet;
mod properties;
#[cfg(test)]
mod tests;
pub mod topic;
mod wire;

pub use decoding::{connect_version, decode};
pub use packet::{
    Ack, ConnAck, Connect, Packet, Publish, QoS, Reason, RetainHandling, SubscribeOptions, Version, Violation, Will,
};
pub use properties::{Id, Properties, Value};
pub use wire::{MAX_PACKET_BYTES, is_valid_text, packet_len};
