//! The bounded queue in front of the log.

use std::collections::VecDeque;
use std::time::Instant;

use bookkeeper_proto::BookieError;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::log::Loan;
use crate::{BookieConfig, Request};

pub(super) struct Queue {
    waiting: Mutex<Waiting>,
    /// Only the log thread waits for it.
    pub(super) arrived: Condvar,
}

pub(super) struct Waiting {
    pub(super) requests: VecDeque<Request>,
    /// When they came, with the number of those that came together.
    arrivals: VecDeque<(Instant, u64)>,
    pub(super) bytes: usize,
    max_requests: usize,
    max_bytes: usize,
    pub(super) is_closed: bool,
    /// Whether the log thread sleeps and must be woken.
    pub(super) is_idle: bool,
    /// Whether the log is to tick although nothing was posted.
    pub(super) wants_tick: bool,
    pub(super) loan: Loan,
}

/// Requests that have left the queue together.
#[derive(Default)]
pub(super) struct Batch {
    pub(super) requests: VecDeque<Request>,
    /// As [`Waiting::arrivals`].
    pub(super) arrivals: Vec<(Instant, u64)>,
    pub(super) bytes: usize,
}

impl Queue {
    pub(super) fn new(config: &BookieConfig) -> Queue {
        let waiting = Waiting {
            requests: VecDeque::new(),
            arrivals: VecDeque::new(),
            bytes: 0,
            max_requests: config.queue_requests,
            max_bytes: config.queue_bytes,
            is_closed: false,
            is_idle: false,
            wants_tick: false,
            loan: Loan::None,
        };
        Queue { waiting: Mutex::new(waiting), arrived: Condvar::new() }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    /// With one wake-up. What is refused is answered at once.
    pub(super) fn post(&self, requests: impl IntoIterator<Item = Request>) {
        let mut waiting = self.lock();
        let refused = waiting.push(requests);
        self.wake(&mut waiting);
        drop(waiting);
        refused.into_iter().for_each(Refused::answer);
    }

    /// The log thread looks what there is to do.
    pub(super) fn tick(&self) {
        let mut waiting = self.lock();
        waiting.wants_tick = true;
        self.wake(&mut waiting);
    }

    pub(super) fn close(&self) {
        let mut waiting = self.lock();
        waiting.is_closed = true;
        self.wake(&mut waiting);
    }

    /// Closes it, and answers what waits: nobody will take it.
    pub(super) fn abandon(&self) {
        let mut waiting = self.lock();
        waiting.is_closed = true;
        waiting.loan = Loan::Lost;
        let left = waiting.take(usize::MAX);
        self.arrived.notify_one();
        drop(waiting);
        left.requests.into_iter().for_each(|request| Refused { request, why: Refusal::Closed }.answer());
    }

    pub(super) fn wake(&self, waiting: &mut Waiting) {
        if std::mem::take(&mut waiting.is_idle) {
            self.arrived.notify_one();
        }
    }
}

impl Waiting {
    /// Returns those that are refused.
    pub(super) fn push(&mut self, requests: impl IntoIterator<Item = Request>) -> Vec<Refused> {
        let before = self.requests.len();
        let refused = requests.into_iter().filter_map(|request| self.enqueue(request)).collect();
        let came = (self.requests.len() - before) as u64;
        if came > 0 {
            #[expect(clippy::disallowed_methods, reason = "the shell reads the clock")]
            self.arrivals.push_back((Instant::now(), came));
        }
        refused
    }

    fn enqueue(&mut self, request: Request) -> Option<Refused> {
        let bytes = request.queue_bytes();
        if self.is_closed {
            return Some(Refused { request, why: Refusal::Closed });
        }
        // An empty queue takes anything, so that no size of entry is refused for ever.
        let is_full = self.requests.len() >= self.max_requests
            || (self.bytes + bytes > self.max_bytes && !self.requests.is_empty());
        if is_full && matches!(request, Request::Add { .. }) {
            return Some(Refused { request, why: Refusal::Full });
        }
        self.bytes += bytes;
        self.requests.push_back(request);
        None
    }

    /// The oldest requests, until they have so many bytes.
    pub(super) fn take(&mut self, bytes: usize) -> Batch {
        let mut batch = Batch::default();
        let is_wanted = |request: &&Request| {
            let is_wanted = batch.bytes < bytes.max(1);
            batch.bytes += if is_wanted { request.queue_bytes() } else { 0 };
            is_wanted
        };
        let count = self.requests.iter().take_while(is_wanted).count();
        batch.requests = self.requests.drain(..count).collect();
        self.bytes -= batch.bytes;
        let mut left = count as u64;
        while left > 0
            && let Some((came, together)) = self.arrivals.front_mut()
        {
            let of_these = left.min(*together);
            batch.arrivals.push((*came, of_these));
            left -= of_these;
            *together -= of_these;
            if *together == 0 {
                self.arrivals.pop_front();
            }
        }
        batch
    }

    /// Whether the log thread has a reason to get up.
    pub(super) fn has_work(&self) -> bool {
        !self.requests.is_empty() || self.is_closed || self.wants_tick
    }
}

/// A request that did not get into the queue.
pub(crate) struct Refused {
    request: Request,
    why: Refusal,
}

enum Refusal {
    Full,
    /// Nothing of it was done, but the caller may not know that of requests posted before.
    Closed,
}

impl Refused {
    /// Calls back; not to be done with a lock held.
    pub(crate) fn answer(self) {
        let ledger = self.request.ledger();
        self.request.fail(match self.why {
            Refusal::Full => BookieError::TooManyRequests { ledger },
            Refusal::Closed => BookieError::Gone { ledger },
        });
    }
}
