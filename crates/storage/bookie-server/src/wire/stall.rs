//! Measures for how long a connection that holds memory has neither sent nor received anything.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

pub(super) const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Counts checks instead of elapsed time, so that a peer is not blamed for the time in which the server did not look.
#[derive(Default)]
pub(super) struct StallTimer {
    next_check: Option<Pin<Box<Sleep>>>,
    /// What the connection had transferred at the previous check.
    transferred_bytes: u64,
    /// Consecutive checks without progress.
    idle_checks: u32,
}

impl StallTimer {
    /// Ready at each check that finds no progress, with the length of the stall. The first call starts the checks.
    pub(super) fn poll_stalled(&mut self, transferred_bytes: u64, cx: &mut Context<'_>) -> Poll<Duration> {
        let timer = self.next_check.get_or_insert_with(|| Box::pin(sleep(STALL_CHECK_INTERVAL)));
        loop {
            ready!(timer.as_mut().poll(cx));
            timer.as_mut().reset(Instant::now() + STALL_CHECK_INTERVAL);
            if transferred_bytes == self.transferred_bytes {
                self.idle_checks += 1;
                return Poll::Ready(STALL_CHECK_INTERVAL * self.idle_checks);
            }
            (self.transferred_bytes, self.idle_checks) = (transferred_bytes, 0);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn neither_a_wait_for_memory_nor_a_pause_of_the_server_is_a_long_stall() {
        let mut timer = StallTimer::default();
        // The time that passes, the bytes transferred so far, and the stall that is reported.
        let steps = [
            (60_000, 1, None),
            (60_000, 1, None),
            (60_000, 1, Some(250)),
            (0, 1, None),
            (300, 1, Some(500)),
            (300, 2, None),
            (300, 2, Some(250)),
        ];
        for (passed_ms, bytes, stall_ms) in steps {
            sleep(Duration::from_millis(passed_ms)).await;
            let stall = poll_fn(|cx| Poll::Ready(timer.poll_stalled(bytes, cx))).await;
            assert_eq!(stall, stall_ms.map(Duration::from_millis).map_or(Poll::Pending, Poll::Ready));
        }
    }
}
