//! Auto-recovery: restores the full number of replicas of every entry after bookies are lost.
//!
//! The auditor finds under-replicated ledgers and marks them: [`Auditor`] decides, and [`Candidate`] runs it in the
//! elected daemon. The replication worker copies the missing entries: [`fragments`], [`replica_placement`] and [`Deferrals`]
//! decide, and [`Worker`] runs them. Daemons coordinate through the metadata store ([`UnderReplication`], [`Locks`]).
//! The nodes are the same as BookKeeper's, so Java and Rust daemons can share the work. Read [`Auditor`], [`fragments`]
//! and [`Daemon`] first.
//!
//! This crate must not depend on topics, on how a bookie stores entries, on HTTP or on configuration keys; the process
//! and its keys are in the `hulse` crate, and its HTTP endpoints in `bookie-server`. Table tests are next to the state
//! machines, and `tests/real_bookies.rs` runs whole daemons against real bookies.
//!
//! # Invariants
//!
//! - A registered bookie is never considered lost, and no bookie is considered lost while none is registered.
//! - A ledger's metadata names a bookie only after that bookie holds its entries durably.
//! - An under-replication marker is removed only when nothing is missing.
//! - A writer is fenced only if its ledger's current ensemble has contained a lost bookie for the whole grace period,
//!   names a node that is being removed, or is a single bookie in a cluster that has grown.
//!
//! # Where to start a change
//!
//! - When a bookie counts as lost, and when checks run: `auditor::state_machine`.
//! - The periodic checks of all ledgers: `auditor::checks` and `replicas`.
//! - Which fragments of a ledger are missing: `fragments`; which bookies receive the copies: `replica_placement`.
//! - Which ledger a worker tries next: `worker::candidates`; how long a ledger waits: `worker::deferrals`.
//! - How a ledger gains or loses replicas when nodes join or leave: `widening` and `worker::resize`.
//! - Which replicas move from a full node to an emptier one: `leveling`; how one moves: `worker::moving`.
//! - What is left of a ledger when too many of its bookies are lost: `worker::salvage`.
//! - How a node gets the entries that it missed while it was away: `gaps`.
//! - When a bookie that may have lost entries is believed again: `comparison`.
//! - How large a batch of copies is, and when it is written: `worker::throttle`.
//! - Markers and settings in the metadata store: `nodes`; ledger locks: `locks`. Their encoding is in
//!   `bookkeeper_proto::under_replication`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod auditor;
pub mod bookies;
pub mod catalog;
mod comparison;
mod daemon;
mod decommission;
pub mod fragments;
mod gaps;
mod inspect;
mod leveling;
pub mod locks;
pub mod nodes;
pub mod replica_placement;
pub mod replicas;
pub mod stats;
mod widening;
pub mod worker;

pub use auditor::{Auditor, AuditorConfig, AuditorDriver, Candidate, RESTARTING};
pub use bookies::Bookies;
pub use catalog::{Catalog, CatalogError, LedgersOf};
pub use comparison::{Absences, Comparison};
pub use daemon::{Daemon, DaemonConfig};
pub use decommission::{Decommission, DecommissionError, Survey};
pub use gaps::{GapProgress, GapSearch, Gaps, fill_gaps};
pub use inspect::inspect;
pub use leveling::{
    DiskReporter, Hindrance, Leveler, LevelingError, LevelingProgress, OwnDisk, Usage, is_leveling_paused,
    set_leveling_paused,
};
pub use locks::Locks;
pub use nodes::{NodeError, UnderReplication};
pub use stats::Stats;
pub use widening::{Widener, is_narrow, writers_roll_over};
pub use worker::{CONCURRENT_COPIES, Deferrals, RepairError, Repairer, Worker, WorkerConfig};
