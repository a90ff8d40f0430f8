//! Tracks chunked messages, which span several entries. Clients reassemble them when the last chunk arrives.

use rustc_hash::FxHashMap;

use crate::walk::{Key, MessageNumber};

/// One chunk, as described by its message metadata.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Chunk<'a> {
    pub(crate) uuid: &'a str,
    pub(crate) id: i32,
    pub(crate) count: i32,
}

/// The chunked messages whose last chunk has not been seen yet.
#[derive(Debug, Default)]
pub(crate) struct OpenChunks {
    open: FxHashMap<Key, Open>,
}

/// A chunked message that is still incomplete.
#[derive(Debug)]
struct Open {
    /// The number of the first chunk, which identifies the whole message.
    first: MessageNumber,
    /// The id of the chunk expected next.
    next_id: i32,
}

impl OpenChunks {
    /// Returns the number of the message that the chunk belongs to, and whether that message is now complete.
    ///
    /// Returns `None` for a chunk that no client would use: a duplicate, or one whose predecessor is missing.
    pub(crate) fn add(&mut self, chunk: Chunk<'_>, number: MessageNumber) -> Option<(MessageNumber, bool)> {
        let message = Key::of(chunk.uuid);
        if chunk.id == 0 {
            // A producer that lost its connection restarts at the first chunk.
            self.open.insert(message, Open { first: number, next_id: 0 });
        }
        let open = self.open.get_mut(&message)?;
        if chunk.id < open.next_id {
            return None;
        }
        let first = open.first;
        let fits = chunk.id == open.next_id;
        let is_last = chunk.id.checked_add(1) == Some(chunk.count);
        open.next_id += 1;
        if is_last || !fits {
            self.open.remove(&message);
        }
        fits.then_some((first, is_last))
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn message_numbers(&self) -> impl Iterator<Item = MessageNumber> + '_ {
        self.open.values().map(|open| open.first)
    }
}
