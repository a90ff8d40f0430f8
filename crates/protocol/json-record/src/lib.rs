//! A message as one line of JSON: the record that `hulse tail` prints, `hulse publish` reads, and the web console
//! offers and produces. This crate does no I/O, and must not know the broker.
//!
//! Read first: [`Record`], and then [`Schemas::publication`], which turns it into a message again. `tests` has the rules
//! as tables and the round trip as a property. `tests/e2e/operations/test_everyday_copies.py` has it with real clients.
//!
//! **Invariant:** publishing the record of a message stores the same key, headers and payload, byte for byte, or is
//! refused. So JSON in a payload is never parsed and printed again, which would reorder members and round numbers.
//!
//! - To add a field, start in `record`.
//! - To change how a value is shown or encoded, start in `payloads`.
//! - To change which schema a copy gets, start in `schemas`.
//! - To change which partition a key gets, start in `partitioner`.

mod fields;
#[doc(hidden)]
pub mod fuzz;
mod partitioner;
mod payloads;
mod protobuf;
mod record;
mod schemas;
#[cfg(test)]
mod tests;

pub use partitioner::{Key, KeySample, Partitioner};
pub use payloads::{Payloads, ProtobufUse};
pub use record::{Origin, Publication, Record};
pub use schemas::{SchemaName, Schemas};
