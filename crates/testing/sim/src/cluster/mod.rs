//! Simulates whole BookKeeper clusters: bookies on disks that crash, clients that write, read, recover and delete
//! ledgers, a metadata store, and the network between them.
//!
//! A *history* is one simulated execution. A seed generates its [`Plan`] (workload and faults), and [`play`] runs it in
//! virtual time on one thread. All decisions are made by product code: [`bookie::BookieStateMachine`],
//! [`ledger::LedgerWriter`], [`ledger::Recovery`], [`ledger::Ledgers`], [`auto_recovery::Repairer`] and
//! [`metadata::MemoryStore`].
//!
//! Read [`Plan`] first, then `model.rs` (the invariants) and `history.rs` (the event loop).

mod bookie_faults;
pub mod brokers;
mod client;
mod conditions;
mod context;
mod draw;
mod event_queue;
mod explore;
mod history;
mod injected_bug;
mod machine;
mod model;
mod network;
mod operations;
mod plan;
mod repairs;
mod shrink;
mod store;
mod tasks;
mod writer_driver;

pub use conditions::NetworkConditions;
pub use explore::{Coverage, Violation, explore};
pub use history::{Outcome, play};
pub use injected_bug::InjectedBug;
pub use machine::Crash;
pub use plan::{Fault, PartitionDirection, Plan, PlannedFault, QuorumSizes, Step, Work};
