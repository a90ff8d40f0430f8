//! The producers of `hulse publish`. One serves the whole topic, unless this command chooses the partitions itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::schema::Schema;
use client::{Client, OutgoingMessage, Producer, ProducerOptions};
use json_record::{Key, Partitioner, Publication};
use pulsar_proto::TopicName;

use crate::failure::Failure;
use crate::runtime::wall_clock_ms;

/// This many messages without a key go to one partition, so that its batches fill.
const MESSAGES_PER_TURN: u64 = 1000;

/// Invariant: of the producers of a partition, at most one has pending messages, so those keep their order.
pub(super) struct Producers {
    client: Client,
    topic: TopicName,
    options: ProducerOptions,
    /// It is 1 for a topic without partitions.
    partitions: u32,
    partitioner: Partitioner,
    /// The schemas that producers have had, and the index of the last message's.
    schemas: Vec<Option<Arc<Schema>>>,
    schema: usize,
    /// The producers by the index of their schema and their partition. That of the whole topic has no partition.
    open: BTreeMap<(usize, Option<u32>), Producer>,
    /// Counts the messages without a key, from a number that differs between runs.
    keyless: u64,
}

impl Producers {
    /// Opens a producer at once, so that the topic exists and a refusal comes before any input is read.
    pub(super) async fn open(
        client: &Client,
        topic: &TopicName,
        options: ProducerOptions,
        schema: Option<Arc<Schema>>,
    ) -> Result<Self, Failure> {
        let typed = ProducerOptions { schema: schema.as_deref().cloned(), ..options.clone() };
        let producer = client.producer(topic.as_str(), typed).await?;
        Ok(Producers {
            client: client.clone(),
            topic: topic.clone(),
            options,
            partitions: u32::try_from(producer.partitions()).unwrap_or(u32::MAX),
            partitioner: Partitioner::Pulsar,
            schemas: vec![schema],
            schema: 0,
            open: BTreeMap::from([((0, None), producer)]),
            keyless: wall_clock_ms().wrapping_mul(MESSAGES_PER_TURN),
        })
    }

    pub(super) fn partitions(&self) -> u32 {
        self.partitions
    }

    pub(super) async fn set_partitioner(&mut self, partitioner: Partitioner) {
        if partitioner != self.partitioner && self.partitions > 1 {
            self.close().await;
            self.partitioner = partitioner;
        }
    }

    /// Queues a message, and waits while too many are pending.
    pub(super) async fn queue(&mut self, Publication { message, schema, .. }: Publication) -> Result<(), Failure> {
        self.switch_to(schema).await;
        let partition = (self.partitioner != Partitioner::Pulsar).then(|| self.partition_for(&message));
        let key = (self.schema, partition);
        if !self.open.contains_key(&key) {
            let mut options = self.options.clone();
            options.schema = self.schemas[self.schema].as_deref().cloned();
            options.max_pending_bytes /= partition.map_or(1, |_| self.partitions as usize);
            let topic = partition.map_or_else(|| self.topic.clone(), |index| self.topic.partition(index));
            self.open.insert(key, self.client.producer(topic.as_str(), options).await?);
        }
        self.open[&key].queue(message).await?;
        Ok(())
    }

    /// Waits for the outcomes of all queued messages, and closes the producers. Dropping the future abandons no message.
    pub(super) async fn close(&mut self) {
        self.flush().await;
        while let Some((_, producer)) = self.open.pop_first() {
            producer.close().await;
        }
    }

    /// A topic may limit its producers, so those of other schemas stay open only when the schemas alternate.
    async fn switch_to(&mut self, schema: Option<Arc<Schema>>) {
        let known =
            self.schemas.iter().position(|one| one.as_ref().map(Arc::as_ptr) == schema.as_ref().map(Arc::as_ptr));
        match known {
            Some(index) if index == self.schema => {}
            Some(index) => {
                self.flush().await;
                self.schema = index;
            }
            None => {
                self.close().await;
                self.schema = self.schemas.len();
                self.schemas.push(schema);
            }
        }
    }

    async fn flush(&self) {
        self.open.values().for_each(Producer::end_batches);
        for producer in self.open.values() {
            producer.flush().await;
        }
    }

    fn partition_for(&mut self, message: &OutgoingMessage) -> u32 {
        if let Some(key) = Key::of_outgoing(message) {
            return self.partitioner.partition(&key, self.partitions);
        }
        self.keyless += 1;
        (self.keyless / MESSAGES_PER_TURN % u64::from(self.partitions)) as u32
    }
}
