//! Trimming in the middle of the log, and the small ledgers that go with it.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::time::Duration;

use bytes::Bytes;
use managed_ledger::{Effects, InitialPosition, ManagedLedger, ManagedLedgerConfig, NewCursor, NewEntry, Position};
use pulsar_proto::transaction::{Outcome, TxnId, marker};

use crate::fixture::{Driver, Fixture};

/// A log with one durable cursor.
struct Queue {
    fixture: Fixture,
    ml: ManagedLedger,
}

impl Queue {
    fn new(config: ManagedLedgerConfig) -> Queue {
        let fixture = Fixture::new(1, config);
        let mut queue = Queue { ml: fixture.open(), fixture };
        queue.ml.allow_gaps();
        queue.create_cursor("s", true);
        queue
    }

    fn create_cursor(&mut self, name: &str, durable: bool) {
        let (name, initial, mut out) = (name.to_owned(), InitialPosition::Earliest, Effects::new());
        let new = NewCursor { name, initial, durable, properties: vec![], cursor_properties: vec![] };
        self.ml.create_cursor(self.fixture.now, new, 0, &mut out);
        self.settle(out);
    }

    fn add(&mut self, payload: &Bytes) -> Position {
        let entry = NewEntry { payload: payload.clone(), payload_crc: crc32c::crc32c(payload), messages: 1, token: 0 };
        let mut out = Effects::new();
        self.ml.add(self.fixture.now, entry, &mut out);
        self.settle(out);
        self.ml.last_confirmed()
    }

    fn ack_after(&mut self, held: Position) {
        let (cursor, mut out) = (self.ml.cursor_named("s").unwrap(), Effects::new());
        self.ml.ack_between(self.fixture.now, cursor, held, Position::LATEST, &mut out);
        self.ml.tick(self.fixture.now, &mut out);
        self.settle(out);
    }

    fn settle(&mut self, mut out: Effects) {
        let mut driver = Driver::default();
        driver.take(&mut out);
        driver.settle(&mut self.fixture, &mut self.ml);
    }

    fn entries(&self) -> Vec<u64> {
        self.ml.stats().ledgers.iter().map(|ledger| ledger.entries).collect()
    }
}

#[test]
fn of_the_acknowledged_ledgers_only_those_with_a_marker_and_the_last_one_stay() {
    for is_reopened in [false, true] {
        let mut queue = Queue::new(ManagedLedgerConfig {
            max_entries_per_ledger: 3,
            min_rollover_time: Duration::ZERO,
            ..ManagedLedgerConfig::default()
        });
        // The search needs several reads to reach the marker.
        let plain = Bytes::from(vec![0; 300_000]);
        let commit = marker(TxnId { coordinator: 1, sequence: 2 }, Outcome::Committed, 0).into_bytes();
        queue.ml.expect_markers();
        let added = Vec::from_iter((0..15).map(|number| queue.add(if number == 8 { &commit } else { &plain })));
        if is_reopened {
            queue.ml = queue.fixture.open();
            queue.ml.allow_gaps();
        }
        (0..3).for_each(|_| queue.ack_after(added[0]));
        let kept = Vec::from_iter((0..15).filter(|number: &usize| queue.ml.contains(added[*number])));
        assert_eq!(kept, [0, 1, 2, 6, 7, 8, 12, 13, 14], "{is_reopened}");
    }
}

#[test]
fn small_ledgers_grow_with_the_backlog_come_at_a_limited_rate_and_end_with_a_reader() {
    let (mut queue, large) = (Queue::new(ManagedLedgerConfig::default()), Bytes::from(vec![0; 4 << 20]));
    let added = [(); 9].map(|()| queue.add(&large));
    assert_eq!(queue.entries(), [1, 1, 1, 1, 1, 1, 1, 2, 0]);
    for _ in 0..10 {
        queue.ack_after(added[0]);
        queue.add(&large);
    }
    assert_eq!(queue.entries(), [1, 2]);
    queue.fixture.advance_clock(10_000);
    queue.ack_after(added[0]);
    assert_eq!(queue.entries(), [1, 2, 0]);
    queue.create_cursor("reader", false);
    queue.add(&large);
    assert_eq!(queue.entries(), [1, 2, 1]);
}
