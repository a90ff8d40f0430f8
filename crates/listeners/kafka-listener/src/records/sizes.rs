//! The limits on the size of batches. Whatever a producer can store, a consumer can read.

use crate::Shared;
use crate::connection::MAX_REQUEST_BYTES;
use crate::topic_config::TopicConfig;

/// A batch may decompress to this many times its limit.
pub(super) const MAX_EXPANSION: usize = 4;

impl Shared {
    /// The limit for a Produce request. Like Kafka's `socket.request.max.bytes`, it holds whatever a topic allows.
    pub(super) fn largest_produce_bytes(&self) -> usize {
        self.network.largest_huge_frame().min(MAX_REQUEST_BYTES)
    }

    /// What a batch may decompress to if it is stored as one entry.
    fn entry_limit_bytes(&self) -> usize {
        MAX_EXPANSION * self.broker.config().max_message_bytes
    }

    /// What a batch for this topic may decompress to.
    pub(super) fn produce_limit_bytes(&self, config: &TopicConfig) -> usize {
        self.expanded(config.max_message_bytes)
    }

    /// What an entry or a chunked message may decompress to for a consumer. It does not depend on the topic's config,
    /// which may have been lowered since.
    pub(super) fn fetch_limit_bytes(&self) -> usize {
        // The chunks of a record have metadata too.
        (2 * self.entry_limit_bytes()).max(self.expanded(usize::MAX) / 2 * 3)
    }

    /// One for each core, as far as the memory for consumers could hold the largest batch of each.
    pub(super) fn concurrent_conversions(&self) -> usize {
        runtime::cores().min(self.broker.config().max_outbound_bytes / self.entry_limit_bytes().max(1))
    }

    fn expanded(&self, batch_bytes: usize) -> usize {
        // The metadata of a record takes more room in Pulsar's format.
        let affordable = self.largest_produce_bytes() / 8 * 9;
        batch_bytes.saturating_mul(MAX_EXPANSION).min(affordable).max(self.entry_limit_bytes())
    }
}
