//! The records of one partition that a share group is working on: who has locked them, and how often they have been
//! delivered. This is a state machine without I/O.
//!
//! ```text
//! dispatched ──> available ──acquire──> locked ──accept, reject──> finished
//!                    ^──release, expiry───┘└──release or expiry at the delivery limit──^
//! ```
//!
//! A renewal only moves the end of a lock, and is no delivery.
//!
//! A record that makes its consumer fail uses up the deliveries of all records that are delivered with it. So, as in
//! Kafka, records that have had half of their deliveries come in ever smaller parts, and alone for the last one.
//!
//! Invariants: a record is locked by at most one holder, is delivered at most [`Limits::deliveries`] times, and is reported
//! as finished only through one of the two arrows above. Memory follows the number of entries and locks, not the number
//! of records that an entry claims to have.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use broker::api::work_queue::FailedRecords;

/// The protocol has a signed 16-bit number for the count of the next delivery.
const MAX_FAILURES: u32 = i16::MAX as u32 - 1;

/// The unfinished records of a partition. `Id` identifies an entry to the subscription.
pub(super) struct Window<Id> {
    /// They may change at any time. A waiting record that a lower limit has overtaken is delivered one last time.
    pub(super) limits: Limits,
    /// The entries that have unfinished records or unreported progress, by their first offset.
    entries: BTreeMap<u64, Entry<Id>>,
    /// The unfinished records, by their first offset. A run lies within one entry.
    runs: BTreeMap<u64, Run>,
    /// The first offsets of the entries of which records have finished since the last report.
    progressed: BTreeSet<u64>,
    /// The same for the entries of which records have been released.
    released: BTreeSet<u64>,
    unfinished: u64,
    locked: u64,
    /// The records that the subscription may still dispatch. It dispatches whole entries, so this may be negative.
    permits: i64,
}

/// The limits that a group has on each partition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// How often a record is delivered at most.
    pub(super) deliveries: u16,
    /// The most locked records. It is also the number of records that are requested in advance.
    pub(super) locks: u64,
}

struct Entry<Id> {
    id: Id,
    end: u64,
    bytes: usize,
}

/// Consecutive records in the same state.
#[derive(Clone, Copy)]
struct Run {
    end: u64,
    deliveries: u16,
    lock: Option<Lock>,
    /// The records with which these were first delivered. It is `None` until the window has delivered them.
    batch: Option<Batch>,
}

/// The records of one request that were delivered for the first time.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Batch {
    first: u64,
    records: u64,
}

/// The claim of one share session on some records.
#[derive(Clone, Copy, Debug)]
pub(super) struct Lock {
    pub(super) holder: u64,
    pub(super) until: Duration,
}

/// An entry that the subscription has dispatched.
pub(super) struct Dispatched<Id> {
    pub(super) id: Id,
    pub(super) offsets: Range<u64>,
    /// The parts of `offsets` that are not acknowledged.
    pub(super) unfinished: Vec<Range<u64>>,
    /// How often the subscription has had the entry back.
    pub(super) deliveries: u32,
    pub(super) bytes: usize,
}

/// How much a request may still acquire.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    pub(super) records: u64,
    pub(super) bytes: usize,
    pub(super) mode: AcquireMode,
}

/// Where a request stops whose [`Allowance`] of records ends within an entry: a consumer's `share.acquire.mode`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum AcquireMode {
    /// At the end of the entry.
    #[default]
    BatchOptimized,
    /// At once. The rest of the entry is left for other requests.
    RecordLimit,
}

/// Records of one entry that have just been locked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Acquired {
    pub(super) offsets: Range<u64>,
    /// The number of deliveries, including this one.
    pub(super) deliveries: u16,
}

/// What a holder does with records that it has locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// They are accepted or rejected, or do not exist.
    Finish,
    /// They are to be delivered again.
    Release,
    /// They were never sent, so this delivery does not count.
    Unsent,
    /// They stay locked, and their lock now ends at this time.
    Renew { until: Duration },
}

/// Some of the records are not locked by the holder: their locks have expired, or they were never acquired.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NotLocked;

/// An entry of which records have finished, to be acknowledged to the subscription.
pub(super) struct Progress<Id> {
    pub(super) id: Id,
    pub(super) offsets: Range<u64>,
    pub(super) unfinished: Vec<Range<u64>>,
}

impl Limits {
    /// Returns how many records may be delivered together with, and including, one that has had this many deliveries and
    /// was first delivered among `batch_records`. `None` means any number.
    fn part_size(self, deliveries: u16, batch_records: u64) -> Option<u64> {
        let halvings = deliveries.checked_sub(self.deliveries.div_ceil(2).max(2))? + 1;
        let halved = batch_records.checked_shr(halvings.into()).unwrap_or(0);
        Some(if deliveries + 1 >= self.deliveries { 1 } else { halved.max(1) })
    }
}

impl Allowance {
    pub(super) fn is_used_up(self) -> bool {
        self.records == 0 || self.bytes == 0
    }
}

impl<Id: Clone> Window<Id> {
    pub(super) fn new(limits: Limits) -> Self {
        Self {
            limits,
            entries: BTreeMap::new(),
            runs: BTreeMap::new(),
            progressed: BTreeSet::new(),
            released: BTreeSet::new(),
            unfinished: 0,
            locked: 0,
            permits: 0,
        }
    }

    /// Adds an entry. An entry that is already in the window keeps its state.
    pub(super) fn add(&mut self, entry: Dispatched<Id>) {
        let Dispatched { id, offsets, unfinished, deliveries, bytes } = entry;
        let records: u64 = unfinished.iter().map(|run| run.end - run.start).sum();
        self.permits -= records.max(1) as i64;
        if self.entries.contains_key(&offsets.start) {
            return;
        }
        self.entries.insert(offsets.start, Entry { id, end: offsets.end, bytes });
        match u16::try_from(deliveries) {
            Ok(deliveries) if deliveries < self.limits.deliveries && records > 0 => {
                self.unfinished += records;
                self.runs.extend(
                    unfinished.iter().map(|run| (run.start, Run { end: run.end, deliveries, lock: None, batch: None })),
                );
            }
            _ => _ = self.progressed.insert(offsets.start),
        }
    }

    /// Takes over the failures that the subscription has kept for the entry at `first`, which has just been added. A
    /// record that has reached a lower limit with them is delivered one last time, with its true count.
    pub(super) fn restore(&mut self, first: u64, failed: &[FailedRecords]) {
        let Some(end) = self.entries.get(&first).map(|entry| entry.end) else { return };
        for FailedRecords { indexes, failures } in failed {
            let [from, to] = [indexes.start, indexes.end].map(|index| end.min(first + u64::from(index)));
            self.split_at(from);
            self.split_at(to);
            let deliveries = (*failures).min(MAX_FAILURES) as u16;
            self.runs.range_mut(from..to).for_each(|(_, run)| run.deliveries = run.deliveries.max(deliveries));
        }
    }

    /// Returns the failures in the entries of which records have been released since the last call.
    pub(super) fn take_failures(&mut self) -> Vec<(Id, Vec<FailedRecords>)> {
        let report = |first: u64| {
            let Entry { id, end, .. } = self.entries.get(&first)?;
            let mut all: Vec<FailedRecords> = Vec::new();
            for (start, run) in self.runs.range(first..*end) {
                let indexes = (start - first) as u32..(run.end - first) as u32;
                let failures = u32::from(run.deliveries - u16::from(run.lock.is_some()));
                match all.last_mut() {
                    // The records between the two have finished, so their count does not matter.
                    Some(last) if last.failures == failures => last.indexes.end = indexes.end,
                    _ => all.push(FailedRecords { indexes, failures }),
                }
            }
            all.retain(|records| records.failures > 0);
            Some((id.clone(), all))
        };
        std::mem::take(&mut self.released).into_iter().filter_map(report).collect()
    }

    /// Accounts for a dispatched message that is not a record of its own.
    pub(super) fn skip_message(&mut self) {
        self.permits -= 1;
    }

    /// Locks the oldest available records, and subtracts them from `allowance`.
    pub(super) fn acquire(&mut self, lock: Lock, allowance: &mut Allowance) -> Vec<Acquired> {
        let (mut acquired, mut from, mut entry_end) = (Vec::new(), 0, 0);
        // The batch of the first record if that must come in a small part, and the room that is left in the part.
        let mut part: Option<(Batch, u64)> = None;
        while self.locked < self.limits.locks
            && let Some((&start, &run)) = self.runs.range(from..).find(|(_, run)| run.lock.is_none())
        {
            let mut room = match allowance.mode {
                AcquireMode::BatchOptimized => self.limits.locks - self.locked,
                AcquireMode::RecordLimit if allowance.records == 0 => break,
                AcquireMode::RecordLimit => allowance.records.min(self.limits.locks - self.locked),
            };
            let batch = run.batch.unwrap_or(Batch { first: start, records: run.end - start });
            let size = self.limits.part_size(run.deliveries, batch.records);
            if acquired.is_empty() {
                part = size.map(|size| (batch, size));
            }
            match part {
                Some((own, left)) if own == batch && left > 0 && (acquired.is_empty() || size != Some(1)) => {
                    room = room.min(left);
                }
                None if size.is_none() => {}
                Some(_) | None => break,
            }
            if start >= entry_end {
                if allowance.is_used_up() {
                    break;
                }
                let (_, entry) = self.entry_of(start);
                entry_end = entry.end;
                allowance.bytes = allowance.bytes.saturating_sub(entry.bytes);
            }
            let (end, deliveries) = (run.end.min(start + room), run.deliveries + 1);
            // The rest of a run that has failed elsewhere belongs to the same batch.
            let batch = run.batch.or(part.map(|(own, _)| own));
            self.runs.insert(start, Run { batch, ..run });
            self.split_at(end);
            self.runs.insert(start, Run { end, deliveries, lock: Some(lock), batch });
            part = part.map(|(own, left)| (own, left - (end - start)));
            self.locked += end - start;
            allowance.records = allowance.records.saturating_sub(end - start);
            acquired.push(Acquired { offsets: start..end, deliveries });
            from = end;
        }
        self.form_batch(&acquired);
        acquired
    }

    /// Makes one batch of the acquired records that have none.
    fn form_batch(&mut self, acquired: &[Acquired]) {
        let is_new = |one: &&Range<u64>| self.runs[&one.start].batch.is_none();
        let new = Vec::from_iter(acquired.iter().map(|one| &one.offsets).filter(is_new));
        let records = new.iter().map(|offsets| offsets.end - offsets.start).sum();
        let batch = new.first().map(|offsets| Batch { first: offsets.start, records });
        for offsets in new {
            self.runs.entry(offsets.start).and_modify(|run| run.batch = batch);
        }
    }

    /// Applies all verdicts, or none if `holder` has not locked all of the records. The ranges must not overlap.
    pub(super) fn settle(&mut self, holder: u64, verdicts: &[(Range<u64>, Verdict)]) -> Result<(), NotLocked> {
        if !verdicts.iter().all(|(offsets, _)| self.is_locked_by(holder, offsets)) {
            return Err(NotLocked);
        }
        for (offsets, verdict) in verdicts {
            self.split_at(offsets.start);
            self.split_at(offsets.end);
            let starts: Vec<u64> = self.runs.range(offsets.clone()).map(|(start, _)| *start).collect();
            starts.into_iter().for_each(|start| self.apply(start, *verdict));
        }
        Ok(())
    }

    /// Releases the records whose locks have ended, because they have expired or their holder has left. Returns whether
    /// there were any.
    pub(super) fn release_if(&mut self, has_ended: impl Fn(Lock) -> bool) -> bool {
        let ended = self.runs.iter().filter(|(_, run)| run.lock.is_some_and(&has_ended));
        let starts: Vec<u64> = ended.map(|(start, _)| *start).collect();
        starts.iter().for_each(|start| self.apply(*start, Verdict::Release));
        !starts.is_empty()
    }

    /// Returns the entries of which records have finished since the last call.
    pub(super) fn take_progress(&mut self) -> Vec<Progress<Id>> {
        let report = |first: u64| {
            let Entry { id, end, .. } = &self.entries[&first];
            let unfinished = self.runs.range(first..*end).map(|(start, run)| *start..run.end).collect();
            let progress = Progress { id: id.clone(), offsets: first..*end, unfinished };
            if progress.unfinished.is_empty() {
                self.entries.remove(&first);
            }
            progress
        };
        std::mem::take(&mut self.progressed).into_iter().map(report).collect()
    }

    /// Returns how many more records to request from the subscription.
    pub(super) fn take_permits(&mut self) -> Option<u32> {
        let room = self.limits.locks.saturating_sub(self.unfinished) as i64;
        let more = room - self.permits;
        // Small requests are worth it only if the subscription would otherwise stand still.
        if room == 0 || (self.permits > 0 && more < self.limits.locks as i64 / 4) {
            return None;
        }
        self.permits = room;
        u32::try_from(more).ok()
    }

    /// The stored size of the entries from which records can be acquired, counted no further than `enough`.
    pub(super) fn available_bytes(&self, enough: usize) -> usize {
        let (mut bytes, mut entry_end) = (0, 0);
        for (&start, _) in self.runs.iter().filter(|(_, run)| run.lock.is_none()) {
            if bytes >= enough || self.locked >= self.limits.locks {
                break;
            }
            if start >= entry_end {
                let (_, entry) = self.entry_of(start);
                (bytes, entry_end) = (bytes + entry.bytes, entry.end);
            }
        }
        bytes
    }

    /// Returns the first of the unfinished records among `offsets`, and their number.
    pub(super) fn unfinished_in(&self, offsets: Range<u64>) -> (Option<u64>, u64) {
        let parts =
            self.runs.range(..offsets.end).map(|(start, run)| offsets.start.max(*start)..offsets.end.min(run.end));
        let mut parts = parts.filter(|part| !part.is_empty()).peekable();
        (parts.peek().map(|part| part.start), parts.map(|part| part.end - part.start).sum())
    }

    fn entry_of(&self, offset: u64) -> (u64, &Entry<Id>) {
        let (first, entry) = self.entries.range(..=offset).next_back().expect("every run lies within an entry");
        (*first, entry)
    }

    fn is_locked_by(&self, holder: u64, offsets: &Range<u64>) -> bool {
        let mut next = offsets.start;
        while next < offsets.end {
            match self.runs.range(..=next).next_back() {
                Some((_, run)) if run.end > next && run.lock.is_some_and(|lock| lock.holder == holder) => {
                    next = run.end
                }
                _ => return false,
            }
        }
        true
    }

    /// Makes `offset` the start of a run if it lies inside one.
    fn split_at(&mut self, offset: u64) {
        if let Some((_, run)) = self.runs.range_mut(..offset).next_back().filter(|(_, run)| run.end > offset) {
            let rest = *run;
            run.end = offset;
            self.runs.insert(offset, rest);
        }
    }

    /// Ends or renews the lock on the run that begins at `start`.
    fn apply(&mut self, start: u64, verdict: Verdict) {
        let Some(run) = self.runs.get_mut(&start) else { return };
        let Some(lock) = run.lock.take() else { panic!("the records from offset {start} on are not locked") };
        let records = run.end - start;
        self.locked -= records;
        match verdict {
            Verdict::Renew { until } => {
                run.lock = Some(Lock { until, ..lock });
                self.locked += records;
            }
            Verdict::Unsent => run.deliveries -= 1,
            Verdict::Release if run.deliveries < self.limits.deliveries => {
                let (first, _) = self.entry_of(start);
                self.released.insert(first);
            }
            Verdict::Release | Verdict::Finish => {
                self.runs.remove(&start);
                self.unfinished -= records;
                let (first, _) = self.entry_of(start);
                self.progressed.insert(first);
            }
        }
    }
}
