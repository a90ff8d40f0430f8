//! The process-wide memory budget for published messages, from the socket read until their durable commit.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::input::SMALL_FRAME;

/// Counts the bytes of published messages that have been read but not yet answered.
///
/// Small frames are charged after they have been read, because they are in memory already, and reading stops at the
/// soft limit.
///
/// A large frame is charged incrementally as its bytes arrive. If it were charged in full up front, peers that announce
/// large frames and send nothing would exhaust the budget without using memory. Many partially read frames could also
/// exhaust it, and then none of them could complete. The capacity between the soft and the hard limit, which fits the
/// largest frame, is therefore reserved for one frame at a time (the *reserve*), and a flood of small frames cannot
/// starve that frame.
///
/// A listener may admit a *huge* frame, which fits below the soft limit but not into the reserve. Only one is read at a
/// time, in the order of arrival. It never takes the reserve, so the frames that have begun complete and make room for
/// it, and new ones leave it the bytes that it waits for.
///
/// A *message* that does not come straight from a frame takes all its bytes at once. It is in memory already, so it
/// waits for no more than the reserve, and one at a time may exceed the hard limit by the rest.
#[derive(Debug)]
pub(crate) struct PublishBudget {
    /// Bytes in use at which connections stop reading small frames.
    soft_limit: usize,
    /// The soft limit, less the bytes that a huge frame waits for.
    open_limit: AtomicUsize,
    /// Bytes in use up to which the frame that holds the reserve may grow.
    hard_limit: usize,
    used: AtomicUsize,
    /// Id of the connection whose large frame may exceed the soft limit, or [`NO_CONNECTION`].
    reserve_holder: AtomicU64,
    /// Ids of the connections with a huge frame. The first one is reading.
    huge_readers: Mutex<VecDeque<u64>>,
    /// Lets one large message at a time compete for the reserve, in the order of arrival.
    message_turn: Semaphore,
    /// The id for the next message that waits. These count downwards, so they are never those of connections.
    next_message: AtomicU64,
    /// Whether `waiters` may be non-empty. It lets a release skip the lock.
    contended: AtomicBool,
    waiters: Mutex<Vec<Waker>>,
}

/// A message that waits. Dropping it frees the reserve.
struct WaitingMessage<'a> {
    budget: &'a PublishBudget,
    id: u64,
}

/// Sentinel value that is never the id of a connection.
const NO_CONNECTION: u64 = u64::MAX;

impl PublishBudget {
    /// Creates a budget of `limit_bytes`, or an unlimited one for `None`. `largest_frame` is the size in bytes of the
    /// largest frame that a connection may send.
    pub(crate) fn new(limit_bytes: Option<usize>, largest_frame: usize) -> Self {
        let limit = limit_bytes.unwrap_or(usize::MAX);
        let soft_limit = limit - largest_frame.min(limit / 2);
        Self {
            soft_limit,
            open_limit: AtomicUsize::new(soft_limit),
            // The largest frame can always complete, whatever other connections hold, even if the limit is smaller than
            // two such frames.
            hard_limit: soft_limit.saturating_add(largest_frame),
            used: AtomicUsize::new(0),
            reserve_holder: AtomicU64::new(NO_CONNECTION),
            huge_readers: Mutex::default(),
            message_turn: Semaphore::new(1),
            next_message: AtomicU64::new(NO_CONNECTION - 1),
            contended: AtomicBool::new(false),
            waiters: Mutex::new(Vec::new()),
        }
    }

    /// Bytes currently charged: unanswered publishes and partially read large frames.
    #[inline]
    pub(crate) fn used_bytes(&self) -> usize {
        self.used.load(SeqCst)
    }

    /// The limit for a huge frame. It leaves other publishers a third of what they usually have.
    pub(crate) fn largest_huge_frame(&self) -> usize {
        self.soft_limit / 3 * 2
    }

    /// Charges bytes that are already in memory. It never waits and may exceed the limits.
    #[inline]
    pub(crate) fn charge(&self, bytes: usize) {
        self.used.fetch_add(bytes, SeqCst);
    }

    /// Charges a message if there is room and it need not queue behind others, and returns whether it has.
    pub(crate) fn try_acquire(&self, bytes: usize) -> bool {
        (bytes <= SMALL_FRAME || self.message_turn.available_permits() > 0)
            && self.take(bytes, self.open_limit.load(SeqCst))
    }

    /// Charges a message as soon as there is room. This is cancel-safe.
    pub(crate) async fn acquire(&self, bytes: usize) {
        if bytes <= SMALL_FRAME {
            poll_fn(|cx| self.poll_open(cx)).await;
            return self.charge(bytes);
        }
        let message = WaitingMessage { budget: self, id: self.next_message.fetch_sub(1, SeqCst) };
        // To wait like a huge frame would stop all publishers for as long as a stuck topic holds a part of the budget.
        let awaited = bytes.min(self.hard_limit - self.soft_limit);
        let _turn = self.message_turn.acquire().await.expect("the semaphore is never closed");
        poll_fn(|cx| self.poll_begin(message.id, awaited, cx)).await;
        poll_fn(|cx| self.poll_acquire(message.id, awaited, awaited, cx)).await;
        self.charge(bytes - awaited);
    }

    /// Releases bytes that were charged, other than those of a large frame.
    #[inline]
    pub(crate) fn release(&self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        self.subtract(bytes);
        self.wake_waiters();
    }

    /// Releases the bytes that a connection acquired for a large frame, once the frame is complete or abandoned.
    pub(crate) fn release_frame(&self, connection: u64, bytes: usize) {
        // Release both the reserve and the bytes before waking any waiter.
        let had_reserve = self.reserve_holder.compare_exchange(connection, NO_CONNECTION, SeqCst, SeqCst).is_ok();
        let was_huge = self.leave_huge_readers(connection);
        self.subtract(bytes);
        if bytes > 0 || had_reserve || was_huge {
            self.wake_waiters();
        }
    }

    /// Returns whether it was the connection's turn.
    fn leave_huge_readers(&self, connection: u64) -> bool {
        let mut readers = self.huge_readers.lock();
        let had_turn = readers.front() == Some(&connection);
        if had_turn {
            self.open_limit.store(self.soft_limit, SeqCst);
        }
        readers.retain(|other| *other != connection);
        had_turn
    }

    /// Returns whether it is the connection's turn.
    fn join_huge_readers(&self, connection: u64) -> bool {
        let mut readers = self.huge_readers.lock();
        if !readers.contains(&connection) {
            readers.push_back(connection);
        }
        readers.front() == Some(&connection)
    }

    /// Whether a connection has had to wait for memory since the last release.
    pub(crate) fn is_contended(&self) -> bool {
        self.contended.load(SeqCst)
    }

    #[inline]
    fn subtract(&self, bytes: usize) {
        let used = self.used.fetch_sub(bytes, SeqCst);
        // Connections release their share when they are dropped, and a second panic would abort the process.
        assert!(bytes <= used || std::thread::panicking(), "{bytes} bytes released, but only {used} charged");
    }

    fn wake_waiters(&self) {
        // A waiter sets the flag and then reads the counters, while a release updates the counters and then reads the
        // flag. So either the waiter sees the new counters or the release sees the flag.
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
    #[inline]
    pub(crate) fn poll_open(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_when(cx, |budget| budget.used_bytes() < budget.open_limit.load(SeqCst))
    }

    /// Ready when a large frame of this size may acquire its first bytes.
    pub(crate) fn poll_begin(&self, connection: u64, frame: usize, cx: &mut Context<'_>) -> Poll<()> {
        self.poll_when(cx, |budget| {
            let limit = budget.open_limit.load(SeqCst);
            limit == budget.soft_limit
                || budget.is_huge(frame)
                || budget.used_bytes() < limit
                // Other frames can complete only after this one.
                || budget.reserve_holder.load(SeqCst) == connection
        })
    }

    fn is_huge(&self, frame: usize) -> bool {
        frame > self.hard_limit - self.soft_limit && frame <= self.soft_limit
    }

    /// Ready when `bytes` more have been acquired for the large frame that a connection is reading. A connection reads
    /// one such frame at a time and releases all of its bytes with [`Self::release_frame`]. `frame` is its whole size.
    pub(crate) fn poll_acquire(&self, connection: u64, bytes: usize, frame: usize, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_huge(frame) {
            return self.poll_acquire_huge(connection, bytes, cx);
        }
        self.poll_when(cx, |budget| {
            if budget.take(bytes, budget.soft_limit) {
                return true;
            }
            // The connection that holds the reserve keeps it while it waits. Published messages soon become durable and
            // release their memory, and then it can continue.
            let holder = budget.reserve_holder.compare_exchange(NO_CONNECTION, connection, SeqCst, SeqCst);
            (holder.is_ok() || holder == Err(connection)) && budget.take(bytes, budget.hard_limit)
        })
    }

    /// Charges `bytes` when it is the connection's turn and they fit below the soft limit.
    fn poll_acquire_huge(&self, connection: u64, bytes: usize, cx: &mut Context<'_>) -> Poll<()> {
        let mut has_reopened = false;
        let polled = self.poll_when(cx, |budget| {
            if !budget.join_huge_readers(connection) {
                return false;
            }
            let has_taken = budget.take(bytes, budget.soft_limit);
            let limit = budget.soft_limit.saturating_sub(if has_taken { 0 } else { bytes });
            has_reopened |= budget.open_limit.swap(limit, SeqCst) < limit;
            has_taken
        });
        // The attempt itself cannot do this, because it may run under the lock of the waiters.
        if has_reopened {
            self.wake_waiters();
        }
        polled
    }

    /// Charges `bytes` unless that would exceed `limit`, and returns whether it has.
    fn take(&self, bytes: usize, limit: usize) -> bool {
        let within = |used: usize| used.checked_add(bytes).filter(|after| *after <= limit);
        self.used.fetch_update(SeqCst, SeqCst, within).is_ok()
    }

    #[inline]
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

impl Drop for WaitingMessage<'_> {
    fn drop(&mut self) {
        self.budget.release_frame(self.id, 0);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::Pin;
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
        assert!(budget.poll_open(cx).is_pending()); // The waker is registered only once.
        assert!(budget.poll_acquire(1, 30, 30, cx).is_ready());
        assert!(budget.poll_acquire(1, 1, 30, cx).is_pending());
        assert_eq!(budget.used_bytes(), 100);

        budget.release_frame(1, 30);
        assert_eq!(woken.0.load(SeqCst), 1);
        budget.release(1);
        assert_eq!(woken.0.load(SeqCst), 1); // There are no waiters left.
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
                    if budget.poll_acquire(connection as u64, 10, 30, cx).is_ready() {
                        *held += 10;
                    }
                    assert!(budget.used_bytes() <= limit.max(50));
                    if *held == 30 {
                        budget.release_frame(connection as u64, 30);
                        completed += 1;
                    }
                }
                assert_ne!((held, completed), before, "limit {limit}: no connection makes progress");
            }
            assert_eq!(budget.used_bytes(), 0);
        }
    }

    #[test]
    fn the_holder_of_the_reserve_waits_for_publishes_to_complete() {
        let cx = &mut Context::from_waker(Waker::noop());
        let budget = PublishBudget::new(Some(100), 30);
        budget.charge(80);
        assert!(budget.poll_acquire(1, 25, 30, cx).is_pending());
        budget.release(5);
        // Connection 1 asked first, so it keeps the reserve.
        assert!(budget.poll_acquire(2, 20, 30, cx).is_pending());
        assert!(budget.poll_acquire(1, 25, 30, cx).is_ready());
        budget.release_frame(1, 25);
        assert!(budget.poll_acquire(2, 20, 30, cx).is_ready());
    }

    #[test]
    fn huge_frames_take_turns_and_leave_the_reserve_to_others() {
        let cx = &mut Context::from_waker(Waker::noop());
        let budget = PublishBudget::new(Some(100), 30);
        assert!(budget.poll_acquire(1, 40, 60, cx).is_ready());
        assert!(budget.poll_acquire(2, 10, 60, cx).is_pending());
        assert!(budget.poll_acquire(3, 20, 30, cx).is_ready());
        assert!(budget.poll_acquire(1, 20, 60, cx).is_pending());
        assert!(budget.poll_acquire(4, 30, 30, cx).is_ready());
        budget.release_frame(3, 20);
        budget.release_frame(4, 30);
        assert!(budget.poll_acquire(1, 20, 60, cx).is_ready());
        budget.release_frame(1, 60);
        assert!(budget.poll_acquire(1, 10, 60, cx).is_pending());
        assert!(budget.poll_acquire(2, 10, 60, cx).is_ready());
    }

    #[test]
    fn new_frames_leave_a_huge_one_the_bytes_that_it_waits_for() {
        let woken = Arc::new(Counter::default());
        let waker = Waker::from(Arc::clone(&woken));
        let cx = &mut Context::from_waker(&waker);
        let budget = PublishBudget::new(Some(100), 30);
        budget.charge(60);
        assert!(budget.poll_acquire(1, 20, 40, cx).is_pending());
        budget.release(10);
        assert!(budget.poll_open(cx).is_pending() && budget.poll_begin(2, 30, cx).is_pending());
        assert_eq!(woken.0.load(SeqCst), 1);
        assert!(budget.poll_begin(1, 40, cx).is_ready() && budget.poll_acquire(1, 20, 40, cx).is_ready());
        assert_eq!(woken.0.load(SeqCst), 2);
        assert!(budget.poll_begin(2, 30, cx).is_ready());
        assert!(budget.poll_acquire(1, 20, 40, cx).is_pending());
        budget.release_frame(1, 20);
        assert!(budget.poll_open(cx).is_ready());
    }

    const MB: usize = 1 << 20;

    fn is_done(future: &mut Pin<Box<impl Future>>) -> bool {
        future.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready()
    }

    #[test]
    fn messages_take_their_room_in_the_order_of_arrival() {
        // These fit into the reserve, below the soft limit, and nowhere.
        for (size, at_once) in [(30 * MB, 3), (35 * MB, 3), (150 * MB, 1)] {
            let budget = PublishBudget::new(Some(100 * MB), 30 * MB);
            let mut waiting: VecDeque<_> = (0..64).map(|_| Box::pin(budget.acquire(size))).collect();
            waiting.retain_mut(|message| !is_done(message));
            assert_eq!(waiting.len(), 64 - at_once);
            while let Some(mut first) = waiting.pop_front() {
                assert!(!is_done(&mut first));
                budget.release(size);
                assert!(!budget.try_acquire(size) && !waiting.iter_mut().any(is_done));
                assert!(is_done(&mut first));
                assert_eq!(budget.used_bytes(), at_once * size);
            }
        }
    }

    #[test]
    fn a_message_above_the_reserve_does_not_wait_for_a_stuck_topic() {
        let budget = PublishBudget::new(Some(19 * MB), 5 * MB);
        budget.charge(5 * MB);
        assert!(is_done(&mut Box::pin(budget.acquire(16 * MB))));
        assert_eq!(budget.used_bytes(), 21 * MB);
        let mut next = Box::pin(budget.acquire(16 * MB));
        assert!(!is_done(&mut next));
        budget.release(16 * MB);
        assert!(budget.try_acquire(1) && is_done(&mut next));
    }

    #[test]
    fn a_message_that_stops_waiting_holds_up_nobody() {
        for size in [30 * MB, 35 * MB] {
            let budget = PublishBudget::new(Some(100 * MB), 30 * MB);
            budget.charge(80 * MB);
            assert!(!is_done(&mut Box::pin(budget.acquire(size))));
            budget.release(20 * MB);
            assert!(budget.try_acquire(10 * MB));
            // Small messages leave the reserve to large ones.
            assert!(!budget.try_acquire(1) && !is_done(&mut Box::pin(budget.acquire(1))));
            assert!(is_done(&mut Box::pin(budget.acquire(30 * MB))));
            assert_eq!(budget.used_bytes(), 100 * MB);
        }
    }

    #[test]
    #[should_panic(expected = "3 bytes released, but only 2 charged")]
    fn usage_never_goes_below_zero() {
        let budget = PublishBudget::new(Some(100), 30);
        budget.charge(2);
        budget.release(3);
    }
}
