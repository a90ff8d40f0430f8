//! Sends all chunks of a message on a Shared subscription to the same consumer, because a client can only reassemble
//! chunks it has received.

use std::collections::VecDeque;

use pulsar_proto::entry_facts::Chunk;

/// Maximum number of incomplete messages tracked. Beyond it the oldest is forgotten, and its remaining chunks may go to
/// any consumer.
const MAX_INCOMPLETE: usize = 1000;

/// The partly sent chunked messages.
#[derive(Default)]
pub(super) struct Chunks {
    /// Pairs of a message's identifier and its consumer's key in the shard, oldest first.
    incomplete: VecDeque<(u64, u64)>,
}

impl Chunks {
    /// The consumer that received the earlier chunks of this message.
    pub(super) fn consumer(&self, chunk: Chunk) -> Option<u64> {
        self.incomplete.iter().find(|(message, _)| *message == chunk.message).map(|(_, consumer)| *consumer)
    }

    pub(super) fn sent(&mut self, chunk: Chunk, consumer: u64) {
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

    /// Forgets the consumer's messages; their chunks are redelivered to any consumer.
    pub(super) fn forget(&mut self, consumer: u64) {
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
}
