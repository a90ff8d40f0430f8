//! Opens the partitions of one consumer with its options.

use std::num::NonZeroU32;
use std::sync::Arc;

use pulsar_proto::hash::murmur3;
use pulsar_proto::{MessageId as Id, TopicName};
use tokio::sync::Notify;

use super::acks::Grouping;
use super::demand::{Demand, TARGET_BYTES};
use super::driver::{PartitionConsumer, SubscribeParams};
use super::state_machine::{PartitionConfig, Start};
use super::{ConsumerOptions, Durability, InitialPosition, random_name};
use crate::client::Client;
use crate::error::OpenError;
use crate::memory::MemoryAccount;
use crate::message::key_values;

/// The maximum size of a decompressed payload. A limit is needed because the size comes from an untrusted producer.
const LARGEST_PAYLOAD_BYTES: usize = 128 << 20;

/// One of `count` disjoint parts of all topics and partitions. Only its name decides to which part a partition belongs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Share {
    pub index: u32,
    pub count: NonZeroU32,
}

/// How a consumer came to have a partition.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Origin {
    /// Whether a pattern matched it. Subscribing must then not create it again after it was deleted.
    pub(super) is_match: bool,
    /// Whether it appeared after the consumer was opened, so that all its messages are new.
    pub(super) is_new: bool,
}

/// What all partitions of a consumer have in common.
pub(super) struct Opener {
    pub(super) client: Client,
    /// Notified when any partition has a message or an error to deliver.
    pub(super) arrived: Arc<Notify>,
    options: ConsumerOptions,
    params: SubscribeParams,
    /// The start position of a reader.
    start: Option<Start>,
    next_part: u32,
}

impl Opener {
    pub(super) fn new(client: &Client, subscription: &str, options: ConsumerOptions, start: Option<Start>) -> Self {
        let params = SubscribeParams {
            subscription: subscription.to_owned(),
            subscription_type: options.subscription_type,
            initial_position: options.initial_position,
            consumer_name: options.name.clone().unwrap_or_else(random_name),
            priority: options.priority,
            read_compacted: options.read_compacted,
            schema: options.schema.clone(),
            properties: key_values(options.properties.clone()),
            creates_topic: true,
        };
        Opener { client: client.clone(), arrived: Arc::new(Notify::new()), options, params, start, next_part: 0 }
    }

    /// Returns whether a topic or partition is in the consumer's share. The partitions of a topic are dealt in turn.
    pub(super) fn takes(&self, topic: &TopicName) -> bool {
        self.options.share.is_none_or(|Share { index, count }| {
            let first = murmur3(topic.partitioned_topic().as_str().as_bytes());
            first.wrapping_add(topic.partition_index().unwrap_or(0)) % count == index
        })
    }

    /// Subscribes to one of the consumer's `count` topics and partitions.
    pub(super) async fn open(
        &mut self,
        topic: &TopicName,
        count: usize,
        origin: Origin,
    ) -> Result<Arc<PartitionConsumer>, OpenError> {
        let (options, memory) = (&self.options, self.client.memory());
        let initial_position = if origin.is_new { InitialPosition::Earliest } else { options.initial_position };
        let start = self.start.or(match (options.durability, initial_position) {
            (Durability::Durable, _) => None,
            (Durability::NonDurable, InitialPosition::Latest) => Some(Start { id: Id::LATEST, inclusive: false }),
            (Durability::NonDurable, InitialPosition::Earliest) => Some(Start { id: Id::EARLIEST, inclusive: false }),
        });
        let share = (options.total_receiver_queue / u32::try_from(count).unwrap_or(u32::MAX)).max(1);
        let receiver_queue = options.receiver_queue.clamp(1, share);
        let (own_target, window) = memory.and_then(MemoryAccount::reduced_demand).unwrap_or((TARGET_BYTES, u32::MAX));
        let target_bytes = options.receiver_queue_bytes.or(memory.map(|_| own_target));
        // A non-persistent topic drops the messages for which a consumer has no permit.
        let target_bytes = target_bytes.filter(|_| topic.is_persistent());
        let config = PartitionConfig {
            topic: topic.as_str().into(),
            part: self.next_part,
            receiver_queue,
            defers_prefetch: options.defers_prefetch,
            grouping: Grouping { delay: options.ack_delay, batch_index: options.batch_index_ack },
            redelivery_delay: options.redelivery_delay,
            is_shared: options.subscription_type.is_shared(),
            max_message_bytes: memory
                .map_or(usize::MAX, MemoryAccount::largest_message_bytes)
                .min(LARGEST_PAYLOAD_BYTES),
            on_encrypted: options.on_encrypted,
            memory: memory.cloned(),
            demand: target_bytes.map(|bytes| Demand::new(bytes / count, receiver_queue.min(window))),
        };
        let params = SubscribeParams { initial_position, creates_topic: !origin.is_match, ..self.params.clone() };
        let part = PartitionConsumer::open(&self.client, config, start, params, self.arrived.clone()).await?;
        self.next_part += 1;
        Ok(part)
    }
}
