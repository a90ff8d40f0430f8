//! Producers: one [`core`](self) for each partition, and the shell that keeps it connected.

mod block;
mod core;
mod part;
mod routing;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use pulsar_proto::proto::{CompressionType, Schema};
use pulsar_proto::{MessageId as Id, TopicName};
use rand::Rng;
use tokio::sync::futures::Notified;
use tokio::sync::oneshot;

use self::core::{Refused, Rules};
use self::part::Part;
use self::routing::Router;
use crate::client::{Client, random};
use crate::error::{OpenError, SendError};
use crate::message::OutgoingMessage;

pub use self::core::Batching;
pub use self::routing::Routing;

/// How a producer sends.
#[derive(Clone)]
pub struct ProducerOptions {
    /// `None`: the server gives one. Must be unique on a topic.
    pub name: Option<String>,
    /// `None`: every message is an entry of its own.
    pub batching: Option<Batching>,
    pub compression: CompressionType,
    pub routing: Routing,
    /// Messages without an outcome, on each partition; beyond it, sending waits. At least 1.
    pub max_pending_messages: usize,
    /// Payload bytes without an outcome, of all partitions together; each has an equal share, and takes one message however
    /// large.
    pub max_pending_bytes: usize,
    /// `None`: wait for ever.
    pub send_timeout: Option<Duration>,
    /// Registered with the topic, or refused by the server; `None`: bytes.
    pub schema: Option<Schema>,
    /// Told every outcome, in order for each partition, from the task that learned of it: must return at once and must not
    /// call the producer.
    pub on_receipt: Option<Arc<OnReceipt>>,
}

/// Hears outcomes.
pub type OnReceipt = dyn Fn(&Receipt) + Send + Sync;

impl Default for ProducerOptions {
    fn default() -> Self {
        ProducerOptions {
            name: None,
            batching: Some(Batching::default()),
            compression: CompressionType::None,
            routing: Routing::default(),
            max_pending_messages: 1000,
            max_pending_bytes: 64 << 20,
            send_timeout: Some(Duration::from_secs(30)),
            schema: None,
            on_receipt: None,
        }
    }
}

/// The outcome of consecutive messages of one partition.
#[derive(Debug, Clone)]
pub struct Receipt {
    /// Index of the partition; 0 for a topic without partitions.
    pub partition: u32,
    pub first_sequence_id: u64,
    pub messages: u32,
    /// Of their payloads.
    pub bytes: usize,
    /// Of the messages that bear one, in order, each with the number of consecutive messages that bear it.
    pub tags: Vec<(u64, u32)>,
    /// The entry that they share; stored durably, says the server.
    pub outcome: Result<Id, SendError>,
}

/// Sends to one topic. Dropping it sends nothing more; [`close`](Self::close) keeps what it holds.
pub struct Producer {
    parts: Vec<Arc<Part>>,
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
        let turn_messages = options.batching.map_or(1, |batching| batching.max_messages);
        let router = Router::new(options.routing, partitions, random().random(), turn_messages);
        // From here on a failure drops, and thereby closes, those that are open already.
        let mut producer = Producer { parts: Vec::new(), router: Mutex::new(router) };
        let max_pending_bytes = options.max_pending_bytes / topics.len().max(1);
        for (index, topic) in topics.into_iter().enumerate() {
            let rules = Rules {
                producer_id: client.new_id(),
                partition: topic.partition_index().map_or(-1, |index| i32::try_from(index).unwrap_or(-1)),
                batching: options.batching,
                compression: options.compression,
                max_pending_messages: options.max_pending_messages.max(1),
                max_pending_bytes,
                send_timeout: options.send_timeout,
            };
            let part = Part::open(client, topic, index as u32, rules, &options).await?;
            producer.parts.push(part);
        }
        Ok(producer)
    }

    /// The name that the server knows; of the first partition.
    pub fn name(&self) -> String {
        self.parts.first().map(|part| part.name()).unwrap_or_default()
    }

    /// 1 for a topic without partitions.
    pub fn partitions(&self) -> usize {
        self.parts.len()
    }

    /// Queues a message and returns its sequence id. Waits while there is no room.
    ///
    /// The outcome goes to [`ProducerOptions::on_receipt`].
    /// # Errors
    /// [`SendError::Closed`], [`SendError::Ended`], [`SendError::TooLarge`]: not sent.
    pub async fn queue(&self, message: impl Into<OutgoingMessage>) -> Result<u64, SendError> {
        self.push(message.into(), None).await
    }

    /// Sends a message and waits for its receipt: on return it is stored durably, says the server.
    ///
    /// # Errors
    /// [`SendError`]: only some of them mean that it was not stored.
    pub async fn send(&self, message: impl Into<OutgoingMessage>) -> Result<Id, SendError> {
        let (waiter, outcome) = oneshot::channel();
        self.push(message.into(), Some(waiter)).await?;
        outcome.await.unwrap_or(Err(SendError::Closed))
    }

    async fn push(
        &self,
        mut message: OutgoingMessage,
        mut waiter: Option<oneshot::Sender<Result<Id, SendError>>>,
    ) -> Result<u64, SendError> {
        let part = match &self.parts[..] {
            [only] => only,
            all => &all[self.router.lock().partition(message.key.as_deref()) as usize],
        };
        let mut room = None;
        loop {
            match part.push(message, waiter) {
                Ok(pushed) => {
                    if pushed.let_others_run {
                        tokio::task::yield_now().await;
                    }
                    return Ok(pushed.sequence_id);
                }
                Err(Refused::Error(error)) => return Err(error),
                Err(Refused::Full(back)) => (message, waiter) = *back,
            }
            self.router.lock().end_turn();
            if let Some(room) = room.take() {
                let room: Notified<'_> = room;
                room.await;
            }
            // Registered before the next look, so that room made in between is not missed.
            room = Some(part.room());
        }
    }

    /// Sends what waits in batches, without waiting for receipts.
    pub fn end_batches(&self) {
        self.parts.iter().for_each(|part| part.end_batch());
    }

    /// Sends what waits in batches and waits until everything queued before has its outcome.
    pub async fn flush(&self) {
        for part in &self.parts {
            part.flush().await;
        }
    }

    /// Flushes and closes.
    pub async fn close(self) {
        self.flush().await;
        for part in &self.parts {
            part.close().await;
        }
    }
}

impl Drop for Producer {
    fn drop(&mut self) {
        self.parts.iter().for_each(|part| part.abandon());
    }
}
