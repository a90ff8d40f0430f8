//! The producers and consumers of one connection, by the ids the client chose.

use std::collections::{BTreeSet, VecDeque};

use broker::door::{
    BrokerError, ConsumerHandle, Lookup, ProducerCreated, ProducerHandle, Publish, TopicListChange, TopicWatcher,
};
use pulsar_proto::Command;
use pulsar_proto::proto::ServerError;
use rustc_hash::FxHashMap;
use tokio::sync::oneshot;

use super::connection::{Connection, SharedConsumer};
use super::credentials::{NotLetIn, Proved};
use super::replies;
use super::rights::Guest;

/// Tells apart two requests for the same id, the first of which the client has given up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Attempt(u64);

pub(super) enum ProducerSlot {
    /// Dropping it gives up the request: the producer may have to wait for its turn without end.
    Opening {
        attempt: Attempt,
        _wanted: oneshot::Sender<()>,
    },
    Open(OpenProducer),
    /// The client has closed it; its publishes are still being answered.
    Closing(Closing),
}

pub(super) struct OpenProducer {
    pub(super) handle: ProducerHandle,
    pub(super) created: ProducerCreated,
    pub(super) in_flight: InFlight,
}

/// What a publish under way takes beside its message, in all the queues it passes.
pub(super) const PUBLISH_OVERHEAD: usize = 512;

impl OpenProducer {
    pub(super) fn send(&mut self, publish: Publish) {
        // A frame is limited to far less than 4 GiB.
        self.in_flight.push((PUBLISH_OVERHEAD + publish.payload.len()) as u32);
        self.handle.send(publish);
    }
}

#[derive(Default)]
pub(super) struct Closing {
    pub(super) in_flight: InFlight,
    /// To be said once nothing is in flight: the broker is done with the producer.
    pub(super) closed: Option<Command>,
}

/// Sizes of the publishes that are not answered yet. They are answered in order.
#[derive(Default)]
pub(super) struct InFlight {
    /// They go to a non-persistent topic.
    is_non_persistent: bool,
    sizes: VecDeque<u32>,
    bytes: usize,
}

pub(super) enum ConsumerSlot {
    Opening(Attempt),
    Open(SharedConsumer),
}

#[derive(Default)]
pub(super) struct Producers {
    pub(super) slots: FxHashMap<u64, ProducerSlot>,
    /// Closed by the broker in this keepalive interval or the one before: SENDs may still be on their way.
    closed_recently: [BTreeSet<u64>; 2],
    attempts: u64,
    /// Publishes to non-persistent topics that are not answered yet.
    pub(super) non_persistent: usize,
}

#[derive(Default)]
pub(super) struct Consumers {
    pub(super) slots: FxHashMap<u64, ConsumerSlot>,
    attempts: u64,
    /// Names that belong to consumers of patterns: such a one has the same name on all its topics.
    of_patterns: BTreeSet<String>,
}

/// Of one connection; more are not remembered.
const MAX_PATTERNS: usize = 1000;

/// What a request of this connection came to.
pub(super) enum Done {
    Answer(Command),
    ProducerOpened {
        producer_id: u64,
        request_id: u64,
        attempt: Attempt,
        result: Result<(ProducerHandle, ProducerCreated), BrokerError>,
    },
    /// It has to wait for its turn.
    ProducerQueued {
        producer_id: u64,
        request_id: u64,
        attempt: Attempt,
        name: String,
    },
    /// A watcher of topics that is not closed has something to say; the receiver resolves when it is closed.
    Watched(Box<Watched>, oneshot::Receiver<()>),
    /// Nobody has the coordinator of transactions that was looked up.
    NoCoordinator {
        request_id: u64,
        error: BrokerError,
    },
    /// It is known who has shown credentials.
    Proved(Box<Result<Proved, NotLetIn>>),
    /// Nobody needs an answer.
    Nothing,
    ProducerClosed {
        producer_id: u64,
        answer: Command,
    },
    /// Its topic has closed it, which its client does not know yet, and is served there now.
    ProducerMoved {
        producer_id: u64,
        to: Option<Lookup>,
    },
    /// Somebody may have lost a right.
    RightsChanged,
    /// They may not be here any more: with the request that brought each, and what he is to hear.
    PutOut(Vec<(Guest, u64, BrokerError)>),
    ConsumerOpened {
        consumer_id: u64,
        request_id: u64,
        attempt: Attempt,
        result: Result<ConsumerHandle, BrokerError>,
    },
    /// To be answered after everything the consumer was sent before.
    ConsumerAnswer(Command),
    Unsubscribed {
        consumer_id: u64,
        request_id: u64,
        result: Result<(), BrokerError>,
    },
}

/// What a watcher of topics has seen.
pub(super) enum Watched {
    Listed {
        watcher_id: u64,
        request_id: u64,
        known_hash: Option<String>,
        result: Result<TopicWatcher, BrokerError>,
    },
    Changed {
        watcher_id: u64,
        watcher: TopicWatcher,
        change: TopicListChange,
    },
    /// The broker stops, and the connection with it.
    Stopping,
}

impl InFlight {
    fn new(created: &ProducerCreated) -> Self {
        Self { is_non_persistent: created.is_non_persistent, ..Self::default() }
    }

    pub(super) fn push(&mut self, bytes: u32) {
        self.sizes.push_back(bytes);
        self.bytes += bytes as usize;
    }

    fn pop(&mut self) -> Option<usize> {
        let bytes = self.sizes.pop_front()? as usize;
        self.bytes -= bytes;
        if self.sizes.is_empty() && self.sizes.capacity() > KEPT_SIZES {
            self.sizes = VecDeque::new();
        }
        Some(bytes)
    }

    fn total(&self) -> (usize, usize) {
        (self.sizes.len(), self.bytes)
    }
}

const KEPT_SIZES: usize = 128;

impl Producers {
    /// The receiver resolves when the client no longer wants it.
    pub(super) fn begin(&mut self, producer_id: u64) -> (Attempt, oneshot::Receiver<()>) {
        self.attempts += 1;
        let attempt = Attempt(self.attempts);
        let (wanted, given_up) = oneshot::channel();
        self.slots.insert(producer_id, ProducerSlot::Opening { attempt, _wanted: wanted });
        (attempt, given_up)
    }

    fn is_opening(&self, producer_id: u64, attempt: Attempt) -> bool {
        matches!(self.slots.get(&producer_id), Some(ProducerSlot::Opening { attempt: current, .. }) if *current == attempt)
    }

    pub(super) fn was_closed_recently(&self, producer_id: u64) -> bool {
        self.closed_recently.iter().any(|closed| closed.contains(&producer_id))
    }

    /// Whether there are any, or were until the broker closed them.
    pub(super) fn were_there(&self) -> bool {
        !self.slots.is_empty() || self.closed_recently.iter().any(|closed| !closed.is_empty())
    }

    /// To be called once per keepalive interval.
    pub(super) fn forget_old_closings(&mut self) {
        self.closed_recently.swap(0, 1);
        self.closed_recently[0].clear();
    }

    /// It may not be here any more; what it has sent is still answered. What comes before the client has heard of it does not count.
    pub(super) fn put_out(&mut self, producer_id: u64, in_flight: InFlight) {
        self.closed_recently[0].insert(producer_id);
        self.slots.insert(producer_id, ProducerSlot::Closing(Closing { in_flight, closed: None }));
    }

    /// The broker has closed a producer; returns count and bytes of publishes that will not be answered.
    pub(super) fn closed_by_broker(&mut self, producer_id: u64) -> (usize, usize) {
        self.closed_recently[0].insert(producer_id);
        let in_flight = match self.slots.remove(&producer_id) {
            Some(ProducerSlot::Open(open)) => open.in_flight,
            Some(ProducerSlot::Closing(closing)) => {
                // Nobody waits for more of it, but its CLOSE_PRODUCER is still to be answered.
                let settled = Closing { in_flight: InFlight::default(), closed: closing.closed };
                self.slots.insert(producer_id, ProducerSlot::Closing(settled));
                closing.in_flight
            }
            // Closed before the client heard that it was open: the answer to the request is on its way.
            Some(opening @ ProducerSlot::Opening { .. }) => {
                self.slots.insert(producer_id, opening);
                InFlight::default()
            }
            None => InFlight::default(),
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
        self.slots.insert(consumer_id, ConsumerSlot::Opening(attempt));
        attempt
    }

    pub(super) fn follows_pattern(&mut self, name: &str) {
        if !name.is_empty() && !self.is_of_pattern(name) && self.of_patterns.len() < MAX_PATTERNS {
            self.of_patterns.insert(name.to_owned());
        }
    }

    pub(super) fn is_of_pattern(&self, name: &str) -> bool {
        self.of_patterns.contains(name)
    }

    pub(super) fn open(&self, consumer_id: u64) -> Option<&SharedConsumer> {
        match self.slots.get(&consumer_id) {
            Some(ConsumerSlot::Open(consumer)) => Some(consumer),
            Some(ConsumerSlot::Opening(_)) | None => None,
        }
    }

    pub(super) fn closed_by_broker(&mut self, consumer_id: u64) {
        if let Some(ConsumerSlot::Open(_)) = self.slots.get(&consumer_id) {
            self.slots.remove(&consumer_id);
        }
    }
}

impl Connection {
    /// A shard has answered the oldest publish of the producer. To be called after that answer was encoded.
    pub(super) fn on_publish_answered(&mut self, producer_id: u64) {
        let (in_flight, closing) = match self.producers.slots.get_mut(&producer_id) {
            Some(ProducerSlot::Open(open)) => (&mut open.in_flight, false),
            Some(ProducerSlot::Closing(closing)) => (&mut closing.in_flight, true),
            // Settled when the producer went.
            Some(ProducerSlot::Opening { .. }) | None => return,
        };
        if let Some(bytes) = in_flight.pop() {
            self.producers.non_persistent -= usize::from(in_flight.is_non_persistent);
            self.settle(1, bytes);
        }
        if closing {
            self.finish_closing(producer_id);
        }
    }

    /// Answers the CLOSE_PRODUCER when nothing stands before it: a client must not hear that its producer is closed before
    /// it hears what became of its messages.
    pub(super) fn finish_closing(&mut self, producer_id: u64) {
        if let Some(ProducerSlot::Closing(closing)) = self.producers.slots.get_mut(&producer_id)
            && closing.in_flight.sizes.is_empty()
            && let Some(answer) = closing.closed.take()
        {
            self.producers.slots.remove(&producer_id);
            self.answer_in_turn(answer);
        }
    }

    pub(super) fn on_done(&mut self, done: Done) {
        match done {
            Done::Answer(command) => self.answer(command),
            Done::ConsumerAnswer(command) => self.answer_in_turn(command),
            Done::ProducerOpened { producer_id, request_id, attempt, result } => {
                let wanted = self.producers.is_opening(producer_id, attempt);
                match (wanted, result) {
                    (true, Ok((handle, created))) => {
                        self.answer(replies::producer_success(request_id, &created));
                        let in_flight = InFlight::new(&created);
                        let open = OpenProducer { handle, created, in_flight };
                        self.producers.slots.insert(producer_id, ProducerSlot::Open(open));
                    }
                    (true, Err(reason)) => {
                        self.producers.slots.remove(&producer_id);
                        self.answer(replies::refused(request_id, reason));
                    }
                    // The client has closed it meanwhile; the handle closes the producer.
                    (false, _) => {}
                }
            }
            Done::Watched(watched, given_up) => self.on_watched(*watched, given_up),
            Done::NoCoordinator { request_id, error } => self.refuse_coordinator(request_id, error),
            Done::Proved(result) => self.proved = Some(*result),
            Done::Nothing => {}
            Done::ProducerQueued { producer_id, request_id, attempt, name } => {
                // Its turn may have come before this was looked at.
                if self.producers.is_opening(producer_id, attempt) {
                    self.answer(replies::producer_queued(request_id, name));
                }
            }
            // The client has given its id to another meanwhile.
            Done::ProducerMoved { producer_id, .. } if self.producers.slots.contains_key(&producer_id) => {}
            Done::ProducerMoved { producer_id, to } => self.answer(replies::close_producer(producer_id, to)),
            Done::RightsChanged => self.on_rights_changed(),
            Done::PutOut(unwanted) => self.put_out(unwanted),
            Done::ProducerClosed { producer_id, answer } => {
                if let Some(ProducerSlot::Closing(closing)) = self.producers.slots.get_mut(&producer_id) {
                    closing.closed = Some(answer);
                }
                self.finish_closing(producer_id);
            }
            Done::ConsumerOpened { consumer_id, request_id, attempt, result } => {
                let wanted = matches!(
                    self.consumers.slots.get(&consumer_id),
                    Some(ConsumerSlot::Opening(current)) if *current == attempt
                );
                match (wanted, result) {
                    (true, Ok(handle)) => {
                        self.consumers.slots.insert(consumer_id, ConsumerSlot::Open(handle.into()));
                        self.answer(replies::success(request_id));
                    }
                    (true, Err(reason)) => {
                        self.consumers.slots.remove(&consumer_id);
                        self.answer(replies::refused(request_id, reason));
                    }
                    (false, _) => {}
                }
            }
            Done::Unsubscribed { consumer_id, request_id, result } => {
                if result.is_ok() {
                    self.consumers.slots.remove(&consumer_id);
                }
                self.answer_in_turn(replies::outcome(request_id, result));
            }
        }
    }
}

/// What the original answers while a request for the same id is under way.
pub(super) fn still_opening(request_id: u64, what: &str) -> Command {
    replies::error(request_id, ServerError::ServiceNotReady, format!("{what} is already present on the connection"))
}
