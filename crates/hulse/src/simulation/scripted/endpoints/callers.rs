//! Everything that opens a producer or a consumer, as a [`Client`] of one topic.

use std::net::IpAddr;

use async_trait::async_trait;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use client::{Consumer, ConsumerOptions, Producer, ProducerOptions};
use runtime::net::TcpStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::simulation::cluster::{NAMESPACE, request};
use crate::simulation::protocols::mqtt::FallibleDevice;
use crate::simulation::protocols::{Access, Attempt, Client, POLL_TIME, Protocol, expect, web_socket};
use crate::simulation::script::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    Pulsar,
    /// A classic client of a scalable topic, which a relay serves.
    Relay,
    /// Kafka's offsets, MQTT's sessions and retained messages, and RocketMQ's locks also go to system logs.
    Other(Protocol),
    MqttExactlyOnce,
    Rest,
    WebSocket,
    HealthCheck,
    /// The change of a topic's policies, which is a message in a system topic.
    PolicyChange,
}

struct Pulsar {
    client: client::Client,
    topic: String,
    producer: Option<Producer>,
    consumer: Option<Consumer>,
}

/// A caller that does not consume.
struct Writer {
    caller: Caller,
    server: Server,
    /// The topic without its domain.
    topic: String,
    device: Option<FallibleDevice>,
    web_socket: Option<TcpStream>,
}

impl Caller {
    pub(super) const ALL: [Caller; 11] = [
        Caller::Pulsar,
        Caller::Relay,
        Caller::Other(Protocol::Kafka),
        Caller::Other(Protocol::Mqtt),
        Caller::Other(Protocol::Amqp),
        Caller::Other(Protocol::RocketMq),
        Caller::MqttExactlyOnce,
        Caller::Rest,
        Caller::WebSocket,
        Caller::HealthCheck,
        Caller::PolicyChange,
    ];

    pub(super) fn consumes(self) -> bool {
        matches!(self, Caller::Pulsar | Caller::Relay | Caller::Other(_))
    }

    /// Whether what it publishes is the payload that it is given.
    pub(super) fn stores_payloads(self) -> bool {
        !matches!(self, Caller::HealthCheck | Caller::PolicyChange)
    }

    /// `name` is that of a topic in [`NAMESPACE`].
    pub(super) fn client(self, server: &Server, name: &str) -> Box<dyn Client> {
        let topic = format!("{NAMESPACE}/{name}");
        match self {
            Caller::Other(protocol) => protocol.client(name),
            Caller::Pulsar | Caller::Relay => {
                let topic = format!("persistent://{topic}");
                Box::new(Pulsar { client: server.pulsar(), topic, producer: None, consumer: None })
            }
            caller => Box::new(Writer { caller, server: server.clone(), topic, device: None, web_socket: None }),
        }
    }
}

#[async_trait(?Send)]
impl Client for Pulsar {
    async fn publish(&mut self, _: IpAddr, payload: &Bytes) -> Attempt<()> {
        let options = ProducerOptions { batching: None, ..ProducerOptions::default() };
        let producer = match self.producer.take() {
            Some(producer) => producer,
            None => self.client.producer(&self.topic, options).await?,
        };
        // The producer stays for `close` if this call is cancelled.
        self.producer.insert(producer).send(payload.clone()).await?;
        Ok(())
    }

    async fn receive(&mut self, _: IpAddr) -> Attempt<Vec<Bytes>> {
        let consumer = match self.consumer.take() {
            Some(consumer) => consumer,
            None => self.client.subscribe(std::slice::from_ref(&self.topic), "s", ConsumerOptions::default()).await?,
        };
        let mut received = Vec::new();
        if let Ok(message) = timeout(POLL_TIME, consumer.receive()).await {
            let message = message?;
            consumer.acknowledge(message.id())?;
            received.push(message.payload.clone());
        }
        self.consumer = Some(consumer);
        Ok(received)
    }

    async fn close(&mut self) {
        if let Some(producer) = self.producer.take() {
            producer.close().await;
        }
        if let Some(consumer) = self.consumer.take() {
            consumer.close().await;
        }
        self.client.close().await;
    }
}

#[async_trait(?Send)]
impl Client for Writer {
    async fn publish(&mut self, broker: IpAddr, payload: &Bytes) -> Attempt<()> {
        match self.caller {
            Caller::MqttExactlyOnce => {
                let mut device = match self.device.take() {
                    Some(device) => device,
                    None => FallibleDevice::connect(broker, "exact").await?,
                };
                device.publish_exactly_once(&format!("persistent://{}", self.topic), payload).await?;
                self.device = Some(device);
                Ok(())
            }
            Caller::Rest => {
                let url = format!("http://{broker}:8080/topics/persistent/{}", self.topic);
                let text = str::from_utf8(payload)?;
                let body = json!({"valueSchema": r#"{"type":"BYTES"}"#, "messages": [{"payload": text}]});
                let (status, answer) =
                    request("POST", url, &body, Access::token().as_deref()).await.expect("REST has no response");
                expect(status == 200, &answer)?;
                let result = serde_json::from_slice::<Value>(&answer)?["messagePublishResults"][0].take();
                expect(result["errorMsg"].is_null(), result)
            }
            Caller::WebSocket => self.publish_to_web_socket(payload).await,
            Caller::HealthCheck => {
                let answer = self.server.call("GET", "brokers/health", ()).await;
                expect(answer.0 == 200, answer)
            }
            Caller::PolicyChange => {
                let path = format!("persistent/{}/maxConsumers", self.topic);
                let answer = self.server.call("POST", &path, 100 + unix_ms() % 10_000).await;
                expect(answer.0 == 204, answer)
            }
            Caller::Pulsar | Caller::Relay | Caller::Other(_) => unreachable!("it has a client of its own"),
        }
    }

    async fn receive(&mut self, _: IpAddr) -> Attempt<Vec<Bytes>> {
        Ok(Vec::new())
    }
}

impl Writer {
    async fn publish_to_web_socket(&mut self, payload: &[u8]) -> Attempt<()> {
        let mut socket = match self.web_socket.take() {
            Some(socket) => socket,
            None => web_socket::open(&self.server, "producer", &self.topic).await.ok_or("the session is refused")?,
        };
        // The frame has a mask of zeros, and its length in as few bytes as possible.
        let text = json!({"payload": STANDARD.encode(payload)}).to_string();
        let head = match u16::try_from(text.len())? {
            short @ ..126 => vec![0x81, 0x80 | short as u8],
            long => [&[0x81, 0xfe], &long.to_be_bytes()[..]].concat(),
        };
        socket.write_all(&[&head[..], &[0; 4], text.as_bytes()].concat()).await?;
        let first = socket.read_u8().await?;
        expect(first == 0x81, first)?;
        let bytes = match socket.read_u8().await? {
            126 => socket.read_u16().await?,
            short => short.into(),
        };
        let mut answer = vec![0; bytes.into()];
        socket.read_exact(&mut answer).await?;
        let answer: Value = serde_json::from_slice(&answer)?;
        self.web_socket = Some(socket);
        expect(answer["result"] == "ok", answer)
    }
}
