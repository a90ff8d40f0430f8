//! Writes the buckets of a delayed-delivery index to ledgers, loads them and deletes them. A *bucket* is a set of
//! delayed entries, split by time into *segments* and described by a *summary*. A *tick* is one call of
//! [`Index::tick`], about once a second.
//!
//! The order is: allocate a ledger id, record it durably in the cursor, write the ledger; later delete the ledger, and
//! then remove its id from the cursor. A crash at any point therefore leaks no ledger. A ledger's own contents show
//! whether it is complete.

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::LedgerId;
use bytes::Bytes;

use super::{BucketId, Index, MAX_OPEN};
use crate::bucket::{Bucket, BucketLocation};
use crate::format::{self, MAX_ENTRIES, Summary};
use crate::{Cursor, Delay};

/// Maximum number of buckets. Their ledger ids must fit in the cursor's metadata node.
const MAX_BUCKETS: usize = 4096;

/// The number of segments per bucket. One segment is in memory while the bucket is due.
const SEGMENTS: usize = 100;

/// Maximum number of concurrent reads.
const MAX_READS: usize = 16;

/// How often a read may fail before the index is rebuilt from the log. There is one attempt per tick, which gives a
/// bookie time to restart.
const READ_ATTEMPTS: u32 = 60;

/// How many ticks the reader waits in total for buckets to be opened. The entries of buckets that are not open by then
/// are found in the log.
const OPENING_TICKS: u32 = 60;

/// The number of ticks before a failed write or deletion is retried.
const PAUSE_TICKS: u32 = 5;

/// I/O that the index requests. Each job except `UnregisterLedgers` is answered by one [`JobResult`].
#[derive(Clone, Debug)]
pub enum Job {
    AllocateLedgerId,
    /// Stores [`Index::ledgers`] durably in the cursor, after a ledger was added.
    RegisterLedger,
    /// Stores [`Index::ledgers`] in the cursor, after ledgers were removed.
    UnregisterLedgers,
    /// Creates, writes and closes a bucket's ledger.
    Write {
        ledger: LedgerId,
        entries: Vec<Bytes>,
    },
    /// Reads a ledger's last entry, which is the bucket's summary.
    Open(LedgerId),
    Load {
        ledger: LedgerId,
        segment: usize,
    },
    Delete(LedgerId),
}

/// The result of a [`Job`].
#[derive(Debug)]
pub enum JobResult {
    LedgerIdAllocated(Result<LedgerId, Failure>),
    Registered(Result<(), Failure>),
    Written(Result<(), Failure>),
    Opened { ledger: LedgerId, result: Result<Summary, Failure> },
    Loaded { ledger: LedgerId, segment: usize, result: Result<Vec<Delay>, Failure> },
    Deleted { ledger: LedgerId, result: Result<(), Failure> },
}

/// Why a job failed. A failed job may still have taken effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// A retry may succeed.
    Transient,
    /// The ledger is corrupt, missing, or in an unknown format.
    Permanent,
}

/// The state of an index's ledgers and of the jobs in flight for them.
#[derive(Default)]
pub(super) struct Storage {
    /// All ledgers of the index that may exist.
    registered: BTreeSet<LedgerId>,
    /// The cursor still lists ledgers that are no longer in `registered`.
    has_stale_ids: bool,
    /// The ledgers whose summaries have not been read yet.
    unopened: BTreeSet<LedgerId>,
    /// The number of ticks spent waiting for `unopened`.
    opening_ticks: u32,
    /// The bucket in each completely written ledger.
    stored: BTreeMap<LedgerId, BucketId>,
    /// The ledgers to delete.
    obsolete: Vec<LedgerId>,
    /// The number of deletions in flight.
    deleting: usize,
    /// The bucket being written to a ledger. It may have been removed from the index meanwhile.
    storing: Option<(BucketId, Step)>,
    /// The ledgers with a read in flight.
    reading: BTreeSet<LedgerId>,
    /// The number of consecutive failed reads of each ledger. Those in `backing_off` are not retried before the next
    /// tick.
    failed_reads: BTreeMap<LedgerId, u32>,
    backing_off: BTreeSet<LedgerId>,
    /// The ticks left until writes and deletions may be retried.
    pause_ticks: u32,
}

/// The progress of writing a bucket to a ledger, in the order of the steps.
#[derive(Clone, Copy)]
enum Step {
    /// The bucket takes no more entries, and no ledger is allocated yet.
    Sealed,
    AllocatingId,
    IdAllocated(LedgerId),
    /// The ledger id is being recorded in the cursor.
    Registering(LedgerId),
    Registered(LedgerId),
    Writing(LedgerId),
}

impl Index {
    /// The ledgers that the cursor must list whenever its properties are written.
    pub fn ledgers(&self) -> &BTreeSet<LedgerId> {
        &self.storage.registered
    }

    /// Whether the summaries of stored buckets are still being read.
    pub fn is_opening(&self) -> bool {
        !self.storage.unopened.is_empty()
    }

    /// Whether a ledger is being written or deleted. It could leak if the cursor were deleted or moved to another
    /// broker now.
    pub fn is_changing_ledgers(&self) -> bool {
        self.storage.deleting > 0 || matches!(self.storage.storing, Some((_, Step::Writing(_))))
    }

    /// Whether the index is equivalent to a new, empty one.
    pub fn is_unused(&self) -> bool {
        let Storage { registered, has_stale_ids, storing, .. } = &self.storage;
        self.is_empty() && registered.is_empty() && !has_stale_ids && storing.is_none()
    }

    /// Returns the jobs that can start now; call this after every change. The open bucket is sealed when it has
    /// `bucket_entries` delays.
    pub fn jobs(&mut self, bucket_entries: usize) -> Vec<Job> {
        let mut jobs = Vec::new();
        self.store(bucket_entries, &mut jobs);
        let unopened =
            self.storage.unopened.difference(&self.storage.backing_off).map(|ledger| (*ledger, Job::Open(*ledger)));
        let due = self.heads.iter().take(MAX_READS).take_while(|((at_ms, _), _)| *at_ms <= self.until_ms);
        let wanted = due.filter_map(|(_, number)| self.wanted_segment(*number));
        let loads = wanted.map(|(ledger, segment)| (ledger, Job::Load { ledger, segment }));
        let reads = Vec::from_iter(unopened.take(MAX_READS).chain(loads));
        let storage = &mut self.storage;
        for (ledger, job) in reads {
            if storage.reading.len() < MAX_READS
                && !storage.backing_off.contains(&ledger)
                && storage.reading.insert(ledger)
            {
                jobs.push(job);
            }
        }
        if storage.pause_ticks == 0 {
            storage.deleting += storage.obsolete.len();
            jobs.extend(storage.obsolete.drain(..).map(Job::Delete));
        }
        if storage.deleting == 0 && std::mem::take(&mut storage.has_stale_ids) {
            jobs.push(Job::UnregisterLedgers);
        }
        jobs
    }

    fn store(&mut self, bucket_entries: usize, jobs: &mut Vec<Job>) {
        if self.storage.storing.is_none()
            && self.open.len() >= bucket_entries.clamp(1, MAX_OPEN)
            && self.storage.registered.len() < MAX_BUCKETS
        {
            self.seal();
        }
        let storage = &mut self.storage;
        let Some((number, step)) = storage.storing else { return };
        let next = match (step, self.buckets.get(&number).map(|bucket| &bucket.location)) {
            (Step::AllocatingId | Step::Registering(_) | Step::Writing(_), _) => return,
            (Step::Sealed, Some(_)) if storage.pause_ticks > 0 => return,
            (Step::Sealed, Some(_)) => Some((Step::AllocatingId, Job::AllocateLedgerId)),
            (Step::IdAllocated(ledger), Some(_)) => {
                storage.registered.insert(ledger);
                Some((Step::Registering(ledger), Job::RegisterLedger))
            }
            (Step::Registered(ledger), Some(BucketLocation::Memory(entries))) => {
                Some((Step::Writing(ledger), Job::Write { ledger, entries: entries.clone() }))
            }
            (Step::Registered(ledger), None | Some(BucketLocation::Ledger(_))) => {
                storage.schedule_deletion(ledger);
                None
            }
            (Step::Sealed | Step::IdAllocated(_), None) => None,
        };
        storage.storing = next.as_ref().map(|(step, _)| (number, *step));
        jobs.extend(next.map(|(_, job)| job));
    }

    fn seal(&mut self) {
        let mut open = std::mem::take(&mut self.open).into_iter();
        let delays: Vec<Delay> = open.by_ref().take(MAX_ENTRIES).collect();
        self.open.extend(open);
        let entries = format::write(&delays, delays.len().div_ceil(SEGMENTS).max(2));
        let summary = Summary::read(&entries[entries.len() - 1]).expect("the summary has just been encoded");
        let bucket = Bucket::new(summary, BucketLocation::Memory(entries));
        self.last_bucket_id += 1;
        self.heads.extend(bucket.head().map(|head| (head, self.last_bucket_id)));
        self.buckets.insert(self.last_bucket_id, bucket);
        self.storage.storing = Some((self.last_bucket_id, Step::Sealed));
    }

    /// Applies the result of a job. Returns false if the index has lost entries and has been
    /// [discarded](Self::discard).
    #[must_use]
    pub fn on_job_result(&mut self, done: JobResult, cursor: &impl Cursor) -> bool {
        let storage = &mut self.storage;
        match (done, &mut storage.storing) {
            (JobResult::LedgerIdAllocated(Ok(ledger)), Some((_, step))) => *step = Step::IdAllocated(ledger),
            (JobResult::Registered(Ok(())), &mut Some((number, Step::Registering(ledger)))) => {
                storage.storing = Some((number, Step::Registered(ledger)));
            }
            (JobResult::Written(result), &mut Some((number, Step::Writing(ledger))))
                if result.is_ok() || !self.buckets.contains_key(&number) =>
            {
                storage.storing = None;
                match self.buckets.get_mut(&number) {
                    Some(bucket) => {
                        bucket.location = BucketLocation::Ledger(ledger);
                        storage.stored.insert(ledger, number);
                    }
                    None => storage.schedule_deletion(ledger),
                }
            }
            (
                JobResult::LedgerIdAllocated(Err(_)) | JobResult::Registered(Err(_)) | JobResult::Written(Err(_)),
                Some((_, step)),
            ) => {
                if let Step::Registering(ledger) | Step::Writing(ledger) = std::mem::replace(step, Step::Sealed) {
                    storage.schedule_deletion(ledger);
                }
                storage.pause_ticks = PAUSE_TICKS;
            }
            // No such job is in flight.
            (JobResult::LedgerIdAllocated(_) | JobResult::Registered(_) | JobResult::Written(_), _) => {}
            (JobResult::Opened { ledger, result }, _) => self.opened(ledger, result),
            (JobResult::Loaded { ledger, segment, result }, _) => return self.loaded(ledger, segment, result, cursor),
            (JobResult::Deleted { ledger, result: Ok(()) }, _) => {
                storage.deleting -= 1;
                storage.has_stale_ids |= storage.registered.remove(&ledger);
            }
            (JobResult::Deleted { ledger, result: Err(_) }, _) => {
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
        if !storage.unopened.contains(&ledger) || storage.should_retry(ledger, &result) {
            return;
        }
        storage.unopened.remove(&ledger);
        // The reader has not started yet and will find the bucket's entries in the log.
        let Ok(summary) = result else { return storage.schedule_deletion(ledger) };
        self.last_bucket_id += 1;
        storage.stored.insert(ledger, self.last_bucket_id);
        self.ahead.insert((summary.first, self.last_bucket_id));
        self.buckets.insert(self.last_bucket_id, Bucket::new(summary, BucketLocation::Ledger(ledger)));
    }

    fn loaded(
        &mut self,
        ledger: LedgerId,
        segment: usize,
        result: Result<Vec<Delay>, Failure>,
        cursor: &impl Cursor,
    ) -> bool {
        self.storage.reading.remove(&ledger);
        // The bucket may have been removed or rewound since.
        let Some(&number) = self.storage.stored.get(&ledger) else { return true };
        let bucket = &self.buckets[&number];
        if bucket.missing_segment() != Some(segment) || self.storage.should_retry(ledger, &result) {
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
    pub(super) fn new(registered: BTreeSet<LedgerId>) -> Self {
        Self { unopened: registered.clone(), registered, ..Self::default() }
    }

    pub(super) fn schedule_deletion(&mut self, ledger: LedgerId) {
        self.stored.remove(&ledger);
        self.failed_reads.remove(&ledger);
        self.obsolete.push(ledger);
    }

    pub(super) fn discard(&mut self) {
        self.give_up_opening();
        // Do not delay the deletions, because the cursor may be about to be deleted.
        self.pause_ticks = 0;
    }

    pub(super) fn tick(&mut self) {
        self.backing_off.clear();
        self.pause_ticks = self.pause_ticks.saturating_sub(1);
        self.opening_ticks += u32::from(!self.unopened.is_empty());
        if self.opening_ticks >= OPENING_TICKS {
            self.give_up_opening();
        }
    }

    fn give_up_opening(&mut self) {
        std::mem::take(&mut self.unopened).into_iter().for_each(|ledger| self.schedule_deletion(ledger));
    }

    fn should_retry<T>(&mut self, ledger: LedgerId, result: &Result<T, Failure>) -> bool {
        let failures = self.failed_reads.remove(&ledger).unwrap_or(0) + 1;
        let tries_again = matches!(result, Err(Failure::Transient)) && failures < READ_ATTEMPTS;
        if tries_again {
            self.failed_reads.insert(ledger, failures);
            self.backing_off.insert(ledger);
        }
        tries_again
    }
}
