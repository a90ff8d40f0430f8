//! Tiered storage: offloading a topic on request, its status, and the scan of a namespace's objects. The two endpoints
//! of `hulse verify`, which Pulsar does not have, are here too.

use authorization::{Access, Permission, PolicyName, TopicOperation};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use broker::api::{OffloadStatus, Position, ScannedObject, TopicName};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::Admin;
use crate::path::{self, ServedTopic, Topic};
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};
use crate::request::{Body, QueryParams};

/// Routes below `/persistent` and `/non-persistent`.
pub(crate) fn topic_routes() -> Routes {
    let permission = Permission::Topic(TopicOperation::Offload);
    Routes::new()
        .route("/{tenant}/{namespace}/{topic}/offload", get(permission, status).put(permission, offload))
        .route("/{tenant}/{namespace}/{topic}/verifyLedger", get(Permission::SuperUser, verify_ledger))
}

/// Routes below `/namespaces`.
pub(crate) fn namespace_routes() -> Routes {
    let permission = Permission::NamespacePolicy(PolicyName::Offload, Access::Read);
    Routes::new()
        .route("/{tenant}/{namespace}/scanOffloadedLedgers", get(permission, scan))
        .route("/{tenant}/{namespace}/orphans", get(Permission::SuperUser, orphans))
}

/// The part of a message id that selects the ledgers to offload.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct FirstKept {
    ledger_id: i64,
}

async fn offload(State(admin): State<Admin>, ServedTopic(topic): ServedTopic, body: Body) -> Answer {
    check_persistent(&topic)?;
    let missing = || Refusal::new(StatusCode::BAD_REQUEST, "messageId is null");
    let FirstKept { ledger_id } = body.parse()?.ok_or_else(missing)?;
    admin.broker.tiered_storage().offload_topic(&topic, Position::new(ledger_id, 0)).await?;
    reply::no_content()
}

async fn status(State(admin): State<Admin>, ServedTopic(topic): ServedTopic) -> Answer {
    let id = |at: Position| json!({ "ledgerId": at.ledger.0, "entryId": at.entry.0, "partitionIndex": -1, "batchIndex": -1, "batchSize": 0 });
    let mut answer = json!({ "status": "NOT_RUN", "lastError": "", "firstUnoffloadedMessage": id(Position::EARLIEST) });
    if !topic.is_persistent() {
        return reply::json(answer);
    }
    match admin.broker.tiered_storage().offload_status(&topic).await? {
        OffloadStatus::NotRun => {}
        OffloadStatus::Running(progress) => {
            answer["status"] = json!("RUNNING");
            answer["progress"] = json!({
                "ledgersDone": progress.ledgers_done,
                "ledgers": progress.ledgers,
                "bytesDone": progress.bytes_done,
                "bytes": progress.bytes,
            });
        }
        OffloadStatus::Succeeded { first_unoffloaded } => {
            (answer["status"], answer["firstUnoffloadedMessage"]) = (json!("SUCCESS"), id(first_unoffloaded));
        }
        OffloadStatus::Failed(error) => (answer["status"], answer["lastError"]) = (json!("ERROR"), json!(error)),
    }
    reply::json(answer)
}

/// Refuses a non-persistent topic with 405. Pulsar fails with 500 here.
fn check_persistent(topic: &TopicName) -> Result<(), Refusal> {
    match topic.is_persistent() {
        true => Ok(()),
        false => Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "a non-persistent topic has no ledgers")),
    }
}

async fn scan(State(admin): State<Admin>, Path((tenant, namespace)): Path<(String, String)>) -> Answer {
    let mut objects = admin.broker.tiered_storage().offloaded_objects(&path::namespace(&tenant, &namespace)?).await?;
    // An object of unknown origin may be another tenant's.
    objects.retain(|scanned| scanned.managed_ledger.is_some() && !scanned.object.is_unfinished);
    let describe = |ScannedObject { object, managed_ledger, is_named }: &ScannedObject| {
        json!({
            "ledger": object.ledger.0,
            "name": object.name,
            "uri": object.url,
            "uuid": object.context.uuid_text(),
            "size": object.bytes,
            "lastModified": object.modified_ms,
            "userMetadata": { "managedledgername": managed_ledger },
            "status": if *is_named { "OK" } else { "NOT_FOUND" },
        })
    };
    let errors = objects.iter().filter(|scanned| !scanned.is_named).count();
    let described: Vec<Value> = objects.iter().map(describe).collect();
    reply::json(json!({ "objects": described, "total": objects.len(), "errors": errors, "unknownObjects": 0 }))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VerifyQuery {
    ledger_id: i64,
    #[serde(default)]
    from_entry: u64,
}

async fn verify_ledger(
    State(admin): State<Admin>,
    Topic(topic): Topic,
    QueryParams(query): QueryParams<VerifyQuery>,
) -> Answer {
    check_persistent(&topic)?;
    let check = admin.broker.tiered_storage().check_ledger(&topic, query.ledger_id, query.from_entry).await?;
    reply::json(json!({
        "nextEntry": check.next_entry,
        "bookieBytes": check.bookie_bytes,
        "objectBytes": check.object_bytes,
        "damage": check.damage,
        "unchecked": check.unchecked,
    }))
}

async fn orphans(State(admin): State<Admin>, Path((tenant, namespace)): Path<(String, String)>) -> Answer {
    let orphans = admin.broker.tiered_storage().orphans(&path::namespace(&tenant, &namespace)?).await?;
    let topic =
        |name: &str| TopicName::from_managed_ledger_name(name).map_or(name.to_owned(), |topic| topic.to_string());
    let ledgers = orphans
        .ledgers
        .iter()
        .map(|orphan| json!({ "ledgerId": orphan.ledger, "topic": topic(&orphan.managed_ledger) }));
    let objects = orphans.objects.iter().map(|ScannedObject { object, managed_ledger, .. }| {
        json!({
            "uri": object.url,
            "ledgerId": object.ledger.0,
            "topic": managed_ledger.as_deref().map(topic),
            "size": object.bytes,
            "unfinishedUpload": object.is_unfinished,
        })
    });
    reply::json(json!({ "ledgers": Vec::from_iter(ledgers), "objects": Vec::from_iter(objects) }))
}
