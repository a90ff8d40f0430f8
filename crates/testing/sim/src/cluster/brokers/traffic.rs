//! The messages between simulated brokers and their producers and consumers, and the timers of both. Each producer or
//! consumer is a *link* with its own connection.

use std::hash::{Hash, Hasher};

use managed_ledger::Position;
use topics::Outgoing;

use super::model::Message;

/// Identifies one connection of a link by the link's index and the number of its earlier connections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(in super::super) struct Connection {
    pub(super) link: usize,
    pub(super) number: u32,
}

/// An event of a history with brokers.
pub(in super::super) enum Traffic {
    /// A command arrives at a broker.
    ToBroker { broker: usize, from: Connection, command: ClientCommand },
    /// A reply arrives at a producer or consumer.
    ToLink { to: Connection, reply: BrokerReply },
    /// A deferred action of a producer or consumer is due.
    Deferred { of: Connection, action: DeferredAction },
    /// Every broker that can reach the metadata store sends it a heartbeat.
    Heartbeats,
}

/// A command from a client to a broker.
pub(in super::super) enum ClientCommand {
    /// Creates the link's producer or consumer.
    Open,
    Publish(Message),
    /// Grants this many permits to the broker.
    Flow(u32),
    /// Acknowledges a message. `request` is set if a receipt is wanted.
    Ack {
        position: Position,
        is_cumulative: bool,
        request: Option<u64>,
    },
    /// The client has closed the connection.
    HangUp,
}

/// A message from a broker to a client.
pub(in super::super) enum BrokerReply {
    Opened,
    /// The producer or consumer was not created. `try_next` is the broker to try, if one is known.
    Refused {
        try_next: Option<usize>,
    },
    /// An output of a shard, such as a send receipt or a message.
    Item(Outgoing),
    /// The connection was closed.
    Gone,
}

/// An action that a producer or consumer performs after a delay.
pub(in super::super) enum DeferredAction {
    Connect,
    /// The timeout for opening the producer or consumer has passed.
    OpenTimeout,
    /// The application has processed a message, or retries an acknowledgement that failed.
    Acknowledge {
        position: Position,
        /// False if the acknowledgement is a retry.
        is_first: bool,
    },
}

impl Traffic {
    /// Returns the broker that must be running to handle the event.
    pub(in super::super) fn broker(&self) -> Option<usize> {
        match self {
            Traffic::ToBroker { broker, .. } => Some(*broker),
            Traffic::ToLink { .. } | Traffic::Deferred { .. } | Traffic::Heartbeats => None,
        }
    }
}

impl Hash for Traffic {
    fn hash<H: Hasher>(&self, state: &mut H) {
        std::mem::discriminant(self).hash(state);
        match self {
            Traffic::ToBroker { broker, from, command } => (broker, from, std::mem::discriminant(command)).hash(state),
            Traffic::ToLink { to, reply } => (to, std::mem::discriminant(reply)).hash(state),
            Traffic::Deferred { of, action } => (of, std::mem::discriminant(action)).hash(state),
            Traffic::Heartbeats => {}
        }
    }
}
