//! Whether the rest of a large frame arrives.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Sleep, sleep};

/// How often it is looked at.
const LOOK: Duration = Duration::from_secs(5);

/// A peer that sends less than this between two looks does not send: 13 kB a second are no link that anyone publishes over.
const LEAST_BYTES: usize = 64 * 1024;

/// Looked at while a frame is waited for; begins anew with the next one.
#[derive(Debug, Default)]
pub(super) struct Arrival {
    next_look: Option<Pin<Box<Sleep>>>,
    /// Bytes of the frame that were there when the time to the next look began.
    had: usize,
}

impl Arrival {
    /// Ready with whether enough has come since the look before. `held`: bytes of the frame that are there.
    pub(super) fn poll_look(&mut self, held: usize, cx: &mut Context<'_>) -> Poll<bool> {
        let next = self.next_look.get_or_insert_with(|| {
            self.had = held;
            Box::pin(sleep(LOOK))
        });
        std::task::ready!(next.as_mut().poll(cx));
        self.next_look = None;
        Poll::Ready(held - self.had >= LEAST_BYTES)
    }

    /// It is us who does not read now: the time begins anew when the peer is waited for again.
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
