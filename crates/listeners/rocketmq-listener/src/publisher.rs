//! The producers of a connection or a background task, one for each partition that it has written to lately.

use std::sync::Arc;
use std::time::Duration;

use broker::api::{BrokerError, Outbox, Peer, PublishHeader, Session, TopicName};
use gateway::{Gateway, LinkEvent, Links, ProducerId, ProducerOptions, now_ms};
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;
use runtime::HashMap;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::mapping::Entry;
use crate::names;

/// A producer is closed when it has not been used for this long.
const MAX_IDLE: Duration = Duration::from_secs(120);

/// Receives the outcome of a publish: the offset of its first message, if this broker knows it.
pub(crate) type Receipt = oneshot::Sender<Result<Option<u64>, BrokerError>>;

/// `T` is what the caller wants back with the outcome of a publish.
pub(crate) struct Publisher<T> {
    pub(crate) links: Links<T>,
    producers: HashMap<TopicName, (ProducerId, Instant)>,
}

impl<T> Publisher<T> {
    pub(crate) fn new(gateway: &Gateway, session: Session, peer: Peer, outbox: Arc<Outbox>) -> Self {
        Publisher { links: Links::new(gateway, session, peer, outbox), producers: HashMap::default() }
    }

    /// Returns a publisher with every permission, for messages whose senders have been checked.
    pub(crate) fn internal(gateway: &Gateway) -> Self {
        let peer = Peer { client_version: Some("RocketMQ-broker".into()), ..Peer::default() };
        let links = Links::for_task(gateway, gateway.broker().internal_session().session(), peer);
        Publisher { links, producers: HashMap::default() }
    }

    /// Returns the producer for an existing partition on any broker.
    fn producer(&mut self, partition: &TopicName) -> ProducerId {
        let now = Instant::now();
        let (producer, used_at) = self.producers.entry(partition.clone()).or_insert_with(|| {
            let id = self.links.producer(partition.clone(), ProducerOptions { name: None, needs_existing_topic: true });
            if names::group_prefix(partition.local_name()).is_some() {
                self.links.use_for_copies(id);
            }
            (id, now)
        });
        *used_at = now;
        *producer
    }

    /// Returns a future that fails if the partition refuses producers now. See [`Links::check_producer`].
    pub(crate) fn check(&mut self, partition: &TopicName) -> impl Future<Output = Result<(), BrokerError>> + use<T> {
        let producer = self.producer(partition);
        self.links.check_producer(producer)
    }

    pub(crate) fn publish(&mut self, partition: &TopicName, entry: Entry, token: T) {
        let producer = self.producer(partition);
        self.links.publish_with(producer, token, |name, sequence_id| {
            let messages = entry.metadata.num_messages_in_batch().unsigned_abs();
            let (producer_name, publish_time) = (name.to_owned(), now_ms());
            let metadata = MessageMetadata { producer_name, sequence_id, publish_time, ..entry.metadata };
            let header = PublishHeader { sequence_id, messages, ..PublishHeader::default() };
            (header, PayloadBlock::build(&metadata, &entry.payload))
        });
    }

    pub(crate) fn close_idle(&mut self, now: Instant) {
        self.producers.retain(|_, (id, used_at)| now < *used_at + MAX_IDLE || !self.links.close_producer(*id));
        self.links.shrink();
    }
}

impl Publisher<Receipt> {
    /// Publishes now, and returns a future of the outcome. It resolves only if [`Self::collect_receipts`] is called.
    pub(crate) fn submit(
        &mut self,
        partition: &TopicName,
        entry: Entry,
    ) -> impl Future<Output = Result<Option<u64>, BrokerError>> + use<> {
        let (receipt, outcome) = oneshot::channel();
        self.publish(partition, entry, receipt);
        async { outcome.await.unwrap_or_else(|_| Err(BrokerError::stopping())) }
    }

    pub(crate) fn collect_receipts(&mut self) {
        while let Some(event) = self.links.next_event() {
            if let LinkEvent::Published { token, first_index, result, .. } = event {
                // The connection that has waited for it may be gone.
                let _ = token.send(result.map(|_| first_index));
            }
        }
    }
}
