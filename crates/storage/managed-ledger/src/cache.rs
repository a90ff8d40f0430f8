//! The entry cache. It holds the entries that tailing readers will ask for next, as slices of the commit blocks in
//! which they were written. A commit block is the buffer that the local bookie writes in one group commit.
//!
//! A slice pins its whole block, which also holds entries of other topics. The cache therefore bounds a *window* rather
//! than the size of the slices: [`CacheBudget`] counts all bytes ever written in this process, and an entry stays
//! cached only while at most `budget` bytes were written after it. Blocks are written one after the other, so all
//! pinned blocks together never exceed the budget plus the blocks at the edge of the window, whichever topics pin them.
//! Entries read from bookies have a separate window.

mod read_share;
mod stretches;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use pulsar_proto::{EntryFacts, entry_facts};

use self::read_share::{CountedIn, ReadShares};
pub(crate) use self::read_share::{MAX_DEPTH, ReadShare};
use self::stretches::{Stretch, Stretches};
use crate::entry::Entry;
use crate::position::Position;

/// The windows of recently written and recently read bytes, shared by all managed ledgers of the process.
#[derive(Debug)]
pub struct CacheBudget {
    written: Window,
    read: Window,
    read_shares: ReadShares,
    /// Bytes charged per commit block in addition to its entries; 0 if each entry has its own allocation.
    block_overhead: u64,
}

/// The most recent `budget_bytes` of a stream of bytes. An entry is evicted once it falls out of this range.
#[derive(Debug)]
struct Window {
    budget_bytes: AtomicU64,
    /// Total bytes that have entered the window, which is the position of its end.
    total_bytes: AtomicU64,
}

/// Bytes charged per cached entry in addition to its data.
const ENTRY_OVERHEAD: usize = 128;

/// Bytes that a commit block needs in addition to its entries: header, padding and alignment, each less than 4 KiB.
const BLOCK_OVERHEAD: u64 = 8 << 10;

/// A cache that becomes empty keeps its allocation if the capacity is at most this many entries.
const KEPT_ENTRIES: usize = 32;

/// An idle topic drops the entries that it has read from bookies if they have at most this size.
const REREAD_BYTES: usize = 32 << 10;

/// Idle caches are expired each time a window advances by `1 / EXPIRY_STEPS` of its budget.
const EXPIRY_STEPS: u64 = 8;

impl Window {
    fn new(budget_bytes: u64) -> Window {
        Window { budget_bytes: AtomicU64::new(budget_bytes), total_bytes: AtomicU64::new(0) }
    }

    /// Advances the window by `bytes`, and returns its new end as the entry's stamp.
    fn enter(&self, bytes: u64) -> u64 {
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes
    }

    /// Returns the stamp at or below which entries must be evicted.
    fn horizon(&self) -> u64 {
        self.total_bytes.load(Ordering::Relaxed).saturating_sub(self.budget_bytes.load(Ordering::Relaxed))
    }

    fn expiry_epoch(&self) -> u64 {
        let step = (self.budget_bytes.load(Ordering::Relaxed) / EXPIRY_STEPS).max(1);
        self.total_bytes.load(Ordering::Relaxed) / step
    }
}

impl CacheBudget {
    /// Creates a budget of `budget_bytes` for recently written entries; 0 disables their caching. Entries read from
    /// bookies have no process-wide limit unless [`CacheBudget::with_read_budget`] sets one.
    #[must_use]
    pub fn new(budget_bytes: u64) -> CacheBudget {
        CacheBudget {
            written: Window::new(budget_bytes),
            read: Window::new(u64::MAX),
            read_shares: ReadShares::new(u64::MAX),
            block_overhead: BLOCK_OVERHEAD,
        }
    }

    /// Charges nothing for commit blocks. This is for remote bookies, where each confirmed entry has its own allocation
    /// and pins nothing else.
    #[must_use]
    pub fn without_blocks(self) -> CacheBudget {
        CacheBudget { block_overhead: 0, ..self }
    }

    /// Sets the process-wide budget for entries read from bookies.
    #[must_use]
    pub fn with_read_budget(self, budget_bytes: u64) -> CacheBudget {
        CacheBudget { read: Window::new(budget_bytes), read_shares: ReadShares::new(budget_bytes), ..self }
    }

    /// Returns the budget for written entries.
    pub fn budget(&self) -> u64 {
        self.written.budget_bytes.load(Ordering::Relaxed)
    }

    /// Changes the budget for written entries. Each cache shrinks when it is next used or at its next tick.
    pub fn set_budget(&self, budget_bytes: u64) {
        self.written.budget_bytes.store(budget_bytes, Ordering::Relaxed);
    }

    /// Charges the overhead of a written commit block, so that blocks with one small entry are not undercounted. Call
    /// it once per block.
    pub fn block_written(&self) {
        self.written.enter(self.block_overhead);
    }

    /// Charges an entry that has no readers. It is not cached, but may lie in a block that other entries pin.
    pub(crate) fn charge_uncached(&self, data: &[u8]) {
        self.written.enter(data.len() as u64);
    }

    /// Returns how a topic may now read its backlog.
    pub(crate) fn read_share(&self, max_read_bytes: usize) -> ReadShare {
        self.read_shares.share(max_read_bytes)
    }

    /// Returns a number that changes whenever a window has advanced by a fixed fraction of its budget. The caller
    /// should then call [`ManagedLedger::expire_cache`](crate::ManagedLedger) on the managed ledgers that have cached
    /// entries and were idle since the last change.
    pub fn expiry_epoch(&self) -> u64 {
        self.written.expiry_epoch().wrapping_add(self.read.expiry_epoch())
    }
}

/// A recently written entry in the cache.
struct Cached {
    position: Position,
    /// The end of the window when the entry was added, which determines when it is evicted.
    stamp: u64,
    content: Content,
}

/// The bytes of an entry and the values parsed from them. Each value is computed on first use and then shared by all
/// readers.
struct Content {
    data: Bytes,
    facts: Option<EntryFacts>,
    key_hash: Option<u32>,
}

impl Content {
    fn entry(&mut self, position: Position) -> Entry {
        let facts = *self.facts.get_or_insert_with(|| EntryFacts::of(&self.data));
        Entry { position, data: self.data.clone(), facts }
    }
}

/// The cache of one managed ledger: its newest entries, and the entries most recently read from bookies.
#[derive(Default)]
pub(crate) struct EntryCache {
    /// The recently written entries, oldest first.
    tail: VecDeque<Cached>,
    tail_bytes: usize,
    /// The entries that were read from bookies.
    read: Option<Box<Stretches>>,
    counted_in: CountedIn,
    /// Whether a reader has gone back to an entry that was not cached, as a redelivery does, and may do so again.
    pub(crate) is_reread: bool,
    /// Number of entries evicted because the windows moved past them.
    pub(crate) evicted: u64,
}

impl EntryCache {
    /// Adds the newest entry, which has just been confirmed.
    pub(crate) fn push(&mut self, position: Position, data: Bytes, budget: &CacheBudget) {
        let stamp = budget.written.enter((data.len() + ENTRY_OVERHEAD) as u64);
        self.tail_bytes += data.len();
        let content = Content { data, facts: None, key_hash: None };
        if self.tail.is_empty() {
            self.tail.reserve_exact(1);
        }
        self.tail.push_back(Cached { position, stamp, content });
        self.expire(budget);
    }

    /// Adds the entries of one read unless they are cached, and drops the oldest reads beyond `max_bytes`.
    pub(crate) fn push_read(&mut self, entries: Vec<Entry>, max_bytes: usize, budget: &CacheBudget) {
        let overhead = entries.len() * ENTRY_OVERHEAD;
        self.read.get_or_insert_default().insert(entries, |bytes| budget.read.enter((bytes + overhead) as u64));
        while self.read_bytes() > max_bytes && self.pop_read_if(|_| true).is_some() {}
        self.expire(budget);
    }

    /// Counts this topic among those that share the memory for reading backlogs.
    pub(crate) fn claim_read_share(&mut self, budget: &CacheBudget) {
        budget.read_shares.count(&mut self.counted_in, budget.read.total_bytes.load(Ordering::Relaxed));
    }

    /// Leaves this topic's share to the others.
    pub(crate) fn release_read_share(&mut self, budget: &CacheBudget) {
        budget.read_shares.release(&mut self.counted_in);
    }

    /// Drops entries from bookies that lie before the `slowest` reader, while more than `kept_bytes` are cached.
    pub(crate) fn drop_passed(&mut self, slowest: Position, kept_bytes: usize) {
        while !self.is_reread
            && self.read_bytes() > kept_bytes
            && self.pop_read_if(|oldest| oldest.last() < slowest).is_some()
        {}
    }

    fn pop_read_if(&mut self, is_due: impl FnOnce(&Stretch) -> bool) -> Option<usize> {
        self.read.as_mut()?.pop_if(is_due)
    }

    fn read_bytes(&self) -> usize {
        self.read.as_ref().map_or(0, |read| read.bytes())
    }

    /// Looks among the recently written entries first, and then among those read from bookies.
    pub(crate) fn get(&mut self, position: Position) -> Option<Entry> {
        if let Some(content) = self.find_written(position) {
            return Some(content.entry(position));
        }
        let (stretch, index) = self.read.as_mut()?.find(position)?;
        Some(stretch.entries[index].clone())
    }

    /// The hash of the entry's key, computed once as long as it is cached.
    pub(crate) fn key_hash(&mut self, entry: &Entry) -> u32 {
        if let Some(content) = self.find_written(entry.position) {
            return *content.key_hash.get_or_insert_with(|| entry_facts::key_hash(&entry.data));
        }
        match self.read.as_mut().and_then(|read| read.find(entry.position)) {
            Some((stretch, index)) => stretch.key_hash(index),
            None => entry_facts::key_hash(&entry.data),
        }
    }

    fn find_written(&mut self, position: Position) -> Option<&mut Content> {
        let first = self.tail.front().map(|cached| cached.position).filter(|first| position >= *first)?;
        // The tail is usually a contiguous part of one ledger, so try the computed index before a binary search.
        let guess = usize::try_from(position.entry.0 - first.entry.0).ok();
        let is_there = |index: &usize| self.tail.get(*index).is_some_and(|cached| cached.position == position);
        let search = || self.tail.binary_search_by_key(&position, |cached| cached.position).ok();
        let index = guess.filter(is_there).or_else(search)?;
        Some(&mut self.tail[index].content)
    }

    /// Evicts the entries that the windows have moved past.
    pub(crate) fn expire(&mut self, budget: &CacheBudget) {
        let horizon = budget.written.horizon();
        while self.tail.front().is_some_and(|cached| cached.stamp <= horizon) {
            self.evicted += 1;
            self.pop();
        }
        let horizon = budget.read.horizon();
        while let Some(entries) = self.pop_read_if(|oldest| oldest.stamp <= horizon) {
            self.evicted += entries as u64;
        }
    }

    /// Drops recently written entries before `position`, which all readers have passed.
    pub(crate) fn drop_before(&mut self, position: Position) {
        while self.tail.front().is_some_and(|cached| cached.position < position) {
            self.pop();
        }
    }

    /// Drops the entries read from bookies. Used when no reader is catching up on the topic.
    pub(crate) fn drop_read(&mut self) {
        self.read = None;
        self.is_reread = false;
    }

    fn pop(&mut self) {
        if let Some(cached) = self.tail.pop_front() {
            self.tail_bytes -= cached.content.data.len();
        }
        if self.tail.is_empty() && self.tail.capacity() > KEPT_ENTRIES {
            self.tail = VecDeque::new();
        }
    }

    /// Releases the memory of empty collections, and the entries from bookies if they are cheap to read again. Each may
    /// pin a commit block of many times its size, so those of a topic with little traffic would add up for months.
    pub(crate) fn shrink(&mut self) {
        if (1..=REREAD_BYTES).contains(&self.read_bytes()) {
            self.drop_read();
        }
        if self.tail.is_empty() {
            self.tail = VecDeque::new();
        }
        self.read.take_if(|read| read.bytes() == 0);
    }

    pub(crate) fn written_entries(&self) -> usize {
        self.tail.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.tail_bytes + self.read_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_moves_with_what_all_topics_write() {
        let budget = CacheBudget::new(250 + 2 * ENTRY_OVERHEAD as u64);
        let (mut a, mut b) = (EntryCache::default(), EntryCache::default());
        let hundred = || Bytes::from(vec![0; 100]);
        a.push(Position::new(1, 0), hundred(), &budget);
        a.push(Position::new(1, 1), hundred(), &budget);
        assert_eq!(a.bytes(), 200);
        b.push(Position::new(2, 0), hundred(), &budget);
        b.push(Position::new(2, 1), hundred(), &budget);
        a.expire(&budget);
        assert!(a.get(Position::new(1, 0)).is_none());
        assert!(a.get(Position::new(1, 1)).is_some() && b.get(Position::new(2, 0)).is_some());
        budget.set_budget(0);
        a.expire(&budget);
        b.expire(&budget);
        assert_eq!((a.bytes(), b.bytes()), (0, 0));
    }

    /// Returns entries of 100 bytes.
    fn read(ledger: i64, entries: impl IntoIterator<Item = i64>) -> Vec<Entry> {
        let hundred = |entry| Entry::new(Position::new(ledger, entry), Bytes::from(vec![entry as u8; 100]));
        entries.into_iter().map(hundred).collect()
    }

    #[test]
    fn reads_are_bounded_and_found() {
        let mut cache = EntryCache::default();
        let budget = CacheBudget::new(0).with_read_budget(3 * (100 + ENTRY_OVERHEAD as u64));
        for entry in (0..10).chain([7]) {
            cache.push_read(read(1, [entry]), 500, &CacheBudget::new(0));
        }
        assert_eq!(cache.bytes(), 500);
        assert!(cache.get(Position::new(1, 4)).is_none());
        assert_eq!(cache.get(Position::new(1, 5)), read(1, [5]).pop());
        let mut other = EntryCache::default();
        for entry in 0..10 {
            cache.push_read(read(1, [entry]), 500, &budget);
            other.push_read(read(2, [entry]), 500, &budget);
        }
        cache.expire(&budget);
        assert_eq!((cache.bytes(), other.bytes()), (100, 200));
    }

    #[test]
    fn reads_that_overlap_hide_no_entry_and_leave_whole() {
        let mut cache = EntryCache::default();
        let cached = |cache: &mut EntryCache| {
            let found = (0..40).filter_map(|entry| cache.get(Position::new(1, entry)));
            (Vec::from_iter(found.map(|entry| i64::from(entry.data[0]))), cache.bytes() / 100)
        };
        for entries in [3..5, 0..10, 2..4, 8..12] {
            cache.push_read(read(1, entries), usize::MAX, &CacheBudget::new(0));
        }
        assert_eq!(cached(&mut cache), (Vec::from_iter(0..12), 14));
        cache.push_read(read(1, [20, 25, 30]), usize::MAX, &CacheBudget::new(0));
        cache.drop_passed(Position::new(1, 11), 0);
        assert_eq!(cached(&mut cache), (vec![8, 9, 10, 11, 20, 25, 30], 7));
    }
}
