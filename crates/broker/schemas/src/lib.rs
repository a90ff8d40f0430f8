//! The schema registry: the schema versions of topics, the subjects and ids under which Confluent's clients know them,
//! and the rules for which new version may follow.
//!
//! This crate contains the registry, its durable form and the compatibility checks. It must not depend on command
//! frames or HTTP.
//!
//! Read [`SchemaRegistry`] first. Table tests are in `avro` and `rules`, and
//! `crates/broker/broker/tests/end_to_end/schemas.rs` tests the registry through the broker's API.
//!
//! **Invariant:** a change of subjects is one compare-and-set of its namespace's index.
//!
//! - To change how versions are registered and deleted, start in `registry`.
//! - To change the compatibility checks, start in `rules` and `avro`.
//! - To change how large or complex a schema may be, start in `limits`.
//! - To change what is stored, start in `storage` and `formats`.
//! - To change subjects and ids, start in `subjects`. Their other formats are in `json_schema` and `protobuf`.
//! - To change what a typed consumer gets of the other protocol's messages, start in `translation`. Its tests with real
//!   clients are in `tests/e2e/protocols/test_schema_registry.py`.

mod avro;
mod formats;
#[doc(hidden)]
pub mod fuzz;
mod json;
mod json_schema;
mod json_text;
mod json_tokens;
mod limits;
mod locators;
mod protobuf;
mod registry;
mod rules;
mod storage;
pub mod subjects;
mod translation;

pub use self::locators::{ledgers_of_locator, locator_of_entry, newest_subject_page, skip_subject_ids};
pub use self::registry::{SchemaRegistry, SchemaRules};
pub use self::translation::{Prefix, Translator};
