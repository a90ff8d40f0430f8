//! The health check: metadata can be written, and a message goes through this broker's own topic and its storage.

use std::time::Duration;

use axum::http::StatusCode;
use broker::Broker;
use broker::door::{NewProducer, Outgoing, Publish, TopicName};
use bytes::Bytes;
use pulsar_proto::PayloadBlock;
use pulsar_proto::proto::MessageMetadata;

use crate::producing::new_producer;
use crate::reply::Refusal;

/// The original's client gives up after as long.
const DEADLINE: Duration = Duration::from_secs(30);

/// Refuses with the cause if this broker cannot serve.
pub(crate) async fn check(broker: &Broker) -> Result<(), Refusal> {
    let checks = async {
        // The topic of the check may be able to go on where no other can begin.
        broker.check_metadata().await?;
        publish(broker).await
    };
    tokio::time::timeout(DEADLINE, checks).await.unwrap_or_else(|_| {
        Err(Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "no receipt for the health check's message in 30 s"))
    })
}

/// Publishes one message to `persistent://pulsar/<broker id>/healthcheck` and returns once it is durable.
async fn publish(broker: &Broker) -> Result<(), Refusal> {
    let name = format!("persistent://pulsar/{}/healthcheck", broker.config().broker_id);
    let topic =
        TopicName::parse(&name).map_err(|error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    let outbox = broker.new_outbox();
    // Its message is no secret, also where all others have to be encrypted.
    let request = NewProducer { encrypted: true, ..new_producer(topic, outbox.clone()) };
    let (producer, created) = broker.create_producer(request).await?;
    let (payload, payload_crc) = message(&created.name)?;
    producer.send(Publish {
        sequence_id: 0,
        highest_sequence_id: None,
        messages: 1,
        payload,
        payload_crc,
        is_chunk: false,
        transaction: None,
    });
    let mut answers = Vec::new();
    let result = loop {
        outbox.ready().await;
        outbox.take(&mut answers);
        let answer = answers.drain(..).find_map(|outgoing| match outgoing {
            Outgoing::Receipt { .. } => Some(Ok(())),
            Outgoing::SendError { message, .. } => {
                Some(Err(Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, message.to_string())))
            }
            _ => None,
        });
        if let Some(answer) = answer {
            break answer;
        }
    };
    producer.close().await;
    result
}

fn message(producer: &str) -> Result<(Bytes, u32), Refusal> {
    let metadata = MessageMetadata { producer_name: producer.to_owned(), ..Default::default() };
    let block = PayloadBlock::build(&metadata, b"health");
    let crc = block.verify().map_err(|error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    Ok((block.bytes().clone(), crc))
}
