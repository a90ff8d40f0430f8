//! Decides which records are written next, what happens when that fails, and when messages are acknowledged. This module
//! does no I/O.
//!
//! One batch is worked on at a time, as a list of tasks, while the next one is gathered.
//!
//! **Invariant:** a record is written only when all earlier ones are written, rejected or discarded, or together with
//! them.
//!
//! **Invariant:** entries are acknowledged whole, in order, and only when each of their records is in the target or in
//! the dead letter topic.
//!
//! **Invariant:** an entry is acknowledged only on the connection that delivered it. Acknowledgements can be lost with a
//! connection. If a later one arrived on the next connection, the broker would deliver an old value of a key again
//! without the new one. So what the broker delivers again always ends with the latest record.

use std::collections::{BTreeMap, VecDeque};

use tokio::time::Instant;

use super::{Batching, Rejection};
use crate::{Error, backoff};

/// The limit on unacknowledged messages beyond two batches. It matters when a function filters most of them out.
const MAX_FURTHER_MESSAGES: usize = 10_000;

/// What the state machine needs to know about a record.
pub(super) trait Item {
    /// Names a partition and the connection that delivered from it.
    type Origin;
    /// The id of a message.
    type Id;

    fn origin(&self) -> Self::Origin;
    fn bytes(&self) -> usize;
    /// Returns why the record cannot be written, if that is known without asking the target.
    fn defect(&self) -> Option<&str>;
}

/// Something for the driver to do. It reports the outcome before it asks for the next task.
pub(super) enum Task<R> {
    Connect,
    Write(Vec<R>),
    DeadLetter(R, String),
}

pub(super) struct Delivery<R: Item> {
    batching: Batching,
    /// How often a record that the target rejects on its own is tried again.
    max_retries: u32,
    /// The records that are in no batch yet.
    waiting: VecDeque<R>,
    /// One for each waiting record. The target is idle while a batch is formed, so that does not touch the records.
    summaries: VecDeque<Summary>,
    waiting_bytes: usize,
    /// What remains to be done for the current batch.
    tasks: VecDeque<Task<R>>,
    is_busy: bool,
    /// The empty list of an earlier batch. The pages of a new one would cost about as much time as decoding its records.
    spare: Vec<R>,
    /// The records of the latest batch. Each new record frees one, so the target does not wait while all are freed.
    written: Vec<R>,
    /// The unacknowledged entries, oldest first.
    entries: VecDeque<Entry<R>>,
    unacknowledged: usize,
    /// The number of records received so far.
    received: u64,
    /// The records below this number are finished.
    finished: u64,
    is_connected: bool,
    /// The number of failures in a row, and the time before which nothing is tried.
    pause: Option<(u32, Instant)>,
    /// How often the first task's only record has been rejected.
    rejections: u32,
    is_draining: bool,
}

struct Summary {
    number: u64,
    due: Instant,
    bytes: usize,
    is_defective: bool,
}

struct Entry<R: Item> {
    origin: R::Origin,
    ids: Vec<R::Id>,
    /// The number after that of its last record.
    end: u64,
}

impl<R: Item> Delivery<R> {
    pub(super) fn new(mut batching: Batching, max_retries: u32) -> Self {
        (batching.max_records, batching.max_bytes) = (batching.max_records.max(1), batching.max_bytes.max(1));
        Delivery {
            batching,
            max_retries,
            waiting: VecDeque::new(),
            summaries: VecDeque::new(),
            waiting_bytes: 0,
            tasks: VecDeque::new(),
            is_busy: false,
            spare: Vec::new(),
            written: Vec::new(),
            entries: VecDeque::new(),
            unacknowledged: 0,
            received: 0,
            finished: 0,
            is_connected: false,
            pause: None,
            rejections: 0,
            is_draining: false,
        }
    }

    /// Returns whether there is room for another entry.
    pub(super) fn wants_input(&self) -> bool {
        self.waiting.len() < self.batching.max_records
            && self.waiting_bytes < self.batching.max_bytes
            && self.unacknowledged < self.batching.max_records.saturating_mul(2).saturating_add(MAX_FURTHER_MESSAGES)
    }

    /// Adds the messages of one entry, and their records, of which there may be any number. Returns whether that can
    /// change what [`settle`](Self::settle) or [`next`](Self::next) return, because they are the first or fill a batch.
    pub(super) fn received(
        &mut self,
        now: Instant,
        origin: R::Origin,
        ids: Vec<R::Id>,
        records: impl Iterator<Item = R>,
    ) -> bool {
        let (is_first, due) = (self.waiting.is_empty(), now + self.batching.max_delay);
        for record in records {
            self.written.truncate(self.written.len().saturating_sub(1));
            let (bytes, is_defective) = (record.bytes(), record.defect().is_some());
            self.waiting_bytes += bytes;
            self.summaries.push_back(Summary { number: self.received, due, bytes, is_defective });
            self.waiting.push_back(record);
            self.received += 1;
        }
        self.unacknowledged += ids.len();
        self.entries.push_back(Entry { origin, ids, end: self.received });
        is_first || !self.wants_input()
    }

    /// Frees the memory that only a further batch would use.
    pub(super) fn shrink(&mut self) {
        (self.spare, self.written) = (Vec::new(), Vec::new());
        self.waiting.shrink_to_fit();
        self.summaries.shrink_to_fit();
        self.entries.shrink_to_fit();
    }

    /// Stops waiting for batches to fill.
    pub(super) fn drain(&mut self) {
        self.is_draining = true;
    }

    /// Returns whether there are unfinished records besides those of a running task.
    pub(super) fn has_records(&self) -> bool {
        !(self.tasks.is_empty() && self.waiting.is_empty())
    }

    /// Forgets what the broker is going to deliver again, and returns the messages to acknowledge now. It must not be
    /// called during a task.
    pub(super) fn settle(&mut self, is_current: impl Fn(&R::Origin) -> bool) -> Vec<R::Id> {
        assert!(!self.is_busy, "the records of a running task are not finished");
        let before = self.entries.len();
        self.entries.retain(|entry| is_current(&entry.origin));
        if self.entries.len() < before {
            self.discard(|record| is_current(&record.origin()));
        }
        if self.tasks.is_empty() {
            self.finished = self.summaries.front().map_or(self.received, |first| first.number);
        }
        let mut ids = Vec::new();
        while let Some(entry) = self.entries.pop_front_if(|entry| entry.end <= self.finished) {
            ids.extend(entry.ids);
        }
        self.unacknowledged -= ids.len();
        ids
    }

    fn discard(&mut self, is_kept: impl Fn(&R) -> bool) {
        let all = self.waiting.drain(..).zip(self.summaries.drain(..));
        (self.waiting, self.summaries) = all.filter(|(record, _)| is_kept(record)).unzip();
        self.tasks.retain_mut(|task| match task {
            Task::Connect => true,
            Task::Write(records) => {
                records.retain(&is_kept);
                !records.is_empty()
            }
            Task::DeadLetter(record, _) => is_kept(record),
        });
        self.waiting_bytes = self.summaries.iter().map(|summary| summary.bytes).sum();
        self.unacknowledged = self.entries.iter().map(|entry| entry.ids.len()).sum();
        self.rejections = 0;
    }

    /// Returns the next task, or the time at which to ask again if nothing is received before.
    pub(super) fn next(&mut self, now: Instant) -> Result<Task<R>, Option<Instant>> {
        assert!(!self.is_busy, "one task runs at a time");
        if let Some((_, until)) = self.pause.filter(|(_, until)| *until > now) {
            return Err(Some(until));
        }
        if self.is_connected && self.tasks.is_empty() {
            let due = self.summaries.front().ok_or(None::<Instant>)?.due;
            if due > now && self.wants_input() && !self.is_draining {
                return Err(Some(due));
            }
            self.begin_batch();
        }
        self.is_busy = true;
        Ok(if self.is_connected { self.tasks.pop_front().expect("a batch has a task") } else { Task::Connect })
    }

    fn begin_batch(&mut self) {
        let Batching { max_records, max_bytes, .. } = self.batching;
        let (mut count, mut bytes, mut has_defect) = (0, 0, false);
        while let Some(summary) =
            self.summaries.pop_front_if(|next| count == 0 || (count < max_records && bytes + next.bytes <= max_bytes))
        {
            (count, bytes, has_defect) = (count + 1, bytes + summary.bytes, has_defect || summary.is_defective);
        }
        self.waiting_bytes -= bytes;
        let mut records = self.take_waiting(count);
        if has_defect {
            for record in records.extract_if(.., |record| record.defect().is_some()) {
                let reason = record.defect().unwrap_or_default().to_owned();
                self.tasks.push_back(Task::DeadLetter(record, reason));
            }
        }
        if !records.is_empty() {
            self.tasks.push_front(Task::Write(records));
        }
    }

    /// Takes the first records. It moves either those or the others, whichever are fewer.
    fn take_waiting(&mut self, count: usize) -> Vec<R> {
        let mut spare = std::mem::take(&mut self.spare);
        if count < self.waiting.len() - count {
            spare.extend(self.waiting.drain(..count));
            return spare;
        }
        spare.extend(self.waiting.drain(count..));
        std::mem::replace(&mut self.waiting, spare.into()).into()
    }

    /// Reports that a task has succeeded. For a write, `rejected` lists the records that the target does not have.
    pub(super) fn succeeded(&mut self, task: Task<R>, rejected: Vec<Rejection>) {
        self.is_busy = false;
        match task {
            // The delays keep growing while the target accepts connections and fails writes.
            Task::Connect => self.is_connected = true,
            Task::DeadLetter(..) => self.pause = None,
            Task::Write(mut records) => {
                (self.pause, self.rejections) = (None, 0);
                assert!(
                    rejected.iter().all(|one| one.index < records.len()),
                    "a sink rejects only records of its batch"
                );
                let reasons: BTreeMap<_, _> = rejected.into_iter().map(|one| (one.index, one.reason)).collect();
                // From the last to the first, so that a removal moves no record that is still needed.
                for (index, reason) in reasons.into_iter().rev() {
                    self.tasks.push_front(Task::DeadLetter(records.swap_remove(index), reason));
                }
                self.spare = std::mem::replace(&mut self.written, records);
                self.spare.clear();
            }
        }
    }

    pub(super) fn failed(&mut self, now: Instant, task: Task<R>, error: Error) {
        self.is_busy = false;
        match (task, error) {
            (Task::Connect, _) => self.wait(now),
            (task @ Task::DeadLetter(..), _) => {
                self.tasks.push_front(task);
                self.wait(now);
            }
            (task @ Task::Write(_), Error::Unavailable(_)) => {
                self.tasks.push_front(task);
                self.is_connected = false;
                self.wait(now);
            }
            (Task::Write(mut first), Error::Rejected(_)) if first.len() > 1 => {
                self.tasks.push_front(Task::Write(first.split_off(first.len() / 2)));
                self.tasks.push_front(Task::Write(first));
            }
            (task @ Task::Write(_), Error::Rejected(_)) if self.rejections < self.max_retries => {
                self.rejections += 1;
                self.tasks.push_front(task);
                self.wait(now);
            }
            (task @ Task::Write(_), Error::Rejected(reason)) => {
                self.succeeded(task, vec![Rejection { index: 0, reason }]);
            }
        }
    }

    fn wait(&mut self, now: Instant) {
        let failures = self.pause.map_or(0, |(failures, _)| failures).saturating_add(1);
        self.pause = Some((failures, now + backoff::delay(failures)));
    }
}
