//! Consumers: one [`core`](self) for each topic or partition, and the shell that keeps it subscribed.

mod acks;
mod chunks;
mod core;
mod part;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use prost::Message as _;
use pulsar_proto::proto::MessageIdData;
use pulsar_proto::proto::command_subscribe::SubType;
use pulsar_proto::{MessageId as Id, TopicName};
use rand::Rng;
use tokio::sync::Notify;

use self::acks::Grouping;
use self::core::Rules;
use self::part::{Part, Subscribing};
use crate::client::{Client, random};
use crate::error::{AckError, OpenError, ReceiveError, RequestError};
use crate::message::{Message, MessageId};

pub(crate) use self::core::Start;

/// Who gets what on a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SubscriptionType {
    #[default]
    Exclusive,
    Shared,
    Failover,
    KeyShared,
}

impl SubscriptionType {
    fn is_shared(self) -> bool {
        matches!(self, SubscriptionType::Shared | SubscriptionType::KeyShared)
    }

    fn on_wire(self) -> SubType {
        match self {
            SubscriptionType::Exclusive => SubType::Exclusive,
            SubscriptionType::Shared => SubType::Shared,
            SubscriptionType::Failover => SubType::Failover,
            SubscriptionType::KeyShared => SubType::KeyShared,
        }
    }
}

/// Where a subscription begins that does not exist yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum InitialPosition {
    /// Behind what there is.
    #[default]
    Latest,
    Earliest,
}

/// Whether the server remembers the subscription without its consumers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    #[default]
    Durable,
    NonDurable,
}

/// How a consumer receives.
#[derive(Debug, Clone)]
pub struct ConsumerOptions {
    pub subscription_type: SubscriptionType,
    pub initial_position: InitialPosition,
    pub durability: Durability,
    /// `None`: five random letters.
    pub name: Option<String>,
    /// On shared subscriptions lower ones are served first.
    pub priority: i32,
    /// Messages of each partition that may be on their way or wait here. At least 1.
    pub receiver_queue: u32,
    /// The same for all partitions together; each gets an equal share, but at least 1.
    pub receiver_queue_of_all: u32,
    /// Acknowledgements wait for others so long; zero: none waits.
    pub ack_delay: Duration,
    /// Tell the server about acknowledged parts of batches.
    pub batch_index_ack: bool,
    /// When the server is told of a negative acknowledgement.
    pub redelivery_delay: Duration,
    /// Of each key only the last message, where the server has compacted the topic.
    pub read_compacted: bool,
}

impl Default for ConsumerOptions {
    fn default() -> Self {
        ConsumerOptions {
            subscription_type: SubscriptionType::default(),
            initial_position: InitialPosition::default(),
            durability: Durability::default(),
            name: None,
            priority: 0,
            receiver_queue: 1000,
            receiver_queue_of_all: 50_000,
            ack_delay: Duration::from_millis(100),
            batch_index_ack: false,
            redelivery_delay: Duration::from_secs(60),
            read_compacted: false,
        }
    }
}

/// What the server has confirmed of an acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acknowledged {
    /// The message does not come again on this subscription.
    Stored,
    /// Only what was acknowledged before. Servers know entries: of this one, other messages are not acknowledged yet, or it was given
    /// back in the meantime and comes again.
    WithItsBatch,
}

/// Receives from one or several topics. Dropping it closes it without waiting; acknowledgements in a group may be lost then,
/// and their messages come again.
pub struct Consumer {
    parts: Vec<Arc<Part>>,
    arrived: Arc<Notify>,
    /// Which part is asked first.
    turn: AtomicUsize,
    is_shared: bool,
}

impl Consumer {
    pub(crate) async fn open(
        client: &Client,
        topics: &[String],
        subscription: &str,
        options: ConsumerOptions,
        start: Option<Start>,
    ) -> Result<Self, OpenError> {
        let mut names = Vec::new();
        for topic in topics {
            let name = TopicName::parse(topic)?;
            let partitions = match name.is_partition() {
                true => 0,
                false => client.retry("find topic", topic, || client.partitions(name.as_str())).await?,
            };
            match partitions {
                0 => names.push(name),
                count => names.extend((0..count).map(|index| name.partition(index))),
            }
        }
        let count = u32::try_from(names.len()).unwrap_or(u32::MAX);
        if count == 0 {
            return Err(OpenError::NoTopic);
        }
        let start = start.or(match (options.durability, options.initial_position) {
            (Durability::Durable, _) => None,
            (Durability::NonDurable, InitialPosition::Latest) => Some(Start { id: Id::LATEST, inclusive: false }),
            (Durability::NonDurable, InitialPosition::Earliest) => Some(Start { id: Id::EARLIEST, inclusive: false }),
        });
        let subscribing = Subscribing {
            subscription: subscription.to_owned(),
            subscription_type: options.subscription_type,
            initial_position: options.initial_position,
            consumer_name: options.name.clone().unwrap_or_else(random_name),
            priority: options.priority,
            read_compacted: options.read_compacted,
        };
        let arrived = Arc::new(Notify::new());
        let is_shared = options.subscription_type.is_shared();
        // From here on a failure drops, and thereby closes, those that are open already.
        let mut consumer =
            Consumer { parts: Vec::new(), arrived: arrived.clone(), turn: AtomicUsize::new(0), is_shared };
        let share = (options.receiver_queue_of_all / count).max(1);
        for (topic, part) in names.into_iter().zip(0..) {
            let rules = Rules {
                topic: topic.as_str().into(),
                part,
                receiver_queue: options.receiver_queue.clamp(1, share),
                grouping: Grouping { delay: options.ack_delay, batch_index: options.batch_index_ack },
                redelivery_delay: options.redelivery_delay,
                is_shared,
                max_message_bytes: LARGEST_PAYLOAD_BYTES,
            };
            consumer.parts.push(Part::open(client, rules, start, subscribing.clone(), arrived.clone()).await?);
        }
        Ok(consumer)
    }

    /// The last message that the server would give to this consumer now, of its first topic; entry -1: there is none.
    ///
    /// # Errors
    /// [`RequestError`]: ask again.
    pub async fn last_message_id(&self) -> Result<Id, RequestError> {
        match self.parts.first() {
            Some(part) => part.last_message_id().await,
            None => Ok(Id::EARLIEST),
        }
    }

    /// The full names of what is subscribed to, partitions one by one.
    pub fn topics(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().map(|part| part.topic())
    }

    /// Waits for the next message. Nothing is lost when the future is dropped.
    ///
    /// # Errors
    /// [`ReceiveError::Unreadable`] is about one message; after the others there is nothing more.
    pub async fn receive(&self) -> Result<Message, ReceiveError> {
        loop {
            if let Some(received) = self.try_receive() {
                return received;
            }
            // Registered before the second look, so that what arrives in between is not missed.
            let arrived = self.arrived.notified();
            if let Some(received) = self.try_receive() {
                return received;
            }
            arrived.await;
        }
    }

    /// The next message, if one is here already.
    pub fn try_receive(&self) -> Option<Result<Message, ReceiveError>> {
        let count = self.parts.len();
        let first = self.turn.load(Ordering::Relaxed);
        for index in first..first + count {
            if let Some(received) = self.parts[index % count].next() {
                // The next look is at the next part: none of them starves.
                self.turn.store((index + 1) % count, Ordering::Relaxed);
                return Some(received);
            }
        }
        None
    }

    /// Acknowledges a message. The server is told with the next group.
    ///
    /// # Errors
    /// [`AckError::Closed`], [`AckError::OtherTopic`].
    pub fn acknowledge(&self, id: MessageId) -> Result<(), AckError> {
        self.part(id)?.acknowledge(id)
    }

    /// Acknowledges a message (and what waits in the group) and waits for the server's word that it is stored.
    ///
    /// # Errors
    /// [`AckError::Request`]: it may or may not be stored; the message may come again.
    pub async fn acknowledge_confirmed(&self, id: MessageId) -> Result<Acknowledged, AckError> {
        self.part(id)?.acknowledge_confirmed(id).await
    }

    /// Acknowledges a message and everything before it in its partition. The server is told with the next group.
    ///
    /// # Errors
    /// [`AckError::NotCumulative`] on shared and key_shared subscriptions; [`AckError::Closed`], [`AckError::OtherTopic`].
    pub fn acknowledge_cumulative(&self, id: MessageId) -> Result<(), AckError> {
        if self.is_shared {
            return Err(AckError::NotCumulative);
        }
        self.part(id)?.acknowledge_cumulative(id)
    }

    /// The same, and waits for the server's word that it is stored.
    ///
    /// # Errors
    /// [`AckError::NotCumulative`]; [`AckError::Request`]: it may or may not be stored; the messages may come again.
    pub async fn acknowledge_cumulative_confirmed(&self, id: MessageId) -> Result<Acknowledged, AckError> {
        if self.is_shared {
            return Err(AckError::NotCumulative);
        }
        self.part(id)?.acknowledge_cumulative_confirmed(id).await
    }

    /// Gives a message, with its whole batch, back: it comes again after the redelivery delay.
    ///
    /// # Errors
    /// [`AckError::Closed`], [`AckError::OtherTopic`].
    pub fn negative_acknowledge(&self, id: MessageId) -> Result<(), AckError> {
        self.part(id)?.negative_acknowledge(id)
    }

    /// The message whose [`MessageId::to_bytes`] these are, perhaps of an earlier consumer; `None`: not one of this consumer's, or it has
    /// several topics.
    pub fn message_id(&self, bytes: &[u8]) -> Option<MessageId> {
        let data = MessageIdData::decode(bytes).ok()?;
        let id = Id::from(&data);
        let names = self.topics().map(|name| TopicName::parse(name).ok()).collect::<Option<Vec<_>>>()?;
        let is_one_topic = names.windows(2).all(|pair| pair[0].partitioned_topic() == pair[1].partitioned_topic());
        let wanted = u32::try_from(id.partition).ok();
        let part = names.iter().position(|name| name.partition_index() == wanted).filter(|_| is_one_topic)?;
        let batch_size = u32::try_from(data.batch_size()).unwrap_or(0);
        Some(MessageId { id, batch_size, part: u32::try_from(part).ok()? })
    }

    /// Whether all its topics were terminated and their last messages have come.
    pub fn has_ended(&self) -> bool {
        self.parts.iter().all(|part| part.has_ended())
    }

    /// Gives everything that is not acknowledged back: it comes again, at once.
    pub fn redeliver_unacknowledged(&self) {
        self.parts.iter().for_each(|part| part.redeliver_all());
    }

    /// Removes the subscription and closes.
    ///
    /// # Errors
    /// [`AckError::Request`]: for example other consumers are still connected.
    pub async fn unsubscribe(self) -> Result<(), AckError> {
        self.unsubscribe_all().await
    }

    /// The same for whoever still needs the consumer, which receives nothing more.
    ///
    /// # Errors
    /// As [`unsubscribe`](Self::unsubscribe).
    pub async fn unsubscribe_all(&self) -> Result<(), AckError> {
        for part in &self.parts {
            part.unsubscribe().await?;
        }
        Ok(())
    }

    /// Sends what is owed and closes.
    pub async fn close(self) {
        for part in &self.parts {
            part.close().await;
        }
    }

    fn part(&self, id: MessageId) -> Result<&Arc<Part>, AckError> {
        self.parts.get(id.part as usize).ok_or(AckError::OtherTopic)
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.parts.iter().for_each(|part| part.abandon());
    }
}

/// What a compressed payload may become; a stranger chose its size.
const LARGEST_PAYLOAD_BYTES: usize = 128 << 20;

pub(crate) fn random_name() -> String {
    let mut random = random();
    (0..5).map(|_| char::from(random.random_range(b'a'..=b'z'))).collect()
}
