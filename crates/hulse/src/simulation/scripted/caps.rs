//! Quotas and the limits of tenants hold in all protocols and across a cluster.

mod clusters;
mod copies;
mod quotas;
mod refusals;
mod tenants;

use client::{Batching, Producer, ProducerOptions};
use futures_util::future::try_join_all;

use crate::simulation::protocols::{amqp, kafka, mqtt, rocketmq};
use crate::simulation::script::*;

const ALL_PROTOCOLS: &str = "--kafka --mqtt --amqp --rocketmq";

/// Like the topics of the other protocols, this one is in `public/default`.
const ROCKETMQ_TOPIC: &str = "public|default%RocketMq";

const PROTOCOLS: [Protocol; 5] =
    [Protocol::Pulsar, Protocol::Kafka, Protocol::Mqtt, Protocol::Amqp, Protocol::RocketMq];

/// A reason code of MQTT.
const QUOTA_EXCEEDED: u8 = 0x97;

const LIMITS: &str = "tenants/public/limits";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Protocol {
    Pulsar,
    Kafka,
    Mqtt,
    Amqp,
    RocketMq,
}

/// A client that publishes to the topic that has the name of its protocol.
enum Publisher {
    Pulsar(Producer),
    Kafka(kafka::Connection),
    Mqtt(mqtt::Device),
    Amqp(amqp::Channel),
    RocketMq(rocketmq::Connection),
}

/// Returns the error with which a new producer is refused.
async fn refusal(server: &Server, topic: &str) -> Option<String> {
    match server.pulsar().producer(topic, ProducerOptions::default()).await {
        Ok(producer) => {
            producer.close().await;
            None
        }
        Err(error) => Some(format!("{error:?}")),
    }
}

/// Sets limits of the tenant `public`, and waits until its open topics have them.
async fn limit(server: &Server, limits: Value) {
    server.post(LIMITS, limits).await;
    wait(2 * SECOND).await;
}

/// Returns what the tenant `public` uses of a resource.
async fn used(server: &Server, resource: &str) -> Option<u64> {
    server.get("tenants/public/usage").await[resource]["used"].as_u64()
}

impl Protocol {
    /// Creates the topic where publishing does not.
    async fn prepare(self, server: &Server) {
        match self {
            Protocol::Kafka => server.kafka().await.create("Kafka", "").await,
            Protocol::Amqp => {
                let mut channel = server.amqp().await;
                channel.declare("Amqp", Value::Null).await;
                channel.close().await;
            }
            Protocol::Pulsar | Protocol::Mqtt | Protocol::RocketMq => {}
        }
    }

    async fn publisher(self, server: &Server) -> Publisher {
        match self {
            Protocol::Pulsar => {
                let options = ProducerOptions { batching: Some(Batching::default()), ..ProducerOptions::default() };
                Publisher::Pulsar(server.pulsar().producer("Pulsar", options).await.unwrap())
            }
            Protocol::Kafka => Publisher::Kafka(server.kafka().await),
            Protocol::Mqtt => Publisher::Mqtt(server.mqtt(mqtt::Login::clean("publisher")).await),
            Protocol::Amqp => Publisher::Amqp(server.amqp().await),
            Protocol::RocketMq => Publisher::RocketMq(server.rocketmq().await),
        }
    }
}

impl Publisher {
    /// Sends the texts, as one batch where the protocol has batches. The error is the protocol's, as text.
    async fn send(&mut self, texts: &[&str]) -> Result<(), String> {
        match self {
            Publisher::Pulsar(producer) => {
                let sends = texts.iter().map(|text| producer.send(message(text)));
                try_join_all(sends).await.map_err(|error| format!("{error:?}"))?;
            }
            Publisher::Kafka(connection) => {
                let records = Vec::from_iter(texts.iter().map(|text| (kafka::NULL, text)));
                connection.try_produce("Kafka", unix_ms(), &records).await.map_err(|error| format!("{error:?}"))?;
            }
            Publisher::Mqtt(device) => {
                for text in texts {
                    let code = device.try_publish(&mqtt::Message::new("Mqtt", text)).await;
                    (code < 0x80).then_some(()).ok_or(format!("{code:#x}"))?;
                }
            }
            Publisher::Amqp(channel) => {
                for text in texts {
                    channel
                        .try_publish("", "Amqp", &amqp::Content::new(text))
                        .await
                        .map_err(|code| code.to_string())?;
                }
            }
            Publisher::RocketMq(connection) if texts.len() > 1 => connection.send_batch(ROCKETMQ_TOPIC, texts).await,
            Publisher::RocketMq(connection) => {
                let code = connection.try_send(ROCKETMQ_TOPIC, 0, texts[0], Value::Null).await;
                (code == 0).then_some(()).ok_or(code.to_string())?;
            }
        }
        Ok(())
    }
}
