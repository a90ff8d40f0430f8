//! Transactional acknowledgements. [`PendingAcks`] makes the decisions, and [`crate::ack_log`] stores its records.
//!
//! A commit has three steps, each durable before the next: the end record, the subscription's cursor, and the
//! pending-ack log's cursor. Without the last step the commit would be applied again after a crash, even to a
//! subscription that has since been rewound.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use managed_ledger::{Ack as CursorAck, Now, Position};
use pulsar_proto::TopicName;
use rustc_hash::FxHashMap;
use small_collections::OnDemand;
use tokio::sync::{mpsc, oneshot};
use transactions::pending_acks::{Acks, EndAction, EntryPart, Record, ReleasedAcks};
use transactions::{Outcome, PendingAcks, TxnId};

use super::dispatch::count_unacked;
use super::followers::compaction;
use super::followers::transactions::{from_txn_position, to_txn_position};
use super::sealing::Sealing;
use super::subscriptions::{Consuming, PendingOperation, refused};
use super::tokens::{TokenOwner, Tokens};
use super::traced::{TopicTraces, TracedAck};
use super::{ShardContext, Topic, TopicLog};
use crate::ack_log::{AckLog, AckLogCommand, AckLogEvent};
use crate::consuming::TransactionalAck;
use crate::mailbox::Reply;
use crate::outbound::AckReceipt;
use crate::stats::{LogStats, MessageState, PendingAckStats};
use crate::subscription::Subscription;

/// Maximum number of requests of one subscription that wait for its log. Further requests are rejected.
const MAX_IN_FLIGHT: usize = 200_000;

/// Memory limit for the pending acknowledgements of one subscription, measured by [`Acks::bytes`]. It allows about half
/// a million messages.
const MAX_BYTES: usize = 128 << 20;

/// The pending acknowledgements of a subscription that takes part in transactions.
#[derive(Default)]
pub(crate) struct PendingAckState {
    state_machine: PendingAcks,
    state: State,
    /// The bytes of the acknowledgements that wait for the log to open.
    waiting_bytes: usize,
    /// The bytes of all pending acknowledgements; `bytes` has them by transaction.
    pending_bytes: usize,
    bytes: BTreeMap<TxnId, usize>,
    /// A cursor reset that waits until the pending acknowledgements are recovered.
    reset: Option<Reset>,
    /// The channel to the log's task; `None` if no task is running.
    log: Option<mpsc::UnboundedSender<(Now, AckLogCommand)>>,
    /// The records being written to the log, in order.
    writing: VecDeque<Writing>,
    /// The log positions of each transaction's records, oldest first.
    records: BTreeMap<TxnId, Vec<Position>>,
    last_record: Option<Position>,
    /// An end record that was kept only because it was the last record of the log.
    retained_end: Option<Position>,
    /// `records` cannot be used to drop single entries, because some hold records of several transactions or have an
    /// unknown write outcome. Until no transaction is left, only a prefix of the log is dropped.
    trim_prefix_only: bool,
    /// The requests that wait for a transaction to end.
    ending: BTreeMap<TxnId, Vec<Reply<()>>>,
    /// Commits that wait for their records to be dropped from the log, by the token of that request.
    forgetting: BTreeMap<u64, TxnId>,
    /// The requests that wait for the log to be deleted.
    deleting: Vec<Reply<()>>,
    /// When recovery of the log began and ended, in Unix milliseconds.
    recovered_ms: (u64, u64),
    committed: u64,
    aborted: u64,
}

/// One subscription, with the parts of its topic that its transactional acknowledgements may use during one call.
pub(super) struct TransactionalAcks<'a> {
    subscription: &'a mut Subscription,
    topic: &'a TopicName,
    sealing: &'a Sealing,
    ledger: &'a mut TopicLog,
    tokens: &'a mut Tokens,
    waiting: &'a mut OnDemand<FxHashMap<u64, PendingOperation>>,
    new_ack_logs: &'a mut OnDemand<Vec<AckLog>>,
    traces: &'a mut TopicTraces,
    dirty: &'a mut bool,
}

/// What an event of a pending-ack log means for the topic.
enum Consequence {
    /// The log is recovered, so this reset can go on.
    Reset(Reset),
    Fenced,
    /// The task of the log has ended. If there are replies, the log is deleted, and so is the subscription.
    Ended {
        deleting: Vec<Reply<()>>,
    },
}

/// The state of a subscription's pending-ack log.
#[derive(Default)]
enum State {
    #[default]
    NoLog,
    /// The log is being created. Nothing is pending yet, and these requests wait.
    Creating(Vec<Request>),
    /// The log is being recovered. Nothing is dispatched, because the pending acknowledgements are unknown; these
    /// requests wait.
    Reading(Vec<Request>),
    /// Recovery failed. Nothing is dispatched, and requests are rejected.
    Unreadable(BrokerError),
    Open,
}

/// A transactional acknowledgement, or a request to end a transaction.
enum Request {
    Ack { id: TxnId, acks: Acks, receipt: Option<AckReceipt> },
    End { id: TxnId, outcome: Outcome, oldest: Option<u64>, reply: Reply<()> },
}

/// The arguments of a deferred [`Topic::reset`].
pub(super) struct Reset {
    pub(super) position: Position,
    pub(super) ack_set: Option<Box<[i64]>>,
    pub(super) reply: Reply<()>,
}

/// A record being written to the log, with what is needed to handle the result.
enum Writing {
    Ack(TxnId, Option<AckReceipt>),
    /// An end record. Only the last record of a transaction's end carries the outcome.
    End(TxnId, Option<Outcome>),
}

/// The messages of an entry that may be dispatched.
pub(super) enum Dispatchable {
    All,
    /// The messages whose bits are set.
    Some(Box<[i64]>),
    Nothing,
    /// Neither this entry nor later ones: a cumulative acknowledgement of a later entry would include this one,
    /// whatever the outcome of its transaction.
    NotYet,
}

impl PendingAckState {
    /// The part of an entry that may be dispatched. `unacked` is the cursor's ack set for a partly acknowledged batch.
    pub(super) fn dispatchable(&self, position: Position, unacked: Option<&[i64]>) -> Dispatchable {
        let is_covered =
            self.state_machine.cumulative().is_some_and(|(_, through, _)| to_txn_position(position) <= through);
        if is_covered || matches!(self.state, State::Reading(_) | State::Unreadable(_)) {
            return Dispatchable::NotYet;
        }
        let Some(held) = self.state_machine.held(to_txn_position(position)) else { return Dispatchable::All };
        let left: Box<[i64]> = match unacked {
            Some(unacked) => held.remaining().iter().zip(unacked).map(|(one, other)| one & other).collect(),
            None => held.remaining().into(),
        };
        if count_unacked(&left) == 0 { Dispatchable::Nothing } else { Dispatchable::Some(left) }
    }

    /// Whether a commit may still apply a cumulative acknowledgement.
    pub(super) fn may_be_cumulative(&self) -> bool {
        self.state_machine.cumulative().is_some() || !matches!(self.state, State::NoLog | State::Open)
    }

    /// Returns the slot in which a cursor reset can wait, if the log is being recovered and the slot is free.
    pub(super) fn deferred_reset_slot(&mut self) -> Option<&mut Option<Reset>> {
        (matches!(self.state, State::Reading(_)) && self.reset.is_none()).then_some(&mut self.reset)
    }

    pub(super) fn has_log(&self) -> bool {
        self.log.is_some()
    }

    /// Deletes the log, and then the subscription. Its name stays reserved, so that no new one can inherit the log.
    pub(super) fn delete_log(&mut self, reply: Reply<()>, now: Now) {
        self.deleting.push(reply);
        self.send_command(now, AckLogCommand::Delete);
    }

    fn count(&mut self, record: &Record) {
        if let Record::Ack { id, acks } = record {
            let bytes = acks.bytes();
            self.pending_bytes += bytes;
            *self.bytes.entry(*id).or_default() += bytes;
        }
    }

    /// How many transactions were committed and aborted since the topic was opened.
    pub(super) fn outcome_counts(&self) -> (u64, u64) {
        (self.committed, self.aborted)
    }

    fn send_command(&self, now: Now, command: AckLogCommand) {
        if let Some(log) = &self.log {
            // A task that has ended has already reported that.
            let _ = log.send((now, command));
        }
    }

    fn write_end(&mut self, id: TxnId, outcome: Outcome, records: Vec<Record>, now: Now) {
        let count = records.len();
        for (index, record) in records.into_iter().enumerate() {
            self.writing.push_back(Writing::End(id, (index + 1 == count).then_some(outcome)));
            self.send_command(now, AckLogCommand::Write(record));
        }
    }

    fn abort_orphaned(&mut self, now: Now) {
        while let Some(id) = self.state_machine.next_orphan()
            && let EndAction::Write(records) = self.state_machine.end(id, Outcome::Aborted, None)
        {
            self.write_end(id, Outcome::Aborted, records, now);
        }
    }

    /// Drops the records of a finished transaction.
    fn forget(&mut self, id: TxnId, token: Option<u64>, now: Now) {
        self.pending_bytes -= self.bytes.remove(&id).unwrap_or(0);
        let mut records = self.records.remove(&id).filter(|_| !self.trim_prefix_only).unwrap_or_default();
        // A Pulsar broker that reads the log waits for its last entry even if that entry is acknowledged, so keep it.
        // An end record alone has no effect.
        records.extend(self.retained_end.take());
        records.sort_unstable();
        self.retained_end = records.pop_if(|position| Some(*position) == self.last_record);
        let through = match self.state_machine.first_needed_record() {
            Some(first) => Position::new(first.ledger, first.entry - 1),
            None => self.last_record.unwrap_or(Position::EARLIEST),
        };
        self.trim_prefix_only &= !self.state_machine.is_empty();
        self.send_command(now, AckLogCommand::Forget { records, through, token });
    }

    fn answer_end(&mut self, id: TxnId, result: &Result<(), BrokerError>) {
        for reply in self.ending.remove(&id).unwrap_or_default() {
            drop(reply.send(result.clone()));
        }
    }

    /// Changes the state and returns the requests that were waiting in the old one.
    fn change_to(&mut self, state: State) -> Vec<Request> {
        self.waiting_bytes = 0;
        match std::mem::replace(&mut self.state, state) {
            State::Creating(waiting) | State::Reading(waiting) => waiting,
            State::NoLog | State::Unreadable(_) | State::Open => Vec::new(),
        }
    }
}

impl Request {
    fn refuse(self, error: BrokerError, ctx: &mut ShardContext<'_>) {
        match self {
            Request::Ack { receipt, .. } => answer(receipt, Err(error), ctx),
            Request::End { reply, .. } => drop(reply.send(Err(error))),
        }
    }
}

fn answer(receipt: Option<AckReceipt>, result: Result<(), BrokerError>, ctx: &mut ShardContext<'_>) {
    let error = result.err().map(|error| (error.kind, error.message.into()));
    if let Some((outbox, answer)) = receipt.and_then(|receipt| receipt.answer(error)) {
        ctx.out.push_to_outbox(&outbox, answer);
    }
}

impl TransactionalAcks<'_> {
    fn open_ack_log(&mut self, state: State, now: Now) {
        let subscription = &mut *self.subscription;
        let Some(ledger) = self.ledger.managed() else { return };
        let (log, commands) = mpsc::unbounded_channel();
        self.new_ack_logs.push(AckLog {
            topic: self.topic.clone(),
            subscription: subscription.name.clone(),
            config: ledger.config().clone(),
            exists: matches!(state, State::Reading(_)),
            now,
            commands,
        });
        let pending_acks = subscription.pending_acks.get_or_insert_default();
        (pending_acks.log, pending_acks.state, pending_acks.recovered_ms) = (Some(log), state, (now.unix_ms, 0));
    }

    pub(super) fn acknowledge(
        &mut self,
        ack: TransactionalAck,
        receipt: Option<AckReceipt>,
        ctx: &mut ShardContext<'_>,
    ) {
        let is_refused = self.sealing.refuses_transactions(ctx);
        let subscription = &mut *self.subscription;
        let TransactionalAck { id, acks } = ack;
        let last = match &acks {
            Acks::Individual(all) => all.iter().map(|(position, _)| *position).max(),
            Acks::Cumulative(position, _) => Some(*position),
        };
        let why = match last {
            None => return answer(receipt, Ok(()), ctx),
            Some(_) if is_refused => broker_types::NO_MIXED_TRANSACTIONS.to_owned(),
            Some(_) if !subscription.durable => "it is not durable".to_owned(),
            Some(_) if subscription.is_shared() && matches!(acks, Acks::Cumulative(..)) => {
                "its messages are acknowledged one by one".to_owned()
            }
            Some(last) if from_txn_position(last) > self.ledger.last_confirmed() => {
                format!("there is no message {last}")
            }
            Some(_) => {
                let mut trace = |position, is_cumulative| {
                    let position = from_txn_position(position);
                    let ack = TracedAck { position, is_cumulative, token: None, transaction: Some(id) };
                    self.traces.acked(subscription, ack, ctx);
                };
                match &acks {
                    Acks::Individual(all) => all.iter().for_each(|(position, _)| trace(*position, false)),
                    Acks::Cumulative(position, _) => trace(*position, true),
                }
                return self.request(Request::Ack { id, acks, receipt }, ctx);
            }
        };
        let name = &subscription.name;
        let message = format!("cannot acknowledge in transaction {id} on subscription {name}: {why}");
        answer(receipt, refused(BrokerErrorKind::NotAllowed, message), ctx);
    }

    /// Ends a transaction on a subscription and replies when that is durable. `oldest` is the oldest live transaction
    /// of its coordinator.
    pub(super) fn end(
        &mut self,
        id: TxnId,
        outcome: Outcome,
        oldest: Option<u64>,
        reply: Reply<()>,
        ctx: &mut ShardContext<'_>,
    ) {
        self.request(Request::End { id, outcome, oldest, reply }, ctx);
    }

    fn request(&mut self, request: Request, ctx: &mut ShardContext<'_>) {
        let subscription = &mut *self.subscription;
        let name = &subscription.name;
        if subscription.deleting {
            let message = format!("Subscription {name} is being deleted");
            return request.refuse(BrokerError::new(BrokerErrorKind::ServiceNotReady, message), ctx);
        }
        let pending_acks = subscription.pending_acks.get_or_insert_default();
        let bytes = if let Request::Ack { acks, .. } = &request { acks.bytes() } else { 0 };
        match (&mut pending_acks.state, request) {
            (_, request @ Request::Ack { .. })
                if pending_acks.waiting_bytes + pending_acks.pending_bytes + bytes > MAX_BYTES =>
            {
                let message = format!(
                    "open transactions have reached the limit of pending acknowledgements on subscription {name}: commit or abort some"
                );
                request.refuse(BrokerError::new(BrokerErrorKind::TooManyRequests, message), ctx);
            }
            (State::NoLog, request @ Request::Ack { .. }) => {
                pending_acks.waiting_bytes += bytes;
                self.open_ack_log(State::Creating(vec![request]), ctx.now);
            }
            (State::Creating(waiting) | State::Reading(waiting), request) if waiting.len() < MAX_IN_FLIGHT => {
                pending_acks.waiting_bytes += bytes;
                waiting.push(request);
            }
            (State::Unreadable(error), request) => request.refuse(error.clone(), ctx),
            (State::Open, Request::Ack { id, acks, receipt }) if pending_acks.writing.len() < MAX_IN_FLIGHT => {
                self.add_pending_ack(id, acks, receipt, ctx);
            }
            (State::NoLog | State::Open, Request::End { id, outcome, oldest, reply }) => {
                match pending_acks.state_machine.end(id, outcome, oldest) {
                    EndAction::Done if !pending_acks.ending.contains_key(&id) => drop(reply.send(Ok(()))),
                    EndAction::Done | EndAction::Wait => pending_acks.ending.entry(id).or_default().push(reply),
                    EndAction::Write(records) => {
                        pending_acks.ending.entry(id).or_default().push(reply);
                        pending_acks.write_end(id, outcome, records, ctx.now);
                    }
                    EndAction::Contradicts => {
                        let message =
                            format!("transaction {id} is ending with the opposite outcome on subscription {name}");
                        drop(reply.send(refused(BrokerErrorKind::NotAllowed, message)));
                    }
                }
                pending_acks.abort_orphaned(ctx.now);
            }
            (State::Creating(_) | State::Reading(_) | State::Open, request) => {
                let message = format!("{MAX_IN_FLIGHT} acknowledgements on subscription {name} wait to be stored");
                request.refuse(BrokerError::new(BrokerErrorKind::TooManyRequests, message), ctx);
            }
        }
    }

    fn add_pending_ack(&mut self, id: TxnId, acks: Acks, receipt: Option<AckReceipt>, ctx: &mut ShardContext<'_>) {
        let subscription = &mut *self.subscription;
        let (cursor, ledger) = (subscription.cursor, &*self.ledger);
        let Some(pending_acks) = &mut subscription.pending_acks else { return };
        let acked = |at| match from_txn_position(at) {
            position if ledger.is_acked(cursor, position) || !ledger.contains(position) => Some(EntryPart::Whole),
            // A cursor does not store the batch size, so every message not marked as unacknowledged counts as
            // acknowledged.
            position => EntryPart::acknowledged(u32::MAX, ledger.ack_set(cursor, position)?),
        };
        let record = match pending_acks.state_machine.acknowledge(id, acks, acked) {
            Ok(record) => record,
            Err(conflict) => {
                return answer(receipt, refused(BrokerErrorKind::TransactionConflict, conflict.to_string()), ctx);
            }
        };
        let mut left = Vec::new();
        if let Record::Ack { acks: Acks::Individual(all), .. } = &record {
            for position in all.iter().map(|(at, _)| from_txn_position(*at)) {
                match pending_acks.dispatchable(position, ledger.ack_set(cursor, position)) {
                    Dispatchable::Some(words) => left.push((position, count_unacked(&words))),
                    Dispatchable::Nothing => left.push((position, 0)),
                    Dispatchable::All | Dispatchable::NotYet => {}
                }
            }
        }
        pending_acks.count(&record);
        pending_acks.writing.push_back(Writing::Ack(id, receipt));
        pending_acks.send_command(ctx.now, AckLogCommand::Write(record));
        for (position, remaining) in left {
            *self.dirty |= subscription.reduce_unacked(position, remaining);
        }
    }

    fn on_event(&mut self, event: AckLogEvent, ctx: &mut ShardContext<'_>) -> Option<Consequence> {
        let pending_acks = self.subscription.pending_acks.as_mut()?;
        match event {
            // An owner that does not know the log would commit a transaction without its acknowledgements.
            AckLogEvent::Created { topic_revision } => {
                if let Some(ledger) = self.ledger.managed_mut() {
                    ledger.fence_if_superseded(topic_revision, ctx.effects);
                }
            }
            AckLogEvent::Opened(entries) => return self.replay_acks(entries, ctx).map(Consequence::Reset),
            AckLogEvent::CannotOpen(error) => {
                let is_new = matches!(pending_acks.state, State::Creating(_));
                let state = if is_new { State::NoLog } else { State::Unreadable(error.clone()) };
                pending_acks.change_to(state).into_iter().for_each(|request| request.refuse(error.clone(), ctx));
                if let Some(reset) = pending_acks.reset.take() {
                    drop(reset.reply.send(Err(error)));
                }
            }
            AckLogEvent::Written(result) => self.record_written(result, ctx),
            AckLogEvent::Forgotten(token, result) => {
                if let Some(id) = pending_acks.forgetting.remove(&token) {
                    pending_acks.answer_end(id, &result);
                }
            }
            AckLogEvent::Fenced => return Some(Consequence::Fenced),
            AckLogEvent::Ended => {
                pending_acks.log = None;
                return Some(Consequence::Ended { deleting: std::mem::take(&mut pending_acks.deleting) });
            }
        }
        None
    }

    /// Returns the cursor reset that has waited for this.
    fn replay_acks(&mut self, entries: Vec<(Position, Vec<Record>)>, ctx: &mut ShardContext<'_>) -> Option<Reset> {
        *self.dirty |= self.subscription.resume_after_transaction();
        let pending_acks = self.subscription.pending_acks.as_mut()?;
        let mut committed = Vec::new();
        for (position, records) in entries {
            pending_acks.last_record = Some(position);
            pending_acks.trim_prefix_only |= records.len() > 1;
            for record in records {
                let (Record::Ack { id, .. } | Record::End { id, .. }) = record;
                pending_acks.records.entry(id).or_default().push(position);
                pending_acks.count(&record);
                let released = pending_acks.state_machine.replay(record, to_txn_position(position));
                if released != ReleasedAcks::default() {
                    committed.push((id, released));
                }
            }
        }
        let finished: Vec<TxnId> =
            pending_acks.records.keys().copied().filter(|id| !pending_acks.state_machine.contains(*id)).collect();
        finished.into_iter().for_each(|id| pending_acks.forget(id, None, ctx.now));
        pending_acks.recovered_ms.1 = ctx.now.unix_ms;
        let (waiting, reset) = (pending_acks.change_to(State::Open), pending_acks.reset.take());
        committed.into_iter().for_each(|(id, released)| self.commit_acks(id, released, ctx));
        waiting.into_iter().for_each(|request| self.request(request, ctx));
        reset
    }

    fn record_written(&mut self, result: Result<Position, BrokerError>, ctx: &mut ShardContext<'_>) {
        let Some(pending_acks) = &mut self.subscription.pending_acks else { return };
        let writing = pending_acks.writing.pop_front().expect("every write result has a pending write");
        let (Writing::Ack(id, _) | Writing::End(id, _)) = writing;
        match result {
            Ok(position) => {
                pending_acks.last_record = Some(position);
                pending_acks.records.entry(id).or_default().push(position);
                pending_acks.state_machine.recorded(id, to_txn_position(position));
            }
            Err(_) => pending_acks.trim_prefix_only = true,
        }
        match (writing, result.map(drop)) {
            (Writing::Ack(_, receipt), result) => answer(receipt, result, ctx),
            // The result of the next record decides.
            (Writing::End(_, None), _) => {}
            (Writing::End(_, Some(_)), failed @ Err(_)) => {
                pending_acks.state_machine.end_failed(id);
                pending_acks.answer_end(id, &failed);
            }
            (Writing::End(_, Some(Outcome::Committed)), Ok(())) => {
                pending_acks.committed += 1;
                let released = pending_acks.state_machine.ended(id, Outcome::Committed);
                self.commit_acks(id, released, ctx);
            }
            (Writing::End(_, Some(Outcome::Aborted)), Ok(())) => {
                pending_acks.aborted += 1;
                let released = pending_acks.state_machine.ended(id, Outcome::Aborted);
                pending_acks.forget(id, None, ctx.now);
                pending_acks.answer_end(id, &Ok(()));
                self.abort_acks(&released);
            }
        }
    }

    /// Redelivers the individually acknowledged messages of an aborted transaction. After a cumulative acknowledgement
    /// the consumer must request redelivery itself, because only it can discard what it has received since.
    fn abort_acks(&mut self, released: &ReleasedAcks) {
        let subscription = &mut *self.subscription;
        released.individual.iter().for_each(|(at, _)| subscription.send_again(from_txn_position(*at)));
        subscription.resume_after_transaction();
        *self.dirty = true;
    }

    /// Applies a committed transaction's acknowledgements to the cursor. Partial batches are applied even if batch
    /// index acknowledgement is disabled, because the rest of the batch must be delivered without them.
    fn commit_acks(&mut self, id: TxnId, released: ReleasedAcks, ctx: &mut ShardContext<'_>) {
        let token = self.tokens.next(TokenOwner::Requests);
        self.waiting.insert(token, PendingOperation::Commit { name: self.subscription.name.clone(), id });
        let subscription = &mut *self.subscription;
        let (cursor, now_ms) = (subscription.cursor, ctx.now.unix_ms);
        let before = self.ledger.mark_delete(cursor);
        let key = subscription.active_consumer().map(|consumer| consumer.key);
        for (at, part) in released.individual {
            let position = from_txn_position(at);
            let ack = CursorAck::Individual { position, remaining: part.remaining() };
            compaction::acknowledge(subscription, &ack, self.ledger, ctx);
            self.ledger.ack(ctx.now, cursor, &ack, None, ctx.effects);
            let left = self.ledger.ack_set(cursor, position).map_or(0, count_unacked);
            subscription.acked(key.unwrap_or_default(), position, left, now_ms);
            if let Some(key) = key {
                subscription.count_acks(key, 1);
            }
            if left == 0 {
                subscription.forget_withheld(position);
            }
        }
        // The result of this acknowledgement covers the earlier ones, even if it changes nothing itself.
        let (position, remaining) = match released.cumulative {
            Some((at, part)) => (from_txn_position(at), part.remaining()),
            None => (Position::EARLIEST, Vec::new()),
        };
        let ack = CursorAck::Cumulative { position, remaining };
        if position != Position::EARLIEST {
            compaction::acknowledge(subscription, &ack, self.ledger, ctx);
        }
        self.ledger.ack(ctx.now, cursor, &ack, Some(token), ctx.effects);
        if let Some(mark_delete) = self.ledger.mark_delete(cursor).filter(|now| Some(*now) != before) {
            subscription.counters.last_advanced_ms = now_ms;
            if position != Position::EARLIEST {
                subscription.acked_up_to(mark_delete, now_ms);
            }
        }
        subscription.resume_after_transaction();
        *self.dirty = true;
    }

    /// To be called when a committed transaction's acknowledgements are durable in the cursor.
    pub(super) fn on_commit_stored(&mut self, id: TxnId, ctx: &mut ShardContext<'_>) {
        let token = self.tokens.next(TokenOwner::Requests);
        let Some(pending_acks) = &mut self.subscription.pending_acks else { return };
        pending_acks.state_machine.applied(id);
        pending_acks.forgetting.insert(token, id);
        pending_acks.forget(id, Some(token), ctx.now);
    }
}

impl Subscription {
    pub(super) fn pending_ack_stats(&self) -> PendingAckStats {
        let none = PendingAckState::default();
        let pending_acks = self.pending_acks.as_deref().unwrap_or(&none);
        PendingAckStats {
            state: match pending_acks.state {
                State::NoLog => "None",
                State::Creating(_) | State::Reading(_) => "Initializing",
                State::Unreadable(_) => "Error",
                State::Open => "Ready",
            },
            open: pending_acks.state_machine.len() as u64,
            cumulative: pending_acks
                .state_machine
                .cumulative()
                .map(|(id, through, _)| (id, from_txn_position(through))),
            low_water_marks: pending_acks.state_machine.low_water_marks().clone(),
            recovered_ms: pending_acks.recovered_ms,
        }
    }

    pub(super) fn ack_log_stats(&self, reply: Reply<LogStats>, now: Now) {
        match self.pending_acks.as_deref().filter(|pending_acks| pending_acks.log.is_some()) {
            Some(holds) => holds.send_command(now, AckLogCommand::Stats(reply)),
            None => {
                let message = format!("no transaction has acknowledged anything on subscription {}", self.name);
                drop(reply.send(refused(BrokerErrorKind::NotFound, message)));
            }
        }
    }

    /// The pending-ack state of an entry, or of the message at `index` in a batch.
    pub(super) fn message_state(&self, log: &TopicLog, position: Position, index: Option<u32>) -> MessageState {
        let Some(pending_acks) = self.pending_acks.as_ref().filter(|holds| matches!(holds.state, State::Open)) else {
            return MessageState::PendingAckNotReady;
        };
        if log.mark_delete(self.cursor).is_some_and(|mark_delete| position <= mark_delete) {
            return MessageState::MarkDelete;
        }
        let at = to_txn_position(position);
        let is_meant = |part: &EntryPart| index.is_none_or(|index| part.contains(index));
        let held = pending_acks.state_machine.held(at);
        let is_beyond =
            held.as_ref().and_then(EntryPart::batch).zip(index).is_some_and(|(batch, index)| index >= batch);
        let is_covered = pending_acks
            .state_machine
            .cumulative()
            .is_some_and(|(_, through, part)| at < through || at == through && is_meant(part));
        if is_beyond || !log.contains(position) {
            MessageState::InvalidPosition
        } else if is_covered || held.as_ref().is_some_and(is_meant) {
            MessageState::PendingAck
        } else {
            MessageState::NotInPendingAck
        }
    }
}

impl Consuming {
    /// Aborts the pending acknowledgements of the same coordinator's transactions before `oldest`, which have ended
    /// everywhere.
    pub(super) fn release_acks_before(&mut self, oldest: TxnId, now: Now) {
        for pending_acks in self.all_pending_acks() {
            pending_acks.state_machine.advance_low_water_mark(oldest.coordinator, oldest.sequence);
            pending_acks.abort_orphaned(now);
        }
    }

    /// To be called once a second.
    pub(super) fn tick_ack_logs(&mut self, now: Now) {
        self.all_pending_acks().for_each(|pending_acks| pending_acks.send_command(now, AckLogCommand::Tick));
    }

    pub(super) fn close_ack_logs(&mut self, now: Now) {
        self.all_pending_acks().for_each(|pending_acks| pending_acks.send_command(now, AckLogCommand::Close));
    }

    /// Stops the log tasks without closing the logs, which are recovered when they are next opened.
    pub(super) fn abandon_ack_logs(&mut self) {
        self.all_pending_acks().for_each(|pending_acks| pending_acks.log = None);
    }

    pub(super) fn has_open_ack_logs(&self) -> bool {
        let mut all = self.subscriptions.values().filter_map(|subscription| subscription.pending_acks.as_ref());
        all.any(|pending_acks| pending_acks.log.is_some())
    }

    fn all_pending_acks(&mut self) -> impl Iterator<Item = &mut PendingAckState> {
        self.subscriptions.values_mut().filter_map(|subscription| subscription.pending_acks.as_deref_mut())
    }
}

impl Topic {
    pub(super) fn transactional_acks(&mut self, subscription: &str) -> Option<TransactionalAcks<'_>> {
        Some(TransactionalAcks {
            subscription: self.consuming.subscriptions.get_mut(subscription)?.as_mut(),
            topic: &self.name,
            sealing: &self.sealing,
            ledger: &mut self.ledger,
            tokens: &mut self.tokens,
            waiting: &mut self.waiting,
            new_ack_logs: &mut self.new_ack_logs,
            traces: &mut self.traces,
            dirty: &mut self.dirty,
        })
    }

    pub(crate) fn on_ack_log_event(&mut self, name: &Arc<str>, event: AckLogEvent, ctx: &mut ShardContext<'_>) {
        match self.transactional_acks(name).and_then(|mut acks| acks.on_event(event, ctx)) {
            Some(Consequence::Reset(Reset { position, ack_set, reply })) if self.is_serving() => {
                self.reset(name, position, ack_set, reply, ctx);
            }
            Some(Consequence::Fenced) => {
                tracing::warn!(topic = %self.name, subscription = %name, "pending-ack log fenced by another broker; closing the topic");
                self.close(oneshot::channel().0, ctx);
            }
            Some(Consequence::Ended { deleting }) => {
                if !deleting.is_empty() {
                    self.remove_subscription(name);
                }
                deleting.into_iter().for_each(|reply| drop(reply.send(Ok(()))));
                self.after_publish(ctx);
            }
            Some(Consequence::Reset(_)) | None => {}
        }
    }

    /// Starts recovering a subscription's existing log. Must be called before any consumer joins.
    pub(crate) fn read_ack_log(&mut self, name: &str, ctx: &mut ShardContext<'_>) {
        if let Some(mut acks) = self.transactional_acks(name) {
            acks.open_ack_log(State::Reading(Vec::new()), ctx.now);
        }
    }

    /// The subscriptions whose logs must be deleted with the topic.
    pub(crate) fn ack_logs(&self) -> Vec<Arc<str>> {
        let all = self.consuming.subscriptions.values().filter(|subscription| subscription.pending_acks.is_some());
        all.map(|subscription| subscription.name.clone()).collect()
    }
}
