//! The cache of index tables. A *table* maps the entries of one ledger in one segment file to their offsets; once the
//! segment is sealed, its tables are on disk and are read on demand.
//!
//! A long table is cached page by page, so that a miss costs the same however many entries a segment has.

use std::collections::VecDeque;
use std::hash::Hash;

use bookkeeper_proto::{EntryId, LedgerId};
use rustc_hash::FxHashMap;

use crate::format::SegmentId;
use crate::index::{Page, Pages};
use crate::state::SharedTable;

/// The table of a ledger in a segment.
pub(crate) type TableKey = (SegmentId, LedgerId);

/// Recently used tables and pages, within a memory limit.
pub(crate) struct IndexCache {
    /// Whole tables (part `None`), and pages keyed by their first entry.
    tables: Cache<Option<EntryId>, SharedTable>,
    /// The page lists of long tables. They are cached separately, because rebuilding one takes a pass over the whole
    /// table.
    pages: Cache<(), Pages>,
}

/// The result of looking up an entry in the cache.
pub(crate) enum CacheLookup {
    /// The entry is in this table, or not in the segment at all.
    Table(SharedTable),
    /// This page covers the entry and must be read from the file.
    Page(Page),
    Miss,
}

impl IndexCache {
    pub(crate) fn new(limit_bytes: usize) -> IndexCache {
        IndexCache { tables: Cache::new(limit_bytes - limit_bytes / 8), pages: Cache::new(limit_bytes / 8) }
    }

    pub(crate) fn find(&mut self, key: TableKey, entry: EntryId) -> CacheLookup {
        if let Some(whole) = self.tables.get(key, None) {
            return CacheLookup::Table(whole.clone());
        }
        let Some(page) = self.pages.get(key, ()).map(|pages| pages.page_for(entry)) else { return CacheLookup::Miss };
        self.tables.get(key, Some(page.first)).cloned().map_or(CacheLookup::Page(page), CacheLookup::Table)
    }

    /// Caches one page of a table, or the whole table if `page` is `None`.
    pub(crate) fn insert(&mut self, key: TableKey, page: Option<&Page>, table: SharedTable) {
        let bytes = table.memory_bytes();
        self.tables.insert(key, page.map(|page| page.first), table, bytes);
    }

    pub(crate) fn insert_pages(&mut self, key: TableKey, pages: Pages) {
        let bytes = pages.memory_bytes();
        self.pages.insert(key, (), pages, bytes);
    }

    pub(crate) fn forget(&mut self, segment: SegmentId) {
        self.tables.forget(segment);
        self.pages.forget(segment);
    }
}

/// An approximate LRU cache (second chance). The item inserted last is always kept, even if it exceeds the limit.
pub(crate) struct Cache<Part, V> {
    items: FxHashMap<(TableKey, Part), CacheItem<V>>,
    /// The eviction order, next victim first.
    order: VecDeque<(TableKey, Part)>,
    bytes: usize,
    limit_bytes: usize,
}

struct CacheItem<V> {
    value: V,
    bytes: usize,
    /// Whether the item was used since it was last considered for eviction.
    is_used: bool,
}

impl<Part: Copy + Eq + Hash, V> Cache<Part, V> {
    pub(crate) fn new(limit_bytes: usize) -> Self {
        Cache { items: FxHashMap::default(), order: VecDeque::new(), bytes: 0, limit_bytes }
    }

    pub(crate) fn get(&mut self, key: TableKey, part: Part) -> Option<&V> {
        let item = self.items.get_mut(&(key, part))?;
        item.is_used = true;
        Some(&item.value)
    }

    pub(crate) fn insert(&mut self, key: TableKey, part: Part, value: V, bytes: usize) {
        // Two readers may have missed it at once.
        if self.items.contains_key(&(key, part)) {
            return;
        }
        self.bytes += bytes;
        while self.bytes > self.limit_bytes
            && let Some(oldest) = self.order.pop_front()
        {
            if self.items.get_mut(&oldest).is_some_and(|kept| std::mem::take(&mut kept.is_used)) {
                self.order.push_back(oldest);
            } else {
                self.bytes -= self.items.remove(&oldest).map_or(0, |kept| kept.bytes);
            }
        }
        self.items.insert((key, part), CacheItem { value, bytes, is_used: false });
        self.order.push_back((key, part));
    }

    pub(crate) fn forget(&mut self, segment: SegmentId) {
        self.order.retain(|((id, _), _)| *id != segment);
        self.bytes -=
            self.items.extract_if(|((id, _), _), _| *id == segment).map(|(_, kept)| kept.bytes).sum::<usize>();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recently_used_items_stay_and_the_limit_holds() {
        let key = |segment| (SegmentId(segment), LedgerId(1));
        let kept = |cache: &Cache<(), ()>| (cache.order.iter().map(|(key, ())| key.0.0).collect(), cache.bytes);
        let mut cache = Cache::new(30);
        for segment in [1, 2, 2, 3] {
            cache.insert(key(segment), (), (), 10);
        }
        cache.get(key(1), ());
        cache.insert(key(4), (), (), 10);
        assert_eq!(kept(&cache), (vec![3, 1, 4], 30));
        cache.forget(SegmentId(1));
        assert_eq!(kept(&cache), (vec![3, 4], 20));
        cache.insert(key(5), (), (), 99);
        assert_eq!(kept(&cache), (vec![5], 99));
    }
}
