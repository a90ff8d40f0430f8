//! Simulates whole BookKeeper clusters: bookies on disks that crash, clients that write, read, recover and delete
//! ledgers, a metadata store, and the network between them.
//!
//! A seed generates a [`Plan`], and [`play`] runs it in virtual time on one thread. All decisions are made by product
//! code: [`bookie::BookieCore`], [`ledger::LedgerWriter`], [`ledger::Recovery`], [`ledger::Ledgers`],
//! [`auto_recovery::Repairer`] and [`metadata::MemoryStore`].
//!
//! Read [`Plan`] first, then `model.rs` (the invariants) and `history.rs` (the event loop).

mod agenda;
mod around;
pub mod brokers;
mod client;
mod draw;
mod errands;
mod explore;
mod history;
mod machine;
mod network;
mod plan;
mod planted;
mod promises;
mod repairs;
mod scene;
mod shrink;
mod store;
mod tasks;
mod weather;
mod writing;

pub use explore::{Survey, Violation, explore};
pub use history::{Outcome, play};
pub use machine::Crash;
pub use plan::{Cut, Fault, Plan, PlannedFault, QuorumSizes, Step, Work};
pub use planted::Planted;
pub use weather::Weather;
