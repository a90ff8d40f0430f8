//! Counts converted batches against the memory for messages on their way to consumers, which Pulsar's consumers share.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use broker::api::{Broker, Outbox};
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use crate::Shared;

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
    pub(super) fn poll(&mut self, outbox: &Outbox, broker: &Broker, cx: &mut Context<'_>) -> Poll<&'static str> {
        if outbox.bytes() == 0 {
            self.0 = None;
            return Poll::Pending;
        }
        let timer = self.0.get_or_insert_with(|| Box::pin(sleep(UNREAD_LIFETIME)));
        loop {
            ready!(timer.as_mut().poll(cx));
            if free_bytes(broker, false) == 0 {
                return Poll::Ready("the client does not read its messages, and others need the memory");
            }
            timer.as_mut().reset(Instant::now() + UNREAD_LIFETIME / 5);
        }
    }
}

impl Held {
    /// Waits until the budget has room, and takes up to `wanted` bytes of it. Returns `None` at the deadline.
    pub(crate) async fn reserve(
        shared: &Shared,
        wanted: usize,
        is_known_to_read: bool,
        deadline: Instant,
    ) -> Option<Held> {
        loop {
            let (free, now) = (free_bytes(&shared.broker, is_known_to_read), Instant::now());
            if free > 0 {
                let account = shared.areas.records.partitions.read_account(&shared.broker);
                return Some(Held::new(account, wanted.min(free.div_ceil(8))));
            }
            if now >= deadline {
                return None;
            }
            sleep_until(deadline.min(now + MEMORY_RETRY)).await;
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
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

/// Returns the bytes that a connection may still take. A quarter of the budget is kept for those that have read an
/// answer with messages, so that connections which never read cannot take all of it.
pub(super) fn free_bytes(broker: &Broker, is_known_to_read: bool) -> usize {
    let budget = broker.config().max_outbound_bytes;
    let limit = if is_known_to_read { budget } else { budget - budget / 4 };
    limit.saturating_sub(broker.outbound_bytes())
}
