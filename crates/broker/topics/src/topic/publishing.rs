//! Producers of a topic: admits them, passes their publishes to the managed ledger, and answers those in order.
//!
//! A producer is identified by its *key* in the shard. A *token* identifies a publish until the managed ledger reports
//! its result.

mod access;
mod by_key;
mod by_size;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use broker_types::{BrokerError, BrokerErrorKind};
use ledger::ErrorChain;
use managed_ledger::{AddError, ManagedLedgerConfig, NewEntry, Position};
use pulsar_proto::EntryFacts;
use pulsar_proto::message_metadata::{MetadataPeek, delay_of};
use small_collections::{OnDemand, SmallMap};
use tokio::sync::oneshot;

use self::access::Access;
use super::dead_letters::{self, DeadLetters};
use super::followers::Followers;
use super::followers::replication::shadows;
use super::followers::time_indexing::EntryTimes;
use super::stats::DropRate;
use super::tenant_storage::stores_copies;
use super::tokens::TokenOwner;
use super::traced::AnsweredPublish;
use super::{Rates, ShardContext, State, Topic, answer};
use crate::endpoint::{Closer, Debt};
use crate::formats::time_index::ALL_NOTED;
use crate::idempotence::Sequencing;
use crate::moves::{MoveEnd, Moved};
use crate::options::PublishOptions;
use crate::outbound::{OutSlot, Outgoing};
use crate::producing::{
    AccessMode, DroppedPublish, NewProducer, Peer, ProducerCreated, ProducerHandle, ProducerOutcome, Publish,
};

pub(super) use self::access::EPOCH_PROPERTY;
pub(super) use self::by_size::splits_by_size;

/// Generates producer names of the form `<cluster>-<instance>-<counter>`.
pub struct ProducerNames {
    prefix: String,
    counter: AtomicU64,
}

impl ProducerNames {
    pub fn new(cluster: &str, instance: u64) -> Self {
        Self { prefix: format!("{cluster}-{instance}-"), counter: AtomicU64::new(0) }
    }

    pub(super) fn next(&self) -> String {
        format!("{}{}", self.prefix, self.counter.fetch_add(1, Ordering::Relaxed))
    }
}

/// A connected producer.
pub(super) struct Producer {
    /// The id chosen by the client, unique on its connection.
    pub producer_id: u64,
    /// The shard's handle for the outbox (send queue) of the producer's connection.
    pub slot: OutSlot,
    closer: Closer,
    pub debt: Arc<Debt>,
    pub name: Arc<str>,
    /// The client's attempt counter. A higher epoch replaces the same producer on the same connection.
    pub epoch: u64,
    pub access_mode: AccessMode,
    pub peer: Peer,
    pub metadata: OnDemand<BTreeMap<String, String>>,
    pub options: PublishOptions,
    pub supports_partial_producer: bool,
    /// The producer is another cluster's replicator.
    pub is_replicator: bool,
    /// A message of this replicator or gapless producer was refused. If a later one were stored, the messages would be
    /// out of order, and deduplication would take the refused one for a duplicate when it is sent again.
    has_refused: bool,
    has_published: bool,
    pub connected_since_ms: u64,
    pub messages_in: u64,
    pub bytes_in: u64,
    pub chunks_in: u64,
    /// Messages, bytes, chunks.
    pub rates: Rates<3>,
    /// Messages to a non-persistent topic that were dropped for lack of capacity.
    pub dropped: DropRate,
    /// The number of unanswered publishes.
    pending: usize,
    state: ProducerState,
}

/// Whether the client has asked to close the producer.
enum ProducerState {
    Open,
    /// The producer is removed once its publishes are answered.
    Closing(Option<oneshot::Sender<()>>),
}

/// A publish that was handed to the managed ledger.
pub(super) struct PendingPublish {
    token: u64,
    producer: u64,
    sequence_id: u64,
    highest_sequence_id: u64,
    /// The number of messages the client sent. `messages` is lower if deduplication removed some.
    sent_messages: u32,
    messages: u32,
    bytes: usize,
    is_chunk: bool,
    /// When the shard took the publish, in monotonic microseconds.
    since_us: u64,
    /// `None` if the topic keeps no time indexes.
    times: Option<EntryTimes>,
}

/// The response to a publish that was not stored. It waits so that responses stay in order.
pub(super) struct QueuedResponse {
    /// The token of the preceding publish.
    after: u64,
    producer: u64,
    answer: Outgoing,
}

/// The producers of a topic and their publishes in flight.
pub(super) struct Publishing {
    pub producers: SmallMap<u64, Box<Producer>>,
    pub by_name: SmallMap<Arc<str>, u64>,
    pub access: Access,
    /// The publishes passed to the managed ledger and not yet confirmed, in order.
    pub pending: VecDeque<PendingPublish>,
    /// The queued responses to publishes that were not stored, in order.
    queued_responses: OnDemand<VecDeque<QueuedResponse>>,
}

impl Publishing {
    /// `epoch` is the epoch of the most recent exclusive producer.
    pub(super) fn new(epoch: Option<u64>) -> Self {
        Self {
            producers: SmallMap::default(),
            by_name: SmallMap::default(),
            access: Access::new(epoch),
            pending: VecDeque::new(),
            queued_responses: OnDemand::default(),
        }
    }

    /// The producer name, sequence ids and token of each publish in flight. Chunks are omitted.
    pub(super) fn in_flight(&self) -> impl Iterator<Item = (MetadataPeek<'_>, u64)> {
        self.pending.iter().filter(|publish| !publish.is_chunk).filter_map(|publish| {
            let header = MetadataPeek {
                producer_name: &self.producers.get(&publish.producer)?.name,
                sequence_id: publish.sequence_id,
                highest_sequence_id: Some(publish.highest_sequence_id).filter(|id| *id > 0),
                num_messages_in_batch: i32::try_from(publish.sent_messages).ok(),
                ..MetadataPeek::default()
            };
            Some((header, publish.token))
        })
    }

    /// The producers other than the replicators of other clusters.
    pub(super) fn local_producers(&self) -> impl Iterator<Item = &Producer> {
        self.producers.values().map(Box::as_ref).filter(|producer| !producer.is_replicator)
    }

    /// Has each producer's next message looked at like its first, because dead letters may have lost their subscription.
    pub(super) fn forget_first_messages(&mut self) {
        self.producers.values_mut().for_each(|producer| producer.has_published = false);
    }

    /// Whether the publish is another cluster's marker, or its copy of a message that may have had at most `max` bytes.
    #[cold]
    fn is_copy_within(&self, key: u64, publish: &Publish, max: usize) -> bool {
        self.producers.get(&key).is_some_and(|producer| producer.is_replicator)
            && (publish.payload.len() - max <= replication::COPY_OVERHEAD_BYTES
                || EntryFacts::of(&publish.payload).is_marker)
    }

    /// The token of the newest publish in flight.
    pub(super) fn last_token(&self) -> Option<u64> {
        self.pending.back().map(|publish| publish.token)
    }

    /// When the oldest publish in flight came, in monotonic microseconds.
    pub(super) fn oldest_since_us(&self) -> Option<u64> {
        self.pending.front().map(|publish| publish.since_us)
    }

    fn for_trace(&self, publish: &PendingPublish) -> AnsweredPublish<'_> {
        let PendingPublish { token, sequence_id, messages, bytes, since_us, .. } = *publish;
        let producer = self.producers.get(&publish.producer).map(|producer| &producer.name);
        AnsweredPublish { token, producer, sequence_id, messages, bytes, since_us }
    }

    pub(super) fn shrink(&mut self) {
        self.pending.shrink_to_fit();
        self.queued_responses.shrink();
        self.access.shrink();
    }

    fn answered(&mut self, token: u64) -> PendingPublish {
        let publish = self.pending.pop_front().expect("every add result has a pending publish");
        assert_eq!(publish.token, token, "publishes are answered in order");
        publish
    }
}

impl Topic {
    /// The checks on a new producer that neither its access mode nor waiting can change.
    pub(super) fn check_producer(&self, request: &NewProducer) -> Result<(), BrokerError> {
        if !self.sealing.is_probed_by(&self.ledger, request) {
            self.check_not_terminated()?;
        }
        self.check_open()?;
        // A replicator forwards messages as they are. Each of them is checked.
        if self.policies.encryption_required && !request.encrypted && !request.is_replicator() {
            let message = format!("Encryption is required in {}", self.name);
            return Err(BrokerError::new(BrokerErrorKind::Metadata, message).up_to_client());
        }
        shadows::check_producer(request.name.as_deref().unwrap_or_default(), &self.name, &self.ledger)
    }

    /// Adds a producer whose access mode allows it and which has a name.
    pub(super) fn create_producer(
        &mut self,
        request: Box<NewProducer>,
        ctx: &mut ShardContext<'_>,
    ) -> Result<ProducerOutcome, BrokerError> {
        self.check_producer(&request)?;
        if let Some(tenant) = ctx.env.tenant_limiters.of_topic(&self.name)
            && self.ledger.managed().is_some()
            && !self.sealing.is_probed_by(&self.ledger, &request)
        {
            let name = request.name.as_deref().unwrap_or_default();
            tenant.check_storage(self.name.tenant(), stores_copies(&self.name, name, request.options))?;
        }
        let refuse = |message: String| Err(BrokerError::new(BrokerErrorKind::ProducerBusy, message));
        let (encryption_required, max) = (self.policies.encryption_required, self.policies.max_producers);
        let name: Arc<str> = request.name.as_deref().unwrap_or_default().into();
        let is_replicator = request.is_replicator();
        if is_replicator {
            self.followers.replication.check_not_own(&name, &ctx.env.config.cluster)?;
        }
        if let Some(old) = self.publishing.by_name.get(&name).copied() {
            let producer = &self.publishing.producers[&old];
            let outbox = ctx.out.outbox(producer.slot);
            let same_connection = outbox.id() == request.outbox.id();
            let replaces_old =
                same_connection && producer.producer_id == request.producer_id && producer.epoch < request.epoch;
            // A closed connection may not have closed its producers yet.
            if !replaces_old && !outbox.is_closed() {
                let by = outbox.clone();
                let message = format!("Producer with name '{name}' is already connected to topic '{}'", self.name);
                let error = BrokerError::new(BrokerErrorKind::ProducerBusy, message);
                return if same_connection {
                    Err(error)
                } else {
                    Ok(ProducerOutcome::NameTaken { request, by, error })
                };
            }
            producer.closer.dismiss();
            self.remove_producer(old, ctx);
        } else if max.is_some_and(|max| !is_replicator && self.publishing.local_producers().count() >= max as usize) {
            let message = format!("Topic '{}' reached max producers limit", self.name);
            return refuse(message);
        }
        if self.ledger.property(ALL_NOTED).is_some() {
            let removal = vec![(ALL_NOTED.to_owned(), None)];
            if self.property_changes.iter().all(|(queued, _)| *queued != removal) {
                self.change_properties(removal, oneshot::channel().0, ctx);
            }
        }
        if let Some(log) = self.ledger.managed_mut() {
            log.expect_adds(ctx.effects);
        }
        let key = ctx.key();
        let (mut handle, closer) = ProducerHandle::new(&request, ctx.env.mailbox.clone());
        handle.topic = self.key;
        handle.producer = key;
        handle.debt = Arc::new(Debt::new(ctx.env.shard));
        handle.debt.set_limits(self.throttling.producer_limits());
        let producer = Producer {
            producer_id: request.producer_id,
            slot: ctx.out.register(&request.outbox),
            closer,
            debt: Arc::clone(&handle.debt),
            name: name.clone(),
            epoch: request.epoch,
            access_mode: request.access_mode,
            peer: request.peer,
            metadata: request.metadata.into(),
            options: request.options,
            supports_partial_producer: request.supports_partial_producer,
            is_replicator,
            has_refused: false,
            has_published: false,
            connected_since_ms: ctx.now.unix_ms,
            messages_in: 0,
            bytes_in: 0,
            chunks_in: 0,
            rates: Rates::default(),
            dropped: DropRate::default(),
            pending: 0,
            state: ProducerState::Open,
        };
        self.followers.deduplication.producer_joined(&producer, ctx.now.monotonic_ms);
        self.publishing.producers.insert(key, Box::new(producer));
        self.publishing.by_name.insert(name.clone(), key);
        // The producer may leave again before the next tick.
        self.maintenance.idleness.note_producer();
        let created = ProducerCreated {
            // The listener fills this in.
            schema_version: None,
            name: name.to_string(),
            last_sequence_id: self.followers.deduplication.last_sequence_id(&name),
            topic_epoch: self.publishing.access.epoch,
            encryption_required,
            is_non_persistent: self.ledger.managed().is_none(),
            is_replicator,
        };
        Ok(ProducerOutcome::Created(handle, created))
    }

    /// False if the broker has closed the producers or is about to. Their clients resend after reconnecting.
    #[inline]
    pub(super) fn takes_publishes(&self) -> bool {
        !self.terminating && matches!(self.state, State::Open | State::Interrupted(_))
    }

    /// Hands a publish to the managed ledger.
    pub(super) fn publish(&mut self, key: u64, mut publish: Publish, ctx: &mut ShardContext<'_>) {
        if !self.takes_publishes() {
            return;
        }
        let max = self.policies.max_message_bytes.map_or(usize::MAX, |max| max as usize);
        if publish.payload.len() > max && !publish.is_chunk && !self.publishing.is_copy_within(key, &publish, max) {
            return self.refuse_publish(key, &publish, BrokerError::too_large(), ctx);
        }
        let delayed = &self.policies.delayed_delivery;
        if let Some(max) = delayed.max_delay.filter(|max| delayed.is_enabled && delay_of(&publish.payload) > Some(*max))
        {
            let why = format!("Exceeds max allowed delivery delay of {} milliseconds", max.as_millis());
            return self.refuse_publish(key, &publish, not_allowed(why), ctx);
        }
        if let Some(id) = publish.transaction {
            if self.sealing.refuses_transactions(ctx) {
                return self.refuse_publish(key, &publish, not_allowed(broker_types::NO_MIXED_TRANSACTIONS), ctx);
            }
            if let Err(why) = self.follow(Followers::transactions, ctx, |one, topic, ctx| one.admit(id, topic, ctx)) {
                return self.refuse_publish(key, &publish, not_allowed(why), ctx);
            }
        }
        let token = self.tokens.next(TokenOwner::Publishing);
        let sent_messages = publish.messages.max(1);
        let Some(producer) = self.publishing.producers.get_mut(&key) else { return };
        if producer.has_refused {
            let why = "an earlier message of this producer was refused";
            return self.refuse_publish(key, &publish, not_allowed(why), ctx);
        }
        if !producer.has_published
            && let Some(end) = producer.options.only_after
            && (self.ledger.last_confirmed() > end || !self.publishing.pending.is_empty())
        {
            let why = "the topic has a later message than this producer expects";
            return self.refuse_publish(key, &publish, not_allowed(why), ctx);
        }
        if producer.is_replicator && self.ledger.shadow_source().is_some() {
            let receipt = shadows::take_announcement(producer, &publish, &mut self.ledger, ctx);
            return self.answer_in_order(key, receipt, ctx);
        }
        if self.followers.deduplication.is_tracking()
            && publish.sequencing == Sequencing::ByName
            && let Some(answer) = self.followers.deduplication.filter(producer, &mut publish, token, ctx)
        {
            return self.answer_in_order(key, answer, ctx);
        }
        let highest = publish.highest_sequence_id.filter(|highest| *highest >= publish.sequence_id);
        producer.pending += 1;
        let is_first = !std::mem::replace(&mut producer.has_published, true);
        if producer.is_replicator {
            self.follow(Followers::replication, ctx, |one, topic, ctx| {
                one.on_copy(token, &publish.payload, topic, ctx)
            });
        }
        if is_first
            && let Some(producer) = self.publishing.producers.get(&key)
            && DeadLetters::of(self).is_exposed(producer, &publish)
            && let Some(config) = self.ledger.managed().map(|log| ManagedLedgerConfig::clone(log.config()))
        {
            let config = dead_letters::keep(self, config, ctx);
            self.ledger.set_config(config);
        }
        if publish.deliver_at_ms > 0 {
            self.maintenance.longest_delay.note(publish.deliver_at_ms, self.policies.message_ttl, ctx.now.unix_ms);
            let (unread, stored) = (&mut self.maintenance.unread_delays, self.meters.counters.entries_in);
            unread.note(publish.deliver_at_ms, &self.consuming, &self.ledger, stored, ctx.now.unix_ms);
        }
        self.publishing.pending.push_back(PendingPublish {
            token,
            producer: key,
            sequence_id: publish.sequence_id,
            highest_sequence_id: highest.unwrap_or(0),
            sent_messages,
            messages: publish.messages.max(1),
            bytes: publish.payload.len(),
            is_chunk: publish.is_chunk,
            since_us: ctx.now.monotonic_us,
            times: self.followers.times.times_of(&publish, &self.policies, &self.ledger),
        });
        self.traces.publishing(token, &publish.payload, &self.ledger, ctx);
        let entry = NewEntry {
            payload: publish.payload,
            payload_crc: publish.payload_crc,
            messages: publish.messages.max(1),
            token,
        };
        self.ledger.add(ctx.now, entry, ctx.effects);
    }

    /// Rejects a publish. The producer gets the error in order with its other responses.
    pub(super) fn refuse_publish(&mut self, key: u64, publish: &Publish, why: BrokerError, ctx: &mut ShardContext<'_>) {
        let Some(producer) = self.publishing.producers.get(&key) else { return };
        let traced = AnsweredPublish {
            token: 0,
            producer: Some(&producer.name),
            sequence_id: publish.sequence_id,
            messages: publish.messages,
            bytes: publish.payload.len(),
            since_us: ctx.now.monotonic_us,
        };
        self.traces.refused(traced, &publish.payload, &why.message, ctx);
        let refusal = Outgoing::SendError {
            producer_id: producer.producer_id,
            sequence_id: publish.sequence_id,
            // After this error, Pulsar's replicator reconnects and sends everything again in order.
            error: if producer.is_replicator {
                BrokerError::new(BrokerErrorKind::Persistence, why.message).up_to_client()
            } else {
                why
            },
        };
        self.answer_in_order(key, refusal, ctx);
    }

    /// Answers a publish that the listener dropped. A non-persistent topic has no pending publishes, so an immediate
    /// answer is in order.
    pub(crate) fn dropped(&mut self, key: u64, publish: DroppedPublish, ctx: &mut ShardContext<'_>) {
        let Some(producer) = self.publishing.producers.get_mut(&key) else { return };
        producer.dropped.total += u64::from(publish.messages);
        self.meters.dropped.total += u64::from(publish.messages);
        let receipt = Outgoing::Receipt {
            producer_id: producer.producer_id,
            sequence_id: publish.sequence_id,
            highest_sequence_id: publish.highest_sequence_id.unwrap_or(0),
            position: Position::EARLIEST,
            first_index: None,
        };
        ctx.out.push(producer.slot, receipt);
    }

    pub(super) fn publish_added(
        &mut self,
        token: u64,
        position: Position,
        last_index: u64,
        ctx: &mut ShardContext<'_>,
    ) {
        let publish = self.publishing.answered(token);
        if self.traces.wants_result(token, publish.since_us, ctx) {
            self.traces.published(self.publishing.for_trace(&publish), Ok(position), ctx);
        }
        if let Some(times) = publish.times {
            self.followers.times.published(times, last_index, publish.bytes);
        }
        self.meters.counters.entries_in += 1;
        self.meters.counters.last_publish_ms = ctx.now.unix_ms;
        self.meters.counters.messages_in += u64::from(publish.messages);
        self.meters.counters.bytes_in += publish.bytes as u64;
        self.meters.counters.chunks_in += u64::from(publish.is_chunk);
        let latency_us = ctx.now.monotonic_us.saturating_sub(publish.since_us);
        ctx.env.publish_latencies.add(latency_us);
        self.latencies.writes.observe_us(latency_us);
        self.meters.storage.written(latency_us, publish.bytes as u64);
        if let Some(producer) = self.publishing.producers.get_mut(&publish.producer) {
            producer.messages_in += u64::from(publish.messages);
            producer.bytes_in += publish.bytes as u64;
            producer.chunks_in += u64::from(publish.is_chunk);
            let has_index = publish.messages == publish.sent_messages && self.ledger.managed().is_some();
            let receipt = Outgoing::Receipt {
                producer_id: producer.producer_id,
                sequence_id: publish.sequence_id,
                highest_sequence_id: publish.highest_sequence_id,
                first_index: has_index.then(|| last_index + 1 - u64::from(publish.messages)),
                // After deduplication removed messages, the client would derive wrong batch indexes from the real position.
                position: if publish.messages < publish.sent_messages { Position::EARLIEST } else { position },
            };
            ctx.out.push(producer.slot, receipt);
            self.producer_answered(publish.producer, ctx);
        }
        if self.followers.deduplication.is_tracking() {
            self.follow(Followers::deduplication, ctx, |one, topic, ctx| one.stored(token, position, topic, ctx));
        }
        if self.followers.replication.awaits_marker(token) {
            self.follow(Followers::replication, ctx, |one, topic, ctx| one.on_marker(Some(position), topic, ctx));
        }
    }

    pub(super) fn publish_failed(&mut self, token: u64, error: &AddError, ctx: &mut ShardContext<'_>) {
        let publish = self.publishing.answered(token);
        self.traces.published(self.publishing.for_trace(&publish), Err(error), ctx);
        self.followers.deduplication.failed(token);
        self.followers.times.publish_failed();
        if self.followers.replication.awaits_marker(token) {
            self.follow(Followers::replication, ctx, |one, topic, ctx| one.on_marker(None, topic, ctx));
        }
        let Some(producer) = self.publishing.producers.get_mut(&publish.producer) else { return };
        producer.has_refused |= producer.is_replicator;
        let kind = match error {
            AddError::Terminated => BrokerErrorKind::TopicTerminated,
            AddError::OutcomeUnknown(_)
            | AddError::NotWritten(_)
            | AddError::Recovering(_)
            | AddError::Fenced { .. }
            | AddError::Closed => BrokerErrorKind::Persistence,
        };
        let failure = Outgoing::SendError {
            producer_id: producer.producer_id,
            sequence_id: publish.sequence_id,
            error: BrokerError::new(kind, ErrorChain(error).to_string()),
        };
        ctx.out.push(producer.slot, failure);
        self.producer_answered(publish.producer, ctx);
    }

    /// Answers a publish that is not stored, after all earlier publishes are answered.
    pub(super) fn answer_in_order(&mut self, key: u64, answer: Outgoing, ctx: &mut ShardContext<'_>) {
        let Some(producer) = self.publishing.producers.get_mut(&key) else { return };
        producer.pending += 1;
        if let Outgoing::SendError { error, .. } = &answer {
            super::waiting::publish_failed(&self.name, error, ctx);
            let is_final = error.kind == BrokerErrorKind::NotAllowed;
            producer.has_refused |= producer.is_replicator || producer.options.is_gapless && is_final;
        }
        let after = self.publishing.last_token().unwrap_or(0);
        self.publishing.queued_responses.push_back(QueuedResponse { after, producer: key, answer });
        self.send_queued_responses(ctx);
    }

    /// Sends the queued responses whose preceding publishes have been answered.
    pub(super) fn send_queued_responses(&mut self, ctx: &mut ShardContext<'_>) {
        if self.publishing.queued_responses.is_empty() {
            return;
        }
        let first = self.publishing.pending.front().map_or(u64::MAX, |publish| publish.token);
        while let Some(late) = self.publishing.queued_responses.pop_front_if(|late| late.after < first) {
            if let Some(producer) = self.publishing.producers.get(&late.producer) {
                ctx.out.push(producer.slot, late.answer);
                self.producer_answered(late.producer, ctx);
            }
        }
    }

    fn producer_answered(&mut self, key: u64, ctx: &mut ShardContext<'_>) {
        let Some(producer) = self.publishing.producers.get_mut(&key) else { return };
        assert!(producer.pending > 0, "producer `{}` gets more answers than it has published", producer.name);
        producer.pending -= 1;
        if producer.pending == 0 && matches!(producer.state, ProducerState::Closing(_)) {
            self.remove_producer(key, ctx);
        }
    }

    /// Handles a client's request to close its producer.
    pub(crate) fn close_producer(&mut self, key: u64, reply: Option<oneshot::Sender<()>>, ctx: &mut ShardContext<'_>) {
        match self.publishing.producers.get_mut(&key) {
            None => answer(reply),
            // The connection is gone, so no receipts are awaited and the name must be free immediately.
            Some(producer) if reply.is_none() => {
                self.followers.deduplication.connection_lost(producer);
                self.remove_producer(key, ctx);
            }
            Some(producer) if producer.pending > 0 => producer.state = ProducerState::Closing(reply),
            Some(producer) => {
                producer.state = ProducerState::Closing(reply);
                self.remove_producer(key, ctx);
            }
        }
    }

    /// Removes a producer, and closes it.
    fn remove_producer(&mut self, key: u64, ctx: &mut ShardContext<'_>) {
        let Some(producer) = self.publishing.producers.remove(&key) else { return };
        if self.publishing.by_name.get(&producer.name) == Some(&key) {
            self.publishing.by_name.remove(&producer.name);
        }
        ctx.out.flush_slot(producer.slot);
        ctx.out.release(producer.slot);
        drop(producer.closer);
        producer.debt.set_limits(None);
        self.followers.deduplication.producer_left(&producer.name, ctx.now.monotonic_ms);
        if let ProducerState::Closing(reply) = producer.state {
            answer(reply);
        }
        self.producer_left(key, ctx);
    }

    /// Notes that the topic is about to move. Producers get the fast reconnect only if no consumer would miss the
    /// messages published before it reconnects.
    pub(crate) fn will_move(&mut self, end: &MoveEnd) {
        let all_resume = self.consuming.subscriptions.values().all(|one| one.durable || one.counters.messages_out > 0);
        self.moving = (all_resume && self.ledger.managed().is_some()).then(|| end.clone());
    }

    /// Returns the move for which the topic is closing, if any.
    pub(super) fn moved(&self) -> Option<Box<Moved>> {
        let moving = self.moving.clone().filter(|_| !self.is_serving() && self.delete.is_none());
        moving.map(|end| Box::new(Moved { topic: self.name.clone(), end }))
    }

    pub(super) fn disconnect_producers(&mut self, ctx: &mut ShardContext<'_>) {
        let moved = self.moved();
        let keys: Vec<u64> = self.publishing.producers.keys().copied().collect();
        for key in keys {
            let producer = &self.publishing.producers[&key];
            let follows_layout = self.name.is_segment() || producer.options.follows_layout;
            let is_sealed =
                self.terminating && self.is_serving() && self.sealing.is_in_layout(&self.ledger) && follows_layout;
            let close = Outgoing::CloseProducer { producer_id: producer.producer_id, moved: moved.clone(), is_sealed };
            ctx.out.flush_slot(producer.slot);
            producer.closer.close_with(close);
            self.remove_producer(key, ctx);
        }
    }
}

fn not_allowed(why: impl Into<String>) -> BrokerError {
    BrokerError::new(BrokerErrorKind::NotAllowed, why)
}
