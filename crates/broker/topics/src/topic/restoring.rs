//! What a topic does for a restore of the metadata.
//!
//! A topic with the [`HOLDING_CURSOR`] is *held*. That cursor stops trimming, and the topic's [`Gate`] suspends every
//! policy that would remove messages, cursors or the topic. An operator's explicit requests still work.

use broker_types::{BrokerError, BrokerErrorKind, HOLDING_CURSOR};
use managed_ledger::discarding::{Gate, Permit, Reason};
use policies::Effective;
use pulsar_proto::TopicName;

use super::subscriptions::Consuming;
use super::{ShardContext, Topic};

/// Returns the gate of a topic, whether that is open or closed.
#[expect(clippy::disallowed_methods, reason = "this is the one place that makes a gate")]
pub(crate) fn gate_of(policies: &Effective, is_held: bool) -> Gate {
    Gate::in_doubt_if(policies.is_in_doubt).held_if(is_held)
}

impl Consuming {
    /// Whether the topic was restored, and the operator has not accepted that yet. What discards asks [`Self::gate`].
    pub(super) fn is_held(&self) -> bool {
        self.subscriptions.contains_key(HOLDING_CURSOR)
    }

    /// The gate of the topic that has these subscriptions and policies.
    pub(super) fn gate(&self, policies: &Effective) -> Gate {
        gate_of(policies, self.is_held()).with(self.questions.answer)
    }

    /// Asks the topic's gate, in the step that discards.
    pub(super) fn permit(
        &self,
        topic: &TopicName,
        policies: &Effective,
        reason: Reason,
    ) -> Result<Permit, BrokerError> {
        self.gate(policies).pass(topic.as_str(), reason).ok_or_else(|| {
            let label = reason.kind().label();
            let message = format!(
                "topic {topic} discards nothing for `{label}` while it is restored or its policies are in doubt"
            );
            BrokerError::new(BrokerErrorKind::PreconditionFailed, message)
        })
    }
}

impl Topic {
    /// Lets the labels of ledgers record the number of partitions, from which a restore recovers it.
    pub(crate) fn note_partitions(&mut self, partitions: u32, ctx: &mut ShardContext<'_>) {
        if let Some(log) = self.ledger.managed_mut() {
            log.note_partitions(partitions, ctx.effects);
        }
    }

    /// Resumes the policies if the deleted subscription was the one that held the topic.
    pub(super) fn release_if_accepted(&mut self, deleted: &str, ctx: &mut ShardContext<'_>) {
        if deleted == HOLDING_CURSOR {
            tracing::info!(topic = %self.name, "the restore is accepted; the topic's policies apply again");
            self.apply_settings(ctx);
        }
    }
}
