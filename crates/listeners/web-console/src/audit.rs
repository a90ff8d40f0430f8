//! Reads the audit trail of all brokers. Pulsar does not have these endpoints.
//!
//! Superusers read all records. The administrators of a tenant read those that concern it.

pub(crate) mod tenants;

use std::collections::BTreeMap;
use std::time::Duration;

use admin::reply::{self, Answer, Refusal};
use admin::{Admin, Routes, get};
use audit_trail::{Found, Query, Record};
use authorization::{Caller, Permission};
use axum::Extension;
use axum::extract::{self, Path, State};
use axum::http::StatusCode;
use broker::BrokerError;
use network::{Answers, Question};
use serde_json::json;
use telemetry::AuditKind;

use crate::{Console, INSPECTOR};

/// The question for the records in a broker's memory. The broker that asks has checked the permission.
pub(crate) const VERB: &str = "audit";
const PATIENCE: Duration = Duration::from_secs(3);

const LISTS: [List; 3] = [
    List { kind: AuditKind::Change, path: "audit", target: "audit" },
    List { kind: AuditKind::View, path: "audit/messages", target: admin::VIEWS_TARGET },
    List { kind: AuditKind::Access, path: "audit/access", target: "audit::access" },
];

/// The records of one kind.
#[derive(Clone, Copy)]
struct List {
    kind: AuditKind,
    /// It follows `/admin/v2/`, and the path of each tenant.
    path: &'static str,
    /// The target of their lines in the log.
    target: &'static str,
}

pub(crate) fn routes() -> Routes {
    LISTS.into_iter().fold(Routes::new(), |routes, list| {
        let of_all = move |State(admin), Extension(caller), extract::Query(query)| read(admin, caller, list, query);
        let of_tenant =
            move |State(admin), Extension(caller), Path(tenant): Path<String>, query: extract::Query<Query>| {
                read(admin, caller, list, Query { tenant: Some(tenant), ..query.0 })
            };
        routes
            .route(&format!("/admin/v2/{}", list.path), get(Permission::SuperUser, of_all))
            .route(&format!("/admin/v2/tenants/{{tenant}}/{}", list.path), get(Permission::TenantAdmin, of_tenant))
    })
}

pub(crate) fn in_memory(console: &Console, question: &Question) -> Result<Found, BrokerError> {
    let list =
        LISTS.iter().find(|list| question.text("list") == Some(list.target)).ok_or_else(|| question.unknown())?;
    let query = serde_json::from_str(question.required("query")?).map_err(|_| Question::invalid("query", "JSON"))?;
    Ok(console.audit_trail.find_in_memory(list.kind, &query))
}

/// Answers with what can be read, and names what cannot.
async fn read(admin: Admin, caller: Caller, list: List, mut query: Query) -> Answer {
    let session = admin.broker.session(caller.clone());
    if let Some(tenant) = &query.tenant {
        query.since = query.since.max(admin.broker.roles().audit_start_ms(tenant).await?);
    }
    let is_superuser = session.is_superuser().await;
    if !(1..=Query::MAX_LIMIT).contains(&query.limit()) {
        return Err(Refusal::new(
            StatusCode::BAD_REQUEST,
            format!("`limit` must be between 1 and {}", Query::MAX_LIMIT),
        ));
    }
    let Console { network, audit_trail, audit_turn, .. } = Console::of(&admin);
    let _turn = if is_superuser { None } else { Some(audit_turn.lock().await) };
    let question = Question::new(INSPECTOR, VERB, &caller).with("list", list.target).with("query", json!(query));
    let Answers { given, failed } = network.inspect_all::<Found>(&question, PATIENCE).await;
    let mut unanswered = BTreeMap::from_iter(failed.into_iter().map(|(broker, error)| (broker, error.message)));
    let mut found = Found::default();
    for of_broker in given {
        found.merge(of_broker, &query);
    }
    if let Err(error) = audit_trail.find_stored(list.kind, &query, &mut found).await {
        unanswered.insert("The metadata store".to_owned(), error.to_string());
    }
    // The names and errors of the brokers, and the numbers of all records, are not for tenants.
    if !is_superuser && !unanswered.is_empty() {
        unanswered = [("The cluster".to_owned(), "some of its records cannot be read now".to_owned())].into();
    }
    let line = |(broker, record): &(String, Record)| {
        json!({
            "number": record.number,
            "time": record.time_ms(),
            "broker": is_superuser.then_some(broker),
            "level": "INFO",
            "target": list.target,
            "message": record.message,
            "fields": record.fields,
            "result": record.outcome(),
        })
    };
    reply::confidential_json(json!({
        "lines": Vec::from_iter(found.records.iter().map(line)),
        "next": found.next,
        "kept": is_superuser.then(|| found.kept()),
        "displaced": is_superuser.then_some(found.displaced),
        "retentionSeconds": audit_trail.retention().map(|retention| retention.as_secs()),
        "unanswered": unanswered,
    }))
}
