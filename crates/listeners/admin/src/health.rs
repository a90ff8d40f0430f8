//! The health check: verifies that metadata can be written and that a message can be stored in this broker's health
//! check topic.

use std::time::Duration;

use axum::http::StatusCode;
use broker::Broker;
use broker::api::{NewProducer, OwnOutbox, Publish, TopicName, shared_producer};
use bytes::Bytes;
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
    let mut outbox = OwnOutbox::new(broker.new_outbox());
    // The message is not confidential, so the producer claims encryption to pass a policy that requires it.
    let request = NewProducer { encrypted: true, ..shared_producer(topic, outbox.outbox().clone()) };
    let (producer, created) = broker.internal_session().create_producer(request).await?;
    let (payload, payload_crc) = message(&created.name)?;
    producer.send(Publish {
        sequence_id: 0,
        highest_sequence_id: None,
        messages: 1,
        payload,
        payload_crc,
        is_chunk: false,
        sequencing: Default::default(),
        times: None,
        deliver_at_ms: 0,
        transaction: None,
    });
    let receipt = outbox.receipt().await;
    producer.close().await;
    receipt.map(drop).map_err(|error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.message))
}

fn message(producer: &str) -> Result<(Bytes, u32), Refusal> {
    let metadata = MessageMetadata { producer_name: producer.to_owned(), ..Default::default() };
    let block = PayloadBlock::build(&metadata, b"health");
    let crc = block.verify().map_err(|error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok((block.bytes().clone(), crc))
}
