//! Reads and writes the released forms of Hulse's own [options](crate::options) and records. No I/O.
//!
//! They fit into the metadata and properties that Pulsar already has, so that its brokers and tools pass them on.
//!
//! **Invariant:** the rest of the crate and the listeners see only types. Brokers of different releases exchange and
//! store these forms, so none of them may change.

pub(crate) mod cleaning;
pub(crate) mod cursors;
pub(crate) mod deduplication;
pub(crate) mod properties;
pub(crate) mod time_index;
pub mod wire;
