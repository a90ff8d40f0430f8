//! The requests that a transaction coordinator sends to the brokers that own the transaction's topics and
//! subscriptions.

use pulsar_proto::Command;
use pulsar_proto::proto::{
    CommandEndTxnOnPartition, CommandEndTxnOnSubscription, ServerError, Subscription, TxnAction,
};
use pulsar_proto::transaction::{Outcome, TxnId};

use crate::client::Client;
use crate::error::RequestError;

impl Client {
    /// Commits or aborts a transaction on a topic or on one of its subscriptions. This method is meant for brokers. It
    /// sends one request to the broker of the service URL, without lookup or retry. `oldest` is the sequence of the
    /// oldest transaction that the coordinator still has.
    ///
    /// # Errors
    /// [`RequestError`] if the request fails; it is safe to retry.
    pub async fn end_transaction_at(
        &self,
        topic: &str,
        subscription: Option<&str>,
        id: TxnId,
        outcome: Outcome,
        oldest: u64,
    ) -> Result<(), RequestError> {
        let (_, connection) = self.any_broker().await?;
        let (txnid_most_bits, txnid_least_bits) = (Some(id.coordinator), Some(id.sequence));
        let txn_action = Some(TxnAction::from(outcome) as i32);
        let txnid_least_bits_of_low_watermark = Some(oldest.wrapping_sub(1));
        let ask = |request_id| match subscription {
            None => Command::from(CommandEndTxnOnPartition {
                request_id,
                txnid_least_bits,
                txnid_most_bits,
                topic: Some(topic.to_owned()),
                txn_action,
                txnid_least_bits_of_low_watermark,
            }),
            Some(name) => Command::from(CommandEndTxnOnSubscription {
                request_id,
                txnid_least_bits,
                txnid_most_bits,
                subscription: Some(Subscription { topic: topic.to_owned(), subscription: name.to_owned() }),
                txn_action,
                txnid_least_bits_of_low_watermark,
            }),
        };
        let (error, message) = match connection.request(ask).await? {
            Command::EndTxnOnPartitionResponse(answer) => (answer.error, answer.message),
            Command::EndTxnOnSubscriptionResponse(answer) => (answer.error, answer.message),
            _ => return Err(connection.unexpected()),
        };
        let Some(code) = error else { return Ok(()) };
        let code = ServerError::try_from(code).unwrap_or(ServerError::UnknownError);
        Err(RequestError::Refused { code, message: message.unwrap_or_default() })
    }
}
