//! Producers. Each partition has one state machine and one driver that keeps it connected.

mod block;
mod driver;
mod routing;
mod state_machine;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pulsar_proto::proto::{CompressionType, ProducerAccessMode, Schema};
use pulsar_proto::{MessageId as Id, TopicName};
use rand::RngExt;
use tokio::sync::futures::Notified;
use tokio::sync::oneshot;

use self::driver::PartitionProducer;
use self::routing::Router;
use self::state_machine::{PartitionConfig, PushError};
use crate::client::{Client, random};
use crate::error::{OpenError, SendError};
use crate::message::OutgoingMessage;

pub use self::routing::{Hashing, Routing};
pub use self::state_machine::Batching;

/// The settings of a [`Producer`].
#[derive(Clone)]
pub struct ProducerOptions {
    /// The producer name, which must be unique on a topic. If it is `None`, the server assigns one.
    pub name: Option<String>,
    /// Whether other producers may use the topic. `WaitForExclusive` waits at most for the operation timeout. An
    /// exclusive producer whose topic another one has taken in the meantime does not reconnect.
    pub access_mode: ProducerAccessMode,
    /// The batching limits, or `None` to send every message as its own entry.
    pub batching: Option<Batching>,
    pub compression: CompressionType,
    pub routing: Routing,
    pub hashing: Hashing,
    /// The maximum number of pending (unconfirmed) messages per partition, at least 1. Sending waits while the limit is
    /// reached.
    pub max_pending_messages: usize,
    /// The maximum payload bytes of pending messages across all partitions. Each partition gets an equal share, but
    /// always accepts one message of any size.
    pub max_pending_bytes: usize,
    /// How long to wait for a receipt, or `None` for no timeout.
    pub send_timeout: Option<Duration>,
    /// The schema to register with the topic, which the server may reject. `None` means raw bytes.
    pub schema: Option<Schema>,
    /// If set, a message that is larger than this many bytes after compression, or than the server's limit, is split
    /// into chunks. Non-persistent topics get no chunks.
    pub chunk_bytes: Option<usize>,
    /// Whether a batch ends when the key changes. Key_shared subscriptions route a batch by its first key.
    pub one_key_per_batch: bool,
    /// Metadata that the topic's statistics show for the producer.
    pub properties: Vec<(String, String)>,
    /// A subscription that is created with the producer unless it exists.
    pub initial_subscription: Option<String>,
    /// A callback for every send outcome, in order for each partition. It runs on the task that learns the outcome, so
    /// it must not block and must not call the producer.
    pub on_receipt: Option<Arc<OnReceipt>>,
}

/// The callback type of [`ProducerOptions::on_receipt`].
pub type OnReceipt = dyn Fn(&Receipt) + Send + Sync;

impl Default for ProducerOptions {
    fn default() -> Self {
        ProducerOptions {
            name: None,
            access_mode: ProducerAccessMode::Shared,
            batching: Some(Batching::default()),
            compression: CompressionType::None,
            routing: Routing::default(),
            hashing: Hashing::default(),
            max_pending_messages: 1000,
            max_pending_bytes: 64 << 20,
            send_timeout: Some(Duration::from_secs(30)),
            schema: None,
            chunk_bytes: None,
            one_key_per_batch: false,
            properties: Vec::new(),
            initial_subscription: None,
            on_receipt: None,
        }
    }
}

/// The outcome of consecutive messages of one partition.
#[derive(Debug, Clone)]
pub struct Receipt {
    /// The partition index, or 0 for a non-partitioned topic.
    pub partition: u32,
    pub first_sequence_id: u64,
    pub messages: u32,
    /// The total payload size of the messages.
    pub bytes: usize,
    /// The tags of the messages that have one, in order. Each tag is paired with the number of consecutive messages
    /// that carry it.
    pub tags: Vec<(u64, u32)>,
    /// The id of the entry that holds the messages, which the server reports as stored durably, or the error.
    pub outcome: Result<Id, SendError>,
}

/// Sends messages to one topic. Dropping a producer abandons its pending messages; [`close`](Self::close) flushes them
/// first.
pub struct Producer {
    partitions: Vec<Arc<PartitionProducer>>,
    router: Mutex<Router>,
}

impl Producer {
    pub(crate) async fn open(client: &Client, topic: &str, options: ProducerOptions) -> Result<Self, OpenError> {
        let name = TopicName::parse(topic)?;
        let partitions = match name.is_partition() {
            true => 0,
            false => client.retry("find topic", topic, || client.partitions(name.as_str())).await?,
        };
        let topics: Vec<TopicName> = match partitions {
            0 => vec![name],
            count => (0..count).map(|index| name.partition(index)).collect(),
        };
        let messages_per_turn = options.batching.map_or(1, |batching| batching.max_messages);
        let router = Router::new(options.routing, partitions, random().random(), messages_per_turn)
            .with_hashing(options.hashing);
        // From here on, a failure drops `producer`, which closes the partitions that are already open.
        let mut producer = Producer { partitions: Vec::new(), router: Mutex::new(router) };
        let max_pending_bytes = options.max_pending_bytes / topics.len().max(1);
        for (index, topic) in topics.into_iter().enumerate() {
            let config = PartitionConfig {
                producer_id: client.new_id(),
                partition: topic.partition_index().map_or(-1, |index| i32::try_from(index).unwrap_or(-1)),
                batching: options.batching,
                compression: options.compression,
                max_pending_messages: options.max_pending_messages.max(1),
                max_pending_bytes,
                send_timeout: options.send_timeout,
                chunk_bytes: options.chunk_bytes.filter(|_| topic.is_persistent()),
                one_key_per_batch: options.one_key_per_batch,
            };
            let part = PartitionProducer::open(client, topic, index as u32, config, &options).await?;
            producer.partitions.push(part);
        }
        Ok(producer)
    }

    /// Returns the name under which the server knows the producer of the first partition.
    pub fn name(&self) -> String {
        self.partitions.first().map(|part| part.name()).unwrap_or_default()
    }

    /// Returns the number of partitions, or 1 for a non-partitioned topic.
    pub fn partitions(&self) -> usize {
        self.partitions.len()
    }

    /// Queues a message and returns its sequence id. Waits while the pending queue is full.
    ///
    /// The outcome is reported to [`ProducerOptions::on_receipt`].
    /// # Errors
    /// [`SendError::Closed`], [`SendError::Ended`] or [`SendError::TooLarge`]; the message was not sent.
    pub async fn queue(&self, message: impl Into<OutgoingMessage>) -> Result<u64, SendError> {
        let message = message.into();
        self.push(self.partition_for(message.key.as_deref()), message, None).await
    }

    /// Sends a message and waits for the server's receipt, which confirms that it is stored durably.
    ///
    /// # Errors
    /// [`SendError`]. Only some variants mean that the message was not stored; for the others the outcome is unknown.
    pub async fn send(&self, message: impl Into<OutgoingMessage>) -> Result<Id, SendError> {
        let (waiter, outcome) = oneshot::channel();
        let message = message.into();
        self.push(self.partition_for(message.key.as_deref()), message, Some(waiter)).await?;
        outcome.await.unwrap_or(Err(SendError::Closed))
    }

    /// Returns the index of the partition for the next message with this key.
    pub fn partition_for(&self, key: Option<&str>) -> usize {
        if self.partitions.len() == 1 { 0 } else { self.router.lock().partition(key) as usize }
    }

    /// Returns the sequence id of a partition's next message. With deduplication, that of a new producer follows the
    /// last one that the broker has stored under its name.
    pub fn next_sequence_id(&self, partition: usize) -> u64 {
        self.partitions[partition].next_sequence_id()
    }

    /// Sends `messages` as one entry with a sequence id of the caller's choice, so that a broker with deduplication
    /// stores all of them once or none. The caller limits how much is pending. Of the settings that keep a message from
    /// being batched, only null values and binary keys apply.
    ///
    /// # Errors
    /// As [`queue`](Self::queue).
    /// # Panics
    /// If there is no message, or `sequence_id` is below [`next_sequence_id`](Self::next_sequence_id).
    pub fn queue_entry(
        &self,
        partition: usize,
        sequence_id: u64,
        messages: Vec<OutgoingMessage>,
    ) -> Result<(), SendError> {
        self.partitions[partition].push_entry(sequence_id, messages)
    }

    pub(crate) fn topic_of(&self, partition: usize) -> &str {
        self.partitions[partition].topic()
    }

    pub(crate) async fn push(
        &self,
        partition: usize,
        mut message: OutgoingMessage,
        mut waiter: Option<oneshot::Sender<Result<Id, SendError>>>,
    ) -> Result<u64, SendError> {
        let part = &self.partitions[partition];
        let mut capacity_freed = None;
        loop {
            match part.push(message, waiter) {
                Ok(pushed) => {
                    if pushed.should_yield {
                        tokio::task::yield_now().await;
                    }
                    return Ok(pushed.sequence_id);
                }
                Err(PushError::Error(error)) => return Err(error),
                Err(PushError::Full(back)) => (message, waiter) = *back,
            }
            self.router.lock().end_turn();
            if let Some(capacity_freed) = capacity_freed.take() {
                let capacity_freed: Notified<'_> = capacity_freed;
                capacity_freed.await;
            }
            // Register before trying again, so that capacity freed in between is not missed.
            capacity_freed = Some(part.capacity_freed());
        }
    }

    /// Sends all open batches without waiting for receipts.
    pub fn end_batches(&self) {
        self.partitions.iter().for_each(|part| part.end_batch());
    }

    /// Sends all open batches and waits until every message queued so far has an outcome.
    pub async fn flush(&self) {
        for part in &self.partitions {
            part.flush().await;
        }
    }

    /// Flushes the pending messages and closes the producer.
    pub async fn close(self) {
        self.flush().await;
        for part in &self.partitions {
            part.close().await;
        }
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.partitions.iter().for_each(|part| part.abandon());
    }
}
