//! Thinning: a ledger of which little is wanted is replaced by its remainder.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{EntryId, LedgerId};
use bytes::Bytes;
use cluster_version::ClusterVersion::V0_5;
use managed_ledger::detached::{Unlisted, examine_remainder};
use managed_ledger::discarding::Gate;
use managed_ledger::formats::{LedgerInfo, ManagedLedgerInfo};
use managed_ledger::{
    Ack, Carrying, CursorId, Effect, Effects, Entry, InitialPosition, ManagedLedger, ManagedLedgerConfig, NewCursor,
    NewEntry, Position, READ_BY_OFFSET, Read, ReadLimit, Retention, StoreSettings, audit,
};
use prost::Message;
use pulsar_proto::transaction::{Outcome, TxnId, marker};

use crate::fixture::{Driver, Fixture, NAME, block_on};

/// The log has two closed ledgers of this many entries, and a third with one.
const PER_LEDGER: usize = 12;
const ALL: usize = 2 * PER_LEDGER + 1;

/// What the cursor wants at first, and later.
const HALF: [usize; 8] = [0, 1, 3, 6, 7, 9, 13, 22];
const FEW: [usize; 3] = [1, 7, 22];

/// A log with the durable cursor `s`, which allows gaps.
struct Log {
    fixture: Fixture,
    ml: ManagedLedger,
    driver: Driver,
    published: Vec<Entry>,
}

impl Log {
    fn new() -> Log {
        Log::with(|number| vec![number as u8; 24 << 10].into())
    }

    fn with(payload_of: impl Fn(usize) -> Bytes) -> Log {
        let config = ManagedLedgerConfig {
            max_entries_per_ledger: PER_LEDGER as u64,
            min_rollover_time: Duration::ZERO,
            ..ManagedLedgerConfig::default()
        };
        let fixture = Fixture::new(1, config);
        let mut log = Log { ml: fixture.open(), fixture, driver: Driver::default(), published: Vec::new() };
        log.create_cursor("s", true);
        log.ml.allow_gaps_of(log.cursor("s"));
        for payload in (0..ALL).map(payload_of) {
            let entry = NewEntry { payload_crc: crc32c::crc32c(&payload), payload, messages: 1, token: 0 };
            log.act(|ml, now, out| ml.add(now, entry, out));
        }
        log.reopen();
        log.published = log.read_all();
        assert_eq!(log.published.len(), ALL);
        log
    }

    /// Takes the log over without a close, as after a crash.
    fn reopen(&mut self) {
        (self.ml, self.driver) = (self.fixture.open(), Driver::default());
        self.ml.allow_gaps_of(self.cursor("s"));
    }

    fn act(&mut self, act: impl FnOnce(&mut ManagedLedger, managed_ledger::Now, &mut Effects)) {
        let mut out = Effects::new();
        act(&mut self.ml, self.fixture.now, &mut out);
        self.driver.take(&mut out);
        self.driver.settle(&mut self.fixture, &mut self.ml);
    }

    fn cursor(&self, name: &str) -> CursorId {
        self.ml.cursor_named(name).unwrap()
    }

    fn create_cursor(&mut self, name: &str, durable: bool) {
        let (name, initial) = (name.to_owned(), InitialPosition::Earliest);
        let new = NewCursor { name, initial, durable, properties: vec![], cursor_properties: vec![] };
        self.act(|ml, now, out| ml.create_cursor(now, new, 0, out));
    }

    fn ack_all_but(&mut self, name: &str, wanted: &[usize]) {
        let cursor = self.cursor(name);
        for number in (0..ALL).filter(|number| !wanted.contains(number)) {
            let ack = Ack::Individual { position: self.published[number].position, remaining: Vec::new() };
            self.act(|ml, now, out| ml.ack(now, cursor, &ack, None, out));
        }
    }

    /// Lets the carrier look once, and leaves its tasks to the caller.
    fn look(&mut self) {
        self.fixture.advance_clock(40_000);
        self.driver.tick(&self.fixture, &mut self.ml);
    }

    fn pass(&mut self) {
        for _ in 0..4 {
            self.look();
            self.driver.settle(&mut self.fixture, &mut self.ml);
        }
    }

    fn read_all(&mut self) -> Vec<Entry> {
        let mut all: Vec<Entry> = Vec::new();
        loop {
            let from = all.last().map_or(Position::EARLIEST, |last| last.position.next_entry());
            let mut read = Read::AtEnd;
            self.ml.forget_reader(1);
            self.act(|ml, _, out| read = ml.read(1, from, ReadLimit { max_entries: 2, max_bytes: usize::MAX }, out));
            let result = |effect| if let Effect::EntriesRead { result, .. } = effect { Some(result) } else { None };
            all.extend(match read {
                Read::AtEnd => return all,
                Read::Ready(entries) => entries,
                Read::Pending => self.driver.seen.drain(..).find_map(result).unwrap().unwrap(),
            });
        }
    }

    /// Reads the log, checks that its entries are unchanged, and returns their numbers.
    fn numbers(&mut self) -> Vec<usize> {
        let read = self.read_all();
        assert_eq!(read.len() as u64, self.ml.stats().entries);
        Vec::from_iter(read.iter().map(|entry| self.published.iter().position(|one| one == entry).unwrap()))
    }

    fn unacked(&self, name: &str) -> Vec<usize> {
        let positions = Vec::from_iter((1..).map_while(|n| self.ml.nth_unacked(self.cursor(name), n)));
        assert_eq!(positions.len() as u64, self.ml.backlog_entries(self.cursor(name)));
        Vec::from_iter(positions.iter().map(|at| self.published.iter().position(|one| one.position == *at).unwrap()))
    }

    fn listed(&self) -> Vec<LedgerInfo> {
        block_on(ManagedLedger::stored(&*self.fixture.context.metadata, NAME)).unwrap().unwrap().info.ledger_info
    }

    /// The ledgers of messages and remainders on bookies.
    fn on_bookies(&self) -> Vec<i64> {
        let ledgers = &self.fixture.context.ledgers;
        let is_of_cursor =
            |ledger| block_on(ledgers.metadata(ledger)).unwrap().unwrap().custom_text("pulsar/cursor").is_some();
        Vec::from_iter(block_on(ledgers.list()).unwrap().into_iter().filter(|id| !is_of_cursor(*id)).map(|id| id.0))
    }

    fn unnamed(&self) -> Vec<i64> {
        let named = Vec::from_iter(self.listed().iter().map(LedgerInfo::stored_in));
        Vec::from_iter(self.on_bookies().into_iter().filter(|ledger| !named.contains(ledger)))
    }

    fn is_readable_by_others(&self) -> bool {
        ManagedLedgerInfo::decode(self.fixture.get(&format!("/managed-ledgers/{NAME}"))).is_ok()
    }

    fn configure(&mut self, change: impl FnOnce(&mut ManagedLedgerConfig)) {
        change(Arc::make_mut(&mut self.fixture.context.config));
        self.ml.set_config(self.fixture.context.config.clone());
    }
}

/// The last entry stays in its ledger.
fn with_last(numbers: &[usize]) -> Vec<usize> {
    [numbers, &[ALL - 1]].concat()
}

#[test]
fn a_crash_at_any_write_loses_and_reorders_nothing() {
    // The first ledger is thinned twice, and the second once.
    let later = [1, 7, 13, 22];
    for is_paged in [false, true] {
        for writes in 0.. {
            let mut log = Log::new();
            log.configure(|config| config.list.max_node_bytes = is_paged.then_some(60));
            *log.fixture.store.writes_left.lock() = writes;
            for wanted in [&HALF[..], &later] {
                log.ack_all_but("s", wanted);
                log.pass();
            }
            let has_survived = std::mem::replace(&mut *log.fixture.store.writes_left.lock(), u64::MAX) > 0;

            log.reopen();
            let (numbers, unacked) = (log.numbers(), log.unacked("s"));
            assert!(numbers.is_sorted() && unacked.iter().all(|one| numbers.contains(one)), "after {writes} writes");
            assert!(later.iter().all(|one| unacked.contains(one)), "{unacked:?} after {writes} writes");
            log.ack_all_but("s", &later);
            log.pass();
            assert_eq!((log.numbers(), log.unacked("s")), (with_last(&later), later.into()), "after {writes} writes");
            let listed = log.listed();
            for ledger in log.unnamed().into_iter().filter(|id| listed.iter().all(|info| info.ledger_id != *id)) {
                let found = block_on(examine_remainder(&log.fixture.context, &listed, ledger)).unwrap();
                assert_eq!(found, Unlisted::Garbage, "after {writes} writes");
            }
            assert!(!log.on_bookies().contains(&log.published[0].position.ledger.0), "after {writes} writes");
            if has_survived {
                assert_eq!(log.unnamed(), [0; 0]);
                assert!(writes >= 12, "only {writes} writes were tried");
                break;
            }
        }
    }
}

#[test]
fn a_thinned_log_counts_seeks_verifies_and_ends_like_any_other() {
    let mut log = Log::new();
    log.ack_all_but("s", &HALF);
    log.pass();
    assert_eq!((log.numbers(), log.is_readable_by_others()), (with_last(&HALF), false));
    assert!(log.ml.stats().bytes < 10 * (24 << 10), "{:?}", log.ml.stats());
    for info in log.listed() {
        let check =
            block_on(audit::check_ledger(&log.fixture.context, NAME, &StoreSettings::default(), info.ledger_id, 0));
        assert_eq!(check.map(|check| (check.damage, check.unchecked)), Ok((vec![], vec![])));
    }

    let (cursor, removed) = (log.cursor("s"), log.published[5].position);
    let mark_delete = log.ml.preceding(removed);
    log.act(|ml, now, out| ml.reset_cursor(now, cursor, mark_delete, Some(1), out));
    log.reopen();
    assert_eq!(log.unacked("s"), with_last(&HALF[3..]));
    log.ack_all_but("s", &[]);
    assert_eq!(log.ml.mark_delete(log.cursor("s")), Some(log.ml.last_confirmed()));
    log.pass();
    assert_eq!((log.numbers(), log.unnamed(), log.is_readable_by_others()), (vec![], vec![], true));
}

#[test]
fn remainders_are_deleted_with_their_log() {
    let mut log = Log::new();
    log.ack_all_but("s", &FEW);
    log.pass();
    assert_eq!(log.listed().iter().filter(|info| info.remainder.is_some()).count(), 2);
    block_on(ManagedLedger::delete(&log.fixture.context, NAME)).unwrap();
    assert_eq!(log.on_bookies(), [0; 0]);
}

#[test]
fn a_cursor_that_goes_back_during_the_copy_keeps_the_ledger_whole() {
    let mut log = Log::new();
    log.ack_all_but("s", &FEW);
    let is_copying = (0..4).any(|_| {
        log.driver.settle(&mut log.fixture, &mut log.ml);
        log.look();
        format!("{:?}", log.driver.tasks).contains("Carry")
    });
    assert!(is_copying, "{:?}", log.driver.tasks);
    let cursor = log.cursor("s");
    log.act(|ml, now, out| ml.reset_cursor(now, cursor, Position::EARLIEST, None, out));
    log.pass();
    assert_eq!((log.numbers(), log.unnamed()), (Vec::from_iter(0..ALL), vec![]));
}

#[test]
fn a_read_that_began_before_the_thinning_follows_the_entries() {
    let mut log = Log::new();
    let ledger = log.published[0].position.ledger;
    let mut stale = Vec::new();
    for wanted in [&HALF[..], &FEW] {
        stale.push(log.ml.locations([ledger]));
        log.ack_all_but("s", wanted);
        log.pass();
    }
    for locations in stale {
        let read = block_on(locations.read(&log.fixture.context, ledger, EntryId(0), EntryId(11), usize::MAX));
        assert!(read.unwrap() == [1, 7].map(|number| log.published[number].clone()));
    }
}

#[test]
fn a_lost_remainder_stops_its_readers_and_one_that_a_node_lacks_is_no_garbage() {
    let mut log = Log::new();
    let outdated = log.listed();
    log.ack_all_but("s", &FEW);
    log.pass();
    let thinned = log.listed().remove(0);
    let found = block_on(examine_remainder(&log.fixture.context, &outdated, thinned.stored_in())).unwrap();
    assert_eq!(found, Unlisted::Detached(Box::new(LedgerInfo { timestamp: None, ..thinned.clone() })));

    block_on(log.fixture.context.ledgers.delete(LedgerId(thinned.stored_in()))).unwrap();
    log.reopen();
    log.pass();
    assert!(log.unacked("s").contains(&1));
    let (locations, at) = (log.ml.locations([LedgerId(thinned.ledger_id)]), log.published[1].position);
    assert!(
        block_on(locations.read(&log.fixture.context, at.ledger, at.entry, at.entry, 0)).unwrap_err().lost().is_some()
    );
}

#[test]
fn what_keeps_a_ledger_whole() {
    type Prepare = fn(&mut Log);
    let of_both = with_last(&[1, 4, 7, 13, 22]);
    let cases: [(&str, Prepare, Vec<usize>); 10] = [
        ("nothing", |_| {}, with_last(&FEW)),
        ("retention", |log| log.configure(|config| config.retention = Retention::from_policy(60, -1)), vec![]),
        ("the policy", |log| log.configure(|config| config.carrying = Carrying::Never), vec![]),
        ("doubt", |log| log.ml.set_gate(gate_in_doubt(), &Arc::default()), vec![]),
        ("an older broker", |log| log.fixture.context.ledgers.compatibility().note_oldest_broker(V0_5), vec![]),
        ("a reader", |log| log.create_cursor("reader", false), vec![]),
        ("a resuming reader", |log| log.ml.keep_after(Position::EARLIEST, Retention::from_policy(-1, -1)), vec![]),
        (
            "readers by offset",
            |log| {
                log.act(|ml, _, out| {
                    assert!(ml.change_properties(&[(READ_BY_OFFSET.into(), Some("true".into()))], 0, out))
                })
            },
            vec![],
        ),
        (
            "a cursor that has not asked",
            |log| {
                log.create_cursor("other", true);
                log.ack_all_but("other", &[4, 13]);
            },
            vec![],
        ),
        (
            "a cursor whose namespace has asked",
            |log| {
                log.configure(|config| config.carrying = Carrying::Always);
                log.create_cursor("other", true);
                log.ack_all_but("other", &[4, 13]);
            },
            of_both,
        ),
    ];
    for (case, prepare, left) in cases {
        let mut log = Log::new();
        prepare(&mut log);
        log.ack_all_but("s", &FEW);
        log.pass();
        assert_eq!(log.numbers(), if left.is_empty() { Vec::from_iter(0..ALL) } else { left }, "{case}");
    }
}

#[test]
fn a_ledger_with_the_marker_of_a_transaction_stays_whole() {
    let commit = marker(TxnId { coordinator: 1, sequence: 2 }, Outcome::Committed, 0).into_bytes();
    let mut log = Log::with(|number| if number == 5 { commit.clone() } else { vec![number as u8; 24 << 10].into() });
    log.ack_all_but("s", &FEW);
    log.pass();
    assert_eq!(log.numbers(), with_last(&Vec::from_iter((0..PER_LEDGER).chain([22]))));
}

#[expect(clippy::disallowed_methods, reason = "the test stands for the topic")]
fn gate_in_doubt() -> Gate {
    Gate::in_doubt_if(true)
}
