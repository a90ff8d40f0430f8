//! The requests with which another cluster sends its subjects. Confluent does not have them.
//!
//! They choose ids and pass over the modes and levels, so they need the same right as an import.

use broker::api::subjects::{Offer, Replica, SubjectError};
use serde_json::json;

use super::failure::INVALID_SCHEMA;
use super::{Answer, Call, Need};

/// Returns the places of the offers that this cluster lacks.
pub(super) async fn missing(call: &Call<'_>) -> Answer {
    call.require("", Need::Manage).await?;
    let offers: Vec<Offer> = call.body(INVALID_SCHEMA)?;
    let index = call.subjects().index(&call.namespace).await?;
    Ok(offers.iter().enumerate().filter(|(_, offer)| !index.has(offer)).map(|(at, _)| at).collect())
}

pub(super) async fn receive(call: &Call<'_>) -> Answer {
    call.require("", Need::Manage).await?;
    let mut replica: Replica = call.body(INVALID_SCHEMA)?;
    replica.subject = call.subject(&replica.subject, Need::Manage).await?.to_owned();
    let is_stored = match call.broker.topic_schemas().receive_subject(&call.namespace, &replica).await {
        Err(SubjectError::Incompatible(_)) => false,
        stored => stored.map(|()| true)?,
    };
    Ok(json!({"isStored": is_stored}))
}
