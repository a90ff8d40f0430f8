//! Topic compaction: PUT starts it and GET reports its status.

use authorization::{Right, TopicOperation};
use axum::extract::State;
use axum::http::StatusCode;
use serde_json::json;

use broker::door::{CompactionStatus, TopicName};

use crate::Admin;
use crate::path::ServedTopic;
use crate::reply::{self, Answer, Refusal};
use crate::rights::{Routes, get};

/// Routes below `/persistent` and `/non-persistent`.
pub(crate) fn of_topics() -> Routes {
    let right = Right::Topic(TopicOperation::Compact);
    Routes::new().route("/{tenant}/{namespace}/{topic}/compaction", get(right, status).put(right, compact))
}

async fn compact(State(admin): State<Admin>, ServedTopic(topic): ServedTopic) -> Answer {
    check_persistent(&topic)?;
    admin.broker.compact_topic(&topic).await?;
    reply::done()
}

async fn status(State(admin): State<Admin>, ServedTopic(topic): ServedTopic) -> Answer {
    check_persistent(&topic)?;
    let (status, error) = match admin.broker.compaction_status(&topic).await? {
        CompactionStatus::NotRun => ("NOT_RUN", String::new()),
        CompactionStatus::Running => ("RUNNING", String::new()),
        CompactionStatus::Succeeded => ("SUCCESS", String::new()),
        CompactionStatus::Failed(error) => ("ERROR", error),
    };
    reply::json(json!({ "status": status, "lastError": error }))
}

/// Refuses a non-persistent topic with 500, as Pulsar does.
fn check_persistent(topic: &TopicName) -> Result<(), Refusal> {
    match topic.is_persistent() {
        true => Ok(()),
        false => Err(Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "a non-persistent topic cannot be compacted")),
    }
}
