//! The BookKeeper client: creates, writes, recovers and reads ledgers.
//!
//! [`LedgerWriter`] decides when an entry counts as written and when a failed bookie is replaced. [`Recovery`] finds
//! the end of a ledger whose writer is gone. [`Ledgers`] has the asynchronous operations: create, open, close, delete,
//! read and list. Read [`BookieAccess`], [`LedgerWriter`] and [`Ledgers`] first.
//!
//! This crate must not depend on topics, cursors or managed ledgers, nor on how a bookie stores entries or a metadata
//! store replicates. It finds bookies through [`Bookies`] and talks to them only through [`BookieAccess`]. [`remote`]
//! implements the wire protocol; [`directory`] tracks the registered bookies and places new ledgers on them with
//! [`placement`]. These two modules need a tokio runtime, and the directory spawns a task. Apart from them, only
//! speculative reads, waiting for a bookie's return and [`Ledgers::follow`] need a runtime or sleep; any executor can
//! poll the other futures.
//!
//! Tests: `writer/tests.rs` and `recovery/tests.rs` are table tests of the state machines; `tests/` uses scripted and
//! real bookies with an in-memory metadata store. `crates/testing/sim/tests/cluster.rs` plays seeded faults, and
//! `write_cache.rs` and `full_disks.rs` in `crates/hulse/src/simulation/scripted` test the write cache and the reserve.
//!
//! # Invariants
//!
//! - Entries are confirmed in order, each by `ack_quorum` different bookies, and none after fencing.
//! - Once a writer has removed a bookie from its ensemble, acks from that bookie no longer count.
//! - The end of a ledger is decided once, by compare-and-set on its metadata.
//! - Only a proof of absence from a fenced bookie ends a recovery; a corrupt entry, an unknown state or a missing
//!   answer never does.
//! - A listing of ledgers is either complete or an error.
//!
//! # Where to start a change
//!
//! - When an entry counts as written, and when a bookie is replaced: `writer`; the metadata update: `ensemble_change`.
//! - Confirming from memory: `writer::write_cache`; what follows a crash: [`write_cache`].
//! - What is written to read-only bookies: [`reserve`].
//! - How a ledger is recovered, and what happens to lost entries at its end: `recovery`.
//! - Which bookie a reader asks, and when it tries the next: `ledgers::replicas` and `ledgers::reading`.
//! - How a corrupt replica is found and repaired: `ledgers::repairing`.
//! - Which bookies a ledger gets (racks, regions, zones, isolation groups): `placement`.
//! - Which bookies are known or quarantined, and how their addresses are resolved: `directory`.
//! - The bookie in a node's own process: `directory::local`; quorums that follow the cluster's size: `ledgers::narrowing`.
//! - When a bookie counts as slow or unreachable: `remote::health`.
//! - When entries wait for a replica beyond their ack quorum: `directory::lag`; how a node learns that it has missed
//!   entries: `directory::missed`.
//! - Request matching, timeouts and reconnecting: `remote::pending` and `remote::channel`.

mod access;
mod bookies;
pub mod directory;
mod ensemble_change;
mod ensemble_slots;
mod error;
mod explicit_lac;
mod initialize;
mod ledgers;
mod list;
mod mirrored;
mod open_ledger;
pub mod placement;
mod recover;
mod recovery;
pub mod remote;
mod requests;
pub mod reserve;
pub mod write_cache;
mod writer;

pub use access::BookieAccess;
pub use bookies::{Bookies, FixedBookies, Lag, NotEnoughBookies};
pub use bookkeeper_proto::{EnsembleSlotId, Fenced};
pub use ensemble_slots::{EnsembleChangeOutcome, EnsembleSlots, FailedSlots, ReplacementBookie};
pub use error::LedgerError;
pub use explicit_lac::{ExplicitLac, LacBroadcast};
pub use initialize::{initialize, label_key};
pub use ledgers::abandoned::AbandonOnDrop;
pub use ledgers::given_up::{END_UNKNOWN, GIVEN_UP, given_up_entries, set_given_up_entries};
pub use ledgers::narrowing::{Narrowing, set_wanted_replicas, wanted_replicas};
pub use ledgers::{LedgerHandle, Ledgers, LedgersConfig, NewLedger, OnDamage, ReplicaCheck, Speculation, Verify};
pub use open_ledger::{OpenLedger, WriteError};
pub use recovery::{Recovery, RecoveryEffect, RecoveryError, RecoveryEvent};
pub use runtime::ErrorChain;
pub use writer::{
    AddError, ChangeReason, EnsembleChange, LedgerWriter, NewAdd, NotOpen, OnFailure, Quorums, WriterEffect,
    WriterEffects, WriterEvent,
};
