//! The requests that brokers send each other about a transaction, as JSON. A broker that gets one answers it itself or
//! refuses it, and never passes it on.

use std::sync::{Arc, Weak};

use broker::api::{BrokerError, BrokerErrorKind, ExternalCoordinator, TopicName};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kafka_transactions::{Action, Caller, Outcome, Participant, Producer, Request, TransactionId};
use peers::Owner;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::participants::{Ending, end_offsets_here, verify_here};
use super::{LOG, unavailable};
use crate::nodes::SERVICE;
use crate::{Code, Refusal, Shared};

/// Answers the brokers of earlier releases, which ask through the admin REST API.
pub(super) struct Service(pub(super) Weak<Shared>);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "camelCase", rename_all_fields = "camelCase")]
enum PeerRequest {
    /// From a participant to the coordinator. The answer is the transaction's coordinator and sequence.
    Verify {
        log: String,
        transactional_id: String,
        role: Option<String>,
        is_restricted: bool,
        producer_id: i64,
        epoch: i16,
        participant: String,
        is_of_offsets: bool,
        /// The participant is added to the transaction. Brokers of 0.4.0 ignore this.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        adds: bool,
    },
    /// From the coordinator to the owner of a log of groups. The answer is null.
    EndOffsets { log: String, transaction: (u64, u64), producer_id: i64, is_committed: bool },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum PeerAnswer<T> {
    Granted(T),
    /// Kafka's error code, and the message.
    Refused(i16, String),
}

/// Sends a participant's request to the owner of `log`. Returns `None` if that is this broker.
pub(super) async fn verify(
    shared: &Shared,
    log: &TopicName,
    request: &Request,
) -> Result<Option<TransactionId>, Refusal> {
    let Request { id, caller, action } = request;
    let (producer, participant) = match action {
        Action::Verify { producer, participant } => (producer, participant),
        Action::Add { producer, participants } if participants.len() == 1 => (producer, &participants[0]),
        _ => unreachable!("clients send their other requests to the coordinator themselves"),
    };
    let request = || PeerRequest::Verify {
        log: log.to_string(),
        transactional_id: id.to_string(),
        role: caller.role.as_deref().map(str::to_owned),
        is_restricted: caller.is_restricted,
        producer_id: producer.id,
        epoch: producer.epoch,
        participant: participant.topic().to_string(),
        is_of_offsets: matches!(participant, Participant::Offsets(_)),
        adds: matches!(action, Action::Add { .. }),
    };
    Ok(ask(shared, log, request).await?.map(|(coordinator, sequence)| TransactionId { coordinator, sequence }))
}

/// Delivers an outcome to the owner of a log of groups. Returns `None` if that is this broker.
pub(super) async fn end_offsets(shared: &Shared, log: &TopicName, ending: Ending) -> Result<Option<()>, Refusal> {
    let Ending { transaction: TransactionId { coordinator, sequence }, producer_id, outcome } = ending;
    let (transaction, is_committed) = ((coordinator, sequence), outcome == Outcome::Committed);
    ask(shared, log, || PeerRequest::EndOffsets { log: log.to_string(), transaction, producer_id, is_committed }).await
}

async fn ask<T: DeserializeOwned>(
    shared: &Shared,
    log: &TopicName,
    request: impl FnOnce() -> PeerRequest,
) -> Result<Option<T>, Refusal> {
    let Some(peers) = &shared.nodes.peers else { return Ok(None) };
    let Some(owner) = Owner::other(&shared.broker.lookup(log).await.map_err(unavailable)?) else { return Ok(None) };
    let answer = peers.call(&SERVICE, &owner, json!(request()).to_string().as_bytes()).await;
    match serde_json::from_slice(&answer.map_err(|error| unavailable(error.into()))?) {
        Ok(PeerAnswer::Granted(granted)) => Ok(Some(granted)),
        Ok(PeerAnswer::Refused(code, message)) => {
            Err(Refusal::new(Code::try_from_code(code).unwrap_or(Code::CoordinatorNotAvailable), message))
        }
        Err(error) => Err(Refusal::new(Code::CoordinatorNotAvailable, format!("cannot parse an answer: {error}"))),
    }
}

impl ExternalCoordinator for Service {
    fn serve(&self, request: Value) -> BoxFuture<'_, Result<Value, BrokerError>> {
        Box::pin(async move {
            answer(&self.0.upgrade().ok_or_else(BrokerError::stopping)?, serde_json::from_value(request)).await
        })
    }
}

/// Answers the call of another broker.
pub(crate) async fn answer_broker(shared: Arc<Shared>, request: Bytes) -> Result<Bytes, BrokerError> {
    if !shared.settings.transactions.is_enabled {
        let message = "transactions are disabled: set transactionCoordinatorEnabled on every broker";
        return Err(BrokerError::new(BrokerErrorKind::ServiceNotReady, message));
    }
    Ok(answer(&shared, serde_json::from_slice(&request)).await?.to_string().into())
}

async fn answer(shared: &Arc<Shared>, request: serde_json::Result<PeerRequest>) -> Result<Value, BrokerError> {
    let invalid = |error| BrokerError::new(BrokerErrorKind::InvalidArgument, format!("invalid request: {error}"));
    Ok(json!(match serve(shared, request.map_err(invalid)?).await {
        Ok(granted) => PeerAnswer::Granted(granted),
        Err(refusal) => PeerAnswer::Refused(refusal.code(), refusal.message),
    }))
}

async fn serve(shared: &Arc<Shared>, request: PeerRequest) -> Result<Value, Refusal> {
    match request {
        PeerRequest::Verify {
            log,
            transactional_id,
            role,
            is_restricted,
            producer_id,
            epoch,
            participant,
            is_of_offsets,
            adds,
        } => {
            let kind = if is_of_offsets { Participant::Offsets } else { Participant::Messages };
            let (producer, participant) = (Producer { id: producer_id, epoch }, kind(participant.into()));
            let caller = Caller { role: role.map(Arc::from), is_restricted };
            let action = match adds {
                true => Action::Add { producer, participants: vec![participant] },
                false => Action::Verify { producer, participant },
            };
            let request = Request { id: transactional_id.into(), caller, action };
            let transaction = verify_here(shared, &partition_of(&log, LOG)?, request).await?;
            Ok(json!([transaction.coordinator, transaction.sequence]))
        }
        PeerRequest::EndOffsets { log, transaction: (coordinator, sequence), producer_id, is_committed } => {
            let outcome = if is_committed { Outcome::Committed } else { Outcome::Aborted };
            let ending = Ending { transaction: TransactionId { coordinator, sequence }, producer_id, outcome };
            end_offsets_here(shared, &partition_of(&log, "__consumer_offsets")?, ending).await.map(|()| Value::Null)
        }
    }
}

/// Parses the name of a partition of an internal topic. Opening any other log would fence its writer.
fn partition_of(name: &str, internal: &str) -> Result<TopicName, Refusal> {
    let topic = TopicName::parse(name).ok().filter(|topic| topic.partitioned_topic().local_name() == internal);
    topic.ok_or_else(|| Refusal::new(Code::InvalidRequest, format!("`{name}` is not a partition of {internal}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Brokers of different releases exchange these during a rolling upgrade.
    #[test]
    fn requests_and_answers_are_stable() {
        let end = PeerRequest::EndOffsets {
            log: "l".to_owned(),
            transaction: (1, 2),
            producer_id: 1 << 61,
            is_committed: true,
        };
        let golden = json!({"request": "endOffsets", "log": "l", "transaction": [1, 2], "producerId": 1_i64 << 61, "isCommitted": true});
        assert_eq!(json!(end), golden);
        let verify = json!({"request": "verify", "log": "l", "transactionalId": "t", "role": null, "isRestricted": false,
            "producerId": 7, "epoch": 2, "participant": "p", "isOfOffsets": false});
        assert_eq!(json!(serde_json::from_value::<PeerRequest>(verify.clone()).unwrap()), verify);
        assert_eq!(json!(PeerAnswer::<()>::Refused(48, "no".to_owned())), json!({"refused": [48, "no"]}));
        assert!(matches!(serde_json::from_value(json!({"granted": null})), Ok(PeerAnswer::Granted(()))));
    }
}
