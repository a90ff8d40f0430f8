//! Moves messages that have failed too often to a dead letter topic.

use pulsar_proto::TopicName;
use rustc_hash::FxHashMap;
use thiserror::Error;

use crate::client::Client;
use crate::consumer::Consumer;
use crate::error::{AckError, OpenError, SendError};
use crate::message::{Message, OutgoingMessage};
use crate::producer::{Producer, ProducerOptions};

/// When and where failed messages are moved.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeadLetterPolicy {
    /// How often a message is redelivered before it is moved. Brokers count redeliveries only on shared and key_shared
    /// subscriptions.
    pub max_redeliveries: u32,
    /// The dead letter topic, or `None` for `TOPIC-SUBSCRIPTION-DLQ` beside each of the consumer's topics.
    pub topic: Option<String>,
    /// A subscription that is created on the dead letter topic, so that it retains its messages.
    pub initial_subscription: Option<String>,
}

/// Applies a [`DeadLetterPolicy`] for one subscription. Producers are opened on first use.
pub struct DeadLetters {
    client: Client,
    subscription: String,
    policy: DeadLetterPolicy,
    /// The producers, by the topic that the messages come from and their schema version there.
    producers: FxHashMap<(String, Option<i64>), Producer>,
}

/// What became of a message that failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejected {
    /// It is redelivered after the redelivery delay.
    Retried,
    /// It is stored in the dead letter topic and acknowledged.
    Moved,
}

/// An error from moving a message. The message is not acknowledged.
#[derive(Debug, Clone, Error)]
pub enum DeadLetterError {
    #[error("cannot open the dead letter topic")]
    Open(#[from] OpenError),
    #[error("cannot publish to the dead letter topic")]
    Send(#[from] SendError),
    #[error("an encrypted message cannot be moved to a dead letter topic")]
    Encrypted,
    #[error(transparent)]
    Ack(#[from] AckError),
}

/// The number of open producers beyond which all are closed. A pattern subscription can have any number of topics.
const MAX_PRODUCERS: usize = 64;

impl DeadLetters {
    pub fn new(client: Client, subscription: &str, policy: DeadLetterPolicy) -> Self {
        DeadLetters { client, subscription: subscription.to_owned(), policy, producers: FxHashMap::default() }
    }

    /// Reports that a message has failed. Call it instead of [`Consumer::negative_acknowledge`].
    ///
    /// # Errors
    /// [`DeadLetterError`] if the message cannot be moved; it is redelivered.
    pub async fn reject(&mut self, consumer: &Consumer, message: &Message) -> Result<Rejected, DeadLetterError> {
        if message.redelivery_count() < self.policy.max_redeliveries {
            consumer.negative_acknowledge(message.id())?;
            return Ok(Rejected::Retried);
        }
        if let Err(error) = self.publish(message).await {
            consumer.negative_acknowledge(message.id())?;
            return Err(error);
        }
        consumer.acknowledge(message.id())?;
        Ok(Rejected::Moved)
    }

    /// Copies a message, with its schema, to the dead letter topic, and returns when it is stored.
    ///
    /// # Errors
    /// [`DeadLetterError`]; the message may have been stored nevertheless.
    pub async fn publish(&mut self, message: &Message) -> Result<(), DeadLetterError> {
        if message.encryption().is_some() {
            return Err(DeadLetterError::Encrypted);
        }
        let source = TopicName::parse(message.topic()).map_err(OpenError::from)?.partitioned_topic();
        let key = (source.to_string(), message.schema_version);
        let producer = match self.producers.remove(&key) {
            Some(producer) => producer,
            None => self.open(&key.0, key.1).await?,
        };
        // A producer that fails is dropped, so that the next message gets a new one.
        producer.send(letter(message, &self.subscription)).await?;
        if self.producers.len() == MAX_PRODUCERS {
            self.producers.clear();
        }
        self.producers.insert(key, producer);
        Ok(())
    }

    async fn open(&self, source: &str, version: Option<i64>) -> Result<Producer, OpenError> {
        let options = ProducerOptions {
            batching: None,
            chunk_bytes: Some(usize::MAX),
            schema: match version {
                Some(version) => self.client.schema(source, Some(version)).await?,
                None => None,
            },
            initial_subscription: self.policy.initial_subscription.clone(),
            ..ProducerOptions::default()
        };
        let topic = self.policy.topic.clone().unwrap_or_else(|| format!("{source}-{}-DLQ", self.subscription));
        self.client.producer(&topic, options).await
    }
}

/// Returns the copy of a message that goes to a dead letter topic.
pub fn letter(message: &Message, subscription: &str) -> OutgoingMessage {
    let mut properties = message.properties.clone();
    // The Java client adds the same properties, and keeps those of a message that has been moved before.
    for (name, value) in [
        ("REAL_TOPIC", message.topic().to_owned()),
        ("REAL_SUBSCRIPTION", subscription.to_owned()),
        ("ORIGIN_MESSAGE_ID", message.id().to_string()),
    ] {
        if properties.iter().all(|(other, _)| other != name) {
            properties.push((name.to_owned(), value));
        }
    }
    OutgoingMessage {
        payload: message.payload.clone(),
        key: message.key.clone(),
        key_is_base64: message.key_is_base64,
        ordering_key: message.ordering_key.clone(),
        properties,
        event_time_ms: Some(message.event_time_ms).filter(|time| *time != 0),
        is_null: message.is_null,
        ..Default::default()
    }
}
