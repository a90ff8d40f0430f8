//! The delayed-delivery index as a subscription's reader uses it. [`storage`] writes, loads and deletes the buckets'
//! ledgers.
//!
//! New delayed entries (*delays*) go into the *open bucket*. When that is large enough it is *sealed*: written to a
//! ledger in *segments* ordered by time, which are loaded one at a time as they become due.

mod storage;

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::LedgerId;
use managed_ledger::Position;

use self::storage::Storage;
use crate::bucket::{Bucket, BucketLocation};
use crate::format::read_segment;
use crate::positions::has_bit;
use crate::{Cursor, Delay};

pub use self::storage::{Failure, Job, JobResult};

/// Maximum number of delays in the open bucket, at about 60 bytes each. At this limit the reader has to wait.
pub const MAX_OPEN: usize = 100_000;

/// The delayed entries of one subscription.
///
/// The subscription's reader goes through the log once after each [`Index::rewind`]. It skips the entries that a bucket
/// covers and inserts those it finds before their delivery time. [`Index::take_due`] releases both kinds, but only
/// entries that the reader has passed, so no earlier entry of the same key is still unread.
///
/// Invariant: a bucket is in `ahead`, is in `heads`, or has released all its entries.
#[derive(Default)]
pub struct Index {
    /// The open bucket. It is not stored, because its entries can be found in the log again.
    open: BTreeSet<Delay>,
    /// What the open bucket had before a rewind and the reader has not found again. It is counted, and never released.
    unread: BTreeSet<Delay>,
    buckets: BTreeMap<BucketId, Bucket>,
    last_bucket_id: BucketId,
    /// Buckets that the reader has not passed, by their first positions.
    ahead: BTreeSet<(Position, BucketId)>,
    /// The buckets that the reader has passed, ordered by [`Bucket::head`].
    heads: BTreeSet<((u64, Position), BucketId)>,
    /// Entries due up to this time may be released, so their segments must be loaded.
    until_ms: u64,
    storage: Storage,
}

/// Identifies a bucket in memory; it is never stored.
type BucketId = u64;

impl Index {
    /// Creates the index of a cursor that lists these ledgers.
    pub fn stored_in(ledgers: BTreeSet<LedgerId>) -> Self {
        Self { storage: Storage::new(ledgers), ..Self::default() }
    }

    /// The number of delays that are not due yet. Delays in buckets count until their segment is due, even if they are
    /// acknowledged.
    pub fn waiting(&self, now_ms: u64) -> usize {
        let later = |all: &BTreeSet<Delay>| all.len() - all.iter().take_while(|delay| delay.at_ms <= now_ms).count();
        later(&self.open)
            + later(&self.unread)
            + self.buckets.values().map(|bucket| bucket.later_than(now_ms)).sum::<usize>()
    }

    /// Whether the index has any sealed bucket.
    pub fn has_buckets(&self) -> bool {
        !self.buckets.is_empty()
    }

    /// Whether the index has no entries and no bucket is being opened.
    pub fn is_empty(&self) -> bool {
        self.open.is_empty() && self.unread.is_empty() && self.buckets.is_empty() && !self.is_opening()
    }

    /// Whether the reader must wait, because buckets are being opened or the open bucket is full.
    pub fn blocks_reader(&self) -> bool {
        self.is_opening() || self.open.len() >= MAX_OPEN
    }

    /// Adds an entry that the reader found before its delivery time.
    pub fn insert(&mut self, delay: Delay) {
        self.unread.remove(&delay);
        self.open.insert(delay);
    }

    /// Whether a bucket covers this entry, so that the reader skips it.
    pub fn covers(&self, position: Position) -> bool {
        has_bit(self.covered_word(position), position)
    }

    /// Advances the reader from `from`. Returns the first entry that is neither acknowledged nor covered.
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

    /// The buckets in `ahead` that begin at or before `position`.
    fn begun(&self, position: Position) -> impl Iterator<Item = (BucketId, &Bucket)> {
        self.ahead.range(..=(position, BucketId::MAX)).map(|(_, number)| (*number, &self.buckets[number]))
    }

    fn covered_word(&self, position: Position) -> u64 {
        self.begun(position).fold(0, |word, (_, bucket)| word | bucket.summary.positions.word(position))
    }

    /// Records that the reader has handled all entries before `at`.
    pub fn pass(&mut self, at: Position) {
        // Overlapping buckets are passed together, because either may hold an earlier entry for the other's keys.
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

    /// The earliest delivery time among the entries that the reader has passed.
    pub fn first_ms(&self) -> Option<u64> {
        let sealed = self.heads.first().map(|((at_ms, _), _)| *at_ms);
        self.open.first().map(|delay| delay.at_ms).into_iter().chain(sealed).min()
    }

    /// The sealed bucket with the next delay; `None` if the next delay is in the open bucket.
    fn first_bucket(&self) -> Option<BucketId> {
        let (head, number) = self.heads.first()?;
        self.open.first().is_none_or(|open| *head <= (open.at_ms, open.position)).then_some(*number)
    }

    /// Whether a due entry cannot be released until a [`Job`] has loaded its segment.
    pub fn waits_for_segment(&self) -> bool {
        self.first_bucket().and_then(|number| self.wanted_segment(number)).is_some()
    }

    fn wanted_segment(&self, number: BucketId) -> Option<(LedgerId, usize)> {
        let bucket = &self.buckets[&number];
        let BucketLocation::Ledger(ledger) = bucket.location else { return None };
        (bucket.head()?.0 <= self.until_ms).then_some((ledger, bucket.missing_segment()?))
    }

    /// Releases the next delay that is due by `until_ms`, in time order. It may have been acknowledged meanwhile, and
    /// it is returned twice if a crash has left it in two buckets.
    pub fn take_due(&mut self, until_ms: u64, cursor: &impl Cursor) -> Option<Delay> {
        self.until_ms = until_ms;
        while self.first_ms()? <= until_ms {
            let Some(number) = self.first_bucket() else { return self.open.pop_first() };
            let bucket = &self.buckets[&number];
            let delays = match (bucket.missing_segment(), &bucket.location) {
                (None, _) => return self.advance(number, Bucket::pop),
                (Some(_), BucketLocation::Ledger(_)) => return None,
                (Some(segment), BucketLocation::Memory(entries)) => {
                    read_segment(&entries[segment]).expect("this process encoded the segment and kept it in memory")
                }
            };
            self.advance(number, |bucket| bucket.load(delays, cursor));
        }
        None
    }

    /// Applies a change that may move a bucket's head, and updates `heads`.
    fn advance<R>(&mut self, number: BucketId, change: impl FnOnce(&mut Bucket) -> R) -> R {
        let bucket = self.buckets.get_mut(&number).expect("the caller has just looked the bucket up");
        let is_passed = bucket.head().is_some_and(|head| self.heads.remove(&(head, number)));
        let result = change(bucket);
        self.heads.extend(bucket.head().filter(|_| is_passed).map(|head| (head, number)));
        result
    }

    /// Drops the open bucket's delays up to and including `position`, which are acknowledged.
    pub fn acked_up_to(&mut self, position: Position) {
        self.open.retain(|delay| delay.position > position);
        self.unread.retain(|delay| delay.position > position);
    }

    /// Frees the memory of the delays from before a rewind that are due, which no longer count.
    pub fn forget_due(&mut self, now_ms: u64) {
        while self.unread.first().is_some_and(|delay| delay.at_ms <= now_ms) {
            self.unread.pop_first();
        }
    }

    /// Restarts the reader, so that all unacknowledged entries are released again. The cursor must not have moved
    /// backwards.
    pub fn rewind(&mut self) {
        self.unread.append(&mut self.open);
        self.heads.clear();
        self.buckets.values_mut().for_each(Bucket::rewind);
        self.ahead = self.buckets.iter().map(|(number, bucket)| (bucket.summary.first, *number)).collect();
    }

    /// Forgets all entries and schedules the ledgers for deletion. The reader must restart.
    pub fn discard(&mut self) {
        self.open.clear();
        self.unread.clear();
        Vec::from_iter(self.buckets.keys().copied()).into_iter().for_each(|number| self.remove(number));
        self.storage.discard();
    }

    /// Removes fully acknowledged buckets and retries failed jobs. Call this about once a second.
    pub fn tick(&mut self, cursor: &impl Cursor) {
        let acked = self.buckets.iter_mut().filter_map(|(number, bucket)| bucket.is_acked(cursor).then_some(*number));
        Vec::from_iter(acked).into_iter().for_each(|number| self.remove(number));
        while self.unread.first().is_some_and(|delay| cursor.is_acked(delay.position)) {
            self.unread.pop_first();
        }
        self.storage.tick();
    }

    fn remove(&mut self, number: BucketId) {
        let Some(bucket) = self.buckets.remove(&number) else { return };
        self.ahead.remove(&(bucket.summary.first, number));
        if let Some(head) = bucket.head() {
            self.heads.remove(&(head, number));
        }
        if let BucketLocation::Ledger(ledger) = bucket.location {
            self.storage.schedule_deletion(ledger);
        }
    }
}
