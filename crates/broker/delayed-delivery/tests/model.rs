//! Seeded histories of one subscription. Jobs finish in any order or fail, ledgers are corrupted, and the cursor moves
//! backwards. After every step, a new owner takes over a copy of the durable state, as after a crash. Invariants: every
//! entry is delivered, none early, and no ledger leaks.
#![allow(clippy::unwrap_used, reason = "tests may unwrap")]

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::LedgerId;
use bytes::Bytes;
use delayed_delivery::format::{Summary, read_segment};
use delayed_delivery::{Cursor, Delay, Failure, Index, Job, JobResult};
use managed_ledger::Position;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

const LEDGER_ENTRIES: usize = 70;
const BUCKET_ENTRIES: usize = 5;

fn position(index: usize) -> Position {
    Position::new((index / LEDGER_ENTRIES) as i64, (index % LEDGER_ENTRIES) as i64)
}

fn index_of(position: Position) -> usize {
    position.ledger.0 as usize * LEDGER_ENTRIES + (position.entry.0 as usize).min(LEDGER_ENTRIES)
}

/// The state that survives a crash.
#[derive(Clone, Default)]
struct Durable {
    /// When each entry is due.
    log: Vec<u64>,
    acked: BTreeSet<usize>,
    named: BTreeSet<LedgerId>,
    ledgers: BTreeMap<LedgerId, Vec<Bytes>>,
    last_id: i64,
    now_ms: u64,
}

impl Cursor for Durable {
    fn next_unacked(&self, from: Position) -> Position {
        position((index_of(from)..=self.log.len()).find(|index| !self.acked.contains(index)).unwrap())
    }

    fn acked_word(&self, at: Position) -> u64 {
        let [first, end] = [0, 64].map(|more| index_of(Position::new(at.ledger.0, at.entry.0 / 64 * 64 + more)));
        self.acked.range(first..end).fold(0, |word, index| word | 1 << (index - first))
    }
}

#[derive(Default)]
struct Owner {
    durable: Durable,
    index: Index,
    jobs: Vec<Job>,
    answers: Vec<JobResult>,
    read: usize,
    /// The entries sent and not acknowledged.
    held: BTreeSet<usize>,
    sent: Vec<usize>,
    fetched: usize,
    losses: usize,
}

impl Owner {
    fn of(durable: Durable) -> Self {
        Self { index: Index::stored_in(durable.named.clone()), durable, ..Self::default() }
    }

    fn is_settled(&self, entry: usize) -> bool {
        self.durable.acked.contains(&entry) || self.held.contains(&entry)
    }

    fn send(&mut self, entry: usize) {
        assert!(self.durable.log[entry] <= self.durable.now_ms, "{entry} is early");
        assert!(entry < self.read, "{entry} overtakes the reader");
        if !self.is_settled(entry) {
            self.held.insert(entry);
            self.sent.push(entry);
        }
    }

    fn read(&mut self, count: usize) {
        if self.index.blocks_reader() {
            return;
        }
        self.read = index_of(self.index.step_over(position(self.read), &self.durable));
        for entry in (self.read..self.durable.log.len()).take(count) {
            (self.read, self.fetched) = (entry + 1, self.fetched + 1);
            self.index.pass(position(entry));
            match self.durable.log[entry] {
                _ if self.is_settled(entry) || self.index.covers(position(entry)) => {}
                at_ms if at_ms <= self.durable.now_ms => self.send(entry),
                at_ms => self.index.insert(Delay { at_ms, position: position(entry), key_hash: entry as u32 }),
            }
        }
    }

    fn release(&mut self, count: usize) {
        for _ in 0..count {
            let Some(delay) = self.index.take_due(self.durable.now_ms, &self.durable) else { return };
            assert_eq!(delay.key_hash as usize, index_of(delay.position));
            self.send(index_of(delay.position));
        }
    }

    /// Performs a job. With a `fault` the job fails, and the number decides how much of it has taken effect.
    fn perform(&mut self, job: Job, fault: Option<usize>) {
        let durable = &mut self.durable;
        let outcome = fault.map_or(Ok(()), |_| Err(Failure::Transient));
        let takes_effect = fault.is_none_or(|number| number % 2 == 0);
        if takes_effect && matches!(job, Job::RegisterLedger | Job::UnregisterLedgers) {
            durable.named = self.index.ledgers().clone();
        }
        self.answers.push(match job {
            Job::AllocateLedgerId => {
                durable.last_id += 1;
                JobResult::LedgerIdAllocated(outcome.map(|()| LedgerId(durable.last_id)))
            }
            Job::RegisterLedger => JobResult::Registered(outcome),
            Job::UnregisterLedgers => return,
            Job::Write { ledger, mut entries } => {
                entries.truncate(fault.unwrap_or(usize::MAX));
                assert!(durable.ledgers.insert(ledger, entries).is_none());
                JobResult::Written(outcome)
            }
            Job::Open(ledger) => {
                let summary = durable.ledgers.get(&ledger).and_then(|entries| Summary::read(entries.last()?).ok());
                JobResult::Opened { ledger, result: outcome.and(summary.ok_or(Failure::Permanent)) }
            }
            Job::Load { ledger, segment } => {
                let delays = durable.ledgers.get(&ledger).and_then(|entries| read_segment(&entries[segment]).ok());
                JobResult::Loaded { ledger, segment, result: outcome.and(delays.ok_or(Failure::Permanent)) }
            }
            Job::Delete(ledger) => {
                durable.ledgers.retain(|other, _| *other != ledger || !takes_effect);
                JobResult::Deleted { ledger, result: outcome }
            }
        });
    }

    fn apply_result(&mut self, done: JobResult) {
        if !self.index.on_job_result(done, &self.durable) {
            (self.read, self.losses) = (0, self.losses + 1);
        }
    }

    fn step(&mut self, rng: &mut StdRng) {
        let durable = &mut self.durable;
        match rng.random_range(0..100) {
            0..10 => durable.log.extend((0..5).map(|_| (durable.now_ms + rng.random_range(0..50)).saturating_sub(10))),
            10..22 => self.read(rng.random_range(1..12)),
            22..32 => self.release(rng.random_range(1..8)),
            32..42 => {
                durable.now_ms += 4;
                self.index.tick(durable);
            }
            42..47 => durable.acked.extend(self.held.extract_if(.., |_| rng.random_bool(0.8))),
            47 => {
                self.index.rewind();
                (self.read, self.held) = (0, BTreeSet::new());
            }
            48 if rng.random() => {
                durable.acked.retain(|_| rng.random());
                self.index.discard();
                (self.read, self.held) = (0, BTreeSet::new());
            }
            49 => {
                // Acknowledgements were not durable, or another broker has moved the cursor back.
                durable.acked.retain(|_| rng.random());
                *self = Self { losses: self.losses, ..Self::of(durable.clone()) };
            }
            50 => {
                for entry in durable.ledgers.values_mut().flatten().filter(|_| rng.random_bool(0.1)) {
                    entry.truncate(4);
                }
            }
            51..75 if !self.jobs.is_empty() => {
                let job = self.jobs.swap_remove(rng.random_range(0..self.jobs.len()));
                self.perform(job, rng.random_bool(0.1).then(|| rng.random_range(0..10)));
            }
            75.. if !self.answers.is_empty() => {
                let done = self.answers.swap_remove(rng.random_range(0..self.answers.len()));
                self.apply_result(done);
            }
            _ => {}
        }
        self.jobs.extend(self.index.jobs(BUCKET_ENTRIES));
        assert!(
            self.durable.ledgers.keys().all(|ledger| self.durable.named.contains(ledger)),
            "a ledger is not listed in the cursor"
        );
    }

    /// Runs without faults until nothing has happened for longer than any retry pause, and checks that every due entry
    /// was delivered.
    fn settle(&mut self) {
        let mut quiet = 0;
        while quiet < 7 {
            self.read(usize::MAX);
            self.release(usize::MAX);
            self.jobs.extend(self.index.jobs(BUCKET_ENTRIES));
            if self.jobs.is_empty() && self.answers.is_empty() {
                self.index.tick(&self.durable);
                quiet += 1;
            } else {
                quiet = 0;
            }
            std::mem::take(&mut self.jobs).into_iter().for_each(|job| self.perform(job, None));
            std::mem::take(&mut self.answers).into_iter().for_each(|done| self.apply_result(done));
        }
        for (entry, at_ms) in self.durable.log.iter().enumerate() {
            assert!(*at_ms > self.durable.now_ms || self.is_settled(entry), "{entry} is hidden");
        }
    }

    fn finish(&mut self) {
        self.settle();
        self.durable.now_ms += 1000;
        self.settle();
        self.durable.acked.append(&mut self.held);
        self.settle();
        assert!(self.index.is_unused() && self.durable.ledgers.is_empty());
    }
}

#[test]
fn no_crash_loses_an_entry_delivers_it_early_or_leaks_a_ledger() {
    let (mut losses, mut taken_over) = (0, 0);
    for seed in 0..200 {
        println!("seed {seed}");
        let (mut owner, rng) = (Owner::default(), &mut StdRng::seed_from_u64(seed));
        for _ in 0..250 {
            owner.step(rng);
            if seed < 12 {
                taken_over += owner.durable.ledgers.len();
                Owner::of(owner.durable.clone()).finish();
            }
        }
        owner.finish();
        losses += owner.losses;
    }
    assert!(losses > 10 && taken_over > 1000, "{losses} losses and {taken_over} ledgers prove little");
}

#[test]
fn the_next_owner_reads_no_delayed_entry_and_releases_them_in_time_order() {
    let (mut owner, rng) = (Owner::default(), &mut StdRng::seed_from_u64(1));
    for _ in 0..40 {
        owner.durable.log.extend((0..30).map(|n| if n % 3 == 0 { 0 } else { rng.random_range(1..100) }));
        owner.settle();
        owner.durable.acked.append(&mut owner.held);
    }
    let mut next = Owner::of(owner.durable);
    next.settle();
    assert_eq!((next.fetched, next.index.waiting(0), next.index.ledgers().len()), (0, 800, 40));
    let later = next.durable.log.iter().filter(|at_ms| **at_ms > 50).count();
    assert!((later - 40..=later).contains(&next.index.waiting(50)), "each bucket may be off by a segment");
    assert_eq!(next.index.waiting(100), 0, "overdue entries count as backlog");
    next.finish();
    assert!(next.sent.len() == 800 && next.sent.is_sorted_by_key(|entry| (next.durable.log[*entry], *entry)));
}

#[test]
fn the_reader_waits_a_minute_for_buckets_that_cannot_be_opened_however_many() {
    for is_answered in [true, false] {
        let mut owner = Owner::of(Durable { named: (0..200).map(LedgerId).collect(), ..Durable::default() });
        for _ in 0..60 {
            assert!(owner.index.blocks_reader());
            for job in owner.index.jobs(BUCKET_ENTRIES).into_iter().filter(|_| is_answered) {
                owner.perform(job, Some(1));
            }
            std::mem::take(&mut owner.answers).into_iter().for_each(|done| owner.apply_result(done));
            owner.index.tick(&owner.durable);
        }
        assert!(!owner.index.blocks_reader());
    }
}

#[test]
fn buckets_that_overlap_wait_for_each_other() {
    for buckets in [[[1, 2, 3, 4, 5], [0, 8, 9, 10, 11]], [[0, 2, 3, 4, 5], [1, 8, 9, 10, 11]]] {
        let mut owner = Owner::default();
        owner.durable.log = vec![10; 12];
        for entries in buckets {
            let delay = |entry: usize| Delay { at_ms: 10, position: position(entry), key_hash: entry as u32 };
            entries.into_iter().for_each(|entry| owner.index.insert(delay(entry)));
            while let Some(job) = owner.index.jobs(BUCKET_ENTRIES).pop() {
                owner.perform(job, None);
                std::mem::take(&mut owner.answers).into_iter().for_each(|done| owner.apply_result(done));
            }
        }
        owner.index.rewind();
        owner.durable.now_ms = 10;
        assert_eq!(owner.index.step_over(position(0), &owner.durable), position(6));
        assert_eq!(owner.index.first_ms(), None, "2 would overtake 0 or 1");
        owner.settle();
        assert_eq!(owner.sent, [6, 7, 0, 1, 2, 3, 4, 5, 8, 9, 10, 11]);
    }
}
