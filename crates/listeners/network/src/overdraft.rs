//! Lets the messages that other brokers forward pass a full publish budget.
//!
//! A forwarded message stays charged to its sender's budget until it is answered. Two brokers whose budgets are full of
//! messages for each other would therefore never read again. So a service that receives such messages has an
//! *overdraft*: it goes on reading while it holds little itself, whatever others hold. Each service has its own, because
//! what one has received may be forwarded again to another.

use parking_lot::Mutex;

use crate::input::SMALL_FRAME;

/// The services that store messages for other brokers: those of Pulsar, MQTT and RocketMQ.
const SERVICES: usize = 3;

/// The limit of an overdraft is this fraction of the budget.
const BUDGET_DIVISOR: usize = 16;

/// Decides when one service may exceed the budget, which it does by at most the limit and one frame.
///
/// It wakes nobody. Ask it after the budget has registered the waker, and release it before the budget.
pub(crate) struct Overdraft {
    limit_bytes: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Bytes of unanswered messages. Half-read frames do not count, because they would wait for each other.
    held_bytes: usize,
    /// Id of the connection that may complete its large frame.
    reader: Option<u64>,
}

/// Returns by how much the messages from other brokers may exceed a publish buffer of this size.
pub fn max_overdraft_bytes(buffer_bytes: usize, max_message_bytes: usize) -> usize {
    SERVICES * (buffer_bytes / BUDGET_DIVISOR + max_message_bytes + SMALL_FRAME)
}

impl Overdraft {
    pub(crate) fn new(buffer_bytes: usize) -> Self {
        Self { limit_bytes: buffer_bytes / BUDGET_DIVISOR, state: Mutex::default() }
    }

    /// Records the messages that the service has received and answered, whether or not the budget had room for them.
    pub(crate) fn update(&self, added_bytes: usize, released_bytes: usize) {
        let mut state = self.state.lock();
        state.held_bytes = state.held_bytes + added_bytes - released_bytes;
    }

    /// Whether small frames may be read.
    pub(crate) fn is_open(&self) -> bool {
        self.state.lock().held_bytes < self.limit_bytes
    }

    /// Returns whether a connection may read on in its large frame. It then may until [`Self::release_frame`].
    pub(crate) fn admit_frame(&self, connection: u64) -> bool {
        let mut state = self.state.lock();
        if state.reader.is_none() && state.held_bytes < self.limit_bytes {
            state.reader = Some(connection);
        }
        state.reader == Some(connection)
    }

    pub(crate) fn release_frame(&self, connection: u64) {
        self.state.lock().reader.take_if(|reader| *reader == connection);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_frame_at_a_time_begins_below_the_limit_and_always_completes() {
        let overdraft = Overdraft::new(10 * BUDGET_DIVISOR);
        overdraft.update(9, 0);
        assert!(overdraft.admit_frame(1) && overdraft.is_open());
        overdraft.release_frame(2);
        assert!(!overdraft.admit_frame(2));
        overdraft.update(1, 0);
        assert!(overdraft.admit_frame(1) && !overdraft.is_open());
        overdraft.release_frame(1);
        assert!(!overdraft.admit_frame(1) && !overdraft.admit_frame(2));
        overdraft.update(0, 1);
        assert!(overdraft.admit_frame(2));
    }
}
