//! What the consumers of a *work queue* and its subscription tell each other. A work queue is a Shared subscription
//! that deals messages out one by one, and whose consumers keep their messages while the topic moves.
//!
//! The consumers may be on another broker, so everything here has a [wire form](crate::formats::wire).

use managed_ledger::Position;

use crate::consuming::Redeliver;

/// The lowest [`PRIORITY`] that counts as the higher of [two](crate::options::SubscriptionFlag::TwoPriorities).
pub const HIGH_PRIORITY: u8 = 5;

/// The message property that holds a priority from 0 to 255. A higher one is delivered first.
pub const PRIORITY: &str = "__priority";

/// How a consumer takes part in a work queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Worker {
    /// It only removes messages, and passes none on to a client.
    pub is_sweeper: bool,
    /// Higher priorities count as this one. With 0, messages keep their order.
    pub max_priority: u8,
    /// Of the consumers that have a turn, only one gets messages: that with the lowest turn in its priority level. When
    /// it leaves, the highest level follows.
    pub turn: Option<u64>,
    /// It takes the turn from a consumer of a lower priority, as soon as that has settled its entries.
    pub preempts: bool,
}

/// What a consumer says about some entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice {
    /// It has subscribed again, and still has these entries.
    Holding,
    /// It returns these entries, which no client has seen.
    Unseen,
    /// It gives up its permits and its turn, and stays only to settle what it has.
    Cancelled,
}

impl Notice {
    /// Returns the request that carries this notice.
    pub fn about(self, positions: impl IntoIterator<Item = Position>) -> Redeliver {
        Redeliver::Notice(self, positions.into_iter().collect())
    }
}
