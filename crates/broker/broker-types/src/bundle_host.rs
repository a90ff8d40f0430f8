//! The interface through which bundle ownership reaches the shards, so that neither side depends on the other.
//!
//! A bundle is a hash range of a namespace's topics, and a shard is a thread that serves topics. A tenure numbers one
//! uninterrupted ownership of a bundle, and a term the period between two losses of the metadata session.

use std::pin::Pin;

use runtime::TaskKind;

use crate::Bundle;

/// A future that may run on any thread and has no result.
pub type BackgroundFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A shard, as the owner of bundles sees it. Each method queues its request before it returns, so requests arrive in
/// the order of the calls.
pub trait BundleHost: Send + Sync {
    /// Closes the topics of `bundle`. Requests to open a topic that were granted in `tenure` or earlier become invalid.
    ///
    /// The future completes when the topics are closed, or when the shard has stopped, which closes them too.
    fn close_bundle(&self, bundle: Bundle, tenure: u64) -> BackgroundFuture;

    /// Ends a tenure without closing a topic. The bundle's topics and requests pass to the tenures of the `parts`, which
    /// together cover it.
    fn split_bundle(&self, bundle: Bundle, tenure: u64, parts: Vec<(Bundle, u64)>);

    /// Closes those topics of `bundle` that another broker has opened or deleted since this one opened them.
    fn check_bundle(&self, bundle: Bundle);

    /// Begins a new term of ownership, which closes the topics that were opened in earlier terms.
    fn begin_term(&self, term: u64);

    /// Runs `task` on the shard's thread.
    fn spawn(&self, kind: TaskKind, task: BackgroundFuture);
}
