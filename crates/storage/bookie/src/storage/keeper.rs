//! The thread that keeps the folders of a storage informed of each other.
//!
//! Before a ledger is made, all folders must know an id above its own: should the ledger's folder be lost, the others can tell the ledgers
//! that may have been in it from those that are new. Ids are announced ahead, so a new ledger hardly ever waits.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use bookkeeper_proto::BookieError;
use parking_lot::{Condvar, Mutex};

use super::members::{self, Mark, Members};
use super::opening::IDS_AHEAD;
use super::{Detour, Folder, Posted, Posting, Shared};
use crate::Request;

/// Which ledger ids are announced, and the requests that wait for more.
pub(super) struct NewLedgers {
    below: AtomicI64,
    /// A ledger with this id or a higher one makes it worth announcing more; `MAX` while somebody has asked for that.
    nearly: AtomicI64,
    queue: Mutex<Queue>,
    arrived: Condvar,
    queue_bytes: usize,
}

#[derive(Default)]
struct Queue {
    requests: VecDeque<Request>,
    bytes: usize,
    /// Announce ids up to this one.
    wanted: Option<i64>,
    /// A log takes less or more than before.
    must_look: bool,
    is_closed: bool,
}

/// Whether a request waits.
pub(super) enum Waits {
    Yes,
    NoLonger(Request),
    /// It changes nothing, and nobody waits before it.
    Nothing(Request),
    Refused(BookieError, Request),
}

impl NewLedgers {
    pub(super) fn new(below: i64, queue_bytes: usize) -> NewLedgers {
        NewLedgers {
            below: AtomicI64::new(below),
            nearly: AtomicI64::new(nearly(below)),
            queue: Mutex::default(),
            arrived: Condvar::new(),
            queue_bytes,
        }
    }

    /// Every folder knows that there may be ledgers with ids below this one.
    pub(super) fn below(&self) -> i64 {
        self.below.load(Ordering::Acquire)
    }

    /// Lets a request for a ledger that is not announced wait until it is.
    pub(super) fn wait(&self, request: Request) -> Waits {
        let ledger = request.ledger();
        let mut queue = self.queue.lock();
        // The bound rises with the queue locked and empty, so whoever sees it cannot overtake who waited.
        if ledger.0 < self.below() {
            return Waits::NoLonger(request);
        }
        let changes_nothing = matches!(request, Request::Delete { .. } | Request::Force { .. });
        if changes_nothing && queue.requests.iter().all(|waiting| waiting.ledger() != ledger) {
            return Waits::Nothing(request);
        }
        if queue.is_closed {
            return Waits::Refused(BookieError::Gone { ledger }, request);
        }
        let bytes = request.queue_bytes();
        if queue.bytes + bytes > self.queue_bytes && !queue.requests.is_empty() {
            return Waits::Refused(BookieError::TooManyRequests { ledger }, request);
        }
        if ledger.0 == i64::MAX {
            let detail = "the highest possible ledger id cannot be used".into();
            return Waits::Refused(BookieError::BadRequest { ledger, detail }, request);
        }
        queue.bytes += bytes;
        queue.requests.push_back(request);
        queue.wanted = queue.wanted.max(Some(ledger.0));
        self.arrived.notify_one();
        Waits::Yes
    }

    /// A request for this ledger went to its folder: when few announced ids are left, more are announced.
    pub(super) fn passed(&self, ledger: i64) {
        if ledger >= self.nearly.load(Ordering::Relaxed) && self.nearly.swap(i64::MAX, Ordering::Relaxed) <= ledger {
            let mut queue = self.queue.lock();
            queue.wanted = queue.wanted.max(Some(ledger));
            self.arrived.notify_one();
        }
    }

    /// A log has something to tell.
    pub(super) fn look(&self) {
        self.queue.lock().must_look = true;
        self.arrived.notify_one();
    }

    pub(super) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.arrived.notify_one();
    }
}

fn nearly(below: i64) -> i64 {
    below.saturating_sub(IDS_AHEAD / 2)
}

enum Turn {
    Announce(i64),
    Look,
    Measure,
    Stop,
}

/// Runs until the storage is closed; measures the disks at every `interval`.
pub(super) fn run(shared: &Arc<Shared>, mut members: Members, interval: Duration) {
    #[expect(clippy::disallowed_methods, reason = "a shell reads the clock")]
    let mut measure_at = Instant::now() + interval;
    loop {
        match next_turn(&shared.new_ledgers, measure_at) {
            Turn::Announce(wanted) => {
                let is_far = wanted.saturating_add(IDS_AHEAD) > members.ids_below;
                let is_announced = !is_far || announce(shared, &mut members, wanted);
                let_go(shared, members.ids_below, is_announced);
                shared.look();
            }
            Turn::Look => shared.look(),
            Turn::Measure => {
                tell_again(shared, &members);
                shared.measure();
                #[expect(clippy::disallowed_methods, reason = "a shell reads the clock")]
                let now = Instant::now();
                measure_at = now + interval;
            }
            Turn::Stop => break,
        }
    }
}

fn next_turn(new_ledgers: &NewLedgers, measure_at: Instant) -> Turn {
    let mut queue = new_ledgers.queue.lock();
    loop {
        if let Some(wanted) = queue.wanted.take() {
            return Turn::Announce(wanted);
        }
        if queue.is_closed {
            return Turn::Stop;
        }
        if std::mem::take(&mut queue.must_look) {
            return Turn::Look;
        }
        if new_ledgers.arrived.wait_until(&mut queue, measure_at).timed_out() {
            return Turn::Measure;
        }
    }
}

/// How often a list is written before its folder counts as one that cannot be told.
const TRIES: usize = 3;

/// Raises the bound beyond this id in every folder that can still be written. Whether any could.
///
/// A folder that cannot is shut. Should only that one be left at the next start, it would take the newest ledgers of the others for
/// ones that never were; so it is tried several times, and again whenever the disks are looked at.
fn announce(shared: &Shared, members: &mut Members, wanted: i64) -> bool {
    members.ids_below = members.ids_below.max(wanted.saturating_add(IDS_AHEAD));
    members.revision += 1;
    // Every folder must be tried.
    shared.folders.iter().filter(|folder| tell(folder, members)).count() > 0
}

/// Tells those that could not be told before.
fn tell_again(shared: &Shared, members: &Members) {
    for folder in shared.folders.iter().filter(|folder| folder.is_shut.load(Ordering::Relaxed)) {
        tell(folder, members);
    }
}

fn tell(folder: &Folder, members: &Members) -> bool {
    let mark = Mark { own: folder.number, all: members.clone() };
    // After a failed sync the bytes are written anew, so that the next one does not only seem to keep them.
    let mut outcome = members::write(&*folder.disk, &mark);
    for _ in 1..TRIES {
        if outcome.is_err() {
            outcome = members::write(&*folder.disk, &mark);
        }
    }
    match outcome {
        Ok(()) => {
            if folder.is_shut.swap(false, Ordering::Relaxed) {
                tracing::info!(folder = folder.path, "the list of log folders can be written again");
            }
            true
        }
        Err(error) => {
            if !folder.is_shut.swap(true, Ordering::Relaxed) {
                tracing::error!(folder = folder.path, %error, "cannot write the list of log folders: no new ledgers go here");
            }
            false
        }
    }
}

/// Posts the requests that waited, in their order, then lets others pass.
fn let_go(shared: &Shared, below: i64, is_announced: bool) {
    let mut posting = Posting::new(shared);
    {
        let mut queue = shared.new_ledgers.queue.lock();
        queue.bytes = 0;
        let waiting = std::mem::take(&mut queue.requests);
        for request in waiting {
            let ledger = request.ledger();
            if !is_announced {
                let reason = "no log folder can be written".into();
                let refusal = Detour::Refuse(BookieError::ReadOnly { ledger, reason });
                posting.note(Posted::NotTo(refusal, request));
                continue;
            }
            match shared.put(request, below) {
                // It came while others were announced.
                Posted::NotTo(Detour::Announce, request) => {
                    queue.bytes += request.queue_bytes();
                    queue.requests.push_back(request);
                    queue.wanted = queue.wanted.max(Some(ledger.0));
                }
                posted => posting.note(posted),
            }
        }
        if is_announced {
            shared.new_ledgers.below.store(below, Ordering::Release);
            shared.new_ledgers.nearly.store(nearly(below), Ordering::Relaxed);
        }
    }
    posting.finish();
}
