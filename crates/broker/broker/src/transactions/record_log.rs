//! A log that a coordinator keeps: a topic of the system whose entries are its records and nothing else, as the original's are.

use std::collections::VecDeque;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use managed_ledger::Position;
use pulsar_proto::TopicName;
use topics::{
    AccessMode, Ack, AckId, AckIds, AckRequest, ConsumerHandle, EntryChoice, InitialPosition, NewConsumer, NewProducer,
    Outbox, Outgoing, Peer, ProducerHandle, ProducerOutcome, Publish, SubscriptionRequest, SubscriptionType,
    TopicRequest, Unacked,
};

use crate::serving::{Broker, Creation};

/// Written by one, read by the same when it begins. The cursor tells which records are needed.
pub(super) struct RecordLog {
    producer: ProducerHandle,
    consumer: ConsumerHandle,
    outbox: Arc<Outbox>,
    arrived: VecDeque<Outgoing>,
    written: u64,
    /// They go with the next record that somebody waits for.
    held_back: Vec<Vec<u8>>,
    /// Or at that Unix time.
    flush_ms: Option<u64>,
}

/// What somebody who begins has to know.
pub(super) struct Found {
    pub(super) log: RecordLog,
    /// Oldest first.
    pub(super) needed: Vec<Unacked>,
    /// Also if it is not needed.
    pub(super) last: Option<Bytes>,
}

impl RecordLog {
    /// Nobody else writes from here on.
    pub(super) async fn open(broker: &Broker, topic: &TopicName, cursor: &str) -> Result<Found, BrokerError> {
        let outbox = broker.new_outbox();
        // The cursor first: without one nothing is kept.
        let ask = |reply| TopicRequest::Subscribe { request: Box::new(reader(topic, cursor, &outbox)), reply };
        let consumer = broker.ask_topic(topic, Creation::Always, ask).await?;
        let ask = |reply| TopicRequest::CreateProducer { request: Box::new(writer(topic, &outbox)), reply };
        let producer = match broker.ask_topic(topic, Creation::Never, ask).await? {
            ProducerOutcome::Created(producer, _) => producer,
            ProducerOutcome::NameTaken { error, .. } => return Err(error),
        };
        let log = RecordLog {
            producer,
            consumer,
            outbox,
            arrived: VecDeque::new(),
            written: 0,
            held_back: Vec::new(),
            flush_ms: None,
        };
        let mut needed: Vec<Unacked> = Vec::new();
        loop {
            let from = needed.last().map_or(Position::EARLIEST, |last| last.entry.position.next_entry());
            let ask = |reply| TopicRequest::Subscription {
                name: cursor.to_owned(),
                request: SubscriptionRequest::Unacked { from, reply },
            };
            let next = broker.ask_topic(topic, Creation::Never, ask).await?;
            if next.is_empty() {
                break;
            }
            needed.extend(next);
        }
        let ask = |reply| TopicRequest::Entry { which: EntryChoice::NthFromEnd(1), reply };
        let last = broker.ask_topic(topic, Creation::Never, ask).await?;
        Ok(Found { log, needed, last: last.map(|entry| entry.payload()) })
    }

    /// [`Self::next`] answers, in the order of the writes.
    pub(super) fn write(&mut self, record: Vec<u8>) {
        self.flush();
        self.send(record);
    }

    /// The same with the next [`Self::write`] or [`Self::flush`], which is due at that Unix time.
    pub(super) fn write_later(&mut self, record: Vec<u8>, due_ms: u64) {
        self.held_back.push(record);
        self.flush_ms.get_or_insert(due_ms);
    }

    /// When a flush is due.
    pub(super) fn flush_ms(&self) -> Option<u64> {
        self.flush_ms
    }

    pub(super) fn flush(&mut self) {
        self.flush_ms = None;
        for record in std::mem::take(&mut self.held_back) {
            self.send(record);
        }
    }

    fn send(&mut self, record: Vec<u8>) {
        let payload = Bytes::from(record);
        self.written += 1;
        self.producer.send(Publish {
            sequence_id: self.written,
            highest_sequence_id: None,
            messages: 1,
            payload_crc: crc32c::crc32c(&payload),
            payload,
            is_chunk: false,
            transaction: None,
        });
    }

    /// Where the next record lies that has become durable. Nothing is lost when this is dropped.
    ///
    /// # Errors
    /// The log takes no more, or nobody knows what it took.
    pub(super) async fn next(&mut self) -> Result<Position, BrokerError> {
        loop {
            match self.arrived.pop_front() {
                Some(Outgoing::Receipt { position, .. }) => return Ok(position),
                Some(Outgoing::SendError { kind, message, .. }) => return Err(BrokerError::new(kind, &*message)),
                Some(Outgoing::CloseProducer { .. } | Outgoing::CloseConsumer { .. }) => {
                    return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, "the log was closed"));
                }
                Some(_) => {}
                None => {
                    let mut items = Vec::new();
                    self.outbox.take(&mut items);
                    if items.is_empty() {
                        self.outbox.ready().await;
                    }
                    items.iter().for_each(|item| self.outbox.written(item.weight()));
                    self.arrived.extend(items);
                }
            }
        }
    }

    /// These records are not needed any more.
    pub(super) fn forget(&self, records: impl IntoIterator<Item = Position>) {
        let ids = records.into_iter().map(|position| AckId { position, ack_set: None }).collect();
        self.consumer.ack(AckRequest { ack: Ack::Individual(AckIds::Many(ids)), request_id: None });
    }
}

fn reader(topic: &TopicName, cursor: &str, outbox: &Arc<Outbox>) -> NewConsumer {
    NewConsumer {
        topic: topic.clone(),
        subscription: cursor.to_owned(),
        sub_type: SubscriptionType::Exclusive,
        consumer_id: 0,
        name: "transactions".to_owned(),
        priority_level: 0,
        durable: true,
        start_at: None,
        initial_position: InitialPosition::Earliest,
        start_rollback: None,
        read_compacted: false,
        force_topic_creation: true,
        consumer_epoch: None,
        key_shared: Default::default(),
        metadata: Default::default(),
        schema: None,
        takes_any_schema: true,
        subscription_properties: Default::default(),
        peer: Peer::default(),
        outbox: outbox.clone(),
    }
}

fn writer(topic: &TopicName, outbox: &Arc<Outbox>) -> NewProducer {
    NewProducer {
        topic: topic.clone(),
        producer_id: 0,
        name: None,
        epoch: 0,
        user_provided_name: false,
        access_mode: AccessMode::Shared,
        topic_epoch: None,
        encrypted: false,
        metadata: Default::default(),
        schema: None,
        initial_subscription: None,
        supports_partial_producer: false,
        queued: None,
        peer: Peer::default(),
        outbox: outbox.clone(),
    }
}
