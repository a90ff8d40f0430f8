//! The cluster versions, and the features that each of them switches on.
//!
//! Code that must wait for a finalized upgrade names a [`Feature`], and asks [`ClusterVersion::allows`] or
//! [`ClusterVersion::require`]. It never compares versions, so the preview of `finalize` omits nothing.
//!
//! The crate does not know where the version is stored, so the second workspace can use it. Servers use it through
//! `cluster-version`. Its tests are in `tests.rs`.
//!
//! # Where to start
//!
//! - To add a format or a destructive default, add a row with the unreleased version to the table in `feature.rs`.

mod feature;
#[cfg(test)]
mod tests;
mod version;

pub use self::feature::Feature;
pub use self::version::{ClusterVersion, NotInForce, parse_release};
