//! Limits on memory and on requests in progress, shared by all connections.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::SeqCst};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use runtime::{Condvar, clock};

use super::reads::Urgency;

/// A value that is never a connection id.
const NO_CONNECTION: u64 = 0;

/// A counter with a limit. Resources that are already in use are always charged; a caller that wants more waits for
/// capacity.
///
/// The pieces of large frames are charged before they are read. Many half-read frames could use up the whole budget so
/// that none ever completes. One frame at a time may therefore exceed the limit, by up to the maximum frame size. If
/// completed frames have used up that margin, the frame waits until some of them are released.
#[derive(Debug)]
pub(super) struct Budget {
    limit: usize,
    /// The limit for the one frame that may exceed `limit`.
    hard_limit: usize,
    used: AtomicUsize,
    /// The connection whose large frame may go beyond the limit.
    overdraft_holder: AtomicU64,
    /// Whether there may be waiters. If not, releasing does not take the lock.
    is_contended: AtomicBool,
    waiters: Mutex<Vec<Waker>>,
    freed: Condvar,
}

impl Budget {
    /// With `None`, usage is counted but not limited.
    pub(super) fn new(limit: Option<usize>) -> Budget {
        Budget::with_frames(limit.unwrap_or(usize::MAX), 0)
    }

    /// `largest_frame` is the maximum size of the frames charged by [`Budget::poll_frame`].
    pub(super) fn with_frames(limit: usize, largest_frame: usize) -> Budget {
        Budget {
            limit,
            hard_limit: limit.saturating_add(largest_frame),
            used: AtomicUsize::new(0),
            overdraft_holder: AtomicU64::new(NO_CONNECTION),
            is_contended: AtomicBool::new(false),
            waiters: Mutex::default(),
            freed: Condvar::default(),
        }
    }

    pub(super) fn used(&self) -> usize {
        self.used.load(SeqCst)
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.has_capacity_after(0)
    }

    /// Whether capacity is left after the current charges plus `uncharged`.
    pub(super) fn has_capacity_after(&self, uncharged: usize) -> bool {
        self.used().saturating_add(uncharged) < self.limit
    }

    /// Urgent reads may use twice the limit, so that they never wait for clients that do not read their responses.
    pub(super) fn has_capacity_for(&self, urgency: Urgency) -> bool {
        match urgency {
            Urgency::Ordinary => self.has_capacity(),
            Urgency::Urgent => self.used() / 2 < self.limit,
        }
    }

    /// Whether a caller has waited for capacity since the last wake-up.
    pub(super) fn is_contended(&self) -> bool {
        self.is_contended.load(SeqCst)
    }

    pub(super) fn charge(&self, amount: usize) {
        if amount > 0 {
            self.used.fetch_add(amount, SeqCst);
        }
    }

    pub(super) fn release(&self, amount: usize) {
        if amount > 0 {
            let used = self.used.fetch_sub(amount, SeqCst);
            // Connections release their share when they are dropped, and a second panic would abort the process.
            assert!(amount <= used || std::thread::panicking(), "{amount} released, but only {used} charged");
            if self.used() < self.hard_limit {
                self.wake();
            }
        }
    }

    /// Ready if there is capacity. Otherwise the task is woken when there may be.
    pub(super) fn poll_capacity(&self, cx: &mut Context<'_>) -> Poll<()> {
        if self.has_capacity() {
            return Poll::Ready(());
        }
        self.register(cx);
        // Check again: capacity released before the registration did not wake this task.
        if self.has_capacity() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Charges the next piece of the large frame of `connection`, as soon as that is allowed.
    pub(super) fn poll_frame(&self, connection: u64, amount: usize, cx: &mut Context<'_>) -> Poll<()> {
        if self.try_frame(connection, amount) {
            return Poll::Ready(());
        }
        self.register(cx);
        if self.try_frame(connection, amount) { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Releases the charge of a frame that is complete or abandoned.
    pub(super) fn release_frame(&self, connection: u64, amount: usize) {
        let had_overdraft = self.overdraft_holder.compare_exchange(connection, NO_CONNECTION, SeqCst, SeqCst).is_ok();
        self.release(amount);
        if had_overdraft {
            self.wake();
        }
    }

    /// Blocks this thread until there is capacity or `should_stop` returns true.
    pub(super) async fn wait_for_capacity(&self, urgency: Urgency, should_stop: impl Fn() -> bool) {
        while !self.has_capacity_for(urgency) && !should_stop() {
            let waiters = self.waiters.lock();
            self.is_contended.store(true, SeqCst);
            if !self.has_capacity_for(urgency) {
                // The timeout is needed for `should_stop`, which sends no notification, and for urgent reads, which may
                // proceed before other waiters are woken.
                drop(self.freed.wait(waiters, Some(clock::now() + Duration::from_millis(100))).await);
            }
        }
    }

    fn try_frame(&self, connection: u64, amount: usize) -> bool {
        let take = |limit: usize| {
            let fits = |used: usize| used.checked_add(amount).filter(|used| *used <= limit);
            self.used.try_update(SeqCst, SeqCst, fits).is_ok()
        };
        if take(self.limit) {
            return true;
        }
        // The connection that may exceed the limit keeps that permission while it waits.
        let overdraft = self.overdraft_holder.compare_exchange(NO_CONNECTION, connection, SeqCst, SeqCst);
        (overdraft.is_ok() || overdraft == Err(connection)) && take(self.hard_limit)
    }

    fn register(&self, cx: &mut Context<'_>) {
        let mut waiters = self.waiters.lock();
        if !waiters.iter().any(|waker| waker.will_wake(cx.waker())) {
            waiters.push(cx.waker().clone());
        }
        self.is_contended.store(true, SeqCst);
    }

    fn wake(&self) {
        if self.is_contended.swap(false, SeqCst) {
            let waiters = {
                let mut waiters = self.waiters.lock();
                self.freed.notify_all();
                std::mem::take(&mut *waiters)
            };
            waiters.into_iter().for_each(Waker::wake);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::task::Wake;

    use super::*;

    #[derive(Default)]
    struct Woken(AtomicUsize);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, SeqCst);
        }
    }

    #[test]
    fn waiters_are_woken_when_capacity_is_released() {
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let mut cx = Context::from_waker(&waker);
        let budget = Budget::new(Some(10));
        budget.charge(12);
        assert!(budget.poll_capacity(&mut cx).is_pending());
        assert!(budget.is_contended());
        budget.release(2);
        assert_eq!(woken.0.load(SeqCst), 0, "still full");
        budget.release(1);
        assert_eq!(woken.0.load(SeqCst), 1);
        assert!(budget.poll_capacity(&mut cx).is_ready());
        assert_eq!(budget.used(), 9);
    }

    #[test]
    fn one_frame_at_a_time_may_exceed_the_limit() {
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let mut cx = Context::from_waker(&waker);
        let budget = Budget::with_frames(10, 12);
        assert!(budget.poll_frame(1, 6, &mut cx).is_ready());
        assert!(budget.poll_frame(2, 6, &mut cx).is_ready(), "the first beyond");
        assert!(budget.poll_frame(1, 6, &mut cx).is_pending());
        assert!(budget.poll_frame(2, 6, &mut cx).is_ready(), "it may go on");
        budget.release_frame(2, 12);
        assert_eq!(woken.0.load(SeqCst), 1);
        assert!(budget.poll_frame(1, 6, &mut cx).is_ready());
        budget.release_frame(1, 12);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn completed_frames_are_waited_for_by_the_next() {
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        let mut cx = Context::from_waker(&waker);
        let budget = Budget::with_frames(10, 6);
        assert!(budget.poll_frame(1, 6, &mut cx).is_ready());
        // The frame is complete and is now charged as an add in progress.
        budget.release_frame(1, 6);
        budget.charge(6);
        assert!(budget.poll_frame(2, 6, &mut cx).is_ready(), "beyond the limit");
        budget.release_frame(2, 6);
        budget.charge(6);
        assert!(budget.poll_frame(1, 6, &mut cx).is_pending(), "beyond what the largest frame may take");
        assert!(budget.poll_frame(2, 1, &mut cx).is_pending(), "another connection may exceed the limit");
        budget.release(2);
        assert_eq!(woken.0.load(SeqCst), 1);
        assert!(budget.poll_frame(1, 6, &mut cx).is_ready());
        assert_eq!(budget.used(), 16);
    }

    #[test]
    #[should_panic(expected = "3 released, but only 2 charged")]
    fn usage_never_goes_below_zero() {
        let budget = Budget::new(Some(10));
        budget.charge(2);
        budget.release(3);
    }
}
