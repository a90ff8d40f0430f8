//! The limits on the size of batches. Whatever a producer can store, a consumer can read.

use crate::Shared;
use crate::connection::MAX_REQUEST_BYTES;
use crate::topic_config::TopicConfig;

/// A batch may decompress to this many times its limit.
const MAX_EXPANSION: usize = 4;

/// The room in a request for everything but its batch.
const REQUEST_HEAD_BYTES: usize = 4 << 10;

impl Shared {
    /// The highest `max.message.bytes` that the memory limit allows. Kafka's own limit on requests refuses no config.
    pub(crate) fn largest_batch(&self) -> usize {
        match self.network.largest_frame() {
            MAX_REQUEST_BYTES.. => usize::MAX,
            frame => frame.saturating_sub(REQUEST_HEAD_BYTES).max(self.broker.config().max_message_bytes),
        }
    }

    /// What a batch for this topic may decompress to.
    pub(super) fn produce_limit_bytes(&self, config: &TopicConfig) -> usize {
        self.expanded(config.max_message_bytes)
    }

    /// What an entry or a chunked message may decompress to for a consumer. It does not depend on the topic's config,
    /// which may have been lowered since.
    pub(super) fn fetch_limit_bytes(&self) -> usize {
        // The chunks of a record have metadata too.
        (2 * self.expanded(0)).max(self.expanded(usize::MAX) / 2 * 3)
    }

    fn expanded(&self, batch_bytes: usize) -> usize {
        let affordable = 2 * self.largest_batch().min(MAX_REQUEST_BYTES);
        let usual = MAX_EXPANSION * self.broker.config().max_message_bytes;
        batch_bytes.saturating_mul(MAX_EXPANSION).min(affordable).max(usual)
    }
}
