//! The memory that published messages may hold between the socket and their durable commit, for the whole process.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

/// Counts the bytes of messages that were read and are not yet answered.
///
/// Small frames are charged after they were read (they are in memory already), and reading stops at the soft limit.
/// A large frame is charged piece by piece, as its bytes arrive: were it charged as a whole when it begins, peers that
/// announce large frames and send nothing would use up the budget without using memory. Many half-read frames could use it
/// up, too, and none could ever be completed; so the room between the soft and the hard limit, enough for the largest
/// frame, belongs to one frame at a time, and a flood of small ones cannot starve it.
#[derive(Debug)]
pub struct PublishBudget {
    soft_limit: usize,
    hard_limit: usize,
    used: AtomicUsize,
    /// The connection whose large frame may go beyond the soft limit; [`NOBODY`] if none does.
    completing: AtomicU64,
    /// Whether `waiters` may hold someone: spares the releasing side the lock.
    contended: AtomicBool,
    waiters: Mutex<Vec<Waker>>,
}

/// No connection has this id.
const NOBODY: u64 = u64::MAX;

impl PublishBudget {
    /// `limit_bytes`: `None` for no limit. `largest_frame`: the largest frame a connection may send, in bytes.
    pub fn new(limit_bytes: Option<usize>, largest_frame: usize) -> Self {
        let limit = limit_bytes.unwrap_or(usize::MAX);
        let soft_limit = limit - largest_frame.min(limit / 2);
        Self {
            soft_limit,
            // The largest frame can be completed whatever others hold, even if the limit is smaller than two of them.
            hard_limit: soft_limit.saturating_add(largest_frame),
            used: AtomicUsize::new(0),
            completing: AtomicU64::new(NOBODY),
            contended: AtomicBool::new(false),
            waiters: Mutex::new(Vec::new()),
        }
    }

    pub fn used_bytes(&self) -> usize {
        self.used.load(SeqCst)
    }

    /// Charges what is in memory already.
    pub(super) fn charge(&self, bytes: usize) {
        self.used.fetch_add(bytes, SeqCst);
    }

    /// Returns what was charged.
    pub(super) fn release(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        self.used.fetch_sub(bytes, SeqCst);
        self.wake_waiters();
    }

    /// Returns what a connection acquired for a large frame that is complete, or will never be.
    pub(super) fn release_frame(&self, connection: u64, bytes: usize) {
        // Both before anybody is woken.
        let had_place = self.completing.compare_exchange(connection, NOBODY, SeqCst, SeqCst).is_ok();
        self.used.fetch_sub(bytes, SeqCst);
        if bytes > 0 || had_place {
            self.wake_waiters();
        }
    }

    /// Whether somebody has had to wait for memory since some was last released.
    pub(super) fn is_contended(&self) -> bool {
        self.contended.load(SeqCst)
    }

    fn wake_waiters(&self) {
        // A waiter first raises the flag and then looks at the counts; here it is the other way round. So either it sees
        // the new ones, or the flag is seen here.
        if self.contended.load(SeqCst) {
            let waiters = {
                let mut waiters = self.waiters.lock();
                self.contended.store(false, SeqCst);
                std::mem::take(&mut *waiters)
            };
            waiters.into_iter().for_each(Waker::wake);
        }
    }

    /// Ready when small frames may be read.
    pub(super) fn poll_open(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_when(cx, |budget| budget.used_bytes() < budget.soft_limit)
    }

    /// Ready when `bytes` more were acquired for the large frame that a connection is reading. A connection has one such
    /// frame at a time and gives everything back with [`Self::release_frame`].
    pub(super) fn poll_acquire(&self, connection: u64, bytes: usize, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_when(cx, |budget| {
            let take = |limit: usize| {
                let within = |used: usize| used.checked_add(bytes).filter(|after| *after <= limit);
                budget.used.fetch_update(SeqCst, SeqCst, within).is_ok()
            };
            if take(budget.soft_limit) {
                return true;
            }
            // Whoever got the place keeps it while it waits: what is published is soon durable, and then it goes on.
            let place = budget.completing.compare_exchange(NOBODY, connection, SeqCst, SeqCst);
            let has_place = place.is_ok() || place == Err(connection);
            has_place && take(budget.hard_limit)
        })
    }

    fn poll_when(&self, cx: &mut Context<'_>, mut attempt: impl FnMut(&Self) -> bool) -> Poll<()> {
        if attempt(self) {
            return Poll::Ready(());
        }
        let mut waiters = self.waiters.lock();
        self.contended.store(true, SeqCst);
        if attempt(self) {
            return Poll::Ready(());
        }
        if !waiters.iter().any(|waker| waker.will_wake(cx.waker())) {
            waiters.push(cx.waker().clone());
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::task::{Wake, Waker};

    use super::*;

    #[derive(Default)]
    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn small_frames_leave_room_for_a_large_one() {
        let woken = Arc::new(Counter::default());
        let waker = Waker::from(Arc::clone(&woken));
        let cx = &mut Context::from_waker(&waker);
        let budget = PublishBudget::new(Some(100), 30);

        budget.charge(69);
        assert!(budget.poll_open(cx).is_ready());
        budget.charge(1);
        assert!(budget.poll_open(cx).is_pending());
        assert!(budget.poll_open(cx).is_pending()); // Registered once.
        assert!(budget.poll_acquire(1, 30, cx).is_ready());
        assert!(budget.poll_acquire(1, 1, cx).is_pending());
        assert_eq!(budget.used_bytes(), 100);

        budget.release_frame(1, 30);
        assert_eq!(woken.0.load(SeqCst), 1);
        budget.release(1);
        assert_eq!(woken.0.load(SeqCst), 1); // Nobody waits any more.
        assert!(budget.poll_open(cx).is_ready());
    }

    #[test]
    fn half_read_frames_never_keep_each_other_from_being_completed() {
        let cx = &mut Context::from_waker(Waker::noop());
        for limit in [100, 40] {
            // Ten frames of 30 bytes arrive in pieces of ten.
            let budget = PublishBudget::new(Some(limit), 30);
            let mut held = [0; 10];
            let mut completed = 0;
            while completed < held.len() {
                let before = (held, completed);
                for (connection, held) in held.iter_mut().enumerate().filter(|(_, held)| **held < 30) {
                    if budget.poll_acquire(connection as u64, 10, cx).is_ready() {
                        *held += 10;
                    }
                    assert!(budget.used_bytes() <= limit.max(50));
                    if *held == 30 {
                        budget.release_frame(connection as u64, 30);
                        completed += 1;
                    }
                }
                assert_ne!((held, completed), before, "limit {limit}: nobody goes on");
            }
            assert_eq!(budget.used_bytes(), 0);
        }
    }

    #[test]
    fn whoever_completes_a_frame_waits_for_what_is_published() {
        let cx = &mut Context::from_waker(Waker::noop());
        let budget = PublishBudget::new(Some(100), 30);
        budget.charge(80);
        assert!(budget.poll_acquire(1, 25, cx).is_pending());
        budget.release(5);
        // It came first, so the place is not taken from it.
        assert!(budget.poll_acquire(2, 20, cx).is_pending());
        assert!(budget.poll_acquire(1, 25, cx).is_ready());
        budget.release_frame(1, 25);
        assert!(budget.poll_acquire(2, 20, cx).is_ready());
    }
}
