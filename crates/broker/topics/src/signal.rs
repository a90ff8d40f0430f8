//! Wakes the one task that takes from a queue.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::task::{Context, Poll};

use futures_util::task::AtomicWaker;

/// Like tokio's `Notify`, for a single waiter. Without a list of waiters and its lock, a wait takes a third of the
/// instructions, and every message causes several.
#[derive(Default)]
pub(crate) struct Signal {
    is_raised: AtomicBool,
    waiter: AtomicWaker,
}

impl Signal {
    /// Ends the current wait, or else the next one.
    #[inline]
    pub(crate) fn raise(&self) {
        self.is_raised.store(true, Release);
        self.waiter.wake();
    }

    /// Ready when the signal has been raised since the last wait ended.
    #[inline]
    pub(crate) fn poll_raised(&self, cx: &mut Context<'_>) -> Poll<()> {
        let lower = || self.is_raised.load(Relaxed) && self.is_raised.swap(false, Acquire);
        if lower() {
            return Poll::Ready(());
        }
        self.waiter.register(cx.waker());
        // A `raise` that has missed the waker is visible now, because the registration synchronizes with it.
        if lower() { Poll::Ready(()) } else { Poll::Pending }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn a_signal_ends_one_wait_whether_it_comes_before_or_during_it() {
        let signal = Signal::default();
        let raised = || poll_fn(|cx| signal.poll_raised(cx));
        assert!(raised().now_or_never().is_none());
        signal.raise();
        signal.raise();
        assert!(raised().now_or_never().is_some() && raised().now_or_never().is_none());
        futures_util::future::join(raised(), async { signal.raise() }).await;
        assert!(raised().now_or_never().is_none());
    }
}
