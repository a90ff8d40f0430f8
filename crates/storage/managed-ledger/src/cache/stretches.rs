//! The entries that were read from bookies. Those of one read, a *stretch*, share their memory, and so enter and leave
//! the cache together.

use std::collections::{BTreeMap, VecDeque};

use pulsar_proto::entry_facts;

use crate::entry::Entry;
use crate::position::Position;

/// Invariant: no stretch lies within another. So of those that begin before a position, the last one ends last.
#[derive(Default)]
pub(super) struct Stretches {
    /// The stretches, by their first positions.
    all: BTreeMap<Position, Stretch>,
    /// The keys of `all`, oldest first.
    order: VecDeque<Position>,
    /// The length of all entries.
    bytes: usize,
}

pub(super) struct Stretch {
    /// At least one, in order.
    pub(super) entries: Vec<Entry>,
    /// The hash of each entry's key, once a reader has needed it. It is empty before the first.
    key_hashes: Vec<Option<u32>>,
    bytes: usize,
    /// The end of the window when the stretch was added, which determines when it is evicted.
    pub(super) stamp: u64,
}

impl Stretches {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Adds entries of one ledger, unless a stretch covers them. `enter` returns the stamp for their length.
    pub(super) fn insert(&mut self, entries: Vec<Entry>, enter: impl FnOnce(usize) -> u64) {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else { return };
        let range = first.position..=last.position;
        if self.all.range(..=range.start()).next_back().is_some_and(|(_, before)| before.last() >= *range.end()) {
            return;
        }
        for (first, covered) in self.all.extract_if(range.clone(), |_, stretch| stretch.last() <= *range.end()) {
            self.bytes -= covered.bytes;
            self.order.retain(|other| *other != first);
        }
        let bytes = entries.iter().map(|entry| entry.data.len()).sum();
        self.bytes += bytes;
        self.order.push_back(*range.start());
        self.all.insert(*range.start(), Stretch { entries, key_hashes: Vec::new(), bytes, stamp: enter(bytes) });
    }

    /// Returns the stretch that has the entry, and its index there.
    pub(super) fn find(&mut self, position: Position) -> Option<(&mut Stretch, usize)> {
        let (first, stretch) = self.all.range_mut(..=position).next_back()?;
        // Only the entries of a thinned ledger are not consecutive.
        let guess = usize::try_from(position.entry.0 - first.entry.0).ok();
        let is_there = |index: &usize| stretch.entries.get(*index).is_some_and(|entry| entry.position == position);
        let search = || stretch.entries.binary_search_by_key(&position, |entry| entry.position).ok();
        let index = guess.filter(is_there).or_else(search)?;
        Some((stretch, index))
    }

    /// Removes the oldest stretch if `is_due` says so, and returns the number of its entries.
    pub(super) fn pop_if(&mut self, is_due: impl FnOnce(&Stretch) -> bool) -> Option<usize> {
        let first = self.order.pop_front_if(|first| is_due(&self.all[first]))?;
        let oldest = self.all.remove(&first)?;
        self.bytes -= oldest.bytes;
        Some(oldest.entries.len())
    }
}

impl Stretch {
    pub(super) fn last(&self) -> Position {
        self.entries[self.entries.len() - 1].position
    }

    pub(super) fn key_hash(&mut self, index: usize) -> u32 {
        self.key_hashes.resize(self.entries.len(), None);
        *self.key_hashes[index].get_or_insert_with(|| entry_facts::key_hash(&self.entries[index].data))
    }
}
