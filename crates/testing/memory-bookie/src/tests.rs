//! Tests of the in-memory bookie. They use no runtime.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake};

use bookkeeper_proto::{Digester, EnsembleSlotId, EntryBuf, EntryHeader};

use super::*;

const LEDGER: LedgerId = LedgerId(7);
const KEY: MasterKey = MasterKey([1; 20]);
const NO_LEDGER: BookieError = BookieError::NoLedger { ledger: LEDGER };

/// Returns the add of an empty entry whose LAC is the entry before it.
fn op(entry: i64) -> AddOp {
    let entry = EntryId(entry);
    let header = EntryHeader { ledger: LEDGER, entry, last_add_confirmed: entry.previous(), length: 0 };
    let bytes = EntryBuf::new(&header, &Digester::Crc32c, &[], Bytes::new(), 0);
    AddOp { ledger: LEDGER, entry, key: KEY, recovery: false, bytes, owner: 0, slot: EnsembleSlotId(0) }
}

fn with_entries(count: i64) -> MemoryBookie {
    let bookie = MemoryBookie::default();
    for entry in 0..count {
        bookie.store(&op(entry)).unwrap();
    }
    bookie
}

/// Returns the output of a future that must not wait.
fn ready<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(output) => output,
        Poll::Pending => panic!("the request waits"),
    }
}

/// Returns the number of entries that a read from `first` on returns.
fn read(bookie: &MemoryBookie, first: i64, max_bytes: usize) -> Result<usize, BookieError> {
    ready(bookie.read(LEDGER, EntryId(first), EntryId(99), max_bytes)).map(|entries| entries.len())
}

/// Records each answered entry and whether it was stored.
#[derive(Default)]
struct Answers(Mutex<Vec<(i64, bool)>>);

impl AddSink for Answers {
    fn added(&self, done: Vec<AddDone>) {
        self.0.lock().extend(done.iter().map(|done| (done.entry.0, done.result.is_ok())));
    }
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}

#[test]
fn a_read_stops_at_the_byte_limit_and_before_a_corrupt_or_lost_entry() {
    let bookie = with_entries(7);
    bookie.corrupt(LEDGER, EntryId(3));
    bookie.lose(LEDGER, EntryId(5));
    let size = op(0).bytes.len();
    for (first, max_bytes, count) in [(0, 0, 1), (0, 2 * size, 2), (0, usize::MAX, 3), (4, usize::MAX, 1)] {
        assert_eq!(read(&bookie, first, max_bytes), Ok(count), "from {first}, {max_bytes} bytes");
    }
    assert!(matches!(read(&bookie, 3, 0), Err(BookieError::Corrupt { .. })));
    assert_eq!(read(&bookie, 5, 0), Err(BookieError::NoEntry { ledger: LEDGER, entry: EntryId(5) }));
    assert_eq!((bookie.requests().reads, bookie.requests().corrupt_reads), (6, 1));
}

#[test]
fn a_fence_needs_the_master_key_and_admits_only_recovery_adds() {
    let bookie = with_entries(2);
    assert_eq!(ready(bookie.fence(LEDGER, MasterKey([2; 20]))), Err(BookieError::Unauthorized { ledger: LEDGER }));
    let last_entry = Some(bookie.store(&op(2)).unwrap());
    assert_eq!(ready(bookie.fence(LEDGER, KEY)), Ok(Fenced { last_add_confirmed: EntryId(1), last_entry }));
    assert_eq!(bookie.store(&op(3)), Err(BookieError::Fenced { ledger: LEDGER }));
    bookie.store(&AddOp { recovery: true, ..op(3) }).unwrap();
    bookie.corrupt(LEDGER, EntryId(3));
    assert_eq!(ready(bookie.fence(LEDGER, KEY)), Ok(Fenced { last_add_confirmed: EntryId(2), last_entry: None }));
}

#[test]
fn the_lac_is_the_highest_of_the_explicit_one_and_those_in_entries() {
    let bookie = with_entries(3);
    for (explicit, expected) in [(0, 1), (2, 2)] {
        let lac = ExplicitLac { ledger: LEDGER, key: KEY, lac: EntryId(explicit), body: Bytes::new() };
        ready(bookie.write_lac(lac)).unwrap();
        assert_eq!(ready(bookie.read_lac(LEDGER)), Ok(EntryId(expected)));
    }
}

#[test]
fn a_refused_add_creates_no_ledger_and_a_deleted_ledger_stays_deleted() {
    let bookie = MemoryBookie::default();
    bookie.set_read_only(true);
    assert!(matches!(bookie.store(&op(0)), Err(BookieError::ReadOnly { .. })));
    assert_eq!(read(&bookie, 0, 0), Err(NO_LEDGER));
    bookie.set_read_only(false);
    bookie.store(&op(0)).unwrap();
    ready(bookie.forget(LEDGER)).unwrap();
    assert_eq!(bookie.store(&op(1)), Err(NO_LEDGER));
    assert_eq!(ready(bookie.fence(LEDGER, KEY)), Err(NO_LEDGER));
    assert_eq!(read(&bookie, 0, 0), Err(NO_LEDGER));
}

#[test]
fn held_adds_are_answered_in_order() {
    let (bookie, answers) = (MemoryBookie::default(), Arc::new(Answers::default()));
    let sink: Arc<dyn AddSink> = answers.clone();
    bookie.hold_adds();
    (0..3).for_each(|entry| bookie.add(op(entry), &sink));
    bookie.release_adds(1);
    assert_eq!((bookie.held_adds(), bookie.stored(LEDGER, EntryId(1))), (2, None));
    bookie.fail_next_adds(1);
    bookie.resume_adds();
    bookie.add(op(3), &sink);
    assert_eq!(*answers.0.lock(), [(0, true), (1, false), (2, true), (3, true)]);
}

#[test]
fn a_waiting_read_is_woken_when_it_can_continue() {
    fn check(block: impl Fn(&MemoryBookie), unblock: impl Fn(&MemoryBookie)) {
        let (bookie, woken) = (with_entries(1), Arc::new(Woken::default()));
        block(&bookie);
        let mut read = bookie.read(LEDGER, EntryId(0), EntryId(0), 0);
        assert!(read.as_mut().poll(&mut Context::from_waker(&woken.clone().into())).is_pending());
        unblock(&bookie);
        assert!(woken.0.load(Ordering::SeqCst));
        assert_eq!(ready(read).unwrap().len(), 1);
    }
    check(|bookie| bookie.hold_reads(LEDGER), MemoryBookie::resume_reads);
    check(MemoryBookie::hang, MemoryBookie::heal);
    check(MemoryBookie::yield_before_requests, |_| {});
}
