//! The groups of one partition of the offsets topic, as a state machine of the broker's coordinator driver.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use broker::api::{Account, BrokerError, LogRecord, Purpose};
use broker::coordinator::{self, Input, Log, StateMachine, Unanswered};
use futures_util::future::LocalBoxFuture;
use kafka_groups::{Config, Coordinator, Effect, Event, GroupError, Now, Record, Replay, Reply, Request};
use parking_lot::Mutex;
use runtime::{HashMap, clock};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::lag::Lag;
use crate::Shared;

/// One in this many bytes of a tenant's share is kept from new groups.
const RESERVED_PART: usize = 8;

pub(crate) type Tenure = coordinator::Tenure<Machine>;

pub(crate) struct Machine {
    shared: Arc<Shared>,
    tenure: Tenure,
    coordinator: Coordinator,
    account: Account,
    /// The zero of the coordinator's monotonic time.
    started: Instant,
    tokens: u64,
    waiting: HashMap<u64, oneshot::Sender<Reply>>,
    effects: Vec<Effect>,
}

pub(crate) enum Command {
    Request(Request, oneshot::Sender<Reply>),
    Inspect(Inspection),
}

type Inspection = Box<dyn FnOnce(&mut Coordinator, &mut Log) + Send>;

/// What a coordinator shows without a request.
#[derive(Default)]
pub(crate) struct Figures {
    pub(super) lag: Lag,
    pub(super) bytes: AtomicUsize,
    /// Notified while [`Coordinator::has_moved`].
    pub(super) moved: Notify,
    /// When the replay ended, in the time since the start.
    serving_since: Mutex<Duration>,
}

impl Figures {
    /// For how long the coordinator has been answering requests.
    pub(crate) fn age(&self) -> Duration {
        clock::since_start().saturating_sub(*self.serving_since.lock())
    }
}

/// `NotCoordinator` also means that the coordinator has ended meanwhile, and the outcome is unknown.
pub(super) async fn ask(tenure: &Tenure, request: Request) -> Reply {
    tenure.ask(|reply| Command::Request(request, reply)).await.unwrap_or_else(|unanswered| match unanswered {
        Unanswered::NotStarted(error) if error.redirect_to.is_none() => Err(GroupError::CoordinatorNotAvailable),
        Unanswered::NotStarted(_) | Unanswered::Stopped => Err(GroupError::NotCoordinator),
    })
}

/// Looks at the groups, and returns the result once what it has seen is durable.
pub(super) async fn inspect<T: Send + 'static>(
    tenure: &Tenure,
    look: impl FnOnce(&mut Coordinator) -> T + Send + 'static,
) -> Result<T, GroupError> {
    let command = |reply| Command::Inspect(Box::new(move |coordinator, log| log.reply(reply, look(coordinator))));
    tenure.ask(command).await.map_err(|_| GroupError::NotCoordinator)
}

impl StateMachine for Machine {
    const NAME: &'static str = "Kafka groups";
    type Context = Shared;
    type Request = Command;
    type Event = ();
    type View = Figures;

    async fn start(
        shared: &Arc<Shared>,
        tenure: &Tenure,
        log: coordinator::Replay,
    ) -> Result<(Self, Log), BrokerError> {
        let started = Instant::now();
        let mut replay = Replay::new(now(started));
        let mut log = log.run(|LogRecord { key, value }| replay.apply(&Record { key, value })).await?;
        *tenure.view().serving_since.lock() = clock::since_start();
        let settings = &shared.settings.groups;
        let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let short_ms = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
        let config = Config {
            session_timeouts_ms: short_ms(settings.min_session_timeout)..=short_ms(settings.max_session_timeout),
            initial_rebalance_delay_ms: ms(settings.initial_rebalance_delay),
            offsets_retention_ms: ms(settings.offsets_retention),
            retention_check_interval_ms: ms(settings.offsets_retention_check_interval),
            max_batch_bytes: log.max_batch_bytes(),
            // No other broker can take a log from a standalone.
            confirms_reads: !shared.broker.config().initializes_cluster,
        };
        let (shared, tenure, mut effects) = (Arc::clone(shared), tenure.clone(), Vec::new());
        let coordinator = replay.finish(config, now(started), &mut effects);
        let account = shared.broker.memory().account(tenure.log().tenant(), Purpose::Coordination);
        let mut machine =
            Self { shared, tenure, coordinator, account, started, tokens: 0, waiting: HashMap::default(), effects };
        machine.perform(&mut log);
        Ok((machine, log))
    }

    fn handle(&mut self, input: Input<Self>, log: &mut Log) {
        let event = match input {
            Input::Request(Command::Request(request, reply)) => {
                self.tokens += 1;
                self.waiting.insert(self.tokens, reply);
                let room = log.room();
                self.coordinator.set_room(room);
                self.coordinator.set_reserve((room + self.account.used()) / RESERVED_PART);
                Event::Request { token: self.tokens, request }
            }
            Input::Request(Command::Inspect(look)) => return look(&mut self.coordinator, log),
            Input::Event(()) => Event::Tick,
            Input::Durable(batch) => Event::Durable { batch },
        };
        self.coordinator.on_event(now(self.started), event, &mut self.effects);
        self.perform(log);
    }

    async fn next_event(&mut self) {
        match self.coordinator.next_tick().and_then(|at| self.started.checked_add(Duration::from_millis(at))) {
            Some(tick) => tokio::time::sleep_until(tick).await,
            None => std::future::pending().await,
        }
    }

    fn background(&mut self) -> LocalBoxFuture<'static, Infallible> {
        let (shared, tenure) = (Arc::clone(&self.shared), self.tenure.clone());
        Box::pin(async move {
            // No branch ends.
            runtime::select! {
                never = super::deleted_topics::follow(&shared, &tenure) => never,
                never = super::replication::follow(&shared, &tenure) => never,
                never = super::lag::follow(&shared, &tenure) => never,
            }
        })
    }
}

impl Machine {
    /// The coordinator holds its replies by itself until their records are durable.
    fn perform(&mut self, log: &mut Log) {
        log.charge(self.coordinator.used_bytes());
        self.tenure.view().bytes.store(self.coordinator.used_bytes(), Relaxed);
        if self.coordinator.has_moved() {
            self.tenure.view().moved.notify_one();
        }
        if self.coordinator.take_withheld() {
            self.shared.areas.groups.count_refusal(self.tenure.log().tenant());
        }
        for effect in self.effects.drain(..) {
            match effect {
                Effect::Append { batch, records } => {
                    let record = |Record { key, value }| LogRecord { key, value };
                    let appended = log.append(&records.into_iter().map(record).collect::<Vec<_>>());
                    assert_eq!(appended, batch, "the log and the coordinator count batches alike");
                }
                Effect::Reply { token, reply } => {
                    if matches!(reply, Err(GroupError::GroupTooLarge | GroupError::TooManyOffsets)) {
                        self.shared.areas.groups.count_refusal(self.tenure.log().tenant());
                    }
                    if let Some(waiting) = self.waiting.remove(&token) {
                        // Sending fails only if the client has gone.
                        let _ = waiting.send(reply);
                    }
                }
            }
        }
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // The offsets topic may have been deleted.
        self.shared.areas.groups.topics.lock().remove(&self.tenure.log().namespace());
        self.shared.areas.share_groups.forget_ended(&self.tenure.log().namespace());
    }
}

fn now(started: Instant) -> Now {
    let bounds = clock::bounds();
    Now {
        monotonic_ms: started.elapsed().as_millis() as u64,
        unix_ms: bounds.latest_ms as i64,
        doubt_ms: (bounds.latest_ms - bounds.earliest_ms) as i64,
    }
}
