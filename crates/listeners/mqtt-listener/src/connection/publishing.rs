//! The messages that a client publishes.
//!
//! A message is stored in its topic, then retained if it asks for that, and then acknowledged. PUBACKs keep the order of
//! the packets. QoS 2 goes through the session's flights instead.
//!
//! Messages are queued while the route of one is being found. The connection goes on reading, and finds the routes of
//! the later ones at the same time.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broker::api::{Access, BrokerError, BrokerErrorKind, Share};
use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use gateway::{Links, ProducerId, ProducerOptions};
use mqtt_proto::{Ack, Id, Packet, Publish, QoS, Reason, Version, Violation};
use network::{Lease, PublishThrottle};
use runtime::{HashMap, HashSet};
use tokio::time::Instant;
use tracing::debug;

use super::{Connection, Done, MAX_ALIASES};
use crate::appending::{self, Incoming, Outcomes};
use crate::calls::{self, RetainedMessage};
use crate::flights::{Append, Appended, Event};
use crate::listener::Shared;
use crate::mapping::has_stated_format;
use crate::names::{Scope, is_reserved};
use crate::refusal::reason_of;
use crate::retaining::Update;
use crate::routing::Destination;
use crate::rules::{Partitioning, Rules};
use crate::session::{NO_ROOM, Session};

/// Reading pauses while this many messages, or messages of this size, are unanswered. Unlike a [`PublishThrottle`], it
/// resumes with the first answer: an acknowledgement in the socket may be what frees the topic of the others.
const MAX_PENDING: usize = 1000;
const MAX_PENDING_BYTES: usize = 8 << 20;

/// Reading also pauses while this many messages are queued.
const MAX_QUEUED: usize = 256;

/// A connection that publishes to more topics closes the producers that are not busy.
const MAX_ROUTES: usize = 4096;

/// A route is closed after this many ticks without a message.
const IDLE_TICKS: u8 = 10;

/// With more routes than this, one that has had a single message, such as a reply, is closed after so many ticks.
const MANY_ROUTES: usize = 64;
const IDLE_TICKS_IF_USED_ONCE: u8 = 2;

/// The packet type of PUBLISH.
const PUBLISH_TYPE: u8 = 3;

const REFUSED: &str = "a message was refused, which only MQTT 5 can report";
const RESERVED: &str = "no client may publish below $SYS";
const NOT_RETAINED: &str = "the message is stored but not retained: the namespace has reached mqttMaxRetainedSizeMB, its tenant its share of the memory, or the disk is full";

#[derive(Default)]
pub(super) struct Publishing {
    /// By the name that [`route_of`] returns.
    routes: HashMap<String, Box<Route>>,
    /// `None` while no message is queued.
    queue: Option<Box<Queue>>,
    /// The last response topic, and whether the client may use it.
    reply: Option<Box<(String, Result<(), BrokerError>)>>,
    aliases: HashMap<u16, String>,
    /// The unanswered messages of QoS 0 and 1, the first of which has the number `answered`.
    pending: VecDeque<Pending>,
    answered: u64,
    pending_at_least_once: usize,
    /// The payload bytes that were read since nothing was unanswered, less those of answered messages below QoS 2.
    pending_bytes: usize,
    /// The numbers of the stored messages that wait to be retained.
    to_retain: Vec<u64>,
    retaining: Option<BoxFuture<'static, (Vec<u64>, RetainOutcome)>>,
    appending: Option<BoxFuture<'static, AppendOutcome>>,
    /// The flights wait for an append whose outcome they will not be told.
    has_failed: bool,
    /// The rules have changed. A message could overtake those that are on their way to another topic, so it waits.
    is_draining: bool,
    throttle: PublishThrottle,
    throttled_until: Option<Instant>,
}

type AppendOutcome = Result<(Outcomes, Duration), BrokerError>;
type RetainOutcome = Result<Vec<Reason>, BrokerError>;

#[derive(Default)]
struct Queue {
    messages: VecDeque<Queued>,
    bytes: usize,
    /// The names of the routes in `lookups`.
    names: HashSet<String>,
    lookups: FuturesUnordered<BoxFuture<'static, (String, Result<Destination, BrokerError>)>>,
}

struct Queued {
    publish: Publish,
    /// Why it has no route.
    unroutable: Option<BrokerError>,
    memory: Lease,
}

struct Route {
    destination: Destination,
    /// The producer for each topic of the destination, once it has been opened.
    producers: Vec<Option<ProducerId>>,
    idle_ticks: u8,
    /// The number of its messages, which saturates.
    uses: u8,
    /// The partitions must be counted again.
    is_outdated: bool,
}

struct Pending {
    /// 0 at QoS 0.
    id: u16,
    bytes: usize,
    retain: Option<Box<ToRetain>>,
    outcome: Option<Result<(), Box<Failure>>>,
}

struct ToRetain {
    update: Update,
    message: RetainedMessage,
    _memory: Lease,
}

struct Failure {
    reason: Reason,
    why: String,
}

/// Checks a response topic: a client must not have others publish to a topic that it can neither read nor write.
pub(crate) async fn authorize_reply(
    shared: &Shared,
    session: &broker::api::Session,
    name: &str,
) -> Result<(), BrokerError> {
    if !shared.broker.is_authorization_enabled() {
        return Ok(());
    }
    let (_, _, topic) = shared.locate(&shared.rules(), name)?;
    if session.authorize(&Access::Consume { topic: topic.clone(), subscription: None }).await.is_ok() {
        return Ok(());
    }
    session.authorize(&Access::produce(topic)).await
}

/// Returns the name of the route for a name, and the name's path if a rule maps it. All names of one rule share a route
/// and its producers, which keeps their order.
#[inline]
fn route_of<'a>(rules: &'a Rules, default: &Scope, name: &'a str) -> (&'a str, Option<(Partitioning, &'a str)>) {
    rules.of_name(name, default).map_or((name, None), |(rule, path)| (&rule.name, Some((rule.partitioning, path))))
}

/// Returns the topic name at the start of a packet, if that is a PUBLISH which does not use only an alias.
fn name_in_publish(start: &[u8]) -> Option<&str> {
    let (_, rest) = start.split_first().filter(|(first, _)| **first >> 4 == PUBLISH_TYPE)?;
    let last_of_size = rest.iter().position(|byte| *byte < 0x80)?;
    let (length, rest) = rest[last_of_size + 1..].split_first_chunk::<2>()?;
    let name = rest.get(..usize::from(u16::from_be_bytes(*length)))?;
    str::from_utf8(name).ok().filter(|name| !name.is_empty())
}

impl From<&BrokerError> for Failure {
    fn from(error: &BrokerError) -> Failure {
        Failure { reason: reason_of(error), why: error.message.clone() }
    }
}

impl Publishing {
    pub(super) fn has_published(&self) -> bool {
        !self.routes.is_empty() || self.has_queued()
    }

    pub(super) fn has_queued(&self) -> bool {
        self.queue.is_some()
    }

    pub(super) fn is_queued(&self, id: u16) -> bool {
        self.queue.iter().flat_map(|queue| &queue.messages).any(|queued| queued.publish.id == id)
    }

    pub(super) fn is_queue_full(&self) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.messages.len() >= MAX_QUEUED || queue.bytes >= MAX_PENDING_BYTES)
    }

    pub(super) fn drop_queued(&mut self) {
        self.queue = None;
    }

    /// Whether every message that has left the queue has been answered.
    pub(super) fn is_idle(&self, session: &Session) -> bool {
        self.pending.is_empty() && (session.flights.unanswered() == 0 || self.has_failed)
    }

    /// Follows new rules, which may move names in the namespaces that `is_concerned` accepts.
    pub(super) fn drain(&mut self, session: &Session, is_concerned: impl Fn(&str) -> bool) {
        // A route stays while it has unanswered messages below QoS 2.
        let of_routes = self.routes.values().map(|route| route.destination.scope.namespace.as_str());
        let of_flights = session.flights.unanswered_topics().map(|topic| topic.namespace_str());
        self.is_draining |= !self.is_idle(session) && of_routes.chain(of_flights).any(is_concerned);
        // A rule's topic may have got more partitions.
        self.routes.values_mut().for_each(|route| route.is_outdated |= route.destination.topics[0].is_partition());
    }

    /// Whether all messages have been answered that new rules might have stored elsewhere.
    pub(super) fn is_drained(&mut self, session: &Session) -> bool {
        self.is_draining = self.is_draining && !self.is_idle(session);
        !self.is_draining
    }

    pub(super) fn is_full(&mut self, session: &Session, tenant: impl FnOnce() -> Share) -> bool {
        let count = self.pending.len() + session.flights.unanswered();
        self.throttle.set_pending(count, tenant);
        self.throttle.is_stopped()
            || self.throttled_until.is_some()
            || count >= MAX_PENDING
            || (count > 0 && self.pending_bytes >= MAX_PENDING_BYTES)
    }

    pub(super) fn throttle(&mut self, wait: Duration) {
        if !wait.is_zero() {
            self.throttled_until = self.throttled_until.max(Some(Instant::now() + wait));
        }
    }

    pub(super) fn throttled_until(&self) -> Option<Instant> {
        self.throttled_until
    }

    pub(super) fn on_timer(&mut self, now: Instant) {
        self.throttled_until.take_if(|until| *until <= now);
    }

    pub(super) fn tick(&mut self, links: &mut Links<u64>) {
        let has_many = self.routes.len() > MANY_ROUTES;
        self.routes.retain(|_, route| {
            route.idle_ticks = route.idle_ticks.saturating_add(1);
            route.is_outdated |= route.destination.topics[0].is_partition();
            let limit = if has_many && route.uses == 1 { IDLE_TICKS_IF_USED_ONCE } else { IDLE_TICKS };
            route.idle_ticks < limit || !route.close(links)
        });
        self.routes.shrink_to_fit();
        self.pending.shrink_to_fit();
        self.reply = None;
    }

    fn has_route(&self, name: &str) -> bool {
        self.routes.get(name).is_some_and(|route| !route.is_outdated)
    }

    /// Returns whether a lookup has ended.
    fn poll_routes(&mut self, rules: &Rules, scope: &Scope, cx: &mut Context<'_>) -> bool {
        let mut has_news = false;
        while let Some(queue) = &mut self.queue
            && let Poll::Ready(Some((name, found))) = queue.lookups.poll_next_unpin(cx)
        {
            has_news = true;
            queue.names.remove(&name);
            match found {
                Ok(destination) => self.on_routed(name, destination),
                Err(error) => {
                    let waiting =
                        queue.messages.iter_mut().filter(|one| route_of(rules, scope, &one.publish.topic).0 == name);
                    waiting.for_each(|queued| queued.unroutable = Some(error.clone()));
                }
            }
        }
        has_news
    }

    fn on_routed(&mut self, name: String, destination: Destination) {
        // The topic may have been deleted, and created again with or without partitions.
        let old = self.routes.remove(&name).filter(|old| old.destination.topics[0] == destination.topics[0]);
        let mut producers = old.map(|old| old.producers).unwrap_or_default();
        producers.reserve_exact(destination.topics.len().saturating_sub(producers.len()));
        producers.resize(destination.topics.len().max(producers.len()), None);
        self.routes
            .insert(name, Box::new(Route { destination, producers, idle_ticks: 0, uses: 0, is_outdated: false }));
    }

    pub(super) fn on_reply_checked(&mut self, name: String, verdict: Result<(), BrokerError>) {
        self.reply = Some(Box::new((name, verdict)));
    }

    fn resolve_alias(&mut self, publish: &mut Publish) -> Result<(), Violation> {
        let Some(alias) = publish.properties.number(Id::TopicAlias) else { return Ok(()) };
        let alias = u16::try_from(alias).ok().filter(|alias| *alias <= MAX_ALIASES);
        let alias = alias.ok_or(Violation { reason: Reason::INVALID_TOPIC_ALIAS, why: "a topic alias is above 64" })?;
        if publish.topic.is_empty() {
            publish.topic =
                self.aliases.get(&alias).ok_or(Violation::protocol_error("a topic alias is unknown"))?.clone();
        } else {
            self.aliases.insert(alias, publish.topic.clone());
        }
        Ok(())
    }

    fn pending_mut(&mut self, number: u64) -> &mut Pending {
        &mut self.pending[(number - self.answered) as usize]
    }
}

impl Route {
    /// Closes the producers that have no unanswered message, and returns whether those were all.
    fn close(&mut self, links: &mut Links<u64>) -> bool {
        for producer in &mut self.producers {
            producer.take_if(|id| links.close_producer(*id));
        }
        self.producers.iter().all(Option::is_none)
    }
}

impl Connection {
    pub(super) fn on_publish(&mut self, session: &mut Session, mut publish: Publish) -> Result<(), Violation> {
        self.publishing.resolve_alias(&mut publish)?;
        if !self.publishing.has_queued()
            && let Poll::Ready(verdict) = self.prepare(session, &publish)
        {
            return self.publish(session, publish, verdict);
        }
        self.guess_tenant(&publish.topic);
        // Finding a route may create its topic.
        if self.check_content(&publish).is_ok() && !self.rules.is_moving(&publish.topic, &self.client.scope) {
            self.find_route(&publish.topic);
        }
        let (bytes, queue) = (publish.encoded_len(self.client.version), self.publishing.queue.get_or_insert_default());
        queue.bytes += bytes;
        queue.messages.push_back(Queued { publish, unroutable: None, memory: self.transport.account().lease(bytes) });
        Ok(())
    }

    /// Ready when the rest of a long packet may be read.
    pub(super) fn poll_packet_checks(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.ending.is_some() {
            return Poll::Ready(());
        }
        // A subscriber's acknowledgement behind the packet may be what frees the topic.
        let may_wait = self.feeds.is_unused() && self.routed.is_none();
        let (shared, rules, links) = (&self.shared, &self.rules, &self.links);
        let scope = &self.client.scope;
        let topic_of = |start: &[u8]| {
            let name = scope.name_in(&shared.settings.scope, name_in_publish(start)?);
            shared.locate(rules, &name).ok().map(|(_, _, topic)| topic)
        };
        ready!(self.transport.poll_frame_tenant(cx, |start| Some(links.if_permitted(topic_of(start)?))));
        self.transport.poll_frame_topic(cx, |start| links.until_admitted(topic_of(start).filter(|_| may_wait)?, 0))
    }

    /// Names the tenant of a connection that has no route yet. With authorization, that would let a client use up the
    /// share of a tenant to which it has no access.
    fn guess_tenant(&mut self, name: &str) {
        if !self.transport.has_tenant()
            && !self.shared.broker.is_authorization_enabled()
            && let Some((scope, _)) = self.client.scope.split(name)
        {
            self.transport.set_tenant(scope.namespace.tenant());
        }
    }

    /// Publishes the queued messages up to the first that must still wait.
    pub(super) fn publish_queued(&mut self, session: &mut Session) -> Result<(), Violation> {
        while self.request.is_none()
            && let Some(queue) = &mut self.publishing.queue
        {
            let Some(queued) = queue.messages.pop_front() else {
                self.publishing.queue = None;
                break;
            };
            let verdict = match &queued.unroutable {
                Some(error) => Poll::Ready(Err(Failure::from(error))),
                None => self.prepare(session, &queued.publish),
            };
            let queue = self.publishing.queue.get_or_insert_default();
            let Poll::Ready(verdict) = verdict else {
                queue.messages.push_front(queued);
                break;
            };
            queue.bytes -= queued.publish.encoded_len(self.client.version);
            self.publish(session, queued.publish, verdict)?;
            self.transport.release_lease(queued.memory);
        }
        Ok(())
    }

    fn publish(
        &mut self,
        session: &mut Session,
        mut publish: Publish,
        verdict: Result<(), Failure>,
    ) -> Result<(), Violation> {
        self.check(session, &publish)?;
        let refusal = verdict.and_then(|()| self.check_share(session, &publish)).err();
        let (id, qos, retain, bytes) = (publish.id, publish.qos, publish.retain, publish.payload.len());
        self.shared.counters.received.count(bytes);
        let publishing = &mut self.publishing;
        if publishing.is_idle(session) {
            publishing.pending_bytes = 0;
        }
        if let Some(failure) = refusal {
            if qos == QoS::ExactlyOnce {
                if self.can_report(&failure, id) {
                    self.apply(session, Event::Refused { id, reason: failure.reason });
                }
            } else {
                publishing.pending_at_least_once += usize::from(id != 0);
                publishing.pending.push_back(Pending {
                    id,
                    bytes: 0,
                    retain: None,
                    outcome: Some(Err(Box::new(failure))),
                });
                self.answer_publishes();
            }
            return Ok(());
        }
        publishing.pending_bytes += bytes;
        let name = std::mem::take(&mut publish.topic);
        let (route, mapped) = route_of(&self.rules, &self.client.scope, &name);
        let route = publishing.routes.get_mut(route).expect("a prepared message has a route");
        (route.idle_ticks, route.uses) = (0, route.uses.saturating_add(1));
        let mut message = self.shared.settings.mapping.to_message(publish, session.origin, self.now_ms);
        let destination = &route.destination;
        self.transport.set_tenant(destination.scope.namespace.tenant());
        let account = self.transport.account();
        let partition = destination.place(&mut message, mapped, session.origin);
        let path = mapped.map_or(&*destination.path, |(_, path)| path);
        let retain = retain.then(|| self.shared.retaining.begin(&destination.scope, path));
        let topic = || destination.topics[partition].clone();
        if qos == QoS::ExactlyOnce {
            // Only the topic of the first attempt knows whether it has the message, whatever the rules say now.
            let first = session.flights.topic_in_doubt(id).filter(|first| {
                let has_name = self.rules.path_in(first, path.as_bytes()).is_some();
                first.namespace() == destination.scope.namespace && has_name
                    || destination.scope.topic(path) == Some(first.partitioned_topic())
            });
            if first.is_some_and(|first| self.rules.is_target(first)) {
                message.key = Some(path.to_owned().into());
            }
            let (topic, message) =
                (first.cloned().unwrap_or_else(topic), Incoming { message, retain, _memory: account.lease(bytes) });
            self.apply(session, Event::Publish { id, topic, message });
            return Ok(());
        }
        let retain = retain.map(|update| {
            let message = RetainedMessage::of(path, &message);
            Box::new(ToRetain { update, _memory: account.lease(message.entry.len()), message })
        });
        let links = &mut self.links;
        let producer = *route.producers[partition].get_or_insert_with(|| {
            links.charge_to(self.transport.charge_memory(0));
            links.producer(topic(), ProducerOptions::default())
        });
        let number = publishing.answered + publishing.pending.len() as u64;
        publishing.pending_at_least_once += usize::from(id != 0);
        publishing.pending.push_back(Pending { id, bytes, retain, outcome: None });
        links.set_retried(id != 0);
        links.publish(producer, &message, number);
        Ok(())
    }

    pub(super) fn on_published(&mut self, number: u64, result: Result<(), BrokerError>) {
        if let Err(BrokerError { kind: BrokerErrorKind::TopicNotFound | BrokerErrorKind::NotAllowed, .. }) = &result {
            self.publishing.routes.values_mut().for_each(|route| route.is_outdated = true);
        }
        let pending = self.publishing.pending_mut(number);
        if result.is_ok() && pending.retain.is_some() {
            self.publishing.to_retain.push(number);
        } else {
            pending.outcome = Some(result.map_err(|error| Box::new(Failure::from(&error))));
        }
    }

    /// Acknowledges the messages that are done, in order.
    pub(super) fn answer_publishes(&mut self) {
        while let Some(done) = self.publishing.pending.pop_front_if(|pending| pending.outcome.is_some()) {
            self.publishing.answered += 1;
            self.publishing.pending_bytes -= done.bytes;
            self.publishing.pending_at_least_once -= usize::from(done.id != 0);
            match done.outcome {
                Some(Err(failure)) => {
                    if self.can_report(&failure, done.id) {
                        let properties = self.reason_string(&failure.why);
                        self.send(&Packet::PubAck(Ack { id: done.id, reason: failure.reason, properties }));
                    }
                }
                // After a message that could not be answered, the client must repeat the later ones too.
                _ if done.id == 0 || self.publishing.has_failed => {}
                _ => self.send(&Packet::PubAck(Ack::new(done.id, Reason::SUCCESS))),
            }
        }
    }

    pub(super) fn append(&mut self, batch: Vec<Append<Incoming>>) {
        let append = appending::append(
            Arc::clone(&self.shared),
            self.client.principal.roles().map(Arc::from),
            self.client.version,
            batch,
        );
        self.publishing.appending = Some(Box::pin(append));
    }

    /// Drives the routing, retaining and appending of messages, and returns whether one of them has ended.
    pub(super) fn poll_publishing(&mut self, session: &mut Session, cx: &mut Context<'_>) -> bool {
        let publishing = &mut self.publishing;
        let mut has_news = publishing.poll_routes(&self.rules, &self.client.scope, cx);
        if publishing.retaining.is_none() && !publishing.to_retain.is_empty() {
            let (numbers, shared) = (std::mem::take(&mut publishing.to_retain), Arc::clone(&self.shared));
            let copy = |number: &u64| {
                publishing.pending_mut(*number).retain.as_ref().map(|of| (of.update.scope.clone(), of.message.clone()))
            };
            let messages = numbers.iter().filter_map(copy).collect();
            publishing.retaining = Some(Box::pin(async move { (numbers, calls::retain(&shared, messages).await) }));
        }
        if let Some(Poll::Ready((numbers, outcome))) = publishing.retaining.as_mut().map(|of| of.as_mut().poll(cx)) {
            (publishing.retaining, has_news) = (None, true);
            for (at, number) in numbers.into_iter().enumerate() {
                publishing.pending_mut(number).outcome = Some(match outcome.as_ref().map(|reasons| reasons[at]) {
                    // An older client would send the message again for ever, and it would be stored each time.
                    Ok(reason) if !reason.is_failure() || self.client.version != Version::V5 => Ok(()),
                    Ok(reason) => Err(Box::new(Failure { reason, why: NOT_RETAINED.to_owned() })),
                    Err(error) => Err(Box::new(Failure::from(error))),
                });
            }
        }
        if let Some(Poll::Ready(outcomes)) = publishing.appending.as_mut().map(|of| of.as_mut().poll(cx)) {
            (publishing.appending, has_news) = (None, true);
            let is_refused = |(_, outcome): &(_, Appended)| matches!(outcome, Appended::Refused(_));
            publishing.throttle(outcomes.as_ref().map_or(Duration::ZERO, |(_, pause)| *pause));
            match outcomes.map(|(outcomes, _)| outcomes) {
                // The client cannot be told, so it sends the messages again, and their sequences must be kept.
                Ok(outcomes) if self.client.version != Version::V5 && outcomes.iter().any(is_refused) => {
                    publishing.has_failed = true;
                    self.refuse(Reason::UNSPECIFIED, REFUSED);
                }
                Ok(outcomes) => self.apply(session, Event::Appended(outcomes)),
                Err(error) => {
                    publishing.has_failed = true;
                    self.give_up(&error);
                }
            }
        }
        has_news
    }

    /// The flight of a QoS 2 message may outlive the connection, so its session needs a tenant. So does one that is charged.
    #[inline]
    fn check_share(&self, session: &mut Session, publish: &Publish) -> Result<(), Failure> {
        if publish.qos != QoS::ExactlyOnce {
            return Ok(());
        }
        let route = || &self.publishing.routes[route_of(&self.rules, &self.client.scope, &publish.topic).0];
        let tenant = || route().destination.scope.namespace.tenant();
        let needs_tenant = session.is_persistent() || session.exceeds_flights(publish.id);
        let has_place = !needs_tenant || session.tenant().is_some() || session.join(tenant());
        if has_place && session.charge_flight(publish.id) {
            return Ok(());
        }
        Err(Failure { reason: Reason::QUOTA_EXCEEDED, why: NO_ROOM.to_owned() })
    }

    fn check(&self, session: &Session, publish: &Publish) -> Result<(), Violation> {
        if publish.properties.get(Id::SubscriptionId).is_some() {
            return Err(Violation::protocol_error("a client's PUBLISH has a subscription identifier"));
        }
        let others = self.publishing.pending_at_least_once + session.flights.unreleased_besides(publish.id);
        let is_limited = self.client.version == Version::V5 && publish.qos != QoS::AtMostOnce;
        if is_limited && others >= usize::from(self.shared.settings.receive_maximum) {
            let why = "more messages are unacknowledged than the Receive Maximum allows";
            return Err(Violation { reason: Reason::RECEIVE_MAXIMUM_EXCEEDED, why });
        }
        Ok(())
    }

    fn check_content(&self, publish: &Publish) -> Result<(), Failure> {
        if !has_stated_format(&publish.properties, &publish.payload) {
            let why = "the payload is not UTF-8".to_owned();
            return Err(Failure { reason: Reason::INVALID_PAYLOAD_FORMAT, why });
        }
        if is_reserved(&publish.topic) {
            return Err(Failure { reason: Reason::NOT_AUTHORIZED, why: RESERVED.to_owned() });
        }
        let (rights, scope) = (&self.client.rights, &self.client.scope);
        let reply = publish.properties.text(Id::ResponseTopic);
        if !rights.may_write(&publish.topic, scope) || reply.is_some_and(|name| !rights.may_use(name, scope)) {
            crate::refusal::audit_acl_refusal(&self.client.principal.caller, "write", &publish.topic);
            let why = "the ACL does not allow the topic or the response topic".to_owned();
            return Err(Failure { reason: Reason::NOT_AUTHORIZED, why });
        }
        Ok(())
    }

    /// Ready with whether the message may be published. Otherwise it has started what finds out.
    fn prepare(&mut self, session: &Session, publish: &Publish) -> Poll<Result<(), Failure>> {
        self.check_content(publish)?;
        if session.has_overdue_wills()
            || !self.publishing.is_drained(session)
            || self.rules.is_moving(&publish.topic, &self.client.scope)
        {
            return Poll::Pending;
        }
        let reply =
            publish.properties.text(Id::ResponseTopic).filter(|_| self.shared.broker.is_authorization_enabled());
        match (reply, self.publishing.reply.as_deref()) {
            (None, _) => {}
            (Some(name), Some((checked, verdict))) if checked == name => {
                verdict.as_ref().map_err(Failure::from).copied()?
            }
            (Some(name), _) => {
                let (shared, session, name) = (Arc::clone(&self.shared), self.links.session().clone(), name.to_owned());
                let full_name = self.client.scope.name_in(&shared.settings.scope, &name).into_owned();
                self.run(async move {
                    let verdict = authorize_reply(&shared, &session, &full_name).await;
                    Done::ReplyChecked(name, verdict)
                });
                return Poll::Pending;
            }
        }
        if self.find_route(&publish.topic) { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    /// Returns whether a name has a route. Otherwise it is being found, and the caller must queue its message.
    fn find_route(&mut self, name: &str) -> bool {
        let (rules, scope, publishing) = (&self.rules, &self.client.scope, &mut self.publishing);
        let (name, _) = route_of(rules, scope, name);
        if publishing.has_route(name) {
            return true;
        }
        let queue = publishing.queue.get_or_insert_default();
        if !queue.names.insert(name.to_owned()) {
            return false;
        }
        if publishing.routes.len() >= MAX_ROUTES {
            let needed: HashSet<&str> =
                queue.messages.iter().map(|one| route_of(rules, scope, &one.publish.topic).0).collect();
            publishing.routes.retain(|name, route| needed.contains(name.as_str()) || !route.close(&mut self.links));
        }
        let (shared, session, name) = (Arc::clone(&self.shared), self.links.session().clone(), name.to_owned());
        let rules = rules.clone();
        let full_name = self.client.scope.name_in(&shared.settings.scope, &name).into_owned();
        queue.lookups.push(Box::pin(async move {
            let found = Destination::find(&shared, &rules, &session, &full_name).await;
            (name, found)
        }));
        false
    }

    /// Returns whether an acknowledgement can tell the client of a failure. If it expects one that cannot, the
    /// connection is closed.
    fn can_report(&mut self, failure: &Failure, id: u16) -> bool {
        let (reason, why) = (failure.reason, &failure.why);
        debug!(client_id = &*self.client.id, why, "cannot store the message of an MQTT client");
        if id == 0 || (self.client.version == Version::V5 && reason != Reason::SERVER_BUSY) {
            return id != 0;
        }
        self.publishing.has_failed = true;
        match reason {
            Reason::SERVER_BUSY => self.refuse(reason, "the topic of a message is unavailable"),
            Reason::NOT_AUTHORIZED => self.refuse(reason, "the client may not publish to the topic of a message"),
            _ => self.refuse(reason, REFUSED),
        }
        false
    }
}
