//! What a view knows, and the state of its contact with the servers.

use std::task::{Context, Poll, Waker};

use runtime::clock::session_time;
use tokio::time::Instant;

use super::lease::Lease;
use super::subtree::{Read, Subtree};
use super::{Remember, Trust};
use crate::watch::Watchers;
use crate::{Session, Watch};

/// An overflow would make all users of a subtree read everything again, so its queue holds the deletion of a large part.
const QUEUED_EVENTS: usize = 1 << 18;

pub(super) struct Memory {
    pub(super) subtrees: Vec<Followed>,
    max_bytes: usize,
    pub(super) lease: Lease,
    /// The path of a read that was not answered in time. The background task repeats it.
    pub(super) unanswered: Option<String>,
    /// The session when it was last looked at.
    pub(super) session: Session,
    pub(super) contact: Contact,
}

pub(super) struct Followed {
    pub(super) subtree: Subtree,
    watch: Watch,
    /// The watches of the view's users. They get an event when the subtree has it, so that whoever starts a watch and then
    /// reads from the view misses nothing.
    pub(super) watchers: Watchers,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Contact {
    Steady,
    /// The session was interrupted, and no read has succeeded since.
    Interrupted,
    /// Other processes may lack their ephemeral nodes until this time.
    Rejoining(Instant),
}

impl Followed {
    pub(super) fn new(root: &str, remember: Remember, watch: Watch, view_bytes: usize) -> Followed {
        watch.set_capacity(QUEUED_EVENTS);
        // Clients can ask for any number of names.
        let max_bytes = if remember.all { view_bytes } else { view_bytes / 8 };
        Followed { subtree: Subtree::new(root, remember, max_bytes), watch, watchers: Watchers::default() }
    }
}

impl Memory {
    pub(super) fn new(subtrees: Vec<Followed>, max_bytes: usize, session: Session) -> Memory {
        Memory { subtrees, max_bytes, lease: Lease::default(), unanswered: None, session, contact: Contact::Steady }
    }

    pub(super) fn is_rejoining(&self) -> bool {
        self.contact != Contact::Steady
    }

    /// Around an outage, the other brokers may not know this one, and so announce nothing to it.
    pub(super) fn is_current(&self, trust: Trust) -> bool {
        !self.is_rejoining() && self.lease.is_current(trust, session_time())
    }

    pub(super) fn bytes(&self) -> usize {
        self.subtrees.iter().map(|followed| followed.subtree.bytes()).sum()
    }

    /// Returns whether the session has changed.
    pub(super) fn note_session(&mut self, session: Session) -> bool {
        let has_changed = std::mem::replace(&mut self.session, session) != session;
        if has_changed {
            self.contact = Contact::Interrupted;
            self.unanswered.get_or_insert_with(|| "/".to_owned());
        }
        has_changed
    }

    /// Returns a subtree that is about to change. If all of them have outgrown their memory, the largest one gives way.
    pub(super) fn growing(&mut self, index: usize) -> &mut Subtree {
        while self.bytes() > self.max_bytes {
            let subtrees = self.subtrees.iter_mut().map(|followed| &mut followed.subtree);
            subtrees.max_by_key(|subtree| subtree.bytes()).into_iter().for_each(Subtree::evict_last);
        }
        &mut self.subtrees[index].subtree
    }

    /// Takes in the events of a subtree that have arrived, and returns whether there were any. The next one wakes `waker`.
    pub(super) fn take_events(&mut self, index: usize, waker: Option<&Waker>) -> bool {
        let (is_rejoining, mut has_events) = (self.is_rejoining(), false);
        loop {
            let Followed { watch, watchers, .. } = &mut self.subtrees[index];
            let next = match waker {
                Some(waker) => watch.poll_next(&mut Context::from_waker(waker)),
                None => watch.try_next().map_or(Poll::Pending, |event| Poll::Ready(Some(event))),
            };
            match next {
                Poll::Ready(Some(event)) => {
                    watchers.publish(std::slice::from_ref(&event));
                    self.growing(index).on_event(&event, is_rejoining);
                    has_events = true;
                }
                Poll::Ready(None) => {
                    watchers.close();
                    return has_events;
                }
                Poll::Pending => return has_events,
            }
        }
    }

    pub(super) fn next_reads(&mut self) -> Option<Vec<Read>> {
        if matches!(self.contact, Contact::Rejoining(end) if end <= Instant::now()) {
            self.contact = Contact::Steady;
            self.subtrees.iter_mut().for_each(|followed| followed.subtree.end_rejoining());
        }
        self.subtrees.iter().find_map(|followed| followed.subtree.next_reads())
    }
}
