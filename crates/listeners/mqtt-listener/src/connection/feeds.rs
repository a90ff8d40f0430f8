//! The consumers of a connection: one for each topic that its own filters match, and one for each topic and group of its
//! shared ones. A feed that the router serves has no consumer, and exists only once it has had an entry.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Ack, AckId, AckIds, BrokerError, BrokerErrorKind, InitialPosition, NewConsumer, Passive, Position,
    SubscribeOptions, SubscriptionType, TopicName,
};
use gateway::{ConsumerId, Reassembly, new_consumer};
use mqtt_proto::Reason;
use runtime::{HashMap, random};
use tokio::time::Instant;
use tracing::{debug, info};

use super::{Connection, Request};
use crate::flights::{Event, Feed};
use crate::names::{Subscription, has_levels, path_of};
use crate::refusal::filter_reason_of;
use crate::router::{Backlog, Backlogs, Span, Stamp};
use crate::rules::Rules;
use crate::session::{CONCURRENT_TOPICS, Session};
use crate::subscription_names;
use crate::topic_index::Waiting;

/// The permits of a connection are divided among its consumers, each of which gets at least the second number.
const PERMITS: usize = 1000;
const MIN_PERMITS: usize = 8;

/// A member of a shared subscription takes no more messages in advance, so that the others get their share.
const SHARED_PERMITS: u32 = 16;

/// The routed feeds that are idle are forgotten when so many feeds have been added.
const MANY_FEEDS: usize = 64;

const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(super) const REVOKED: &str = "the permission to consume a topic was revoked";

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
    /// The number of feeds that stayed when the idle ones were last forgotten.
    busy: usize,
    /// Whether a consumer has not been given permits because the client does not read.
    has_withheld_permits: bool,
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
    /// For a persistent session, the entries up to `last_entry` that are not acknowledged, with their generations.
    unacknowledged: VecDeque<(Position, u64)>,
    /// Whether there is progress that the keeper has not been told, and some that is in no record.
    pub(super) is_unreported: bool,
    pub(super) is_unrecorded: bool,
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
    /// The entries come from the router.
    Routed,
    Closed,
    Opening(ConsumerId),
    Open(ConsumerId),
}

impl Feeds {
    pub(super) fn is_empty(&self) -> bool {
        self.readers.is_empty()
    }

    pub(super) fn is_unused(&self) -> bool {
        self.by_consumer.is_empty()
    }

    /// Whether every feed has been tried.
    pub(super) fn is_settled(&self) -> bool {
        self.queued.is_empty() && self.opening == 0
    }

    pub(super) fn are_all_open(&self) -> bool {
        self.is_settled() && self.failed.is_empty() && !self.is_in_doubt
    }

    /// Returns the reader of a routed feed, unless no filter reads its topic.
    pub(super) fn routed_reader(&mut self, feed: &Feed, session: &Session, rules: &Rules) -> Option<&mut Reader> {
        if !self.readers.contains_key(feed) {
            let mut reader = Reader::new(path_of(&feed.topic)?, State::Routed);
            reader.apply_rules(feed, session, rules);
            reader.subscriptions.first()?;
            self.readers.insert(feed.clone(), reader);
        }
        self.reader(feed)
    }

    /// To be called when the rules or the routed filters have changed.
    pub(super) fn apply_rules(&mut self, session: &Session, rules: &Rules) {
        self.readers.iter_mut().for_each(|(feed, reader)| reader.apply_rules(feed, session, rules));
    }

    /// Returns the session's own consumers that have had no entry.
    pub(super) fn unused_own_consumers(&self) -> Vec<(TopicName, ConsumerId)> {
        let unused =
            self.by_consumer.iter().filter(|(_, feed)| feed.is_routable() && self.readers[*feed].last_entry.is_none());
        unused.map(|(consumer, feed)| (feed.topic.clone(), *consumer)).collect()
    }

    /// Undoes [`Connection::close_own_consumers`] for a persistent session.
    pub(super) fn reopen_own_consumers(&mut self) {
        for (feed, reader) in self.readers.iter_mut().filter(|(feed, _)| feed.is_routable()) {
            (reader.state, reader.has_failed) = (State::Closed, true);
            self.queued.push_back(feed.clone());
        }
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
    fn new(path: String, state: State) -> Box<Reader> {
        Box::new(Reader {
            path,
            is_mapped: false,
            subscriptions: Vec::with_capacity(1),
            state,
            start: InitialPosition::Earliest,
            unacknowledged: VecDeque::new(),
            is_unreported: false,
            is_unrecorded: false,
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

    /// Notes an entry that waits to be delivered. With a generation, it is remembered until it is acknowledged.
    pub(super) fn note_entry(&mut self, position: Position, generation: Option<u64>) {
        (self.last_entry, self.waiting_entries) = (Some(position), self.waiting_entries + 1);
        self.unacknowledged.extend(generation.map(|generation| (position, generation)));
    }

    pub(super) fn progress(&self) -> Backlog {
        let mut progress = Backlog::empty(self.last_entry.unwrap_or(Position::EARLIEST));
        // Each entry has a span, because only the keeper knows where an epoch ends.
        let span = |&(position, generation): &_| Span::of_entry(position, Stamp { epoch: 0, generation });
        progress.spans.extend(self.unacknowledged.iter().map(span));
        progress
    }

    pub(super) fn record_progress(&mut self, feed: &Feed, session: &mut Session) {
        if std::mem::take(&mut self.is_unrecorded) && session.is_persistent() {
            session.journal.push(session.key.progress(&feed.topic, &self.progress()));
        }
    }

    fn apply_rules(&mut self, feed: &Feed, session: &Session, rules: &Rules) {
        self.is_mapped = rules.is_target(&feed.topic);
        if self.state == State::Routed {
            self.subscriptions.clear();
            self.subscriptions
                .extend(session.routable().filter(|one| rules.filter_reads(&one.filter, &feed.topic)).cloned());
        }
    }

    fn add(&mut self, subscription: &Arc<Subscription>) {
        self.subscriptions.retain(|other| other.filter.text() != subscription.filter.text());
        self.subscriptions.push(Arc::clone(subscription));
    }

    fn take_due_permits(&mut self) -> Option<(ConsumerId, u32)> {
        let State::Open(consumer) = self.state else { return None };
        (self.used_permits >= self.permits.div_ceil(2)).then(|| (consumer, std::mem::take(&mut self.used_permits)))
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
        let (rules, filter) = (self.shared.rules(), &subscription.filter);
        // A member acknowledges what it may not read, so the others would lose that.
        if filter.group.is_some() && !self.client.rights.may_read(&filter.scope, filter.path()) {
            return;
        }
        let feed = Feed { group: rules.group_of(filter, &topic), topic };
        let is_new = !self.feeds.readers.contains_key(&feed);
        let reader = self.feeds.readers.entry(feed.clone()).or_insert_with(|| Reader::new(path, State::Closed));
        reader.add(subscription);
        match reader.state {
            State::Routed => return,
            State::Closed if is_new => {
                (reader.start, reader.is_mapped) = (start, rules.is_target(&feed.topic));
                self.feeds.queued.push_back(feed);
            }
            State::Open(_) => return self.feeds.is_in_doubt |= reader.is_passive && start == InitialPosition::Earliest,
            // Its topic is back, so it need not wait for the next attempt.
            State::Closed if reader.has_existed => self.feeds.queued.push_back(feed),
            State::Closed | State::Opening(_) => {}
        }
        reader.publishers.extend(publisher.filter(|_| !reader.has_failed));
    }

    /// Makes the session's own feeds routed ones, and returns the progress of those that have had an entry.
    pub(super) fn close_own_consumers(&mut self, session: &Session) -> Backlogs {
        let (mut known, generation) = (Backlogs::default(), session.stamp().generation);
        self.delivering.set_generation(generation);
        for (feed, reader) in self.feeds.readers.iter_mut().filter(|(feed, _)| feed.is_routable()) {
            if let State::Open(consumer) = std::mem::replace(&mut reader.state, State::Routed) {
                self.feeds.by_consumer.remove(&consumer);
                self.links.close_consumer(consumer);
            }
            reader.unacknowledged.iter_mut().for_each(|(_, own)| *own = generation);
            known.extend(reader.last_entry.map(|_| (feed.topic.clone(), reader.progress())));
        }
        known
    }

    /// Records all progress that only the memory of a keeper may have.
    pub(crate) fn record_progress(&mut self, session: &mut Session) {
        self.feeds.readers.iter_mut().for_each(|(feed, reader)| reader.record_progress(feed, session));
    }

    /// Removes the routed feeds that have nothing unfinished, if there are many.
    pub(super) fn forget_idle_topics(&mut self, session: &mut Session) {
        if self.feeds.readers.len() <= 2 * self.feeds.busy + MANY_FEEDS {
            return;
        }
        let mut idle = Vec::new();
        for (feed, reader) in self.feeds.readers.iter_mut().filter(|(_, reader)| reader.state == State::Routed) {
            let is_done = reader.waiting_entries == 0 && reader.unacknowledged.is_empty() && reader.chunks.is_empty();
            if is_done && session.flights.is_settled(feed) {
                reader.record_progress(feed, session);
                idle.push(feed.clone());
            }
        }
        self.remove_feeds(session, idle);
        self.feeds.busy = self.feeds.readers.len();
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
            let mut request = NewConsumer {
                sub_type,
                name: self.client.id.to_string(),
                durable: is_durable(&feed, session),
                initial_position: reader.start,
                force_topic_creation: !reader.has_existed || !reader.has_only_wildcards(),
                options: SubscribeOptions { passive: reader.is_passive.then_some(passive), ..Default::default() },
                ..new_consumer(feed.topic.clone(), name, self.transport.outbox())
            };
            if feed.group.is_none() {
                request.subscription_properties =
                    subscription_names::properties_of(&self.rules, &feed.topic, session.routable());
            }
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
                (reader.unacknowledged, reader.last_entry) = Default::default();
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
        let may_return = is_deleted && (self.shared.index.lists(&feed.topic) || !reader.has_only_wildcards());
        if may_return {
            (reader.start, reader.has_existed) = (InitialPosition::Earliest, true);
        }
        self.feeds.by_consumer.remove(&consumer);
        self.feeds.opening -= usize::from(!was_open);
        let (client_id, topic) = (&*self.client.id, &feed.topic);
        if was_open && error.kind == BrokerErrorKind::TopicNotFound && !topic.is_persistent() {
            // It was unloaded, and exists again only when somebody opens it.
            self.feeds.queued.push_back(feed);
        } else if may_return || error.is_transient() || error.kind == BrokerErrorKind::ConsumerBusy {
            if !has_failed && !may_return {
                info!(client_id, %topic, %error, "cannot subscribe for an MQTT client, will try again");
            }
            self.feeds.failed.push(feed);
            self.feeds.retry_at.get_or_insert_with(|| Instant::now() + RETRY_DELAY);
        } else {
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
        let common = reader.common_position;
        let id = |position| AckId { position: common.unwrap_or(position), ack_set: None };
        let ids = match reader.chunked.iter().position(|(last, _)| *last == position) {
            Some(at) => AckIds::Many(reader.chunked.remove(at).1.into_iter().chain([position]).map(id).collect()),
            None => AckIds::One(id(position)),
        };
        for id in ids.as_slice() {
            if let Ok(at) = reader.unacknowledged.binary_search_by_key(&id.position, |(position, _)| *position) {
                reader.unacknowledged.remove(at);
            }
        }
        match reader.state {
            State::Open(consumer) => self.links.ack(consumer, Ack::Individual(ids), request),
            State::Routed => self.note_progress(feed, request),
            State::Closed | State::Opening(_) => {}
        }
    }

    /// Records that an entry with this many messages has been delivered, and asks for more when half are used.
    pub(super) fn return_permits(&mut self, feed: &Feed, messages: u32) {
        let Some(reader) = self.feeds.reader(feed) else { return };
        reader.waiting_entries -= 1;
        reader.used_permits = reader.used_permits.saturating_add(messages);
        if self.transport.is_backlogged() {
            self.feeds.has_withheld_permits = true;
        } else if let Some((consumer, permits)) = reader.take_due_permits() {
            self.links.flow(consumer, permits);
        }
    }

    #[inline]
    pub(super) fn return_withheld_permits(&mut self) {
        if self.feeds.has_withheld_permits && !self.transport.is_backlogged() {
            self.feeds.has_withheld_permits = false;
            let due = self.feeds.readers.values_mut().filter_map(|reader| reader.take_due_permits());
            due.for_each(|(consumer, permits)| self.links.flow(consumer, permits));
        }
    }

    /// Stops delivering for a filter, and returns the feeds that only it had matched.
    pub(super) fn remove_filter(&mut self, session: &mut Session, filter: &str) -> Vec<Feed> {
        self.delivering.cancel_retained(filter);
        self.routed.iter().for_each(|routed| routed.membership.remove(filter));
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
