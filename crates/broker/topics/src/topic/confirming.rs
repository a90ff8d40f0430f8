//! A topic discards by its policies only when their source has confirmed them, in a read that began after the decision.
//!
//! A step that finds that [the gate needs an answer](managed_ledger::discarding::Gate::needs_answer) submits its
//! [`Decision`] and ends. The answer repeats that step with the same facts, and with a gate that has the answer for that step
//! alone. So nothing is decided after the read, and no answer is kept for later.

use std::sync::Arc;

use bookkeeper_proto::LedgerId;
use broker_types::{EffectivePolicies, is_system};
use managed_ledger::discarding::{Answer, Reason};
use managed_ledger::{Event, Position};
use policies::Effective;
use pulsar_proto::TopicName;
use tokio::sync::oneshot;

use super::followers::{Follower, Followers};
use super::{Env, ShardContext, Topic};
use crate::background_tasks::BackgroundTaskResult;
use crate::background_tasks::compacting::CompactionResult;
use crate::background_tasks::expiring::ExpiryResult;
use crate::mailbox::{Command, Reply};

/// Asks whether the copy of a topic's policies equals their source.
pub struct PolicyQuestion {
    pub topic: TopicName,
    /// Gets the copy if a read that began after the question has found the same, and otherwise `None`. It must be called.
    pub answer: Box<dyn FnOnce(Option<Arc<EffectivePolicies>>) + Send>,
}

/// A decision that waits for its answer, with the policies on which it was made.
pub struct AskedDecision {
    decision: Decision,
    policies: Arc<Effective>,
}

/// What a topic is about to discard.
pub(super) enum Decision {
    Trim(Vec<LedgerId>),
    /// A search has found the messages of a subscription that are too old.
    Expire {
        name: Arc<str>,
        through: Position,
        reason: Reason,
        reply: Reply<()>,
    },
    /// A quota evicts the backlog of all subscriptions.
    Evict {
        through: Position,
        reason: Reason,
    },
    ExpireRecords(Box<ExpiryResult>),
    Compact(Box<CompactionResult>),
    RemoveReplicators,
    DeleteSubscription {
        name: Arc<str>,
        reason: Reason,
    },
    DeleteTopic,
}

/// The questions of one topic.
#[derive(Default)]
pub(super) struct Questions {
    /// The answer that is being handled. It is always `Confirmed` in a topic that asks no questions.
    pub answer: Answer,
    open: u32,
    was_refused: bool,
}

impl Questions {
    /// No policy shortens the life of a system topic's messages, and one of these topics is a source of policies.
    pub(super) fn of(topic: &TopicName, env: &Env) -> Questions {
        let asks =
            env.policy_questions.is_some() && !is_system(topic) && !runtime::has_injected_bug("topics do not ask");
        Questions { answer: if asks { Answer::NotAsked } else { Answer::Confirmed }, ..Questions::default() }
    }

    /// Whether an eviction should wait. It does not while the source refuses, because every tick asks again.
    pub(super) fn await_answer(&self) -> bool {
        self.open > 0 && !self.was_refused
    }
}

impl Decision {
    pub(super) fn submit(self, topic: &mut Topic, ctx: &ShardContext<'_>) {
        let source = ctx.env.policy_questions.as_ref().expect("the gate of a topic without a source needs no answer");
        let asked = Box::new(AskedDecision { decision: self, policies: topic.policies.clone() });
        let (mailbox, key) = (ctx.env.mailbox.clone(), topic.key);
        let answer = Box::new(move |policies| mailbox.post(Command::Answer { topic: key, asked, policies }));
        topic.consuming.questions.open += 1;
        // The queue is closed only while the broker stops.
        let _ = source.send(PolicyQuestion { topic: topic.name.clone(), answer });
    }

    /// A search for old messages may have begun under earlier policies than those of its question.
    fn follows(&self, policies: &Effective) -> bool {
        match self {
            Decision::Expire { reason: Reason::Ttl(age), .. } => policies.message_ttl == Some(*age),
            Decision::Expire { reason, .. } => *reason == quota_reason(policies),
            _ => true,
        }
    }

    fn repeat(self, topic: &mut Topic, ctx: &mut ShardContext<'_>) {
        match self {
            Decision::Trim(ledgers) => {
                let is_confirmed = topic.consuming.questions.answer == Answer::Confirmed;
                topic.on_event(Event::TrimConfirmed(if is_confirmed { ledgers } else { Vec::new() }), ctx);
            }
            Decision::Expire { name, through, reason, reply } => {
                topic.expire_found(&name, Ok(Some(through)), reason, reply, ctx);
            }
            Decision::Evict { through, reason } => {
                for name in topic.backlogs().behind(through) {
                    topic.acknowledge_through(&name, through, reason, oneshot::channel().0, ctx);
                }
            }
            Decision::ExpireRecords(found) => topic.on_background_task(BackgroundTaskResult::Expired(Ok(found)), ctx),
            Decision::Compact(result) => topic.on_background_task(BackgroundTaskResult::Compacted(Ok(result)), ctx),
            Decision::RemoveReplicators => topic.follow(Followers::replication, ctx, Follower::reconcile),
            Decision::DeleteSubscription { name, reason } => {
                let is_unused = topic.consuming.subscriptions.get(&name).is_some_and(|one| one.is_expired_for(reason));
                if is_unused && topic.consuming.gate(&topic.policies).admits(reason) {
                    tracing::info!(topic = %topic.name, subscription = %name, "deleting the unused subscription (subscriptionExpirationTimeMinutes)");
                    topic.delete_cursor(&name, reason, oneshot::channel().0, ctx);
                }
            }
            Decision::DeleteTopic => topic.delete_if_inactive(ctx),
        }
    }

    /// Carries the decision out, at once if the gate needs no answer for its reason.
    pub(super) fn make(self, reason: Reason, topic: &mut Topic, ctx: &mut ShardContext<'_>) {
        match topic.consuming.gate(&topic.policies).needs_answer(reason) {
            true => self.submit(topic, ctx),
            false => self.repeat(topic, ctx),
        }
    }
}

impl AskedDecision {
    /// `stored` are the topic's policies as their source has them.
    pub(crate) fn on_answer(self, stored: Option<&Effective>, topic: &mut Topic, ctx: &mut ShardContext<'_>) {
        let AskedDecision { decision, policies } = self;
        let is_confirmed = stored == Some(&*policies) && decision.follows(&policies);
        let questions = &mut topic.consuming.questions;
        questions.open -= 1;
        questions.was_refused = stored.is_none();
        questions.answer = if is_confirmed { Answer::Confirmed } else { Answer::Refused };
        if topic.is_serving() {
            decision.repeat(topic, ctx);
        }
        topic.consuming.questions.answer = Answer::NotAsked;
    }
}

pub(super) fn quota_reason(policies: &Effective) -> Reason {
    let (size, age) = (policies.backlog_size, policies.backlog_age);
    Reason::BacklogQuota { limit_bytes: size.limit_bytes, limit_seconds: age.limit_seconds }
}
