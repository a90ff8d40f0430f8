//! The metadata store: a tree of small versioned nodes in which a cluster keeps its configuration and coordination
//! state.
//!
//! This crate contains the [`MetadataStore`] trait (compare-and-set by version, ephemeral and sequential nodes,
//! recursive watches, sessions) and its local backends: [`MemoryStore`] for tests, and [`EmbeddedStore`] (one file on
//! the local disk) for `standalone`. ZooKeeper and etcd are in `metadata-remote`. The trait offers only what every
//! backend can guarantee.
//!
//! The crate interprets no node, and must not depend on the crates that define ledgers, topics or brokers.
//!
//! Read [`MetadataStore`], [`MetadataError`] and [`Event`] first. Then read `tree` (the rules of the tree, shared by
//! the local backends) and `embedded` (how a commit becomes durable).
//!
//! [`conformance`] has one function per rule of the trait. `tests/conformance.rs` runs the rules against every local
//! backend. `tests/crash.rs` fails the embedded store's disk at every write, and `tests/embedded.rs` tests its file
//! format.
//!
//! # Invariants
//!
//! - Every parent of a node exists (on etcd, every parent of a node that Hulse wrote).
//! - A write whose future returned `Ok` survives `kill -9` and power loss.
//! - A write whose outcome is unknown is never reported as failed.
//! - A sequence number is never issued twice.
//! - A path never has the same [`Incarnation`] twice.
//!
//! # Where to start
//!
//! - To change the syntax of store addresses, start in `address`.
//! - To change how corruption of the embedded file is detected, start in `embedded::file` (mind the format version and
//!   the golden files of the tests) and `embedded::checksums`.
//! - To see how a late step is kept from a later node of the same name, start in `guard`.
//! - To change how a backup copies the embedded store, start in `embedded::copying`.
//! - To change what a broker answers from memory, also while the servers are away, start in `view`.
//! - To keep a parsed copy of some nodes, start in `mirror`.
//! - To add an fsync, name its sync point and add it to [`sync_points::ALL`].

#![cfg_attr(test, allow(clippy::disallowed_methods))]

use std::io;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::try_join_all;

mod address;
pub mod conformance;
mod connect;
mod embedded;
mod guard;
mod incarnation;
mod memory;
mod mirror;
mod path;
mod session;
mod tree;
mod view;
mod watch;

pub use address::{Address, AddressError, DEFAULT_LEDGERS_ROOT, LedgerManager, ServiceUri};
pub use connect::{BadConfig, ConnectError, ConnectOptions, MIGRATION_STATE, Migrated, WatchScope};
pub use embedded::{
    CopyError, EmbeddedStore, Mode, OpenError, STORE_FILE, StoreCopy, StoreStats, Witness, sync_points,
};
pub use guard::Guard;
pub use incarnation::{Incarnation, Revision};
pub use memory::MemoryStore;
pub use mirror::{Cache, Copied, Fill, Mirror, Mirrored, Reading, RecordMirror, Unread, Update};
pub use path::{MAX_PATH_BYTES, parent_of};
pub use session::{Session, SessionState, SessionWatch};
pub use view::{LEASE, REJOIN_TIME, Remember, Trust, Unannounced, View};
pub use watch::{Event, WATCH_QUEUE_EVENTS, Watch};

/// What a backend in another crate needs to implement [`MetadataStore`].
pub mod backend {
    pub use crate::session::SessionCell;
    pub use crate::watch::Watchers;

    /// The checks of paths and values that every backend makes.
    pub mod path {
        pub use crate::path::{check, check_created, check_size, check_writable, is_covered};
    }
}

/// Maximum size of a node's value. On ZooKeeper, [`ConnectOptions::max_packet_bytes`] and the servers' own limit apply
/// instead. By default ZooKeeper servers accept 1 MiB and etcd servers 1.5 MiB, so portable callers stay well below
/// this constant.
pub const MAX_VALUE_BYTES: usize = 8 << 20;

/// The number of children that [`MetadataStore::grandchildren`] lists at once. ZooKeeper gets them in a few batches.
const LISTINGS_IN_FLIGHT: usize = 256;

/// Returns milliseconds since the Unix epoch. Stores use it only for the creation and modification times of nodes.
pub type Clock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// A tree of nodes, each with a value and a version.
///
/// Paths are absolute (`/a/b`), without empty components or a trailing `/`. The root `/` always exists, can be read, and
/// cannot be written. A future that is dropped after its first poll may or may not have had its effect.
#[async_trait]
pub trait MetadataStore: Send + Sync {
    /// Returns the node at `path`, or `None`. The read sees every write that was acknowledged to any client before the
    /// call.
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError>;

    /// Like [`Self::get`] for each of a few small nodes, in one round trip. They may be read in any order.
    async fn get_all(&self, paths: &[String]) -> Result<Vec<Option<Node>>, MetadataError> {
        try_join_all(Vec::from_iter(paths.iter().map(|path| self.get(path)))).await
    }

    /// Writes a node's value if its version is as expected. A new node is persistent and starts at version 0, and its
    /// missing parents are created with empty values. An existing ephemeral node stays ephemeral.
    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError>;

    /// Creates a node, or fails with [`MetadataError::BadVersion`] if it already exists (never in sequential modes).
    /// Missing parents are created persistent and empty. An ephemeral node cannot have children.
    ///
    /// Sequential modes append the parent's next sequence number as `%010d` directly to `path` (`/ledgers/idgen/ID-`
    /// becomes `/ledgers/idgen/ID-0000000000`); [`Created`] has the full path. All sessions share the counter, and no
    /// number is reused while the parent exists. On ZooKeeper and etcd, a parent that is deleted and created again
    /// restarts at 0.
    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError>;

    /// Uses up a sequence number, and returns the path that a sequential [`Self::create`] would have given its node.
    async fn take_sequence_number(&self, prefix: &str) -> Result<String, MetadataError> {
        let path = self.create(prefix, Bytes::new(), CreateMode::EphemeralSequential).await?.path;
        if let Err(error) = self.delete(&path, Expected::Any).await {
            // The node is ephemeral, so it disappears with this process at the latest.
            tracing::debug!(path, %error, "cannot delete the node that took a sequence number");
        }
        Ok(path)
    }

    /// Deletes a node that has no children. [`Expected::Absent`] makes no sense here and fails with `BadVersion`.
    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError>;

    /// Deletes a node and all its descendants; a missing node is not an error. A remote store may fail after a partial
    /// deletion, in which case the caller should retry.
    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError>;

    /// Returns the names (not paths) of the direct children of `path` in byte order, or an empty list if the node does
    /// not exist.
    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError>;

    /// Returns the nodes two levels below `path` as `child/grandchild`, in byte order. A node that is created or deleted
    /// during the call may be listed or not.
    ///
    /// The default implementation lists each child. etcd needs one request for thousands of them, so a wrapper around
    /// another store should forward this call.
    async fn grandchildren(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        let parent = path.trim_end_matches('/');
        let mut found = Vec::new();
        for batch in self.children(path).await?.chunks(LISTINGS_IN_FLIGHT) {
            let paths = Vec::from_iter(batch.iter().map(|child| format!("{parent}/{child}")));
            let lists = try_join_all(Vec::from_iter(paths.iter().map(|path| self.children(path)))).await?;
            for (child, names) in batch.iter().zip(lists) {
                found.extend(names.iter().map(|name| format!("{child}/{name}")));
            }
        }
        found.sort_unstable();
        Ok(found)
    }

    /// Returns whether a node exists at `path`.
    async fn exists(&self, path: &str) -> Result<bool, MetadataError>;

    /// Like [`Self::get`], but a [`View`] answers from memory if that is [current](Trust), or if the servers do not answer.
    /// For [`REJOIN_TIME`] after an outage, it also returns ephemeral nodes that have vanished.
    async fn get_from_view(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.get(path).await
    }

    /// Like [`Self::get`], but a [`View`] answers from memory unless it has heard of a change. The answer is as new as the
    /// last [`Self::sync_watches`], however long ago that was.
    async fn get_as_synced(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.get(path).await
    }

    /// Is to [`Self::children`] what [`Self::get_from_view`] is to [`Self::get`].
    async fn children_from_view(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.children(path).await
    }

    /// Waits until the [parsed copies](Watch::with_announcements) of the subtree `root` have every change that was confirmed
    /// before the call. Only a [`View`] waits, and it returns false if it has no proof of that after a few seconds.
    async fn are_copies_current(&self, _root: &str) -> bool {
        true
    }

    /// Whether the watches have caught up with the servers within the last [`LEASE`]. Only a [`View`] ever denies it.
    fn has_lease(&self) -> bool {
        true
    }

    /// Tells within a fraction of a second whether the servers answer. Only a [`View`] ever denies it.
    async fn is_answering(&self) -> bool {
        true
    }

    /// Makes one read, and returns when every watch in the [`WatchScope`] has been given the changes that were acknowledged
    /// to any client before the call. A quorum of the servers takes part, so a leader that was replaced cannot answer.
    ///
    /// A wrapper around a remote store must forward this call.
    async fn sync_watches(&self) -> Result<(), MetadataError> {
        self.exists("/").await.map(drop)
    }

    /// Is to a separate configuration store what [`Self::sync_watches`] is to the local one: later reads have all changes that
    /// it had acknowledged before the call. Without such a store it does nothing.
    async fn sync_configuration(&self) -> Result<(), MetadataError> {
        Ok(())
    }

    /// Watches the node `prefix` and its descendants (`/a` covers `/a` and `/a/b`, but not `/ab`) from now on. Events
    /// arrive in the order in which the changes took effect, each after a read would see the change. If changes were
    /// missed, as after a lost connection, [`Event::Resync`] replaces them.
    fn watch(&self, prefix: &str) -> Watch;

    /// The session that owns this store's ephemeral nodes.
    fn session(&self) -> SessionWatch;

    /// Ends the session cleanly, so that other clients need not wait for it to expire. On return its ephemeral nodes
    /// are deleted, unless the store is unreachable, and every later call fails. Dropping the store does the same
    /// asynchronously, so a process that exits right after the drop may leave its nodes until the session times out.
    ///
    /// A wrapper around another store must forward this call. The default implementation does nothing.
    async fn close(&self) {}
}

/// The value and attributes of a node, as returned by a read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Node {
    pub value: Bytes,
    pub stat: Stat,
}

/// The attributes of a node other than its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stat {
    pub incarnation: Incarnation,
    /// Counts the node's writes from 0. It restarts when the node is deleted and created again.
    pub version: i64,
    /// Creation time in milliseconds since the Unix epoch, by the server's clock. Always 0 on etcd, which stores no
    /// times.
    pub created_ms: u64,
    /// Time of the last write in milliseconds since the Unix epoch, by the server's clock. Always 0 on etcd.
    pub modified_ms: u64,
    /// Whether the node is deleted when the session that created it ends.
    pub ephemeral: bool,
    /// Whether the node is ephemeral and belongs to this store's current session.
    pub mine: bool,
}

impl Stat {
    pub fn revision(&self) -> Revision {
        Revision { incarnation: self.incarnation, version: self.version }
    }

    /// Returns the precondition that the node is still as it was when this was read.
    pub fn unchanged(&self) -> Expected {
        Expected::Revision(self.revision())
    }
}

/// The precondition of a write: what it expects to find.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expected {
    /// No precondition: the node may have any version or be absent.
    Any,
    /// The node must not exist.
    Absent,
    /// The node must exist with exactly this version. A later node at the same path passes through the same versions,
    /// so this is only for a path that is never used again, such as that of a ledger. It is cheaper on ZooKeeper.
    Version(i64),
    /// The node must be this incarnation, with exactly this version.
    Revision(Revision),
}

impl Expected {
    /// Returns the precondition that the result of a read still holds.
    pub fn unchanged(node: Option<&Node>) -> Expected {
        node.map_or(Expected::Absent, |node| node.stat.unchanged())
    }

    /// Returns the version that the node must have, if that is one condition.
    pub fn version(self) -> Option<i64> {
        match self {
            Expected::Any | Expected::Absent => None,
            Expected::Version(version) | Expected::Revision(Revision { version, .. }) => Some(version),
        }
    }

    /// Returns whether a node with this revision is what a write with this precondition leaves.
    pub fn is_followed_by(self, found: Revision) -> bool {
        match self {
            Expected::Any => true,
            Expected::Absent => found.version == 0,
            Expected::Version(before) => found.version - 1 == before,
            Expected::Revision(before) => found == before.next(),
        }
    }

    /// Returns whether the precondition holds for a node with this revision, or for none.
    pub fn holds_for(self, found: Option<Revision>) -> bool {
        match self {
            Expected::Any => true,
            Expected::Absent => found.is_none(),
            Expected::Version(expected) => found.is_some_and(|found| found.version == expected),
            Expected::Revision(expected) => found == Some(expected),
        }
    }

    /// Fails with [`MetadataError::BadVersion`] unless the precondition holds for what was found at `path`.
    pub fn check(self, path: &str, found: Option<Revision>) -> Result<(), MetadataError> {
        if self.holds_for(found) {
            return Ok(());
        }
        Err(MetadataError::BadVersion { path: path.into(), expected: self, found: found.map(|found| found.version) })
    }
}

/// Whether a new node outlives its session, and whether the store appends a sequence number to its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CreateMode {
    Persistent,
    Ephemeral,
    PersistentSequential,
    EphemeralSequential,
}

impl CreateMode {
    pub fn is_ephemeral(self) -> bool {
        matches!(self, CreateMode::Ephemeral | CreateMode::EphemeralSequential)
    }

    pub fn is_sequential(self) -> bool {
        matches!(self, CreateMode::PersistentSequential | CreateMode::EphemeralSequential)
    }
}

/// The result of [`MetadataStore::create`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Created {
    /// Full path of the new node, including the number appended in a sequential mode.
    pub path: String,
    pub stat: Stat,
}

/// Why an operation failed, or why its outcome is unknown.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MetadataError {
    /// The path is invalid, so the same call will always fail.
    #[error("cannot use metadata path `{path}`: {reason}")]
    InvalidPath { path: String, reason: &'static str },
    /// The value exceeds [`MAX_VALUE_BYTES`] or the server's limit. `hint` says how to raise the limit, if that is
    /// possible.
    #[error("value for metadata node `{path}` has {size} bytes: this store takes at most {limit}{hint}")]
    TooLarge { path: String, size: usize, limit: usize, hint: &'static str },
    /// Another writer changed or created the node first. The caller should read the node again before it retries.
    #[error("version conflict on metadata node `{path}`: expected {expected:?}, found version {found:?}")]
    BadVersion { path: String, expected: Expected, found: Option<i64> },
    #[error("no metadata node `{path}`")]
    NotFound { path: String },
    /// The condition of a [`Guard`] on this node has ended. Nothing was written.
    #[error("metadata node `{path}` has been deleted, created or changed since this operation began")]
    Superseded { path: String },
    #[error("metadata node `{path}` has children")]
    NotEmpty { path: String },
    #[error("metadata node `{path}` is ephemeral and cannot have children")]
    EphemeralParent { path: String },
    /// The session has ended and its ephemeral nodes are deleted. Nothing was written.
    #[error("the metadata session is lost")]
    SessionLost,
    /// The write may have taken effect or may still do so. The caller must read the node before it decides anything.
    #[error("the outcome of the metadata write is unknown: {reason}")]
    OutcomeUnknown { reason: Arc<str> },
    /// The disk is nearly full and nothing was written. A retry can succeed once space has been freed.
    #[error("cannot write metadata: the disk is full, {available_bytes} bytes are left; free some space")]
    Full { available_bytes: u64 },
    /// An earlier commit failed. The store takes no more writes until the process is restarted.
    #[error("metadata store takes no more writes: {reason}; restart the process once the disk is healthy")]
    Stopped { reason: Arc<str> },
    #[error("metadata store is closed")]
    Closed,
    /// No server responded in time. Nothing was written, and a retry can succeed.
    #[error("the metadata store cannot be reached: {reason}")]
    Unreachable { reason: Arc<str> },
    /// A read failed, or a write failed before it could take effect.
    #[error("metadata I/O failed: {0}")]
    Io(#[source] Arc<io::Error>),
}

impl MetadataError {
    /// Returns whether the path is invalid in every store, so that a retry is pointless.
    pub fn is_invalid_path(&self) -> bool {
        matches!(self, Self::InvalidPath { .. })
    }

    /// Returns whether another writer was first. `BadVersion` also stands for "already exists".
    pub fn is_bad_version(&self) -> bool {
        matches!(self, MetadataError::BadVersion { .. })
    }

    /// Returns whether a [`Guard`] has refused the call.
    pub fn is_superseded(&self) -> bool {
        matches!(self, MetadataError::Superseded { .. })
    }

    pub fn is_not_found(&self) -> bool {
        matches!(self, MetadataError::NotFound { .. })
    }

    /// Returns whether the write may have taken effect despite the error.
    pub fn is_outcome_unknown(&self) -> bool {
        matches!(self, MetadataError::OutcomeUnknown { .. })
    }

    /// Returns whether the call had no effect and may succeed later if it is repeated unchanged.
    pub fn is_retryable(&self) -> bool {
        matches!(self, MetadataError::Full { .. } | MetadataError::SessionLost | MetadataError::Unreachable { .. })
    }
}
