//! Topic termination: nothing more can be published, and consumers that have caught up are notified.

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::{CloseError, Position};

use super::followers::Followers;
use super::followers::transactions::TransactionBuffer;
use super::subscriptions::PendingOperation;
use super::{ShardContext, State, Topic};
use crate::mailbox::Reply;

impl Topic {
    /// Terminates the topic permanently, once all earlier publishes are stored. Replies with the last entry's position.
    /// Idempotent.
    pub(super) fn terminate(&mut self, reply: Reply<Position>, ctx: &mut ShardContext<'_>) {
        if self.ledger.is_shadow() {
            let message = format!("topic {} is a shadow topic, which cannot be terminated", self.name);
            return drop(reply.send(Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message))));
        }
        if self.ledger.terminated().is_none()
            && self.follow(Followers::transactions, ctx, TransactionBuffer::may_have_open)
        {
            // No marker could be written to end them, and consumers would never reach the end.
            let message = format!("cannot terminate topic {} while transactions are open in it", self.name);
            return drop(reply.send(Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message))));
        }
        self.terminating = true;
        let token = self.token(PendingOperation::Terminate { reply });
        self.ledger.terminate(ctx.now, token, ctx.effects);
    }

    pub(super) fn terminated(&mut self, token: u64, result: Result<Position, CloseError>, ctx: &mut ShardContext<'_>) {
        let reply = match self.waiting.remove(&token) {
            Some(PendingOperation::Terminate { reply }) => reply,
            Some(_) | None => return,
        };
        // Publishes that arrived meanwhile were ignored. A producer that resends them gets `TopicTerminated`, or
        // continues if termination failed.
        self.disconnect_producers(ctx);
        if let Ok(at) = &result {
            tracing::info!(topic = %self.name, at = %at, "topic terminated");
            if matches!(self.state, State::Interrupted(_)) {
                // A terminated topic has no writes to resume.
                self.state = State::Open;
            }
            self.dirty = true;
        } else {
            self.terminating = false;
        }
        let error = |error: CloseError| BrokerError::new(BrokerErrorKind::ServiceNotReady, error.to_string());
        drop(reply.send(result.map_err(error)));
    }

    /// Fails with `TopicTerminated` if the topic is terminated or being terminated.
    pub(super) fn check_not_terminated(&self) -> Result<(), BrokerError> {
        if self.terminating || self.ledger.terminated().is_some() {
            return Err(BrokerError::new(BrokerErrorKind::TopicTerminated, "Topic was already terminated"));
        }
        Ok(())
    }

    /// Sends the end-of-topic notification to the consumers of subscriptions that have acknowledged everything.
    pub(super) fn notify_end_of_topic(&mut self, ctx: &mut ShardContext<'_>) {
        if self.ledger.terminated().is_none() && !self.is_migrating {
            return;
        }
        if self.is_migrated(ctx.env) {
            return self.redirect_consumers(ctx);
        }
        if self.is_migrating {
            return;
        }
        for subscription in self.consuming.subscriptions.values_mut() {
            if self.ledger.backlog_entries(subscription.cursor) == 0 && !subscription.has_trimmed_backlog() {
                subscription.notify_end_of_topic(ctx.out);
            }
        }
    }
}
