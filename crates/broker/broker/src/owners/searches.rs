//! Lets concurrent requests share the search for a bundle's owner. After a failover, thousands of lookups arrive for each
//! bundle, and each would otherwise ask the metadata store, the leader and the chosen broker.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use broker_types::Bundle;
use parking_lot::Mutex;
use runtime::HashMap;

/// The searches in progress.
///
/// Invariant: a request gets the result of a search that began after its arrival, so sharing makes no result stale.
pub(super) struct Searches<T>(Mutex<HashMap<Bundle, Weak<Search<T>>>>);

struct Search<T> {
    begun: AtomicU64,
    /// The number and the result of the last completed search. It is locked during a search.
    last: tokio::sync::Mutex<Option<(u64, T)>>,
}

impl<T: Clone> Searches<T> {
    pub(super) fn new() -> Self {
        Searches(Mutex::default())
    }

    /// If the caller is cancelled during its search, the next one takes over.
    pub(super) async fn share<F: Future<Output = T>>(&self, bundle: &Bundle, find: impl FnOnce() -> F) -> T {
        let search = self.of(bundle);
        let begun_before = search.begun.load(Ordering::SeqCst);
        let mut last = search.last.lock().await;
        if let Some((_, found)) = last.as_ref().filter(|(number, _)| *number >= begun_before) {
            return found.clone();
        }
        let number = search.begun.fetch_add(1, Ordering::SeqCst);
        let found = find().await;
        *last = Some((number, found.clone()));
        found
    }

    fn of(&self, bundle: &Bundle) -> Arc<Search<T>> {
        let mut all = self.0.lock();
        if let Some(search) = all.get(bundle).and_then(Weak::upgrade) {
            return search;
        }
        all.retain(|_, search| search.strong_count() > 0);
        let search = Arc::new(Search { begun: AtomicU64::new(0), last: tokio::sync::Mutex::new(None) });
        all.insert(bundle.clone(), Arc::downgrade(&search));
        search
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn requests_that_arrive_during_a_search_share_the_next_one() {
        let (searches, bundle) = (Searches::new(), broker_types::Bundles::even(1).of("t/n", 0));
        let find = |number: u32| async move {
            tokio::task::yield_now().await;
            number
        };
        let requests = (0..4).map(|number| searches.share(&bundle, move || find(number)));
        assert_eq!(futures_util::future::join_all(requests).await, [0, 1, 1, 1]);
    }
}
