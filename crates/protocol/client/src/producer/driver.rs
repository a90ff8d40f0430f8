//! The driver of one partition's producer: it performs the I/O that the state machine asks for. It holds the state
//! machine's lock and the connection, reads the clock, and runs the task that reopens the producer.
//!
//! Each attempt to open the producer has a number, its *epoch*, so that late events from an earlier connection can be
//! ignored.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use pulsar_proto::proto::{CommandCloseProducer, CommandProducer, KeyValue, ProducerAccessMode, Schema, ServerError};
use pulsar_proto::{Command, MessageId as Id, TopicName};
use runtime::TaskKind;
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::state_machine::{Attachments, Completion, Effect, PartitionConfig, ProducerStateMachine, PushError};
use super::{OnReceipt, ProducerOptions, Receipt};
use crate::backoff::ReconnectSchedule;
use crate::client::{Client, random};
use crate::connection::{Connection, Route, ToProducer};
use crate::error::{OpenError, RequestError, SendError};
use crate::message::{OutgoingMessage, key_values};
use crate::migration::Migration;
use crate::time::{earliest, now, wait_until};

/// The channel on which the caller of `send` waits for its message's outcome.
type Waiter = oneshot::Sender<Result<Id, SendError>>;

/// A producer of one topic or partition.
pub(super) struct PartitionProducer {
    topic: TopicName,
    /// The partition index, or 0 for a non-partitioned topic.
    index: u32,
    producer_id: u64,
    /// The name chosen by the application. A name assigned by the server is kept in the state machine.
    given_name: Option<String>,
    access_mode: ProducerAccessMode,
    schema: Option<Schema>,
    properties: Vec<KeyValue>,
    initial_subscription: Option<String>,
    on_receipt: Option<Arc<OnReceipt>>,
    state: Mutex<State>,
    /// Notified when an entry completes, which may free queue capacity or finish a flush.
    progress: Notify,
    /// Wakes the background task that runs timers and reopens the producer.
    wake_task: Notify,
    /// Notified when the broker names another cluster.
    migrated: Notify,
}

/// The part of a [`PartitionProducer`] that is guarded by its lock.
struct State {
    machine: ProducerStateMachine<Waiter>,
    /// The connection of the current epoch.
    connection: Option<Connection>,
    effects: Vec<Effect<Waiter>>,
    /// The time at which the background task must call the state machine's `on_time`.
    wake_at: Option<Instant>,
    /// The latest epoch whose connection was lost.
    lost_epoch: Option<u64>,
    /// Whether the topic already has a new owner, so that reconnecting needs no backoff.
    has_moved: bool,
    /// The cluster to which the topic is migrated.
    migration: Option<Migration>,
    /// Whether the producer's generated name comes from another cluster. This one may generate the same for others.
    needs_new_name: bool,
    /// The topic's epoch when the producer got exclusive access. It changes when another producer gets that.
    topic_epoch: Option<u64>,
    /// The number of bytes queued on the connection since the sending task last yielded.
    unwritten_bytes: usize,
}

/// The result of accepting a message.
pub(super) struct Pushed {
    pub(super) sequence_id: u64,
    /// Whether the sender should yield. The connection has enough to write, and further messages would only pile up.
    pub(super) should_yield: bool,
}

/// The number of bytes that a sender queues on the connection before it yields to other tasks.
const YIELD_AFTER_BYTES: usize = 128 << 10;

/// Routes the events of one connection to the producer, tagged with that connection's epoch.
struct EpochRoute {
    producer: Arc<PartitionProducer>,
    epoch: u64,
}

impl Route<ToProducer> for EpochRoute {
    fn on_event(&self, event: ToProducer) {
        let epoch = self.epoch;
        self.producer.update(|state| match event {
            ToProducer::Receipt(receipt) => state.machine.receipt(epoch, &receipt, &mut state.effects),
            ToProducer::Refused(error) => {
                // That error fails the send, so the caller reports it.
                if error.error() != ServerError::NotAllowedError {
                    warn!(producer = error.producer_id, code = ?error.error(), error.message, "the broker rejected a message");
                }
                let (code, sequence_id) = (error.error(), error.sequence_id);
                state.machine.refused(epoch, sequence_id, code, error.message, &mut state.effects);
            }
            ToProducer::Gone | ToProducer::Moved => {
                state.has_moved = matches!(event, ToProducer::Moved);
                state.lost_epoch = Some(epoch);
                state.machine.disconnected(epoch, &mut state.effects);
            }
            ToProducer::Migrated(to) => {
                info!(topic = %self.producer.topic, "the topic is migrated to another cluster");
                (state.migration, state.needs_new_name, state.topic_epoch) = (Some(to), true, None);
                self.producer.migrated.notify_waiters();
            }
        });
    }
}

impl PartitionProducer {
    /// Opens the producer and starts its background task, which ends when the producer is closed.
    pub(super) async fn open(
        client: &Client,
        topic: TopicName,
        index: u32,
        config: PartitionConfig,
        options: &ProducerOptions,
    ) -> Result<Arc<Self>, OpenError> {
        let part = Arc::new(PartitionProducer {
            topic,
            index,
            producer_id: config.producer_id,
            given_name: options.name.clone(),
            access_mode: options.access_mode,
            schema: options.schema.clone(),
            properties: key_values(options.properties.clone()),
            initial_subscription: options.initial_subscription.clone(),
            on_receipt: options.on_receipt.clone(),
            state: Mutex::new(State {
                machine: ProducerStateMachine::new(config),
                connection: None,
                effects: Vec::new(),
                wake_at: None,
                lost_epoch: None,
                has_moved: false,
                migration: None,
                needs_new_name: false,
                topic_epoch: None,
                unwritten_bytes: 0,
            }),
            progress: Notify::new(),
            wake_task: Notify::new(),
            migrated: Notify::new(),
        });
        let epoch = AtomicU64::new(0);
        let attempt = || part.connect(client, epoch.fetch_add(1, Ordering::Relaxed));
        client.retry("create a producer on", part.topic.as_str(), attempt).await?;
        runtime::spawn(TaskKind::Connection("producer"), part.clone().run(client.clone(), epoch.into_inner()));
        Ok(part)
    }

    pub(super) fn name(&self) -> String {
        self.state.lock().machine.name().to_owned()
    }

    pub(super) fn topic(&self) -> &str {
        self.topic.as_str()
    }

    pub(super) fn next_sequence_id(&self) -> u64 {
        self.state.lock().machine.next_sequence_id()
    }

    pub(super) fn push_entry(&self, sequence_id: u64, messages: Vec<OutgoingMessage>) -> Result<(), SendError> {
        self.update(|state| state.machine.push_entry(sequence_id, messages, now(), &mut state.effects))
    }

    pub(super) fn push(&self, message: OutgoingMessage, waiter: Option<Waiter>) -> Result<Pushed, PushError<Waiter>> {
        self.update(|state| {
            let sequence_id = state.machine.push(message, waiter, now, &mut state.effects)?;
            let should_yield = state.unwritten_bytes >= YIELD_AFTER_BYTES;
            if should_yield {
                state.unwritten_bytes = 0;
            }
            Ok(Pushed { sequence_id, should_yield })
        })
    }

    /// Returns a future that resolves when the next entry completes, which may free queue capacity.
    pub(super) fn capacity_freed(&self) -> Notified<'_> {
        self.progress.notified()
    }

    pub(super) fn end_batch(&self) {
        self.update(|state| state.machine.seal(&mut state.effects));
    }

    pub(super) async fn flush(&self) {
        let up_to = self.update(|state| {
            state.machine.seal(&mut state.effects);
            state.machine.next_sequence_id()
        });
        loop {
            let progress = self.progress.notified();
            if self.state.lock().machine.is_done(up_to) {
                return;
            }
            progress.await;
        }
    }

    /// Closes the producer and waits for the server's confirmation, so that the producer name is free on return.
    pub(super) async fn close(&self) {
        let connection = self.end(SendError::Closed);
        if let Some(connection) = connection {
            let producer_id = self.producer_id;
            let close = |request_id| CommandCloseProducer { producer_id, request_id, ..Default::default() };
            // If the connection is lost, the server has already closed the producer.
            let _ = connection.request(close).await;
        }
    }

    /// Closes the producer without waiting for the server.
    pub(super) fn abandon(&self) {
        if let Some(connection) = self.end(SendError::Closed) {
            connection.send(CommandCloseProducer { producer_id: self.producer_id, ..Default::default() });
        }
    }

    /// Closes the state machine and returns the connection on which the server still has the producer registered.
    fn end(&self, why: SendError) -> Option<Connection> {
        let connection = self.update(|state| {
            state.machine.close(why, &mut state.effects);
            state.connection.take()
        });
        if let Some(connection) = &connection {
            connection.remove_producer(self.producer_id);
        }
        connection
    }

    /// Applies `change` under the lock and performs the resulting effects.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        if state.effects.is_empty() {
            return result;
        }
        let mut done = Vec::new();
        let State { connection, effects, wake_at, unwritten_bytes, .. } = &mut *state;
        for effect in effects.drain(..) {
            match effect {
                // Send under the lock, so that frames leave in the order in which the state machine produced them.
                Effect::Send { head, payload } => {
                    if let Some(connection) = connection {
                        *unwritten_bytes += head.len() + payload.len();
                        connection.send_block(&head, payload);
                    }
                }
                Effect::Done(outcome) => done.push(outcome),
                Effect::WakeAt(at) => {
                    *wake_at = Some(at);
                    self.wake_task.notify_one();
                }
                Effect::Reconnect => self.wake_task.notify_one(),
            }
        }
        drop(state);
        self.report_outcomes(done);
        result
    }

    fn report_outcomes(&self, done: Vec<Completion<Waiter>>) {
        if done.is_empty() {
            return;
        }
        for Completion { first_sequence_id, messages, bytes, outcome, attachments: Attachments { waiters, tags } } in
            done
        {
            let in_batch = messages > 1 || waiters.iter().any(|(index, _)| *index > 0);
            for (index, waiter) in waiters {
                let batch_index = if in_batch { i32::try_from(index).unwrap_or(-1) } else { -1 };
                // An error means that the caller has stopped waiting.
                let _ = waiter.send(outcome.clone().map(|id| Id { batch_index, ..id }));
            }
            if let Some(on_receipt) = &self.on_receipt {
                on_receipt(&Receipt { partition: self.index, first_sequence_id, messages, bytes, tags, outcome });
            }
        }
        self.progress.notify_waiters();
    }

    async fn connect(self: &Arc<Self>, client: &Client, epoch: u64) -> Result<(), RequestError> {
        let client = client.follow(self.state.lock().migration.as_ref())?;
        let connection = client.owner(self.topic.as_str()).await?;
        let known = Some(self.name()).filter(|name| !name.is_empty() && !self.state.lock().needs_new_name);
        let route = Arc::new(EpochRoute { producer: self.clone(), epoch });
        if !connection.add_producer(self.producer_id, route) {
            return Err(connection.lost());
        }
        let topic_epoch = self.state.lock().topic_epoch;
        // A producer that reconnects must not fence the one that has fenced it.
        let access_mode = if topic_epoch.is_some() { ProducerAccessMode::Exclusive } else { self.access_mode };
        let is_exclusive = access_mode != ProducerAccessMode::Shared;
        let ask = |request_id| CommandProducer {
            producer_access_mode: is_exclusive.then_some(access_mode as i32),
            topic_epoch,
            topic: self.topic.as_str().to_owned(),
            producer_id: self.producer_id,
            request_id,
            producer_name: self.given_name.clone().or(known),
            user_provided_producer_name: Some(self.given_name.is_some()),
            epoch: Some(epoch),
            schema: self.schema.clone(),
            metadata: self.properties.clone(),
            initial_subscription_name: self.initial_subscription.clone(),
            ..Default::default()
        };
        // Pulsar does not answer a request that it sends on to another cluster. An answer that is dropped is a refusal.
        let answer = runtime::select! {
            biased;
            answer = connection.request(ask) => answer,
            () = self.migrated.notified() => Err(connection.lost()),
        };
        let success = match answer {
            Ok(Command::ProducerSuccess(success)) => success,
            other => {
                if matches!(other, Err(RequestError::NoAnswer { .. })) {
                    // The server may still grant the request, and would then keep the name or the access.
                    connection.send(CommandCloseProducer { producer_id: self.producer_id, ..Default::default() });
                }
                connection.remove_producer(self.producer_id);
                return Err(other.err().unwrap_or_else(|| connection.unexpected()));
            }
        };
        let up = self.update(|state| {
            state.topic_epoch = success.topic_epoch.filter(|_| is_exclusive);
            if state.lost_epoch == Some(epoch) || state.machine.is_closed() {
                return false;
            }
            state.connection = Some(connection.clone());
            let last = success.last_sequence_id();
            let max = connection.max_message_bytes();
            let version = success.schema_version.filter(|version| self.schema.is_some() && !version.is_empty());
            state.machine.set_schema_version(version);
            if std::mem::take(&mut state.needs_new_name) {
                state.machine.rename(&success.producer_name);
            }
            state.machine.connected(epoch, success.producer_name, last, max, &mut state.effects);
            true
        });
        if up {
            return Ok(());
        }
        // The producer was closed locally while it was being opened, or the server has already closed it. A redundant
        // CLOSE_PRODUCER is harmless.
        connection.send(CommandCloseProducer { producer_id: self.producer_id, ..Default::default() });
        connection.remove_producer(self.producer_id);
        Err(connection.lost())
    }

    /// The background task: sends batches when they are due and reopens the producer after a disconnection, until it is
    /// closed.
    async fn run(self: Arc<Self>, client: Client, mut epoch: u64) {
        let mut reopening = ReconnectSchedule::new(client.backoff(), now().instant);
        loop {
            let current_time = now().instant;
            let (closed, up, wake_at) = {
                let mut state = self.state.lock();
                if std::mem::take(&mut state.has_moved) {
                    reopening.skip_backoff();
                }
                (state.machine.is_closed(), state.machine.is_connected(), state.wake_at)
            };
            if closed {
                debug!(topic = %self.topic, "producer closed");
                return;
            }
            if wake_at.is_some_and(|at| at <= current_time) {
                self.update(|state| {
                    state.wake_at = None;
                    state.machine.on_time(current_time, &mut state.effects);
                });
                continue;
            }
            let reopen_at = (!up).then(|| reopening.next_attempt_at(current_time, &mut random()));
            if reopen_at.is_some_and(|at| at <= current_time) {
                self.reopen(&client, epoch, &mut reopening).await;
                epoch += 1;
                continue;
            }
            // Both branches only wake this loop, so nothing is lost when one is dropped.
            runtime::select! {
                () = self.wake_task.notified() => {}
                () = wait_until(earliest(wake_at, reopen_at)) => {}
            }
        }
    }

    async fn reopen(self: &Arc<Self>, client: &Client, epoch: u64, reopening: &mut ReconnectSchedule) {
        self.state.lock().connection = None;
        match self.connect(client, epoch).await {
            Ok(()) => {
                info!(topic = %self.topic, "producer reconnected");
                reopening.opened(now().instant);
            }
            Err(source) if source.is_transient() => {
                debug!(topic = %self.topic, error = %source, "producer cannot be opened yet");
                reopening.failed(now().instant, &mut random());
            }
            Err(source) => {
                let (doing, topic) = ("resume producing to", self.topic.as_str().to_owned());
                self.end(SendError::Ended(Arc::new(OpenError::Request { doing, topic, source })));
            }
        }
    }
}
