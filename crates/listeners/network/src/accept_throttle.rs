//! Throttles connection setup and teardown, so that a storm of thousands of connections does not delay those with
//! producers and consumers.
//!
//! A thread runs its tasks in the order in which they were woken. A task that passes the throttle first yields until
//! the thread has polled its sockets again, and only a few tasks may wait for that at a time.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::sync::Semaphore;

/// Cost units admitted between two polls of the sockets, which is about a quarter of a millisecond of work. A publish
/// changes tasks several times before its receipt, and may wait for a round each time.
const PER_ROUND: u32 = 8;

/// The throttle of one shard thread.
pub(crate) struct AcceptThrottle(Semaphore);

/// The cost of one step of work, in units of which [`PER_ROUND`] are admitted at a time.
#[derive(Clone, Copy)]
pub(crate) enum AcceptCost {
    /// Setting up, waking or closing a connection, without a TLS handshake.
    Plain = 1,
    /// A step of a TLS handshake.
    Handshake = PER_ROUND as isize / 4,
}

impl AcceptThrottle {
    pub(crate) fn new() -> Self {
        Self(Semaphore::new(PER_ROUND as usize))
    }

    /// Waits until work of this cost is admitted and the thread has polled its sockets again.
    pub(crate) async fn pass(&self, cost: AcceptCost) {
        let _permit = self.0.acquire_many(cost as u32).await;
        tokio::task::yield_now().await;
    }

    /// Runs `work`, passing the throttle each time it is woken. No permit is held while `work` waits for its peer.
    pub(crate) async fn run_throttled<T>(&self, cost: AcceptCost, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let mut is_woken = false;
            let poll_once = poll_fn(|cx| match std::mem::replace(&mut is_woken, true) {
                false => work.as_mut().poll(cx).map(Some),
                true => Poll::Ready(None),
            });
            if let Some(done) = poll_once.await {
                return done;
            }
            self.pass(cost).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use tokio::sync::watch;

    use super::*;

    #[tokio::test]
    async fn tasks_woken_together_proceed_a_few_at_a_time() {
        for (cost, most) in [(AcceptCost::Plain, 8), (AcceptCost::Handshake, 4)] {
            let (throttle, through) = (Arc::new(AcceptThrottle::new()), Arc::new(AtomicU32::new(0)));
            let (wake, waiting) = (watch::Sender::new(false), Arc::new(AtomicU32::new(0)));
            for _ in 0..1000 {
                let (throttle, through, waiting) = (throttle.clone(), through.clone(), waiting.clone());
                let mut woken = wake.subscribe();
                tokio::spawn(async move {
                    waiting.fetch_add(1, Relaxed);
                    throttle.run_throttled(cost, woken.changed()).await.unwrap();
                    through.fetch_add(1, Relaxed);
                });
            }
            let other = tokio::spawn(async move {
                while waiting.load(Relaxed) < 1000 {
                    tokio::task::yield_now().await;
                }
                wake.send_replace(true);
                let mut before = 0;
                while before < 1000 {
                    tokio::task::yield_now().await;
                    let now = through.load(Relaxed);
                    assert!(
                        now - before <= 2 * most,
                        "{} tasks passed between two runs of an unrelated task",
                        now - before
                    );
                    before = now;
                }
            });
            other.await.unwrap();
        }
    }
}
