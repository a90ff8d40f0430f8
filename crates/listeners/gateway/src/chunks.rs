//! Collects the entries of the messages that Pulsar producers have split, because no other protocol has chunks.

use bytes::Bytes;
use pulsar_proto::entry_metadata;
use pulsar_proto::proto::MessageMetadata;

use crate::unpacking::{Messages, join_chunks};

/// The most incomplete messages of one consumer. A producer that dies in the middle of a message leaves one for ever.
const MAX_INCOMPLETE: usize = 1024;

/// The incomplete messages may take as much memory as this many of the largest.
const MAX_LARGEST: usize = 16;

/// What a chunk counts for against the limit besides its bytes.
const CHUNK_OVERHEAD_BYTES: usize = 64;

/// The place of an entry in a message of two or more entries.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    pub uuid: String,
    pub index: u32,
    pub count: u32,
}

/// The incomplete messages of one consumer. `T` is the caller's handle of an entry, such as its position.
#[derive(Debug)]
pub struct Reassembly<T> {
    /// The oldest first.
    incomplete: Vec<Incomplete<T>>,
    /// There was no room to remember some message. A chunk without its beginning may then be of use to the next consumer.
    has_forgotten: bool,
}

#[derive(Debug)]
struct Incomplete<T> {
    uuid: String,
    next: u32,
    /// Emptied once the message turns out to be too large.
    entries: Vec<Bytes>,
    bytes: usize,
    handles: Vec<T>,
    /// There was no memory for it. Its chunks stay unacknowledged, so the next consumer gets them.
    is_left: bool,
}

impl Chunk {
    pub(crate) fn of(metadata: &MessageMetadata) -> Option<Chunk> {
        let count = u32::try_from(metadata.num_chunks_from_msg?).ok().filter(|count| *count > 1)?;
        let index = u32::try_from(metadata.chunk_id?).ok().filter(|index| *index < count)?;
        Some(Chunk { uuid: metadata.uuid.clone()?, index, count })
    }
}

impl<T> Default for Reassembly<T> {
    fn default() -> Self {
        Self { incomplete: Vec::new(), has_forgotten: false }
    }
}

impl<T> Reassembly<T> {
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether no message is incomplete.
    pub fn is_empty(&self) -> bool {
        self.incomplete.is_empty()
    }

    /// Adds a chunk. After the last one, it returns the message and the handles of its entries, in order. A message
    /// above `limit_bytes` is returned undecoded, as by [`join_chunks`].
    ///
    /// `discard` gets the handles of chunks that are of no use, which the caller should acknowledge: repetitions, and
    /// parts of messages that cannot be completed.
    pub fn push(
        &mut self,
        chunk: Chunk,
        entry: Bytes,
        handle: T,
        limit_bytes: usize,
        mut discard: impl FnMut(T),
    ) -> Option<(Messages, Vec<T>)> {
        let mut found = self.incomplete.iter().position(|message| message.uuid == chunk.uuid);
        // A producer that restarts under its name gives another message the same id, and never completes the first.
        let sent = |entry: &Bytes| entry_metadata::strip(entry.clone());
        let is_other =
            |at: &mut usize| self.incomplete[*at].entries.first().is_some_and(|first| sent(first) != sent(&entry));
        if chunk.index == 0
            && let Some(at) = found.take_if(is_other)
        {
            self.incomplete.remove(at).handles.into_iter().for_each(&mut discard);
        }
        if found.is_none() && chunk.index == 0 {
            if self.incomplete.len() == MAX_INCOMPLETE {
                self.incomplete.remove(0);
                self.has_forgotten = true;
            }
            found = Some(self.incomplete.len());
            let (entries, handles) = (Vec::new(), Vec::new());
            self.incomplete.push(Incomplete { uuid: chunk.uuid, next: 0, entries, bytes: 0, handles, is_left: false });
        }
        if let Some(at) = found.filter(|at| self.incomplete[*at].is_left) {
            if chunk.index + 1 == chunk.count {
                self.incomplete.remove(at);
            }
            return None;
        }
        let Some(at) = found.filter(|at| self.incomplete[*at].next == chunk.index) else {
            if found.is_some() || !self.has_forgotten {
                discard(handle);
            }
            return None;
        };
        let message = &mut self.incomplete[at];
        message.next += 1;
        message.bytes += entry.len() + CHUNK_OVERHEAD_BYTES;
        message.handles.push(handle);
        if message.bytes > limit_bytes {
            message.entries.clear();
        }
        message.entries.push(broker::api::unpinned(entry));
        if message.next < chunk.count {
            self.leave_oldest(limit_bytes);
            return None;
        }
        let whole = self.incomplete.remove(at);
        Some((join_chunks(&whole.entries, limit_bytes), whole.handles))
    }

    /// Frees the oldest messages until the others fit into memory.
    fn leave_oldest(&mut self, limit_bytes: usize) {
        let mut bytes = 0;
        for message in self.incomplete.iter_mut().rev().filter(|message| !message.is_left) {
            bytes += message.bytes.min(limit_bytes);
            if bytes > limit_bytes.saturating_mul(MAX_LARGEST) {
                (message.is_left, message.entries) = (true, Vec::new());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pulsar_proto::PayloadBlock;

    use super::*;
    use crate::{Unpacked, names, unpack};

    /// A chunk of a message that has three: the message's id, the chunk's index, and its payload.
    type Piece<'a> = (&'a str, i32, &'a str);

    /// What becomes of the entries, which are numbered in the order of their arrival.
    #[derive(Debug, PartialEq)]
    enum Outcome {
        Discarded { entry: usize },
        Joined { body: String, entries: Vec<usize> },
        TooLarge { last_payload: String, entries: Vec<usize> },
    }

    fn joined(body: &str, entries: [usize; 3]) -> Outcome {
        Outcome::Joined { body: body.to_owned(), entries: entries.into() }
    }

    fn too_large(last_payload: &str, entries: [usize; 3]) -> Outcome {
        Outcome::TooLarge { last_payload: last_payload.to_owned(), entries: entries.into() }
    }

    fn discarded(entry: usize) -> Outcome {
        Outcome::Discarded { entry }
    }

    fn reassemble(pieces: &[Piece<'_>], limit_bytes: usize) -> Vec<Outcome> {
        let (mut reassembly, mut seen) = (Reassembly::new(), Vec::new());
        for (number, &(id, index, payload)) in pieces.iter().enumerate() {
            let metadata = MessageMetadata {
                uuid: Some(id.to_owned()),
                chunk_id: Some(index),
                num_chunks_from_msg: Some(3),
                ..Default::default()
            };
            let entry = PayloadBlock::build(&metadata, payload.as_bytes()).into_bytes();
            let Unpacked::Chunk(chunk) = unpack(&entry, limit_bytes) else { panic!("entry {number} is not a chunk") };
            let whole = reassembly.push(chunk, entry, number, limit_bytes, |entry| seen.push(discarded(entry)));
            if let Some((mut messages, entries)) = whole {
                let (_, message) = messages.next().unwrap();
                let (body, entries) = (message.body.escape_ascii().to_string(), entries.to_vec());
                seen.push(match message.text(names::UNDECODED) {
                    None => Outcome::Joined { body, entries },
                    Some(reason) => {
                        assert_eq!(reason, "too large");
                        Outcome::TooLarge { last_payload: body, entries }
                    }
                });
            }
        }
        seen
    }

    const APPLES: [Piece<'_>; 3] = [("a", 0, "ap"), ("a", 1, "pl"), ("a", 2, "es")];
    const BANANA: [Piece<'_>; 3] = [("b", 0, "ba"), ("b", 1, "na"), ("b", 2, "na")];

    #[test]
    fn the_chunks_of_interleaved_messages_are_joined() {
        let pieces = [APPLES[0], BANANA[0], APPLES[1], BANANA[1], BANANA[2], APPLES[2]];
        assert_eq!(reassemble(&pieces, 1000), [joined("banana", [1, 3, 4]), joined("apples", [0, 2, 5])]);
    }

    #[test]
    fn a_chunk_without_its_beginning_and_repeated_chunks_are_discarded() {
        let pieces = [BANANA[1], APPLES[0], APPLES[1], APPLES[0], APPLES[1], APPLES[2]];
        assert_eq!(reassemble(&pieces, 1000), [discarded(0), discarded(3), discarded(4), joined("apples", [1, 2, 5])]);
    }

    #[test]
    fn a_message_beyond_the_limit_is_marked_and_keeps_its_entries() {
        assert_eq!(reassemble(&APPLES, 150), [too_large("es", [0, 1, 2])]);
    }

    #[test]
    fn a_first_chunk_with_other_bytes_begins_another_message_of_that_id() {
        let pieces = [APPLES[0], APPLES[1], ("a", 0, "al"), ("a", 1, "mo"), ("a", 2, "nd")];
        assert_eq!(reassemble(&pieces, 1000), [discarded(0), discarded(1), joined("almond", [2, 3, 4])]);
    }

    #[test]
    fn the_chunks_of_a_forgotten_message_stay_unacknowledged() {
        let ids = Vec::from_iter((0..MAX_INCOMPLETE).map(|number| format!("m{number}")));
        let others = Vec::from_iter(ids.iter().map(|id| (id.as_str(), 0, "xx")));
        assert_eq!(reassemble(&[&APPLES[..1], &others, &APPLES[1..]].concat(), 1 << 20), []);
    }

    #[test]
    fn no_chunk_of_many_interleaved_messages_is_discarded() {
        // Each chunk of the 20 messages has the id as its payload.
        let ids = Vec::from_iter(('a'..='t').map(String::from));
        let pieces =
            Vec::from_iter((0..3).flat_map(|index| ids.iter().map(move |id| (id.as_str(), index, id.as_str()))));
        let entries = |first: usize| [first, first + 20, first + 40];
        let all = ids.iter().enumerate().map(|(first, id)| joined(&id.repeat(3), entries(first)));
        assert_eq!(reassemble(&pieces, 1000), Vec::from_iter(all));

        // Every chunk exceeds the limit, so only the 16 newest messages have room.
        let newest = ids.iter().enumerate().skip(4).map(|(first, id)| too_large(id, entries(first)));
        assert_eq!(reassemble(&pieces, 1), Vec::from_iter(newest));
    }
}
