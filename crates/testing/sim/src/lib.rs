//! Plays the product's own cores on machines that crash, and checks that every promise was kept.
//!
//! What lives here: histories of one node (seeded workloads with a model of what was promised: [`Subject`]), the harness that cuts
//! them at every write, lets disks fail and leaves out single syncs; and histories of whole clusters, with a network between the
//! machines ([`cluster`]), and with brokers that serve topics on them ([`cluster::brokers`]). The disk is [`disk::simulated::SimDisk`].
//!
//! What this room must never contain: a second implementation of anything in the product. It has no clock, no thread and
//! no randomness but the seed.
//!
//! Read first: [`Subject`], [`Plan`], [`promises::Promises`]; for clusters [`cluster::Plan`], for brokers [`cluster::brokers::Plan`].
//! Tests: `tests/node.rs`, `tests/metadata.rs`, `tests/cluster.rs`, `tests/brokers.rs` and `tests/transactions.rs` play the histories;
//! `cargo xtask sim` plays many more of clusters.
//! One that breaks a promise prints its story and its plan, which plays it again. A new sync point goes into the list of
//! its crate (`bookie::SYNC_POINTS`, `metadata::sync_points::ALL`): the tests leave out each of them and must then find something lost.

mod broken;
pub mod cluster;
mod executor;
mod harness;
mod machine;
mod metadata_store;
mod node;
pub mod promises;
mod sorted_writes;
mod streams;

pub use broken::Broken;
pub use executor::{Executor, run};
pub use harness::{
    Counts, Plan, Played, Record, Subject, Tally, Trouble, Violation, cut_everywhere, find_missing_sync, play, tell,
};
pub use metadata_store::MetadataHistory;
pub use node::{CopiedHistory, NodeHistory};
