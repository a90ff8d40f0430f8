//! The process-wide limit on memory held by messages between the topics and the sockets.

use std::sync::Arc;

use tenant_budget::{NO_TENANT, Pool, Share};

use crate::mailbox::{Command, Mailbox};

/// The pool of all outboxes, and the shards that wait for them.
pub struct OutboundBudget {
    /// The share of the outboxes whose tenant is not known.
    pub(super) unnamed: Share,
    shards: Arc<[Arc<Mailbox>]>,
}

impl OutboundBudget {
    /// Creates a budget that notifies the given shards, of which there may be at most 64.
    pub fn new(limit_bytes: usize, shards: Arc<[Arc<Mailbox>]>) -> Self {
        assert!(shards.len() <= 64, "the waiting set has a bit for each shard");
        Self { unnamed: Pool::new(limit_bytes).share(NO_TENANT), shards }
    }

    pub fn used_bytes(&self) -> usize {
        self.unnamed.pool().used()
    }

    /// Tells shards to resume the topics that wait for an outbox. Bit n of `shards` stands for shard n.
    pub(super) fn resume(&self, shards: u64, outbox: u64) {
        for (index, mailbox) in self.shards.iter().enumerate() {
            if shards & (1 << index) != 0 {
                mailbox.post(Command::Resume { outbox });
            }
        }
    }

    /// Wakes every shard except `awake`.
    pub(crate) fn wake_shards_except(&self, awake: usize) {
        self.shards.iter().enumerate().filter(|(shard, _)| *shard != awake).for_each(|(_, mailbox)| mailbox.wake());
    }
}
