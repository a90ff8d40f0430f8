//! The requests that clients send to a transaction coordinator.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker::api::{Resource, TopicName};
use kafka_protocol::messages::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use kafka_protocol::messages::describe_transactions_response::{TopicData, TransactionState as Described};
use kafka_protocol::messages::list_transactions_response::TransactionState as Listed;
use kafka_protocol::messages::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    DescribeTransactionsRequest, DescribeTransactionsResponse, EndTxnRequest, EndTxnResponse, InitProducerIdRequest,
    InitProducerIdResponse, ListTransactionsRequest, ListTransactionsResponse, ProducerId, TransactionalId,
};
use kafka_transactions::{Action, Caller, Coordinator, Granted, IdState, Outcome, Participant, Producer};
use policies::acls::{Kind, Operation};
use runtime::HashSet;
use runtime::clock::unix_ms;

use super::machine::{Command, Reply};
use super::{ask, caller_of, check_participant, log_of, own_logs, send, unavailable};
use crate::context::{DESCRIBE, PRODUCE};
use crate::rights::Admission;
use crate::{Code, Cx, Refusal, Topic, text};

/// More partitions than the coordinator accepts in one transaction. The names of further ones are not kept.
const MAX_PARTITIONS: usize = 10_000;

/// The names of all states that Kafka's tools may ask for.
const STATES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];

/// Serves an InitProducerId that has a transactional id.
pub(crate) async fn init_producer(cx: Cx, request: InitProducerIdRequest) -> InitProducerIdResponse {
    let id = request.transactional_id.unwrap_or_default();
    let timeout_ms = u32::try_from(request.transaction_timeout_ms).unwrap_or(0);
    let result = match (request.producer_id.0, request.producer_epoch) {
        (-1, -1) => ask(&cx, &id, Action::Init { timeout_ms, was: None }).await,
        (..0, _) | (_, ..0) => Err(Refusal::new(Code::InvalidRequest, "a producer has both an id and an epoch")),
        (was, epoch) => ask(&cx, &id, Action::Init { timeout_ms, was: Some(Producer { id: was, epoch }) }).await,
    };
    if let Err(Refusal { code: Code::InvalidTransactionTimeout, message }) = &result {
        // The response has no field for the reason.
        let max_timeout_ms = cx.shared.settings.transactions.max_timeout_ms;
        tracing::info!(timeout_ms, max_timeout_ms, reason = message, "a transactional Kafka producer is refused");
    }
    let producer = result.as_ref().map_or(Producer { id: -1, epoch: -1 }, |granted| granted.producer);
    InitProducerIdResponse::default()
        .with_error_code(code_of(&result, cx.version >= 4))
        .with_producer_id(ProducerId(producer.id))
        .with_producer_epoch(producer.epoch)
}

/// Adds all partitions, or none if one of them is refused.
pub(super) async fn add_partitions(cx: Cx, request: AddPartitionsToTxnRequest) -> AddPartitionsToTxnResponse {
    let (mut results, mut participants, mut is_refused) = (Vec::new(), Vec::new(), false);
    for wanted in request.v3_and_below_topics {
        let topic = writable_topic(&cx, &wanted.name).await;
        let mut partitions = Vec::new();
        for index in wanted.partitions {
            let code = match topic.as_ref().map(|topic| topic.partition(index).map_err(|refusal| refusal.code())) {
                Ok(Ok(partition)) => {
                    participants.push(Participant::Messages(partition.as_str().into()));
                    0
                }
                Ok(Err(code)) => code,
                Err(refusal) => refusal.code(),
            };
            is_refused |= code != 0;
            partitions.push(
                AddPartitionsToTxnPartitionResult::default()
                    .with_partition_index(index)
                    .with_partition_error_code(code),
            );
            participants.truncate(MAX_PARTITIONS);
        }
        results.push(
            AddPartitionsToTxnTopicResult::default().with_name(wanted.name).with_results_by_partition(partitions),
        );
    }
    let code = if is_refused {
        Code::OperationNotAttempted.code()
    } else if participants.len() == MAX_PARTITIONS {
        Code::InvalidRequest.code()
    } else {
        let producer = Producer { id: request.v3_and_below_producer_id.0, epoch: request.v3_and_below_producer_epoch };
        let added = ask(&cx, &request.v3_and_below_transactional_id, Action::Add { producer, participants }).await;
        code_of(&added, cx.version >= 2)
    };
    let all = results.iter_mut().flat_map(|topic| &mut topic.results_by_partition);
    all.filter(|one| one.partition_error_code == 0).for_each(|one| one.partition_error_code = code);
    AddPartitionsToTxnResponse::default().with_results_by_topic_v3_and_below(results)
}

/// Adds the log that has the group's offsets. The permission for them is checked when they are committed.
pub(super) async fn add_offsets(cx: Cx, request: AddOffsetsToTxnRequest) -> AddOffsetsToTxnResponse {
    let added = async {
        crate::groups::check_group_id(&cx, &request.group_id, Operation::Read).await?;
        let log = cx.shared.areas.groups.log_of(&cx.shared, &cx.client.metadata_namespace, &request.group_id).await;
        let log =
            log.map_err(|_| Refusal::new(Code::CoordinatorNotAvailable, "the log of the group is unavailable"))?;
        let producer = Producer { id: request.producer_id.0, epoch: request.producer_epoch };
        let participants = vec![Participant::Offsets(log.as_str().into())];
        ask(&cx, &request.transactional_id, Action::Add { producer, participants }).await
    };
    AddOffsetsToTxnResponse::default().with_error_code(code_of(&added.await, cx.version >= 2))
}

/// Answers when all participants have the outcome, so a client can read what it has committed.
pub(super) async fn end(cx: Cx, request: EndTxnRequest) -> EndTxnResponse {
    let producer = Producer { id: request.producer_id.0, epoch: request.producer_epoch };
    let outcome = if request.committed { Outcome::Committed } else { Outcome::Aborted };
    let action =
        if cx.version >= 5 { Action::EndEpoch { producer, outcome } } else { Action::End { producer, outcome } };
    let ended = ask(&cx, &request.transactional_id, action).await;
    let response = EndTxnResponse::default().with_error_code(code_of(&ended, cx.version >= 2));
    match ended {
        Ok(Granted { producer, .. }) if cx.version >= 5 => {
            response.with_producer_id(ProducerId(producer.id)).with_producer_epoch(producer.epoch)
        }
        Ok(_) | Err(_) => response,
    }
}

pub(super) async fn describe(cx: Cx, request: DescribeTransactionsRequest) -> DescribeTransactionsResponse {
    let (mut states, mut seen) = (Vec::new(), HashSet::default());
    // An id that is named many times must not multiply the response.
    for id in request.transactional_ids.into_iter().filter(|id| seen.insert(id.clone())) {
        let described = describe_one(&cx, &id).await;
        let described = described.unwrap_or_else(|refusal| Described::default().with_error_code(refusal.code()));
        states.push(described.with_transactional_id(id));
    }
    DescribeTransactionsResponse::default().with_transaction_states(states)
}

/// Lists the transactional ids that this broker coordinates and the client may use.
pub(super) async fn list(cx: Cx, request: ListTransactionsRequest) -> ListTransactionsResponse {
    let unknown = request.state_filters.iter().filter(|state| !STATES.contains(&state.as_str())).cloned().collect();
    let response = ListTransactionsResponse::default().with_unknown_state_filters(unknown);
    let states: Vec<&str> = STATES
        .into_iter()
        .filter(|state| {
            request.state_filters.is_empty() || request.state_filters.iter().any(|one| one.as_str() == *state)
        })
        .collect();
    let producers: HashSet<i64> = request.producer_id_filters.iter().map(|id| id.0).collect();
    let started_before_ms = u64::try_from(request.duration_filter).ok().map(|ms| unix_ms().saturating_sub(ms));
    let listed = async {
        match cx.check_metadata_tenant(Code::TransactionalIdAuthorizationFailed).await {
            Err(refusal) if refusal.code == Code::TransactionalIdAuthorizationFailed => return Ok(Vec::new()),
            checked => checked?,
        }
        let caller = Caller { role: cx.client.caller.role().map(Arc::from), is_restricted: true };
        let is_wanted = Arc::new(move |state: &IdState| {
            let started_ms = state.status.transaction().map(|transaction| transaction.started_ms);
            states.contains(&state.status.name())
                && (producers.is_empty() || producers.contains(&state.producer.id))
                && started_before_ms.is_none_or(|before_ms| started_ms.is_some_and(|started_ms| started_ms < before_ms))
        });
        let mut listed = Vec::new();
        for log in own_logs(&cx.shared, &cx.client.metadata_namespace).await.map_err(unavailable)?.unwrap_or_default() {
            let (is_wanted, caller) = (Arc::clone(&is_wanted), caller.clone());
            let rows = move |coordinator: &Coordinator<Reply>| {
                let wanted = coordinator.ids().filter(|(_, state)| is_wanted(state));
                wanted.map(|(id, state)| (row(id, state), caller.may_use(state))).collect::<Vec<_>>()
            };
            for (row, is_own) in inspect(&cx, &log, rows).await? {
                let admission = cx.admission(Operation::Describe, Kind::TransactionalId, &row.transactional_id).await?;
                listed.extend(admission.filter(|admission| is_own || *admission == Admission::Explicit).map(|_| row));
            }
        }
        Ok::<_, Refusal>(listed)
    };
    match listed.await {
        Ok(listed) => response.with_transaction_states(listed),
        // Admin clients repeat the request after this error only.
        Err(_) => response.with_error_code(Code::CoordinatorLoadInProgress.code()),
    }
}

fn row(id: &str, state: &IdState) -> Listed {
    Listed::default()
        .with_transactional_id(TransactionalId(text(id)))
        .with_producer_id(ProducerId(state.producer.id))
        .with_transaction_state(text(state.status.name()))
}

async fn describe_one(cx: &Cx, id: &str) -> Result<Described, Refusal> {
    let (log, caller, name) =
        (log_of(cx, id, Operation::Describe).await?, caller_of(cx, id, Operation::Describe).await?, id.to_owned());
    let state = inspect(cx, &log, move |coordinator| coordinator.get(&name).cloned()).await?;
    let state = state.ok_or_else(|| Refusal::new(Code::TransactionalIdNotFound, "no such transactional id"))?;
    if !caller.may_use(&state) {
        return Err(Refusal::new(Code::TransactionalIdAuthorizationFailed, "the id belongs to another role"));
    }
    let transaction = state.status.transaction();
    let mut topics: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    let participants = transaction.iter().flat_map(|transaction| &transaction.participants);
    for partition in participants.filter_map(|one| TopicName::parse(one.topic()).ok()).collect::<Vec<_>>() {
        if cx.may(DESCRIBE, Resource::Topic(&partition)).await? {
            topics.entry(cx.kafka_name(&partition)).or_default().push(partition.partition_index().unwrap_or(0) as i32);
        }
    }
    let topic = |(name, partitions): (String, _)| {
        TopicData::default().with_topic(text(name).into()).with_partitions(partitions)
    };
    Ok(Described::default()
        .with_transaction_state(text(state.status.name()))
        .with_transaction_timeout_ms(state.timeout_ms as i32)
        .with_transaction_start_time_ms(transaction.map_or(-1, |transaction| transaction.started_ms as i64))
        .with_producer_id(ProducerId(state.producer.id))
        .with_producer_epoch(state.producer.epoch)
        .with_topics(topics.into_iter().map(topic).collect()))
}

async fn inspect<T: Send + 'static>(
    cx: &Cx,
    log: &TopicName,
    look: impl FnOnce(&Coordinator<Reply>) -> T + Send + 'static,
) -> Result<T, Refusal> {
    send(&cx.shared, log, |reply| Command::Inspect(Box::new(move |state| drop(reply.send(look(state)))))).await
}

/// Returns a topic to which the client may write messages, and so also markers.
async fn writable_topic(cx: &Cx, name: &str) -> Result<Arc<Topic>, Refusal> {
    let writable = async {
        let topic = cx.topic_for(name, PRODUCE).await?;
        cx.authorize(PRODUCE, Resource::Topic(&topic.name), Code::TopicAuthorizationFailed).await?;
        check_participant(&topic.name).map(|()| topic)
    };
    writable.await.map_err(|refusal| refusal.retried_as(Code::CoordinatorNotAvailable))
}

/// Returns the error code of a response. The versions that do not know PRODUCER_FENCED get INVALID_PRODUCER_EPOCH.
fn code_of(result: &Result<Granted, Refusal>, knows_fenced: bool) -> i16 {
    match result {
        Ok(_) => 0,
        Err(refusal) if refusal.code == Code::ProducerFenced && !knows_fenced => Code::InvalidProducerEpoch.code(),
        Err(refusal) => refusal.code(),
    }
}
