//! One history in advance: which topics there are, who uses them, what operators do.

use std::time::Duration;

use topics::SubscriptionType;

use super::super::plan::Plan as Surroundings;
use super::planted::Planted;

/// Everything that happens in a history, but for what follows from it.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Bookies, networks, and what goes wrong. Its clients are the brokers; it has no steps.
    pub around: Surroundings,
    /// Of each broker.
    pub shards: usize,
    pub topics: Vec<TopicPlan>,
    pub steps: Vec<Step>,
    /// A mistake that the history should show.
    pub planted: Option<Planted>,
}

/// Each topic has a namespace of its own, with one bundle.
#[derive(Clone, Debug)]
pub struct TopicPlan {
    /// What is acknowledged by all stays: the end of the history reads everything.
    pub keeps_all: bool,
    pub deduplicates: bool,
    pub producers: usize,
    pub subscriptions: Vec<SubscriptionPlan>,
}

#[derive(Clone, Copy, Debug)]
pub struct SubscriptionPlan {
    pub kind: SubscriptionType,
    pub consumers: usize,
    pub acks: Acks,
    /// Messages that a consumer takes without having acknowledged one.
    pub permits: u32,
}

/// How consumers acknowledge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Acks {
    /// One by one, and they want to know when each is stored.
    WithReceipts,
    WithoutReceipts,
    /// All up to a message, with a receipt. Not where messages are shared out.
    Cumulative,
}

#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub at: Duration,
    pub work: Work,
}

#[derive(Clone, Copy, Debug)]
pub enum Work {
    Publish {
        topic: usize,
        producer: usize,
        messages: u32,
    },
    /// The topic's bundle is given back by its owner, and goes to whoever is asked for it first.
    Unload {
        topic: usize,
    },
    /// Somebody deletes the node by which the topic's bundle is owned, while its owner cannot see the metadata: the next owner has to
    /// fence him.
    TakeAway {
        topic: usize,
    },
    /// Its owner closes the topic, and opens it again when somebody wants it.
    Close {
        topic: usize,
    },
    /// The connection of one user of a topic breaks; counted over all of them.
    Disconnect {
        link: usize,
    },
}

impl Plan {
    /// The same history with a mistake in it.
    pub fn with(mut self, planted: Option<Planted>) -> Plan {
        self.planted = planted;
        self.around.planted = planted.and_then(Planted::around_ledgers);
        self
    }

    /// When the last step has begun and the last fault is over.
    pub(super) fn end(&self) -> Duration {
        let steps = self.steps.iter().map(|step| step.at).max();
        steps.unwrap_or_default().max(self.around.end())
    }
}
