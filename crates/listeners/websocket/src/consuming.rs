//! A session that receives messages: a consumer with a subscription, or a reader.
//!
//! It delivers messages up to a limit of unacknowledged ones, and one more for each acknowledgement. With `pullMode`,
//! the client's permits control delivery instead. A reader stores no acknowledgements, but its responses also free
//! capacity.

use std::collections::HashMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use client::{
    AckError, Client, Consumer, ConsumerOptions, Durability, InitialPosition, Message, MessageId, OutgoingMessage,
    Producer, ProducerOptions, ReaderOptions, ReceiveError, StartPosition, SubscriptionType,
};
use pulsar_proto::MessageId as Id;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use crate::Refused;
use crate::frames::{self, Command, Delivery, EndOfTopic};
use crate::parameters::{BadParameter, Parameters};
use crate::session::{Session, SessionEnded, now};
use crate::stats::SessionEvent;

/// Maximum number of delivered messages that a session may have without a response.
const MAX_PENDING: u32 = 1000;

/// Maximum number of messages tracked until their acknowledgement or redelivery. At this limit delivery pauses.
const MAX_TRACKED: usize = 10_000;

/// Minimum acknowledgement timeout. The Java client has the same minimum.
const SHORTEST_ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The state of a consumer or reader session.
pub(crate) struct Consuming {
    source: Source,
    client: Client,
    /// The delivered messages that are not acknowledged, keyed by their Base64 id.
    unacked: HashMap<String, UnackedMessage>,
    /// Number of further messages that may be delivered.
    permits: i64,
    is_pull_mode: bool,
    ack_timeout: Option<Duration>,
    redelivery_delay: Duration,
    dead_letters: Option<DeadLetters>,
}

/// Where the messages of a session come from.
enum Source {
    Subscription(Consumer),
    Reader(client::Reader),
}

/// A delivered message that the client has not acknowledged.
struct UnackedMessage {
    id: MessageId,
    /// When the message is returned to the subscription for redelivery.
    redeliver_at: Option<Instant>,
    /// Whether the client has negatively acknowledged the message, so that it no longer uses a permit.
    is_nacked: bool,
    /// The message itself, if it has reached the redelivery limit and goes to the dead letter topic on its next
    /// failure.
    dead_letter_candidate: Option<Message>,
}

/// The dead letter policy of a session.
struct DeadLetters {
    topic: String,
    max_redeliveries: u32,
    /// The producer for the dead letter topic, which is opened on first use.
    producer: Option<Producer>,
}

pub(crate) async fn subscribe(
    client: &Client,
    topics: Vec<String>,
    subscription: &str,
    parameters: &Parameters,
) -> Result<Consuming, Refused> {
    let ack_timeout = parameters.millis("ackTimeoutMillis")?.filter(|timeout| !timeout.is_zero());
    if ack_timeout.is_some_and(|timeout| timeout < SHORTEST_ACK_TIMEOUT) {
        return Err(BadParameter::Value { name: "ackTimeoutMillis", value: "below 1000".to_owned() }.into());
    }
    // This consumer has no decryption keys and never delivers encrypted messages. That matches FAIL, the default, which
    // is the only accepted value.
    parameters.choice("cryptoFailureAction", &[("FAIL", ())])?;
    let types = [
        ("Exclusive", SubscriptionType::Exclusive),
        ("Shared", SubscriptionType::Shared),
        ("Failover", SubscriptionType::Failover),
        ("Key_Shared", SubscriptionType::KeyShared),
    ];
    let positions = [("Latest", InitialPosition::Latest), ("Earliest", InitialPosition::Earliest)];
    let modes = [("Durable", Durability::Durable), ("NonDurable", Durability::NonDurable)];
    let queue = parameters.number("receiverQueueSize")?.unwrap_or(MAX_PENDING).clamp(1, MAX_PENDING);
    let dead_letters = dead_letters(&topics, subscription, parameters)?;
    let options = ConsumerOptions {
        subscription_type: parameters.choice("subscriptionType", &types)?.unwrap_or_default(),
        initial_position: parameters.choice("subscriptionInitialPosition", &positions)?.unwrap_or_default(),
        durability: parameters.choice("subscriptionMode", &modes)?.unwrap_or_default(),
        name: parameters.text("consumerName").map(str::to_owned),
        priority: parameters.number("priorityLevel")?.unwrap_or(0),
        receiver_queue: queue,
        batch_index_ack: true,
        // The session applies the redelivery delay itself.
        redelivery_delay: Duration::ZERO,
        ..Default::default()
    };
    let is_pull_mode = parameters.is_set("pullMode");
    let redelivery_delay = parameters.millis("negativeAckRedeliveryDelay")?.unwrap_or(Duration::from_secs(60));
    let consumer = client.subscribe(&topics, subscription, options).await?;
    Ok(Consuming {
        source: Source::Subscription(consumer),
        client: client.clone(),
        unacked: HashMap::new(),
        permits: if is_pull_mode { 0 } else { i64::from(queue) },
        is_pull_mode,
        ack_timeout,
        redelivery_delay,
        dead_letters,
    })
}

/// The dead letter topic of a consumer with these parameters, or `None` if it has no dead letter policy.
pub fn dead_letter_topic(
    topics: &[String],
    subscription: &str,
    parameters: &Parameters,
) -> Result<Option<String>, Refused> {
    Ok(dead_letters(topics, subscription, parameters)?.map(|letters| letters.topic))
}

fn dead_letters(
    topics: &[String],
    subscription: &str,
    parameters: &Parameters,
) -> Result<Option<DeadLetters>, BadParameter> {
    let max_redeliveries: Option<u32> = parameters.number("maxRedeliverCount")?;
    let topic = parameters.text("deadLetterTopic").map(str::to_owned);
    let Some(max_redeliveries) = max_redeliveries else {
        // Without a redelivery limit, no message would ever reach the dead letter topic.
        return match topic {
            Some(value) => Err(BadParameter::Value {
                name: "deadLetterTopic",
                value: format!("{value} without maxRedeliverCount"),
            }),
            None => Ok(None),
        };
    };
    let first = topics.first().map_or("", String::as_str);
    let topic = topic.unwrap_or_else(|| format!("{first}-{subscription}-DLQ"));
    Ok(Some(DeadLetters { topic, max_redeliveries: max_redeliveries.max(1), producer: None }))
}

pub(crate) async fn read(client: &Client, topic: &str, parameters: &Parameters) -> Result<Consuming, Refused> {
    let bad = |value: &str| BadParameter::Value { name: "messageId", value: value.to_owned() };
    parameters.choice("cryptoFailureAction", &[("FAIL", ())])?;
    let from = match parameters.text("messageId").unwrap_or("latest") {
        "latest" | "" => StartPosition::Latest,
        "earliest" => StartPosition::Earliest,
        id => {
            let bytes = STANDARD.decode(id).map_err(|_| bad(id))?;
            StartPosition::After(Id::from_bytes(&bytes).map_err(|_| bad(id))?)
        }
    };
    let queue = parameters.number("receiverQueueSize")?.unwrap_or(MAX_PENDING).clamp(1, MAX_PENDING);
    let options = ReaderOptions {
        receiver_queue: queue,
        name: parameters.text("readerName").map(str::to_owned),
        ..Default::default()
    };
    let reader = client.reader(topic, from, options).await?;
    Ok(Consuming {
        source: Source::Reader(reader),
        client: client.clone(),
        unacked: HashMap::new(),
        permits: i64::from(queue),
        is_pull_mode: false,
        ack_timeout: None,
        redelivery_delay: Duration::ZERO,
        dead_letters: None,
    })
}

pub(crate) async fn run(mut consuming: Consuming, mut session: Session) {
    let SessionEnded = consuming.serve(&mut session).await;
    session.end().await;
    match consuming.source {
        // Closing the consumer makes the broker redeliver its unacknowledged messages.
        Source::Subscription(consumer) => consumer.close().await,
        Source::Reader(reader) => reader.close().await,
    }
    if let Some(producer) = consuming.dead_letters.and_then(|letters| letters.producer) {
        producer.close().await;
    }
}

impl Source {
    async fn next(&self) -> Result<Message, ReceiveError> {
        match self {
            Source::Subscription(consumer) => consumer.receive().await,
            Source::Reader(reader) => reader.next().await,
        }
    }
}

impl Consuming {
    async fn serve(&mut self, session: &mut Session) -> SessionEnded {
        loop {
            let next_redelivery = self.unacked.values().filter_map(|held| held.redeliver_at).min();
            let done = tokio::select! {
                text = session.next() => match text {
                    Ok(text) => self.handle_command(&text, session).await,
                    Err(ended) => Err(ended),
                },
                message = self.source.next(), if self.permits > 0 && self.unacked.len() < MAX_TRACKED => self.deliver(message, session).await,
                () = sleep_until(next_redelivery.unwrap_or_else(now)), if next_redelivery.is_some() => {
                    self.redeliver_due().await;
                    Ok(())
                }
            };
            if let Err(ended) = done {
                return ended;
            }
        }
    }

    async fn deliver(
        &mut self,
        message: Result<Message, ReceiveError>,
        session: &mut Session,
    ) -> Result<(), SessionEnded> {
        let message = match message {
            Ok(message) => message,
            Err(error @ ReceiveError::Unreadable { .. }) => {
                warn!(%error, "skipping a message that cannot be read");
                return Ok(());
            }
            Err(error) => {
                session.close(1011, &error.to_string()).await;
                return Err(SessionEnded);
            }
        };
        let delivery = Delivery::new(&message);
        self.permits -= 1;
        if matches!(self.source, Source::Subscription(_)) {
            let is_last = self
                .dead_letters
                .as_ref()
                .is_some_and(|letters| message.redelivery_count() >= letters.max_redeliveries);
            let redeliver_at = self.ack_timeout.map(|timeout| now() + timeout);
            let held = UnackedMessage {
                id: message.id(),
                redeliver_at,
                is_nacked: false,
                dead_letter_candidate: is_last.then(|| message.clone()),
            };
            self.unacked.insert(delivery.message_id.clone(), held);
        }
        session.count(SessionEvent::Delivered { bytes: message.payload.len() });
        session.send(&delivery).await
    }

    async fn handle_command(&mut self, text: &str, session: &mut Session) -> Result<(), SessionEnded> {
        let Some(command) = frames::command(text) else {
            session.close(1007, "Failed to de-serialize from JSON").await;
            return Err(SessionEnded);
        };
        match command {
            Command::Permit(more) if self.is_pull_mode => self.permits += i64::from(more),
            Command::Permit(_) => {}
            Command::IsEndOfTopic => {
                let end_of_topic = match &self.source {
                    Source::Subscription(consumer) => consumer.has_ended(),
                    Source::Reader(reader) => reader.has_ended(),
                };
                return session.send(&EndOfTopic { end_of_topic }).await;
            }
            Command::Acknowledge(id) => {
                let held = self.unacked.remove(&id);
                self.return_permit();
                if let Some(id) = held.map(|held| held.id).or_else(|| self.id_from_earlier_session(&id))
                    && let Source::Subscription(consumer) = &self.source
                {
                    end_session_on_error(consumer.acknowledge(id))?;
                    session.count(SessionEvent::Acknowledged);
                }
            }
            Command::NegativeAcknowledge(id) => {
                let redeliver_at = Some(now() + self.redelivery_delay);
                // Free the permit now, so that the next message does not wait for the redelivery delay.
                self.return_permit();
                if let Some(held) = self.unacked.get_mut(&id) {
                    (held.redeliver_at, held.is_nacked) = (redeliver_at, true);
                } else if let Some(known) =
                    self.id_from_earlier_session(&id).filter(|_| self.unacked.len() < MAX_TRACKED)
                {
                    self.unacked.insert(
                        id,
                        UnackedMessage { id: known, redeliver_at, is_nacked: true, dead_letter_candidate: None },
                    );
                }
            }
            Command::Unsubscribe => {
                if let Source::Subscription(consumer) = &self.source
                    && let Err(error) = consumer.unsubscribe_all().await
                {
                    session.close(1011, &error.to_string()).await;
                    return Err(SessionEnded);
                }
            }
        }
        Ok(())
    }

    fn return_permit(&mut self) {
        if !self.is_pull_mode {
            self.permits = (self.permits + 1).min(i64::from(MAX_PENDING));
        }
    }

    /// Parses the id of a message that was delivered to an earlier session.
    fn id_from_earlier_session(&self, id: &str) -> Option<MessageId> {
        let Source::Subscription(consumer) = &self.source else { return None };
        consumer.message_id(&STANDARD.decode(id).ok()?)
    }

    /// Redelivers the messages that are due, or moves them to the dead letter topic.
    async fn redeliver_due(&mut self) {
        let time = now();
        let due: Vec<String> = self
            .unacked
            .iter()
            .filter(|(_, held)| held.redeliver_at.is_some_and(|at| at <= time))
            .map(|(id, _)| id.clone())
            .collect();
        for id in due {
            let Some(held) = self.unacked.remove(&id) else { continue };
            if !held.is_nacked {
                self.return_permit();
            }
            let Source::Subscription(consumer) = &self.source else { return };
            let is_dead_lettered = match (held.dead_letter_candidate, &mut self.dead_letters) {
                (Some(message), Some(letters)) => letters.publish(&self.client, message).await,
                _ => false,
            };
            // If the consumer has closed, the next receive reports that.
            let _ = match is_dead_lettered {
                true => consumer.acknowledge(held.id),
                false => consumer.negative_acknowledge(held.id),
            };
        }
    }
}

fn end_session_on_error(acknowledged: Result<(), AckError>) -> Result<(), SessionEnded> {
    acknowledged.map_err(|_| SessionEnded)
}

impl DeadLetters {
    /// Publishes a message to the dead letter topic and returns whether it was stored. If not, the caller redelivers it
    /// as usual.
    async fn publish(&mut self, client: &Client, message: Message) -> bool {
        let producer = match &mut self.producer {
            Some(producer) => producer,
            slot @ None => match client.producer(&self.topic, ProducerOptions::default()).await {
                Ok(producer) => slot.insert(producer),
                Err(error) => {
                    warn!(topic = self.topic, %error, "cannot open a producer on the dead letter topic");
                    return false;
                }
            },
        };
        let mut properties = message.properties.clone();
        // The Java client adds the same properties.
        properties.push(("REAL_TOPIC".to_owned(), message.topic().to_owned()));
        properties.push(("ORIGIN_MESSAGE_ID".to_owned(), message.id().to_string()));
        let letter = OutgoingMessage { payload: message.payload, key: message.key, properties, ..Default::default() };
        match producer.send(letter).await {
            Ok(_) => true,
            Err(error) => {
                warn!(topic = self.topic, %error, "cannot publish a message to the dead letter topic");
                false
            }
        }
    }
}
