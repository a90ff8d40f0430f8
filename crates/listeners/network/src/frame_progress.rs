//! Detects a peer that stalls in the middle of sending a large frame.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// Interval between progress checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A peer that sends fewer bytes than this between two checks counts as stalled. That is 13 kB/s, slower than any link
/// used for publishing.
const MIN_PROGRESS_BYTES: usize = 64 * 1024;

/// Progress of the large frame that is being received. It is reset for each frame.
#[derive(Debug, Default)]
pub(crate) struct FrameProgress {
    next_check: Option<Pin<Box<Sleep>>>,
    /// Bytes of the frame that had been received when the current check interval began.
    bytes_at_last_check: usize,
}

impl FrameProgress {
    /// Ready at the next check, with whether enough bytes have arrived since the previous one. `held` is the number of
    /// bytes of the frame received so far.
    pub(crate) fn poll_check(&mut self, held: usize, cx: &mut Context<'_>) -> Poll<bool> {
        let next = self.next_check.get_or_insert_with(|| {
            self.bytes_at_last_check = held;
            Box::pin(sleep(CHECK_INTERVAL))
        });
        std::task::ready!(next.as_mut().poll(cx));
        self.next_check = None;
        Poll::Ready(held - self.bytes_at_last_check >= MIN_PROGRESS_BYTES)
    }

    /// Cancels the current interval because the broker, not the peer, has stopped the transfer. A new interval starts
    /// when the connection waits for the peer again.
    pub(crate) fn suspend(&mut self) {
        self.next_check = None;
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_trickle_counts_as_stalled() {
        let mut arrival = FrameProgress::default();
        let mut held = 100_000;
        for (comes, expected) in [(0, false), (MIN_PROGRESS_BYTES - 1, false), (MIN_PROGRESS_BYTES, true), (1, false)] {
            let before = held;
            assert!(poll_fn(|cx| Poll::Ready(arrival.poll_check(before, cx).is_pending())).await);
            held += comes;
            assert_eq!(poll_fn(|cx| arrival.poll_check(held, cx)).await, expected, "{comes} bytes");
        }
    }
}
