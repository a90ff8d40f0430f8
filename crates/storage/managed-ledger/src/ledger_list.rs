//! The ordered list of a managed ledger's ledgers, with position arithmetic: which positions exist, which comes next,
//! and how many lie between two positions.

use std::collections::{VecDeque, vec_deque};
use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId};

use crate::find::Span;
use crate::formats::{LedgerInfo, OffloadContext};
use crate::managed_ledger::LedgerStats;
use crate::position::Position;

/// An iterator over the ledgers of a managed ledger, oldest first.
#[derive(Clone, Debug)]
pub struct LedgerIter<'a>(vec_deque::Iter<'a, (LedgerId, LedgerSummary)>);

/// The ledgers in order. The last one is open unless the managed ledger is terminated; only confirmed entries count.
#[derive(Clone, Debug, Default)]
pub(crate) struct LedgerList {
    /// Sorted by ledger id. Most lists are short, and a `BTreeMap` node would allocate space for eleven elements.
    ledgers: VecDeque<(LedgerId, LedgerSummary)>,
}

/// The size and state of one ledger in a [`LedgerList`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LedgerSummary {
    pub entries: u64,
    pub bytes: u64,
    /// When the ledger was closed, in Unix milliseconds; `None` while it is open.
    pub closed_ms: Option<u64>,
    pub offload_context: Option<Arc<OffloadContext>>,
}

impl Iterator for LedgerIter<'_> {
    type Item = LedgerStats;

    #[inline]
    fn next(&mut self) -> Option<LedgerStats> {
        let (ledger, part) = self.0.next()?;
        Some(LedgerStats { ledger: *ledger, entries: part.entries, bytes: part.bytes, closed_ms: part.closed_ms })
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        self.0.size_hint()
    }
}

impl LedgerList {
    pub(crate) fn insert(&mut self, ledger: LedgerId, summary: LedgerSummary) {
        match self.find(ledger) {
            Ok(index) => self.ledgers[index].1 = summary,
            Err(index) => {
                if self.ledgers.len() < 4 {
                    self.ledgers.reserve_exact(1);
                }
                self.ledgers.insert(index, (ledger, summary));
            }
        }
    }

    pub(crate) fn remove(&mut self, ledger: LedgerId) {
        if let Ok(index) = self.find(ledger) {
            self.ledgers.remove(index);
        }
    }

    pub(crate) fn get(&self, ledger: LedgerId) -> Option<&LedgerSummary> {
        self.find(ledger).ok().map(|index| &self.ledgers[index].1)
    }

    pub(crate) fn get_mut(&mut self, ledger: LedgerId) -> Option<&mut LedgerSummary> {
        self.find(ledger).ok().map(|index| &mut self.ledgers[index].1)
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (LedgerId, &LedgerSummary)> {
        self.ledgers.iter().map(|(ledger, part)| (*ledger, part))
    }

    pub(crate) fn stats(&self) -> LedgerIter<'_> {
        LedgerIter(self.ledgers.iter())
    }

    /// Returns the index of the ledger, or the index at which it would be inserted.
    fn find(&self, ledger: LedgerId) -> Result<usize, usize> {
        self.ledgers.binary_search_by_key(&ledger, |(ledger, _)| *ledger)
    }

    pub(crate) fn len(&self) -> usize {
        self.ledgers.len()
    }

    pub(crate) fn starting_with(&self, first: LedgerId) -> impl DoubleEndedIterator<Item = (LedgerId, &LedgerSummary)> {
        let (Ok(index) | Err(index)) = self.find(first);
        self.ledgers.range(index..).map(|(ledger, part)| (*ledger, part))
    }

    fn before(&self, end: LedgerId) -> impl DoubleEndedIterator<Item = (LedgerId, &LedgerSummary)> {
        let (Ok(index) | Err(index)) = self.find(end);
        self.ledgers.range(..index).map(|(ledger, part)| (*ledger, part))
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.iter().map(|(_, part)| part.bytes).sum()
    }

    pub(crate) fn entries(&self) -> u64 {
        self.iter().map(|(_, part)| part.entries).sum()
    }

    /// Returns the last entry. If there are no entries, returns the position before the first entry of the last ledger.
    pub(crate) fn last(&self) -> Position {
        let with_entries = self.iter().rev().find(|(_, part)| part.entries > 0);
        match with_entries.or(self.iter().next_back()) {
            Some((ledger, part)) => Position { ledger, entry: EntryId(part.entries as i64 - 1) },
            None => Position::EARLIEST,
        }
    }

    /// Returns the position before the first entry.
    pub(crate) fn start(&self) -> Position {
        match self.iter().next() {
            Some((ledger, _)) => Position { ledger, entry: EntryId::NONE },
            None => Position::EARLIEST,
        }
    }

    /// The first entry after `position`; past the end, the position that the next add to the last ledger will get.
    pub(crate) fn following(&self, position: Position) -> Position {
        let next = position.next_entry();
        self.at_or_after(if next.entry.0 < 0 { Position { entry: EntryId(0), ..next } } else { next })
    }

    /// Returns `position` if an entry is there, and otherwise the first entry after it. Past the end it behaves like
    /// [`LedgerList::following`].
    #[inline]
    pub(crate) fn at_or_after(&self, position: Position) -> Position {
        let position = Position { entry: EntryId(position.entry.0.max(0)), ..position };
        // Tailing consumers ask about the last ledger, in which every position is an entry or past the end.
        if self.ledgers.back().is_some_and(|(last, _)| *last == position.ledger) {
            return position;
        }
        self.search_from(position)
    }

    /// Does the work of [`LedgerList::at_or_after`] for a position outside the last ledger.
    fn search_from(&self, position: Position) -> Position {
        for (ledger, part) in self.starting_with(position.ledger) {
            if ledger > position.ledger {
                if part.entries > 0 {
                    return Position { ledger, entry: EntryId(0) };
                }
            } else if position.entry.0 < part.entries as i64 {
                return position;
            }
        }
        match self.iter().next_back() {
            Some((ledger, part)) if ledger > position.ledger => {
                Position { ledger, entry: EntryId(part.entries as i64) }
            }
            _ => position,
        }
    }

    /// The last position before `position`: an entry, or "before the first entry".
    pub(crate) fn preceding(&self, position: Position) -> Position {
        if let Some(part) = self.get(position.ledger)
            && position.entry.0 > 0
        {
            return Position {
                ledger: position.ledger,
                entry: EntryId((position.entry.0 - 1).min(part.entries as i64 - 1)),
            };
        }
        let before = self.before(position.ledger).rev().find(|(_, part)| part.entries > 0);
        match before {
            Some((ledger, part)) => Position { ledger, entry: EntryId(part.entries as i64 - 1) },
            None if self.get(position.ledger).is_some() => Position { entry: EntryId::NONE, ..position },
            None => self.start(),
        }
    }

    /// Whether there is a confirmed entry at `position`.
    pub(crate) fn contains(&self, position: Position) -> bool {
        self.get(position.ledger).is_some_and(|part| (0..part.entries as i64).contains(&position.entry.0))
    }

    /// Whether a ledger is missing although later ones are listed.
    pub(crate) fn is_trimmed(&self, ledger: LedgerId) -> bool {
        self.find(ledger).is_err_and(|index| index < self.ledgers.len())
    }

    /// Counts the entries after `after`, up to and including `through`.
    pub(crate) fn count(&self, after: Position, through: Position) -> u64 {
        if through <= after {
            return 0;
        }
        let upto = |end: Position, ledger: LedgerId, part: &LedgerSummary| match ledger.cmp(&end.ledger) {
            std::cmp::Ordering::Less => part.entries,
            std::cmp::Ordering::Equal => part.entries.min((end.entry.0.saturating_add(1)).max(0) as u64),
            std::cmp::Ordering::Greater => 0,
        };
        self.starting_with(after.ledger)
            .take_while(|(ledger, _)| *ledger <= through.ledger)
            .map(|(ledger, part)| {
                upto(through, ledger, part) - upto(after, ledger, part).min(upto(through, ledger, part))
            })
            .sum()
    }

    /// Returns the `n`th entry of the managed ledger, counted from 1.
    pub(crate) fn nth(&self, n: u64) -> Option<Position> {
        let mut left = n.checked_sub(1)?;
        for (ledger, part) in self.iter() {
            if left < part.entries {
                return Some(Position { ledger, entry: EntryId(left as i64) });
            }
            left -= part.entries;
        }
        None
    }

    /// The entries after `after`.
    pub(crate) fn span(&self, after: Position) -> Span {
        let mut span = Span::default();
        for (ledger, part) in self.starting_with(after.ledger) {
            let first = if ledger == after.ledger { after.entry.0.saturating_add(1).max(0) } else { 0 };
            span.push(ledger, first, part.entries as i64);
        }
        span
    }

    /// Converts the list to its form in `ManagedLedgerInfo`.
    pub(crate) fn to_infos(&self) -> Vec<LedgerInfo> {
        self.iter().map(|(ledger, part)| part.to_info(ledger)).collect()
    }
}

impl LedgerSummary {
    /// The ledger's copy in tiered storage, if it is complete.
    pub(crate) fn offloaded(&self) -> Option<&Arc<OffloadContext>> {
        self.offload_context.as_ref().filter(|context| context.is_offloaded())
    }

    pub(crate) fn to_info(&self, ledger: LedgerId) -> LedgerInfo {
        LedgerInfo {
            ledger_id: ledger.0,
            entries: self.closed_ms.map(|_| self.entries as i64),
            size: self.closed_ms.map(|_| self.bytes as i64),
            timestamp: Some(self.closed_ms.unwrap_or(0) as i64),
            offload_context: self.offload_context.as_deref().cloned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger_list(parts: &[(i64, u64)]) -> LedgerList {
        let mut ledger_list = LedgerList::default();
        for &(ledger, entries) in parts {
            ledger_list.insert(LedgerId(ledger), LedgerSummary { entries, ..LedgerSummary::default() });
        }
        ledger_list
    }

    #[test]
    fn steps_over_ledgers() {
        let line = ledger_list(&[(3, 2), (5, 0), (8, 3), (9, 0)]);
        let at = Position::new;
        for (from, next) in [
            (at(-1, -1), at(3, 0)),
            (at(3, -1), at(3, 0)),
            (at(3, 0), at(3, 1)),
            (at(3, 1), at(8, 0)),
            (at(4, 7), at(8, 0)),
            (at(8, 2), at(9, 0)),
            (at(9, -1), at(9, 0)),
            (at(12, 3), at(12, 4)),
        ] {
            assert_eq!(line.following(from), next, "after {from}");
        }
        for (from, before) in [
            (at(3, 0), at(3, -1)),
            (at(3, 1), at(3, 0)),
            (at(8, 0), at(3, 1)),
            (at(9, 0), at(8, 2)),
            (at(2, 5), at(3, -1)),
        ] {
            assert_eq!(line.preceding(from), before, "before {from}");
        }
        assert_eq!(line.last(), at(8, 2));
        for (after, through, count) in [
            (at(-1, -1), at(8, 2), 5),
            (at(3, 0), at(8, 0), 2),
            (at(3, 1), at(8, 2), 3),
            (at(8, 2), at(8, 2), 0),
            (at(9, 0), at(3, 0), 0),
            (at(8, 0), at(i64::MAX, i64::MAX), 2),
        ] {
            assert_eq!(line.count(after, through), count, "{after}..={through}");
        }
        let numbered: Vec<_> = (0..7).map(|n| line.nth(n)).collect();
        let expected = [None, Some(at(3, 0)), Some(at(3, 1)), Some(at(8, 0)), Some(at(8, 1)), Some(at(8, 2)), None];
        assert_eq!(numbered, expected);
    }

    #[test]
    fn an_empty_topic_starts_at_its_open_ledger() {
        let line = ledger_list(&[(7, 0)]);
        assert_eq!((line.last(), line.start()), (Position::new(7, -1), Position::new(7, -1)));
        assert_eq!(line.following(Position::new(4, 9)), Position::new(7, 0));
    }
}
