//! Consumers of a topic: subscribing, disconnecting, and consumer commands.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};
use cluster_version::Feature;
use managed_ledger::discarding::Reason;
use managed_ledger::{CursorError, InitialPosition as CursorStart, ManagedLedger, NewCursor, Position};
use pulsar_proto::TopicName;
use tokio::sync::oneshot;

use super::dead_letters::forget_missed;
use super::delayed::user_properties;
use super::followers::Followers;
use super::followers::compaction::trimmed;
use super::peeks::TimeSearch;
use super::subscriptions::{PendingJoin, PendingOperation, cursor_error, refused};
use super::tokens::TokenOwner;
use super::traced::taken_back;
use super::work_queues::worker_of;
use super::{CompactedReader, ShardContext, Topic, answer, is_reserved};
use crate::claims;
use crate::consuming::{
    Ack, AckId, AckIds, ConsumerHandle, ConsumerSnapshot, InitialPosition, NewConsumer, Redeliver, SubscriptionType,
};
use crate::mailbox::{ConsumerCommand, Reply, SubscriptionRequest};
use crate::outbound::Outgoing;
use crate::subscription::{Consumer, Join};

impl Topic {
    pub(super) fn subscribe(
        &mut self,
        mut request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
        ctx: &mut ShardContext<'_>,
    ) {
        if let Err(error) = self.check_subscribe(&request) {
            return drop(reply.send(Err(error)));
        }
        let name: Arc<str> = request.subscription.as_str().into();
        if self.consuming.subscriptions.get(&name).is_some_and(|present| present.resetting) {
            // Clients that wait too long send a new request, so drop the abandoned ones.
            let returning = self.consuming.waiting_for_reset.entry(name).or_default();
            returning.retain(|joining| !joining.is_abandoned());
            return returning.push(PendingJoin::Consumer { request, reply });
        }
        if let Some(present) = self.consuming.subscriptions.get(&name) {
            if let Some(properties) = claims::after_join(&request, &present.properties) {
                if let Some(log) = self.ledger.managed_mut().filter(|_| claims::is_private(&name, &properties)) {
                    log.allow_gaps_of(present.cursor);
                }
                // If the change is not stored, the consumer repeats it at the topic's next owner.
                let reply = oneshot::channel().0;
                self.subscription_request(&name, SubscriptionRequest::SetProperties { properties, reply }, ctx);
            }
            if let Some(rollback) = request.start_rollback {
                return self.join_rolled_back(&name, request, rollback, reply, ctx);
            }
            if let Some(queue) =
                self.consuming.subscriptions.get(&name).filter(|one| one.is_unrecorded_queue_of(&request))
            {
                let token = self.tokens.next(TokenOwner::Requests);
                return self.work_queues.record(queue, request, reply, token, &mut self.ledger, ctx);
            }
            return drop(reply.send(self.join(&name, *request, ctx)));
        }
        if request.options.subscribed_since_ms.is_some() && self.consuming.is_held() {
            // A crash before the cursor is at that time must lose nothing.
            (request.initial_position, request.start_rollback) = (InitialPosition::Earliest, Some(Duration::MAX));
        }
        let new = NewCursor {
            name: name.to_string(),
            initial: self.start_of(&request),
            durable: request.durable && self.ledger.managed().is_some(),
            properties: Vec::new(),
            cursor_properties: user_properties(request.subscription_properties.clone()).into_iter().collect(),
        };
        self.create_for(new, PendingJoin::Consumer { request, reply }, ctx);
    }

    fn check_subscribe(&self, request: &NewConsumer) -> Result<(), BrokerError> {
        self.check_open_for_reading()?;
        let name = request.subscription.as_str();
        if self.policies.max_consumers.is_some_and(|max| self.consuming.consumers.len() >= max as usize) {
            return refused(BrokerErrorKind::ConsumerBusy, "Topic reached max consumers limit");
        }
        if !self.policies.subscription_types.iter().any(|name| name == request.sub_type.name()) {
            let message = format!("Topic[{{{}}}] doesn't support {} sub type!", self.name, request.sub_type.name());
            return refused(BrokerErrorKind::NotAllowed, message);
        }
        let is_persistent = self.ledger.managed().is_some();
        if request.read_compacted && !is_persistent {
            return refused(BrokerErrorKind::NotAllowed, "readCompacted only valid on persistent topics");
        }
        let shared = matches!(request.sub_type, SubscriptionType::Shared | SubscriptionType::KeyShared);
        if request.read_compacted && shared {
            return refused(
                BrokerErrorKind::NotAllowed,
                "readCompacted only allowed on failover or exclusive subscriptions",
            );
        }
        if name.trim().is_empty() {
            return refused(BrokerErrorKind::ProducerBusy, "Empty subscription name");
        }
        if is_reserved(name) {
            return refused(BrokerErrorKind::ProducerBusy, "Subscription with reserved subscription name attempted");
        }
        claims::check(request, self.consuming.subscriptions.get(name).map(|present| &present.properties))?;
        match self.consuming.subscriptions.get(name) {
            Some(present) if present.deleting => {
                refused(BrokerErrorKind::ServiceNotReady, format!("Subscription {name} is being deleted"))
            }
            Some(present) if present.durable && !request.durable => refused(
                BrokerErrorKind::NotAllowed,
                format!("NonDurable subscription with the same name already exists: {name} is durable"),
            ),
            Some(present) => present.check_join(request.sub_type, &request.key_shared),
            None => {
                let allowed = self.policies.auto_subscription_creation;
                if request.durable && is_persistent && !allowed && !self.consuming.creating.contains_key(name) {
                    let message = format!("Subscription {name} does not exist");
                    return refused(BrokerErrorKind::SubscriptionNotFound, message);
                }
                self.check_subscription_limit()
            }
        }
    }

    /// Whether the topic is empty, has no producers, and has only consumers that accept any schema.
    pub(super) fn is_idle(&self) -> bool {
        let consumers = self.consuming.subscriptions.values().flat_map(|subscription| subscription.consumers().iter());
        self.publishing.producers.is_empty()
            && self.ledger.stats().bytes == 0
            && consumers.into_iter().all(|consumer| consumer.takes_any_schema)
    }

    /// A topic whose writes are interrupted can still be read.
    fn check_open_for_reading(&self) -> Result<(), BrokerError> {
        match self.state {
            super::State::Interrupted(_) => Ok(()),
            _ => self.check_open(),
        }
    }

    fn join(
        &mut self,
        name: &Arc<str>,
        request: NewConsumer,
        ctx: &mut ShardContext<'_>,
    ) -> Result<ConsumerHandle, BrokerError> {
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else {
            return refused(BrokerErrorKind::ServiceNotReady, format!("Subscription {name} is gone"));
        };
        subscription.check_join(request.sub_type, &request.key_shared)?;
        if subscription.consumers().is_empty() {
            let mark_delete = self.ledger.mark_delete(subscription.cursor).unwrap_or(Position::EARLIEST);
            let sought = subscription.seek_target.take();
            subscription.compacted =
                request.read_compacted.then(|| Box::new(CompactedReader::new(&request, mark_delete, sought)));
        }
        if subscription.consumers().is_empty() || trimmed::shares(&request) {
            trimmed::joined(subscription, &request, &mut self.ledger, ctx);
        }
        let key = ctx.key();
        request.outbox.set_tenant(self.name.tenant());
        let slot = ctx.out.register(&request.outbox);
        let (mut handle, closer) = ConsumerHandle::new(&request, ctx.env.mailbox.clone());
        handle.topic = self.key;
        handle.consumer = key;
        let mut consumer =
            Consumer::new(key, request.consumer_id, slot, request.name.as_str().into(), request.priority_level);
        consumer.closer = Some(closer);
        consumer.reads_uncommitted = request.options.reads_uncommitted;
        consumer.resumes = !subscription.durable && request.options.resumes;
        let resumes_at = self.ledger.mark_delete(subscription.cursor).filter(|_| consumer.resumes);
        consumer.passive = request.options.passive;
        consumer.last_turn = (request.options.has_short_turns)
            .then(|| ctx.env.rotations.join(&self.name, &request.subscription, &request.name));
        consumer.is_relayed = request.options.relay.is_some();
        consumer.wants_entry_metadata = request.options.wants_entry_metadata;
        consumer.worker = worker_of(&request);
        consumer.gets_indexes = request.options.gets_indexes;
        consumer.epoch = request.consumer_epoch;
        consumer.peer = request.peer;
        consumer.metadata = request.options.to_shown_metadata(request.metadata);
        consumer.takes_any_schema = request.takes_any_schema;
        consumer.connected_since_ms = ctx.now.unix_ms;
        let now_ms = ctx.now.monotonic_ms;
        let topic = failover_name(&self.name);
        let join = Join { sub_type: request.sub_type, key_shared: &request.key_shared, topic: topic.as_str(), now_ms };
        subscription.join(join, consumer, ctx.out);
        let due_ms = subscription.due_ms();
        let becomes_replicated = request.replicated && subscription.durable && !subscription.is_replicated;
        self.consuming.consumers.insert(key, name.clone());
        subscription.note_use(&mut self.ledger, ctx);
        if let Some(mark_delete) = resumes_at {
            self.resuming_reader_joined(mark_delete, ctx);
        }
        if becomes_replicated {
            let token = self.tokens.next(TokenOwner::Requests);
            self.follow(Followers::replication, ctx, |one, topic, ctx| {
                one.set_replicated(name, true, token, topic, ctx)
            });
        }
        self.request_timer(due_ms);
        Ok(handle)
    }

    /// Rewinds the subscription by `rollback`, which closes its other consumers, and then adds the consumer. If the
    /// rewind fails, the consumer is still accepted and starts at the subscription's current position.
    fn join_rolled_back(
        &mut self,
        name: &Arc<str>,
        request: Box<NewConsumer>,
        rollback: Duration,
        reply: Reply<ConsumerHandle>,
        ctx: &mut ShardContext<'_>,
    ) {
        if let Some(subscription) = self.consuming.subscriptions.get_mut(name) {
            subscription.pending_joins += 1;
        }
        let begin_ms = ctx.now.unix_ms.saturating_sub(u64::try_from(rollback.as_millis()).unwrap_or(u64::MAX));
        let begin_ms = request.options.subscribed_since_ms.unwrap_or(begin_ms);
        let token = self.token(PendingOperation::Find(TimeSearch::Join { at_ms: begin_ms, request, reply }));
        self.ledger.find_published(begin_ms, Position::EARLIEST, token, ctx.effects);
    }

    /// Continues [`Self::join_rolled_back`] after the search by publish time: resets the cursor to the position found.
    pub(super) fn on_rollback_found(
        &mut self,
        request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
        found: Result<Option<Position>, BrokerError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let name: Arc<str> = request.subscription.as_str().into();
        let Some(subscription) = self.consuming.subscriptions.get_mut(&name) else {
            let message = format!("Subscription {name} is gone");
            return drop(reply.send(refused(BrokerErrorKind::ServiceNotReady, message)));
        };
        let last = match found {
            Ok(last) if !subscription.resetting => last,
            Ok(_) => return self.finish_pending_join(&name, request, reply, ctx),
            Err(error) => {
                tracing::warn!(topic = %self.name, subscription = %name, %error, "cannot roll the subscription back to the requested start time");
                return self.finish_pending_join(&name, request, reply, ctx);
            }
        };
        subscription.resetting = true;
        subscription.discard_delays();
        let start = self.ledger.start();
        // The cursor cannot represent a position that only the compacted ledger has.
        if let Some(trimmed) = last.filter(|last| *last < start) {
            subscription.seek_target = Some(trimmed.next_entry());
        }
        let cursor = subscription.cursor;
        self.close_consumers(&name, ctx);
        let token = self.token(PendingOperation::Join { request, reply });
        let mark_delete = last.map_or(start, |last| last.max(start));
        forget_missed(&mut self.ledger, cursor, ctx);
        self.ledger.reset_cursor(ctx.now, cursor, mark_delete, Some(token), ctx.effects);
    }

    /// Adds the consumer once the cursor reset for its rollback has ended.
    pub(super) fn on_rollback_stored(
        &mut self,
        request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
        result: Result<(), CursorError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let name: Arc<str> = request.subscription.as_str().into();
        if let Err(error) = result {
            let error = cursor_error(&error);
            tracing::warn!(topic = %self.name, subscription = %name, %error, "cannot roll the subscription back to the requested start time");
        }
        self.consuming.end_reset(&name);
        self.finish_pending_join(&name, request, reply, ctx);
        self.admit_after_reset(&name, ctx);
    }

    /// Subscribes a consumer that was counted in `pending_joins` during its rollback.
    fn finish_pending_join(
        &mut self,
        name: &Arc<str>,
        mut request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
        ctx: &mut ShardContext<'_>,
    ) {
        if let Some(subscription) = self.consuming.subscriptions.get_mut(name) {
            subscription.pending_joins -= 1;
        }
        request.start_rollback = None;
        self.subscribe(request, reply, ctx);
        self.drop_unused(name, ctx);
    }

    fn start_of(&self, request: &NewConsumer) -> CursorStart {
        let created_ms = self.ledger.managed().map_or(0, ManagedLedger::created_ms);
        let initial = match request.initial_position {
            InitialPosition::LatestUnlessCreated { from_ms, until_ms }
                if (from_ms..=until_ms).contains(&created_ms) =>
            {
                CursorStart::Earliest
            }
            InitialPosition::Latest | InitialPosition::LatestUnlessCreated { .. } => CursorStart::Latest,
            InitialPosition::Earliest => CursorStart::Earliest,
        };
        let Some(mut position) = request.start_at.filter(|_| !request.durable) else { return initial };
        if position.ledger.0 >= 0 && position.entry.0 >= 0 {
            position.entry = position.entry.previous();
        }
        match position {
            Position::EARLIEST => CursorStart::Earliest,
            position if position > self.ledger.last_confirmed() => initial,
            position => CursorStart::After(position),
        }
    }

    /// Takes a consumer out of its subscription, and closes it.
    fn remove_consumer(&mut self, key: u64, ctx: &mut ShardContext<'_>) {
        let Some(name) = self.consuming.consumers.remove(&key) else { return };
        let Some(subscription) = self.consuming.subscriptions.get_mut(&name) else { return };
        taken_back(subscription, Some(key), None, "the consumer left", ctx);
        if let Some(consumer) = subscription.consumer(key) {
            ctx.out.flush_slot(consumer.slot);
        }
        if let Some(slot) = subscription.leave(key, failover_name(&self.name).as_str(), ctx.now.monotonic_ms, ctx.out) {
            ctx.out.release(slot);
        }
        let due_ms = subscription.due_ms();
        self.request_timer(due_ms);
        self.dirty = true;
        self.drop_unused(&name, ctx);
    }

    /// Tells the Key_Shared consumers to reconnect for which a batch with several keys has waited too long.
    pub(super) fn close_stalling_consumers(&mut self, ctx: &mut ShardContext<'_>) {
        let mut closed = Vec::new();
        for subscription in self.consuming.subscriptions.values() {
            for &Consumer { key, ref name, .. } in subscription.stalling_consumers(ctx.now.unix_ms) {
                tracing::warn!(
                    topic = %self.name, subscription = %subscription.name, consumer = %name,
                    "a batch with several keys waits for a consumer that acknowledges nothing; its messages go to another one"
                );
                self.consuming.disconnected.insert(name);
                closed.push(key);
            }
        }
        closed.into_iter().for_each(|key| self.remove_consumer(key, ctx));
    }

    /// Tells the consumers to reconnect. A non-durable subscription is removed with them.
    pub(super) fn disconnect_consumers(&mut self, name: &Arc<str>, ctx: &mut ShardContext<'_>) {
        self.close_consumers(name, ctx);
        self.drop_unused(name, ctx);
    }

    /// Tells the consumers to reconnect, and keeps even a non-durable subscription for their return.
    pub(super) fn close_consumers(&mut self, name: &Arc<str>, ctx: &mut ShardContext<'_>) {
        let moved = self.moved().filter(|_| self.is_handed_over);
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else { return };
        for &Consumer { key, slot, consumer_id, ref closer, .. } in subscription.consumers().iter() {
            ctx.out.flush_slot(slot);
            if let Some(closer) = closer {
                closer.close_with(Outgoing::CloseConsumer { consumer_id, moved: moved.clone() });
            }
            self.consuming.consumers.remove(&key);
            ctx.out.release(slot);
        }
        subscription.consumers().iter().for_each(|consumer| self.consuming.disconnected.insert(&consumer.name));
        taken_back(subscription, None, None, "the broker closed the consumer", ctx);
        subscription.leave_all();
        self.dirty = true;
    }

    pub(crate) fn consumer_command(&mut self, key: u64, command: ConsumerCommand, ctx: &mut ShardContext<'_>) {
        let name = self.consuming.consumers.get(&key).cloned();
        let Some((name, subscription)) =
            name.and_then(|name| Some((name.clone(), self.consuming.subscriptions.get_mut(&name)?)))
        else {
            return no_consumer(command);
        };
        match command {
            ConsumerCommand::Seek { reply, .. } if self.ledger.managed().is_none() => {
                // There is nothing to seek in, and Pulsar reports success.
                drop(reply.send(Ok(())));
            }
            ConsumerCommand::LastMessageId { reply } if self.ledger.managed().is_none() => {
                let message = "a non-persistent topic has no last message";
                drop(reply.send(refused(BrokerErrorKind::Unknown, message)));
            }
            ConsumerCommand::Flow(permits) => {
                self.dirty |= subscription.flow(key, permits, ctx.now.unix_ms);
            }
            ConsumerCommand::Ack(ack, receipt) => self.ack(key, &name, &ack, receipt, ctx),
            ConsumerCommand::AckCorrupt(position) => {
                subscription.note_ack(key, ctx.now.unix_ms);
                if !subscription.answers_probe(key, position) {
                    tracing::warn!(topic = %self.name, subscription = %name, %position, "a consumer acknowledged a message that it found to be corrupt");
                    let ack = Ack::Individual(AckIds::One(AckId { position, ack_set: None }));
                    self.consumer_command(key, ConsumerCommand::Ack(ack, None), ctx);
                }
            }
            ConsumerCommand::AckInTransaction(ack, receipt) => {
                subscription.note_ack(key, ctx.now.unix_ms);
                if let Some(mut acks) = self.transactional_acks(&name) {
                    acks.acknowledge(*ack, receipt, ctx);
                }
            }
            ConsumerCommand::Redeliver(what, epoch) => {
                let positions = match &what {
                    Redeliver::All => None,
                    Redeliver::Some(positions) | Redeliver::Notice(_, positions) => Some(positions.as_slice()),
                };
                taken_back(subscription, Some(key), positions, "negative acknowledgement or timeout", ctx);
                let (log, cursor) = (&self.ledger, subscription.cursor);
                let is_open = |position| log.contains(position) && !log.is_acked(cursor, position);
                match &what {
                    Redeliver::Notice(notice, positions) => {
                        subscription.on_notice(key, *notice, positions, ctx.now.unix_ms, is_open)
                    }
                    Redeliver::All | Redeliver::Some(_) => subscription.redeliver(key, positions, epoch),
                }
                self.dirty = true;
            }
            ConsumerCommand::SetFailedRecords(entries) => {
                if ctx.env.compatibility.in_force().allows(Feature::StoredAttempts) {
                    entries.into_iter().for_each(|(at, records)| subscription.set_failed_records(key, at, records));
                }
            }
            ConsumerCommand::FailedRecords { reply } => {
                drop(reply.send(Ok(subscription.attempts.failed_records().clone())))
            }
            ConsumerCommand::Unsubscribe { force, reply } => {
                if !force && (subscription.consumers().len() > 1 || !subscription.may_control_subscription(key)) {
                    let message = "Unconnected or shared consumer attempting to unsubscribe";
                    return drop(reply.send(refused(BrokerErrorKind::Metadata, message)));
                }
                if let Some(closer) = subscription.consumer(key).and_then(|consumer| consumer.closer.as_ref()) {
                    closer.dismiss();
                }
                self.remove_consumer(key, ctx);
                self.delete_cursor(&name, Reason::Requested, reply, ctx);
            }
            ConsumerCommand::Seek { to, reply } => self.seek(&name, to, reply, ctx),
            ConsumerCommand::LastMessageId { reply } => self.last_message_id(Some(name), reply, ctx),
            ConsumerCommand::Stats { reply } => drop(reply.send(self.consumer_snapshot(key, &name))),
            ConsumerCommand::Close { reply } => {
                if let Some(consumer) = subscription.consumers().get(key).filter(|_| reply.is_none()) {
                    self.consuming.disconnected.insert(&consumer.name);
                }
                self.remove_consumer(key, ctx);
                answer(reply);
            }
        }
    }

    fn consumer_snapshot(&self, key: u64, name: &Arc<str>) -> Result<ConsumerSnapshot, BrokerError> {
        let found = self
            .consuming
            .subscriptions
            .get(name)
            .and_then(|subscription| Some((subscription, subscription.consumer(key)?)));
        let Some((subscription, consumer)) = found else {
            return refused(BrokerErrorKind::ConsumerNotFound, "Consumer not found");
        };
        Ok(ConsumerSnapshot {
            // Omit the key hash ranges, because computing them involves all other consumers.
            stats: super::stats::consumer_stats(consumer, None),
            sub_type: subscription.sub_type().map_or("None", SubscriptionType::name),
            msg_backlog: self.backlogs().entries(subscription),
        })
    }
}

/// Returns the name by which Failover chooses its consumer. All segments of a topic choose the same one.
fn failover_name(topic: &TopicName) -> TopicName {
    if topic.is_segment() { topic.partitioned_topic() } else { topic.clone() }
}

/// Answers a command whose consumer the broker closed while the command was in the mailbox.
fn no_consumer(command: ConsumerCommand) {
    let gone = || BrokerError::new(BrokerErrorKind::Metadata, "Consumer not found");
    match command {
        // A dropped `AckReceipt` sends an error response.
        ConsumerCommand::Flow(_)
        | ConsumerCommand::Ack(..)
        | ConsumerCommand::AckCorrupt(_)
        | ConsumerCommand::AckInTransaction(..)
        | ConsumerCommand::Redeliver(..)
        | ConsumerCommand::SetFailedRecords(_) => {}
        ConsumerCommand::FailedRecords { reply } => drop(reply.send(Err(gone()))),
        ConsumerCommand::Unsubscribe { reply, .. } | ConsumerCommand::Seek { reply, .. } => {
            drop(reply.send(Err(gone())))
        }
        ConsumerCommand::LastMessageId { reply } => drop(reply.send(Err(gone()))),
        ConsumerCommand::Stats { reply } => drop(reply.send(Err(gone()))),
        ConsumerCommand::Close { reply } => answer(reply),
    }
}
