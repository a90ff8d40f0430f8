//! Producers that want a topic for themselves: one at a time, each with an epoch of its own.
//!
//! An exclusive producer is told that it is there when its epoch is durable. Whoever comes back with an epoch that is not the
//! newest learns that somebody else was there in between.

use std::collections::VecDeque;

use broker_types::{BrokerError, BrokerErrorKind};
use small_collections::OnDemand;

use crate::mailbox::Reply;
use crate::producing::{AccessMode, NewProducer, ProducerOutcome};
use crate::topic::owners::Owner;
use crate::topic::subscriptions::{Waiting, refused};
use crate::topic::{State, Topic, Turn};

/// Where the epoch is kept: the original's name.
pub(in crate::topic) const EPOCH_PROPERTY: &str = "pulsar.topic.epoch";

/// Invariant: while there is a holder, no other producer is there.
#[derive(Default)]
pub(in crate::topic) struct Access {
    /// Of the newest exclusive producer there was.
    pub epoch: Option<u64>,
    holder: Holder,
    /// In the order in which they came.
    waiting: OnDemand<VecDeque<Applicant>>,
}

#[derive(Default)]
enum Holder {
    /// Nobody has the topic alone.
    #[default]
    Nobody,
    /// Its epoch is becoming durable under this token; without one, it has yet to be written.
    Coming { applicant: Applicant, epoch: u64, token: Option<u64> },
    /// The key of the producer, and its name.
    Here { producer: u64, name: String },
}

struct Applicant {
    request: Box<NewProducer>,
    reply: Reply<ProducerOutcome>,
}

impl Applicant {
    fn refuse(self, kind: BrokerErrorKind, message: impl Into<String>) {
        // Who no longer waits needs no answer.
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
        self.waiting.iter().filter(|applicant| !applicant.reply.is_closed()).count()
    }

    pub(super) fn shrink(&mut self) {
        self.waiting.shrink();
    }

    /// Whether the producer has the topic for itself.
    pub(in crate::topic) fn is_held_by(&self, key: u64) -> bool {
        matches!(&self.holder, Holder::Here { producer, .. } if *producer == key)
    }

    /// Nobody has the topic alone, or waits for that.
    pub(in crate::topic) fn is_free(&self) -> bool {
        !self.is_taken() && self.waiting.is_empty()
    }

    fn is_taken(&self) -> bool {
        !matches!(self.holder, Holder::Nobody)
    }

    /// Whether somebody is becoming the holder.
    pub(in crate::topic) fn is_changing(&self) -> bool {
        matches!(self.holder, Holder::Coming { .. })
    }

    fn taken_message(&self) -> String {
        let name = match &self.holder {
            Holder::Nobody => "null",
            Holder::Coming { applicant, .. } => applicant.name(),
            Holder::Here { name, .. } => name,
        };
        format!("Topic has an existing exclusive producer: {name}")
    }

    /// Somebody else was there since the producer got its epoch.
    fn check_epoch(&self, request: &NewProducer) -> Result<(), BrokerError> {
        match (self.epoch, request.topic_epoch) {
            (Some(current), Some(held)) if held < current => refused(
                BrokerErrorKind::ProducerFenced,
                format!("Topic epoch has already moved. Current epoch: {current}, Producer epoch: {held}"),
            ),
            _ => Ok(()),
        }
    }
}

impl Topic {
    /// Lets a producer in as its access mode and those who are there allow: now, when its epoch is durable, when its turn
    /// comes, or not at all.
    pub(in crate::topic) fn admit_producer(
        &mut self,
        mut request: Box<NewProducer>,
        reply: Reply<ProducerOutcome>,
        turn: &mut Turn<'_>,
    ) {
        if request.name.as_deref().is_none_or(str::is_empty) {
            request.name = Some(turn.env.producer_names.next());
        }
        let queued = request.queued.take();
        let applicant = Applicant { request, reply };
        if let Some(waiting) = self.publishing.access.waiting.if_used() {
            waiting.retain(|waiting| !waiting.reply.is_closed());
        }
        let is_taken = self.publishing.access.is_taken() || !self.publishing.access.waiting.is_empty();
        let fenced = BrokerErrorKind::ProducerFenced;
        match applicant.request.access_mode {
            AccessMode::Shared if is_taken => {
                applicant.refuse(BrokerErrorKind::ProducerBusy, self.publishing.access.taken_message());
            }
            AccessMode::Shared => self.add_applicant(applicant, turn),
            AccessMode::Exclusive if is_taken => applicant.refuse(fenced, self.publishing.access.taken_message()),
            AccessMode::Exclusive if !self.publishing.producers.is_empty() => {
                applicant.refuse(fenced, "Topic has existing shared producers");
            }
            AccessMode::Exclusive => self.claim(applicant, turn),
            AccessMode::WaitForExclusive if is_taken || !self.publishing.producers.is_empty() => {
                if let Some(queued) = queued {
                    // Who no longer waits is left out when its turn comes.
                    let _ = queued.send(applicant.name().to_owned());
                }
                self.publishing.access.waiting.push_back(applicant);
            }
            AccessMode::WaitForExclusive => self.claim(applicant, turn),
            AccessMode::ExclusiveWithFencing => {
                // Checked first: one that was fenced itself must not send others away on its return.
                if let Err(error) = self.publishing.access.check_epoch(&applicant.request) {
                    return applicant.refuse(error.kind, error.message);
                }
                let mut out = self.publishing.access.waiting.take_all();
                if let Holder::Coming { applicant, .. } = std::mem::take(&mut self.publishing.access.holder) {
                    out.push_front(applicant);
                }
                out.into_iter().for_each(|waiting| waiting.refuse(fenced, "Fenced out"));
                self.disconnect_producers(turn);
                self.claim(applicant, turn);
            }
        }
    }

    /// Nobody else is there: the topic is the applicant's as soon as its epoch is durable.
    fn claim(&mut self, applicant: Applicant, turn: &mut Turn<'_>) {
        if let Err(error) = self.publishing.access.check_epoch(&applicant.request) {
            return applicant.refuse(error.kind, error.message);
        }
        let next = self.publishing.access.epoch.map_or(0, |epoch| epoch + 1);
        let epoch = applicant.request.topic_epoch.unwrap_or(next);
        self.publishing.access.holder = Holder::Coming { applicant, epoch, token: None };
        self.store_epoch(turn);
    }

    /// Writes the epoch of who is coming, unless that is under way. Called again when it could not be written at once.
    pub(in crate::topic) fn store_epoch(&mut self, turn: &mut Turn<'_>) {
        let Holder::Coming { epoch, token: token @ None, .. } = &mut self.publishing.access.holder else { return };
        let change = [(EPOCH_PROPERTY.to_owned(), Some(epoch.to_string()))];
        let next = self.tokens.next(Owner::Requests);
        if self.ledger.change_properties(&change, next, turn.effects) {
            *token = Some(next);
            self.waiting.insert(next, Waiting::Epoch);
        }
    }

    pub(in crate::topic) fn epoch_stored(&mut self, stored: u64, result: Result<(), BrokerError>, turn: &mut Turn<'_>) {
        match std::mem::take(&mut self.publishing.access.holder) {
            Holder::Coming { applicant, epoch, token } if token == Some(stored) => match result {
                Ok(()) => {
                    self.publishing.access.epoch = Some(epoch);
                    self.add_applicant(applicant, turn);
                }
                Err(error) => applicant.refuse(error.kind, error.message),
            },
            // Of somebody who was sent away meanwhile.
            holder => self.publishing.access.holder = holder,
        }
        self.promote(turn);
    }

    fn add_applicant(&mut self, applicant: Applicant, turn: &mut Turn<'_>) {
        let Applicant { request, reply } = applicant;
        let is_exclusive = request.access_mode != AccessMode::Shared;
        let result = self.create_producer(request, turn);
        if let (true, Ok(ProducerOutcome::Created(handle, created))) = (is_exclusive, &result) {
            self.publishing.access.holder = Holder::Here { producer: handle.producer, name: created.name.clone() };
        }
        // Whoever is gone gives the producer back by not taking its handle.
        drop(reply.send(result));
    }

    /// The producer is gone: the topic is the next one's.
    pub(in crate::topic) fn producer_left(&mut self, key: u64, turn: &mut Turn<'_>) {
        if self.publishing.access.is_held_by(key) {
            self.publishing.access.holder = Holder::Nobody;
        }
        self.promote(turn);
    }

    /// Lets the next one in if nobody is there.
    pub(in crate::topic) fn promote(&mut self, turn: &mut Turn<'_>) {
        while !self.publishing.access.is_taken()
            && self.publishing.producers.is_empty()
            && matches!(self.state, State::Open)
            && self.followers.deduplication.as_ref().is_none_or(|one| one.lets_producers_in())
            && let Some(next) = self.publishing.access.waiting.if_used().and_then(VecDeque::pop_front)
        {
            if !next.reply.is_closed() {
                self.claim(next, turn);
            }
        }
    }

    /// The topic takes nobody any more.
    pub(in crate::topic) fn refuse_applicants(&mut self, error: &BrokerError) {
        if self.publishing.access.is_changing()
            && let Holder::Coming { applicant, .. } = std::mem::take(&mut self.publishing.access.holder)
        {
            applicant.refuse(error.kind, error.message.clone());
        }
        for applicant in self.publishing.access.waiting.take_all() {
            applicant.refuse(error.kind, error.message.clone());
        }
    }
}
