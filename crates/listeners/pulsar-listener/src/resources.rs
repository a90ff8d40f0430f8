//! The producers and consumers of one connection, keyed by the ids that the client chose, and the handling of completed
//! requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use broker::api::{
    BrokerError, Consumer, Grant, Lookup, Outgoing, Producer, ProducerCreated, TopicListChange, TopicName,
    TopicWatcher, Translator, ValidPublish, WatcherEnd, source_property,
};
use network::TenantSlot;
use pulsar_proto::proto::ServerError;
use pulsar_proto::{Command, PayloadBlock};
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::close_reason::CloseReason;
use super::connection::{Connection, SharedConsumer};
use super::credentials::{Authenticated, AuthenticationFailure};
use super::feeds::Feed;
use super::home::Home;
use super::replies;
use super::typed_consumers::TypedConsumers;

/// Distinguishes two requests for the same producer or consumer id, when the client has abandoned the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Attempt(u64);

/// The broker's notice that it has closed a producer or consumer whose request is still unanswered. It is handled after
/// the response. A client that gets it first keeps a producer or consumer that the topic no longer has.
type EarlyClose = Option<Box<Outgoing>>;

/// The state of one producer id on the connection.
pub(super) enum ProducerSlot {
    /// The producer is being created. Dropping this slot cancels the request, which may otherwise wait for exclusive
    /// access indefinitely.
    Opening {
        attempt: Attempt,
        early_close: EarlyClose,
        _cancel_on_drop: oneshot::Sender<()>,
    },
    Open(OpenProducer),
    /// The producer is closing, and its pending publishes are still being answered.
    Closing(Closing),
}

/// A producer that can publish.
pub(super) struct OpenProducer {
    pub(super) handle: Producer,
    /// The broker's description of the producer, kept to answer a repeated PRODUCER command.
    pub(super) created: ProducerCreated,
    /// The producer is a replicator, and one of its messages was refused. So are all later ones.
    pub(super) has_refused: bool,
    /// See [`broker::api::PublishOptions::releases_due`].
    pub(super) releases_due: bool,
    pub(super) in_flight: InFlight,
}

/// Bytes that a pending publish uses in addition to its payload, summed over all queues that it passes through.
pub(super) const PUBLISH_OVERHEAD: usize = 512;

impl OpenProducer {
    pub(super) fn send(&mut self, publish: ValidPublish) {
        // A frame is limited to far less than 4 GiB.
        self.in_flight.push((PUBLISH_OVERHEAD + publish.payload.len()) as u32);
        if let Some(receipts) = &mut self.in_flight.source_receipts {
            let block = PayloadBlock::parse(publish.payload.clone()).ok();
            receipts.0.push_back(block.and_then(|block| source_property::receipt_ids(&block, publish.sequence_id)));
        }
        if self.releases_due {
            self.handle.send(publish);
        } else {
            // The connection's `PublishPause` has charged the rate limits.
            self.handle.send_uncharged(publish);
        }
    }
}

/// A producer whose close is confirmed to the client only after its pending publishes have been answered.
#[derive(Default)]
pub(super) struct Closing {
    pub(super) in_flight: InFlight,
    /// The command to send once no publish is in flight. It is set when the broker has finished closing the producer.
    pub(super) closed: Option<Command>,
}

/// Sizes of a producer's unanswered publishes. Publishes are answered in order.
#[derive(Default)]
pub(super) struct InFlight {
    /// The tenant to which they are charged.
    pub(super) tenant: TenantSlot,
    /// Whether the producer's topic is non-persistent.
    is_non_persistent: bool,
    sizes: VecDeque<u32>,
    bytes: usize,
    source_receipts: Option<Box<SourceReceipts>>,
}

/// For each unanswered publish of a replicator that sends source positions, the two ids that its receipt gets.
#[derive(Default)]
struct SourceReceipts(VecDeque<Option<(u64, u64)>>);

/// The state of one consumer id on the connection.
pub(super) enum ConsumerSlot {
    Opening { attempt: Attempt, early_close: EarlyClose },
    Open(SharedConsumer),
}

/// The producers of a connection, keyed by producer id.
#[derive(Default)]
pub(super) struct Producers {
    pub(super) slots: FxHashMap<u64, ProducerSlot>,
    /// Producers that the broker closed in this keepalive interval or the previous one. SEND commands for them may
    /// still arrive.
    closed_recently: [BTreeSet<u64>; 2],
    /// The producers of sealed segments, each waiting for the request id of its CLOSE_PRODUCER.
    pub(super) sealed: BTreeMap<u64, oneshot::Sender<u64>>,
    /// Counter from which each new [`Attempt`] is numbered.
    attempts: u64,
    /// Number of unanswered publishes to non-persistent topics.
    pub(super) non_persistent: usize,
    /// Whether any producer has had [`SourceReceipts`].
    has_source_receipts: bool,
}

/// The consumers of a connection, keyed by consumer id.
#[derive(Default)]
pub(super) struct Consumers {
    pub(super) slots: FxHashMap<u64, ConsumerSlot>,
    pub(super) typed: TypedConsumers,
    /// Counter from which each new [`Attempt`] is numbered.
    attempts: u64,
    /// Names of known pattern consumers. A pattern consumer uses the same name on all of its topics.
    pattern_consumer_names: BTreeSet<String>,
}

/// Maximum number of pattern consumer names that are remembered per connection.
const MAX_PATTERNS: usize = 1000;

/// The result of an asynchronous request of this connection.
pub(super) enum RequestOutcome {
    Answer(Command),
    /// The response to a request of [`Connection::start_large`].
    LargeAnswer(Command),
    ProducerOpened {
        producer_id: u64,
        request_id: u64,
        attempt: Attempt,
        topic: TopicName,
        releases_due: bool,
        result: Result<(Producer, ProducerCreated), BrokerError>,
    },
    /// The producer has to wait for exclusive access.
    ProducerQueued {
        producer_id: u64,
        request_id: u64,
        attempt: Attempt,
        name: String,
    },
    /// An open topic list watcher has produced an event. The receiver resolves when the watcher is closed.
    Watched(Box<WatcherEvent>, oneshot::Receiver<()>),
    /// A feed has pushed a command, or has ended.
    Fed(Box<Feed>, Option<Command>),
    /// The lookup of a transaction coordinator failed because no broker runs it.
    NoCoordinator {
        request_id: u64,
        error: BrokerError,
    },
    /// Authentication has finished, successfully or not.
    Authenticated(Box<Result<Authenticated, AuthenticationFailure>>),
    /// No response is needed.
    Nothing,
    ProducerClosed {
        producer_id: u64,
        answer: Command,
    },
    /// The topic closed the producer and is now served by the broker `to`. The client has not been notified yet.
    ProducerMoved {
        producer_id: u64,
        to: Option<Lookup>,
    },
    /// Like `ProducerMoved`, for a consumer.
    ConsumerMoved {
        consumer_id: u64,
        to: Option<Lookup>,
    },
    ConsumerOpened {
        consumer_id: u64,
        request_id: u64,
        attempt: Attempt,
        result: Result<Consumer, BrokerError>,
    },
    /// A response that must follow everything already dispatched to the consumer.
    ConsumerAnswer(Command),
    Unsubscribed {
        consumer_id: u64,
        request_id: u64,
        result: Result<(), BrokerError>,
    },
}

/// An event of a topic list watcher.
pub(super) enum WatcherEvent {
    Listed {
        watcher_id: u64,
        home: Home,
        request_id: u64,
        known_hash: Option<String>,
        result: Result<(TopicWatcher, Grant), BrokerError>,
    },
    Changed {
        watcher_id: u64,
        home: Home,
        watcher: TopicWatcher,
        grant: Grant,
        change: TopicListChange,
    },
    /// The client has lost the permission to list the topics.
    Revoked {
        watcher_id: u64,
    },
    /// No more changes follow, and the connection closes.
    Ended(WatcherEnd),
}

impl InFlight {
    fn new(tenant: TenantSlot, created: &ProducerCreated) -> Self {
        Self { tenant, is_non_persistent: created.is_non_persistent, ..Self::default() }
    }

    pub(super) fn push(&mut self, bytes: u32) {
        self.sizes.push_back(bytes);
        self.bytes += bytes as usize;
    }

    fn pop(&mut self) -> Option<usize> {
        let bytes = self.sizes.pop_front()? as usize;
        self.bytes -= bytes;
        if let Some(receipts) = &mut self.source_receipts {
            receipts.0.pop_front();
        }
        if self.sizes.is_empty() && self.sizes.capacity() > RETAINED_SIZES_CAPACITY {
            self.sizes = VecDeque::new();
        }
        Some(bytes)
    }

    fn total(&self) -> (TenantSlot, usize, usize) {
        (self.tenant, self.sizes.len(), self.bytes)
    }
}

const RETAINED_SIZES_CAPACITY: usize = 128;

impl Producers {
    /// Marks a producer as opening. The receiver resolves when the request is cancelled.
    pub(super) fn begin(&mut self, producer_id: u64) -> (Attempt, oneshot::Receiver<()>) {
        self.attempts += 1;
        let attempt = Attempt(self.attempts);
        let (cancel_on_drop, cancelled) = oneshot::channel();
        self.slots
            .insert(producer_id, ProducerSlot::Opening { attempt, early_close: None, _cancel_on_drop: cancel_on_drop });
        (attempt, cancelled)
    }

    fn is_opening(&self, producer_id: u64, attempt: Attempt) -> bool {
        matches!(self.slots.get(&producer_id), Some(ProducerSlot::Opening { attempt: current, .. }) if *current == attempt)
    }

    /// Returns what replaces the sequence ids in a producer's next receipt.
    pub(super) fn source_receipt(&self, producer_id: u64) -> Option<(u64, u64)> {
        if !self.has_source_receipts {
            return None;
        }
        let in_flight = match self.slots.get(&producer_id)? {
            ProducerSlot::Open(open) => &open.in_flight,
            ProducerSlot::Closing(closing) => &closing.in_flight,
            ProducerSlot::Opening { .. } => return None,
        };
        *in_flight.source_receipts.as_ref()?.0.front()?
    }

    pub(super) fn was_closed_recently(&self, producer_id: u64) -> bool {
        self.closed_recently.iter().any(|closed| closed.contains(&producer_id))
    }

    /// Whether the connection has producers, or had some that the broker closed recently.
    pub(super) fn any_open_or_recently_closed(&self) -> bool {
        !self.slots.is_empty() || self.closed_recently.iter().any(|closed| !closed.is_empty())
    }

    /// Forgets the producers that were closed before the previous call. Call it once per keepalive interval.
    pub(super) fn forget_old_closings(&mut self) {
        self.closed_recently.swap(0, 1);
        self.closed_recently[0].clear();
    }

    /// Makes the connection ignore the SEND commands that are on their way for a producer that the broker closes.
    pub(super) fn ignore_sends(&mut self, producer_id: u64) {
        self.closed_recently[0].insert(producer_id);
    }

    /// Handles a producer that the broker has closed. Returns the tenant, the count and the bytes of its publishes that
    /// will never be answered.
    pub(super) fn closed_by_broker(&mut self, producer_id: u64) -> (TenantSlot, usize, usize) {
        self.ignore_sends(producer_id);
        let in_flight = match self.slots.get_mut(&producer_id) {
            Some(ProducerSlot::Open(open)) => {
                let in_flight = std::mem::take(&mut open.in_flight);
                self.slots.remove(&producer_id);
                in_flight
            }
            // No more publishes will be answered, but the client's CLOSE_PRODUCER still needs its response.
            Some(ProducerSlot::Closing(closing)) => std::mem::take(&mut closing.in_flight),
            Some(ProducerSlot::Opening { .. }) | None => InFlight::default(),
        };
        if in_flight.is_non_persistent {
            self.non_persistent -= in_flight.sizes.len();
        }
        in_flight.total()
    }
}

impl Consumers {
    pub(super) fn begin(&mut self, consumer_id: u64) -> Attempt {
        self.attempts += 1;
        let attempt = Attempt(self.attempts);
        self.slots.insert(consumer_id, ConsumerSlot::Opening { attempt, early_close: None });
        attempt
    }

    pub(super) fn set_translator(&mut self, consumer_id: u64, translator: Option<Arc<Translator>>) {
        if self.typed.translators.len() > 2 * self.slots.len() {
            self.forget_closed_translators();
        }
        self.typed.translators.remove(&consumer_id);
        self.typed.translators.extend(translator.map(|translator| (consumer_id, translator)));
    }

    /// A consumer that is gone was closed by its client, which drops further messages, or after its last message.
    pub(super) fn forget_closed_translators(&mut self) {
        self.typed.translators.retain(|id, _| self.slots.contains_key(id));
    }

    pub(super) fn record_pattern_consumer(&mut self, name: &str) {
        if !name.is_empty() && !self.is_pattern_consumer(name) && self.pattern_consumer_names.len() < MAX_PATTERNS {
            self.pattern_consumer_names.insert(name.to_owned());
        }
    }

    pub(super) fn is_pattern_consumer(&self, name: &str) -> bool {
        self.pattern_consumer_names.contains(name)
    }

    pub(super) fn open(&self, consumer_id: u64) -> Option<&SharedConsumer> {
        match self.slots.get(&consumer_id) {
            Some(ConsumerSlot::Open(consumer)) => Some(consumer),
            Some(ConsumerSlot::Opening { .. }) | None => None,
        }
    }
}

impl Connection {
    /// Records that a shard has answered the producer's oldest publish. Call it after that answer has been encoded.
    pub(super) fn on_publish_answered(&mut self, producer_id: u64) {
        let (in_flight, closing) = match self.producers.slots.get_mut(&producer_id) {
            Some(ProducerSlot::Open(open)) => (&mut open.in_flight, false),
            Some(ProducerSlot::Closing(closing)) => (&mut closing.in_flight, true),
            // The publish was already settled when the producer was removed.
            Some(ProducerSlot::Opening { .. }) | None => return,
        };
        if let Some(bytes) = in_flight.pop() {
            self.producers.non_persistent -= usize::from(in_flight.is_non_persistent);
            let tenant = in_flight.tenant;
            self.settle(tenant, 1, bytes);
        }
        if closing {
            self.finish_closing(producer_id);
        }
    }

    /// Closes an open producer. `answer` is sent after the outcome of its last publish.
    pub(super) fn begin_closing(&mut self, producer_id: u64, answer: Command) {
        let Some(ProducerSlot::Open(open)) = self.producers.slots.remove(&producer_id) else { return };
        let closing = Closing { in_flight: open.in_flight, closed: None };
        self.producers.slots.insert(producer_id, ProducerSlot::Closing(closing));
        self.start(async move {
            open.handle.close().await;
            RequestOutcome::ProducerClosed { producer_id, answer }
        });
    }

    /// Completes the close of a producer once none of its publishes is pending. A client must receive the outcome of
    /// its messages before it learns that the producer is closed.
    pub(super) fn finish_closing(&mut self, producer_id: u64) {
        if let Some(ProducerSlot::Closing(closing)) = self.producers.slots.get_mut(&producer_id)
            && closing.in_flight.sizes.is_empty()
            && let Some(answer) = closing.closed.take()
        {
            self.producers.slots.remove(&producer_id);
            self.answer_in_order(answer);
        }
    }

    /// Handles the result of a request. An error closes the connection.
    pub(super) fn on_done(&mut self, done: RequestOutcome) -> Result<(), CloseReason> {
        match done {
            RequestOutcome::Answer(command) => self.answer(command),
            RequestOutcome::LargeAnswer(command) => {
                self.large_requests -= 1;
                self.answer(command);
            }
            RequestOutcome::ConsumerAnswer(command) => self.answer_in_order(command),
            RequestOutcome::ProducerOpened { producer_id, request_id, attempt, topic, releases_due, result } => {
                let is_current = self.producers.is_opening(producer_id, attempt);
                match (is_current, result) {
                    (true, Ok((handle, created))) => {
                        self.answer(replies::producer_success(request_id, &created));
                        let mut in_flight = InFlight::new(self.transport.tenant_slot(topic.tenant()), &created);
                        if created.is_replicator && !created.is_non_persistent && self.sends_source_positions() {
                            (in_flight.source_receipts, self.producers.has_source_receipts) =
                                (Some(Box::default()), true);
                        }
                        if releases_due {
                            // The handle has these limits too.
                            self.set_limits(producer_id, Arc::new([]));
                        }
                        let open = OpenProducer { handle, created, has_refused: false, releases_due, in_flight };
                        let before = self.producers.slots.insert(producer_id, ProducerSlot::Open(open));
                        if let Some(ProducerSlot::Opening { early_close: Some(close), .. }) = before {
                            self.encode_outgoing(*close)?;
                        }
                    }
                    (true, Err(reason)) => {
                        self.discard_held_publishes(producer_id);
                        self.producers.slots.remove(&producer_id);
                        self.answer(replies::refused(request_id, reason));
                    }
                    // The client has closed the producer in the meantime. Dropping the handle closes it in the broker.
                    (false, _) => {}
                }
            }
            RequestOutcome::Watched(event, cancelled) => self.on_watcher_event(*event, cancelled)?,
            RequestOutcome::Fed(feed, pushed) => self.continue_feed(feed, pushed)?,
            RequestOutcome::NoCoordinator { request_id, error } => self.refuse_coordinator(request_id, error),
            RequestOutcome::Authenticated(result) => self.authentication_result = Some(*result),
            RequestOutcome::Nothing => {}
            RequestOutcome::ProducerQueued { producer_id, request_id, attempt, name } => {
                // Exclusive access may have been granted before this result is handled.
                if self.producers.is_opening(producer_id, attempt) {
                    self.answer(replies::producer_queued(request_id, name));
                }
            }
            // The client has reused the id for another producer in the meantime.
            RequestOutcome::ProducerMoved { producer_id, .. } if self.producers.slots.contains_key(&producer_id) => {}
            RequestOutcome::ProducerMoved { producer_id, to } => self.answer(replies::close_producer(producer_id, to)),
            RequestOutcome::ConsumerMoved { consumer_id, .. } if self.consumers.slots.contains_key(&consumer_id) => {}
            RequestOutcome::ConsumerMoved { consumer_id, to } => {
                let urls = to.map(|owner| (owner.service_url, owner.service_url_tls));
                self.answer(replies::close_consumer(consumer_id, urls));
            }
            RequestOutcome::ProducerClosed { producer_id, answer } => {
                if let Some(ProducerSlot::Closing(closing)) = self.producers.slots.get_mut(&producer_id) {
                    closing.closed = Some(answer);
                }
                self.finish_closing(producer_id);
            }
            RequestOutcome::ConsumerOpened { consumer_id, request_id, attempt, result } => {
                let is_current = matches!(
                    self.consumers.slots.get(&consumer_id),
                    Some(ConsumerSlot::Opening { attempt: current, .. }) if *current == attempt
                );
                match (is_current, result) {
                    (true, Ok(handle)) => {
                        self.answer(replies::success(request_id));
                        let before = self.consumers.slots.insert(consumer_id, ConsumerSlot::Open(handle.into()));
                        if let Some(ConsumerSlot::Opening { early_close: Some(close), .. }) = before {
                            self.encode_outgoing(*close)?;
                        }
                    }
                    (true, Err(reason)) => {
                        self.consumers.slots.remove(&consumer_id);
                        self.answer(replies::refused(request_id, reason));
                    }
                    (false, _) => {}
                }
            }
            RequestOutcome::Unsubscribed { consumer_id, request_id, result } => {
                if result.is_ok() {
                    self.consumers.slots.remove(&consumer_id);
                }
                self.answer_in_order(replies::outcome(request_id, result));
            }
        }
        Ok(())
    }
}

/// Pulsar's response to a request for an id that is still being opened.
pub(super) fn still_opening(request_id: u64, what: &str) -> Command {
    replies::error(request_id, ServerError::ServiceNotReady, format!("{what} is already present on the connection"))
}
