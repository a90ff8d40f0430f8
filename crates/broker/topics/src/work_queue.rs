//! What the consumers of a *work queue* and its subscription tell each other. A work queue is a Shared subscription
//! that deals messages out one by one, and whose consumers keep their messages while the topic moves.
//!
//! The consumers may be on another broker, so everything here has a [wire form](crate::formats::wire). The exception is
//! [`FailedRecords`], because a share group always runs on the topic's owner.

use std::ops::Range;

use managed_ledger::Position;

use crate::consuming::Redeliver;

/// The lowest [`PRIORITY`] that counts as the higher of [two](crate::options::SubscriptionFlag::TwoPriorities).
pub const HIGH_PRIORITY: u8 = 5;

/// The highest of the [strict priorities](crate::options::SubscriptionFlag::StrictPriorities).
pub const MAX_STRICT_PRIORITY: u8 = 31;

/// The strict priority of a message without [`PRIORITY`].
pub const DEFAULT_STRICT_PRIORITY: u8 = 4;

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
    /// It returns these entries, which a client has seen.
    Returned(Return),
}

/// How an entry comes back from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Return {
    pub is_failure: bool,
    /// For how long the entry is not delivered again.
    pub delay_ms: u32,
}

/// How often a message has come back from clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Returns {
    pub all: u32,
    /// The part of `all` that counts towards a delivery limit.
    pub failures: u32,
}

/// Records of one entry that have failed equally often. A share group holds the entry, and its members lock its records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedRecords {
    /// Their indexes in the entry's batch.
    pub indexes: Range<u32>,
    pub failures: u32,
}

impl Return {
    /// The meaning of Pulsar's request for redelivery.
    pub const FAILURE: Return = Return { is_failure: true, delay_ms: 0 };

    /// Returns the request that returns entries in this way. There must be at least one.
    pub fn of(self, positions: Vec<Position>) -> Redeliver {
        if self == Return::FAILURE { Redeliver::Some(positions) } else { Notice::Returned(self).about(positions) }
    }
}

impl Returns {
    /// Returns the counts of a message whose returns have all been failures.
    pub fn failed(failures: u32) -> Returns {
        Returns { all: failures, failures }
    }

    /// Returns the counts after one more return.
    #[must_use]
    pub fn after(self, how: Return) -> Returns {
        Returns { all: self.all.saturating_add(1), failures: self.failures.saturating_add(how.is_failure.into()) }
    }
}

impl Notice {
    /// Returns the request that carries this notice.
    pub fn about(self, positions: impl IntoIterator<Item = Position>) -> Redeliver {
        Redeliver::Notice(self, positions.into_iter().collect())
    }
}
