//! The producers and consumers of one connection, keyed by the ids that the client chose, and the handling of completed
//! requests.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use broker::api::{
    BrokerError, Consumer, DroppedPublish, Grant, Lookup, Moved, PUBLISH_OVERHEAD_BYTES, Producer, ProducerCreated,
    PublishMemory, TopicListChange, TopicName, TopicWatcher, Translator, ValidPublish, WatcherEnd, source_property,
};
use network::TenantSlot;
use pulsar_proto::proto::ServerError;
use pulsar_proto::{Command, PayloadBlock};
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::close_reason::CloseReason;
use super::connection::{CLOSE_BY_BROKER, Connection, SharedConsumer};
use super::credentials::{Authenticated, AuthenticationFailure};
use super::feeds::Feed;
use super::home::Home;
use super::replies;
use super::typed_consumers::TypedConsumers;

/// Distinguishes two requests for the same producer or consumer id, when the client has abandoned the first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Attempt(u64);

/// The state of one producer id on the connection.
pub(super) enum ProducerSlot {
    /// The producer is being created. Dropping this slot cancels the request, which may otherwise wait for exclusive
    /// access indefinitely.
    Opening {
        attempt: Attempt,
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
    /// Whether its client sends held publishes again if the producer is closed.
    pub(super) resends: bool,
    /// The tenant to which its publishes are charged.
    pub(super) tenant: TenantSlot,
    /// The part of `memory` that each unanswered publish has. Publishes are answered in order.
    unanswered: VecDeque<u32>,
    memory: PublishMemory,
    source_receipts: Option<Box<SourceReceipts>>,
}

/// What the request for a producer says about its publishes.
pub(super) struct ProducerTerms {
    pub(super) topic: TopicName,
    pub(super) releases_due: bool,
    /// Whether another broker has said [`gateway::reclaiming::RESENDS`].
    pub(super) says_resends: bool,
}

/// A producer that has asked its topic for the close, which follows the outcome of its last publish.
pub(super) struct Closing {
    producer: OpenProducer,
    /// What the client is then sent.
    answer: Box<Command>,
}

/// For each unanswered publish of a replicator that sends source positions, the two ids that its receipt gets.
#[derive(Default)]
struct SourceReceipts(VecDeque<Option<(u64, u64)>>);

/// The state of one consumer id on the connection.
pub(super) enum ConsumerSlot {
    Opening { attempt: Attempt },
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
        terms: ProducerTerms,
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

impl OpenProducer {
    /// Passes a publish to the topic, and returns how long the next must wait.
    #[inline]
    pub(super) fn send(&mut self, publish: ValidPublish) -> Duration {
        self.await_outcome(publish.payload.len());
        if let Some(receipts) = &mut self.source_receipts {
            let block = PayloadBlock::parse(publish.payload.clone()).ok();
            receipts.0.push_back(block.and_then(|block| source_property::receipt_ids(&block, publish.sequence_id)));
        }
        self.handle.send(publish)
    }

    pub(super) fn drop_message(&mut self, publish: DroppedPublish) {
        self.await_outcome(0);
        self.handle.drop_message(publish);
    }

    #[inline]
    fn await_outcome(&mut self, entry_bytes: usize) {
        let bytes = PUBLISH_OVERHEAD_BYTES + entry_bytes;
        // A frame is limited to far less than 4 GiB.
        self.unanswered.push_back(bytes as u32);
        self.memory.add(bytes);
    }

    /// Forgets the oldest unanswered publish. Returns false if there is none.
    #[inline]
    fn on_outcome(&mut self) -> bool {
        let Some(bytes) = self.unanswered.pop_front() else { return false };
        self.memory.remove(bytes as usize);
        if let Some(receipts) = &mut self.source_receipts {
            receipts.0.pop_front();
        }
        if self.unanswered.is_empty() && self.unanswered.capacity() > RETAINED_SIZES_CAPACITY {
            self.unanswered = VecDeque::new();
        }
        true
    }
}

const RETAINED_SIZES_CAPACITY: usize = 128;

impl Producers {
    /// Marks a producer as opening. The receiver resolves when the request is cancelled.
    pub(super) fn begin(&mut self, producer_id: u64) -> (Attempt, oneshot::Receiver<()>) {
        self.attempts += 1;
        let attempt = Attempt(self.attempts);
        let (cancel_on_drop, cancelled) = oneshot::channel();
        self.slots.insert(producer_id, ProducerSlot::Opening { attempt, _cancel_on_drop: cancel_on_drop });
        (attempt, cancelled)
    }

    fn is_opening(&self, producer_id: u64, attempt: Attempt) -> bool {
        matches!(self.slots.get(&producer_id), Some(ProducerSlot::Opening { attempt: current, .. }) if *current == attempt)
    }

    pub(super) fn open(&self, producer_id: u64) -> Option<&OpenProducer> {
        if let ProducerSlot::Open(producer) = self.slots.get(&producer_id)? { Some(producer) } else { None }
    }

    pub(super) fn open_mut(&mut self, producer_id: u64) -> Option<&mut OpenProducer> {
        if let ProducerSlot::Open(producer) = self.slots.get_mut(&producer_id)? { Some(producer) } else { None }
    }

    /// Returns a producer that is open or closing.
    #[inline]
    fn attached(&mut self, producer_id: u64) -> Option<&mut OpenProducer> {
        match self.slots.get_mut(&producer_id)? {
            ProducerSlot::Open(producer) | ProducerSlot::Closing(Closing { producer, .. }) => Some(producer),
            ProducerSlot::Opening { .. } => None,
        }
    }

    /// Closes an open producer. `answer` is sent after the outcome of its last publish.
    pub(super) fn begin_closing(&mut self, producer_id: u64, answer: Command) {
        let Some(ProducerSlot::Open(mut producer)) = self.slots.remove(&producer_id) else { return };
        producer.handle.request_close();
        self.slots.insert(producer_id, ProducerSlot::Closing(Closing { producer, answer: Box::new(answer) }));
    }

    /// Returns what replaces the sequence ids in a producer's next receipt.
    pub(super) fn source_receipt(&mut self, producer_id: u64) -> Option<(u64, u64)> {
        if !self.has_source_receipts {
            return None;
        }
        *self.attached(producer_id)?.source_receipts.as_ref()?.0.front()?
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
}

impl Consumers {
    pub(super) fn begin(&mut self, consumer_id: u64) -> Attempt {
        self.attempts += 1;
        let attempt = Attempt(self.attempts);
        self.slots.insert(consumer_id, ConsumerSlot::Opening { attempt });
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
        if let Some(producer) = self.producers.attached(producer_id)
            && producer.on_outcome()
        {
            let is_non_persistent = producer.created.is_non_persistent;
            self.settle(1, is_non_persistent);
        }
    }

    /// Handles the last item of a producer. The client resends the publishes that have no answer.
    pub(super) fn on_producer_closed(
        &mut self,
        producer_id: u64,
        moved: Option<Box<Moved>>,
        is_sealed: bool,
    ) -> Result<(), CloseReason> {
        // The client may have reused the id while the close was in the outbox.
        let Some(producer) = self.producers.attached(producer_id).filter(|one| one.handle.is_closed()) else {
            return Ok(());
        };
        let unanswered = producer.unanswered.len();
        let is_non_persistent = producer.created.is_non_persistent;
        self.settle(unanswered, is_non_persistent);
        self.discard_held_publishes(producer_id);
        if let Some(ProducerSlot::Closing(closing)) = self.producers.slots.remove(&producer_id) {
            self.answer(*closing.answer);
            return Ok(());
        }
        self.producers.ignore_sends(producer_id);
        self.check_closable()?;
        match moved {
            Some(moved) => {
                let broker = self.shared.broker.clone();
                self.start(async move {
                    RequestOutcome::ProducerMoved { producer_id, to: broker.owner_after(*moved).await }
                });
            }
            None if is_sealed && self.session.peer().is_some_and(|peer| peer.is_java()) => {
                self.await_close(producer_id)
            }
            None => self.answer(replies::close_producer(producer_id, None)),
        }
        Ok(())
    }

    /// Handles the last item of a consumer.
    pub(super) fn on_consumer_closed(
        &mut self,
        consumer_id: u64,
        moved: Option<Box<Moved>>,
    ) -> Result<(), CloseReason> {
        // As for a producer.
        if !self.consumers.open(consumer_id).is_some_and(|consumer| consumer.endpoint.is_closed()) {
            return Ok(());
        }
        self.consumers.slots.remove(&consumer_id);
        self.check_closable()?;
        if let Some(moved) = moved {
            let broker = self.shared.broker.clone();
            self.start(
                async move { RequestOutcome::ConsumerMoved { consumer_id, to: broker.owner_after(*moved).await } },
            );
            return Ok(());
        }
        // With this broker's address, a client would not wait its 100 ms before it reconnects. After a seek, the C++ client
        // would then often discard the new messages, and the Java client could deliver an old one.
        self.answer(replies::close_consumer(consumer_id, None));
        Ok(())
    }

    /// Fails if the client can learn of the close of a producer or consumer only by losing its connection.
    fn check_closable(&self) -> Result<(), CloseReason> {
        let version = self.session.peer().map_or(0, |peer| peer.protocol_version);
        if version < CLOSE_BY_BROKER { Err(CloseReason::TooOldToCloseResource(version)) } else { Ok(()) }
    }

    fn on_producer_opened(
        &mut self,
        producer_id: u64,
        terms: &ProducerTerms,
        handle: Producer,
        created: ProducerCreated,
    ) {
        let resends = if self.publish_pause.is_for_broker() {
            terms.says_resends
        } else {
            // A producer with exclusive access could lose that by a close.
            created.topic_epoch.is_none() && self.check_closable().is_ok()
        };
        let has_source_receipts = created.is_replicator && !created.is_non_persistent && self.sends_source_positions();
        self.producers.has_source_receipts |= has_source_receipts;
        let is_in_debt = !handle.debt().remaining_wait().is_zero();
        let tenant = self.transport.tenant_slot(terms.topic.tenant());
        let producer = OpenProducer {
            handle,
            created,
            has_refused: false,
            releases_due: terms.releases_due,
            resends,
            tenant,
            unanswered: VecDeque::new(),
            memory: self.transport.charge_memory(0),
            source_receipts: has_source_receipts.then(Box::default),
        };
        self.producers.slots.insert(producer_id, ProducerSlot::Open(producer));
        if is_in_debt {
            self.wait_for_debt(producer_id);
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
            RequestOutcome::ProducerOpened { producer_id, request_id, attempt, terms, result } => {
                let is_current = self.producers.is_opening(producer_id, attempt);
                match (is_current, result) {
                    (true, Ok((handle, created))) => {
                        self.answer(replies::producer_success(request_id, &created));
                        self.on_producer_opened(producer_id, &terms, handle, created);
                    }
                    (true, Err(reason)) => {
                        self.producers.slots.remove(&producer_id);
                        // The address of the cluster to which the topic has migrated must come first.
                        self.answer_in_order(replies::refused(request_id, reason));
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
            RequestOutcome::ConsumerOpened { consumer_id, request_id, attempt, result } => {
                let is_current = matches!(
                    self.consumers.slots.get(&consumer_id),
                    Some(ConsumerSlot::Opening { attempt: current, .. }) if *current == attempt
                );
                match (is_current, result) {
                    (true, Ok(handle)) => {
                        self.answer(replies::success(request_id));
                        self.consumers.slots.insert(consumer_id, ConsumerSlot::Open(handle.into()));
                    }
                    (true, Err(reason)) => {
                        self.consumers.slots.remove(&consumer_id);
                        // As for a producer.
                        self.answer_in_order(replies::refused(request_id, reason));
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
