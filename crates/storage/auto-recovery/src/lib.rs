//! Auto-recovery: every entry of a ledger has as many replicas again as its writer wanted, after bookies are lost.
//!
//! Lives here: what daemons share in the metadata store ([`UnderReplication`], [`Locks`]), the auditor, which finds out what lacks
//! replicas ([`Auditor`] decides, [`Candidate`] runs it where elected), and the worker, which copies them ([`fragments`], [`sites`]
//! and [`Deferrals`] decide, [`Worker`] runs). Java and Rust daemons share the work: the nodes are the original's.
//! Must never know: topics; how a bookie stores; HTTP and configuration keys.
//! Read first: [`Auditor`], [`fragments`], [`Daemon`].
//! Tests: beside the cores (tables), `tests/real_bookies.rs` (whole daemons over bookies of ours).
//!
//! **Invariants.** A bookie that is registered is never taken for lost. Metadata name a bookie only after it holds its entries,
//! durably. A mark goes only when nothing is missing. Nobody is fenced but the writer of a ledger that has gone without bookies
//! for the whole grace period.

pub mod auditor;
pub mod bookies;
pub mod catalog;
mod daemon;
mod decommission;
pub mod fragments;
mod inspect;
pub mod locks;
pub mod nodes;
pub mod replicas;
pub mod sites;
pub mod stats;
pub mod worker;

pub use auditor::{Auditing, Auditor, AuditorConfig, Candidate};
pub use bookies::Bookies;
pub use catalog::{Catalog, CatalogError};
pub use daemon::{Daemon, DaemonConfig};
pub use decommission::{Decommission, DecommissionError};
pub use inspect::inspect;
pub use locks::Locks;
pub use nodes::{NodeError, UnderReplication};
pub use stats::Stats;
pub use worker::{Deferrals, RepairError, Repairer, Worker, WorkerConfig};
