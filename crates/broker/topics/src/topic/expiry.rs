//! Message expiry: acknowledges a subscription's messages by age or up to a position. The age of a message
//! counts from when the broker stored it, whatever its publish time says.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::Position;
use managed_ledger::discarding::{Reason, ReasonKind};
use pulsar_proto::TopicName;

use super::confirming::Decision;
use super::peeks::{TimeSearch, no_subscription};
use super::subscriptions::{PendingOperation, refused};
use super::{ShardContext, State, Topic};
use crate::consuming::Expiry;
use crate::mailbox::Reply;
use crate::subscription::Expiring;

/// An expiry request is rejected if the backlog has fewer entries than this, has a consumer, and has no message that is
/// old enough.
const SMALL_BACKLOG: u64 = 1000;

impl Topic {
    /// Acknowledges the messages that are older than the TTL.
    pub(super) fn expire_by_age(&mut self, ctx: &mut ShardContext<'_>) {
        let Some(age) = self.policies.message_ttl else { return };
        if !matches!(self.state, State::Open) || !self.consuming.gate(&self.policies).allows(ReasonKind::Ttl) {
            return;
        }
        // The TTL does not apply to readers: they have no backlog to consume and see everything that is stored.
        for name in self.backlogs().behind(Position::LATEST) {
            // The result is ignored, because having nothing to expire is normal.
            let (reply, _) = tokio::sync::oneshot::channel();
            self.expire(&name, Expiry::OlderThan(age), Reason::Ttl(age), reply, ctx);
        }
    }

    /// Expires messages. Fails with `AlreadyExists` (HTTP 409 in Pulsar) if there is nothing to expire or an expiry is
    /// in progress.
    pub(super) fn expire(
        &mut self,
        name: &Arc<str>,
        expiry: Expiry,
        reason: Reason,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) {
        let (backlog, after) = {
            let Some(subscription) = self.consuming.subscriptions.get(name) else { return };
            (self.ledger.backlog_entries(subscription.cursor), self.ledger.mark_delete(subscription.cursor))
        };
        let has_no_backlog = backlog == 0 && matches!(expiry, Expiry::OlderThan(_));
        let beyond = matches!(expiry, Expiry::Through(position) if position > self.ledger.last_confirmed());
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else { return };
        // What only the compacted ledger has cannot be searched by its age, but it is older than the request.
        if has_no_backlog && expiry == Expiry::ALL_SO_FAR && subscription.has_trimmed_backlog() {
            return self.expire_through(name, self.ledger.last_confirmed(), reason, reply, ctx);
        }
        if has_no_backlog || beyond || subscription.expiring != Expiring::No {
            return drop(reply.send(not_expired(&self.name, name, &expiry)));
        }
        match expiry {
            Expiry::OlderThan(age) => {
                subscription.expiring = Expiring::Yes;
                // An age of zero expires nothing.
                let before_ms = match age.as_millis() as u64 {
                    0 => 0,
                    age_ms => ctx.now.agreed_ms().saturating_sub(age_ms),
                };
                let token =
                    self.token(PendingOperation::Find(TimeSearch::Expire { name: name.clone(), reason, reply }));
                self.ledger.find_expired(before_ms, after.unwrap_or(Position::EARLIEST), token, ctx.effects);
            }
            Expiry::Through(position) => self.expire_through(name, position, reason, reply, ctx),
        }
    }

    pub(super) fn expire_found(
        &mut self,
        name: &Arc<str>,
        found: Result<Option<Position>, BrokerError>,
        reason: Reason,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) {
        if let Ok(Some(through)) = found
            && self.consuming.gate(&self.policies).needs_answer(reason)
        {
            return Decision::Expire { name: name.clone(), through, reason, reply }.submit(self, ctx);
        }
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else {
            return drop(reply.send(Err(no_subscription(name, self.name.as_str()))));
        };
        self.dirty |= std::mem::replace(&mut subscription.expiring, Expiring::No) == Expiring::BeforeDispatch;
        let connected = !subscription.consumers().is_empty();
        match found {
            Ok(Some(position)) => self.expire_through(name, position, reason, reply, ctx),
            Ok(None) if connected && self.ledger.backlog_entries(subscription.cursor) < SMALL_BACKLOG => {
                drop(reply.send(not_expired(&self.name, name, &Expiry::OlderThan(std::time::Duration::ZERO))));
            }
            Ok(None) => {
                subscription.counters.last_expire_ms = ctx.now.unix_ms;
                drop(reply.send(Ok(())));
            }
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    fn expire_through(
        &mut self,
        name: &Arc<str>,
        position: Position,
        reason: Reason,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(expired) = self.acknowledge_through(name, position, reason, reply, ctx) else { return };
        if let Some(subscription) = self.consuming.subscriptions.get_mut(name) {
            subscription.counters.expired += expired;
            subscription.counters.last_expire_ms = ctx.now.unix_ms;
        }
    }
}

fn not_expired(topic: &TopicName, name: &str, expiry: &Expiry) -> Result<(), BrokerError> {
    let (what, why) = match expiry {
        Expiry::OlderThan(_) => {
            ("timestamp", "due to ongoing message expiration not finished or subscription almost catch up")
        }
        Expiry::Through(_) => {
            ("position", "due to ongoing message expiration not finished or invalid message position provided")
        }
    };
    let message = format!("Expire message by {what} not issued on topic {topic} for subscription {name} {why}");
    refused(BrokerErrorKind::AlreadyExists, message)
}
