//! The simulated producers and consumers, which react to brokers as Pulsar's clients do. Each is a *link* with its own
//! connection, and is identified by its index.

use std::time::Duration;

use managed_ledger::Position;
use rand::RngExt;
use topics::Outgoing;

use super::super::links::{Role, State};
use super::super::model::Message;
use super::super::plan::Acks;
use super::super::traffic::{BrokerReply, ClientCommand, Connection, DeferredAction, Traffic};
use super::connections::TO_BROKER;
use super::{Event, History};
use crate::invariant::{InvariantError, ensure_invariant};

/// Timeout for opening a producer or consumer, after which the client reconnects to a random broker.
const OPEN_TIMEOUT: Duration = Duration::from_secs(4);

impl History<'_> {
    fn connection(&self, link: usize) -> Connection {
        Connection { link, number: self.links[link].connection_number }
    }

    fn defer(&self, link: usize, time: Duration, action: DeferredAction) {
        let of = self.connection(link);
        self.sim.events.after(time, Event::Traffic(Traffic::Deferred { of, action }));
    }

    pub(super) fn connect_soon(&mut self, link: usize, pause: Duration) {
        let extra = Duration::from_micros(self.links[link].rng.random_range(1_000..100_000));
        self.defer(link, pause + extra, DeferredAction::Connect);
    }

    /// Closes the link's connection, if it has one, and schedules a new one.
    pub(super) fn reconnect(&mut self, link: usize, pause: Duration) {
        if self.links[link].state != State::Disconnected {
            self.send_command(link, ClientCommand::HangUp);
        }
        self.links[link].state = State::Disconnected;
        self.links[link].connection_number += 1;
        self.connect_soon(link, pause);
    }

    fn send_command(&mut self, link: usize, command: ClientCommand) {
        let (from, broker) = (self.connection(link), self.links[link].broker);
        self.transmit(link, TO_BROKER, Traffic::ToBroker { broker, from, command });
    }

    pub(super) fn publish(&mut self, link: usize, messages: u32) {
        for _ in 0..messages {
            let Role::Producer { next, waiting } = &mut self.links[link].role else { return };
            let message = Message { producer: link, number: *next };
            *next += 1;
            waiting.push_back(message);
            if self.links[link].state == State::Open {
                self.send_command(link, ClientCommand::Publish(message));
            }
        }
    }

    /// Performs a deferred action, unless its connection has been closed.
    pub(super) fn run_deferred(&mut self, of: Connection, action: DeferredAction) {
        if of != self.connection(of.link) {
            return;
        }
        match action {
            DeferredAction::Connect => self.connect(of.link),
            DeferredAction::OpenTimeout if self.links[of.link].state == State::Opening => {
                self.reconnect(of.link, Duration::ZERO)
            }
            DeferredAction::OpenTimeout => {}
            DeferredAction::Acknowledge { position, is_first } => self.acknowledge(of.link, position, is_first),
        }
    }

    fn connect(&mut self, link: usize) {
        let is_early = matches!(self.links[link].role, Role::Producer { .. }) && !self.has_subscriptions(link);
        if is_early {
            // Producers wait for the subscriptions, or the first messages could be trimmed before those exist.
            return self.connect_soon(link, Duration::ZERO);
        }
        let brokers = self.brokers.len();
        let one = &mut self.links[link];
        one.state = State::Opening;
        one.broker = one.redirect.take().unwrap_or_else(|| one.rng.random_range(0..brokers));
        self.send_command(link, ClientCommand::Open);
        self.defer(link, OPEN_TIMEOUT, DeferredAction::OpenTimeout);
    }

    fn has_subscriptions(&self, link: usize) -> bool {
        let topic = self.links[link].topic;
        let others = self.links.iter().filter(|other| other.topic == topic);
        others.filter(|other| other.subscription().is_some()).all(|consumer| consumer.has_been_open)
    }

    fn acknowledge(&mut self, link: usize, position: Position, is_first: bool) {
        let is_cumulative = self.links[link].is_cumulative();
        let Role::Consumer { plan, processed, pending_acks, next_request, .. } = &mut self.links[link].role else {
            return;
        };
        let request = (plan.acks != Acks::WithoutReceipts).then(|| {
            *next_request += 1;
            pending_acks.insert(*next_request, position);
            *next_request
        });
        *processed += u32::from(is_first);
        let more = if *processed >= plan.permits.div_ceil(2) { std::mem::take(processed) } else { 0 };
        self.send_command(link, ClientCommand::Ack { position, is_cumulative, request });
        if more > 0 {
            self.send_command(link, ClientCommand::Flow(more));
        }
    }

    /// Handles a reply that arrives at a producer or consumer.
    pub(super) fn on_reply(&mut self, to: Connection, reply: BrokerReply) -> Result<(), InvariantError> {
        let number = to.link;
        if to != self.connection(number) {
            return Ok(());
        }
        let link = &mut self.links[number];
        match reply {
            BrokerReply::Opened => {
                (link.state, link.has_been_open) = (State::Open, true);
                match &mut link.role {
                    Role::Producer { waiting, .. } => {
                        let again: Vec<Message> = waiting.iter().copied().collect();
                        again
                            .into_iter()
                            .for_each(|message| self.send_command(number, ClientCommand::Publish(message)));
                    }
                    Role::Consumer { plan, processed, pending_acks, .. } => {
                        *processed = 0;
                        pending_acks.clear();
                        let permits = plan.permits;
                        self.send_command(number, ClientCommand::Flow(permits));
                    }
                    Role::Reader { .. } => self.send_command(number, ClientCommand::Flow(1_000_000)),
                }
            }
            BrokerReply::Refused { try_next } => {
                link.redirect = try_next;
                (link.state, link.connection_number) = (State::Disconnected, link.connection_number + 1);
                self.connect_soon(number, Duration::from_millis(if try_next.is_some() { 0 } else { 100 }));
            }
            BrokerReply::Gone => {
                (link.state, link.connection_number) = (State::Disconnected, link.connection_number + 1);
                self.connect_soon(number, Duration::from_millis(100));
            }
            BrokerReply::Item(item) => self.on_outgoing(number, item)?,
        }
        Ok(())
    }

    fn on_outgoing(&mut self, number: usize, item: Outgoing) -> Result<(), InvariantError> {
        let link = &mut self.links[number];
        match (item, &mut link.role) {
            (Outgoing::Receipt { sequence_id, .. }, Role::Producer { waiting, .. }) => {
                let expected = waiting.pop_front().map(|message| message.number);
                ensure_invariant!(
                    expected == Some(sequence_id),
                    "producer {number} gets the receipt of {sequence_id} and waits for that of {expected:?}"
                );
            }
            (Outgoing::Message(message), Role::Consumer { .. }) => {
                let takes = Duration::from_micros(link.rng.random_range(100..20_000));
                self.defer(number, takes, DeferredAction::Acknowledge { position: message.position, is_first: true });
            }
            (Outgoing::Message(message), Role::Reader { read }) => {
                read.insert(message.position, Message::parse(&message.entry)?);
            }
            (Outgoing::AckResponse { request_id, error, .. }, Role::Consumer { pending_acks, .. }) => {
                if let (Some(position), Some(_)) = (pending_acks.remove(&request_id), error) {
                    let again = DeferredAction::Acknowledge { position, is_first: false };
                    self.defer(number, Duration::from_millis(100), again);
                }
            }
            (Outgoing::SendError { .. }, _)
            | (Outgoing::CloseProducer { .. }, Role::Producer { .. })
            | (Outgoing::CloseConsumer { .. }, Role::Consumer { .. } | Role::Reader { .. }) => {
                self.reconnect(number, Duration::from_millis(100));
            }
            (Outgoing::ActiveConsumerChange { .. } | Outgoing::ReachedEnd { .. }, _) => {}
            (item, _) => return Err(InvariantError(format!("link {number} does not understand {item:?}"))),
        }
        Ok(())
    }
}
