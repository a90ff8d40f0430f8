//! The plan of a history, which is one simulated execution of a cluster with brokers: its topics, their producers and
//! consumers, and the operators' actions.

use std::time::Duration;

use topics::SubscriptionType;

use super::super::plan::Plan as ClusterPlan;
use super::injected_bug::InjectedBug;

/// The inputs of one history. Everything else that happens follows from them.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The bookies, network conditions and faults. The clients of this plan are the brokers, and it has no steps.
    pub cluster: ClusterPlan,
    /// Number of shards per broker.
    pub shards: usize,
    /// Whether brokers take the bundles of a broker that refuses connections before its session has expired.
    pub has_fast_failover: bool,
    /// Whether brokers serve their open topics without a session (`zookeeperSessionExpiredPolicy=reconnect`).
    pub keeps_bundles: bool,
    pub topics: Vec<TopicPlan>,
    pub steps: Vec<Step>,
    /// A deliberate bug that the history should detect.
    pub injected_bug: Option<InjectedBug>,
}

/// One topic of a plan. Each topic has its own namespace with one bundle.
#[derive(Clone, Debug)]
pub struct TopicPlan {
    /// Whether retention is unlimited, so that the whole topic can be read at the end of the history.
    pub keeps_all: bool,
    pub deduplicates: bool,
    pub producers: usize,
    pub subscriptions: Vec<SubscriptionPlan>,
}

/// One subscription of a topic, with its consumers.
#[derive(Clone, Copy, Debug)]
pub struct SubscriptionPlan {
    pub kind: SubscriptionType,
    pub consumers: usize,
    pub acks: Acks,
    /// Number of messages that a consumer accepts before it has acknowledged any.
    pub permits: u32,
}

/// How consumers acknowledge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Acks {
    /// Individually, with a receipt when each acknowledgement is durable.
    WithReceipts,
    WithoutReceipts,
    /// Cumulatively, with receipts. Not used for Shared and Key_Shared subscriptions.
    Cumulative,
}

/// One action of the workload and the virtual time at which it begins.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    pub at: Duration,
    pub work: Work,
}

/// An action of a producer or an operator. Topics and producers are given by their index in the plan.
#[derive(Clone, Copy, Debug)]
pub enum Work {
    Publish {
        topic: usize,
        producer: usize,
        messages: u32,
    },
    /// The owner unloads the topic's bundle, which goes to the broker that gets the next lookup.
    Unload {
        topic: usize,
    },
    /// The ownership node of the topic's bundle is deleted while its owner cannot reach the metadata store, so the next
    /// owner has to fence it.
    RevokeOwnership {
        topic: usize,
    },
    /// A firewall rejects the other brokers' connections to the topic's owner, which keeps serving its clients. The
    /// owner cannot reach the metadata store for the first `cut_off` of that time, and so cannot refute a suspicion.
    RejectProbes {
        topic: usize,
        lasts: Duration,
        cut_off: Duration,
    },
    /// The owner closes the topic, and reopens it on the next request.
    Close {
        topic: usize,
    },
    /// The connection of one producer or consumer breaks. `link` counts across all topics.
    Disconnect {
        link: usize,
    },
}

impl Plan {
    /// Returns the same plan with this injected bug.
    pub fn with(mut self, injected_bug: Option<InjectedBug>) -> Plan {
        self.injected_bug = injected_bug;
        self.cluster.injected_bug = injected_bug.and_then(InjectedBug::ledger_bug);
        self
    }

    /// Returns the time at which the last step has begun and the last fault has ended.
    pub(super) fn end(&self) -> Duration {
        let steps = self.steps.iter().map(|step| step.at).max();
        steps.unwrap_or_default().max(self.cluster.end())
    }
}
