//! Delivers messages at QoS 1 and 2, and decides when their entries are acknowledged.
//!
//! The session keeps no copy of a message: the topic delivers an unacknowledged entry again after a reconnection, and
//! the message then gets the packet identifier that it had. Acknowledgements reach the disk late and cover whole
//! entries, so after a crash the topic also delivers messages that are complete. At QoS 2, [`Delivered`] tells them
//! apart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use broker::api::{Position, TopicName};
use mqtt_proto::{QoS, Reason};
use runtime::HashMap;

use super::{Change, Delivered, Effect, Event, Feed, MessageId, Output, Sent};

pub(super) struct Outbound<D> {
    flights: BTreeMap<u16, Flight<D>>,
    feeds: HashMap<Feed, Progress>,
    /// The retained messages of an earlier connection that wait for room.
    resend: VecDeque<u16>,
    /// The number of flights that are not [`Stage::Interrupted`], and its limit.
    active: usize,
    window: usize,
    last_id: u16,
    /// Counts flights and requests.
    counter: u64,
}

struct Flight<D> {
    qos: QoS,
    stage: Stage,
    source: Option<(Feed, MessageId)>,
    /// Set only for a retained message, which no feed delivers again.
    message: Option<D>,
    is_recorded: bool,
    order: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Published,
    /// It was published on an earlier connection only.
    Interrupted,
    Released,
}

/// What is unfinished of one feed.
#[derive(Default)]
struct Progress {
    /// The packet identifiers of the messages that the client has not confirmed.
    unconfirmed: BTreeMap<MessageId, u16>,
    /// Those of them that are [`Stage::Interrupted`].
    interrupted: BTreeSet<MessageId>,
    /// The entries that have been offered completely and are not acknowledged.
    ended: BTreeSet<Position>,
    /// The last entry that has ended since the feed was rewound.
    last_ended: Option<Position>,
    delivered: Option<Delivered>,
    /// The acknowledgement after which `delivered` is no longer needed.
    request: Option<u64>,
}

impl<D: Clone> Outbound<D> {
    pub(super) fn new() -> Self {
        let (flights, feeds, resend) = Default::default();
        Outbound { flights, feeds, resend, active: 0, window: 0, last_id: 0, counter: 0 }
    }

    pub(super) fn restore(&mut self, id: u16, sent: Sent) {
        let (qos, stage, source) = match sent {
            Sent::Published { qos, source } => (qos, Stage::Interrupted, source),
            Sent::Released => (QoS::ExactlyOnce, Stage::Released, None),
        };
        let source = source.map(|(topic, message)| (Feed { topic, group: None }, message));
        if let Some((feed, message)) = &source {
            let progress = self.feeds.entry(feed.clone()).or_default();
            progress.unconfirmed.insert(*message, id);
            progress.interrupted.insert(*message);
        }
        self.active += usize::from(stage == Stage::Released);
        self.flights.insert(id, Flight { qos, stage, source, message: None, is_recorded: true, order: 0 });
    }

    pub(super) fn restore_range(&mut self, topic: TopicName, range: Delivered) {
        self.feeds.entry(Feed { topic, group: None }).or_default().delivered = Some(range);
    }

    pub(super) fn restore_retained(&mut self, id: u16, message: D) {
        if let Some(flight) = self.flights.get_mut(&id) {
            flight.message = Some(message);
        }
    }

    pub(super) fn items(&self) -> impl Iterator<Item = (Change, Option<&D>)> {
        let sent = self.flights.iter().map(|(id, Flight { qos, stage, source, message, .. })| {
            let source = source.as_ref().map(|(feed, at)| (feed.topic.clone(), *at));
            let sent = if *stage == Stage::Released { Sent::Released } else { Sent::Published { qos: *qos, source } };
            (Change::Sent(*id, Some(sent)), message.as_ref())
        });
        let ranges = self.feeds.iter().filter(|(_, progress)| progress.delivered.is_some());
        sent.chain(ranges.map(|(feed, progress)| (Change::Delivered(feed.topic.clone(), progress.delivered), None)))
    }

    pub(super) fn removals(&self) -> impl Iterator<Item = Change> {
        let sent = self.flights.iter().filter(|(_, flight)| flight.is_recorded).map(|(id, _)| Change::Sent(*id, None));
        let ranges = self.feeds.iter().filter(|(_, progress)| progress.delivered.is_some());
        sent.chain(ranges.map(|(feed, _)| Change::Delivered(feed.topic.clone(), None)))
    }

    pub(super) fn feeds(&self) -> impl Iterator<Item = &Feed> {
        self.feeds.keys()
    }

    pub(super) fn is_settled(&self, feed: &Feed) -> bool {
        self.feeds.get(feed).is_none_or(|progress| progress.unconfirmed.is_empty() && progress.delivered.is_none())
    }

    /// A flight of an earlier connection proves nothing, because a crash may have brought it back.
    pub(super) fn is_mismatched<M>(&self, event: &Event<M, D>) -> bool {
        let (id, expected) = match event {
            Event::PubAck { id } => (id, Some(QoS::AtLeastOnce)),
            Event::PubRec { id, .. } => (id, Some(QoS::ExactlyOnce)),
            Event::PubComp { id } => (id, None),
            _ => return false,
        };
        self.flights.get(id).is_some_and(|flight| match flight.stage {
            Stage::Published => Some(flight.qos) != expected,
            Stage::Released => expected == Some(QoS::AtLeastOnce),
            Stage::Interrupted => false,
        })
    }

    pub(super) fn has_room(&self) -> bool {
        self.active < self.window
    }

    pub(super) fn connected<M>(&mut self, window: usize, out: &mut Output<'_, M, D>) {
        self.window = window;
        let mut ids: Vec<u16> = self.flights.keys().copied().collect();
        ids.sort_by_key(|id| self.flights[id].order);
        for id in ids {
            match &self.flights[&id] {
                Flight { stage: Stage::Released, .. } => out.emit(Effect::PubRel { id, reason: Reason::SUCCESS }),
                Flight { source: Some(_), .. } => {}
                Flight { message: Some(_), .. } => self.resend.push_back(id),
                Flight { .. } => self.abandon(id, out),
            }
        }
        self.resend_retained(out);
    }

    pub(super) fn disconnected(&mut self) {
        // The other members of a shared subscription get its messages.
        self.flights.retain(|_, flight| flight.source.as_ref().is_none_or(|(feed, _)| feed.group.is_none()));
        self.feeds.retain(|feed, progress| {
            let (unconfirmed, delivered) = (std::mem::take(&mut progress.unconfirmed), progress.delivered);
            let interrupted = unconfirmed.keys().copied().collect();
            *progress = Progress { unconfirmed, interrupted, delivered, ..Progress::default() };
            feed.group.is_none() && (delivered.is_some() || !progress.unconfirmed.is_empty())
        });
        self.feeds.shrink_to_fit();
        for flight in self.flights.values_mut().filter(|flight| flight.stage == Stage::Published) {
            flight.stage = Stage::Interrupted;
        }
        self.active = self.flights.values().filter(|flight| flight.stage == Stage::Released).count();
        (self.resend, self.window) = (VecDeque::new(), 0);
    }

    pub(super) fn offer<M>(
        &mut self,
        source: Option<(Feed, MessageId)>,
        qos: QoS,
        message: D,
        out: &mut Output<'_, M, D>,
    ) {
        if let Some((feed, at)) = &source
            && let Some(progress) = self.feeds.get_mut(feed)
        {
            progress.request = None;
            if let Some(&id) = progress.unconfirmed.get(at) {
                if progress.interrupted.remove(at) {
                    self.publish_again(id, message, out);
                }
                return;
            }
            if progress.delivered.is_some_and(|range| (range.first..=range.last).contains(at)) {
                return;
            }
        }
        if qos == QoS::AtMostOnce {
            return out.emit(Effect::Publish { id: 0, qos, is_duplicate: false, message });
        }
        let id = self.free_id(out);
        let mut is_recorded = qos == QoS::ExactlyOnce;
        if let Some((feed, at)) = &source {
            let progress = self.feeds.entry(feed.clone()).or_default();
            progress.unconfirmed.insert(*at, id);
            // The range may grow past this message while it is unconfirmed.
            is_recorded |= progress.delivered.is_some();
        }
        self.counter += 1;
        self.active += 1;
        let (stage, order, kept) = (Stage::Published, self.counter, source.is_none().then(|| message.clone()));
        if is_recorded {
            let source = source.as_ref().map(|(feed, at)| (feed.topic.clone(), *at));
            out.record(Change::Sent(id, Some(Sent::Published { qos, source })));
        }
        self.flights.insert(id, Flight { qos, stage, source, message: kept, is_recorded, order });
        self.cover(id, out);
        out.emit(Effect::Publish { id, qos, is_duplicate: false, message });
    }

    pub(super) fn entry_end<M>(&mut self, feed: Feed, position: Position, out: &mut Output<'_, M, D>) {
        let Some(progress) = self.feeds.get_mut(&feed) else {
            return out.emit(Effect::Ack { feed, position, request: None });
        };
        // The feed has passed these messages without offering them: they have expired or were skipped.
        let missed = progress.interrupted.iter().take_while(|at| at.position <= position);
        let missed: Vec<u16> = missed.map(|at| progress.unconfirmed[at]).collect();
        for id in missed {
            self.abandon(id, out);
        }
        let progress = self.feeds.get_mut(&feed).expect("abandoning a flight removes no feed");
        progress.ended.insert(position);
        progress.last_ended = Some(position);
        self.acknowledge(feed, position, out);
    }

    pub(super) fn puback<M>(&mut self, id: u16, out: &mut Output<'_, M, D>) {
        if self.flights.get(&id).is_some_and(|flight| flight.qos == QoS::AtLeastOnce) {
            self.finish(id, out);
            self.resend_retained(out);
        }
    }

    pub(super) fn pubrec<M>(&mut self, id: u16, reason: Reason, out: &mut Output<'_, M, D>) {
        let is_known = self.flights.get(&id).is_some_and(|flight| flight.qos == QoS::ExactlyOnce);
        match (is_known, reason.is_failure()) {
            (true, false) => self.release(id, out),
            (true, true) => {
                self.finish(id, out);
                self.resend_retained(out);
            }
            (false, false) => out.emit(Effect::PubRel { id, reason: Reason::PACKET_ID_NOT_FOUND }),
            (false, true) => {}
        }
    }

    pub(super) fn pubcomp<M>(&mut self, id: u16, out: &mut Output<'_, M, D>) {
        if self.flights.get(&id).is_some_and(|flight| flight.stage == Stage::Released) {
            self.finish(id, out);
            self.resend_retained(out);
        }
    }

    pub(super) fn ack_durable<M>(&mut self, feed: &Feed, request: u64, out: &mut Output<'_, M, D>) {
        if let Some(progress) = self.feeds.get_mut(feed).filter(|progress| progress.request == Some(request)) {
            (progress.delivered, progress.request) = (None, None);
            out.record(Change::Delivered(feed.topic.clone(), None));
        }
    }

    pub(super) fn feed_rewound(&mut self, feed: &Feed) {
        if let Some(progress) = self.feeds.get_mut(feed) {
            (progress.last_ended, progress.request) = (None, None);
        }
    }

    pub(super) fn feed_removed<M>(&mut self, feed: &Feed, out: &mut Output<'_, M, D>) {
        let Some(progress) = self.feeds.remove(feed) else { return };
        for (at, id) in progress.unconfirmed {
            self.flights.get_mut(&id).expect("an unconfirmed message has a flight").source = None;
            if progress.interrupted.contains(&at) {
                self.abandon(id, out);
            }
        }
        if progress.delivered.is_some() {
            out.record(Change::Delivered(feed.topic.clone(), None));
        }
    }

    fn publish_again<M>(&mut self, id: u16, message: D, out: &mut Output<'_, M, D>) {
        let flight = self.flights.get_mut(&id).expect("the caller has found the flight");
        let qos = flight.qos;
        flight.stage = Stage::Published;
        self.active += 1;
        // A crash may have separated the flight's record from that of the range.
        self.cover(id, out);
        out.emit(Effect::Publish { id, qos, is_duplicate: true, message });
    }

    fn resend_retained<M>(&mut self, out: &mut Output<'_, M, D>) {
        while self.has_room()
            && let Some(id) = self.resend.pop_front()
        {
            let waiting = self.flights.get(&id).filter(|flight| flight.stage == Stage::Interrupted);
            if let Some(message) = waiting.and_then(|flight| flight.message.clone()) {
                self.publish_again(id, message, out);
            }
        }
    }

    /// Extends the delivered range of a QoS 2 flight's feed to its message.
    fn cover<M>(&mut self, id: u16, out: &mut Output<'_, M, D>) {
        let Flight { qos: QoS::ExactlyOnce, source: Some((feed, at)), .. } = &self.flights[&id] else { return };
        let Some(progress) = self.feeds.get_mut(feed).filter(|_| out.barrier.is_persistent) else { return };
        if progress.delivered.is_none_or(|range| range.last < *at) {
            progress.delivered =
                Some(Delivered { first: progress.delivered.map_or(*at, |range| range.first), last: *at });
            out.record(Change::Delivered(feed.topic.clone(), progress.delivered));
        }
    }

    /// Gives up an interrupted flight whose message cannot be sent again. A client that has it at QoS 2 needs a PUBREL.
    fn abandon<M>(&mut self, id: u16, out: &mut Output<'_, M, D>) {
        if self.flights[&id].qos == QoS::ExactlyOnce { self.release(id, out) } else { self.finish(id, out) }
    }

    fn release<M>(&mut self, id: u16, out: &mut Output<'_, M, D>) {
        let flight = self.flights.get_mut(&id).expect("the caller has found the flight");
        let (before, source) = (std::mem::replace(&mut flight.stage, Stage::Released), flight.source.take());
        flight.message = None;
        self.active += usize::from(before == Stage::Interrupted);
        if before != Stage::Released {
            // After the PUBREL the client takes a PUBLISH with this identifier for a new message.
            out.record(Change::Sent(id, Some(Sent::Released)));
        }
        out.emit(Effect::PubRel { id, reason: Reason::SUCCESS });
        self.confirm(source, out);
    }

    fn finish<M>(&mut self, id: u16, out: &mut Output<'_, M, D>) {
        let flight = self.flights.remove(&id).expect("the caller has found the flight");
        self.active -= usize::from(flight.stage != Stage::Interrupted);
        if flight.is_recorded {
            out.record(Change::Sent(id, None));
        }
        self.confirm(flight.source, out);
    }

    fn confirm<M>(&mut self, source: Option<(Feed, MessageId)>, out: &mut Output<'_, M, D>) {
        let Some((feed, at)) = source else { return };
        let Some(progress) = self.feeds.get_mut(&feed) else { return };
        progress.unconfirmed.remove(&at);
        progress.interrupted.remove(&at);
        self.acknowledge(feed, at.position, out);
    }

    /// Acknowledges an entry if it has ended and the client has confirmed all of its messages.
    fn acknowledge<M>(&mut self, feed: Feed, position: Position, out: &mut Output<'_, M, D>) {
        let Some(progress) = self.feeds.get_mut(&feed) else { return };
        let next = progress.unconfirmed.range(MessageId { position, index: 0 }..).next();
        if next.is_some_and(|(at, _)| at.position == position) || !progress.ended.remove(&position) {
            return;
        }
        // An acknowledgement is durable only after those before it.
        let is_last = progress.unconfirmed.is_empty()
            && progress.delivered.is_some_and(|range| Some(range.last.position) <= progress.last_ended);
        self.counter += 1;
        progress.request = is_last.then_some(self.counter);
        out.emit(Effect::Ack { feed, position, request: progress.request });
    }

    fn free_id<M>(&mut self, out: &mut Output<'_, M, D>) -> u16 {
        // Only interrupted flights can exceed the window. They pile up if their topics keep disappearing.
        if self.flights.len() == usize::from(u16::MAX)
            && let Some((&id, _)) = self.flights.iter().find(|(_, flight)| flight.stage == Stage::Interrupted)
        {
            self.finish(id, out);
        }
        loop {
            self.last_id = self.last_id % u16::MAX + 1;
            if !self.flights.contains_key(&self.last_id) {
                return self.last_id;
            }
        }
    }
}
