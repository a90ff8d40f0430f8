//! The simulated producers and consumers, which react to brokers as Pulsar's clients do.

use std::time::Duration;

use managed_ledger::Position;
use rand::Rng;
use topics::Outgoing;

use super::super::links::{Role, State};
use super::super::plan::Acks;
use super::super::promises::Message;
use super::super::traffic::{Chore, Connection, News, Traffic, Word};
use super::doors::THERE;
use super::{Event, History};
use crate::broken::{Broken, promise};

/// Timeout for opening a producer or consumer, after which the client reconnects to a random broker.
const GIVE_UP: Duration = Duration::from_secs(4);

impl History<'_> {
    fn connection(&self, link: usize) -> Connection {
        Connection { link, number: self.links[link].number }
    }

    fn put_off(&self, link: usize, time: Duration, chore: Chore) {
        let of = self.connection(link);
        self.scene.agenda.after(time, Event::Traffic(Traffic::Own { of, chore }));
    }

    pub(super) fn connect_soon(&mut self, link: usize, pause: Duration) {
        let extra = Duration::from_micros(self.links[link].rng.random_range(1_000..100_000));
        self.put_off(link, pause + extra, Chore::Connect);
    }

    /// Closes the link's connection, if it has one, and schedules a new one.
    pub(super) fn reconnect(&mut self, link: usize, pause: Duration) {
        if self.links[link].state != State::Away {
            self.say(link, Word::HangUp);
        }
        self.links[link].state = State::Away;
        self.links[link].number += 1;
        self.connect_soon(link, pause);
    }

    fn say(&mut self, link: usize, word: Word) {
        let (from, broker) = (self.connection(link), self.links[link].asks);
        self.travel(link, THERE, Traffic::ToBroker { broker, from, word });
    }

    pub(super) fn publish(&mut self, link: usize, messages: u32) {
        for _ in 0..messages {
            let Role::Producer { next, waiting } = &mut self.links[link].role else { return };
            let message = Message { producer: link, number: *next };
            *next += 1;
            waiting.push_back(message);
            if self.links[link].state == State::Open {
                self.say(link, Word::Publish(message));
            }
        }
    }

    /// Performs a deferred action, unless its connection has been closed.
    pub(super) fn do_chore(&mut self, of: Connection, chore: Chore) {
        if of != self.connection(of.link) {
            return;
        }
        match chore {
            Chore::Connect => self.connect(of.link),
            Chore::GiveUp if self.links[of.link].state == State::Asking => self.reconnect(of.link, Duration::ZERO),
            Chore::GiveUp => {}
            Chore::Acknowledge { position, is_first } => self.acknowledge(of.link, position, is_first),
        }
    }

    fn connect(&mut self, link: usize) {
        let is_early = matches!(self.links[link].role, Role::Producer { .. }) && !self.has_subscriptions(link);
        if is_early {
            // Producers wait for the subscriptions, or the first messages could be trimmed before those exist.
            return self.connect_soon(link, Duration::ZERO);
        }
        let brokers = self.seats.len();
        let one = &mut self.links[link];
        one.state = State::Asking;
        one.asks = one.told.take().unwrap_or_else(|| one.rng.random_range(0..brokers));
        self.say(link, Word::Open);
        self.put_off(link, GIVE_UP, Chore::GiveUp);
    }

    fn has_subscriptions(&self, link: usize) -> bool {
        let topic = self.links[link].topic;
        let others = self.links.iter().filter(|other| other.topic == topic);
        others.filter(|other| other.subscription().is_some()).all(|consumer| consumer.has_been_open)
    }

    fn acknowledge(&mut self, link: usize, position: Position, is_first: bool) {
        let is_cumulative = self.links[link].is_cumulative();
        let Role::Consumer { plan, done, asked, next_request, .. } = &mut self.links[link].role else { return };
        let request = (plan.acks != Acks::WithoutReceipts).then(|| {
            *next_request += 1;
            asked.insert(*next_request, position);
            *next_request
        });
        *done += u32::from(is_first);
        let more = if *done >= plan.permits.div_ceil(2) { std::mem::take(done) } else { 0 };
        self.say(link, Word::Ack { position, is_cumulative, request });
        if more > 0 {
            self.say(link, Word::Flow(more));
        }
    }

    /// Handles a reply that arrives at a producer or consumer.
    pub(super) fn heard(&mut self, to: Connection, news: News) -> Result<(), Broken> {
        let number = to.link;
        if to != self.connection(number) {
            return Ok(());
        }
        let link = &mut self.links[number];
        match news {
            News::Opened => {
                (link.state, link.has_been_open) = (State::Open, true);
                match &mut link.role {
                    Role::Producer { waiting, .. } => {
                        let again: Vec<Message> = waiting.iter().copied().collect();
                        again.into_iter().for_each(|message| self.say(number, Word::Publish(message)));
                    }
                    Role::Consumer { plan, done, asked, .. } => {
                        *done = 0;
                        asked.clear();
                        let permits = plan.permits;
                        self.say(number, Word::Flow(permits));
                    }
                    Role::Reader { .. } => self.say(number, Word::Flow(1_000_000)),
                }
            }
            News::Refused { try_next } => {
                link.told = try_next;
                (link.state, link.number) = (State::Away, link.number + 1);
                self.connect_soon(number, Duration::from_millis(if try_next.is_some() { 0 } else { 100 }));
            }
            News::Gone => {
                (link.state, link.number) = (State::Away, link.number + 1);
                self.connect_soon(number, Duration::from_millis(100));
            }
            News::Item(item) => self.take(number, item)?,
        }
        Ok(())
    }

    fn take(&mut self, number: usize, item: Outgoing) -> Result<(), Broken> {
        let link = &mut self.links[number];
        match (item, &mut link.role) {
            (Outgoing::Receipt { sequence_id, .. }, Role::Producer { waiting, .. }) => {
                let expected = waiting.pop_front().map(|message| message.number);
                promise!(
                    expected == Some(sequence_id),
                    "producer {number} gets the receipt of {sequence_id} and waits for that of {expected:?}"
                );
            }
            (Outgoing::Message(message), Role::Consumer { .. }) => {
                let takes = Duration::from_micros(link.rng.random_range(100..20_000));
                self.put_off(number, takes, Chore::Acknowledge { position: message.position, is_first: true });
            }
            (Outgoing::Message(message), Role::Reader { read }) => {
                read.insert(message.position, Message::parse(&message.entry)?);
            }
            (Outgoing::AckResponse { request_id, error, .. }, Role::Consumer { asked, .. }) => {
                if let (Some(position), Some(_)) = (asked.remove(&request_id), error) {
                    let again = Chore::Acknowledge { position, is_first: false };
                    self.put_off(number, Duration::from_millis(100), again);
                }
            }
            (Outgoing::SendError { .. }, _)
            | (Outgoing::CloseProducer { .. }, Role::Producer { .. })
            | (Outgoing::CloseConsumer { .. }, Role::Consumer { .. } | Role::Reader { .. }) => {
                self.reconnect(number, Duration::from_millis(100));
            }
            (Outgoing::ActiveConsumerChange { .. } | Outgoing::ReachedEnd { .. }, _) => {}
            (item, _) => return Err(Broken(format!("link {number} does not understand {item:?}"))),
        }
        Ok(())
    }
}
