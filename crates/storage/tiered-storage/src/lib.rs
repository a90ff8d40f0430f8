//! Tiered storage: copies of ledgers in S3, Google Cloud Storage, Azure or a directory, in Pulsar's format.
//!
//! This crate implements [`managed_ledger::TieredStorage`] with the `object_store` library. It must not know topics or
//! policies, nor decide when a ledger is offloaded or deleted; `managed-ledger` does that.
//!
//! Read [`ObjectStorage`] and [`format`] first. `tests.rs` has the conformance suite of ledger sources, and
//! `tests/e2e/storage/test_tiered_storage.py` runs the server against S3.
//!
//! # Invariants
//!
//! - No thread, client or timer exists before the first request. All requests run on threads of their own.
//! - Only endpoints and directories that the operator has allowed are used, whoever names them.
//! - An entry is returned only if the checksum of its block is right, or, in Pulsar's objects, which have none, if its
//!   id and length are.
//! - No error message contains a credential.
//! - A server uploads and deletes only in a store that it owns, and a copy owns none; see `owner`.
//!
//! # Where to start
//!
//! - To change the drivers, or what a policy may name, start in `settings`; for credentials, in `client`, `aws` and the
//!   crate `aws-credentials`.
//! - To change where a ledger is read and deleted after a change of store, start in `moved`.
//! - To change read-ahead and caching, start in `cache`.
//! - To change how unfinished uploads are found, start in `unfinished`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod aws;
mod cache;
mod client;
pub mod format;
#[doc(hidden)]
pub mod fuzz;
mod metrics;
mod moved;
mod owner;
mod reader;
mod settings;
mod storage;
mod store;
#[cfg(test)]
mod tests;
mod thread;
mod throttling;
mod unfinished;
mod upload;
mod xml;

pub use metrics::{Latencies, TopicMetrics};
pub use object_store::ObjectStore;
pub use settings::{Config, store_name};
pub use storage::ObjectStorage;
