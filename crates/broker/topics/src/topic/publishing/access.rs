//! Exclusive producer access: one exclusive producer at a time, each with its own topic epoch.
//!
//! An exclusive producer is confirmed once its epoch is durable. A producer that reconnects with an old epoch learns
//! that another producer had the topic in between.

use std::collections::VecDeque;

use broker_types::{BrokerError, BrokerErrorKind};
use pulsar_proto::TopicName;
use small_collections::OnDemand;

use crate::mailbox::Reply;
use crate::producing::{AccessMode, NewProducer, ProducerOutcome};
use crate::topic::subscriptions::{PendingOperation, refused};
use crate::topic::tokens::TokenOwner;
use crate::topic::{ShardContext, State, Topic};

/// The managed ledger property that stores the topic epoch, as in Pulsar.
pub(in crate::topic) const EPOCH_PROPERTY: &str = "pulsar.topic.epoch";

/// The exclusive-access state of a topic.
///
/// Invariant: while there is a holder, no other producer is connected.
#[derive(Default)]
pub(in crate::topic) struct Access {
    /// The epoch of the most recent exclusive producer.
    pub epoch: Option<u64>,
    holder: Holder,
    /// The producers waiting for exclusive access, in arrival order.
    waiting: OnDemand<VecDeque<ProducerCandidate>>,
}

/// The producer that has exclusive access.
#[derive(Default)]
enum Holder {
    /// No producer has exclusive access.
    #[default]
    Vacant,
    /// The producer's epoch is being stored. `token` matches the write with its completion; it is `None` until the
    /// write has started.
    StoringEpoch { candidate: ProducerCandidate, epoch: u64, token: Option<u64> },
    /// The exclusive producer is connected. `producer` is its key in the topic's map of producers.
    Connected { producer: u64, name: String },
}

/// A request to create a producer that has not been answered yet.
struct ProducerCandidate {
    request: Box<NewProducer>,
    reply: Reply<ProducerOutcome>,
}

impl ProducerCandidate {
    fn refuse(self, kind: BrokerErrorKind, message: impl Into<String>) {
        // Sending fails only if the caller has stopped waiting.
        drop(self.reply.send(refused(kind, message)));
    }

    fn name(&self) -> &str {
        self.request.name.as_deref().unwrap_or_default()
    }
}

impl Access {
    pub(in crate::topic) fn new(epoch: Option<u64>) -> Self {
        Self { epoch, ..Self::default() }
    }

    pub(in crate::topic) fn waiting(&self) -> usize {
        self.waiting.iter().filter(|candidate| !candidate.reply.is_closed()).count()
    }

    pub(super) fn shrink(&mut self) {
        self.waiting.shrink();
    }

    /// Whether this producer has exclusive access.
    pub(in crate::topic) fn is_held_by(&self, key: u64) -> bool {
        matches!(&self.holder, Holder::Connected { producer, .. } if *producer == key)
    }

    /// Whether no producer has or waits for exclusive access.
    pub(in crate::topic) fn is_free(&self) -> bool {
        !self.is_taken() && self.waiting.is_empty()
    }

    fn is_taken(&self) -> bool {
        !matches!(self.holder, Holder::Vacant)
    }

    /// Whether a producer's epoch is being stored.
    pub(in crate::topic) fn is_changing(&self) -> bool {
        matches!(self.holder, Holder::StoringEpoch { .. })
    }

    fn taken_message(&self) -> String {
        let name = match &self.holder {
            Holder::Vacant => "null",
            Holder::StoringEpoch { candidate, .. } => candidate.name(),
            Holder::Connected { name, .. } => name,
        };
        format!("Topic has an existing exclusive producer: {name}")
    }

    /// Fails if another exclusive producer has had the topic since this producer got its epoch.
    fn check_epoch(&self, request: &NewProducer) -> Result<(), BrokerError> {
        match (self.epoch, request.topic_epoch) {
            (Some(current), Some(held)) if held < current => refused(
                BrokerErrorKind::ProducerFenced,
                format!("Topic epoch has already moved. Current epoch: {current}, Producer epoch: {held}"),
            ),
            _ => Ok(()),
        }
    }

    /// Like [`Self::refuse_waiting`], because the topic is closing.
    pub(in crate::topic) fn close(&mut self, topic: &TopicName) {
        let message = format!("Topic {topic} is already fenced");
        self.refuse_waiting(&BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
    }

    /// Rejects all producers that are waiting for exclusive access.
    pub(in crate::topic) fn refuse_waiting(&mut self, error: &BrokerError) {
        if self.is_changing()
            && let Holder::StoringEpoch { candidate, .. } = std::mem::take(&mut self.holder)
        {
            candidate.refuse(error.kind, error.message.clone());
        }
        for candidate in self.waiting.take_all() {
            candidate.refuse(error.kind, error.message.clone());
        }
    }
}

impl Topic {
    /// Admits a producer as its access mode and the existing producers allow: immediately, once its epoch is durable,
    /// after waiting in the queue, or not at all.
    pub(in crate::topic) fn admit_producer(
        &mut self,
        mut request: Box<NewProducer>,
        reply: Reply<ProducerOutcome>,
        ctx: &mut ShardContext<'_>,
    ) {
        if request.name.as_deref().is_none_or(str::is_empty) {
            request.name = Some(ctx.env.producer_names.next());
        }
        let queued = request.queued.take();
        let candidate = ProducerCandidate { request, reply };
        if let Some(waiting) = self.publishing.access.waiting.if_used() {
            waiting.retain(|waiting| !waiting.reply.is_closed());
        }
        let is_taken = self.publishing.access.is_taken() || !self.publishing.access.waiting.is_empty();
        let fenced = BrokerErrorKind::ProducerFenced;
        match candidate.request.access_mode {
            AccessMode::Shared if is_taken => {
                candidate.refuse(BrokerErrorKind::ProducerBusy, self.publishing.access.taken_message());
            }
            AccessMode::Shared => self.add_candidate(candidate, ctx),
            AccessMode::Exclusive if is_taken => candidate.refuse(fenced, self.publishing.access.taken_message()),
            AccessMode::Exclusive if !self.publishing.producers.is_empty() => {
                candidate.refuse(fenced, "Topic has existing shared producers");
            }
            AccessMode::Exclusive => self.claim(candidate, ctx),
            AccessMode::WaitForExclusive if is_taken || !self.publishing.producers.is_empty() => {
                if let Some(queued) = queued {
                    // A producer that has stopped waiting is skipped when it reaches the front of the queue.
                    let _ = queued.send(candidate.name().to_owned());
                }
                self.publishing.access.waiting.push_back(candidate);
            }
            AccessMode::WaitForExclusive => self.claim(candidate, ctx),
            AccessMode::ExclusiveWithFencing => {
                // Check first: a producer that was itself fenced must not fence others when it reconnects.
                if let Err(error) = self.publishing.access.check_epoch(&candidate.request) {
                    return candidate.refuse(error.kind, error.message);
                }
                let mut fenced_out = self.publishing.access.waiting.take_all();
                if let Holder::StoringEpoch { candidate, .. } = std::mem::take(&mut self.publishing.access.holder) {
                    fenced_out.push_front(candidate);
                }
                fenced_out.into_iter().for_each(|waiting| waiting.refuse(fenced, "Fenced out"));
                self.disconnect_producers(ctx);
                self.claim(candidate, ctx);
            }
        }
    }

    /// Gives a topic without producers to the candidate, as soon as its epoch is durable.
    fn claim(&mut self, candidate: ProducerCandidate, ctx: &mut ShardContext<'_>) {
        if let Err(error) = self.publishing.access.check_epoch(&candidate.request) {
            return candidate.refuse(error.kind, error.message);
        }
        let next = self.publishing.access.epoch.map_or(0, |epoch| epoch + 1);
        let epoch = candidate.request.topic_epoch.unwrap_or(next);
        self.publishing.access.holder = Holder::StoringEpoch { candidate, epoch, token: None };
        self.store_epoch(ctx);
    }

    /// Writes the new holder's epoch, unless that write is in flight. Called again later if the write cannot start now.
    pub(in crate::topic) fn store_epoch(&mut self, ctx: &mut ShardContext<'_>) {
        let Holder::StoringEpoch { epoch, token: token @ None, .. } = &mut self.publishing.access.holder else {
            return;
        };
        let change = [(EPOCH_PROPERTY.to_owned(), Some(epoch.to_string()))];
        let next = self.tokens.next(TokenOwner::Requests);
        if self.ledger.change_properties(&change, next, ctx.effects) {
            *token = Some(next);
            self.waiting.insert(next, PendingOperation::Epoch);
        }
    }

    pub(in crate::topic) fn epoch_stored(
        &mut self,
        stored: u64,
        result: Result<(), BrokerError>,
        ctx: &mut ShardContext<'_>,
    ) {
        match std::mem::take(&mut self.publishing.access.holder) {
            Holder::StoringEpoch { candidate, epoch, token } if token == Some(stored) => match result {
                Ok(()) => {
                    self.publishing.access.epoch = Some(epoch);
                    self.add_candidate(candidate, ctx);
                }
                Err(error) => candidate.refuse(error.kind, error.message),
            },
            // The result is for a candidate that has been rejected meanwhile.
            holder => self.publishing.access.holder = holder,
        }
        self.promote(ctx);
    }

    fn add_candidate(&mut self, candidate: ProducerCandidate, ctx: &mut ShardContext<'_>) {
        let ProducerCandidate { request, reply } = candidate;
        let is_exclusive = request.access_mode != AccessMode::Shared;
        let result = self.create_producer(request, ctx);
        if let (true, Ok(ProducerOutcome::Created(handle, created))) = (is_exclusive, &result) {
            self.publishing.access.holder = Holder::Connected { producer: handle.producer, name: created.name.clone() };
        }
        // If the caller is gone, the dropped handle closes the producer.
        drop(reply.send(result));
    }

    /// Releases the exclusive access of a producer that has left, and promotes the next waiting one.
    pub(in crate::topic) fn producer_left(&mut self, key: u64, ctx: &mut ShardContext<'_>) {
        if self.publishing.access.is_held_by(key) {
            self.publishing.access.holder = Holder::Vacant;
        }
        self.promote(ctx);
    }

    /// Admits the next waiting producer if the topic has no producers.
    pub(in crate::topic) fn promote(&mut self, ctx: &mut ShardContext<'_>) {
        while !self.publishing.access.is_taken()
            && self.publishing.producers.is_empty()
            && matches!(self.state, State::Open)
            && self.followers.deduplication.admits_producers()
            && let Some(next) = self.publishing.access.waiting.if_used().and_then(VecDeque::pop_front)
        {
            if !next.reply.is_closed() {
                self.claim(next, ctx);
            }
        }
    }
}
