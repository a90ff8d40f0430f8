//! Random histories with failed writes, lost responses and crashes, compared with a simple model.
//!
//! The invariants are: every confirmed entry is present at its position, in order and with its index; no entry is
//! present that was never added; no acknowledgement with a receipt is lost; and no unacknowledged entry is ever skipped
//! or trimmed.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use managed_ledger::{
    Ack, CursorId, Effect, Effects, InitialPosition, ManagedLedger, ManagedLedgerConfig, NewCursor, Position, Read,
    ReadLimit,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::fixture::{Driver, Fixture};

/// What a client knows about one subscription.
#[derive(Default, Clone)]
struct Subscription {
    /// Entries whose acknowledgement got a receipt.
    sure: BTreeSet<Position>,
    /// Entries that were ever fully acknowledged, with or without a receipt.
    tried: BTreeSet<Position>,
    /// For batches, the unacknowledged bits according to the acknowledgements that got a receipt.
    partial_sure: BTreeMap<Position, i64>,
    /// For batches, the unacknowledged bits according to all acknowledgements that were sent.
    partial_tried: BTreeMap<Position, i64>,
    /// The acknowledgements that each pending receipt covers, by token.
    receipts: BTreeMap<u64, Vec<(Position, Option<i64>)>>,
}

struct Model {
    /// The token and message index of each confirmed entry.
    added: BTreeMap<Position, (u64, u64)>,
    messages: BTreeMap<u64, u32>,
    next_token: u64,
    last_added_token: Option<u64>,
    subscriptions: BTreeMap<String, Subscription>,
    interrupted: u32,
    confirmed_receipts: u32,
    ledgers_seen: BTreeSet<i64>,
}

const SUBSCRIPTIONS: [&str; 2] = ["first sub", "second/sub"];

fn config() -> ManagedLedgerConfig {
    ManagedLedgerConfig {
        max_entries_per_ledger: 7,
        min_rollover_time: Duration::ZERO,
        max_ranges_in_metadata: 3,
        max_ranges_per_cursor_entry: 2,
        read_bytes: 200,
        ..ManagedLedgerConfig::default()
    }
}

impl Model {
    fn token(&mut self) -> u64 {
        self.next_token += 1;
        self.next_token
    }

    fn observe(&mut self, driver: &mut Driver) -> bool {
        let mut fenced = false;
        for effect in driver.seen.drain(..) {
            match effect {
                Effect::Added { token, position, index } => {
                    if let Some((last, _)) = self.added.iter().next_back() {
                        assert!(*last < position, "{position} confirmed after {last}");
                    }
                    assert!(self.last_added_token < Some(token), "add {token} confirmed out of order");
                    self.last_added_token = Some(token);
                    self.ledgers_seen.insert(position.ledger.0);
                    self.added.insert(position, (token, index));
                }
                Effect::AckDone { token, result: Ok(()) } => {
                    self.confirmed_receipts += 1;
                    for subscription in self.subscriptions.values_mut() {
                        for (position, bits) in subscription.receipts.remove(&token).unwrap_or_default() {
                            match bits {
                                None => drop(subscription.sure.insert(position)),
                                Some(bits) => *subscription.partial_sure.entry(position).or_insert(-1) &= bits,
                            }
                        }
                    }
                }
                Effect::WritesInterrupted { .. } => self.interrupted += 1,
                Effect::Fenced { .. } => fenced = true,
                _ => {}
            }
        }
        fenced
    }

    /// Compares an open, idle managed ledger with the model.
    fn check(&mut self, fixture: &mut Fixture, driver: &mut Driver, ml: &mut ManagedLedger) {
        let mut found = BTreeMap::new();
        let mut at = Position::EARLIEST;
        let limit = ReadLimit { max_entries: 3, max_bytes: 150 };
        loop {
            let mut out = Effects::new();
            let read = ml.read(99, at, limit, &mut out);
            driver.take(&mut out);
            let entries = match read {
                Read::Ready(entries) => entries,
                Read::AtEnd => break,
                Read::Pending => {
                    driver.settle(fixture, ml);
                    let answer = driver.seen.iter().position(|effect| matches!(effect, Effect::EntriesRead { .. }));
                    let Effect::EntriesRead { result, .. } = driver.seen.remove(answer.expect("an answer")) else {
                        unreachable!()
                    };
                    result.unwrap()
                }
            };
            assert!(entries.len() <= 3);
            for entry in entries {
                assert!(at <= entry.position);
                at = entry.position.next_entry();
                found.insert(entry.position, entry);
            }
        }
        ml.forget_reader(99);

        let mut last_index = None;
        for (position, entry) in &found {
            let text = String::from_utf8(entry.payload().to_vec()).unwrap();
            let token: u64 = text.strip_prefix("payload ").unwrap().parse().unwrap();
            let index = entry.broker_metadata().unwrap().index.unwrap();
            let messages = u64::from(self.messages[&token]);
            assert!(
                last_index.is_none_or(|last| last + messages == index),
                "{position}: index {index} after {last_index:?}"
            );
            last_index = Some(index);
            if let Some(expected) = self.added.get(position) {
                assert_eq!(*expected, (token, index), "{position}");
            }
        }
        if let Some(last) = last_index {
            assert_eq!(ml.next_index(), last + 1);
        }
        if let Some((_, (_, index))) = self.added.iter().next_back() {
            assert!(ml.next_index() > *index, "the index went back");
        }
        let ids: Vec<(CursorId, String)> = ml.cursors().map(|(id, name)| (id, name.to_owned())).collect();
        for position in self.added.keys().filter(|position| !found.contains_key(position)) {
            // An entry may be trimmed only if every subscription has acknowledged it.
            for (name, subscription) in &self.subscriptions {
                assert!(subscription.tried.contains(position), "{position} is lost, `{name}` never had it");
            }
        }
        for (name, subscription) in &self.subscriptions {
            let id = ids.iter().find(|(_, found)| found == name).unwrap_or_else(|| panic!("cursor `{name}` is lost")).0;
            let mut unacked = 0;
            for position in found.keys().copied() {
                let acked = ml.is_acked(id, position);
                unacked += u64::from(!acked);
                if subscription.sure.contains(&position) {
                    assert!(acked, "`{name}`: acknowledgement of {position} came back");
                }
                if acked {
                    assert!(subscription.tried.contains(&position), "`{name}`: {position} skipped, never acknowledged");
                } else {
                    let bits = ml.ack_set(id, position).map_or(-1, |words| words[0]);
                    let sure = subscription.partial_sure.get(&position).copied().unwrap_or(-1);
                    let tried = subscription.partial_tried.get(&position).copied().unwrap_or(-1);
                    assert_eq!(bits & !sure, 0, "`{name}`: part of {position} came back: {bits:x}, sure {sure:x}");
                    assert_eq!(tried & !bits, 0, "`{name}`: part of {position} skipped: {bits:x}, tried {tried:x}");
                }
            }
            assert_eq!(ml.backlog_entries(id), unacked, "`{name}`: backlog");
            let left: Vec<Position> = found.keys().copied().filter(|position| !ml.is_acked(id, *position)).collect();
            for n in 0..=left.len() + 1 {
                let expected = n.checked_sub(1).and_then(|index| left.get(index)).copied();
                assert_eq!(ml.nth_unacked(id, n as u64), expected, "`{name}`: number {n} of what is left");
            }
            let next = ml.next_unacked(id, Position::EARLIEST);
            let expected = found.keys().find(|position| !ml.is_acked(id, **position));
            assert!(expected.is_none_or(|expected| *expected == next), "`{name}`: {next} instead of {expected:?}");
        }
        // An entry that has been read counts as confirmed from now on.
        for (position, entry) in found {
            let text = String::from_utf8(entry.payload().to_vec()).unwrap();
            let token = text.strip_prefix("payload ").unwrap().parse().unwrap();
            let index = entry.broker_metadata().unwrap().index.unwrap();
            self.added.insert(position, (token, index));
        }
    }
}

fn ack(model: &mut Model, rng: &mut StdRng, fixture: &Fixture, driver: &mut Driver, ml: &mut ManagedLedger) {
    let name = SUBSCRIPTIONS[rng.random_range(0..SUBSCRIPTIONS.len())];
    let Some(id) = ml.cursor_named(name) else { return };
    let end = ml.last_confirmed();
    let candidates: Vec<Position> = model.added.keys().copied().filter(|position| *position <= end).collect();
    let recent = candidates.len().min(25);
    if recent == 0 {
        return;
    }
    let position = candidates[candidates.len() - 1 - rng.random_range(0..recent)];
    let token = rng.random_bool(0.6).then(|| model.token());
    let bits = rng.random_bool(0.2).then(|| rng.random_range(1..16i64) & 0xf).filter(|bits| *bits != 0);
    let remaining: Vec<i64> = bits.into_iter().collect();
    let cumulative = rng.random_bool(0.05);
    let subscription = model.subscriptions.get_mut(name).unwrap();
    let mut covers: Vec<(Position, Option<i64>)> = vec![(position, bits)];
    let ack = if cumulative {
        covers.extend(candidates.iter().filter(|before| **before < position).map(|before| (*before, None)));
        Ack::Cumulative { position, remaining }
    } else {
        Ack::Individual { position, remaining }
    };
    for (position, bits) in &covers {
        match bits {
            None => drop(subscription.tried.insert(*position)),
            Some(bits) => {
                let tried = subscription.partial_tried.entry(*position).or_insert(-1);
                *tried &= bits;
                if *tried == 0 {
                    subscription.tried.insert(*position);
                }
            }
        }
    }
    if let Some(token) = token {
        subscription.receipts.insert(token, covers);
    }
    let mut out = Effects::new();
    ml.ack(fixture.now, id, &ack, token, &mut out);
    driver.take(&mut out);
}

fn reopen(model: &mut Model, fixture: &mut Fixture) -> (ManagedLedger, Driver) {
    let fault_rate = std::mem::take(&mut *fixture.store.fault_rate.lock());
    for subscription in model.subscriptions.values_mut() {
        subscription.receipts.clear();
    }
    let mut ml = if model.next_token.is_multiple_of(3) { fixture.open() } else { fixture.open_idle() };
    let mut driver = Driver::default();
    model.check(fixture, &mut driver, &mut ml);
    *fixture.store.fault_rate.lock() = fault_rate;
    (ml, driver)
}

fn play(seed: u64) -> Model {
    let mut rng = StdRng::seed_from_u64(seed);
    let overlaps = seed >= 150;
    let max_entries_per_cursor_ledger = if overlaps { 2 } else { 12 };
    let mut fixture = Fixture::new(
        seed,
        ManagedLedgerConfig { repeats_cursor_state: seed.is_multiple_of(2), max_entries_per_cursor_ledger, ..config() },
    );
    fixture.context.ledgers.allow_overlap(overlaps);
    let mut model = Model {
        added: BTreeMap::new(),
        messages: BTreeMap::new(),
        next_token: 0,
        last_added_token: None,
        subscriptions: BTreeMap::new(),
        interrupted: 0,
        confirmed_receipts: 0,
        ledgers_seen: BTreeSet::new(),
    };
    let (mut ml, mut driver) = (fixture.open_idle(), Driver::default());
    for name in SUBSCRIPTIONS {
        let new = NewCursor {
            name: name.to_owned(),
            initial: InitialPosition::Earliest,
            durable: true,
            properties: vec![],
            cursor_properties: vec![],
        };
        let mut out = Effects::new();
        ml.create_cursor(fixture.now, new, 0, &mut out);
        driver.take(&mut out);
        model.subscriptions.insert(name.to_owned(), Subscription::default());
    }
    driver.settle(&mut fixture, &mut ml);
    *fixture.store.fault_rate.lock() = rng.random_range(0..60);

    // A previous owner that has not noticed yet that it was replaced.
    let mut old: Option<(ManagedLedger, Driver)> = None;
    for _ in 0..300 {
        // The bookie's disk is full now and then.
        if rng.random_ratio(1, 30) {
            fixture.bookie.set_read_only(rng.random());
        }
        if let Some((ml, driver)) = &mut old {
            match rng.random_range(0..10) {
                0 => driver.deliver(&fixture, ml, 3),
                1 if !driver.tasks.is_empty() => driver.run_task(&fixture, ml, 0),
                2 => driver.tick(&fixture, ml),
                3 => driver.add(&fixture, ml, u64::MAX, 1),
                4 => {
                    let mut out = Effects::new();
                    let ids: Vec<CursorId> = ml.cursors().map(|(id, _)| id).collect();
                    // Skip cursors without a backlog, because an acknowledgement that was already durable may be
                    // confirmed again.
                    let has_backlog = |id: &CursorId| ml.backlog_entries(*id) > 0;
                    let ids: Vec<CursorId> = ids.into_iter().filter(has_backlog).collect();
                    let ack = Ack::Cumulative { position: ml.last_confirmed(), remaining: vec![] };
                    ids.into_iter().for_each(|id| ml.ack(fixture.now, id, &ack, Some(u64::MAX), &mut out));
                    driver.take(&mut out);
                }
                _ => {}
            }
            for effect in driver.seen.drain(..) {
                let is_confirmation =
                    matches!(effect, Effect::Added { .. } | Effect::AckDone { result: Ok(()), token: u64::MAX });
                assert!(!is_confirmation, "the old owner confirmed {effect:?}");
            }
        }
        match rng.random_range(0..100) {
            0..30 => {
                let (token, messages) = (model.token(), rng.random_range(1..4));
                model.messages.insert(token, messages);
                driver.add(&fixture, &mut ml, token, messages);
            }
            30..50 => driver.deliver(&fixture, &mut ml, rng.random_range(1..6)),
            50..65 if !driver.tasks.is_empty() => {
                let index = rng.random_range(0..driver.tasks.len());
                driver.run_task(&fixture, &mut ml, index);
            }
            65..88 => ack(&mut model, &mut rng, &fixture, &mut driver, &mut ml),
            88..93 => {
                fixture.advance_clock(rng.random_range(1..2000));
                driver.tick(&fixture, &mut ml);
            }
            93 => driver.fail_one(&fixture, &mut ml, rng.random()),
            94..96 => {
                if rng.random() {
                    // Another owner takes over; this one goes on for a while.
                    let _ = model.observe(&mut driver);
                    let replaced = (ml, driver);
                    (ml, driver) = reopen(&mut model, &mut fixture);
                    old = Some(replaced);
                    continue;
                }
                // Crash after some of the appends in flight were written.
                let written = rng.random_range(0..=driver.appends.len());
                driver.appends.drain(..written).for_each(|op| drop(fixture.bookie.store(&op)));
                let _ = model.observe(&mut driver);
                (ml, driver) = reopen(&mut model, &mut fixture);
            }
            96 => {
                let mut out = Effects::new();
                ml.close(fixture.now, 1, &mut out);
                driver.take(&mut out);
                driver.settle(&mut fixture, &mut ml);
                let _ = model.observe(&mut driver);
                (ml, driver) = reopen(&mut model, &mut fixture);
            }
            _ => {}
        }
        assert!(!model.observe(&mut driver), "fenced without another owner");
    }
    *fixture.store.fault_rate.lock() = 0;
    fixture.bookie.set_read_only(false);
    for _ in 0..8 {
        driver.settle(&mut fixture, &mut ml);
        fixture.advance_clock(1500);
        driver.tick(&fixture, &mut ml);
    }
    driver.settle(&mut fixture, &mut ml);
    assert!(!model.observe(&mut driver));
    let owed: usize = model.subscriptions.values().map(|subscription| subscription.receipts.len()).sum();
    assert_eq!(owed, 0, "receipts that never came");
    assert!(ml.is_writable());
    model.check(&mut fixture, &mut driver, &mut ml);
    model
}

#[test]
fn a_few_random_histories() {
    for seed in 0..60 {
        assert!(std::panic::catch_unwind(|| play(seed)).is_ok(), "seed {seed}");
    }
}

#[test]
#[ignore = "long"]
fn random_histories() {
    let (mut interrupted, mut receipts, mut ledgers) = (0, 0, 0);
    for seed in 0..300 {
        let played = std::panic::catch_unwind(|| play(seed));
        let model = played.unwrap_or_else(|_| panic!("seed {seed}"));
        interrupted += model.interrupted;
        receipts += model.confirmed_receipts;
        ledgers += model.ledgers_seen.len();
    }
    // Fail if the histories did not exercise enough failures, receipts and rollovers.
    assert!(interrupted > 50 && receipts > 1000 && ledgers > 500, "{interrupted} {receipts} {ledgers}");
}
