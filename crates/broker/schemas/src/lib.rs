//! The schema registry: the schema versions of topics, and the rules for which new version may follow.
//!
//! This crate contains the registry, its durable form and the compatibility checks. It must not depend on command
//! frames, HTTP or the contents of messages.
//!
//! Read [`SchemaRegistry`] first. Table tests are in `avro` and `rules`, and `tests/end_to_end/schemas.rs` of the
//! `broker` crate tests the registry through the broker's API.
//!
//! - To change how versions are registered and deleted, start in `registry`.
//! - To change the compatibility checks, start in `rules` and `avro`.
//! - To change how large or complex a schema may be, start in `limits`.
//! - To change what is stored, start in `storage` and `formats`.

mod avro;
mod formats;
#[doc(hidden)]
pub mod fuzz;
mod json;
mod limits;
mod locators;
mod registry;
mod rules;
mod storage;

pub use self::locators::{ledgers_of_locator, locator_of_entry};
pub use self::registry::{SchemaRegistry, SchemaRules};
