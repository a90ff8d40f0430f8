//! The end of a topic: nothing more is published, and consumers that have everything are told.

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::{CloseError, Position};

use super::subscriptions::Waiting;
use super::{State, Topic, Turn};
use crate::mailbox::Reply;

impl Topic {
    /// Ends the topic for good, when everything sent before is stored. Answers with the last entry; idempotent.
    pub(super) fn terminate(&mut self, reply: Reply<Position>, turn: &mut Turn<'_>) {
        if self.ledger.terminated().is_none() && self.may_have_open_transactions(turn) {
            // No marker could end them, and consumers would never come to the end.
            let message = format!("cannot terminate topic {} while transactions are open in it", self.name);
            return drop(reply.send(Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message))));
        }
        self.terminating = true;
        let token = self.token(Waiting::Terminate { reply });
        self.ledger.terminate(turn.now, token, turn.effects);
    }

    pub(super) fn terminated(&mut self, token: u64, result: Result<Position, CloseError>, turn: &mut Turn<'_>) {
        let reply = match self.waiting.remove(&token) {
            Some(Waiting::Terminate { reply }) => reply,
            Some(_) | None => return,
        };
        // What came meanwhile was not taken. Whoever sends it again learns that the topic has ended, or goes on.
        self.disconnect_producers(turn);
        if let Ok(at) = &result {
            tracing::info!(topic = %self.name, at = %at, "topic terminated");
            if matches!(self.state, State::Interrupted(_)) {
                // Nothing is left that could be resumed.
                self.state = State::Open;
            }
            self.dirty = true;
        } else {
            self.terminating = false;
        }
        let error = |error: CloseError| BrokerError::new(BrokerErrorKind::ServiceNotReady, error.to_string());
        drop(reply.send(result.map_err(error)));
    }

    /// `TopicTerminated` for whoever wants to publish.
    pub(super) fn check_not_ended(&self) -> Result<(), BrokerError> {
        if self.terminating || self.ledger.terminated().is_some() {
            return Err(BrokerError::new(BrokerErrorKind::TopicTerminated, "Topic was already terminated"));
        }
        Ok(())
    }

    /// Tells consumers whose subscriptions have acknowledged everything that nothing more will come.
    pub(super) fn tell_ends(&mut self, turn: &mut Turn<'_>) {
        if self.ledger.terminated().is_none() {
            return;
        }
        for subscription in self.consuming.subscriptions.values_mut() {
            if self.ledger.backlog_entries(subscription.cursor) == 0 {
                subscription.tell_end(turn.out);
            }
        }
    }
}
