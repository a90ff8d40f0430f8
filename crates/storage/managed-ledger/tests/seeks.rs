//! Random acknowledgements, seeks and crashes of one cursor, compared with the list of all states that it went through.
//!
//! After a crash, no operation that got a receipt may be lost, and no seek may be partly applied: the recovered state
//! must lie between two states of the cursor that have no seek between them. It need not equal either, because an
//! acknowledgement without a receipt may be stored although an earlier one is not.

#![allow(clippy::unwrap_used, reason = "test helpers may unwrap")]

use std::collections::BTreeSet;
use std::time::Duration;

use managed_ledger::{
    Ack, CursorId, Effect, Effects, InitialPosition, ManagedLedger, ManagedLedgerConfig, NewCursor, Position,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::fixture::{Driver, Fixture};

const ENTRIES: u64 = 40;

fn config() -> ManagedLedgerConfig {
    ManagedLedgerConfig {
        max_entries_per_ledger: 9,
        min_rollover_time: Duration::ZERO,
        max_entries_per_cursor_ledger: 10,
        max_ranges_in_metadata: 3,
        max_ranges_per_cursor_entry: 2,
        ..ManagedLedgerConfig::default()
    }
}

/// The set of acknowledged entries.
type State = BTreeSet<Position>;

struct Model {
    all: Vec<Position>,
    /// The state after each operation, with the number of seeks up to then. The last one is the cursor's state in
    /// memory.
    states: Vec<(usize, State)>,
    /// Index of the latest state that a receipt confirmed as durable.
    confirmed: usize,
    /// Number of seeks that asked for a receipt.
    seeks: usize,
}

fn state_of(ml: &ManagedLedger, id: CursorId, all: &[Position]) -> State {
    all.iter().copied().filter(|position| ml.is_acked(id, *position)).collect()
}

fn open(fixture: &Fixture) -> (ManagedLedger, Driver, CursorId) {
    let ml = fixture.open();
    let id = ml.cursor_named("s").unwrap();
    (ml, Driver::default(), id)
}

fn play(seed: u64) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut fixture = Fixture::new(seed, config());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let mut out = Effects::new();
    // The cursor `hold` prevents trimming.
    for name in ["hold", "s"] {
        let new = NewCursor {
            name: name.to_owned(),
            initial: InitialPosition::Earliest,
            durable: true,
            properties: vec![],
            cursor_properties: vec![],
        };
        ml.create_cursor(fixture.now, new, 0, &mut out);
        driver.take(&mut out);
        driver.settle(&mut fixture, &mut ml);
    }
    for token in 0..ENTRIES {
        driver.add(&fixture, &mut ml, token, 1);
        driver.settle(&mut fixture, &mut ml);
    }
    drop(ml);
    let (mut ml, mut driver, mut id) = open(&fixture);
    let all: Vec<Position> = (1..=ENTRIES).map(|n| ml.nth(n).unwrap()).collect();
    let mut model = Model { all, states: vec![(0, State::new())], confirmed: 0, seeks: 0 };
    *fixture.store.fault_rate.lock() = rng.random_range(0..60);

    for _ in 0..200 {
        // The bookie's disk is full now and then.
        if rng.random_ratio(1, 30) {
            fixture.bookie.set_read_only(rng.random());
        }
        match rng.random_range(0..100) {
            0..45 => {
                let position = model.all[rng.random_range(0..model.all.len())];
                let (mut era, mut state) = model.states.last().unwrap().clone();
                // The token is the index of the state that its receipt confirms.
                let token = rng.random_bool(0.6).then_some(model.states.len() as u64);
                match rng.random_range(0..10) {
                    0..6 => {
                        state.insert(position);
                        let ack = Ack::Individual { position, remaining: vec![] };
                        ml.ack(fixture.now, id, &ack, token, &mut out);
                    }
                    6..8 => {
                        state.extend(model.all.iter().copied().filter(|other| *other <= position));
                        let ack = Ack::Cumulative { position, remaining: vec![] };
                        ml.ack(fixture.now, id, &ack, token, &mut out);
                    }
                    _ => {
                        state = model.all.iter().copied().filter(|other| *other <= position).collect();
                        ml.reset_cursor(fixture.now, id, position, token, &mut out);
                        model.seeks += usize::from(token.is_some());
                        era += 1;
                    }
                }
                driver.take(&mut out);
                assert_eq!(state_of(&ml, id, &model.all), state);
                model.states.push((era, state));
            }
            45..65 => driver.deliver(&fixture, &mut ml, rng.random_range(1..4)),
            65..85 if !driver.tasks.is_empty() => {
                let index = rng.random_range(0..driver.tasks.len());
                driver.run_task(&fixture, &mut ml, index);
            }
            85..90 => {
                fixture.advance_clock(rng.random_range(1..2000));
                driver.tick(&fixture, &mut ml);
            }
            90 => driver.fail_one(&fixture, &mut ml, rng.random()),
            91..94 => {
                let written = rng.random_range(0..=driver.appends.len());
                driver.appends.drain(..written).for_each(|op| drop(fixture.bookie.store(&op)));
                restart(&mut fixture, &mut model, &mut ml, &mut driver, &mut id);
            }
            94 => {
                ml.close(fixture.now, 0, &mut out);
                driver.take(&mut out);
                driver.settle(&mut fixture, &mut ml);
                restart(&mut fixture, &mut model, &mut ml, &mut driver, &mut id);
            }
            _ => {}
        }
        observe(&mut model, &mut driver);
    }
    *fixture.store.fault_rate.lock() = 0;
    fixture.bookie.set_read_only(false);
    for _ in 0..8 {
        driver.settle(&mut fixture, &mut ml);
        fixture.advance_clock(1500);
        driver.tick(&fixture, &mut ml);
    }
    observe(&mut model, &mut driver);
    // Enough time has passed for the last state to be durable even without a receipt.
    model.confirmed = model.states.len() - 1;
    restart(&mut fixture, &mut model, &mut ml, &mut driver, &mut id);
    model.seeks
}

fn observe(model: &mut Model, driver: &mut Driver) {
    for effect in driver.seen.drain(..) {
        if let Effect::AckDone { token, result: Ok(()) } = effect {
            model.confirmed = model.confirmed.max(token as usize);
        }
    }
}

fn restart(fixture: &mut Fixture, model: &mut Model, ml: &mut ManagedLedger, driver: &mut Driver, id: &mut CursorId) {
    observe(model, driver);
    let fault_rate = std::mem::take(&mut *fixture.store.fault_rate.lock());
    (*ml, *driver, *id) = open(fixture);
    *fixture.store.fault_rate.lock() = fault_rate;
    let found = state_of(ml, *id, &model.all);
    let possible = &model.states[model.confirmed..];
    let fits = |states: &[(usize, State)]| {
        states[0].1.is_subset(&found) && states.last().is_some_and(|(_, last)| found.is_subset(last))
    };
    assert!(
        possible.chunk_by(|one, next| one.0 == next.0).any(fits),
        "found {found:?}, confirmed {:?}, possible {possible:?}",
        possible[0].1
    );
    model.states = vec![(0, found)];
    model.confirmed = 0;
}

#[test]
fn a_cursor_recovers_its_confirmed_state() {
    let mut seeks = 0;
    for seed in 0..200 {
        let played = std::panic::catch_unwind(|| play(seed));
        seeks += played.unwrap_or_else(|_| panic!("seed {seed}"));
    }
    assert!(seeks > 500, "only {seeks} seeks");
}
