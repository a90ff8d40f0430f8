//! Consumers. Each topic or partition has one state machine and one driver that keeps it subscribed.

mod acks;
mod chunks;
mod demand;
mod discovery;
mod driver;
mod opening;
mod state_machine;

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use prost::Message as _;
use pulsar_proto::proto::command_subscribe::SubType;
use pulsar_proto::proto::{MessageIdData, Schema, ServerError};
use pulsar_proto::{MessageId as Id, TopicName};
use rand::RngExt;
use runtime::TaskKind;
use tokio::sync::Notify;

use self::discovery::{Discovered, Discovery};
use self::driver::PartitionConsumer;
use self::opening::{Opener, Origin};
use crate::client::{Client, random};
use crate::error::{AckError, OpenError, ReceiveError, RequestError};
use crate::memory::MemoryAccount;
use crate::message::{Message, MessageId};
use crate::time::now;

pub use self::discovery::{PatternError, TopicPattern, Topics};
pub use self::opening::Share;
pub(crate) use self::state_machine::Start;

/// The subscription type, which determines how messages are distributed among consumers.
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

/// The position at which a new subscription starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum InitialPosition {
    /// After the last existing message.
    #[default]
    Latest,
    Earliest,
}

/// Whether the server keeps the subscription when it has no consumers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    #[default]
    Durable,
    NonDurable,
}

/// What a consumer does with an encrypted entry. This client cannot decrypt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum OnEncrypted {
    /// Report [`ReceiveError::Unreadable`] and leave the entry unacknowledged.
    #[default]
    Fail,
    /// Acknowledge the entry without delivering it.
    Discard,
    /// Deliver the whole entry as one message, with its [`Message::encryption`].
    Deliver,
}

/// The position to which [`Consumer::seek`] moves a subscription.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeekTarget {
    Earliest,
    /// After the last existing message.
    Latest,
    /// At this message, in the partition that the id names. A durable subscription restarts at the beginning of the
    /// message's batch.
    Message(Id),
    /// At the first message that was published at or after this time, in Unix milliseconds.
    PublishTime(u64),
}

/// The settings of a [`Consumer`].
#[derive(Debug, Clone)]
pub struct ConsumerOptions {
    pub subscription_type: SubscriptionType,
    pub initial_position: InitialPosition,
    pub durability: Durability,
    /// The consumer name, or `None` for five random letters.
    pub name: Option<String>,
    /// The priority level. On shared subscriptions, consumers with a lower value are served first.
    pub priority: i32,
    /// The maximum number of messages per partition that are in flight or buffered in the client. At least 1.
    pub receiver_queue: u32,
    /// The limit on in-flight and buffered messages across all partitions. Each partition gets an equal share, but at
    /// least 1.
    pub total_receiver_queue: u32,
    /// If set, messages are requested only when the application waits for one, and only as many as fit into about this
    /// many bytes at the size of the latest ones.
    pub receiver_queue_bytes: Option<usize>,
    /// Whether no messages are requested before the first attempt to receive one.
    pub defers_prefetch: bool,
    /// How long acknowledgements are grouped before they are sent. Zero sends each one immediately.
    pub ack_delay: Duration,
    /// Whether to acknowledge individual messages of a batch to the server (batch index acknowledgement).
    pub batch_index_ack: bool,
    /// The delay before a negative acknowledgement is sent to the server.
    pub redelivery_delay: Duration,
    /// Whether to read only the latest message of each key from the compacted part of the topic.
    pub read_compacted: bool,
    pub on_encrypted: OnEncrypted,
    /// The schema that the consumer expects, which the server may reject. `None` accepts any.
    pub schema: Option<Schema>,
    /// Metadata that the topic's statistics show for the consumer.
    pub properties: Vec<(String, String)>,
    /// If set, the consumer subscribes only to this part of its topics and partitions, which may be empty.
    pub share: Option<Share>,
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
            total_receiver_queue: 50_000,
            receiver_queue_bytes: None,
            defers_prefetch: false,
            ack_delay: Duration::from_millis(100),
            batch_index_ack: false,
            redelivery_delay: Duration::from_secs(60),
            read_compacted: false,
            on_encrypted: OnEncrypted::default(),
            schema: None,
            properties: Vec::new(),
            share: None,
        }
    }
}

/// The result of a confirmed acknowledgement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acknowledged {
    /// The acknowledgement is stored, and the message will not be redelivered on this subscription.
    Stored,
    /// Only earlier acknowledgements are stored. The server tracks whole entries, and either other messages of this
    /// batch are still unacknowledged or the entry has since been scheduled for redelivery.
    WithItsBatch,
}

/// Receives messages from one or more topics. Dropping a consumer closes it without waiting, so grouped
/// acknowledgements may be lost and their messages redelivered.
pub struct Consumer {
    /// The topics and partitions that were opened by name. Each is at the index of its number.
    partitions: Vec<Arc<PartitionConsumer>>,
    /// The others, if the consumer looks for them.
    discovered: Option<Arc<Discovered>>,
    operation_timeout: Duration,
    /// Notified when any partition has a message or an error to deliver.
    arrived: Arc<Notify>,
    /// The index of the partition that is polled first.
    next_partition: AtomicUsize,
    is_shared: bool,
    memory: Option<MemoryAccount>,
}

impl Consumer {
    pub(crate) async fn open(
        client: &Client,
        topics: &[String],
        subscription: &str,
        options: ConsumerOptions,
        start: Option<Start>,
    ) -> Result<Self, OpenError> {
        if topics.is_empty() {
            return Err(OpenError::NoTopic);
        }
        Ok(Self::open_named(client, topics, subscription, options, start).await?.0)
    }

    pub(crate) async fn open_all(
        client: &Client,
        topics: Topics,
        subscription: &str,
        options: ConsumerOptions,
    ) -> Result<Self, OpenError> {
        if topics.names.is_empty() && topics.patterns.is_empty() {
            return Err(OpenError::NoTopic);
        }
        let (mut consumer, opener, named) =
            Self::open_named(client, &topics.names, subscription, options, None).await?;
        let discovered = consumer.discovered.insert(Arc::default()).clone();
        let mut discovery = Discovery { opener, topics, named, discovered };
        discovery.round(true).await?;
        runtime::spawn(TaskKind::Job("topic discovery"), discovery.run());
        Ok(consumer)
    }

    async fn open_named(
        client: &Client,
        topics: &[String],
        subscription: &str,
        options: ConsumerOptions,
        start: Option<Start>,
    ) -> Result<(Self, Opener, Vec<TopicName>), OpenError> {
        let mut names = Vec::new();
        for topic in topics {
            let name = TopicName::parse(topic)?;
            let partitions = match name.is_partition() || name.is_segment() {
                true => 0,
                false => client.retry("find topic", topic, || client.partitions(name.as_str())).await?,
            };
            match partitions {
                0 => names.push(name),
                count => names.extend((0..count).map(|index| name.partition(index))),
            }
        }
        let is_shared = options.subscription_type.is_shared();
        let mut opener = Opener::new(client, subscription, options, start);
        names.retain(|name| opener.takes(name));
        // From here on, a failure drops `consumer`, which closes the partitions that are already open.
        let mut consumer = Consumer {
            partitions: Vec::new(),
            discovered: None,
            operation_timeout: client.operation_timeout(),
            arrived: opener.arrived.clone(),
            next_partition: AtomicUsize::new(0),
            is_shared,
            memory: client.memory().cloned(),
        };
        for topic in &names {
            consumer.partitions.push(opener.open(topic, names.len(), Origin::default()).await?);
        }
        Ok((consumer, opener, names))
    }

    /// Moves the subscription, for all its consumers. No message from before the call is delivered after it, and none of
    /// those should be acknowledged afterwards.
    ///
    /// # Errors
    /// [`RequestError`] if a request fails, in which case some partitions may have moved, or if a message id does not
    /// name exactly one of the consumer's partitions.
    pub async fn seek(&self, target: SeekTarget) -> Result<(), RequestError> {
        let mut partitions = self.all();
        if let SeekTarget::Message(id) = target
            && partitions.len() > 1
        {
            let index = u32::try_from(id.partition).ok();
            partitions.retain(|part| TopicName::parse(part.topic()).is_ok_and(|name| name.partition_index() == index));
            if partitions.len() != 1 {
                let message = format!("message id {id} does not name one of the consumer's partitions: seek by time");
                return Err(RequestError::Refused { code: ServerError::NotAllowedError, message });
            }
        }
        for part in partitions {
            let (address, deadline) = (part.topic().to_owned(), now().instant + self.operation_timeout);
            // The task goes on if the caller stops waiting.
            let seeking = runtime::spawn_with_result("seek", async move { part.seek(target, deadline).await });
            seeking.await.unwrap_or(Err(RequestError::Lost { address }))?;
        }
        Ok(())
    }

    /// Returns whether the server sends this consumer the messages of a topic or partition. That is not so while it is
    /// disconnected, or another consumer of a failover subscription is the active one.
    pub fn is_active(&self, topic: &str) -> bool {
        self.all().iter().any(|part| part.topic() == topic && part.is_active())
    }

    /// Returns the number of the connection on which the partition of `id` [is active](Self::is_active) now. If that is not
    /// a message's [`Message::connection`], the server delivers the message again unless it has been acknowledged. The
    /// number also changes when another consumer of a failover subscription has been active in between.
    pub fn connection_of(&self, id: MessageId) -> Option<u64> {
        self.partition_of(id).ok()?.active_turn()
    }

    /// Returns the id of the last message of this consumer's first topic that the server would currently deliver. The
    /// entry id is -1 if there is none.
    ///
    /// # Errors
    /// [`RequestError`] if the request fails; it can be retried.
    pub async fn last_message_id(&self) -> Result<Id, RequestError> {
        match self.partitions.first() {
            Some(part) => part.last_message_id().await,
            None => Ok(Id::EARLIEST),
        }
    }

    /// Returns the first topic or partition that was subscribed by name. There must be one.
    pub(crate) fn first(&self) -> &PartitionConsumer {
        &self.partitions[0]
    }

    /// Returns the full names of the topics that were subscribed by name, with each partition listed separately.
    pub fn topics(&self) -> impl Iterator<Item = &str> {
        self.partitions.iter().map(|part| part.topic())
    }

    /// Like [`topics`](Self::topics), but includes those that patterns match and partitions that were added.
    pub fn all_topics(&self) -> Vec<String> {
        self.all().iter().map(|part| part.topic().to_owned()).collect()
    }

    /// Waits for the next message. This method is cancellation safe.
    ///
    /// # Errors
    /// [`ReceiveError::Unreadable`] affects a single message. After any other error, no more messages arrive.
    pub async fn receive(&self) -> Result<Message, ReceiveError> {
        self.wait(|| self.try_receive()).await
    }

    /// Waits for the next message, and appends it and the rest of its batch to `messages`. This method is cancellation
    /// safe.
    ///
    /// # Errors
    /// As [`receive`](Self::receive). The messages before the corrupt part of a batch are appended nevertheless.
    pub async fn receive_entry(&self, messages: &mut Vec<Message>) -> Result<(), ReceiveError> {
        self.wait(|| self.try_receive_entry(messages)).await
    }

    async fn wait<T>(&self, mut attempt: impl FnMut() -> Option<T>) -> T {
        // Let the connection's task run now and then. Otherwise it could not ask for more messages until the receiver
        // queue is empty, and the server and the caller would take turns.
        tokio::task::coop::consume_budget().await;
        loop {
            if let Some(received) = attempt() {
                return received;
            }
            // Register before checking again, so that a message that arrives in between is not missed.
            let arrived = self.arrived.notified();
            if let Some(received) = attempt() {
                return received;
            }
            let missing = |memory| Some((memory, self.all().iter().find_map(|part| part.missing_memory())?));
            match self.memory.as_ref().and_then(missing) {
                // Both branches are cancel-safe.
                Some((memory, bytes)) => runtime::select! {
                    () = arrived => {}
                    received = MemoryAccount::with_room(memory, bytes, &mut attempt) => {
                        if let Some(received) = received {
                            return received;
                        }
                    }
                },
                None => arrived.await,
            }
        }
    }

    /// Returns the next message if one is already buffered.
    pub fn try_receive(&self) -> Option<Result<Message, ReceiveError>> {
        self.poll(PartitionConsumer::next)
    }

    /// Like [`receive_entry`](Self::receive_entry), but returns `None` unless a message is already buffered.
    pub fn try_receive_entry(&self, messages: &mut Vec<Message>) -> Option<Result<(), ReceiveError>> {
        self.poll(|part| part.next_entry(messages))
    }

    /// Returns what `take` gets from the first partition that has something.
    fn poll<T>(
        &self,
        mut take: impl FnMut(&PartitionConsumer) -> Option<Result<T, ReceiveError>>,
    ) -> Option<Result<T, ReceiveError>> {
        let discovered = self.discovered.as_ref().map(|discovered| discovered.partitions.read());
        let discovered = discovered.as_ref().map_or(&[][..], |partitions| partitions.as_slice());
        let (named, count) = (self.partitions.len(), self.partitions.len() + discovered.len());
        let first = self.next_partition.load(Ordering::Relaxed);
        for index in (first..first + count).map(|index| index % count) {
            let part = self.partitions.get(index).unwrap_or_else(|| &discovered[index - named]);
            let Some(received) = take(part).filter(|received| received.is_ok() || !part.is_deleted()) else { continue };
            // The next call starts at the next partition, so that no partition starves. Under a memory limit, only one
            // batch is unpacked at a time.
            let stays = self.memory.is_some() && part.is_within_batch();
            self.next_partition.store(index + usize::from(!stays), Ordering::Relaxed);
            return Some(received);
        }
        None
    }

    /// Acknowledges a message. The acknowledgement is sent with the next group.
    ///
    /// # Errors
    /// [`AckError::Closed`], [`AckError::OtherTopic`].
    pub fn acknowledge(&self, id: MessageId) -> Result<(), AckError> {
        self.partition_of(id)?.acknowledge(id)
    }

    /// Sends the current group of acknowledgements of each partition that is connected.
    pub fn flush_acknowledgements(&self) {
        self.all().iter().for_each(|part| part.flush_acknowledgements());
    }

    /// Acknowledges a message, flushes the current group, and waits for the server to confirm that it is stored.
    ///
    /// # Errors
    /// [`AckError::Request`] if the outcome is unknown; the message may be redelivered.
    pub async fn acknowledge_confirmed(&self, id: MessageId) -> Result<Acknowledged, AckError> {
        self.partition_of(id)?.acknowledge_confirmed(id).await
    }

    /// Acknowledges a message and all earlier messages of its partition. The acknowledgement is sent with the next
    /// group.
    ///
    /// # Errors
    /// [`AckError::NotCumulative`] on shared and key_shared subscriptions; [`AckError::Closed`], [`AckError::OtherTopic`].
    pub fn acknowledge_cumulative(&self, id: MessageId) -> Result<(), AckError> {
        if self.is_shared {
            return Err(AckError::NotCumulative);
        }
        self.partition_of(id)?.acknowledge_cumulative(id)
    }

    /// Acknowledges cumulatively and waits for the server to confirm that the acknowledgement is stored.
    ///
    /// # Errors
    /// [`AckError::NotCumulative`] on shared and key_shared subscriptions; [`AckError::Request`] if the outcome is
    /// unknown, in which case the messages may be redelivered.
    pub async fn acknowledge_cumulative_confirmed(&self, id: MessageId) -> Result<Acknowledged, AckError> {
        if self.is_shared {
            return Err(AckError::NotCumulative);
        }
        self.partition_of(id)?.acknowledge_cumulative_confirmed(id).await
    }

    /// Negatively acknowledges a message. The message and its whole batch are redelivered after the redelivery delay.
    ///
    /// # Errors
    /// [`AckError::Closed`], [`AckError::OtherTopic`].
    pub fn negative_acknowledge(&self, id: MessageId) -> Result<(), AckError> {
        self.partition_of(id)?.negative_acknowledge(id)
    }

    /// Parses the output of [`MessageId::to_bytes`], which may come from an earlier consumer. Returns `None` if the id
    /// does not belong to this consumer or the consumer has several topics.
    pub fn message_id(&self, bytes: &[u8]) -> Option<MessageId> {
        let data = MessageIdData::decode(bytes).ok()?;
        let id = Id::from(&data);
        let names = self.topics().map(|name| TopicName::parse(name).ok()).collect::<Option<Vec<_>>>()?;
        let is_one_topic = names.windows(2).all(|pair| pair[0].partitioned_topic() == pair[1].partitioned_topic());
        let wanted = u32::try_from(id.partition).ok();
        let part = names.iter().position(|name| name.partition_index() == wanted).filter(|_| is_one_topic)?;
        let batch_size = u32::try_from(data.batch_size()).unwrap_or(0);
        let migrations = self.partitions[part].migrations();
        Some(MessageId { id, batch_size, part: u32::try_from(part).ok()?, migrations })
    }

    /// Returns whether all subscribed topics are terminated and their last messages have arrived.
    pub fn has_ended(&self) -> bool {
        let partitions = self.all();
        !partitions.is_empty() && partitions.iter().all(|part| part.has_ended())
    }

    /// Requests immediate redelivery of all unacknowledged messages.
    pub fn redeliver_unacknowledged(&self) {
        self.all().iter().for_each(|part| part.redeliver_all());
    }

    /// Deletes the subscription and closes the consumer.
    ///
    /// # Errors
    /// [`AckError::Request`] if the request fails, for example because other consumers are still connected.
    pub async fn unsubscribe(self) -> Result<(), AckError> {
        self.unsubscribe_all().await
    }

    /// Like [`unsubscribe`](Self::unsubscribe), but borrows the consumer, which receives no further messages.
    ///
    /// # Errors
    /// As [`unsubscribe`](Self::unsubscribe).
    pub async fn unsubscribe_all(&self) -> Result<(), AckError> {
        for part in self.stop_discovery() {
            part.unsubscribe().await?;
        }
        Ok(())
    }

    /// Sends the pending acknowledgements and closes the consumer.
    pub async fn close(self) {
        for part in self.stop_discovery() {
            part.close().await;
        }
    }

    pub(crate) fn partition_of(&self, id: MessageId) -> Result<Cow<'_, Arc<PartitionConsumer>>, AckError> {
        if let Some(part) = self.partitions.get(id.part as usize) {
            return Ok(Cow::Borrowed(part));
        }
        let partitions = self.discovered.as_ref().ok_or(AckError::OtherTopic)?.partitions.read();
        let index = partitions.binary_search_by_key(&id.part, |part| part.part).map_err(|_| AckError::OtherTopic)?;
        Ok(Cow::Owned(partitions[index].clone()))
    }

    fn all(&self) -> Vec<Arc<PartitionConsumer>> {
        let mut all = self.partitions.clone();
        if let Some(discovered) = &self.discovered {
            all.extend_from_slice(&discovered.partitions.read());
        }
        all
    }

    /// Returns all partitions, to which none is added any more.
    fn stop_discovery(&self) -> Vec<Arc<PartitionConsumer>> {
        self.discovered.iter().for_each(|discovered| discovered.stop());
        self.all()
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.stop_discovery().iter().for_each(|part| part.abandon());
    }
}

pub(crate) fn random_name() -> String {
    let mut random = random();
    (0..5).map(|_| char::from(random.random_range(b'a'..=b'z'))).collect()
}
