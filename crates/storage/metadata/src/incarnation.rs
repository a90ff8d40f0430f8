//! What tells a node from an earlier or later one at the same path.

use std::fmt;

/// One life of a node, from its creation to its deletion. A later node at the same path has a higher one.
///
/// The store assigns it, so every node has one, whoever has written it. It is etcd's `create_revision`, ZooKeeper's
/// `czxid`, and the creation time in the local stores. It changes when the metadata is restored or moved to another
/// store, so it is passed in requests and never stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u64);

/// One state of a node. Unlike a version, it does not return when the node is deleted and created again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revision {
    pub incarnation: Incarnation,
    pub version: i64,
}

impl Incarnation {
    /// That of something which has no node, such as a non-persistent topic or a non-durable subscription.
    pub const NOT_STORED: Incarnation = Incarnation(0);
}

impl Revision {
    /// Stands for a node that has not been written yet. No node has it.
    pub const NOT_STORED: Revision = Revision { incarnation: Incarnation::NOT_STORED, version: 0 };

    /// Returns the revision that the next write gives the node.
    #[must_use]
    pub fn next(self) -> Revision {
        Revision { version: self.version + 1, ..self }
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}
