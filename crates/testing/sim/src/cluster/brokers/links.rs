//! Producers and consumers as their applications see them, each with a connection of its own.

use std::collections::{BTreeMap, VecDeque};

use managed_ledger::Position;
use rand::rngs::SmallRng;

use super::super::agenda::Moment;
use super::plan::{Acks, Plan, SubscriptionPlan, TopicPlan};
use super::promises::Message;
use crate::streams::stream;

pub(super) struct Link {
    pub(super) topic: usize,
    pub(super) role: Role,
    /// Of the present connection; what comes over an earlier one is passed over.
    pub(super) number: u32,
    pub(super) state: State,
    /// Who is at the other end, if there is one.
    pub(super) asks: usize,
    /// Whom it was told to ask next.
    pub(super) told: Option<usize>,
    pub(super) has_been_open: bool,
    pub(super) rng: SmallRng,
    /// When what was said last gets to the broker, and the other way round: nothing overtakes what was said before.
    pub(super) last_arrival: [Moment; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum State {
    /// Will try again.
    Away,
    Asking,
    Open,
}

pub(super) enum Role {
    Producer {
        /// The next message's number.
        next: u64,
        /// Without a receipt, oldest first.
        waiting: VecDeque<Message>,
    },
    Consumer {
        /// Its number in the plan.
        subscription: usize,
        name: String,
        plan: SubscriptionPlan,
        /// Messages it is done with since it allowed more.
        done: u32,
        /// Acknowledgements without an answer, by request.
        asked: BTreeMap<u64, Position>,
        next_request: u64,
    },
    /// Reads everything when all is over.
    Reader { read: BTreeMap<Position, Message> },
}

impl TopicPlan {
    /// Users of the topic.
    pub(super) fn links(&self) -> usize {
        self.producers + self.subscriptions.iter().map(|subscription| subscription.consumers).sum::<usize>()
    }
}

impl Plan {
    /// All users of all topics: of each, the producers first.
    pub(super) fn draw_links(&self) -> Vec<Link> {
        let mut links = Vec::new();
        for (topic, plan) in self.topics.iter().enumerate() {
            let mut add = |role| links.push(Link::new(self.around.seed, links.len(), topic, role));
            (0..plan.producers).for_each(|_| add(Role::Producer { next: 0, waiting: VecDeque::new() }));
            for (subscription, plan) in plan.subscriptions.iter().enumerate() {
                for consumer in 0..plan.consumers {
                    add(Role::Consumer {
                        subscription,
                        name: format!("consumer-{consumer}"),
                        plan: *plan,
                        done: 0,
                        asked: BTreeMap::new(),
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
            number: 0,
            state: State::Away,
            asks: 0,
            told: None,
            has_been_open: false,
            rng: stream(seed, ("link", number)),
            last_arrival: [Moment::ZERO; 2],
        }
    }

    /// The subscription that it belongs to, by topic and number.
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
