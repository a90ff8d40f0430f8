//! Publishes: their content, their checks, their way to the queues, and their confirms. Dead letters go the same way.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use amq_protocol::protocol::basic::{self, AMQPMethod as Method};
use amq_protocol::types::{AMQPValue, FieldTable};
use broker::api::work_queue::Return;
use broker::api::{Access, BrokerError, BrokerErrorKind, PUBLISH_OVERHEAD_BYTES, Session, TopicName};
use bytes::{Bytes, BytesMut};
use gateway::{ConsumerId, Message, ProducerId, ProducerOptions, now_ms};
use network::{Closed, LONG_MESSAGE};
use runtime::HashMap;
use tokio::time::timeout;

use super::channels::{Mode, precondition};
use super::consuming::{REPLY_TO, reply_topic};
use super::rereading::StoredBody;
use super::{Connection, MAX_UNCONFIRMED_BYTES, PUBLISH, Stop};
use crate::codec::short;
use crate::confirms::Confirm;
use crate::content::{self, Content};
use crate::dead_letters::{DeadLetter, Reason};
use crate::exception::{Code, Exception};
use crate::feed::MessageId;
use crate::forwarding::{Copies, copies_of, size_of_message};
use crate::listener::max_body_bytes;
use crate::properties::{Field, Properties};
use crate::queue::{self, Queue};
use crate::records::Overflow;
use crate::routing::Routed;
use crate::steering::Steering;
use crate::vhost::VirtualHost;
use crate::{delaying, sweeping};

/// What a decoded value of a header takes in addition to its bytes.
const VALUE_OVERHEAD_BYTES: usize = 192;

/// Above this many producers, or checked exchanges, the idle ones are closed without waiting for the tick.
const MAX_OPEN: usize = 4096;

/// A publish that has waited this long for current bindings is given up when its connection ends.
const SHORT_WAIT: Duration = Duration::from_millis(500);

/// A publish whose content is arriving.
pub(super) struct Incoming {
    publish: basic::Publish,
    /// The size of the body and the properties, once the content header has arrived.
    header: Option<(usize, Bytes)>,
    body: BytesMut,
}

/// A publish that has passed its checks.
pub(super) struct Prepared {
    content: Content,
    /// The header `BCC` is here, and not in the content.
    headers: FieldTable,
    message: Message,
    is_mandatory: bool,
}

pub(super) struct OpenProducer {
    id: ProducerId,
    /// Whether it has been used since the last tick.
    is_used: bool,
}

/// A message of which some copies wait for memory. Each copy takes its own, and an exchange may have many queues.
pub(super) struct Fanout {
    message: Message,
    queues: std::vec::IntoIter<Arc<Queue>>,
    /// The exchange whose ACLs count for the queues.
    exchange: Option<Arc<str>>,
    purpose: Purpose,
}

/// Says what one stored copy of a message is for.
pub(super) struct Token {
    purpose: Purpose,
    /// `None` for a direct reply.
    queue: Option<Arc<Queue>>,
    has_expiration: bool,
}

#[derive(Clone, Copy)]
enum Purpose {
    Publish { channel: u16, number: u64 },
    DeadLetter { number: u64 },
}

/// A message whose dead letters are being stored.
pub(super) struct Dying {
    pub(super) channel: u16,
    /// The copies that are being stored, and one more until all have been passed on.
    unanswered: usize,
    failure: Option<BrokerError>,
    /// `None` if the message has been refused by its queue.
    source: Option<(ConsumerId, MessageId, Message)>,
}

/// The delivery that a dead letter replaces.
#[derive(Clone, Copy)]
pub(super) struct Origin {
    pub(super) consumer: ConsumerId,
    pub(super) id: MessageId,
    /// Whether the body must be read from the queue.
    pub(super) lacks_body: bool,
}

/// A dead letter that waits for current bindings, for its body, for the check of the queues that its producer has chosen,
/// or for a topic to be prepared for it.
#[derive(Clone)]
pub(super) struct Unchecked {
    number: u64,
    /// Its queue, if it must still be routed.
    outdated: Option<Arc<Queue>>,
    steering: Option<Steering>,
    body: Option<StoredBody>,
    letter: DeadLetter,
    copies: Copies,
}

impl Unchecked {
    /// Returns the copies to store. Its routes must be current.
    async fn check(self, vhost: &Arc<VirtualHost>, session: &Session) -> Result<Vec<Copies>, BrokerError> {
        let Unchecked { steering, body, letter: DeadLetter { mut content, headers }, mut copies, .. } = self;
        if let Some(steering) = steering {
            steering.check(vhost).await?;
        }
        if let Some(stored) = body {
            content.body = stored.read(&vhost.gateway, session.clone()).await?;
            copies.message.body = content.body.clone();
        }
        let mut all = delaying::divert(vhost, session, &content, &headers, &mut copies).await?;
        if let Some(prepared) = queue::prepare(&copies.queues, vhost.broker(), &copies.message) {
            prepared.await;
        }
        all.push(copies);
        Ok(all)
    }
}

impl Incoming {
    pub(super) fn bytes(&self) -> usize {
        self.header.as_ref().map_or(0, |(size, properties)| size + properties.len())
    }
}

impl Prepared {
    /// Makes the TTL and the delay count from now, when the transaction commits.
    pub(super) fn at_commit(self) -> Result<Prepared, Exception> {
        let now = now_ms();
        let stored = self.content.to_message(&self.content.headers(), now)?;
        Ok(Prepared {
            message: Message { deliver_at_ms: content::deliver_at_ms(&self.headers, now), ..stored },
            ..self
        })
    }

    pub(super) fn bytes(&self) -> usize {
        // The properties are held as bytes twice, and decoded twice.
        let decoded = VALUE_OVERHEAD_BYTES * self.headers.inner().values().map(count_values).sum::<usize>();
        PUBLISH_OVERHEAD_BYTES + self.content.body.len() + 4 * self.content.properties.len() + decoded
    }
}

/// Counts a value and those that it contains.
fn count_values(value: &AMQPValue) -> usize {
    let inner: usize = match value {
        AMQPValue::FieldArray(values) => values.as_slice().iter().map(count_values).sum(),
        AMQPValue::FieldTable(fields) => fields.inner().values().map(count_values).sum(),
        _ => 0,
    };
    1 + inner
}

impl Connection {
    pub(super) fn on_publish(&mut self, number: u16, publish: basic::Publish) -> Result<(), Exception> {
        if publish.immediate {
            return Err(Code::NotImplemented.because("immediate=true"));
        }
        self.has_published = true;
        self.channel(number).incoming = Some(Incoming { publish, header: None, body: BytesMut::new() });
        Ok(())
    }

    pub(super) async fn on_header(&mut self, number: u16, body_bytes: u64, properties: Bytes) -> Result<(), Stop> {
        self.method = PUBLISH;
        let max = max_body_bytes(self.vhost().broker());
        if body_bytes > max as u64 {
            return Err(precondition(format!("message size {body_bytes} is larger than configured max size {max}")));
        }
        if Properties::parse(&properties).is_none() {
            return Err(Code::SyntaxError.because("the properties are malformed, or nest too deeply").into());
        }
        // This comes before the header is recorded, because a channel that closes releases the bytes of its header.
        if body_bytes as usize > LONG_MESSAGE && self.must_wait_for_queues(body_bytes as usize) {
            let queues = self.queues_of_incoming(number, &properties);
            Box::pin(self.wait_for_queues(queues)).await?;
        }
        let Some(incoming) = self.channel(number).incoming.as_mut().filter(|incoming| incoming.header.is_none()) else {
            return Err(Code::UnexpectedFrame.because("expected a content body, got a second header").into());
        };
        // A slice would keep the read buffer alive for as long as the client withholds the body.
        incoming.header = Some((body_bytes as usize, Bytes::copy_from_slice(&properties)));
        // The whole body is charged now, because half-read messages that wait for each other would never complete.
        self.buffer(body_bytes as usize + properties.len()).await?;
        if body_bytes == 0 { self.on_body(number, Bytes::new()).await } else { Ok(()) }
    }

    /// Returns where a message would go now whose body has not arrived yet.
    #[cold]
    fn queues_of_incoming(&mut self, number: u16, properties: &Bytes) -> Vec<Arc<Queue>> {
        let Some(Incoming { publish, header: None, .. }) = &self.channel(number).incoming else {
            return Vec::new();
        };
        let (exchange, routing_key) = (publish.exchange.as_str().to_owned(), publish.routing_key.as_str().to_owned());
        let content = Content::new(exchange, routing_key, properties.clone(), Bytes::new());
        self.vhost().route(&Routed::of(&content, &content.headers()))
    }

    pub(super) async fn on_body(&mut self, number: u16, part: Bytes) -> Result<(), Stop> {
        self.method = PUBLISH;
        let slot = &mut self.channel(number).incoming;
        let Some(Incoming { header: Some((size, _)), body, .. }) = slot else {
            return Err(Code::UnexpectedFrame.because("expected a content header, got a body").into());
        };
        if body.len() + part.len() > *size {
            return Err(Code::FrameError.because("a body is longer than its content header says").into());
        }
        if body.len() + part.len() < *size {
            body.reserve(*size - body.len());
            body.extend_from_slice(&part);
            return Ok(());
        }
        let Some(incoming) = slot.take() else { return Ok(()) };
        // The charge stays until a transaction or the publish buffer takes it over.
        self.memory.buffered_bytes -= incoming.bytes();
        let Incoming { publish, header, mut body } = incoming;
        let is_transactional = matches!(self.channel(number).mode, Mode::Transactional(_));
        let body = if body.is_empty() && !is_transactional {
            part
        } else {
            body.extend_from_slice(&part);
            body.freeze()
        };
        let (exchange, routing_key) = (publish.exchange.into(), publish.routing_key.into());
        let content = Content::new(exchange, routing_key, header.unwrap_or_default().1, body);
        if !self.may_publish_to(&content.exchange) {
            Box::pin(self.check_exchange(&content.exchange)).await?;
        }
        let prepared = self.prepare(number, content, publish.mandatory)?;
        let Mode::Transactional(transaction) = &mut self.channel(number).mode else {
            let outcome = self.send_to_queues(number, prepared).await;
            self.unbuffer_stored();
            return outcome;
        };
        let bytes = prepared.bytes();
        transaction.publishes.push(prepared);
        self.buffer(bytes).await
    }

    /// Stops charging the tenant for a complete message once none of its copies waits.
    pub(super) fn unbuffer_stored(&mut self) {
        if self.fanouts.is_empty() {
            self.memory.unbuffer(0);
        }
    }

    /// Answers without waiting. `false` means that [`Self::check_exchange`] must decide.
    fn may_publish_to(&self, exchange: &str) -> bool {
        let is_granted = || self.exchange_grants.get(exchange).is_some_and(|grant| !grant.is_revoked());
        exchange.is_empty()
            || self.vhost().takes_messages(exchange)
                && (!self.vhost().broker().is_authorization_enabled() || is_granted())
    }

    async fn check_exchange(&mut self, exchange: &str) -> Result<(), Exception> {
        let grant = self.ask_declarer(async |declarer| declarer.open_exchange(exchange).await).await?;
        if self.exchange_grants.len() >= MAX_OPEN {
            self.exchange_grants.clear();
        }
        self.exchange_grants.insert(exchange.to_owned(), grant);
        Ok(())
    }

    fn prepare(&mut self, number: u16, mut content: Content, is_mandatory: bool) -> Result<Prepared, Stop> {
        let properties = content.properties();
        properties.check_user(&self.terms.user)?;
        if properties.get(Field::ReplyTo) == Some(REPLY_TO.as_bytes()) {
            let replies = self.channel(number).replies.as_ref();
            let replies = replies.ok_or_else(|| precondition("fast reply consumer does not exist"))?;
            content.set(Field::ReplyTo, Some(replies.address.as_bytes()));
        }
        let (headers, message) = content.accept(now_ms())?;
        Ok(Prepared { content, headers, message, is_mandatory })
    }

    pub(super) async fn send_to_queues(&mut self, channel: u16, publish: Prepared) -> Result<(), Stop> {
        let Prepared { content, headers, message, is_mandatory } = publish;
        self.shared.published.fetch_add(1, Relaxed);
        if content.exchange.is_empty()
            && let Some(topic) = reply_topic(&self.vhost().namespace, &content.routing_key)
        {
            let number = self.channel(channel).confirms.add(1);
            self.store(&topic, None, None, &message, Purpose::Publish { channel, number });
            return Ok(());
        }
        if self.vhost().is_clustered() && !content.exchange.is_empty() {
            // Other brokers can no longer announce their bindings here.
            if self.vhost().broker().is_closing_clients() {
                return Err(Closed::Stopping.into());
            }
            if !self.has_current_routes {
                Box::pin(self.await_current_routes()).await?;
            }
        }
        if !content.exchange.is_empty() && self.exchange_rights.is_stale() {
            Box::pin(self.refresh_exchange_rights()).await;
        }
        let routed = Routed::of(&content, &headers);
        let mut copies = Copies { message, queues: self.vhost().route(&routed) };
        if copies.queues.is_empty() && self.vhost().is_clustered() {
            let vhost = self.vhost().clone();
            Box::pin(self.while_serving(vhost.catch_up_briefly())).await;
            Box::pin(self.await_current_routes()).await?;
            copies.queues = self.vhost().route(&routed);
        }
        let exchange = self.exchange_rights.covering(self.vhost(), &routed).map(Arc::<str>::from);
        let (is_returned, mut delayed) = (is_mandatory && copies.queues.is_empty(), Vec::new());
        if headers.contains_key(delaying::HEADER) {
            delaying::check_header(self.vhost(), &content, &headers)?;
            let vhost = self.vhost().clone();
            let session = self.links.session().clone();
            let diverting = Box::pin(delaying::divert(&vhost, &session, &content, &headers, &mut copies));
            delayed = Box::pin(self.while_serving(diverting)).await?;
        }
        if is_returned {
            self.send_return(channel, content);
        }
        let Copies { message, queues } = &mut copies;
        if queues.is_empty() && delayed.is_empty() {
            self.shared.unroutable.fetch_add(1, Relaxed);
            self.note_confirms(channel);
        }
        if let Some(prepared) = queue::prepare(queues, self.vhost().broker(), message) {
            Box::pin(self.while_serving(prepared)).await;
        }
        let mut full = Vec::new();
        for queue in queues.iter().filter(|queue| queue.current().arguments.overflow != Overflow::DropHead) {
            if !Box::pin(self.reserve_room(queue, exchange.as_deref(), message.body.len() as u64)).await? {
                full.push(queue.spec.id);
            }
        }
        let number = self.channel(channel).confirms.add(queues.len() + delayed.len());
        for queue in queues.extract_if(.., |queue| full.contains(&queue.spec.id)) {
            if queue.current().arguments.overflow == Overflow::RejectPublishDlx {
                self.dead_letter(channel, &queue, message.clone(), Reason::MaxLength, None);
            }
            self.channel(channel).confirms.answer(number, false);
            self.note_confirms(channel);
        }
        self.fan_out(copies, exchange, Purpose::Publish { channel, number });
        delayed.into_iter().for_each(|copies| self.fan_out(copies, None, Purpose::Publish { channel, number }));
        Ok(())
    }

    /// Waits for [`VirtualHost::until_current`](crate::vhost::VirtualHost::until_current), or until the connection ends.
    async fn await_current_routes(&mut self) -> Result<(), Stop> {
        if std::mem::replace(&mut self.has_current_routes, true) {
            return Ok(());
        }
        let vhost = self.vhost().clone();
        let mut current = pin!(vhost.until_current());
        // The usual short wait must not end because a client has gone, whose last messages still count.
        if self.while_serving(timeout(SHORT_WAIT, &mut current)).await.is_ok() {
            return Ok(());
        }
        loop {
            self.advance();
            // Both branches are cancel-safe.
            runtime::select! {
                biased;
                () = &mut current => return Ok(()),
                waited = self.wait(None) => waited?,
            }
        }
    }

    async fn refresh_exchange_rights(&mut self) {
        let vhost = self.vhost().clone();
        let session = self.links.session().clone();
        let mut rights = self.exchange_rights.clone();
        self.while_serving(rights.refresh(&vhost, &session)).await;
        self.exchange_rights = rights;
    }

    fn fan_out(&mut self, Copies { message, queues }: Copies, exchange: Option<Arc<str>>, purpose: Purpose) {
        self.fanouts.push_back(Fanout { message, queues: queues.into_iter(), exchange, purpose });
        self.store_copies();
    }

    /// Passes copies on to their queues, in order. If some must wait, the outbox is woken when they may go on.
    pub(super) fn store_copies(&mut self) {
        while let Some(mut fanout) = self.fanouts.pop_front() {
            let bytes = size_of_message(&fanout.message) + PUBLISH_OVERHEAD_BYTES;
            while self.links.unconfirmed_bytes() < MAX_UNCONFIRMED_BYTES
                && let Some(queue) = fanout.queues.as_slice().first()
            {
                if self.pacing.must_ask(bytes) {
                    let Some(room) = self.take_room(bytes) else { break };
                    self.store(&queue.topic, Some(queue), fanout.exchange.as_ref(), &fanout.message, fanout.purpose);
                    self.transport.release_lease(room);
                } else {
                    self.store(&queue.topic, Some(queue), fanout.exchange.as_ref(), &fanout.message, fanout.purpose);
                }
                fanout.queues.next();
            }
            if fanout.queues.len() > 0 {
                return self.fanouts.push_front(fanout);
            }
        }
    }

    fn send_return(&mut self, channel: u16, content: Content) {
        let (exchange, routing_key) = (short(&content.exchange), short(&content.routing_key));
        let method = basic::Return { reply_code: 312, reply_text: short("NO_ROUTE"), exchange, routing_key };
        let before = self.transport.output_len();
        self.send_content(channel, Method::Return(method), &content.properties, content.body);
        self.unread_bytes += self.transport.output_len() - before;
    }

    /// Returns whether a queue that rejects its overflow takes one more message.
    async fn reserve_room(&mut self, queue: &Queue, exchange: Option<&str>, bytes: u64) -> Result<bool, Stop> {
        if queue.take_known_room(bytes) {
            return Ok(true);
        }
        let session = self.links.session().through(exchange);
        self.while_serving(session.authorize(&Access::produce(queue.topic.clone()))).await?;
        self.flush().await?;
        let broker = self.vhost().broker().clone();
        Ok(self.while_serving(queue.take_room(&broker, bytes)).await?)
    }

    /// Removes a message from its queue once its dead letters are durable. They are published with
    /// this client's permissions. Returns false if there are none: the caller must settle the message then.
    pub(super) fn dead_letter(
        &mut self,
        channel: u16,
        queue: &Arc<Queue>,
        message: Message,
        reason: Reason,
        source: Option<Origin>,
    ) -> bool {
        let Some(letter) = DeadLetter::of(&message, &queue.name, &queue.current().arguments, reason, now_ms()) else {
            return false;
        };
        let outdated = self.vhost().is_clustered().then(|| queue.clone());
        let copies = match outdated {
            Some(_) => Copies { message: letter.to_message(now_ms()), queues: Vec::new() },
            None => copies_of(self.vhost(), queue, &letter),
        };
        let is_delayed = delaying::is_delayed(self.vhost(), &letter.content, &letter.headers);
        if copies.queues.is_empty() && !is_delayed && outdated.is_none() {
            return false;
        }
        let is_plain =
            !is_delayed && !self.exchange_rights.is_stale() && !queue::may_need_chunks(self.vhost().broker(), &message);
        let number = self.new_number();
        let position = source.filter(|origin| origin.lacks_body).map(|origin| origin.id.position);
        let body = position.map(|position| StoredBody { topic: queue.topic.clone(), position });
        self.memory.kept_bytes += source.map_or(0, |_| size_of_message(&message));
        let source = source.map(|origin| (origin.consumer, origin.id, message));
        self.dying.insert(number, Dying { channel, unanswered: 1, failure: None, source });
        match Steering::of(self.vhost(), queue, &letter) {
            None if is_plain && outdated.is_none() && body.is_none() && self.unchecked.is_empty() => {
                drop(queue::prepare(&copies.queues, self.vhost().broker(), &copies.message));
                self.store_dead_letter(number, &letter, copies);
                self.on_dead_letter_answered(number, None);
            }
            steering => self.unchecked.push_back(Unchecked { number, outdated, steering, body, letter, copies }),
        }
        true
    }

    fn store_dead_letter(&mut self, number: u64, letter: &DeadLetter, copies: Copies) {
        let exchange = self.exchange_rights.covering(self.vhost(), &Routed::of(&letter.content, &letter.headers));
        self.dying.entry(number).and_modify(|dying| dying.unanswered += copies.queues.len());
        self.fan_out(copies, exchange.map(Arc::from), Purpose::DeadLetter { number });
    }

    /// Passes on or refuses the dead letters that wait for their check. This is cancel-safe.
    pub(super) async fn check_dead_letters(&mut self) {
        let vhost = self.vhost().clone();
        let session = self.links.session().clone();
        // Those that arise meanwhile are left for the next call.
        let count = self.unchecked.len();
        if self.exchange_rights.is_stale() {
            self.refresh_exchange_rights().await;
        }
        let is_any_outdated = self.unchecked.iter().any(|one| one.outdated.is_some());
        let current = if is_any_outdated { self.while_serving(vhost.require_current()).await } else { Ok(()) };
        for one in self.unchecked.iter_mut().take(count).filter(|_| is_any_outdated && current.is_ok()) {
            if let Some(queue) = one.outdated.take() {
                one.copies = copies_of(&vhost, &queue, &one.letter);
                one.steering = Steering::of(&vhost, &queue, &one.letter);
            }
        }
        for _ in 0..count {
            // Bodies are read only as fast as they are stored. The next confirmation leads here again.
            let Some(first) = self.unchecked.front().filter(|_| self.fanouts.is_empty()).cloned() else { return };
            let outcome = match &current {
                Err(error) if first.outdated.is_some() => Err(error.clone()),
                Ok(()) | Err(_) => self.while_serving(first.check(&vhost, &session)).await,
            };
            let Some(Unchecked { number, letter, .. }) = self.unchecked.pop_front() else { break };
            let stored =
                outcome.map(|all| all.into_iter().for_each(|copies| self.store_dead_letter(number, &letter, copies)));
            self.on_dead_letter_answered(number, stored.err());
        }
        // A message that has gone back to its consumer is due again.
        self.links.outbox().wake();
    }

    fn store(
        &mut self,
        topic: &TopicName,
        queue: Option<&Arc<Queue>>,
        exchange: Option<&Arc<str>>,
        message: &Message,
        purpose: Purpose,
    ) {
        // The dead letter of a message that its queue has refused replaces nothing.
        let is_copy = matches!(purpose, Purpose::DeadLetter { number } if self.replaces_delivery(number));
        let producer = match self.producers_for(exchange, is_copy).get_mut(topic) {
            Some(open) => {
                open.is_used = true;
                open.id
            }
            None => self.open_producer(topic, queue, exchange, is_copy),
        };
        let token = Token { purpose, queue: queue.cloned(), has_expiration: message.expires_at_ms().is_some() };
        // Only a nack makes a client publish again. A dead letter that fails would close its channel.
        let is_confirmed = |channel| self.channels.get(&channel).is_some_and(|of| matches!(of.mode, Mode::Confirming));
        self.links.set_retried(matches!(purpose, Purpose::Publish { channel, .. } if is_confirmed(channel)));
        match queue {
            Some(queue) => queue.publish(&mut self.links, producer, message, token),
            None => self.links.publish(producer, message, token),
        }
    }

    fn replaces_delivery(&self, dead_letter: u64) -> bool {
        self.dying.get(&dead_letter).is_some_and(|dying| dying.source.is_some())
    }

    fn producers_for(&mut self, exchange: Option<&Arc<str>>, is_copy: bool) -> &mut HashMap<TopicName, OpenProducer> {
        match exchange {
            Some(exchange) => self.exchange_producers.entry((exchange.clone(), is_copy)).or_default(),
            None if is_copy => &mut self.dead_letter_producers,
            None => &mut self.producers,
        }
    }

    #[cold]
    fn open_producer(
        &mut self,
        topic: &TopicName,
        queue: Option<&Arc<Queue>>,
        exchange: Option<&Arc<str>>,
        is_copy: bool,
    ) -> ProducerId {
        let open = self.producers_for(None, is_copy).len()
            + self.exchange_producers.values().map(|of| of.len()).sum::<usize>();
        if open > 0 && open.is_multiple_of(MAX_OPEN) {
            self.close_idle_producers();
        }
        self.links.charge_to(self.transport.charge_memory(0));
        let id = match queue {
            Some(queue) => queue.open_producer(&mut self.links),
            None => self.links.producer(topic.clone(), ProducerOptions::default()),
        };
        if let Some(exchange) = exchange {
            self.links.use_session(id, self.links.session().through(Some(exchange)));
        }
        if is_copy {
            self.links.use_for_copies(id);
        }
        self.producers_for(exchange, is_copy).insert(topic.clone(), OpenProducer { id, is_used: true });
        id
    }

    pub(super) fn close_idle_producers(&mut self) {
        let plain = [&mut self.producers, &mut self.dead_letter_producers];
        for producers in self.exchange_producers.values_mut().chain(plain) {
            producers.retain(|_, open| std::mem::take(&mut open.is_used) || !self.links.close_producer(open.id));
        }
        self.exchange_producers.retain(|_, producers| !producers.is_empty());
        self.has_published =
            !self.producers.is_empty() || !self.exchange_producers.is_empty() || !self.dead_letter_producers.is_empty();
    }

    pub(super) fn on_published(&mut self, token: Token, failure: Option<BrokerError>) {
        if let Some(queue) = &token.queue
            && (token.has_expiration || queue.current().arguments.needs_sweeping())
        {
            sweeping::start(self.vhost(), queue);
            queue.sweeper.wake();
        }
        // A message for a queue that is being deleted would have been deleted with it.
        let failure = failure.filter(|_| !token.queue.as_ref().is_some_and(|queue| queue.is_deleted()));
        match token.purpose {
            Purpose::Publish { channel, number } => self.on_copy_answered(channel, number, failure),
            Purpose::DeadLetter { number } => self.on_dead_letter_answered(number, failure),
        }
    }

    fn on_copy_answered(&mut self, channel: u16, number: u64, failure: Option<BrokerError>) {
        let state = self.channel(channel);
        state.confirms.answer(number, failure.is_none());
        let takes_nack = matches!(state.mode, Mode::Confirming);
        self.note_confirms(channel);
        // Without confirms, only an exception can tell the client. It is also the answer to what would fail again.
        let is_final =
            |error: &BrokerError| matches!(error.kind, BrokerErrorKind::Unauthorized | BrokerErrorKind::NotAllowed);
        if let Some(error) = failure.filter(|error| !takes_nack || is_final(error)) {
            self.fail_channel(channel, error.into());
        }
    }

    fn on_dead_letter_answered(&mut self, number: u64, failure: Option<BrokerError>) {
        let Some(mut dying) = self.dying.remove(&number) else { return };
        (dying.unanswered, dying.failure) = (dying.unanswered - 1, dying.failure.or(failure));
        if dying.unanswered > 0 {
            self.dying.insert(number, dying);
            return;
        }
        self.memory.kept_bytes -= dying.source.as_ref().map_or(0, |(_, _, message)| size_of_message(message));
        if let Some((id, message_id, message)) = dying.source
            && let Some(consumer) = self.wake(id)
        {
            match dying.failure {
                None => consumer.feed.settle(message_id),
                Some(_) => consumer.feed.requeue(message_id, Some(message), Return::FAILURE),
            }
        }
        if let Some(error) = dying.failure {
            self.fail_channel(dying.channel, error.about("cannot store a dead letter").into());
        }
    }

    fn note_confirms(&mut self, channel: u16) {
        if self.confirming.last() != Some(&channel) {
            self.confirming.push(channel);
        }
    }

    pub(super) fn send_confirms(&mut self) {
        while let Some(number) = self.confirming.pop() {
            while let Some(channel) = self.channels.get_mut(&number)
                && let Some(Confirm { through: delivery_tag, is_multiple: multiple, is_stored }) =
                    channel.confirms.next()
            {
                match &mut channel.mode {
                    Mode::Plain => {}
                    Mode::Transactional(transaction) => transaction.is_partial |= !is_stored,
                    // The exception follows, and says more than a nack. No later ack may cover this publish.
                    Mode::Confirming if channel.has_failed && !is_stored => channel.mode = Mode::Plain,
                    Mode::Confirming if is_stored => {
                        self.send_basic(number, Method::Ack(basic::Ack { delivery_tag, multiple }))
                    }
                    Mode::Confirming => {
                        self.send_basic(number, Method::Nack(basic::Nack { delivery_tag, multiple, requeue: false }));
                    }
                }
            }
        }
    }
}
