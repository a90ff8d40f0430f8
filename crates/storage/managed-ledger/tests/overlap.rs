//! The rollovers of topics and cursors that do not wait for the metadata store.

use std::time::Duration;

use bookkeeper_proto::{LedgerMetadata, LedgersRoot};
use bytes::Bytes;
use managed_ledger::{
    Ack, EarlyRollover, Effect, Effects, InitialPosition, ManagedLedger, ManagedLedgerConfig, NewCursor, NewEntry,
    Position, READ_BY_OFFSET, Retention, RetentionSize, RetentionTime,
};

use crate::fixture::{Driver, Fixture, NAME, block_on};

/// Fills a ledger with two entries, and runs this many of the rollover's tasks: creating, listing and sealing.
fn after_steps(steps: usize) -> (Fixture, ManagedLedger, Driver) {
    let config = ManagedLedgerConfig {
        max_entries_per_ledger: 2,
        min_rollover_time: Duration::ZERO,
        retention: Retention { time: RetentionTime::Unlimited, size: RetentionSize::Unlimited },
        ..ManagedLedgerConfig::default()
    };
    let fixture = Fixture::new(1, config);
    fixture.context.ledgers.allow_overlap(true);
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    (0..2).for_each(|token| assert!(is_confirmed(&fixture, &mut ml, &mut driver, token)));
    (0..steps).for_each(|_| driver.run_task(&fixture, &mut ml, 0));
    (fixture, ml, driver)
}

fn is_confirmed(fixture: &Fixture, ml: &mut ManagedLedger, driver: &mut Driver, token: u64) -> bool {
    driver.add(fixture, ml, token, 1);
    driver.deliver(fixture, ml, usize::MAX);
    driver.seen.drain(..).any(|effect| matches!(effect, Effect::Added { .. }))
}

#[test]
fn adds_go_on_at_every_step_until_the_next_owner_recovers_them() {
    for (steps, is_answer_lost) in [(0, false), (1, false), (1, true), (2, false), (2, true), (3, false)] {
        let (fixture, mut ml, mut driver) = after_steps(steps);
        if is_answer_lost {
            *fixture.store.loses_answers.lock() = true;
            driver.run_task(&fixture, &mut ml, 0);
            *fixture.store.loses_answers.lock() = false;
        }
        (2..9).for_each(|token| assert!(is_confirmed(&fixture, &mut ml, &mut driver, token), "{steps}"));
        let next = fixture.open();
        assert_eq!((next.stats().entries, next.next_index(), next.last_confirmed()), (9, 9, ml.last_confirmed()));
        assert_eq!(next.properties().count(), 0);
        assert!(!is_confirmed(&fixture, &mut ml, &mut driver, 9), "{steps}");
    }
}

#[test]
fn adds_beyond_the_size_of_a_ledger_wait_only_a_second_for_the_next() {
    let config = ManagedLedgerConfig {
        early_rollover: Some(EarlyRollover { bytes: 256 << 10, age: Duration::MAX }),
        retention: Retention { time: RetentionTime::Unlimited, size: RetentionSize::Bytes(1 << 20) },
        ..ManagedLedgerConfig::default()
    };
    let mut fixture = Fixture::new(1, config);
    let (mut ml, mut driver, mut out) = (fixture.open(), Driver::default(), Effects::new());
    for token in 0..3 {
        let payload = Bytes::from(vec![b'a'; 200 << 10]);
        ml.add(fixture.now, NewEntry { payload_crc: crc32c::crc32c(&payload), payload, messages: 1, token }, &mut out);
    }
    for (ms, expected) in [(999, (1, false)), (1, (3, true))] {
        fixture.advance_clock(ms);
        ml.tick(fixture.now, &mut out);
        driver.take(&mut out);
        driver.deliver(&fixture, &mut ml, usize::MAX);
        assert_eq!((ml.stats().entries, ml.next_position().is_some()), expected);
    }
}

#[test]
fn only_a_node_with_two_open_ledgers_has_the_marker() {
    let golden = b"\x1a\x11\x0a\x0fhulse.overlap-1";
    let has_marker = |steps| after_steps(steps).0.get(&format!("/managed-ledgers/{NAME}")).ends_with(golden);
    assert_eq!([1, 2, 3].map(has_marker), [false, true, false]);
}

#[test]
fn offsets_skip_ahead_if_the_first_of_two_open_ledgers_may_have_lost_its_end() {
    // The mark is the first ledger that is certainly whole. The second open ledger is never below it.
    for (mark, next_index) in [(0, 2), (1, 2 + (1 << 40))] {
        let (fixture, mut ml, mut driver) = after_steps(0);
        let mut out = Effects::new();
        assert!(ml.change_properties(&[(READ_BY_OFFSET.to_owned(), Some("true".to_owned()))], 0, &mut out));
        driver.take(&mut out);
        [1, 0, 0].into_iter().for_each(|task| driver.run_task(&fixture, &mut ml, task));
        assert!(fixture.get(&format!("/managed-ledgers/{NAME}")).ends_with(b"hulse.overlap-1"));
        let mark = ml.last_confirmed().ledger.0 + mark;
        fixture.put(&LedgersRoot::default().lost_before(), mark.to_string().into_bytes());
        assert_eq!(fixture.open().next_index(), next_index);
    }
}

#[test]
fn offsets_skip_ahead_once_after_a_ledger_whose_end_is_unknown() {
    let (fixture, mut ml, mut driver) = after_steps(0);
    let mut out = Effects::new();
    assert!(ml.change_properties(&[(READ_BY_OFFSET.to_owned(), Some("true".to_owned()))], 0, &mut out));
    driver.take(&mut out);
    [1, 0, 0].into_iter().for_each(|task| driver.run_task(&fixture, &mut ml, task));
    let path = LedgersRoot::default().ledger(ml.last_confirmed().ledger);
    let mut stored = LedgerMetadata::decode(&fixture.get(&path)).unwrap();
    stored.custom.push(("hulse.end-unknown-1".to_owned(), "true".into()));
    fixture.put(&path, stored.encode().to_vec());
    for _ in 0..2 {
        assert_eq!(fixture.open().next_index(), 2 + (1 << 40));
    }
}

#[test]
fn a_crash_of_the_bookie_ends_the_leader_epoch_and_skips_nothing() {
    let (fixture, mut ml, mut driver) = after_steps(0);
    let mut out = Effects::new();
    assert!(ml.change_properties(&[(READ_BY_OFFSET.to_owned(), Some("true".to_owned()))], 0, &mut out));
    driver.take(&mut out);
    [1, 0, 0].into_iter().for_each(|task| driver.run_task(&fixture, &mut ml, task));
    fixture.put("/ledgers/underreplication/hulse-crashed-before-1", b"1000000".to_vec());
    fixture.put("/kafka/leader-epoch-1", b"2000000000".to_vec());
    let next = fixture.open();
    assert_eq!((next.next_index(), next.property("hulse.truncations-1")), (2, Some("2000000001:2")));
    assert_eq!(fixture.get("/kafka/leader-epoch-1"), "2000000001");
}

#[test]
fn a_stored_node_with_two_open_ledgers_is_recovered() {
    let (fixture, mut ml, mut driver) = after_steps(2);
    assert!(is_confirmed(&fixture, &mut ml, &mut driver, 2));
    let (path, golden) = (format!("/managed-ledgers/{NAME}"), include_bytes!("golden/overlap-1"));
    assert_eq!(fixture.get(&path), Bytes::from_static(golden));
    let next = fixture.open();
    assert_eq!(Vec::from_iter(next.stats().ledgers.iter().map(|ledger| ledger.entries)), [2, 1, 0]);
    assert_eq!((next.next_index(), next.properties().count()), (3, 0));
}

#[test]
fn after_a_failed_write_the_unused_ledger_exists_as_long_as_it_is_listed() {
    for steps in 1..=5 {
        let (mut fixture, mut ml, mut driver) = after_steps(1);
        driver.add(&fixture, &mut ml, 2, 1);
        driver.fail_one(&fixture, &mut ml, false);
        (0..steps).for_each(|_| driver.run_task(&fixture, &mut ml, 0));
        if steps == 5 {
            driver.settle(&mut fixture, &mut ml);
            assert_eq!(block_on(fixture.context.ledgers.list()).unwrap().len(), 2);
        }
        assert_eq!(fixture.open().stats().entries, 2);
    }
}

#[test]
fn receipts_go_on_whichever_ledger_the_node_of_a_cursor_names() {
    for is_written in [false, true] {
        let config = ManagedLedgerConfig {
            max_entries_per_cursor_ledger: 1,
            max_ranges_per_cursor_entry: 2,
            ..ManagedLedgerConfig::default()
        };
        let mut fixture = Fixture::new(1, config);
        fixture.context.ledgers.allow_overlap(true);
        let (mut ml, mut driver, mut out) = (fixture.open(), Driver::default(), Effects::new());
        let (name, initial) = ("s".to_owned(), InitialPosition::Earliest);
        let new = NewCursor { name, initial, durable: true, properties: vec![], cursor_properties: vec![] };
        ml.create_cursor(fixture.now, new, 0, &mut out);
        driver.take(&mut out);
        (0..30).for_each(|token| driver.add(&fixture, &mut ml, token, 1));
        driver.settle(&mut fixture, &mut ml);
        let cursor = ml.cursor_named("s").unwrap();
        for step in 0..=10 {
            if step == 10 {
                *fixture.store.loses_answers.lock() = false;
                let next = fixture.open();
                assert_eq!(next.backlog_entries(next.cursor_named("s").unwrap()), 20);
            }
            let position = Position::new(ml.last_confirmed().ledger.0, 2 * step + 1);
            ml.ack(fixture.now, cursor, &Ack::Individual { position, remaining: vec![] }, Some(7), &mut out);
            driver.take(&mut out);
            // The first ledger is installed, the second is created, and the write that names it gets no answer.
            match step {
                0 => driver.settle(&mut fixture, &mut ml),
                4 => driver.run_task(&fixture, &mut ml, 0),
                6 if is_written => {
                    *fixture.store.loses_answers.lock() = true;
                    driver.run_task(&fixture, &mut ml, 0);
                }
                _ => {}
            }
            while !driver.appends.is_empty() {
                driver.deliver(&fixture, &mut ml, 1);
            }
            let is_receipt = |effect| matches!(effect, Effect::AckDone { token: 7, result: Ok(()) });
            assert_eq!(driver.seen.drain(..).any(is_receipt), step < 10, "{step}");
        }
    }
}
