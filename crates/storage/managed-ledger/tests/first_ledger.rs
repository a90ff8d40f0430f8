//! A managed ledger has an open ledger only for adding. Everything else works while no bookie accepts entries.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::time::Duration;

use bookkeeper_proto::{BookieError, LedgersRoot};
use managed_ledger::formats::{LedgerInfo, ManagedLedgerInfo};
use managed_ledger::unloaded::UnloadedLog;
use managed_ledger::{
    Ack, Effect, Effects, InitialPosition, MAX_MESSAGES_PER_LEDGER, ManagedLedger, ManagedLedgerConfig, NewCursor,
    NewEntry, Now, Position, READ_BY_OFFSET, TrimKeeps, is_settled,
};
use prost::Message;

use crate::fixture::{Driver, Fixture, NAME, block_on};

/// One owner of the managed ledger.
struct Owner {
    ml: ManagedLedger,
    driver: Driver,
}

impl Owner {
    fn open(fixture: &Fixture) -> Owner {
        Owner { ml: fixture.open_idle(), driver: Driver::default() }
    }

    /// Runs a command to its end, and returns the results: `+` is a confirmed add and `!` a failed one.
    fn run(
        &mut self,
        fixture: &mut Fixture,
        command: impl FnOnce(&mut ManagedLedger, Now, &mut Effects),
    ) -> Vec<&'static str> {
        let mut out = Effects::new();
        command(&mut self.ml, fixture.now, &mut out);
        self.driver.take(&mut out);
        self.driver.settle(fixture, &mut self.ml);
        let brief = |effect| match effect {
            Effect::Added { .. } => Some("+"),
            Effect::AddFailed { .. } => Some("!"),
            Effect::AckDone { result: Ok(()), .. }
            | Effect::CursorCreated { result: Ok(_), .. }
            | Effect::Terminated { result: Ok(_), .. }
            | Effect::Closed { result: Ok(()), .. } => Some("ok"),
            Effect::WritesInterrupted { .. } => Some("interrupted"),
            Effect::WritesResumed => Some("resumed"),
            Effect::Fenced { .. } => Some("fenced"),
            Effect::NewEntries => None,
            other => panic!("{other:?}"),
        };
        self.driver.seen.drain(..).filter_map(brief).collect()
    }

    fn add(&mut self, fixture: &mut Fixture, count: u64) -> Vec<&'static str> {
        (0..count).for_each(|token| self.driver.add(fixture, &mut self.ml, token, 1));
        self.run(fixture, |_, _, _| {})
    }

    fn tick(&mut self, fixture: &mut Fixture) -> Vec<&'static str> {
        fixture.advance_clock(1000);
        self.run(fixture, ManagedLedger::tick)
    }

    fn subscribe(&mut self, fixture: &mut Fixture) {
        let (name, initial) = ("s".to_owned(), InitialPosition::Earliest);
        let new = NewCursor { name, initial, durable: true, properties: vec![], cursor_properties: vec![] };
        assert_eq!(self.run(fixture, |ml, now, out| ml.create_cursor(now, new, 0, out)), ["ok"]);
    }

    fn consume_and_trim(&mut self, fixture: &mut Fixture) {
        let cursor = self.ml.cursor_named("s").unwrap();
        let ack = Ack::Cumulative { position: self.ml.last_confirmed(), remaining: vec![] };
        assert_eq!(self.run(fixture, |ml, now, out| ml.ack(now, cursor, &ack, Some(0), out)), ["ok"]);
        assert_eq!(self.run(fixture, |ml, now, out| ml.request_trim(now, TrimKeeps::Retained, 0, out)), ["ok"]);
    }

    fn close(mut self, fixture: &mut Fixture) {
        assert_eq!(self.run(fixture, |ml, now, out| ml.close(now, 0, out)), ["ok"]);
    }

    fn backlog(&self) -> u64 {
        self.ml.backlog_entries(self.ml.cursor_named("s").unwrap())
    }
}

/// Returns an owner whose subscription `s` has a backlog of three entries in the open ledger.
fn with_backlog(config: ManagedLedgerConfig) -> (Fixture, Owner) {
    let mut fixture = Fixture::new(1, config);
    let mut owner = Owner::open(&fixture);
    owner.subscribe(&mut fixture);
    assert_eq!(ledgers(&fixture), 0);
    assert_eq!(owner.add(&mut fixture, 3), ["+"; 3]);
    (fixture, owner)
}

fn ledgers(fixture: &Fixture) -> usize {
    block_on(fixture.context.ledgers.list()).unwrap().len()
}

fn info(fixture: &Fixture) -> ManagedLedgerInfo {
    block_on(ManagedLedger::stored(&*fixture.store, NAME)).unwrap().unwrap().info
}

#[test]
fn a_full_bookie_is_emptied_and_positions_and_indexes_go_on() {
    for is_clean in [true, false] {
        let (mut fixture, owner) = with_backlog(ManagedLedgerConfig::default());
        let last = owner.ml.last_confirmed();
        if is_clean {
            owner.close(&mut fixture);
        }
        assert_eq!(is_settled(&info(&fixture)), is_clean);
        fixture.bookie.set_read_only(true);
        let mut owner = Owner::open(&fixture);
        assert_eq!((owner.backlog(), ledgers(&fixture)), (3, 1));
        owner.consume_and_trim(&mut fixture);
        assert_eq!((info(&fixture).ledger_info.len(), ledgers(&fixture)), (0, 0));

        let mut owner = Owner::open(&fixture);
        let end = Position::new(last.ledger.0 + 1, -1);
        assert_eq!((owner.ml.start(), owner.ml.last_confirmed(), owner.ml.next_index()), (end, end, 3));
        fixture.bookie.set_read_only(false);
        assert_eq!(owner.add(&mut fixture, 1), ["+"]);
        assert!(owner.ml.last_confirmed() > end);
        assert_eq!((owner.backlog(), owner.ml.next_index()), (1, 4));
        assert_eq!(Owner::open(&fixture).backlog(), 1);
    }
}

#[test]
fn reopening_writes_each_node_once_and_asks_no_bookie() {
    let (mut fixture, owner) = with_backlog(ManagedLedgerConfig::default());
    owner.close(&mut fixture);
    let before = info(&fixture).ledger_info;
    fixture.bookie.hang();
    fixture.advance_clock(1000);
    *fixture.store.writes_left.lock() = 10;
    let mut owner = Owner::open(&fixture);
    assert_eq!(owner.ml.next_index(), 3);
    owner.tick(&mut fixture);
    owner.close(&mut fixture);
    assert_eq!(*fixture.store.writes_left.lock(), 8, "one write for the node, and one for the cursor");
    assert_eq!(info(&fixture).ledger_info, before);
}

#[test]
fn the_golden_node_without_ledgers_has_its_position_and_index() {
    let fixture = Fixture::new(1, ManagedLedgerConfig::default());
    fixture.put(&format!("/managed-ledgers/{NAME}"), include_bytes!("golden/settled-1").to_vec());
    let ml = fixture.open_idle();
    assert_eq!((ml.last_confirmed(), ml.next_index()), (Position::new(8, -1), 3));
}

#[test]
fn of_two_brokers_that_open_an_unchanged_log_at_once_only_one_succeeds() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
    Owner::open(&fixture).close(&mut fixture);
    *fixture.store.yields.lock() = true;
    let open = || ManagedLedger::open(&fixture.context, NAME, fixture.options());
    let (one, other) = block_on(futures_util::future::join(open(), open()));
    assert_eq!((one.is_ok(), other.is_ok()), (true, false));
}

#[test]
fn a_former_owner_without_a_ledger_confirms_nothing() {
    // The next owner opens before the former one creates its ledger, or before it lists it.
    for tasks in 0..2 {
        let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
        let mut former = Owner::open(&fixture);
        former.driver.add(&fixture, &mut former.ml, 0, 1);
        (0..tasks).for_each(|_| former.driver.run_task(&fixture, &mut former.ml, 0));
        let mut next = Owner::open(&fixture);
        assert_eq!(former.run(&mut fixture, |_, _, _| {}), ["!", "fenced"]);
        assert_eq!(next.add(&mut fixture, 1), ["+"]);
    }
}

#[test]
fn a_ledger_that_is_listed_just_before_the_next_owner_opens_is_fenced() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
    let mut former = Owner::open(&fixture);
    former.driver.add(&fixture, &mut former.ml, 0, 1);
    (0..2).for_each(|_| former.driver.run_task(&fixture, &mut former.ml, 0));
    assert_eq!(former.driver.appends.len(), 1);
    let _next = Owner::open(&fixture);
    assert_eq!(former.run(&mut fixture, |_, _, _| {}), ["!", "interrupted"]);
    assert_eq!(former.tick(&mut fixture), ["fenced"]);
}

#[test]
fn adds_are_refused_until_a_ledger_can_be_created() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
    let mut owner = Owner::open(&fixture);
    *fixture.store.writes_left.lock() = 0;
    assert_eq!(owner.add(&mut fixture, 2), ["!", "!", "interrupted"]);
    assert_eq!(owner.tick(&mut fixture), [""; 0]);
    assert_eq!(owner.add(&mut fixture, 1), ["!"]);
    *fixture.store.writes_left.lock() = u64::MAX;
    assert_eq!(owner.tick(&mut fixture), ["resumed"]);
    assert_eq!(owner.add(&mut fixture, 1), ["+"]);
}

#[test]
fn an_add_from_the_reserve_passes_an_interruption_and_does_not_end_it() {
    let (mut fixture, mut owner) = with_backlog(ManagedLedgerConfig::default());
    fixture.bookie.set_read_only(true);
    assert_eq!(owner.add(&mut fixture, 1), ["!", "interrupted"]);
    let entry = NewEntry { payload: "end".into(), payload_crc: crc32c::crc32c(b"end"), messages: 1, token: 0 };
    assert_eq!(owner.run(&mut fixture, |ml, now, out| ml.add_from_reserve(now, entry, out)), ["+"]);
    assert_eq!(owner.tick(&mut fixture), [""; 0]);
    assert_eq!(owner.add(&mut fixture, 1), ["!"]);
    fixture.bookie.set_read_only(false);
    assert_eq!(owner.tick(&mut fixture), ["resumed"]);
    assert_eq!(owner.add(&mut fixture, 1), ["+"]);
    assert_eq!(Owner::open(&fixture).backlog(), 5);
}

#[test]
fn a_log_that_uses_the_reserve_is_written_and_resumes_on_a_full_bookie() {
    let (mut fixture, mut owner) = with_backlog(ManagedLedgerConfig { uses_reserve: true, ..Default::default() });
    fixture.bookie.set_read_only(true);
    owner.driver.add(&fixture, &mut owner.ml, 0, 1);
    owner.driver.fail_one(&fixture, &mut owner.ml, false);
    assert_eq!(owner.run(&mut fixture, |_, _, _| {}), ["!", "interrupted", "resumed"]);
    assert_eq!(owner.add(&mut fixture, 1), ["+"]);
}

#[test]
fn a_trim_does_not_wait_for_an_add_that_gets_no_answer() {
    for overlaps in [false, true] {
        let config =
            ManagedLedgerConfig { max_entries_per_ledger: 3, min_rollover_time: Duration::ZERO, ..Default::default() };
        let (mut fixture, mut owner) = with_backlog(config);
        let first = owner.ml.last_confirmed();
        fixture.context.ledgers.allow_overlap(overlaps);
        (0..4).for_each(|token| owner.driver.add(&fixture, &mut owner.ml, token, 1));
        owner.driver.deliver(&fixture, &mut owner.ml, 3);
        let unanswered = std::mem::take(&mut owner.driver.appends);
        assert_eq!(owner.run(&mut fixture, |_, _, _| {}), ["+"; 3]);
        // This add waits for the rollover, which waits for the unanswered add.
        assert_eq!(owner.add(&mut fixture, 1), [""; 0]);
        (0..2).for_each(|_| drop(owner.tick(&mut fixture)));
        owner.consume_and_trim(&mut fixture);
        assert!(owner.ml.start() > first);
        let node = fixture.get(&format!("/managed-ledgers/{NAME}"));
        assert_eq!(
            (info(&fixture).ledger_info.len(), node.ends_with(b"hulse.overlap-1")),
            (1 + usize::from(overlaps), overlaps)
        );
        owner.driver.appends = unanswered;
        assert_eq!(owner.run(&mut fixture, |_, _, _| {}), ["+"; 2]);
        assert_eq!(Owner::open(&fixture).backlog(), 2);
    }
}

#[test]
fn a_cursor_that_is_too_large_for_its_node_takes_little_of_the_reserve() {
    const ENTRIES: i64 = 6000;
    let (mut fixture, mut owner) =
        with_backlog(ManagedLedgerConfig { max_ranges_in_metadata: 3, ..ManagedLedgerConfig::default() });
    owner.add(&mut fixture, ENTRIES as u64 - 3);
    fixture.bookie.set_read_only(true);
    let (cursor, ledger) = (owner.ml.cursor_named("s").unwrap(), owner.ml.last_confirmed().ledger.0);
    let mut used = Vec::new();
    // The state grows, and then shrinks until the node would take it again. Entry 0 stays, so nothing is trimmed.
    for entry in (1..ENTRIES).step_by(2).chain((2..ENTRIES).step_by(2)) {
        let ack = Ack::Individual { position: Position::new(ledger, entry), remaining: vec![] };
        let mut results = owner.run(&mut fixture, |ml, now, out| ml.ack(now, cursor, &ack, Some(0), out));
        if results.is_empty() || entry % 100 < 2 {
            results.extend(owner.tick(&mut fixture));
        }
        assert_eq!(results, ["ok"], "{entry}");
        used.extend(owner.ml.cursor_stats(cursor, 0).unwrap().ledger.map(|(ledger, _)| ledger));
    }
    used.dedup();
    let written = owner.ml.cursor_counts(cursor).written_bytes;
    assert!(written < 100 * ENTRIES as u64 && used.len() as u64 > written / (256 << 10), "{written} bytes in {used:?}");
    assert!(used.len() > 1 && ledgers(&fixture) == 2, "{used:?}");
    assert_eq!(Owner::open(&fixture).backlog(), 1);
}

#[test]
fn the_backlog_of_an_open_ledger_is_read_whole_or_not_at_all() {
    let (fixture, owner) = with_backlog(ManagedLedgerConfig::default());
    let log = block_on(UnloadedLog::read(&fixture.context, NAME)).unwrap().unwrap();
    let count = || {
        let mut count = 0;
        let read = block_on(log.read_backlog(&fixture.context, &log.cursors[0], &mut |_| count += 1));
        read.ok().map(|_| count)
    };
    assert_eq!(count(), Some(3));
    fixture.bookie.fail_all(BookieError::Gone { ledger: owner.ml.last_confirmed().ledger });
    assert_eq!(count(), None);
}

#[test]
fn a_log_is_closed_only_when_its_cursor_ledger_is_deleted() {
    for has_open_ledger in [false, true] {
        let (mut fixture, mut owner) = with_backlog(ManagedLedgerConfig::default());
        if !has_open_ledger {
            owner.close(&mut fixture);
            owner = Owner::open(&fixture);
        }
        owner.consume_and_trim(&mut fixture);
        let before = ledgers(&fixture);
        let mut out = Effects::new();
        owner.ml.close(fixture.now, 0, &mut out);
        owner.driver.take(&mut out);
        while owner.driver.seen.is_empty() {
            // The newest task runs first, so the sealing overtakes the deletion.
            owner.driver.run_task(&fixture, &mut owner.ml, owner.driver.tasks.len() - 1);
        }
        assert_eq!(ledgers(&fixture), before - 1, "{has_open_ledger}");
    }
}

#[test]
fn a_log_without_a_ledger_can_be_terminated() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
    let mut owner = Owner::open(&fixture);
    assert_eq!(owner.run(&mut fixture, |ml, now, out| ml.terminate(now, 0, out)), ["ok"]);
    let mut owner = Owner::open(&fixture);
    assert_eq!(owner.ml.terminated(), Some(owner.ml.last_confirmed()));
    assert_eq!((owner.add(&mut fixture, 1), ledgers(&fixture)), (vec!["!"], 0));
}

#[test]
fn a_node_is_not_settled_after_a_broker_that_keeps_its_properties_has_added_a_ledger() {
    let (mut fixture, owner) = with_backlog(ManagedLedgerConfig::default());
    owner.close(&mut fixture);
    let (settled, ledger_id) = (info(&fixture), fixture.write_ledger(&[b"x".to_vec()]).0);
    let closed = LedgerInfo { ledger_id, entries: Some(1), size: Some(1), timestamp: Some(1), ..LedgerInfo::default() };
    for listed in [LedgerInfo { ledger_id, ..LedgerInfo::default() }, closed] {
        let mut changed = settled.clone();
        changed.ledger_info.push(listed);
        assert!(!is_settled(&changed));
        fixture.put(&format!("/managed-ledgers/{NAME}"), changed.encode_to_vec());
        assert_eq!(Owner::open(&fixture).backlog(), 4);
    }
}

#[test]
fn a_closed_list_without_its_last_id_takes_no_reserved_one() {
    let (mut fixture, owner) = with_backlog(ManagedLedgerConfig::default());
    owner.close(&mut fixture);
    block_on(fixture.context.ledgers.reserve_ids(1));
    let forgotten = block_on(fixture.context.ledgers.allocate_id()).unwrap();
    let mut attached = info(&fixture);
    attached.properties.retain(|property| property.key != managed_ledger::LAST_LEDGER);
    fixture.put(&format!("/managed-ledgers/{NAME}"), attached.encode_to_vec());
    let mut owner = Owner::open(&fixture);
    assert_eq!(owner.add(&mut fixture, 1), ["+"]);
    assert!(owner.ml.last_confirmed().ledger > forgotten);
}

#[test]
fn offsets_skip_ahead_once_if_a_settled_node_may_be_an_older_copy() {
    let (mut fixture, mut owner) = with_backlog(ManagedLedgerConfig::default());
    let changes = [(READ_BY_OFFSET.to_owned(), Some("true".to_owned()))];
    assert_eq!(owner.run(&mut fixture, |ml, _, out| assert!(ml.change_properties(&changes, 0, out))), ["ok"]);
    owner.close(&mut fixture);
    Owner::open(&fixture).consume_and_trim(&mut fixture);
    let mark = block_on(fixture.context.ledgers.allocate_id()).unwrap();
    fixture.put(&LedgersRoot::default().lost_before(), mark.0.to_string().into_bytes());
    assert_eq!([0, 1].map(|_| fixture.open_idle().next_index()), [3 + MAX_MESSAGES_PER_LEDGER; 2]);
}
