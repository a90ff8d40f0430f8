//! The list of the segments (files of the log) that hold entries of one ledger.
//!
//! Every ledger has such a list, and one that is written steadily is in nearly every segment of its lifetime. Rising
//! ids are therefore stored as bits, which takes 24 bytes for up to 64 segments.

use crate::format::SegmentId;

/// A sequence of segment ids. Any order is allowed, and ids that rise in small steps take the least memory.
#[derive(Debug, Default)]
pub(crate) struct SegmentList(Vec<Chunk>);

/// Adjacent items of the list whose ids rise and are less than 64 apart.
#[derive(Clone, Copy, Debug)]
struct Chunk {
    /// The index of its first item in the list.
    start: usize,
    first: u64,
    /// Bit `n` stands for the id `first + n`. Bit 0 is always set.
    bits: u64,
}

impl Chunk {
    fn last(self) -> u64 {
        self.first + u64::from(self.bits.ilog2())
    }

    fn ids(self) -> impl Iterator<Item = SegmentId> {
        let without_lowest = |bits: &u64| Some(bits & (bits - 1)).filter(|rest| *rest != 0);
        std::iter::successors(Some(self.bits), without_lowest)
            .map(move |bits| SegmentId(self.first + u64::from(bits.trailing_zeros())))
    }
}

impl SegmentList {
    pub(crate) fn len(&self) -> usize {
        self.0.last().map_or(0, |chunk| chunk.start + chunk.bits.count_ones() as usize)
    }

    pub(crate) fn get(&self, index: usize) -> Option<SegmentId> {
        let chunk = self.0[..self.0.partition_point(|chunk| chunk.start <= index)].last()?;
        chunk.ids().nth(index - chunk.start)
    }

    pub(crate) fn last(&self) -> Option<SegmentId> {
        self.0.last().map(|chunk| SegmentId(chunk.last()))
    }

    pub(crate) fn contains(&self, SegmentId(id): SegmentId) -> bool {
        let has =
            |chunk: &Chunk| (chunk.first..=chunk.last()).contains(&id) && (chunk.bits >> (id - chunk.first)) & 1 == 1;
        self.0.iter().rev().any(has)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = SegmentId> {
        self.0.iter().flat_map(|chunk| chunk.ids())
    }

    pub(crate) fn push(&mut self, SegmentId(id): SegmentId) {
        match self.0.last_mut() {
            Some(chunk) if id > chunk.last() && id - chunk.first < 64 => chunk.bits |= 1 << (id - chunk.first),
            _ => {
                // Most ledgers have one chunk, and `Vec` would allocate four.
                if self.0.len() == self.0.capacity() {
                    self.0.reserve_exact(1 + self.0.len() / 8);
                }
                self.0.push(Chunk { start: self.len(), first: id, bits: 1 });
            }
        }
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.0.capacity() * size_of::<Chunk>()
    }
}

impl FromIterator<SegmentId> for SegmentList {
    fn from_iter<I: IntoIterator<Item = SegmentId>>(ids: I) -> SegmentList {
        let mut list = SegmentList::default();
        ids.into_iter().for_each(|id| list.push(id));
        list
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn it_behaves_like_a_vector() {
        for seed in 0..300 {
            let mut rng = StdRng::seed_from_u64(seed);
            let mut id = [0, u64::MAX - 200][seed as usize % 2];
            let next = |_| {
                let step = if rng.random_bool(0.9) { rng.random_range(0..4) } else { rng.random_range(-70..70) };
                id = id.saturating_add_signed(step);
                SegmentId(id)
            };
            let expected: Vec<SegmentId> = (0..seed).map(next).collect();
            let list: SegmentList = expected.iter().copied().collect();
            assert_eq!(list.iter().collect::<Vec<_>>(), expected, "seed {seed}");
            for id in (0..400).chain(u64::MAX - 400..=u64::MAX).map(SegmentId) {
                assert_eq!(list.contains(id), expected.contains(&id), "seed {seed}");
            }
            assert_eq!((list.len(), list.last()), (expected.len(), expected.last().copied()), "seed {seed}");
            assert!(
                (0..expected.len() + 2).all(|index| list.get(index) == expected.get(index).copied()),
                "seed {seed}"
            );
        }
    }

    #[test]
    fn consecutive_segments_take_less_than_half_a_byte_each() {
        assert!((0..1000).map(SegmentId).collect::<SegmentList>().memory_bytes() < 500);
    }
}
