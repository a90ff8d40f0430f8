//! What the consumers of a *work queue* and its subscription tell each other. A work queue is a Shared subscription
//! that deals messages out one by one, and whose consumers keep their messages while the topic moves.
//!
//! The consumers may be on another broker, so everything here fits into Pulsar's commands, in a way that an owner
//! without work queues ignores. Brokers of different releases exchange it.

use std::collections::BTreeMap;

use managed_ledger::Position;

use crate::consuming::Redeliver;

/// The property of a subscription that is created as a work queue, so that its owner knows before the first worker
/// joins. Its value is the version, 1.
pub const DECLARED: &str = "queue.declared";

/// The property of a subscription that has two priorities without [`Worker::max_priority`], as RabbitMQ's quorum queues
/// do. Every third delivery is the oldest message, whatever its priority. Its value is the version, 1.
pub const TWO_PRIORITIES: &str = "queue.two-priorities";

/// The lowest [`PRIORITY`] that counts as the higher of those two.
pub const HIGH_PRIORITY: u8 = 5;

/// The message property that holds a priority from 0 to 255. A higher one is delivered first.
pub const PRIORITY: &str = "__priority";

/// Set in the redelivery count of an entry that a client may have had more often than the count says.
pub const MAYBE_DELIVERED: u32 = 1 << 30;

/// The key that the owner adds to a consumer's metadata after [`Notice::Cancelled`].
pub const CANCELLED: &str = "hulse.queue.cancelled";

/// The keys in a consumer's metadata.
const ROLE: &str = "hulse.queue";
const MAX_PRIORITY: &str = "hulse.queue.max-priority";
const TURN: &str = "hulse.queue.turn";

/// The ledger id that marks the first position of a redelivery request as a [`Notice`].
const NOTICE_LEDGER: i64 = -2;

/// How a consumer takes part in a work queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Worker {
    /// It only removes messages, and passes none on to a client.
    pub is_sweeper: bool,
    /// Higher priorities count as this one. With 0, messages keep their order.
    pub max_priority: u8,
    /// Of the consumers that have a turn, only the one with the lowest gets messages.
    pub turn: Option<u64>,
}

/// What a consumer says about some entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// It has subscribed again, and still has these entries.
    Holding = 0,
    /// It returns these entries, which no client has seen.
    Unseen = 1,
    /// It gives up its permits and its turn, and stays only to settle what it has.
    Cancelled = 2,
}

impl Worker {
    /// Returns the entries for the consumer's metadata.
    pub fn to_metadata(self) -> BTreeMap<String, String> {
        let role = if self.is_sweeper { "sweeper" } else { "worker" };
        let mut metadata = BTreeMap::from([(ROLE.to_owned(), role.to_owned())]);
        metadata.extend((self.max_priority > 0).then(|| (MAX_PRIORITY.to_owned(), self.max_priority.to_string())));
        metadata.extend(self.turn.map(|turn| (TURN.to_owned(), turn.to_string())));
        metadata
    }

    /// Returns `None` for a consumer that is not a worker.
    pub fn of(metadata: &BTreeMap<String, String>) -> Option<Worker> {
        Some(Worker {
            is_sweeper: metadata.get(ROLE)? == "sweeper",
            max_priority: metadata.get(MAX_PRIORITY).and_then(|text| text.parse().ok()).unwrap_or(0),
            turn: metadata.get(TURN).and_then(|text| text.parse().ok()),
        })
    }
}

impl Notice {
    /// Returns the request that carries this notice.
    pub fn about(self, positions: impl IntoIterator<Item = Position>) -> Redeliver {
        Redeliver::Some([self.mark()].into_iter().chain(positions).collect())
    }

    pub(crate) fn of(request: &[Position]) -> Option<(Notice, &[Position])> {
        let (first, positions) = request.split_first()?;
        let all = [Notice::Holding, Notice::Unseen, Notice::Cancelled];
        Some((all.into_iter().find(|notice| notice.mark() == *first)?, positions))
    }

    fn mark(self) -> Position {
        Position::new(NOTICE_LEDGER, self as i64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metadata_and_notices_are_stable() {
        let worker = Worker { is_sweeper: false, max_priority: 5, turn: Some(7) };
        let golden = r#"{"hulse.queue": "worker", "hulse.queue.max-priority": "5", "hulse.queue.turn": "7"}"#;
        assert_eq!(format!("{:?}", worker.to_metadata()), golden);
        assert_eq!((Worker::of(&worker.to_metadata()), Worker::of(&BTreeMap::new())), (Some(worker), None));
        let request = [Position::new(-2, 1), Position::new(3, 4)];
        assert_eq!((Notice::of(&request), Notice::of(&request[1..])), (Some((Notice::Unseen, &request[1..])), None));
    }
}
