//! The messages of this broker's clients that are on their way to being retained.
//!
//! A message is stored in its topic first. A subscription that begins after that does not get it from the topic, so it
//! must wait for these messages before it reads the retained ones.

use std::sync::Arc;

use parking_lot::Mutex;
use runtime::HashMap;
use tokio::sync::mpsc;

use crate::names::{self, Scope};

#[derive(Clone, Default)]
pub(crate) struct Retaining(Arc<Mutex<Updates>>);

/// The name of a message that is to be retained. Subscriptions that match it wait until this is dropped.
pub(crate) struct Update {
    pub(crate) scope: Scope,
    pub(crate) path: Arc<str>,
    all: Retaining,
    number: u64,
}

#[derive(Default)]
struct Updates {
    last_number: u64,
    pending: HashMap<u64, Pending>,
}

struct Pending {
    scope: Scope,
    path: Arc<str>,
    /// One for each subscription that waits. Nothing is sent through them.
    waiters: Vec<mpsc::Sender<()>>,
}

impl Retaining {
    /// To be called before the message is sent to its topic.
    pub(crate) fn begin(&self, scope: &Scope, path: &str) -> Update {
        let (path, mut updates) = (Arc::<str>::from(path), self.0.lock());
        updates.last_number += 1;
        let number = updates.last_number;
        updates.pending.insert(number, Pending { scope: scope.clone(), path: Arc::clone(&path), waiters: Vec::new() });
        Update { scope: scope.clone(), path, all: self.clone(), number }
    }

    /// Returns when the updates that have begun and that the path of a filter matches have ended.
    pub(crate) async fn wait(&self, scope: &Scope, filter: &str) {
        let (waiter, mut all_dropped) = mpsc::channel(1);
        for pending in self.0.lock().pending.values_mut() {
            if pending.scope == *scope && names::matches(filter, &pending.path) {
                pending.waiters.push(waiter.clone());
            }
        }
        drop(waiter);
        all_dropped.recv().await;
    }
}

impl Drop for Update {
    fn drop(&mut self) {
        self.all.0.lock().pending.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn a_subscription_waits_only_for_earlier_updates_that_it_matches() {
        let (retaining, scope) = (Retaining::default(), names::default_scope());
        let (matching, _other) = (retaining.begin(&scope, "a/1"), retaining.begin(&scope, "b/1"));
        let mut waiting = Box::pin(retaining.wait(&scope, "a/+"));
        assert_eq!(waiting.as_mut().now_or_never(), None);
        let _later = retaining.begin(&scope, "a/2");
        drop(matching);
        assert_eq!(waiting.now_or_never(), Some(()));
    }
}
