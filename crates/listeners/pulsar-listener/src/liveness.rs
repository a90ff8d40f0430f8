//! Whether a peer is still there, when somebody else wants the name of one of its producers.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};

/// Those who want to know, and until when the peer may answer.
#[derive(Default)]
pub(super) struct Liveness {
    waiting: Vec<oneshot::Sender<()>>,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl Liveness {
    pub(super) fn is_asked(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The peer has been asked for these, or is being asked for others already.
    pub(super) fn ask(&mut self, mut probes: Vec<oneshot::Sender<()>>, limit: Duration) {
        self.waiting.append(&mut probes);
        self.deadline.get_or_insert_with(|| Box::pin(sleep(limit)));
    }

    /// The peer has said something, or cannot be blamed for its silence.
    pub(super) fn heard(&mut self) {
        self.deadline = None;
        for probe in self.waiting.drain(..) {
            // Who no longer waits needs no answer.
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
