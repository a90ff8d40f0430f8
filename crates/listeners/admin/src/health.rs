//! The health check: verifies that metadata can be written and that a message can be stored in this broker's health
//! check topic.

use std::time::Duration;

use axum::http::StatusCode;
use broker::Broker;
use broker::api::{NewProducer, ProducerCreated, TopicName, shared_producer};
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;

use crate::reply::Refusal;

/// Timeout of the health check. Pulsar's client uses the same value.
const DEADLINE: Duration = Duration::from_secs(30);

/// Runs the health check. The error holds the cause if this broker cannot serve.
pub async fn check(broker: &Broker) -> Result<(), Refusal> {
    let checks = async {
        // Check the metadata store separately: the open health check topic may keep working while no other topic can be
        // opened.
        broker.check_metadata().await?;
        publish(broker).await
    };
    tokio::time::timeout(DEADLINE, checks).await.unwrap_or_else(|_| {
        Err(Refusal::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the health check timed out: its message was not stored within 30 s",
        ))
    })
}

/// Publishes one message to `persistent://pulsar/<broker id>/healthcheck` and returns once it is durable.
async fn publish(broker: &Broker) -> Result<(), Refusal> {
    let name = format!("persistent://pulsar/{}/healthcheck", broker.config().broker_id.replace(['[', ']'], ""));
    let topic =
        TopicName::parse(&name).map_err(|error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    // The message is not confidential, so the producer claims encryption to pass a policy that requires it.
    let request = NewProducer { encrypted: true, ..shared_producer(topic, broker.new_outbox()) };
    let mut was_open = false;
    let build = |created: ProducerCreated| {
        was_open = true;
        PayloadBlock::build(&MessageMetadata { producer_name: created.name, ..Default::default() }, b"health")
    };
    let outcome = broker.internal_session().publish_one(request, build).await;
    match outcome {
        Ok(_) => Ok(()),
        Err(error) if was_open => Err(Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.message)),
        Err(error) => Err(error.into()),
    }
}
