//! Runs the log's state machine: normally on the log thread, or for one *inline* commit on a caller's thread that
//! borrows the log.
//!
//! The log thread lends the log only while it sleeps after a commit, until it is time to write the end marker (an empty
//! commit that proves that the last one was durable). The disk has therefore responded a moment ago, and other pending
//! work is delayed no longer than that.
//!
//! Invariant: only the thread that currently owns the log takes requests from the queue, so requests are committed in
//! the order in which they were posted.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;
use runtime::clock;

use super::gathering::Gathering;
use super::load::{FastCommitStreak, IdleDetector, LoadForecast, WriteRate};
use super::pace::CommitPace;
use super::queue::{Batch, EarlyAnswer, Queue, QueueState};
use crate::commit_stats::micros;
use crate::histogram::Histogram;
use crate::state_machine::Join;
use crate::stats::Counters;
use crate::{BookieReader, BookieStateMachine, NextTick, Request};

/// The interval for retrying a full or failing disk, and for work that was deferred while the log was busy.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// How long the log must be idle before the end marker is written. Under steady load no marker is needed, and commits
/// would have to wait for it.
const END_MARKER_DELAY: Duration = Duration::from_millis(25);
/// The limits of an inline commit. Beyond them, the caller is better off preparing the next commit while the log thread
/// writes this one.
const MAX_INLINE_REQUESTS: usize = 32;
const MAX_INLINE_BYTES: usize = 64 << 10;

/// Gives the first operation a thread of its own, or runs it last if none can be started. This happens once for megabytes
/// of writes, so the thread is not kept.
const ON_TWO_THREADS: Join = |first, second| {
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("bookie-log".to_owned()).spawn_scoped(scope, first);
        let second = second();
        match thread {
            Ok(thread) => [thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), second],
            Err(_) => [first(), second],
        }
    })
};

/// Which thread owns the log, as recorded in the queue.
pub(super) enum LogOwnership {
    /// The log thread owns the log.
    None,
    /// The log thread is asleep, and a caller may borrow the log.
    Offered(Box<Log>),
    /// A caller has borrowed the log.
    Taken,
    /// A caller has borrowed the log, and the log thread is waiting for it.
    Recalled,
    /// The thread that owned the log has panicked.
    Lost,
}

/// The state machine, together with the timers and load estimates that schedule its deferred work.
pub(super) struct Log {
    state_machine: BookieStateMachine,
    reader: BookieReader,
    /// When the state machine's deferred work (`tick`) should run next.
    next_tick: NextTick,
    /// When the last retry of a read-only log ran.
    retried_at: Instant,
    /// When the last commit ended.
    committed_at: Instant,
    write_rate: WriteRate,
    idle_detector: IdleDetector,
    fast_commits: FastCommitStreak,
    pace: CommitPace,
    gathering: Gathering,
}

/// The log thread.
#[expect(clippy::await_holding_lock, reason = "the wait unlocks the mutex")]
pub(super) async fn run(mut log: Box<Log>, queue: &Queue) {
    let reader = log.reader.clone();
    let _guard = PanicGuard { queue, reader: &reader };
    loop {
        log.run_timers();
        let mut waiting = queue.lock();
        waiting.turn += 1;
        let held_until = waiting.release_if_due();
        Counters::set(&reader.shared.counters.queue_bytes, waiting.bytes as u64);
        Counters::set(&reader.shared.counters.queue_requests, waiting.requests.len() as u64);
        if let Some(until) = log.paced_until(&waiting) {
            // The thread does not count as idle, so the requests that join this commit wake nobody.
            drop(queue.arrived.wait(waiting, Some(until)).await);
        } else if !waiting.requests.is_empty() {
            // The requests that arrived during the last commit form the next one. Commits therefore grow with the load,
            // and no request is delayed when the load is low.
            let batch = log.take(&mut waiting);
            drop(waiting);
            log.commit_most(batch, queue);
        } else if waiting.is_closed {
            drop(waiting);
            return log.state_machine.mark_end();
        } else if std::mem::take(&mut waiting.wants_tick) || log.next_tick == NextTick::Soon {
            drop(waiting);
            log.next_tick = log.state_machine.tick();
        } else if !log.state_machine.wants_end_marked() {
            waiting.is_idle = true;
            let retry_at = (log.next_tick != NextTick::None).then(|| clock::now() + RETRY_INTERVAL);
            let (mut waiting, is_due) = queue.arrived.wait(waiting, held_until.or(retry_at)).await;
            waiting.wants_tick |= is_due;
            waiting.is_idle = false;
        } else if clock::now() < log.committed_at + END_MARKER_DELAY {
            let Some(back) = lend(queue, waiting, log, held_until).await else { return };
            log = back;
        } else {
            drop(waiting);
            log.state_machine.mark_end();
        }
    }
}

/// Offers the log to callers and sleeps until there is work, or the end marker or held adds may be due. Returns `None` if
/// a borrower panicked.
#[expect(clippy::await_holding_lock, reason = "the wait unlocks the mutex")]
async fn lend(
    queue: &Queue,
    mut waiting: MutexGuard<'_, QueueState>,
    log: Box<Log>,
    held_until: Option<Instant>,
) -> Option<Box<Log>> {
    let marker_due = log.committed_at + END_MARKER_DELAY;
    let until = held_until.map_or(marker_due, |due| due.min(marker_due));
    (waiting.log_ownership, waiting.is_idle) = (LogOwnership::Offered(log), true);
    (waiting, _) = queue.arrived.wait(waiting, Some(until)).await;
    waiting.is_idle = false;
    loop {
        match std::mem::replace(&mut waiting.log_ownership, LogOwnership::None) {
            LogOwnership::Offered(log) => return Some(log),
            LogOwnership::Taken | LogOwnership::Recalled => waiting.log_ownership = LogOwnership::Recalled,
            LogOwnership::Lost | LogOwnership::None => return None,
        }
        (waiting, _) = queue.arrived.wait(waiting, None).await;
    }
}

/// Commits the adds on this thread if the log can be borrowed for them, and posts them otherwise.
pub(super) fn post_or_commit(queue: &Queue, adds: impl Iterator<Item = Request>) {
    let mut waiting = queue.lock();
    // If this is false, the log thread has been woken for other requests, which may be of any kind.
    let is_alone = waiting.is_idle && !waiting.has_work();
    let answers = waiting.push(adds);
    match std::mem::replace(&mut waiting.log_ownership, LogOwnership::Taken) {
        LogOwnership::Offered(mut log) if is_alone && log.can_commit_inline(&waiting) => {
            // Requests posted meanwhile must not wake the log thread, which could only wait for the log.
            waiting.is_idle = false;
            waiting.turn += 1;
            let (batch, reader) = (log.take(&mut waiting), log.reader.clone());
            MutexGuard::unlocked(&mut waiting, || {
                let _guard = PanicGuard { queue, reader: &reader };
                log.commit(batch, BookieStateMachine::commit_only);
            });
            let is_recalled = matches!(
                std::mem::replace(&mut waiting.log_ownership, LogOwnership::Offered(log)),
                LogOwnership::Recalled
            );
            waiting.is_idle = true;
            if is_recalled || waiting.has_work() {
                queue.wake(&mut waiting);
            }
        }
        loan => {
            waiting.log_ownership = loan;
            queue.wake_for_work(&mut waiting);
        }
    }
    drop(waiting);
    EarlyAnswer::send_all(answers);
}

impl Log {
    pub(super) fn new(mut state_machine: BookieStateMachine) -> Log {
        let started = clock::now();
        state_machine.clock = Some(Box::new(clock::since_start));
        state_machine.join = ON_TWO_THREADS;
        Log {
            reader: state_machine.reader(),
            gathering: Gathering::new(started, state_machine.shared.config.max_group_wait),
            state_machine,
            next_tick: NextTick::Later,
            retried_at: started,
            committed_at: started,
            write_rate: WriteRate::new(started),
            idle_detector: IdleDetector::new(started),
            fast_commits: FastCommitStreak::default(),
            pace: CommitPace::new(started),
        }
    }

    /// Commits a request before the log thread runs.
    pub(super) fn commit_first(&mut self, queue: &Queue, request: Request) {
        queue.post([request]);
        let batch = self.take(&mut queue.lock());
        self.commit(batch, |state_machine, requests| state_machine.commit(requests));
    }

    fn run_timers(&mut self) {
        let now = clock::now();
        if self.next_tick == NextTick::Soon && !self.write_rate.is_quiet(now) {
            self.next_tick = NextTick::Later;
        }
        match self.idle_detector.check(now) {
            Some(LoadForecast::Idle) => self.state_machine.release_idle_resources(),
            Some(LoadForecast::Bytes(bytes)) => self.state_machine.set_expected_bytes(bytes),
            None => {}
        }
        if self.next_tick == NextTick::None && !self.idle_detector.is_idle {
            self.next_tick = NextTick::Later;
        }
        // Clients that keep retrying must not prevent a full disk from being checked again.
        if self.state_machine.is_read_only() && now.duration_since(self.retried_at) >= RETRY_INTERVAL {
            self.next_tick = self.state_machine.tick();
            self.retried_at = now;
        }
    }

    /// Whether the queued adds are expected to need only one small write and one fast fsync.
    fn can_commit_inline(&self, waiting: &QueueState) -> bool {
        self.reader.shared.config.allow_inline_commits
            && (1..=MAX_INLINE_REQUESTS).contains(&waiting.requests.len())
            && waiting.bytes <= MAX_INLINE_BYTES
            && self.fast_commits.is_fast()
            && self.paced_until(waiting).is_none()
            && self.state_machine.fits_in_one_commit(&waiting.requests)
    }

    /// Returns until when the queued requests wait for others, because the disk allows few operations, or they would be
    /// mostly padding.
    fn paced_until(&self, waiting: &QueueState) -> Option<Instant> {
        let is_small = !waiting.requests.is_empty() && waiting.bytes <= MAX_INLINE_BYTES;
        let gathered_at = self.gathering.next_at(content_bytes(waiting.bytes, waiting.requests.len()));
        self.pace.next_at().max(gathered_at).filter(|at| is_small && clock::now() < *at)
    }

    /// Takes at most one commit's worth of requests.
    fn take(&self, waiting: &mut QueueState) -> Batch {
        self.reader.shared.commits.queue_requests.record(waiting.requests.len() as u64, 1);
        waiting.take(self.state_machine.commit_limit.bytes())
    }

    fn commit_most(&mut self, batch: Batch, queue: &Queue) {
        self.commit(batch, |state_machine, requests| {
            let left = state_machine.commit_most(requests);
            if !left.is_empty() {
                queue.lock().put_back(left, &mut state_machine.arrivals);
            }
        });
    }

    fn commit(&mut self, batch: Batch, commit: impl FnOnce(&mut BookieStateMachine, VecDeque<Request>)) {
        let (times, began) = (&self.reader.shared.commits, clock::now());
        self.write_rate.note(batch.bytes as u64);
        self.idle_detector.note(batch.bytes as u64, began);
        self.state_machine.arrivals = batch.arrivals;
        let requests = batch.requests.len();
        commit(&mut self.state_machine, batch.requests);
        self.committed_at = clock::now();
        record(&self.state_machine.arrivals, began, &times.queue_us);
        record(&std::mem::take(&mut self.state_machine.arrivals), self.committed_at, &times.answer_us);
        let took = self.committed_at - began;
        self.fast_commits.note(took);
        self.pace.on_commit(began, took, requests);
        self.gathering.on_commit(began, requests as u32, content_bytes(batch.bytes, requests));
        self.next_tick = if self.state_machine.wants_tick_soon() { NextTick::Soon } else { NextTick::Later };
    }
}

/// A guard that fails all queued and future requests if the thread that owns the log panics.
struct PanicGuard<'a> {
    queue: &'a Queue,
    reader: &'a BookieReader,
}

impl Drop for PanicGuard<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }
        tracing::error!("the log thread panicked: the bookie accepts no more requests until it is restarted");
        Counters::set(&self.reader.shared.counters.read_only, 1);
        self.queue.abandon();
        self.reader.shared.gate.set_log_refusal(Some("the log thread panicked".into()));
    }
}

fn content_bytes(queue_bytes: usize, requests: usize) -> usize {
    queue_bytes.saturating_sub(requests * Request::OVERHEAD_BYTES)
}

/// Records the time since each request arrived.
fn record(arrivals: &[(Instant, u64)], now: Instant, histogram: &Histogram) {
    for (came, requests) in arrivals {
        histogram.record(micros(now.duration_since(*came)), *requests);
    }
}

#[cfg(test)]
mod tests;
