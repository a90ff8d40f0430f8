//! The broker side of simulated connections: passes client commands to the shards, and the shards' output to the
//! clients. Each client (producer, consumer or reader) is a *link* with its own connection.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, EffectivePolicies, SharedLimits};
use managed_ledger::Position;
use pulsar_proto::TopicName;
use rand::RngExt;
use tenancy::Owner;
use tokio::sync::oneshot;
use topics::{
    AccessMode, Ack, AckId, AckIds, AckRequest, Command, ConsumerHandle, InitialPosition, KeySharedPolicy, NewConsumer,
    NewProducer, Outbox, Outgoing, OwnershipGrant, Peer, ProducerHandle, ProducerOutcome, SubscriptionType,
    TopicRequest,
};

use super::super::injected_bug::InjectedBug;
use super::super::links::Role;
use super::super::model::{Incarnation, Message};
use super::super::process::{broker_at, bundle, namespace, topic_name};
use super::super::traffic::{BrokerReply, ClientCommand, Connection, Traffic};
use super::{Event, History, TaskOutput};
use crate::invariant::{InvariantError, ensure_invariant};

/// A broker's state of one client connection.
pub(super) struct BrokerConnection {
    /// The broker process that accepted the connection.
    incarnation: Incarnation,
    outbox: Arc<Outbox>,
    /// The handle of the producer or consumer, once the topic has accepted it.
    handle: Option<Opened>,
    /// Positions of the acknowledgements that are waiting for a receipt, by request id.
    pending_acks: BTreeMap<u64, Position>,
}

/// The handle of a producer or consumer that a topic has accepted.
pub(in super::super) enum Opened {
    Producer(ProducerHandle),
    Consumer(ConsumerHandle),
}

/// A request to create a producer or consumer.
enum OpenRequest {
    Producer(Box<NewProducer>),
    Consumer(Box<NewConsumer>),
}

/// Index of the direction from a link to its broker. `TO_CLIENT` is the opposite direction.
pub(super) const TO_BROKER: usize = 0;
const TO_CLIENT: usize = 1;

impl History<'_> {
    /// Handles a command that arrives at a broker.
    pub(super) fn on_command(&mut self, broker: usize, from: Connection, command: ClientCommand) {
        let Some(process) = &self.brokers[broker].process else { return self.answer(from, BrokerReply::Gone) };
        if matches!(command, ClientCommand::Open) {
            let outbox = Outbox::new(((from.link as u64) << 32) | u64::from(from.number), process.outbound.clone());
            let conn = BrokerConnection {
                incarnation: process.incarnation,
                outbox: Arc::new(outbox),
                handle: None,
                pending_acks: BTreeMap::new(),
            };
            let opening = self.open(broker, from, &conn.outbox);
            self.connections.insert(from, conn);
            if let Some(process) = &mut self.brokers[broker].process {
                process.tasks.spawn(broker, opening);
            }
            return;
        }
        if matches!(command, ClientCommand::HangUp) {
            return self.hang_up(from);
        }
        // An unknown connection predates the broker's last crash.
        let Some(conn) = self.connections.get_mut(&from) else { return self.answer(from, BrokerReply::Gone) };
        match (command, &conn.handle) {
            (ClientCommand::Publish(message), Some(Opened::Producer(producer))) => producer.send(message.publish()),
            (ClientCommand::Flow(permits), Some(Opened::Consumer(consumer))) => consumer.flow(permits),
            (ClientCommand::Ack { position, is_cumulative, request }, Some(Opened::Consumer(consumer))) => {
                conn.pending_acks.extend(request.map(|request| (request, position)));
                let id = AckId { position, ack_set: None };
                let ack = if is_cumulative { Ack::Cumulative(id) } else { Ack::Individual(AckIds::One(id)) };
                consumer.ack(AckRequest { ack, request_id: request });
                if let Some(subscription) = self.links[from.link].subscription() {
                    self.model.ack_received(subscription, position, is_cumulative);
                }
            }
            // The broker has closed the producer or consumer.
            (_, None) => {}
            (_, Some(_)) => unreachable!("producers publish, consumers consume"),
        }
    }

    /// Looks up the topic's owner and creates the producer or consumer, as the `broker` crate does.
    fn open(&self, broker: usize, from: Connection, outbox: &Arc<Outbox>) -> impl Future<Output = TaskOutput> + use<> {
        let link = &self.links[from.link];
        let process = self.brokers[broker].process.as_ref().expect("only a broker that runs is asked");
        let (ownership, topic) = (process.ownership.clone(), topic_name(link.topic));
        let failover = process.failover.clone();
        let (shards, placement, bundle) = (process.shards.clone(), process.placement.clone(), bundle(link.topic));
        let namespace = Arc::new(namespace(&self.plan.topics[link.topic]));
        let policies = process.defaults.in_namespace(&namespace.policies);
        let policies = Arc::new(EffectivePolicies::new(policies, SharedLimits::default()));
        let open_request = match &link.role {
            Role::Producer { .. } => new_producer(&topic, from, outbox),
            Role::Consumer { subscription, name, plan, .. } => {
                let forgets_keys = self.plan.injected_bug == Some(InjectedBug::ForgetsKeys);
                let kind = match plan.kind {
                    SubscriptionType::KeyShared if forgets_keys => SubscriptionType::Shared,
                    kind => kind,
                };
                new_consumer(&topic, from, outbox, (&format!("subscription-{subscription}"), name, kind))
            }
            Role::Reader { .. } => {
                new_consumer(&topic, from, outbox, ("reader", "reader", SubscriptionType::Exclusive))
            }
        };
        async move {
            let opened = async {
                let (term, tenure) = loop {
                    let other = match (ownership.owner(&bundle).await.map_err(|_| None)?, &failover) {
                        (Owner::Us { .. }, _) if !ownership.may_open_topics(&bundle) => return Err(None),
                        (Owner::Us { term, tenure }, _) => break (term, tenure),
                        (Owner::Other(other), None) => Some(other),
                        (Owner::Other(other), Some(failover)) => {
                            failover.confirm_owner(&bundle, other).await.map_err(|_| None)?
                        }
                    };
                    if let Some(other) = other {
                        return Err(broker_at(&other.native_url));
                    }
                };
                let pin = placement.pin(&topic);
                let shard = &shards[pin.shard()];
                let grant = OwnershipGrant {
                    term,
                    tenure,
                    incarnation: None,
                    namespace,
                    policies,
                    create: true,
                    partitions: 0,
                    pin,
                    issuer: None,
                };
                let ask = |request| shard.post(Command::Open { topic, grant, request });
                match open_request {
                    OpenRequest::Producer(request) => {
                        let (reply, answer) = oneshot::channel();
                        ask(TopicRequest::CreateProducer { request, reply });
                        match unwrap_reply(answer.await)? {
                            ProducerOutcome::Created(producer, _) => Ok(Opened::Producer(producer)),
                            ProducerOutcome::NameTaken { .. } => Err(Some(broker)),
                        }
                    }
                    OpenRequest::Consumer(request) => {
                        let (reply, answer) = oneshot::channel();
                        ask(TopicRequest::Subscribe { request, reply });
                        unwrap_reply(answer.await).map(Opened::Consumer)
                    }
                }
            };
            TaskOutput::Opened { connection: from, result: opened.await }
        }
    }

    /// Handles a topic's acceptance or rejection of a producer or consumer.
    pub(super) fn opened(&mut self, broker: usize, connection: Connection, result: Result<Opened, Option<usize>>) {
        // If the client has disconnected in the meantime, dropping the handle notifies the topic.
        let Some(conn) = self.connections.get_mut(&connection) else { return };
        let is_open = |handle: &Opened| match handle {
            Opened::Producer(producer) => producer.endpoint.take_answer(),
            Opened::Consumer(consumer) => consumer.endpoint.take_answer(),
        };
        let reply = match result.and_then(|handle| Some(handle).filter(is_open).ok_or(None)) {
            Ok(handle) => {
                conn.handle = Some(handle);
                let topic = self.links[connection.link].topic;
                if self.model.served(topic, conn.incarnation) {
                    self.sim.log(|| format!("topic {topic} is served by broker {broker} now"));
                    self.sim.count("topic moved to another broker");
                }
                BrokerReply::Opened
            }
            Err(try_next) => {
                self.hang_up(connection);
                BrokerReply::Refused { try_next }
            }
        };
        self.answer(connection, reply);
    }

    /// Closes the broker side of a connection.
    fn hang_up(&mut self, connection: Connection) {
        let Some(conn) = self.connections.remove(&connection) else { return };
        conn.outbox.close();
        if let Some(subscription) = self.links[connection.link].subscription() {
            self.model.consumer_removed(subscription, (conn.incarnation, connection));
        }
    }

    /// Closes all connections of a broker whose process was killed.
    pub(super) fn hang_up_all(&mut self, broker: usize) {
        let all: Vec<Connection> = self
            .connections
            .iter()
            .filter(|(_, conn)| conn.incarnation.0 == broker)
            .map(|(connection, _)| *connection)
            .collect();
        for connection in all {
            self.hang_up(connection);
            self.answer(connection, BrokerReply::Gone);
        }
    }

    /// Takes the output of a broker's shards, checks it against the model, and sends it to the clients.
    pub(super) fn flush_outboxes(&mut self, broker: usize) -> Result<(), InvariantError> {
        let mut all = Vec::new();
        let mut taken = Vec::new();
        for (connection, conn) in self.connections.iter().filter(|(_, candidate)| candidate.incarnation.0 == broker) {
            conn.outbox.take(&mut taken);
            if taken.is_empty() {
                continue;
            }
            conn.outbox.written(taken.iter().map(Outgoing::weight).sum());
            all.extend(taken.drain(..).map(|item| (*connection, item)));
        }
        // The order across connections within one loop iteration is unknown. Check receipts last, so that a message
        // sent together with the receipt of its own acknowledgement is accepted.
        all.sort_by_key(|(_, item)| matches!(item, Outgoing::AckResponse { .. }));
        for (connection, item) in all {
            self.check_output(connection, &item)?;
            self.answer(connection, BrokerReply::Item(item));
        }
        Ok(())
    }

    fn check_output(&mut self, connection: Connection, item: &Outgoing) -> Result<(), InvariantError> {
        let link = &self.links[connection.link];
        let Some(conn) = self.connections.get_mut(&connection) else { return Ok(()) };
        self.sim.log(|| format!("broker {:?} to {connection:?}: {}", conn.incarnation, show(item)));
        match item {
            Outgoing::Receipt { sequence_id, position, .. } => {
                let message = Message { producer: connection.link, number: *sequence_id };
                let position = Some(*position).filter(|position| *position != Position::EARLIEST);
                if let Some(position) = position {
                    self.sim.with_model(|model| model.reported_written(position.ledger, position.entry));
                }
                self.sim.count(if position.is_some() { "published" } else { "published before" });
                self.model.receipt(link.topic, conn.incarnation, message, position)?;
            }
            Outgoing::Message(sent) => {
                let message = Message::parse(&sent.entry)?;
                if let Some(subscription) = link.subscription() {
                    self.sim.count("delivered");
                    self.model.delivered(subscription, (conn.incarnation, connection), sent.position, message)?;
                }
            }
            Outgoing::AckResponse { request_id, error, .. } => {
                let position = conn.pending_acks.remove(request_id);
                ensure_invariant!(
                    position.is_some(),
                    "{connection:?} gets a receipt for an acknowledgement that it did not send"
                );
                match (position, link.subscription(), error) {
                    (Some(position), Some(subscription), None) => {
                        self.sim.count("acknowledged with a receipt");
                        self.model.acked(subscription, position, link.is_cumulative());
                    }
                    _ => self.sim.count("acknowledgement failed"),
                }
            }
            Outgoing::CloseProducer { .. } | Outgoing::CloseConsumer { .. } => {
                // Drop the handle as a listener does, because the topic has already removed the producer or consumer.
                conn.handle = None;
                let holder = (conn.incarnation, connection);
                if let Some(subscription) = link.subscription() {
                    self.model.consumer_removed(subscription, holder);
                }
            }
            Outgoing::SendError { .. } => self.sim.count("publish failed"),
            Outgoing::ActiveConsumerChange { .. } | Outgoing::ReachedEnd { .. } | Outgoing::Migrated { .. } => {}
        }
        Ok(())
    }

    /// Sends a reply to a producer or consumer.
    fn answer(&mut self, to: Connection, reply: BrokerReply) {
        self.transmit(to.link, TO_CLIENT, Traffic::ToLink { to, reply });
    }

    /// Schedules a delivery after a random delay. Deliveries in one direction of a link stay in order.
    pub(super) fn transmit(&mut self, link: usize, direction: usize, traffic: Traffic) {
        let now = self.sim.events.now();
        let link = &mut self.links[link];
        let delay = link.rng.random_range(20..=self.plan.cluster.conditions.delay_us);
        let arrives = link.last_arrival[direction].max(now + Duration::from_micros(delay));
        link.last_arrival[direction] = arrives;
        self.sim.events.at(arrives, Event::Traffic(traffic));
    }
}

/// Unwraps a topic's reply. After an error or a missing reply, the client should try any broker.
fn unwrap_reply<T>(answer: Result<Result<T, BrokerError>, oneshot::error::RecvError>) -> Result<T, Option<usize>> {
    answer.map_err(|_| None)?.map_err(|_| None)
}

fn show(item: &Outgoing) -> String {
    match item {
        Outgoing::Message(message) => match Message::parse(&message.entry) {
            Ok(text) => format!("{text} at {}", message.position),
            Err(error) => error.to_string(),
        },
        other => format!("{other:?}"),
    }
}

fn new_producer(topic: &TopicName, from: Connection, outbox: &Arc<Outbox>) -> OpenRequest {
    OpenRequest::Producer(Box::new(NewProducer {
        topic: topic.clone(),
        producer_id: from.link as u64,
        name: Some(format!("producer-{}", from.link)),
        epoch: u64::from(from.number),
        user_provided_name: true,
        access_mode: AccessMode::Shared,
        topic_epoch: None,
        encrypted: false,
        metadata: BTreeMap::new(),
        options: Default::default(),
        schema: None,
        initial_subscription: None,
        supports_partial_producer: false,
        queued: None,
        peer: Peer::default(),
        outbox: outbox.clone(),
    }))
}

fn new_consumer(
    topic: &TopicName,
    from: Connection,
    outbox: &Arc<Outbox>,
    (subscription, name, sub_type): (&str, &str, SubscriptionType),
) -> OpenRequest {
    OpenRequest::Consumer(Box::new(NewConsumer {
        topic: topic.clone(),
        subscription: subscription.to_owned(),
        sub_type,
        consumer_id: from.link as u64,
        name: name.to_owned(),
        priority_level: 0,
        durable: true,
        start_at: None,
        initial_position: InitialPosition::Earliest,
        start_rollback: None,
        read_compacted: false,
        force_topic_creation: true,
        consumer_epoch: None,
        key_shared: KeySharedPolicy::default(),
        metadata: BTreeMap::new(),
        options: Default::default(),
        schema: None,
        takes_any_schema: true,
        replicated: false,
        subscription_properties: BTreeMap::new(),
        peer: Peer::default(),
        outbox: outbox.clone(),
    }))
}
