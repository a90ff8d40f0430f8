//! Whole BookKeeper clusters: bookies on disks that crash, clients that write, read, recover and delete ledgers, a metadata
//! store, and the network between them.
//!
//! A seed draws a [`Plan`]; [`play`] plays it in virtual time, on one thread. Everything that decides is the product's:
//! [`bookie::BookieCore`], [`ledger::LedgerWriter`], [`ledger::Recovery`], [`ledger::Ledgers`], [`auto_recovery::Repairer`],
//! [`metadata::MemoryStore`].
//! Read first: [`Plan`], `promises.rs` (what has to hold), `history.rs` (the order of things).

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
