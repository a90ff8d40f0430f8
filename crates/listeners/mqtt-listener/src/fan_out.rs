//! Reads each topic once for all wildcards of the sessions that end with their connections.
//!
//! A *fan-out* is a task with one non-durable consumer for each topic. It serves one role in one namespace and reads
//! with that role's permissions. It hands each entry to the connections that want it, its *members*, and acknowledges it.
//! A member whose client falls behind opens a consumer of its own at that entry, which the topic still has, so no
//! client holds up another.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use authorization::first_role;
use broker::api::{
    Ack, AckId, AckIds, BrokerError, BrokerErrorKind, InitialPosition, NewConsumer, Outbox, OutgoingMessage, Passive,
    Peer, Position, SubscribeOptions, SubscriptionType, TopicName, Traffic, unpinned,
};
use bytes::Bytes;
use gateway::{ConsumerId, LinkEvent, Links, new_consumer};
use pulsar_proto::EntryFacts;
use runtime::{HashMap, TaskKind, random};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use crate::connection::permits_among;
use crate::listener::{OwnOutbox, Shared};
use crate::names::{Subscription, path_of};
use crate::refusal::is_transient;
use crate::topic_index::{Waiting, Watched};

/// The number of consumers that are opened at once.
const CONCURRENT_TOPICS: usize = 256;

/// The fan-out waits while a member has this many items. A connection takes them whether or not its client reads.
const MEMBER_ITEMS: usize = 64;

/// The delay before failed consumers are opened again, and before those without a filter are closed.
const MAINTENANCE_DELAY: Duration = Duration::from_secs(1);

/// The handle of a fan-out, which ends when this is dropped. Its queue is bounded by the numbers of filters and topics.
pub(crate) struct FanOut {
    commands: mpsc::UnboundedSender<Command>,
    task: AbortHandle,
}

pub(crate) enum Command {
    /// A new filter needs a consumer on each of its topics.
    Joined(Vec<TopicName>, Waiting),
    /// A filter has been removed.
    Left,
    Created(TopicName, Option<Waiting>),
    /// `last_number` is that of the newest matching filter at the time of the report.
    Reported {
        topic: TopicName,
        traffic: Traffic,
        last_number: u64,
    },
}

/// The way to a connection with fanned filters.
pub(crate) struct Member {
    /// The role list of the client. Only clients with the same one share a fan-out.
    pub(crate) role: Option<Arc<str>>,
    items: mpsc::Sender<Item>,
    outbox: Arc<Outbox>,
}

/// What a member gets, with its filters that match the topic.
pub(crate) type Item = (News, Vec<Arc<Subscription>>);

#[derive(Clone)]
pub(crate) enum News {
    Entry {
        topic: TopicName,
        position: Position,
        entry: Bytes,
        weight: usize,
    },
    /// The role has lost its permission for the topic.
    Revoked,
}

struct Task {
    shared: Arc<Shared>,
    namespace: Weak<Watched>,
    role: Option<Arc<str>>,
    /// Declared before the outbox that it uses.
    links: Links<()>,
    outbox: OwnOutbox,
    sources: HashMap<TopicName, Box<Source>>,
    by_consumer: HashMap<ConsumerId, TopicName>,
    /// The topics that wait to be opened, the number of those that are being opened, and those that have failed.
    queued: VecDeque<TopicName>,
    opening: usize,
    failed: Vec<TopicName>,
    /// The reporting topics that the role may not read, each with the number of the filter for which that was tried.
    refused: HashMap<TopicName, u64>,
    has_lost_filter: bool,
    maintenance_at: Option<Instant>,
}

/// The reading of one topic.
struct Source {
    path: String,
    consumer: Option<ConsumerId>,
    is_open: bool,
    start: InitialPosition,
    /// Those that wait for the next attempt to open it.
    waiting: Vec<Waiting>,
    /// The reported entries that have not been read, each with the number of the newest filter that gets it.
    reports: VecDeque<(Position, u64)>,
    /// That number for the last entry.
    last_number: u64,
    last_entry: Option<Position>,
    /// The entry after which the topic reports again.
    end: Option<Position>,
    permits: u32,
    used_permits: u32,
}

impl FanOut {
    pub(crate) fn start(shared: &Arc<Shared>, namespace: Weak<Watched>, role: Option<Arc<str>>) -> FanOut {
        let (outbox, (commands, inbox)) = (OwnOutbox::new(shared), mpsc::unbounded_channel());
        let name = role.as_deref().map(|list| first_role(list).into());
        let peer = Peer { client_version: Some("MQTT".into()), role: name, ..Peer::default() };
        let task = Task {
            shared: Arc::clone(shared),
            namespace,
            links: Links::new(&shared.gateway, shared.session_of(role.clone()), peer, Arc::clone(&outbox.0)),
            role,
            outbox,
            sources: HashMap::default(),
            by_consumer: HashMap::default(),
            queued: VecDeque::new(),
            opening: 0,
            failed: Vec::new(),
            refused: HashMap::default(),
            has_lost_filter: false,
            maintenance_at: None,
        };
        FanOut { commands, task: runtime::spawn(TaskKind::Critical("MQTT fan-out"), task.run(inbox)).abort_handle() }
    }

    pub(crate) fn send(&self, command: Command) {
        // The task is gone only if its thread is stopping.
        let _ = self.commands.send(command);
    }
}

impl Drop for FanOut {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Member {
    /// `outbox` is woken after each item.
    pub(crate) fn new(role: Option<Arc<str>>, outbox: Arc<Outbox>) -> (Arc<Member>, mpsc::Receiver<Item>) {
        let (items, receiver) = mpsc::channel(MEMBER_ITEMS);
        (Arc::new(Member { role, items, outbox }), receiver)
    }
}

impl Task {
    async fn run(mut self, mut inbox: mpsc::UnboundedReceiver<Command>) {
        loop {
            self.open_queued();
            let maintenance_at = self.maintenance_at;
            // All branches are cancel-safe. The events come last, because there may always be one.
            let event = runtime::select! {
                biased;
                () = sleep_until(maintenance_at.unwrap_or_else(Instant::now)), if maintenance_at.is_some() => {
                    self.maintain();
                    continue;
                }
                Some(command) = inbox.recv() => {
                    self.on_command(command);
                    continue;
                }
                event = self.links.event() => event,
            };
            // The report of an entry was sent before the entry, and must be known first.
            while let Ok(command) = inbox.try_recv() {
                self.on_command(command);
            }
            match event {
                LinkEvent::Subscribed { consumer, .. } => self.on_subscribed(consumer),
                LinkEvent::Entry { consumer, entry, weight } => {
                    self.outbox.0.written(weight);
                    self.on_entry(consumer, entry, weight).await;
                }
                LinkEvent::ConsumerFailed { consumer, error } => self.on_failed(consumer, &error).await,
                LinkEvent::Published { .. } | LinkEvent::Acked { .. } => {}
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    fn on_command(&mut self, command: Command) {
        match command {
            Command::Joined(topics, subscriber) => {
                for topic in topics {
                    self.add(topic, InitialPosition::Latest, Some(&subscriber));
                }
            }
            Command::Left => {
                self.has_lost_filter = true;
                self.plan_maintenance();
            }
            Command::Created(topic, publisher) => _ = self.add(topic, InitialPosition::Earliest, publisher.as_ref()),
            Command::Reported { topic, traffic: Traffic::Began { first }, last_number } => {
                if self.refused.get(&topic).is_some_and(|tried| last_number <= *tried) {
                    return;
                }
                let source = self.add(topic, InitialPosition::Earliest, None);
                source.reports.push_back((first, last_number));
                source.end = None;
            }
            Command::Reported { topic, traffic: Traffic::Ended { last }, .. } => match self.sources.get_mut(&topic) {
                Some(source) if source.last_entry == Some(last) => self.remove(&topic),
                Some(source) => source.end = Some(last),
                None => _ = self.refused.remove(&topic),
            },
        }
    }

    fn add(&mut self, topic: TopicName, start: InitialPosition, waiting: Option<&Waiting>) -> &mut Source {
        let source = self.sources.entry(topic.clone()).or_insert_with_key(|topic| {
            Box::new(Source {
                path: path_of(topic).unwrap_or_default(),
                consumer: None,
                is_open: false,
                start,
                waiting: Vec::new(),
                reports: VecDeque::new(),
                last_number: u64::MAX,
                last_entry: None,
                end: None,
                permits: 0,
                used_permits: 0,
            })
        });
        if source.consumer.is_none() {
            self.queued.push_back(topic);
        }
        if !source.is_open {
            source.waiting.extend(waiting.cloned());
        }
        source
    }

    fn remove(&mut self, topic: &TopicName) {
        if let Some(source) = self.sources.remove(topic)
            && let Some(consumer) = source.consumer
        {
            self.opening -= usize::from(!source.is_open);
            self.by_consumer.remove(&consumer);
            self.links.close_consumer(consumer);
        }
    }

    fn open_queued(&mut self) {
        while self.opening < CONCURRENT_TOPICS
            && let Some(topic) = self.queued.pop_front()
        {
            let Some(source) = self.sources.get_mut(&topic).filter(|source| source.consumer.is_none()) else {
                continue;
            };
            // A namespace may require the role as a prefix.
            let prefix = self.role.as_ref().map(|list| format!("{}:", first_role(list))).unwrap_or_default();
            let name = format!("{prefix}mqtt.wildcards-{:016x}", random::value::<u64>());
            let consumer = self.links.subscribe(NewConsumer {
                sub_type: SubscriptionType::Exclusive,
                durable: false,
                initial_position: source.start,
                start_at: source.reports.front().map(|(first, _)| *first),
                // A publisher announces a topic before it creates it.
                force_topic_creation: source.start == InitialPosition::Earliest && !source.waiting.is_empty(),
                options: SubscribeOptions { passive: Some(Passive::Always), ..Default::default() },
                ..new_consumer(topic.clone(), name, &self.outbox.0)
            });
            source.consumer = Some(consumer);
            self.opening += 1;
            self.by_consumer.insert(consumer, topic);
        }
    }

    fn on_subscribed(&mut self, consumer: ConsumerId) {
        let permits = permits_among(self.sources.len());
        let Some(source) = self.by_consumer.get(&consumer).and_then(|topic| self.sources.get_mut(topic)) else {
            return;
        };
        self.opening -= usize::from(!source.is_open);
        (source.is_open, source.used_permits, source.waiting) = (true, 0, Vec::new());
        source.permits = permits;
        self.links.flow(consumer, permits);
    }

    async fn on_entry(&mut self, consumer: ConsumerId, message: OutgoingMessage, weight: usize) {
        let OutgoingMessage { position, entry, .. } = message;
        let Some(topic) = self.by_consumer.get(&consumer).cloned() else { return };
        let Some(source) = self.sources.get_mut(&topic) else { return };
        while let Some((_, last_number)) = source.reports.pop_front_if(|(first, _)| *first <= position) {
            source.last_number = last_number;
        }
        source.last_entry = Some(position);
        source.used_permits = source.used_permits.saturating_add(EntryFacts::of(&entry).messages);
        if source.used_permits >= source.permits / 2 {
            self.links.flow(consumer, std::mem::take(&mut source.used_permits));
        }
        // A member may hold the entry for long.
        let news = News::Entry { topic: topic.clone(), position, entry: unpinned(entry), weight };
        tell(members(&self.namespace, self.role.as_deref(), &source.path, source.last_number), news).await;
        self.links.ack(consumer, Ack::Individual(AckIds::One(AckId { position, ack_set: None })), None);
        if source.end == Some(position) {
            self.remove(&topic);
        }
    }

    async fn on_failed(&mut self, consumer: ConsumerId, error: &BrokerError) {
        let Some(topic) = self.by_consumer.remove(&consumer) else { return };
        let Some(source) = self.sources.get_mut(&topic) else { return };
        debug!(%topic, %error, "cannot read a topic for MQTT wildcards");
        let was_open = std::mem::take(&mut source.is_open);
        self.opening -= usize::from(!was_open);
        (source.consumer, source.waiting) = (None, Vec::new());
        if was_open && error.kind == BrokerErrorKind::Unauthorized {
            tell(members(&self.namespace, self.role.as_deref(), &source.path, u64::MAX), News::Revoked).await;
        }
        let is_retried = match error.kind {
            // The topic may have been created again meanwhile.
            BrokerErrorKind::TopicNotFound => {
                source.start = InitialPosition::Earliest;
                was_open || self.shared.index.lists(&topic)
            }
            BrokerErrorKind::Unauthorized => {
                self.refused.extend(source.reports.front().map(|(_, last_number)| (topic.clone(), *last_number)));
                false
            }
            kind => kind == BrokerErrorKind::ConsumerBusy || is_transient(error),
        };
        if is_retried {
            self.failed.push(topic);
            self.plan_maintenance();
        } else {
            self.remove(&topic);
        }
    }

    fn plan_maintenance(&mut self) {
        self.maintenance_at.get_or_insert_with(|| Instant::now() + MAINTENANCE_DELAY);
    }

    fn maintain(&mut self) {
        self.maintenance_at = None;
        self.queued.extend(self.failed.drain(..));
        if std::mem::take(&mut self.has_lost_filter) {
            self.refused = HashMap::default();
            let is_unwanted = |path: &str| members(&self.namespace, self.role.as_deref(), path, u64::MAX).is_empty();
            let unwanted = self.sources.iter().filter(|(_, source)| is_unwanted(&source.path));
            for topic in Vec::from_iter(unwanted.map(|(topic, _)| topic.clone())) {
                self.remove(&topic);
            }
        }
    }
}

fn members(
    namespace: &Weak<Watched>,
    role: Option<&str>,
    path: &str,
    last_number: u64,
) -> Vec<(Arc<Member>, Arc<Subscription>)> {
    namespace.upgrade().map(|namespace| namespace.members(role, path, last_number)).unwrap_or_default()
}

/// Sends each member one item for all of its filters.
async fn tell(mut filters: Vec<(Arc<Member>, Arc<Subscription>)>, news: News) {
    filters.sort_by_key(|(member, _)| member.outbox.id());
    while let Some((member, subscription)) = filters.pop() {
        let mut subscriptions = vec![subscription];
        while let Some((_, subscription)) = filters.pop_if(|(other, _)| Arc::ptr_eq(other, &member)) {
            subscriptions.push(subscription);
        }
        // A connection that has ended needs nothing.
        let _ = member.items.send((news.clone(), subscriptions)).await;
        member.outbox.wake();
    }
}
