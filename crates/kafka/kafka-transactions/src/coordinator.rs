//! The coordinator of the transactional ids in one partition of `__transaction_state`.
//!
//! A change is applied in memory at once and written to the log. Whatever reveals it, an answer or the delivery of an
//! outcome, waits until the id's last record is durable. If the log fails, the driver drops the coordinator, and the next
//! one recovers from the log.

#[cfg(test)]
mod histories;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::record::{Counter, Record};
use crate::state::{IdState, Outcome, Participant, Producer, Status, Transaction, TransactionId};

/// The delay before a failed delivery is repeated.
const RETRY_MS: u64 = 250;

/// The number of sequences that one record of the counter reserves.
const RESERVATION: u64 = 1024;

/// The memory limit of one id. Ending a transaction needs no additional memory.
const MAX_ID_BYTES: usize = 512 << 10;

/// Without room, known ids may still have this many transactions at a time, each up to this size.
const SPARE_TRANSACTIONS: usize = 16;
const SPARE_ID_BYTES: usize = 8 << 10;

/// The most requests of one id that wait for its transaction to end.
const MAX_WAITING: usize = 8;

/// Decides the outcome of transactions. `R` is whatever the driver needs to answer a request.
///
/// | status \ event | init | add | end | timeout | all participants have the outcome |
/// |---|---|---|---|---|---|
/// | empty | a new epoch | ongoing | refused | the id expires | |
/// | ongoing | a new epoch; ending as aborted | more participants | ending | a new epoch; ending as aborted | |
/// | ending | waits | waits | waits, or is refused for the opposite outcome | | ended; waiting requests continue |
/// | ended | empty, with a new epoch | ongoing | done, or refused for the opposite outcome | the id expires | |
///
/// Invariants: a participant is only told an outcome that is durable, and never two different ones; no producer id,
/// epoch or transaction id is issued twice; an id's next transaction begins only after all participants have the outcome
/// of the previous one.
#[derive(Debug)]
pub struct Coordinator<R> {
    counter: Counter,
    next_sequence: u64,
    limits: TimeLimits,
    ids: BTreeMap<Arc<str>, Entry<R>>,
    /// The sequences of the transactions that are open or ending.
    unfinished: BTreeSet<u64>,
    /// When each id times out, expires or repeats a delivery, in steady time.
    timers: BTreeSet<(u64, Arc<str>)>,
    /// See [`Self::set_lead`].
    lead_ms: i64,
    /// The estimated memory of all ids, and by how much it may grow.
    bytes: usize,
    room_bytes: usize,
    /// The number of records that were handed to the log, and of those that are durable.
    written: u64,
    durable: u64,
    /// The effects that wait until this many records are durable.
    deferred: BTreeMap<u64, Vec<Effect<R>>>,
}

/// How long transactions and their ids may last.
#[derive(Clone, Copy, Debug)]
pub struct TimeLimits {
    /// The longest timeout that a producer may ask for. An id keeps a longer one that it was granted earlier.
    pub max_timeout_ms: u32,
    /// An id without a transaction expires after this time.
    pub expiration_ms: Option<u64>,
}

/// The client on whose behalf a request is made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    pub role: Option<Arc<str>>,
    /// It may use only the ids of its role.
    pub is_restricted: bool,
}

/// A request about a transactional id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub id: Arc<str>,
    pub caller: Caller,
    pub action: Action,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Aborts the open transaction and starts a new epoch. A producer that has run before says who it was.
    Init { timeout_ms: u32, was: Option<Producer> },
    /// Adds participants, and begins a transaction if none is open.
    Add { producer: Producer, participants: Vec<Participant> },
    /// Answered when all participants have the outcome.
    End { producer: Producer, outcome: Outcome },
    /// Like [`Action::End`], and starts a new epoch, which fences the late requests of this transaction (KIP-890).
    EndEpoch { producer: Producer, outcome: Outcome },
    /// Asks for the open transaction, which must have this participant.
    Verify { producer: Producer, participant: Participant },
}

/// The answer to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Granted {
    pub producer: Producer,
    /// The open transaction, if there is one.
    pub transaction: Option<TransactionId>,
}

/// Why a request is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("the transaction timeout must be from 1 ms to transaction.max.timeout.ms")]
    InvalidTimeout,
    #[error("the transactional id belongs to another role")]
    NotOwner,
    #[error("the producer id is not that of the transactional id, which may have expired")]
    UnknownProducer,
    #[error("a newer producer has the transactional id, or the transaction has timed out")]
    Fenced,
    #[error("the producer has no such transaction, or has not added the partition to it")]
    InvalidState,
    #[error("the previous transaction is still ending")]
    Busy,
    #[error("the transaction has too many partitions")]
    TooLarge,
    #[error("the tenant has used up its memory for transactional ids: raise --memory-limit")]
    Full,
}

/// An input of the [`Coordinator`].
#[derive(Debug)]
pub enum Event<R> {
    Requested(Request, R),
    /// This many of the records of [`Effect::Write`] are durable.
    Durable(u64),
    /// The result of an [`Effect::Deliver`].
    Delivered {
        id: Arc<str>,
        participant: Participant,
        succeeded: bool,
    },
    /// The time of [`Coordinator::next_time_ms`] has come.
    Tick,
}

/// An action that the driver must perform, in order.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect<R> {
    Write(Record),
    /// Tell a participant the outcome, and report the result once.
    Deliver {
        id: Arc<str>,
        participant: Participant,
        transaction: TransactionId,
        producer_id: i64,
        outcome: Outcome,
        /// Every transaction of this coordinator with a smaller sequence has ended on all participants.
        oldest: u64,
    },
    Answer(R, Result<Granted, Refusal>),
}

/// A transactional id with what is not stored about it.
#[derive(Debug)]
struct Entry<R> {
    state: IdState,
    bytes: usize,
    /// The number of its last record.
    written: u64,
    /// Its time in `timers`.
    due_ms: Option<u64>,
    /// While it is ending: the participants that lack the outcome, each with whether a delivery is under way.
    remaining: BTreeMap<Participant, bool>,
    waiting: Vec<(Waiting, R)>,
}

/// A request that waits for a transaction to end.
#[derive(Debug)]
enum Waiting {
    /// It has caused the end, or asked for the same.
    Answer,
    Retry(Request),
}

/// What becomes of a request that is not refused.
enum Progress {
    Done,
    Waits(Waiting),
}

impl Caller {
    pub fn may_use(&self, state: &IdState) -> bool {
        !self.is_restricted || state.owner.is_none() || state.owner == self.role
    }
}

impl<R> Coordinator<R> {
    /// Recovers a coordinator. Decided outcomes are delivered again, because it is unknown who has them.
    pub fn new(
        counter: Counter,
        ids: BTreeMap<Arc<str>, IdState>,
        limits: TimeLimits,
        out: &mut Vec<Effect<R>>,
    ) -> Self {
        let mut coordinator = Coordinator {
            counter,
            next_sequence: counter.reserved,
            limits,
            ids: BTreeMap::new(),
            unfinished: BTreeSet::new(),
            timers: BTreeSet::new(),
            lead_ms: 0,
            bytes: 0,
            room_bytes: usize::MAX,
            written: 0,
            durable: 0,
            deferred: BTreeMap::new(),
        };
        let names: Vec<Arc<str>> = ids.keys().cloned().collect();
        // All transactions must be known before the oldest is reported to anyone.
        ids.into_iter().for_each(|(id, state)| coordinator.set(&id, state));
        names.iter().for_each(|id| coordinator.deliver(id, out));
        coordinator
    }

    /// Sets by how much the Unix time of the following calls is ahead of the *steady time*, which never jumps and was not
    /// ahead of the true time at the recovery. Timers go by that, so a wrong clock neither hastens nor stops them.
    pub fn set_lead(&mut self, lead_ms: i64) {
        self.lead_ms = lead_ms;
    }

    fn steady_ms(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_add_signed(-self.lead_ms)
    }

    /// Lets no recovered timeout begin later than now, whatever clock has stamped it. Call it before the first event.
    pub fn limit_timers(&mut self, now_ms: u64) {
        let steady_ms = self.steady_ms(now_ms);
        let limited = Vec::from_iter(self.ids.iter().filter_map(|(id, entry)| {
            let (since_ms, limit_ms) = self.timeout_of(&entry.state)?;
            (since_ms > steady_ms).then(|| (id.clone(), steady_ms.saturating_add(limit_ms)))
        }));
        for (id, due_ms) in limited {
            self.set_timer(&id, Some(due_ms));
        }
    }

    /// Handles an event at the Unix time `now_ms`.
    pub fn on_event(&mut self, now_ms: u64, event: Event<R>, out: &mut Vec<Effect<R>>) {
        match event {
            Event::Requested(request, reply) => self.request(request, reply, now_ms, out),
            Event::Durable(count) => {
                self.durable = count;
                while let Some(ready) = self.deferred.first_entry().filter(|first| *first.key() <= count) {
                    out.extend(ready.remove());
                }
            }
            Event::Delivered { id, participant, succeeded } => {
                let Some(entry) = self.ids.get_mut(&id) else { return };
                let Some(is_under_way) = entry.remaining.get_mut(&participant) else { return };
                if !succeeded {
                    *is_under_way = false;
                    return self.set_timer(&id, Some(self.steady_ms(now_ms) + RETRY_MS));
                }
                entry.remaining.remove(&participant);
                if entry.remaining.is_empty() {
                    self.complete(&id, now_ms, out);
                }
            }
            Event::Tick => {
                let steady_ms = self.steady_ms(now_ms);
                while let Some((_, id)) = self.timers.first().filter(|(due_ms, _)| *due_ms <= steady_ms).cloned() {
                    self.on_timer(&id, now_ms, out);
                }
            }
        }
    }

    /// Returns the next Unix time at which [`Event::Tick`] has work to do.
    pub fn next_time_ms(&self) -> Option<u64> {
        self.timers.first().map(|(due_ms, _)| due_ms.saturating_add_signed(self.lead_ms))
    }

    /// Returns an estimate of the memory that the ids take.
    pub fn used_bytes(&self) -> usize {
        self.bytes
    }

    /// Sets by how much each of the following requests may raise [`Self::used_bytes`].
    pub fn set_room(&mut self, bytes: usize) {
        self.room_bytes = bytes;
    }

    /// Returns the state of an id, which may not be durable yet.
    pub fn get(&self, id: &str) -> Option<&IdState> {
        self.ids.get(id).map(|entry| &entry.state)
    }

    /// Returns all ids with their states, which may not be durable yet.
    pub fn ids(&self) -> impl Iterator<Item = (&Arc<str>, &IdState)> {
        self.ids.iter().map(|(id, entry)| (id, &entry.state))
    }

    fn request(&mut self, request: Request, reply: R, now_ms: u64, out: &mut Vec<Effect<R>>) {
        let id = request.id.clone();
        let result = match (self.decide(request, now_ms, out), self.ids.get_mut(&id)) {
            (Ok(Progress::Waits(waiting)), Some(entry)) if entry.waiting.len() < MAX_WAITING => {
                return entry.waiting.push((waiting, reply));
            }
            (Ok(Progress::Waits(_)), _) => Err(Refusal::Busy),
            (Ok(Progress::Done), _) => Ok(self.granted(&id)),
            (Err(refusal), _) => Err(refusal),
        };
        self.when_durable(&id, Effect::Answer(reply, result), out);
    }

    fn decide(&mut self, request: Request, now_ms: u64, out: &mut Vec<Effect<R>>) -> Result<Progress, Refusal> {
        let Request { id, caller, action } = &request;
        let known = self.ids.get(id).map(|entry| &entry.state);
        if known.is_some_and(|state| !caller.may_use(state)) {
            return Err(Refusal::NotOwner);
        }
        let state = match action {
            Action::Init { timeout_ms, was } => return self.init(&request, *timeout_ms, *was, now_ms, out),
            Action::EndEpoch { producer, outcome } => {
                return self.end_epoch(&request, *producer, *outcome, now_ms, out);
            }
            Action::Add { producer, .. } | Action::End { producer, .. } | Action::Verify { producer, .. } => {
                let state = known.filter(|state| state.producer.id == producer.id).ok_or(Refusal::UnknownProducer)?;
                (state.producer.epoch == producer.epoch).then_some(state).ok_or(Refusal::Fenced)?
            }
        };
        match (action, &state.status) {
            (Action::Verify { participant, .. }, Status::Ongoing(open)) if open.participants.contains(participant) => {
                Ok(Progress::Done)
            }
            (Action::Add { .. }, Status::Ending(..)) => Ok(Progress::Waits(Waiting::Retry(request))),
            (Action::Add { participants, .. }, Status::Empty | Status::Ongoing(_) | Status::Ended(_)) => {
                self.add(id, state.clone(), participants, now_ms, out).map(|()| Progress::Done)
            }
            (Action::End { outcome, .. }, Status::Ongoing(open)) => {
                let ending = IdState { status: Status::Ending(open.clone(), *outcome), ..state.clone() };
                self.store(id, ending, now_ms, out);
                Ok(Progress::Waits(Waiting::Answer))
            }
            // The client repeats its request if the answer was lost.
            (Action::End { outcome, .. }, Status::Ending(_, is)) if is == outcome => {
                Ok(Progress::Waits(Waiting::Answer))
            }
            (Action::End { outcome, .. }, Status::Ended(is)) if is == outcome => Ok(Progress::Done),
            (Action::End { .. } | Action::Verify { .. }, _) => Err(Refusal::InvalidState),
            (Action::Init { .. } | Action::EndEpoch { .. }, _) => unreachable!("they are handled above"),
        }
    }

    fn init(
        &mut self,
        request: &Request,
        timeout_ms: u32,
        was: Option<Producer>,
        now_ms: u64,
        out: &mut Vec<Effect<R>>,
    ) -> Result<Progress, Refusal> {
        let id = &request.id;
        if !(1..=self.limits.max_timeout_ms).contains(&timeout_ms) {
            return Err(Refusal::InvalidTimeout);
        }
        let Some(state) = self.get(id).cloned() else {
            let (owner, status) = (request.caller.role.clone(), Status::Empty);
            let producer = Producer { id: -1, epoch: 0 };
            let state = IdState { producer, previous: was, owner, timeout_ms, updated_ms: now_ms, status };
            self.check_memory(id, &state)?;
            let producer = self.new_producer(out);
            self.store(id, IdState { producer, ..state }, now_ms, out);
            return Ok(Progress::Done);
        };
        let is_repeated = was.is_some() && was == state.previous;
        if was.is_some_and(|was| was != state.producer) && !is_repeated {
            return Err(Refusal::Fenced);
        }
        let (status, progress) = match state.status {
            Status::Ending(..) => return Ok(Progress::Waits(Waiting::Retry(request.clone()))),
            _ if is_repeated && state.producer.epoch < i16::MAX => return Ok(Progress::Done),
            Status::Ongoing(open) => (Status::Ending(open, Outcome::Aborted), Progress::Waits(Waiting::Answer)),
            Status::Empty | Status::Ended(_) => (Status::Empty, Progress::Done),
        };
        let producer = self.successor(state.producer, out);
        self.store(id, IdState { producer, previous: was, timeout_ms, status, ..state }, now_ms, out);
        Ok(progress)
    }

    fn end_epoch(
        &mut self,
        request: &Request,
        was: Producer,
        outcome: Outcome,
        now_ms: u64,
        out: &mut Vec<Effect<R>>,
    ) -> Result<Progress, Refusal> {
        let state = self.get(&request.id).cloned().ok_or(Refusal::UnknownProducer)?;
        // The answer was lost, or the transaction has timed out.
        if state.previous == Some(was) && state.producer.epoch < i16::MAX {
            return match state.status {
                Status::Ending(_, is) if is == outcome => Ok(Progress::Waits(Waiting::Answer)),
                Status::Ended(is) if is == outcome => Ok(Progress::Done),
                Status::Ending(_, Outcome::Committed) | Status::Ended(Outcome::Committed) => Err(Refusal::InvalidState),
                Status::Ending(..) | Status::Ended(_) | Status::Empty | Status::Ongoing(_) => Err(Refusal::Fenced),
            };
        }
        if was != state.producer {
            return Err(if was.id == state.producer.id { Refusal::Fenced } else { Refusal::UnknownProducer });
        }
        let (status, progress) = match (state.status, outcome) {
            (Status::Ending(..), _) => return Ok(Progress::Waits(Waiting::Retry(request.clone()))),
            (Status::Ongoing(open), _) => (Status::Ending(open, outcome), Progress::Waits(Waiting::Answer)),
            // The producer cannot know whether a write that has failed began a transaction, or will yet.
            (Status::Empty | Status::Ended(_), Outcome::Aborted) => (Status::Ended(outcome), Progress::Done),
            (Status::Empty | Status::Ended(_), Outcome::Committed) => return Err(Refusal::InvalidState),
        };
        let producer = self.successor(was, out);
        self.store(&request.id, IdState { producer, previous: Some(was), status, ..state }, now_ms, out);
        Ok(progress)
    }

    /// Returns the next epoch. No client gets the highest one, which is kept for fencing it after a timeout.
    fn successor(&mut self, producer: Producer, out: &mut Vec<Effect<R>>) -> Producer {
        match producer {
            Producer { id, epoch } if epoch < i16::MAX - 1 => Producer { id, epoch: epoch + 1 },
            Producer { .. } => self.new_producer(out),
        }
    }

    fn add(
        &mut self,
        id: &Arc<str>,
        mut state: IdState,
        participants: &[Participant],
        now_ms: u64,
        out: &mut Vec<Effect<R>>,
    ) -> Result<(), Refusal> {
        let (mut open, is_new) = match std::mem::replace(&mut state.status, Status::Empty) {
            Status::Ongoing(open) => (open, false),
            _ => {
                let (sequence, producer_id) = (self.next_sequence, state.producer.id);
                (Transaction { sequence, producer_id, started_ms: now_ms, participants: BTreeSet::new() }, true)
            }
        };
        let before = open.participants.len();
        open.participants.extend(participants.iter().cloned());
        if open.participants.len() == before {
            return Ok(());
        }
        // The producer has used its epoch, so no earlier instance may claim it any more.
        let state = IdState { status: Status::Ongoing(open), previous: None, ..state };
        self.check_memory(id, &state)?;
        if is_new {
            self.take_sequence(out);
        }
        self.store(id, state, now_ms, out);
        Ok(())
    }

    fn on_timer(&mut self, id: &Arc<str>, now_ms: u64, out: &mut Vec<Effect<R>>) {
        self.set_timer(id, None);
        let Some(state) = self.get(id).cloned() else { return };
        match state.status {
            Status::Ongoing(open) => {
                let producer = Producer { epoch: state.producer.epoch.saturating_add(1), ..state.producer };
                let (previous, status) = (Some(state.producer), Status::Ending(open, Outcome::Aborted));
                self.store(id, IdState { producer, previous, status, ..state }, now_ms, out);
            }
            Status::Ending(..) => self.deliver(id, out),
            Status::Empty | Status::Ended(_) => {
                self.bytes -= self.ids.remove(id).map_or(0, |entry| entry.bytes);
                self.write(Record::Id(id.clone(), None), out);
            }
        }
    }

    /// Finishes a transaction whose participants all have the outcome.
    fn complete(&mut self, id: &Arc<str>, now_ms: u64, out: &mut Vec<Effect<R>>) {
        let Some(entry) = self.ids.get_mut(id) else { return };
        let Status::Ending(_, outcome) = entry.state.status else { return };
        let (waiting, state) = (std::mem::take(&mut entry.waiting), entry.state.clone());
        let granted = Granted { producer: state.producer, transaction: None };
        self.store(id, IdState { status: Status::Ended(outcome), ..state }, now_ms, out);
        for (waiting, reply) in waiting {
            match waiting {
                // The decision is durable, so this need not wait for the last record.
                Waiting::Answer => out.push(Effect::Answer(reply, Ok(granted))),
                Waiting::Retry(request) => self.request(request, reply, now_ms, out),
            }
        }
    }

    /// Delivers the outcome to the participants that lack it and have no delivery under way.
    fn deliver(&mut self, id: &Arc<str>, out: &mut Vec<Effect<R>>) {
        let (coordinator, oldest) = (self.coordinator_id(), self.unfinished.first().copied().unwrap_or(0));
        let Some(entry) = self.ids.get_mut(id) else { return };
        let Status::Ending(Transaction { sequence, producer_id, .. }, outcome) = entry.state.status else { return };
        let transaction = TransactionId { coordinator, sequence };
        let due = entry.remaining.iter_mut().filter_map(|(participant, is_under_way)| {
            (!std::mem::replace(is_under_way, true)).then(|| participant.clone())
        });
        for participant in due.collect::<Vec<_>>() {
            let deliver = Effect::Deliver { id: id.clone(), participant, transaction, producer_id, outcome, oldest };
            self.when_durable(id, deliver, out);
        }
    }

    /// Changes the state of an id and writes it.
    fn store(&mut self, id: &Arc<str>, state: IdState, now_ms: u64, out: &mut Vec<Effect<R>>) {
        let state = IdState { updated_ms: now_ms, ..state };
        self.write(Record::Id(id.clone(), Some(state.clone())), out);
        self.set(id, state);
        self.deliver(id, out);
    }

    /// Changes the state of an id in memory, with everything that is derived from it.
    fn set(&mut self, id: &Arc<str>, state: IdState) {
        let due_ms = match (self.ids.get(id), &state.status) {
            // The lead may have changed since the transaction began.
            (Some(old), Status::Ongoing(_)) if matches!(old.state.status, Status::Ongoing(_)) => old.due_ms,
            _ => self.timeout_of(&state).map(|(since_ms, limit_ms)| self.steady_ms(since_ms).saturating_add(limit_ms)),
        };
        self.set_timer(id, None);
        let mut waiting = Vec::new();
        if let Some(old) = self.ids.remove(id) {
            self.bytes -= old.bytes;
            old.state.status.transaction().inspect(|old| _ = self.unfinished.remove(&old.sequence));
            waiting = old.waiting;
        }
        self.unfinished.extend(state.status.transaction().map(|transaction| transaction.sequence));
        let remaining = match &state.status {
            Status::Ending(ending, _) => ending.participants.iter().map(|one| (one.clone(), false)).collect(),
            Status::Empty | Status::Ongoing(_) | Status::Ended(_) => BTreeMap::new(),
        };
        let bytes = state.bytes(id);
        self.bytes += bytes;
        self.ids.insert(id.clone(), Entry { state, bytes, written: self.written, due_ms: None, remaining, waiting });
        self.set_timer(id, due_ms);
    }

    /// Returns the Unix time at which the timeout or the expiry of an id begins, and its length.
    fn timeout_of(&self, state: &IdState) -> Option<(u64, u64)> {
        match &state.status {
            Status::Ongoing(open) => Some((open.started_ms, state.timeout_ms.into())),
            Status::Ending(..) => None,
            Status::Empty | Status::Ended(_) => Some((state.updated_ms, self.limits.expiration_ms?)),
        }
    }

    fn set_timer(&mut self, id: &Arc<str>, due_ms: Option<u64>) {
        let Some(entry) = self.ids.get_mut(id) else { return };
        if let Some(old_ms) = std::mem::replace(&mut entry.due_ms, due_ms) {
            self.timers.remove(&(old_ms, id.clone()));
        }
        self.timers.extend(due_ms.map(|due_ms| (due_ms, id.clone())));
    }

    fn check_memory(&self, id: &str, state: &IdState) -> Result<(), Refusal> {
        let known = self.ids.get(id);
        let is_open = known.is_some_and(|entry| entry.state.status.transaction().is_some());
        let has_spare = known.is_some() && self.unfinished.len() - usize::from(is_open) < SPARE_TRANSACTIONS;
        match state.bytes(id) {
            bytes if bytes > MAX_ID_BYTES => Err(Refusal::TooLarge),
            bytes if bytes.saturating_sub(known.map_or(0, |entry| entry.bytes)) <= self.room_bytes => Ok(()),
            bytes if has_spare && bytes <= SPARE_ID_BYTES => Ok(()),
            _ => Err(Refusal::Full),
        }
    }

    fn write(&mut self, record: Record, out: &mut Vec<Effect<R>>) {
        self.written += 1;
        out.push(Effect::Write(record));
    }

    fn when_durable(&mut self, id: &str, effect: Effect<R>, out: &mut Vec<Effect<R>>) {
        // The tombstone of an unknown id may not be durable yet.
        match self.ids.get(id).map_or(self.written, |entry| entry.written) {
            written if written <= self.durable => out.push(effect),
            written => self.deferred.entry(written).or_default().push(effect),
        }
    }

    fn granted(&self, id: &str) -> Granted {
        let state = self.get(id).expect("a request is granted only for a known id");
        let id_of = |open: &Transaction| TransactionId { coordinator: self.coordinator_id(), sequence: open.sequence };
        Granted { producer: state.producer, transaction: state.status.transaction().map(id_of) }
    }

    /// Returns an unused sequence. Its reservation precedes the record that uses it.
    fn take_sequence(&mut self, out: &mut Vec<Effect<R>>) -> u64 {
        if self.next_sequence == self.counter.reserved {
            self.counter.reserved += RESERVATION;
            self.write(Record::Counter(self.counter), out);
        }
        self.next_sequence += 1;
        self.next_sequence - 1
    }

    /// Producer ids are from 2^61 to 2^62, where no other source has any.
    fn new_producer(&mut self, out: &mut Vec<Effect<R>>) -> Producer {
        Producer { id: 1 << 61 | i64::from(self.counter.number) << 42 | self.take_sequence(out) as i64, epoch: 0 }
    }

    /// Pulsar's coordinators count from 0, far below this.
    fn coordinator_id(&self) -> u64 {
        u64::from(Counter::NUMBERS + self.counter.number)
    }
}
