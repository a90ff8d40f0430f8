//! The messages that a client gets: first the retained ones of a new subscription, and then the entries of its feeds,
//! as far as its Receive Maximum and its socket allow.

use std::collections::VecDeque;
use std::iter::Peekable;
use std::sync::Arc;
use std::task::{Context, Poll};

use broker::api::discarding::{Reason, Unit};
use broker::api::{Access, BrokerError, OutgoingMessage, Position, unpinned};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use gateway::{ConsumerId, Messages, Unpacked};
use mqtt_proto::{Id, Publish, Violation};
use runtime::HashMap;
use tracing::info;

use super::spilling::Body;
use super::{Connection, Request};
use crate::appending::Incoming;
use crate::calls::{self, Answer, RetainedMessage};
use crate::flights::{Event, Feed, MessageId};
use crate::listener::Shared;
use crate::mapping::{Recipient, expiry_reason};
use crate::names::{self, Subscription};
use crate::retained::message_of;
use crate::router::Span;
use crate::session::Session;

/// The most steps before other tasks get the thread.
const STEPS_PER_TURN: usize = 256;

/// No more messages are offered while this many bytes of them wait for the log.
const MAX_HELD_BYTES: usize = 256 << 10;

/// The bytes of retained messages that are read before a SUBACK.
const READ_AHEAD_BYTES: usize = 128 << 10;

/// The generation of an entry from a consumer of the session, which all filters get.
const UNROUTED: u64 = u64::MAX;

/// The bytes that a topic alias adds to a packet, including a longer length.
const ALIAS_BYTES: usize = 5;

#[derive(Default)]
pub(super) struct Delivering {
    entries: VecDeque<Entry>,
    current: Option<Current>,
    /// The subscriptions that still get retained messages, each with the path after which they continue.
    scans: VecDeque<(Arc<Subscription>, String)>,
    /// The next page of the first scan.
    page: Option<BoxFuture<'static, Result<Answer, BrokerError>>>,
    retained: VecDeque<(Arc<Subscription>, RetainedMessage)>,
    /// The subscriptions whose SUBACK has not been sent.
    pub(super) unanswered: Vec<Arc<Subscription>>,
    held_bytes: usize,
    /// The number that the last entry of a non-persistent topic was given.
    last_number: i64,
    aliases: HashMap<String, u16>,
    has_logged_forbidden: bool,
}

/// An entry that waits.
struct Entry {
    feed: Feed,
    position: Position,
    body: Body,
    ack_set: Option<Box<[i64]>>,
    /// The index of its first message that has not been offered.
    first_index: u32,
    /// What it is charged to the outbox.
    weight: usize,
    /// It is not due to a filter with a later `since_ms`.
    generation: u64,
}

/// The entry whose messages are being offered.
struct Current {
    feed: Feed,
    position: Position,
    /// The entry, unless the messages were joined from chunks.
    bytes: Option<Bytes>,
    messages: Peekable<Messages>,
    /// The messages that an earlier consumer has not acknowledged, as bits.
    ack_set: Option<Box<[i64]>>,
    permits: u32,
    weight: usize,
    generation: u64,
}

impl Delivering {
    pub(super) fn scan_retained(&mut self, subscription: Arc<Subscription>) {
        self.cancel_retained(subscription.filter.text());
        self.scans.push_back((subscription, String::new()));
    }

    /// Whether more retained messages are to be read before a SUBACK. One that is published after that would otherwise
    /// be delivered twice: as a retained message, and from its topic.
    pub(super) fn must_read_ahead(&self) -> bool {
        let sizes = self.retained.iter().map(|(_, message)| message.path.len() + message.entry.len());
        !self.scans.is_empty() && sizes.sum::<usize>() < READ_AHEAD_BYTES
    }

    /// Takes the next retained message, unless it must follow a SUBACK.
    #[inline]
    fn next_retained(&mut self) -> Option<(Arc<Subscription>, RetainedMessage)> {
        self.retained.pop_front_if(|(subscription, _)| !has_filter(&self.unanswered, subscription))
    }

    pub(super) fn cancel_retained(&mut self, filter: &str) {
        if self.scans.front().is_some_and(|(subscription, _)| subscription.filter.text() == filter) {
            self.page = None;
        }
        self.scans.retain(|(subscription, _)| subscription.filter.text() != filter);
        self.retained.retain(|(subscription, _)| subscription.filter.text() != filter);
    }

    /// Queues an entry of the router, whose weight has been charged to the outbox.
    pub(super) fn push_routed(&mut self, feed: Feed, span: Span, bytes: Bytes, weight: usize) {
        let (position, generation) = (span.last, span.stamp.generation);
        let body = Body::Memory(bytes);
        self.entries.push_back(Entry { feed, position, body, ack_set: None, first_index: 0, weight, generation });
    }

    /// Keeps the waiting entries of the session's own consumers from later filters.
    pub(super) fn set_generation(&mut self, generation: u64) {
        let all = self.entries.iter_mut().map(|entry| (&entry.feed, &mut entry.generation));
        let all = all.chain(self.current.as_mut().map(|current| (&current.feed, &mut current.generation)));
        all.filter(|(feed, _)| feed.is_routable()).for_each(|(_, own)| *own = generation);
    }

    /// Copies the waiting entries out of the blocks that they share with others.
    pub(super) fn unpin(&mut self) {
        for (body, _) in self.bodies() {
            if let Body::Memory(bytes) = body {
                *bytes = unpinned(std::mem::take(bytes));
            }
        }
    }

    /// Returns the waiting entries in their order, each with its weight.
    pub(super) fn bodies(&mut self) -> impl Iterator<Item = (&mut Body, usize)> {
        self.entries.iter_mut().map(|entry| (&mut entry.body, entry.weight))
    }

    /// Whether an entry waits in memory. Those that are spilled are adjacent.
    #[inline]
    pub(super) fn holds_entries(&self) -> bool {
        let is_held = |entry: &Entry| !matches!(entry.body, Body::Spilled(_));
        self.current.is_some() || self.entries.front().is_some_and(is_held) || self.entries.back().is_some_and(is_held)
    }

    /// Lets the rest of the entry that is being offered wait like the others.
    pub(super) fn put_back_current(&mut self) {
        if let Some(mut current) = self.current.take_if(|current| current.bytes.is_some()) {
            let first_index = current.messages.peek().map_or(u32::MAX, |(index, _)| *index);
            let Current { feed, position, bytes, ack_set, weight, generation, .. } = current;
            let body = Body::Memory(bytes.unwrap_or_default());
            self.entries.push_front(Entry { feed, position, body, ack_set, first_index, weight, generation });
        }
    }

    /// Frees buffers.
    pub(super) fn tick(&mut self) {
        self.entries.shrink_to_fit();
        self.retained.shrink_to_fit();
    }
}

impl Connection {
    pub(super) fn on_entry(
        &mut self,
        session: &Session,
        consumer: ConsumerId,
        mut entry: OutgoingMessage,
        weight: usize,
    ) {
        let Some((feed, reader)) = self.feeds.of_consumer(consumer) else {
            return self.transport.outbox().written(weight);
        };
        reader.note_entry(entry.position, (session.is_persistent() && feed.is_routable()).then_some(UNROUTED));
        if !feed.topic.is_persistent() {
            // The flights tell entries apart by their positions, which here are all the same. The numbers follow the
            // clock, because they must also exceed those of the session's earlier connections.
            self.delivering.last_number = (self.delivering.last_number + 1).max((self.now_ms << 16) as i64);
            reader.common_position = Some(entry.position);
            entry.position = Position::new(0, self.delivering.last_number);
        }
        if !session.flights.has_room() {
            entry.entry = unpinned(entry.entry);
        }
        let OutgoingMessage { position, entry: bytes, ack_set, .. } = entry;
        let (body, generation) = (Body::Memory(bytes), UNROUTED);
        self.delivering.entries.push_back(Entry { feed, position, body, ack_set, first_index: 0, weight, generation });
    }

    pub(super) fn on_confirmation(
        &mut self,
        session: &mut Session,
        event: Event<Incoming, Publish>,
    ) -> Result<(), Violation> {
        if session.flights.is_mismatched(&event) {
            return Err(Violation::protocol_error("an acknowledgement has the wrong type for its message"));
        }
        self.spilling.failures = 0;
        self.apply(session, event);
        Ok(())
    }

    /// Offers messages to the flights while the client has room for them.
    pub(super) fn deliver(&mut self, session: &mut Session) {
        // An answer waits until the journal is idle, which deliveries could prevent.
        if self.ending.is_some() || matches!(self.request, Some(Request::Recording(_) | Request::Answering(_))) {
            return;
        }
        self.return_withheld_permits();
        for _ in 0..STEPS_PER_TURN {
            if session.flights.is_caught_up() {
                self.delivering.held_bytes = 0;
            }
            if !session.flights.has_room()
                || self.transport.is_congested()
                || self.delivering.held_bytes > MAX_HELD_BYTES
            {
                return;
            }
            if let Some((subscription, retained)) = self.delivering.next_retained() {
                self.offer_retained(session, &subscription, &retained);
            } else if self.is_current_entry_early() {
                return;
            } else if self.delivering.current.is_some() {
                self.offer_next(session);
            } else if self.delivering.entries.back().is_none_or(|last| last.generation == UNROUTED)
                && self.take_routed(session)
            {
                // The router's entries take turns with those of groups.
            } else if let Some(entry) = self.delivering.entries.pop_front() {
                if !self.unpack(entry) {
                    return self.read_first_entry();
                }
            } else {
                return;
            }
        }
        self.transport.outbox().wake();
    }

    /// Whether the entry that is being offered matches a filter whose SUBACK or retained messages must come first.
    #[inline]
    fn is_current_entry_early(&mut self) -> bool {
        let Delivering { current, unanswered, scans, retained, .. } = &self.delivering;
        // These wait behind the one of an unanswered filter, and may belong to any other.
        if retained.iter().any(|(subscription, _)| !has_filter(unanswered, subscription)) {
            return true;
        }
        if unanswered.is_empty() && scans.is_empty() {
            return false;
        }
        let Some(reader) = current.as_ref().and_then(|current| self.feeds.reader(&current.feed)) else { return false };
        let mut new = unanswered.iter().chain(scans.iter().map(|(subscription, _)| subscription));
        new.any(|new| has_filter(&reader.subscriptions, new))
    }

    /// Fetches the next page of retained messages when the last one is used up, and returns whether it has arrived.
    pub(super) fn poll_retained(&mut self, session: &Session, cx: &mut Context<'_>) -> bool {
        let reads_ahead = matches!(self.request, Some(Request::Scanning(_))) && self.delivering.must_read_ahead();
        let Delivering { scans, page, retained, .. } = &mut self.delivering;
        let is_needed = reads_ahead || retained.is_empty() && (page.is_some() || !self.transport.is_backlogged());
        let Some((subscription, after)) = scans.front_mut().filter(|_| is_needed) else {
            return false;
        };
        let fetch = page.get_or_insert_with(|| {
            let (shared, caller) = (Arc::clone(&self.shared), self.links.session().clone());
            Box::pin(fetch_page(shared, caller, session.subscription_name(), Arc::clone(subscription), after.clone()))
        });
        let Poll::Ready(fetched) = fetch.as_mut().poll(cx) else { return false };
        *page = None;
        match fetched {
            Ok(Answer { messages, next, .. }) => {
                retained.extend(messages.into_iter().map(|message| (Arc::clone(subscription), message)));
                match next {
                    Some(path) => *after = path,
                    None => drop(scans.pop_front()),
                }
            }
            Err(error) => {
                scans.clear();
                self.give_up(&error);
            }
        }
        true
    }

    pub(super) fn send_publish(&mut self, mut publish: Publish) {
        let (version, aliases) = (self.client.version, &mut self.delivering.aliases);
        if self.client.max_aliases > 0 && publish.encoded_len(version) + ALIAS_BYTES <= self.client.max_packet_bytes {
            if let Some(alias) = aliases.get(&publish.topic) {
                publish.properties.push_number(Id::TopicAlias, (*alias).into());
                publish.topic.clear();
            } else if aliases.len() < usize::from(self.client.max_aliases) {
                let alias = aliases.len() as u16 + 1;
                aliases.insert(publish.topic.clone(), alias);
                publish.properties.push_number(Id::TopicAlias, alias.into());
            }
        }
        self.shared.counters.sent.count(publish.payload.len());
        self.transport.encode(|out| publish.encode_head(version, out));
        self.transport.payload(publish.payload);
    }

    /// Drops the undelivered entries of some feeds.
    pub(super) fn drop_entries(&mut self, is_dropped: impl Fn(&Feed) -> bool) {
        let mut weights =
            self.delivering.current.take_if(|current| is_dropped(&current.feed)).map_or(0, |of| of.weight);
        let outbox = self.transport.outbox();
        self.delivering.entries.retain(|Entry { feed, body, weight, .. }| {
            match (is_dropped(feed), body) {
                (false, _) => return true,
                (true, Body::Spilled(_)) => outbox.written_from_spill(*weight),
                (true, _) => weights += *weight,
            }
            false
        });
        outbox.written(weights);
    }

    /// Returns false if the entry is not in memory. It is then the first one again.
    fn unpack(&mut self, entry: Entry) -> bool {
        let Entry {
            feed,
            position,
            body: Body::Memory(bytes) | Body::Writing(bytes, _),
            ack_set,
            first_index,
            weight,
            generation,
        } = entry
        else {
            self.delivering.entries.push_front(entry);
            return false;
        };
        let limit_bytes = self.shared.max_unpacked_bytes();
        let (messages, bytes) = match gateway::unpack(&bytes, limit_bytes) {
            Unpacked::Messages(messages) => (Some(messages), Some(bytes)),
            Unpacked::Chunk(chunk) => (self.join(&feed, chunk, bytes, position, limit_bytes), None),
        };
        let Some(messages) = messages else {
            self.return_permits(&feed, 1);
            self.transport.outbox().written(weight);
            return true;
        };
        // A topic charges only the messages of a batch that are not acknowledged.
        let unacknowledged = ack_set.as_deref().map(|words| words.iter().map(|word| word.count_ones()).sum());
        let permits = unacknowledged.unwrap_or(messages.batch_size()).max(1);
        let mut messages = messages.peekable();
        while first_index > 0 && messages.next_if(|(index, _)| *index < first_index).is_some() {}
        self.delivering.current =
            Some(Current { feed, position, bytes, messages, ack_set, permits, weight, generation });
        true
    }

    fn join(
        &mut self,
        feed: &Feed,
        chunk: gateway::Chunk,
        entry: Bytes,
        at: Position,
        limit: usize,
    ) -> Option<Messages> {
        let (reader, mut useless) = (self.feeds.reader(feed)?, Vec::new());
        let whole = reader.chunks.push(chunk, entry, at, limit, |position| useless.push(position));
        let messages = whole.map(|(messages, mut positions)| {
            positions.pop();
            reader.chunked.retain(|(last, _)| *last != at);
            reader.chunked.push((at, positions));
            messages
        });
        useless.into_iter().for_each(|position| self.acknowledge(feed, position, None));
        messages
    }

    fn offer_next(&mut self, session: &mut Session) {
        let Some(current) = &mut self.delivering.current else { return };
        let is_unacknowledged = |index: u32| {
            let word = |words: &[i64]| words.get(index as usize / 64).copied().unwrap_or(0);
            current.ack_set.as_deref().is_none_or(|words| word(words) >> (index % 64) & 1 == 1)
        };
        if let Some((index, mut message)) = current.messages.next().filter(|(index, _)| is_unacknowledged(*index))
            && let Some(reader) = self.feeds.reader(&current.feed)
        {
            let source = (current.feed.clone(), MessageId { position: current.position, index });
            let recipient = Recipient { version: self.client.version, origin: session.origin };
            let (settings, key) = (&self.shared.settings, message.key.take_if(|_| reader.is_mapped));
            let named = key.as_ref().and_then(|key| self.rules.path_in(&current.feed.topic, key));
            let path = named.unwrap_or(&reader.path);
            let all = reader.subscriptions.iter().map(|subscription| &**subscription);
            let matching = all.filter(|of| !reader.is_mapped || names::matches(of.filter.path(), path));
            let is_due = |of: &Subscription| of.was_subscribed(path, current.generation);
            // As from a subscription of the session's own, a waiting message gets the options of all present filters.
            let allowed = matching.clone().filter(|of| self.client.rights.may_read(&of.filter.scope, path));
            let (mut publish, mut dropped) = (None, None);
            if allowed.clone().any(is_due) {
                dropped = expiry_reason(message.expires_at_ms(), self.now_ms);
                if dropped.is_none() {
                    publish = settings.mapping.to_publish(message, path, allowed, recipient, self.now_ms);
                }
            } else if matching.clone().any(|of| is_due(of) && of.readable.includes(path)) {
                dropped = Reason::Forbidden.if_due();
                if !std::mem::replace(&mut self.delivering.has_logged_forbidden, true) {
                    info!(
                        client_id = &*self.client.id,
                        name = path,
                        "mqttAclFile forbids messages that were kept for an MQTT client: they are dropped"
                    );
                }
            }
            dropped.into_iter().for_each(|reason| self.shared.broker.discards().note(reason, Unit::Entries, 1));
            self.offer(session, Some(source), publish);
        }
        // The entry ends at once: if it waited for room, the client's last acknowledgement could go unused.
        if let Some(ended) = self.delivering.current.take_if(|current| current.messages.peek().is_none()) {
            self.transport.release_when_written(ended.weight);
            self.return_permits(&ended.feed, ended.permits);
            self.apply(session, Event::EntryEnd { feed: ended.feed, position: ended.position });
        }
    }

    fn offer_retained(&mut self, session: &mut Session, subscription: &Subscription, retained: &RetainedMessage) {
        let recipient = Recipient { version: self.client.version, origin: session.origin };
        let (mapping, rules, scope) = (&self.shared.settings.mapping, &self.rules, &subscription.filter.scope);
        let message = message_of(&retained.entry).filter(|_| self.client.rights.may_read(scope, &retained.path));
        // The owner of a retained message removes and counts it when it has expired.
        let message = message.filter(|message| expiry_reason(message.expires_at_ms(), self.now_ms).is_none());
        let publish = message.and_then(|mut message| {
            message.key.take_if(|_| rules.of_path(scope, &retained.path).is_some());
            mapping.to_publish(message, &retained.path, std::iter::once(subscription), recipient, self.now_ms)
        });
        self.offer(session, None, publish.map(|publish| Publish { retain: true, ..publish }));
    }

    /// A message that is larger than the client allows counts as delivered.
    fn offer(&mut self, session: &mut Session, source: Option<(Feed, MessageId)>, publish: Option<Publish>) {
        let Some(message) = publish else { return };
        let bytes = message.encoded_len(self.client.version);
        if bytes <= self.client.max_packet_bytes {
            self.delivering.held_bytes += bytes;
            self.apply(session, Event::Offer { source, qos: message.qos, message });
        }
    }
}

fn has_filter(subscriptions: &[Arc<Subscription>], like: &Subscription) -> bool {
    subscriptions.iter().any(|subscription| subscription.filter.text() == like.filter.text())
}

/// Returns the next retained messages of a subscription, without those of topics that the client may not read.
async fn fetch_page(
    shared: Arc<Shared>,
    session: broker::api::Session,
    own_name: String,
    subscription: Arc<Subscription>,
    after: String,
) -> Result<Answer, BrokerError> {
    let filter = &subscription.filter;
    let mut page = calls::scan(&shared, &filter.scope, filter.path(), after).await?;
    if !shared.broker.is_authorization_enabled() {
        return Ok(page);
    }
    for message in std::mem::take(&mut page.messages) {
        let Some(topic) = shared.rules().topic(&filter.scope, &message.path) else { continue };
        match session.authorize(&Access::Consume { topic, subscription: Some(own_name.clone()) }).await {
            Ok(()) => page.messages.push(message),
            Err(error) if error.is_transient() => return Err(error),
            Err(_) => {}
        }
    }
    Ok(page)
}
