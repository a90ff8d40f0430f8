//! One connection of a session: it handles packets, and performs the effects of the session's flights.
//!
//! Packets are handled in order. One that needs a slow step starts a [`Request`], and the next one that depends on it is
//! *parked*, and so are those behind it. Acknowledgements and pings depend on nothing, so a subscriber's are read past a
//! limited number of parked packets.

mod delivering;
mod feeds;
mod last_input;
mod publishing;
mod rerouting;
mod routed;
mod serving;
mod spilling;
mod subscribing;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use broker::api::{BrokerError, InitialPosition};
use futures_util::future::BoxFuture;
use gateway::{Credentials, LinkEvent, Links, Principal, now_ms};
use mqtt_proto::{Ack, ConnAck, Id, Packet, Properties, Publish, QoS, Reason, Version, Violation};
use network::Transport;
use runtime::TaskKind;
use tokio::time::Instant;
use tracing::{debug, info};

use self::delivering::Delivering;
use self::feeds::Feeds;
pub(crate) use self::feeds::permits_among;
use self::last_input::LastInput;
use self::publishing::Publishing;
pub(crate) use self::publishing::authorize_reply;
use self::rerouting::Rerouting;
use self::routed::Routed;
use self::serving::Missed;
pub(crate) use self::serving::Served;
use self::spilling::Spilling;
use self::subscribing::{Prepared, Subscribe, Subscribing};
use crate::acl::Rights;
use crate::appending::Incoming;
use crate::flights::{Effect, Event};
use crate::handshake::{self, Arrival, CLOSE_TIMEOUT, Packets};
use crate::listener::Shared;
use crate::names::Scope;
use crate::rules::Rules;
use crate::session::{Notice, Session, start_since};
use crate::topic_index::NewTopic;

/// The most unacknowledged messages that a client is sent, whatever its Receive Maximum allows.
const MAX_WINDOW: u32 = 1000;

/// The number of topic aliases in each direction.
const MAX_ALIASES: u16 = 64;

/// Reading pauses when this many packets, or packets of this size, are parked.
const MAX_PARKED: usize = 64;
const MAX_PARKED_BYTES: usize = 16 << 10;

/// For how long a connection that has ended may finish what its client had sent.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Connection {
    /// Set for a routed session.
    routed: Option<Box<Routed>>,
    rerouting: Option<Box<Rerouting>>,
    rules: Rules,
    /// Declared before the transport, whose outbox it uses. The token of a publish is its number.
    links: Links<u64>,
    transport: Transport<Packets>,
    shared: Arc<Shared>,
    client: Client,
    /// The time of the current iteration, in Unix milliseconds.
    now_ms: u64,
    last_heard: Instant,
    /// Whether input waits for that of other connections, until the timer's next millisecond.
    is_gathering: bool,
    /// The next input is probably an acknowledgement, which has no commit to share and so does not wait.
    expects_ack: bool,
    unread_answers: u32,
    request: Option<Request>,
    parked: Option<Box<Parked>>,
    publishing: Publishing,
    feeds: Feeds,
    delivering: Delivering,
    spilling: Spilling,
    effects: Vec<Effect<Incoming, Publish>>,
    missed: Option<Box<Missed>>,
    ending: Option<Ending>,
}

/// The packets that wait for their turn, in order. There is at least one.
#[derive(Default)]
struct Parked {
    packets: VecDeque<Packet>,
    /// The size of all that have been added.
    bytes: usize,
}

/// What the client has said about itself.
struct Client {
    id: Arc<str>,
    version: Version,
    principal: Principal,
    rights: Rights,
    /// The scope of its names that have none.
    scope: Scope,
    /// A bridge of MQTT 3 subscribes with No Local and Retain As Published, which it cannot ask for.
    is_bridge: bool,
    authentication_method: Option<String>,
    /// The connection ends after this much silence.
    max_silence: Option<Duration>,
    max_packet_bytes: usize,
    max_aliases: u16,
    window: u32,
    wants_reason_strings: bool,
}

/// The slow step of a packet.
enum Request {
    Running(BoxFuture<'static, Done>),
    /// The session moves to the router first.
    Rerouting(Box<Subscribe>),
    /// The new filters are being written to the log.
    Recording(Box<Subscribing>),
    /// Their topics are being subscribed.
    Opening(Box<Subscribing>),
    /// Their first retained messages are being read, and this SUBACK follows.
    Scanning(Box<Packet>),
    /// This answer is sent when the journal is durable.
    Answering(Box<Packet>),
}

/// The outcome of a [`Request::Running`].
enum Done {
    ReplyChecked(String, Result<(), BrokerError>),
    NeedsRouter(Box<Subscribe>),
    Prepared { id: u16, start: InitialPosition, filters: Vec<Result<Prepared, Reason>> },
    Unsubscribed { id: u16, filters: Vec<String>, deleted: Result<(), BrokerError> },
    Authenticated(Result<Principal, Violation>),
}

/// Why a connection ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    /// The client has sent a DISCONNECT.
    Disconnected,
    Lost,
    TakenOver,
    Refused(Violation),
    /// The broker is stopping, or no longer owns the session.
    Unavailable,
}

struct Ending {
    cause: Cause,
    deadline: Instant,
    /// A client may close its socket, or connect again, right after its last packets. They still count.
    handles_input: bool,
    input: Box<LastInput>,
}

impl Connection {
    /// Accepts a client whose session is ready. `topics` are those that the session's filters match.
    pub(crate) fn open(
        session: &mut Session,
        arrival: Arrival,
        is_present: bool,
        topics: Vec<NewTopic>,
    ) -> Box<Connection> {
        let Arrival { mut transport, key, principal, connect, is_id_assigned, .. } = arrival;
        transport.close_at_expiry(principal.expires_at_ms);
        let (shared, asked) = (Arc::clone(&session.shared), &connect.properties);
        let (settings, mut granted) = (&shared.settings, Properties::default());
        let mut keep_alive_s = connect.keep_alive_s;
        if let Some(max) = settings.max_keep_alive_s.filter(|_| connect.version == Version::V5)
            && !(1..=max).contains(&keep_alive_s)
        {
            keep_alive_s = max;
            granted.push_number(Id::ServerKeepAlive, max.into());
        }
        if asked.number(Id::SessionExpiry).is_some_and(|expiry_s| expiry_s > settings.max_session_expiry_s) {
            granted.push_number(Id::SessionExpiry, settings.max_session_expiry_s);
        }
        if settings.receive_maximum < u16::MAX {
            granted.push_number(Id::ReceiveMaximum, settings.receive_maximum.into());
        }
        granted.push_number(Id::TopicAliasMaximum, MAX_ALIASES.into());
        granted.push_number(Id::MaximumPacketSize, settings.max_packet_bytes.min(mqtt_proto::MAX_PACKET_BYTES) as u32);
        if is_id_assigned {
            granted.push_text(Id::AssignedClientId, &*key.client_id);
        }
        let authentication_method = asked.text(Id::AuthenticationMethod).map(str::to_owned);
        if let Some(method) = &authentication_method {
            granted.push_text(Id::AuthenticationMethod, method);
        }
        let peer = principal.peer(match connect.version {
            Version::V31 => "MQTT 3.1",
            Version::V311 => "MQTT 3.1.1",
            Version::V5 => "MQTT 5",
        });
        let caller = shared.broker.session(principal.caller.clone());
        let links = Links::new(&shared.gateway, caller, peer, transport.outbox().clone());
        let max_packet_bytes = asked.number(Id::MaximumPacketSize).map_or(usize::MAX, |bytes| bytes as usize);
        let client = Client {
            rights: shared.rights_of(&key),
            scope: shared.scope_of(&principal.caller),
            is_bridge: connect.is_bridge && connect.version != Version::V5,
            id: key.client_id,
            version: connect.version,
            principal,
            authentication_method,
            max_silence: (keep_alive_s > 0).then(|| Duration::from_millis(1500 * u64::from(keep_alive_s))),
            max_packet_bytes: max_packet_bytes.min(mqtt_proto::MAX_PACKET_BYTES),
            max_aliases: asked.number(Id::TopicAliasMaximum).unwrap_or(0).min(MAX_ALIASES.into()) as u16,
            window: asked.number(Id::ReceiveMaximum).unwrap_or(u32::MAX).min(MAX_WINDOW),
            wants_reason_strings: asked.number(Id::RequestProblemInformation) != Some(0),
        };
        let counters = &shared.counters;
        counters.connects.fetch_add(1, Relaxed);
        counters.most_connected.fetch_max(counters.connected.fetch_add(1, Relaxed) + 1, Relaxed);
        let mut connection = Box::new(Connection {
            routed: None,
            rerouting: None,
            rules: shared.rules(),
            links,
            transport,
            shared,
            client,
            now_ms: now_ms(),
            last_heard: Instant::now(),
            is_gathering: false,
            expects_ack: false,
            unread_answers: 0,
            request: None,
            parked: None,
            publishing: Publishing::default(),
            feeds: Feeds::default(),
            delivering: Delivering::default(),
            spilling: Spilling::default(),
            effects: Vec::new(),
            missed: None,
            ending: None,
        });
        let connack = ConnAck { is_session_present: is_present, reason: Reason::SUCCESS, properties: granted };
        connection.send(&Packet::ConnAck(connack));
        connection.apply(session, Event::Connected { window: connection.client.window as usize });
        if session.is_routed() {
            connection.join_router(session, None);
        }
        let will_reroute = session.should_reroute();
        connection.rerouting = will_reroute.then(Box::default);
        for new in topics {
            let start = start_since(&new.subscription);
            connection.add_topic(session, new, start, will_reroute);
        }
        connection
    }

    /// Registers the socket with the thread to which the connection has moved.
    pub(crate) fn arrive(&mut self) {
        self.transport.arrive();
    }

    /// Whether each topic that the session's filters match has got its subscription.
    pub(crate) fn has_all_subscriptions(&self) -> bool {
        self.feeds.are_all_open() && self.rerouting.is_none() && !matches!(self.request, Some(Request::Recording(_)))
    }

    /// Closes the producers and consumers at once, and the socket when the last packets have left.
    pub(crate) fn close(mut self: Box<Self>) {
        self.shared.counters.connected.fetch_sub(1, Relaxed);
        let (client_id, peer) = (&*self.client.id, self.client.principal.caller.address().map(tracing::field::display));
        let cause = self.ending.as_ref().map_or(Cause::Lost, |ending| ending.cause);
        let last = match cause {
            Cause::Disconnected | Cause::Lost => None,
            Cause::TakenOver => Some((Reason::SESSION_TAKEN_OVER, "another connection has the same client id")),
            Cause::Refused(Violation { reason, why }) => Some((reason, why)),
            Cause::Unavailable => Some((Reason::SHUTTING_DOWN, "the session is moving, or the broker is stopping")),
        };
        match cause {
            Cause::Refused(Violation { why, .. }) => info!(client_id, peer, why, "MQTT connection closed"),
            _ => debug!(client_id, peer, ?cause, "MQTT connection closed"),
        }
        if let Some((reason, why)) = last.filter(|_| self.client.version == Version::V5) {
            self.send(&Packet::Disconnect { reason, properties: self.reason_string(why) });
        }
        let Connection { routed, links, mut transport, .. } = *self;
        drop((routed, links));
        if transport.output_len() > 0 {
            runtime::spawn(TaskKind::Connection("closing an MQTT connection"), async move {
                transport.close_gracefully(CLOSE_TIMEOUT).await
            });
        }
    }

    /// Does everything that needs no waiting.
    fn work(&mut self, session: &mut Session) {
        self.now_ms = now_ms();
        self.refresh_rules(session);
        while let Some(event) = self.links.next_event() {
            match event {
                LinkEvent::Published { token, result, .. } => self.on_published(token, result.map(drop)),
                LinkEvent::Subscribed { consumer, is_again } => self.on_subscribed(session, consumer, is_again),
                LinkEvent::Entry { consumer, entry, weight } => self.on_entry(session, consumer, entry, weight),
                LinkEvent::Acked { consumer, request_id, result: Ok(()) } => {
                    self.on_acked(session, consumer, request_id)
                }
                LinkEvent::Acked { result: Err(_), .. } => {}
                LinkEvent::ConsumerFailed { consumer, error } => self.on_consumer_failed(session, consumer, &error),
            }
        }
        self.answer_publishes();
        self.open_feeds(session);
        self.advance_request(session);
        if let Err(violation) = self.read_packets(session) {
            self.end(Cause::Refused(violation));
        }
        self.publishing.throttle(self.links.take_throttle());
        self.transport.update_budget();
        self.open_feeds(session);
        if !self.feeds.is_empty() {
            // A topic asks this when another consumer wants the subscription. The keep-alive finds a dead client.
            for probe in self.transport.outbox().take_probes() {
                let _ = probe.send(());
            }
        }
        self.deliver(session);
        self.watch_waiting();
        self.report_progress(session);
    }

    /// Ready when [`Self::work`] may have something to do.
    fn poll(&mut self, session: &mut Session, cx: &mut Context<'_>) -> Poll<()> {
        let mut has_news = false;
        if let Poll::Ready(durable) = session.journal.poll(cx) {
            match durable {
                Some(changes) => self.apply(session, Event::Durable { changes }),
                None => self.end(Cause::Unavailable),
            }
            has_news = true;
        }
        if let Some(Request::Running(running)) = &mut self.request
            && let Poll::Ready(done) = running.as_mut().poll(cx)
        {
            self.request = None;
            self.on_done(session, done);
            has_news = true;
        }
        if let Poll::Ready(published) = session.poll_overdue_wills(cx) {
            // The messages behind the will fail with it, as they would behind another message.
            if let (Err(error), true) = (published, self.publishing.has_queued()) {
                self.give_up(&error);
            }
            has_news = true;
        }
        has_news |= self.poll_publishing(session, cx) | self.poll_retained(session, cx) | self.poll_routed(session, cx);
        has_news |= self.poll_spilling(cx);
        while session.successor.is_none()
            && let Poll::Ready(notice) = session.inbox.poll_recv(cx)
        {
            has_news = true;
            match notice {
                Some(Notice::Arrival(arrival)) => {
                    session.successor = Some(arrival);
                    self.end(Cause::TakenOver);
                }
                Some(Notice::NewTopic(new)) => {
                    self.refresh_rules(session);
                    let will_reroute = self.has_deferred_topics() || session.should_reroute();
                    self.add_topic(session, *new, InitialPosition::Earliest, will_reroute);
                }
                Some(Notice::Rules(change)) => self.rerouting.get_or_insert_default().changes.push(change),
                Some(Notice::Deleted(deleted)) => {
                    let filters = session.filters_in(&deleted);
                    filters.iter().for_each(|filter| drop(self.remove_filter(session, filter)));
                    session.forget(&deleted);
                    // MQTT has no other way to tell a client that a subscription has ended.
                    if !filters.is_empty() {
                        let why = "the namespace of a subscription was deleted";
                        self.end(Cause::Refused(Violation { reason: Reason::ADMINISTRATIVE_ACTION, why }));
                    }
                }
                // The next keeper may not know what was reported without a record.
                Some(Notice::Closed) => self.record_progress(session),
                Some(Notice::Dismissed(cause)) => self.end(cause),
                Some(Notice::Order(order)) => {
                    let (version, address) = (self.client.version, self.client.principal.caller.address());
                    let attached =
                        crate::session::view::Attached { version, address, topics: self.links.producer_topics() };
                    if let Some(cause) = session.obey(order, Some(attached)) {
                        self.end(cause);
                    }
                }
                None => {
                    self.end(Cause::Unavailable);
                    break;
                }
            }
        }
        if has_news { Poll::Ready(()) } else { Poll::Pending }
    }

    fn read_packets(&mut self, session: &mut Session) -> Result<(), Violation> {
        self.publish_queued(session)?;
        while self.ending.as_ref().is_none_or(|ending| ending.handles_input) {
            if let Some(packet) = self.unpark(session) {
                self.handle(session, packet)?;
                continue;
            }
            if self.is_stopped_by_parked() {
                break;
            }
            let Some((packet, bytes)) = self.next_packet()? else { break };
            if (self.parked.is_some() && !overtakes(&packet)) || self.must_wait(&packet, session) {
                self.park(packet, bytes);
            } else {
                self.handle(session, packet)?;
            }
        }
        Ok(())
    }

    /// Takes the next packet from the input, and returns it with its size.
    #[inline]
    fn next_packet(&mut self) -> Result<Option<(Packet, usize)>, Violation> {
        let too_large = Violation { reason: Reason::PACKET_TOO_LARGE, why: "a packet is too large" };
        let frame = self.transport.next_frame(self.shared.settings.max_packet_bytes);
        let Some(frame) = frame.map_err(|_| too_large)? else { return Ok(None) };
        self.unread_answers += 1;
        let bytes = frame.len();
        Ok(Some((mqtt_proto::decode(frame, self.client.version)?, bytes)))
    }

    fn park(&mut self, packet: Packet, bytes: usize) {
        let parked = self.parked.get_or_insert_default();
        parked.packets.push_back(packet);
        parked.bytes += bytes;
    }

    /// Takes the first parked packet if its turn has come.
    #[inline]
    fn unpark(&mut self, session: &Session) -> Option<Packet> {
        if self.must_wait(self.parked.as_ref()?.packets.front()?, session) {
            return None;
        }
        let packet = self.parked.as_mut()?.packets.pop_front();
        self.parked.take_if(|parked| parked.packets.is_empty());
        packet
    }

    /// Whether reading pauses for the parked packets. For a subscriber it goes on, because the acknowledgements behind
    /// them may be what frees the disk for the message that they wait for.
    #[inline]
    fn is_stopped_by_parked(&self) -> bool {
        self.parked.as_ref().is_some_and(|parked| {
            parked.packets.len() >= MAX_PARKED
                || parked.bytes >= MAX_PARKED_BYTES
                || matches!(parked.packets.back(), Some(Packet::Disconnect { .. }))
                || self.ending.is_some()
                || (self.feeds.is_unused() && self.routed.is_none())
        })
    }

    /// Whether every feed has been tried, and the keeper has answered.
    fn is_settled(&self) -> bool {
        self.feeds.is_settled() && self.routed.as_ref().is_none_or(|routed| routed.has_backlog())
    }

    fn must_wait(&self, packet: &Packet, session: &Session) -> bool {
        match packet {
            _ if overtakes(packet) => false,
            Packet::PubRel(Ack { id, .. }) => self.publishing.is_queued(*id),
            Packet::Publish(_) => self.request.is_some() || self.publishing.is_queue_full(),
            _ if self.publishing.has_queued() => true,
            // A change of the filters applies to exactly the client's later messages.
            Packet::Subscribe { .. } | Packet::Unsubscribe { .. } => {
                self.request.is_some()
                    || self.has_deferred_topics() && self.ending.is_none()
                    || !self.publishing.is_idle(session)
                    || !self.is_settled()
            }
            _ => self.request.is_some(),
        }
    }

    fn handle(&mut self, session: &mut Session, packet: Packet) -> Result<(), Violation> {
        match packet {
            Packet::Publish(publish) => self.on_publish(session, publish)?,
            Packet::PubAck(Ack { id, .. }) => self.on_confirmation(session, Event::PubAck { id })?,
            Packet::PubRec(Ack { id, reason, .. }) => self.on_confirmation(session, Event::PubRec { id, reason })?,
            Packet::PubComp(Ack { id, .. }) => self.on_confirmation(session, Event::PubComp { id })?,
            Packet::PubRel(Ack { id, .. }) => {
                self.apply(session, Event::PubRel { id });
                session.release_flights();
            }
            Packet::Subscribe { id, properties, filters } => {
                self.on_subscribe(session, Subscribe { id, properties, filters })?
            }
            Packet::Unsubscribe { id, filters, .. } => self.on_unsubscribe(session, id, filters),
            Packet::PingReq => self.send(&Packet::PingResp),
            Packet::Disconnect { reason, properties } => self.on_disconnect(session, reason, &properties)?,
            Packet::Auth { reason, properties } => self.on_auth(reason, properties)?,
            Packet::Connect(_) => return Err(Violation::protocol_error("a second CONNECT")),
            Packet::ConnAck(_) | Packet::SubAck { .. } | Packet::UnsubAck { .. } | Packet::PingResp => {
                return Err(Violation::protocol_error("a packet that only servers send"));
            }
        }
        Ok(())
    }

    fn on_disconnect(
        &mut self,
        session: &mut Session,
        reason: Reason,
        properties: &Properties,
    ) -> Result<(), Violation> {
        if let (Some(expiry_s), Some(header)) = (properties.number(Id::SessionExpiry), &mut session.header) {
            if header.expiry_s == 0 && expiry_s > 0 {
                return Err(Violation::protocol_error("a session that ends with its connection cannot be extended"));
            }
            header.expiry_s = expiry_s.min(self.shared.settings.max_session_expiry_s);
        }
        if reason == Reason::SUCCESS {
            session.forget_will();
        }
        self.end(Cause::Disconnected);
        Ok(())
    }

    fn on_auth(&mut self, reason: Reason, properties: Properties) -> Result<(), Violation> {
        let method = self.client.authentication_method.as_deref();
        if reason != Reason::REAUTHENTICATE || method.is_none() || method != properties.text(Id::AuthenticationMethod) {
            return Err(Violation::protocol_error("an AUTH must renew the credentials with the method of the CONNECT"));
        }
        let shared = Arc::clone(&self.shared);
        let peer = self.client.principal.caller.address().unwrap_or(self.transport.remote());
        self.run(async move {
            Done::Authenticated(handshake::authenticate(&shared, &properties, Credentials::default(), peer).await)
        });
        Ok(())
    }

    fn run(&mut self, step: impl Future<Output = Done> + Send + 'static) {
        self.request = Some(Request::Running(Box::pin(step)));
    }

    fn on_done(&mut self, session: &mut Session, done: Done) {
        match done {
            Done::ReplyChecked(name, verdict) => self.publishing.on_reply_checked(name, verdict),
            Done::NeedsRouter(packet) => {
                self.rerouting.get_or_insert_default();
                self.request = Some(Request::Rerouting(packet));
            }
            Done::Prepared { id, start, filters } => self.on_prepared(session, id, start, filters),
            Done::Unsubscribed { id, filters, deleted: Ok(()) } => self.on_unsubscribed(session, id, &filters),
            Done::Unsubscribed { deleted: Err(error), .. } => self.give_up(&error),
            Done::Authenticated(Ok(principal)) if principal.roles() == self.client.principal.roles() => {
                self.transport.close_on_revocation(&principal.validity);
                self.transport.close_at_expiry(principal.expires_at_ms);
                self.client.principal = principal;
                let mut properties = Properties::default();
                properties
                    .push_text(Id::AuthenticationMethod, self.client.authentication_method.clone().unwrap_or_default());
                self.send(&Packet::Auth { reason: Reason::SUCCESS, properties });
            }
            Done::Authenticated(_) => {
                self.refuse(Reason::NOT_AUTHORIZED, "the new credentials are invalid, or of another role");
            }
        }
    }

    /// Passes an event to the flights, and performs their effects.
    fn apply(&mut self, session: &mut Session, event: Event<Incoming, Publish>) {
        let mut effects = std::mem::take(&mut self.effects);
        session.apply(event, &mut effects);
        for effect in effects.drain(..) {
            match effect {
                Effect::Record(_) => unreachable!("the session has taken the changes"),
                Effect::Append(batch) => self.append(batch),
                Effect::PubRec { id, reason } => self.send(&Packet::PubRec(Ack::new(id, reason))),
                Effect::PubComp { id, reason } => self.send(&Packet::PubComp(Ack::new(id, reason))),
                Effect::PubRel { id, reason } => self.send(&Packet::PubRel(Ack::new(id, reason))),
                Effect::Publish { id, qos, is_duplicate, message } => {
                    self.expects_ack |= qos == QoS::AtLeastOnce;
                    self.send_publish(Publish { id, qos, is_duplicate, ..message });
                }
                Effect::Ack { feed, position, request } => self.acknowledge(&feed, position, request),
            }
        }
        self.effects = effects;
    }

    fn send(&mut self, packet: &Packet) {
        let version = self.client.version;
        self.transport.encode(|out| packet.encode(version, out));
    }

    /// Returns the properties of a failure, with its explanation if the client takes that.
    fn reason_string(&self, why: &str) -> Properties {
        const HEADER_BYTES: usize = 16;
        let mut properties = Properties::default();
        let fits = HEADER_BYTES + why.len() <= self.client.max_packet_bytes && mqtt_proto::is_valid_text(why);
        if self.client.wants_reason_strings && fits {
            properties.push_text(Id::ReasonString, why);
        }
        properties
    }

    fn refuse(&mut self, reason: Reason, why: &'static str) {
        self.end(Cause::Refused(Violation { reason, why }));
    }

    /// Ends the connection after an error that no packet can report. The client then repeats what is unanswered.
    fn give_up(&mut self, error: &BrokerError) {
        debug!(client_id = &*self.client.id, %error, "cannot serve an MQTT client");
        self.refuse(Reason::SERVER_BUSY, "a topic or the session log is unavailable");
    }

    fn end(&mut self, cause: Cause) {
        let handles_input = matches!(cause, Cause::Lost | Cause::TakenOver);
        let ending = self.ending.get_or_insert_with(|| Ending {
            cause,
            deadline: Instant::now() + DRAIN_TIMEOUT,
            handles_input,
            input: Box::default(),
        });
        if cause == Cause::Unavailable {
            ending.cause = cause;
        }
        if !handles_input {
            (ending.handles_input, self.parked) = (false, None);
            ending.input.finish();
            self.publishing.drop_queued();
        }
    }

    fn is_drained(&self, ending: &Ending, session: &Session) -> bool {
        let has_input = ending.handles_input
            && (!ending.input.is_finished()
                || self.parked.is_some()
                || self.request.is_some()
                || self.publishing.has_queued());
        let is_idle = !has_input && self.publishing.is_idle(session) && session.flights.is_caught_up();
        is_idle || ending.cause == Cause::Unavailable || ending.deadline <= Instant::now()
    }
}

/// Whether a packet depends on no earlier one.
fn overtakes(packet: &Packet) -> bool {
    matches!(packet, Packet::PubAck(_) | Packet::PubRec(_) | Packet::PubComp(_) | Packet::PingReq)
}
