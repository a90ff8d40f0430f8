//! The warnings that each kind of fault may cause, for [`announce_fault`](super::announce_fault).
//!
//! Which of them appear depends on the seed. The lists allow no error: a test that expects one names it itself.

/// A node is stopped, killed or out of reach, so the others lack its broker and its bookie.
pub(crate) const ABSENT_NODE: &[&str] = &[
    "connection lost",
    "write failed, recovering",
    "bookie quarantined after repeated failures",
    "cannot create the next ledger",
    "cannot create a cursor ledger",
    "cannot re-replicate a ledger",
    "cannot compact the topic",
    "no ledger can be created now",
    "topic closed without storing its final state",
    // A simulated node that stops closes its one session before the last jobs of its broker and bookie have ended.
    "the metadata session is lost",
    "it demands the cluster's key, which cannot be read from the metadata",
];

/// So many nodes are away that ledgers can be neither read nor recovered, and whatever needs them is repeated.
pub(crate) const LOST_QUORUM: &[&str] = &[
    "trying again",
    "cannot open topic",
    "cannot read changed policies",
    "cannot record a replacement bookie",
    "too few writable bookies",
];

/// A node that was frozen or cut off finds that others have taken its topics.
pub(crate) const TAKEOVER: &[&str] = &[
    "process paused for longer than the metadata session may have lasted",
    "ownership node of the bundle was deleted or taken over",
    "bundle was taken over while this broker had no metadata session",
    "may have another owner by now",
    "managed ledger fenced",
    "topic fenced: closing it",
    "topic closed without storing its final state",
    "no longer registered: the metadata session is lost",
];

/// A node does not reach the metadata store.
pub(crate) const STORE_OUTAGE: &[&str] = &[
    "metadata session lost",
    "the metadata session is lost",
    "broker cut off from the metadata store",
    "cannot create the next ledger",
    "cannot create a cursor ledger",
];

/// Some nodes do not reach each other.
pub(crate) const PARTITION: &[&str] =
    &["this broker cannot reach the bookies, but another one can", "these brokers do not reach this server"];

/// The disks of the bookies are full.
pub(crate) const FULL_DISKS: &[&str] = &[
    "disk is full: bookie refuses entries",
    "disk usage level or write admission of a log directory changed",
    "storage is read-only",
    "write failed, recovering",
    "cannot create the next ledger",
    "cannot create a cursor ledger",
];
