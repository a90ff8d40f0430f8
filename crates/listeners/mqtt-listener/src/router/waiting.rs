//! What a keeper has for one session in one topic: a backlog with its index, and their records. No I/O.
//!
//! Invariants:
//!
//! - The index has each of the session's entries that follows both its start and the floor of the backlog.
//! - The record of a backlog follows the pages that it names, and precedes the removal of those that it no longer names.

use broker::api::{Account, LogRecord, Position, TopicName};

use super::backlog::{Backlog, Span};
use super::index::{Index, IndexHead, Page};
use super::releasing::Range;
use crate::records::SessionKey;

/// The estimated memory of a backlog besides its spans and its positions.
const BACKLOG_BYTES: usize = 232;

pub(super) struct Waiting {
    pub(super) backlog: Backlog,
    pub(super) index: Index,
    is_stored: bool,
}

/// Where the records of a backlog go.
pub(super) struct Writing<'a> {
    pub(super) key: &'a SessionKey,
    pub(super) topic: &'a TopicName,
    pub(super) is_checked: bool,
    /// The last durable entry of the log.
    pub(super) log_end: Position,
    pub(super) out: &'a mut Vec<LogRecord>,
}

impl Waiting {
    pub(super) fn new() -> Waiting {
        Waiting { backlog: Backlog::empty(Position::EARLIEST), index: Index::new(Position::EARLIEST), is_stored: false }
    }

    /// A backlog of an earlier release has no index, and neither has one whose pages are incomplete.
    pub(super) fn restore(backlog: Backlog, head: Option<IndexHead>, pages: Vec<Page>, memory: &Account) -> Waiting {
        let index = head.and_then(|head| Index::restore(head, pages)).unwrap_or(Index::new(backlog.through));
        let mut waiting = Waiting { backlog, index, is_stored: true };
        waiting.place_pages(Position::LATEST, memory);
        waiting
    }

    /// Leaves the new pages up to a position only in the log, if memory is short.
    pub(super) fn place_pages(&mut self, through: Position, memory: &Account) {
        if self.index.has_unplaced_pages() {
            self.index.place(through, is_short(memory));
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.backlog.floor().map_or(0, |_| BACKLOG_BYTES + size_of_val(&*self.backlog.spans) + self.index.bytes())
    }

    /// Returns how many entries wait. It is an estimate for those that the index does not have.
    pub(super) fn count(&self) -> u64 {
        let unindexed = self.backlog.spans.iter().map(|span| Span { last: span.last.min(self.index.after()), ..*span });
        let lengths = unindexed
            .filter(|span| span.after < span.last)
            .map(|span| span.length().unwrap_or(span.last.entry.0.saturating_add(1)).max(1) as u64);
        lengths.fold(self.index.count(), u64::saturating_add)
    }

    /// Returns ranges that cover every entry after a position that the session may read. They may overlap.
    pub(super) fn ranges_after(&self, after: Position) -> impl Iterator<Item = Range> {
        let has_any = self.backlog.spans.last().is_some_and(|span| span.last > after);
        let unindexed = self.backlog.spans.iter().map(|span| (span.after, span.last.min(self.index.after())));
        let indexed = has_any.then(|| self.index.ranges_after(after));
        unindexed.filter(move |(start, last)| after.max(*start) < *last).chain(indexed.into_iter().flatten())
    }

    pub(super) fn push(&mut self, entry: Span) {
        let is_first = self.backlog.spans.is_empty();
        if self.backlog.push(entry) {
            if is_first {
                self.index.forget(entry.after);
            }
            self.index.push(entry.last);
        }
    }

    /// Applies the progress that the session reports; see [`Backlog::replace_start`].
    pub(super) fn advance(&mut self, progress: Backlog, epoch: u64) {
        let last = progress.spans.last().map(|span| span.last);
        let known = last.map_or_else(Vec::new, |last| self.index.known().take_while(|at| *at <= last).collect());
        let is_known = |span: &&Span| span.length() == Some(1) && known.binary_search(&span.last).is_ok();
        if let Some(unknown) = progress.spans.iter().rev().find(|span| !is_known(span)) {
            self.index.forget(unknown.last);
        }
        self.backlog.replace_start(progress, epoch);
        // A client may leave with a thousand unacknowledged messages, whose spans each later one would write again.
        let (after, rank) = (self.index.after(), |position| known.partition_point(|at| *at <= position));
        self.backlog.spans.dedup_by(|next, span| {
            let has_none_between = after <= span.last && Some(next.last) <= last && rank(span.last) == rank(next.after);
            let continues = span.stamp == next.stamp && (span.last == next.after || has_none_between);
            if continues {
                span.last = next.last;
            }
            continues
        });
        self.trim();
    }

    /// Drops the oldest entries while more than `most` wait, and returns their number.
    pub(super) fn limit(&mut self, most: u64) -> u64 {
        let Some(cut) = self.index.before_last(most) else { return 0 };
        let before = self.count();
        self.backlog.replace_start(Backlog::empty(cut), 0);
        self.trim();
        before.saturating_sub(self.count())
    }

    pub(super) fn write(&mut self, Writing { key, topic, is_checked, log_end, out }: Writing<'_>) {
        let (head, removed) = self.index.write(log_end, |number, page| out.push(key.page(topic, number, Some(page))));
        out.push(key.backlog(topic, Some((&self.backlog, is_checked, head))));
        out.extend(removed.map(|number| key.page(topic, number, None)));
        self.is_stored = true;
    }

    /// Returns the records that remove it from the log.
    pub(super) fn removals(&self, key: &SessionKey, topic: &TopicName) -> impl Iterator<Item = LogRecord> {
        let pages = self.index.stored().map(move |number| key.page(topic, number, None));
        self.is_stored.then(|| key.backlog(topic, None)).into_iter().chain(pages)
    }

    fn trim(&mut self) {
        self.index.forget(self.backlog.floor().unwrap_or(self.backlog.through));
    }
}

/// Whether a tenant has used a quarter of its share. The rest is for its sessions, which cannot go to the disk.
fn is_short(memory: &Account) -> bool {
    memory.used() > memory.room() / 3
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use broker::api::{Purpose, TenantBudget};
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::records::Contents;
    use crate::router::Stamp;

    fn at(number: i64) -> Position {
        Position::new(number / 50_000, number % 50_000)
    }

    /// A backlog with the log that it writes.
    struct Logged {
        waiting: Waiting,
        log: BTreeMap<bytes::Bytes, bytes::Bytes>,
        memory: Account,
    }

    impl Logged {
        fn new() -> Logged {
            let memory = TenantBudget::new("", 1 << 20).account("t", Purpose::Stored);
            Logged { waiting: Waiting::new(), log: BTreeMap::new(), memory }
        }

        /// Returns the size of the records.
        fn write(&mut self) -> usize {
            let (key, topic) = (&SessionKey { role: None, client_id: "c".into() }, &TopicName::parse("t").unwrap());
            let mut out = Vec::new();
            self.waiting.write(Writing { key, topic, is_checked: true, log_end: at(0), out: &mut out });
            self.waiting.place_pages(Position::LATEST, &self.memory);
            for LogRecord { key, value } in out.iter().cloned() {
                match value {
                    Some(value) => self.log.insert(key, value),
                    None => self.log.remove(&key),
                };
            }
            out.iter().map(LogRecord::size).sum()
        }

        fn replay(&mut self) {
            let mut contents = Contents::default();
            self.log.iter().for_each(|(key, value)| contents.add(key, value.clone()).unwrap());
            let stored = contents.backlogs.pop().unwrap();
            let pages = Vec::from_iter(contents.pages.into_values().flat_map(BTreeMap::into_values));
            assert_eq!(pages.len(), stored.index.as_ref().map_or(0, |head| head.pages.len()));
            self.waiting = Waiting::restore(stored.backlog, stored.index, pages, &self.memory);
        }

        /// Returns the entries that a session would read.
        fn read(&self) -> Vec<Position> {
            let (mut found, mut known) = (Vec::new(), self.waiting.index.known().peekable());
            for span in &self.waiting.backlog.spans {
                let unindexed = span.last.min(self.waiting.index.after());
                let all = (span.after.entry.0 + 1..).map(|entry| Position::new(span.after.ledger.0, entry));
                found.extend(all.take_while(|one| *one <= unindexed).take(100));
                while let Some(one) = known.next_if(|one| *one <= span.last) {
                    found.extend((one > span.after).then_some(one));
                }
            }
            found
        }
    }

    #[test]
    fn exactly_the_unacknowledged_entries_are_read_through_replays() {
        for seed in 0..10 {
            let (mut random, mut logged) = (SmallRng::seed_from_u64(seed), Logged::new());
            let (mut number, mut stamp, mut own) = (0, Stamp::default(), Vec::<Span>::new());
            for _ in 0..40 {
                stamp.generation += u64::from(random.random_ratio(1, 5));
                for _ in 0..random.random_range(1..150) {
                    number += random.random_range(1..300);
                    own.push(Span::of_entry(at(number), stamp));
                    logged.waiting.push(Span::of_entry(at(number), stamp));
                }
                // The connection may be ahead of the keeper.
                if random.random_ratio(1, 10) {
                    number += 5;
                    own.push(Span::of_entry(at(number), stamp));
                } else if random.random() {
                    continue;
                }
                let is_ahead = own[own.len() - 1].last > logged.waiting.backlog.through;
                let delivered = if is_ahead { own.len() } else { random.random_range(1..=own.len()) };
                let through = own[delivered - 1].last;
                own.retain(|span| span.last > through || random.random_ratio(2, 3));
                let spans = own.iter().filter(|span| span.last <= through).copied().collect();
                logged.waiting.advance(Backlog { through, spans }, 0);
                logged.write();
                if random.random() {
                    logged.replay();
                }
                assert_eq!(logged.read(), Vec::from_iter(own.iter().map(|span| span.last)), "seed {seed}");
            }
        }
    }

    #[test]
    fn a_message_writes_a_constant_amount_however_many_wait_or_are_unacknowledged() {
        let (mut logged, entry) = (Logged::new(), |number: i64| Span::of_entry(at(1000 * number), Stamp::default()));
        (1..=2000).for_each(|number| logged.waiting.push(entry(number)));
        logged.waiting.advance(Backlog { through: entry(1000).last, spans: (1..=1000).map(entry).collect() }, 0);
        logged.write();
        for number in 2001..2300 {
            logged.waiting.push(entry(number));
            assert!(logged.write() < 600, "{number}");
        }
        assert_eq!(logged.waiting.count(), 2299);
        assert!(logged.waiting.bytes() < 4 * 2299, "{}", logged.waiting.bytes());
    }

    #[test]
    fn a_limit_keeps_the_newest_entries_and_whole_pages_on_disk() {
        for (is_on_disk, kept) in [(false, 500..501), (true, 500..500 + 256)] {
            let mut logged = Logged::new();
            let _used = logged.memory.force_charge(usize::from(is_on_disk) << 19);
            (1..=2000).for_each(|number| logged.waiting.push(Span::of_entry(at(2 * number), Stamp::default())));
            logged.write();
            assert_eq!(logged.waiting.index.locate(at(0)).unwrap().page.is_on_disk(), is_on_disk);
            let dropped = logged.waiting.limit(500);
            assert!(kept.contains(&logged.waiting.count()) && dropped + logged.waiting.count() == 2000);
            assert_eq!(logged.waiting.backlog.floor(), Some(at(2 * dropped as i64)));
        }
    }
}
