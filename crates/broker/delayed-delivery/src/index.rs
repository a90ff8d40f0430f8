//! The index as the reader of a subscription sees it; how buckets get into ledgers and out of them is in [`storage`].

mod storage;

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::LedgerId;
use managed_ledger::Position;

use self::storage::Storage;
use crate::bucket::{Bucket, Home};
use crate::format::read_segment;
use crate::positions::has_bit;
use crate::{Cursor, Delay};

pub use self::storage::{Done, Failure, Job};

/// Delays that are in no bucket, about 60 bytes each. If there are more, reading has to wait.
pub const MAX_OPEN: usize = 100_000;

/// The delays of one subscription.
///
/// Its reader goes through the log once, from [`Index::rewind`] on. It leaves out what a bucket covers, and inserts what it finds
/// before its time. [`Index::take_due`] hands out both, and only what the reader has passed: no earlier entry of a key is still unread.
///
/// Invariant: a bucket is in `ahead`, or in `heads`, or has handed out everything.
#[derive(Default)]
pub struct Index {
    /// The open bucket. It is not stored: its entries are found in the log again.
    open: BTreeSet<Delay>,
    buckets: BTreeMap<Number, Bucket>,
    last_number: Number,
    /// Buckets that the reader has not passed, by their first positions.
    ahead: BTreeSet<(Position, Number)>,
    /// The others, by [`Bucket::head`].
    heads: BTreeSet<((u64, Position), Number)>,
    /// What is due until then may be handed out, so its segments are wanted.
    until_ms: u64,
    storage: Storage,
}

/// Of a bucket, in memory only.
type Number = u64;

impl Index {
    /// Of a cursor that names these ledgers.
    pub fn stored_in(ledgers: BTreeSet<LedgerId>) -> Self {
        Self { storage: Storage::new(ledgers), ..Self::default() }
    }

    /// Delays whose time has not come. Those in buckets count until their segment is due, even if they are acknowledged.
    pub fn waiting(&self, now_ms: u64) -> usize {
        let overdue = self.open.iter().take_while(|delay| delay.at_ms <= now_ms).count();
        self.open.len() - overdue + self.buckets.values().map(|bucket| bucket.later_than(now_ms)).sum::<usize>()
    }

    pub fn has_buckets(&self) -> bool {
        !self.buckets.is_empty()
    }

    /// It knows of no entry, and is not about to.
    pub fn is_empty(&self) -> bool {
        self.open.is_empty() && self.buckets.is_empty() && !self.is_opening()
    }

    /// The reader must not go on now.
    pub fn holds_reader_up(&self) -> bool {
        self.is_opening() || self.open.len() >= MAX_OPEN
    }

    /// The reader has found an entry before its time.
    pub fn insert(&mut self, delay: Delay) {
        self.open.insert(delay);
    }

    /// Whether the reader leaves this entry out.
    pub fn covers(&self, position: Position) -> bool {
        has_bit(self.covered_word(position), position)
    }

    /// The reader has come to `from`. Answers where it goes on: at the first entry that is neither acknowledged nor covered.
    pub fn step_over(&mut self, from: Position, cursor: &impl Cursor) -> Position {
        let mut at = from;
        loop {
            at = cursor.next_unacked(at);
            self.pass(at);
            let covered = self.covered_word(at);
            if !has_bit(covered, at) {
                return at;
            }
            at.entry.0 += i64::from(((covered | cursor.acked_word(at)) >> (at.entry.0 % 64)).trailing_ones());
        }
    }

    /// Buckets ahead that begin at or before a position.
    fn begun(&self, position: Position) -> impl Iterator<Item = (Number, &Bucket)> {
        self.ahead.range(..=(position, Number::MAX)).map(|(_, number)| (*number, &self.buckets[number]))
    }

    fn covered_word(&self, position: Position) -> u64 {
        self.begun(position).fold(0, |word, (_, bucket)| word | bucket.summary.positions.word(position))
    }

    /// The reader has dealt with all before this position.
    pub fn pass(&mut self, at: Position) {
        // Buckets that overlap are passed together: either may have an earlier entry of the other's keys.
        let (mut passed, mut whole, mut end) = (Vec::new(), 0, None);
        for (number, Bucket { summary, .. }) in self.begun(at) {
            if end < Some(summary.first) {
                whole = passed.len();
            }
            end = end.max(Some(summary.last));
            if end >= Some(at) {
                passed.truncate(whole);
                break;
            }
            passed.push(number);
        }
        for number in passed {
            let bucket = &self.buckets[&number];
            self.ahead.remove(&(bucket.summary.first, number));
            self.heads.extend(bucket.head().map(|head| (head, number)));
        }
    }

    /// The earliest time of what the reader has passed.
    pub fn first_ms(&self) -> Option<u64> {
        let sealed = self.heads.first().map(|((at_ms, _), _)| *at_ms);
        self.open.first().map(|delay| delay.at_ms).into_iter().chain(sealed).min()
    }

    /// The bucket whose turn it is, unless that is the open one.
    fn first_bucket(&self) -> Option<Number> {
        let (head, number) = self.heads.first()?;
        self.open.first().is_none_or(|open| *head <= (open.at_ms, open.position)).then_some(*number)
    }

    /// What is due cannot be handed out before a [`Job`] is done.
    pub fn waits_for_segment(&self) -> bool {
        self.first_bucket().and_then(|number| self.wanted_segment(number)).is_some()
    }

    fn wanted_segment(&self, number: Number) -> Option<(LedgerId, usize)> {
        let bucket = &self.buckets[&number];
        let Home::Ledger(ledger) = bucket.home else { return None };
        (bucket.head()?.0 <= self.until_ms).then_some((ledger, bucket.lacks()?))
    }

    /// The next that is due until then, in order. It may have been acknowledged meanwhile, and it comes twice where a crash has left
    /// it in two buckets.
    pub fn take_due(&mut self, until_ms: u64, cursor: &impl Cursor) -> Option<Delay> {
        self.until_ms = until_ms;
        while self.first_ms()? <= until_ms {
            let Some(number) = self.first_bucket() else { return self.open.pop_first() };
            let bucket = &self.buckets[&number];
            let delays = match (bucket.lacks(), &bucket.home) {
                (None, _) => return self.advance(number, Bucket::pop),
                (Some(_), Home::Ledger(_)) => return None,
                (Some(segment), Home::Memory(entries)) => {
                    read_segment(&entries[segment]).expect("it has never left this process")
                }
            };
            self.advance(number, |bucket| bucket.load(delays, cursor));
        }
        None
    }

    /// Does to a bucket what changes its head.
    fn advance<R>(&mut self, number: Number, change: impl FnOnce(&mut Bucket) -> R) -> R {
        let bucket = self.buckets.get_mut(&number).expect("the caller has just looked at it");
        let is_passed = bucket.head().is_some_and(|head| self.heads.remove(&(head, number)));
        let result = change(bucket);
        self.heads.extend(bucket.head().filter(|_| is_passed).map(|head| (head, number)));
        result
    }

    /// Everything up to and including this is acknowledged.
    pub fn acked_up_to(&mut self, position: Position) {
        self.open.retain(|delay| delay.position > position);
    }

    /// The reader begins anew, and all that is not acknowledged is handed out again. The cursor has not gone back.
    pub fn rewind(&mut self) {
        self.open.clear();
        self.heads.clear();
        self.buckets.values_mut().for_each(Bucket::rewind);
        self.ahead = self.buckets.iter().map(|(number, bucket)| (bucket.summary.first, *number)).collect();
    }

    /// Forgets all entries, and lets the ledgers go. The reader has to begin anew.
    pub fn discard(&mut self) {
        self.open.clear();
        Vec::from_iter(self.buckets.keys().copied()).into_iter().for_each(|number| self.remove(number));
        self.storage.discard();
    }

    /// To be called every second or so: buckets go of which all is acknowledged, and what has failed is tried again.
    pub fn tick(&mut self, cursor: &impl Cursor) {
        let acked = self.buckets.iter_mut().filter_map(|(number, bucket)| bucket.is_acked(cursor).then_some(*number));
        Vec::from_iter(acked).into_iter().for_each(|number| self.remove(number));
        self.storage.tick();
    }

    fn remove(&mut self, number: Number) {
        let Some(bucket) = self.buckets.remove(&number) else { return };
        self.ahead.remove(&(bucket.summary.first, number));
        if let Some(head) = bucket.head() {
            self.heads.remove(&(head, number));
        }
        if let Home::Ledger(ledger) = bucket.home {
            self.storage.let_go(ledger);
        }
    }
}
