//! A chunked message of a shared subscription goes to one consumer as a whole: nobody can put together chunks that others
//! have.

use std::collections::VecDeque;

use pulsar_proto::entry_facts::Chunk;

/// So many messages may be under way; then the oldest is forgotten, and the rest of it may go to anybody.
const MOST: usize = 1000;

/// Messages of which chunks were sent and others were not, with the key of their consumer.
#[derive(Default)]
pub(super) struct Chunks {
    under_way: VecDeque<(u64, u64)>,
}

impl Chunks {
    /// Who has got earlier chunks of the message.
    pub(super) fn consumer(&self, chunk: Chunk) -> Option<u64> {
        self.under_way.iter().find(|(message, _)| *message == chunk.message).map(|(_, consumer)| *consumer)
    }

    pub(super) fn sent(&mut self, chunk: Chunk, consumer: u64) {
        let place = self.under_way.iter().position(|(message, _)| *message == chunk.message);
        match (place, chunk.is_last) {
            (Some(place), true) => _ = self.under_way.remove(place),
            (Some(place), false) => self.under_way[place].1 = consumer,
            // The end of a message that was broken off.
            (None, true) => {}
            (None, false) => {
                if self.under_way.len() >= MOST {
                    self.under_way.pop_front();
                }
                self.under_way.push_back((chunk.message, consumer));
            }
        }
    }

    /// What the consumer has is sent again, to anybody.
    pub(super) fn forget(&mut self, consumer: u64) {
        self.under_way.retain(|(_, other)| *other != consumer);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_never_ends_is_forgotten_at_last() {
        let mut chunks = Chunks::default();
        let first_of = |message: usize| Chunk::new(&format!("p-{message}"), 0, 2);
        for message in 0..=MOST {
            chunks.sent(first_of(message), 7);
        }
        assert_eq!((chunks.consumer(first_of(0)), chunks.consumer(first_of(1))), (None, Some(7)));
        chunks.sent(Chunk::new("p-1", 1, 2), 7);
        assert_eq!(chunks.consumer(first_of(1)), None);
        chunks.forget(7);
        assert!(chunks.under_way.is_empty());
    }
}
