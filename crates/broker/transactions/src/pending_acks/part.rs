//! Some messages of an entry.

/// Which messages of an entry are meant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    Whole,
    /// Some of a batch, never all of it.
    Of(Messages),
}

/// Kept as clients and cursors say it, so that it takes no more memory than they sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Messages {
    batch: u32,
    /// A set bit is a message that is not meant. At least one is set, and the last word has one.
    others: Box<[u64]>,
}

impl Part {
    /// From what is left of a batch of so many messages: a set bit is a message that is not acknowledged. Words that are missing have
    /// no bits; bits beyond the batch do not count. `None`: nothing is acknowledged.
    pub fn acknowledged(batch: u32, remaining: &[i64]) -> Option<Part> {
        let others = remaining.iter().enumerate().map(|(at, word)| *word as u64 & in_batch(batch, at));
        let part = Part::of(batch, others.collect());
        match &part {
            Part::Of(some) if some.others.iter().map(|word| word.count_ones()).sum::<u32>() == batch => None,
            _ => Some(part),
        }
    }

    /// The same where nobody tells the size, as clients do not in lists: the batch is the smallest one of which something is
    /// acknowledged. That is exact for a single message, and for the beginning of a batch.
    pub fn without_size(remaining: &[i64]) -> Option<Part> {
        let bits = bits(remaining);
        Part::acknowledged(bits, remaining).or_else(|| Part::acknowledged(bits.saturating_add(1), remaining))
    }

    fn of(batch: u32, mut others: Vec<u64>) -> Part {
        others.truncate(others.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1));
        if others.is_empty() { Part::Whole } else { Part::Of(Messages { batch, others: others.into() }) }
    }

    /// The reverse of [`Self::acknowledged`]; empty for the whole entry.
    pub fn remaining(&self) -> Vec<i64> {
        match self {
            Part::Whole => Vec::new(),
            Part::Of(some) => some.others.iter().map(|word| *word as i64).collect(),
        }
    }

    /// An estimate of what it takes to hold it.
    pub(super) fn bytes(&self) -> usize {
        const ENTRY_BYTES: usize = 256;
        match self {
            Part::Whole => ENTRY_BYTES,
            Part::Of(some) => ENTRY_BYTES + size_of_val(&*some.others),
        }
    }

    /// How many messages the entry has, if that is known.
    pub fn batch(&self) -> Option<u32> {
        match self {
            Part::Whole => None,
            Part::Of(some) => Some(some.batch),
        }
    }

    /// Whether the message at that place of the batch is meant.
    pub fn contains(&self, index: u32) -> bool {
        match self {
            Part::Whole => true,
            Part::Of(some) => some.word(index as usize / 64) & 1 << (index % 64) != 0,
        }
    }

    /// Whether a message is in both.
    pub fn overlaps(&self, other: &Part) -> bool {
        let (Part::Of(own), Part::Of(other)) = (self, other) else { return true };
        let words = own.others.len().max(other.others.len());
        let is_behind = own.batch.min(other.batch) as usize > words * 64;
        is_behind || (0..words).any(|at| own.word(at) & other.word(at) != 0)
    }

    /// Whether no message of the other is missing here.
    pub fn covers(&self, other: &Part) -> bool {
        match (self, other) {
            (Part::Whole, _) => true,
            (Part::Of(_), Part::Whole) => false,
            (Part::Of(own), Part::Of(other)) => {
                let words = own.others.len().max(other.others.len());
                let has_behind = own.batch >= other.batch || other.batch as usize <= words * 64;
                has_behind && (0..words).all(|at| other.word(at) & !own.word(at) == 0)
            }
        }
    }

    pub(super) fn add(&mut self, other: &Part) {
        let (Part::Of(own), Part::Of(other)) = (&*self, other) else {
            *self = Part::Whole;
            return;
        };
        let others = own.others.iter().zip(&other.others).map(|(own, other)| own & other).collect();
        *self = Part::of(own.batch.max(other.batch), others);
    }
}

impl Messages {
    /// The messages that are meant.
    fn word(&self, at: usize) -> u64 {
        !self.others.get(at).copied().unwrap_or(0) & in_batch(self.batch, at)
    }
}

/// How many bits there are up to the last one that is set.
fn bits(words: &[i64]) -> u32 {
    let last = words.iter().enumerate().rev().find(|(_, word)| **word != 0);
    last.map_or(0, |(at, word)| (at as u32 + 1) * i64::BITS - word.leading_zeros())
}

/// Which bits of a word stand for messages of the batch.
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

    /// `x`: acknowledged. For 100 messages the words behind the last `.` may be missing, as clients leave them out.
    fn part(messages: &[bool]) -> Option<Part> {
        let mut remaining = vec![0i64; messages.len().div_ceil(64)];
        for (at, _) in messages.iter().enumerate().filter(|(_, is_acked)| !**is_acked) {
            remaining[at / 64] |= 1 << (at % 64);
        }
        Part::acknowledged(messages.len() as u32, &remaining)
    }

    proptest! {
        #[test]
        fn parts_are_sets_of_messages(pairs in prop::collection::vec(any::<(bool, bool)>(), 1..200), mostly in any::<bool>()) {
            // Full words are where mistakes hide.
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
            prop_assert_eq!(Part::acknowledged(batch, &first.remaining()), Some(first));
        }
    }

    #[test]
    fn a_single_message_tells_the_size_of_its_batch() {
        for size in [1, 2, 3, 64, 65, 129] {
            for index in 0..size {
                let one = part(&(0..size).map(|at| at == index).collect::<Vec<_>>()).unwrap();
                assert!((0..size).all(|at| one.contains(at) == (at == index)), "{index} of {size}");
                assert_eq!(Part::without_size(&one.remaining()), Some(one), "{index} of {size}");
            }
        }
    }

    #[test]
    fn a_huge_batch_takes_no_memory() {
        let part = Part::acknowledged(u32::MAX, &[1]).unwrap();
        assert_eq!((part.remaining(), part.batch()), (vec![1], Some(u32::MAX)));
        assert!(part.overlaps(&Part::acknowledged(u32::MAX, &[2]).unwrap()), "all from the third on");
        assert_eq!(Part::acknowledged(64, &[-1]), None, "nothing is acknowledged");
        assert_eq!(Part::acknowledged(0, &[]), Some(Part::Whole));
    }
}
