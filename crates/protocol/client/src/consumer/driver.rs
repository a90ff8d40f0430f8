//! The driver of one partition's consumer: it performs the I/O that the state machine asks for. It holds the state
//! machine's lock and the connection, reads the clock, and runs the task that resubscribes.
//!
//! Each attempt to subscribe has a number, its *epoch*, so that late events from an earlier connection can be ignored.
//! This is unrelated to the protocol's `consumer_epoch`, which counts redelivery requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use pulsar_proto::proto::command_ack::AckType;
use pulsar_proto::proto::command_subscribe;
use pulsar_proto::proto::{
    CommandAck, CommandCloseConsumer, CommandFlow, CommandGetLastMessageId, CommandGetLastMessageIdResponse,
    CommandRedeliverUnacknowledgedMessages, CommandSeek, CommandSubscribe, CommandUnsubscribe, KeyValue, PublishTimes,
    Schema,
};
use pulsar_proto::{Command, MessageId as Id, TxnId};
use runtime::TaskKind;
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::{debug, info};

use super::acks::AckCommand;
use super::state_machine::{ConsumerStateMachine, Effect, PartitionConfig, Start};
use super::{Acknowledged, InitialPosition, SeekTarget, SubscriptionType};
use crate::backoff::ReconnectSchedule;
use crate::client::{Client, random};
use crate::connection::{Connection, Route, ToConsumer};
use crate::error::{AckError, OpenError, ReceiveError, RequestError};
use crate::message::{Message, MessageId};
use crate::migration::Migration;
use crate::time::{earliest, now, wait_until};

/// The parameters of a SUBSCRIBE command other than the topic.
#[derive(Debug, Clone)]
pub(super) struct SubscribeParams {
    pub(super) subscription: String,
    pub(super) subscription_type: SubscriptionType,
    pub(super) initial_position: InitialPosition,
    pub(super) consumer_name: String,
    pub(super) priority: i32,
    pub(super) read_compacted: bool,
    pub(super) schema: Option<Schema>,
    pub(super) properties: Vec<KeyValue>,
    pub(super) creates_topic: bool,
}

/// A consumer of one topic or partition.
pub(crate) struct PartitionConsumer {
    topic: Arc<str>,
    /// The number by which message ids refer to this partition.
    pub(super) part: u32,
    opened_at: Instant,
    consumer_id: u64,
    subscribe_params: SubscribeParams,
    state: Mutex<State>,
    /// Notified when a message arrives. It is shared by all partitions of the consumer.
    arrived: Arc<Notify>,
    /// Wakes the background task that runs timers and resubscribes.
    wake_task: Notify,
    /// Notified when the broker names another cluster.
    migrated: Notify,
    /// Notified when the consumer has subscribed or is closed.
    settled: Notify,
    /// Whether the server has reported that the topic is terminated and has no more messages.
    ended: AtomicBool,
}

/// The part of a [`PartitionConsumer`] that is guarded by its lock.
struct State {
    machine: ConsumerStateMachine,
    /// The connection of the current epoch.
    connection: Option<Connection>,
    effects: Vec<Effect>,
    /// The time at which the background task must call the state machine's `on_time`.
    wake_at: Option<Instant>,
    /// The latest epoch whose connection was lost.
    lost_epoch: Option<u64>,
    /// Whether the server has disconnected the consumer for a seek, so that reconnecting needs no backoff.
    has_moved: bool,
    /// False while another consumer of a failover subscription gets the messages.
    is_active: bool,
    /// The cluster in which the consumer subscribes, if the topic is migrated.
    migration: Option<Migration>,
    /// The cluster that the broker has named, until the next attempt to subscribe goes there.
    next_migration: Option<Migration>,
}

/// Routes the events of one connection to the consumer, tagged with that connection's epoch.
struct EpochRoute {
    consumer: Arc<PartitionConsumer>,
    epoch: u64,
}

impl Route<ToConsumer> for EpochRoute {
    fn on_event(&self, event: ToConsumer) {
        let epoch = self.epoch;
        self.consumer.update(|state| match event {
            ToConsumer::Message(message, block) => state.machine.message(epoch, message, block, &mut state.effects),
            ToConsumer::EndOfTopic => self.consumer.ended.store(true, Ordering::Relaxed),
            ToConsumer::Active(true) => state.is_active = true,
            ToConsumer::Active(false) => {
                state.is_active = false;
                state.machine.deactivated(epoch);
            }
            ToConsumer::Migrated(to) => {
                info!(topic = %self.consumer.topic, "the topic is migrated to another cluster");
                state.next_migration = Some(to);
                self.consumer.migrated.notify_waiters();
            }
            ToConsumer::Gone => {
                state.lost_epoch = Some(epoch);
                state.machine.disconnected(epoch, &mut state.effects);
            }
        });
    }
}

impl PartitionConsumer {
    /// Subscribes and starts the background task, which ends when the consumer is closed.
    pub(super) async fn open(
        client: &Client,
        config: PartitionConfig,
        start: Option<Start>,
        subscribe_params: SubscribeParams,
        arrived: Arc<Notify>,
    ) -> Result<Arc<Self>, OpenError> {
        let part = Arc::new(PartitionConsumer {
            topic: config.topic.clone(),
            part: config.part,
            opened_at: now().instant,
            consumer_id: client.new_id(),
            subscribe_params,
            state: Mutex::new(State {
                machine: ConsumerStateMachine::new(config, start),
                connection: None,
                effects: Vec::new(),
                wake_at: None,
                lost_epoch: None,
                has_moved: false,
                is_active: true,
                migration: None,
                next_migration: None,
            }),
            arrived,
            wake_task: Notify::new(),
            migrated: Notify::new(),
            settled: Notify::new(),
            ended: AtomicBool::new(false),
        });
        let epoch = AtomicU64::new(0);
        let attempt = || part.connect(client, epoch.fetch_add(1, Ordering::Relaxed));
        client.retry("subscribe to", &part.topic, attempt).await?;
        runtime::spawn(TaskKind::Connection("consumer"), part.clone().run(client.clone(), epoch.into_inner()));
        Ok(part)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    pub(crate) fn topic(&self) -> &str {
        &self.topic
    }

    pub(crate) fn subscription(&self) -> &str {
        &self.subscribe_params.subscription
    }

    pub(super) fn is_active(&self) -> bool {
        let state = self.state.lock();
        state.is_active && state.machine.is_connected()
    }

    pub(crate) fn active_turn(&self) -> Option<u64> {
        let state = self.state.lock();
        state.machine.turn().filter(|_| state.is_active)
    }

    pub(super) fn flush_acknowledgements(&self) {
        self.update(|state| state.machine.send_acks(&mut state.effects));
    }

    /// Returns whether a pattern matched the topic, and it has been deleted since.
    pub(super) fn is_deleted(&self) -> bool {
        !self.subscribe_params.creates_topic && self.state.lock().machine.is_deleted()
    }

    pub(super) fn migrations(&self) -> u32 {
        self.state.lock().machine.migrations()
    }

    /// Moves the subscription. The future must run to its end, because nothing is delivered until then.
    pub(super) async fn seek(&self, target: SeekTarget, deadline: Instant) -> Result<(), RequestError> {
        let connection = loop {
            let settled = self.settled.notified();
            let (is_closed, connection) = self.update(|state| {
                let is_ready = state.machine.is_connected() && !state.machine.is_seeking();
                let connection = state.connection.clone().filter(|_| is_ready);
                if connection.is_some() {
                    state.machine.begin_seek(&mut state.effects);
                }
                (state.machine.is_closed(), connection)
            });
            if let Some(connection) = connection {
                break connection;
            }
            if is_closed || tokio::time::timeout_at(deadline, settled).await.is_err() {
                return Err(RequestError::Lost { address: self.topic.to_string() });
            }
        };
        let (id, message_publish_time) = match target {
            SeekTarget::Earliest => (Id::EARLIEST, None),
            SeekTarget::Latest => (Id::LATEST, None),
            SeekTarget::Message(id) => (id, None),
            // The server keeps the position for the consumer's return, so no message has to be skipped here.
            SeekTarget::PublishTime(unix_ms) => (Id::EARLIEST, Some(unix_ms)),
        };
        let message_id = message_publish_time.is_none().then(|| Id { batch_index: -1, ..id }.into());
        let consumer_id = self.consumer_id;
        let ask = |request_id| CommandSeek { consumer_id, request_id, message_id, message_publish_time };
        let answer = connection.request(ask).await;
        self.update(|state| {
            // Brokers close the consumers of a subscription that they move. This one must not keep its permits either.
            if answer.is_ok() && state.machine.is_connected() {
                connection.remove_consumer(consumer_id);
                connection.send(CommandCloseConsumer { consumer_id, ..Default::default() });
            }
            state.has_moved = true;
            state.machine.end_seek(answer.is_ok().then_some(Start { id, inclusive: true }), &mut state.effects);
        });
        if answer.is_ok() {
            self.ended.store(false, Ordering::Relaxed);
        }
        self.settled.notify_waiters();
        answer.map(drop)
    }

    pub(crate) async fn acknowledge_in(&self, transaction: TxnId, id: MessageId) -> Result<(), AckError> {
        let taken = self.update(|state| state.machine.acknowledge_in_transaction(id).zip(state.connection.clone()));
        let (ids, connection) = taken.ok_or_else(|| RequestError::Lost { address: self.topic.to_string() })?;
        let command = CommandAck {
            txnid_most_bits: Some(transaction.coordinator),
            txnid_least_bits: Some(transaction.sequence),
            ..self.ack_command(AckCommand::Individual(ids))
        };
        Ok(confirm(&connection, command).await?)
    }

    pub(super) fn next_entry(&self, messages: &mut Vec<Message>) -> Option<Result<(), ReceiveError>> {
        self.update(|state| state.machine.next_entry(messages, &mut state.effects))
    }

    /// See [`ConsumerStateMachine::last_entry`].
    pub(crate) fn last_entry(&self) -> Id {
        self.state.lock().machine.last_entry()
    }

    pub(super) async fn last_message_id(&self) -> Result<Id, RequestError> {
        Ok(self.last_and_mark_delete().await?.0)
    }

    /// Returns the id of the topic's last message, and the subscription's mark-delete position.
    pub(crate) async fn last_and_mark_delete(&self) -> Result<(Id, Id), RequestError> {
        let answer = self.ask_for_last(None).await?;
        let mark_delete = answer.consumer_mark_delete_position.as_ref().map_or(Id::EARLIEST, Id::from);
        Ok((Id::from(&answer.last_message_id), mark_delete))
    }

    /// Asks for the topic's last message, and where the messages with these publish times are.
    pub(crate) async fn ask_for_last(
        &self,
        published: Option<PublishTimes>,
    ) -> Result<CommandGetLastMessageIdResponse, RequestError> {
        let Some(connection) = self.state.lock().connection.clone() else {
            return Err(RequestError::Lost { address: self.topic.to_string() });
        };
        let (consumer_id, published) = (self.consumer_id, published.map(Box::new));
        let ask = |request_id| CommandGetLastMessageId { consumer_id, request_id, published };
        match connection.request(ask).await? {
            Command::GetLastMessageIdResponse(answer) => Ok(*answer),
            _ => Err(connection.unexpected()),
        }
    }

    pub(super) fn next(&self) -> Option<Result<Message, ReceiveError>> {
        self.update(|state| state.machine.next(&mut state.effects))
    }

    /// See [`ConsumerStateMachine::missing_memory`].
    pub(super) fn missing_memory(&self) -> Option<usize> {
        self.state.lock().machine.missing_memory()
    }

    pub(super) fn is_within_batch(&self) -> bool {
        self.state.lock().machine.is_within_batch()
    }

    pub(super) fn acknowledge(&self, id: MessageId) -> Result<(), AckError> {
        self.update(|state| {
            let open = !state.machine.is_closed();
            state.machine.acknowledge(id, || now().instant, &mut state.effects);
            if open { Ok(()) } else { Err(AckError::Closed) }
        })
    }

    pub(super) fn acknowledge_cumulative(&self, id: MessageId) -> Result<(), AckError> {
        self.update(|state| {
            let open = !state.machine.is_closed();
            state.machine.acknowledge_cumulative(id, || now().instant, &mut state.effects);
            if open { Ok(()) } else { Err(AckError::Closed) }
        })
    }

    pub(super) fn negative_acknowledge(&self, id: MessageId) -> Result<(), AckError> {
        self.update(|state| {
            let open = !state.machine.is_closed();
            state.machine.negative_acknowledge(id, now().instant, &mut state.effects);
            if open { Ok(()) } else { Err(AckError::Closed) }
        })
    }

    pub(super) async fn acknowledge_confirmed(&self, id: MessageId) -> Result<Acknowledged, AckError> {
        self.confirmed(|state_machine| state_machine.acknowledge_now(id, || now().instant)).await
    }

    pub(super) async fn acknowledge_cumulative_confirmed(&self, id: MessageId) -> Result<Acknowledged, AckError> {
        self.confirmed(|state_machine| state_machine.acknowledge_cumulative_now(id, || now().instant)).await
    }

    async fn confirmed(
        &self,
        acknowledge: impl FnOnce(&mut ConsumerStateMachine) -> Option<(Acknowledged, Vec<AckCommand>)>,
    ) -> Result<Acknowledged, AckError> {
        let taken = self.update(|state| {
            if state.machine.is_closed() {
                return Err(AckError::Closed);
            }
            let lost = RequestError::Lost { address: self.topic.to_string() };
            acknowledge(&mut state.machine).zip(state.connection.clone()).ok_or(lost.into())
        });
        let ((outcome, commands), connection) = taken?;
        for command in commands {
            confirm(&connection, self.ack_command(command)).await?;
        }
        Ok(outcome)
    }

    pub(super) fn redeliver_all(&self) {
        self.update(|state| state.machine.redeliver_all(&mut state.effects));
    }

    pub(super) async fn unsubscribe(&self) -> Result<(), AckError> {
        let connection = self.state.lock().connection.clone();
        let connection = connection.ok_or(RequestError::Lost { address: self.topic.to_string() })?;
        let consumer_id = self.consumer_id;
        connection.request(|request_id| CommandUnsubscribe { consumer_id, request_id, force: None }).await?;
        self.end(ReceiveError::Closed);
        Ok(())
    }

    /// Closes the consumer and waits for the server's confirmation, so that the subscription is free on return.
    pub(super) async fn close(&self) {
        if let Some(connection) = self.end(ReceiveError::Closed) {
            let consumer_id = self.consumer_id;
            let close = |request_id| CommandCloseConsumer { consumer_id, request_id, ..Default::default() };
            // If the connection is lost, the server has already closed the consumer.
            let _ = connection.request(close).await;
        }
    }

    /// Closes the consumer without waiting for the server.
    pub(super) fn abandon(&self) {
        if let Some(connection) = self.end(ReceiveError::Closed) {
            connection.send(CommandCloseConsumer { consumer_id: self.consumer_id, ..Default::default() });
        }
    }

    /// Closes the state machine and returns the connection on which the server still has the consumer registered.
    fn end(&self, why: ReceiveError) -> Option<Connection> {
        self.update(|state| state.machine.close(why, &mut state.effects));
        self.settled.notify_waiters();
        let connection = self.state.lock().connection.take();
        if let Some(connection) = &connection {
            connection.remove_consumer(self.consumer_id);
        }
        connection
    }

    fn ack_command(&self, command: AckCommand) -> CommandAck {
        let (ack_type, message_id) = match command {
            AckCommand::Individual(ids) => (AckType::Individual, ids),
            AckCommand::Cumulative(id) => (AckType::Cumulative, vec![id]),
        };
        CommandAck { consumer_id: self.consumer_id, ack_type: ack_type as i32, message_id, ..Default::default() }
    }

    /// Applies `change` under the lock and performs the resulting effects.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        if state.effects.is_empty() {
            return result;
        }
        let mut arrived = false;
        let State { machine, connection, effects, wake_at, .. } = &mut *state;
        for effect in effects.drain(..) {
            let command: Command = match effect {
                Effect::Flow { permits } => {
                    CommandFlow { consumer_id: self.consumer_id, message_permits: permits }.into()
                }
                Effect::Ack(command) => self.ack_command(command).into(),
                Effect::Discard { id, why } => CommandAck {
                    validation_error: Some(why as i32),
                    ..self.ack_command(AckCommand::Individual(vec![id]))
                }
                .into(),
                Effect::Redeliver(message_ids) => CommandRedeliverUnacknowledgedMessages {
                    consumer_id: self.consumer_id,
                    message_ids,
                    consumer_epoch: machine.consumer_epoch(),
                }
                .into(),
                Effect::Arrived => {
                    arrived = true;
                    continue;
                }
                Effect::WakeAt(at) => {
                    *wake_at = Some(at);
                    self.wake_task.notify_one();
                    continue;
                }
                Effect::Reconnect => {
                    self.wake_task.notify_one();
                    continue;
                }
            };
            // Send under the lock, so that commands leave in the order in which the state machine produced them.
            if let Some(connection) = connection {
                connection.send(command);
            }
        }
        drop(state);
        if arrived {
            self.arrived.notify_waiters();
        }
        result
    }

    async fn connect(self: &Arc<Self>, client: &Client, epoch: u64) -> Result<(), RequestError> {
        let migration = self.update(|state| {
            if let Some(next) = state.next_migration.take() {
                state.migration = Some(next);
                state.machine.migrate();
                self.ended.store(false, Ordering::Relaxed);
            }
            state.is_active = true;
            state.migration.clone()
        });
        let connection = client.follow(migration.as_ref())?.owner(&self.topic).await?;
        let route = Arc::new(EpochRoute { consumer: self.clone(), epoch });
        if !connection.add_consumer(self.consumer_id, route) {
            return Err(connection.lost());
        }
        let (start_message_id, consumer_epoch) = {
            let state = self.state.lock();
            (state.machine.start(), state.machine.consumer_epoch())
        };
        let initial = match self.subscribe_params.initial_position {
            InitialPosition::Latest => command_subscribe::InitialPosition::Latest,
            InitialPosition::Earliest => command_subscribe::InitialPosition::Earliest,
        };
        // A reader that has had no message yet must not miss those that producers have already sent to the new cluster.
        let is_behind = migration.is_some() && start_message_id.as_ref().is_some_and(|id| Id::from(id) == Id::LATEST);
        let rollback_seconds = is_behind.then(|| (now().instant - self.opened_at).as_secs() + 1);
        let ask = |request_id| CommandSubscribe {
            topic: self.topic.to_string(),
            subscription: self.subscribe_params.subscription.clone(),
            sub_type: self.subscribe_params.subscription_type.on_wire() as i32,
            consumer_id: self.consumer_id,
            request_id,
            consumer_name: Some(self.subscribe_params.consumer_name.clone()),
            durable: Some(start_message_id.is_none()),
            start_message_id,
            initial_position: Some(initial as i32),
            read_compacted: Some(self.subscribe_params.read_compacted),
            priority_level: Some(self.subscribe_params.priority),
            consumer_epoch,
            schema: self.subscribe_params.schema.clone().filter(|schema| connection.understands(schema)),
            metadata: self.subscribe_params.properties.clone(),
            force_topic_creation: (!self.subscribe_params.creates_topic).then_some(false),
            start_message_rollback_duration_sec: rollback_seconds,
            ..Default::default()
        };
        // Pulsar does not answer a request that it sends on to another cluster, and closes the consumer in any case.
        let answer = runtime::select! {
            biased;
            answer = connection.request(ask) => answer,
            () = self.migrated.notified() => Err(connection.lost()),
        };
        match answer {
            Ok(Command::Success(_)) => {}
            other => {
                connection.remove_consumer(self.consumer_id);
                return Err(other.err().unwrap_or_else(|| connection.unexpected()));
            }
        }
        let up = self.update(|state| {
            if state.lost_epoch == Some(epoch) || state.machine.is_closed() {
                return false;
            }
            state.connection = Some(connection.clone());
            state.machine.connected(epoch, consumer_epoch, &mut state.effects);
            true
        });
        if up {
            self.settled.notify_waiters();
            return Ok(());
        }
        // The consumer was closed locally while subscribing, or the server has already closed it. A redundant
        // CLOSE_CONSUMER is harmless.
        connection.send(CommandCloseConsumer { consumer_id: self.consumer_id, ..Default::default() });
        connection.remove_consumer(self.consumer_id);
        Err(connection.lost())
    }

    /// The background task: sends acknowledgements when they are due and resubscribes after a disconnection, until the
    /// consumer is closed.
    async fn run(self: Arc<Self>, client: Client, mut epoch: u64) {
        let mut reopening = ReconnectSchedule::new(client.backoff(), now().instant);
        loop {
            let current_time = now().instant;
            let (closed, up, wake_at) = {
                let mut state = self.state.lock();
                if std::mem::take(&mut state.has_moved) {
                    reopening.skip_backoff();
                }
                // Subscribing before a seek has ended could deliver messages from the old position.
                (state.machine.is_closed(), state.machine.is_connected() || state.machine.is_seeking(), state.wake_at)
            };
            if closed {
                debug!(topic = %self.topic, "consumer closed");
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
                info!(topic = %self.topic, "consumer reconnected");
                reopening.opened(now().instant);
            }
            Err(source) if source.is_transient() => {
                debug!(topic = %self.topic, error = %source, "consumer cannot subscribe yet");
                reopening.failed(now().instant, &mut random());
            }
            Err(source) => {
                let (doing, topic) = ("resume consuming from", self.topic.to_string());
                self.end(ReceiveError::Ended(Arc::new(OpenError::Request { doing, topic, source })));
            }
        }
    }
}

/// Sends an acknowledgement and waits until the server has stored it.
async fn confirm(connection: &Connection, command: CommandAck) -> Result<(), RequestError> {
    match connection.request(|request_id| CommandAck { request_id: Some(request_id), ..command }).await? {
        Command::AckResponse(answer) if answer.error.is_some() => {
            Err(RequestError::Refused { code: answer.error(), message: answer.message().to_owned() })
        }
        Command::AckResponse(_) => Ok(()),
        _ => Err(connection.unexpected()),
    }
}
