//! Divides large allocations, the *chunks*, into pieces of any length, and joins the pieces that come back.

use std::collections::BTreeMap;

use bytes::BytesMut;

/// Two huge pages. With one, each read of a megabyte and a block would leave half of its chunk unused.
pub(crate) const CHUNK_BYTES: usize = 4 << 20;

pub(crate) struct FreeList {
    /// The unused pieces, by their addresses.
    ///
    /// Invariant: no two are adjacent. Those of different chunks cannot be, because each chunk is followed by its padding.
    pieces: BTreeMap<usize, BytesMut>,
    /// The size of all chunks.
    chunk_bytes: usize,
    pub(crate) limit_bytes: usize,
}

impl FreeList {
    pub(crate) const fn new(limit_bytes: usize) -> FreeList {
        FreeList { pieces: BTreeMap::new(), chunk_bytes: 0, limit_bytes }
    }

    /// Returns `len` bytes, at most [`CHUNK_BYTES`], or `None` if that would exceed the limit. They are the lowest that fit,
    /// which keeps few chunks in use.
    pub(crate) fn take(&mut self, len: usize, new_chunk: impl FnOnce() -> BytesMut) -> Option<BytesMut> {
        let fitting = self.pieces.extract_if(.., |_, piece| piece.len() >= len).next();
        let mut rest = match fitting {
            Some((_, piece)) => piece,
            None if self.chunk_bytes + CHUNK_BYTES > self.limit_bytes => return None,
            None => {
                self.chunk_bytes += CHUNK_BYTES;
                new_chunk()
            }
        };
        let taken = rest.split_to(len);
        if !rest.is_empty() {
            self.pieces.insert(rest.as_ptr().addr(), rest);
        }
        Some(taken)
    }

    /// Takes back what [`Self::take`] has returned, or a part of it that is not empty.
    pub(crate) fn insert(&mut self, mut piece: BytesMut) {
        let start = piece.as_ptr().addr();
        if let Some(after) = self.pieces.remove(&(start + piece.len())) {
            piece.unsplit(after);
        }
        match self.pieces.range_mut(..start).next_back() {
            Some((at, before)) if at + before.len() == start => before.unsplit(piece),
            Some(_) | None => drop(self.pieces.insert(start, piece)),
        }
    }

    pub(crate) fn remove_unused_chunks(&mut self) -> Vec<BytesMut> {
        let unused = self.pieces.extract_if(.., |_, piece| piece.len() == CHUNK_BYTES);
        let unused = Vec::from_iter(unused.map(|(_, chunk)| chunk));
        self.chunk_bytes -= unused.len() * CHUNK_BYTES;
        unused
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{ALIGNMENT, aligned};

    fn take(list: &mut FreeList, len: usize) -> Option<BytesMut> {
        list.take(len, || aligned(CHUNK_BYTES, ALIGNMENT))
    }

    #[test]
    fn a_piece_is_reused_and_keeps_its_chunk_until_it_returns() {
        let mut list = FreeList::new(CHUNK_BYTES);
        let [first, second] = [1 << 20, 2 << 20].map(|len| take(&mut list, len).unwrap());
        assert!(take(&mut list, 2 << 20).is_none(), "the limit is one chunk");
        let address = first.as_ptr();
        list.insert(first);
        let again = take(&mut list, 300 << 10).unwrap();
        assert_eq!(again.as_ptr(), address);
        list.insert(second);
        assert_eq!(list.remove_unused_chunks().len(), 0);
        list.insert(again);
        assert_eq!(list.remove_unused_chunks()[0].as_ptr(), address);
        assert!(take(&mut list, 2 << 20).is_some());
    }

    proptest! {
        /// Each step takes a piece of some blocks, or returns one.
        #[test]
        fn all_pieces_join_again_without_a_copy(steps in prop::collection::vec((1..=512usize, any::<bool>()), 1..100)) {
            let mut list = FreeList::new(3 * CHUNK_BYTES);
            let mut chunks = Vec::new();
            let mut taken = Vec::new();
            for (number, takes) in steps {
                if takes || taken.is_empty() {
                    taken.extend(list.take(number * ALIGNMENT, || {
                        let chunk = aligned(CHUNK_BYTES, ALIGNMENT);
                        chunks.push(chunk.as_ptr());
                        chunk
                    }));
                } else {
                    list.insert(taken.swap_remove(number % taken.len()));
                }
            }
            taken.into_iter().for_each(|piece| list.insert(piece));
            chunks.sort();
            prop_assert!(chunks.len() <= 3);
            prop_assert_eq!(Vec::from_iter(list.remove_unused_chunks().iter().map(|chunk| chunk.as_ptr())), chunks);
            prop_assert_eq!((list.pieces.len(), list.chunk_bytes), (0, 0));
        }
    }
}
