//! One topic under test: its two subscriptions with their models, its producers, and the first violated guarantee.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use client::{Batching, Client, OutgoingMessage, Producer, ProducerOptions, Receipt};
use rand::Rng;
use tokio::sync::Mutex as Turns;
use tokio::time::{sleep, timeout};

use super::case::{BATCH_DELAY, Case};
use super::model::{MessageNumber, MessagePosition, Model, Order, Rules, Violation};
use super::server::{AdminClient, Server};
use crate::bench::{locked, now};
use crate::run::{Failed, failed};

/// The two subscriptions of a topic: the one under test, whose consumers act randomly, and an audit subscription that
/// reads every message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Subscription {
    UnderTest,
    Audit,
}

impl Subscription {
    pub(crate) const ALL: [Self; 2] = [Self::UnderTest, Self::Audit];

    pub(crate) fn name(self) -> &'static str {
        ["tried", "audit"][self as usize]
    }
}

/// The state that all tasks working on one topic share.
pub(crate) struct Topic {
    pub(crate) case: Case,
    pub(crate) admin: AdminClient,
    /// The directory to which complete histories are written.
    folder: PathBuf,
    /// The clients, by the connection id that the models use.
    clients: std::sync::Mutex<BTreeMap<u32, Client>>,
    models: [std::sync::Mutex<Model>; 2],
    failure: std::sync::Mutex<Option<String>>,
    began: Instant,
    /// Whether the final phase has started, in which consumers receive and acknowledge everything.
    draining: AtomicBool,
    /// Held by the task that makes the server take messages back, until all messages sent before have arrived.
    pub(crate) takeback_lock: Arc<Turns<()>>,
}

/// The id of the connection that most consumers share.
pub(crate) const SHARED_CONNECTION: u32 = 0;

impl Topic {
    /// Creates the topic, including its partitions on the server if it is partitioned.
    pub(crate) async fn create(
        case: Case,
        client: &Client,
        server: &Server,
        takeback_lock: Arc<Turns<()>>,
    ) -> Result<Arc<Self>, Failed> {
        let audit = Rules { order: Order::Partitions, one_holder: false };
        let model = |rules| std::sync::Mutex::new(Model::new(rules));
        let admin = server.admin_client();
        let topic = Topic {
            case,
            admin,
            folder: server.folder().to_owned(),
            clients: std::sync::Mutex::new(BTreeMap::from([(SHARED_CONNECTION, client.clone())])),
            models: [model(case.rules()), model(audit)],
            failure: std::sync::Mutex::default(),
            began: now(),
            draining: AtomicBool::new(false),
            takeback_lock,
        };
        if case.partitions > 1 {
            let answer = admin.call("PUT", &topic.path("/partitions"), &case.partitions.to_string()).await;
            if !matches!(answer, Ok((204, _))) {
                return Err(Failed(format!("cannot create {}: {answer:?}", case.topic())));
            }
        }
        Ok(Arc::new(topic))
    }

    pub(crate) fn path(&self, suffix: &str) -> String {
        format!("/admin/v2/persistent/public/default/{}{suffix}", self.case.topic())
    }

    /// Calls `act` with the subscription's locked model.
    pub(crate) fn with<T>(&self, subscription: Subscription, act: impl FnOnce(&mut Model) -> T) -> T {
        let mut model = locked(&self.models[subscription as usize]);
        model.history.now_ms = u64::try_from((now() - self.began).as_millis()).unwrap_or(u64::MAX);
        act(&mut model)
    }

    fn with_both(&self, mut act: impl FnMut(&mut Model)) {
        Subscription::ALL.into_iter().for_each(|subscription| self.with(subscription, &mut act));
    }

    /// Records a violation and writes the subscription's history to a file. Only the first failure is reported.
    pub(crate) fn report_violation(&self, subscription: Subscription, violation: &Violation) {
        let (history, whole) =
            self.with(subscription, |model| (model.history.of(&violation.messages), model.history.whole()));
        let file = self.folder.join(format!("{}-{}.history", self.case.topic(), subscription.name()));
        // The file is only a debugging aid; the essential part is printed.
        let _ = std::fs::write(file, whole);
        self.record_failure(&format!("{} (subscription `{}`)\n{history}", violation.what, subscription.name()));
    }

    /// Records a test failure, unless there already is one.
    pub(crate) fn record_failure(&self, why: &str) {
        locked(&self.failure).get_or_insert_with(|| format!("{}: {why}", self.case));
    }

    /// Returns the recorded failure, if there is one.
    pub(crate) fn check(&self) -> Result<(), Failed> {
        locked(&self.failure).clone().map_or(Ok(()), |why| Err(Failed(why)))
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    pub(crate) fn start_draining(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    pub(crate) fn add_client(&self, connection: u32, client: &Client) {
        locked(&self.clients).insert(connection, client.clone());
    }

    pub(crate) fn client(&self, connection: u32) -> Option<Client> {
        locked(&self.clients).get(&connection).cloned()
    }

    pub(crate) fn remove_client(&self, connection: u32) -> Option<Client> {
        locked(&self.clients).remove(&connection)
    }

    /// Waits until everything that the server has sent so far has arrived. This also works if the server has exited.
    pub(crate) async fn wait_for_in_flight(&self) {
        let clients: Vec<Client> = locked(&self.clients).values().cloned().collect();
        for client in clients {
            // A response may overtake messages that wait to be written, but those are written before the following
            // responses.
            for _ in 0..3 {
                // An error means that the connection has been read to its end.
                let _ = timeout(Duration::from_secs(30), client.topics_of("public/default")).await;
            }
        }
    }

    /// Tells both models that the server starts taking back all unacknowledged messages for redelivery. Returns each
    /// model's logical time before that.
    pub(crate) fn begin_takeback(&self, why: &'static str) -> [u64; 2] {
        let began = Subscription::ALL.map(|subscription| self.with(subscription, |model| model.now()));
        self.with_both(|model| model.begin_takeback(None, why));
        began
    }

    /// Tells both models that the server has exited.
    pub(crate) fn ended(&self) {
        self.with_both(Model::ended);
    }

    /// Unloads the topic, which makes the server close and reopen it.
    pub(crate) async fn unload(&self) {
        let _guard = self.takeback_lock.lock().await;
        let began = self.begin_takeback("the topic is unloaded");
        let answer = self.admin.call("PUT", &self.path("/unload"), "").await;
        self.wait_for_in_flight().await;
        let is_done = matches!(answer, Ok((204, _)));
        for (subscription, began) in Subscription::ALL.into_iter().zip(began) {
            // If the unload is not known to have succeeded, consumers may still hold their messages.
            self.with(subscription, |model| model.finish_takeback(None, if is_done { began } else { 0 }));
        }
        if !is_done {
            self.record_failure(&format!("cannot unload the topic: {answer:?}"));
        }
    }

    pub(crate) async fn delete(&self) {
        let parts = if self.case.partitions > 1 { "/partitions" } else { "" };
        let answer = self.admin.call("DELETE", &self.path(&format!("{parts}?force=true")), "").await;
        if !matches!(answer, Ok((204, _))) {
            self.record_failure(&format!("cannot delete the topic: {answer:?}"));
        }
    }

    /// Returns the subscription's backlog according to the server, or `None` if the request fails or the subscription
    /// does not exist.
    pub(crate) async fn backlog(&self, subscription: Subscription) -> Option<u64> {
        self.stats(subscription).await?["msgBacklog"].as_u64()
    }

    /// Returns the server's statistics of a subscription.
    pub(crate) async fn stats(&self, subscription: Subscription) -> Option<serde_json::Value> {
        let kind = if self.case.partitions > 1 { "/partitioned-stats" } else { "/stats" };
        let (_, body) = self.admin.call("GET", &self.path(kind), "").await.ok()?;
        let mut stats: serde_json::Value = serde_json::from_str(&body).ok()?;
        Some(stats["subscriptions"][subscription.name()].take())
    }

    /// Returns whether every partition has both subscriptions.
    pub(crate) async fn has_subscriptions(&self) -> bool {
        for partition in 0..self.case.partitions {
            let suffix = if self.case.partitions > 1 { format!("-partition-{partition}") } else { String::new() };
            let Ok((200, names)) = self.admin.call("GET", &self.path(&format!("{suffix}/subscriptions")), "").await
            else {
                return false;
            };
            if !Subscription::ALL.iter().all(|subscription| names.contains(subscription.name())) {
                return false;
            }
        }
        true
    }

    /// The final check: `subscription` must have received every message that `other` received.
    pub(crate) fn check_complete(&self, subscription: Subscription, other: Subscription) -> Result<(), Violation> {
        let other = locked(&self.models[other as usize]);
        self.with(subscription, |model| model.check_complete(&other))
    }
}

/// Opens one producer per partition.
pub(crate) async fn producers(topic: &Arc<Topic>, client: &Client) -> Result<Vec<Producer>, Failed> {
    let case = topic.case;
    let mut producers = Vec::new();
    for partition in 0..case.partitions {
        let receipt_topic = topic.clone();
        let options = ProducerOptions {
            batching: case.batched.then_some(Batching {
                max_messages: 10,
                max_delay: BATCH_DELAY,
                ..Default::default()
            }),
            send_timeout: None,
            on_receipt: Some(Arc::new(move |receipt: &Receipt| receipt_topic.stored(partition, receipt))),
            ..Default::default()
        };
        let suffix = if case.partitions > 1 { format!("-partition-{partition}") } else { String::new() };
        let name = format!("persistent://public/default/{}{suffix}", case.topic());
        producers.push(client.producer(&name, options).await.map_err(failed)?);
    }
    Ok(producers)
}

/// Sends messages until the final phase starts, and then waits for all receipts.
pub(crate) async fn send(topic: Arc<Topic>, producers: Vec<Producer>) -> Result<Vec<Producer>, Failed> {
    let mut random = topic.case.stream(0);
    while !topic.is_draining() && topic.check().is_ok() {
        burst(&topic, &producers, &mut random).await?;
        sleep(Duration::from_millis(random.random_range(0..30))).await;
    }
    for producer in &producers {
        producer.flush().await;
    }
    Ok(producers)
}

async fn burst(topic: &Topic, producers: &[Producer], random: &mut impl Rng) -> Result<(), Failed> {
    let case = topic.case;
    let one_key = random.random_range(0..case.keys.max(1));
    for _ in 0..random.random_range(1..20) {
        // All messages of a batch get the same key. Servers do not look into batches, so mixed keys could not be kept
        // in order.
        let key = if case.batched { one_key } else { random.random_range(0..case.keys.max(1)) };
        let partition = if case.keys > 0 { key % case.partitions } else { random.random_range(0..case.partitions) };
        let padding = [0, 100, 3000][random.random_range(0..3)];
        send_one(topic, producers, partition, (case.keys > 0).then(|| format!("key-{key}")), padding).await?;
    }
    producers.iter().for_each(Producer::end_batches);
    Ok(())
}

pub(crate) async fn send_one(
    topic: &Topic,
    producers: &[Producer],
    partition: u32,
    key: Option<String>,
    padding: usize,
) -> Result<(), Failed> {
    let mut number = 0;
    // Both models assign the same number.
    topic.with_both(|model| number = model.sent(partition, key.as_deref()));
    let payload = format!("{number} {}", ".".repeat(padding)).into();
    let message = OutgoingMessage { payload, key, tag: Some(number as u64), ..Default::default() };
    producers[partition as usize].queue(message).await.map(drop).map_err(failed)
}

impl Topic {
    fn stored(&self, partition: u32, receipt: &Receipt) {
        match &receipt.outcome {
            Ok(id) => {
                for ((number, _), index) in receipt.tags.iter().zip(0..) {
                    let position = MessagePosition { partition, ledger: id.ledger_id, entry: id.entry_id, index };
                    self.with_both(|model| model.stored(*number as MessageNumber, position));
                }
            }
            Err(error) => self.record_failure(&format!("message {:?} was not stored: {error}", receipt.tags)),
        }
    }
}
