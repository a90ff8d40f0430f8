//! Checks whether a peer is still alive when another client wants its producer name or its place on a subscription.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};

/// The pending liveness probes of a connection, and the deadline for the peer's answer.
#[derive(Default)]
pub(super) struct Liveness {
    /// One sender per probe. A probe is a shard's request to confirm that the peer is alive.
    waiting: Vec<oneshot::Sender<()>>,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Liveness {
    pub(super) fn has_probes(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Adds probes for which the peer has been pinged. If a check is already in progress, they share its deadline.
    pub(super) fn add_probes(&mut self, mut probes: Vec<oneshot::Sender<()>>, limit: Duration) {
        self.waiting.append(&mut probes);
        self.deadline.get_or_insert_with(|| Box::pin(sleep(limit)));
    }

    /// Reports to all probes that the peer is alive: it has sent something, or its silence is not its fault.
    pub(super) fn confirm_alive(&mut self) {
        self.deadline = None;
        for probe in self.waiting.drain(..) {
            // A probe whose receiver is gone needs no answer.
            let _ = probe.send(());
        }
    }

    /// Ready when the peer has been silent for too long.
    pub(super) fn poll_silent(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match &mut self.deadline {
            Some(deadline) => deadline.as_mut().poll(cx),
            None => Poll::Pending,
        }
    }
}
