//! Reads the entries of a span, or those that a session's own subscription has not acknowledged.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    Ack, AckId, BrokerError, InitialPosition, NewConsumer, Outbox, Peer, Position, SubscriptionFlag, SubscriptionType,
    TopicName, unpinned,
};
use bytes::Bytes;
use gateway::{Bounds, ConsumerId, LinkEvent, Links, Unpacked, new_consumer};
use pulsar_proto::EntryFacts;
use runtime::random;
use tokio::time::timeout;

use super::backlog::{Backlog, Span, Stamp, before, start_after};
use super::inbox::Item;
use super::keeping::{PAGE_PATIENCE, ask_for_positions};
use crate::listener::Shared;
use crate::names::{self, Subscription, path_of};
use crate::records::SessionKey;
use crate::refusal::unavailable;
use crate::rules::Rules;

/// The permits of a page are chosen so that it has about this size.
const PAGE_BYTES: usize = 128 << 10;
const FIRST_PERMITS: i64 = 1;
const MAX_PERMITS: i64 = 1000;

/// A span with no more entries than this is read without asking which of them are the session's.
const SHORT_SPAN: i64 = 4;

/// After this long without an entry, the topic is asked whether it still has one.
const SILENCE: Duration = Duration::from_secs(1);

/// A connection has had fewer unacknowledged entries than this, so it has acknowledged none after them.
const MAX_UNACKNOWLEDGED: usize = 4096;

/// The reading of one span, a page at a time. Between pages, nothing is on its way.
pub(crate) struct Scan {
    pub(crate) topic: TopicName,
    /// What has not been read yet.
    pub(crate) rest: Span,
    /// The entries that the filters match. Their weights are not charged.
    pub(crate) page: VecDeque<Item>,
    name: String,
    consumer: Option<Cursor>,
    permits: i64,
    /// Set for a stored session, whose keeper knows which entries are its own.
    key: Option<SessionKey>,
    /// All entries up to this position are read. Of the later ones, `own` has the session's next.
    unindexed: Position,
    own: VecDeque<Position>,
}

struct Cursor {
    links: Links<()>,
    id: ConsumerId,
    /// The permits that the topic has. A batch can overdraw them.
    permits: i64,
}

/// Calls `visit` with the path of each message in an entry. A topic is given with its own path.
pub(super) fn for_each_path(
    shared: &Shared,
    rules: &Rules,
    (topic, own): (&TopicName, &str),
    entry: &Bytes,
    mut visit: impl FnMut(&str),
) {
    if !rules.is_target(topic) {
        return visit(own);
    }
    let messages = match gateway::unpack(entry, shared.max_unpacked_bytes()) {
        Unpacked::Messages(messages) => messages,
        // Each chunk has the key of its message.
        Unpacked::Chunk(_) => gateway::join_chunks(std::slice::from_ref(entry), 0),
    };
    messages.for_each(|(_, one)| visit(one.key.as_ref().and_then(|key| rules.path_in(topic, key)).unwrap_or(own)));
}

/// Returns the request for a non-durable consumer of the session with this name. Its topic keeps what follows `after`.
pub(crate) fn reader_request(topic: &TopicName, session: &str, after: Position, outbox: &Arc<Outbox>) -> NewConsumer {
    let name = format!("{session}-{:016x}", random::value::<u64>());
    NewConsumer { durable: false, start_at: Some(start_after(after)), ..own_request(topic, name, outbox) }
}

/// Returns what waits for the filters in a session's own subscription. Everything after the result waits too.
pub(crate) async fn read_subscription(
    shared: &Shared,
    topic: &TopicName,
    name: &str,
    filters: &[Arc<Subscription>],
    stamp: Stamp,
) -> Result<Backlog, BrokerError> {
    let mut cursor = Cursor::open(shared, |outbox| own_request(topic, name.to_owned(), outbox)).await?;
    let (Bounds { mark_delete, last }, is_wanted) = (cursor.bounds().await?, matcher(shared, topic, filters));
    let (mut backlog, mut is_unbroken) = (Backlog::empty(mark_delete), false);
    for _ in 0..MAX_UNACKNOWLEDGED {
        if backlog.through >= last {
            break;
        }
        cursor.ask_for(32);
        let Some((position, entry, _)) = cursor.next().await? else { break };
        is_unbroken &= std::mem::replace(&mut backlog.through, position) == before(position);
        if is_wanted(&entry) {
            match backlog.spans.last_mut().filter(|_| is_unbroken) {
                Some(span) => span.last = position,
                None => backlog.spans.push(Span::of_entry(position, stamp)),
            }
            is_unbroken = true;
        }
    }
    Ok(backlog)
}

/// Returns links with the broker's own permissions, and with an outbox that no client can fill.
pub(super) fn own_links(shared: &Shared) -> Links<()> {
    let peer = Peer { client_version: Some("MQTT".into()), ..Peer::default() };
    Links::for_task(&shared.gateway, shared.broker.internal_session().session(), peer)
}

impl Scan {
    /// The session, whose subscriptions have this `name`, must be allowed to consume the topic.
    pub(crate) fn new(topic: TopicName, span: Span, name: String, key: Option<SessionKey>) -> Box<Scan> {
        let (page, consumer, own) = Default::default();
        Box::new(Scan {
            topic,
            rest: span,
            page,
            name,
            consumer,
            permits: FIRST_PERMITS,
            key,
            unindexed: span.after,
            own,
        })
    }

    /// Forgets the rest of the page, with which the next one then begins.
    pub(crate) fn drop_page(&mut self) {
        if let Some(first) = std::mem::take(&mut self.page).front() {
            (self.rest.after, self.unindexed) = (first.span.after, first.span.after);
            (self.consumer, self.own, self.permits) = (None, VecDeque::new(), FIRST_PERMITS);
        }
    }

    /// Reads the next page. It can be called again after an error.
    pub(crate) async fn read(
        &mut self,
        shared: &Arc<Shared>,
        filters: &[Arc<Subscription>],
    ) -> Result<(), BrokerError> {
        let (mut cursor, mut may_be_gone) = match self.consumer.take() {
            Some(cursor) => (cursor, false),
            None => {
                let request = |outbox: &Arc<Outbox>| reader_request(&self.topic, &self.name, self.rest.after, outbox);
                (Cursor::open(shared, request).await?, true)
            }
        };
        let (topic, mut permits) = (self.topic.clone(), self.permits);
        let (is_wanted, mut bytes) = (matcher(shared, &topic, filters), 1);
        while (cursor.permits > 0 || permits > 0) && self.rest.after < self.rest.last {
            if cursor.permits <= 0 {
                let (after, count) = self.next_run(shared).await;
                if after >= self.rest.last {
                    self.rest.after = self.rest.last;
                    break;
                }
                if after > std::mem::replace(&mut self.rest.after, after) {
                    cursor.skip_through(after);
                }
                cursor.ask_for(count.min(permits));
                permits -= count.min(permits);
            }
            let rest = &mut self.rest;
            if std::mem::take(&mut may_be_gone) {
                // A policy or an operator may have removed the rest, and a span may end with entries that nobody gets.
                let Bounds { mark_delete, last } = cursor.bounds().await?;
                if last.min(rest.last) <= mark_delete.max(rest.after) {
                    rest.after = rest.last;
                    break;
                }
            }
            let Some((position, entry, weight)) = cursor.next().await? else {
                may_be_gone = true;
                continue;
            };
            if rest.after < position && position <= rest.last && is_wanted(&entry) {
                let (span, entry) = (Span::of_entry(position, rest.stamp), Some((unpinned(entry), weight)));
                self.page.push_back(Item { topic: topic.clone(), span, entry, _memory: None });
            }
            (rest.after, bytes) = (position.clamp(rest.after, rest.last), bytes + weight);
        }
        self.permits = (self.permits * PAGE_BYTES as i64 / bytes as i64).clamp(1, MAX_PERMITS.min(4 * self.permits));
        self.consumer = (self.rest.after < self.rest.last).then_some(cursor);
        Ok(())
    }

    /// Returns the position after which the next entries are worth reading, and how many they are.
    async fn next_run(&mut self, shared: &Arc<Shared>) -> (Position, i64) {
        let rest = self.rest;
        if rest.after >= self.unindexed && self.own.back().is_none_or(|last| *last <= rest.after) {
            (self.unindexed, self.own) = self.ask_keeper(shared).await.unwrap_or((rest.last, VecDeque::new()));
        }
        while self.own.pop_front_if(|own| *own <= rest.after).is_some() {}
        match self.own.front().filter(|_| rest.after >= self.unindexed) {
            Some(&first) => {
                let adjacent = (first.entry.0..).map(|entry| Position::new(first.ledger.0, entry));
                let run = self.own.iter().zip(adjacent).take_while(|(own, next)| *own == next && *next <= rest.last);
                (before(first).max(rest.after), run.count().max(1) as i64)
            }
            None => {
                let length = Span { last: rest.last.min(self.unindexed), ..rest }.length();
                (rest.after, length.unwrap_or(i64::MAX).max(1))
            }
        }
    }

    /// Returns `None` if the whole rest must be read. Only the target of a rule has the entries of other names.
    async fn ask_keeper(&self, shared: &Arc<Shared>) -> Option<(Position, VecDeque<Position>)> {
        let is_long = self.rest.length().is_none_or(|length| length > SHORT_SPAN);
        let key = self.key.as_ref().filter(|_| is_long && shared.rules().is_target(&self.topic))?;
        let asking = Box::pin(ask_for_positions(shared, key, &self.topic, self.rest.after));
        let (after, page) = timeout(2 * PAGE_PATIENCE, asking).await.ok()?.ok()??;
        (page.last > self.rest.after).then(|| (after, page.positions().collect()))
    }
}

impl Cursor {
    async fn open(shared: &Shared, request: impl FnOnce(&Arc<Outbox>) -> NewConsumer) -> Result<Cursor, BrokerError> {
        let mut links = own_links(shared);
        let id = links.subscribe(request(links.outbox()));
        match links.event().await {
            LinkEvent::ConsumerFailed { error, .. } => Err(error),
            _ => Ok(Cursor { links, id, permits: 0 }),
        }
    }

    async fn bounds(&mut self) -> Result<Bounds, BrokerError> {
        self.links.bounds(self.id).await.ok_or_else(|| unavailable("the topic is moving"))
    }

    fn skip_through(&mut self, position: Position) {
        self.links.ack(self.id, Ack::Cumulative(AckId { position, ack_set: None }), None);
    }

    /// Gives the topic permits unless it has some.
    fn ask_for(&mut self, permits: i64) {
        if self.permits <= 0 {
            self.links.flow(self.id, u32::try_from(permits - self.permits).unwrap_or(u32::MAX));
            self.permits = permits;
        }
    }

    /// Returns the next entry with its weight, or `None` after [`SILENCE`].
    async fn next(&mut self) -> Result<Option<(Position, Bytes, usize)>, BrokerError> {
        match timeout(SILENCE, self.links.event()).await {
            Err(_) => Ok(None),
            Ok(LinkEvent::Entry { entry, weight, .. }) => {
                self.links.outbox().written(weight);
                self.permits -= i64::from(EntryFacts::of(&entry.entry).messages);
                Ok(Some((entry.position, entry.entry, weight)))
            }
            Ok(LinkEvent::ConsumerFailed { error, .. }) => Err(error),
            Ok(_) => Err(unavailable("the topic has moved")),
        }
    }
}

fn own_request(topic: &TopicName, name: String, outbox: &Arc<Outbox>) -> NewConsumer {
    NewConsumer {
        sub_type: SubscriptionType::Exclusive,
        initial_position: InitialPosition::Earliest,
        force_topic_creation: false,
        subscription_properties: SubscriptionFlag::Private.to_properties(),
        ..new_consumer(topic.clone(), name, outbox)
    }
}

/// Returns a function that tells whether an entry may have a message for the filters.
fn matcher(shared: &Shared, topic: &TopicName, filters: &[Arc<Subscription>]) -> impl Fn(&Bytes) -> bool {
    let (rules, own) = (shared.rules(), path_of(topic).unwrap_or_default());
    move |entry| {
        let mut is_wanted = false;
        for_each_path(shared, &rules, (topic, &own), entry, |path| {
            is_wanted = is_wanted || filters.iter().any(|one| names::matches(one.filter.path(), path));
        });
        is_wanted
    }
}
