//! The messages that are *in flight* between a session and its client: sent, but not completely acknowledged. This is a
//! state machine without I/O.
//!
//! **Invariant:** no effect leaves before every [`Change`] that precedes it is durable. A session that is restored from
//! any prefix of its changes therefore knows at least what its client and its topics have seen of it.
//!
//! `inbound` stores a client's QoS 2 message exactly once, and `outbound` delivers at QoS 1 and 2. A client's QoS 1
//! message needs no state, because it may be stored twice.

mod inbound;
mod outbound;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use broker::api::{Position, TopicName};
use mqtt_proto::{QoS, Reason};

use self::inbound::Inbound;
use self::outbound::Outbound;

/// The flights of one session. `M` is a message from the client, and `D` one for it.
pub(crate) struct Flights<M, D> {
    barrier: Barrier<M, D>,
    inbound: Inbound<M>,
    outbound: Outbound<D>,
}

/// One Pulsar subscription from which a session gets messages.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Feed {
    /// A topic or partition.
    pub(crate) topic: TopicName,
    /// The name of a shared subscription. `None` is the session's own, which delivers and redelivers in order.
    pub(crate) group: Option<Arc<str>>,
}

/// The place of a message in its topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MessageId {
    pub(crate) position: Position,
    pub(crate) index: u32,
}

/// The identity under which a topic stores a message at most once: that of an idempotent producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Sequence {
    pub(crate) topic: TopicName,
    pub(crate) producer: u64,
    pub(crate) number: u32,
}

/// A client's message on its way to its topic.
#[derive(Debug)]
pub(crate) struct Append<M> {
    pub(crate) id: u16,
    pub(crate) sequence: Sequence,
    pub(crate) message: M,
}

/// What a topic has done with an [`Append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Appended {
    /// It is stored, by this attempt or an earlier one.
    Stored,
    /// It is not stored and cannot be under this sequence, because an earlier number is missing.
    OutOfSequence,
    /// It was not tried, because a message before it was refused.
    Skipped,
    Refused(Reason),
}

pub(crate) enum Event<M, D> {
    /// The client takes this many unacknowledged messages.
    Connected {
        window: usize,
    },
    /// The effects that were not performed yet are void, and so is the outcome of an [`Effect::Append`].
    Disconnected,
    /// This many changes are durable, counted from the creation of the state machine.
    Durable {
        changes: u64,
    },
    /// The client has sent a PUBLISH at QoS 2.
    Publish {
        id: u16,
        topic: TopicName,
        message: M,
    },
    /// Like `Publish`, for a message that may not be stored. The client is then free to reuse the identifier.
    Refused {
        id: u16,
        reason: Reason,
    },
    /// The outcomes of all messages of an [`Effect::Append`].
    Appended(Vec<(Append<M>, Appended)>),
    PubRel {
        id: u16,
    },
    /// A message is to be delivered. It needs [`Flights::has_room`]. A retained message has no source.
    Offer {
        source: Option<(Feed, MessageId)>,
        qos: QoS,
        message: D,
    },
    /// All messages of an entry that the client should get have been offered.
    EntryEnd {
        feed: Feed,
        position: Position,
    },
    PubAck {
        id: u16,
    },
    PubRec {
        id: u16,
        reason: Reason,
    },
    PubComp {
        id: u16,
    },
    /// The acknowledgement with this request id is durable, and no entry of the feed waits to be offered.
    AckDurable {
        feed: Feed,
        request: u64,
    },
    /// The feed starts again at its first entry without a durable acknowledgement.
    FeedRewound(Feed),
    /// The session no longer has this feed.
    FeedRemoved(Feed),
}

#[derive(Debug)]
pub(crate) enum Effect<M, D> {
    Record(Change),
    /// Stores the messages, those of one topic in this order. There is one at a time.
    Append(Vec<Append<M>>),
    PubRec {
        id: u16,
        reason: Reason,
    },
    PubComp {
        id: u16,
        reason: Reason,
    },
    Publish {
        id: u16,
        qos: QoS,
        is_duplicate: bool,
        message: D,
    },
    PubRel {
        id: u16,
        reason: Reason,
    },
    /// Acknowledges an entry. With a request id, [`Event::AckDurable`] may follow.
    Ack {
        feed: Feed,
        position: Position,
        request: Option<u64>,
    },
}

/// A change of the durable state. `None` removes the item.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Received(u16, Option<Received>),
    Sent(u16, Option<Sent>),
    Delivered(TopicName, Option<Delivered>),
}

/// A packet identifier that the client has not released.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Received {
    /// The topic knows whether it has the message.
    InDoubt(Sequence),
    Stored,
}

/// A packet identifier that the session has in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Sent {
    Published { qos: QoS, source: Option<(TopicName, MessageId)> },
    Released,
}

/// An inclusive range of a topic's messages in which each one either has a [`Sent`] or must not be delivered again. It
/// is kept until the topic has stored the acknowledgements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Delivered {
    pub(crate) first: MessageId,
    pub(crate) last: MessageId,
}

/// Holds effects back until the changes before them are durable.
struct Barrier<M, D> {
    /// False for a session that ends with its connection, which records nothing.
    is_persistent: bool,
    recorded: u64,
    durable: u64,
    /// Each effect with the number of changes that it waits for.
    held: VecDeque<(u64, Effect<M, D>)>,
}

/// Where the two directions put their effects.
struct Output<'a, M, D> {
    barrier: &'a mut Barrier<M, D>,
    effects: &'a mut Vec<Effect<M, D>>,
}

impl Feed {
    /// Whether the router can stand in for the subscription.
    pub(crate) fn is_routable(&self) -> bool {
        self.group.is_none() && self.topic.is_persistent()
    }
}

impl<M, D: Clone> Flights<M, D> {
    /// `seed` must be random: the ids of the session's idempotent producers are derived from it.
    pub(crate) fn new(is_persistent: bool, seed: u64) -> Self {
        let barrier = Barrier { is_persistent, recorded: 0, durable: 0, held: VecDeque::new() };
        Flights { barrier, inbound: Inbound::new(seed), outbound: Outbound::new() }
    }

    /// Adds an item of the durable state, before the first event.
    pub(crate) fn restore(&mut self, item: Change) {
        match item {
            Change::Received(id, Some(received)) => self.inbound.restore(id, received),
            Change::Sent(id, Some(sent)) => self.outbound.restore(id, sent),
            Change::Delivered(topic, Some(range)) => self.outbound.restore_range(topic, range),
            Change::Received(_, None) | Change::Sent(_, None) | Change::Delivered(_, None) => {}
        }
    }

    /// Gives a restored flight its retained message, which no feed delivers again.
    pub(crate) fn restore_retained(&mut self, id: u16, message: D) {
        self.outbound.restore_retained(id, message);
    }

    /// Returns the whole state of a session without a connection, with the retained messages that are in flight.
    pub(crate) fn items(&self) -> impl Iterator<Item = (Change, Option<&D>)> {
        self.inbound.items().map(|item| (item, None)).chain(self.outbound.items())
    }

    /// Returns the changes that remove the whole durable state.
    pub(crate) fn removals(&self) -> impl Iterator<Item = Change> {
        self.inbound.removals().chain(self.outbound.removals())
    }

    pub(crate) fn on_event(&mut self, event: Event<M, D>, effects: &mut Vec<Effect<M, D>>) {
        let out = &mut Output { barrier: &mut self.barrier, effects };
        match event {
            Event::Connected { window } => self.outbound.connected(window, out),
            Event::Disconnected => {
                out.barrier.held = VecDeque::new();
                self.inbound.disconnected(out);
                self.outbound.disconnected();
            }
            Event::Durable { changes } => {
                out.barrier.durable = changes;
                while let Some((_, effect)) = out.barrier.held.pop_front_if(|(needed, _)| *needed <= changes) {
                    out.effects.push(effect);
                }
            }
            Event::Publish { id, topic, message } => self.inbound.publish(id, topic, message, out),
            Event::Refused { id, reason } => self.inbound.refuse(id, reason, out),
            Event::Appended(outcomes) => self.inbound.appended(outcomes, out),
            Event::PubRel { id } => self.inbound.release(id, out),
            Event::Offer { source, qos, message } => self.outbound.offer(source, qos, message, out),
            Event::EntryEnd { feed, position } => self.outbound.entry_end(feed, position, out),
            Event::PubAck { id } => self.outbound.puback(id, out),
            Event::PubRec { id, reason } => self.outbound.pubrec(id, reason, out),
            Event::PubComp { id } => self.outbound.pubcomp(id, out),
            Event::AckDurable { feed, request } => self.outbound.ack_durable(&feed, request, out),
            Event::FeedRewound(feed) => self.outbound.feed_rewound(&feed),
            Event::FeedRemoved(feed) => self.outbound.feed_removed(&feed, out),
        }
    }

    /// Returns the feeds with unfinished deliveries.
    pub(crate) fn feeds(&self) -> impl Iterator<Item = &Feed> {
        self.outbound.feeds()
    }

    /// Whether nothing of a feed is in flight or recorded.
    pub(crate) fn is_settled(&self, feed: &Feed) -> bool {
        self.outbound.is_settled(feed)
    }

    /// Whether an event acknowledges a message in flight with a packet of the wrong type.
    pub(crate) fn is_mismatched(&self, event: &Event<M, D>) -> bool {
        self.outbound.is_mismatched(event)
    }

    /// Returns the topic that may have stored the client's message with this identifier.
    pub(crate) fn topic_in_doubt(&self, id: u16) -> Option<&TopicName> {
        self.inbound.topic_in_doubt(id)
    }

    /// Whether the client takes another message.
    pub(crate) fn has_room(&self) -> bool {
        self.outbound.has_room()
    }

    /// Whether no effect waits for a change to become durable.
    pub(crate) fn is_caught_up(&self) -> bool {
        self.barrier.held.is_empty()
    }

    /// The number of the client's QoS 2 messages that are not answered yet.
    pub(crate) fn unanswered(&self) -> usize {
        self.inbound.unanswered()
    }

    /// The topics of the messages that are [unanswered](Self::unanswered).
    pub(crate) fn unanswered_topics(&self) -> impl Iterator<Item = &TopicName> {
        self.inbound.unanswered_topics()
    }

    /// The number of the client's QoS 2 messages that it has not released, other than `id`.
    pub(crate) fn unreleased_besides(&self, id: u16) -> usize {
        self.inbound.unreleased_besides(id)
    }
}

impl<M, D> Output<'_, M, D> {
    fn record(&mut self, change: Change) {
        if self.barrier.is_persistent {
            self.barrier.recorded += 1;
            self.effects.push(Effect::Record(change));
        }
    }

    fn emit(&mut self, effect: Effect<M, D>) {
        if self.barrier.durable == self.barrier.recorded {
            self.effects.push(effect);
        } else {
            self.barrier.held.push_back((self.barrier.recorded, effect));
        }
    }
}
