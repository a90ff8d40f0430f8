//! The ordered list of a managed ledger's ledgers, with position arithmetic: which positions exist, which comes next,
//! and how many lie between two positions. A [thinned](crate::remainder) ledger lacks most of its entries.

use std::collections::{VecDeque, vec_deque};
use std::ops::Range;
use std::sync::Arc;

use bookkeeper_proto::{EntryId, LedgerId};

use crate::find::Span;
use crate::formats::{LedgerInfo, OffloadContext};
use crate::managed_ledger::LedgerStats;
use crate::position::Position;
use crate::remainder::Remainder;

/// An iterator over the ledgers of a managed ledger, oldest first.
#[derive(Clone, Debug)]
pub struct LedgerIter<'a>(vec_deque::Iter<'a, (LedgerId, LedgerSummary)>);

/// The ledgers in order. There may be none, and the last one may be open; only confirmed entries count.
#[derive(Clone, Debug, Default)]
pub(crate) struct LedgerList {
    /// Sorted by ledger id. Most lists are short, and a `BTreeMap` node would allocate space for eleven elements.
    ledgers: VecDeque<(LedgerId, LedgerSummary)>,
    /// The number of them that are thinned.
    thinned: usize,
    /// The id that follows that of every ledger that was ever listed. No later ledger has a lower one.
    next_id: i64,
}

/// The size and state of one ledger in a [`LedgerList`].
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct LedgerSummary {
    /// The id that follows the last entry. Unless the ledger is thinned, this is the number of entries.
    pub entries: u64,
    pub bytes: u64,
    /// When the ledger was closed, in Unix milliseconds; `None` while it is open.
    pub closed_ms: Option<u64>,
    pub offload_context: Option<Arc<OffloadContext>>,
    /// It is changed only by [`LedgerList::insert`].
    pub remainder: Option<Arc<Remainder>>,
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
        self.note_used(ledger);
        self.thinned += usize::from(summary.remainder.is_some());
        match self.find(ledger) {
            Ok(index) => {
                let before = std::mem::replace(&mut self.ledgers[index].1, summary);
                self.thinned -= usize::from(before.remainder.is_some());
            }
            Err(index) => {
                if self.ledgers.len() < 4 {
                    self.ledgers.reserve_exact(1);
                }
                self.ledgers.insert(index, (ledger, summary));
            }
        }
    }

    pub(crate) fn remove(&mut self, ledger: LedgerId) {
        if let Some((_, removed)) = self.find(ledger).ok().and_then(|index| self.ledgers.remove(index)) {
            self.thinned -= usize::from(removed.remainder.is_some());
        }
    }

    /// Records that all later ledgers have a higher id than this one.
    pub(crate) fn note_used(&mut self, ledger: LedgerId) {
        self.next_id = self.next_id.max(ledger.0.saturating_add(1));
    }

    /// Returns the highest id that was ever listed or noted, or -1.
    pub(crate) fn highest_id(&self) -> LedgerId {
        LedgerId(self.next_id - 1)
    }

    /// Returns the last ledger, which may be empty.
    pub(crate) fn newest(&self) -> Option<(LedgerId, &LedgerSummary)> {
        self.iter().next_back()
    }

    /// Returns the number of thinned ledgers.
    pub(crate) fn thinned(&self) -> usize {
        self.thinned
    }

    /// Returns a ledger if it is thinned.
    #[inline]
    pub(crate) fn get_thinned(&self, ledger: LedgerId) -> Option<&LedgerSummary> {
        if self.thinned == 0 { None } else { self.get(ledger).filter(|part| part.remainder.is_some()) }
    }

    /// Whether thinning has removed the entry at `position`.
    #[inline]
    pub(crate) fn is_removed(&self, position: Position) -> bool {
        self.get_thinned(position.ledger).is_some_and(|part| !part.contains(position.entry.0))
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
        self.iter().map(|(_, part)| part.count()).sum()
    }

    /// Returns the last entry. If there are no entries, returns the position before the first entry of the last ledger,
    /// or without a ledger, [`LedgerList::start`].
    pub(crate) fn last(&self) -> Position {
        let with_entries = self.iter().rev().find(|(_, part)| part.entries > 0);
        match with_entries.or(self.iter().next_back()) {
            Some((ledger, part)) => Position { ledger, entry: EntryId(part.entries as i64 - 1) },
            None => self.start(),
        }
    }

    /// Returns the position before the first entry. Without a ledger, it lies after all entries that were trimmed and
    /// before all that will be added.
    pub(crate) fn start(&self) -> Position {
        match self.iter().next() {
            Some((ledger, _)) => Position { ledger, entry: EntryId::NONE },
            None => Position::new(self.next_id, -1),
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
        if self.ledgers.back().is_some_and(|(last, part)| *last == position.ledger && part.remainder.is_none()) {
            return position;
        }
        self.search_from(position)
    }

    /// Does the work of [`LedgerList::at_or_after`] for a position outside the last ledger.
    fn search_from(&self, position: Position) -> Position {
        for (ledger, part) in self.starting_with(position.ledger) {
            let passed = if ledger > position.ledger { 0 } else { part.count_before(position.entry.0) };
            if let Some(entry) = part.nth(passed) {
                return Position { ledger, entry };
            }
        }
        match self.iter().next_back() {
            Some((ledger, part)) if ledger > position.ledger => {
                Position { ledger, entry: EntryId(part.entries as i64) }
            }
            Some(_) => position,
            None => position.max(self.start().next_entry()),
        }
    }

    /// The last position before `position`: an entry, or "before the first entry".
    pub(crate) fn preceding(&self, position: Position) -> Position {
        if let Some(part) = self.get(position.ledger).filter(|_| position.entry.0 > 0) {
            match part.count_before(position.entry.0).checked_sub(1).and_then(|previous| part.nth(previous)) {
                Some(entry) => return Position { entry, ..position },
                None if part.entries == 0 => return Position { entry: EntryId::NONE, ..position },
                None => {}
            }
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
        self.get(position.ledger).is_some_and(|part| part.contains(position.entry.0))
    }

    /// Whether a ledger is missing although later ones are listed, or all are trimmed.
    pub(crate) fn is_trimmed(&self, ledger: LedgerId) -> bool {
        self.find(ledger).is_err_and(|index| index < self.ledgers.len() || ledger < self.start().ledger)
    }

    /// Counts the entries after `after`, up to and including `through`.
    pub(crate) fn count(&self, after: Position, through: Position) -> u64 {
        if through <= after {
            return 0;
        }
        let upto = |end: Position, ledger: LedgerId, part: &LedgerSummary| match ledger.cmp(&end.ledger) {
            std::cmp::Ordering::Less => part.count(),
            std::cmp::Ordering::Equal => part.count_before(end.entry.0.saturating_add(1)),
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
            if let Some(entry) = part.nth(left) {
                return Some(Position { ledger, entry });
            }
            left -= part.count();
        }
        None
    }

    /// The entries after `after`.
    pub(crate) fn span(&self, after: Position) -> Span {
        let mut span = Span::default();
        for (ledger, part) in self.starting_with(after.ledger) {
            let first = if ledger == after.ledger { after.entry.0.saturating_add(1).max(0) } else { 0 };
            part.runs(first..i64::MAX).for_each(|run| span.push(ledger, run.start, run.end));
        }
        span
    }

    /// Converts the list to its form in `ManagedLedgerInfo`.
    pub(crate) fn to_infos(&self) -> Vec<LedgerInfo> {
        self.iter().map(|(ledger, part)| part.to_info(ledger)).collect()
    }
}

impl LedgerSummary {
    /// The ids of the entries, if the ledger is thinned and they are known.
    #[inline]
    fn ids(&self) -> Option<&[u32]> {
        Some(&self.remainder.as_ref()?.header.as_ref()?.ids)
    }

    pub(crate) fn knows_its_entries(&self) -> bool {
        self.remainder.is_none() || self.ids().is_some()
    }

    /// Returns the ledger on bookies that has the entries of this one, whose id is `ledger`.
    pub(crate) fn stored_in(&self, ledger: LedgerId) -> LedgerId {
        self.remainder.as_ref().map_or(ledger, |remainder| remainder.ledger)
    }

    /// Returns the number of entries.
    #[inline]
    pub(crate) fn count(&self) -> u64 {
        self.ids().map_or(self.entries, |ids| ids.len() as u64)
    }

    /// Returns the number of entries whose ids are below `entry`.
    #[inline]
    pub(crate) fn count_before(&self, entry: i64) -> u64 {
        match self.ids() {
            Some(ids) => ids.partition_point(|id| i64::from(*id) < entry) as u64,
            None => self.entries.min(entry.max(0) as u64),
        }
    }

    /// Returns the entry that `before` others precede.
    #[inline]
    pub(crate) fn nth(&self, before: u64) -> Option<EntryId> {
        match self.ids() {
            Some(ids) => ids.get(usize::try_from(before).ok()?).map(|id| EntryId((*id).into())),
            None => (before < self.entries).then_some(EntryId(before as i64)),
        }
    }

    #[inline]
    fn contains(&self, entry: i64) -> bool {
        self.nth(self.count_before(entry)) == Some(EntryId(entry))
    }

    /// Returns the runs of consecutive entries within a range of ids, in order.
    pub(crate) fn runs(&self, within: Range<i64>) -> impl Iterator<Item = Range<i64>> {
        let (start, end) = (self.count_before(within.start), self.count_before(within.end.max(within.start)));
        let whole = (self.ids().is_none() && start < end).then_some(start as i64..end as i64);
        let ids = self.ids().map_or(&[][..], |ids| &ids[start as usize..end as usize]);
        let thinned = ids.chunk_by(|a, b| a + 1 == *b).map(|run| i64::from(run[0])..i64::from(run[run.len() - 1]) + 1);
        whole.into_iter().chain(thinned)
    }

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
            remainder: self.remainder.as_deref().map(Remainder::to_info),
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
    fn steps_over_the_entries_that_thinning_has_removed() {
        let (mut line, at) = (ledger_list(&[(3, 2), (8, 1)]), Position::new);
        let header = crate::remainder::Header { thinned: LedgerId(5), replaces: LedgerId(5), ids: [2, 3, 7].into() };
        let remainder = Some(Arc::new(Remainder { ledger: LedgerId(9), entries: 3, header: Some(header) }));
        line.insert(LedgerId(5), LedgerSummary { entries: 8, remainder, ..LedgerSummary::default() });
        let all = [at(3, 0), at(3, 1), at(5, 2), at(5, 3), at(5, 7), at(8, 0)];
        assert_eq!(Vec::from_iter((1..9).filter_map(|n| line.nth(n))), all);
        for position in (-1..10).map(|entry| at(5, entry)) {
            let (before, through) =
                (all.partition_point(|one| *one < position), all.partition_point(|one| *one <= position));
            assert_eq!(
                (line.preceding(position), line.following(position)),
                (all[before - 1], all[through]),
                "{position}"
            );
            assert_eq!((line.contains(position), line.is_removed(position)), (before < through, before == through));
            assert_eq!(line.count(position, line.last()), (all.len() - through) as u64);
            let span = line.span(position);
            assert_eq!(Vec::from_iter((0..span.len()).map(|number| span.at(number))), all[through..]);
        }
        line.remove(LedgerId(5));
        assert_eq!(line.thinned(), 0);
    }

    #[test]
    fn a_list_without_ledgers_lies_between_the_trimmed_ones_and_the_next() {
        let mut line = ledger_list(&[(7, 3)]);
        line.remove(LedgerId(7));
        assert_eq!((line.last(), line.start()), (Position::new(8, -1), Position::new(8, -1)));
        assert_eq!(line.following(Position::new(7, 0)), Position::new(8, 0));
        assert_eq!([7, 8].map(|ledger| line.is_trimmed(LedgerId(ledger))), [true, false]);
    }

    #[test]
    fn an_empty_topic_starts_at_its_open_ledger() {
        let line = ledger_list(&[(7, 0)]);
        assert_eq!((line.last(), line.start()), (Position::new(7, -1), Position::new(7, -1)));
        assert_eq!(line.following(Position::new(4, 9)), Position::new(7, 0));
    }
}
