//! Creates and deletes the subscriptions of a topic, and removes non-durable ones that are no longer used.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind, DelayLimits};
use managed_ledger::discarding::{Reason, Unit};
use managed_ledger::{CursorError, CursorId, InitialPosition as CursorStart, NewCursor, Position, Scanned};
use rustc_hash::FxHashMap;
use small_collections::{OnDemand, SmallMap};
use transactions::TxnId;

use super::dead_letters::DeadLetters;
use super::delayed::user_properties;
use super::followers::Followers;
use super::peeks::TimeSearch;
use super::tokens::TokenOwner;
use super::{ShardContext, Topic, is_reserved};
use crate::background_tasks::delayed::IndexOwner;
use crate::consuming::{ConsumerHandle, NewConsumer, SubscriptionStart};
use crate::formats::cleaning::has_rules;
use crate::mailbox::{Reply, SubscriptionRequest, TopicRequest};
use crate::options::SubscriptionFlag;
use crate::outbound::AckReceipt;
use crate::producing::{NewProducer, ProducerOutcome};
use crate::subscription::{DispatchLimits, Subscription};

/// A request that is suspended, for example until its subscription exists.
pub(super) enum PendingJoin {
    Consumer {
        request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
    },
    /// A producer, for example one that waits for its initial subscription.
    Producer {
        request: Box<NewProducer>,
        reply: Reply<ProducerOutcome>,
    },
    /// A request to create a subscription that is being created. It must not be told that it exists before it does.
    Creation {
        request: Box<(String, SubscriptionStart)>,
        reply: Reply<()>,
    },
}

impl PendingJoin {
    /// Whether the caller has stopped waiting.
    pub(super) fn is_abandoned(&self) -> bool {
        match self {
            PendingJoin::Consumer { reply, .. } => reply.is_closed(),
            PendingJoin::Producer { reply, .. } => reply.is_closed(),
            PendingJoin::Creation { reply, .. } => reply.is_closed(),
        }
    }

    pub(super) fn is_producer(&self, name: &str) -> bool {
        matches!(self, PendingJoin::Producer { request, .. } if request.name.as_deref().unwrap_or_default() == name)
    }

    pub(super) fn refuse(self, error: BrokerError) {
        match self {
            PendingJoin::Consumer { reply, .. } => drop(reply.send(Err(error))),
            PendingJoin::Producer { reply, .. } => drop(reply.send(Err(error))),
            PendingJoin::Creation { reply, .. } => drop(reply.send(Err(error))),
        }
    }

    pub(super) fn resume(self, topic: &mut Topic, ctx: &mut ShardContext<'_>) {
        match self {
            // Not as a new request, because it has already been counted against the subscribe rate.
            PendingJoin::Consumer { request, reply } => topic.subscribe(request, reply, ctx),
            PendingJoin::Producer { request, reply } => {
                topic.request(TopicRequest::CreateProducer { request, reply }, ctx)
            }
            PendingJoin::Creation { request, reply } => topic.create_subscription(&request.0, request.1, reply, ctx),
        }
    }
}

/// An operation in flight in the managed ledger, with what is needed to handle its result.
pub(super) enum PendingOperation {
    /// The epoch of an exclusive producer is being stored.
    Epoch,
    /// The topic's properties are being stored.
    Properties {
        reply: Reply<()>,
    },
    /// An acknowledgement that needs a receipt.
    Ack(AckReceipt),
    /// A committed transaction's acknowledgements are being stored in this subscription's cursor.
    Commit {
        name: Arc<str>,
        id: TxnId,
    },
    /// This subscription has drained a segment, and its cursor is being stored.
    End {
        name: Arc<str>,
    },
    /// A cursor of this name is being created.
    Create {
        name: Arc<str>,
        durable: bool,
        properties: BTreeMap<String, String>,
        reply: Option<Reply<()>>,
    },
    Delete {
        name: Arc<str>,
        reply: Reply<()>,
    },
    /// This subscription's cursor is being reset for a seek.
    Reset {
        name: Arc<str>,
        reply: Reply<()>,
    },
    /// A cursor is being advanced, its properties are being changed, or the topic is being trimmed.
    Moved {
        reply: Reply<()>,
    },
    /// The cursor is being rewound to a time, after which the consumer joins.
    Join {
        request: Box<NewConsumer>,
        reply: Reply<ConsumerHandle>,
    },
    /// A new ledger of the delayed-delivery index is being recorded in the cursor.
    RegisterIndexLedger(Box<IndexOwner>),
    /// A search by publish time.
    Find(TimeSearch),
    Scan {
        reply: Reply<Scanned>,
    },
    Terminate {
        reply: Reply<Position>,
    },
}

/// How long a reader may take to reconnect after a seek.
const ABANDONED_MS: u64 = 5 * 60 * 1000;

/// The subscriptions and consumers of a topic.
#[derive(Default)]
pub(super) struct Consuming {
    pub subscriptions: SmallMap<Arc<str>, Box<Subscription>>,
    /// Maps reader ids to subscription names, for the subscriptions that have had an asynchronous read.
    pub readers: OnDemand<FxHashMap<u64, Arc<str>>>,
    /// Maps each consumer's key to the name of its subscription.
    pub consumers: SmallMap<u64, Arc<str>>,
    /// The subscriptions being created, with the requests that wait for them.
    pub creating: OnDemand<FxHashMap<Arc<str>, Vec<PendingJoin>>>,
    /// The consumers that arrived while their subscription's cursor was being reset.
    pub waiting_for_reset: OnDemand<FxHashMap<Arc<str>, Vec<PendingJoin>>>,
    pub disconnected: DisconnectedNames,
    pub questions: super::confirming::Questions,
}

/// The names of the consumers that were removed without having asked for it, and whose clients therefore reconnect.
/// It is a Bloom filter, so that it does not grow.
#[derive(Default)]
pub(super) struct DisconnectedNames(u64);

impl DisconnectedNames {
    pub(super) fn insert(&mut self, name: &str) {
        self.0 |= Self::bit(name);
    }

    pub(super) fn may_contain(&self, name: &str) -> bool {
        self.0 & Self::bit(name) != 0
    }

    fn bit(name: &str) -> u64 {
        1 << (pulsar_proto::hash::murmur3(name.as_bytes()) % u64::BITS)
    }
}

impl Consuming {
    /// The subscription that started a read with this reader id.
    pub(super) fn reader(&mut self, reader: u64) -> Option<&mut Subscription> {
        self.subscriptions.get_mut(self.readers.get(&reader)?).map(Box::as_mut)
    }

    pub(super) fn end_reset(&mut self, name: &Arc<str>) {
        if let Some(subscription) = self.subscriptions.get_mut(name) {
            subscription.resetting = false;
        }
    }
}

impl Topic {
    pub(super) fn add_subscription(
        &mut self,
        name: Arc<str>,
        cursor: CursorId,
        durable: bool,
        properties: BTreeMap<String, String>,
        ctx: &mut ShardContext<'_>,
    ) {
        let reader = self.tokens.next(TokenOwner::Dispatch);
        let limits = self.limits(ctx);
        let mut subscription =
            Subscription::new(self.key, self.partition, name.clone(), cursor, reader, durable, limits);
        if durable && SubscriptionFlag::WorkQueue.is_in(&properties) {
            self.ledger.allow_gaps();
        }
        if let Some(log) = self.ledger.managed_mut().filter(|_| crate::claims::is_private(&name, &properties)) {
            log.allow_gaps_of(cursor);
        }
        subscription.load_properties(properties);
        subscription.visible_position = self.ledger.visible_position();
        self.consuming.subscriptions.insert(name.clone(), Box::new(subscription));
        self.set_dispatch_rates(Some(&name), ctx);
    }

    pub(super) fn limits(&self, ctx: &ShardContext<'_>) -> DispatchLimits {
        let (config, policies) = (&ctx.env.config, &self.policies);
        // A non-persistent topic does not wait for acknowledgements, so the limits on unacknowledged messages do not
        // apply.
        let is_persistent = self.ledger.managed().is_some();
        let unacked = |limit: Option<u32>| limit.filter(|_| is_persistent).map_or(u64::MAX, u64::from);
        let delayed = policies.delayed_delivery;
        let tick_ms = delayed.tick.as_millis() as u64;
        let delays = match config.delayed_delivery {
            Some(limits) if limits.tick_ms == tick_ms || limits.early_ms == 0 => DelayLimits { tick_ms, ..limits },
            Some(_) | None => DelayLimits { early_ms: tick_ms, tick_ms },
        };
        DispatchLimits {
            read_entries: config.dispatcher_max_read_entries,
            is_precise: config.precise_flow_control,
            round_robin_entries: config.dispatcher_max_round_robin_entries,
            unacked_per_consumer: unacked(policies.max_unacked_per_consumer),
            unacked_per_subscription: unacked(policies.max_unacked_per_subscription)
                .min(unacked(self.maintenance.unacked.as_ref().and_then(|share| share.limit))),
            max_consumers: policies.max_consumers_per_subscription.map_or(usize::MAX, |max| max as usize),
            // A non-persistent topic has no acknowledgements to wait for, and would lose the messages published during
            // the delay.
            failover_delay_ms: if is_persistent { config.active_consumer_failover_delay.as_millis() as u64 } else { 0 },
            failover_by_hash: config.active_consumer_failover_by_hash,
            ring_points: config.key_shared_ring_points,
            look_ahead_per_consumer: config.key_shared_look_ahead_per_consumer,
            look_ahead_per_subscription: config.key_shared_look_ahead_per_subscription,
            has_mixed_batches: policies.log.is_some()
                || self.ledger.managed().is_some_and(has_rules)
                || self.name.is_segment(),
            // A non-persistent topic cannot delay messages.
            delays: (delayed.is_enabled && is_persistent).then_some(delays),
        }
    }

    /// Fails if the topic has reached its limit of subscriptions.
    pub(super) fn check_subscription_limit(&self) -> Result<(), BrokerError> {
        let max = self.policies.max_subscriptions;
        if max.is_some_and(|max| self.consuming.subscriptions.len() + self.consuming.creating.len() >= max as usize) {
            let message = format!("Exceed the maximum number of subscriptions of the topic: {}", self.name);
            return refused(BrokerErrorKind::NotAllowed, message);
        }
        Ok(())
    }

    /// Creates a subscription unless it is already being created, and then resumes `joining`.
    pub(super) fn create_for(&mut self, new: NewCursor, joining: PendingJoin, ctx: &mut ShardContext<'_>) {
        let name: Arc<str> = new.name.as_str().into();
        if let Some(others) = self.consuming.creating.get_mut(&name) {
            return others.push(joining);
        }
        self.consuming.creating.insert(name.clone(), vec![joining]);
        let properties = new.cursor_properties.iter().cloned().collect();
        let token = self.token(PendingOperation::Create { name, durable: new.durable, properties, reply: None });
        let new = DeadLetters::of(self).note_missed(new);
        self.ledger.create_cursor(ctx.now, new, token, ctx.effects);
    }

    /// Creates a producer. Its initial subscription is created first, so that none of its messages is trimmed unread.
    pub(super) fn create_producer_with_subscription(
        &mut self,
        request: Box<NewProducer>,
        reply: Reply<ProducerOutcome>,
        ctx: &mut ShardContext<'_>,
    ) {
        if let Err(error) = self.migration.check_producer(&request, &self.name, &self.ledger, ctx) {
            return drop(reply.send(Err(error)));
        }
        if let Some(mark_delete) = self.maintenance.quota.start_to_read(self.backlogs()) {
            return self.read_first_message(mark_delete, Some(PendingJoin::Producer { request, reply }), ctx);
        }
        let is_probe = self.sealing.is_probed_by(&self.ledger, &request);
        if let Err(error) = self.check_producer(&request).and_then(|()| {
            if is_probe { Ok(()) } else { self.maintenance.quota.admit(&request, self.backlogs(), ctx.now) }
        }) {
            return drop(reply.send(Err(error)));
        }
        if self.followers.replication.holds_producers() {
            return self.followers.replication.wait(PendingJoin::Producer { request, reply });
        }
        match self.followers.deduplication.has_to_wait(&request, &self.publishing, ctx) {
            Ok(false) => {}
            Ok(true) => return self.followers.deduplication.wait(PendingJoin::Producer { request, reply }),
            Err(error) => return drop(reply.send(Err(error))),
        }
        let is_persistent = self.ledger.managed().is_some();
        let missing = |name: &&str| is_persistent && !self.consuming.subscriptions.contains_key(*name);
        let wanted = request.initial_subscription.as_deref().filter(missing);
        let Some(name) = wanted else { return self.admit_producer(request, reply, ctx) };
        if name.trim().is_empty() || is_reserved(name) || crate::claims::is_private(name, &BTreeMap::new()) {
            let message = format!("initial subscription name `{name}` is not allowed");
            return drop(reply.send(refused(BrokerErrorKind::NotAllowed, message)));
        }
        if let Err(error) = self.check_subscription_limit() {
            return drop(reply.send(Err(error)));
        }
        let new = NewCursor {
            name: name.to_owned(),
            initial: CursorStart::Earliest,
            durable: true,
            properties: Vec::new(),
            cursor_properties: Vec::new(),
        };
        self.create_for(new, PendingJoin::Producer { request, reply }, ctx);
    }

    /// Creates a durable subscription without a consumer. Its first message is the one at `start.position`.
    pub(super) fn create_subscription(
        &mut self,
        name: &str,
        mut start: SubscriptionStart,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) {
        if let Some(waiting) = self.consuming.creating.get_mut(name) {
            return waiting.push(PendingJoin::Creation { request: Box::new((name.to_owned(), start)), reply });
        }
        if self.consuming.subscriptions.contains_key(name) {
            return drop(reply.send(refused(BrokerErrorKind::AlreadyExists, "Subscription already exists for topic")));
        }
        if name.trim().is_empty() || is_reserved(name) {
            let message = format!("subscription name `{name}` is not allowed");
            return drop(reply.send(refused(BrokerErrorKind::InvalidArgument, message)));
        }
        if let Err(error) = self.check_subscription_limit() {
            return drop(reply.send(Err(error)));
        }
        start.properties = user_properties(start.properties);
        let initial = match start.position {
            Position::EARLIEST => CursorStart::Earliest,
            Position::LATEST => CursorStart::Latest,
            position => CursorStart::After(self.ledger.preceding(self.ledger.at_or_after(position))),
        };
        let new = NewCursor {
            name: name.to_owned(),
            initial,
            durable: true,
            properties: Vec::new(),
            cursor_properties: start.properties.clone().into_iter().collect(),
        };
        let name: Arc<str> = name.into();
        self.consuming.creating.insert(name.clone(), Vec::new());
        let create = PendingOperation::Create { name, durable: true, properties: start.properties, reply: Some(reply) };
        let token = self.token(create);
        let new = DeadLetters::of(self).note_missed(new);
        self.ledger.create_cursor(ctx.now, new, token, ctx.effects);
    }

    /// Handles a request to an existing subscription.
    pub(super) fn subscription_request(
        &mut self,
        name: &Arc<str>,
        request: SubscriptionRequest,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else { return };
        match request {
            SubscriptionRequest::Delete { force, reason, reply } => {
                self.delete_subscription(name, force, reason, reply, ctx)
            }
            SubscriptionRequest::Seek { to, reply } => self.seek(name, to, reply, ctx),
            SubscriptionRequest::Skip { entries, reply } => self.skip(name, entries, reply, ctx),
            SubscriptionRequest::SkipAll { reply } => self.skip_all(name, reply, ctx),
            SubscriptionRequest::Flush { reply } => self.flush_acks(name, PendingOperation::Moved { reply }, ctx),
            SubscriptionRequest::SkipMessages { reply, .. } if subscription.has_trimmed_backlog() => {
                let message = "the backlog begins in the compacted ledger, so only whole entries can be skipped";
                drop(reply.send(refused(BrokerErrorKind::PreconditionFailed, message)));
            }
            SubscriptionRequest::SkipMessages { acks, reply } => self.skip_each(name, acks, reply, ctx),
            SubscriptionRequest::SkipEntry { position, reply } => {
                self.skip_each(name, vec![(position, Vec::new())], reply, ctx)
            }
            SubscriptionRequest::Expire { expiry, reason, reply } => self.expire(name, expiry, reason, reply, ctx),
            SubscriptionRequest::Peek { n, reply } => self.peek(name, n, reply, ctx),
            SubscriptionRequest::Unacked { from, reply } => self.unacked(name, from, reply, ctx),
            SubscriptionRequest::Properties { reply } => drop(reply.send(Ok(subscription.properties.clone()))),
            SubscriptionRequest::SetProperties { properties, reply } => {
                let cursor = subscription.cursor;
                subscription.properties = user_properties(properties);
                subscription.follow_queue_properties();
                let properties = subscription.stored_properties();
                let token = self.token(PendingOperation::Moved { reply });
                self.ledger.set_subscription_properties(ctx.now, cursor, &properties, token, ctx.effects);
            }
            SubscriptionRequest::SetReplicated { is_replicated, reply } => {
                let token = self.token(PendingOperation::Moved { reply });
                self.follow(Followers::replication, ctx, |one, topic, ctx| {
                    one.set_replicated(name, is_replicated, token, topic, ctx);
                });
            }
            SubscriptionRequest::EndTransaction { id, outcome, oldest, reply } => {
                if let Some(mut acks) = self.transactional_acks(name) {
                    acks.end(id, outcome, oldest, reply, ctx);
                }
            }
            SubscriptionRequest::PendingAcks { reply } => drop(reply.send(Ok(subscription.pending_ack_stats()))),
            SubscriptionRequest::PendingAckLog { reply } => subscription.ack_log_stats(reply, ctx.now),
            SubscriptionRequest::MessageState { position, index, reply } => {
                drop(reply.send(Ok(subscription.message_state(&self.ledger, position, index))));
            }
            SubscriptionRequest::Scan { from, max_entries, reply } => self.scan(name, from, max_entries, reply, ctx),
        }
    }

    pub(super) fn cursor_created(
        &mut self,
        token: u64,
        result: Result<CursorId, CursorError>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(PendingOperation::Create { name, durable, properties, reply }) = self.waiting.remove(&token) else {
            return;
        };
        let waiting = self.consuming.creating.remove(&name).unwrap_or_default();
        match result {
            Ok(cursor) => {
                self.add_subscription(name.clone(), cursor, durable, properties, ctx);
                tracing::info!(topic = %self.name, subscription = %name, durable, "subscription created");
                reply.into_iter().for_each(|reply| drop(reply.send(Ok(()))));
                for joining in waiting {
                    joining.resume(self, ctx);
                }
                self.drop_unused(&name, ctx);
            }
            Err(error) => {
                let error = cursor_error(&error);
                reply.into_iter().for_each(|reply| drop(reply.send(Err(error.clone()))));
                waiting.into_iter().for_each(|joining| joining.refuse(error.clone()));
            }
        }
    }

    fn delete_subscription(
        &mut self,
        name: &Arc<str>,
        force: bool,
        reason: Reason,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) {
        let Some(subscription) = self.consuming.subscriptions.get(name) else { return };
        if !force && !subscription.consumers().is_empty() {
            let message = "Subscription has active connected consumers";
            return drop(reply.send(refused(BrokerErrorKind::PreconditionFailed, message)));
        }
        self.delete_cursor(name, reason, reply, ctx);
    }

    pub(super) fn delete_cursor(
        &mut self,
        name: &Arc<str>,
        reason: Reason,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) {
        let permit = match self.consuming.permit(&self.name, &self.policies, reason) {
            Ok(permit) => permit,
            Err(error) => return drop(reply.send(Err(error))),
        };
        self.disconnect_consumers(name, ctx);
        // A non-durable subscription was removed with its last consumer.
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else { return drop(reply.send(Ok(()))) };
        if subscription.durable && !subscription.deleting {
            let backlog = self.ledger.backlog_entries(subscription.cursor);
            ctx.env.discards.add(permit, &[(Unit::Subscriptions, 1), (Unit::Entries, backlog)]);
        }
        subscription.deleting = true;
        let token = self.token(PendingOperation::Delete { name: name.clone(), reply });
        self.delete_index_and_cursor(name, token, ctx);
    }

    pub(super) fn cursor_deleted(&mut self, token: u64, result: Result<(), CursorError>, ctx: &mut ShardContext<'_>) {
        let Some(PendingOperation::Delete { name, reply }) = self.waiting.remove(&token) else { return };
        match &result {
            Ok(()) | Err(CursorError::NotFound) => {
                let pending_acks =
                    self.consuming.subscriptions.get_mut(&name).and_then(|one| one.pending_acks.as_mut());
                if let Some(pending_acks) = pending_acks.filter(|one| one.has_log()) {
                    pending_acks.delete_log(reply, ctx.now);
                } else {
                    self.remove_subscription(&name);
                    drop(reply.send(Ok(())));
                }
                self.release_if_accepted(&name, ctx);
            }
            Err(error) => {
                if let Some(subscription) = self.consuming.subscriptions.get_mut(&name) {
                    subscription.deleting = false;
                }
                drop(reply.send(Err(cursor_error(error))));
            }
        }
    }

    pub(super) fn remove_subscription(&mut self, name: &Arc<str>) {
        if let Some(gone) = self.consuming.subscriptions.remove(name) {
            if gone.durable {
                self.publishing.forget_first_messages();
            }
            self.ledger.forget_reader(gone.reader);
            self.consuming.readers.remove(&gone.reader);
            self.meters.counters.messages_out_before += gone.counters.messages_out;
            self.meters.counters.bytes_out_before += gone.counters.bytes_out;
        }
    }

    /// Removes the non-durable subscriptions whose reader has not reconnected after a seek.
    pub(super) fn drop_abandoned(&mut self, ctx: &mut ShardContext<'_>) {
        let now_ms = ctx.now.monotonic_ms;
        let is_old = |subscription: &Subscription| {
            subscription.abandoned_ms.is_some_and(|since_ms| now_ms.saturating_sub(since_ms) > ABANDONED_MS)
        };
        let old: Vec<Arc<str>> = self
            .consuming
            .subscriptions
            .iter()
            .filter(|(_, subscription)| is_old(subscription))
            .map(|(name, _)| name.clone())
            .collect();
        old.iter().for_each(|name| self.drop_unused(name, ctx));
    }

    /// Removes a non-durable subscription that has no consumers.
    pub(super) fn drop_unused(&mut self, name: &Arc<str>, ctx: &mut ShardContext<'_>) {
        let Some(subscription) = self.consuming.subscriptions.get_mut(name) else { return };
        if !subscription.consumers().is_empty() || subscription.pending_joins > 0 {
            return;
        }
        // Without consumers, the cache need not keep entries for this reader.
        self.ledger.forget_reader(subscription.reader);
        if !subscription.durable {
            let cursor = subscription.cursor;
            let token = self.tokens.next(TokenOwner::Requests);
            #[expect(clippy::disallowed_methods, reason = "the cursor is not durable")]
            self.ledger.delete_cursor(cursor, token, ctx.effects);
            self.remove_subscription(name);
        }
    }
}

pub(super) fn refused<T>(kind: BrokerErrorKind, message: impl Into<String>) -> Result<T, BrokerError> {
    Err(BrokerError::new(kind, message))
}

pub(super) fn cursor_error(error: &CursorError) -> BrokerError {
    let kind = match error {
        CursorError::Exists { .. } => BrokerErrorKind::AlreadyExists,
        CursorError::Metadata { source, .. } if source.is_invalid_path() => BrokerErrorKind::NotAllowed,
        CursorError::PropertiesTooLarge => BrokerErrorKind::NotAllowed,
        CursorError::NotFound => BrokerErrorKind::SubscriptionNotFound,
        CursorError::Fenced { .. } | CursorError::Closed => BrokerErrorKind::ServiceNotReady,
        _ => BrokerErrorKind::Metadata,
    };
    BrokerError::new(kind, error.to_string())
}
