//! The framework of the built-in connectors: keys, batches, retries, dead letters and offsets.
//!
//! A connector is a [`Connector`]: a table of [`Key`]s and a [`Sink`] or a [`Source`]. This crate contains everything
//! else that an instance needs. It must not know any target.
//!
//! Read [`Sink`] and [`Source`] first, then `sink::delivery`. Unit tests are beside the code, `sink::histories` plays
//! seeded faults, and `tests/e2e/support/connector_suite.py` is the conformance suite that runs against every
//! connector.
//!
//! **Invariant:** a message is acknowledged only when the target or the dead letter topic has all its records, and
//! after all earlier messages of its partition (`sink::delivery`).
//!
//! **Invariant:** an offset is stored only when all records that were sent before it are stored (`source::output`).
//!
//! **Invariant:** a connector's errors reach the log and the status only through `status`, which removes secrets.
//!
//! - To add a connector, see "Writing a connector" in `docs/processing/built-in-connectors.md`.
//! - To change which options of a sink or source are accepted, start in `plan`.

mod backoff;
pub mod catalog;
pub mod changes;
mod config;
mod error;
mod json;
mod key;
mod plan;
mod record;
pub mod schema;
mod sink;
mod source;
mod status;
pub mod tls;

pub use ::tls::crypto_provider;
pub use async_trait::async_trait;
pub use bytes::Bytes;
pub use client::OutgoingMessage;
pub use client::schema::{Schema, SchemaType};
pub use cluster_features::Feature;
pub use instance::chain;
pub use rustls;
pub use serde_json::{Value, json};
pub use values::{self, BadRecord};

pub use self::config::{Config, Identity, nearest};
pub use self::error::{Error, InvalidConfig};
pub use self::json::{for_each_scalar, make_plain, text_of};
pub use self::key::Key;
pub use self::plan::{Needs, clear_text_secrets, run, validate};
pub use self::record::{Datum, Record};
pub use self::sink::{
    AppendingSink, Batching, NO_FIELD_IS_A_COLUMN, Positions, Reads, Rejection, Sink, TransactionalSink,
};
pub use self::source::{Output, Source, SourceRecord};

/// A kind of sink or source.
#[derive(Clone, Copy)]
pub struct Connector {
    /// Pulsar's name for it. A sink and a source may have the same name.
    pub name: &'static str,
    /// The text for the documentation, in Markdown. Lists of connectors show its first sentence.
    pub description: &'static str,
    /// The keys, in groups that connectors can share.
    pub keys: &'static [&'static [Key]],
    pub role: Role,
}

/// The function that makes a sink or a source. It also validates a configuration at `create`, so it must do no I/O. Its
/// error is shown to the user.
#[derive(Clone, Copy)]
pub enum Role {
    Sink(fn(&Config) -> Result<Box<dyn Sink>, InvalidConfig>),
    AppendingSink(fn(&Config) -> Result<Box<dyn AppendingSink>, InvalidConfig>),
    Source(fn(&Config) -> Result<Box<dyn Source>, InvalidConfig>),
}

impl Connector {
    fn all_keys(&self) -> impl Iterator<Item = &'static Key> + Clone + use<> {
        self.keys.iter().copied().flatten()
    }

    /// Returns `sink` or `source`.
    fn kind(&self) -> &'static str {
        match self.role {
            Role::Sink(_) | Role::AppendingSink(_) => "sink",
            Role::Source(_) => "source",
        }
    }
}
