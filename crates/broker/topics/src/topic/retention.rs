//! Drives the topic's [retention](crate::cleaning::retention).

use super::subscriptions::PendingOperation;
use super::{Decision, ShardContext, Topic};
use crate::cleaning::retention::{RetainedLog, RetentionEffect, RetentionEvent};

impl Topic {
    pub(super) fn tell_retention(&mut self, event: RetentionEvent, ctx: &mut ShardContext<'_>) {
        let (is_serving, is_shadow) = (self.is_serving(), self.ledger.shadow_source().is_some());
        let Some(log) = self.ledger.managed_mut() else {
            if let RetentionEvent::TrimRequested(_, reply) = event {
                drop(reply.send(Ok(())));
            }
            return;
        };
        let (name, policies, compaction) = (&self.name, &*self.policies, &*self.followers.compaction);
        let mut topic = RetainedLog {
            name,
            policies,
            is_serving,
            is_shadow,
            gate: self.consuming.gate(policies),
            log,
            compaction,
            effects: Vec::new(),
        };
        self.retention.on_event(event, &mut topic, ctx);
        for effect in topic.effects {
            match effect {
                RetentionEffect::Store(fact, reply) => self.change_properties(fact.to_changes(), reply, ctx),
                RetentionEffect::Confirm(found) => Decision::ExpireRecords(found).submit(self, ctx),
                RetentionEffect::PublishExpiry => {
                    self.fetching.iter().for_each(|open| open.publish_expiry(&self.ledger))
                }
                RetentionEffect::Trim(kept, reply) => {
                    let token = self.token(PendingOperation::Moved { reply });
                    self.ledger.request_trim(ctx.now, kept, token, ctx.effects);
                }
            }
        }
    }
}
