//! A parsed copy that is filled on demand, by reads that may overlap each other and the changes.
//!
//! **Invariant:** a read does not enter the copy if its key has been invalidated since it began, or if a read that began
//! later has entered.

use std::borrow::Borrow;
use std::collections::BTreeMap;

use parking_lot::{MappedRwLockReadGuard, RwLock, RwLockReadGuard};

/// A copy `T` whose parts have the keys `K`.
pub struct Cache<K, T>(RwLock<State<K, T>>);

/// A read that is under way.
pub struct Fill<'a, K: Ord, T> {
    cache: &'a Cache<K, T>,
    key: K,
    number: u64,
}

struct State<K, T> {
    copy: T,
    /// The number of the last read that has begun.
    last: u64,
    /// Only the keys that are being read.
    reads: BTreeMap<K, Reads>,
}

#[derive(Default)]
struct Reads {
    count: usize,
    /// The reads up to this number may not enter.
    outdated: u64,
}

impl<K, T: Default> Default for Cache<K, T> {
    fn default() -> Self {
        Cache(RwLock::new(State { copy: T::default(), last: 0, reads: BTreeMap::new() }))
    }
}

impl<K: Ord + Clone, T> Cache<K, T> {
    pub fn read(&self) -> MappedRwLockReadGuard<'_, T> {
        RwLockReadGuard::map(self.0.read(), |state| &state.copy)
    }

    /// Call this before the first read of the store.
    pub fn begin_fill(&self, key: K) -> Fill<'_, K, T> {
        let mut state = self.0.write();
        state.last += 1;
        state.reads.entry(key.clone()).or_default().count += 1;
        Fill { cache: self, key, number: state.last }
    }

    /// Records that a key has changed. `remove` takes it out of the copy.
    pub fn invalidate<Q: Ord + ?Sized>(&self, key: &Q, remove: impl FnOnce(&mut T))
    where
        K: Borrow<Q>,
    {
        let State { copy, last, reads } = &mut *self.0.write();
        if let Some(reads) = reads.get_mut(key) {
            reads.outdated = *last;
        }
        remove(copy);
    }

    /// Like [`Self::invalidate`], for a change that may concern any key.
    pub fn invalidate_any(&self, remove: impl FnOnce(&mut T)) {
        let State { copy, last, reads } = &mut *self.0.write();
        reads.values_mut().for_each(|reads| reads.outdated = *last);
        remove(copy);
    }
}

impl<K: Ord, T> Fill<'_, K, T> {
    /// Lets `insert` put the result into the copy, unless it may be outdated. Returns whether it did.
    pub fn finish(self, insert: impl FnOnce(&mut T)) -> bool {
        let mut state = self.cache.0.write();
        let Some(reads) = state.reads.get_mut(&self.key).filter(|reads| reads.outdated < self.number) else {
            return false;
        };
        reads.outdated = self.number;
        insert(&mut state.copy);
        true
    }
}

impl<K: Ord, T> Drop for Fill<'_, K, T> {
    fn drop(&mut self) {
        let all = &mut self.cache.0.write().reads;
        match all.get_mut(&self.key) {
            Some(reads) if reads.count > 1 => reads.count -= 1,
            Some(_) | None => _ = all.remove(&self.key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first step with a digit begins that read of the key `a`, and the second finishes it. `a` and `b` invalidate that
    /// key, and `*` any. `entered` lists the reads that have entered the copy.
    fn check(steps: &str, entered: &str) {
        let cache = Cache::<char, String>::default();
        let mut fills = BTreeMap::<char, Fill<'_, char, String>>::new();
        for step in steps.chars() {
            match (step, fills.remove(&step)) {
                ('a' | 'b', _) => cache.invalidate(&step, |_| {}),
                ('*', _) => cache.invalidate_any(|_| {}),
                (_, Some(fill)) => _ = fill.finish(|copy| copy.push(step)),
                (_, None) => drop(fills.insert(step, cache.begin_fill('a'))),
            }
        }
        assert_eq!(*cache.read(), entered, "{steps}");
        assert!(cache.0.read().reads.is_empty());
    }

    #[test]
    fn a_read_enters_unless_something_newer_is_known_of_its_key() {
        check("a11", "1");
        check("1b1", "1");
        check("1a1", "");
        check("1*1", "");
        check("1a212", "2");
        check("1212", "12");
        check("1221", "2");
    }
}
