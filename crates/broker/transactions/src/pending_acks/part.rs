//! A subset of the messages of an entry. An entry may hold a batch of messages, of which a transaction may acknowledge
//! only some.

/// The messages of an entry that an acknowledgement refers to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EntryPart {
    Whole,
    /// Some messages of a batch, never all of them.
    Partial(BatchSubset),
}

/// A subset of a batch. It is stored in the form that clients and cursors use, so that it takes no more memory than
/// they sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchSubset {
    /// Number of messages in the batch.
    batch_size: u32,
    /// A set bit marks a message that is not in the subset. At least one bit is set, and the last word is not zero.
    excluded: Box<[u64]>,
}

impl EntryPart {
    /// Builds the acknowledged part of a batch of `batch` messages from an ack set, in which a set bit marks an
    /// unacknowledged message. Missing words count as zero, and bits beyond the batch are ignored. Returns `None` if
    /// nothing is acknowledged.
    pub fn acknowledged(batch: u32, remaining: &[i64]) -> Option<EntryPart> {
        let excluded = remaining.iter().enumerate().map(|(at, word)| *word as u64 & in_batch(batch, at));
        let part = EntryPart::of(batch, excluded.collect());
        match &part {
            EntryPart::Partial(some) if some.excluded.iter().map(|word| word.count_ones()).sum::<u32>() == batch => {
                None
            }
            _ => Some(part),
        }
    }

    /// Like [`Self::acknowledged`] when the batch size is unknown, as in the lists that clients send. Assumes the
    /// smallest batch in which something is acknowledged, which is exact for a single message and for a prefix of a
    /// batch.
    pub fn without_size(remaining: &[i64]) -> Option<EntryPart> {
        let bits = bits(remaining);
        EntryPart::acknowledged(bits, remaining).or_else(|| EntryPart::acknowledged(bits.saturating_add(1), remaining))
    }

    fn of(batch_size: u32, mut excluded: Vec<u64>) -> EntryPart {
        excluded.truncate(excluded.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1));
        if excluded.is_empty() {
            EntryPart::Whole
        } else {
            EntryPart::Partial(BatchSubset { batch_size, excluded: excluded.into() })
        }
    }

    /// Returns the ack set, as the inverse of [`Self::acknowledged`]. It is empty for the whole entry.
    pub fn remaining(&self) -> Vec<i64> {
        match self {
            EntryPart::Whole => Vec::new(),
            EntryPart::Partial(some) => some.excluded.iter().map(|word| *word as i64).collect(),
        }
    }

    /// Estimates the memory needed to hold this part, in bytes.
    pub(super) fn bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 256;
        match self {
            EntryPart::Whole => ENTRY_BYTES,
            EntryPart::Partial(some) => ENTRY_BYTES + size_of_val(&*some.excluded),
        }
    }

    /// Returns the number of messages in the entry, if it is known.
    pub fn batch(&self) -> Option<u32> {
        match self {
            EntryPart::Whole => None,
            EntryPart::Partial(some) => Some(some.batch_size),
        }
    }

    /// Returns whether the message at this batch index is included.
    pub fn contains(&self, index: u32) -> bool {
        match self {
            EntryPart::Whole => true,
            EntryPart::Partial(some) => some.word(index as usize / 64) & 1 << (index % 64) != 0,
        }
    }

    /// Returns whether the two parts have a message in common.
    pub fn overlaps(&self, other: &EntryPart) -> bool {
        let (EntryPart::Partial(own), EntryPart::Partial(other)) = (self, other) else { return true };
        let words = own.excluded.len().max(other.excluded.len());
        let overlaps_beyond_words = own.batch_size.min(other.batch_size) as usize > words * 64;
        overlaps_beyond_words || (0..words).any(|at| own.word(at) & other.word(at) != 0)
    }

    /// Returns whether this part includes every message of `other`.
    pub fn covers(&self, other: &EntryPart) -> bool {
        match (self, other) {
            (EntryPart::Whole, _) => true,
            (EntryPart::Partial(_), EntryPart::Whole) => false,
            (EntryPart::Partial(own), EntryPart::Partial(other)) => {
                let words = own.excluded.len().max(other.excluded.len());
                let covers_beyond_words = own.batch_size >= other.batch_size || other.batch_size as usize <= words * 64;
                covers_beyond_words && (0..words).all(|at| other.word(at) & !own.word(at) == 0)
            }
        }
    }

    /// Adds the messages of `other` to this part.
    pub(super) fn add(&mut self, other: &EntryPart) {
        let (EntryPart::Partial(own), EntryPart::Partial(other)) = (&*self, other) else {
            *self = EntryPart::Whole;
            return;
        };
        let excluded = own.excluded.iter().zip(&other.excluded).map(|(own, other)| own & other).collect();
        *self = EntryPart::of(own.batch_size.max(other.batch_size), excluded);
    }
}

impl BatchSubset {
    /// Returns one word of the bit set of included messages.
    fn word(&self, at: usize) -> u64 {
        !self.excluded.get(at).copied().unwrap_or(0) & in_batch(self.batch_size, at)
    }
}

/// Returns the number of bits up to and including the last set one.
fn bits(words: &[i64]) -> u32 {
    let last = words.iter().enumerate().rev().find(|(_, word)| **word != 0);
    last.map_or(0, |(at, word)| (at as u32 + 1) * i64::BITS - word.leading_zeros())
}

/// Returns the mask of the bits in word `at` that stand for messages of the batch.
fn in_batch(batch: u32, at: usize) -> u64 {
    match (batch as usize).saturating_sub(at * 64) {
        bits @ 0..64 => (1 << bits) - 1,
        _ => u64::MAX,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds a part from one flag per message, where true means acknowledged.
    fn part(messages: &[bool]) -> Option<EntryPart> {
        let mut remaining = vec![0i64; messages.len().div_ceil(64)];
        for (at, _) in messages.iter().enumerate().filter(|(_, is_acked)| !**is_acked) {
            remaining[at / 64] |= 1 << (at % 64);
        }
        EntryPart::acknowledged(messages.len() as u32, &remaining)
    }

    proptest! {
        #[test]
        fn parts_are_sets_of_messages(pairs in prop::collection::vec(any::<(bool, bool)>(), 1..200), mostly in any::<bool>()) {
            // Favour nearly full words, where bugs tend to hide.
            let of = |flag: bool, at: usize| flag || mostly && !at.is_multiple_of(67);
            let one: Vec<bool> = pairs.iter().enumerate().map(|(at, pair)| of(pair.0, at)).collect();
            let two: Vec<bool> = pairs.iter().enumerate().map(|(at, pair)| of(pair.1, at)).collect();
            let both = || one.iter().zip(&two);
            let (Some(first), Some(second)) = (part(&one), part(&two)) else { return Ok(()) };
            prop_assert_eq!(first.overlaps(&second), both().any(|(one, two)| *one && *two));
            prop_assert_eq!(first.covers(&second), both().all(|(one, two)| *one || !two));
            let mut sum = first.clone();
            sum.add(&second);
            prop_assert_eq!(Some(sum), part(&both().map(|(one, two)| *one || *two).collect::<Vec<_>>()));
            let batch = one.len() as u32;
            prop_assert_eq!(EntryPart::acknowledged(batch, &first.remaining()), Some(first));
        }
    }

    #[test]
    fn a_single_message_carries_the_size_of_its_batch() {
        for size in [1, 2, 3, 64, 65, 129] {
            for index in 0..size {
                let one = part(&(0..size).map(|at| at == index).collect::<Vec<_>>()).unwrap();
                assert!((0..size).all(|at| one.contains(at) == (at == index)), "{index} of {size}");
                assert_eq!(EntryPart::without_size(&one.remaining()), Some(one), "{index} of {size}");
            }
        }
    }

    #[test]
    fn a_huge_batch_takes_no_memory() {
        let part = EntryPart::acknowledged(u32::MAX, &[1]).unwrap();
        assert_eq!((part.remaining(), part.batch()), (vec![1], Some(u32::MAX)));
        assert!(part.overlaps(&EntryPart::acknowledged(u32::MAX, &[2]).unwrap()), "all from the third on");
        assert_eq!(EntryPart::acknowledged(64, &[-1]), None, "nothing is acknowledged");
        assert_eq!(EntryPart::acknowledged(0, &[]), Some(EntryPart::Whole));
    }
}
