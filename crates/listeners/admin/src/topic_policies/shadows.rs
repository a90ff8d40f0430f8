//! The checks on a topic's list of shadow topics.

use broker::api::TopicName;
use serde_json::{Value, json};

use crate::Admin;
use crate::policies::values;
use crate::reply::Refusal;

/// Each shadow topic costs its source a replicator and a cursor.
const MAX_SHADOW_TOPICS: usize = 100;

/// Returns the list with full names.
pub(super) fn accept(body: Option<Value>) -> Result<Option<Value>, Refusal> {
    Ok(Some(json!(parse(body)?.iter().map(TopicName::as_str).collect::<Vec<_>>())))
}

/// Refuses a list that names the source itself or a topic that does not exist.
pub(super) async fn check(admin: &Admin, source: &TopicName, list: Option<Value>) -> Result<(), Refusal> {
    crate::topics::check_shadows_enabled(admin)?;
    for shadow in parse(list)? {
        admin.broker.check_not_scalable(source).await?;
        admin.broker.check_not_scalable(&shadow).await?;
        if shadow == *source || !source.is_persistent() {
            return Err(Refusal::precondition("The source of a shadow topic must be another persistent topic"));
        }
        if !admin.broker.topic_exists(&shadow).await? {
            return Err(Refusal::precondition(format!("Shadow topic [{shadow}] not exists.")));
        }
    }
    Ok(())
}

fn parse(list: Option<Value>) -> Result<Vec<TopicName>, Refusal> {
    let names = values::names(list)?;
    if names.is_empty() {
        return Err(Refusal::precondition("Cannot specify empty shadow topics, please use remove command instead."));
    }
    if names.len() > MAX_SHADOW_TOPICS {
        return Err(Refusal::precondition(format!("A topic can have at most {MAX_SHADOW_TOPICS} shadow topics")));
    }
    let parse = |name: &String| match TopicName::parse(name) {
        Ok(shadow) if shadow.is_persistent() => Ok(shadow),
        Ok(_) => Err(Refusal::precondition("Only persistent topic can be set as shadow topic")),
        Err(error) => Err(Refusal::precondition(format!("Invalid shadow topic name: {error}"))),
    };
    names.iter().map(parse).collect()
}
