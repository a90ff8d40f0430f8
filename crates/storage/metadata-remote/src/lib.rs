//! The metadata stores of a cluster: ZooKeeper and etcd, as backends of [`metadata::MetadataStore`]. Only the processes
//! and tools of a cluster depend on this crate, so a standalone server can be built without their client libraries.
//!
//! The crate interprets no node but the state of Pulsar's migration to Oxia, and must not depend on the crates that
//! define ledgers, topics or brokers. The invariants of `metadata` apply.
//!
//! [`connect`] opens a store by its address. Then read `zookeeper` and `etcd`: Pulsar's layouts on those servers, and
//! how responses and lost responses are interpreted. `tests/` runs the conformance suite against real servers, behind a
//! proxy that can cut the network.
//!
//! # Where to start
//!
//! - To change the retry logic, start in `remote`.
//! - To change certificates and credentials, start in `zookeeper::config`, `zookeeper::tunnel` and `etcd::config`.
//! - To change the size limit of a ZooKeeper node, start in `zookeeper::sizes`.
//! - To change when etcd's history is compacted, start in `etcd::upkeep`.
//! - To change how a lost response or session is handled, start in `requests` and `session` of `zookeeper` or `etcd`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

mod batching;
mod connect;
mod ensemble;
mod etcd;
#[doc(hidden)]
pub mod fuzz;
mod on_demand;
mod remote;
mod security;
mod zookeeper;

pub use connect::{connect, connect_server};
pub use etcd::upkeep::{EtcdMembers, EtcdUpkeep, EtcdUsage, History};
