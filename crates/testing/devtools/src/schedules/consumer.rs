//! The randomized behaviour of consumers: receive, acknowledge in every supported way, negatively acknowledge, hold
//! messages, stall and leave.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use client::{Acknowledged, Client, Consumer, ConsumerOptions, InitialPosition, Message, MessageId, SubscriptionType};
use rand::Rng;
use rand::rngs::SmallRng;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::case::Kind;
use super::model::{MessageNumber, MessagePosition};
use super::topic::{SHARED_CONNECTION, Subscription, Topic};

/// A handle to one consumer that runs in its own task.
pub(crate) struct ConsumerHandle {
    /// 0 while the consumer should keep running, then the [`LeaveMode`] in which it must leave.
    leave: Arc<AtomicU8>,
    task: JoinHandle<()>,
}

/// The way in which a consumer leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaveMode {
    /// The consumer sends its pending acknowledgements and closes cleanly.
    Closing = 1,
    /// The consumer's connection is dropped.
    Disconnecting = 2,
}

impl ConsumerHandle {
    /// Starts a consumer. `own` is a dedicated client; only a consumer that has one can leave by disconnecting.
    pub(crate) fn join(topic: Arc<Topic>, subscription: Subscription, id: u32, own: Option<Client>) -> Self {
        let leave = Arc::new(AtomicU8::new(0));
        let task = tokio::spawn(run_consumer(topic, subscription, id, own, leave.clone()));
        ConsumerHandle { leave, task }
    }

    /// Makes the consumer leave and waits until it has.
    pub(crate) async fn leave(self, how: LeaveMode) {
        self.leave.store(how as u8, Ordering::Relaxed);
        // If the task panicked, the panic has already been printed.
        let _ = self.task.await;
    }
}

/// One subscribed consumer, which acts randomly and reports each action to the subscription's model.
struct ConsumerTask {
    topic: Arc<Topic>,
    subscription: Subscription,
    id: u32,
    consumer: Consumer,
    random: SmallRng,
    /// The received messages that the consumer has not yet acknowledged.
    held: Vec<(MessageId, MessagePosition)>,
}

async fn run_consumer(
    topic: Arc<Topic>,
    subscription: Subscription,
    id: u32,
    own: Option<Client>,
    leave: Arc<AtomicU8>,
) {
    let mut random = topic.case.stream(1000 + id);
    let connection = if own.is_some() { id } else { SHARED_CONNECTION };
    if let Some(client) = &own {
        topic.add_client(connection, client);
    }
    topic.with(subscription, |model| model.joins(id, connection));
    if let Some(consumer) = subscribe(&topic, subscription, id, connection, &mut random, &leave).await {
        let mut task = ConsumerTask { topic: topic.clone(), subscription, id, consumer, random, held: Vec::new() };
        while leave.load(Ordering::Relaxed) == 0 && topic.check().is_ok() {
            task.step().await;
        }
        topic.with(subscription, |model| model.leaves(id));
        if leave.load(Ordering::Relaxed) == LeaveMode::Disconnecting as u8
            && let Some(client) = &own
        {
            client.close().await;
        }
        task.consumer.close().await;
    }
    if let Some(client) = own {
        topic.remove_client(connection);
        client.close().await;
    }
}

/// Subscribes, retrying on errors. Returns `None` if the consumer must leave first or the test has failed.
async fn subscribe(
    topic: &Topic,
    subscription: Subscription,
    id: u32,
    connection: u32,
    random: &mut SmallRng,
    leave: &AtomicU8,
) -> Option<Consumer> {
    let is_under_test = subscription == Subscription::UnderTest;
    let options = ConsumerOptions {
        subscription_type: if is_under_test { topic.case.subscription_type() } else { SubscriptionType::Exclusive },
        initial_position: InitialPosition::Earliest,
        name: Some(format!("consumer-{id}")),
        receiver_queue: [1, 10, 100, 1000][random.random_range(0..4)],
        ack_delay: Duration::from_millis([0, 10, 100][random.random_range(0..3)]),
        batch_index_ack: topic.case.batch_index,
        redelivery_delay: Duration::from_millis(random.random_range(1..200)),
        ..Default::default()
    };
    let name = [format!("persistent://public/default/{}", topic.case.topic())];
    let mut refused = None;
    // Retry while the server is down or still sees an exclusive consumer that has just left.
    for _ in 0..3000 {
        if leave.load(Ordering::Relaxed) != 0 || topic.check().is_err() {
            return None;
        }
        let client = topic.client(connection)?;
        match client.subscribe(&name, subscription.name(), options.clone()).await {
            Ok(consumer) => return Some(consumer),
            Err(error) => refused = Some(crate::run::failed(error).0),
        }
        sleep(Duration::from_millis(20)).await;
    }
    topic.record_failure(&format!("consumer {id} cannot subscribe: {}", refused.unwrap_or_default()));
    None
}

impl ConsumerTask {
    async fn step(&mut self) {
        match self.consumer.try_receive() {
            Some(received) => self.take(received).await,
            None => {
                self.topic.with(self.subscription, |model| model.queue_is_empty(self.id));
                self.settle_held().await;
                if let Ok(received) = timeout(Duration::from_millis(20), self.consumer.receive()).await {
                    self.take(received).await;
                }
            }
        }
    }

    async fn take(&mut self, received: Result<Message, client::ReceiveError>) {
        let message = match received {
            Ok(message) => message,
            Err(error) => {
                return self.topic.record_failure(&format!("consumer {}: {}", self.id, crate::run::failed(error).0));
            }
        };
        let id = message.id().id();
        let position = MessagePosition {
            partition: u32::try_from(id.partition).unwrap_or(0),
            ledger: id.ledger_id,
            entry: id.entry_id,
            index: id.batch_index.max(0),
        };
        let text = message.payload.split(|byte| *byte == b' ').next().and_then(|text| std::str::from_utf8(text).ok());
        let number: MessageNumber = text.and_then(|text| text.parse().ok()).unwrap_or(MessageNumber::MAX);
        let delivered = self.topic.with(self.subscription, |model| model.delivered(self.id, number, position));
        if let Err(violation) = delivered {
            return self.topic.report_violation(self.subscription, &violation);
        }
        self.held.push((message.id(), position));
        if self.subscription == Subscription::Audit {
            return self.acknowledge_through(false).await;
        }
        if self.topic.is_draining() {
            // Confirm only some acknowledgements, because each receipt waits for the disk.
            let with_receipt = self.random.random_range(0..10) == 0;
            return self.acknowledge(self.held.len() - 1, with_receipt).await;
        }
        let ordered = self.is_in_order();
        match self.random.random_range(0..1000) {
            0..500 => self.acknowledge(self.held.len() - 1, false).await,
            500..650 => self.acknowledge(self.held.len() - 1, true).await,
            650..750 if ordered => self.acknowledge_through(false).await,
            750..850 if ordered => self.acknowledge_through(true).await,
            850..880 => self.negative_acknowledge(),
            880..884 => self.redeliver_all().await,
            // Stall, so that the receiver queue fills up.
            884..890 => sleep(Duration::from_millis(self.random.random_range(50..500))).await,
            _ => {}
        }
    }

    fn is_in_order(&self) -> bool {
        matches!(self.topic.case.kind, Kind::Exclusive | Kind::Failover)
    }

    /// Acknowledges some of the held messages, or all of them in the final phase.
    async fn settle_held(&mut self) {
        while !self.held.is_empty() && (self.topic.is_draining() || self.random.random_range(0..4) == 0) {
            let which = self.random.random_range(0..self.held.len());
            let with_receipt = self.random.random_range(0..4) == 0;
            self.acknowledge(which, with_receipt).await;
        }
    }

    async fn acknowledge(&mut self, which: usize, with_receipt: bool) {
        let (id, position) = self.held.remove(which);
        self.topic.with(self.subscription, |model| model.acknowledged(self.id, position));
        if !with_receipt {
            return self.check_ack(self.consumer.acknowledge(id));
        }
        // After an error the outcome is unknown, and the message may be redelivered.
        if let Ok(Acknowledged::Stored) = self.consumer.acknowledge_confirmed(id).await {
            self.topic.with(self.subscription, |model| match self.topic.case.batch_index {
                true => model.confirmed(self.id, position),
                false => model.confirmed_entry(self.id, position),
            });
        }
    }

    /// Acknowledges cumulatively up to the last received message.
    async fn acknowledge_through(&mut self, with_receipt: bool) {
        let Some((id, position)) = self.held.pop() else { return };
        self.held.retain(|(_, at)| at.partition != position.partition || *at > position);
        self.topic.with(self.subscription, |model| model.acknowledged_through(self.id, position));
        if !with_receipt {
            return self.check_ack(self.consumer.acknowledge_cumulative(id));
        }
        if let Ok(outcome) = self.consumer.acknowledge_cumulative_confirmed(id).await {
            let last = match outcome {
                Acknowledged::Stored => position,
                Acknowledged::WithItsBatch => MessagePosition { index: -1, ..position },
            };
            self.topic.with(self.subscription, |model| model.confirmed_through(self.id, last));
        }
    }

    fn negative_acknowledge(&mut self) {
        let Some((id, position)) = self.held.pop() else { return };
        self.topic.with(self.subscription, |model| model.nacked(self.id, position));
        self.check_ack(self.consumer.negative_acknowledge(id));
    }

    async fn redeliver_all(&mut self) {
        if self.is_in_order() {
            self.held.clear();
            self.topic.with(self.subscription, |model| model.redeliver_all(self.id));
            return self.consumer.redeliver_unacknowledged();
        }
        let topic = self.topic.clone();
        let _guard = topic.takeback_lock.lock().await;
        let began = self.topic.with(self.subscription, |model| {
            let began = model.now();
            model.begin_takeback(Some(self.id), "requests redelivery of everything");
            began
        });
        self.held.clear();
        self.consumer.redeliver_unacknowledged();
        self.topic.wait_for_in_flight().await;
        self.topic.with(self.subscription, |model| model.finish_takeback(Some(self.id), began));
    }

    fn check_ack(&self, done: Result<(), client::AckError>) {
        if let Err(error) = done {
            self.topic.record_failure(&format!("consumer {}: {error}", self.id));
        }
    }
}
