//! The tasks of one coordinator: one runs the state machine, and the other acts on its end.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind};
use runtime::{Backoff, TaskKind};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};
use topics::symptoms::Operation;
use tracing::{debug, info};

use super::{Coordinators, Input, Log, MAX_QUEUED, Queued, Replay, Started, StateMachine, Tenure};
use crate::serving::Broker;

/// How long a log that cannot be replayed refuses requests before the next attempt.
const UNREADABLE_TIME: Duration = Duration::from_secs(2);

/// The delay before a coordinator that has failed starts again by itself.
const RESTART: Backoff = Backoff::from_millis(100, 30_000);

/// The failure of a coordinator that has run for this long gets the first delay again.
const STABLE_TIME: Duration = Duration::from_secs(60);

/// One run of a coordinator.
pub(super) struct Run<M: StateMachine> {
    pub(super) coordinators: Coordinators<M>,
    pub(super) broker: Broker,
    pub(super) context: Arc<M::Context>,
    pub(super) tenure: Tenure<M>,
    pub(super) failures: u32,
}

/// The fields are dropped in this order, also by a panic. So the tenure has ended when a caller loses its reply, and when
/// the state machine is dropped.
struct Driver<M: StateMachine> {
    queue: mpsc::UnboundedReceiver<Queued<M>>,
    log: Log,
    machine: M,
}

impl<M: StateMachine> Run<M> {
    /// Starts the tasks on the shard of the log's topic, so that an append wakes no other thread. They end when the log
    /// is closed, which at the latest the broker's shutdown does.
    pub(super) fn spawn(self, queue: mpsc::UnboundedReceiver<Queued<M>>, report: watch::Sender<Started>) {
        let (shards, log) = (self.broker.inner().shards.clone(), self.tenure.log().clone());
        shards.spawn_beside(&log, TaskKind::Critical("coordinator supervision"), move || self.supervise(queue, report));
    }

    async fn supervise(self, queue: mpsc::UnboundedReceiver<Queued<M>>, report: watch::Sender<Started>) {
        let Run { coordinators, broker, context, tenure, failures } = self;
        let (began, (end, ended)) = (Instant::now(), oneshot::channel());
        let driving = drive(Arc::clone(&context), tenure.clone(), broker.clone(), queue, report);
        runtime::spawn_local(TaskKind::Job(M::NAME), async move { drop(end.send(driving.await)) });
        // A panic drops the sender. A log that was closed is left alone, because it may be moving or being deleted.
        let is_closed = ended.await.is_ok_and(|error| error.kind == BrokerErrorKind::ServiceNotReady);
        if tenure.is_unreadable() {
            sleep(UNREADABLE_TIME).await;
        }
        coordinators.forget(&tenure);
        if is_closed || tenure.started().await.is_err() {
            return;
        }
        let failures = if began.elapsed() < STABLE_TIME { failures } else { 0 };
        sleep(RESTART.delay(failures)).await;
        if matches!(broker.owns_stored(tenure.log()).await, Ok(true)) {
            coordinators.start_after(&broker, &context, tenure.log(), failures.saturating_add(1));
        }
    }
}

/// Starts the state machine and runs it. Returns why it has stopped or cannot start.
async fn drive<M: StateMachine>(
    context: Arc<M::Context>,
    tenure: Tenure<M>,
    broker: Broker,
    queue: mpsc::UnboundedReceiver<Queued<M>>,
    report: watch::Sender<Started>,
) -> BrokerError {
    let (coordinator, topic, began) = (M::NAME, tenure.log(), Instant::now());
    let replay = Replay::new(broker.clone(), topic.clone());
    let start = Box::pin(M::start(&context, &tenure, replay));
    let mut driver = match broker.symptoms().observe(Operation::StartCoordinator, topic, start).await {
        Ok((machine, log)) => Driver { queue, log, machine },
        Err(error) => {
            match error.kind {
                BrokerErrorKind::ServiceNotReady => debug!(coordinator, %topic, %error, "the log is not served here"),
                _ => info!(coordinator, %topic, %error, "cannot start a coordinator"),
            }
            report.send_replace(Some(Err(error.clone())));
            return error;
        }
    };
    driver.log.allow_compaction(&broker);
    info!(coordinator, %topic, took_ms = began.elapsed().as_millis() as u64, "coordinator started");
    report.send_replace(Some(Ok(())));
    let background = driver.machine.background();
    // The background work holds nothing that a client waits for, and the next coordinator does it again.
    let Err(error) = runtime::select! {
        biased;
        stopped = driver.serve() => stopped,
        never = background => match never {},
    };
    info!(coordinator, %topic, %error, "coordinator stopped");
    error
}

impl<M: StateMachine> Driver<M> {
    /// Runs until the log fails or is closed.
    async fn serve(&mut self) -> Result<Infallible, BrokerError> {
        loop {
            let has_room = self.log.has_room();
            // All branches are cancel-safe. The log comes first, so that its loss is noticed before another request is
            // answered, and new work comes last. Events can write too, so they wait for room like requests.
            let input = runtime::select! {
                biased;
                durable = self.log.durable() => Input::Durable(durable?),
                event = self.machine.next_event(), if has_room => Input::Event(event),
                Some((request, _)) = self.queue.recv(), if has_room => Input::Request(request),
            };
            self.machine.handle(input, &mut self.log);
            // The requests that are queued by now share the next entry.
            for _ in 0..MAX_QUEUED {
                let Some(Ok((request, _))) = self.log.has_room().then(|| self.queue.try_recv()) else { break };
                self.machine.handle(Input::Request(request), &mut self.log);
            }
        }
    }
}
