//! Counts converted batches against the memory for messages on their way to consumers, which Pulsar's consumers share.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broker::api::Outbox;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

/// The pause between two looks at an exhausted memory budget.
pub(super) const MEMORY_RETRY: Duration = Duration::from_millis(20);

/// A connection that has not taken its answer after this long is closed if others lack memory.
pub(super) const UNREAD_LIFETIME: Duration = Duration::from_secs(5);

/// Runs while the socket of a connection does not take its last answer with messages.
#[derive(Default)]
pub(crate) struct Unread(Option<Pin<Box<Sleep>>>);

/// Bytes that count against the budget until this is dropped.
pub(crate) struct Held {
    /// An outbox without a connection, which is never closed.
    account: Arc<Outbox>,
    bytes: usize,
}

impl Unread {
    /// Ready if the connection must be closed, because its client does not read and holds memory that others need.
    pub(super) fn poll(&mut self, outbox: &Outbox, cx: &mut Context<'_>) -> Poll<&'static str> {
        if outbox.bytes() == 0 {
            self.0 = None;
            return Poll::Pending;
        }
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep(UNREAD_LIFETIME)));
        loop {
            ready!(timer.as_mut().poll(cx));
            if outbox.holds_contended_memory() {
                return Poll::Ready("the client does not read its messages, and others need the memory");
            }
            timer.as_mut().reset(Instant::now() + UNREAD_LIFETIME / 5);
        }
    }
}

impl Held {
    /// Waits until the tenant of `account` has room, and takes up to `wanted` bytes of it. Returns `None` at the deadline.
    pub(crate) async fn reserve(
        account: &Arc<Outbox>,
        wanted: usize,
        is_known_to_read: bool,
        deadline: Instant,
    ) -> Option<Held> {
        loop {
            if let Some(free) = account.room_for(is_known_to_read, wanted) {
                return Some(Held::new(account, wanted.min(free.div_ceil(8))));
            }
            let now = Instant::now();
            if now >= deadline {
                return None;
            }
            sleep_until(deadline.min(now + MEMORY_RETRY)).await;
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn account(&self) -> &Outbox {
        &self.account
    }

    pub(super) fn new(account: &Arc<Outbox>, bytes: usize) -> Held {
        account.charge(bytes);
        Held { account: Arc::clone(account), bytes }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.account.written(self.bytes);
    }
}
