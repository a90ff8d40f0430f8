//! The gate for discarding: whatever trims ledgers, skips entries or deletes a subscription or a topic takes a [`Permit`].
//!
//! A request carries a [`Reason`] with the fact on which it rests. The topic or its log asks its [`Gate`] in the step that
//! discards, and uses the permit once. Work that waits keeps the reason, and passes the gate again. The gate is the one
//! place that decides what doubt and hold suspend. The broker and the listeners get neither gates nor permits.
//!
//! A reason that rests on the topic's policies passes only in the step that handles the [`Answer`] of their source.
//!
//! `docs/decisions/discarding.md` lists the proofs that these types cannot express.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bookkeeper_proto::LedgerId;

use crate::config::Retention;
use crate::position::Position;

/// Why something is discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// An operator or a client has asked for it.
    Requested,
    /// All durable cursors have passed a closed ledger, and this retention does not keep it.
    Retention(Retention),
    /// A remainder has all that any cursor has not acknowledged of a closed ledger, which this retention does not keep.
    Carried(Retention),
    /// The topic's node says that a compacted ledger replaces the ledgers before this one.
    Replaced { before: LedgerId },
    /// By their timestamps or sizes, the records through this position are beyond the topic's Kafka configs.
    LogRetention { through: Position },
    /// The messages are older than this TTL.
    Ttl(Duration),
    /// The backlog exceeds an evicting quota. A limit that is not positive is not set.
    BacklogQuota { limit_bytes: i64, limit_seconds: i64 },
    /// Later committed messages have the same keys.
    Compaction { is_requested: bool },
    /// The subscription has had no consumer for this long while a broker served it.
    UnusedSubscription { unused: Duration, limit: Duration },
    /// The topic has been inactive for this long.
    InactiveTopic { inactive: Duration, limit: Duration },
    /// The policies no longer name the cluster of a replicator.
    RemovedCluster,
    /// Storage has answered that the entry is corrupt or missing, and the operator has accepted such losses.
    Lost { at: Position },
    /// A message exceeds a TTL or a limit of its queue.
    QueueLimit,
    /// The expiry time that its publisher has given a message has come. Both are Unix times.
    Expired { at_ms: u64, now_ms: u64 },
    /// The same for the session of a client that is away.
    ExpiredSession { at_ms: u64, now_ms: u64 },
    /// More than this many entries wait for a session.
    SessionLimit { most: u64 },
    /// A message has waited for a client, which is back and no longer has the right to its name.
    Forbidden,
    /// The controller of a scalable topic or another broker has the fact. The gate checks only that its kind is in force.
    Decided(ReasonKind),
}

/// A [`Reason`] without its fact.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReasonKind {
    Requested,
    Retention,
    Carried,
    Replaced,
    LogRetention,
    Ttl,
    BacklogQuota,
    Compaction,
    UnusedSubscription,
    InactiveTopic,
    RemovedCluster,
    Lost,
    QueueLimit,
    Expired,
    ExpiredSession,
    SessionLimit,
    Forbidden,
}

/// What is known about a topic that can make its policies wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gate {
    /// The stored policies may be newer than those in effect, and cannot be read.
    is_in_doubt: bool,
    /// The topic's metadata was restored, and the operator has not accepted that yet.
    is_held: bool,
    /// A decision that rests on the policies needs no question, or its question has just been answered.
    is_confirmed: bool,
}

/// What the source of a topic's policies says about a decision that was made before it was read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Answer {
    #[default]
    NotAsked,
    /// It has the policies on which the decision was made.
    Confirmed,
    /// It has others, or has not answered.
    Refused,
}

/// A reason that has passed the [`Gate`] of a topic. [`DiscardCounts::add`] uses it up.
#[derive(Debug)]
pub struct Permit {
    topic: Box<str>,
    reason: Reason,
}

/// What is counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    /// The entries that have left a topic, and the unacknowledged ones that a subscription has given up.
    Entries,
    /// The size of the ledgers that have left a topic.
    Bytes,
    Subscriptions,
    Topics,
}

/// What one broker has discarded since its start.
#[derive(Debug, Default)]
pub struct DiscardCounts([[AtomicU64; 4]; ReasonKind::ALL.len()]);

impl Reason {
    #[must_use]
    pub fn kind(self) -> ReasonKind {
        match self {
            Reason::Requested => ReasonKind::Requested,
            Reason::Retention(_) => ReasonKind::Retention,
            Reason::Carried(_) => ReasonKind::Carried,
            Reason::Replaced { .. } => ReasonKind::Replaced,
            Reason::LogRetention { .. } => ReasonKind::LogRetention,
            Reason::Ttl(_) => ReasonKind::Ttl,
            Reason::BacklogQuota { .. } => ReasonKind::BacklogQuota,
            Reason::Compaction { .. } => ReasonKind::Compaction,
            Reason::UnusedSubscription { .. } => ReasonKind::UnusedSubscription,
            Reason::InactiveTopic { .. } => ReasonKind::InactiveTopic,
            Reason::RemovedCluster => ReasonKind::RemovedCluster,
            Reason::Lost { .. } => ReasonKind::Lost,
            Reason::QueueLimit => ReasonKind::QueueLimit,
            Reason::Expired { .. } => ReasonKind::Expired,
            Reason::ExpiredSession { .. } => ReasonKind::ExpiredSession,
            Reason::SessionLimit { .. } => ReasonKind::SessionLimit,
            Reason::Forbidden => ReasonKind::Forbidden,
            Reason::Decided(kind) => kind,
        }
    }

    /// Returns the reason if its fact bears it out by the [agreed time](runtime::clock::agreed_ms), and no state of a topic
    /// can suspend it. This is for a listener, which drops a message by acknowledging it.
    #[must_use]
    pub fn if_due(mut self) -> Option<Reason> {
        if let Reason::Expired { at_ms, now_ms } | Reason::ExpiredSession { at_ms, now_ms } = &mut self
            && at_ms <= now_ms
        {
            *now_ms = runtime::clock::agreed_ms().min(*now_ms);
        }
        Gate { is_in_doubt: true, is_held: true, is_confirmed: false }.admits(self).then_some(self)
    }

    /// Whether the topic has decided this by its policies. Whoever else decides by a policy asks its source itself.
    fn rests_on_policies(self) -> bool {
        match self {
            Reason::Retention(_)
            | Reason::Carried(_)
            | Reason::LogRetention { .. }
            | Reason::Ttl(_)
            | Reason::BacklogQuota { .. }
            | Reason::Compaction { .. }
            | Reason::UnusedSubscription { .. }
            | Reason::InactiveTopic { .. }
            | Reason::RemovedCluster => true,
            Reason::Requested
            | Reason::Replaced { .. }
            | Reason::Lost { .. }
            | Reason::QueueLimit
            | Reason::Expired { .. }
            | Reason::ExpiredSession { .. }
            | Reason::SessionLimit { .. }
            | Reason::Forbidden
            | Reason::Decided(_) => false,
        }
    }
}

impl ReasonKind {
    /// Every kind, with its label in metrics.
    pub const ALL: [(ReasonKind, &'static str); 17] = [
        (ReasonKind::Requested, "requested"),
        (ReasonKind::Retention, "retention"),
        (ReasonKind::Carried, "carried"),
        (ReasonKind::Replaced, "replaced"),
        (ReasonKind::LogRetention, "log_retention"),
        (ReasonKind::Ttl, "ttl"),
        (ReasonKind::BacklogQuota, "backlog_quota"),
        (ReasonKind::Compaction, "compaction"),
        (ReasonKind::UnusedSubscription, "unused_subscription"),
        (ReasonKind::InactiveTopic, "inactive_topic"),
        (ReasonKind::RemovedCluster, "removed_cluster"),
        (ReasonKind::Lost, "lost"),
        (ReasonKind::QueueLimit, "queue_limit"),
        (ReasonKind::Expired, "expired"),
        (ReasonKind::ExpiredSession, "expired_session"),
        (ReasonKind::SessionLimit, "session_limit"),
        (ReasonKind::Forbidden, "forbidden"),
    ];

    #[must_use]
    pub fn label(self) -> &'static str {
        Self::ALL[self as usize].1
    }

    #[must_use]
    pub fn from_label(text: &str) -> Option<ReasonKind> {
        Self::ALL.into_iter().find_map(|(kind, label)| (label == text).then_some(kind))
    }
}

impl Gate {
    /// The gate of a log until its topic sets one.
    pub(crate) const OPEN: Gate = Gate { is_in_doubt: false, is_held: false, is_confirmed: true };

    /// Only a topic may call this, because no other part knows its state. `crates/clippy.toml` enforces that.
    #[must_use]
    pub fn in_doubt_if(is_in_doubt: bool) -> Gate {
        Gate { is_in_doubt, ..Gate::OPEN }
    }

    /// A refusal is like a doubt that lasts for one step.
    #[must_use]
    pub fn with(self, answer: Answer) -> Gate {
        let is_in_doubt = self.is_in_doubt || answer == Answer::Refused;
        Gate { is_in_doubt, is_confirmed: answer == Answer::Confirmed, ..self }
    }

    #[must_use]
    pub fn held_if(self, is_held: bool) -> Gate {
        Gate { is_held: self.is_held || is_held, ..self }
    }

    /// Whether a policy of this kind is in force. It tells whether to look for a fact, and permits nothing.
    #[must_use]
    pub fn allows(self, kind: ReasonKind) -> bool {
        match kind {
            // These do not depend on the current policies.
            ReasonKind::Requested | ReasonKind::Replaced | ReasonKind::Lost => true,
            // Their facts are in a message, in the log of sessions or in the configuration. No restore reverts those.
            ReasonKind::Expired | ReasonKind::ExpiredSession | ReasonKind::SessionLimit | ReasonKind::Forbidden => true,
            // A hold is a durable cursor, so it already keeps the ledgers that the operator has not moved it past.
            ReasonKind::Retention => !self.is_in_doubt,
            ReasonKind::Carried
            | ReasonKind::LogRetention
            | ReasonKind::Ttl
            | ReasonKind::BacklogQuota
            | ReasonKind::Compaction
            | ReasonKind::UnusedSubscription
            | ReasonKind::InactiveTopic
            | ReasonKind::RemovedCluster
            | ReasonKind::QueueLimit => !self.is_in_doubt && !self.is_held,
        }
    }

    /// Whether the reason is in force, and its fact bears it out. It permits nothing.
    #[must_use]
    pub fn admits(self, reason: Reason) -> bool {
        match reason {
            // The policies choose between Pulsar's rules and Kafka's.
            Reason::Compaction { is_requested: true } => !self.is_in_doubt,
            Reason::UnusedSubscription { unused: time, limit } | Reason::InactiveTopic { inactive: time, limit } => {
                time >= limit && self.allows(reason.kind())
            }
            Reason::Expired { at_ms, now_ms } | Reason::ExpiredSession { at_ms, now_ms } => {
                at_ms <= now_ms && self.allows(reason.kind())
            }
            _ => self.allows(reason.kind()),
        }
    }

    /// Whether the reason lacks only the answer of the source of the policies.
    #[must_use]
    pub fn needs_answer(self, reason: Reason) -> bool {
        !self.is_confirmed && reason.rests_on_policies() && self.admits(reason)
    }

    /// Returns a permit if the gate [admits](Self::admits) the reason and [needs no answer](Self::needs_answer). `topic` is
    /// the name of the gate's topic or log.
    #[must_use]
    pub fn pass(self, topic: &str, reason: Reason) -> Option<Permit> {
        (self.admits(reason) && !self.needs_answer(reason)).then(|| Permit { topic: topic.into(), reason })
    }
}

impl Permit {
    pub(crate) fn reason(&self) -> Reason {
        self.reason
    }
}

impl DiscardCounts {
    /// Counts what a topic has discarded with a permit.
    pub fn add(&self, Permit { topic, reason }: Permit, discarded: &[(Unit, u64)]) {
        for &(unit, count) in discarded.iter().filter(|(_, count)| *count > 0) {
            tracing::debug!(%topic, ?reason, ?unit, count, "discarded");
            self.note(reason, unit, count);
        }
    }

    /// Counts what a listener has dropped by itself.
    pub fn note(&self, reason: Reason, unit: Unit, count: u64) {
        self.0[reason.kind() as usize][unit as usize].fetch_add(count, Ordering::Relaxed);
    }

    #[must_use]
    pub fn get(&self, kind: ReasonKind, unit: Unit) -> u64 {
        self.0[kind as usize][unit as usize].load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubt_and_hold_suspend_policies_and_no_request() {
        let (at, short, long) = (Position::new(1, 0), Duration::from_secs(1), Duration::from_secs(2));
        // The letters say where a reason passes: `o` normally, `d` in doubt, `h` under a hold.
        for (reason, expected) in [
            (Reason::Requested, "odh"),
            (Reason::Replaced { before: at.ledger }, "odh"),
            (Reason::Lost { at }, "odh"),
            (Reason::Retention(Retention::default()), "oh"),
            (Reason::Compaction { is_requested: true }, "oh"),
            (Reason::Compaction { is_requested: false }, "o"),
            (Reason::Carried(Retention::default()), "o"),
            (Reason::LogRetention { through: at }, "o"),
            (Reason::Ttl(short), "o"),
            (Reason::BacklogQuota { limit_bytes: 1, limit_seconds: -1 }, "o"),
            (Reason::RemovedCluster, "o"),
            (Reason::QueueLimit, "o"),
            (Reason::Decided(ReasonKind::Retention), "oh"),
            (Reason::Decided(ReasonKind::UnusedSubscription), "o"),
            (Reason::Expired { at_ms: 2, now_ms: 2 }, "odh"),
            (Reason::Expired { at_ms: 2, now_ms: 1 }, ""),
            (Reason::ExpiredSession { at_ms: 1, now_ms: 2 }, "odh"),
            (Reason::ExpiredSession { at_ms: 2, now_ms: 1 }, ""),
            (Reason::SessionLimit { most: 1 }, "odh"),
            (Reason::Forbidden, "odh"),
            (Reason::UnusedSubscription { unused: long, limit: long }, "o"),
            (Reason::UnusedSubscription { unused: short, limit: long }, ""),
            (Reason::InactiveTopic { inactive: long, limit: short }, "o"),
            (Reason::InactiveTopic { inactive: short, limit: long }, ""),
        ] {
            let gate = |at: char| Gate { is_in_doubt: at == 'd', is_held: at == 'h', is_confirmed: true };
            let passes = |at: &char| gate(*at).pass("t", reason).is_some();
            let passes_with = |answer| Gate::OPEN.with(answer).pass("t", reason).is_some();
            let is_of_others = matches!(reason, Reason::QueueLimit | Reason::Decided(_));
            assert_eq!(passes_with(Answer::NotAsked), expected == "odh" || is_of_others, "{reason:?}");
            assert_eq!(passes_with(Answer::Refused), expected == "odh", "{reason:?}");
            assert_eq!("odh".chars().filter(passes).collect::<String>(), expected, "{reason:?}");
            assert_eq!(reason.if_due().is_some(), expected == "odh", "{reason:?}");
            assert_eq!(ReasonKind::from_label(reason.kind().label()), Some(reason.kind()));
        }
    }
}
