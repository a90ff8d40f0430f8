//! The versions that this release knows.

use std::fmt;

use serde::{Serialize, Serializer};

use crate::Feature;

/// Names the oldest release that must be able to read what is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterVersion {
    V0_4,
    V0_5,
    V0_6,
    V0_7,
    V0_8,
    V0_9,
}

/// The refusal of a feature that needs a later cluster version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cluster version {needed} is needed for {attempt}, but {found} is in force: upgrade all servers, and run `hulse admin cluster-version finalize`"
)]
pub struct NotInForce {
    attempt: String,
    needed: ClusterVersion,
    found: ClusterVersion,
}

impl ClusterVersion {
    pub const NEWEST: Self = Self::ALL[Self::ALL.len() - 1];

    /// The version of a cluster that stores none. It is that of the last release without a cluster version.
    pub const UNRECORDED: Self = Self::V0_6;

    /// In the order of their declaration.
    pub const ALL: [Self; 6] = [Self::V0_4, Self::V0_5, Self::V0_6, Self::V0_7, Self::V0_8, Self::V0_9];

    /// Whether this version switches the feature on.
    #[inline]
    pub fn allows(self, feature: Feature) -> bool {
        self >= feature.since()
    }

    /// Refuses a feature that this version does not allow. `attempt` names what the user has asked for, such as
    /// "operator policies".
    pub fn require(self, feature: Feature, attempt: &str) -> Result<(), NotInForce> {
        if self.allows(feature) {
            return Ok(());
        }
        Err(NotInForce { attempt: attempt.to_owned(), needed: feature.since(), found: self })
    }

    /// Returns the newest known version that a server supports if it announces `text`, which may name a later one.
    pub fn supported_by(text: &str) -> Option<Self> {
        let announced = parse_release(text)?;
        Self::ALL.into_iter().rfind(|version| version.release() <= announced)
    }

    /// Returns the major and minor number of the first release that supports it.
    pub fn release(self) -> (u32, u32) {
        match self {
            Self::V0_4 => (0, 4),
            Self::V0_5 => (0, 5),
            Self::V0_6 => (0, 6),
            Self::V0_7 => (0, 7),
            Self::V0_8 => (0, 8),
            Self::V0_9 => (0, 9),
        }
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (major, minor) = self.release();
        write!(formatter, "{major}.{minor}")
    }
}

impl Serialize for ClusterVersion {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Parses `MAJOR.MINOR`, which need not be a known version.
pub fn parse_release(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.trim().split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
