//! A set of positions in a bit for each entry of the stretches that it touches, as a cursor keeps them.

use managed_ledger::Position;

use crate::Cursor;

const WORDS: usize = 16;
const CHUNK: i64 = 64 * WORDS as i64;

/// Invariant: chunks are in order, and none is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Positions {
    chunks: Vec<(Position, [u64; WORDS])>,
}

impl Positions {
    /// Adds entries `first..end` of a ledger, which lie behind all others.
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

    /// As [`Cursor::acked_word`].
    pub(crate) fn word(&self, position: Position) -> u64 {
        let (start, index) = split(position);
        self.chunks.binary_search_by_key(&start, |(start, _)| *start).map_or(0, |at| self.chunks[at].1[index])
    }

    /// Whether all are acknowledged. `known`: so many chunks were at the last look.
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

/// Where its chunk begins, and its word in there.
fn split(position: Position) -> (Position, usize) {
    let offset = position.entry.0.rem_euclid(CHUNK);
    (Position::new(position.ledger.0, position.entry.0 - offset), offset as usize / 64)
}
