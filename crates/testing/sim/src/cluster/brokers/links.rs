//! The clients of the broker simulation. A *link* is one simulated producer, consumer or reader with its own connection
//! to a broker.

use std::collections::{BTreeMap, VecDeque};

use managed_ledger::Position;
use rand::rngs::SmallRng;

use super::super::event_queue::SimTime;
use super::model::Message;
use super::plan::{Acks, Plan, SubscriptionPlan, TopicPlan};
use crate::streams::stream;

/// One simulated client and the state of its connection.
pub(super) struct Link {
    /// Index of the link's topic in the plan.
    pub(super) topic: usize,
    pub(super) role: Role,
    /// Number of the current connection. Replies on earlier connections are ignored.
    pub(super) connection_number: u32,
    pub(super) state: State,
    /// The broker of the current connection, if there is one.
    pub(super) broker: usize,
    /// The broker to which the last lookup redirected this link.
    pub(super) redirect: Option<usize>,
    /// Whether a broker has ever accepted this producer or consumer.
    pub(super) has_been_open: bool,
    pub(super) rng: SmallRng,
    /// Arrival time of the last delivery to the broker and to the client, which keeps each direction in order.
    pub(super) last_arrival: [SimTime; 2],
}

/// The state of a link's connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    /// The link has no connection and will try again.
    Disconnected,
    Opening,
    Open,
}

/// The kind of client that a link is, with the state of that kind.
pub(super) enum Role {
    Producer {
        /// The next message's number.
        next: u64,
        /// Messages that have no receipt yet, oldest first.
        waiting: VecDeque<Message>,
    },
    Consumer {
        /// Index of the subscription in the topic's plan.
        subscription: usize,
        name: String,
        plan: SubscriptionPlan,
        /// Messages processed since the consumer last sent permits.
        processed: u32,
        /// Positions of the acknowledgements that have no response yet, by request id.
        pending_acks: BTreeMap<u64, Position>,
        next_request: u64,
    },
    /// Reads the whole topic at the end of the history.
    Reader { read: BTreeMap<Position, Message> },
}

impl TopicPlan {
    /// Returns the number of producers and consumers of the topic.
    pub(super) fn links(&self) -> usize {
        self.producers + self.subscriptions.iter().map(|subscription| subscription.consumers).sum::<usize>()
    }
}

impl Plan {
    /// Creates the links of all topics, with each topic's producers first.
    pub(super) fn draw_links(&self) -> Vec<Link> {
        let mut links = Vec::new();
        for (topic, plan) in self.topics.iter().enumerate() {
            let mut add = |role| links.push(Link::new(self.cluster.seed, links.len(), topic, role));
            (0..plan.producers).for_each(|_| add(Role::Producer { next: 0, waiting: VecDeque::new() }));
            for (subscription, plan) in plan.subscriptions.iter().enumerate() {
                for consumer in 0..plan.consumers {
                    add(Role::Consumer {
                        subscription,
                        name: format!("consumer-{consumer}"),
                        plan: *plan,
                        processed: 0,
                        pending_acks: BTreeMap::new(),
                        next_request: 0,
                    });
                }
            }
        }
        links
    }
}

impl Link {
    pub(super) fn new(seed: u64, number: usize, topic: usize, role: Role) -> Link {
        Link {
            topic,
            role,
            connection_number: 0,
            state: State::Disconnected,
            broker: 0,
            redirect: None,
            has_been_open: false,
            rng: stream(seed, ("link", number)),
            last_arrival: [SimTime::ZERO; 2],
        }
    }

    /// Returns the topic index and subscription index of a consumer.
    pub(super) fn subscription(&self) -> Option<(usize, usize)> {
        match self.role {
            Role::Consumer { subscription, .. } => Some((self.topic, subscription)),
            Role::Producer { .. } | Role::Reader { .. } => None,
        }
    }

    pub(super) fn is_cumulative(&self) -> bool {
        matches!(&self.role, Role::Consumer { plan, .. } if plan.acks == Acks::Cumulative)
    }
}
