//! What `hulse tail` and `hulse publish` must know about a topic, and cannot ask in Pulsar's protocol: which rules keep
//! its messages, and which offsets its entries have. Pulsar does not have these endpoints.

use authorization::{Caller, Permission, TopicOperation};
use axum::Extension;
use axum::extract::State;
use axum::http::StatusCode;
use broker::api::{FetchError, Position, search_from};
use serde::Deserialize;
use serde_json::json;

use crate::Admin;
use crate::path::ServedTopic;
use crate::permission_checks::{Routes, get};
use crate::reply::{self, Answer, Refusal};
use crate::request::QueryParams;

/// The most that is read for one list of offsets.
const MAX_ENTRIES: usize = 1000;
const MAX_BYTES: usize = 2 << 20;

/// The entry at which a list of offsets should begin.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct OffsetsQuery {
    ledger_id: Option<i64>,
    entry_id: Option<i64>,
    /// The offset at which the list begins if no entry is named or found.
    #[serde(default)]
    from: u64,
}

pub(crate) fn topic_routes() -> Routes {
    Routes::new()
        .route("/{tenant}/{namespace}/{topic}/logRules", get(Permission::Topic(TopicOperation::GetMetadata), rules))
        .route("/{tenant}/{namespace}/{topic}/offsets", get(Permission::Topic(TopicOperation::Consume), offsets))
}

async fn rules(State(admin): State<Admin>, ServedTopic(topic): ServedTopic) -> Answer {
    let policies = admin.broker.effective_policies(&topic).await?;
    if policies.is_provisional {
        return Err(Refusal::new(StatusCode::SERVICE_UNAVAILABLE, "the topic's policies cannot be read now"));
    }
    let retention = match &policies.retention {
        Some(retention) => retention.clone(),
        None => admin.broker.log_rules().inherited_retention(&topic).await?,
    };
    let has_retention = retention.retention_time_in_minutes != 0 && retention.retention_size_in_mb != 0;
    let is_compacted = policies.log.as_ref().is_some_and(|rules| rules.compacts);
    reply::json(json!({
        // Without topic-level policies no topic has Kafka's rules, whoever uses it.
        "kafka": admin.broker.config().topic_policies.then_some(policies.log.is_some()),
        "compacted": is_compacted,
        "retains": has_retention || is_compacted || policies.compaction_threshold_bytes.is_some(),
    }))
}

/// Lists successive entries as `[ledger, entry, first offset]`. If the list begins at the log start, `deletedBefore` is
/// the position before which Kafka's consumers get nothing. `publishTime` is that of the first entry.
async fn offsets(
    State(admin): State<Admin>,
    Extension(caller): Extension<Caller>,
    ServedTopic(topic): ServedTopic,
    QueryParams(query): QueryParams<OffsetsQuery>,
) -> Answer {
    let mut log = admin.broker.session(caller).inspect_log(&topic).await?;
    // It is read before the offsets, so that it is deleted too if they say that all is.
    let last = admin.broker.last_message_id(&topic).await?.position;
    let start = log.earliest().await.map_err(unreadable)?;
    let end = log.offsets().map_err(unreadable)?.end;
    let wanted = match query.ledger_id.zip(query.entry_id) {
        Some((ledger, entry)) => admin.broker.message(&topic, Position::new(ledger, entry)).await.ok().flatten(),
        None => None,
    };
    let from = wanted.and_then(|message| message.index).unwrap_or(query.from).max(start);
    let mut entries = Vec::new();
    let mut publish_time_ms = None;
    let mut next = from;
    while entries.is_empty() && next < end {
        let mut fetched = log.scan(next, MAX_ENTRIES, MAX_BYTES).await.map_err(unreadable)?;
        if fetched.next_offset <= next {
            fetched = search_from(&mut log, next).await.map_err(unreadable)?;
        }
        publish_time_ms = fetched.entries.first().and_then(|entry| entry.facts.publish_time_ms);
        entries.extend(fetched.entries.iter().map(|entry| (entry.position, entry.first_offset)));
        next = fetched.next_offset;
    }
    let first_kept = entries.first().map_or(last.next_entry(), |(position, _)| *position);
    reply::json(json!({
        "start": start,
        "end": end,
        "publishTime": publish_time_ms,
        "deletedBefore": (from == start).then_some([first_kept.ledger.0, first_kept.entry.0]),
        "entries": Vec::from_iter(entries.iter().map(|(at, offset)| (at.ledger.0, at.entry.0, offset))),
        "next": next,
    }))
}

fn unreadable(error: FetchError) -> Refusal {
    let status = match error {
        FetchError::Unindexed(_) => StatusCode::PRECONDITION_FAILED,
        FetchError::Moved | FetchError::OutOfRange(_) | FetchError::Corrupt(_) | FetchError::Storage(_) => {
            StatusCode::SERVICE_UNAVAILABLE
        }
    };
    Refusal::new(status, error.to_string())
}
