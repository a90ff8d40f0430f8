//! The event log of a subscription, printed to help diagnose a violated guarantee.

use std::fmt;

use super::model::{MessageNumber, MessagePosition};

/// Something that happened to a message, a consumer or the server.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Event {
    Sent {
        number: MessageNumber,
    },
    Stored {
        number: MessageNumber,
        position: MessagePosition,
    },
    Joins {
        consumer: u32,
        connection: u32,
    },
    Leaves {
        consumer: u32,
    },
    RedeliverAll {
        consumer: u32,
    },
    /// The server starts taking unacknowledged messages back in order to redeliver them: from one consumer, or from all
    /// if `consumer` is `None`.
    TakebackStarted {
        consumer: Option<u32>,
        why: &'static str,
    },
    /// All messages that were sent before the takeback have arrived.
    TakebackFinished {
        consumer: Option<u32>,
    },
    /// The server process has exited.
    Ended,
    Delivered {
        consumer: u32,
        number: MessageNumber,
        position: MessagePosition,
    },
    Acknowledged {
        consumer: u32,
        number: MessageNumber,
    },
    /// The server has confirmed an acknowledgement.
    Confirmed {
        consumer: u32,
        number: MessageNumber,
    },
    Nacked {
        consumer: u32,
        number: MessageNumber,
    },
}

/// The events of one subscription in order, each with its time.
#[derive(Default)]
pub(crate) struct History {
    /// The current time in milliseconds since the start of the schedule. The caller updates it before it reports an
    /// event.
    pub(crate) now_ms: u64,
    events: Vec<(u64, Event)>,
    deliveries: usize,
}

/// The number of most recent lines that are shown of a long history.
const SHOWN: usize = 80;

impl History {
    pub(crate) fn push(&mut self, event: Event) {
        self.deliveries += usize::from(matches!(event, Event::Delivered { .. }));
        self.events.push((self.now_ms, event));
    }

    pub(crate) fn deliveries(&self) -> usize {
        self.deliveries
    }

    pub(crate) fn whole(&self) -> String {
        self.events.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    /// Formats the events of the given messages, and all consumer and server events since the first of them was sent.
    pub(crate) fn of(&self, messages: &[MessageNumber]) -> String {
        let is_about = |event: &Event| event.number().is_none_or(|number| messages.contains(&number));
        let first = self.events.iter().position(|(_, event)| event.number().is_some() && is_about(event));
        let lines: Vec<String> =
            self.events[first.unwrap_or(0)..].iter().filter(|(_, event)| is_about(event)).map(line).collect();
        let left_out = lines.len().saturating_sub(SHOWN);
        let dots = if left_out > 0 { format!("({left_out} lines before)\n") } else { String::new() };
        dots + &lines[left_out..].join("\n")
    }
}

fn line((at, event): &(u64, Event)) -> String {
    format!("{at:>7} ms  {event}")
}

impl Event {
    fn number(&self) -> Option<MessageNumber> {
        match *self {
            Event::Sent { number }
            | Event::Stored { number, .. }
            | Event::Delivered { number, .. }
            | Event::Acknowledged { number, .. }
            | Event::Confirmed { number, .. }
            | Event::Nacked { number, .. } => Some(number),
            Event::Joins { .. }
            | Event::Leaves { .. }
            | Event::RedeliverAll { .. }
            | Event::TakebackStarted { .. }
            | Event::TakebackFinished { .. }
            | Event::Ended => None,
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Event::Sent { number } => write!(f, "message {number} is sent"),
            Event::Stored { number, position } => write!(f, "message {number} has a receipt: {position}"),
            Event::Joins { consumer, connection } => write!(f, "consumer {consumer} joins on connection {connection}"),
            Event::Leaves { consumer } => write!(f, "consumer {consumer} leaves"),
            Event::RedeliverAll { consumer } => write!(f, "consumer {consumer} requests redelivery of everything"),
            Event::TakebackStarted { consumer: None, why } => write!(f, "{why}"),
            Event::TakebackStarted { consumer: Some(consumer), why } => write!(f, "consumer {consumer} {why}"),
            Event::TakebackFinished { consumer: None } => write!(f, "everything sent before that has arrived"),
            Event::TakebackFinished { consumer: Some(consumer) } => {
                write!(f, "everything sent before that to consumer {consumer} has arrived")
            }
            Event::Ended => write!(f, "the server has ended"),
            Event::Delivered { consumer, number, position } => {
                write!(f, "consumer {consumer} receives message {number} ({position})")
            }
            Event::Acknowledged { consumer, number } => write!(f, "consumer {consumer} acknowledges message {number}"),
            Event::Confirmed { consumer, number } => {
                write!(f, "consumer {consumer} has the receipt for its acknowledgement of message {number}")
            }
            Event::Nacked { consumer, number } => {
                write!(f, "consumer {consumer} negatively acknowledges message {number}")
            }
        }
    }
}
