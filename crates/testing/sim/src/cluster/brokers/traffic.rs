//! What travels between brokers and those who use their topics, and what both wait for.

use std::hash::{Hash, Hasher};

use managed_ledger::Position;
use topics::Outgoing;

use super::promises::Message;

/// One connection of a link: the link's number, and how many it had before.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(in super::super) struct Connection {
    pub(super) link: usize,
    pub(super) number: u32,
}

/// An event of a history with brokers.
pub(in super::super) enum Traffic {
    /// Something gets to a broker.
    ToBroker { broker: usize, from: Connection, word: Word },
    /// Something gets to a user of a topic.
    ToLink { to: Connection, news: News },
    /// A user of a topic does what he has put off.
    Own { of: Connection, chore: Chore },
    /// Every broker tells the metadata store that it is there, if it can.
    Heartbeats,
}

/// What is said to a broker.
pub(in super::super) enum Word {
    /// A producer or consumer is wanted.
    Open,
    Publish(Message),
    Flow(u32),
    /// `request`: its receipt is wanted.
    Ack {
        position: Position,
        is_cumulative: bool,
        request: Option<u64>,
    },
    /// The connection is over.
    HangUp,
}

/// What is heard from a broker.
pub(in super::super) enum News {
    Opened,
    /// Another broker may be better.
    Refused {
        try_next: Option<usize>,
    },
    Item(Outgoing),
    /// The connection is over.
    Gone,
}

pub(in super::super) enum Chore {
    Connect,
    /// Nobody has answered.
    GiveUp,
    /// The application is done with a message; or its acknowledgement has failed, and it tries again.
    Acknowledge {
        position: Position,
        is_first: bool,
    },
}

impl Traffic {
    /// The broker that has to be running for this.
    pub(in super::super) fn broker(&self) -> Option<usize> {
        match self {
            Traffic::ToBroker { broker, .. } => Some(*broker),
            Traffic::ToLink { .. } | Traffic::Own { .. } | Traffic::Heartbeats => None,
        }
    }
}

impl Hash for Traffic {
    fn hash<H: Hasher>(&self, state: &mut H) {
        std::mem::discriminant(self).hash(state);
        match self {
            Traffic::ToBroker { broker, from, word } => (broker, from, std::mem::discriminant(word)).hash(state),
            Traffic::ToLink { to, news } => (to, std::mem::discriminant(news)).hash(state),
            Traffic::Own { of, chore } => (of, std::mem::discriminant(chore)).hash(state),
            Traffic::Heartbeats => {}
        }
    }
}
