use bookkeeper_proto::{Digester, EnsembleSlotId, LedgerId, MasterKey};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::{OnFailure, Quorums};

const LEDGER: LedgerId = LedgerId(7);
const WINDOW_MS: u32 = 20;

#[derive(Clone, Copy, Debug)]
enum Step {
    /// An entry that may be confirmed from memory is added at this millisecond.
    Add(u64),
    AddSynced,
    /// The bookie in a slot answers for an entry.
    Held(u32, i64),
    Durable(u32, i64),
    Fails(u32, i64),
    /// A position gets this new slot.
    Replaced(usize, u32),
    Close,
}
use Step::*;

fn writer(quorums: (u32, u32, u32), on_failure: OnFailure) -> LedgerWriter {
    let quorums = Quorums::new(quorums.0, quorums.1, quorums.2).unwrap();
    let mut writer = LedgerWriter::new(LEDGER, quorums, on_failure, Digester::Crc32c, MasterKey([0; 20]));
    writer.enable_write_cache();
    writer
}

fn take(writer: &mut LedgerWriter, step: Step) -> Vec<WriterEffect> {
    let mut out = Vec::new();
    let add = NewAdd { prefix: b"", payload: Bytes::new(), payload_crc: 0, owner: 0 };
    let answer = |slot, entry, result| WriterEvent::Added { slot: EnsembleSlotId(slot), entry: EntryId(entry), result };
    let event = match step {
        Add(now_ms) => return writer.add_cached(add, WINDOW_MS, now_ms, &mut out).map(|_| out).unwrap_or_default(),
        AddSynced => return writer.add(add, &mut out).map(|_| out).unwrap_or_default(),
        Held(slot, entry) => answer(slot, entry, Err(BookieError::NotYetDurable { ledger: LEDGER })),
        Durable(slot, entry) => answer(slot, entry, Ok(Bytes::new())),
        Fails(slot, entry) => answer(slot, entry, Err(BookieError::Gone { ledger: LEDGER })),
        Replaced(position, slot) => {
            WriterEvent::EnsembleChanged { replacements: vec![(position, EnsembleSlotId(slot))] }
        }
        Close => WriterEvent::Close,
    };
    writer.on_event(event, &mut out);
    out
}

/// Plays the steps on a ledger whose entry 0 is synced, and returns what the last one causes.
fn outcome(quorums: (u32, u32, u32), on_failure: OnFailure, steps: &[Step]) -> String {
    let mut writer = writer(quorums, on_failure);
    let first = [Add(0)].into_iter().chain((0..quorums.1).map(|slot| Durable(slot, 0)));
    let effects = first.chain(steps.iter().copied()).fold(Vec::new(), |_, step| take(&mut writer, step));
    let mut words = Vec::from_iter(effects.iter().map(|effect| match effect {
        WriterEffect::Send(op) => {
            let (lac, delay_ms) = (op.bytes.header().last_add_confirmed, op.bytes.sync_delay_ms());
            format!("sends {} with LAC {lac} and delay {delay_ms}", op.entry)
        }
        WriterEffect::Confirmed { entry, .. } => format!("confirms {entry}"),
        WriterEffect::Failed { entry, .. } => format!("fails {entry}"),
        WriterEffect::ChangeEnsemble(change) => format!("changes from {}", change.first_entry),
        WriterEffect::Seal { last_entry, .. } => format!("seals at {last_entry}"),
        WriterEffect::SendLac(_) => unreachable!("no step asks for it"),
    }));
    words.dedup();
    words.extend(writer.is_fenced().then(|| "needs recovery".to_owned()));
    words.join(", ")
}

#[test]
fn what_follows_an_entry_that_is_confirmed_from_memory() {
    let cases: &[(&[Step], &str)] = &[
        (&[], "confirms 1"),
        (&[Add(19)], "sends 2 with LAC 0 and delay 10"),
        (&[Add(20)], "sends 2 with LAC 0 and delay 0"),
        (&[Durable(0, 1), Durable(2, 1), Add(20)], "sends 2 with LAC 1 and delay 10"),
        // An entry that has to be synced also waits for those before it.
        (&[AddSynced, Held(0, 2), Held(1, 2)], ""),
        (&[AddSynced, Durable(0, 2), Durable(2, 2), Durable(0, 1)], ""),
        (&[AddSynced, Durable(0, 2), Durable(2, 2), Durable(0, 1), Durable(1, 1)], "confirms 2"),
        (&[Close], ""),
        (&[Close, Durable(0, 1), Durable(1, 1)], "seals at 1"),
        (&[Fails(0, 1)], ""),
        (&[Fails(0, 1), Durable(1, 1), Durable(2, 1)], "changes from 2"),
        (&[Add(1), Fails(0, 1), Fails(2, 1)], "fails 2, needs recovery"),
        (&[Close, Fails(0, 1), Fails(2, 1)], "needs recovery"),
        // The copy on a replaced bookie does not count for an entry of the new ensemble.
        (
            &[
                Add(1),
                Durable(0, 2),
                Fails(0, 1),
                Durable(1, 1),
                Durable(2, 1),
                Replaced(0, 3),
                Held(3, 2),
                Durable(1, 2),
                Add(2),
            ],
            "sends 3 with LAC 1 and delay 10",
        ),
    ];
    for (steps, expected) in cases {
        let steps = [&[Add(0), Held(0, 1), Held(1, 1)][..], steps].concat();
        assert_eq!(outcome((3, 3, 2), OnFailure::Replace, &steps), *expected, "{steps:?}");
    }
}

#[test]
fn the_first_entry_is_not_confirmed_from_memory() {
    let mut writer = writer((2, 2, 2), OnFailure::Replace);
    [Add(0), Held(0, 0), Held(1, 0)].into_iter().for_each(|step| drop(take(&mut writer, step)));
    assert_eq!(writer.last_confirmed(), EntryId::NONE);
}

#[test]
fn a_bookie_that_has_failed_an_entry_does_not_hold_it() {
    for answers in [[Held(0, 1), Fails(0, 1)], [Fails(0, 1), Held(0, 1)]] {
        let steps = [Add(0), answers[0], answers[1], Held(1, 1)];
        assert_eq!(outcome((3, 3, 2), OnFailure::ReplaceWhenNeeded, &steps), "", "{answers:?}");
    }
}

/// Bookies answer in any order, fail and are replaced. The model knows each entry's ensemble and its durable copies.
#[test]
fn no_history_relies_on_an_entry_that_is_not_durable() {
    let (mut from_memory, mut changes, mut recoveries) = (0, 0, 0);
    for seed in 0..500 {
        let mut rng = StdRng::seed_from_u64(seed);
        let quorums = [(2, 2, 2), (3, 2, 2), (3, 3, 2), (5, 4, 3)][seed as usize % 4];
        let mut writer = writer(quorums, [OnFailure::Replace, OnFailure::ReplaceWhenNeeded][rng.random_range(0..2)]);
        let (mut ensemble, mut next_slot) = (Vec::from_iter(0..quorums.0), quorums.0);
        let (mut in_flight, mut durable) = (Vec::<(u32, i64, bool)>::new(), Vec::new());
        let (mut ensembles, mut must_sync, mut vacant) = (Vec::<Vec<u32>>::new(), Vec::new(), None::<usize>);
        for now_ms in 0..200 {
            let step = match (rng.random_range(0..12), vacant) {
                (0, Some(position)) => {
                    (ensemble[position], next_slot, vacant) = (next_slot, next_slot + 1, None);
                    Replaced(position, ensemble[position])
                }
                (0 | 1, _) if rng.random_bool(0.2) => AddSynced,
                (0 | 1, _) => Add(now_ms / 4),
                _ if in_flight.is_empty() => continue,
                _ => match in_flight.swap_remove(rng.random_range(0..in_flight.len())) {
                    (slot, entry, true) => {
                        in_flight.push((slot, entry, false));
                        Held(slot, entry)
                    }
                    (slot, entry, false) if rng.random_bool(0.03) => Fails(slot, entry),
                    (slot, entry, false) => {
                        durable.push((slot, entry));
                        Durable(slot, entry)
                    }
                },
            };
            must_sync.extend(matches!(step, AddSynced).then(|| writer.next_entry()));
            for effect in take(&mut writer, step) {
                let synced_up_to = match effect {
                    WriterEffect::Send(op) => {
                        in_flight.push((op.slot.0, op.entry.0, op.bytes.sync_delay_ms() > 0));
                        op.bytes.header().last_add_confirmed
                    }
                    WriterEffect::Confirmed { entry, .. } => {
                        ensembles.push(ensemble.clone());
                        from_memory += u32::from(writer.last_synced() < entry);
                        if must_sync.contains(&entry) { entry } else { EntryId::NONE }
                    }
                    WriterEffect::ChangeEnsemble(change) => {
                        (changes, vacant) = (changes + 1, Some(change.positions[0]));
                        change.first_entry.previous()
                    }
                    WriterEffect::Seal { last_entry, .. } => last_entry,
                    WriterEffect::Failed { .. } | WriterEffect::SendLac(_) => EntryId::NONE,
                };
                for entry in 0..=synced_up_to.0 {
                    let copies = ensembles[entry as usize].iter().filter(|slot| durable.contains(&(**slot, entry)));
                    assert!(copies.count() >= quorums.2 as usize, "seed {seed}: entry {entry} after {step:?}");
                }
            }
        }
        recoveries += u32::from(writer.is_fenced());
    }
    assert!(from_memory > 250 && changes > 25 && recoveries > 25, "{from_memory} {changes} {recoveries}");
}
