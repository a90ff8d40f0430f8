//! Maps each ledger to the log directory that it lives in (its *route*), for a bookie with several directories. The map
//! is split into shards by ledger id, each with its own lock.

use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicU32, Ordering};

use bookkeeper_proto::LedgerId;
use parking_lot::{RwLock, RwLockReadGuard};
use rustc_hash::FxHashMap;

/// The index of a directory, counted from 0 in configuration order.
pub(crate) type FolderIndex = usize;

/// Remembers a ledger's directory from the moment its first request is posted, so that requests arriving before that
/// one is committed go to the same directory. Ledgers without a route are looked up in the directories themselves.
///
/// Invariant: a request is put into its directory's queue while its ledger's shard is read-locked. While the shard is
/// write-locked, no request is therefore between the lookup and the queue.
#[derive(Debug)]
pub(crate) struct Routes {
    shards: Vec<RwLock<FxHashMap<LedgerId, Route>>>,
}

/// The directory of one ledger.
#[derive(Debug)]
struct Route {
    folder: FolderIndex,
    /// The number of requests that have used this route. It may wrap around.
    request_count: AtomicU32,
}

/// A ledger's route, which cannot change until the guard is dropped.
pub(crate) struct RouteGuard<'a> {
    pub(crate) folder: FolderIndex,
    /// The number of this request among those that have used the route.
    pub(crate) request_number: u32,
    _shard: RwLockReadGuard<'a, FxHashMap<LedgerId, Route>>,
}

const SHARDS: usize = 64;

impl Routes {
    pub(crate) fn new() -> Routes {
        Routes { shards: (0..SHARDS).map(|_| RwLock::default()).collect() }
    }

    fn shard(&self, ledger: LedgerId) -> &RwLock<FxHashMap<LedgerId, Route>> {
        &self.shards[ledger.0 as usize % SHARDS]
    }

    /// Returns the ledger's route, for a request that is queued before the guard is dropped. If there is no route yet,
    /// `choose` is called with the shard locked.
    pub(crate) fn lock_route<E>(
        &self,
        ledger: LedgerId,
        mut choose: impl FnMut() -> Result<FolderIndex, E>,
    ) -> Result<RouteGuard<'_>, E> {
        let shard = self.shard(ledger);
        loop {
            if let Some(guard) = Self::follow(ledger, shard.read()) {
                return Ok(guard);
            }
            // The entry is occupied if another thread was faster.
            if let Entry::Vacant(vacant) = shard.write().entry(ledger) {
                vacant.insert(Route { folder: choose()?, request_count: AtomicU32::new(0) });
            }
            // Loop, because the deletion of the ledger may remove the route again between the two locks.
        }
    }

    fn follow(ledger: LedgerId, shard: RwLockReadGuard<'_, FxHashMap<LedgerId, Route>>) -> Option<RouteGuard<'_>> {
        let route = shard.get(&ledger)?;
        let folder = route.folder;
        let request_number = route.request_count.fetch_add(1, Ordering::Relaxed).wrapping_add(1);
        Some(RouteGuard { folder, request_number, _shard: shard })
    }

    /// The ledger's directory, if it has a route.
    pub(crate) fn get(&self, ledger: LedgerId) -> Option<FolderIndex> {
        self.shard(ledger).read().get(&ledger).map(|route| route.folder)
    }

    /// Removes the route of a ledger that is deleted or was never created, unless another request has used the route
    /// after the one with `request_number`.
    pub(crate) fn forget(&self, ledger: LedgerId, request_number: u32) {
        let mut shard = self.shard(ledger).write();
        if shard.get(&ledger).is_some_and(|route| route.request_count.load(Ordering::Relaxed) == request_number) {
            shard.remove(&ledger);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(routes: &Routes, ledger: i64, choice: Result<FolderIndex, ()>) -> Result<(FolderIndex, u32), ()> {
        routes.lock_route(LedgerId(ledger), || choice).map(|guard| (guard.folder, guard.request_number))
    }

    #[test]
    fn a_route_is_kept_until_no_later_request_has_used_it() {
        let routes = Routes::new();
        assert_eq!(route(&routes, 5, Err(())), Err(()));
        assert_eq!(routes.get(LedgerId(5)), None, "a refused choice is not remembered");
        assert_eq!(route(&routes, 5, Ok(1)), Ok((1, 1)));
        assert_eq!(route(&routes, 5, Ok(0)), Ok((1, 2)), "the first choice stays");
        assert_eq!(route(&routes, 5 + SHARDS as i64, Ok(0)), Ok((0, 1)), "a neighbour in the shard has its own");
        routes.forget(LedgerId(5), 1);
        assert_eq!(routes.get(LedgerId(5)), Some(1), "another request came since");
        routes.forget(LedgerId(5), 2);
        assert_eq!(routes.get(LedgerId(5)), None);
        assert_eq!(route(&routes, 5, Ok(0)), Ok((0, 1)));
    }
}
