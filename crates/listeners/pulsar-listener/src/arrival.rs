//! Detects a peer that stalls in the middle of sending a large frame.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// Interval between progress checks.
const LOOK: Duration = Duration::from_secs(5);

/// A peer that sends fewer bytes than this between two checks counts as stalled. That is 13 kB/s, slower than any link
/// used for publishing.
const LEAST_BYTES: usize = 64 * 1024;

/// Progress of the large frame that is being received. It is reset for each frame.
#[derive(Debug, Default)]
pub(super) struct Arrival {
    next_look: Option<Pin<Box<Sleep>>>,
    /// Bytes of the frame that had been received when the current check interval began.
    had: usize,
}

impl Arrival {
    /// Ready at the next check, with whether enough bytes have arrived since the previous one. `held` is the number of
    /// bytes of the frame received so far.
    pub(super) fn poll_look(&mut self, held: usize, cx: &mut Context<'_>) -> Poll<bool> {
        let next = self.next_look.get_or_insert_with(|| {
            self.had = held;
            Box::pin(sleep(LOOK))
        });
        std::task::ready!(next.as_mut().poll(cx));
        self.next_look = None;
        Poll::Ready(held - self.had >= LEAST_BYTES)
    }

    /// Cancels the current interval because the broker, not the peer, has stopped the transfer. A new interval starts
    /// when the connection waits for the peer again.
    pub(super) fn not_waited_for(&mut self) {
        self.next_look = None;
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_trickle_is_no_arrival() {
        let mut arrival = Arrival::default();
        let mut held = 100_000;
        for (comes, expected) in [(0, false), (LEAST_BYTES - 1, false), (LEAST_BYTES, true), (1, false)] {
            let before = held;
            assert!(poll_fn(|cx| Poll::Ready(arrival.poll_look(before, cx).is_pending())).await);
            held += comes;
            assert_eq!(poll_fn(|cx| arrival.poll_look(held, cx)).await, expected, "{comes} bytes");
        }
    }
}
