//! Counts converted batches against the memory for messages on their way to consumers, which Pulsar's consumers share.

use std::sync::Arc;

use broker::api::{Broker, Outbox};

/// Bytes that count against the budget until this is dropped.
pub(super) struct Held {
    /// An outbox without a connection, which is never closed.
    account: Arc<Outbox>,
    bytes: usize,
}

impl Held {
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
