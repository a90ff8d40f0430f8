//! Geo-replication: which entries a topic copies to another cluster, and how subscriptions follow their consumers.
//!
//! The crate contains two state machines without I/O. A [`Replicator`] copies one topic to one remote cluster.
//! [`Subscriptions`] tells the other clusters what a replicated subscription has acknowledged, and applies what they
//! tell this one. They talk to each other through [`Marker`]s, which are entries of the topic that no consumer sees.
//! The crate must not depend on sockets, clocks, topics or the metadata store. Its driver is the replication follower
//! in `topics`, and the connections to remote clusters are in `broker`.
//!
//! Unit tests are beside the code, and `sim` runs both state machines in clusters with faulty links
//! (`crates/testing/sim/tests/geo.rs`). `tests/e2e/clusters/test_geo_replication.py` runs real clusters.
//!
//! # Invariants
//!
//! - A replicator's cursor passes an entry only when the remote cluster has stored it, or when it is not meant for that
//!   cluster.
//! - After any failure, a replicator sends everything that is unconfirmed again, in order, with a new producer.
//! - An entry makes one hop: a copy is never copied to another cluster.
//! - A subscription's entry is acknowledged for a remote cluster only if that cluster has acknowledged the same message,
//!   or all messages of a snapshot that covers it.
//!
//! # Where to start
//!
//! | To change | Start in |
//! |---|---|
//! | what a copy looks like on the wire | `copy` |
//! | retries, time limits, and how much is in flight | `replicator` |
//! | Pulsar's protocol for the mark-delete position | `snapshots` |
//! | how individual acknowledgements are carried | `subscriptions`, `origins` |

mod copy;
#[doc(hidden)]
pub mod fuzz;
mod markers;
mod origins;
mod ranges;
mod replicator;
pub mod shadow;
mod snapshots;
pub mod source_property;
mod subscriptions;

pub use self::copy::{COPY_OVERHEAD_BYTES, Header, SourcePosition};
pub use self::markers::{Marker, Update};
pub use self::origins::Origin;
pub use self::ranges::Ranges;
pub use self::replicator::{Effect, Event, Offer, Replicator, Route, Window};
pub use self::snapshots::{Snapshot, SnapshotCounts, SnapshotSettings};
pub use self::subscriptions::{Action, CursorState, Subscriptions};

/// The start of the names of replicators' cursors and producers, as in Pulsar.
pub const PREFIX: &str = "pulsar.repl.";

/// The name of the cursor that replicates to `remote`, which is a cluster or a [`shadow`] topic.
pub fn cursor_name(remote: &str) -> String {
    if shadow::is_shadow(remote) { shadow::cursor_name(remote) } else { format!("{PREFIX}{remote}") }
}

/// The inverse of [`cursor_name`]; `None` if the cursor is not a replicator's.
pub fn destination_of(cursor: &str) -> Option<String> {
    cursor.strip_prefix(PREFIX).map(str::to_owned).or_else(|| shadow::of_cursor(cursor))
}

/// The name of the producer with which the cluster `local` writes to the cluster `remote`.
pub fn producer_name(local: &str, remote: &str) -> String {
    format!("{PREFIX}{local}-->{remote}")
}

/// The cluster that a replicator's producer copies from, or `None` if the name is that of an ordinary producer.
pub fn source_of(producer: &str) -> Option<&str> {
    let clusters = producer.strip_prefix(PREFIX)?;
    Some(clusters.split_once("-->").map_or(clusters, |(source, _)| source))
}
