//! What sets a segment of a scalable topic apart from other topics.
//!
//! Its termination cannot wait for its open transactions, because publishing would pause. It is *sealed* first: it takes
//! no more messages but still takes markers, and terminates when the last transaction has ended.

use std::sync::atomic::Ordering;

use managed_ledger::Position;
use pulsar_proto::TopicName;
use small_collections::OnDemand;

use super::subscriptions::Consuming;
use super::{ShardContext, TopicLog};
use crate::mailbox::Reply;
use crate::options::TopicFlag;
use crate::producing::NewProducer;
use crate::subscription::Subscription;

pub(super) struct Sealing {
    is_segment: bool,
    /// The requests to terminate that wait until the seal is durable.
    waiting: OnDemand<Vec<Reply<Position>>>,
}

impl Sealing {
    pub(super) fn new(topic: &TopicName) -> Self {
        Self { is_segment: topic.is_segment(), waiting: OnDemand::default() }
    }

    /// Whether the topic is a segment, or has become one by a migration.
    pub(super) fn is_in_layout(&self, log: &TopicLog) -> bool {
        self.is_segment || log.has(TopicFlag::LegacySegment)
    }

    pub(super) fn is_sealed(&self, log: &TopicLog) -> bool {
        self.is_segment && log.has(TopicFlag::Sealed)
    }

    pub(super) fn takes_markers(&self, log: &TopicLog) -> bool {
        self.is_sealed(log) && log.managed().is_some_and(|log| log.is_writable())
    }

    /// Whether the producer only asks a sealed topic for its last sequence id. It cannot store anything there.
    pub(super) fn is_probed_by(&self, log: &TopicLog, request: &NewProducer) -> bool {
        request.options.is_probe && (self.is_sealed(log) || log.terminated().is_some())
    }

    /// Whether a transaction may belong to a Java coordinator, which would never tell a segment the outcome.
    pub(super) fn refuses_transactions(&self, ctx: &ShardContext<'_>) -> bool {
        self.is_segment && ctx.env.mailbox.is_beside_java.load(Ordering::Relaxed)
    }

    /// Whether the topic is a sealed segment of which the subscription has read every entry.
    pub(super) fn is_read_by(&self, log: &TopicLog, subscription: &Subscription) -> bool {
        log.terminated().is_some()
            && self.is_in_layout(log)
            && log.at_or_after(log.next_unacked(subscription.cursor, subscription.read_position()))
                > log.last_confirmed()
    }

    /// Probes the silent stream consumers that may have had their messages before: from an earlier owner, unless the
    /// topic `has_new_messages`, or on an earlier connection.
    pub(super) fn probe(
        &self,
        log: &TopicLog,
        consuming: &mut Consuming,
        has_new_messages: bool,
        ctx: &mut ShardContext<'_>,
    ) {
        if log.terminated().is_none() {
            return;
        }
        for subscription in consuming.subscriptions.values_mut().filter(|one| self.is_read_by(log, one)) {
            let backlog = log.backlog_entries(subscription.cursor);
            if let Some(silent) = subscription.silent_consumer(ctx.now.unix_ms).filter(|_| backlog > 0)
                && (!has_new_messages || consuming.disconnected.may_contain(&silent.name))
                && let Some(last) = log.nth_unacked(subscription.cursor, backlog)
            {
                subscription.send_probe(silent.key, last, ctx.out);
            }
        }
    }

    pub(super) fn wait(&mut self, reply: Reply<Position>) {
        self.waiting.push(reply);
    }

    /// Answers the requests if the seal is durable. No publish may be in flight.
    pub(super) fn confirm(&mut self, log: &TopicLog) {
        if self.takes_markers(log) || log.terminated().is_some() {
            self.waiting.take_all().into_iter().for_each(|reply| drop(reply.send(Ok(log.last_confirmed()))));
        }
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The callers learn from the dropped replies that the topic is closed.
    pub(super) fn closed(&mut self) {
        self.waiting.clear();
    }
}
