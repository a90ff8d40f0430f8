//! Measures the cost of acknowledgements with receipts: bytes in the cursor ledger, and CPU time of one core excluding
//! the bookie.
//!
//! Run it with `cargo run --release -p managed-ledger --example cursor_cost`. The column "per commit" is the number of
//! acknowledgements that arrive during one commit. The first of them finds nothing in flight and is written alone; the
//! others share one entry.

#![allow(clippy::unwrap_used, clippy::disallowed_methods, reason = "a tool for developers")]

#[allow(dead_code, reason = "the example uses only a part of the test fixture")]
#[path = "../tests/fixture/mod.rs"]
mod fixture;

use std::time::{Duration, Instant};

use bookkeeper_proto::AddDone;
use fixture::{Driver, Fixture};
use managed_ledger::{
    Ack, Effect, Effects, Event, InitialPosition, ManagedLedger, ManagedLedgerConfig, NewCursor, Position,
};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

const BACKLOG: u64 = 100_000;

fn main() {
    let rng = &mut StdRng::seed_from_u64(1);
    let all: Vec<u64> = (1..=BACKLOG).collect();
    let mut window = all.clone();
    window.chunks_mut(1000).for_each(|window| window.shuffle(rng));
    let mut any = all.clone();
    any.shuffle(rng);
    let sparse: Vec<u64> = (0..BACKLOG / 100).map(|hundred| hundred * 100 + rng.random_range(1..=100)).collect();
    let second = |upto: usize| -> Vec<u64> { all.iter().copied().skip(1).step_by(2).take(upto).collect() };
    println!("{:<44} | per commit | bytes/ack | us/ack", "acknowledged, of a backlog of 100 000");
    for (what, order) in [
        ("all, in order", all.clone()),
        ("all, in any order within 1000", window),
        ("every second of 2000", second(1000)),
        ("every second of 20 000", second(10_000)),
        ("every second", second(usize::MAX)),
        ("one of a hundred", sparse),
        ("half of them, in any order", any[..BACKLOG as usize / 2].to_vec()),
    ] {
        for per_commit in [1, 100] {
            let (bytes, took) = cost(&order, per_commit);
            let count = order.len() as f64;
            println!(
                "{what:<44} | {per_commit:>10} | {:>9.1} | {:>6.2}",
                bytes as f64 / count,
                took.as_secs_f64() * 1e6
            );
        }
    }
}

/// Returns the total bytes written and the time per acknowledgement in the median commit, which is robust against other
/// load on the machine.
fn cost(order: &[u64], per_commit: usize) -> (usize, Duration) {
    let mut fixture = Fixture::new(1, ManagedLedgerConfig::default());
    let (mut ml, mut driver) = (fixture.open(), Driver::default());
    let new = NewCursor {
        name: "s".to_owned(),
        initial: InitialPosition::Earliest,
        durable: true,
        properties: vec![],
        cursor_properties: vec![],
    };
    let mut out = Effects::new();
    ml.create_cursor(fixture.now, new, 1, &mut out);
    driver.take(&mut out);
    for batch in 0..BACKLOG / 1000 {
        (0..1000).for_each(|token| driver.add(&fixture, &mut ml, batch * 1000 + token, 1));
        driver.settle(&mut fixture, &mut ml);
    }
    let id = ml.cursor_named("s").unwrap();
    let positions: Vec<Position> = order.iter().map(|&n| ml.nth(n).unwrap()).collect();
    let (mut bytes, mut times) = (0, Vec::new());
    for group in positions.chunks(per_commit) {
        let (begun, mut took) = (Instant::now(), Duration::ZERO);
        for &position in group {
            ml.ack(fixture.now, id, &Ack::Individual { position, remaining: vec![] }, Some(1), &mut out);
        }
        took += begun.elapsed();
        bytes += until_durable(&fixture, &mut ml, &mut out, &mut took);
        times.push(took);
    }
    times.sort_unstable();
    (bytes, times[times.len() / 2] / per_commit as u32)
}

/// Runs effects until none is pending, and returns the bytes written. The time spent in the managed ledger is added to
/// `took`.
fn until_durable(fixture: &Fixture, ml: &mut ManagedLedger, out: &mut Effects, took: &mut Duration) -> usize {
    let mut bytes = 0;
    while !out.is_empty() {
        let mut events = Vec::new();
        for effect in std::mem::take(out) {
            match effect {
                Effect::Append { op, .. } => {
                    let written = op.bytes.to_bytes();
                    bytes += written.len();
                    let (ledger, entry, owner, slot) = (op.ledger, op.entry, op.owner, op.slot);
                    events.push(Event::Appended(AddDone { ledger, entry, owner, slot, result: Ok(written) }));
                }
                Effect::Run(task) => events.push(Event::Finished(fixture::block_on(task.run(&fixture.context)))),
                _ => {}
            }
        }
        let begun = Instant::now();
        events.into_iter().for_each(|event| ml.on_event(fixture.now, event, out));
        *took += begun.elapsed();
    }
    bytes
}
