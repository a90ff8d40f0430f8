//! `/admin/v3/transactions`: coordinators, their transactions, and the transaction state of topics and subscriptions.

use std::collections::BTreeMap;

use authorization::{Caller, Permission, TopicOperation};
use axum::extract::{Extension, FromRequestParts, Path};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use broker::api::{
    ActiveTransaction, AuthorizationError, CoordinatorError, CoordinatorRefusal as Refused, CoordinatorRequest,
    Outcome, Participant, Position, Resource, TopicName, TransactionOwner, TxnId, coordinators_topic,
};
use broker::stats::LogStats;
use broker::{BrokerError, BrokerErrorKind as Kind};
use http_client::escaped;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::Admin;
use crate::path::{ServedTopic, Subscription};
use crate::peer_brokers::HttpPeerBrokers;
use crate::permission_checks::{Routes, get, post};
use crate::reply::{self, Answer, Refusal};
use crate::request::{Body, QueryParams, flag, whole_number};

pub(crate) const ROOT: &str = "/admin/v3/transactions";

/// The transaction routes. Coordinator data is restricted to super-users, because it names topics and roles of all
/// tenants. Other callers see only the parts of a transaction that they have permissions for.
pub(crate) fn routes() -> Routes {
    use Permission::SuperUser;
    let stats = Permission::Topic(TopicOperation::GetStats);
    let (topic, id) = ("{tenant}/{namespace}/{topic}", "{coordinator}/{sequence}");
    let subscription = format!("{topic}/{{subscription}}");
    Routes::new()
        .route("/coordinators", get(Permission::Open, coordinators))
        .route("/coordinatorStats", get(SuperUser, coordinator_stats))
        .route("/coordinatorInternalStats/{coordinator}", get(SuperUser, coordinator_log))
        .route("/transactionCoordinator/replicas", post(SuperUser, scale))
        .route("/externalCoordinator", post(SuperUser, external_coordinator))
        .route("/slowTransactions/{milliseconds}", get(SuperUser, slow))
        .route(&format!("/transactionMetadata/{id}"), get(Permission::Open, metadata))
        .route(&format!("/abortTransaction/{id}"), post(SuperUser, abort))
        .route(&format!("/transactionBufferStats/{topic}"), get(stats, buffer))
        .route(&format!("/transactionBufferInternalStats/{topic}"), get(stats, snapshots))
        .route(&format!("/transactionInBufferStats/{topic}/{id}"), get(stats, in_buffer))
        .route(&format!("/pendingAckStats/{subscription}"), get(stats, pending_acks))
        .route(&format!("/pendingAckInternalStats/{subscription}"), get(stats, pending_ack_log))
        .route(&format!("/transactionInPendingAckStats/{subscription}/{id}"), get(stats, in_pending_acks))
        .route(&format!("/positionStatsInPendingAck/{subscription}/{{ledger}}/{{entry}}"), get(stats, message_state))
}

/// Extracts the listener's state if transactions are enabled, and responds with 503 otherwise.
struct TransactionsEnabled(Admin);

impl FromRequestParts<Admin> for TransactionsEnabled {
    type Rejection = Refusal;

    async fn from_request_parts(_: &mut Parts, admin: &Admin) -> Result<Self, Refusal> {
        if admin.broker.has_transactions() {
            return Ok(Self(admin.clone()));
        }
        let reason = "This Broker is not configured with transactionCoordinatorEnabled=true.";
        Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, reason))
    }
}

/// A transaction id in a request path.
#[derive(Deserialize)]
struct Id {
    coordinator: u64,
    sequence: u64,
}

impl From<Id> for TxnId {
    fn from(id: Id) -> TxnId {
        TxnId::new(id.coordinator, id.sequence)
    }
}

#[derive(Deserialize)]
struct EntryPath {
    ledger: i64,
    entry: i64,
}

/// The query parameters of all transaction endpoints. Each endpoint reads those that apply to it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Query {
    coordinator_id: Option<u64>,
    batch_index: Option<u32>,
    #[serde(default, deserialize_with = "flag")]
    low_water_marks: Option<bool>,
    /// Whether to include the metadata of each ledger of a log.
    #[serde(default, deserialize_with = "flag")]
    metadata: Option<bool>,
}

impl Query {
    async fn with_metadata(&self, admin: &Admin, mut log: LogStats) -> Result<LogStats, BrokerError> {
        if self.metadata == Some(true) {
            admin.broker.add_ledger_metadata(&mut log.managed_ledger_internal_stats).await?;
        }
        Ok(log)
    }

    /// Responds with `stats`, adding the low watermarks if they were requested. `ended_below` holds, for each
    /// coordinator, the sequence number below which all transactions have ended.
    fn with_low_watermarks(&self, mut stats: Value, ended_below: &BTreeMap<u64, u64>) -> Answer {
        if self.low_water_marks == Some(true) {
            stats["lowWaterMarks"] =
                ended_below.iter().map(|(id, oldest)| (id.to_string(), low_watermark(*oldest))).collect();
        }
        reply::json(stats)
    }
}

/// The highest sequence number up to which all transactions have ended.
fn low_watermark(oldest: u64) -> i64 {
    oldest.wrapping_sub(1) as i64
}

/// Returns the local result. If that is a redirect, requests `path` from the owning broker instead.
async fn local_or_forward(admin: &Admin, local: Result<Value, BrokerError>, path: &str) -> Result<Value, BrokerError> {
    let Err(BrokerError { redirect_to: Some(owner), .. }) = &local else { return local };
    let client = HttpPeerBrokers { options: admin.settings().broker_client.clone() };
    let url = broker::api::peer_url(&client, &owner.url, owner.url_tls.as_deref())?;
    client.call(url, Method::GET, &format!("{ROOT}/{path}"), Value::Null).await
}

async fn coordinators(TransactionsEnabled(admin): TransactionsEnabled) -> Answer {
    let mut all = Vec::new();
    for id in 0..admin.broker.transactions().coordinators().await? {
        let owner = admin.broker.lookup(&coordinators_topic().partition(id)).await?;
        all.push(json!({ "id": id, "brokerServiceUrl": owner.service_url }));
    }
    reply::json(all)
}

async fn coordinator_stats(
    TransactionsEnabled(admin): TransactionsEnabled,
    QueryParams(query): QueryParams<Query>,
) -> Answer {
    if let Some(id) = query.coordinator_id {
        return reply::json(stats_of(&admin, id).await?);
    }
    let mut all = BTreeMap::new();
    for id in 0..admin.broker.transactions().coordinators().await? {
        let local = stats_of(&admin, id.into()).await;
        all.insert(id, local_or_forward(&admin, local, &format!("coordinatorStats?coordinatorId={id}")).await?);
    }
    reply::json(all)
}

async fn stats_of(admin: &Admin, coordinator: u64) -> Result<Value, BrokerError> {
    let stats = admin.broker.transactions().coordinator_stats(coordinator).await?;
    Ok(json!({
        "state": "Ready",
        "leastSigBits": stats.newest.map_or(-1, |newest| newest as i64),
        "lowWaterMark": low_watermark(stats.oldest),
        "ongoingTxnSize": stats.active,
        "recoverStartTime": stats.recovered_ms.0,
        "recoverEndTime": stats.recovered_ms.1,
    }))
}

async fn coordinator_log(
    TransactionsEnabled(admin): TransactionsEnabled,
    Path(id): Path<u64>,
    QueryParams(query): QueryParams<Query>,
) -> Answer {
    let log = admin.broker.transactions().coordinator_log_stats(id).await?;
    reply::json(json!({ "transactionLogStats": query.with_metadata(&admin, log).await? }))
}

async fn scale(TransactionsEnabled(admin): TransactionsEnabled, body: Body) -> Answer {
    let wanted = body.value().as_ref().and_then(whole_number).and_then(|count| i32::try_from(count).ok());
    let wanted = wanted.ok_or_else(|| Refusal::malformed("expected the number of coordinators"))?;
    let present = admin.broker.transactions().coordinators().await?;
    let Some(wanted) = u32::try_from(wanted).ok().filter(|wanted| *wanted > present) else {
        let reason = format!("there are {present} coordinators, and their number can only grow");
        return Err(Refusal::new(StatusCode::NOT_ACCEPTABLE, reason));
    };
    admin.broker.transactions().add_coordinators(wanted).await?;
    reply::no_content()
}

async fn slow(
    TransactionsEnabled(admin): TransactionsEnabled,
    Path(age_ms): Path<u64>,
    QueryParams(query): QueryParams<Query>,
) -> Answer {
    if let Some(id) = query.coordinator_id {
        return reply::json(older_than(&admin, id, age_ms).await?);
    }
    let mut all = Map::new();
    for id in 0..admin.broker.transactions().coordinators().await? {
        let local = older_than(&admin, id.into(), age_ms).await;
        let path = format!("slowTransactions/{age_ms}?coordinatorId={id}");
        if let Value::Object(found) = local_or_forward(&admin, local, &path).await? {
            all.extend(found);
        }
    }
    reply::json(all)
}

async fn older_than(admin: &Admin, coordinator: u64, age_ms: u64) -> Result<Value, BrokerError> {
    let mut found = Map::new();
    for transaction in admin.broker.transactions().active_transactions(coordinator).await? {
        if transaction.age_ms >= age_ms {
            found.insert(transaction.id.to_string(), describe(admin, &transaction).await?);
        }
    }
    Ok(found.into())
}

async fn metadata(
    TransactionsEnabled(admin): TransactionsEnabled,
    Extension(caller): Extension<Caller>,
    Path(id): Path<Id>,
) -> Answer {
    let id = TxnId::from(id);
    let found =
        admin.broker.transactions().active_transactions(id.coordinator).await?.into_iter().find(|one| one.id == id);
    let mut transaction = found.ok_or_else(|| Refusal::not_found(Refused::NotFound { id }.to_string()))?;
    if !is_authorized(&admin, &caller, Permission::SuperUser, Resource::Cluster).await? {
        transaction.owner.take_if(|owner| caller.original_principal().or(caller.role()) != Some(&**owner));
        for participant in std::mem::take(&mut transaction.participants) {
            let Ok(topic) = TopicName::parse(participant.topic()) else { continue };
            if is_authorized(&admin, &caller, Permission::Topic(TopicOperation::GetStats), Resource::Topic(&topic))
                .await?
            {
                transaction.participants.push(participant);
            }
        }
    }
    reply::json(describe(&admin, &transaction).await?)
}

async fn is_authorized(
    admin: &Admin,
    caller: &Caller,
    permission: Permission,
    object: Resource<'_>,
) -> Result<bool, BrokerError> {
    match admin.broker.authorize(caller, permission, object).await {
        Ok(()) => Ok(true),
        Err(AuthorizationError::Denied(_)) => Ok(false),
        Err(AuthorizationError::Undecided(error)) => Err(error),
    }
}

async fn describe(admin: &Admin, transaction: &ActiveTransaction) -> Result<Value, BrokerError> {
    let id @ TxnId { coordinator, sequence } = transaction.id;
    let (mut produced, mut acked) = (json!({}), json!({}));
    for participant in &transaction.participants {
        let Ok(topic) = TopicName::parse(participant.topic()) else { continue };
        let names = format!("{}/{}", topic.namespace_str(), escaped(topic.local_name()));
        let (target, local, path) = match participant {
            Participant::Topic(_) => {
                let local = of_buffer(admin, &topic, id).await;
                (&mut produced[&**participant.topic()], local, format!("transactionInBufferStats/{names}"))
            }
            Participant::Subscription { name, .. } => {
                let local = of_pending_acks(admin, &topic, name, id).await;
                let path = format!("transactionInPendingAckStats/{names}/{}", escaped(&escaped(name)));
                (&mut acked[&**participant.topic()][&**name], local, path)
            }
        };
        *target = match local_or_forward(admin, local, &format!("{path}/{coordinator}/{sequence}")).await {
            Err(error) if matches!(error.kind, Kind::TopicNotFound | Kind::SubscriptionNotFound) => json!({}),
            found => found?,
        };
    }
    Ok(json!({
        "txnId": id.to_string(),
        "status": transaction.status.to_string(),
        "openTimestamp": transaction.opened_ms,
        // Despite its name this is a duration, as in Pulsar.
        "timeoutAt": transaction.ttl_ms,
        "producedPartitions": produced,
        "ackedPartitions": acked,
        "owner": transaction.owner.as_deref(),
    }))
}

async fn abort(TransactionsEnabled(admin): TransactionsEnabled, Path(id): Path<Id>) -> Answer {
    let id = TxnId::from(id);
    admin.broker.transactions().connect_coordinator(id.coordinator).await?;
    let what = CoordinatorRequest::End { id, caller: TransactionOwner::Unrestricted, outcome: Outcome::Aborted };
    let Err(error) = admin.broker.transactions().ask_coordinator(id.coordinator, what).await else {
        return reply::no_content();
    };
    let status = match error {
        CoordinatorError::Refused(Refused::NotFound { .. }) => StatusCode::NOT_FOUND,
        CoordinatorError::Refused(Refused::WrongStatus { .. }) => StatusCode::CONFLICT,
        CoordinatorError::NotHere(_)
        | CoordinatorError::Refused(Refused::NotReady { .. } | Refused::TooMany { .. } | Refused::Full { .. }) => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    Err(Refusal::new(status, error.to_string()))
}

/// Serves another broker's request about a Kafka transaction. Pulsar has no such route.
async fn external_coordinator(TransactionsEnabled(admin): TransactionsEnabled, body: Body) -> Answer {
    reply::json(admin.broker.serve_external_coordinator(body.value().unwrap_or_default()).await?)
}

/// Responds with the statistics of a topic's transaction buffer, which tracks the transactions that published to it.
async fn buffer(
    TransactionsEnabled(admin): TransactionsEnabled,
    ServedTopic(topic): ServedTopic,
    QueryParams(query): QueryParams<Query>,
) -> Answer {
    let stats = admin.broker.transactions().buffer_stats(&topic, None).await?;
    let response = json!({
        "state": "Ready",
        "maxReadPosition": stats.last_readable.to_string(),
        "ongoingTxnSize": stats.counts.open,
        "totalAbortedTransactions": stats.counts.aborted,
        "recoverStartTime": stats.recovered_ms.0,
        "recoverEndTime": stats.recovered_ms.1,
        // This broker never takes snapshots.
        "lastSnapshotTimestamps": 0,
    });
    query.with_low_watermarks(response, &stats.low_water_marks)
}

async fn snapshots(_: TransactionsEnabled, ServedTopic(topic): ServedTopic) -> Answer {
    Err(Refusal::not_found(format!(
        "this broker does not use transaction buffer snapshots: it recovers the transactions of {topic} from the topic's log"
    )))
}

async fn in_buffer(
    TransactionsEnabled(admin): TransactionsEnabled,
    ServedTopic(topic): ServedTopic,
    Path(id): Path<Id>,
) -> Answer {
    reply::json(of_buffer(&admin, &topic, id.into()).await?)
}

async fn of_buffer(admin: &Admin, topic: &TopicName, id: TxnId) -> Result<Value, BrokerError> {
    let stats = admin.broker.transactions().buffer_stats(topic, Some(id)).await?;
    Ok(json!({ "startPosition": stats.first_message.map(|first| first.to_string()), "aborted": stats.is_aborted }))
}

/// Responds with the statistics of a subscription's pending acknowledgements: those made in transactions that are still
/// open.
async fn pending_acks(
    TransactionsEnabled(admin): TransactionsEnabled,
    Subscription { topic, name }: Subscription,
    QueryParams(query): QueryParams<Query>,
) -> Answer {
    let stats = admin.broker.transactions().pending_ack_stats(&topic, &name).await?;
    let response = json!({
        "state": stats.state,
        "ongoingTxnSize": stats.open,
        "recoverStartTime": stats.recovered_ms.0,
        "recoverEndTime": stats.recovered_ms.1,
    });
    query.with_low_watermarks(response, &stats.low_water_marks)
}

async fn pending_ack_log(
    TransactionsEnabled(admin): TransactionsEnabled,
    Subscription { topic, name }: Subscription,
    QueryParams(query): QueryParams<Query>,
) -> Answer {
    let log = admin.broker.transactions().pending_ack_log_stats(&topic, &name).await?;
    reply::json(json!({ "pendingAckLogStats": query.with_metadata(&admin, log).await? }))
}

async fn in_pending_acks(
    TransactionsEnabled(admin): TransactionsEnabled,
    Subscription { topic, name }: Subscription,
    Path(id): Path<Id>,
) -> Answer {
    reply::json(of_pending_acks(&admin, &topic, &name, id.into()).await?)
}

async fn of_pending_acks(admin: &Admin, topic: &TopicName, name: &str, id: TxnId) -> Result<Value, BrokerError> {
    let held = admin.broker.transactions().pending_ack_stats(topic, name).await?.cumulative.filter(|(by, _)| *by == id);
    Ok(json!({ "cumulativeAckPosition": held.map(|(_, through)| through.to_string()) }))
}

async fn message_state(
    TransactionsEnabled(admin): TransactionsEnabled,
    Subscription { topic, name }: Subscription,
    Path(EntryPath { ledger, entry }): Path<EntryPath>,
    QueryParams(query): QueryParams<Query>,
) -> Answer {
    let state = admin
        .broker
        .transactions()
        .message_state(&topic, &name, Position::new(ledger, entry), query.batch_index)
        .await?;
    reply::json(json!({ "state": state }))
}
