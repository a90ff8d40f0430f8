//! The endpoint that tells why a topic's data is still stored. Pulsar has none.
//!
//! Space is freed in whole ledgers, so a cursor keeps the ledger of its first waiting entry and all later ones. The
//! ledgers before those of all cursors are kept by a policy, or because they are still being written.

use std::cmp::Reverse;

use axum::extract::State;
use axum::http::StatusCode;
use broker::api::{HOLDING_CURSOR, Position, RetentionPolicies, SubscriptionFlag, TopicName, claims};
use broker::stats::{StatsDetail, SubscriptionStats, TopicInternalStats};
use broker::{Broker, BrokerError};
use runtime::clock::unix_ms;
use serde::Serialize;
use serde_json::json;

use crate::Admin;
use crate::path::ServedTopic;
use crate::reply::{self, Answer, Refusal};
use crate::scalable::classic::IsScalable;

/// One reason for which a topic, partition or segment keeps data. The bytes of several holders can be the same ones.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Holder {
    topic: String,
    kind: &'static str,
    /// The name of the subscription or cursor.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    kept_bytes: u64,
    /// The age of the oldest waiting message, or else the time since the oldest kept ledger was closed.
    #[serde(skip_serializing_if = "Option::is_none")]
    age_seconds: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    waiting_entries: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    waiting_bytes: Option<u64>,
    /// When the oldest waiting message is due, in Unix milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    deliver_at_time: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy: Option<RetentionPolicies>,
}

/// A ledger that has entries.
struct StoredLedger {
    last: Position,
    bytes: u64,
    is_open: bool,
    closed_ms: Option<u64>,
}

pub(super) async fn list(
    State(admin): State<Admin>,
    is_scalable: IsScalable,
    ServedTopic(topic): ServedTopic,
) -> Answer {
    if !topic.is_persistent() {
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, "a non-persistent topic stores nothing"));
    }
    let partitions = if is_scalable.0 { None } else { admin.broker.partitioned_metadata(&topic).await? };
    let parts = match partitions {
        Some(metadata) => admin.broker.partition_names(&topic, metadata.partitions)?,
        None => is_scalable.parts(&admin, &topic).await?,
    };
    let (mut stored_bytes, mut holders) = (0, Vec::new());
    for part in &parts {
        stored_bytes += Box::pin(add_holders(&admin.broker, part, &mut holders)).await?;
    }
    holders.sort_by_key(|holder| Reverse(holder.kept_bytes));
    reply::json(json!({ "storedBytes": stored_bytes, "holders": holders }))
}

/// Adds the holders of one partition, and returns its stored bytes.
async fn add_holders(broker: &Broker, topic: &TopicName, holders: &mut Vec<Holder>) -> Result<u64, BrokerError> {
    let detail = StatsDetail { publishers: false, consumers: false, backlog_size: true, earliest_time: true };
    let stats = broker.topic_stats_with(topic, detail).await?;
    let internal = broker.topic_internal_stats(topic).await?;
    let ledgers = stored_ledgers(broker, topic, &internal).await?;
    let age = |since_ms: u64| unix_ms().saturating_sub(since_ms) / 1000;
    let holder_of = |kind: &'static str, kept: &[StoredLedger]| Holder {
        topic: topic.to_string(),
        kind,
        kept_bytes: kept.iter().map(|ledger| ledger.bytes).sum(),
        age_seconds: kept.first().and_then(|ledger| ledger.closed_ms).map(age),
        ..Holder::default()
    };
    let mut consumed = ledgers.len();
    for (name, cursor) in &internal.cursors {
        let subscription = stats.subscriptions.get(name);
        let mark_delete = parse_position(&cursor.mark_delete_position);
        let first = ledgers.partition_point(|ledger| ledger.last <= mark_delete);
        if first == ledgers.len() || subscription.is_some_and(|one| !one.durable) {
            continue;
        }
        consumed = consumed.min(first);
        let mut holder =
            Holder { name: Some(name.clone()), ..holder_of(kind_of(name, subscription), &ledgers[first..]) };
        if let Some(subscription) = subscription {
            let published_ms = Some(subscription.earliest_msg_publish_time_in_backlog).filter(|ms| *ms > 0);
            holder.age_seconds = published_ms.map(age).or(holder.age_seconds);
            holder.waiting_entries = Some(subscription.msg_backlog);
            holder.waiting_bytes = u64::try_from(subscription.backlog_size).ok();
            // Only the owner can peek. The statistics know the delays that were read for a consumer.
            let oldest = broker.peek(topic, name, 1).await.ok().flatten();
            let due_ms = oldest.and_then(|message| u64::try_from(message.metadata.deliver_at_time?).ok());
            holder.deliver_at_time = due_ms.filter(|due_ms| *due_ms > unix_ms());
            let has_only_delays = subscription.msg_delayed > 0 && subscription.msg_backlog_no_delayed == 0;
            if name != HOLDING_CURSOR && (holder.deliver_at_time.is_some() || has_only_delays) {
                holder.kind = "delay";
            }
        }
        holders.push(holder);
    }
    let (closed, open) = ledgers[..consumed].split_at(ledgers[..consumed].partition_point(|ledger| !ledger.is_open));
    if !closed.is_empty() {
        let policies = broker.effective_policies(topic).await?;
        let kind = match &policies.log {
            _ if policies.is_in_doubt => "unreadablePolicies",
            Some(_) => "kafkaRetention",
            None => "retention",
        };
        holders.push(Holder {
            policy: policies.retention.clone().filter(|_| !policies.is_in_doubt),
            ..holder_of(kind, closed)
        });
    }
    if !open.is_empty() {
        holders.push(holder_of("openLedger", open));
    }
    let compacted_bytes = u64::try_from(internal.compacted_ledger.size).unwrap_or(0);
    if compacted_bytes > 0 {
        holders.push(Holder { kept_bytes: compacted_bytes, ..holder_of("compactedLedger", &[]) });
    }
    Ok(internal.total_size + compacted_bytes)
}

async fn stored_ledgers(
    broker: &Broker,
    topic: &TopicName,
    internal: &TopicInternalStats,
) -> Result<Vec<StoredLedger>, BrokerError> {
    let listed = broker.stored_info(topic).await?.ledgers.unwrap_or_default();
    let mut ledgers = Vec::new();
    for (index, ledger) in internal.ledgers.iter().enumerate() {
        // The list has the size 0 for the open ledger.
        let is_open = index + 1 == internal.ledgers.len() && ledger.entries == 0;
        let (entries, bytes) = if is_open {
            (internal.current_ledger_entries, internal.current_ledger_size)
        } else {
            (ledger.entries, ledger.size)
        };
        let found = listed.binary_search_by_key(&ledger.ledger_id, |listed| listed.ledger_id).ok();
        let closed_ms = found.and_then(|at| u64::try_from(listed[at].timestamp?).ok()).filter(|ms| *ms > 0);
        if entries > 0 {
            ledgers.push(StoredLedger {
                last: Position::new(ledger.ledger_id, entries as i64 - 1),
                bytes,
                is_open,
                closed_ms,
            });
        }
    }
    Ok(ledgers)
}

/// A cursor without a subscription is one of the broker's.
fn kind_of(name: &str, subscription: Option<&SubscriptionStats>) -> &'static str {
    match subscription.map(|one| &one.subscription_properties) {
        _ if name == HOLDING_CURSOR => "restore",
        Some(properties) if SubscriptionFlag::WorkQueue.is_in(properties) => "queue",
        Some(properties) if claims::is_private(name, properties) => "session",
        Some(_) => "subscription",
        None if name.starts_with("pulsar.repl") => "replicator",
        None if name == "__compaction" => "compaction",
        None => "deduplication",
    }
}

fn parse_position(text: &str) -> Position {
    let parse = |(ledger, entry): (&str, &str)| Some(Position::new(ledger.parse().ok()?, entry.parse().ok()?));
    text.split_once(':').and_then(parse).unwrap_or(Position::EARLIEST)
}
