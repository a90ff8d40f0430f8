//! The two loops of a sink, which perform the I/O around `delivery` on one thread: one receives, the other writes.

use std::cell::{Cell, RefCell};
use std::num::NonZeroU32;
use std::time::Duration;

use client::dead_letters::letter;
use client::{
    Client, Consumer, DeadLetterError, DeadLetterPolicy, DeadLetters, Message, MessageId, ProducerOptions,
    ReceiveError, SeekTarget, Share, SubscriptionType,
};
use function_model::proto::ProcessingGuarantees;
use instance::{Fatal, Handler, Process, STOP_STEP, Settings, acknowledge_durably, chain};
use pulsar_proto::TopicName;
use pulsar_proto::proto::ServerError;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::info;

use super::delivery::{Delivery, Item, Task};
use super::intake::Intake;
use super::{Rejection, Sink};
use crate::status::Status;
use crate::{Error, Record};

/// The subscription that makes a dead letter topic keep its messages.
const DEAD_LETTER_SUBSCRIPTION: &str = "dead-letters";
const REASON_PROPERTY: &str = "DEAD_LETTER_REASON";
/// A limit on the number of messages alone would let large ones exhaust the memory.
pub(super) const RECEIVER_QUEUE_BYTES: usize = 8 << 20;
/// The number of messages after which the receiving loop lets the other loop and the connections work.
const MESSAGES_PER_TURN: usize = 256;
/// The time without a record after which the memory for batches is freed.
pub(super) const IDLE_TIME: Duration = Duration::from_secs(1);

/// What a sink's instance is made of.
pub(crate) struct Parts<S: ?Sized> {
    pub(crate) sink: Box<S>,
    pub(crate) transform: Option<Box<dyn Handler>>,
    pub(crate) dead_letter_topic: TopicName,
    pub(crate) settings: Settings,
    pub(crate) status: Status,
}

/// What both loops use.
struct Shared {
    delivery: RefCell<Delivery<Record>>,
    consumer: Consumer,
    status: Status,
    /// Notified when the writing loop may have something to do, and when the receiving loop may have room.
    has_work: Notify,
    has_room: Notify,
    is_at_most_once: bool,
    is_ordered: bool,
    is_stopping: Cell<bool>,
}

pub(super) struct DeadLetterTopic {
    client: Client,
    pub(super) name: TopicName,
    subscription: String,
    letters: DeadLetters,
}

/// Runs a sink until SIGTERM or a fatal error.
pub(crate) async fn serve(process: &Process, client: Client, parts: Parts<dyn Sink>) -> Result<(), Fatal> {
    let Parts { mut sink, mut transform, dead_letter_topic, settings, status } = parts;
    if let Some(transactional) = sink.transactional() {
        return super::transactional::serve(process, client, transactional, sink.batching(), settings, status).await;
    }
    let details = &process.start.details;
    if let Some(function) = &mut transform {
        function.context().log_topic = process.log_topic(&client).await?;
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (subscription, mut options) = (details.subscription(), settings.consumer);
    // Entries are acknowledged whole.
    options.batch_index_ack = false;
    options.receiver_queue_bytes = Some(RECEIVER_QUEUE_BYTES);
    options.schema = (transform.is_some() || !sink.copies_bytes()).then(client::schema::auto_consume);
    let is_ordered = options.subscription_type != SubscriptionType::Shared;
    // A broker moves a partition without waiting for a batch that is being written, which could then overwrite newer
    // values. So each partition belongs to one instance, and waits while that is away.
    if options.subscription_type == SubscriptionType::Failover {
        let (index, count) = (process.start.instance_id.unsigned_abs(), details.parallelism.unsigned_abs());
        options.share = NonZeroU32::new(count).map(|count| Share { index, count });
    }
    let consumer = client.subscribe_all(settings.inputs, &subscription, options).await?;
    if settings.skips_to_latest {
        consumer.seek(SeekTarget::Latest).await.map_err(Fatal::Seek)?;
    }
    let max_retries = details.retry_details.as_ref().and_then(|retry| retry.max_message_retries.try_into().ok());
    let shared = Shared {
        delivery: RefCell::new(Delivery::new(sink.batching(), max_retries.unwrap_or(0))),
        consumer,
        status,
        has_work: Notify::new(),
        has_room: Notify::new(),
        is_at_most_once: details.processing_guarantees() == ProcessingGuarantees::AtmostOnce,
        is_ordered,
        is_stopping: Cell::new(false),
    };
    let intake = Intake::new(client.clone(), transform, sink.reads());
    let mut dead_letters = DeadLetterTopic::new(&client, dead_letter_topic.clone(), subscription);
    info!(sink = settings.function, instance = process.start.instance_id, "instance started");
    process.report_ready();

    let outcome = {
        let mut writing = std::pin::pin!(shared.write(sink.as_mut(), &mut dead_letters));
        // What a dropped loop has not finished is not acknowledged, and comes again.
        let outcome = tokio::select! {
            fatal = shared.receive(intake, &dead_letter_topic) => Err(fatal),
            () = &mut writing => unreachable!("the loop ends only when the instance is stopping"),
            _ = terminate.recv() => Ok(()),
            _ = interrupt.recv() => Ok(()),
        };
        shared.is_stopping.set(true);
        shared.delivery.borrow_mut().drain();
        shared.has_work.notify_one();
        let _ = timeout(STOP_STEP, writing).await;
        outcome
    };
    let close = async {
        shared.consumer.close().await;
        client.close().await;
    };
    let _ = timeout(STOP_STEP, close).await;
    outcome
}

impl Shared {
    async fn receive(&self, mut intake: Intake, dead_letter_topic: &TopicName) -> Fatal {
        let (mut entry, mut records, mut in_turn) = (Vec::new(), Vec::new(), 0);
        loop {
            while !self.delivery.borrow().wants_input() {
                self.has_room.notified().await;
            }
            match self.consumer.receive_entry(&mut entry).await {
                Ok(()) => {}
                // With an order, going on would break it.
                Err(error @ ReceiveError::Unreadable { .. }) if !self.is_ordered => self.status.warn(&chain(&error)),
                Err(error) => return error.into(),
            }
            let Some(first) = entry.first() else { continue };
            let origin = origin(first);
            in_turn += entry.len();
            let mut ids: Vec<MessageId> = entry.iter().map(Message::id).collect();
            if self.is_at_most_once {
                ids.clear();
                if let Err(error) = acknowledge_durably(&self.consumer, &entry).await {
                    self.status.warn(&chain(&error));
                    entry.clear();
                }
            }
            // A pattern may match the sink's own dead letter topic.
            if entry.first().is_some_and(|first| is_part_of(first.topic(), dead_letter_topic)) {
                entry.clear();
            }
            self.status.stats.lock().received(entry.len());
            intake.convert(&mut entry, &mut records, &self.status).await;
            if self.delivery.borrow_mut().received(Instant::now(), origin, ids, records.drain(..)) {
                self.has_work.notify_one();
            }
            // Buffered messages are received without waiting.
            if in_turn >= MESSAGES_PER_TURN {
                in_turn = 0;
                tokio::task::yield_now().await;
            }
        }
    }

    /// Returns when the instance is stopping and all records are finished.
    async fn write(&self, sink: &mut dyn Sink, dead_letters: &mut DeadLetterTopic) {
        loop {
            self.acknowledge();
            if self.is_stopping.get() && !self.delivery.borrow().has_records() {
                return;
            }
            let next = self.delivery.borrow_mut().next(Instant::now());
            self.has_room.notify_one();
            match next {
                Ok(task) => self.perform(task, sink, dead_letters).await,
                // Both branches only wake this loop.
                Err(Some(time)) => tokio::select! {
                    () = self.has_work.notified() => {}
                    () = sleep_until(time) => {}
                },
                Err(None) => {
                    if timeout(IDLE_TIME, self.has_work.notified()).await.is_err() {
                        self.delivery.borrow_mut().shrink();
                        allocator::release_free_pages();
                        self.has_work.notified().await;
                    }
                }
            }
        }
    }

    /// This function does not wait, so no connection can change between the check and the acknowledgements.
    fn acknowledge(&self) {
        let is_current = |(id, connection): &(MessageId, u64)| {
            self.is_at_most_once || self.consumer.connection_of(*id) == Some(*connection)
        };
        let ids = self.delivery.borrow_mut().settle(is_current);
        if !ids.is_empty() {
            // An error means that the topic is deleted, or that the consumer has ended, which receiving reports.
            ids.into_iter().for_each(|id| _ = self.consumer.acknowledge(id));
            self.consumer.flush_acknowledgements();
        }
    }

    async fn perform(&self, task: Task<Record>, sink: &mut dyn Sink, dead_letters: &mut DeadLetterTopic) {
        let limit = sink.batching().timeout;
        let late = |_| Err(Error::Unavailable(format!("the target has not answered within {limit:?}")));
        let outcome: Result<Vec<Rejection>, Error> = match &task {
            Task::Connect => {
                timeout(limit, async { sink.connect().await.map(|()| Vec::new()) }).await.unwrap_or_else(late)
            }
            Task::Write(records) => timeout(limit, sink.write(records)).await.unwrap_or_else(late),
            Task::DeadLetter(record, reason) => {
                let published = dead_letters.publish(record.original(), self.status.clean(reason)).await;
                published.map(|()| Vec::new()).map_err(|error| Error::Unavailable(chain(&error)))
            }
        };
        match (&task, &outcome) {
            // An error stays in the status until the records that have met it are written.
            (Task::Connect, Ok(_)) if self.delivery.borrow().has_records() => {}
            (Task::Connect, Ok(_)) | (Task::Write(_), Err(Error::Rejected(_))) => self.status.available(),
            (Task::Write(records), Ok(rejected)) => {
                self.status.stats.lock().processed(records.len().saturating_sub(rejected.len()));
                self.status.available();
            }
            (Task::DeadLetter(record, reason), Ok(_)) => {
                self.status.warn(&dead_letters.notice(record, reason));
                self.status.available();
            }
            (_, Err(error)) => self.status.unavailable(&error.to_string()),
        }
        match outcome {
            Ok(rejected) => self.delivery.borrow_mut().succeeded(task, rejected),
            Err(error) => self.delivery.borrow_mut().failed(Instant::now(), task, error),
        }
    }
}

impl DeadLetterTopic {
    pub(super) fn new(client: &Client, name: TopicName, subscription: String) -> Self {
        let policy = DeadLetterPolicy {
            topic: Some(name.to_string()),
            initial_subscription: Some(DEAD_LETTER_SUBSCRIPTION.to_owned()),
            ..DeadLetterPolicy::default()
        };
        let letters = DeadLetters::new(client.clone(), &subscription, policy);
        DeadLetterTopic { client: client.clone(), name, subscription, letters }
    }

    pub(super) fn notice(&self, record: &Record, reason: &str) -> String {
        let (id, from, to) = (record.message.id(), record.message.topic(), &self.name);
        format!("message {id} of {from} has been moved to {to}: {reason}")
    }

    pub(super) async fn publish(&mut self, message: &Message, reason: String) -> Result<(), DeadLetterError> {
        let mut message = message.clone();
        message.properties.retain(|(name, _)| name != REASON_PROPERTY);
        message.properties.push((REASON_PROPERTY.to_owned(), reason));
        match self.letters.publish(&message).await {
            // The topic has the schema of another input. The bytes are worth more than their schema.
            Err(DeadLetterError::Open(error)) if error.code() == Some(ServerError::IncompatibleSchema) => {
                let options = ProducerOptions {
                    batching: None,
                    chunk_bytes: Some(usize::MAX),
                    initial_subscription: Some(DEAD_LETTER_SUBSCRIPTION.to_owned()),
                    ..ProducerOptions::default()
                };
                let producer = self.client.producer(self.name.as_str(), options).await?;
                producer.send(letter(&message, &self.subscription)).await?;
                Ok(())
            }
            other => other,
        }
    }
}

/// Returns whether `name` is that of `topic`, or of one of its partitions.
pub(super) fn is_part_of(name: &str, topic: &TopicName) -> bool {
    name.strip_prefix(topic.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with("-partition-"))
}

fn origin(message: &Message) -> (MessageId, u64) {
    (message.id(), message.connection())
}

impl Item for Record {
    type Origin = (MessageId, u64);
    type Id = MessageId;

    fn origin(&self) -> Self::Origin {
        origin(&self.message)
    }

    fn bytes(&self) -> usize {
        let size = |message: &Message| {
            let properties: usize = message.properties.iter().map(|(name, value)| name.len() + value.len()).sum();
            message.payload.len() + message.key.as_ref().map_or(0, String::len) + properties
        };
        size(&self.message) + self.transformed.as_ref().map_or(0, |transformed| size(&transformed.0))
    }

    fn defect(&self) -> Option<&str> {
        self.defect.as_deref()
    }
}
