//! Handlers for consumer commands: subscribe, acknowledge, redeliver, seek, statistics, unsubscribe and close.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Ack, AckId, AckIds, AckRequest, BrokerErrorKind, HashRange, InitialPosition, KeySharedMode, KeySharedPolicy,
    NewConsumer, Published, Redeliver, SeekTo, Session, SubscribeOptions, SubscriptionType, TxnId,
};
use pulsar_proto::proto::base_command::Type;
use pulsar_proto::proto::command_ack::{AckType, ValidationError};
use pulsar_proto::proto::schema::Type as SchemaType;
use pulsar_proto::proto::{self, ServerError};
use pulsar_proto::{Command, TopicName};

use super::super::close_reason::CloseReason;
use super::super::connection::Connection;
use super::super::replies;
use super::super::resources::{ConsumerSlot, RequestOutcome, still_opening};
use super::super::session::{Library, Peer};
use super::super::topic_list_history::PatternHint;
use super::coordinators::transactional_ack;
use super::schemas::schema_of;
use super::{properties, unix_ms};

/// How often, and at which interval, a segment is asked for a last message that it does not know yet.
const LAST_MESSAGE_ATTEMPTS: u32 = 100;
const LAST_MESSAGE_INTERVAL: Duration = Duration::from_millis(100);

/// How long a request for the last message waits for the proof that this broker is not cut off. Clients do not repeat it.
const LAST_MESSAGE_PATIENCE: Duration = Duration::from_secs(30);

impl Connection {
    pub(super) fn subscribe(&mut self, mut request: proto::CommandSubscribe) -> Result<(), CloseReason> {
        use proto::command_subscribe::SubType;
        let (consumer_id, request_id) = (request.consumer_id, request.request_id);
        let sub_type = match SubType::try_from(request.sub_type) {
            Ok(SubType::Exclusive) => SubscriptionType::Exclusive,
            Ok(SubType::Shared) => SubscriptionType::Shared,
            Ok(SubType::Failover) => SubscriptionType::Failover,
            Ok(SubType::KeyShared) => SubscriptionType::KeyShared,
            Err(_) => return Err(CloseReason::MissingField(Type::Subscribe)),
        };
        let Some(topic) = self.topic(request_id, &request.topic) else { return Ok(()) };
        match self.consumers.slots.get(&consumer_id) {
            Some(ConsumerSlot::Open(_)) => {
                self.answer(replies::success(request_id));
                return Ok(());
            }
            Some(ConsumerSlot::Opening { .. }) => {
                self.answer(still_opening(request_id, "Consumer"));
                return Ok(());
            }
            None => {}
        }
        let takes_any = |schema: &proto::Schema| schema.r#type == SchemaType::AutoConsume as i32;
        let takes_any_schema = request.schema.as_ref().is_some_and(takes_any);
        let reads_records = request.schema.as_ref().is_some_and(|schema| {
            use SchemaType::{AutoConsume, Avro, Json, Protobuf, ProtobufNative};
            matches!(schema.r#type(), AutoConsume | Avro | Json | Protobuf | ProtobufNative)
        });
        let schema = match schema_of(request.schema.take().filter(|_| !takes_any_schema)) {
            Ok(schema) => schema,
            Err(message) => {
                self.answer(replies::error(request_id, ServerError::IncompatibleSchema, message));
                return Ok(());
            }
        };
        let initial_position = match request.initial_position() {
            proto::command_subscribe::InitialPosition::Latest => self.latest_for(&request, &topic),
            proto::command_subscribe::InitialPosition::Earliest => InitialPosition::Earliest,
        };
        let translator = reads_records.then(|| self.shared.broker.topic_schemas().translator(&topic));
        self.consumers.set_translator(consumer_id, translator);
        let metadata = properties(std::mem::take(&mut request.metadata));
        let mut new = NewConsumer {
            topic,
            sub_type,
            consumer_id,
            priority_level: request.priority_level(),
            durable: request.durable(),
            replicated: request.replicate_subscription_state(),
            // The batch index is ignored, because not every client sends it.
            start_at: request.start_message_id.as_ref().map(|id| replies::position(id.ledger_id, id.entry_id)),
            initial_position,
            start_rollback: Some(not_negative(request.start_message_rollback_duration_sec()))
                .filter(|seconds| *seconds > 0)
                .map(Duration::from_secs),
            read_compacted: request.read_compacted(),
            force_topic_creation: request.force_topic_creation(),
            consumer_epoch: request.consumer_epoch,
            key_shared: request.key_shared_meta.map(key_shared).unwrap_or_default(),
            subscription: request.subscription,
            name: request.consumer_name.unwrap_or_default(),
            options: SubscribeOptions::from_metadata(&metadata),
            metadata,
            schema,
            takes_any_schema,
            subscription_properties: properties(request.subscription_properties),
            peer: self.peer.clone(),
            outbox: Arc::clone(self.outbox()),
        };
        // Another broker asks with the option, because only some of its consumers want it.
        new.options.wants_entry_metadata |= self.session.peer().is_some_and(|peer| peer.reads_entry_metadata);
        // The worker of a queue is on another broker, which needs the time of each entry for the queue's TTL.
        new.options.wants_entry_metadata &=
            self.shared.broker.config().exposes_entry_metadata || new.options.worker.is_some();
        let (attempt, spelling) = (self.consumers.begin(consumer_id), request.topic);
        let (session, shared) = (self.broker_session.clone(), Arc::clone(&self.shared));
        self.start(async move {
            // Only another broker may have a topic keep entries for a reader.
            new.options.resumes = new.options.resumes && session.is_superuser().await;
            let result = shared.gateway.subscribe(&session, new, &spelling).await;
            RequestOutcome::ConsumerOpened { consumer_id, request_id, attempt, result }
        });
        Ok(())
    }

    /// Resolves the `Latest` initial position of a new subscription. A pattern consumer discovers new topics late and
    /// must not miss their first messages.
    fn latest_for(&mut self, request: &proto::CommandSubscribe, topic: &TopicName) -> InitialPosition {
        let library = self.session.peer().map_or(Library::Other, Peer::library);
        let hint = match (library, request.force_topic_creation, request.consumer_name()) {
            // A non-durable subscription is a reader, which reads a single topic.
            _ if !request.durable() => return InitialPosition::Latest,
            (Library::Java, Some(false), name) => {
                self.consumers.record_pattern_consumer(name);
                PatternHint::Certain
            }
            // The Java client disables auto-creation for every topic that it discovered in a list, but not for a
            // partition that was added later.
            (Library::Java, _, name)
                if topic.partition_index().is_some() && self.consumers.is_pattern_consumer(name) =>
            {
                PatternHint::Certain
            }
            (Library::Java, _, _) => return InitialPosition::Latest,
            // Other clients may disable auto-creation for any topic.
            (Library::Cpp | Library::Other, Some(false), _) => PatternHint::Possible,
            // The C++ client names every consumer except those of multiple topics.
            (Library::Cpp, _, "") => PatternHint::Possible,
            (Library::Cpp | Library::Other, _, _) => PatternHint::AfterList,
        };
        let discovered_late = self.shared.topic_list_history.late_discovery_range(
            &self.list_requester(),
            &topic.namespace(),
            hint,
            unix_ms(),
        );
        discovered_late.map_or(InitialPosition::Latest, |created_ms| InitialPosition::LatestUnlessCreated {
            from_ms: *created_ms.start(),
            until_ms: *created_ms.end(),
        })
    }

    pub(super) fn close_consumer(&mut self, close: proto::CommandCloseConsumer) {
        let proto::CommandCloseConsumer { consumer_id, request_id, .. } = close;
        match self.consumers.slots.remove(&consumer_id) {
            Some(ConsumerSlot::Open(consumer)) => self.start(async move {
                match Arc::try_unwrap(consumer) {
                    Ok(handle) => handle.close().await,
                    // A request still holds the consumer, which closes when that request completes.
                    Err(shared) => drop(shared),
                }
                RequestOutcome::ConsumerAnswer(replies::success(request_id))
            }),
            Some(ConsumerSlot::Opening { .. }) | None => self.answer(replies::success(request_id)),
        }
    }

    pub(super) fn flow(&mut self, flow: &proto::CommandFlow) -> Result<(), CloseReason> {
        match self.consumers.slots.get(&flow.consumer_id) {
            Some(ConsumerSlot::Open(_)) if flow.message_permits == 0 => {
                return Err(CloseReason::NoPermits(flow.consumer_id));
            }
            Some(ConsumerSlot::Open(consumer)) => consumer.flow(flow.message_permits),
            // Such a client listens for a close by the time that it sends its permits.
            None if self.session.peer().is_some_and(Peer::misses_early_close) => {
                self.answer(replies::close_consumer(flow.consumer_id, None));
            }
            Some(ConsumerSlot::Opening { .. }) | None => {}
        }
        Ok(())
    }

    pub(super) fn ack(&mut self, ack: proto::CommandAck) {
        let transaction = ack.txnid_most_bits.zip(ack.txnid_least_bits);
        let transaction = transaction.map(|(most, least)| self.check_transaction(TxnId::new(most, least)));
        let Some(consumer) = self.consumers.open(ack.consumer_id) else {
            // The broker has closed the consumer, and the client did not know yet.
            if let Some(request_id) = ack.request_id {
                let error = (
                    ServerError::ServiceNotReady,
                    "the consumer is closed; the message will be redelivered".to_owned(),
                );
                self.answer(replies::ack_response(ack.consumer_id, request_id, Some(error)));
            }
            return;
        };
        if let Some(damage) = ack.validation_error {
            if let ([id], None) = (&ack.message_id[..], ack.request_id)
                && damage == ValidationError::DecompressionError as i32
            {
                return consumer.ack_corrupt(replies::position(id.ledger_id, id.entry_id));
            }
            let (consumer, ids) = (ack.consumer_id, &ack.message_id);
            tracing::warn!(consumer, damage, ?ids, "a consumer acknowledged a message that it found to be corrupt");
        }
        // Pulsar stores the properties with the mark-delete position, and ignores them on individual acknowledgements.
        if !ack.properties.is_empty() && ack.ack_type == AckType::Cumulative as i32 {
            if let Some(request_id) = ack.request_id {
                let message = "properties of cumulative acknowledgements are not supported yet";
                let error = (ServerError::NotAllowedError, message.to_owned());
                self.answer(replies::ack_response(ack.consumer_id, request_id, Some(error)));
            }
            return;
        }
        if let Some(checked) = transaction {
            match (checked.and_then(|()| transactional_ack(&ack)), ack.request_id) {
                (Ok(what), request_id) => consumer.ack_in_transaction(what, request_id),
                (Err(why), Some(request_id)) => {
                    let error = (ServerError::NotAllowedError, why.to_owned());
                    self.answer(replies::ack_response(ack.consumer_id, request_id, Some(error)));
                }
                (Err(_), None) => {}
            }
            return;
        }
        let mut ids = ack.message_id.into_iter().map(|id| AckId {
            position: replies::position(id.ledger_id, id.entry_id),
            ack_set: (!id.ack_set.is_empty()).then(|| id.ack_set.into_boxed_slice()),
        });
        let what = match (AckType::try_from(ack.ack_type), ids.next(), ids.len()) {
            (_, None, _) => broker::api::wire::ranges_of_properties(&ack.properties),
            (Ok(AckType::Individual), Some(id), 0) => Some(Ack::Individual(AckIds::One(id))),
            (Ok(AckType::Individual), Some(id), _) => {
                Some(Ack::Individual(AckIds::Many(std::iter::once(id).chain(ids).collect())))
            }
            (Ok(AckType::Cumulative), Some(id), 0) => Some(Ack::Cumulative(id)),
            // A cumulative acknowledgement of several ids is ambiguous and is ignored.
            (Ok(AckType::Cumulative) | Err(_), Some(_), _) => None,
        };
        match what {
            Some(what) => consumer.ack(AckRequest { ack: what, request_id: ack.request_id }),
            None => {
                if let Some(request_id) = ack.request_id {
                    self.answer(replies::ack_response(ack.consumer_id, request_id, None));
                }
            }
        }
    }

    pub(super) fn redeliver(&mut self, request: proto::CommandRedeliverUnacknowledgedMessages) {
        let Some(consumer) = self.consumers.open(request.consumer_id) else { return };
        let ids = request.message_ids.iter().map(|id| replies::position(id.ledger_id, id.entry_id));
        consumer.redeliver(Redeliver::from_wire(ids.collect()), request.consumer_epoch);
    }

    pub(super) fn unsubscribe(&mut self, request: proto::CommandUnsubscribe) {
        let (consumer_id, request_id, force) = (request.consumer_id, request.request_id, request.force());
        let Some(consumer) = self.consumers.open(consumer_id).cloned() else {
            return self.answer(no_consumer(request_id));
        };
        self.start(async move {
            let result = consumer.unsubscribe(force).await;
            RequestOutcome::Unsubscribed { consumer_id, request_id, result }
        });
    }

    pub(super) fn seek(&mut self, seek: proto::CommandSeek) {
        let request_id = seek.request_id;
        let (to, failed) = match (&seek.message_id, seek.message_publish_time) {
            (Some(id), _) => {
                let to = SeekTo::Position {
                    position: replies::position(id.ledger_id, id.entry_id),
                    ack_set: (!id.ack_set.is_empty()).then(|| id.ack_set.as_slice().into()),
                };
                (to, "Error when resetting subscription")
            }
            (None, Some(publish_time_ms)) => {
                (SeekTo::PublishTime(not_negative(publish_time_ms)), "Reset subscription to publish time error")
            }
            (None, None) => {
                return self.answer(replies::error(
                    request_id,
                    ServerError::MetadataError,
                    "Message id and message publish time were not present",
                ));
            }
        };
        let Some(consumer) = self.consumers.open(seek.consumer_id).cloned() else {
            return self.answer(no_consumer(request_id));
        };
        self.start(async move {
            // Clients expect this error code for every failed seek, whatever the cause.
            RequestOutcome::ConsumerAnswer(match consumer.seek(to).await {
                Ok(()) => replies::success(request_id),
                Err(reason) => {
                    let message = format!("{failed}: {}", reason.message);
                    replies::error(request_id, ServerError::UnknownError, message)
                }
            })
        });
    }

    pub(super) fn get_last_message_id(&mut self, request: proto::CommandGetLastMessageId) {
        let request_id = request.request_id;
        let Some(consumer) = self.consumers.open(request.consumer_id).cloned() else {
            return self.answer(no_consumer(request_id));
        };
        let search = request.published.map(|times| (self.broker_session.clone(), times));
        let broker = self.broker_session.broker().clone();
        self.start(async move {
            // A reader takes the answer for the end of the topic.
            let proving = async {
                match consumer.local_topic() {
                    Some(topic) => broker.owners().prove_ownership_within(topic, LAST_MESSAGE_PATIENCE).await,
                    None => broker.proof().require(LAST_MESSAGE_PATIENCE).await,
                }
            };
            if let Err(doubt) = Box::pin(proving).await {
                return RequestOutcome::Answer(replies::last_message_id(request_id, Err(doubt), None));
            }
            let mut last = consumer.last_message_id().await;
            let (consumer, mut attempts) = (Arc::downgrade(&{ consumer }), 1..LAST_MESSAGE_ATTEMPTS);
            // A sealed segment waits for its transactions. After an error, the client would ask again without a pause.
            while last.as_ref().is_err_and(|error| error.kind == BrokerErrorKind::TransactionConflict)
                && attempts.next().is_some()
            {
                tokio::time::sleep(LAST_MESSAGE_INTERVAL).await;
                let Some(consumer) = consumer.upgrade() else { break };
                last = consumer.last_message_id().await;
            }
            // The search comes second, so that it covers the last message.
            let published = match search.filter(|_| last.is_ok()) {
                Some((session, times)) => Box::pin(find_published(&session, &times)).await,
                None => None,
            };
            RequestOutcome::Answer(replies::last_message_id(request_id, last, published))
        });
    }

    pub(super) fn consumer_stats(&mut self, request: proto::CommandConsumerStats) {
        let request_id = request.request_id;
        let Some(consumer) = self.consumers.open(request.consumer_id).cloned() else {
            let message = format!("Consumer {} not found", request.consumer_id);
            let error = ServerError::ConsumerNotFound;
            return self.answer(replies::consumer_stats_failed(request_id, error, message));
        };
        self.start(async move { RequestOutcome::Answer(replies::consumer_stats(request_id, consumer.stats().await)) });
    }
}

/// Returns `None` if the topic cannot be searched. The client then reads all of it, and meets the cause if that matters.
async fn find_published(session: &Session, times: &proto::PublishTimes) -> Option<Published> {
    let topic = TopicName::parse(&times.topic).ok()?;
    let log = session.inspect_log(&topic).await.ok()?;
    let [from_ms, to_ms] = [times.from_ms, times.to_ms].map(|time_ms| i64::try_from(time_ms).unwrap_or(i64::MAX));
    log.find_published(from_ms..=to_ms, session.broker().indexing_permits(), topic.tenant()).await.ok()
}

/// Clamps a negative time to 0. Clients send signed times although the protocol declares them unsigned, and a time
/// before 1970 precedes all messages.
fn not_negative(time: u64) -> u64 {
    u64::try_from(time as i64).unwrap_or(0)
}

fn key_shared(meta: proto::KeySharedMeta) -> KeySharedPolicy {
    let mode = match meta.key_shared_mode() {
        proto::KeySharedMode::AutoSplit => KeySharedMode::AutoSplit,
        proto::KeySharedMode::Sticky if meta.entry_bucket_dispatch() => KeySharedMode::Buckets,
        proto::KeySharedMode::Sticky => KeySharedMode::Sticky,
    };
    KeySharedPolicy {
        mode,
        allow_out_of_order_delivery: meta.allow_out_of_order_delivery(),
        ranges: meta.hash_ranges.iter().map(|range| HashRange { first: range.start, last: range.end }).collect(),
    }
}

fn no_consumer(request_id: u64) -> Command {
    replies::error(request_id, ServerError::MetadataError, "Consumer not found")
}
