//! A broker that has lost a topic without knowing it must not change the topic's cursors.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use futures_util::FutureExt;
use managed_ledger::{Ack, Effect, Effects, Event, InitialPosition, ManagedLedger, ManagedLedgerConfig, NewCursor};
use metadata::MetadataStore;

use crate::fixture::{Driver, Fixture, NAME, block_on};

fn subscribe(fixture: &mut Fixture, ml: &mut ManagedLedger, driver: &mut Driver) {
    let (name, initial) = ("s".to_owned(), InitialPosition::Earliest);
    let new = NewCursor { name, initial, durable: true, properties: vec![], cursor_properties: vec![] };
    let mut out = Effects::new();
    ml.create_cursor(fixture.now, new, 1, &mut out);
    driver.take(&mut out);
    driver.settle(fixture, ml);
}

/// Whether the owner has learned that it is fenced, without having reported a change of a cursor as done.
fn is_fenced_without_success(driver: &Driver) -> bool {
    let is_success = |effect: &Effect| {
        matches!(
            effect,
            Effect::AckDone { result: Ok(()), .. }
                | Effect::CursorCreated { result: Ok(_), .. }
                | Effect::CursorDeleted { result: Ok(()), .. }
        )
    };
    driver.seen.iter().any(|effect| matches!(effect, Effect::Fenced { .. })) && !driver.seen.iter().any(is_success)
}

#[test]
fn a_subscription_that_the_next_owner_cannot_know_is_not_confirmed() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
    let (mut stale, mut next) = (fixture.open(), fixture.open());
    for ml in [&mut stale, &mut next] {
        let mut driver = Driver::default();
        subscribe(&mut fixture, ml, &mut driver);
        assert!(is_fenced_without_success(&driver), "{:?}", driver.seen);
    }
    assert!(fixture.open().cursor_named("s").is_some());
}

#[test]
fn a_stale_owner_deletes_no_subscription() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
    let (mut stale, mut driver, mut out) = (fixture.open(), Driver::default(), Effects::new());
    subscribe(&mut fixture, &mut stale, &mut Driver::default());
    let _next = fixture.open();
    stale.delete_cursor(stale.cursor_named("s").unwrap(), 2, &mut out);
    driver.take(&mut out);
    driver.settle(&mut fixture, &mut stale);
    assert!(is_fenced_without_success(&driver), "{:?}", driver.seen);
    assert_eq!(block_on(ManagedLedger::stored(&*fixture.store, NAME)).unwrap().unwrap().cursors.len(), 1);
}

#[test]
fn a_stale_owner_whose_ledger_the_next_one_has_deleted_stops_trying() {
    for is_sealing in [true, false] {
        let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
        let (mut stale, mut driver, mut out) = (fixture.open(), Driver::default(), Effects::new());
        driver.add(&fixture, &mut stale, 1, 1);
        driver.settle(&mut fixture, &mut stale);
        let _next = fixture.open();
        block_on(fixture.context.ledgers.delete(stale.last_confirmed().ledger)).unwrap();
        if is_sealing {
            stale.terminate(fixture.now, 2, &mut out);
            driver.take(&mut out);
        } else {
            driver.add(&fixture, &mut stale, 2, 1);
        }
        driver.settle(&mut fixture, &mut stale);
        assert!(is_fenced_without_success(&driver), "{:?}", driver.seen);
    }
}

/// The owner points the cursor's node to a new ledger but does not get the answer. The next owner rewrites the node
/// with the same value. The first owner's retry must not take that for its own write.
#[test]
fn a_retried_write_does_not_adopt_the_next_owners_version() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
    let (mut stale, mut driver, mut out) = (fixture.open(), Driver::default(), Effects::new());
    driver.add(&fixture, &mut stale, 1, 1);
    subscribe(&mut fixture, &mut stale, &mut driver);
    driver.seen.clear();
    let ack = Ack::Individual { position: stale.last_confirmed(), remaining: vec![] };
    stale.ack(fixture.now, stale.cursor_named("s").unwrap(), &ack, Some(2), &mut out);
    driver.take(&mut out);
    driver.run_task(&fixture, &mut stale, 0);
    driver.deliver(&fixture, &mut stale, 1);

    *fixture.store.loses_answers.lock() = true;
    driver.run_task(&fixture, &mut stale, 0);
    *fixture.store.loses_answers.lock() = false;
    let next = fixture.open();
    assert_eq!(next.backlog_entries(next.cursor_named("s").unwrap()), 0, "the write has taken effect");

    fixture.advance_clock(1000);
    driver.tick(&fixture, &mut stale);
    driver.settle(&mut fixture, &mut stale);
    assert!(is_fenced_without_success(&driver), "{:?}", driver.seen);
}

#[test]
fn a_stale_owner_does_not_overwrite_a_later_topic_of_the_same_name_and_version() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
    let (mut stale, mut driver, mut out) = (fixture.open(), Driver::default(), Effects::new());
    let path = format!("/managed-ledgers/{NAME}");
    block_on(fixture.store.delete_recursive(&path)).unwrap();
    fixture.advance_clock(1);
    assert_eq!(fixture.open().revision().version, stale.revision().version);
    let stored = fixture.get(&path);

    assert!(stale.change_properties(&[], 1, &mut out));
    driver.take(&mut out);
    let result = block_on(driver.tasks.pop().unwrap().run(&fixture.context));
    stale.on_event(fixture.now, Event::Finished(result), &mut out);
    driver.take(&mut out);
    assert!(is_fenced_without_success(&driver), "{:?}", driver.seen);
    assert_eq!(fixture.get(&path), stored);
}

#[test]
fn a_rollover_holds_no_add_behind_an_unanswered_write_of_the_node() {
    let config = ManagedLedgerConfig {
        max_entries_per_ledger: 1,
        min_rollover_time: std::time::Duration::ZERO,
        ..ManagedLedgerConfig::default()
    };
    let mut fixture = Fixture::new(1, config);
    let (mut ml, mut driver, mut unanswered) = (fixture.open(), Driver::default(), Effects::new());
    assert!(ml.change_properties(&[], 9, &mut unanswered));
    for token in 0..3 {
        fixture.advance_clock(1);
        driver.add(&fixture, &mut ml, token, 1);
        driver.settle(&mut fixture, &mut ml);
    }
    let last = ml.last_confirmed();
    assert_eq!(last.entry.0, 2);
    driver.take(&mut unanswered);
    driver.settle(&mut fixture, &mut ml);
    assert!(ml.next_position().unwrap().ledger > last.ledger);
}

#[test]
fn only_the_ledgers_that_a_stale_owner_has_prepared_in_vain_are_abandoned() {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
    for is_cursor in [true, false] {
        let (mut stale, mut driver, mut out) = (fixture.open(), Driver::default(), Effects::new());
        driver.add(&fixture, &mut stale, 1, 1);
        subscribe(&mut fixture, &mut stale, &mut driver);
        let stored = block_on(ManagedLedger::stored(&*fixture.store, NAME)).unwrap().unwrap();
        drop(fixture.open());
        if is_cursor {
            let ack = Ack::Individual { position: stale.last_confirmed(), remaining: vec![] };
            stale.ack(fixture.now, stale.cursor_named("s").unwrap(), &ack, Some(2), &mut out);
        } else {
            stale.request_rollover(&mut out);
        }
        driver.take(&mut out);
        driver.settle(&mut fixture, &mut stale);
        drop(stale);
        let newest = block_on(fixture.context.ledgers.list()).unwrap().pop().unwrap();
        let stat = if is_cursor { stored.cursors[0].stat } else { stored.stat };
        let abandoned = fixture.context.ledgers.take_abandoned().now_or_never();
        assert_eq!(abandoned, Some([(newest, Some(stat.unchanged()))].into()));
    }
}
