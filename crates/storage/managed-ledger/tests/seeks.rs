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
use rand::{Rng, SeedableRng};

use crate::world::{Shell, World};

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
    promised: usize,
    /// Number of seeks that asked for a receipt.
    seeks: usize,
}

fn state_of(ml: &ManagedLedger, id: CursorId, all: &[Position]) -> State {
    all.iter().copied().filter(|position| ml.is_acked(id, *position)).collect()
}

fn open(world: &World) -> (ManagedLedger, Shell, CursorId) {
    let ml = world.open();
    let id = ml.cursor_named("s").unwrap();
    (ml, Shell::default(), id)
}

fn play(seed: u64) -> usize {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut world = World::new(seed, config());
    let (mut ml, mut shell) = (world.open(), Shell::default());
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
        ml.create_cursor(world.now, new, 0, &mut out);
        shell.take(&mut out);
        shell.settle(&mut world, &mut ml);
    }
    for token in 0..ENTRIES {
        shell.add(&world, &mut ml, token, 1);
        shell.settle(&mut world, &mut ml);
    }
    drop(ml);
    let (mut ml, mut shell, mut id) = open(&world);
    let all: Vec<Position> = (1..=ENTRIES).map(|n| ml.nth(n).unwrap()).collect();
    let mut model = Model { all, states: vec![(0, State::new())], promised: 0, seeks: 0 };
    *world.store.forgets.lock() = rng.random_range(0..60);

    for _ in 0..200 {
        // The bookie's disk is full now and then.
        if rng.random_ratio(1, 30) {
            world.bookie.set_read_only(rng.random());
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
                        ml.ack(world.now, id, &ack, token, &mut out);
                    }
                    6..8 => {
                        state.extend(model.all.iter().copied().filter(|other| *other <= position));
                        let ack = Ack::Cumulative { position, remaining: vec![] };
                        ml.ack(world.now, id, &ack, token, &mut out);
                    }
                    _ => {
                        state = model.all.iter().copied().filter(|other| *other <= position).collect();
                        ml.reset_cursor(world.now, id, position, token, &mut out);
                        model.seeks += usize::from(token.is_some());
                        era += 1;
                    }
                }
                shell.take(&mut out);
                assert_eq!(state_of(&ml, id, &model.all), state);
                model.states.push((era, state));
            }
            45..65 => shell.deliver(&world, &mut ml, rng.random_range(1..4)),
            65..85 if !shell.tasks.is_empty() => {
                let index = rng.random_range(0..shell.tasks.len());
                shell.run_task(&world, &mut ml, index);
            }
            85..90 => {
                world.pass(rng.random_range(1..2000));
                shell.tick(&world, &mut ml);
            }
            90 => shell.fail_one(&world, &mut ml, rng.random()),
            91..94 => {
                let written = rng.random_range(0..=shell.appends.len());
                shell.appends.drain(..written).for_each(|op| drop(world.bookie.store(&op)));
                restart(&mut world, &mut model, &mut ml, &mut shell, &mut id);
            }
            94 => {
                ml.close(world.now, 0, &mut out);
                shell.take(&mut out);
                shell.settle(&mut world, &mut ml);
                restart(&mut world, &mut model, &mut ml, &mut shell, &mut id);
            }
            _ => {}
        }
        observe(&mut model, &mut shell);
    }
    *world.store.forgets.lock() = 0;
    world.bookie.set_read_only(false);
    for _ in 0..8 {
        shell.settle(&mut world, &mut ml);
        world.pass(1500);
        shell.tick(&world, &mut ml);
    }
    observe(&mut model, &mut shell);
    // Enough time has passed for the last state to be durable even without a receipt.
    model.promised = model.states.len() - 1;
    restart(&mut world, &mut model, &mut ml, &mut shell, &mut id);
    model.seeks
}

fn observe(model: &mut Model, shell: &mut Shell) {
    for effect in shell.seen.drain(..) {
        if let Effect::AckDone { token, result: Ok(()) } = effect {
            model.promised = model.promised.max(token as usize);
        }
    }
}

fn restart(world: &mut World, model: &mut Model, ml: &mut ManagedLedger, shell: &mut Shell, id: &mut CursorId) {
    observe(model, shell);
    let forgets = std::mem::take(&mut *world.store.forgets.lock());
    (*ml, *shell, *id) = open(world);
    *world.store.forgets.lock() = forgets;
    let found = state_of(ml, *id, &model.all);
    let possible = &model.states[model.promised..];
    let fits = |states: &[(usize, State)]| {
        states[0].1.is_subset(&found) && states.last().is_some_and(|(_, last)| found.is_subset(last))
    };
    assert!(
        possible.chunk_by(|one, next| one.0 == next.0).any(fits),
        "found {found:?}, confirmed {:?}, possible {possible:?}",
        possible[0].1
    );
    model.states = vec![(0, found)];
    model.promised = 0;
}

#[test]
fn a_cursor_comes_back_where_it_was_promised_to_be() {
    let mut seeks = 0;
    for seed in 0..200 {
        let played = std::panic::catch_unwind(|| play(seed));
        seeks += played.unwrap_or_else(|_| panic!("seed {seed}"));
    }
    assert!(seeks > 500, "only {seeks} seeks");
}
