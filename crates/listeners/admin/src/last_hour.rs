//! What was published to a topic in the last hour. Pulsar does not have this endpoint.
//!
//! The figures are found by searching the stored log, so a topic that nobody asks about costs nothing.

use authorization::{Permission, TopicOperation};
use axum::extract::State;
use axum::http::StatusCode;
use broker::api::{Position, TopicName};
use broker::{BrokerError, BrokerErrorKind};
use serde_json::json;

use crate::Admin;
use crate::path::ServedTopic;
use crate::permission_checks::{Routes, get};
use crate::producing::now_ms;
use crate::reply::{self, Answer, Refusal};
use crate::subscriptions::stored_after;

const INTERVALS: usize = 12;
const INTERVAL_MS: u64 = 300_000;

/// Each interval of each partition takes a binary search of one or two dozen reads.
const MAX_PARTITIONS: u32 = 16;

pub(crate) fn topic_routes() -> Routes {
    let permission = Permission::Topic(TopicOperation::GetBacklogSize);
    Routes::new().route("/{tenant}/{namespace}/{topic}/lastHour", get(permission, last_hour))
}

/// The hour of one topic or partition.
struct Hour {
    /// The entries and bytes of each interval, oldest first.
    intervals: [(u64, u64); INTERVALS],
    /// Whether an entry from before the hour is stored. Trimming begins with the oldest, so none of the hour is gone.
    is_complete: bool,
}

async fn last_hour(State(admin): State<Admin>, ServedTopic(topic): ServedTopic) -> Answer {
    if !topic.is_persistent() {
        let reason = "a non-persistent topic stores no messages, so it has no history";
        return Err(Refusal::new(StatusCode::METHOD_NOT_ALLOWED, reason));
    }
    let start_ms = now_ms().saturating_sub(INTERVALS as u64 * INTERVAL_MS);
    let mut hours = Vec::new();
    match admin.broker.partitioned_metadata(&topic).await? {
        None => hours.push(Hour::of(&admin, &topic, start_ms).await?),
        Some(metadata) => {
            for index in 0..metadata.partitions.min(MAX_PARTITIONS) {
                match Hour::of(&admin, &topic.partition(index), start_ms).await {
                    Ok(hour) => hours.push(hour),
                    Err(error) if error.redirect_to.is_some() || error.kind == BrokerErrorKind::TopicNotFound => {}
                    Err(error) => return Err(error.into()),
                }
            }
        }
    }
    let interval = |index: usize| {
        let parts = hours.iter().map(|hour| hour.intervals[index]);
        let (entries, bytes) = parts.fold((0, 0), |sum, part| (sum.0 + part.0, sum.1 + part.1));
        json!({ "time": start_ms + (index as u64 + 1) * INTERVAL_MS, "entries": entries, "bytes": bytes })
    };
    reply::json(json!({
        "intervals": (0..INTERVALS).map(interval).collect::<Vec<_>>(),
        "complete": hours.iter().all(|hour| hour.is_complete),
        "covered": hours.len(),
    }))
}

impl Hour {
    async fn of(admin: &Admin, topic: &TopicName, start_ms: u64) -> Result<Self, BrokerError> {
        let stats = admin.broker.topic_internal_stats(topic).await?;
        let all = stored_after(&stats, Position::EARLIEST);
        // What was published from the start of each interval on. Nothing follows the last interval.
        let mut since = [(0, 0); INTERVALS + 1];
        let mut left = all;
        for (index, since) in since.iter_mut().take(INTERVALS).enumerate() {
            if index > 0 && left.0 == 0 {
                break;
            }
            let first = admin.broker.message_id_by_time(topic, start_ms + index as u64 * INTERVAL_MS).await?;
            // Publish times come from the producers' clocks, so a later time may find an earlier entry.
            left = left.min(stored_after(&stats, Position::new(first.ledger.0, first.entry.0 - 1)));
            *since = left;
        }
        let interval = |index: usize| {
            let (from, to) = (since[index], since[index + 1]);
            (from.0 - to.0, from.1.saturating_sub(to.1))
        };
        Ok(Self { intervals: std::array::from_fn(interval), is_complete: since[0].0 < all.0 })
    }
}
