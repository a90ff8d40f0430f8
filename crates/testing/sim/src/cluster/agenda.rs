//! Time, and what will happen when.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::brokers::Traffic;
use super::network::{Request, Route, Subject};

/// Time since the history began. Only the agenda moves it on.
pub(super) type Moment = Duration;

/// Something that happens at a moment. Events of one moment happen in the order in which they were planned.
pub(super) enum Event {
    /// A step of the workload begins: its place in the plan.
    Step(usize),
    /// A fault of the plan.
    Fault(usize),
    FaultEnds(usize),
    /// A request gets to a bookie, over a connection of that number.
    Request {
        route: Route,
        connection: u32,
        about: Subject,
        request: Box<Request>,
    },
    /// An answer gets to a client.
    Answer {
        route: Route,
        deliver: Box<dyn FnOnce() + Send>,
    },
    /// The client gives up what has waited too long.
    Deadline(Route),
    /// The client finds its connection broken.
    Broken(Route),
    /// A bookie's disk is done with a commit of the life of that number.
    Committed {
        bookie: usize,
        life: u32,
    },
    /// The end of a pause, or of a call to the metadata store.
    Alarm {
        client: usize,
        wake: oneshot::Sender<()>,
    },
    /// A write to the metadata store takes effect long after its writer gave it up.
    LateWrite(Box<dyn FnOnce() + Send>),
    /// Between brokers and those who use their topics.
    Traffic(Traffic),
}

/// Clones see the same agenda.
#[derive(Clone, Default)]
pub(super) struct Agenda(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    now: Moment,
    planned: u64,
    items: BinaryHeap<Item>,
}

struct Item {
    at: Moment,
    number: u64,
    event: Event,
}

impl Agenda {
    pub(super) fn now(&self) -> Moment {
        self.0.lock().now
    }

    pub(super) fn at(&self, at: Moment, event: Event) {
        let mut state = self.0.lock();
        let (at, number) = (at.max(state.now), state.planned);
        state.planned += 1;
        state.items.push(Item { at, number, event });
    }

    pub(super) fn after(&self, delay: Duration, event: Event) {
        self.at(self.now() + delay, event);
    }

    /// The next event, unless it lies behind `until`; time moves on to it, or to `until`.
    pub(super) fn next(&self, until: Moment) -> Option<Event> {
        let mut state = self.0.lock();
        if state.items.peek().is_none_or(|item| item.at > until) {
            state.now = state.now.max(until);
            return None;
        }
        let item = state.items.pop()?;
        state.now = item.at;
        Some(item.event)
    }

    /// Nothing will happen any more.
    pub(super) fn clear(&self) {
        let items = std::mem::take(&mut self.0.lock().items);
        drop(items);
    }

    /// Lets a client wait.
    pub(super) async fn pause(&self, client: usize, time: Duration) {
        let (wake, alarm) = oneshot::channel();
        self.after(time, Event::Alarm { client, wake });
        // Nobody wakes it when the history is over; nor does anybody go on with it.
        let _ = alarm.await;
    }
}

impl Event {
    /// The client whose process this needs; while it is stopped, it waits.
    pub(super) fn client(&self) -> Option<usize> {
        match self {
            Event::Answer { route, .. } | Event::Deadline(route) | Event::Broken(route) => Some(route.client),
            Event::Alarm { client, .. } => Some(*client),
            Event::Traffic(traffic) => traffic.broker(),
            Event::Step(_)
            | Event::Fault(_)
            | Event::FaultEnds(_)
            | Event::Request { .. }
            | Event::Committed { .. }
            | Event::LateWrite(_) => None,
        }
    }
}

/// For the trace of a history: what happened, without its bytes.
impl Hash for Event {
    fn hash<H: Hasher>(&self, state: &mut H) {
        std::mem::discriminant(self).hash(state);
        match self {
            Event::Step(place) | Event::Fault(place) | Event::FaultEnds(place) => place.hash(state),
            Event::Request { route, connection, about, .. } => (route, connection, about).hash(state),
            Event::Answer { route, .. } | Event::Deadline(route) | Event::Broken(route) => route.hash(state),
            Event::Committed { bookie, life } => (bookie, life).hash(state),
            Event::Alarm { client, .. } => client.hash(state),
            Event::LateWrite(_) => {}
            Event::Traffic(traffic) => traffic.hash(state),
        }
    }
}

/// The earliest is the greatest, as the heap wants it.
impl Ord for Item {
    fn cmp(&self, other: &Item) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

impl PartialOrd for Item {
    fn partial_cmp(&self, other: &Item) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Item {
    fn eq(&self, other: &Item) -> bool {
        self.number == other.number
    }
}

impl Eq for Item {}
