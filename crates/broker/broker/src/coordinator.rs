//! Runs a state machine over a system log, on the broker that owns the log.
//!
//! A feature implements [`StateMachine`] and keeps one [`Coordinators`]. A *coordinator* is the task that runs the state
//! machine of one log. It is started by the first request, replays the log, and serves until the log is closed. A
//! [`Tenure`] is the handle to one such run. The tests are in `tests/end_to_end/coordinator.rs`.
//!
//! | When | Then |
//! |---|---|
//! | another broker owns the log | Requests fail with [`Unanswered::NotStarted`], whose error names the owner. |
//! | the log cannot be replayed | The same, and for two seconds no new attempt is made. |
//! | the log moves, or is deleted with its tenant | The state and its memory are dropped. The next request starts anew. |
//! | a write fails, or the state machine panics | The same, but the log is replayed again also without a request. |
//!
//! Invariants:
//! - A broker runs at most one state machine of a log, and the log fences those of other brokers.
//! - [`Log::reply`] sends nothing before all earlier records are durable, and nothing after a failure.
//! - Replayed state is never refused for lack of memory. Only its growth is.

mod driver;
mod log;

use std::convert::Infallible;
use std::sync::Arc;

use broker_types::{BrokerError, BrokerErrorKind};
use futures_util::future::LocalBoxFuture;
use parking_lot::Mutex;
use pulsar_proto::TopicName;
use runtime::HashMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};

pub use self::log::{Log, Replay};
use crate::serving::Broker;

/// The number of requests that may be queued for a coordinator. Further callers of [`Tenure::ask`] wait.
const MAX_QUEUED: usize = 256;

/// The state of one log, and the decisions about it. It lives on the shard of the log's topic.
pub trait StateMachine: Sized + 'static {
    /// The name of the coordinator in log lines.
    const NAME: &'static str;

    /// What the coordinators of the feature share.
    type Context: Send + Sync + 'static;
    /// A request, with the channel for its reply.
    type Request: Send + 'static;
    /// What [`Self::next_event`] waits for.
    type Event;
    /// What other threads can read without a request, such as metrics.
    type View: Default + Send + Sync + 'static;

    /// Builds the state from the log. Requests wait meanwhile.
    fn start(
        context: &Arc<Self::Context>,
        tenure: &Tenure<Self>,
        replay: Replay,
    ) -> impl Future<Output = Result<(Self, Log), BrokerError>>;

    /// Changes the state, and appends the records of that change.
    fn handle(&mut self, input: Input<Self>, log: &mut Log);

    /// Waits for a timer or for the result of other work. It must be cancel-safe.
    fn next_event(&mut self) -> impl Future<Output = Self::Event> {
        std::future::pending()
    }

    /// Returns the work that runs beside the state machine and is dropped with it, such as following deletions. Unlike
    /// [`Self::handle`], it may wait, also for the replies to requests of its own.
    fn background(&mut self) -> LocalBoxFuture<'static, Infallible> {
        Box::pin(std::future::pending())
    }
}

/// An input of a [`StateMachine`]. Requests and events wait while too many records are not durable.
pub enum Input<M: StateMachine> {
    Request(M::Request),
    Event(M::Event),
    /// The batches up to this number are durable.
    Durable(u64),
}

/// The coordinators of one feature that run on this broker, by their logs.
pub struct Coordinators<M: StateMachine>(Arc<Mutex<HashMap<TopicName, Tenure<M>>>>);

/// A handle to a coordinator, from the start of its replay until it stops. Cheap to clone.
pub struct Tenure<M: StateMachine>(Arc<TenureState<M>>);

/// Why a request has no reply.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Unanswered {
    /// The request had no effect. The error has `redirect_to` if another broker owns the log.
    #[error(transparent)]
    NotStarted(BrokerError),
    /// The outcome of the request is unknown.
    #[error("the coordinator has stopped, and may have moved to another broker")]
    Stopped,
}

struct TenureState<M: StateMachine> {
    log: TopicName,
    requests: mpsc::UnboundedSender<Queued<M>>,
    /// One permit for each request that may be queued.
    room: Arc<Semaphore>,
    started: watch::Receiver<Started>,
    view: M::View,
}

type Queued<M> = (<M as StateMachine>::Request, Option<OwnedSemaphorePermit>);

/// `None` during the replay.
type Started = Option<Result<(), BrokerError>>;

impl<M: StateMachine> Coordinators<M> {
    /// Returns the coordinator of a log, and starts it if it does not run. That creates the log's partition and acquires
    /// its bundle if necessary.
    pub fn start(&self, broker: &Broker, context: &Arc<M::Context>, log: &TopicName) -> Tenure<M> {
        self.start_after(broker, context, log, 0)
    }

    /// Returns the coordinator of a log if it runs or is replaying.
    pub fn get(&self, log: &TopicName) -> Option<Tenure<M>> {
        self.0.lock().get(log).filter(|tenure| tenure.is_current()).cloned()
    }

    /// Returns all coordinators that run or are replaying.
    pub fn all(&self) -> Vec<Tenure<M>> {
        self.0.lock().values().filter(|tenure| tenure.is_current()).cloned().collect()
    }

    /// `failures` counts the predecessors that have failed soon after their start.
    fn start_after(&self, broker: &Broker, context: &Arc<M::Context>, log: &TopicName, failures: u32) -> Tenure<M> {
        let mut running = self.0.lock();
        if let Some(tenure) = running.get(log).filter(|tenure| tenure.is_current() || tenure.is_unreadable()) {
            return tenure.clone();
        }
        let ((requests, queue), (report, started)) = (mpsc::unbounded_channel(), watch::channel(None));
        let room = Arc::new(Semaphore::new(MAX_QUEUED));
        let tenure =
            Tenure(Arc::new(TenureState { log: log.clone(), requests, room, started, view: Default::default() }));
        running.insert(log.clone(), tenure.clone());
        drop(running);
        let (coordinators, context) = (Coordinators(Arc::clone(&self.0)), Arc::clone(context));
        driver::Run { coordinators, broker: broker.clone(), context, tenure: tenure.clone(), failures }
            .spawn(queue, report);
        tenure
    }

    fn forget(&self, tenure: &Tenure<M>) {
        let mut running = self.0.lock();
        if running.get(tenure.log()).is_some_and(|listed| Arc::ptr_eq(&listed.0, &tenure.0)) {
            running.remove(tenure.log());
        }
    }
}

impl<M: StateMachine> Default for Coordinators<M> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<M: StateMachine> Tenure<M> {
    pub fn log(&self) -> &TopicName {
        &self.0.log
    }

    pub fn view(&self) -> &M::View {
        &self.0.view
    }

    /// Returns false once the coordinator has stopped or failed to start. A successor has a tenure of its own.
    pub fn is_current(&self) -> bool {
        !self.0.requests.is_closed()
    }

    /// Whether the replay is over and the coordinator has not stopped.
    pub fn is_serving(&self) -> bool {
        self.is_current() && matches!(*self.0.started.borrow(), Some(Ok(())))
    }

    /// Waits for the end of the replay.
    pub async fn started(&self) -> Result<(), Unanswered> {
        match self.0.started.clone().wait_for(Option::is_some).await.as_deref() {
            Ok(Some(Ok(()))) => Ok(()),
            _ => Err(self.why_unanswered()),
        }
    }

    /// Sends a request when the queue has room, and waits for its reply.
    pub async fn ask<T>(&self, request: impl FnOnce(oneshot::Sender<T>) -> M::Request) -> Result<T, Unanswered> {
        let (reply, answer) = oneshot::channel();
        let permit = Arc::clone(&self.0.room).acquire_owned().await.ok();
        // A coordinator that has stopped drops the request, and with it the reply.
        let _ = self.0.requests.send((request(reply), permit));
        answer.await.map_err(|_| self.why_unanswered())
    }

    /// Queues a request at once, after all earlier ones. The caller must bound the number of its requests.
    pub fn post(&self, request: M::Request) {
        // A coordinator that has stopped drops the request, and with it the reply.
        let _ = self.0.requests.send((request, None));
    }

    fn why_unanswered(&self) -> Unanswered {
        match &*self.0.started.borrow() {
            Some(Err(error)) => Unanswered::NotStarted(error.clone()),
            Some(Ok(())) | None => Unanswered::Stopped,
        }
    }

    /// Whether the start has failed in a way that an immediate second attempt would repeat.
    fn is_unreadable(&self) -> bool {
        matches!(&*self.0.started.borrow(), Some(Err(error)) if error.kind == BrokerErrorKind::Metadata)
    }
}

impl<M: StateMachine> Clone for Tenure<M> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl From<Unanswered> for BrokerError {
    fn from(unanswered: Unanswered) -> BrokerError {
        match unanswered {
            Unanswered::NotStarted(error) => error,
            Unanswered::Stopped => BrokerError::new(BrokerErrorKind::ServiceNotReady, unanswered.to_string()),
        }
    }
}
