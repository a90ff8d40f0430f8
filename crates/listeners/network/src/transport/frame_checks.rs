//! Checks a long message by its first bytes, while the rest of it is still in the socket.
//!
//! A message that has been read cannot be given back. So the protocol first finds its tenant, whose share then pays for
//! it. While the publish buffer is scarce, the protocol also waits until the message's topic admits producers. Held topics
//! then take no more than a fraction of the buffer together, however many tenants and connections they have.

use std::task::{Context, Poll, ready};

use broker::api::TopicName;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tenant_budget::Wait;

use super::Transport;
use crate::framing::Framing;

/// A message above this size is *long*. A shorter one arrives with the first read of a connection.
pub const LONG_MESSAGE: usize = 16 << 10;

/// The checks of the frame that is being read.
#[derive(Default)]
pub(super) struct FrameChecks {
    tenant: Check<Option<TopicName>>,
    topic: Check<()>,
    wait: Option<Wait>,
}

#[derive(Default)]
enum Check<T> {
    #[default]
    Due,
    /// The mutex only makes the connection `Sync`.
    Running(Mutex<BoxFuture<'static, T>>),
    Passed,
}

impl<F: Framing> Transport<F> {
    /// Whether a part of a long frame has arrived. The connection must then pause while one of its checks is pending.
    #[inline]
    pub fn is_in_long_frame(&self) -> bool {
        self.missing_bytes().is_some()
    }

    /// Names the tenant of a connection that has none, before its long frame is read.
    ///
    /// `start` gets the beginning of the frame. Its future returns the topic that the frame names, if the client may
    /// produce to that: otherwise a client could use up the share of any tenant. After `None`, it is asked again.
    pub fn poll_frame_tenant(
        &mut self,
        cx: &mut Context<'_>,
        start: impl FnOnce(&[u8]) -> Option<BoxFuture<'static, Option<TopicName>>>,
    ) -> Poll<()> {
        if self.has_tenant() {
            return Poll::Ready(());
        }
        let (input, checks) = self.reading.frame_checks();
        if let Some(topic) = ready!(checks.tenant.poll(cx, || start(input))).flatten() {
            self.set_tenant(topic.tenant());
        }
        Poll::Ready(())
    }

    /// Leaves the rest of a long frame in the socket while the buffer is scarce and the frame's topic is held.
    ///
    /// `start` gets the beginning of the frame. Its future ends when the topic admits producers, or when the message has
    /// waited long enough to be refused. After `None`, it is asked again.
    pub fn poll_frame_topic(
        &mut self,
        cx: &mut Context<'_>,
        start: impl FnOnce(&[u8]) -> Option<BoxFuture<'static, ()>>,
    ) -> Poll<()> {
        let is_scarce = self.network.is_buffer_scarce(self.missing_bytes().unwrap_or(0));
        let (input, checks) = self.reading.frame_checks();
        if checks.topic.poll(cx, || is_scarce.then(|| start(input)).flatten()).is_ready() {
            checks.wait = None;
            return Poll::Ready(());
        }
        if checks.wait.is_none() {
            let wait = self.account().begin_wait();
            self.reading.frame_checks().1.wait = Some(wait);
        }
        Poll::Pending
    }

    #[inline]
    fn missing_bytes(&self) -> Option<usize> {
        let frame = self.front_frame_len().filter(|frame| *frame > LONG_MESSAGE)?;
        frame.checked_sub(self.reading.received_bytes()).filter(|missing| *missing > 0)
    }
}

impl<T> Check<T> {
    /// Returns the outcome of the check once, and `None` if it has not been started or has ended before.
    fn poll(&mut self, cx: &mut Context<'_>, start: impl FnOnce() -> Option<BoxFuture<'static, T>>) -> Poll<Option<T>> {
        if matches!(self, Check::Due)
            && let Some(future) = start()
        {
            *self = Check::Running(Mutex::new(future));
        }
        let Check::Running(future) = self else { return Poll::Ready(None) };
        let outcome = ready!(future.get_mut().as_mut().poll(cx));
        *self = Check::Passed;
        Poll::Ready(Some(outcome))
    }
}
