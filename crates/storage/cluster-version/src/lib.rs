//! The cluster version: the one switch for stored formats and defaults that would close the way back from an upgrade.
//!
//! A cluster or data directory stores one [`ClusterVersion`]. A new one gets the newest, and after that only
//! [`Upgrade::finalize`] raises it. Code that writes asks [`Compatibility`] whether the version in force allows its
//! [`Feature`]. Code that reads accepts every format, whatever the version is.
//!
//! The crate knows no format but its own. Its tests are in `tests.rs`, and `cargo xtask soak rolling-upgrade` runs the
//! previous release.
//!
//! # Invariants
//!
//! - The stored version never decreases.
//! - A process does not serve under a stored version that it does not know.
//! - The version in force is never above the stored one.
//!
//! # Where to start
//!
//! - To add a format or a destructive default, add a [`Feature`] to the table in the crate `cluster-features`.
//! - To change which servers keep an upgrade from being finalized, start in `upgrade`.

mod brokers;
mod compatibility;
mod stored;
#[cfg(test)]
mod tests;
mod upgrade;

pub use cluster_features::{ClusterVersion, Feature, NotInForce};

pub use self::brokers::{Announcement, HULSE_BROKERS, PULSAR_BROKERS};
pub use self::compatibility::{Compatibility, Follower, in_force};
pub use self::stored::{NODE, VersionError, decode, initialize, stored, until_unsupported};
pub use self::upgrade::{FinalizeError, Role, Server, Upgrade};
