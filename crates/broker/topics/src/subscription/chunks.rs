//! Keeps the chunks of a message together, because a client can only reassemble chunks it has received: a Shared
//! subscription sends them all to the same consumer, and a request to redeliver one of them redelivers all.

use std::collections::VecDeque;

use managed_ledger::Position;
use pulsar_proto::entry_facts::Chunk;
use rustc_hash::{FxHashMap, FxHashSet};

use super::{Mode, ReadKind, Subscription};

/// Maximum number of incomplete messages tracked. Beyond it the oldest is forgotten, and its remaining chunks may go to
/// any consumer.
const MAX_INCOMPLETE: usize = 1000;

/// Maximum number of chunks that are set aside. Beyond it dispatch waits for their consumers.
const MAX_SET_ASIDE: usize = 10_000;

/// Beyond this many tracked chunks, each counts as an unacknowledged message, so that those limits bound the memory.
const MAX_UNCOUNTED: usize = 100_000;

/// The chunked messages that are partly sent or unacknowledged.
#[derive(Default)]
pub(super) struct Chunks {
    /// Pairs of a message's identifier and its consumer's key in the shard, oldest first.
    incomplete: VecDeque<(u64, u64)>,
    /// The message identifier of each chunk that a consumer holds, and of some that have been acknowledged since.
    held: FxHashMap<Position, u64>,
    /// The size of `held` when the acknowledged chunks were last removed.
    held_before: usize,
    /// Chunks whose consumer has no permits or is blocked, each with that consumer's key in the shard.
    set_aside: Vec<(Position, u64)>,
}

impl Subscription {
    /// Records a chunk that a consumer now holds. Only the last chunk counts as an unacknowledged message: a consumer
    /// that the others had blocked would have nothing that it could acknowledge.
    #[cold]
    pub(super) fn hold_chunk(&mut self, key: u64, position: Position, chunk: Chunk) {
        let chunks = self.chunks.get_or_insert_default();
        chunks.sent(chunk, key);
        chunks.hold(position, chunk, |position| self.consumers.holder(position).is_some());
        if !chunk.is_last && self.queue.is_none() && chunks.held.len() <= MAX_UNCOUNTED {
            self.consumers.reduce(position, 0);
        }
    }

    /// Sets a chunk aside if its consumer is not ready, so that the other consumers can proceed. Returns true if so.
    #[cold]
    pub(super) fn set_chunk_aside(&mut self, kind: ReadKind, position: Position, chunk: Option<Chunk>) -> bool {
        let (Some(chunk), Some(chunks), None) = (chunk, &mut self.chunks, &self.queue) else { return false };
        let Some(consumer) = chunks.consumer(chunk).and_then(|key| self.consumers.get(key)) else { return false };
        if consumer.is_ready() || self.consumers.len() == 1 || chunks.set_aside.len() >= MAX_SET_ASIDE {
            return false;
        }
        chunks.set_aside.push((position, consumer.key));
        self.skip(kind, position);
        true
    }

    /// Queues the chunks that were set aside for the consumer.
    #[cold]
    pub(super) fn resume_chunks(&mut self, key: u64) {
        let Some(chunks) = &mut self.chunks else { return };
        for (position, _) in chunks.set_aside.extract_if(.., |(_, consumer)| *consumer == key) {
            self.replay.insert(position, None);
            // A read in flight may return later chunks, and clients discard chunks that come out of order.
            self.reading = None;
        }
    }

    /// Takes back the chunks of incomplete messages whose keys have moved to another consumer. Such a key would never
    /// drain, because its previous consumer cannot acknowledge a part of a message.
    pub(super) fn move_chunks_with_keys(&mut self) {
        let (Some(chunks), Some(Mode::KeyShared(keyed))) = (&self.chunks, &self.mode) else { return };
        let incomplete: FxHashSet<u64> = chunks.incomplete.iter().map(|(message, _)| *message).collect();
        let has_moved = |position: &Position| {
            let slot = self.consumers.key_slot(*position);
            slot.is_some_and(|slot| keyed.receiver(slot).consumer() != self.consumers.holder(*position))
        };
        let parts = chunks.held.iter().filter(|(_, message)| incomplete.contains(message));
        let moved: Vec<Position> = parts.map(|(position, _)| *position).filter(has_moved).collect();
        for position in moved {
            if let Some(pending) = self.consumers.take(position) {
                self.queue_for_replay(position, pending);
                self.unblock(pending.consumer);
            }
        }
    }

    /// Lets the message of a chunk that has been returned start again with any consumer.
    pub(super) fn restart_chunks_of(&mut self, position: Position) {
        if let Some(chunks) = &mut self.chunks
            && let Some(returned) = chunks.held.get(&position)
        {
            chunks.incomplete.retain(|(message, _)| message != returned);
            // A read in flight must not overtake it.
            self.reading = None;
        }
    }

    /// Lets the incomplete messages of a consumer that leaves start again with any consumer.
    pub(super) fn release_chunks(&mut self, key: u64) {
        self.resume_chunks(key);
        if let Some(chunks) = &mut self.chunks {
            chunks.forget(key);
            // A read in flight must not overtake the chunks that the consumer held.
            self.reading = None;
        }
    }
}

impl Chunks {
    /// The consumer that received the earlier chunks of this message.
    pub(super) fn consumer(&self, chunk: Chunk) -> Option<u64> {
        self.incomplete.iter().find(|(message, _)| *message == chunk.message).map(|(_, consumer)| *consumer)
    }

    /// Whether the consumer has received only the beginning of a message.
    pub(super) fn are_awaited_by(&self, consumer: u64) -> bool {
        self.incomplete.iter().any(|(_, other)| *other == consumer)
    }

    /// Whether a held entry is a chunk of a message whose last chunk has not been sent.
    pub(super) fn is_incomplete(&self, position: Position) -> bool {
        self.held.get(&position).is_some_and(|held| self.incomplete.iter().any(|(message, _)| message == held))
    }

    fn sent(&mut self, chunk: Chunk, consumer: u64) {
        let index = self.incomplete.iter().position(|(message, _)| *message == chunk.message);
        match (index, chunk.is_last) {
            (Some(index), true) => _ = self.incomplete.remove(index),
            (Some(index), false) => self.incomplete[index].1 = consumer,
            // The last chunk of a message whose earlier chunks are not tracked.
            (None, true) => {}
            (None, false) => {
                if self.incomplete.len() >= MAX_INCOMPLETE {
                    self.incomplete.pop_front();
                }
                self.incomplete.push_back((chunk.message, consumer));
            }
        }
    }

    /// Records a chunk that awaits its acknowledgement. `is_held` says which entries still do.
    fn hold(&mut self, position: Position, chunk: Chunk, is_held: impl Fn(Position) -> bool) {
        if self.held.len() > 2 * self.held_before + 16 {
            self.held.retain(|position, _| is_held(*position));
            self.held_before = self.held.len();
        }
        self.held.insert(position, chunk.message);
    }

    /// Returns `positions`, and the other chunks of the messages among them. Some clients name only the last chunk.
    pub(super) fn with_siblings(&self, positions: &[Position]) -> Vec<Position> {
        let messages: FxHashSet<u64> =
            positions.iter().filter_map(|position| self.held.get(position)).copied().collect();
        let mut all = positions.to_vec();
        if !messages.is_empty() {
            all.extend(
                self.held.iter().filter(|(_, message)| messages.contains(message)).map(|(position, _)| position),
            );
        }
        all
    }

    /// Forgets the consumer's messages; their chunks are redelivered to any consumer.
    fn forget(&mut self, consumer: u64) {
        self.incomplete.retain(|(_, other)| *other != consumer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_incomplete_message_is_forgotten_at_the_limit() {
        let mut chunks = Chunks::default();
        let first_of = |message: usize| Chunk::new(&format!("p-{message}"), 0, 2);
        for message in 0..=MAX_INCOMPLETE {
            chunks.sent(first_of(message), 7);
        }
        assert_eq!((chunks.consumer(first_of(0)), chunks.consumer(first_of(1))), (None, Some(7)));
        chunks.sent(Chunk::new("p-1", 1, 2), 7);
        assert_eq!(chunks.consumer(first_of(1)), None);
        chunks.forget(7);
        assert!(chunks.incomplete.is_empty());
    }

    #[test]
    fn acknowledged_chunks_are_forgotten() {
        let (mut chunks, at) = (Chunks::default(), |entry: i64| Position::new(1, entry));
        for entry in 0..1000 {
            let chunk = Chunk::new(&format!("p-{}", entry / 2), entry as i32 % 2, 2);
            chunks.hold(at(entry), chunk, |position| position < at(2));
        }
        assert!(chunks.held.len() < 30, "{}", chunks.held.len());
        assert!(chunks.with_siblings(&[at(1)]).contains(&at(0)));
    }
}
