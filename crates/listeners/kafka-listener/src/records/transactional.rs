//! The two places where writing messages needs the transaction coordinator.

use broker::api::{TopicName, TxnId};
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse};
use kafka_records::Producer;

use crate::{Cx, Refusal};

/// Returns the transaction in which a producer may write to a partition.
pub(super) async fn transaction_of(
    cx: &Cx,
    transactional_id: &str,
    producer: Producer,
    partition: &TopicName,
) -> Result<TxnId, Refusal> {
    crate::transactions::transaction_of(cx, transactional_id, producer.id, producer.epoch, partition).await
}

/// Serves an InitProducerId that has a transactional id.
pub(super) async fn init_producer_id(cx: Cx, request: InitProducerIdRequest) -> InitProducerIdResponse {
    crate::transactions::init_producer(cx, request).await
}
