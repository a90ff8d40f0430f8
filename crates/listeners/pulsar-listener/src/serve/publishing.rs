//! Handlers for producer commands: PRODUCER, SEND and CLOSE_PRODUCER.

use std::sync::Arc;

use broker::api::{
    Access, AccessMode, BrokerError, BrokerErrorKind, DroppedPublish, NewProducer, Producer, ProducerSequence,
    PublishHeader, PublishOptions, PublishRefusal, REST_PRODUCER, ValidPublish,
};
use gateway::reclaiming::{RESENDS, WITHOUT_DEBT};
use pulsar_proto::proto::{self, ServerError};
use pulsar_proto::transaction::TxnId;
use pulsar_proto::{NO_REQUEST, PayloadBlock};
use tokio::sync::oneshot;

use super::super::close_reason::CloseReason;
use super::super::connection::Connection;
use super::super::replies;
use super::super::resources::{ProducerSlot, ProducerTerms, RequestOutcome, still_opening};
use super::properties;
use super::schemas::schema_of;

impl Connection {
    pub(super) fn send(&mut self, send: proto::CommandSend, block: PayloadBlock) -> Result<(), CloseReason> {
        let (producer_id, sequence_id) = (send.producer_id, send.sequence_id);
        let transaction = transaction_of(&send).map_or(Ok(()), |id| self.check_transaction(id));
        let closed_recently = self.producers.was_closed_recently(producer_id);
        let is_full =
            self.producers.non_persistent > self.shared.broker.config().max_non_persistent_pending_per_connection;
        let open = match self.producers.slots.get_mut(&producer_id) {
            Some(ProducerSlot::Open(open)) => open,
            // The client does not know yet that the producer is closed. It will be notified and resend the message.
            Some(ProducerSlot::Closing(_)) | None if closed_recently => return Ok(()),
            Some(ProducerSlot::Closing(_)) => {
                self.answer(replies::send_error(
                    producer_id,
                    sequence_id,
                    ServerError::PersistenceError,
                    "Producer is closed",
                ));
                return Ok(());
            }
            Some(ProducerSlot::Opening { .. }) | None => return Err(CloseReason::NoProducer(producer_id)),
        };
        self.transport.select_tenant(open.tenant);
        let is_non_persistent = open.created.is_non_persistent;
        if is_full && is_non_persistent && !self.publish_pause.holds(producer_id) {
            let messages = u32::try_from(send.num_messages()).unwrap_or(0);
            let highest_sequence_id = send.highest_sequence_id;
            open.drop_message(DroppedPublish { sequence_id, highest_sequence_id, messages });
            self.published(is_non_persistent);
            return Ok(());
        }
        let publish = match transaction {
            Ok(()) if open.has_refused => {
                Err((ServerError::PersistenceError, "an earlier message of this replicator was refused".to_owned()))
            }
            Ok(()) => publish_of(&send, block, &open.handle),
            Err(why) => Err((ServerError::NotAllowedError, why.to_owned())),
        };
        match publish {
            Ok(publish) if self.publish_pause.must_hold(producer_id, open, publish.payload.len()) => {
                self.hold(producer_id, publish);
            }
            Ok(publish) => {
                let wait = open.send(publish);
                self.published(is_non_persistent);
                if !wait.is_zero() {
                    self.wait_for_debt(producer_id);
                }
            }
            Err((error, message)) => {
                if error == ServerError::ChecksumError {
                    self.transport.count_checksum_error();
                }
                // After this error, Pulsar's replicator reconnects and sends everything again in order.
                open.has_refused = open.created.is_replicator;
                let error = if open.has_refused { ServerError::PersistenceError } else { error };
                self.answer_in_order(replies::send_error(producer_id, sequence_id, error, message));
            }
        }
        Ok(())
    }

    pub(super) fn open_producer(&mut self, mut request: proto::CommandProducer) -> Result<(), CloseReason> {
        let (producer_id, request_id) = (request.producer_id, request.request_id);
        let access_mode = match request.producer_access_mode() {
            proto::ProducerAccessMode::Shared => AccessMode::Shared,
            proto::ProducerAccessMode::Exclusive => AccessMode::Exclusive,
            proto::ProducerAccessMode::WaitForExclusive => AccessMode::WaitForExclusive,
            proto::ProducerAccessMode::ExclusiveWithFencing => AccessMode::ExclusiveWithFencing,
        };
        let Some(topic) = self.topic(request_id, &request.topic) else { return Ok(()) };
        match self.producers.slots.get(&producer_id) {
            Some(ProducerSlot::Open(open)) => {
                // The client is repeating a request whose response it has not seen.
                let again = replies::producer_success(request_id, &open.created);
                self.answer(again);
                return Ok(());
            }
            Some(ProducerSlot::Opening { .. } | ProducerSlot::Closing(_)) => {
                self.answer(still_opening(request_id, "Producer"));
                return Ok(());
            }
            None => {}
        }
        if request.producer_name().starts_with(REST_PRODUCER) {
            let message =
                format!("producer names that begin with `{REST_PRODUCER}` are reserved for publishing over REST");
            self.answer(replies::error(request_id, ServerError::NotAllowedError, message));
            return Ok(());
        }
        if ProducerSequence::is_producer_name(request.producer_name()) {
            let message =
                format!("the producer name `{}` is reserved for Kafka and MQTT clients", request.producer_name());
            self.answer(replies::error(request_id, ServerError::NotAllowedError, message));
            return Ok(());
        }
        let schema = match schema_of(request.schema.take()) {
            Ok(schema) => schema,
            Err(message) => {
                self.answer(replies::error(request_id, ServerError::IncompatibleSchema, message));
                return Ok(());
            }
        };
        let (queued, queued_notice) = match access_mode {
            AccessMode::WaitForExclusive => {
                let (queued, queued_notice) = oneshot::channel();
                (Some(queued), Some(queued_notice))
            }
            AccessMode::Shared | AccessMode::Exclusive | AccessMode::ExclusiveWithFencing => (None, None),
        };
        let has_transactions = request.txn_enabled();
        let mut metadata = properties(std::mem::take(&mut request.metadata));
        let resends = if self.publish_pause.is_for_broker() { metadata.remove(RESENDS) } else { None };
        let says_resends = resends.is_some();
        let refuses_debt = resends.is_some_and(|value| value == WITHOUT_DEBT);
        let mut new = NewProducer {
            topic,
            producer_id,
            epoch: request.epoch(),
            user_provided_name: request.user_provided_producer_name(),
            encrypted: request.encrypted(),
            name: request.producer_name.filter(|name| !name.is_empty()),
            access_mode,
            topic_epoch: request.topic_epoch,
            options: PublishOptions::from_metadata(&metadata),
            metadata,
            schema,
            initial_subscription: request.initial_subscription_name.filter(|name| !name.is_empty()),
            supports_partial_producer: self.session.peer().is_some_and(|peer| peer.supports_partial_producer),
            queued,
            peer: self.peer.clone(),
            outbox: Arc::clone(self.outbox()),
        };
        new.options.sends_source_positions |= new.is_replicator() && self.sends_source_positions();
        let (attempt, cancelled) = self.producers.begin(producer_id);
        if let Some(queued_notice) = queued_notice {
            self.start(async move {
                match queued_notice.await {
                    Ok(name) => RequestOutcome::ProducerQueued { producer_id, request_id, attempt, name },
                    // The producer did not have to wait.
                    Err(_) => RequestOutcome::Nothing,
                }
            });
        }
        let (session, shared) = (self.broker_session.clone(), Arc::clone(&self.shared));
        self.start(async move {
            // Only another broker may send without waiting for the rate limits.
            new.options.releases_due = new.options.releases_due && session.is_superuser().await;
            let (topic, releases_due) = (new.topic.clone(), new.options.releases_due);
            let created = async {
                if has_transactions {
                    // This creates a system topic, so the permission is checked first.
                    session.authorize(&Access::of_producer(&new)).await?;
                    Box::pin(session.broker().transactions().announce_transactions(&new.topic)).await?;
                }
                let (producer, created) = shared.gateway.create_producer(&session, new).await?;
                if refuses_debt && producer.debt().is_blocked() {
                    let why = "the publish rate of the topic is exceeded";
                    return Err(BrokerError::new(BrokerErrorKind::ProducerBlockedQuotaExceeded, why));
                }
                Ok((producer, created))
            };
            // Cancellation leaks nothing: the broker notices when the new producer has no receiver.
            runtime::select! {
                biased;
                result = created => {
                    let terms = ProducerTerms { topic, releases_due, says_resends };
                    RequestOutcome::ProducerOpened { producer_id, request_id, attempt, terms, result }
                }
                _ = cancelled => RequestOutcome::Nothing,
            }
        });
        Ok(())
    }

    pub(crate) fn sends_source_positions(&self) -> bool {
        self.session.peer().is_some_and(|peer| peer.sends_source_positions)
    }

    pub(super) fn close_producer(&mut self, close: proto::CommandCloseProducer) {
        let proto::CommandCloseProducer { producer_id, request_id, .. } = close;
        if request_id == NO_REQUEST && self.publish_pause.is_for_broker() {
            return self.give_back(producer_id);
        }
        self.forward_all_publishes(producer_id);
        match self.producers.slots.get(&producer_id) {
            Some(ProducerSlot::Open(_)) => self.producers.begin_closing(producer_id, replies::success(request_id)),
            Some(ProducerSlot::Closing(_)) => self.answer(replies::success(request_id)),
            // A producer that is still opening has its request cancelled, or is closed as soon as it opens. An unknown
            // producer is already closed.
            Some(ProducerSlot::Opening { .. }) | None => {
                self.producers.slots.remove(&producer_id);
                self.close_absent_producer(producer_id, request_id);
            }
        }
    }
}

fn transaction_of(send: &proto::CommandSend) -> Option<TxnId> {
    Some(TxnId::new(send.txnid_most_bits?, send.txnid_least_bits?))
}

/// Validates a SEND and returns the message to store, or the error for the client.
fn publish_of(
    send: &proto::CommandSend,
    block: PayloadBlock,
    producer: &Producer,
) -> Result<ValidPublish, (ServerError, String)> {
    let header = PublishHeader {
        sequence_id: send.sequence_id,
        highest_sequence_id: send.highest_sequence_id,
        messages: u32::try_from(send.num_messages()).unwrap_or(0),
        is_chunk: send.is_chunk(),
        transaction: transaction_of(send),
    };
    let validated = match &send.message_id {
        None => producer.validate(header, block),
        Some(id) => producer.validate_announcement(header, id),
    };
    validated.map_err(|refusal| (error_of(refusal), refusal.to_string()))
}

fn error_of(refusal: PublishRefusal) -> ServerError {
    match refusal {
        PublishRefusal::Checksum => ServerError::ChecksumError,
        PublishRefusal::MalformedMetadata | PublishRefusal::NotEncrypted => ServerError::MetadataError,
        PublishRefusal::Marker
        | PublishRefusal::SourcePosition
        | PublishRefusal::NotShadow
        | PublishRefusal::MessageCount
        | PublishRefusal::TooLarge
        | PublishRefusal::TransactionMetadata
        | PublishRefusal::UnannouncedTransaction => ServerError::NotAllowedError,
    }
}
