//! Links to topics that another broker owns. They speak Pulsar's protocol with every permission, so the caller's
//! permission is checked and followed here. The owner's answers become the items that a local shard would send.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use broker::api::{
    Access, Ack, AckId, AckRequest, BrokerError, BrokerErrorKind, ErrorChain, Grant, InitialPosition, KeySharedMode,
    NewConsumer, NewProducer, Outgoing, OutgoingMessage, Peer, Position, PublishHeader, PublishRefusal, Redeliver,
    ScopedClient, SubscriptionType, TopicName, wire,
};
use bytes::BytesMut;
use client::{RawConsumer, RawConsumerEvent, RawEvent, RequestError};
use parking_lot::Mutex;
use pulsar_proto::frame::{FRAME_OVERHEAD_BYTES, encode_command, encode_payload_command};
use pulsar_proto::proto::command_ack::AckType;
use pulsar_proto::proto::command_subscribe::{self, SubType};
use pulsar_proto::proto::{
    self, CommandAck, CommandCloseProducer, CommandProducer, CommandSend, CommandSubscribe, IntRange, KeySharedMeta,
    KeyValue, MessageIdData, ServerError,
};
use pulsar_proto::{NO_REQUEST, PayloadBlock};
use runtime::{HashMap, TaskKind};

use super::opening::Task;
use super::relayed::Admission;
use super::window::{Sender, Windows};
use super::{Context, Inbox, Incarnation, Notice};
use crate::reclaiming::{HELD, NO_PUBLISH, RELEASED, RESENDS, WITHOUT_DEBT};

/// More than a SEND frame has besides the metadata and the payload.
const SEND_BYTES: usize = 64;

/// The clients that are in use, by the owner's address, the namespace and their traffic. An owner stops reading a
/// connection whose messages have used up their tenant's share, which must not stall other namespaces or consumers.
#[derive(Default)]
pub(super) struct OwnerClients(Mutex<HashMap<(String, String, Traffic), Weak<OwnerClient>>>);

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Traffic {
    Consuming,
    Publishing,
    /// All links [for due messages](super::Links::for_due_messages).
    DueMessages,
}

/// A client that closes its connections when its last link is dropped.
pub(super) struct OwnerClient {
    client: ScopedClient,
    windows: Windows,
}

pub(super) struct RemoteProducer {
    sender: Sender,
    /// The producer's id on the connection.
    id: u64,
    max_message_bytes: usize,
    grant: Grant,
    _on_revocation: Option<Task>,
    client: Arc<OwnerClient>,
}

pub(super) struct RemoteConsumer {
    raw: RawConsumer,
    id: Incarnation,
    inbox: Weak<Inbox>,
    _on_revocation: Option<Task>,
    client: Arc<OwnerClient>,
}

impl RemoteProducer {
    pub(super) async fn open(context: &Context, request: NewProducer) -> Result<(Self, Admission), BrokerError> {
        let grant = context.session.grant(Access::of_producer(&request)).await?;
        let client = client_for(context, &request.topic, Traffic::Publishing).await?;
        let (inbox, producer_id) = (Arc::downgrade(&context.inbox), request.producer_id);
        let closed = move || Outgoing::CloseProducer { producer_id, moved: None, is_sealed: false };
        let sender = client.windows.sender(&request.topic);
        let link = context.is_retried.then(|| (Weak::clone(&inbox), Incarnation(producer_id)));
        let (for_events, buffer) = (sender.clone(), context.publish_buffer.clone());
        let on_event = move |event: RawEvent| {
            match &event {
                RawEvent::Refused { sequence_id: NO_PUBLISH, message, .. } if message == HELD => {
                    return for_events.on_held(&buffer);
                }
                RawEvent::Refused { sequence_id: NO_PUBLISH, message, .. } if message == RELEASED => {
                    return for_events.on_released();
                }
                RawEvent::Stored { .. } | RawEvent::Refused { .. } => for_events.on_answer(),
                RawEvent::Closed => {
                    let was_held = for_events.on_closed();
                    if was_held && let Some(inbox) = inbox.upgrade() {
                        return inbox.push(Notice::Dropped(Incarnation(producer_id)));
                    }
                }
            }
            let item = match event {
                RawEvent::Stored { sequence_id, position } => Outgoing::Receipt {
                    producer_id,
                    sequence_id,
                    highest_sequence_id: 0,
                    position: position.map_or(Position::EARLIEST, |(ledger, entry)| Position::new(ledger, entry)),
                    first_index: None,
                },
                RawEvent::Refused { sequence_id, code, message } => Outgoing::SendError {
                    producer_id,
                    sequence_id,
                    error: BrokerError::of_peer(kind_of(code), message),
                },
                RawEvent::Closed => closed(),
            };
            pass_on(&inbox, item);
        };
        let mut metadata = request.options.to_metadata(request.metadata);
        metadata.remove(RESENDS);
        if context.is_retried {
            metadata.insert(RESENDS.to_owned(), if context.opens_without_debt { WITHOUT_DEBT } else { "" }.to_owned());
        }
        let request = CommandProducer {
            topic: request.topic.to_string(),
            producer_name: request.name,
            encrypted: request.encrypted.then_some(true),
            schema: request.schema.map(Into::into),
            initial_subscription_name: request.initial_subscription,
            metadata: with_client(metadata, &context.peer),
            ..CommandProducer::default()
        };
        let (raw, answer) = client.client.raw_producer_with(request, on_event).await.map_err(error_of)?;
        let schema_version = answer.schema_version().try_into().ok().map(i64::from_be_bytes);
        let (id, max_message_bytes) = (raw.id(), raw.max_message_bytes());
        sender.on_opened(raw, link);
        let _on_revocation = on_revocation(context, &grant, closed());
        let producer = RemoteProducer { sender, id, max_message_bytes, grant, _on_revocation, client };
        Ok((producer, Admission { last_sequence_id: answer.last_sequence_id(), schema_version }))
    }

    pub(super) fn send(&self, header: PublishHeader, block: &PayloadBlock) -> Result<(), PublishRefusal> {
        let (entry, PublishHeader { sequence_id, messages, is_chunk, .. }) = (block.bytes(), header);
        let allowance = if is_chunk { FRAME_OVERHEAD_BYTES - SEND_BYTES } else { 0 };
        // The owner answers a frame that is too large by closing the connection, which other links share.
        if block.without_checksum().len() - size_of::<u32>() > self.max_message_bytes + allowance {
            return Err(PublishRefusal::TooLarge);
        }
        // After a revocation the link is closed, and fails to open again.
        if !self.grant.is_revoked() {
            let mut frame = BytesMut::with_capacity(entry.len() + SEND_BYTES);
            let num_messages = i32::try_from(messages).ok();
            let send = CommandSend {
                producer_id: self.id,
                sequence_id,
                num_messages,
                is_chunk: is_chunk.then_some(true),
                ..CommandSend::default()
            };
            encode_payload_command(send, entry.len(), &mut frame);
            frame.extend_from_slice(entry);
            self.sender.send(frame.freeze());
        }
        Ok(())
    }

    /// Drops the frames that wait here, and asks the owner to drop those that it holds. Send nothing afterwards.
    pub(super) fn take_back(&self) {
        let mut frame = BytesMut::new();
        let close = CommandCloseProducer { producer_id: self.id, request_id: NO_REQUEST, ..Default::default() };
        encode_command(close, &mut frame);
        self.sender.take_back(frame.freeze(), &self.client);
    }
}

impl Drop for RemoteProducer {
    fn drop(&mut self) {
        self.sender.close(&self.client);
    }
}

impl RemoteConsumer {
    pub(super) async fn open(context: &Context, request: &NewConsumer) -> Result<Self, BrokerError> {
        let access = Access::Consume { topic: request.topic.clone(), subscription: Some(request.subscription.clone()) };
        let grant = context.session.grant(access).await?;
        let client = client_for(context, &request.topic, Traffic::Consuming).await?;
        context.inbox.outbox.set_tenant(request.topic.tenant());
        let (inbox, consumer_id) = (Arc::downgrade(&context.inbox), request.consumer_id);
        let gets_indexes = request.options.gets_indexes;
        let closed = move || Outgoing::CloseConsumer { consumer_id, moved: None };
        let on_event = move |event| {
            let (message, block) = match event {
                RawConsumerEvent::Entry(message, block) => (message, block),
                RawConsumerEvent::EndOfTopic => return pass_on(&inbox, Outgoing::ReachedEnd { consumer_id }),
                RawConsumerEvent::Active(is_active) => {
                    return pass_on(&inbox, Outgoing::ActiveConsumerChange { consumer_id, is_active });
                }
                RawConsumerEvent::Closed => return pass_on(&inbox, closed()),
            };
            let id = &message.message_id;
            let entry = OutgoingMessage {
                consumer_id,
                position: Position::new(id.ledger_id as i64, id.entry_id as i64),
                first_index: message.consumer_epoch.filter(|_| gets_indexes),
                partition: id.partition(),
                redeliveries: wire::Redeliveries::from_wire(message.redelivery_count()),
                ack_set: (!message.ack_set.is_empty()).then(|| message.ack_set.into()),
                consumer_epoch: message.consumer_epoch,
                entry: block.into_bytes(),
            };
            pass_on(&inbox, Outgoing::Message(entry));
        };
        Ok(RemoteConsumer {
            raw: client.client.raw_consumer(on_wire(request), on_event).await.map_err(error_of)?,
            id: Incarnation(consumer_id),
            inbox: Arc::downgrade(&context.inbox),
            _on_revocation: on_revocation(context, &grant, closed()),
            client,
        })
    }

    pub(super) fn bounds(&self) -> impl Future<Output = Option<super::Bounds>> + use<> {
        let (asked, at) =
            (self.raw.bounds(), |id: MessageIdData| Position::new(id.ledger_id as i64, id.entry_id as i64));
        async move {
            let (last, mark_delete) = asked.await.ok()?;
            Some(super::Bounds { mark_delete: at(mark_delete?), last: at(last) })
        }
    }

    pub(super) fn flow(&self, permits: u32) {
        self.raw.flow(permits);
    }

    pub(super) fn ack(&self, AckRequest { ack, request_id }: AckRequest) {
        let (ack_type, ids) = match &ack {
            Ack::Individual(ids) | Ack::ByIndex(ids) => (AckType::Individual, ids.as_slice()),
            Ack::Cumulative(id) => (AckType::Cumulative, std::slice::from_ref(id)),
            Ack::Ranges(_) => (AckType::Individual, &[][..]),
        };
        let properties = if let Ack::Ranges(ranges) = &ack { wire::ranges_to_properties(ranges) } else { Vec::new() };
        let on_wire = |AckId { position, ack_set }: &AckId| MessageIdData {
            ack_set: ack_set.as_deref().unwrap_or_default().to_vec(),
            ..message_id(*position)
        };
        let message_id = ids.iter().map(on_wire).collect();
        let ack = CommandAck { ack_type: ack_type as i32, message_id, properties, ..CommandAck::default() };
        let Some(request_id) = request_id else { return self.raw.acknowledge(ack) };
        let (inbox, consumer_id, client) = (self.inbox.clone(), self.id.0, self.client.clone());
        // The request is queued by the first poll, and must not be overtaken by a close that follows at once.
        let mut confirmed = Box::pin(self.raw.acknowledge_confirmed(ack));
        let early = confirmed.as_mut().poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));
        // The task ends with the answer, the connection or the client's operation timeout.
        runtime::spawn(TaskKind::Critical("remote acknowledgement"), async move {
            let outcome = if let std::task::Poll::Ready(outcome) = early { outcome } else { confirmed.await };
            let error = outcome.err().map(error_of).map(|error| (error.kind, error.message.into()));
            pass_on(&inbox, Outgoing::AckResponse { consumer_id, request_id, error });
            drop(client);
        });
    }

    pub(super) fn redeliver(&self, what: Redeliver, epoch: Option<u64>) {
        if let Some(ids) = what.into_wire() {
            self.raw.redeliver(ids.into_iter().map(message_id).collect(), epoch);
        }
    }
}

async fn client_for(context: &Context, topic: &TopicName, traffic: Traffic) -> Result<Arc<OwnerClient>, BrokerError> {
    let broker = &context.gateway.broker;
    let owner = broker.lookup(topic).await?;
    if owner.local {
        return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, format!("{topic} is moving to this broker")));
    }
    let address = owner.service_url_tls.clone().unwrap_or_else(|| owner.service_url.clone());
    let traffic = if context.releases_due { Traffic::DueMessages } else { traffic };
    let key = (address, topic.namespace_str().to_owned(), traffic);
    let mut clients = context.gateway.owners.0.lock();
    if let Some(client) = clients.get(&key).and_then(Weak::upgrade) {
        return Ok(client);
    }
    let client = Arc::new(OwnerClient { client: broker.client_of_owner(&owner)?, windows: Windows::default() });
    clients.retain(|_, client| client.strong_count() > 0);
    clients.insert(key, Arc::downgrade(&client));
    Ok(client)
}

/// The reference is weak because a link that nobody has taken yet lies in the inbox.
fn pass_on(inbox: &Weak<Inbox>, item: Outgoing) {
    if let Some(inbox) = inbox.upgrade() {
        inbox.push(Notice::Remote(item));
    }
}

/// Closes the link when its permission is revoked. The next opening reports the refusal.
fn on_revocation(context: &Context, grant: &Grant, close: Outgoing) -> Option<Task> {
    context.gateway.broker.is_authorization_enabled().then(|| {
        let (grant, inbox) = (grant.clone(), Arc::downgrade(&context.inbox));
        Task::spawn(TaskKind::Critical("permission revocation"), async move {
            grant.revoked().await;
            pass_on(&inbox, close);
        })
    })
}

/// Names the client behind a link in the owner's statistics, which would otherwise show only this broker.
fn with_client(metadata: BTreeMap<String, String>, peer: &Peer) -> Vec<KeyValue> {
    metadata.into_iter().chain(wire::client_metadata(peer)).map(|(key, value)| KeyValue { key, value }).collect()
}

fn on_wire(request: &NewConsumer) -> CommandSubscribe {
    let sub_type = match request.sub_type {
        SubscriptionType::Exclusive => SubType::Exclusive,
        SubscriptionType::Shared => SubType::Shared,
        SubscriptionType::Failover => SubType::Failover,
        SubscriptionType::KeyShared => SubType::KeyShared,
    };
    let initial_position = match request.initial_position {
        InitialPosition::Earliest => command_subscribe::InitialPosition::Earliest,
        // The link has replaced the second with one of the two ends, unless the topic is non-persistent.
        InitialPosition::Latest | InitialPosition::LatestUnlessCreated { .. } => {
            command_subscribe::InitialPosition::Latest
        }
    };
    let pair = |(key, value): (&String, &String)| KeyValue { key: key.clone(), value: value.clone() };
    let keys = &request.key_shared;
    let mode = if keys.mode == KeySharedMode::AutoSplit {
        proto::KeySharedMode::AutoSplit
    } else {
        proto::KeySharedMode::Sticky
    };
    CommandSubscribe {
        key_shared_meta: (sub_type == SubType::KeyShared).then(|| KeySharedMeta {
            key_shared_mode: mode as i32,
            hash_ranges: keys.ranges.iter().map(|range| IntRange { start: range.first, end: range.last }).collect(),
            allow_out_of_order_delivery: Some(keys.allow_out_of_order_delivery),
            entry_bucket_dispatch: Some(keys.mode == KeySharedMode::Buckets),
        }),
        schema: request.schema.clone().map(Into::into),
        topic: request.topic.to_string(),
        subscription: request.subscription.clone(),
        sub_type: sub_type as i32,
        consumer_name: Some(request.name.clone()),
        priority_level: Some(request.priority_level),
        durable: Some(request.durable),
        consumer_epoch: request.consumer_epoch,
        start_message_id: request.start_at.map(message_id),
        metadata: with_client(request.options.to_metadata(request.metadata.clone()), &request.peer),
        read_compacted: Some(request.read_compacted),
        initial_position: Some(initial_position as i32),
        replicate_subscription_state: Some(request.replicated),
        force_topic_creation: Some(request.force_topic_creation),
        start_message_rollback_duration_sec: request.start_rollback.map(|time| time.as_secs()),
        subscription_properties: request.subscription_properties.iter().map(pair).collect(),
        ..CommandSubscribe::default()
    }
}

fn message_id(position: Position) -> MessageIdData {
    MessageIdData { ledger_id: position.ledger.0 as u64, entry_id: position.entry.0 as u64, ..Default::default() }
}

fn error_of(error: RequestError) -> BrokerError {
    match error {
        RequestError::Refused { code, message } => BrokerError::of_peer(kind_of(code), message),
        other => BrokerError::new(BrokerErrorKind::ServiceNotReady, ErrorChain(&other).to_string()),
    }
}

fn kind_of(code: ServerError) -> BrokerErrorKind {
    match code {
        ServerError::MetadataError => BrokerErrorKind::Metadata,
        ServerError::PersistenceError | ServerError::ChecksumError => BrokerErrorKind::Persistence,
        ServerError::ServiceNotReady => BrokerErrorKind::ServiceNotReady,
        ServerError::TooManyRequests => BrokerErrorKind::TooManyRequests,
        ServerError::ConsumerBusy => BrokerErrorKind::ConsumerBusy,
        ServerError::ProducerBusy => BrokerErrorKind::ProducerBusy,
        ServerError::ProducerFenced => BrokerErrorKind::ProducerFenced,
        ServerError::ProducerBlockedQuotaExceededError => BrokerErrorKind::ProducerBlockedQuotaExceeded,
        ServerError::ProducerBlockedQuotaExceededException => BrokerErrorKind::ProducerFailedQuotaExceeded,
        ServerError::TopicNotFound => BrokerErrorKind::TopicNotFound,
        ServerError::SubscriptionNotFound => BrokerErrorKind::SubscriptionNotFound,
        ServerError::TopicTerminatedError => BrokerErrorKind::TopicTerminated,
        ServerError::InvalidTopicName => BrokerErrorKind::InvalidTopicName,
        ServerError::IncompatibleSchema => BrokerErrorKind::IncompatibleSchema,
        ServerError::ConsumerAssignError => BrokerErrorKind::ConsumerAssign,
        ServerError::NotAllowedError => BrokerErrorKind::NotAllowed,
        ServerError::AuthenticationError | ServerError::AuthorizationError => BrokerErrorKind::Unauthorized,
        _ => BrokerErrorKind::Unknown,
    }
}
