//! Measures the cost of a backlog that is spread over many ledgers and segments: memory, time to open the log, and time
//! to read one ledger.
//!
//! Run `cargo run --release -p bookie --example many_ledgers -- FOLDER [LEDGERS] [SEGMENTS]`. Each segment is just
//! large enough for one small entry of each ledger, so there are as many segments as in a far larger log.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a tool for developers")]

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use bookie::{BookieConfig, BookieStateMachine, Priority, Request};
use bookkeeper_proto::{AddDone, AddOp, AddSink, EnsembleSlotId, EntryBuf, EntryHeader, EntryId, LedgerId, MasterKey};
use disk::{BLOCK, RealDisk};

const ENTRY_BYTES: usize = 100;
/// The size of an entry on disk, with its record head and its share of the index.
const STORED_BYTES: u64 = 200;

struct ExpectSuccess;

impl AddSink for ExpectSuccess {
    fn added(&self, done: Vec<AddDone>) {
        assert!(done.iter().all(|one| one.result.is_ok()), "the adds succeed");
    }
}

fn main() {
    let mut args = std::env::args().skip(1);
    let folder =
        PathBuf::from(args.next().expect("usage: many_ledgers FOLDER [LEDGERS] [SEGMENTS]")).join("many-ledgers");
    let mut number = |default| args.next().map_or(default, |given| given.parse::<i64>().expect("a number"));
    let (ledgers, entries) = (number(5000), number(1000));
    let segment_bytes = (ledgers as u64 * STORED_BYTES).next_multiple_of(BLOCK as u64).max(64 << 10);
    let open = || {
        let config = BookieConfig { segment_bytes, ..BookieConfig::default() };
        BookieStateMachine::open(config, Arc::new(RealDisk::open(&folder).unwrap())).unwrap().0
    };

    let (mut bookie, empty_bytes) = (open(), resident_bytes());
    let sink: Arc<dyn AddSink> = Arc::new(ExpectSuccess);
    for entry in 0..entries {
        bookie.commit((0..ledgers).map(|ledger| Request::Add {
            op: op(ledger, entry),
            priority: Priority::Normal,
            sink: sink.clone(),
        }));
    }
    let segments = bookie.reader().stats().segments;
    let each = (resident_bytes() - empty_bytes) as f64 / (ledgers * entries) as f64;
    let summaries = bookie.reader().summary_memory_bytes() as f64 / 1e6;
    println!("{ledgers} ledgers in {segments} segments: {each:.1} bytes of memory for a ledger in a segment");
    println!("summaries and lists of segments take {summaries:.1} MB");
    drop(bookie);

    let began = Instant::now();
    let reader = open().reader();
    println!("opened in {:.0?}", began.elapsed());
    let began = Instant::now();
    for entry in 0..entries {
        reader.read(LedgerId(ledgers / 2), EntryId(entry)).unwrap();
    }
    println!("an entry is read in {:.0?}", began.elapsed() / entries as u32);
    std::fs::remove_dir_all(&folder).unwrap();
}

fn op(ledger: i64, entry: i64) -> AddOp {
    let (ledger, entry, last_add_confirmed) = (LedgerId(ledger), EntryId(entry), EntryId(entry - 1));
    let mut bytes = EntryHeader { ledger, entry, last_add_confirmed, length: 0 }.encode().to_vec();
    bytes.resize(ENTRY_BYTES, 1);
    let bytes = EntryBuf::verbatim(bytes.into()).unwrap();
    AddOp { ledger, entry, key: MasterKey([7; 20]), recovery: false, bytes, owner: 0, slot: EnsembleSlotId(0) }
}

fn resident_bytes() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
    pages.split(' ').nth(1).unwrap().parse::<u64>().unwrap() * 4096
}
