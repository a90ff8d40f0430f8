//! Plays the plans of many readers on a model of a log, in which the ledgers take turns. Nothing is read.

use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;

use super::*;
use crate::format::RECORD_HEAD_LEN;

const MB: usize = 1 << 20;
const LEDGERS: u64 = 100;
const LOG_BYTES: u64 = 100 << 20;

/// A log in which each ledger has one record in turn, and the state of its readers.
struct Model {
    cache: SpanCache,
    record_bytes: u64,
    /// The entry that each ledger's reader needs next.
    next: Vec<u64>,
    /// What the disk has done, and what readers have got.
    reads: u64,
    read_bytes: u64,
    served_bytes: u64,
    peak_bytes: usize,
}

impl Model {
    fn new(limit_bytes: usize, record_bytes: u64) -> Model {
        let cache = SpanCache::new(limit_bytes);
        let next = vec![0; LEDGERS as usize];
        Model { cache, record_bytes, next, reads: 0, read_bytes: 0, served_bytes: 0, peak_bytes: 0 }
    }

    fn entries(&self) -> u64 {
        LOG_BYTES / LEDGERS / self.record_bytes
    }

    /// Plans the next stretch of a ledger, of up to 128 KB. Returns `false` at its end.
    fn read(&mut self, ledger: u64) -> bool {
        let first = self.next[ledger as usize];
        let count = (128 << 10) / self.record_bytes;
        let record = |entry: u64| Record {
            segment: SegmentId(1),
            location: Location {
                offset: ((entry * LEDGERS + ledger) * self.record_bytes) as u32,
                len: self.record_bytes as u32 - RECORD_HEAD_LEN as u32,
            },
        };
        let records = Vec::from_iter((first..self.entries().min(first + 3 * count)).map(record));
        let (asked, ahead) = records.split_at(records.len().min(count as usize));
        if asked.is_empty() {
            return false;
        }
        let plan =
            self.cache.plan(Stretch { ledger: LedgerId(ledger as i64), first: EntryId(first as i64), asked, ahead });
        for extent in plan.added.iter().chain(plan.extents.iter().filter(|extent| !extent.is_shared())) {
            self.reads += 1;
            self.read_bytes += extent.range.end - extent.range.start;
        }
        self.peak_bytes = self.peak_bytes.max(self.cache.bytes());
        self.served_bytes += plan.entries as u64 * self.record_bytes;
        self.next[ledger as usize] += plan.entries as u64;
        true
    }

    /// Lets these ledgers read to their ends, in a new order in each round. Returns the reads for each MB, and the bytes
    /// read for each byte.
    fn drain(&mut self, ledgers: impl Iterator<Item = u64>) -> (f64, f64) {
        let mut ledgers = Vec::from_iter(ledgers);
        let mut random = SmallRng::seed_from_u64(1);
        while !ledgers.is_empty() {
            ledgers.shuffle(&mut random);
            ledgers.retain(|ledger| self.read(*ledger));
        }
        let served_bytes = self.served_bytes as f64;
        (self.reads as f64 / (served_bytes / 1e6), self.read_bytes as f64 / served_bytes)
    }
}

#[test]
fn readers_of_interleaved_ledgers_share_one_scan_within_the_limit() {
    // The first read of each ledger is not shared, and makes most of the reads.
    for (limit_mb, record_bytes, max_reads_per_mb) in
        [(64, 16_500, 10.0), (64, 1100, 35.0), (16, 1100, 35.0), (16, 150, 40.0)]
    {
        let mut model = Model::new(limit_mb * MB, record_bytes);
        let (reads_per_mb, amplification) = model.drain(0..LEDGERS);
        let case = format!("{record_bytes} in {limit_mb} MB: {reads_per_mb:.1} reads for each MB, {amplification:.2}");
        println!("{case}");
        assert!(reads_per_mb <= max_reads_per_mb && amplification <= 1.2, "{case}");
        assert!(model.peak_bytes <= limit_mb * MB, "{case}");
        assert_eq!(model.cache.bytes(), 0, "{case}");
    }
}

#[test]
fn only_a_reader_with_company_stops_after_a_few_reads() {
    let mut model = Model::new(64 * MB, 1100);
    for ledger in [0, 0, 50] {
        model.read(ledger);
    }
    assert_eq!([model.next[0], model.next[50]], [2 * 119, MAX_READS as u64]);
}

#[test]
fn what_nobody_wants_is_not_read() {
    for (ledgers, record_bytes) in [(0..1, 16_500), (0..33, 16_500), (0..33, 1100)] {
        let (_, amplification) = Model::new(64 * MB, record_bytes).drain(ledgers.clone());
        assert!(amplification <= 1.3, "{ledgers:?} of {record_bytes}: {amplification}");
    }
}

#[test]
fn readers_that_have_gone_do_not_keep_the_cache() {
    let mut model = Model::new(16 * MB, 1100);
    for _ in 0..3 {
        (0..LEDGERS).for_each(|ledger| assert!(model.read(ledger)));
    }
    model.drain(10..LEDGERS);
    // They have marked 26 MB of the log, in which the others may have to read each entry by itself.
    assert!(model.reads < 35_000, "{} reads for {} entries", model.reads, LEDGERS * model.entries());
    assert_eq!(model.cache.bytes(), 0);
}

#[test]
fn an_idle_log_releases_the_cache_once_nobody_reads() {
    let mut model = Model::new(16 * MB, 1100);
    model.read(0);
    model.cache.release_if_unused();
    assert!(model.cache.bytes() > 0);
    model.cache.release_if_unused();
    assert_eq!(model.cache.bytes(), 0);
}

#[test]
fn after_a_shared_read_has_failed_each_reader_reads_its_own_records() {
    let mut cache = SpanCache::new(16 * MB);
    let record = |entry: u32| Record { segment: SegmentId(1), location: Location { offset: entry * 3000, len: 1000 } };
    let records = Vec::from_iter((0..30).map(record));
    let mut plan = |first: usize| {
        let (asked, ahead) = records[first..].split_at(10);
        cache.plan(Stretch { ledger: LedgerId(1), first: EntryId(first as i64), asked, ahead })
    };
    plan(0).added[0].load(|| Err(std::io::Error::other("a bad sector")));
    let next = plan(10);
    assert_eq!((next.entries, next.extents.len(), next.extents[0].is_shared()), (10, 1, false));
}

#[test]
fn without_a_cache_each_reader_reads_only_its_records() {
    let mut model = Model::new(MIN_LIMIT_BYTES - 1, 16_500);
    assert_eq!(model.drain(0..LEDGERS).1, 1.0);
    assert_eq!(model.peak_bytes, 0);
}

#[test]
fn a_read_that_is_overtaken_by_the_next_of_its_ledger_leaves_no_marks() {
    let mut cache = SpanCache::new(16 * MB);
    let record =
        |entry: u32| Record { segment: SegmentId(1), location: Location { offset: entry * 50_000, len: 1000 } };
    let records = Vec::from_iter((0..30).map(record));
    for first in [0, 20, 10] {
        let (asked, ahead) = records[first..].split_at(10);
        let plan = cache.plan(Stretch { ledger: LedgerId(1), first: EntryId(first as i64), asked, ahead });
        assert_eq!(plan.entries, 10);
    }
    assert_eq!(cache.bytes(), 0);
}
