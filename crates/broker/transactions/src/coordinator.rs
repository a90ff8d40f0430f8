//! The transaction coordinator, which decides the outcome (commit or abort) of transactions.
//!
//! It is a state machine without I/O: its driver writes its records to a log and notifies the participants (the topics
//! and subscriptions that a transaction has used). A transaction id consists of the coordinator's id and a sequence
//! that the coordinator counts up.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use pulsar_proto::transaction::{Outcome, TxnId};

use crate::Position;

/// The upper bounds of the buckets of [`Counters::durations`].
pub const DURATIONS_MS: [u64; 13] =
    [10, 20, 50, 100, 500, 1000, 5000, 15_000, 30_000, 60_000, 300_000, 1_500_000, 3_000_000];

/// Delay before a failed notification of a participant is retried.
const RETRY_MS: u64 = 1000;

/// Memory limit for the transactions of one coordinator. Ending a transaction needs no additional memory.
const MAX_BYTES: usize = 64 << 20;

/// Estimated memory of a transaction and (below) of a participant, excluding their names.
const TRANSACTION_BYTES: usize = 1024;
const PARTICIPANT_BYTES: usize = 128;

/// Tracks the transactions of one coordinator, from the first request until the last participant has applied the
/// outcome.
///
/// | state \ event | a record is durable | a participant joins | its end is requested | it times out | all participants have applied the outcome |
/// |---|---|---|---|---|---|
/// | beginning | open; the client gets its id | not found | not found | | |
/// | open | | a record is written, then the client is answered | deciding; a record is written | deciding to abort | |
/// | deciding | notifying: participants are notified | refused | waits, or is refused for the opposite outcome | | |
/// | notifying | | refused | as for deciding | | ended; a record is written, and the client is answered |
/// | ended | forgotten, with all its records | refused | not found | | |
///
/// An empty cell means no change. A failed notification is retried. When a record cannot be written, it is unknown what
/// is durable: this coordinator becomes unusable, and the next one recovers from the log.
///
/// Invariants: a participant is only notified of an outcome that is durable, and never of two different ones; an id is
/// issued only once, across crashes; a client learns of an end only when every participant has made it durable.
#[derive(Debug)]
pub struct Coordinator {
    id: u64,
    /// Limit on active transactions. `None` means no limit on their number.
    max_active: Option<usize>,
    /// The sequence of the next transaction.
    next: u64,
    /// The transactions by sequence. The oldest one is the low-water mark, below which participants may forget
    /// transactions.
    transactions: BTreeMap<u64, Transaction>,
    /// Number of transactions that only wait for their final record.
    ended_count: usize,
    /// Estimated memory of all transactions.
    bytes: usize,
    /// The timeouts of open transactions, as steady time and sequence.
    deadlines: BTreeSet<(u64, u64)>,
    /// The times at which notifications are retried, as steady time and sequence.
    retries: BTreeSet<(u64, u64)>,
    /// See [`Self::set_lead`].
    lead_ms: i64,
    /// The records that are being written, in order.
    writing: VecDeque<PendingWrite>,
    /// True after [`Event::LogLost`]. All requests are refused from then on.
    is_log_lost: bool,
    pub counters: Counters,
}

/// Statistics since the coordinator was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    pub created: u64,
    pub committed: u64,
    pub aborted: u64,
    pub timed_out: u64,
    /// Number of log records written.
    pub records: u64,
    /// Histogram of transaction durations: one bucket up to each of [`DURATIONS_MS`], and one for longer ones.
    pub durations: [u64; DURATIONS_MS.len() + 1],
}

/// A transaction whose final record is not durable yet.
#[derive(Debug)]
struct Transaction {
    /// The role that began the transaction. If set, other roles cannot see the transaction.
    owner: Option<Arc<str>>,
    /// The start of the transaction, in Unix milliseconds.
    opened_ms: u64,
    /// The timeout: the transaction is aborted if it is still open this long after its start.
    ttl_ms: u64,
    /// The end of the timeout, in [steady time](Coordinator::set_lead).
    deadline_ms: u64,
    participants: BTreeSet<Participant>,
    /// The memory that this transaction counts against [`MAX_BYTES`].
    bytes: usize,
    state: State,
    /// The positions of its log records, which are released when it has ended.
    records: Vec<Position>,
    /// The requests that wait for the transaction to end.
    waiting: Vec<RequestId>,
}

/// The state of a transaction. See the table at [`Coordinator`].
#[derive(Debug)]
enum State {
    /// The first record is being written.
    Beginning,
    Open,
    /// The record with the outcome is being written.
    Deciding(Outcome),
    Notifying {
        outcome: Outcome,
        /// The participants that have not applied the outcome yet, each with whether a notification is in flight.
        remaining: BTreeMap<Participant, bool>,
    },
    /// All participants have applied the outcome, and the final record is being written.
    Ended(Outcome),
}

/// A topic or subscription that takes part in a transaction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Participant {
    Topic(Arc<str>),
    Subscription { topic: Arc<str>, name: Arc<str> },
}

/// An id that the requester chooses, and that is returned with the answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u64);

/// The principal on whose behalf a request is made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Caller {
    /// A superuser, or any client if clients are not told apart by role.
    Unrestricted,
    Role(Arc<str>),
}

/// A client's request to begin a transaction, add participants to it, or end it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    Begin { ttl_ms: u64, owner: Option<Arc<str>> },
    Join { id: TxnId, caller: Caller, participants: Vec<Participant> },
    End { id: TxnId, caller: Caller, outcome: Outcome },
}

/// An input of the [`Coordinator`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Requested {
        request: RequestId,
        what: Request,
    },
    /// The oldest pending record is durable at this position.
    Written(Position),
    /// The log accepts no more writes, or the outcome of a write is unknown.
    LogLost,
    /// The result of notifying a participant.
    Notified {
        id: TxnId,
        participant: Participant,
        succeeded: bool,
    },
    /// The timer has fired; see [`Coordinator::next_time_ms`].
    Tick,
}

/// An action that the [`Coordinator`] asks its driver to perform.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Write this record, in the order of the effects. Each write is answered by [`Event::Written`] or
    /// [`Event::LogLost`].
    Write(Record),
    /// Notify a participant of the outcome, and answer with [`Event::Notified`]. Every transaction with a sequence
    /// below `oldest` has ended on all participants.
    Notify {
        id: TxnId,
        participant: Participant,
        outcome: Outcome,
        oldest: u64,
    },
    Answer {
        request: RequestId,
        result: Result<TxnId, CoordinatorRefusal>,
    },
    /// These records are no longer needed.
    Forget(Vec<Position>),
}

/// The reason why the coordinator refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CoordinatorRefusal {
    #[error("coordinator {coordinator} has {limit} active transactions already")]
    TooMany { coordinator: u64, limit: usize },
    #[error("the open transactions of coordinator {coordinator} have reached their share of --memory-limit, which is at most {} MiB: commit or abort some", MAX_BYTES >> 20)]
    Full { coordinator: u64 },
    /// The transaction does not exist, or belongs to another owner.
    #[error("The transaction with this txdID `{id}`not found ")]
    NotFound { id: TxnId },
    #[error("Expect Txn `{id}` to be in {expected} status but it is in {is} status")]
    WrongStatus { id: TxnId, expected: Status, is: Status },
    #[error("coordinator {coordinator} is not ready: it must first recover from its transaction log")]
    NotReady { coordinator: u64 },
}

/// The status of a transaction, as recorded in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Open,
    Committing,
    Committed,
    Aborting,
    Aborted,
}

impl std::fmt::Display for Status {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(match self {
            Status::Open => "OPEN",
            Status::Committing => "COMMITTING",
            Status::Committed => "COMMITTED",
            Status::Aborting => "ABORTING",
            Status::Aborted => "ABORTED",
        })
    }
}

/// A record of the coordinator's log: the state that must survive a crash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub id: TxnId,
    /// When the record was written, in Unix milliseconds.
    pub written_ms: u64,
    /// The newest sequence that was issued.
    pub newest: u64,
    pub what: Step,
}

/// The change to a transaction that a [`Record`] describes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    Begin {
        opened_ms: u64,
        ttl_ms: u64,
        owner: Option<Arc<str>>,
    },
    JoinTopics(Vec<Arc<str>>),
    /// Pairs of topic and subscription name.
    JoinSubscriptions(Vec<(Arc<str>, Arc<str>)>),
    /// A change of the transaction's status.
    ChangeStatus {
        from: Status,
        to: Status,
    },
}

/// A record that is being written for the transaction with this sequence.
#[derive(Debug)]
struct PendingWrite {
    sequence: u64,
    what: OnWritten,
}

/// The action to take when a record is durable.
#[derive(Debug)]
enum OnWritten {
    Begin(RequestId),
    /// If a request needs two records, only the last one carries the request id.
    Join(Vec<Participant>, Option<RequestId>),
    Decide,
    End,
}

/// A view of a transaction that is open or ending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionView<'a> {
    pub id: TxnId,
    pub status: Status,
    pub owner: Option<&'a str>,
    pub opened_ms: u64,
    pub ttl_ms: u64,
    pub participants: &'a BTreeSet<Participant>,
}

impl Coordinator {
    /// Creates a coordinator. If its log is not empty, feed the records to [`Self::replay`] next. `newest` is the
    /// newest sequence known to have been issued, whatever is left of the log.
    pub fn new(id: u64, max_active: Option<usize>, newest: Option<u64>) -> Coordinator {
        Coordinator {
            id,
            max_active,
            next: newest.map_or(0, |newest| newest + 1),
            transactions: BTreeMap::new(),
            ended_count: 0,
            bytes: 0,
            deadlines: BTreeSet::new(),
            retries: BTreeSet::new(),
            lead_ms: 0,
            writing: VecDeque::new(),
            is_log_lost: false,
            counters: Counters::default(),
        }
    }

    /// Applies a record from the log. Returns the positions of records that are no longer needed.
    pub fn replay(&mut self, record: Record, at: Position) -> Vec<Position> {
        let sequence = record.id.sequence;
        self.next = self.next.max(record.newest.saturating_add(1)).max(sequence.saturating_add(1));
        if let Step::Begin { opened_ms, ttl_ms, owner } = record.what {
            let new = || Transaction::new(owner, opened_ms, ttl_ms, State::Open);
            let transaction = self.transactions.entry(sequence).or_insert_with(new);
            transaction.records.push(at);
            return Vec::new();
        }
        let Some(transaction) = self.transactions.get_mut(&sequence) else { return vec![at] };
        transaction.records.push(at);
        match (record.what, &transaction.state) {
            (Step::JoinTopics(topics), State::Open) => {
                transaction.participants.extend(topics.into_iter().map(Participant::Topic));
            }
            (Step::JoinSubscriptions(all), State::Open) => {
                let participant = |(topic, name)| Participant::Subscription { topic, name };
                transaction.participants.extend(all.into_iter().map(participant));
            }
            (Step::ChangeStatus { to: Status::Committing, .. }, State::Open) => {
                transaction.state = State::Deciding(Outcome::Committed);
            }
            (Step::ChangeStatus { to: Status::Aborting, .. }, State::Open) => {
                transaction.state = State::Deciding(Outcome::Aborted)
            }
            (Step::ChangeStatus { to: Status::Committed, .. }, State::Deciding(Outcome::Committed))
            | (Step::ChangeStatus { to: Status::Aborted, .. }, State::Deciding(Outcome::Aborted)) => {
                return self.transactions.remove(&sequence).map_or_else(Vec::new, |over| over.records);
            }
            // Pulsar writes a record before it checks whether the change is allowed, and skips such a record on replay.
            _ => {}
        }
        Vec::new()
    }

    /// Returns records that can replace all replayed ones when appended to the log. Any prefix of them changes nothing
    /// when it is replayed after the old records.
    pub fn snapshot_records(&self) -> Vec<Record> {
        let mut records = Vec::new();
        for (sequence, Transaction { owner, opened_ms, ttl_ms, participants, state, .. }) in &self.transactions {
            let begin = Step::Begin { opened_ms: *opened_ms, ttl_ms: *ttl_ms, owner: owner.clone() };
            let joins = participants.iter().cloned().map(|participant| match participant {
                Participant::Topic(topic) => Step::JoinTopics(vec![topic]),
                Participant::Subscription { topic, name } => Step::JoinSubscriptions(vec![(topic, name)]),
            });
            let decision = match state {
                State::Open => None,
                State::Deciding(outcome) => {
                    Some(Step::ChangeStatus { from: Status::Open, to: ending_status(*outcome) })
                }
                State::Beginning | State::Notifying { .. } | State::Ended(_) => unreachable!("no replay leads there"),
            };
            // The last record of a log provides the newest id.
            let record = |what| Record {
                id: TxnId::new(self.id, *sequence),
                written_ms: *opened_ms,
                newest: self.next - 1,
                what,
            };
            records.extend([begin].into_iter().chain(joins).chain(decision).map(record));
        }
        records
    }

    /// Sets by how much the Unix time of the following calls is ahead of the *steady time*, which never jumps and was not
    /// ahead of the true time at the recovery. Timers go by that, so a wrong clock neither hastens nor stops them.
    pub fn set_lead(&mut self, lead_ms: i64) {
        self.lead_ms = lead_ms;
    }

    fn steady_ms(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_add_signed(-self.lead_ms)
    }

    /// Finishes recovery. Decided outcomes are sent to all participants again, because it is unknown which ones
    /// received them.
    pub fn recovered(&mut self, now_ms: u64, out: &mut Vec<Effect>) {
        let mut decided = Vec::new();
        let steady_ms = self.steady_ms(now_ms);
        for (sequence, transaction) in &mut self.transactions {
            // It has begun by now, whatever clock has stamped it.
            transaction.deadline_ms = transaction.deadline_ms.min(steady_ms.saturating_add(transaction.ttl_ms));
            transaction.bytes += transaction.participants.iter().map(Participant::bytes).sum::<usize>();
            self.bytes += transaction.bytes;
            match transaction.state {
                State::Open => drop(self.deadlines.insert((transaction.deadline_ms, *sequence))),
                _ => decided.push(*sequence),
            }
        }
        decided.into_iter().for_each(|sequence| self.notify_all(sequence, now_ms, out));
    }

    /// Handles an event at the Unix time `now_ms`.
    pub fn on_event(&mut self, now_ms: u64, event: Event, out: &mut Vec<Effect>) {
        match event {
            Event::Requested { request, .. } if self.is_log_lost => {
                out.push(Effect::Answer {
                    request,
                    result: Err(CoordinatorRefusal::NotReady { coordinator: self.id }),
                });
            }
            _ if self.is_log_lost => {}
            Event::Requested { request, what } => {
                let result = match what {
                    Request::Begin { ttl_ms, owner } => self.begin(request, ttl_ms, owner, now_ms, out),
                    Request::Join { id, caller, participants } => {
                        self.join(request, id, &caller, participants, now_ms, out)
                    }
                    Request::End { id, caller, outcome } => self.end(request, id, &caller, outcome, now_ms, out),
                };
                match result {
                    Ok(None) => {}
                    Ok(Some(id)) => out.push(Effect::Answer { request, result: Ok(id) }),
                    Err(refusal) => out.push(Effect::Answer { request, result: Err(refusal) }),
                }
            }
            Event::Written(at) => self.written(at, now_ms, out),
            Event::LogLost => self.log_lost(out),
            Event::Notified { id, participant, succeeded } => self.on_notified(id, participant, succeeded, now_ms, out),
            Event::Tick => {
                let steady_ms = self.steady_ms(now_ms);
                while let Some(sequence) = pop_due(&mut self.deadlines, steady_ms) {
                    self.counters.timed_out += 1;
                    self.decide(sequence, Outcome::Aborted, now_ms, out);
                }
                while let Some(sequence) = pop_due(&mut self.retries, steady_ms) {
                    self.notify_remaining(sequence, out);
                }
            }
        }
    }

    /// Returns the next time at which [`Event::Tick`] has work to do.
    pub fn next_time_ms(&self) -> Option<u64> {
        let (deadline, retry) = (self.deadlines.first(), self.retries.first());
        deadline.into_iter().chain(retry).map(|(due, _)| due.saturating_add_signed(self.lead_ms)).min()
    }

    fn begin(
        &mut self,
        request: RequestId,
        ttl_ms: u64,
        owner: Option<Arc<str>>,
        now_ms: u64,
        out: &mut Vec<Effect>,
    ) -> Result<Option<TxnId>, CoordinatorRefusal> {
        if let Some(limit) = self.max_active.filter(|limit| self.transactions.len() - self.ended_count >= *limit) {
            return Err(CoordinatorRefusal::TooMany { coordinator: self.id, limit });
        }
        let deadline_ms = self.steady_ms(now_ms).saturating_add(ttl_ms);
        let transaction =
            Transaction { deadline_ms, ..Transaction::new(owner.clone(), now_ms, ttl_ms, State::Beginning) };
        self.reserve_memory(transaction.bytes)?;
        let sequence = self.next;
        if let Some((newest, _)) = self.transactions.last_key_value() {
            assert!(sequence > *newest, "coordinator {} issues sequence {sequence} after {newest}", self.id);
        }
        self.next += 1;
        self.transactions.insert(sequence, transaction);
        let step = Step::Begin { opened_ms: now_ms, ttl_ms, owner };
        self.write(sequence, step, OnWritten::Begin(request), now_ms, out);
        Ok(None)
    }

    fn join(
        &mut self,
        request: RequestId,
        id: TxnId,
        caller: &Caller,
        mut participants: Vec<Participant>,
        now_ms: u64,
        out: &mut Vec<Effect>,
    ) -> Result<Option<TxnId>, CoordinatorRefusal> {
        let transaction = self.find(id, caller)?;
        if !matches!(transaction.state, State::Open) {
            return Err(CoordinatorRefusal::WrongStatus { id, expected: Status::Open, is: transaction.status() });
        }
        // A client repeats its request if the response was lost.
        participants.retain(|participant| !transaction.participants.contains(participant));
        if participants.is_empty() {
            return Ok(Some(id));
        }
        let bytes = participants.iter().map(Participant::bytes).sum();
        self.reserve_memory(bytes)?;
        self.find(id, caller)?.bytes += bytes;
        let (topics, subscriptions): (Vec<_>, Vec<_>) =
            participants.into_iter().partition(|participant| matches!(participant, Participant::Topic(_)));
        let is_last = subscriptions.is_empty();
        if !topics.is_empty() {
            let names = topics.iter().map(|participant| participant.topic().clone()).collect();
            let what = OnWritten::Join(topics, is_last.then_some(request));
            self.write(id.sequence, Step::JoinTopics(names), what, now_ms, out);
        }
        if !subscriptions.is_empty() {
            let names = subscriptions.iter().filter_map(|participant| match participant {
                Participant::Subscription { topic, name } => Some((topic.clone(), name.clone())),
                Participant::Topic(_) => None,
            });
            let step = Step::JoinSubscriptions(names.collect());
            self.write(id.sequence, step, OnWritten::Join(subscriptions, Some(request)), now_ms, out);
        }
        Ok(None)
    }

    fn end(
        &mut self,
        request: RequestId,
        id: TxnId,
        caller: &Caller,
        outcome: Outcome,
        now_ms: u64,
        out: &mut Vec<Effect>,
    ) -> Result<Option<TxnId>, CoordinatorRefusal> {
        let transaction = self.find(id, caller)?;
        match &transaction.state {
            // A client that has learned of the end finds the transaction gone, however soon it asks again.
            State::Beginning | State::Ended(_) => return Err(CoordinatorRefusal::NotFound { id }),
            State::Open => {
                transaction.waiting.push(request);
                self.decide(id.sequence, outcome, now_ms, out);
            }
            State::Deciding(is) | State::Notifying { outcome: is, .. } if *is == outcome => {
                transaction.waiting.push(request)
            }
            State::Deciding(_) | State::Notifying { .. } => {
                return Err(CoordinatorRefusal::WrongStatus {
                    id,
                    expected: ending_status(outcome),
                    is: transaction.status(),
                });
            }
        }
        Ok(None)
    }

    /// Returns the estimated memory of all transactions.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    fn reserve_memory(&mut self, bytes: usize) -> Result<(), CoordinatorRefusal> {
        if self.bytes + bytes > MAX_BYTES {
            return Err(CoordinatorRefusal::Full { coordinator: self.id });
        }
        self.bytes += bytes;
        Ok(())
    }

    /// Returns the transaction, if the caller is allowed to see it.
    fn find(&mut self, id: TxnId, caller: &Caller) -> Result<&mut Transaction, CoordinatorRefusal> {
        let is_own = id.coordinator == self.id;
        let found = self.transactions.get_mut(&id.sequence).filter(|_| is_own);
        found
            .filter(|transaction| !matches!(transaction.state, State::Beginning))
            .filter(|transaction| match (caller, &transaction.owner) {
                (Caller::Unrestricted, _) | (_, None) => true,
                (Caller::Role(role), Some(owner)) => role == owner,
            })
            .ok_or(CoordinatorRefusal::NotFound { id })
    }

    /// Starts ending an open transaction by writing the decision.
    fn decide(&mut self, sequence: u64, outcome: Outcome, now_ms: u64, out: &mut Vec<Effect>) {
        let Some(transaction) = self.transactions.get_mut(&sequence) else { return };
        assert!(
            matches!(transaction.state, State::Open),
            "transaction {} is decided as {outcome:?}, but it is already {}",
            TxnId::new(self.id, sequence),
            transaction.status()
        );
        transaction.state = State::Deciding(outcome);
        self.deadlines.remove(&(transaction.deadline_ms, sequence));
        let step = Step::ChangeStatus { from: Status::Open, to: ending_status(outcome) };
        self.write(sequence, step, OnWritten::Decide, now_ms, out);
    }

    fn write(&mut self, sequence: u64, what: Step, written: OnWritten, now_ms: u64, out: &mut Vec<Effect>) {
        let id = TxnId::new(self.id, sequence);
        self.writing.push_back(PendingWrite { sequence, what: written });
        out.push(Effect::Write(Record { id, written_ms: now_ms, newest: self.next - 1, what }));
    }

    fn written(&mut self, at: Position, now_ms: u64, out: &mut Vec<Effect>) {
        let Some(PendingWrite { sequence, what }) = self.writing.pop_front() else { return };
        self.counters.records += 1;
        let id = TxnId::new(self.id, sequence);
        let Some(transaction) = self.transactions.get_mut(&sequence) else { return };
        transaction.records.push(at);
        match what {
            OnWritten::Begin(request) => {
                let state = &transaction.state;
                assert!(matches!(state, State::Beginning), "transaction {id} is opened in state {state:?}");
                transaction.state = State::Open;
                self.deadlines.insert((transaction.deadline_ms, sequence));
                self.counters.created += 1;
                out.push(Effect::Answer { request, result: Ok(id) });
            }
            // An end that was requested in the meantime comes later in the log, so these participants are notified too.
            OnWritten::Join(participants, request) => {
                transaction.participants.extend(participants);
                out.extend(request.map(|request| Effect::Answer { request, result: Ok(id) }));
            }
            OnWritten::Decide => self.notify_all(sequence, now_ms, out),
            OnWritten::End => {
                let (state, bytes) = (&transaction.state, transaction.bytes);
                assert!(matches!(state, State::Ended(_)), "transaction {id} is forgotten in state {state:?}");
                assert!(bytes <= self.bytes, "transaction {id} releases {bytes} bytes of {}", self.bytes);
                self.ended_count -= 1;
                self.bytes -= transaction.bytes;
                let over = self.transactions.remove(&sequence);
                out.extend(over.map(|over| Effect::Forget(over.records)));
            }
        }
    }

    /// Notifies all participants, once the decision is durable.
    fn notify_all(&mut self, sequence: u64, now_ms: u64, out: &mut Vec<Effect>) {
        let Some(transaction) = self.transactions.get_mut(&sequence) else { return };
        let State::Deciding(outcome) = transaction.state else { return };
        let remaining = transaction.participants.iter().map(|participant| (participant.clone(), false)).collect();
        transaction.state = State::Notifying { outcome, remaining };
        self.notify_remaining(sequence, out);
        self.finish_if_all_notified(sequence, now_ms, out);
    }

    fn notify_remaining(&mut self, sequence: u64, out: &mut Vec<Effect>) {
        let oldest = self.oldest();
        let id = TxnId::new(self.id, sequence);
        let Some(transaction) = self.transactions.get_mut(&sequence) else { return };
        let State::Notifying { outcome, remaining } = &mut transaction.state else { return };
        for (participant, is_in_flight) in remaining.iter_mut().filter(|(_, in_flight)| !**in_flight) {
            *is_in_flight = true;
            out.push(Effect::Notify { id, participant: participant.clone(), outcome: *outcome, oldest });
        }
    }

    fn on_notified(
        &mut self,
        id: TxnId,
        participant: Participant,
        succeeded: bool,
        now_ms: u64,
        out: &mut Vec<Effect>,
    ) {
        let Some(transaction) = self.transactions.get_mut(&id.sequence) else { return };
        let State::Notifying { remaining, .. } = &mut transaction.state else { return };
        if succeeded {
            remaining.remove(&participant);
            self.finish_if_all_notified(id.sequence, now_ms, out);
        } else if let Some(is_in_flight) = remaining.get_mut(&participant) {
            *is_in_flight = false;
            let due_ms = self.steady_ms(now_ms) + RETRY_MS;
            self.retries.insert((due_ms, id.sequence));
        }
    }

    fn finish_if_all_notified(&mut self, sequence: u64, now_ms: u64, out: &mut Vec<Effect>) {
        let Some(transaction) = self.transactions.get_mut(&sequence) else { return };
        let State::Notifying { outcome, remaining } = &transaction.state else { return };
        if !remaining.is_empty() {
            return;
        }
        let outcome = *outcome;
        transaction.state = State::Ended(outcome);
        self.ended_count += 1;
        // The decision and its effects are durable. The final record only saves the next coordinator from notifying
        // again.
        let id = TxnId::new(self.id, sequence);
        out.extend(transaction.waiting.drain(..).map(|request| Effect::Answer { request, result: Ok(id) }));
        let (counter, to) = match outcome {
            Outcome::Committed => (&mut self.counters.committed, Status::Committed),
            Outcome::Aborted => (&mut self.counters.aborted, Status::Aborted),
        };
        *counter += 1;
        let took_ms = now_ms.saturating_sub(transaction.opened_ms);
        self.counters.durations[DURATIONS_MS.partition_point(|bound| *bound < took_ms)] += 1;
        self.write(sequence, Step::ChangeStatus { from: ending_status(outcome), to }, OnWritten::End, now_ms, out);
    }

    fn log_lost(&mut self, out: &mut Vec<Effect>) {
        self.is_log_lost = true;
        let of_records = self.writing.drain(..).filter_map(|writing| match writing.what {
            OnWritten::Begin(request) => Some(request),
            OnWritten::Join(_, request) => request,
            OnWritten::Decide | OnWritten::End => None,
        });
        let of_ends = self.transactions.values_mut().flat_map(|transaction| transaction.waiting.drain(..));
        let refusal = CoordinatorRefusal::NotReady { coordinator: self.id };
        out.extend(of_records.chain(of_ends).map(|request| Effect::Answer { request, result: Err(refusal) }));
    }

    /// Returns all tracked transactions, oldest first. This includes ended ones whose final record is not durable yet.
    pub fn active(&self) -> impl Iterator<Item = TransactionView<'_>> {
        self.transactions.iter().map(|(sequence, transaction)| TransactionView {
            id: TxnId::new(self.id, *sequence),
            status: transaction.status(),
            owner: transaction.owner.as_deref(),
            opened_ms: transaction.opened_ms,
            ttl_ms: transaction.ttl_ms,
            participants: &transaction.participants,
        })
    }

    /// Returns the low-water mark: every transaction with a smaller sequence has ended on all participants.
    pub fn oldest(&self) -> u64 {
        self.transactions.first_key_value().map_or(self.next, |(oldest, _)| *oldest)
    }

    /// Returns the newest sequence that was issued.
    pub fn newest(&self) -> Option<u64> {
        self.next.checked_sub(1)
    }
}

impl Transaction {
    fn new(owner: Option<Arc<str>>, opened_ms: u64, ttl_ms: u64, state: State) -> Transaction {
        Transaction {
            bytes: TRANSACTION_BYTES + owner.as_deref().map_or(0, str::len),
            owner,
            opened_ms,
            ttl_ms,
            deadline_ms: opened_ms.saturating_add(ttl_ms),
            participants: BTreeSet::new(),
            state,
            records: Vec::new(),
            waiting: Vec::new(),
        }
    }

    fn status(&self) -> Status {
        match &self.state {
            State::Beginning | State::Open => Status::Open,
            State::Deciding(outcome) | State::Notifying { outcome, .. } => ending_status(*outcome),
            State::Ended(Outcome::Committed) => Status::Committed,
            State::Ended(Outcome::Aborted) => Status::Aborted,
        }
    }
}

impl Participant {
    pub fn topic(&self) -> &Arc<str> {
        match self {
            Participant::Topic(topic) | Participant::Subscription { topic, .. } => topic,
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Participant::Topic(topic) => PARTICIPANT_BYTES + topic.len(),
            Participant::Subscription { topic, name } => PARTICIPANT_BYTES + topic.len() + name.len(),
        }
    }
}

fn pop_due(times: &mut BTreeSet<(u64, u64)>, now_ms: u64) -> Option<u64> {
    let due = times.first().filter(|(due, _)| *due <= now_ms).copied()?;
    times.remove(&due);
    Some(due.1)
}

fn ending_status(outcome: Outcome) -> Status {
    match outcome {
        Outcome::Committed => Status::Committing,
        Outcome::Aborted => Status::Aborting,
    }
}
