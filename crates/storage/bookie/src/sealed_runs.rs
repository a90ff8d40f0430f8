//! The compact in-memory form of a sealed segment's runs. A *run* summarizes the entries of one ledger in one segment
//! file: their id range, and where their index table is.
//!
//! Each segment has one row per ledger, so a backlog over ten thousand topics has millions of rows. To keep many of
//! them in memory, rows are delta-encoded into about 15 bytes each, and a lookup decodes a few of them.

use bookkeeper_proto::{EntryId, LedgerId};
use bytes::{Buf, BufMut};
use prost::encoding::{decode_varint, encode_varint};

use crate::index::SealedRun;

/// The number of rows per group. Within a group, each row is encoded as the difference to the previous one.
const GROUP_ROWS: usize = 8;

/// The runs of one sealed segment.
///
/// Invariant: the rows are sorted by ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SealedRuns {
    /// The first ledger of each group, and where its row begins.
    groups: Box<[(LedgerId, usize)]>,
    rows: Box<[u8]>,
}

/// The values that the next row of a group is delta-encoded against.
#[derive(Clone, Copy)]
struct DeltaBase {
    ledger: LedgerId,
    table_at: u64,
}

impl SealedRuns {
    /// Each ledger must occur only once in `runs`.
    pub(crate) fn new(mut runs: Vec<(LedgerId, SealedRun)>) -> SealedRuns {
        runs.sort_unstable_by_key(|(ledger, _)| *ledger);
        let mut rows = Vec::with_capacity(16 * runs.len());
        let pack_group = |group: &[(LedgerId, SealedRun)]| {
            let (first, at) = (group[0].0, rows.len());
            let mut before = DeltaBase { ledger: first, table_at: 0 };
            group.iter().for_each(|(ledger, run)| pack(*ledger, run, &mut before, &mut rows));
            (first, at)
        };
        let groups = runs.chunks(GROUP_ROWS).map(pack_group).collect();
        SealedRuns { groups, rows: rows.as_slice().into() }
    }

    pub(crate) fn get(&self, ledger: LedgerId) -> Option<SealedRun> {
        let group = self.groups.partition_point(|(first, _)| *first <= ledger).checked_sub(1)?;
        let (found, run) = self.group(group).find(|(found, _)| *found >= ledger)?;
        (found == ledger).then_some(run)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.rows.len() + size_of_val(&*self.groups)
    }

    /// Iterates in order of ledger id.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (LedgerId, SealedRun)> {
        (0..self.groups.len()).flat_map(|group| self.group(group))
    }

    fn group(&self, index: usize) -> impl Iterator<Item = (LedgerId, SealedRun)> {
        let (first, at) = self.groups[index];
        let (mut before, mut rows) = (DeltaBase { ledger: first, table_at: 0 }, &self.rows[at..]);
        std::iter::from_fn(move || (!rows.is_empty()).then(|| unpack(&mut before, &mut rows))).take(GROUP_ROWS)
    }
}

/// Differences use wrapping arithmetic, so that every value round-trips.
fn pack(ledger: LedgerId, run: &SealedRun, before: &mut DeltaBase, rows: &mut Vec<u8>) {
    let numbers = [
        ledger.0.wrapping_sub(before.ledger.0) as u64,
        run.first.0 as u64,
        run.last.0.wrapping_sub(run.first.0) as u64,
        run.last.0.wrapping_sub(run.lac.0) as u64,
        run.bytes,
        u64::from(run.count),
        run.table_at.wrapping_sub(before.table_at),
    ];
    numbers.into_iter().for_each(|number| encode_varint(number, rows));
    rows.put_u32_le(run.checksum);
    *before = DeltaBase { ledger, table_at: run.table_at };
}

fn unpack(before: &mut DeltaBase, rows: &mut &[u8]) -> (LedgerId, SealedRun) {
    let mut next = || decode_varint(rows).expect("the rows were encoded by `pack`");
    let ledger = LedgerId(before.ledger.0.wrapping_add(next() as i64));
    let first = EntryId(next() as i64);
    let last = EntryId(first.0.wrapping_add(next() as i64));
    let lac = EntryId(last.0.wrapping_sub(next() as i64));
    let (bytes, count) = (next(), next() as u32);
    let table_at = before.table_at.wrapping_add(next());
    *before = DeltaBase { ledger, table_at };
    (ledger, SealedRun { first, last, lac, bytes, count, checksum: rows.get_u32_le(), table_at })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn arbitrary_runs_round_trip() {
        for seed in 0..200 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut any = || match rng.random_range(0..4) {
                0 => rng.random(),
                1 => [i64::MIN, -1, 0, i64::MAX][rng.random_range(0..4)],
                _ => rng.random_range(0..60),
            };
            let row = |_| {
                let [first, last, lac] = [any(), any(), any()].map(EntryId);
                let (bytes, count, checksum, table_at) = (any() as u64, any() as u32, any() as u32, any() as u64);
                (LedgerId(any()), SealedRun { first, last, lac, bytes, count, checksum, table_at })
            };
            let expected: BTreeMap<LedgerId, SealedRun> = (0..seed % 50).map(row).collect();
            let runs = SealedRuns::new(expected.clone().into_iter().rev().collect());
            assert!(runs.iter().eq(expected.clone()), "seed {seed}");
            for ledger in (-2..62).map(LedgerId).chain(expected.keys().copied()) {
                assert_eq!(runs.get(ledger), expected.get(&ledger).copied(), "seed {seed}, ledger {ledger}");
            }
        }
    }

    #[test]
    fn a_usual_row_takes_16_bytes() {
        let [first, last, lac] = [5000, 5005, 5004].map(EntryId);
        let run = SealedRun { first, last, lac, bytes: 6600, count: 6, checksum: u32::MAX, table_at: 0 };
        let row = |index: i64| {
            (LedgerId(1_000_000 + 2 * index), SealedRun { table_at: (60 << 20) + 48 * index as u64, ..run })
        };
        let runs = SealedRuns::new((0..10_000).map(row).collect());
        assert_eq!(runs.memory_bytes().div_ceil(10_000), 16);
    }
}
