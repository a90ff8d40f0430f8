//! Connections that come and go take turns, so that thousands at once do not stand before those with producers and consumers.
//!
//! A thread runs its tasks in the order in which they were woken. Who passes the turnstile first waits until the thread has looked at
//! its sockets again, and only a few wait for that at a time.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use tokio::sync::Semaphore;

/// What passes between two looks at the sockets: about half a millisecond of work.
const PER_ROUND: u32 = 16;

/// Of one thread.
pub(super) struct Turnstile(Semaphore);

/// How much a turn takes.
#[derive(Clone, Copy)]
pub(super) enum Toll {
    Plain = 1,
    /// A step of a TLS handshake.
    Handshake = PER_ROUND as isize / 4,
}

impl Turnstile {
    pub(super) fn new() -> Self {
        Self(Semaphore::new(PER_ROUND as usize))
    }

    pub(super) async fn pass(&self, toll: Toll) {
        let _place = self.0.acquire_many(toll as u32).await;
        tokio::task::yield_now().await;
    }

    /// Passes each time that `work` is woken. It holds no place while it waits for its peer.
    pub(super) async fn in_turns<T>(&self, toll: Toll, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let mut is_woken = false;
            let turn = poll_fn(|cx| match std::mem::replace(&mut is_woken, true) {
                false => work.as_mut().poll(cx).map(Some),
                true => Poll::Ready(None),
            });
            if let Some(done) = turn.await {
                return done;
            }
            self.pass(toll).await;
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
    async fn a_crowd_that_is_woken_at_once_goes_on_a_few_at_a_time() {
        for (toll, most) in [(Toll::Plain, 16), (Toll::Handshake, 4)] {
            let (turnstile, through) = (Arc::new(Turnstile::new()), Arc::new(AtomicU32::new(0)));
            let (wake, waiting) = (watch::Sender::new(false), Arc::new(AtomicU32::new(0)));
            for _ in 0..1000 {
                let (turnstile, through, waiting) = (turnstile.clone(), through.clone(), waiting.clone());
                let mut woken = wake.subscribe();
                tokio::spawn(async move {
                    waiting.fetch_add(1, Relaxed);
                    turnstile.in_turns(toll, woken.changed()).await.unwrap();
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
                    assert!(now - before <= 2 * most, "{} between two turns of somebody else", now - before);
                    before = now;
                }
            });
            other.await.unwrap();
        }
    }
}
