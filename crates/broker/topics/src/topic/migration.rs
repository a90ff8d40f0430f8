//! A topic's part in a cluster migration: it stops taking messages, and sends its clients to the other cluster.
//!
//! As in Pulsar, a migrated topic is terminated and has the [`MIGRATED`] property. A client is sent on only when that
//! loses or reorders nothing: a consumer when its subscription has no backlog, and a producer when the replicators have
//! copied every earlier message.

use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, is_system};
use pulsar_proto::TopicName;
use tokio::sync::oneshot;

use super::subscriptions::refused;
use super::{Env, ShardContext, State, Topic, TopicLog};
use crate::mailbox::Reply;
use crate::outbound::{ClientId, Outgoing};
use crate::producing::NewProducer;

/// The managed ledger property that is `true` once a migration has begun.
const MIGRATED: &str = "migrated";

#[derive(Default)]
pub(super) struct Migration {
    /// The migration has begun since the topic was opened.
    pub has_begun: bool,
}

impl Migration {
    /// Whether the topic has stopped for good because of a migration, which may have been before it was opened.
    pub(super) fn is_complete(&self, log: &TopicLog, env: &Env) -> bool {
        match log.managed() {
            Some(log) => {
                log.terminated().is_some()
                    && log.property(MIGRATED) == Some("true")
                    && env.config.migration_check_interval.is_some()
            }
            None => self.has_begun,
        }
    }

    /// Refuses a producer of a migrating topic, after telling it where to go if it may go there already.
    pub(super) fn check_producer(
        &self,
        request: &NewProducer,
        topic: &TopicName,
        log: &TopicLog,
        ctx: &mut ShardContext<'_>,
    ) -> Result<(), BrokerError> {
        let is_migrated = self.is_complete(log, ctx.env);
        if !is_migrated && !self.has_begun {
            return Ok(());
        }
        // Another cluster's replicator would be sent to where it comes from.
        let is_replicator = request.is_replicator();
        let is_copied = || {
            let replicators = log.cursors().into_iter().filter(|(_, name)| name.starts_with(replication::PREFIX));
            replicators.map(|(cursor, _)| log.backlog_entries(cursor)).sum::<u64>() == 0
        };
        if let Some(to) = ctx.env.migration_target.clone().filter(|_| is_migrated && !is_replicator && is_copied()) {
            let slot = ctx.out.register(&request.outbox);
            ctx.out.push(slot, Outgoing::Migrated { client: ClientId::Producer(request.producer_id), to });
            // A client forgets a producer when its request fails, so the address must arrive first.
            ctx.out.flush_slot(slot);
            ctx.out.release(slot);
        }
        Err(migration_error(topic))
    }
}

impl Topic {
    /// The durable subscriptions of a topic whose migration has not begun. System topics and shadow topics stay.
    pub(crate) fn subscriptions_to_migrate(&self, env: &Env) -> Option<Vec<String>> {
        let stays = is_system(&self.name) || self.ledger.shadow_source().is_some();
        let durable = self.consuming.subscriptions.values().filter(|subscription| subscription.durable);
        (!stays && !self.migration.has_begun && !self.migration.is_complete(&self.ledger, env))
            .then(|| durable.map(|subscription| subscription.name.to_string()).collect())
    }

    /// Begins the migration. If `prepared` lists the subscriptions that the other cluster has, there must be no others.
    pub(super) fn migrate(&mut self, prepared: Option<&[String]>, reply: Reply<()>, ctx: &mut ShardContext<'_>) {
        let Some(subscriptions) = self.subscriptions_to_migrate(ctx.env) else { return drop(reply.send(Ok(()))) };
        if prepared.is_some_and(|prepared| subscriptions.iter().any(|name| !prepared.contains(name))) {
            return drop(reply.send(refused(BrokerErrorKind::ServiceNotReady, "a subscription has just been created")));
        }
        tracing::info!(topic = %self.name, "migrating the topic to another cluster");
        (self.migration.has_begun, self.dirty) = (true, true);
        self.publishing.access.refuse_waiting(&migration_error(&self.name));
        if matches!(self.state, State::Open) {
            self.state = State::DisconnectingProducers;
            self.after_publish(ctx);
        }
        self.change_properties(vec![(MIGRATED.to_owned(), Some("true".to_owned()))], reply, ctx);
    }

    /// Terminates a migrating topic once it is marked. That fails, and is tried again, while transactions are open.
    pub(super) fn continue_migration(&mut self, ctx: &mut ShardContext<'_>) {
        let is_marked = self.migration.has_begun && self.ledger.property(MIGRATED) == Some("true");
        if is_marked && self.is_serving() && self.check_not_terminated().is_ok() {
            self.terminate(oneshot::channel().0, ctx);
        }
    }

    /// Sends the consumers of the subscriptions without a backlog to the other cluster.
    pub(super) fn redirect_consumers(&mut self, ctx: &mut ShardContext<'_>) {
        let Some(to) = ctx.env.migration_target.clone() else { return };
        let mut drained: Vec<Arc<str>> = Vec::new();
        for subscription in self.consuming.subscriptions.values().filter(|one| !one.consumers().is_empty()) {
            if self.ledger.backlog_entries(subscription.cursor) == 0 && !subscription.has_trimmed_backlog() {
                for consumer in subscription.consumers().iter() {
                    let client = ClientId::Consumer(consumer.consumer_id);
                    ctx.out.push(consumer.slot, Outgoing::Migrated { client, to: to.clone() });
                }
                drained.push(subscription.name.clone());
            }
        }
        drained.iter().for_each(|name| self.disconnect_consumers(name, ctx));
    }
}

/// The error that makes a client try again, at the other cluster if it has been told its address.
fn migration_error(topic: &TopicName) -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("Topic {topic} is migrated to another cluster"))
        .up_to_client()
}
