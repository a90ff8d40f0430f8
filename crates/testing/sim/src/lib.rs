//! Deterministic simulation: runs Hulse's own state machines on simulated machines that crash, and checks their
//! invariants.
//!
//! A *history* is one simulated execution, fixed by a seed. This crate contains histories of a single node (seeded
//! workloads with a model of what was acknowledged; see [`Subject`]) and the harness that crashes them at every write,
//! injects disk faults and omits single fsyncs. It also contains histories of whole clusters with a network between the
//! machines ([`cluster`]), and of brokers that serve topics on such clusters ([`cluster::brokers`]). The disk is
//! [`disk::simulated::SimDisk`].
//!
//! The crate must never contain a second implementation of anything in the product. It uses no real clock, no threads,
//! and no randomness other than the seed.
//!
//! Read [`Subject`], [`Plan`] and [`model::Model`] first; for clusters read [`cluster::Plan`], and for brokers
//! [`cluster::brokers::Plan`].
//!
//! `tests/node.rs`, `tests/metadata.rs`, `tests/cluster.rs`, `tests/brokers.rs` and `tests/transactions.rs` run the
//! histories, and `cargo xtask sim` runs many more cluster histories. A history that violates an invariant prints its
//! event log and its plan, which reproduces it.
//!
//! # Where to start
//!
//! - To add an fsync to the product, add its sync point to its crate's list (`bookie::SYNC_POINTS`,
//!   `metadata::sync_points::ALL`). The tests omit each sync point in turn and must then find a loss.
//! - To change what can happen to a simulated cluster, start in `cluster::draw`, `cluster::conditions` and
//!   `cluster::plan`.
//! - To change the invariants of replicated ledgers, start in `cluster::model` and `cluster::history::checks`.
//!   `cluster::injected_bug` has the bugs that they must detect.
//! - To change the invariants of topics that move between brokers, start in `cluster::brokers::model` and
//!   `cluster::brokers::draw`.
//! - To change the runtime of a simulated shard, start in `cluster::brokers::process`.
//! - To change the histories of large clusters under the load balancer, start in [`balancing`].
//! - To change how backups are checked, start at [`CopiedHistory`].
//! - To change the histories of geo-replication, start in [`geo`].
//! - To change the histories of Kafka's consumer groups, start in [`groups`].

pub mod balancing;
pub mod cluster;
mod executor;
pub mod functions;
pub mod geo;
pub mod groups;
mod harness;
mod invariant;
mod machine;
mod metadata_store;
pub mod model;
mod node;
mod sorted_writes;
mod streams;

pub use executor::{Executor, run};
pub use harness::{
    Counts, DiskFault, HistoryResult, Plan, Record, Subject, Tally, Violation, crash_at_every_operation, explain,
    find_missing_sync, play,
};
pub use invariant::InvariantError;
pub use metadata_store::MetadataHistory;
pub use node::{CopiedHistory, NodeHistory};
