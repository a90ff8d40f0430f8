//! Numbers the outputs of effectively-once processing, so that a broker with deduplication drops repetitions. This
//! module does no I/O.
//!
//! Each input partition has its own producers, whose names do not depend on the instance. The outputs of one input entry
//! are grouped by their destination, and each group is sent as one entry, which the broker stores whole or not at all.
//! A large group is cut into parts. The sequence id comes from the input's position:
//!
//! | bits | 31 | 26 | 6 |
//! |---|---|---|---|
//! | content | ledger id | entry id | part |
//!
//! So it does not depend on the size of a batch, or on the number of outputs for each message.

use std::collections::BTreeMap;

use thiserror::Error;

const ENTRY_BITS: u32 = 26;
const PART_BITS: u32 = 6;
/// The size above which a group continues in the next part.
pub(crate) const PART_BYTES: usize = 1 << 20;
/// The limit on all outputs of one entry, which are kept until its last message is processed.
const MAX_BYTES: usize = 60 << 20;

/// Collects the outputs of one input entry. `D` names a destination: a partition of an output topic.
pub(crate) struct Sequencer<D, O> {
    groups: BTreeMap<D, Vec<Part<O>>>,
    bytes: usize,
}

struct Part<O> {
    outputs: Vec<O>,
    bytes: usize,
}

/// Outputs to send as one entry.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Numbered<D, O> {
    pub(crate) destination: D,
    pub(crate) sequence_id: u64,
    pub(crate) outputs: Vec<O>,
    pub(crate) bytes: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(crate) enum SequenceError {
    #[error(
        "the outputs for one batch of input are too large for EFFECTIVELY_ONCE: use smaller batches or ATLEAST_ONCE"
    )]
    TooLarge,
    #[error(
        "the position {0}:{1} has no sequence id: EFFECTIVELY_ONCE needs persistent inputs with ledger ids below 2^31"
    )]
    Position(i64, i64),
}

impl<D: Ord + Copy, O> Sequencer<D, O> {
    pub(crate) fn new() -> Self {
        Sequencer { groups: BTreeMap::new(), bytes: 0 }
    }

    pub(crate) fn add(&mut self, destination: D, output: O, bytes: usize) -> Result<(), SequenceError> {
        self.bytes += bytes;
        let parts = self.groups.entry(destination).or_default();
        match parts.last_mut().filter(|part| part.bytes + bytes <= PART_BYTES) {
            Some(part) => {
                part.outputs.push(output);
                part.bytes += bytes;
            }
            None => parts.push(Part { outputs: vec![output], bytes }),
        }
        if self.bytes > MAX_BYTES || parts.len() > 1 << PART_BITS { Err(SequenceError::TooLarge) } else { Ok(()) }
    }

    /// Returns what to send for the input entry at `ledger_id` and `entry_id`. Parts below the next sequence id of their
    /// destination's producer are left out: they are stored already, or on their way.
    pub(crate) fn finish(
        &mut self,
        (ledger_id, entry_id): (i64, i64),
        next_sequence_id: impl Fn(D) -> u64,
    ) -> Result<Vec<Numbered<D, O>>, SequenceError> {
        let Some(ledger) = ledger_number(ledger_id).filter(|_| (0..1 << ENTRY_BITS).contains(&entry_id)) else {
            return Err(SequenceError::Position(ledger_id, entry_id));
        };
        let first = ((ledger << ENTRY_BITS | entry_id) << PART_BITS) as u64;
        let mut numbered = Vec::new();
        for (destination, parts) in std::mem::replace(self, Self::new()).groups {
            let next = next_sequence_id(destination);
            let parts = parts.into_iter().zip(first..).filter(|(_, sequence_id)| *sequence_id >= next);
            numbered.extend(parts.map(|(Part { outputs, bytes }, sequence_id)| Numbered {
                destination,
                sequence_id,
                outputs,
                bytes,
            }));
        }
        Ok(numbered)
    }
}

/// Maps ledger ids to 31 bits and keeps their order. Each restore of the metadata raises the upper half of new ids, and
/// starts with 2 only if the ids from 2^30 on are unused. Eight restores share those.
fn ledger_number(ledger_id: i64) -> Option<i64> {
    match (ledger_id >> 32, ledger_id & 0xffff_ffff) {
        (0, low) if low < 1 << 31 => Some(low),
        (high @ 2..10, low) if low < 1 << 27 => Some((1 << 30) + ((high - 2) << 27) + low),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{PART_BYTES, SequenceError, Sequencer};

    /// The sequence ids are stored in the brokers' deduplication state, so they must never change.
    #[test]
    fn sequence_ids_come_from_the_position_of_the_input() {
        let check = |position, next: u64| {
            let mut sequencer = Sequencer::new();
            for (destination, output, bytes) in [('a', 1, 1), ('b', 2, 1), ('a', 3, 1), ('a', 4, PART_BYTES)] {
                sequencer.add(destination, output, bytes).unwrap();
            }
            let numbered = sequencer.finish(position, |_| next)?;
            Ok(numbered
                .iter()
                .map(|one| format!("{}{:x}{:?}", one.destination, one.sequence_id, one.outputs))
                .collect())
        };
        assert_eq!(check((3, 2), 0), Ok("a300000080[1, 3]a300000081[4]b300000080[2]".to_owned()));
        assert_eq!(check((3, 2), 0x3_0000_0081), Ok("a300000081[4]".to_owned()));
        assert_eq!(check(((2 << 32) + 3, 2), 0x4000_0003_0000_0081), Ok("a4000000300000081[4]".to_owned()));
        assert_eq!(check(((9 << 32) + 3, 2), 0x7800_0003_0000_0081), Ok("a7800000300000081[4]".to_owned()));
        assert_eq!(check((1 << 32, 0), 0), Err(SequenceError::Position(1 << 32, 0)));
        assert_eq!(check((-1, -1), 0), Err(SequenceError::Position(-1, -1)));
        assert_eq!(check((1 << 31, 0), 0), Err(SequenceError::Position(1 << 31, 0)));
    }

    #[test]
    fn parts_never_reach_the_ids_of_the_next_entry() {
        let mut sequencer = Sequencer::new();
        let accepted = (0..100).take_while(|_| sequencer.add((), (), PART_BYTES / 2 + 1).is_ok()).count();
        assert_eq!(accepted, 64);
    }
}
