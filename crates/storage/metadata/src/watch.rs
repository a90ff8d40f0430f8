//! Watches, which notify users of a metadata store of changes below a path. Each watch has its own bounded queue of
//! events.
//!
//! A revision is etcd's store-wide change counter. The other backends have none, and deliver each event to all existing
//! watches that cover its path.

use std::collections::{BTreeMap, VecDeque};
use std::future::poll_fn;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};

use futures_util::{Stream, stream};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{SessionWatch, path};

/// Capacity of a watch's queue. On overflow, the queued events are replaced by one [`Event::Resync`].
pub const WATCH_QUEUE_EVENTS: usize = 1024;

/// One change of the tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    Created {
        path: Arc<str>,
    },
    /// The value was written, even if with the same bytes.
    Modified {
        path: Arc<str>,
    },
    Deleted {
        path: Arc<str>,
    },
    /// A child of this node was created or deleted.
    ChildrenChanged {
        path: Arc<str>,
    },
    /// Events may have been lost, so cached data must be read again. This happens when a watcher is too slow, a session
    /// is lost and replaced, a ZooKeeper connection is lost, or an etcd watch is disconnected for too long.
    Resync,
}

impl Event {
    /// Returns the path of the changed node, or `None` for [`Event::Resync`], which concerns all nodes.
    pub fn path(&self) -> Option<&str> {
        match self {
            Event::Created { path }
            | Event::Modified { path }
            | Event::Deleted { path }
            | Event::ChildrenChanged { path } => Some(path),
            Event::Resync => None,
        }
    }
}

/// The receiving end of a watch. Dropping it ends the watch.
#[derive(Debug)]
pub struct Watch {
    queue: Arc<Queue>,
}

impl Watch {
    /// Waits for the next event. Returns `None` once the store is closed and the queue is empty. No event is lost if
    /// the future is dropped.
    pub async fn next(&mut self) -> Option<Event> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// The polling form of [`Watch::next`], for hand-written futures.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Event>> {
        let mut state = self.queue.state.lock();
        state.release_announcements();
        if let Some(event) = state.pop() {
            return Poll::Ready(Some(event));
        }
        if state.closed {
            return Poll::Ready(None);
        }
        state.events.shrink_to(WATCH_QUEUE_EVENTS);
        state.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Returns the events as the causes of a [`runtime::BackgroundJob`]. That takes events ahead of its work, so it does
    /// not suit a watch [with announcements](Self::with_announcements).
    pub fn into_stream(mut self) -> impl Stream<Item = Event> + Send + Unpin {
        stream::poll_fn(move |cx| self.poll_next(cx))
    }

    /// Like [`Self::into_stream`], for a job that keeps an ephemeral node: each change of the session is a cause too.
    pub fn with_session(self, session: SessionWatch) -> impl Stream<Item = ()> + Send {
        stream::unfold((self, session), |(mut watch, mut session)| async {
            // Both branches are cancel-safe, and mean the same.
            runtime::select! {
                event = watch.next() => drop(event?),
                _ = session.changed() => {}
            }
            Some(((), (watch, session)))
        })
    }

    /// Makes this watch also report the changes that other processes [announce](crate::View::take_announcement), as
    /// [`Event::Modified`]. Their writers wait until the owner of the watch waits for the next event.
    ///
    /// This is for a task that keeps a parsed copy of nodes. A change that was confirmed anywhere is then in that copy.
    pub fn with_announcements(self) -> Watch {
        self.queue.state.lock().announcements = Some(VecDeque::new());
        self
    }

    /// Replaces [`WATCH_QUEUE_EVENTS`] for this watch.
    pub(crate) fn set_capacity(&self, events: usize) {
        self.queue.state.lock().capacity = Some(events);
    }

    /// Returns the next event if one is already queued.
    pub fn try_next(&mut self) -> Option<Event> {
        self.queue.state.lock().pop()
    }
}

/// The event queue of one watch.
#[derive(Debug)]
struct Queue {
    /// Events up to and including this revision predate the watch and are not delivered.
    after: i64,
    state: Mutex<QueueState>,
}

#[derive(Debug, Default)]
struct QueueState {
    events: VecDeque<Event>,
    capacity: Option<usize>,
    waker: Option<Waker>,
    closed: bool,
    /// The number of the last event that was queued.
    pushed: u64,
    /// The number of the last event that the owner has taken, or that a [`Event::Resync`] which it has taken stands for.
    taken: u64,
    /// The value of `taken` when the owner last waited for an event.
    handled: u64,
    /// For each caller that waits until an event is handled, its number. `None` if the watch gets no announcements.
    announcements: Option<VecDeque<(u64, oneshot::Sender<()>)>>,
}

/// The publishing side of all watches on one store.
#[derive(Debug, Default)]
pub struct Watchers {
    state: Mutex<WatchersState>,
}

#[derive(Debug, Default)]
struct WatchersState {
    /// The queues by watched prefix, so that an event visits only the watches that cover it.
    queues: BTreeMap<String, Vec<Weak<Queue>>>,
    /// Number of watches that can still be created before the next sweep for dropped ones.
    sweep_in: usize,
    closed: bool,
}

impl Watchers {
    pub fn watch(&self, prefix: &str) -> Watch {
        self.watch_after(prefix, i64::MIN)
    }

    /// Starts a watch that ignores events of revisions up to `after`, even if they are published later.
    pub fn watch_after(&self, prefix: &str, after: i64) -> Watch {
        let mut state = self.state.lock();
        let fresh = QueueState { closed: state.closed, ..QueueState::default() };
        let queue = Arc::new(Queue { after, state: Mutex::new(fresh) });
        state.sweep_in = state.sweep_in.checked_sub(1).unwrap_or_else(|| state.sweep());
        state.queues.entry(prefix.to_owned()).or_default().push(Arc::downgrade(&queue));
        Watch { queue }
    }

    /// Delivers events in the order given.
    pub fn publish(&self, events: &[Event]) {
        self.publish_at(i64::MAX, events);
    }

    /// Delivers the events of a revision to the watches that were started before that revision.
    pub fn publish_at(&self, revision: i64, events: &[Event]) {
        let mut wakers = Vec::new();
        let mut all = self.state.lock();
        for event in events {
            let mut deliver = |queues: &mut Vec<Weak<Queue>>| {
                queues.retain(|queue| {
                    let Some(queue) = queue.upgrade() else { return false };
                    if revision > queue.after {
                        wakers.extend(queue.state.lock().push(event));
                    }
                    true
                });
            };
            match event.path() {
                Some(path) => path::covering(path)
                    .for_each(|prefix| all.queues.get_mut(prefix).into_iter().for_each(&mut deliver)),
                None => all.queues.values_mut().for_each(deliver),
            }
        }
        drop(all);
        // Wake outside the locks, because a waker may run arbitrary code.
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Delivers an announced change to the watches that [want it](Watch::with_announcements). Each receiver resolves when
    /// the owner of one has handled it.
    pub(crate) fn announce(&self, path: &str) -> Vec<oneshot::Receiver<()>> {
        self.wait_for_copies(path, Some(Event::Modified { path: path.into() }))
    }

    /// Like [`Self::announce`], for the events that are queued already. It is empty if all have been handled.
    pub(crate) fn unhandled(&self, path: &str) -> Vec<oneshot::Receiver<()>> {
        self.wait_for_copies(path, None)
    }

    fn wait_for_copies(&self, path: &str, event: Option<Event>) -> Vec<oneshot::Receiver<()>> {
        let (mut receivers, mut wakers) = (Vec::new(), Vec::new());
        let all = self.state.lock();
        for queue in
            path::covering(path).filter_map(|prefix| all.queues.get(prefix)).flatten().filter_map(Weak::upgrade)
        {
            let state = &mut *queue.state.lock();
            if let Some(event) = event.as_ref().filter(|_| state.announcements.is_some()) {
                wakers.extend(state.push(event));
            }
            let Some(announcements) = state.announcements.as_mut().filter(|_| state.handled < state.pushed) else {
                continue;
            };
            // The owner may be stuck for longer than writers wait.
            while announcements.pop_front_if(|(_, writer)| writer.is_closed()).is_some() {}
            let (writer, handled) = oneshot::channel();
            announcements.push_back((state.pushed, writer));
            receivers.push(handled);
        }
        drop(all);
        wakers.into_iter().for_each(Waker::wake);
        receivers
    }

    /// Returns whether any watch has not been dropped yet.
    pub fn is_used(&self) -> bool {
        self.state.lock().sweep() > 0
    }

    /// Ends every watch, present and future.
    pub fn close(&self) {
        let mut all = self.state.lock();
        all.closed = true;
        let queues = std::mem::take(&mut all.queues);
        drop(all);
        for queue in queues.values().flatten().filter_map(Weak::upgrade) {
            let mut state = queue.state.lock();
            state.closed = true;
            let waker = state.waker.take();
            drop(state);
            waker.into_iter().for_each(Waker::wake);
        }
    }
}

impl WatchersState {
    /// Forgets the watches that were dropped. Returns how many are left.
    fn sweep(&mut self) -> usize {
        self.queues.retain(|_, queues| {
            queues.retain(|queue| queue.strong_count() > 0);
            !queues.is_empty()
        });
        self.queues.values().map(Vec::len).sum()
    }
}

impl QueueState {
    /// Queues an event and returns the waker that the caller must wake.
    fn push(&mut self, event: &Event) -> Option<Waker> {
        if self.events.len() >= self.capacity.unwrap_or(WATCH_QUEUE_EVENTS) || *event == Event::Resync {
            self.events.clear();
            self.events.push_back(Event::Resync);
        } else {
            self.events.push_back(event.clone());
        }
        self.pushed += 1;
        self.waker.take()
    }

    fn pop(&mut self) -> Option<Event> {
        let event = self.events.pop_front()?;
        self.taken = self.pushed - self.events.len() as u64;
        Some(event)
    }

    fn release_announcements(&mut self) {
        self.handled = self.taken;
        if let Some(announcements) = &mut self.announcements {
            while announcements.pop_front_if(|(number, _)| *number <= self.taken).is_some() {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn created(number: usize) -> Event {
        Event::Created { path: format!("/a/{number}").into() }
    }

    #[test]
    fn an_overflowing_queue_becomes_one_resync() {
        let watchers = Watchers::default();
        let mut watch = watchers.watch("/a");
        for number in 0..WATCH_QUEUE_EVENTS {
            watchers.publish(&[created(number)]);
        }
        watchers.publish(&[created(7777), created(8888)]);
        assert_eq!(watch.try_next(), Some(Event::Resync));
        assert_eq!(watch.try_next(), Some(created(8888)));
        assert_eq!(watch.try_next(), None);
    }

    #[test]
    fn an_announcement_is_handled_when_the_owner_comes_back_after_its_event() {
        let watchers = Watchers::default();
        let mut plain = watchers.watch("/a");
        let mut watch = watchers.watch("/a").with_announcements();
        let mut next = || watch.poll_next(&mut Context::from_waker(Waker::noop()));
        let is_handled = |receivers: &mut [oneshot::Receiver<()>]| {
            receivers.iter_mut().all(|receiver| receiver.try_recv() == Err(oneshot::error::TryRecvError::Closed))
        };
        watchers.publish(&[created(1)]);
        let mut first = watchers.announce("/a/2");
        assert_eq!(next(), Poll::Ready(Some(created(1))));
        assert_eq!(next(), Poll::Ready(Some(Event::Modified { path: "/a/2".into() })));
        assert!(!is_handled(&mut first));
        assert_eq!([plain.try_next(), plain.try_next()], [Some(created(1)), None]);

        let mut replaced = watchers.announce("/a/3");
        watchers.publish(&[Event::Resync]);
        assert_eq!(next(), Poll::Ready(Some(Event::Resync)));
        assert_eq!([is_handled(&mut first), is_handled(&mut replaced)], [true, false]);
        assert_eq!(next(), Poll::Pending);
        assert!(is_handled(&mut replaced));

        assert!(watchers.unhandled("/a").is_empty());
        watchers.publish(&[created(4)]);
        assert_eq!(next(), Poll::Ready(Some(created(4))));
        let mut queued = watchers.unhandled("/a");
        assert!(!is_handled(&mut queued));
        assert_eq!(next(), Poll::Pending);
        assert!(is_handled(&mut queued));
    }

    #[test]
    fn a_dropped_watch_is_forgotten() {
        let watchers = Watchers::default();
        drop(watchers.watch("/a"));
        watchers.publish(&[created(1)]);
        assert!(watchers.state.lock().queues.values().all(Vec::is_empty));
    }

    #[test]
    fn dropped_watches_are_forgotten_without_events_too() {
        let watchers = Watchers::default();
        (0..100).for_each(|number| drop(watchers.watch(&format!("/a/{number}"))));
        assert_eq!(watchers.state.lock().queues.keys().collect::<Vec<_>>(), ["/a/99"]);
    }

    #[test]
    fn an_event_reaches_the_watches_of_its_node_and_those_above_once() {
        let watchers = Watchers::default();
        let mut watches = ["/", "/a", "/a/1", "/a/12", "/a/12/b", "/b"].map(|prefix| watchers.watch(prefix));
        watchers.publish(&[created(12), Event::ChildrenChanged { path: "/".into() }]);
        let counts = watches.each_mut().map(|watch| std::iter::from_fn(|| watch.try_next()).count());
        assert_eq!(counts, [2, 1, 0, 1, 0, 0]);
    }
}
