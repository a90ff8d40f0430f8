//! The transactions of one log, as a state machine of the broker's coordinator driver: writes their records, delivers
//! their outcomes and keeps their time.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use broker::api::{BrokerError, BrokerErrorKind, LogRecord};
use broker::coordinator::{Input, Log, Replay, StateMachine, Tenure};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use kafka_transactions::{Coordinator, Counter, Effect, Event, Granted, Record, Refusal, Request, Stored, TimeLimits};
use metadata::Expected;
use runtime::clock::{SteadyClock, unix_ms};
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep};
use tracing::warn;

use super::participants;
use crate::Shared;

/// The metadata node whose version counts the logs that the cluster has had. It has no value.
const LOG_COUNTER: &str = "/kafka/transaction-logs";

/// The longest sleep, because the deadlines are in wall clock time, which may jump.
const MAX_SLEEP: Duration = Duration::from_secs(10);

pub(super) type Reply = oneshot::Sender<Result<Granted, Refusal>>;

/// Looks at the state of a coordinator. It must be short.
pub(super) type Inspection = Box<dyn FnOnce(&Coordinator<Reply>) + Send>;

pub(super) enum Command {
    Request(Request, Reply),
    Inspect(Inspection),
}

pub(super) struct Machine {
    shared: Arc<Shared>,
    coordinator: Coordinator<Reply>,
    steady: SteadyClock,
    effects: Vec<Effect<Reply>>,
    deliveries: FuturesUnordered<LocalBoxFuture<'static, Event<Reply>>>,
    /// It is only moved earlier, so that it is not set for each transaction.
    timer: Pin<Box<Sleep>>,
    timer_ms: Option<u64>,
}

impl StateMachine for Machine {
    const NAME: &'static str = "Kafka transactions";
    type Context = Shared;
    type Request = Command;
    type Event = Event<Reply>;
    type View = ();

    async fn start(shared: &Arc<Shared>, tenure: &Tenure<Self>, replay: Replay) -> Result<(Self, Log), BrokerError> {
        shared.areas.transactions.started.notify_one();
        let mut stored = Stored::default();
        let apply = |LogRecord { key, value }| {
            Record::decode(&key, value.as_deref()).map(|record| record.into_iter().for_each(|one| stored.apply(one)))
        };
        let mut log = replay.run(apply).await?;
        let report =
            |error: &BrokerError| warn!(log = %tenure.log(), %error, "cannot start a Kafka transaction coordinator");
        let counter = match stored.counter {
            Some(counter) => counter,
            None => Counter { number: new_log_number(shared).await.inspect_err(report)?, reserved: 0 },
        };
        let expiration_ms = shared.settings.transactions.id_expiration.map(|time| time.as_millis() as u64);
        let limits = TimeLimits { max_timeout_ms: shared.settings.transactions.max_timeout_ms, expiration_ms };
        let (shared, deliveries, mut effects) = (Arc::clone(shared), FuturesUnordered::new(), Vec::new());
        let mut coordinator = Coordinator::new(counter, stored.ids, limits, &mut effects);
        let steady = SteadyClock::start();
        let now_ms = unix_ms();
        coordinator.set_lead(steady.lead_of(now_ms));
        coordinator.limit_timers(now_ms);
        let timer = Box::pin(tokio::time::sleep(Duration::ZERO));
        let mut machine = Machine { shared, coordinator, steady, effects, deliveries, timer, timer_ms: None };
        machine.perform(&mut log);
        Ok((machine, log))
    }

    fn handle(&mut self, input: Input<Self>, log: &mut Log) {
        let event = match input {
            Input::Request(Command::Request(request, reply)) => Event::Requested(request, reply),
            Input::Request(Command::Inspect(inspect)) => return inspect(&self.coordinator),
            Input::Event(event) => event,
            Input::Durable(count) => Event::Durable(count),
        };
        self.coordinator.set_room(log.room());
        let now_ms = unix_ms();
        self.coordinator.set_lead(self.steady.lead_of(now_ms));
        self.coordinator.on_event(now_ms, event, &mut self.effects);
        self.perform(log);
    }

    async fn next_event(&mut self) -> Event<Reply> {
        if let Some(due_ms) = self.coordinator.next_time_ms().filter(|due| self.timer_ms.is_none_or(|set| *due < set)) {
            self.timer_ms = Some(due_ms);
            let wait = Duration::from_millis(due_ms.saturating_sub(unix_ms())).min(MAX_SLEEP);
            self.timer.as_mut().reset(Instant::now() + wait);
        }
        // Both branches are cancel-safe. A delivery may finish a transaction that would otherwise be tried again.
        runtime::select! {
            biased;
            Some(delivered) = self.deliveries.next() => delivered,
            () = &mut self.timer, if self.timer_ms.is_some() => {
                self.timer_ms = None;
                Event::Tick
            }
            else => std::future::pending().await,
        }
    }
}

impl Machine {
    /// The coordinator holds its answers and deliveries by itself until their records are durable.
    fn perform(&mut self, log: &mut Log) {
        log.charge(self.coordinator.used_bytes());
        for effect in self.effects.drain(..) {
            match effect {
                // Each record is a batch, so the log counts as the coordinator does.
                Effect::Write(record) => {
                    let (key, value) = record.encode();
                    log.append(&[LogRecord { key, value }]);
                }
                // The client may have stopped waiting.
                Effect::Answer(reply, result) => _ = reply.send(result),
                Effect::Deliver { id, participant, transaction, producer_id, outcome, oldest } => {
                    let shared = Arc::clone(&self.shared);
                    self.deliveries.push(Box::pin(async move {
                        let ending = participants::Ending { transaction, producer_id, outcome };
                        let succeeded = participants::deliver(&shared, &participant, ending, oldest).await;
                        Event::Delivered { id, participant, succeeded }
                    }));
                }
            }
        }
    }
}

/// Returns a number that no other log of the cluster has had.
async fn new_log_number(shared: &Shared) -> Result<u32, BrokerError> {
    let failure =
        |why: String| BrokerError::new(BrokerErrorKind::Metadata, format!("cannot count {LOG_COUNTER}: {why}"));
    let put = shared.store.put(LOG_COUNTER, Bytes::new(), Expected::Any).await;
    let version = put.map_err(|error| failure(error.to_string()))?.version;
    let number = u32::try_from(version).ok().filter(|number| *number < Counter::NUMBERS);
    number.ok_or_else(|| failure(format!("all {} numbers are used", Counter::NUMBERS)))
}
