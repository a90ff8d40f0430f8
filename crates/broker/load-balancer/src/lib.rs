//! The decisions of the load manager: where a bundle is placed, and which bundles are moved or split.
//!
//! A bundle is a hash range of a namespace's topics, owned by one broker. Each broker publishes a [`LoadReport`], and a
//! [`Balancer`] turns the reports into decisions, each with its [`Reason`]. The crate has no I/O, clock or randomness.
//! The `broker` crate measures the load and carries the decisions out, and `sim` does so for simulated clusters.
//!
//! Read [`Balancer`] first. The tests are in `tests.rs`, and for whole clusters in
//! `crates/testing/sim/tests/balancing.rs` and `tests/e2e/clusters/test_load_balancer.py`.
//!
//! # Invariants
//!
//! - A decision counts as load of its destination at once, without waiting for the next report.
//! - A bundle that was moved stays for the grace period, or for a sixth of it if no other move relieves its broker.
//! - A move by traffic narrows the gap between its two brokers by more than it costs, so steady load cannot oscillate.
//!   A move for the mix of namespaces may widen it, but leaves both in the tolerated range, and so causes no further round.
//! - A wrong decision costs balance, never data: the ownership nodes alone say who serves a bundle.
//!
//! | To change | start in |
//! |---|---|
//! | the format of a load report, or when it is written | `report` |
//! | how reports and decisions combine into one picture | `balancer` |
//! | which broker gets a bundle without an owner | `placement` |
//! | which brokers get the partitions of a new topic | `spreading` |
//! | Pulsar's shedding strategies | `round::strategies` |
//! | shedding by traffic | `round::traffic` |
//! | when and where a bundle is split | `round::splits`, `boundaries` |

mod balancer;
mod boundaries;
mod decision;
#[doc(hidden)]
pub mod fuzz;
mod placement;
mod report;
mod round;
mod spreading;
#[cfg(test)]
mod tests;

pub use self::balancer::{Balancer, BrokerLoad, Now};
pub use self::boundaries::boundaries_by_traffic;
pub use self::decision::{Action, Decision, NamespaceRules, Plan, Reason, Rules};
pub use self::placement::{Placement, PlacementRequest};
pub use self::report::{BundleStats, LoadReport, MODULAR_LOAD_MANAGER, ResourceUsage};
pub use self::spreading::{Division, Part, SpreadRequest, ZonedBroker, spread};

/// Returns the namespace of a bundle that is named `tenant/namespace/0xlow_0xhigh`.
pub fn namespace_of(bundle: &str) -> &str {
    bundle.rsplit_once('/').map_or("", |(namespace, _)| namespace)
}
