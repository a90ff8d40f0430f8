//! Runs one schedule, the random test that a seed determines: all its topics run concurrently on one server, which is
//! repeatedly stopped or killed and restarted.

use std::fmt;
use std::ops::AddAssign;
use std::sync::Arc;
use std::time::Duration;

use client::{Client, ClientOptions, Producer};
use rand::Rng;
use tokio::sync::Mutex as Turns;
use tokio::time::sleep;

use super::case::{Case, Kind, stream};
use super::consumer::{ConsumerHandle, LeaveMode};
use super::model::Violation;
use super::server::{Server, Termination};
use super::topic::{self, Subscription, Topic};
use crate::bench::now;
use crate::run::{Failed, failed};

/// The duration of the phase of random actions and restarts.
const CHAOS_DURATION: Duration = Duration::from_secs(5);

/// How long without a delivery counts as a stall. It is longer than any retry delay of the client or the server.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The counters for the progress line.
#[derive(Default)]
pub(crate) struct Figures {
    schedules: usize,
    messages: usize,
    deliveries: usize,
    confirmed: usize,
    kills: usize,
    stops: usize,
}

/// Runs one schedule until all messages are received and acknowledged.
///
/// # Errors
/// An error if a guarantee was violated or the server failed an operation.
pub(crate) async fn play(server: &mut Server, seed: u64, kinds: &[Kind]) -> Result<Figures, Failed> {
    server.end(Termination::Stop).await?;
    server.configure(vec![
        format!("acknowledgmentAtBatchIndexLevelEnabled={}", Case::has_batch_index(seed)),
        // Small ledgers, so that some are closed and deleted between the restarts.
        "managedLedgerMaxEntriesPerLedger=200".to_owned(),
        "managedLedgerMinLedgerRolloverTimeMinutes=0".to_owned(),
    ]);
    server.start().await?;
    let client = client_of(&server.address())?;
    let takeback_lock = Arc::new(Turns::new(()));
    let mut topics = Vec::new();
    for kind in kinds {
        topics.push(Topic::create(Case::new(seed, *kind), &client, server, takeback_lock.clone()).await?);
    }
    let mut plays = Vec::new();
    for topic in &topics {
        let clients = prepare(topic, &client, server.address()).await?;
        plays.push(tokio::spawn(play_topic(topic.clone(), clients)));
    }

    let mut figures = Figures { schedules: topics.len(), ..Default::default() };
    let mut random = stream(seed, 0, 0);
    let chaos_end = now() + CHAOS_DURATION;
    while now() < chaos_end && topics.iter().all(|topic| topic.check().is_ok()) {
        sleep(Duration::from_millis(random.random_range(300..2500))).await;
        let end = if random.random_range(0..3) == 0 { Termination::Stop } else { Termination::Kill };
        restart(server, &topics, &takeback_lock, end).await?;
        *(if end == Termination::Kill { &mut figures.kills } else { &mut figures.stops }) += 1;
    }
    topics.iter().for_each(|topic| topic.start_draining());
    let mut ends = Vec::new();
    for play in plays {
        ends.push(play.await.map_err(failed)?);
    }
    topics.iter().try_for_each(|topic| topic.check())?;
    let ends = ends.into_iter().collect::<Result<Vec<TopicClients>, Failed>>()?;

    // The guarantees must also hold after one more crash.
    restart(server, &topics, &takeback_lock, Termination::Kill).await?;
    for (topic, clients) in topics.iter().zip(ends) {
        finish(topic, clients).await?;
        let [messages, deliveries, confirmed] = topic.with(Subscription::UnderTest, |model| model.figures());
        figures += Figures { messages, deliveries, confirmed, ..Default::default() };
    }
    client.close().await;
    match server.logged_errors()[..] {
        [] => Ok(figures),
        ref lines => Err(Failed(format!("the server logged errors:\n{}", lines.join("\n")))),
    }
}

fn client_of(address: &str) -> Result<Client, Failed> {
    let url = format!("pulsar://{address}").parse().map_err(failed)?;
    Ok(Client::new(url, ClientOptions { longest_backoff: Duration::from_millis(400), ..Default::default() }))
}

async fn restart(
    server: &mut Server,
    topics: &[Arc<Topic>],
    takeback_lock: &Turns<()>,
    end: Termination,
) -> Result<(), Failed> {
    let _guard = takeback_lock.lock().await;
    let why = if end == Termination::Kill { "the server is killed" } else { "the server is stopped" };
    for topic in topics {
        topic.begin_takeback(why);
    }
    server.end(end).await?;
    for topic in topics {
        topic.wait_for_in_flight().await;
        topic.ended();
    }
    server.start().await
}

/// The producers and consumers of one topic.
struct TopicClients {
    producers: Vec<Producer>,
    /// The consumer of the audit subscription, which reads every message as a reference.
    audit: ConsumerHandle,
    /// The current consumers of the subscription under test.
    consumers: Vec<ConsumerHandle>,
    /// The number of consumers created so far.
    joined: u32,
    address: String,
}

/// Starts the first consumers and then the producers, so that both subscriptions exist before the first message.
async fn prepare(topic: &Arc<Topic>, client: &Client, address: String) -> Result<TopicClients, Failed> {
    let audit = ConsumerHandle::join(topic.clone(), Subscription::Audit, 1, None);
    let consumers = vec![ConsumerHandle::join(topic.clone(), Subscription::UnderTest, 2, None)];
    while !topic.has_subscriptions().await {
        topic.check()?;
        sleep(Duration::from_millis(10)).await;
    }
    Ok(TopicClients { producers: topic::producers(topic, client).await?, audit, consumers, joined: 2, address })
}

/// Runs the random actions on one topic. Returns once the final phase has started and all messages are acknowledged.
async fn play_topic(topic: Arc<Topic>, mut clients: TopicClients) -> Result<TopicClients, Failed> {
    let mut random = topic.case.stream(1);
    let sending = tokio::spawn(topic::send(topic.clone(), std::mem::take(&mut clients.producers)));
    while !topic.is_draining() && topic.check().is_ok() {
        sleep(Duration::from_millis(random.random_range(5..400))).await;
        let consumer_index = random.random_range(0..clients.consumers.len().max(1));
        let how = if random.random_range(0..2) == 0 { LeaveMode::Closing } else { LeaveMode::Disconnecting };
        match random.random_range(0..10) {
            0 => topic.unload().await,
            1..5 if !clients.consumers.is_empty() => clients.consumers.swap_remove(consumer_index).leave(how).await,
            _ if clients.consumers.len() < topic.case.max_consumers() => {
                clients.join(&topic, random.random_range(0..2) == 0)?
            }
            _ => {}
        }
    }
    if clients.consumers.is_empty() {
        clients.join(&topic, false)?;
    }
    clients.producers = sending.await.map_err(failed)??;
    drain(&topic).await;
    Ok(clients)
}

impl TopicClients {
    /// Adds a consumer. If `own` is set, it gets its own connection.
    fn join(&mut self, topic: &Arc<Topic>, own: bool) -> Result<(), Failed> {
        self.joined += 1;
        let own = own.then(|| client_of(&self.address)).transpose()?;
        self.consumers.push(ConsumerHandle::join(topic.clone(), Subscription::UnderTest, self.joined, own));
        Ok(())
    }
}

/// Waits until all messages are received and acknowledged.
async fn drain(topic: &Topic) {
    let mut last = (now(), [0; 2]);
    while topic.check().is_ok() {
        let mut open = Vec::new();
        for subscription in Subscription::ALL {
            let unfinished = topic.with(subscription, |model| model.unfinished());
            let backlog = topic.backlog(subscription).await;
            if !unfinished.is_empty() || backlog != Some(0) {
                open.push((subscription, unfinished, backlog));
            }
        }
        let Some((subscription, unfinished, backlog)) = open.first() else { return };
        let deliveries = Subscription::ALL.map(|subscription| topic.with(subscription, |model| model.figures()[1]));
        if deliveries != last.1 {
            last = (now(), deliveries);
        } else if now() - last.0 > STALL_TIMEOUT {
            let stats = topic.stats(*subscription).await.unwrap_or_default();
            let what = format!(
                "delivery has stalled, but messages {unfinished:?} are unacknowledged and the backlog is {backlog:?}: {stats}"
            );
            let messages = unfinished.iter().take(1).copied().collect();
            topic.report_violation(*subscription, &Violation { what, messages });
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Sends one more message per partition, to check that the restarted server delivers new messages and redelivers none
/// whose acknowledgement was confirmed.
async fn finish(topic: &Topic, TopicClients { producers, audit, consumers, .. }: TopicClients) -> Result<(), Failed> {
    for partition in 0..topic.case.partitions {
        topic::send_one(topic, &producers, partition, None, 0).await?;
    }
    drain(topic).await;
    for consumer in consumers.into_iter().chain([audit]) {
        consumer.leave(LeaveMode::Closing).await;
    }
    for producer in producers {
        producer.close().await;
    }
    for (subscription, other) in
        [(Subscription::UnderTest, Subscription::Audit), (Subscription::Audit, Subscription::UnderTest)]
    {
        if let Err(violation) = topic.check_complete(subscription, other) {
            topic.report_violation(subscription, &violation);
        }
    }
    topic.delete().await;
    topic.check()
}

impl AddAssign for Figures {
    fn add_assign(&mut self, other: Self) {
        self.schedules += other.schedules;
        self.messages += other.messages;
        self.deliveries += other.deliveries;
        self.confirmed += other.confirmed;
        self.kills += other.kills;
        self.stops += other.stops;
    }
}

impl fmt::Display for Figures {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Figures { schedules, messages, deliveries, confirmed, kills, stops } = self;
        write!(f, "{schedules} schedules, {messages} messages, {deliveries} deliveries, ")?;
        write!(f, "{confirmed} acknowledgements with a receipt, {kills} kills, {stops} stops")
    }
}
