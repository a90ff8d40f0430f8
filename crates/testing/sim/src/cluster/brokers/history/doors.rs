//! The broker side of simulated connections: passes client commands to the shards, and the shards' output to the
//! clients.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, InForce, SharedLimits};
use managed_ledger::Position;
use pulsar_proto::TopicName;
use rand::Rng;
use tenancy::Owner;
use tokio::sync::oneshot;
use topics::{
    AccessMode, Ack, AckId, AckIds, AckRequest, Command, ConsumerHandle, Grant, InitialPosition, KeySharedPolicy,
    NewConsumer, NewProducer, Outbox, Outgoing, Peer, ProducerHandle, ProducerOutcome, SubscriptionType, TopicRequest,
};

use super::super::links::Role;
use super::super::planted::Planted;
use super::super::process::{broker_at, bundle, namespace, topic_name};
use super::super::promises::{Life, Message};
use super::super::traffic::{Connection, News, Traffic, Word};
use super::{Ended, Event, History};
use crate::broken::{Broken, promise};

pub(super) struct Door {
    life: Life,
    outbox: Arc<Outbox>,
    /// The handle of the producer or consumer, once the topic has accepted it.
    handle: Option<Opened>,
    /// Positions of the acknowledgements that are waiting for a receipt, by request id.
    asked: BTreeMap<u64, Position>,
}

pub(in super::super) enum Opened {
    Producer(ProducerHandle),
    Consumer(ConsumerHandle),
}

enum Wanted {
    Producer(Box<NewProducer>),
    Consumer(Box<NewConsumer>),
}

/// Index of the direction from a link to its broker. `TO_CLIENT` is the opposite direction.
pub(super) const THERE: usize = 0;
const BACK: usize = 1;

impl History<'_> {
    /// Handles a command that arrives at a broker.
    pub(super) fn told_broker(&mut self, broker: usize, from: Connection, word: Word) {
        let Some(process) = &self.seats[broker].process else { return self.answer(from, News::Gone) };
        if matches!(word, Word::Open) {
            let outbox = Outbox::new(((from.link as u64) << 32) | u64::from(from.number), process.outbound.clone());
            let door = Door { life: process.life, outbox: Arc::new(outbox), handle: None, asked: BTreeMap::new() };
            let opening = self.open(broker, from, &door.outbox);
            self.doors.insert(from, door);
            if let Some(process) = &mut self.seats[broker].process {
                process.tasks.spawn(broker, opening);
            }
            return;
        }
        if matches!(word, Word::HangUp) {
            return self.hang_up(from);
        }
        // An unknown connection predates the broker's last crash.
        let Some(door) = self.doors.get_mut(&from) else { return self.answer(from, News::Gone) };
        match (word, &door.handle) {
            (Word::Publish(message), Some(Opened::Producer(producer))) => producer.send(message.publish()),
            (Word::Flow(permits), Some(Opened::Consumer(consumer))) => consumer.flow(permits),
            (Word::Ack { position, is_cumulative, request }, Some(Opened::Consumer(consumer))) => {
                door.outbox.prove();
                door.asked.extend(request.map(|request| (request, position)));
                let id = AckId { position, ack_set: None };
                let ack = if is_cumulative { Ack::Cumulative(id) } else { Ack::Individual(AckIds::One(id)) };
                consumer.ack(AckRequest { ack, request_id: request });
                if let Some(subscription) = self.links[from.link].subscription() {
                    self.promises.settled(subscription, position, is_cumulative);
                }
            }
            // The broker has closed the producer or consumer.
            (_, None) => {}
            (_, Some(_)) => unreachable!("producers publish, consumers consume"),
        }
    }

    /// Looks up the topic's owner and creates the producer or consumer, as the `broker` crate does.
    fn open(&self, broker: usize, from: Connection, outbox: &Arc<Outbox>) -> impl Future<Output = Ended> + use<> {
        let link = &self.links[from.link];
        let process = self.seats[broker].process.as_ref().expect("only a broker that runs is asked");
        let (ownership, topic) = (process.ownership.clone(), topic_name(link.topic));
        let (shard, bundle) = (process.shard_of(&topic).clone(), bundle(link.topic));
        let namespace = Arc::new(namespace(&self.plan.topics[link.topic]));
        let policies = process.defaults.in_namespace(&namespace.policies);
        let policies = Arc::new(InForce::new(policies, SharedLimits::default()));
        let wanted = match &link.role {
            Role::Producer { .. } => new_producer(&topic, from, outbox),
            Role::Consumer { subscription, name, plan, .. } => {
                let forgets_keys = self.plan.planted == Some(Planted::ForgetsKeys);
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
                let (term, tenure) = match ownership.owner(&bundle).await {
                    Ok(Owner::Us { term, tenure }) => (term, tenure),
                    Ok(Owner::Other(other)) => return Err(broker_at(&other.native_url)),
                    Err(_) => return Err(None),
                };
                let grant = Grant { term, tenure, namespace, policies, create: true };
                let ask = |request| shard.post(Command::Open { topic, grant, request });
                match wanted {
                    Wanted::Producer(request) => {
                        let (reply, answer) = oneshot::channel();
                        ask(TopicRequest::CreateProducer { request, reply });
                        match settled(answer.await)? {
                            ProducerOutcome::Created(producer, _) => Ok(Opened::Producer(producer)),
                            ProducerOutcome::NameTaken { .. } => Err(Some(broker)),
                        }
                    }
                    Wanted::Consumer(request) => {
                        let (reply, answer) = oneshot::channel();
                        ask(TopicRequest::Subscribe { request, reply });
                        settled(answer.await).map(Opened::Consumer)
                    }
                }
            };
            Ended::Opened { connection: from, result: opened.await }
        }
    }

    /// Handles a topic's acceptance or rejection of a producer or consumer.
    pub(super) fn opened(&mut self, broker: usize, connection: Connection, result: Result<Opened, Option<usize>>) {
        // If the client has disconnected in the meantime, dropping the handle notifies the topic.
        let Some(door) = self.doors.get_mut(&connection) else { return };
        let news = match result {
            Ok(handle) => {
                door.handle = Some(handle);
                let topic = self.links[connection.link].topic;
                if self.promises.served(topic, door.life) {
                    self.scene.tell(|| format!("topic {topic} is served by broker {broker} now"));
                    self.scene.count("topic moved to another broker");
                }
                News::Opened
            }
            Err(try_next) => {
                self.hang_up(connection);
                News::Refused { try_next }
            }
        };
        self.answer(connection, news);
    }

    /// Closes the broker side of a connection.
    fn hang_up(&mut self, connection: Connection) {
        let Some(door) = self.doors.remove(&connection) else { return };
        door.outbox.close();
        if let Some(subscription) = self.links[connection.link].subscription() {
            self.promises.left(subscription, (door.life, connection));
        }
    }

    /// Closes all connections of a broker whose process was killed.
    pub(super) fn hang_up_all(&mut self, broker: usize) {
        let all: Vec<Connection> =
            self.doors.iter().filter(|(_, door)| door.life.0 == broker).map(|(connection, _)| *connection).collect();
        for connection in all {
            self.hang_up(connection);
            self.answer(connection, News::Gone);
        }
    }

    /// Takes the output of a broker's shards, checks it against the model, and sends it to the clients.
    pub(super) fn carry(&mut self, broker: usize) -> Result<(), Broken> {
        let mut all = Vec::new();
        let mut taken = Vec::new();
        for (connection, door) in self.doors.iter().filter(|(_, door)| door.life.0 == broker) {
            door.outbox.take(&mut taken);
            if taken.is_empty() {
                continue;
            }
            door.outbox.written(taken.iter().map(Outgoing::weight).sum());
            all.extend(taken.drain(..).map(|item| (*connection, item)));
        }
        // The order across connections within one loop iteration is unknown. Check receipts last, so that a message
        // sent together with the receipt of its own acknowledgement is accepted.
        all.sort_by_key(|(_, item)| matches!(item, Outgoing::AckResponse { .. }));
        for (connection, item) in all {
            self.judge(connection, &item)?;
            self.answer(connection, News::Item(item));
        }
        Ok(())
    }

    fn judge(&mut self, connection: Connection, item: &Outgoing) -> Result<(), Broken> {
        let link = &self.links[connection.link];
        let Some(door) = self.doors.get_mut(&connection) else { return Ok(()) };
        self.scene.tell(|| format!("broker {:?} to {connection:?}: {}", door.life, show(item)));
        match item {
            Outgoing::Receipt { sequence_id, position, .. } => {
                let message = Message { producer: connection.link, number: *sequence_id };
                let position = Some(*position).filter(|position| *position != Position::EARLIEST);
                if let Some(position) = position {
                    self.scene.promises(|promises| promises.vouched(position.ledger, position.entry));
                }
                self.scene.count(if position.is_some() { "published" } else { "published before" });
                self.promises.receipt(link.topic, door.life, message, position)?;
            }
            Outgoing::Message(sent) => {
                let message = Message::parse(&sent.entry)?;
                if let Some(subscription) = link.subscription() {
                    self.scene.count("delivered");
                    self.promises.delivered(subscription, (door.life, connection), sent.position, message)?;
                }
            }
            Outgoing::AckResponse { request_id, error, .. } => {
                let position = door.asked.remove(request_id);
                promise!(
                    position.is_some(),
                    "{connection:?} gets a receipt for an acknowledgement that it did not send"
                );
                match (position, link.subscription(), error) {
                    (Some(position), Some(subscription), None) => {
                        self.scene.count("acknowledged with a receipt");
                        self.promises.acked(subscription, position, link.is_cumulative());
                    }
                    _ => self.scene.count("acknowledgement failed"),
                }
            }
            Outgoing::CloseProducer { .. } | Outgoing::CloseConsumer { .. } => {
                // Drop the handle as a listener does, because the topic has already removed the producer or consumer.
                door.handle = None;
                let holder = (door.life, connection);
                if let Some(subscription) = link.subscription() {
                    self.promises.left(subscription, holder);
                }
            }
            Outgoing::SendError { .. } => self.scene.count("publish failed"),
            Outgoing::ActiveConsumerChange { .. } | Outgoing::ReachedEnd { .. } | Outgoing::Limits { .. } => {}
        }
        Ok(())
    }

    /// Sends a reply to a producer or consumer.
    fn answer(&mut self, to: Connection, news: News) {
        self.travel(to.link, BACK, Traffic::ToLink { to, news });
    }

    /// Schedules a delivery after a random delay. Deliveries in one direction of a link stay in order.
    pub(super) fn travel(&mut self, link: usize, way: usize, traffic: Traffic) {
        let now = self.scene.agenda.now();
        let link = &mut self.links[link];
        let delay = link.rng.random_range(20..=self.plan.around.weather.delay_us);
        let arrives = link.last_arrival[way].max(now + Duration::from_micros(delay));
        link.last_arrival[way] = arrives;
        self.scene.agenda.at(arrives, Event::Traffic(traffic));
    }
}

/// Unwraps a topic's reply. After an error or a missing reply, the client should try any broker.
fn settled<T>(answer: Result<Result<T, BrokerError>, oneshot::error::RecvError>) -> Result<T, Option<usize>> {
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

fn new_producer(topic: &TopicName, from: Connection, outbox: &Arc<Outbox>) -> Wanted {
    Wanted::Producer(Box::new(NewProducer {
        topic: topic.clone(),
        producer_id: from.link as u64,
        name: Some(format!("producer-{}", from.link)),
        epoch: u64::from(from.number),
        user_provided_name: true,
        access_mode: AccessMode::Shared,
        topic_epoch: None,
        encrypted: false,
        metadata: BTreeMap::new(),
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
) -> Wanted {
    Wanted::Consumer(Box::new(NewConsumer {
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
        schema: None,
        takes_any_schema: true,
        subscription_properties: BTreeMap::new(),
        peer: Peer::default(),
        outbox: outbox.clone(),
    }))
}
