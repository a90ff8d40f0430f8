//! One topic of a schedule: its producers, its two subscriptions with their models, and its unloads.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;

use client::{Batching, Client, ClientOptions, OutgoingMessage, Producer, ProducerOptions, Receipt, SubscriptionType};
use futures_util::future::join4;
use parking_lot::Mutex;

use super::consumer;
use super::model::{MessageNumber, MessagePosition, Model, Order, Rules, Violation};
use crate::simulation::script::{Instant, MILLISECOND, MINUTE, Server, Value, join_all, topic, wait};
use crate::simulation::{draw, pause};

/// The id of the connection that most consumers share.
pub(super) const SHARED_CONNECTION: u32 = 0;

#[derive(Debug, Clone, Copy)]
pub(super) struct Case {
    pub(super) kind: SubscriptionType,
    pub(super) batched: bool,
    pub(super) partitions: u32,
    /// The number of distinct keys, or 0 for messages without keys.
    pub(super) keys: u32,
    /// Whether the server stores the acknowledgements of single messages of a batch.
    pub(super) batch_index: bool,
}

/// The consumers of the subscription under test act at random. The audit subscription reads every message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Subscription {
    UnderTest,
    Audit,
}

impl Subscription {
    const ALL: [Self; 2] = [Self::UnderTest, Self::Audit];

    pub(super) fn name(self) -> &'static str {
        ["tried", "audit"][self as usize]
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    Faults,
    /// The consumers stay, and acknowledge everything.
    Draining,
    Over,
}

pub(super) struct Topic<'a> {
    pub(super) case: Case,
    pub(super) server: &'a Server,
    pub(super) phase: Cell<Phase>,
    /// The clients, by the connection id that the models use.
    pub(super) clients: RefCell<BTreeMap<u32, Client>>,
    /// The number of consumers so far.
    pub(super) joined: Cell<u32>,
    /// Whoever makes the server take messages back holds this until all that was sent before has arrived.
    pub(super) takeback_lock: &'a tokio::sync::Mutex<()>,
    models: Arc<[Mutex<Model>; 2]>,
    /// One for each partition.
    producers: Vec<Producer>,
    began: Instant,
}

pub(super) fn connect(server: &Server) -> Client {
    let url = format!("pulsar://{}:6650", server.host()).parse().unwrap();
    Client::new(url, ClientOptions { longest_backoff: 400 * MILLISECOND, ..ClientOptions::default() })
}

impl<'a> Topic<'a> {
    /// Creates the topic with its subscriptions and producers.
    pub(super) async fn create(
        case: Case,
        server: &'a Server,
        client: &Client,
        takeback_lock: &'a tokio::sync::Mutex<()>,
    ) -> Self {
        let in_order = Rules { order: Order::Partitions, one_holder: false };
        let rules = match case.kind {
            SubscriptionType::Exclusive | SubscriptionType::Failover => in_order,
            SubscriptionType::Shared => Rules { order: Order::Nothing, one_holder: true },
            SubscriptionType::KeyShared => Rules { order: Order::Keys, one_holder: true },
        };
        let mut topic = Topic {
            case,
            server,
            phase: Cell::new(Phase::Faults),
            clients: RefCell::new(BTreeMap::from([(SHARED_CONNECTION, client.clone())])),
            joined: Cell::new(0),
            takeback_lock,
            models: Arc::new([rules, in_order].map(|rules| Mutex::new(Model::new(rules)))),
            producers: Vec::new(),
            began: Instant::now(),
        };
        if case.partitions > 1 {
            server.put(&topic.path("/partitions"), case.partitions).await;
        }
        for subscription in Subscription::ALL {
            server.put(&topic.path(&format!("/subscription/{}", subscription.name())), ()).await;
        }
        for partition in 0..case.partitions {
            let models = topic.models.clone();
            let batching = Batching { max_messages: 10, max_delay: 2 * MILLISECOND, ..Batching::default() };
            let options = ProducerOptions {
                batching: case.batched.then_some(batching),
                send_timeout: None,
                on_receipt: Some(Arc::new(move |receipt: &Receipt| record_receipt(&models, partition, receipt))),
                ..ProducerOptions::default()
            };
            let suffix = if case.partitions > 1 { format!("-partition-{partition}") } else { String::new() };
            topic.producers.push(client.producer(&(topic.name() + &suffix), options).await.unwrap());
        }
        topic
    }

    pub(super) fn name(&self) -> String {
        format!("{:?}", self.case.kind)
    }

    fn path(&self, suffix: &str) -> String {
        topic(&(self.name() + suffix))
    }

    pub(super) fn with<T>(&self, subscription: Subscription, act: impl FnOnce(&mut Model) -> T) -> T {
        let mut model = self.models[subscription as usize].lock();
        model.now_ms = self.began.elapsed().as_millis();
        act(&mut model)
    }

    pub(super) fn with_both(&self, mut act: impl FnMut(&mut Model)) {
        Subscription::ALL.into_iter().for_each(|subscription| self.with(subscription, &mut act));
    }

    /// Fails the test, with the events of the messages concerned.
    pub(super) fn fail(&self, subscription: Subscription, violation: &Violation) -> ! {
        let history = self.with(subscription, |model| model.history_of(&violation.messages));
        panic!("{} (subscription `{}`, {:?})\n{history}", violation.what, subscription.name(), self.case)
    }

    /// Sends, consumes and unloads until the schedule is over.
    pub(super) async fn run(&self) {
        let places = if self.case.kind == SubscriptionType::Exclusive { 1 } else { 4 };
        let consumers = join_all((0..places).map(|_| consumer::come_and_go(self)));
        join4(self.send_bursts(), self.unload_at_times(), consumer::audit(self), consumers).await;
    }

    async fn send_bursts(&self) {
        let Case { batched, partitions, keys, .. } = self.case;
        while self.phase.get() == Phase::Faults {
            let first_key = draw(0..keys.max(1));
            for _ in 0..draw(1..20) {
                // A server does not look into a batch, so it could not keep several keys of one batch in order.
                let key = if batched { first_key } else { draw(0..keys.max(1)) };
                let partition = if keys > 0 { key % partitions } else { draw(0..partitions) };
                self.send(partition, (keys > 0).then(|| format!("key-{key}")), [0, 100, 3000][draw(0..3)]).await;
            }
            self.producers.iter().for_each(Producer::end_batches);
            pause(0..200).await;
        }
    }

    async fn send(&self, partition: u32, key: Option<String>, padding: usize) {
        let mut number = 0;
        // Both models assign the same number.
        self.with_both(|model| number = model.sent(partition, key.as_deref()));
        let payload = format!("{number} {}", ".".repeat(padding)).into();
        let message = OutgoingMessage { payload, key, tag: Some(number as u64), ..OutgoingMessage::default() };
        self.producers[partition as usize].queue(message).await.unwrap();
    }

    async fn unload_at_times(&self) {
        loop {
            pause(100..4000).await;
            let _turn = self.takeback_lock.lock().await;
            if self.phase.get() != Phase::Faults {
                return;
            }
            let began = self.begin_takeback("the topic is unloaded");
            self.server.put(&self.path("/unload"), ()).await;
            self.wait_for_in_flight().await;
            for (subscription, began) in Subscription::ALL.into_iter().zip(began) {
                self.with(subscription, |model| model.finish_takeback(None, began));
            }
        }
    }

    /// Tells both models that the server takes all unacknowledged messages back. Returns their logical times before that.
    pub(super) fn begin_takeback(&self, why: &str) -> [u64; 2] {
        let began = Subscription::ALL.map(|subscription| self.with(subscription, |model| model.now()));
        self.with_both(|model| model.begin_takeback(None, why));
        began
    }

    /// Waits until everything that the server has sent so far has arrived. This also works if the server has ended.
    pub(super) async fn wait_for_in_flight(&self) {
        let clients: Vec<Client> = self.clients.borrow().values().cloned().collect();
        let ask = async |client: Client| {
            // A response may overtake messages that wait to be written, but those precede the responses after it.
            for _ in 0..3 {
                // An error means that the connection has been read to its end.
                let _ = client.topics_of("public/default").await;
            }
        };
        join_all(clients.into_iter().map(ask)).await;
    }

    /// Waits until all messages are stored, received and acknowledged.
    pub(super) async fn drain(&self) {
        join_all(self.producers.iter().map(Producer::flush)).await;
        for subscription in Subscription::ALL {
            let began = Instant::now();
            loop {
                let (open, stats) =
                    (self.with(subscription, |model| model.unfinished()), self.stats(subscription).await);
                if open.is_empty() && stats["msgBacklog"] == 0 {
                    break;
                }
                if began.elapsed() > 2 * MINUTE {
                    let what = format!("delivery has stalled, and messages {open:?} are unacknowledged: {stats}");
                    self.fail(subscription, &Violation { what, messages: open.into_iter().take(1).collect() });
                }
                wait((began.elapsed() / 2).max(200 * MILLISECOND)).await;
            }
        }
    }

    async fn stats(&self, subscription: Subscription) -> Value {
        let path = self.path(if self.case.partitions > 1 { "/partitioned-stats" } else { "/stats" });
        self.server.get(&path).await["subscriptions"][subscription.name()].take()
    }

    /// Passes one more message through each partition, and lets the consumers leave.
    pub(super) async fn finish(&self) {
        for partition in 0..self.case.partitions {
            self.send(partition, None, 0).await;
        }
        self.drain().await;
        self.phase.set(Phase::Over);
    }

    /// Requires that each subscription has received what the other has.
    pub(super) async fn check_and_delete(mut self) {
        for (one, other) in
            [(Subscription::UnderTest, Subscription::Audit), (Subscription::Audit, Subscription::UnderTest)]
        {
            if let Err(violation) = self.with(one, |model| model.check_complete(&self.models[other as usize].lock())) {
                self.fail(one, &violation);
            }
        }
        for producer in std::mem::take(&mut self.producers) {
            producer.close().await;
        }
        self.server
            .delete(&self.path(if self.case.partitions > 1 { "/partitions?force=true" } else { "?force=true" }))
            .await;
    }
}

fn record_receipt(models: &[Mutex<Model>; 2], partition: u32, receipt: &Receipt) {
    let id = receipt.outcome.as_ref().expect("a message without a send timeout is stored");
    for ((number, _), index) in receipt.tags.iter().zip(0..) {
        let position = MessagePosition { partition, ledger: id.ledger_id, entry: id.entry_id, index };
        models.iter().for_each(|model| model.lock().stored(*number as MessageNumber, position));
    }
}
