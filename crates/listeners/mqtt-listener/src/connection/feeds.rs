//! The consumers of a connection: one for each topic that its own filters match, and one for each topic and group of its
//! shared ones. A feed that only fanned filters match has no consumer unless its client has fallen behind, and exists
//! only while it has entries.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use broker::api::{
    Ack, AckId, AckIds, BrokerError, BrokerErrorKind, InitialPosition, NewConsumer, Passive, Position,
    SubscribeOptions, SubscriptionType, TopicName,
};
use bytes::Bytes;
use gateway::{ConsumerId, Reassembly, new_consumer};
use mqtt_proto::Reason;
use runtime::{HashMap, random};
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{debug, info};

use super::{Connection, Request};
use crate::fan_out::{Item, Member, News};
use crate::flights::{Event, Feed};
use crate::names::{Subscription, has_levels, path_of};
use crate::refusal::{filter_reason_of, is_transient};
use crate::session::{CONCURRENT_TOPICS, Session};
use crate::subscription_names;
use crate::topic_index::Waiting;

/// The permits of a connection are divided among its consumers, each of which gets at least the second number.
const PERMITS: usize = 1000;
const MIN_PERMITS: usize = 8;

/// A member of a shared subscription takes no more messages in advance, so that the others get their share.
const SHARED_PERMITS: u32 = 16;

/// A client has fallen behind when its connection holds this many bytes.
const MAX_FANNED_BYTES: usize = 512 << 10;

/// The memory of a consumer. Entries that take less are queued even then.
const CONSUMER_BYTES: usize = 4 << 10;

const RETRY_DELAY: Duration = Duration::from_secs(1);

const REVOKED: &str = "the permission to consume a topic was revoked";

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
    /// A topic was announced whose feed seemed open. That may have been the feed of its deleted predecessor.
    is_in_doubt: bool,
    /// Set once the connection has had a fanned filter.
    member: Option<(Arc<Member>, mpsc::Receiver<Item>)>,
    /// Each closes when a fan-out is ready for a new filter.
    joining: Vec<mpsc::Receiver<()>>,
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
    /// The first entry that was not taken from the fan-out. It replaces `start`.
    start_at: Option<Position>,
    /// The last entry that the fan-out has sent, whether or not it was taken.
    last_fanned: Option<Position>,
    /// The consumer lets an inactive topic be deleted.
    is_passive: bool,
    /// Opening the consumer must not create the topic again.
    has_existed: bool,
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
    /// The entries come from a fan-out.
    Fanned,
    Closed,
    Opening(ConsumerId),
    Open(ConsumerId),
}

impl Feeds {
    pub(super) fn is_empty(&self) -> bool {
        self.readers.is_empty()
    }

    pub(super) fn is_unused(&self) -> bool {
        self.is_empty() && self.member.is_none()
    }

    /// Whether every feed has been tried.
    pub(super) fn is_settled(&self) -> bool {
        self.queued.is_empty() && self.opening == 0 && self.joining.is_empty()
    }

    pub(super) fn are_all_open(&self) -> bool {
        self.is_settled() && self.failed.is_empty() && !self.is_in_doubt
    }

    /// Returns whether a fan-out has become ready for a new filter.
    pub(super) fn poll_joined(&mut self, cx: &mut Context<'_>) -> bool {
        let before = self.joining.len();
        self.joining.retain_mut(|joined| joined.poll_recv(cx).is_pending());
        self.joining.len() < before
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

impl Reader {
    fn new(path: String, is_mapped: bool) -> Box<Reader> {
        Box::new(Reader {
            path,
            is_mapped,
            subscriptions: Vec::with_capacity(1),
            state: State::Fanned,
            start: InitialPosition::Earliest,
            start_at: None,
            last_fanned: None,
            is_passive: false,
            has_existed: false,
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
    }

    fn add(&mut self, subscription: &Arc<Subscription>) {
        self.subscriptions.retain(|other| other.filter.text() != subscription.filter.text());
        self.subscriptions.push(Arc::clone(subscription));
    }

    fn has_only_wildcards(&self) -> bool {
        self.subscriptions.iter().all(|subscription| subscription.filter.has_wildcard())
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
        let reader =
            self.feeds.readers.entry(feed.clone()).or_insert_with(|| Reader::new(path, rules.is_target(&feed.topic)));
        reader.add(subscription);
        match reader.state {
            State::Fanned => {
                (reader.state, reader.start, reader.start_at) =
                    (State::Closed, start, reader.last_entry.map(|last| last.next_entry()));
                self.feeds.queued.push_back(feed);
            }
            State::Open(_) => return self.feeds.is_in_doubt |= reader.is_passive && start == InitialPosition::Earliest,
            // Its topic is back, so it need not wait for the next attempt.
            State::Closed if reader.has_existed => self.feeds.queued.push_back(feed),
            State::Closed | State::Opening(_) => {}
        }
        reader.publishers.extend(publisher.filter(|_| !reader.has_failed));
    }

    /// Returns what a new fanned filter is registered with. The feeds are not settled until the fan-out is ready.
    pub(super) fn join_fan_out(&mut self) -> (Arc<Member>, Waiting) {
        let new = || Member::new(self.client.principal.roles().map(Arc::from), Arc::clone(self.transport.outbox()));
        let (subscriber, joined) = Waiting::new();
        self.feeds.joining.push(joined);
        (Arc::clone(&self.feeds.member.get_or_insert_with(new).0), subscriber)
    }

    /// Adds a new fanned filter to the feeds that it reads, because their entries may overtake those of the fan-out.
    pub(super) fn add_to_open_feeds(&mut self, subscription: &Arc<Subscription>) {
        let (filter, rules) = (&subscription.filter, &self.shared.settings.rules);
        for (Feed { topic, group }, reader) in &mut self.feeds.readers {
            let is_in_scope = topic.is_persistent() && topic.namespace_str() == filter.scope.namespace.as_str();
            if group.is_none() && is_in_scope && rules.reads(filter.path(), topic) {
                reader.add(subscription);
            }
        }
    }

    /// Takes what the fan-outs have sent.
    pub(super) fn take_fanned(&mut self, session: &mut Session) {
        // What comes meanwhile wakes the connection again.
        for _ in 0..self.feeds.member.as_ref().map_or(0, |(_, items)| items.len()) {
            let Some((news, filters)) = self.feeds.member.as_mut().and_then(|(_, items)| items.try_recv().ok()) else {
                return;
            };
            match news {
                News::Entry { topic, position, entry, weight } => {
                    let feed = Feed { topic, group: None };
                    for current in filters.iter().filter_map(|one| session.subscription(one.filter.text())) {
                        let new = || Reader::new(path_of(&feed.topic).unwrap_or_default(), false);
                        self.feeds.readers.entry(feed.clone()).or_insert_with(new).add(current);
                    }
                    self.on_fanned_entry(session, feed, position, entry, weight);
                }
                News::Revoked => self.refuse(Reason::NOT_AUTHORIZED, REVOKED),
            }
        }
    }

    fn on_fanned_entry(&mut self, session: &mut Session, feed: Feed, position: Position, entry: Bytes, weight: usize) {
        let Some(reader) = self.feeds.readers.get_mut(&feed) else { return };
        let (outbox, feed_bytes) = (self.transport.outbox(), (reader.waiting_entries as usize + 1) * weight);
        let is_behind = outbox.bytes() > MAX_FANNED_BYTES && feed_bytes > CONSUMER_BYTES;
        reader.last_fanned = Some(position);
        if reader.state != State::Fanned {
            self.release_if_caught_up(session, feed);
        } else if is_behind || outbox.holds_contended_memory() {
            (reader.state, reader.start_at, reader.has_existed) = (State::Closed, Some(position), true);
            self.feeds.queued.push_back(feed);
        } else {
            outbox.charge(weight);
            (reader.last_entry, reader.waiting_entries) = (Some(position), reader.waiting_entries + 1);
            self.delivering.push_fanned(feed, position, entry, weight);
        }
    }

    /// Removes a feed if the next entry of the fan-out is the next that the client needs.
    pub(super) fn release_if_caught_up(&mut self, session: &mut Session, feed: Feed) {
        if self.feeds.member.is_some()
            && let Some(reader) = self.feeds.readers.get(&feed)
            && reader.waiting_entries == 0
            && reader.last_fanned.is_some_and(|last| reader.last_entry == Some(last))
            && reader.chunks.is_empty()
            && reader.subscriptions.iter().all(|one| session.is_fanned(one.filter.text()))
        {
            self.remove_feeds(session, vec![feed]);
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
            reader.is_passive = reader.has_only_wildcards() && has_levels(&feed.topic);
            // A group that was created beforehand keeps its topic.
            let passive = if feed.group.is_some() { Passive::IfTemporary } else { Passive::Always };
            // The topic of an idle name may have been deleted since it was listed.
            reader.has_existed |=
                reader.is_passive && reader.start != InitialPosition::Earliest && !feed.topic.is_partition();
            let request = NewConsumer {
                sub_type,
                name: self.client.id.to_string(),
                durable: is_durable(&feed, session),
                initial_position: reader.start,
                start_at: reader.start_at,
                force_topic_creation: !reader.has_existed || !reader.has_only_wildcards(),
                options: SubscribeOptions { passive: reader.is_passive.then_some(passive), ..Default::default() },
                ..new_consumer(feed.topic.clone(), name, self.transport.outbox())
            };
            let consumer = subscription_names::subscribe(&self.shared, &mut self.links, request, feed.group.as_ref());
            reader.state = State::Opening(consumer);
            feeds.opening += 1;
            feeds.by_consumer.insert(consumer, feed);
        }
    }

    pub(super) fn on_subscribed(&mut self, session: &mut Session, consumer: ConsumerId, is_again: bool) {
        let share = permits_among(self.feeds.readers.len());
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
        let is_deleted = reader.is_passive && error.kind == BrokerErrorKind::TopicNotFound;
        // The topic may have been created again meanwhile. No notice of that follows while it is listed.
        let may_return = is_deleted
            && (reader.last_fanned.take() > reader.last_entry
                || self.shared.index.lists(&feed.topic)
                || !reader.has_only_wildcards());
        // After a move, a topic does not count the entries that a non-durable consumer has got as its backlog.
        let must_finish = is_deleted && !may_return && reader.waiting_entries > 0 && !is_durable(&feed, session);
        if may_return {
            (reader.start, reader.start_at, reader.has_existed) = (InitialPosition::Earliest, None, true);
        } else if must_finish {
            (reader.state, reader.last_fanned) = (State::Fanned, reader.last_entry);
        }
        self.feeds.by_consumer.remove(&consumer);
        self.feeds.opening -= usize::from(!was_open);
        let (client_id, topic) = (&*self.client.id, &feed.topic);
        if was_open && error.kind == BrokerErrorKind::TopicNotFound && !topic.is_persistent() {
            // It was unloaded, and exists again only when somebody opens it.
            self.feeds.queued.push_back(feed);
        } else if may_return || is_transient(error) || error.kind == BrokerErrorKind::ConsumerBusy {
            if !has_failed && !may_return {
                info!(client_id, %topic, %error, "cannot subscribe for an MQTT client, will try again");
            }
            self.feeds.failed.push(feed);
            self.feeds.retry_at.get_or_insert_with(|| Instant::now() + RETRY_DELAY);
        } else if !must_finish {
            debug!(client_id, %topic, %error, "an MQTT client does not get a topic that its filter matches");
            self.remove_feeds(session, vec![feed]);
        }
        if was_open && error.kind == BrokerErrorKind::Unauthorized {
            self.refuse(Reason::NOT_AUTHORIZED, REVOKED);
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

/// Returns the permits of one of so many consumers.
pub(crate) fn permits_among(consumers: usize) -> u32 {
    (PERMITS / consumers.max(1)).max(MIN_PERMITS) as u32
}

fn is_durable(feed: &Feed, session: &Session) -> bool {
    feed.group.is_some() || session.is_persistent()
}
