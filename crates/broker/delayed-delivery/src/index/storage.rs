//! How buckets get into ledgers and out of them.
//!
//! In order: an id is drawn, the cursor names it durably, the ledger is written; later it is deleted, and then no longer named. So no
//! ledger is left behind, whenever this ends. Whether one is whole it tells itself.

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::LedgerId;
use bytes::Bytes;

use super::{Index, MAX_OPEN, Number};
use crate::bucket::{Bucket, Home};
use crate::format::{self, MAX_ENTRIES, Summary};
use crate::{Cursor, Delay};

/// Their names have to fit into the cursor's node.
const MAX_BUCKETS: usize = 4096;

/// Of a bucket. One is in memory while the bucket is due.
const SEGMENTS: usize = 100;

/// Under way at a time.
const MAX_READS: usize = 16;

/// So often a read fails before the log is read instead; once a tick, so a bookie may restart meanwhile.
const READ_ATTEMPTS: u32 = 60;

/// So long the reader waits for buckets to be opened, all together; what is not open by then is found in the log.
const OPENING_TICKS: u32 = 60;

/// Ticks before a write or a deletion is tried again.
const PAUSE_TICKS: u32 = 5;

/// What the index wants done. Each but `Unname` is answered by one [`Done`].
#[derive(Clone, Debug)]
pub enum Job {
    DrawId,
    /// Makes [`Index::ledgers`] durable with the cursor.
    Name,
    /// The same, when they have become fewer.
    Unname,
    /// Creates, writes and closes it.
    Write {
        ledger: LedgerId,
        entries: Vec<Bytes>,
    },
    /// Reads its last entry.
    Open(LedgerId),
    Load {
        ledger: LedgerId,
        segment: usize,
    },
    Delete(LedgerId),
}

#[derive(Debug)]
pub enum Done {
    IdDrawn(Result<LedgerId, Failure>),
    Named(Result<(), Failure>),
    Written(Result<(), Failure>),
    Opened { ledger: LedgerId, result: Result<Summary, Failure> },
    Loaded { ledger: LedgerId, segment: usize, result: Result<Vec<Delay>, Failure> },
    Deleted { ledger: LedgerId, result: Result<(), Failure> },
}

/// A job that failed may have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    Passing,
    /// Damaged, missing, or not understood.
    Lasting,
}

#[derive(Default)]
pub(super) struct Storage {
    /// All that may exist.
    named: BTreeSet<LedgerId>,
    /// The cursor names more than those.
    has_stale_names: bool,
    unopened: BTreeSet<LedgerId>,
    opening_ticks: u32,
    stored: BTreeMap<LedgerId, Number>,
    /// To be deleted.
    obsolete: Vec<LedgerId>,
    deleting: usize,
    /// The bucket on its way into a ledger, which may have been removed meanwhile.
    storing: Option<(Number, Step)>,
    reading: BTreeSet<LedgerId>,
    /// How often the last read of a ledger has failed, and which are not tried before the next tick.
    failed_reads: BTreeMap<LedgerId, u32>,
    resting: BTreeSet<LedgerId>,
    pause_ticks: u32,
}

#[derive(Clone, Copy)]
enum Step {
    Sealed,
    Drawing,
    Drawn(LedgerId),
    Naming(LedgerId),
    Named(LedgerId),
    Writing(LedgerId),
}

impl Index {
    /// What the cursor has to name whenever its properties are written.
    pub fn ledgers(&self) -> &BTreeSet<LedgerId> {
        &self.storage.named
    }

    pub fn is_opening(&self) -> bool {
        !self.storage.unopened.is_empty()
    }

    /// A ledger is being written or deleted: it could be left behind if the cursor went now, or to another broker.
    pub fn is_changing_ledgers(&self) -> bool {
        self.storage.deleting > 0 || matches!(self.storage.storing, Some((_, Step::Writing(_))))
    }

    /// It is as good as a new one.
    pub fn is_unused(&self) -> bool {
        let Storage { named, has_stale_names, storing, .. } = &self.storage;
        self.is_empty() && named.is_empty() && !has_stale_names && storing.is_none()
    }

    /// What can be begun now; to be called after every change. `bucket_entries`: with so many the open bucket is sealed.
    pub fn jobs(&mut self, bucket_entries: usize) -> Vec<Job> {
        let mut jobs = Vec::new();
        self.store(bucket_entries, &mut jobs);
        let unopened =
            self.storage.unopened.difference(&self.storage.resting).map(|ledger| (*ledger, Job::Open(*ledger)));
        let due = self.heads.iter().take(MAX_READS).take_while(|((at_ms, _), _)| *at_ms <= self.until_ms);
        let wanted = due.filter_map(|(_, number)| self.wanted_segment(*number));
        let loads = wanted.map(|(ledger, segment)| (ledger, Job::Load { ledger, segment }));
        let reads = Vec::from_iter(unopened.take(MAX_READS).chain(loads));
        let storage = &mut self.storage;
        for (ledger, job) in reads {
            if storage.reading.len() < MAX_READS && !storage.resting.contains(&ledger) && storage.reading.insert(ledger)
            {
                jobs.push(job);
            }
        }
        if storage.pause_ticks == 0 {
            storage.deleting += storage.obsolete.len();
            jobs.extend(storage.obsolete.drain(..).map(Job::Delete));
        }
        if storage.deleting == 0 && std::mem::take(&mut storage.has_stale_names) {
            jobs.push(Job::Unname);
        }
        jobs
    }

    fn store(&mut self, bucket_entries: usize, jobs: &mut Vec<Job>) {
        if self.storage.storing.is_none()
            && self.open.len() >= bucket_entries.clamp(1, MAX_OPEN)
            && self.storage.named.len() < MAX_BUCKETS
        {
            self.seal();
        }
        let storage = &mut self.storage;
        let Some((number, step)) = storage.storing else { return };
        let next = match (step, self.buckets.get(&number).map(|bucket| &bucket.home)) {
            (Step::Drawing | Step::Naming(_) | Step::Writing(_), _) => return,
            (Step::Sealed, Some(_)) if storage.pause_ticks > 0 => return,
            (Step::Sealed, Some(_)) => Some((Step::Drawing, Job::DrawId)),
            (Step::Drawn(ledger), Some(_)) => {
                storage.named.insert(ledger);
                Some((Step::Naming(ledger), Job::Name))
            }
            (Step::Named(ledger), Some(Home::Memory(entries))) => {
                Some((Step::Writing(ledger), Job::Write { ledger, entries: entries.clone() }))
            }
            (Step::Named(ledger), None | Some(Home::Ledger(_))) => {
                storage.let_go(ledger);
                None
            }
            (Step::Sealed | Step::Drawn(_), None) => None,
        };
        storage.storing = next.as_ref().map(|(step, _)| (number, *step));
        jobs.extend(next.map(|(_, job)| job));
    }

    fn seal(&mut self) {
        let mut open = std::mem::take(&mut self.open).into_iter();
        let delays: Vec<Delay> = open.by_ref().take(MAX_ENTRIES).collect();
        self.open.extend(open);
        let entries = format::write(&delays, delays.len().div_ceil(SEGMENTS).max(2));
        let summary = Summary::read(&entries[entries.len() - 1]).expect("it has just been written");
        let bucket = Bucket::new(summary, Home::Memory(entries));
        self.last_number += 1;
        self.heads.extend(bucket.head().map(|head| (head, self.last_number)));
        self.buckets.insert(self.last_number, bucket);
        self.storage.storing = Some((self.last_number, Step::Sealed));
    }

    /// Takes the answer to a job. False: entries are lost to the index, which is [discarded](Self::discard).
    #[must_use]
    pub fn done(&mut self, done: Done, cursor: &impl Cursor) -> bool {
        let storage = &mut self.storage;
        match (done, &mut storage.storing) {
            (Done::IdDrawn(Ok(ledger)), Some((_, step))) => *step = Step::Drawn(ledger),
            (Done::Named(Ok(())), &mut Some((number, Step::Naming(ledger)))) => {
                storage.storing = Some((number, Step::Named(ledger)));
            }
            (Done::Written(result), &mut Some((number, Step::Writing(ledger))))
                if result.is_ok() || !self.buckets.contains_key(&number) =>
            {
                storage.storing = None;
                match self.buckets.get_mut(&number) {
                    Some(bucket) => {
                        bucket.home = Home::Ledger(ledger);
                        storage.stored.insert(ledger, number);
                    }
                    None => storage.let_go(ledger),
                }
            }
            (Done::IdDrawn(Err(_)) | Done::Named(Err(_)) | Done::Written(Err(_)), Some((_, step))) => {
                if let Step::Naming(ledger) | Step::Writing(ledger) = std::mem::replace(step, Step::Sealed) {
                    storage.let_go(ledger);
                }
                storage.pause_ticks = PAUSE_TICKS;
            }
            // Nobody has asked.
            (Done::IdDrawn(_) | Done::Named(_) | Done::Written(_), _) => {}
            (Done::Opened { ledger, result }, _) => self.opened(ledger, result),
            (Done::Loaded { ledger, segment, result }, _) => return self.loaded(ledger, segment, result, cursor),
            (Done::Deleted { ledger, result: Ok(()) }, _) => {
                storage.deleting -= 1;
                storage.has_stale_names |= storage.named.remove(&ledger);
            }
            (Done::Deleted { ledger, result: Err(_) }, _) => {
                storage.deleting -= 1;
                storage.obsolete.push(ledger);
                storage.pause_ticks = PAUSE_TICKS;
            }
        }
        true
    }

    fn opened(&mut self, ledger: LedgerId, result: Result<Summary, Failure>) {
        let storage = &mut self.storage;
        storage.reading.remove(&ledger);
        if !storage.unopened.contains(&ledger) || storage.tries_again(ledger, &result) {
            return;
        }
        storage.unopened.remove(&ledger);
        // The reader has not begun, and will find its entries.
        let Ok(summary) = result else { return storage.let_go(ledger) };
        self.last_number += 1;
        storage.stored.insert(ledger, self.last_number);
        self.ahead.insert((summary.first, self.last_number));
        self.buckets.insert(self.last_number, Bucket::new(summary, Home::Ledger(ledger)));
    }

    fn loaded(
        &mut self,
        ledger: LedgerId,
        segment: usize,
        result: Result<Vec<Delay>, Failure>,
        cursor: &impl Cursor,
    ) -> bool {
        self.storage.reading.remove(&ledger);
        // It may have been removed or rewound since.
        let Some(&number) = self.storage.stored.get(&ledger) else { return true };
        let bucket = &self.buckets[&number];
        if bucket.lacks() != Some(segment) || self.storage.tries_again(ledger, &result) {
            return true;
        }
        let Some(delays) = result.ok().filter(|delays| bucket.summary.agrees_with(segment, delays)) else {
            self.discard();
            return false;
        };
        self.advance(number, |bucket| bucket.load(delays, cursor));
        true
    }
}

impl Storage {
    pub(super) fn new(named: BTreeSet<LedgerId>) -> Self {
        Self { unopened: named.clone(), named, ..Self::default() }
    }

    pub(super) fn let_go(&mut self, ledger: LedgerId) {
        self.stored.remove(&ledger);
        self.failed_reads.remove(&ledger);
        self.obsolete.push(ledger);
    }

    pub(super) fn discard(&mut self) {
        self.give_up_opening();
        // The cursor may be about to go.
        self.pause_ticks = 0;
    }

    pub(super) fn tick(&mut self) {
        self.resting.clear();
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        self.opening_ticks += u32::from(!self.unopened.is_empty());
        if self.opening_ticks >= OPENING_TICKS {
            self.give_up_opening();
        }
    }

    fn give_up_opening(&mut self) {
        std::mem::take(&mut self.unopened).into_iter().for_each(|ledger| self.let_go(ledger));
    }

    fn tries_again<T>(&mut self, ledger: LedgerId, result: &Result<T, Failure>) -> bool {
        let failures = self.failed_reads.remove(&ledger).unwrap_or(0) + 1;
        let tries_again = matches!(result, Err(Failure::Passing)) && failures < READ_ATTEMPTS;
        if tries_again {
            self.failed_reads.insert(ledger, failures);
            self.resting.insert(ledger);
        }
        tries_again
    }
}
