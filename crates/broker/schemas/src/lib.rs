//! Schemas of topics: what types messages have, in which versions, and which new version may follow.
//!
//! Lives here: the registry ([`SchemaRegistry`]), its durable form (`storage`, `formats`), what a new version must be able to
//! read or be read by (`rules`, `avro`). Must never know: command frames, HTTP, what a message holds.
//! Tests: tables beside `avro` and `rules`, `tests/end_to_end/schemas.rs` through the door.

mod avro;
mod formats;
mod registry;
mod rules;
mod storage;

pub use self::registry::{SchemaRegistry, SchemaRules};
