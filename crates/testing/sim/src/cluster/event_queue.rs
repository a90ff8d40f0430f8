//! Virtual time and the queue of scheduled events of a history, which is one simulated execution of a cluster.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::brokers::Traffic;
use super::network::{Request, RequestInfo, Route};

/// Virtual time since the start of the history. Only the event queue advances it.
pub(super) type SimTime = Duration;

/// A scheduled event. Events with the same time are processed in the order in which they were scheduled.
pub(super) enum Event {
    /// The workload step with this index in the plan begins.
    Step(usize),
    /// The fault with this index in the plan begins.
    Fault(usize),
    FaultEnds(usize),
    /// A request arrives at a bookie over the connection with this number.
    Request {
        route: Route,
        connection: u32,
        about: RequestInfo,
        request: Box<Request>,
    },
    /// A response arrives at a client.
    Answer {
        route: Route,
        deliver: Box<dyn FnOnce() + Send>,
    },
    /// The client's overdue requests on this route time out.
    Deadline(Route),
    /// The client notices that its connection is broken.
    ConnectionBroken(Route),
    /// A bookie's disk completes a commit that this incarnation of the bookie started.
    Committed {
        bookie: usize,
        incarnation: u32,
    },
    /// A client's sleep ends, such as the delay of a call to the metadata store.
    Alarm {
        client: usize,
        wake: oneshot::Sender<()>,
    },
    /// A write to the metadata store takes effect long after its caller timed out.
    LateWrite(Box<dyn FnOnce() + Send>),
    /// An event between a broker and a producer or consumer.
    Traffic(Traffic),
}

/// The virtual clock and the scheduled events. Clones share the same queue.
#[derive(Clone, Default)]
pub(super) struct EventQueue(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    now: SimTime,
    /// Number of events scheduled so far.
    scheduled_count: u64,
    items: BinaryHeap<ScheduledEvent>,
}

/// An event with its time. `number` orders the events that have the same time.
struct ScheduledEvent {
    at: SimTime,
    number: u64,
    event: Event,
}

impl EventQueue {
    pub(super) fn now(&self) -> SimTime {
        self.0.lock().now
    }

    pub(super) fn at(&self, at: SimTime, event: Event) {
        let mut state = self.0.lock();
        let (at, number) = (at.max(state.now), state.scheduled_count);
        state.scheduled_count += 1;
        state.items.push(ScheduledEvent { at, number, event });
    }

    pub(super) fn after(&self, delay: Duration, event: Event) {
        self.at(self.now() + delay, event);
    }

    /// Advances time to the next event and returns it. If there is none up to `until`, advances to `until` and returns
    /// `None`.
    pub(super) fn next(&self, until: SimTime) -> Option<Event> {
        let mut state = self.0.lock();
        if state.items.peek().is_none_or(|item| item.at > until) {
            state.now = state.now.max(until);
            return None;
        }
        let item = state.items.pop()?;
        state.now = item.at;
        Some(item.event)
    }

    /// Drops all scheduled events.
    pub(super) fn clear(&self) {
        let items = std::mem::take(&mut self.0.lock().items);
        drop(items);
    }

    /// Makes a client sleep for `time` of virtual time.
    pub(super) async fn pause(&self, client: usize, time: Duration) {
        let (wake, alarm) = oneshot::channel();
        self.after(time, Event::Alarm { client, wake });
        // The sender is dropped only when the history is over, and the task is not polled after that.
        let _ = alarm.await;
    }
}

impl Event {
    /// Returns the client whose process handles the event. The event is postponed while that process is paused.
    pub(super) fn client(&self) -> Option<usize> {
        match self {
            Event::Answer { route, .. } | Event::Deadline(route) | Event::ConnectionBroken(route) => Some(route.client),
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

/// Hashes the kind and addresses of an event, but not its payload, for the trace of a history.
impl Hash for Event {
    fn hash<H: Hasher>(&self, state: &mut H) {
        std::mem::discriminant(self).hash(state);
        match self {
            Event::Step(index) | Event::Fault(index) | Event::FaultEnds(index) => index.hash(state),
            Event::Request { route, connection, about, .. } => (route, connection, about).hash(state),
            Event::Answer { route, .. } | Event::Deadline(route) | Event::ConnectionBroken(route) => route.hash(state),
            Event::Committed { bookie, incarnation } => (bookie, incarnation).hash(state),
            Event::Alarm { client, .. } => client.hash(state),
            Event::LateWrite(_) => {}
            Event::Traffic(traffic) => traffic.hash(state),
        }
    }
}

/// The order is reversed, because `BinaryHeap` returns the greatest item first.
impl Ord for ScheduledEvent {
    fn cmp(&self, other: &ScheduledEvent) -> Ordering {
        (other.at, other.number).cmp(&(self.at, self.number))
    }
}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &ScheduledEvent) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &ScheduledEvent) -> bool {
        self.number == other.number
    }
}

impl Eq for ScheduledEvent {}
