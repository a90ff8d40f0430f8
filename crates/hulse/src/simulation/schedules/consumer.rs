//! The consumers of a schedule. They acknowledge in every supported way, negatively acknowledge, hold messages, stall
//! and leave.

use client::{Acknowledged, Client, Consumer, ConsumerOptions, Message, MessageId, SubscriptionType};
use runtime::random;
use tokio::time::timeout;

use super::model::{MessageNumber, MessagePosition};
use super::topic::{self, Phase, SHARED_CONNECTION, Subscription, Topic};
use crate::simulation::script::{Instant, MILLISECOND, MINUTE};
use crate::simulation::{draw, pause};

/// Runs one consumer after another. The one that is there when the faults end stays.
pub(super) async fn come_and_go(topic: &Topic<'_>) {
    while topic.phase.get() != Phase::Over {
        pause(5..1000).await;
        let own = random::value::<bool>().then(|| topic::connect(topic.server));
        let end = Instant::now() + draw(200..3000) * MILLISECOND;
        consume(topic, Subscription::UnderTest, own, || topic.phase.get() == Phase::Faults && Instant::now() > end)
            .await;
    }
}

pub(super) async fn audit(topic: &Topic<'_>) {
    consume(topic, Subscription::Audit, None, || false).await;
}

/// Only a consumer with a client of its `own` can leave by dropping its connection.
async fn consume(topic: &Topic<'_>, subscription: Subscription, own: Option<Client>, must_leave: impl Fn() -> bool) {
    let id = topic.joined.get() + 1;
    topic.joined.set(id);
    let connection = if own.is_some() { id } else { SHARED_CONNECTION };
    topic.clients.borrow_mut().extend(own.clone().map(|client| (connection, client)));
    topic.with(subscription, |model| model.joins(id, connection));
    let client = topic.clients.borrow()[&connection].clone();
    let consumer = subscribe(topic, subscription, id, &client).await;
    let mut task = ConsumerTask { topic, subscription, id, consumer, held: Vec::new() };
    while topic.phase.get() != Phase::Over && !must_leave() {
        task.step().await;
    }
    topic.with(subscription, |model| model.leaves(id));
    if own.is_some() && random::value() {
        client.close().await;
    }
    task.consumer.close().await;
    if own.is_some() {
        topic.clients.borrow_mut().remove(&connection);
        client.close().await;
    }
}

async fn subscribe(topic: &Topic<'_>, subscription: Subscription, id: u32, client: &Client) -> Consumer {
    let is_under_test = subscription == Subscription::UnderTest;
    let options = ConsumerOptions {
        subscription_type: if is_under_test { topic.case.kind } else { SubscriptionType::Exclusive },
        name: Some(format!("consumer-{id}")),
        receiver_queue: [1, 10, 100, 1000][draw(0..4)],
        ack_delay: [0, 10, 100][draw(0..3)] * MILLISECOND,
        batch_index_ack: topic.case.batch_index,
        redelivery_delay: draw(1..200) * MILLISECOND,
        ..ConsumerOptions::default()
    };
    let began = Instant::now();
    loop {
        match client.subscribe(&[topic.name()], subscription.name(), options.clone()).await {
            Ok(consumer) => return consumer,
            // The server is down, or still sees an exclusive consumer that has just left.
            Err(error) => assert!(began.elapsed() < MINUTE, "consumer {id} cannot subscribe: {error}"),
        }
        pause(10..50).await;
    }
}

/// One subscribed consumer, which acts at random and reports each action to the subscription's model.
struct ConsumerTask<'a> {
    topic: &'a Topic<'a>,
    subscription: Subscription,
    id: u32,
    consumer: Consumer,
    /// The received messages that the consumer has not yet acknowledged.
    held: Vec<(MessageId, MessagePosition)>,
}

impl ConsumerTask<'_> {
    async fn step(&mut self) {
        match self.consumer.try_receive() {
            Some(received) => self.take(received.unwrap()).await,
            None => {
                self.topic.with(self.subscription, |model| model.queue_is_empty(self.id));
                self.settle_held().await;
                if let Ok(received) = timeout(50 * MILLISECOND, self.consumer.receive()).await {
                    self.take(received.unwrap()).await;
                }
            }
        }
    }

    async fn take(&mut self, message: Message) {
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
            self.topic.fail(self.subscription, &violation);
        }
        self.held.push((message.id(), position));
        if self.subscription == Subscription::Audit {
            return self.acknowledge_through(false).await;
        }
        if self.topic.phase.get() != Phase::Faults {
            // Confirm only some acknowledgements, because each receipt waits for the disk.
            let with_receipt = draw(0..10) == 0;
            return self.acknowledge(self.held.len() - 1, with_receipt).await;
        }
        let ordered = self.is_in_order();
        match draw(0..1000) {
            0..500 => self.acknowledge(self.held.len() - 1, false).await,
            500..650 => self.acknowledge(self.held.len() - 1, true).await,
            650..750 if ordered => self.acknowledge_through(false).await,
            750..850 if ordered => self.acknowledge_through(true).await,
            850..880 => self.negative_acknowledge(),
            880..884 => self.redeliver_all().await,
            // Stall, so that the receiver queue fills up.
            884..890 => pause(50..500).await,
            _ => {}
        }
    }

    fn is_in_order(&self) -> bool {
        matches!(self.topic.case.kind, SubscriptionType::Exclusive | SubscriptionType::Failover)
    }

    /// Acknowledges some of the held messages, or all of them in the final phase.
    async fn settle_held(&mut self) {
        while !self.held.is_empty() && (self.topic.phase.get() != Phase::Faults || draw(0..4) == 0) {
            let which = draw(0..self.held.len());
            let with_receipt = draw(0..4) == 0;
            self.acknowledge(which, with_receipt).await;
        }
    }

    async fn acknowledge(&mut self, which: usize, with_receipt: bool) {
        let (id, position) = self.held.remove(which);
        self.topic.with(self.subscription, |model| model.acknowledged(self.id, position));
        if !with_receipt {
            return self.consumer.acknowledge(id).unwrap();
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
            return self.consumer.acknowledge_cumulative(id).unwrap();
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
        self.consumer.negative_acknowledge(id).unwrap();
    }

    async fn redeliver_all(&mut self) {
        if self.is_in_order() {
            self.held.clear();
            self.topic.with(self.subscription, |model| model.redeliver_all(self.id));
            return self.consumer.redeliver_unacknowledged();
        }
        let _turn = self.topic.takeback_lock.lock().await;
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
}
