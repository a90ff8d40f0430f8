//! What a topic and the owner of one producer or consumer share: whether it is closed, and its debt.
//!
//! The answer to an opening is the result of a future, and everything later is an item in the owner's outbox. The
//! [`Endpoint`] orders the two, so that no owner has to:
//!
//! - What its topic closes before the answer has been taken is never confirmed. Its opening fails, and it gets no close.
//! - Otherwise exactly one close ends the items of a producer or consumer, unless its owner has let go of the handle.
//! - That close enters the outbox after all receipts and messages.
//! - It is the outcome of each publish that has no other. Such a publish may or may not be stored.

mod debt;
mod memory;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

pub use self::debt::{Debt, LONG_WAIT, give_way};
pub use self::memory::{PUBLISH_OVERHEAD_BYTES, PublishMemory};
use crate::outbound::{ClientId, Outbox, Outgoing};

/// The owner's end, which is part of its handle. Dropping it tells the topic that no close is wanted.
pub struct Endpoint(Arc<Shared>);

/// The end of the topic, or of a relay that stands in for it. Dropping it closes the producer or consumer, so no path
/// can leave the owner waiting. Whatever must precede the close has to be in the outbox by then.
pub struct Closer(Arc<Shared>);

struct Shared {
    client: ClientId,
    outbox: Arc<Outbox>,
    /// Set before the close enters the outbox.
    is_closed: AtomicBool,
    phase: Mutex<Phase>,
}

/// Decides whether the answer and the close reach the owner.
#[derive(Clone, Copy)]
enum Phase {
    Opening,
    Open,
    Ended,
}

#[derive(Clone, Copy)]
enum Event {
    Answered,
    Closed,
    /// The owner wants no close.
    Left,
}

impl Endpoint {
    pub(crate) fn new(client: ClientId, outbox: Arc<Outbox>) -> (Endpoint, Closer) {
        let phase = Mutex::new(Phase::Opening);
        let shared = Arc::new(Shared { client, outbox, is_closed: AtomicBool::new(false), phase });
        (Endpoint(Arc::clone(&shared)), Closer(shared))
    }

    /// Takes the answer, as the last step of an opening. Returns false if the topic has closed it in the meantime.
    #[must_use]
    pub fn take_answer(&self) -> bool {
        self.0.on_event(Event::Answered)
    }

    /// Whether the topic has closed it. An owner that has read its outbox between the answer and this call may have
    /// passed over the close.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::Acquire)
    }

    pub(crate) fn outbox(&self) -> &Arc<Outbox> {
        &self.0.outbox
    }

    pub(crate) fn leave(&self) {
        self.0.on_event(Event::Left);
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Closer {
    /// Closes with a notice that says more than that of a drop.
    pub(crate) fn close_with(&self, notice: Outgoing) {
        self.0.is_closed.store(true, Ordering::Release);
        if self.0.on_event(Event::Closed) {
            self.0.outbox.push_all(&mut vec![notice]);
        }
    }

    /// Sends no close, because a request of the owner has ended the producer or consumer, and that is answered instead.
    pub fn dismiss(&self) {
        self.0.on_event(Event::Left);
    }
}

impl Drop for Closer {
    fn drop(&mut self) {
        self.close_with(match self.0.client {
            ClientId::Producer(producer_id) => Outgoing::CloseProducer { producer_id, moved: None, is_sealed: false },
            ClientId::Consumer(consumer_id) => Outgoing::CloseConsumer { consumer_id, moved: None },
        });
    }
}

impl Shared {
    fn on_event(&self, event: Event) -> bool {
        self.phase.lock().on_event(event)
    }
}

impl Phase {
    /// Returns whether the event reaches the owner.
    fn on_event(&mut self, event: Event) -> bool {
        let (next, is_passed_on) = match (*self, event) {
            (Phase::Opening | Phase::Open, Event::Answered) => (Phase::Open, true),
            (Phase::Open, Event::Closed) => (Phase::Ended, true),
            (Phase::Opening, Event::Closed) | (Phase::Ended, _) | (_, Event::Left) => (Phase::Ended, false),
        };
        *self = next;
        is_passed_on
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a`: the answer is taken; `c`: a close; `l`: the owner leaves. The result has the events that reach the owner.
    fn check(events: &str, expected: &str) {
        let mut phase = Phase::Opening;
        let event = |letter| match letter {
            'a' => Event::Answered,
            'c' => Event::Closed,
            _ => Event::Left,
        };
        let passed: String =
            events.chars().map(|letter| if phase.on_event(event(letter)) { letter } else { '.' }).collect();
        assert_eq!(passed, expected, "{events}");
    }

    #[test]
    fn only_the_first_close_is_passed_on() {
        check("accl", "ac..");
    }

    #[test]
    fn what_is_closed_before_its_answer_is_neither_confirmed_nor_closed() {
        check("cac", "...");
    }

    #[test]
    fn an_owner_that_has_left_gets_no_close() {
        check("alc", "a..");
        check("lac", "...");
    }
}
