//! The versions that this release knows, and what each of them switches on.

use std::fmt;

use serde::{Serialize, Serializer};

/// Names the oldest release that must be able to read what is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClusterVersion {
    V0_4,
    V0_5,
    V0_6,
    V0_7,
}

/// The refusal of a feature that needs a later cluster version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "cluster version {needed} is needed for {feature}, but {found} is in force: upgrade all servers, and run `hulse admin cluster-version finalize`"
)]
pub struct NotInForce {
    feature: String,
    needed: ClusterVersion,
    found: ClusterVersion,
}

impl ClusterVersion {
    pub const NEWEST: Self = Self::ALL[Self::ALL.len() - 1];

    /// The version of a cluster that stores none. It is that of the last release without a cluster version.
    pub const UNRECORDED: Self = Self::V0_6;

    /// In the order of their declaration.
    pub(crate) const ALL: [Self; 4] = [Self::V0_4, Self::V0_5, Self::V0_6, Self::V0_7];

    /// Returns what this version switches on, in the words that an operator reads before finalizing.
    pub fn changes(self) -> &'static [&'static str] {
        match self {
            // No cluster is finalized to these.
            Self::V0_4 | Self::V0_5 | Self::V0_6 => &[],
            Self::V0_7 => &[
                "An AMQP message keeps the TTL that its queue had when it was published, also if that is later raised or removed.",
                "An AMQP policy that is set from now on does not apply to a queue whose type lacks one of its keys.",
                "A purge of an AMQP queue is refused while the dead letters of its overdue messages cannot be stored.",
                "AMQP gets operator policies, patterns with look-around, virtual hosts of any name, and their deletion.",
                "After --accept-older-store, brokers wait for all bookies, and recover what was written since the snapshot.",
                "An MQTT client can reconnect while its will cannot be stored, as on a full disk.",
                "Unless entryFormat is set, compressed Kafka batches are stored as produced, which Java brokers do not convert.",
                "Tokens can be revoked, and superusers and the administrators of tenants can create users with passwords.",
                "With authentication, the audit trail is kept in the metadata store, where it takes up to 22 MiB.",
                "A new PostgreSQL source publishes only the tables that it captures, and not all of the database.",
            ],
        }
    }

    /// Refuses `feature`, such as "operator policies", unless this version is at least the `needed` one.
    pub fn require(self, needed: Self, feature: &str) -> Result<(), NotInForce> {
        if self >= needed { Ok(()) } else { Err(NotInForce { feature: feature.to_owned(), needed, found: self }) }
    }

    /// Returns the newest known version that a server supports if it announces `text`, which may name a later one.
    pub(crate) fn supported_by(text: &str) -> Option<Self> {
        let announced = parse_release(text)?;
        Self::ALL.into_iter().rfind(|version| version.release() <= announced)
    }

    /// Returns the major and minor number of the first release that supports it.
    pub(crate) fn release(self) -> (u32, u32) {
        match self {
            Self::V0_4 => (0, 4),
            Self::V0_5 => (0, 5),
            Self::V0_6 => (0, 6),
            Self::V0_7 => (0, 7),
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

pub(crate) fn parse_release(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.trim().split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
