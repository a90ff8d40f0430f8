//! The attempts of whole entries, in a form that holds the backlog of an outage: a little over 16 bytes for each entry.
//!
//! A *page* covers [`PAGE_ENTRIES`] consecutive positions. Its sets have one bit for each of them.

use std::collections::{BTreeMap, BTreeSet};

use managed_ledger::Position;

use super::Attempt;
use crate::work_queue::Returns;

const PAGE_ENTRIES: u32 = u128::BITS;

/// The memory of a page without its values, including its part of the two trees.
const PAGE_BYTES: usize = 320;

/// Invariants: no page is empty. `due` has the earliest due time of each page that has one.
#[derive(Default)]
pub(super) struct Table {
    /// The key is the first position that a page covers.
    pages: BTreeMap<Position, Page>,
    due: BTreeSet<(u64, Position)>,
    entries: usize,
    postponed: usize,
}

/// Invariant: `in_doubt` and `postponed` are subsets of `present`, which has one bit for each of the `values`.
#[derive(Default)]
struct Page {
    present: u128,
    in_doubt: u128,
    postponed: u128,
    values: Vec<Value>,
    earliest_ms: Option<u64>,
}

#[derive(Clone, Copy)]
struct Value {
    returns: Returns,
    /// It is `u64::MAX` unless the entry is postponed.
    due_ms: u64,
}

impl Table {
    pub(super) fn len(&self) -> usize {
        self.entries
    }

    pub(super) fn postponed(&self) -> usize {
        self.postponed
    }

    /// Returns an estimate of the memory in use.
    pub(super) fn bytes(&self) -> usize {
        PAGE_BYTES * self.pages.len() + size_of::<Value>() * self.entries
    }

    pub(super) fn next_due_ms(&self) -> Option<u64> {
        self.due.first().map(|(due_ms, _)| *due_ms)
    }

    #[inline]
    pub(super) fn get(&self, position: Position) -> Option<Attempt> {
        let (first, index) = locate(position);
        self.pages.get(&first)?.get(index)
    }

    /// Returns the attempts in the order of the log.
    pub(super) fn iter(&self) -> impl Iterator<Item = (Position, Attempt)> {
        self.pages.iter().flat_map(|(first, page)| {
            indexes(page.present).filter_map(|index| Some((at(*first, index), page.get(index)?)))
        })
    }

    pub(super) fn last(&self) -> Option<Position> {
        self.pages.last_key_value().map(|(first, page)| at(*first, page.present.ilog2()))
    }

    /// Returns the number of postponed entries up to and including `last`.
    pub(super) fn postponed_through(&self, last: Position) -> usize {
        let (last_page, index) = locate(last);
        let count = |(first, page): (&Position, &Page)| {
            let beyond = if *first == last_page { PAGE_ENTRIES - 1 - index } else { 0 };
            (page.postponed << beyond).count_ones() as usize
        };
        self.pages.range(..=last_page).map(count).sum()
    }

    /// Returns the first position from `from` on, in the same ledger, that is not postponed.
    pub(super) fn after_postponed(&self, mut from: Position) -> Position {
        loop {
            let (first, index) = locate(from);
            let skipped = self.pages.get(&first).map_or(0, |page| (page.postponed >> index).trailing_ones());
            if skipped == 0 {
                return from;
            }
            from = at(from, skipped);
        }
    }

    pub(super) fn insert(&mut self, position: Position, attempt: Attempt) {
        let (first, index) = locate(position);
        self.change(first, |page| page.insert(index, attempt));
    }

    #[inline]
    pub(super) fn remove(&mut self, position: Position) -> Option<Attempt> {
        let attempt = self.get(position)?;
        let (first, index) = locate(position);
        self.change(first, |page| page.remove(index));
        Some(attempt)
    }

    /// Ends the postponement of the entries that are due, and returns them.
    pub(super) fn take_due(&mut self, now_ms: u64) -> Vec<Position> {
        let mut taken = Vec::new();
        while let Some(&(_, first)) = self.due.first().filter(|(due_ms, _)| *due_ms <= now_ms) {
            self.change(first, |page| {
                for (index, value) in indexes(page.present).zip(&mut page.values) {
                    if value.due_ms <= now_ms {
                        value.due_ms = u64::MAX;
                        page.postponed &= !(1 << index);
                        taken.push(at(first, index));
                    }
                }
            });
        }
        taken
    }

    /// Changes a page, and restores the invariants.
    fn change(&mut self, first: Position, change: impl FnOnce(&mut Page)) {
        let page = self.pages.entry(first).or_default();
        self.entries -= page.values.len();
        self.postponed -= page.postponed.count_ones() as usize;
        if let Some(due_ms) = page.earliest_ms.take() {
            self.due.remove(&(due_ms, first));
        }
        change(page);
        self.entries += page.values.len();
        self.postponed += page.postponed.count_ones() as usize;
        if page.postponed != 0 {
            page.earliest_ms = page.values.iter().map(|value| value.due_ms).min();
            self.due.extend(page.earliest_ms.map(|due_ms| (due_ms, first)));
        }
        if page.present == 0 {
            self.pages.remove(&first);
        }
    }
}

impl Page {
    fn get(&self, index: u32) -> Option<Attempt> {
        let has = |set: u128| set >> index & 1 == 1;
        let Value { returns, due_ms } = has(self.present).then(|| self.values[self.rank(index)])?;
        Some(Attempt { returns, is_in_doubt: has(self.in_doubt), due_ms: has(self.postponed).then_some(due_ms) })
    }

    fn insert(&mut self, index: u32, Attempt { returns, is_in_doubt, due_ms }: Attempt) {
        let bit = 1 << index;
        let rank = self.rank(index);
        let value = Value { returns, due_ms: due_ms.unwrap_or(u64::MAX) };
        if self.present & bit == 0 {
            self.values.insert(rank, value);
        } else {
            self.values[rank] = value;
        }
        self.present |= bit;
        self.in_doubt = self.in_doubt & !bit | u128::from(is_in_doubt) << index;
        self.postponed = self.postponed & !bit | u128::from(due_ms.is_some()) << index;
    }

    /// The entry must be present.
    fn remove(&mut self, index: u32) {
        self.values.remove(self.rank(index));
        if self.values.len().is_power_of_two() {
            self.values.shrink_to_fit();
        }
        for set in [&mut self.present, &mut self.in_doubt, &mut self.postponed] {
            *set &= !(1 << index);
        }
    }

    /// Returns the place of an entry among the values.
    fn rank(&self, index: u32) -> usize {
        (self.present & ((1 << index) - 1)).count_ones() as usize
    }
}

/// Returns the first position of the page that covers `position`, and its index there.
#[inline]
fn locate(position: Position) -> (Position, u32) {
    let index = position.entry.0.rem_euclid(PAGE_ENTRIES.into());
    (Position::new(position.ledger.0, position.entry.0 - index), index as u32)
}

fn at(first: Position, index: u32) -> Position {
    Position::new(first.ledger.0, first.entry.0 + i64::from(index))
}

/// Returns the members of a set in ascending order.
fn indexes(mut set: u128) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let index = set.trailing_zeros();
        set &= set.checked_sub(1)?;
        Some(index)
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Compares against a plain map. The positions lie around the border between two pages, in two ledgers.
        #[test]
        fn pages_hold_what_a_map_holds(steps in prop::collection::vec((0u8..6, 1i64..3, 124i64..132, 0u32..4), 0..80)) {
            let mut table = Table::default();
            let mut model = BTreeMap::<Position, Attempt>::new();
            for (step, ledger, entry, number) in steps {
                let position = Position::new(ledger, entry);
                let time_ms = u64::from(number);
                match step {
                    0 => prop_assert_eq!(table.remove(position), model.remove(&position)),
                    1 => {
                        let is_due = |attempt: &mut Attempt| attempt.due_ms.take_if(|ms| *ms <= time_ms).is_some();
                        let due = model.iter_mut().filter_map(|(position, one)| is_due(one).then_some(*position));
                        prop_assert_eq!(BTreeSet::from_iter(table.take_due(time_ms)), BTreeSet::from_iter(due));
                    }
                    _ => {
                        let due_ms = (step > 2).then_some(time_ms);
                        let attempt = Attempt { returns: Returns::failed(number), is_in_doubt: step == 3, due_ms };
                        table.insert(position, attempt);
                        model.insert(position, attempt);
                    }
                }
                prop_assert_eq!(&BTreeMap::from_iter(table.iter()), &model);
                let postponed = BTreeMap::from_iter(model.iter().filter_map(|(at, one)| Some((*at, one.due_ms?))));
                prop_assert_eq!((table.len(), table.postponed()), (model.len(), postponed.len()));
                prop_assert_eq!(table.last(), model.keys().next_back().copied());
                prop_assert_eq!(table.next_due_ms(), postponed.values().min().copied());
                prop_assert_eq!(table.postponed_through(position), postponed.range(..=position).count());
                let free = (entry..).map(|entry| Position::new(ledger, entry)).find(|at| !postponed.contains_key(at));
                prop_assert_eq!(Some(table.after_postponed(position)), free);
            }
        }
    }
}
