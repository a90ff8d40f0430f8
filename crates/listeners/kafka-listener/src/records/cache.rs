//! The converted batches of a partition, kept so that several consumer groups cost one conversion.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::{FetchedEntry, Outbox, Position};
use bytes::Bytes;
use kafka_records::{Original, ReadOptions};
use rustc_hash::FxHashMap;

use super::memory::Held;

/// How long a batch is kept.
const LIFETIME: Duration = Duration::from_secs(30);

/// What the partitions with one consumer keep together, in case others follow. More would only displace the processor's
/// cache, and make each conversion write to fresh memory.
const SINGLE_READER_BYTES: usize = 1 << 20;

/// The most bytes of originals that wait for a partition's consumers. Those that are further behind convert.
const ORIGINALS_BYTES: usize = 4 << 20;

/// Entries are stored in nearly the order of their originals, so only this many are compared with one.
const SEARCHED_ORIGINALS: usize = 16;

/// The bytes that a batch takes besides its own.
const OVERHEAD_BYTES: usize = 256;

/// The memory that the caches of all partitions share.
pub(super) struct CacheBudget {
    account: Arc<Outbox>,
    limit_bytes: usize,
    /// The caches that hold something or have tried to. Each may take an equal share.
    users: AtomicUsize,
}

/// What a batch was converted from, and for whom.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct CacheKey {
    position: Position,
    /// Compaction removes messages from an entry without changing its position.
    entry_bytes: usize,
    is_compacted: bool,
    reads_zstd: bool,
    leader_epoch: i32,
}

/// The most recently converted batches of one partition.
pub(super) struct Cache {
    budget: Arc<CacheBudget>,
    batches: FxHashMap<CacheKey, Bytes>,
    /// Oldest first.
    order: VecDeque<Inserted>,
    bytes: usize,
    /// Whether the cache counts among the budget's users.
    is_user: bool,
    /// The batches of producers that no consumer has fetched yet, oldest first.
    originals: VecDeque<(Original, Held)>,
    originals_bytes: usize,
}

struct Inserted {
    key: CacheKey,
    at: Duration,
    _memory: Held,
}

impl CacheBudget {
    pub(super) fn new(account: Arc<Outbox>, limit_bytes: usize) -> CacheBudget {
        CacheBudget { account, limit_bytes, users: AtomicUsize::new(0) }
    }

    /// Whether the caches may grow by `bytes`, if they may have `limit_bytes` together.
    fn has_room(&self, bytes: usize, limit_bytes: usize) -> bool {
        self.account.bytes() + bytes <= limit_bytes && bytes <= self.account.share().room()
    }
}

impl CacheKey {
    pub(super) fn of(entry: &FetchedEntry, options: &ReadOptions) -> CacheKey {
        let (position, is_compacted) = (entry.position, entry.is_compacted);
        let ReadOptions { reads_zstd, leader_epoch, .. } = *options;
        CacheKey { position, entry_bytes: entry.payload.len(), is_compacted, reads_zstd, leader_epoch }
    }
}

impl Cache {
    pub(super) fn new(budget: Arc<CacheBudget>) -> Cache {
        Cache {
            budget,
            batches: FxHashMap::default(),
            order: VecDeque::new(),
            bytes: 0,
            is_user: false,
            originals: VecDeque::new(),
            originals_bytes: 0,
        }
    }

    /// Whether there is room for an original. They leave half of the budget to converted batches.
    pub(super) fn wants_original(&self, bytes: usize) -> bool {
        self.originals_bytes + bytes <= ORIGINALS_BYTES && self.budget.has_room(bytes, self.budget.limit_bytes / 2)
    }

    pub(super) fn has_originals(&self) -> bool {
        !self.originals.is_empty()
    }

    pub(super) fn push_original(&mut self, original: Original) {
        let memory = Held::new(&self.budget.account, original.bytes());
        self.originals_bytes += memory.bytes();
        self.originals.push_back((original, memory));
    }

    /// Removes the original of an entry.
    pub(super) fn take_original(&mut self, entry: &FetchedEntry) -> Option<Original> {
        let at = self.originals.iter().take(SEARCHED_ORIGINALS).position(|(one, _)| one.is_of(&entry.payload))?;
        let (original, memory) = self.originals.remove(at)?;
        self.originals_bytes -= memory.bytes();
        Some(original)
    }

    pub(super) fn get(&self, key: &CacheKey) -> Option<Bytes> {
        self.batches.get(key).cloned()
    }

    /// Keeps a batch if the partition's share has room for it, if need be in place of its oldest ones.
    pub(super) fn insert(&mut self, key: CacheKey, batch: &Bytes, readers: usize, now: Duration) {
        let (limit_bytes, weight) = (self.budget.limit_bytes, batch.len() + OVERHEAD_BYTES);
        if !std::mem::replace(&mut self.is_user, true) {
            self.budget.users.fetch_add(1, Relaxed);
        }
        let shared_bytes = if readers > 1 { limit_bytes } else { limit_bytes.min(SINGLE_READER_BYTES) };
        let share = shared_bytes / self.budget.users.load(Relaxed);
        if weight > share || self.batches.contains_key(&key) {
            return;
        }
        while self.bytes + weight > share {
            self.remove_oldest();
        }
        // Others shrink to their new share with their next batch.
        if !self.budget.has_room(weight, limit_bytes) {
            return;
        }
        self.bytes += weight;
        self.batches.insert(key, batch.clone());
        self.order.push_back(Inserted { key, at: now, _memory: Held::new(&self.budget.account, weight) });
    }

    /// Removes the batches that have been kept long enough, and all originals, because some never get an entry.
    pub(super) fn expire(&mut self, now: Duration) {
        (self.originals, self.originals_bytes) = Default::default();
        while self.order.front().is_some_and(|oldest| oldest.at + LIFETIME <= now) {
            self.remove_oldest();
        }
        if self.order.is_empty() && std::mem::take(&mut self.is_user) {
            self.budget.users.fetch_sub(1, Relaxed);
            (self.batches, self.order) = Default::default();
        }
    }

    pub(super) fn clear(&mut self) {
        self.expire(Duration::MAX);
    }

    fn remove_oldest(&mut self) {
        let Some(batch) = self.order.pop_front().and_then(|oldest| self.batches.remove(&oldest.key)) else { return };
        self.bytes -= batch.len() + OVERHEAD_BYTES;
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        self.clear();
    }
}

#[cfg(test)]
mod tests {
    use broker::api::OutboundBudget;

    use super::*;

    const WEIGHT: usize = 1 << 20;

    fn key(number: usize) -> CacheKey {
        CacheKey {
            position: Position::EARLIEST,
            entry_bytes: number,
            is_compacted: false,
            reads_zstd: true,
            leader_epoch: -1,
        }
    }

    /// Inserts ten batches, and returns the numbers of those that are kept.
    fn fill(cache: &mut Cache, from: usize, readers: usize) -> Vec<usize> {
        let batch = Bytes::from(vec![0; WEIGHT - OVERHEAD_BYTES]);
        (from..from + 10).for_each(|number| cache.insert(key(number), &batch, readers, Duration::ZERO));
        (0..100).filter(|number| cache.get(&key(*number)).is_some()).collect()
    }

    #[test]
    fn partitions_share_the_budget_equally_and_give_it_back() {
        let outbound = Arc::new(OutboundBudget::new(16 * WEIGHT, Arc::new([])));
        let budget = Arc::new(CacheBudget::new(Arc::new(Outbox::new(0, Arc::clone(&outbound))), 4 * WEIGHT + 1));
        let (mut first, mut second) = (Cache::new(Arc::clone(&budget)), Cache::new(budget));
        assert_eq!(fill(&mut first, 0, 1), [9]);
        assert_eq!(fill(&mut second, 0, 2), [8, 9]);
        assert_eq!(fill(&mut first, 10, 2), [18, 19]);
        assert_eq!(outbound.used_bytes(), 4 * WEIGHT);
        second.expire(LIFETIME);
        assert_eq!(fill(&mut first, 20, 2), [26, 27, 28, 29]);
        // The first partition has everything, and must make room when it goes on.
        assert_eq!(fill(&mut second, 10, 2), [0; 0]);
        assert_eq!(fill(&mut first, 30, 2), [38, 39]);
        assert_eq!(fill(&mut second, 20, 2), [28, 29]);
        drop((first, second));
        assert_eq!(outbound.used_bytes(), 0);
    }

    #[test]
    fn many_partitions_with_one_consumer_keep_little_together() {
        let outbound = Arc::new(OutboundBudget::new(1024 * WEIGHT, Arc::new([])));
        let budget = Arc::new(CacheBudget::new(Arc::new(Outbox::new(0, Arc::clone(&outbound))), 256 * WEIGHT));
        let mut caches = Vec::from_iter((0..16).map(|_| Cache::new(Arc::clone(&budget))));
        let batch = Bytes::from(vec![0; SINGLE_READER_BYTES / 64 - OVERHEAD_BYTES]);
        for number in 0..100 {
            caches.iter_mut().for_each(|cache| cache.insert(key(number), &batch, 1, Duration::ZERO));
        }
        assert_eq!(outbound.used_bytes(), SINGLE_READER_BYTES);
    }
}
