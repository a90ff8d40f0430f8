//! A set of positions stored as a bitmap, like a cursor's acknowledgements. The bitmap is split into *chunks* of 1024
//! consecutive entries of one ledger, and only chunks with a set bit are stored.

use managed_ledger::Position;

use crate::Cursor;

const WORDS: usize = 16;
const CHUNK: i64 = 64 * WORDS as i64;

/// A set of positions.
///
/// Invariant: the chunks are sorted, and none is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Positions {
    chunks: Vec<(Position, [u64; WORDS])>,
}

impl Positions {
    /// Adds entries `first..end` of a ledger. They must come after all positions already in the set.
    pub(crate) fn push(&mut self, ledger: i64, mut first: i64, end: i64) {
        while first < end {
            let (start, index) = split(Position::new(ledger, first));
            if self.chunks.last().is_none_or(|(last, _)| *last != start) {
                self.chunks.push((start, [0; WORDS]));
            }
            let count = (end - first).min(64 - first % 64);
            if let Some((_, words)) = self.chunks.last_mut() {
                words[index] |= u64::MAX >> (64 - count) << (first % 64);
            }
            first += count;
        }
    }

    /// The 64-bit group that contains `position`, laid out like [`Cursor::acked_word`].
    pub(crate) fn word(&self, position: Position) -> u64 {
        let (start, index) = split(position);
        self.chunks.binary_search_by_key(&start, |(start, _)| *start).map_or(0, |at| self.chunks[at].1[index])
    }

    /// Whether all positions are acknowledged. `known` counts the leading chunks already found acknowledged, and is
    /// updated.
    pub(crate) fn are_acked(&self, known: &mut usize, cursor: &impl Cursor) -> bool {
        let is_acked = |(start, words): &&(Position, [u64; WORDS])| {
            let acked = |index: i64| cursor.acked_word(Position::new(start.ledger.0, start.entry.0 + 64 * index));
            words.iter().zip(0..).all(|(word, index)| *word == 0 || word & !acked(index) == 0)
        };
        *known += self.chunks[*known..].iter().take_while(is_acked).count();
        *known == self.chunks.len()
    }
}

pub(crate) fn has_bit(word: u64, position: Position) -> bool {
    word >> position.entry.0.rem_euclid(64) & 1 == 1
}

/// Returns the start of the position's chunk and the index of its word in that chunk.
fn split(position: Position) -> (Position, usize) {
    let offset = position.entry.0.rem_euclid(CHUNK);
    (Position::new(position.ledger.0, position.entry.0 - offset), offset as usize / 64)
}
