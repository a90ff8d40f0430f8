//! The driver of a transaction coordinator, which issues transaction ids and decides whether each transaction commits
//! or aborts. The driver provides the [`Coordinator`] state machine with the clock, its log and access to the
//! participants (the topics and subscriptions that a transaction has used).

use std::sync::Arc;
use std::time::Duration;

use broker_types::BrokerError;
use pulsar_proto::TopicName;
use pulsar_proto::transaction::TxnId;
use runtime::clock::SteadyClock;
use runtime::{HashMap, TaskKind, clock};
use tenant_budget::CoarseCharge;
use tokio::sync::{mpsc, oneshot};
use topics::{TopicRequest, from_txn_position, to_txn_position};
use transactions::Coordinator;
use transactions::coordinator::{CoordinatorRefusal, Effect, Event, Participant, Request, RequestId, Status, Step};
use transactions::formats::transaction_log;

use super::record_log::RecordLog;
use super::recovering::recover;
use super::{ActiveTransaction, CoordinatorStats, Transactions, log_topic};
use crate::catalog::Creation;
use crate::routing::TopicRouter;

/// Number of transaction ids that are reserved at once. The log's metadata node stores the end of the reserved range,
/// beyond which no id has been issued. That value survives when all records are deleted.
const ID_RESERVATION_SIZE: u64 = 1 << 20;

/// How long the final record of a transaction is held back to share a commit with the next record. No request waits for
/// it, but the next transaction would otherwise have to wait for its fsync.
const FINAL_RECORD_DELAY_MS: u64 = 5;

/// The memory that a coordinator may always use, and the unit in which more is charged.
const MEMORY_STEP_BYTES: usize = 64 << 10;

/// A result that the driver's own tasks send back to it.
enum TaskResult {
    /// A participant was sent the outcome. The flag is false if the notification must be retried.
    Notified(TxnId, Participant, bool),
    /// Ids below this value may be issued. `None` means that the reservation could not be written.
    Reserved(Option<u64>),
}

/// A command for a running coordinator.
pub(super) enum CoordinatorCommand {
    Request { what: Request, reply: oneshot::Sender<Result<TxnId, CoordinatorRefusal>> },
    Stats(oneshot::Sender<CoordinatorStats>),
    Active(oneshot::Sender<Vec<ActiveTransaction>>),
}

/// The task that runs one coordinator.
pub(super) struct CoordinatorDriver {
    transactions: Arc<Transactions>,
    id: u64,
    state_machine: Coordinator,
    steady: SteadyClock,
    /// The memory of the state machine.
    memory: CoarseCharge,
    log: RecordLog,
    /// Effects that remain to be performed, initially those of the recovery.
    effects: Vec<Effect>,
    /// The reply channels of the requests that have not been answered yet.
    waiting: HashMap<RequestId, oneshot::Sender<Result<TxnId, CoordinatorRefusal>>>,
    /// Number of requests received so far, which provides their ids.
    requests: u64,
    /// The topic that holds the log.
    topic: TopicName,
    /// Ids below this value may be issued.
    reserved: u64,
    /// True while a new reservation of ids is being written.
    is_reserving: bool,
    /// Start and end of the recovery, in Unix milliseconds.
    recovered_ms: (u64, u64),
}

impl CoordinatorDriver {
    /// Recovers the coordinator from its log.
    pub(super) async fn start(
        transactions: &Arc<Transactions>,
        id: u64,
        max_active: Option<usize>,
    ) -> Result<Self, BrokerError> {
        let (topic, began_ms) = (log_topic(id), clock::unix_ms());
        let (log, mut state_machine, forgotten) =
            recover(&transactions.router, &transactions.ledgers, transactions.shards.new_outbox(), id, max_active)
                .await?;
        let reserved = state_machine.newest().map_or(0, |newest| newest + 1) + ID_RESERVATION_SIZE;
        reserve(&transactions.router, &topic, reserved).await?;
        transactions.issued_ids.lock().record(id, state_machine.newest());
        let mut effects = Vec::new();
        let steady = SteadyClock::start();
        let now_ms = clock::unix_ms();
        state_machine.set_lead(steady.lead_of(now_ms));
        state_machine.recovered(now_ms, &mut effects);
        if !forgotten.is_empty() {
            log.forget(forgotten);
        }
        tracing::info!(coordinator = id, open = state_machine.active().count(), "transaction coordinator started");
        let (transactions, waiting) = (transactions.clone(), HashMap::default());
        Ok(Self {
            memory: CoarseCharge::new(&transactions.memory, MEMORY_STEP_BYTES),
            transactions,
            id,
            state_machine,
            steady,
            log,
            effects,
            waiting,
            requests: 0,
            topic,
            reserved,
            is_reserving: false,
            recovered_ms: (began_ms, clock::unix_ms()),
        })
    }

    /// Runs until the log is closed or fails. The next request then starts the coordinator again.
    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<CoordinatorCommand>) {
        let (results_tx, mut results_rx) = mpsc::unbounded_channel();
        self.perform(&results_tx);
        // One timer serves all iterations and is only ever moved earlier, so a series of transactions sets it
        // occasionally rather than once each.
        let mut timer = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
        let mut timer_ms = None;
        while self.state_machine.newest().is_none_or(|newest| newest < self.reserved) {
            self.reserve_more(&results_tx);
            let next_ms = self.state_machine.next_time_ms().into_iter().chain(self.log.flush_ms()).min();
            if let Some(due_ms) = next_ms.filter(|due_ms| timer_ms.is_none_or(|set_ms| *due_ms < set_ms)) {
                timer_ms = Some(due_ms);
                // The wall clock may jump.
                let wait_ms = due_ms.saturating_sub(clock::unix_ms()).min(60_000);
                timer.set(tokio::time::sleep(Duration::from_millis(wait_ms)));
            }
            // The order of the branches does not matter, and all are cancel-safe.
            let event = runtime::select! {
                written = self.log.next() => match written {
                    Ok(position) => Event::Written(to_txn_position(position)),
                    Err(error) => {
                        tracing::info!(coordinator = self.id, %error, "transaction coordinator stopped: it restarts with the next request");
                        break;
                    }
                },
                Some(result) = results_rx.recv() => match result {
                    TaskResult::Notified(id, participant, succeeded) => Event::Notified { id, participant, succeeded },
                    TaskResult::Reserved(reserved) => {
                        self.is_reserving = false;
                        self.reserved = reserved.unwrap_or(self.reserved);
                        continue;
                    }
                },
                Some(command) = commands.recv() => match self.event_of(command) {
                    Some(event) => event,
                    None => continue,
                },
                () = timer.as_mut(), if timer_ms.is_some() => {
                    // Compare with the requested time rather than the clock, which may have been set back since.
                    let fired_ms = timer_ms.take();
                    if self.log.flush_ms().is_some_and(|due_ms| Some(due_ms) <= fired_ms) {
                        self.log.flush();
                    }
                    Event::Tick
                }
            };
            let now_ms = clock::unix_ms();
            self.state_machine.set_lead(self.steady.lead_of(now_ms));
            self.state_machine.on_event(now_ms, event, &mut self.effects);
            self.perform(&results_tx);
        }
        self.state_machine.on_event(clock::unix_ms(), Event::LogLost, &mut self.effects);
        self.perform(&results_tx);
    }

    /// Converts a command into an event. A read-only query is answered here and gives `None`.
    fn event_of(&mut self, command: CoordinatorCommand) -> Option<Event> {
        let active =
            self.state_machine.active().filter(|one| !matches!(one.status, Status::Committed | Status::Aborted));
        match command {
            CoordinatorCommand::Request { what: Request::Begin { .. } | Request::Join { .. }, reply }
                if !self.memory.update(self.state_machine.bytes()) =>
            {
                let _ = reply.send(Err(CoordinatorRefusal::Full { coordinator: self.id }));
            }
            CoordinatorCommand::Request { what, reply } => {
                self.requests += 1;
                let request = RequestId(self.requests);
                self.waiting.insert(request, reply);
                return Some(Event::Requested { request, what });
            }
            CoordinatorCommand::Stats(reply) => {
                let _ = reply.send(CoordinatorStats {
                    newest: self.state_machine.newest(),
                    oldest: self.state_machine.oldest(),
                    active: active.count() as u64,
                    counters: self.state_machine.counters,
                    recovered_ms: self.recovered_ms,
                });
            }
            CoordinatorCommand::Active(reply) => {
                let now_ms = clock::unix_ms();
                let all = active.map(|one| ActiveTransaction {
                    id: one.id,
                    status: one.status,
                    owner: one.owner.map(Into::into),
                    opened_ms: one.opened_ms,
                    age_ms: now_ms.saturating_sub(one.opened_ms),
                    ttl_ms: one.ttl_ms,
                    participants: one.participants.iter().cloned().collect(),
                });
                drop(reply.send(all.collect()));
            }
        }
        None
    }

    /// Reserves more ids in the background, long before the current reservation is used up.
    fn reserve_more(&mut self, results_tx: &mpsc::UnboundedSender<TaskResult>) {
        let is_enough =
            self.state_machine.newest().is_none_or(|newest| newest + ID_RESERVATION_SIZE / 2 < self.reserved);
        if is_enough || std::mem::replace(&mut self.is_reserving, true) {
            return;
        }
        let (router, topic, results_tx) = (self.transactions.router.clone(), self.topic.clone(), results_tx.clone());
        let reserved = self.reserved + ID_RESERVATION_SIZE;
        // The task ends when the topic answers or closes.
        drop(runtime::spawn_local(TaskKind::Critical("reserving transaction ids"), async move {
            let result = reserve(&router, &topic, reserved).await;
            let _ = results_tx.send(TaskResult::Reserved(result.is_ok().then_some(reserved)));
        }));
    }

    fn perform(&mut self, results_tx: &mpsc::UnboundedSender<TaskResult>) {
        self.memory.update(self.state_machine.bytes());
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Write(record) if is_final_record(&record.what) => {
                    self.log.write_later(transaction_log::write(&record), record.written_ms + FINAL_RECORD_DELAY_MS);
                }
                Effect::Write(record) => {
                    // An id beyond the reservation could be issued again once the log is trimmed.
                    let is_reserved = !matches!(record.what, Step::Begin { .. }) || record.id.sequence <= self.reserved;
                    assert!(is_reserved, "transaction {} is beyond the reserved id {}", record.id, self.reserved);
                    self.log.write(transaction_log::write(&record));
                }
                Effect::Forget(records) => self.log.forget(records.into_iter().map(from_txn_position)),
                Effect::Answer { request, result } => {
                    self.transactions.issued_ids.lock().record(self.id, self.state_machine.newest());
                    let reply = self.waiting.remove(&request);
                    debug_assert!(reply.is_some(), "coordinator {} answers a request twice", self.id);
                    // The requester may have gone away.
                    reply.map(|reply| reply.send(result));
                }
                Effect::Notify { id, participant, outcome, oldest } => {
                    // A participant aborts the open transactions below the low-water mark.
                    assert!(oldest <= id.sequence, "transaction {id} is ending below the low-water mark {oldest}");
                    let (transactions, results_tx) = (self.transactions.clone(), results_tx.clone());
                    // The task ends when the topic answers or closes.
                    drop(runtime::spawn_local(TaskKind::Critical("ending a transaction"), async move {
                        let succeeded = transactions.notify_participant(&participant, id, outcome, oldest).await;
                        // If this coordinator has stopped, its next run notifies the participant again.
                        let _ = results_tx.send(TaskResult::Notified(id, participant, succeeded));
                    }));
                }
            }
        }
    }
}

fn is_final_record(step: &Step) -> bool {
    matches!(step, Step::ChangeStatus { to: Status::Committed | Status::Aborted, .. })
}

async fn reserve(router: &TopicRouter, log: &TopicName, reserved: u64) -> Result<(), BrokerError> {
    let changes = vec![(transaction_log::NEWEST_PROPERTY.to_owned(), Some(reserved.to_string()))];
    router.ask_topic(log, Creation::Never, |reply| TopicRequest::ChangeProperties { changes, reply }).await
}
