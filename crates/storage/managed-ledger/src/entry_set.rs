//! An exact, uncapped set of acknowledged entries. It takes one bit per entry where acknowledgements are scattered, and
//! almost no memory where they are contiguous.

use std::collections::BTreeMap;

/// Number of consecutive entry ids in one chunk.
const CHUNK: i64 = 1024;
/// Number of 64-bit words in the bitmap of one chunk.
const WORDS: usize = (CHUNK / 64) as usize;

/// A set of entry ids of one ledger.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct EntrySet {
    /// The non-empty chunks by chunk number, which is the entry id divided by [`CHUNK`].
    chunks: BTreeMap<i64, Chunk>,
    len: u64,
}

/// The members of the set within one chunk of entry ids, or within several full chunks.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Chunk {
    /// A run of this many full chunks, starting at this chunk's number. Two such runs are never adjacent.
    Full(i64),
    /// A bitmap of one chunk that is not full. `ones` counts its set bits.
    Bits { words: Box<[u64; WORDS]>, ones: u32 },
}

/// A run of `count` identical 64-bit bitmap words that starts at entry `64 * index`. `count` exceeds 1 only if all bits
/// are set.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Words {
    pub index: usize,
    pub count: usize,
    pub bits: u64,
}

impl EntrySet {
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn contains(&self, entry: i64) -> bool {
        self.word(entry) >> (entry % 64) & 1 == 1
    }

    /// Returns the bitmap of the aligned group of 64 entries that contains `entry`.
    pub(crate) fn word(&self, entry: i64) -> u64 {
        let (chunk, bit) = split(entry);
        match self.find(chunk) {
            None => 0,
            Some((_, Chunk::Full(_))) => u64::MAX,
            Some((_, Chunk::Bits { words, .. })) => words[bit / 64],
        }
    }

    /// Returns the map element that covers chunk `number`, with the number of its first chunk.
    fn find(&self, number: i64) -> Option<(i64, &Chunk)> {
        let (&first, chunk) = self.chunks.range(..=number).next_back()?;
        (number < first + chunk.count()).then_some((first, chunk))
    }

    /// Marks a chunk as full and merges it with adjacent full chunks.
    fn fill(&mut self, number: i64) {
        let (mut first, mut end) = (number, number + 1);
        self.chunks.remove(&number);
        if let Some(&Chunk::Full(count)) = self.chunks.get(&end) {
            self.chunks.remove(&end);
            end += count;
        }
        if let Some((before, Chunk::Full(_))) = self.find(number - 1) {
            first = before;
        }
        self.chunks.insert(first, Chunk::Full(end - first));
    }

    /// Adds `first..=last`; returns how many of them are new.
    pub(crate) fn insert(&mut self, first: i64, last: i64) -> u64 {
        let mut added = 0;
        let mut at = first;
        while at <= last {
            let (chunk, low) = split(at);
            let chunk_end = chunk * CHUNK + CHUNK - 1;
            let high = split(last.min(chunk_end)).1;
            let mask = |index: usize| {
                let (from, to) = (low.saturating_sub(index * 64).min(63), (high - index * 64).min(63));
                (index, (u64::MAX << from) & (u64::MAX >> (63 - to)))
            };
            added += self.set_bits(chunk, (low / 64..=high / 64).map(mask));
            at = chunk_end + 1;
        }
        added
    }

    /// Adds entry `64 * index + n` for each set bit `n` of `bits`; returns how many of them are new.
    pub(crate) fn insert_word(&mut self, index: usize, bits: u64) -> u64 {
        if bits == 0 { 0 } else { self.set_bits((index / WORDS) as i64, [(index % WORDS, bits)]) }
    }

    /// Sets bits in one chunk and returns how many are new. `masks` pairs word indexes with bits, and must set at least
    /// one bit.
    fn set_bits(&mut self, chunk: i64, masks: impl IntoIterator<Item = (usize, u64)>) -> u64 {
        let chunk = self.find(chunk).map_or(chunk, |(first, _)| first);
        let slot = self.chunks.entry(chunk).or_insert_with(|| Chunk::Bits { words: Box::new([0; WORDS]), ones: 0 });
        let Chunk::Bits { words, ones } = slot else { return 0 };
        let mut added = 0;
        for (index, mask) in masks {
            added += (mask & !words[index]).count_ones();
            words[index] |= mask;
        }
        *ones += added;
        if i64::from(*ones) == CHUNK {
            self.fill(chunk);
        }
        self.len += u64::from(added);
        u64::from(added)
    }

    /// Removes everything up to and including `last`; returns how many were there.
    pub(crate) fn remove_through(&mut self, last: i64) -> u64 {
        let (chunk, bit) = split(last);
        let mut removed = 0;
        if let Some((first, &Chunk::Full(count))) = self.find(chunk) {
            // Split the run: earlier chunks are removed, later ones stay, and this chunk becomes a bitmap.
            self.chunks.remove(&first);
            removed += ((chunk - first) * CHUNK) as u64;
            self.chunks.insert(chunk, Chunk::Bits { words: Box::new([u64::MAX; WORDS]), ones: CHUNK as u32 });
            if first + count > chunk + 1 {
                self.chunks.insert(chunk + 1, Chunk::Full(first + count - chunk - 1));
            }
        }
        while let Some(before) = self.chunks.first_entry().filter(|first| *first.key() < chunk) {
            removed += before.remove().ones();
        }
        if let Some(Chunk::Bits { words, ones }) = self.chunks.get_mut(&chunk) {
            words[..bit / 64].fill(0);
            words[bit / 64] &= u64::MAX.checked_shl(bit as u32 % 64 + 1).unwrap_or(0);
            let left: u32 = words.iter().map(|word| word.count_ones()).sum();
            removed += u64::from(std::mem::replace(ones, left) - left);
            if left == 0 {
                self.chunks.remove(&chunk);
            }
        }
        self.len -= removed;
        removed
    }

    /// The first entry at or after `from` that is not in the set.
    pub(crate) fn next_absent(&self, from: i64) -> i64 {
        self.next_matching(from, false).expect("ids do not end")
    }

    /// The first entry at or after `from` that is in the set.
    pub(crate) fn next_present(&self, from: i64) -> Option<i64> {
        self.next_matching(from, true)
    }

    fn next_matching(&self, from: i64, wanted: bool) -> Option<i64> {
        let mut at = from;
        loop {
            let (chunk, bit) = split(at);
            match self.find(chunk) {
                None if !wanted => return Some(at),
                // Jump over the hole.
                None => at = self.chunks.range(chunk..).next()?.0 * CHUNK,
                Some((_, Chunk::Full(_))) if wanted => return Some(at),
                Some((first, Chunk::Full(count))) => at = (first + count) * CHUNK,
                Some((_, Chunk::Bits { words, .. })) => {
                    for index in bit / 64..WORDS {
                        let word = if wanted { words[index] } else { !words[index] };
                        let low = bit.saturating_sub(index * 64).min(63);
                        let word = word & (u64::MAX << low);
                        if word != 0 {
                            return Some(chunk * CHUNK + index as i64 * 64 + i64::from(word.trailing_zeros()));
                        }
                    }
                    at = (chunk + 1) * CHUNK;
                }
            }
        }
    }

    /// Returns the non-zero bitmap words in order.
    pub(crate) fn words(&self) -> impl Iterator<Item = Words> {
        let words = self.chunks.iter().flat_map(|(&number, chunk)| {
            let (words, count): (&[u64], usize) = match chunk {
                Chunk::Full(count) => (&[u64::MAX], *count as usize * WORDS),
                Chunk::Bits { words, .. } => (&words[..], 1),
            };
            words.iter().zip(number as usize * WORDS..).map(move |(&bits, index)| Words { index, count, bits })
        });
        words.filter(|words| words.bits != 0)
    }

    /// Returns the number of [`Self::ranges`] without enumerating them.
    pub(crate) fn range_count(&self) -> usize {
        let (mut count, mut continues_at) = (0, None);
        for Words { index, count: words, bits } in self.words() {
            let before = bits << 1 | u64::from(continues_at == Some(index));
            count += (bits & !before).count_ones() as usize;
            continues_at = (bits >> 63 == 1).then_some(index + words);
        }
        count
    }

    /// The maximal ranges, first and last inclusive, in order.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = (i64, i64)> + '_ {
        let mut at = 0;
        std::iter::from_fn(move || {
            let first = self.next_present(at)?;
            at = self.next_absent(first);
            Some((first, at - 1))
        })
    }
}

impl Chunk {
    fn count(&self) -> i64 {
        match self {
            Chunk::Full(count) => *count,
            Chunk::Bits { .. } => 1,
        }
    }

    fn ones(&self) -> u64 {
        match self {
            Chunk::Full(count) => (count * CHUNK) as u64,
            Chunk::Bits { ones, .. } => u64::from(*ones),
        }
    }
}

/// Splits an entry id into its chunk number and its bit in that chunk. Entry ids are never negative.
fn split(entry: i64) -> (i64, usize) {
    assert!(entry >= 0, "entry {entry} cannot be acknowledged");
    (entry / CHUNK, (entry % CHUNK) as usize)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Step {
        Insert(i64, i64),
        InsertWord(usize, u64),
        RemoveThrough(i64),
    }

    proptest! {
        #[test]
        fn behaves_like_a_set(steps in prop::collection::vec(prop_oneof![
            4 => (0..5000i64, prop_oneof![0..3i64, 0..2500i64]).prop_map(|(first, more)| Step::Insert(first, first + more)),
            4 => (0..80usize, prop_oneof![any::<u64>(), Just(0), Just(u64::MAX)]).prop_map(|(index, bits)| Step::InsertWord(index, bits)),
            1 => (0..5000i64).prop_map(Step::RemoveThrough),
        ], 1..30), probes in prop::collection::vec(0..8000i64, 20)) {
            let (mut set, mut model) = (EntrySet::default(), BTreeSet::new());
            for step in steps {
                match step {
                    Step::Insert(first, last) => {
                        let new = (first..=last).filter(|&entry| model.insert(entry)).count();
                        prop_assert_eq!(set.insert(first, last), new as u64);
                    }
                    Step::InsertWord(index, bits) => {
                        let new = (0..64).filter(|bit| bits >> bit & 1 == 1 && model.insert(64 * index as i64 + bit)).count();
                        prop_assert_eq!(set.insert_word(index, bits), new as u64);
                    }
                    Step::RemoveThrough(last) => {
                        let kept = model.split_off(&(last + 1));
                        prop_assert_eq!(set.remove_through(last), model.len() as u64);
                        model = kept;
                    }
                }
                prop_assert_eq!(set.len(), model.len() as u64);
            }
            let listed: Vec<i64> = set.ranges().flat_map(|(first, last)| first..=last).collect();
            prop_assert_eq!(&listed, &model.iter().copied().collect::<Vec<_>>());
            let ranges: Vec<_> = set.ranges().collect();
            prop_assert_eq!(set.range_count(), ranges.len());
            prop_assert!(ranges.windows(2).all(|pair| pair[0].1 + 1 < pair[1].0));
            for probe in probes {
                prop_assert_eq!(set.contains(probe), model.contains(&probe));
                prop_assert_eq!(set.next_present(probe), model.range(probe..).next().copied());
                prop_assert_eq!(set.next_absent(probe), (probe..).find(|entry| !model.contains(entry)).unwrap());
            }
        }
    }

    #[test]
    fn a_million_alternating_acks_take_about_one_bit_each() {
        let mut set = EntrySet::default();
        (0..1_000_000).step_by(2).for_each(|entry| assert_eq!(set.insert(entry, entry), 1));
        assert_eq!((set.len(), set.chunks.len()), (500_000, 977));
        (1..1_000_000).step_by(2).for_each(|entry| assert_eq!(set.insert(entry, entry), 1));
        assert_eq!(set.next_absent(0), 1_000_000);
        assert_eq!((set.chunks.len(), set.words().count()), (2, 10), "a run takes the same, however long");
    }
}
