//! The BookKeeper client: ledgers, their writers, their recovery, and reading them.
//!
//! Lives here: who may add and when an entry counts as written ([`LedgerWriter`]), where a ledger ends whose writer is gone
//! ([`Recovery`]), who takes over from a bookie that fails, and the slow operations around it all: create, open, close, delete,
//! read, list ([`Ledgers`]).
//! Must never know: topics, cursors, managed ledgers, how a bookie stores or a store replicates. A bookie is reached through
//! [`BookieAccess`] alone, and found through [`Bookies`]; [`remote`] speaks the wire protocol, and [`directory`] knows which
//! bookies there are and has new ledgers placed on them ([`placement`]). Both need a runtime, and the directory spawns a task;
//! nothing else here does, or sleeps, but for speculative reads and [`Ledgers::follow`]: any executor can poll these futures.
//! Read first: [`BookieAccess`], [`LedgerWriter`], [`Ledgers`].
//! Tests: `writer/tests.rs` and `recovery/tests.rs` (tables over the cores), `tests/` (a scripted bookie and a metadata store
//! in memory).
//!
//! **Invariants.** Entries are confirmed in order, each by `ack_quorum` different bookies, and none after fencing. A ledger's
//! end is decided once, by compare-and-set on its metadata. Only a proof of absence ends a recovery; a damaged entry, an
//! unknown state or no answer never does. A listing is complete or an error.

mod access;
mod bookies;
mod chain;
pub mod directory;
mod error;
mod explicit_lac;
mod initialize;
mod ledgers;
mod list;
mod open_ledger;
pub mod placement;
mod recover;
mod recovery;
pub mod remote;
mod requests;
mod seats;
mod succession;
mod writer;

pub use access::BookieAccess;
pub use bookies::{Bookies, FixedBookies, NotEnoughBookies};
pub use bookkeeper_proto::{Fenced, Seat};
pub use chain::Chain;
pub use error::LedgerError;
pub use explicit_lac::{ExplicitLac, LacNews};
pub use initialize::initialize;
pub use ledgers::{LedgerHandle, Ledgers, LedgersConfig, NewLedger, Speculation, Verify};
pub use open_ledger::{OpenLedger, WriteError};
pub use recovery::{Recovery, RecoveryEffect, RecoveryError, RecoveryEvent};
pub use seats::{Seats, Succession, Successor, Vacancies};
pub use writer::{
    AddError, EnsembleChange, LedgerWriter, NewAdd, NotOpen, OnFailure, Quorums, WriterEffect, WriterEffects,
    WriterEvent,
};
