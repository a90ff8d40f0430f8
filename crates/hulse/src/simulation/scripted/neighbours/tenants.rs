//! Tenants that publish to their topic `t` in any protocol, and the ways in which one is held back.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;

use client::{Producer, ProducerOptions};

use crate::simulation::protocols::{amqp, kafka, mqtt, rocketmq};
use crate::simulation::script::*;

/// The publish buffer has 8 MiB. The largest message of a flood fits into a request of REST.
pub(super) const SETTINGS: &str = "--memory-limit=64M --kafka --mqtt --amqp rocketmqListeners=rocketmq://HOST:9876
    backlogQuotaCheckIntervalInSeconds=1 httpMaxRequestSize=2500000";

/// The reason of the `DISCONNECT` after which an MQTT client sends its message again.
const SERVER_BUSY: u8 = 0x89;

/// It has 12 MiB on a node, whose smallest limit is higher.
pub(super) async fn small_nodes<const COUNT: usize>() -> [Server; COUNT] {
    announce("connection lost");
    nodes(&SETTINGS.replace("64M", "128M")).await
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Protocol {
    Pulsar,
    /// A classic producer of a scalable topic.
    Scalable,
    Kafka,
    Mqtt,
    Amqp,
    RocketMq,
    Rest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hold {
    Quota,
    Rate,
    /// The publish rate that the operator has given the tenant.
    Limit,
    /// `maxProducersPerTopic`
    Producers,
}

/// A tenant with the namespace `ns`, its topic `t` and the subscription `s`.
pub(super) struct Tenant {
    pub(super) name: String,
    pub(super) protocol: Protocol,
    /// Whether new publishers also consume, so that their long messages are not left in the socket.
    consumes: bool,
    /// The number of sends that have failed.
    pub(super) refused: Cell<usize>,
    /// The numbers of the confirmed messages.
    confirmed: RefCell<BTreeSet<usize>>,
    next_number: RefCell<std::ops::RangeFrom<usize>>,
}

pub(super) enum Publisher {
    Pulsar(Rc<Producer>),
    Kafka(kafka::Connection),
    Mqtt(mqtt::Device, Server),
    Amqp(amqp::Channel),
    RocketMq(rocketmq::Connection),
    Rest(Server),
}

impl Tenant {
    pub(super) async fn create(server: &Server, name: &str, protocol: Protocol) -> Tenant {
        let clusters = server.get("clusters").await;
        server.put(&format!("tenants/{name}"), json!({"allowedClusters": clusters})).await;
        server
            .put(
                &format!("namespaces/{name}/ns"),
                json!({"bundles": {"boundaries": ["0x00000000", "0xffffffff"], "numBundles": 1}}),
            )
            .await;
        if protocol == Protocol::Scalable {
            server.put(&format!("scalable/{name}/ns/t"), ()).await;
        }
        let tenant = Tenant {
            name: name.to_owned(),
            protocol,
            consumes: false,
            refused: Cell::new(0),
            confirmed: RefCell::default(),
            next_number: (0..).into(),
        };
        server.subscribe(&tenant.topic(), "s").await.close().await;
        if protocol == Protocol::Amqp {
            amqp::Channel::confirming(server.host(), &format!("{name}/ns")).await.declare("t", Value::Null).await;
        }
        tenant
    }

    pub(super) fn consuming(self, consumes: bool) -> Tenant {
        Tenant { consumes, ..self }
    }

    pub(super) fn topic(&self) -> String {
        format!("persistent://{}/ns/t", self.name)
    }

    pub(super) fn policy(&self, policy: &str) -> String {
        format!("namespaces/{}/ns/{policy}", self.name)
    }

    pub(super) fn confirmed(&self) -> usize {
        self.confirmed.borrow().len()
    }

    /// Returns the index of the server that owns the topic.
    pub(super) async fn owner(&self, servers: &[Server]) -> usize {
        let found = servers[0].get(&format!("/lookup/v2/topic/persistent/{}/ns/t", self.name)).await;
        let url = found["brokerUrl"].as_str().unwrap();
        servers.iter().position(|server| url.contains(&format!("{}:", server.host()))).unwrap()
    }

    pub(super) async fn connect(&self, server: &Server) -> Publisher {
        let mut publisher = match self.protocol {
            Protocol::Pulsar | Protocol::Scalable => {
                let options = ProducerOptions { batching: None, send_timeout: None, ..ProducerOptions::default() };
                Publisher::Pulsar(server.pulsar().producer(&self.topic(), options).await.unwrap().into())
            }
            Protocol::Kafka => Publisher::Kafka(server.kafka().await),
            Protocol::Mqtt => Publisher::Mqtt(server.mqtt(mqtt::Login::clean("")).await, server.clone()),
            Protocol::Amqp => {
                Publisher::Amqp(amqp::Channel::confirming(server.host(), &format!("{}/ns", self.name)).await)
            }
            Protocol::RocketMq => Publisher::RocketMq(server.rocketmq().await),
            Protocol::Rest => Publisher::Rest(server.clone()),
        };
        if self.consumes {
            self.consume(&mut publisher).await;
        }
        publisher
    }

    /// Makes a publisher of MQTT, AMQP or RocketMQ a consumer that gets nothing.
    pub(super) async fn consume(&self, publisher: &mut Publisher) {
        match publisher {
            Publisher::Mqtt(device, _) => device.subscribe("earlier").await,
            Publisher::Amqp(channel) => {
                channel.declare("replies", Value::Null).await;
                channel.consume("replies").await;
            }
            Publisher::RocketMq(client) => client.commit(&format!("{}|ns%t", self.name), 0).await,
            Publisher::Pulsar(_) | Publisher::Kafka(_) | Publisher::Rest(_) => {}
        }
    }

    /// Sends a message of this size, and returns whether it is confirmed.
    pub(super) async fn send(&self, publisher: &mut Publisher, bytes: usize) -> bool {
        let number = self.next_number.borrow_mut().next().unwrap();
        let (name, text) = (&self.name, format!("{number} {}", "x".repeat(bytes)));
        let is_confirmed = match publisher {
            Publisher::Pulsar(producer) => producer.send(message(&text)).await.is_ok(),
            Publisher::Kafka(client) => client.try_produce(&format!("{name}/ns/t"), 1, &[("k", text)]).await.is_ok(),
            Publisher::Mqtt(device, server) => {
                let message = mqtt::Message { payload: text, ..mqtt::Message::new(&self.topic(), "") };
                let answer = device.publish_or_lose_connection(&message).await;
                if let Err(reason) = answer {
                    assert_eq!(reason, SERVER_BUSY);
                    *publisher = self.connect(&server.clone()).await;
                }
                answer == Ok(0)
            }
            Publisher::Amqp(channel) => channel.try_publish("", "t", &amqp::Content::new(&text)).await.is_ok(),
            Publisher::RocketMq(client) => client.try_send(&format!("{name}|ns%t"), 0, &text, Value::Null).await == 0,
            Publisher::Rest(server) => {
                let body = json!({"valueSchema": r#"{"type":"BYTES"}"#, "messages": [{"payload": text}]});
                let (status, answer) = server.call("POST", &format!("/topics/persistent/{name}/ns/t"), body).await;
                status == 200 && answer.parse::<Value>().unwrap()["messagePublishResults"][0]["errorMsg"].is_null()
            }
        };
        self.confirmed.borrow_mut().extend(is_confirmed.then_some(number));
        self.refused.set(self.refused.get() + usize::from(!is_confirmed));
        is_confirmed
    }

    /// Sends a message of this size through each publisher, and repeats it until it is confirmed.
    pub(super) async fn flood(&self, publishers: &mut [Publisher], bytes: usize) {
        join_all(publishers.iter_mut().map(async |publisher| {
            let began = Instant::now();
            while !self.send(publisher, bytes).await {
                assert!(began.elapsed() < 2 * MINUTE, "{} is refused for good", self.name);
                wait(5 * SECOND).await;
            }
        }))
        .await;
    }

    /// Returns publishers that have sent nothing. Those of Pulsar share one producer, which sends without waiting.
    pub(super) async fn publishers(&self, server: &Server, count: usize) -> Vec<Publisher> {
        match self.connect(server).await {
            Publisher::Pulsar(producer) => Vec::from_iter((0..count).map(|_| Publisher::Pulsar(producer.clone()))),
            _ => join_all((0..count).map(|_| self.connect(server))).await,
        }
    }

    /// Holds the topic back until [`Self::lift`]. Keep the returned producer until then.
    pub(super) async fn hold(&self, server: &Server, hold: Hold) -> Option<Producer> {
        let producer = server.producer(&self.topic()).await;
        producer.publish(["a backlog"]).await;
        let mut rival = Some(producer);
        if let Some(producer) = rival.take_if(|_| hold != Hold::Producers) {
            producer.close().await;
        }
        server.post(&self.path_of(hold), hold.value()).await;
        wait(2 * SECOND).await;
        rival
    }

    /// Limits the bytes that the topic takes in a second, until [`Self::lift`] of [`Hold::Rate`].
    pub(super) async fn limit_bytes(&self, server: &Server, bytes: usize) {
        server.post(&self.policy("publishRate"), json!({"publishThrottlingRateInByte": bytes})).await;
        wait(2 * SECOND).await;
    }

    /// Makes `owner` the owner of the topic.
    pub(super) async fn move_to(&self, servers: &[Server], owner: &Server) {
        let host = owner.host();
        if servers[self.owner(servers).await].host() != host {
            owner.put(&self.policy(&format!("0x00000000_0xffffffff/unload?destinationBroker={host}:8080")), ()).await;
        }
    }

    pub(super) async fn lift(&self, server: &Server, hold: Hold) {
        server.delete(&self.path_of(hold)).await;
    }

    fn path_of(&self, hold: Hold) -> String {
        match hold {
            Hold::Quota => self.policy("backlogQuota"),
            Hold::Rate => self.policy("publishRate"),
            Hold::Limit => format!("tenants/{}/limits", self.name),
            Hold::Producers => self.policy("maxProducersPerTopic"),
        }
    }

    /// Publishes for this long through new clients, and returns the longest wait for a connection and a receipt, or
    /// for a further receipt. One message of each client is a large frame.
    pub(super) async fn longest_wait(&self, server: &Server, time: Duration) -> Duration {
        let (began, mut longest) = (Instant::now(), Duration::ZERO);
        while began.elapsed() < time {
            let mut since = Instant::now();
            let mut publisher = self.connect(server).await;
            for bytes in [100, 100, 100, 70_000, 100] {
                assert!(self.send(&mut publisher, bytes).await, "{} is refused", self.name);
                longest = longest.max(since.elapsed());
                wait(SECOND / 4).await;
                since = Instant::now();
            }
        }
        longest
    }

    /// Waits until the subscription has got every confirmed message.
    pub(super) async fn check_nothing_lost(&self, server: &Server) {
        let (consumer, mut missing) = (server.subscribe(&self.topic(), "s").await, self.confirmed.take());
        while !missing.is_empty() {
            let text = consumer.take(1).await.remove(0);
            if let Ok(number) = text.split(' ').next().unwrap().parse::<usize>() {
                missing.remove(&number);
            }
        }
    }
}

impl Hold {
    pub(super) fn value(self) -> Value {
        match self {
            Hold::Quota => json!({"limitSize": 1, "limitTime": -1, "policy": "producer_request_hold"}),
            Hold::Rate => json!({"publishThrottlingRateInMsg": 1}),
            Hold::Limit => json!({"publishRateInMsgs": 1}),
            Hold::Producers => json!(1),
        }
    }
}
