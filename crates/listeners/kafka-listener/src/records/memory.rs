//! Counts converted batches against the memory for messages on their way to consumers, which Pulsar's consumers share.

use std::sync::Arc;

use broker::api::Outbox;

/// Bytes that count against the budget until this is dropped.
pub(super) struct Held {
    /// An outbox without a connection, which is never closed.
    account: Arc<Outbox>,
    bytes: usize,
}

impl Held {
    pub(super) fn bytes(&self) -> usize {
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
