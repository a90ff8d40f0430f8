//! The maintenance thread of a bookie's `Storage`, which announces ledger ids to all log directories and checks disk
//! usage periodically.
//!
//! Before a ledger is created, all directories must have recorded an id above its own in their *members file*
//! (`storage.members`, the list of all log directories); this is called *announcing* the id. If the ledger's directory
//! is lost, the others can then distinguish the ledgers that may have been in it from new ones. Ids are announced in
//! advance, so a new ledger rarely has to wait.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use bookkeeper_proto::BookieError;
use parking_lot::Mutex;
use runtime::{Condvar, clock};

use super::members::{self, Members, MembersFile};
use super::opening::IDS_AHEAD;
use super::{Folder, NotRouted, PostBatch, RoutingResult, Shared};
use crate::Request;

/// The bound of the announced ledger ids, and the requests that wait for it to be raised.
pub(super) struct NewLedgers {
    /// The exclusive upper bound of the announced ids.
    below: AtomicI64,
    /// A ledger with this id or a higher one triggers the next announcement. `MAX` while one has been requested.
    announce_threshold: AtomicI64,
    queue: Mutex<Queue>,
    arrived: Condvar,
    /// The maximum total size of the waiting requests.
    max_queue_bytes: usize,
}

/// The requests that wait for an announcement, and the other work for the maintenance thread.
#[derive(Default)]
struct Queue {
    requests: VecDeque<Request>,
    bytes: usize,
    /// The highest ledger id for which an announcement has been requested.
    wanted: Option<i64>,
    /// Whether a log has started or stopped refusing entries.
    needs_refresh: bool,
    is_closed: bool,
}

/// Whether a request has been queued to wait for an announcement.
pub(super) enum WaitResult {
    Queued,
    AlreadyAnnounced(Request),
    /// The request changes nothing, and no earlier request for its ledger is waiting.
    NoOp(Request),
    Refused(BookieError, Request),
}

impl NewLedgers {
    pub(super) fn new(below: i64, max_queue_bytes: usize) -> NewLedgers {
        NewLedgers {
            below: AtomicI64::new(below),
            announce_threshold: AtomicI64::new(announce_threshold(below)),
            queue: Mutex::default(),
            arrived: Condvar::default(),
            max_queue_bytes,
        }
    }

    /// The bound of the announced ids: every directory has recorded that ledgers with lower ids may exist.
    pub(super) fn below(&self) -> i64 {
        self.below.load(Ordering::Acquire)
    }

    /// Queues a request until its ledger's id has been announced.
    pub(super) fn wait(&self, request: Request) -> WaitResult {
        let ledger = request.ledger();
        let mut queue = self.queue.lock();
        // The bound is raised while the queue is locked and drained, so a request that sees the new bound cannot
        // overtake one that waited.
        if ledger.0 < self.below() {
            return WaitResult::AlreadyAnnounced(request);
        }
        if request.ignores_unknown_ledger() && queue.requests.iter().all(|waiting| waiting.ledger() != ledger) {
            return WaitResult::NoOp(request);
        }
        if queue.is_closed {
            return WaitResult::Refused(BookieError::Gone { ledger }, request);
        }
        let bytes = request.queue_bytes();
        if queue.bytes + bytes > self.max_queue_bytes && !queue.requests.is_empty() {
            return WaitResult::Refused(BookieError::TooManyRequests { ledger }, request);
        }
        if ledger.0 == i64::MAX {
            let detail = "the highest possible ledger id cannot be used".into();
            return WaitResult::Refused(BookieError::BadRequest { ledger, detail }, request);
        }
        queue.bytes += bytes;
        queue.requests.push_back(request);
        queue.wanted = queue.wanted.max(Some(ledger.0));
        self.arrived.notify_one();
        WaitResult::Queued
    }

    /// Records that a request for this ledger was routed. Requests the next announcement when few announced ids are
    /// left.
    pub(super) fn note_routed(&self, ledger: i64) {
        if ledger >= self.announce_threshold.load(Ordering::Relaxed)
            && self.announce_threshold.swap(i64::MAX, Ordering::Relaxed) <= ledger
        {
            let mut queue = self.queue.lock();
            queue.wanted = queue.wanted.max(Some(ledger));
            self.arrived.notify_one();
        }
    }

    /// Asks the maintenance thread to refresh the state, because a log's condition has changed.
    pub(super) fn request_refresh(&self) {
        self.queue.lock().needs_refresh = true;
        self.arrived.notify_one();
    }

    pub(super) fn close(&self) {
        self.queue.lock().is_closed = true;
        self.arrived.notify_one();
    }
}

fn announce_threshold(below: i64) -> i64 {
    below.saturating_sub(IDS_AHEAD / 2)
}

/// What the maintenance thread does next.
enum Task {
    /// Announce the ids up to and beyond this one.
    Announce(i64),
    /// Recompute which adds are accepted, because a log's condition has changed.
    Refresh,
    /// Check disk usage.
    Measure,
    Stop,
}

/// Runs until the storage is closed, and checks disk usage every `interval`.
pub(super) async fn run(shared: &Arc<Shared>, mut members: Members, interval: Duration) {
    let mut measure_at = clock::now() + interval;
    loop {
        match next_task(&shared.new_ledgers, measure_at).await {
            Task::Announce(wanted) => {
                let is_far = wanted.saturating_add(IDS_AHEAD) > members.ids_below;
                let is_announced = !is_far || announce(shared, &mut members, wanted);
                release_waiting(shared, members.ids_below, is_announced);
                shared.refresh_state();
            }
            Task::Refresh => shared.refresh_state(),
            Task::Measure => {
                retry_members_files(shared, &members);
                shared.measure();
                let now = clock::now();
                measure_at = now + interval;
            }
            Task::Stop => break,
        }
    }
}

#[expect(clippy::await_holding_lock, reason = "the wait unlocks the mutex")]
async fn next_task(new_ledgers: &NewLedgers, measure_at: Instant) -> Task {
    let mut queue = new_ledgers.queue.lock();
    loop {
        if let Some(wanted) = queue.wanted.take() {
            return Task::Announce(wanted);
        }
        if queue.is_closed {
            return Task::Stop;
        }
        if std::mem::take(&mut queue.needs_refresh) {
            return Task::Refresh;
        }
        let is_due;
        (queue, is_due) = new_ledgers.arrived.wait(queue, Some(measure_at)).await;
        if is_due {
            return Task::Measure;
        }
    }
}

/// The number of attempts to write a members file before its directory counts as unwritable.
const TRIES: usize = 3;

/// Raises the bound above `wanted` in every directory that can still be written. Returns whether any could be.
///
/// A directory that cannot be written gets no new ledgers. If it were the only one left at the next start, it would
/// treat the newest ledgers of the other directories as never having existed. The write is therefore attempted several
/// times, and again at every disk check.
fn announce(shared: &Shared, members: &mut Members, wanted: i64) -> bool {
    members.ids_below = members.ids_below.max(wanted.saturating_add(IDS_AHEAD));
    members.revision += 1;
    // `count` rather than `any`, because every directory must be tried.
    shared.folders.iter().filter(|folder| write_members_file(folder, members)).count() > 0
}

/// Retries the members files that could not be written before.
fn retry_members_files(shared: &Shared, members: &Members) {
    for folder in shared.folders.iter().filter(|folder| folder.refuses_new_ledgers.load(Ordering::Relaxed)) {
        write_members_file(folder, members);
    }
}

fn write_members_file(folder: &Folder, members: &Members) -> bool {
    let content = MembersFile { own: folder.number, all: members.clone() };
    // After a failed fsync the bytes are written again, because a second fsync alone could succeed without persisting
    // them.
    let mut outcome = members::write(&*folder.disk, &content);
    for _ in 1..TRIES {
        if outcome.is_err() {
            outcome = members::write(&*folder.disk, &content);
        }
    }
    match outcome {
        Ok(()) => {
            if folder.refuses_new_ledgers.swap(false, Ordering::Relaxed) {
                tracing::info!(
                    folder = folder.path,
                    "the list of log directories (storage.members) can be written again"
                );
            }
            true
        }
        Err(error) => {
            if !folder.refuses_new_ledgers.swap(true, Ordering::Relaxed) {
                tracing::error!(folder = folder.path, %error, "cannot write the list of log directories (storage.members): no new ledgers are placed in this directory");
            }
            false
        }
    }
}

/// Posts the waiting requests in order, and only then raises the bound for other requests.
fn release_waiting(shared: &Shared, below: i64, is_announced: bool) {
    let mut posting = PostBatch::new(shared);
    {
        let mut queue = shared.new_ledgers.queue.lock();
        queue.bytes = 0;
        let waiting = std::mem::take(&mut queue.requests);
        for request in waiting {
            let ledger = request.ledger();
            if !is_announced {
                let reason = "no log directory is writable".into();
                let refusal = NotRouted::Refuse(BookieError::ReadOnly { ledger, reason });
                posting.note(RoutingResult::NotQueued(refusal, request));
                continue;
            }
            match shared.put(request, below) {
                // This request arrived during the announcement and needs another one.
                RoutingResult::NotQueued(NotRouted::Announce, request) => {
                    queue.bytes += request.queue_bytes();
                    queue.requests.push_back(request);
                    queue.wanted = queue.wanted.max(Some(ledger.0));
                }
                posted => posting.note(posted),
            }
        }
        if is_announced {
            shared.new_ledgers.below.store(below, Ordering::Release);
            shared.new_ledgers.announce_threshold.store(announce_threshold(below), Ordering::Relaxed);
        }
    }
    posting.finish();
}
