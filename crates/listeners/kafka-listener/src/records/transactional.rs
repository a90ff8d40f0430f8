//! The two places where writing messages needs the transaction coordinator.

use broker::api::{TopicName, TxnId};
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse};
use kafka_records::Producer;

use crate::{Code, Cx, Refusal};

/// Returns the transaction in which a producer may write to a partition.
pub(super) async fn transaction_of(
    _cx: &Cx,
    transactional_id: &str,
    _producer: Producer,
    _partition: &TopicName,
) -> Result<TxnId, Refusal> {
    Err(Refusal::new(Code::InvalidTxnState, format!("`{transactional_id}` has no open transaction")))
}

/// Serves an InitProducerId that has a transactional id.
pub(super) async fn init_producer_id(_cx: Cx, _request: InitProducerIdRequest) -> InitProducerIdResponse {
    InitProducerIdResponse::default().with_error_code(Code::UnsupportedVersion.code()).with_producer_epoch(-1)
}
