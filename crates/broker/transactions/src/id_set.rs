//! A compact set of transaction ids, for remembering large numbers of aborted or committed transactions.

use std::collections::BTreeMap;

use pulsar_proto::TxnId;

/// A set of transaction ids. Ids are issued in order and so lie close together: a sparse block takes two bytes per id,
/// and a dense block one bit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct IdSet {
    /// The blocks, keyed by coordinator and the upper bits of the sequence.
    blocks: BTreeMap<(u64, u64), Block>,
    len: usize,
}

/// The lower bits of the ids that share the same upper bits.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Block {
    /// A sorted list.
    Sparse(Vec<u16>),
    /// A bitmap, with the number of set bits.
    Dense { bits: Box<[u64; BLOCK_WORDS]>, count: u32 },
}

/// Number of lower bits of the sequence that distinguish the ids within a block.
const BLOCK_BITS: u32 = 16;
const BLOCK_WORDS: usize = 1 << (BLOCK_BITS - 6);
/// With more ids than this, a bitmap is smaller than a list.
const MAX_SPARSE: usize = 4096;

/// Returns the key of an id's block, and the id's lower bits.
fn split(id: TxnId) -> ((u64, u64), u16) {
    ((id.coordinator, id.sequence >> BLOCK_BITS), id.sequence as u16)
}

/// Returns the index of the bitmap word that holds `low`, and the mask of its bit.
fn word(low: u16) -> (usize, u64) {
    (usize::from(low >> 6), 1 << (low & 63))
}

impl IdSet {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn contains(&self, id: TxnId) -> bool {
        let (block, low) = split(id);
        match self.blocks.get(&block) {
            None => false,
            Some(Block::Sparse(ids)) => ids.binary_search(&low).is_ok(),
            Some(Block::Dense { bits, .. }) => {
                let (at, bit) = word(low);
                bits[at] & bit != 0
            }
        }
    }

    /// Adds an id. Returns false if it was already present.
    pub fn insert(&mut self, id: TxnId) -> bool {
        let (key, low) = split(id);
        let block = self.blocks.entry(key).or_insert_with(|| Block::Sparse(Vec::new()));
        let is_new = match block {
            Block::Sparse(ids) => match ids.binary_search(&low) {
                Ok(_) => false,
                Err(at) => {
                    ids.insert(at, low);
                    if ids.len() > MAX_SPARSE {
                        *block = Block::dense(ids);
                    }
                    true
                }
            },
            Block::Dense { bits, count } => {
                let (at, bit) = word(low);
                let is_new = bits[at] & bit == 0;
                bits[at] |= bit;
                *count += u32::from(is_new);
                is_new
            }
        };
        self.len += usize::from(is_new);
        is_new
    }

    /// Removes an id. Returns false if it was not present.
    pub fn remove(&mut self, id: TxnId) -> bool {
        let (key, low) = split(id);
        let Some(block) = self.blocks.get_mut(&key) else { return false };
        let was_there = match block {
            Block::Sparse(ids) => match ids.binary_search(&low) {
                Ok(at) => {
                    ids.remove(at);
                    true
                }
                Err(_) => false,
            },
            Block::Dense { bits, count } => {
                let (at, bit) = word(low);
                let was_there = bits[at] & bit != 0;
                bits[at] &= !bit;
                *count -= u32::from(was_there);
                was_there
            }
        };
        self.len -= usize::from(was_there);
        if was_there && block.len() == 0 {
            self.blocks.remove(&key);
        }
        was_there
    }

    /// Removes the ids of a coordinator below `sequence`.
    pub fn remove_below(&mut self, coordinator: u64, sequence: u64) {
        let (boundary, low) = split(TxnId::new(coordinator, sequence));
        let whole: Vec<(u64, u64)> = self.blocks.range((coordinator, 0)..boundary).map(|(key, _)| *key).collect();
        for key in whole {
            self.len -= self.blocks.remove(&key).map_or(0, |block| block.len());
        }
        if let Some(block) = self.blocks.get_mut(&boundary) {
            let gone: Vec<u16> = block.iter().take_while(|id| *id < low).collect();
            for id in gone {
                self.remove(TxnId::new(coordinator, boundary.1 << BLOCK_BITS | u64::from(id)));
            }
        }
    }

    /// Iterates over the ids in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = TxnId> {
        self.blocks.iter().flat_map(|((coordinator, high), block)| {
            block.iter().map(move |low| TxnId::new(*coordinator, high << BLOCK_BITS | u64::from(low)))
        })
    }

    /// Estimates the memory use in bytes, including the overhead of the map.
    pub fn bytes(&self) -> usize {
        let of_block = |block: &Block| match block {
            Block::Sparse(ids) => ids.capacity() * size_of::<u16>(),
            Block::Dense { .. } => size_of::<[u64; BLOCK_WORDS]>(),
        };
        self.blocks.values().map(|block| of_block(block) + 2 * size_of::<((u64, u64), Block)>()).sum()
    }
}

impl Block {
    fn dense(ids: &[u16]) -> Block {
        let mut bits = Box::new([0; BLOCK_WORDS]);
        for id in ids {
            let (at, bit) = word(*id);
            bits[at] |= bit;
        }
        Block::Dense { bits, count: ids.len() as u32 }
    }

    fn len(&self) -> usize {
        match self {
            Block::Sparse(ids) => ids.len(),
            Block::Dense { count, .. } => *count as usize,
        }
    }

    fn iter(&self) -> impl Iterator<Item = u16> {
        let (sparse, dense) = match self {
            Block::Sparse(ids) => (Some(ids.iter().copied()), None),
            Block::Dense { bits, .. } => (None, Some(bits.iter().enumerate().flat_map(|(at, word)| ones(at, *word)))),
        };
        sparse.into_iter().flatten().chain(dense.into_iter().flatten())
    }
}

/// Iterates over the bitmap positions of the set bits in the word at index `at`.
fn ones(at: usize, mut word: u64) -> impl Iterator<Item = u16> {
    std::iter::from_fn(move || {
        let bit = (word != 0).then(|| word.trailing_zeros())?;
        word &= word - 1;
        Some((at as u32 * u64::BITS + bit) as u16)
    })
}

impl FromIterator<TxnId> for IdSet {
    fn from_iter<I: IntoIterator<Item = TxnId>>(ids: I) -> Self {
        let mut set = IdSet::default();
        for id in ids {
            set.insert(id);
        }
        set
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    /// Generates ids that are close together, near block boundaries, or arbitrary.
    fn id() -> impl Strategy<Value = TxnId> {
        let sequence = prop_oneof![0u64..20, 65_530u64..65_545, any::<u64>()];
        (0u64..3, sequence).prop_map(|(coordinator, sequence)| TxnId::new(coordinator, sequence))
    }

    #[derive(Clone, Debug)]
    enum Step {
        Insert(TxnId),
        /// Inserts this many consecutive ids. A long run changes the representation of a block.
        InsertRun(TxnId, u64),
        Remove(TxnId),
        RemoveBelow(TxnId),
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn behaves_like_a_set(steps in prop::collection::vec(prop_oneof![
            4 => id().prop_map(Step::Insert),
            1 => (id(), 1u64..6000).prop_map(|(id, count)| Step::InsertRun(id, count)),
            3 => id().prop_map(Step::Remove),
            1 => id().prop_map(Step::RemoveBelow),
        ], 0..40)) {
            let (mut set, mut model) = (IdSet::default(), BTreeSet::new());
            for step in steps {
                match step {
                    Step::Insert(id) => prop_assert_eq!(set.insert(id), model.insert(id)),
                    Step::InsertRun(from, count) => for offset in 0..count {
                        let id = TxnId::new(from.coordinator, from.sequence.saturating_add(offset));
                        prop_assert_eq!(set.insert(id), model.insert(id));
                    },
                    Step::Remove(id) => prop_assert_eq!(set.remove(id), model.remove(&id)),
                    Step::RemoveBelow(bound) => {
                        set.remove_below(bound.coordinator, bound.sequence);
                        model.retain(|id| id.coordinator != bound.coordinator || id.sequence >= bound.sequence);
                    }
                }
                prop_assert_eq!(set.len(), model.len());
            }
            prop_assert!(set.iter().eq(model.iter().copied()));
            prop_assert!(model.iter().all(|id| set.contains(*id)));
        }
    }

    #[test]
    fn a_million_ids_take_little_memory_in_any_distribution() {
        for (apart, at_most_mib) in [(1, 1), (16, 3), (1000, 6)] {
            let set: IdSet = (0..1_000_000).map(|id| TxnId::new(id % 16, id / 16 * apart)).collect();
            assert!(set.bytes() <= at_most_mib << 20, "every {apart}th: {} bytes", set.bytes());
        }
    }
}
