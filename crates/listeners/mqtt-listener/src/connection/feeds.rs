//! The consumers of a connection: one for each topic that its own filters match, and one for each topic and group of its
//! shared ones.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Ack, AckId, AckIds, BrokerError, BrokerErrorKind, InitialPosition, NewConsumer, Position, SubscriptionType,
    TopicName, Traffic,
};
use gateway::{ConsumerId, Reassembly, new_consumer};
use mqtt_proto::Reason;
use runtime::{HashMap, random};
use tokio::time::Instant;
use tracing::{debug, info};

use super::{Connection, Request};
use crate::flights::{Event, Feed};
use crate::groups;
use crate::names::{Subscription, path_of};
use crate::refusal::{filter_reason_of, is_transient};
use crate::session::{CONCURRENT_TOPICS, Session};
use crate::topic_index::{NewTopic, Waiting};

/// The permits of a connection are divided among its consumers, each of which gets at least the second number.
const PERMITS: usize = 1000;
const MIN_PERMITS: usize = 8;

/// A member of a shared subscription takes no more messages in advance, so that the others get their share.
const SHARED_PERMITS: u32 = 16;

const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct Feeds {
    readers: HashMap<Feed, Box<Reader>>,
    by_consumer: HashMap<ConsumerId, Feed>,
    /// The feeds that wait to be opened, and the number of those that are being opened.
    queued: VecDeque<Feed>,
    opening: usize,
    /// The feeds that have failed, and when they are opened again.
    failed: Vec<Feed>,
    retry_at: Option<Instant>,
}

/// The consumer of one feed.
pub(super) struct Reader {
    pub(super) path: String,
    /// The topic is the target of a mapping rule, so each message has a path of its own.
    pub(super) is_mapped: bool,
    /// The subscriptions that match it. There is at least one.
    pub(super) subscriptions: Vec<Arc<Subscription>>,
    state: State,
    start: InitialPosition,
    /// The first entry that the topic has reported to a lazy filter. It replaces `start`.
    start_at: Option<Position>,
    pub(super) last_entry: Option<Position>,
    has_failed: bool,
    publishers: Vec<Waiting>,
    permits: u32,
    used_permits: u32,
    /// The number of its entries that wait to be delivered, or are being delivered.
    pub(super) waiting_entries: u32,
    /// The position that all entries of a non-persistent topic have.
    pub(super) common_position: Option<Position>,
    pub(super) chunks: Reassembly<Position>,
    /// The last entry of each chunked message in flight, with its other entries.
    pub(super) chunked: Vec<(Position, Vec<Position>)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Closed,
    Opening(ConsumerId),
    Open(ConsumerId),
}

impl Feeds {
    pub(super) fn is_empty(&self) -> bool {
        self.readers.is_empty()
    }

    /// Whether every feed has been tried.
    pub(super) fn is_settled(&self) -> bool {
        self.queued.is_empty() && self.opening == 0
    }

    pub(super) fn are_all_open(&self) -> bool {
        self.is_settled() && self.failed.is_empty()
    }

    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retry_at
    }

    pub(super) fn on_timer(&mut self, now: Instant) {
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.queued.extend(self.failed.drain(..));
        }
    }

    pub(super) fn reader(&mut self, feed: &Feed) -> Option<&mut Reader> {
        self.readers.get_mut(feed).map(|reader| &mut **reader)
    }

    pub(super) fn of_consumer(&mut self, consumer: ConsumerId) -> Option<(Feed, &mut Reader)> {
        let feed = self.by_consumer.get(&consumer)?;
        Some((feed.clone(), self.readers.get_mut(feed)?))
    }
}

impl Connection {
    /// Adds a topic that a subscription matches. `start` applies if the topic has no Pulsar subscription for it.
    pub(super) fn add_feed(
        &mut self,
        topic: TopicName,
        subscription: &Arc<Subscription>,
        start: InitialPosition,
        publisher: Option<Waiting>,
    ) {
        let Some(path) = path_of(&topic) else { return };
        let (rules, filter) = (&self.shared.settings.rules, &subscription.filter);
        // A member acknowledges what it may not read, so the others would lose that.
        if filter.group.is_some() && !self.client.rights.may_read(&filter.scope, filter.path()) {
            return;
        }
        let feed = Feed { group: rules.group_of(filter, &topic), topic };
        let reader = self.feeds.readers.entry(feed).or_insert_with_key(|feed| {
            self.feeds.queued.push_back(feed.clone());
            Box::new(Reader {
                path,
                is_mapped: rules.is_target(&feed.topic),
                subscriptions: Vec::with_capacity(1),
                state: State::Closed,
                start,
                start_at: None,
                last_entry: None,
                has_failed: false,
                publishers: Vec::new(),
                permits: 0,
                used_permits: 0,
                waiting_entries: 0,
                common_position: None,
                chunks: Reassembly::new(),
                chunked: Vec::new(),
            })
        });
        reader.subscriptions.retain(|other| other.filter.text() != subscription.filter.text());
        reader.subscriptions.push(Arc::clone(subscription));
        reader.publishers.extend(publisher.filter(|_| !matches!(reader.state, State::Open(_)) && !reader.has_failed));
    }

    /// Adds a new lazy filter to the feeds that it reads, because their entries may overtake the report of them.
    pub(super) fn add_to_open_feeds(&mut self, subscription: &Arc<Subscription>) {
        let (filter, rules) = (&subscription.filter, &self.shared.settings.rules);
        let own = self.feeds.readers.keys().filter(|feed| feed.group.is_none()).map(|feed| &feed.topic);
        let in_scope =
            own.filter(|topic| topic.is_persistent() && topic.namespace_str() == filter.scope.namespace.as_str());
        for topic in Vec::from_iter(in_scope.filter(|topic| rules.reads(filter.path(), topic)).cloned()) {
            self.add_feed(topic, subscription, InitialPosition::Latest, None);
        }
    }

    /// Opens or closes the feed of a lazy filter.
    pub(super) fn on_traffic(&mut self, session: &mut Session, of: NewTopic, traffic: Traffic) {
        let (feed, text) = (Feed { topic: of.topic, group: None }, of.subscription.filter.text());
        let Some(current) = session.subscription(text) else { return };
        match (traffic, self.feeds.readers.get(&feed)) {
            (Traffic::Began { .. }, Some(reader))
                if reader.subscriptions.iter().any(|one| one.filter.text() == text) => {}
            (Traffic::Began { first, .. }, _) => {
                self.add_feed(feed.topic.clone(), current, InitialPosition::Latest, None);
                self.start_feed_at(feed, first);
            }
            (Traffic::Ended { last }, Some(reader)) => {
                let is_lazy = reader.subscriptions.iter().all(|one| session.is_lazy(one.filter.text()));
                if is_lazy && reader.last_entry == Some(last) && reader.waiting_entries == 0 {
                    self.remove_feeds(session, vec![feed]);
                }
            }
            (Traffic::Ended { .. }, None) => {}
        }
    }

    /// A later filter may have opened the feed just after this entry, and it is then opened again.
    fn start_feed_at(&mut self, feed: Feed, first: Position) {
        let Some(reader) = self.feeds.readers.get_mut(&feed) else { return };
        if reader.start_at.is_some() || reader.last_entry.is_some() || !matches!(reader.start, InitialPosition::Latest)
        {
            return;
        }
        reader.start_at = Some(first);
        if let State::Opening(consumer) | State::Open(consumer) = reader.state {
            self.feeds.opening -= usize::from(reader.state == State::Opening(consumer));
            reader.state = State::Closed;
            self.feeds.by_consumer.remove(&consumer);
            self.links.close_consumer(consumer);
            self.feeds.queued.push_back(feed);
        }
    }

    /// Starts opening the next feeds.
    pub(super) fn open_feeds(&mut self, session: &Session) {
        let feeds = &mut self.feeds;
        while feeds.opening < CONCURRENT_TOPICS
            && let Some(feed) = feeds.queued.pop_front()
        {
            let Some(reader) = feeds.readers.get_mut(&feed).filter(|reader| reader.state == State::Closed) else {
                continue;
            };
            let (name, sub_type) = match &feed.group {
                Some(group) => (group.to_string(), SubscriptionType::Shared),
                None if session.is_persistent() => (session.subscription_name(), SubscriptionType::Exclusive),
                // It must not meet a durable subscription that has the client's name.
                None => (
                    format!("{}-{:016x}", session.subscription_name(), random::value::<u64>()),
                    SubscriptionType::Exclusive,
                ),
            };
            let consumer = self.links.subscribe(NewConsumer {
                sub_type,
                name: self.client.id.to_string(),
                durable: is_durable(&feed, session),
                initial_position: reader.start,
                start_at: reader.start_at,
                subscription_properties: groups::properties(feed.group.as_ref()),
                ..new_consumer(feed.topic.clone(), name, self.transport.outbox())
            });
            reader.state = State::Opening(consumer);
            feeds.opening += 1;
            feeds.by_consumer.insert(consumer, feed);
        }
    }

    pub(super) fn on_subscribed(&mut self, session: &mut Session, consumer: ConsumerId, is_again: bool) {
        let share = (PERMITS / self.feeds.readers.len().max(1)).max(MIN_PERMITS) as u32;
        let Some((feed, reader)) = self.feeds.of_consumer(consumer) else { return };
        reader.permits = if feed.group.is_some() { share.min(self.client.window).min(SHARED_PERMITS) } else { share };
        (reader.state, reader.used_permits, reader.publishers) = (State::Open(consumer), 0, Vec::new());
        self.links.flow(consumer, reader.permits);
        let is_rewound = (is_again || reader.has_failed) && is_durable(&feed, session);
        reader.has_failed = false;
        self.feeds.opening -= usize::from(!is_again);
        if is_rewound {
            self.drop_entries(|other| *other == feed);
            if let Some(reader) = self.feeds.reader(&feed) {
                (reader.chunks, reader.waiting_entries) = (Reassembly::new(), 0);
            }
            self.apply(session, Event::FeedRewound(feed));
        }
    }

    pub(super) fn on_consumer_failed(&mut self, session: &mut Session, consumer: ConsumerId, error: &BrokerError) {
        let Some((feed, reader)) = self.feeds.of_consumer(consumer) else { return };
        let was_open = std::mem::replace(&mut reader.state, State::Closed) == State::Open(consumer);
        let (has_failed, subscriptions) =
            (std::mem::replace(&mut reader.has_failed, true), reader.subscriptions.clone());
        reader.publishers = Vec::new();
        self.feeds.by_consumer.remove(&consumer);
        self.feeds.opening -= usize::from(!was_open);
        let (client_id, topic) = (&*self.client.id, &feed.topic);
        if was_open && error.kind == BrokerErrorKind::TopicNotFound && !topic.is_persistent() {
            // It was unloaded, and exists again only when somebody opens it.
            self.feeds.queued.push_back(feed);
        } else if is_transient(error) || error.kind == BrokerErrorKind::ConsumerBusy {
            if !has_failed {
                info!(client_id, %topic, %error, "cannot subscribe for an MQTT client, will try again");
            }
            self.feeds.failed.push(feed);
            self.feeds.retry_at.get_or_insert_with(|| Instant::now() + RETRY_DELAY);
        } else {
            debug!(client_id, %topic, %error, "an MQTT client does not get a topic that its filter matches");
            self.remove_feeds(session, vec![feed]);
        }
        if was_open && error.kind == BrokerErrorKind::Unauthorized {
            self.refuse(Reason::NOT_AUTHORIZED, "the permission to consume a topic was revoked");
        }
        for subscription in subscriptions {
            if let Some(Request::Opening(subscribing)) = &mut self.request
                && subscribing.fail(&subscription, filter_reason_of(error))
            {
                self.remove_filter(session, subscription.filter.text());
                session.unsubscribe(subscription.filter.text());
            }
        }
    }

    pub(super) fn on_acked(&mut self, session: &mut Session, consumer: ConsumerId, request: u64) {
        if let Some((feed, Reader { waiting_entries: 0, .. })) = self.feeds.of_consumer(consumer) {
            self.apply(session, Event::AckDurable { feed, request });
        }
    }

    /// Acknowledges an entry, and the other chunks of its message.
    pub(super) fn acknowledge(&mut self, feed: &Feed, position: Position, request: Option<u64>) {
        let Some(reader) = self.feeds.reader(feed) else { return };
        let State::Open(consumer) = reader.state else { return };
        let common = reader.common_position;
        let id = |position| AckId { position: common.unwrap_or(position), ack_set: None };
        let ids = match reader.chunked.iter().position(|(last, _)| *last == position) {
            Some(at) => AckIds::Many(reader.chunked.remove(at).1.into_iter().chain([position]).map(id).collect()),
            None => AckIds::One(id(position)),
        };
        self.links.ack(consumer, Ack::Individual(ids), request);
    }

    /// Records that an entry with this many messages has been delivered, and asks for more when half are used.
    pub(super) fn return_permits(&mut self, feed: &Feed, messages: u32) {
        let Some(reader) = self.feeds.reader(feed) else { return };
        reader.waiting_entries -= 1;
        reader.used_permits = reader.used_permits.saturating_add(messages);
        if let State::Open(consumer) = reader.state
            && reader.used_permits >= reader.permits.div_ceil(2)
        {
            self.links.flow(consumer, std::mem::take(&mut reader.used_permits));
        }
    }

    /// Stops delivering for a filter, and returns the feeds that only it had matched.
    pub(super) fn remove_filter(&mut self, session: &mut Session, filter: &str) -> Vec<Feed> {
        self.delivering.cancel_retained(filter);
        let mut unused = Vec::new();
        for (feed, reader) in &mut self.feeds.readers {
            reader.subscriptions.retain(|subscription| subscription.filter.text() != filter);
            unused.extend(reader.subscriptions.is_empty().then(|| feed.clone()));
        }
        self.remove_feeds(session, unused.clone());
        unused
    }

    fn remove_feeds(&mut self, session: &mut Session, feeds: Vec<Feed>) {
        let mut had_entries = false;
        for feed in feeds {
            let Some(reader) = self.feeds.readers.remove(&feed) else { continue };
            if let State::Opening(consumer) | State::Open(consumer) = reader.state {
                self.feeds.opening -= usize::from(reader.state == State::Opening(consumer));
                self.feeds.by_consumer.remove(&consumer);
                self.links.close_consumer(consumer);
            }
            had_entries |= reader.waiting_entries > 0;
            self.apply(session, Event::FeedRemoved(feed));
        }
        if had_entries {
            let readers = std::mem::take(&mut self.feeds.readers);
            self.drop_entries(|feed| !readers.contains_key(feed));
            self.feeds.readers = readers;
        }
    }
}

fn is_durable(feed: &Feed, session: &Session) -> bool {
    feed.group.is_some() || session.is_persistent()
}
