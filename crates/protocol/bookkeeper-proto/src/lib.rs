//! The wire and storage formats of Apache BookKeeper, and the request and error types that a bookie and its clients
//! share.
//!
//! This crate contains the entry header and digests ([`entry`]), the add operation and a bookie's errors ([`op`]),
//! ledger metadata in all three versions ([`ledger_metadata`]), the metadata tree under `/ledgers` ([`ledger_path`],
//! [`layout`]), a bookie's own nodes in that tree ([`cookie`], [`service_info`]), the nodes of auto-recovery
//! ([`under_replication`]), and both versions of the wire protocol ([`wire`]). It does no I/O and must not depend on
//! sockets, files, clocks or metadata stores.
//!
//! Read [`EntryBuf`], [`EntryView`], [`AddOp`], [`BookieError`] and [`LedgerMetadata`] first. `tests/golden.rs` and
//! `tests/wire_golden.rs` check bytes written by BookKeeper 4.17.1. Property tests are in `tests/properties.rs` and
//! `tests/wire_properties.rs`, and fuzz targets in `fuzz`.
//!
//! **Invariant:** [`BookieError::NoEntry`] and [`BookieError::NoLedger`] are proofs of absence. Corruption, loss and
//! doubt have their own errors.
//!
//! - To change the messages between a bookie and its clients, start in `wire/message.rs`, then `wire/v2.rs`,
//!   `wire/v3.rs` and `proto/BookieProtocol.proto`.
//! - To change the paths or content of auto-recovery's nodes, start in `under_replication.rs`.
//! - To change how a bookie proves who answers at its port, start in `identity.rs`. Its tests with whole servers are
//!   `crates/hulse/src/simulation/machine_faults.rs` and `tests/e2e/clusters/test_identity.py`.

pub mod cookie;
pub mod entry;
#[doc(hidden)]
pub mod fuzz;
pub mod id_counter;
pub mod identity;
pub mod label;
pub mod layout;
pub mod ledger_metadata;
pub mod ledger_path;
pub mod op;
pub mod service_info;
pub mod under_replication;
pub mod unknown;
pub mod wire;

mod digest;
mod ids;
mod ledger_metadata_line;
mod ledger_metadata_text;
mod ledger_tree;
mod text_format;

pub use cookie::Cookie;
pub use digest::{Digest, DigestType, Digester, MasterKey};
pub use entry::{ENTRY_HEADER_LEN, EntryBuf, EntryError, EntryHeader, EntryView, MAX_PREFIX_LEN, MAX_SYNC_DELAY_MS};
pub use ids::{BookieId, BookieIdError, EntryId, LedgerId};
pub use layout::{LedgerManager, LedgersRoot};
pub use ledger_metadata::{LedgerMetadata, LedgerState, Segment};
pub use ledger_tree::{AcceptedPaths, LedgerTreeWalk, UnexpectedNode};
pub use op::{AddDone, AddOp, AddSink, BookieError, EnsembleSlotId, Fenced, Remedy};
pub use service_info::ServiceInfo;
pub use under_replication::{UnderReplicated, UnderReplicationPaths};
