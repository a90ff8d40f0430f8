//! Scenario tests of a managed ledger, each about one guarantee.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::{EntryId, LedgerId};
use futures_util::FutureExt;
use ledger::Quorums;
use managed_ledger::formats::{ManagedCursorInfo, ManagedLedgerInfo, PositionInfo, decode_node};
use managed_ledger::{
    Ack, AddError, CursorError, CursorId, Effect, Effects, InitialPosition, ManagedLedger, ManagedLedgerConfig,
    NewCursor, OpenError, OpenOptions, Position, Read, ReadLimit, Retention, Scanned, TrimKeeps,
};
use metadata::MetadataStore;
use prost::Message;

use crate::fixture::{Driver, Fixture, NAME, block_on};

fn small() -> ManagedLedgerConfig {
    ManagedLedgerConfig { max_entries_per_ledger: 5, min_rollover_time: Duration::ZERO, ..Default::default() }
}

fn settle(fixture: &mut Fixture, ml: &mut ManagedLedger, driver: &mut Driver) -> Vec<String> {
    driver.settle(fixture, ml);
    seen(driver)
}

/// Drains the recorded effects in short form: `+1@0:0#0` is a confirmed add (token, position, index), `!2` a failed
/// add, `?2` an add with an unknown outcome, and `ack 3` a receipt.
fn seen(driver: &mut Driver) -> Vec<String> {
    let brief = |effect: Effect| match effect {
        Effect::Added { token, position, index } => format!("+{token}@{position}#{index}"),
        Effect::AddFailed { token, error: AddError::OutcomeUnknown(_) } => format!("?{token}"),
        Effect::AddFailed { token, .. } => format!("!{token}"),
        Effect::AckDone { token, result: Ok(()) } => format!("ack {token}"),
        Effect::AckDone { token, .. } => format!("no ack {token}"),
        Effect::CursorCreated { result: Ok(id), .. } => format!("cursor {}", id.0),
        Effect::CursorDeleted { result: Ok(()), .. } => "cursor deleted".to_owned(),
        Effect::EntriesRead { reader, result: Ok(entries), .. } => format!("read {reader}: {}", entries.len()),
        Effect::NewEntries => "new".to_owned(),
        Effect::WritesInterrupted { .. } => "interrupted".to_owned(),
        Effect::WritesResumed => "resumed".to_owned(),
        Effect::Fenced { .. } => "fenced".to_owned(),
        Effect::Closed { result: Ok(()), .. } => "closed".to_owned(),
        Effect::Terminated { result: Ok(at), .. } => format!("terminated at {at}"),
        Effect::Found { token, result: Ok(found) } => format!("found {token}: {found:?}"),
        other => format!("{other:?}"),
    };
    driver.seen.drain(..).map(brief).collect()
}

fn cursor(fixture: &mut Fixture, ml: &mut ManagedLedger, driver: &mut Driver, name: &str, durable: bool) -> CursorId {
    let new = NewCursor {
        name: name.to_owned(),
        initial: InitialPosition::Earliest,
        durable,
        properties: vec![("pulsar.replicated.subscription".to_owned(), 1)],
        cursor_properties: vec![],
    };
    let mut out = Effects::new();
    ml.create_cursor(fixture.now, new, 1, &mut out);
    driver.take(&mut out);
    driver.settle(fixture, ml);
    driver.seen.clear();
    ml.cursor_named(name).unwrap()
}

fn ack(fixture: &Fixture, ml: &mut ManagedLedger, driver: &mut Driver, id: CursorId, at: Position, token: Option<u64>) {
    let mut out = Effects::new();
    ml.ack(fixture.now, id, &Ack::Individual { position: at, remaining: vec![] }, token, &mut out);
    driver.take(&mut out);
}

fn add(fixture: &Fixture, ml: &mut ManagedLedger, driver: &mut Driver, tokens: std::ops::Range<u64>) {
    tokens.for_each(|token| driver.add(fixture, ml, token, 1));
}

fn info(fixture: &Fixture) -> ManagedLedgerInfo {
    let node = block_on(fixture.store.get(&format!("/managed-ledgers/{NAME}"))).unwrap().unwrap();
    decode_node(&node.value).unwrap()
}

fn cursor_info(fixture: &Fixture, name: &str) -> ManagedCursorInfo {
    let node = block_on(fixture.store.get(&format!("/managed-ledgers/{NAME}/{name}"))).unwrap().unwrap();
    decode_node(&node.value).unwrap()
}

fn ledger_ids(fixture: &Fixture) -> Vec<i64> {
    info(fixture).ledger_info.iter().map(|ledger| ledger.ledger_id).collect()
}

#[test]
fn a_sequential_reader_finds_its_next_entries_read_ahead() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig { read_bytes: 50, ..ManagedLedgerConfig::default() });
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    (0..20).for_each(|token| driver.add(&fixture, &mut ml, token, 1));
    driver.settle(&mut fixture, &mut ml);
    let limit = ReadLimit { max_entries: 1, max_bytes: usize::MAX };
    // `w`: the reader has to wait; `.`: the entry is there. Each read from the bookie returns one entry.
    let outcome = |entry| {
        let mut out = Effects::new();
        let read = ml.read(1, Position::new(0, entry), limit, &mut out);
        driver.take(&mut out);
        driver.settle(&mut fixture, &mut ml);
        if matches!(read, Read::Pending) { 'w' } else { '.' }
    };
    assert_eq!([0, 1, 2, 3, 4, 19, 17, 18].map(outcome).iter().collect::<String>(), "ww...www");
}

#[test]
fn a_backlog_is_read_once_with_several_reads_in_flight() {
    // The second reader takes all that a read returns at once.
    [7, 1000].into_iter().for_each(read_backlog);
}

fn read_backlog(max_entries: usize) {
    const ENTRIES: i64 = 2000;
    let mut fixture = Fixture::new(1, ManagedLedgerConfig { read_bytes: 2000, ..ManagedLedgerConfig::default() });
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    for token in 0..ENTRIES as u64 {
        driver.add(&fixture, &mut ml, token, 1);
        driver.settle(&mut fixture, &mut ml);
    }
    let limit = ReadLimit { max_entries, max_bytes: usize::MAX };
    let (mut next, mut most_in_flight, mut waits, mut single_reads) = (0, 0, 0, 0);
    while next < ENTRIES {
        let mut out = Effects::new();
        let read = ml.read(1, Position::new(0, next), limit, &mut out);
        driver.take(&mut out);
        most_in_flight = most_in_flight.max(driver.tasks.len());
        // The bookie answers only when the reader waits.
        let Read::Ready(entries) = read else {
            waits += 1;
            single_reads += usize::from(driver.tasks.len() == 1);
            driver.settle(&mut fixture, &mut ml);
            continue;
        };
        for entry in entries {
            assert_eq!(entry.position, Position::new(0, next));
            next += 1;
        }
    }
    assert_eq!(ml.take_read_counts().fetched, ENTRIES as u64);
    assert!((8..=9).contains(&most_in_flight), "{max_entries}: {most_in_flight} reads in flight, {waits} waits");
    // These are the two reads that show a sequential reader, one while the depth grows, and the last.
    assert!(single_reads <= 4, "{max_entries}: {single_reads} of {waits} waits were for a single read");
}

#[test]
fn the_old_owner_is_fenced_and_confirms_nothing_more() {
    let mut fixture = Fixture::new(1, small());
    let (mut old, mut driver) = (fixture.open(), Driver::default());
    add(&fixture, &mut old, &mut driver, 0..2);
    assert_eq!(settle(&mut fixture, &mut old, &mut driver), ["+0@0:0#0", "+1@0:1#1", "new"]);
    add(&fixture, &mut old, &mut driver, 2..4);

    let new = fixture.open();
    assert_eq!((new.last_confirmed(), new.next_index()), (Position::new(0, 1), 2));
    assert_eq!(settle(&mut fixture, &mut old, &mut driver), ["?2", "?3", "interrupted", "fenced"]);
    add(&fixture, &mut old, &mut driver, 4..5);
    assert_eq!(seen(&mut driver), ["!4"]);
    assert_eq!(ledger_ids(&fixture), [0, 1], "the old owner left the node alone");
}

#[test]
fn an_old_owner_cannot_store_acknowledgements() {
    let mut fixture = Fixture::new(1, small());
    let (mut old, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut old, &mut driver, "s", true);
    add(&fixture, &mut old, &mut driver, 0..3);
    settle(&mut fixture, &mut old, &mut driver);
    ack(&fixture, &mut old, &mut driver, id, Position::new(0, 0), Some(10));
    assert_eq!(settle(&mut fixture, &mut old, &mut driver), ["ack 10"]);

    let mut new = fixture.open();
    let mut other = Driver::default();
    ack(&fixture, &mut old, &mut driver, id, Position::new(0, 2), Some(11));
    // The new owner stores something first, so the old one loses the race for the cursor's node.
    let new_id = new.cursor_named("s").unwrap();
    ack(&fixture, &mut new, &mut other, new_id, Position::new(0, 1), Some(20));
    assert_eq!(settle(&mut fixture, &mut new, &mut other), ["ack 20"]);
    driver.settle(&mut fixture, &mut old);
    fixture.advance_clock(5000);
    driver.tick(&fixture, &mut old);
    assert_eq!(settle(&mut fixture, &mut old, &mut driver), ["no ack 11", "fenced"]);
}

#[test]
fn an_old_owner_cannot_take_the_cursor_from_an_idle_new_one() {
    let mut fixture = Fixture::new(1, small());
    let (mut old, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut old, &mut driver, "s", true);
    let fresh = cursor(&mut fixture, &mut old, &mut driver, "fresh", true);
    add(&fixture, &mut old, &mut driver, 0..3);
    settle(&mut fixture, &mut old, &mut driver);
    ack(&fixture, &mut old, &mut driver, id, Position::new(0, 0), Some(10));
    assert_eq!(settle(&mut fixture, &mut old, &mut driver), ["ack 10"]);
    let (mut new, mut other) = (fixture.open(), Driver::default());
    // The first cursor has a fenced ledger, and the second has no ledger yet.
    ack(&fixture, &mut old, &mut driver, id, Position::new(0, 1), Some(11));
    ack(&fixture, &mut old, &mut driver, fresh, Position::new(0, 1), Some(12));
    let ends = settle(&mut fixture, &mut old, &mut driver);
    assert!(ends.contains(&"fenced".to_owned()) && !ends.iter().any(|end| end.starts_with("ack")), "{ends:?}");
    for (token, name) in [(20, "s"), (21, "fresh")] {
        let id = new.cursor_named(name).unwrap();
        ack(&fixture, &mut new, &mut other, id, Position::new(0, 2), Some(token));
    }
    let ends = settle(&mut fixture, &mut new, &mut other);
    assert!(ends.contains(&"ack 20".to_owned()) && ends.contains(&"ack 21".to_owned()), "{ends:?}");
}

#[test]
fn rollover_goes_on_adding_while_the_next_ledger_is_created() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let _hold = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..5);
    driver.deliver(&fixture, &mut ml, 5);
    assert_eq!(driver.tasks.len(), 1, "the next ledger is being created");
    seen(&mut driver);
    // Meanwhile adds go to the full ledger.
    add(&fixture, &mut ml, &mut driver, 5..7);
    driver.run_task(&fixture, &mut ml, 0);
    // The next ledger exists now. New adds wait until the two pending ones are confirmed and the ledger is in the node.
    add(&fixture, &mut ml, &mut driver, 7..8);
    assert_eq!(driver.appends.len(), 2);
    driver.deliver(&fixture, &mut ml, 2);
    assert_eq!(ledger_ids(&fixture), [0]);
    assert_eq!(driver.appends.len(), 0);
    driver.run_task(&fixture, &mut ml, 0);
    assert_eq!(ledger_ids(&fixture), [0, 1]);
    assert_eq!(info(&fixture).ledger_info[0].entries, Some(7));
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["+5@0:5#5", "+6@0:6#6", "new", "+7@1:0#7", "new"]);
}

#[test]
fn a_failed_write_seals_the_ledger_and_goes_on_in_the_next() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    add(&fixture, &mut ml, &mut driver, 0..3);
    driver.deliver(&fixture, &mut ml, 1);
    driver.fail_one(&fixture, &mut ml, true);
    assert_eq!(seen(&mut driver), ["+0@0:0#0", "new", "?1", "?2", "interrupted"]);
    add(&fixture, &mut ml, &mut driver, 3..4);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["!3", "resumed"]);
    // The producer resends in order, and nothing is stored twice.
    add(&fixture, &mut ml, &mut driver, 1..3);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["+1@1:0#1", "+2@1:1#2", "new"]);
}

#[test]
fn on_a_full_disk_adds_are_refused_and_what_is_consumed_is_trimmed() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..3);
    settle(&mut fixture, &mut ml, &mut driver);
    fixture.bookie.set_read_only(true);
    add(&fixture, &mut ml, &mut driver, 3..5);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["!3", "!4", "interrupted"]);
    assert_eq!(ledger_ids(&fixture), [0]);
    let mut out = Effects::new();
    driver.add(&fixture, &mut ml, 5, 1);
    let refused = driver.seen.pop();
    let Some(Effect::AddFailed { error: error @ AddError::Recovering(_), .. }) = refused else { panic!("{refused:?}") };
    assert!(std::error::Error::source(&error).unwrap().to_string().contains("the disk is full"));
    for _ in 0..5 {
        fixture.advance_clock(1000);
        driver.tick(&fixture, &mut ml);
        assert_eq!(settle(&mut fixture, &mut ml, &mut driver), [""; 0]);
    }
    assert_eq!(ledger_ids(&fixture), [0], "no unusable ledgers are created");
    // Acknowledging and trimming still work, and free disk space.
    ml.ack(fixture.now, id, &Ack::Cumulative { position: Position::new(0, 2), remaining: vec![] }, Some(9), &mut out);
    driver.take(&mut out);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 9"]);
    fixture.advance_clock(1000);
    driver.tick(&fixture, &mut ml);
    settle(&mut fixture, &mut ml, &mut driver);
    assert_eq!(ledger_ids(&fixture), [0; 0]);
    fixture.bookie.set_read_only(false);
    fixture.advance_clock(1000);
    driver.tick(&fixture, &mut ml);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["resumed"]);
    add(&fixture, &mut ml, &mut driver, 3..4);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["+3@1:0#3", "new"]);
}

#[test]
fn a_cursor_ledger_with_large_entries_is_full_by_its_bytes() {
    let mut fixture =
        Fixture::new(1, ManagedLedgerConfig { max_cursor_ledger_bytes: 1 << 10, ..ManagedLedgerConfig::default() });
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..200);
    settle(&mut fixture, &mut ml, &mut driver);
    let mut ledgers = Vec::new();
    for entry in (1..200).step_by(2) {
        let (ack, mut out) = (Ack::Individual { position: Position::new(0, entry), remaining: vec![] }, Effects::new());
        ml.ack(fixture.now, id, &ack, Some(9), &mut out);
        driver.take(&mut out);
        assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 9"]);
        ledgers.extend(ml.cursor_stats(id, 0).unwrap().ledger.map(|(ledger, _)| ledger));
    }
    ledgers.dedup();
    assert!((2..10).contains(&ledgers.len()), "{ledgers:?}");
    let ml = fixture.open();
    assert_eq!(ml.acked_ranges(ml.cursor_named("s").unwrap()), 100);
}

#[test]
fn acknowledgements_go_into_the_node_while_no_cursor_ledger_can_be_created() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig { max_entries_per_ledger: 1000, ..small() });
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..10);
    settle(&mut fixture, &mut ml, &mut driver);
    ack(&fixture, &mut ml, &mut driver, id, Position::new(0, 0), Some(1));
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 1"]);
    assert!(cursor_info(&fixture, "s").cursors_ledger_id >= 0);
    fixture.bookie.set_read_only(true);
    for (token, entry) in [(2, 1), (3, 4), (4, 6)] {
        ack(&fixture, &mut ml, &mut driver, id, Position::new(0, entry), Some(token));
        assert_eq!(settle(&mut fixture, &mut ml, &mut driver), [format!("ack {token}")]);
        let stored = cursor_info(&fixture, "s");
        assert_eq!((stored.cursors_ledger_id, stored.mark_delete_entry_id), (-1, Some(1)));
    }
    // After a crash, every acknowledgement that got a receipt is still there.
    let mut again = fixture.open();
    let again_id = again.cursor_named("s").unwrap();
    let acked = [0, 1, 2, 3, 4, 5, 6].map(|entry| again.is_acked(again_id, Position::new(0, entry)));
    assert_eq!(acked, [true, true, false, false, true, false, true]);
    // Once there is free space, the cursor gets a ledger again.
    fixture.bookie.set_read_only(false);
    let mut driver = Driver::default();
    ack(&fixture, &mut again, &mut driver, again_id, Position::new(0, 2), Some(5));
    assert_eq!(settle(&mut fixture, &mut again, &mut driver), ["ack 5"]);
    assert!(cursor_info(&fixture, "s").cursors_ledger_id >= 0);
}

/// The ledger was closed, so its metadata says where it ends.
#[test]
fn a_topic_whose_last_entries_are_lost_opens_and_continues_after_them() {
    // The index counts two messages per readable entry and one per lost entry. With no readable entry it is unknown.
    // A close that has also written the node has stored it.
    for (writes, kept, index) in [(1, 0, 0), (1, 1, 5), (1, 3, 7), (2, 0, 8)] {
        let mut fixture = Fixture::new(1, ManagedLedgerConfig { max_entries_per_ledger: 1000, ..small() });
        let (mut ml, mut driver) = (fixture.open(), Driver::default());
        let _hold = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
        (0..4).for_each(|token| driver.add(&fixture, &mut ml, token, 2));
        settle(&mut fixture, &mut ml, &mut driver);
        let mut out = Effects::new();
        ml.close(fixture.now, 9, &mut out);
        driver.take(&mut out);
        *fixture.store.writes_left.lock() = writes;
        assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["closed"]);
        *fixture.store.writes_left.lock() = u64::MAX;
        (kept..4).for_each(|entry| fixture.bookie.lose(LedgerId(0), EntryId(entry)));
        let (mut ml, mut driver) = (fixture.open(), Driver::default());
        assert_eq!(ml.last_confirmed(), Position::new(0, 3));
        assert_eq!(ml.next_index(), index, "{kept} are left");
        driver.add(&fixture, &mut ml, 7, 1);
        assert!(settle(&mut fixture, &mut ml, &mut driver)[0].starts_with("+7@1:0#"));
    }
}

#[test]
fn the_index_survives_trimming_everything() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    add(&fixture, &mut ml, &mut driver, 0..5);
    settle(&mut fixture, &mut ml, &mut driver);
    assert_eq!(ledger_ids(&fixture), [1], "no durable cursor holds anything back");
    drop(ml);
    let mut ml = fixture.open();
    assert_eq!((ml.next_index(), ledger_ids(&fixture).len()), (5, 1));
    add(&fixture, &mut ml, &mut driver, 5..6);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver).remove(0), "+5@2:0#5");
}

#[test]
fn the_cursor_is_stored_where_pulsar_looks_for_it() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "a/b c", true);
    assert_eq!(cursor_info(&fixture, "a%2Fb+c").cursors_ledger_id, -1);
    add(&fixture, &mut ml, &mut driver, 0..4);
    settle(&mut fixture, &mut ml, &mut driver);
    for (token, entry) in [(1, 0), (2, 2), (3, 3)] {
        ack(&fixture, &mut ml, &mut driver, id, Position::new(0, entry), Some(token));
        assert_eq!(settle(&mut fixture, &mut ml, &mut driver), [format!("ack {token}")]);
    }
    let stored = cursor_info(&fixture, "a%2Fb+c");
    assert_eq!((stored.mark_delete_ledger_id, stored.mark_delete_entry_id), (Some(0), Some(0)));
    let ledger = LedgerId(stored.cursors_ledger_id);
    let entries = block_on(fixture.context.ledgers.read(ledger, EntryId(0), EntryId(2), 9999)).unwrap();
    let entries: Vec<_> = entries.iter().map(|view| PositionInfo::decode(view.payload()).unwrap()).collect();
    assert_eq!(entries.iter().map(|entry| (entry.ledger_id, entry.entry_id)).collect::<Vec<_>>(), [(0, 0); 3]);
    assert!(entries.iter().all(|entry| entry.delta.is_none() && entry.properties.len() == 1));
    // Each cursor ledger entry holds the whole state: no ranges, then entry 2, then entries 2 and 3.
    let sets =
        entries.iter().map(|entry| entry.individual_deleted_message_ranges.iter().map(|set| set.values[0]).collect());
    assert_eq!(sets.collect::<Vec<Vec<i64>>>(), [vec![], vec![0b100], vec![0b1100]]);

    // A clean close writes the whole state to the node, in the form that Pulsar reads.
    let mut out = Effects::new();
    ml.close(fixture.now, 9, &mut out);
    driver.take(&mut out);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["closed"]);
    let stored = cursor_info(&fixture, "a%2Fb+c");
    assert_eq!((stored.cursors_ledger_id, stored.mark_delete_entry_id), (-1, Some(0)));
    let ranges = &stored.individual_deleted_messages;
    assert_eq!((ranges[0].lower_endpoint.entry_id, ranges[0].upper_endpoint.entry_id, ranges.len()), (1, 3, 1));
    assert!(block_on(fixture.context.ledgers.open_read_only(ledger)).is_err(), "the cursor ledger is deleted");
    let ml = fixture.open();
    let id = ml.cursor_named("a/b c").unwrap();
    assert_eq!([0, 1, 2, 3].map(|entry| ml.is_acked(id, Position::new(0, entry))), [true, false, true, true]);
}

#[test]
fn acknowledgements_with_receipts_share_appends_and_lazy_ones_wait_for_the_tick() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig { max_entries_per_ledger: 1000, ..small() });
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..20);
    settle(&mut fixture, &mut ml, &mut driver);
    ack(&fixture, &mut ml, &mut driver, id, Position::new(0, 0), Some(0));
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 0"]);
    for entry in 1..10 {
        ack(&fixture, &mut ml, &mut driver, id, Position::new(0, entry), Some(entry as u64));
    }
    assert_eq!(driver.appends.len(), 1, "one append in flight");
    driver.deliver(&fixture, &mut ml, 1);
    assert_eq!((seen(&mut driver), driver.appends.len()), (vec!["ack 1".to_owned()], 1));
    driver.deliver(&fixture, &mut ml, 1);
    assert_eq!((seen(&mut driver).len(), driver.appends.len()), (8, 0));
    // An acknowledgement without a receipt is not written until the interval has passed.
    ack(&fixture, &mut ml, &mut driver, id, Position::new(0, 15), None);
    driver.tick(&fixture, &mut ml);
    assert_eq!(driver.appends.len(), 0);
    fixture.advance_clock(1000);
    driver.tick(&fixture, &mut ml);
    assert_eq!(driver.appends.len(), 1);
    // A repeated acknowledgement waits for the write that makes the first one durable.
    ack(&fixture, &mut ml, &mut driver, id, Position::new(0, 15), Some(50));
    assert_eq!(seen(&mut driver), [""; 0]);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 50"]);
}

#[test]
fn cursors_are_created_and_deleted() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    add(&fixture, &mut ml, &mut driver, 0..3);
    settle(&mut fixture, &mut ml, &mut driver);
    let durable = cursor(&mut fixture, &mut ml, &mut driver, "durable", true);
    let volatile = cursor(&mut fixture, &mut ml, &mut driver, "volatile", false);
    ack(&fixture, &mut ml, &mut driver, volatile, Position::new(0, 1), Some(1));
    assert_eq!(seen(&mut driver), ["ack 1"], "a non-durable cursor confirms at once, because it stores nothing");
    assert_eq!((ml.backlog_entries(volatile), ml.backlog_entries(durable)), (2, 3));
    ack(&fixture, &mut ml, &mut driver, durable, Position::new(0, 3), Some(2));
    assert!(matches!(driver.seen.pop(), Some(Effect::AckDone { result: Err(CursorError::BeyondEnd { .. }), .. })));
    ack(&fixture, &mut ml, &mut driver, durable, Position::new(0, 1), Some(3));
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 3"]);

    let mut out = Effects::new();
    ml.delete_cursor(durable, 4, &mut out);
    driver.take(&mut out);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["cursor deleted"]);
    assert_eq!(ml.cursors().count(), 1);
    let ml = fixture.open();
    assert_eq!(ml.cursors().count(), 0);
    drop(ml);
    block_on(ManagedLedger::delete(&fixture.context, NAME)).unwrap();
    assert_eq!(block_on(fixture.context.ledgers.list()).unwrap(), [], "no ledger is left");
    let options =
        OpenOptions { owner: 1, create_if_missing: false, config: None, properties: vec![], now: fixture.now };
    assert!(block_on(ManagedLedger::open(&fixture.context, NAME, options)).is_err());
}

#[test]
fn the_creation_time_is_kept_by_every_owner() {
    let mut fixture = Fixture::new(1, small());
    let created_ms = fixture.now.unix_ms;
    for _ in 0..3 {
        let ml = fixture.open();
        assert_eq!((ml.created_ms(), ml.properties().count()), (created_ms, 0));
        fixture.advance_clock(1000);
    }
}

#[test]
fn an_opening_gives_way_to_another_owner_but_not_to_the_creation_of_its_node() {
    let open_during = |rival: fn(&Fixture)| {
        let fixture = Fixture::new(1, small());
        let options =
            OpenOptions { owner: 7, create_if_missing: true, config: None, properties: vec![], now: fixture.now };
        let mut opening = Box::pin(ManagedLedger::open_as_owner(
            &fixture.context,
            NAME,
            options,
            managed_ledger::FirstLedger::AtOnce,
            None,
        ));
        // The second poll finds that there is no node.
        *fixture.store.yields.lock() = true;
        (0..2).for_each(|_| assert!(opening.as_mut().now_or_never().is_none()));
        *fixture.store.yields.lock() = false;
        rival(&fixture);
        let opened = block_on(opening);
        assert_eq!(block_on(fixture.context.ledgers.list()).unwrap().len(), 1);
        opened.map_err(Box::new)
    };
    let created = open_during(|fixture| {
        let node = managed_ledger::new_node([("a".to_owned(), "1".to_owned())].into());
        fixture.put(&format!("/managed-ledgers/{NAME}"), node.into());
    });
    assert_eq!(created.unwrap().property("a"), Some("1"));
    let refused = open_during(|fixture| drop(fixture.open())).err().unwrap();
    assert!(matches!(*refused, OpenError::Contended { .. }), "{refused:?}");
}

#[test]
fn a_stale_owner_deletes_nothing() {
    let mut fixture = Fixture::new(1, small());
    let (mut first, mut driver) = (fixture.open(), Driver::default());
    add(&fixture, &mut first, &mut driver, 0..3);
    settle(&mut fixture, &mut first, &mut driver);
    let closed_at = first.revision();
    let (mut next, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut next, &mut driver, "s", true);
    let refused = block_on(ManagedLedger::delete_closed(&fixture.context, NAME, closed_at, &Default::default()));
    assert!(matches!(refused, Err(OpenError::Contended { .. })), "{refused:?}");
    add(&fixture, &mut next, &mut driver, 3..4);
    settle(&mut fixture, &mut next, &mut driver);
    assert_eq!(next.backlog_entries(id), 4);
    let closed_at = next.revision();
    drop((first, next));
    block_on(ManagedLedger::delete_closed(&fixture.context, NAME, closed_at, &Default::default())).unwrap();
    assert!(block_on(ManagedLedger::stored(&*fixture.context.metadata, NAME)).unwrap().is_none());
}

#[test]
fn seeking_back_is_durable_with_its_receipt() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..4);
    settle(&mut fixture, &mut ml, &mut driver);
    let mut out = Effects::new();
    ml.ack(fixture.now, id, &Ack::Cumulative { position: Position::new(0, 2), remaining: vec![] }, Some(1), &mut out);
    ml.reset_cursor(fixture.now, id, Position::new(0, 0), Some(2), &mut out);
    driver.take(&mut out);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 1", "ack 2"]);
    drop(ml);
    let ml = fixture.open();
    assert_eq!(ml.mark_delete(ml.cursor_named("s").unwrap()), Some(Position::new(0, 0)));
}

#[test]
fn a_terminated_topic_takes_no_adds_and_stays_readable() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let _hold = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..2);
    let mut out = Effects::new();
    ml.terminate(fixture.now, 9, &mut out);
    driver.take(&mut out);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["+0@0:0#0", "+1@0:1#1", "new", "terminated at 0:1"]);
    for mut ml in [ml, fixture.open()] {
        assert_eq!(ml.terminated(), Some(Position::new(0, 1)));
        assert_eq!(ml.last_confirmed(), Position::new(0, 1));
        add(&fixture, &mut ml, &mut driver, 2..3);
        assert_eq!(seen(&mut driver), ["!2"]);
    }
}

#[test]
fn readers_of_one_backlog_share_reads() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig { max_entries_per_ledger: 1000, ..small() });
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let _hold = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..10);
    settle(&mut fixture, &mut ml, &mut driver);
    fixture.context.cache.set_budget(0);
    driver.tick(&fixture, &mut ml);
    let limit = ReadLimit { max_entries: 4, max_bytes: 10_000 };
    let mut out = Effects::new();
    assert!(matches!(ml.read(1, Position::EARLIEST, limit, &mut out), Read::Pending));
    assert!(matches!(ml.read(2, Position::new(0, 2), limit, &mut out), Read::Pending));
    driver.take(&mut out);
    assert_eq!(driver.tasks.len(), 1);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["read 1: 4", "read 2: 4"]);
    // The shared read also fetched entries ahead of both readers.
    let Read::Ready(entries) = ml.read(1, Position::new(0, 4), limit, &mut out) else { panic!("not kept") };
    assert_eq!(entries.iter().map(|entry| entry.position.entry.0).collect::<Vec<_>>(), [4, 5, 6, 7]);
    assert!(matches!(ml.read(1, Position::new(0, 10), limit, &mut out), Read::AtEnd));
}

/// Adds entries with given publish times, and checks the search result for a range of times.
#[test]
fn entries_are_found_by_publish_time_over_ledgers_and_crashes() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let _hold = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    let mut out = Effects::new();
    ml.find_published(5, Position::EARLIEST, 1, &mut out);
    driver.take(&mut out);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["found 1: None"], "an empty topic");
    for (token, time_ms) in [10, 20, 20, 30, 40, 50, 60, 60, 70].into_iter().enumerate() {
        driver.add_published(&fixture, &mut ml, token as u64, time_ms);
        settle(&mut fixture, &mut ml, &mut driver);
    }
    drop(ml);
    let mut ml = fixture.open();
    assert!(ml.stats().ledgers.len() > 2);
    let all: Vec<Position> = (1..=9).map(|n| ml.nth(n).unwrap()).collect();
    for (before_ms, count) in
        [(0, 0), (10, 0), (11, 1), (20, 1), (21, 3), (45, 5), (60, 6), (61, 8), (70, 8), (71, 9), (u64::MAX, 9)]
    {
        let found = |last: Option<&Position>| format!("found 7: {last:?}");
        ml.find_published(before_ms, Position::EARLIEST, 7, &mut out);
        driver.take(&mut out);
        assert_eq!(settle(&mut fixture, &mut ml, &mut driver), [found(all[..count].last())], "before {before_ms}");
        // A search that starts after an entry ignores the entries up to it.
        ml.find_published(before_ms, all[3], 7, &mut out);
        driver.take(&mut out);
        assert_eq!(settle(&mut fixture, &mut ml, &mut driver), [found(all[..count].get(4..).and_then(<[_]>::last))]);
    }
}

#[test]
fn a_search_goes_on_without_what_was_trimmed_meanwhile() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    for token in 0..12 {
        driver.add_published(&fixture, &mut ml, token, token * 10);
        settle(&mut fixture, &mut ml, &mut driver);
    }
    let mut out = Effects::new();
    ml.find_published(85, Position::EARLIEST, 7, &mut out);
    driver.take(&mut out);
    let search = driver.tasks.remove(0);
    let through = ml.nth(7).unwrap();
    ml.ack(fixture.now, id, &Ack::Cumulative { position: through, remaining: vec![] }, Some(1), &mut out);
    driver.take(&mut out);
    settle(&mut fixture, &mut ml, &mut driver);
    driver.tick(&fixture, &mut ml);
    settle(&mut fixture, &mut ml, &mut driver);
    let expected = ml.nth(4).unwrap();
    assert!(ml.start().ledger > LedgerId(0), "the first ledger is gone");
    driver.tasks.push(search);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), [format!("found 7: {:?}", Some(expected))]);
}

#[test]
fn contents_are_counted_by_reading() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    for token in 0..8 {
        driver.add_published(&fixture, &mut ml, token, 1);
        settle(&mut fixture, &mut ml, &mut driver);
    }
    let all: Vec<Position> = (1..=8).map(|n| ml.nth(n).unwrap()).collect();
    for n in [0, 1, 4] {
        ack(&fixture, &mut ml, &mut driver, id, all[n], None);
    }
    for (max_entries, entries, last, aborted) in
        [(100, 5, 7, false), (5, 5, 7, false), (3, 3, 5, true), (0, 0, 9, true)]
    {
        let mut out = Effects::new();
        ml.scan(id, Position::EARLIEST, max_entries, 3, &mut out);
        driver.take(&mut out);
        driver.settle(&mut fixture, &mut ml);
        let Some(Effect::Scanned { token: 3, result: Ok(scanned) }) = driver.seen.pop() else { panic!("no answer") };
        let expected = Scanned {
            entries,
            // `add_published` puts two messages in each entry.
            messages: entries * 2,
            first: (entries > 0).then_some(all[2]),
            last: all.get(last).copied(),
            aborted,
            delayed: Vec::new(),
        };
        assert_eq!(scanned, expected, "at most {max_entries}");
    }
}

#[test]
fn a_termination_waits_for_pending_work_and_answers_every_request() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    // The fifth add fills the ledger: the next one is being made when the topic is terminated.
    add(&fixture, &mut ml, &mut driver, 0..5);
    driver.deliver(&fixture, &mut ml, 5);
    add(&fixture, &mut ml, &mut driver, 5..6);
    let mut out = Effects::new();
    ml.terminate(fixture.now, 8, &mut out);
    ml.terminate(fixture.now, 9, &mut out);
    driver.take(&mut out);
    add(&fixture, &mut ml, &mut driver, 6..7);
    // Consumers can still acknowledge during the termination.
    ack(&fixture, &mut ml, &mut driver, id, Position::new(0, 0), Some(50));
    let mut done = settle(&mut fixture, &mut ml, &mut driver);
    for expected in ["!6", "+5@0:5#5", "ack 50", "terminated at 0:5", "terminated at 0:5"] {
        let at = done.iter().position(|seen| seen == expected);
        done.remove(at.unwrap_or_else(|| panic!("no {expected} in {done:?}")));
    }
    ml.terminate(fixture.now, 10, &mut out);
    ml.close(fixture.now, 11, &mut out);
    driver.take(&mut out);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["terminated at 0:5", "closed"]);
    let ml = fixture.open();
    assert_eq!((ml.terminated(), ml.last_confirmed()), (Some(Position::new(0, 5)), Position::new(0, 5)));
}

#[test]
fn a_failed_write_delays_the_termination() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let _hold = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..2);
    driver.deliver(&fixture, &mut ml, 1);
    let mut out = Effects::new();
    ml.terminate(fixture.now, 9, &mut out);
    driver.take(&mut out);
    driver.fail_one(&fixture, &mut ml, false);
    let done = settle(&mut fixture, &mut ml, &mut driver);
    assert_eq!(done.last().map(String::as_str), Some("terminated at 0:0"), "{done:?}");
}

#[test]
fn an_idle_topic_sends_an_explicit_lac() {
    let explicit_lac_interval = Some(Duration::from_secs(2));
    let mut fixture = Fixture::new(1, ManagedLedgerConfig { explicit_lac_interval, ..ManagedLedgerConfig::default() });
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    // Each pair is one second: the entries added in it, and the total number of explicit LACs sent by its end.
    let seconds = [(1, 0), (1, 0), (1, 0), (0, 0), (0, 1), (0, 1), (0, 1), (1, 1), (0, 1), (0, 1), (0, 2)];
    for (added, lacs_sent) in seconds {
        add(&fixture, &mut ml, &mut driver, 0..added);
        driver.settle(&mut fixture, &mut ml);
        fixture.advance_clock(1000);
        driver.tick(&fixture, &mut ml);
        driver.settle(&mut fixture, &mut ml);
        assert_eq!(fixture.bookie.requests().explicit_lacs.len(), lacs_sent);
    }
    assert_eq!(fixture.bookie.requests().explicit_lacs, [EntryId(2), EntryId(3)]);
}

#[test]
fn the_properties_of_a_subscription_can_be_replaced() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let mut id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..3);
    settle(&mut fixture, &mut ml, &mut driver);
    // In the first round the state is only in the node; in the second the cursor has a ledger.
    for (entry, name) in [(0, "a"), (1, "b")] {
        let properties: std::collections::BTreeMap<_, _> = [(name.to_owned(), "x".to_owned())].into();
        let mut out = Effects::new();
        ml.set_subscription_properties(fixture.now, id, &properties, 10, &mut out);
        driver.take(&mut out);
        assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 10"]);
        ack(&fixture, &mut ml, &mut driver, id, Position::new(0, entry), Some(11));
        assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 11"]);
        // Reopen without closing, as after a crash.
        (ml, driver) = (fixture.open(), Driver::default());
        id = ml.cursor_named("s").unwrap();
        let stored = (ml.cursor_stats(id, 0).unwrap().mark_delete, ml.cursor_properties(id));
        assert_eq!(stored, (Position::new(0, entry), properties));
    }
}

#[test]
fn cursor_properties_are_durable_before_later_acknowledgements() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..3);
    settle(&mut fixture, &mut ml, &mut driver);
    let stored = |fixture: &Fixture| {
        let ml = fixture.open();
        let stats = ml.cursor_stats(ml.cursor_named("s").unwrap(), 0).unwrap();
        (stats.mark_delete, stats.properties)
    };
    let mut out = Effects::new();
    ml.set_cursor_properties(fixture.now, id, vec![("p".to_owned(), 7)], Some(10), &mut out);
    driver.take(&mut out);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 10"]);
    ack(&fixture, &mut ml, &mut driver, id, Position::new(0, 0), Some(11));
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 11"]);
    // Reopen without closing, as after a crash.
    assert_eq!(stored(&fixture), (Position::new(0, 0), vec![("p".to_owned(), 7)]));

    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = ml.cursor_named("s").unwrap();
    let mut out = Effects::new();
    ml.set_cursor_properties(fixture.now, id, vec![("p".to_owned(), 8)], None, &mut out);
    ml.close(fixture.now, 9, &mut out);
    driver.take(&mut out);
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["closed"]);
    assert_eq!(stored(&fixture), (Position::new(0, 0), vec![("p".to_owned(), 8)]));
}

#[test]
fn new_ledgers_use_the_ensemble_size_of_the_policy() {
    let quorums = |ensemble, write, ack| Quorums::new(ensemble, write, ack);
    let config = |quorums| Arc::new(ManagedLedgerConfig { quorums, ..small() });
    let mut fixture = Fixture::with_bookies(4, 1, small());
    let made = |fixture: &Fixture, ledger: i64| {
        let metadata = block_on(fixture.context.ledgers.metadata(LedgerId(ledger))).unwrap().unwrap();
        (metadata.ensemble_size, metadata.write_quorum, metadata.ack_quorum)
    };
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    ml.set_config(config(quorums(4, 3, 2)));
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    add(&fixture, &mut ml, &mut driver, 0..6);
    settle(&mut fixture, &mut ml, &mut driver);
    ack(&fixture, &mut ml, &mut driver, id, Position::new(0, 0), Some(10));
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver), ["ack 10"]);
    let ledgers = ledger_ids(&fixture);
    assert_eq!((made(&fixture, ledgers[0]), made(&fixture, ledgers[1])), ((1, 1, 1), (4, 3, 2)));
    assert_eq!(made(&fixture, cursor_info(&fixture, "s").cursors_ledger_id), (4, 3, 2));

    // The error says that the cluster has too few bookies.
    let options =
        |config| OpenOptions { owner: 7, create_if_missing: true, config, properties: vec![], now: fixture.now };
    let options = options(Some(config(quorums(5, 2, 2))));
    let ml = block_on(ManagedLedger::open_as_owner(
        &fixture.context,
        NAME,
        options,
        managed_ledger::FirstLedger::AtOnce,
        None,
    ))
    .unwrap();
    let error = ml.write_failure().unwrap();
    assert!(ledger::ErrorChain(error).to_string().contains("5 bookies are needed, but only 4 are writable"), "{error}");
}

#[test]
fn a_read_can_be_limited_to_a_position_before_the_end() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let _hold = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    for tokens in [0..5, 5..8] {
        add(&fixture, &mut ml, &mut driver, tokens);
        settle(&mut fixture, &mut ml, &mut driver);
    }
    let ledgers = ledger_ids(&fixture);
    let at = |ledger: usize, entry| Position::new(ledgers[ledger], entry);
    let budget = fixture.context.cache.clone();
    let mut read = |ml: &mut ManagedLedger, from, last| {
        let (mut out, limit) = (Effects::new(), ReadLimit { max_entries: 100, max_bytes: 10_000 });
        let read = ml.read_through(5, from, last, limit, &mut out);
        driver.take(&mut out);
        driver.settle(&mut fixture, ml);
        let answer = driver.seen.drain(..).find_map(|effect| match effect {
            Effect::EntriesRead { result, .. } => Some(result.unwrap()),
            _ => None,
        });
        let entries = if let Read::Ready(entries) = read { entries } else { answer.unwrap_or_default() };
        entries.iter().map(|entry| entry.position).collect::<Vec<_>>()
    };
    // The first round reads from the cache, and the second from bookies after eviction.
    for _ in 0..2 {
        for (from, last, expected) in [
            (at(0, 1), at(0, 2), vec![at(0, 1), at(0, 2)]),
            (at(0, 4), at(0, 3), vec![]),
            (at(0, 4), at(0, 4), vec![at(0, 4)]),
            (at(1, 1), at(1, 1), vec![at(1, 1)]),
            (at(1, 1), Position::LATEST, vec![at(1, 1), at(1, 2)]),
        ] {
            assert_eq!(read(&mut ml, from, last), expected, "from {from} through {last}");
        }
        ml.forget_reader(5);
        budget.set_budget(0);
        assert!(!ml.expire_cache());
    }
}

#[test]
fn a_shared_retention_size_spares_what_is_kept_for_readers() {
    let retention = Retention::from_policy(-1, 1);
    let mut fixture = Fixture::new(1, ManagedLedgerConfig { retention, ..small() });
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    for tokens in [0..5, 5..10, 10..12] {
        add(&fixture, &mut ml, &mut driver, tokens);
        settle(&mut fixture, &mut ml, &mut driver);
    }
    let (all, open) = (ledger_ids(&fixture), ml.last_confirmed().ledger);
    for (reader, trimmed) in [(Position::EARLIEST, 0_usize), (Position::LATEST, 2)] {
        let mut out = Effects::new();
        ml.keep_after(reader, retention);
        ml.request_trim(fixture.now, TrimKeeps::RetainedFrom(open), 2, &mut out);
        driver.take(&mut out);
        settle(&mut fixture, &mut ml, &mut driver);
        assert_eq!(ledger_ids(&fixture), &all[trimmed..]);
    }
}

#[test]
fn trimming_can_be_requested_and_may_ignore_retention() {
    let week = Retention::from_policy(7 * 24 * 60, -1);
    let mut fixture = Fixture::new(1, ManagedLedgerConfig { retention: week, ..small() });
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    for tokens in [0..5, 5..10, 10..12] {
        add(&fixture, &mut ml, &mut driver, tokens);
        settle(&mut fixture, &mut ml, &mut driver);
    }
    let all = ledger_ids(&fixture);
    let mut order = |fixture: &mut Fixture, ml: &mut ManagedLedger, kept, consumed: Option<Position>| {
        let mut out = Effects::new();
        if let Some(position) = consumed {
            ml.ack(fixture.now, id, &Ack::Cumulative { position, remaining: vec![] }, Some(1), &mut out);
        }
        ml.request_trim(fixture.now, kept, 2, &mut out);
        driver.take(&mut out);
        let mut effects = settle(fixture, ml, &mut driver);
        effects.sort();
        (effects, ledger_ids(fixture))
    };
    let (one, both) = (vec!["ack 2".to_owned()], vec!["ack 1".to_owned(), "ack 2".to_owned()]);
    // First nothing is consumed. Then everything is, but retention keeps it.
    assert_eq!(order(&mut fixture, &mut ml, TrimKeeps::Unconsumed, None), (one.clone(), all.clone()));
    let end = ml.last_confirmed();
    assert_eq!(order(&mut fixture, &mut ml, TrimKeeps::Retained, Some(end)), (both, all.clone()));
    // The open ledger is never trimmed.
    assert_eq!(order(&mut fixture, &mut ml, TrimKeeps::Unconsumed, None), (one, all[2..].to_vec()));
    assert_eq!((ml.stats().entries, ml.next_index()), (2, 12));
}

#[test]
fn gaps_of_any_length_are_acknowledged_at_once() {
    let mut fixture = Fixture::new(1, small());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let id = cursor(&mut fixture, &mut ml, &mut driver, "s", true);
    for at in 0..5 {
        // Five entries fill a ledger.
        add(&fixture, &mut ml, &mut driver, at * 5..at * 5 + 5);
        settle(&mut fixture, &mut ml, &mut driver);
    }
    let ledgers = ledger_ids(&fixture);
    let at = |ledger: usize, entry| Position::new(ledgers[ledger], entry);
    let mut out = Effects::new();
    let partial = Ack::Individual { position: at(2, 1), remaining: vec![1] };
    ml.ack(fixture.now, id, &partial, None, &mut out);
    // The bounds, which are the second entry and the second to last, are not acknowledged themselves.
    ml.ack_between(fixture.now, id, at(0, 1), at(4, 3), &mut out);
    assert_eq!((ml.mark_delete(id), ml.backlog_entries(id)), (Some(at(0, -1)), 4));
    assert!(!ml.is_acked(id, at(0, 1)) && ml.is_acked(id, at(0, 2)) && ml.is_acked(id, at(2, 1)));
    assert!(ml.is_acked(id, at(4, 2)) && !ml.is_acked(id, at(4, 3)));
    assert_eq!(ml.ack_set(id, at(2, 1)), None);
    ml.ack_between(fixture.now, id, at(0, -1), at(0, 2), &mut out);
    assert_eq!(ml.mark_delete(id), Some(at(4, 2)));
    driver.take(&mut out);
    ack(&fixture, &mut ml, &mut driver, id, at(4, 3), Some(7));
    assert_eq!(settle(&mut fixture, &mut ml, &mut driver).last().unwrap(), "ack 7");
    let reopened = fixture.open();
    assert_eq!(reopened.mark_delete(reopened.cursor_named("s").unwrap()), Some(at(4, 3)));
}
