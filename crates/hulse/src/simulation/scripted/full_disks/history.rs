//! A random history in which absent consumers fill the disks, among restarts and moves.
//!
//! A seed draws a standalone or three nodes, the protocols, the size of each disk and the moment at which it shrinks, the
//! faults, and a way out for each protocol. Then writes must resume in all protocols, and whatever was confirmed and not
//! deleted on purpose must arrive in order.

use std::cell::Cell;
use std::net::IpAddr;

use async_trait::async_trait;
use bytes::Bytes;
use client::{Consumer, ConsumerOptions, Producer, ProducerOptions};
use futures_util::FutureExt as _;
use rand::seq::IndexedRandom as _;

use super::*;
use crate::process::AnyError;
use crate::simulation::cluster::{NAMESPACE, TENANT};
use crate::simulation::protocols::amqp::Channel;
use crate::simulation::protocols::mqtt::Device;
use crate::simulation::protocols::rocketmq::MAX_OFFSET;
use crate::simulation::protocols::{Client, POLL_TIME, Protocol};
use crate::simulation::{draw, pause};

/// The disks count as full when nothing was confirmed for this long.
const STALL: Duration = Duration::from_secs(10);

/// A retained message of MQTT is also in the log of the sessions, which is compacted once a minute.
const TIME_TO_RESUME: Duration = Duration::from_secs(150);

const PROTOCOLS: [Option<Protocol>; 5] =
    [None, Some(Protocol::Kafka), Some(Protocol::Mqtt), Some(Protocol::Amqp), Some(Protocol::RocketMq)];

/// One topic with its producer and its consumer.
struct Stream<'a> {
    site: &'a Site,
    /// `None` is Pulsar's.
    protocol: Option<Protocol>,
    name: String,
    payload_bytes: usize,
    producer: Box<dyn Client>,
    consumer: Box<dyn Client>,
    /// The messages below this number are confirmed. The next one is repeated until it is.
    confirmed: usize,
    /// The messages below this number have been received.
    received: usize,
}

struct Pulsar {
    client: client::Client,
    topic: String,
    producer: Option<Producer>,
    consumer: Option<Consumer>,
}

#[test]
fn full_disks_have_a_way_out() {
    script_with_seeds(0..2, history);
}

#[test]
#[ignore = "long"]
fn an_idempotent_producer_whose_write_has_failed_does_not_keep_the_disks_full() {
    script_with_seeds(354..355, history);
}

#[test]
#[ignore = "long"]
fn full_disks_are_freed_with_the_seeds_that_have_failed() {
    script_with_seeds([142, 327, 360_922_739], history);
}

async fn history() {
    let kind = [Kind::Standalone, Kind::Nodes][draw(0..2)];
    // On a large disk, a node reaches its threshold long before its log is full.
    let has_threshold = kind == Kind::Nodes && draw(0..3) == 0;
    let threshold = if has_threshold { "diskUsageThreshold=0.25 diskCheckInterval=500" } else { "" };
    let site = Site::start(kind, &format!("amqpTenant={TENANT} {threshold}")).await;
    let clusters = site.first().get("clusters").await;
    site.first().put(&format!("tenants/{TENANT}"), json!({"allowedClusters": clusters})).await;
    site.first().put(&format!("namespaces/{NAMESPACE}"), ()).await;

    let protocols = Vec::from_iter(PROTOCOLS.sample(&mut runtime::random::Source, draw(1..4)).copied());
    eprintln!("{kind:?} {threshold} {protocols:?}");
    let mut streams = Vec::new();
    for (index, protocol) in protocols.into_iter().enumerate() {
        streams.push(Stream::open(&site, protocol, &format!("t{index}"), 32 << 10).await);
    }
    // Its few bytes lie in every segment, so no space is freed without merges.
    let mut bystander = Stream::open(&site, None, "bystander", 8).await;

    let is_calm = Cell::new(false);
    let disturbing = async {
        pause(0..3000).await;
        for disk in site.servers.iter().map(Server::disk) {
            let limit = disk.used_bytes() + site.kept_bytes / 8 + draw(3 * MB..5 * MB);
            disk.set_capacity_bytes(Some(if has_threshold { 4 * limit } else { limit + site.kept_bytes }));
        }
        inject_faults(&site, 0..3).await;
        is_calm.set(true);
    };
    let filling = join_all(streams.iter_mut().chain([&mut bystander]).map(|stream| stream.fill(&is_calm)));
    tokio::join!(disturbing, filling);
    assert!(is_logged("disk is full") || is_logged("storage is read-only"), "writes have stopped for another reason");
    inject_faults(&site, 0..2).await;

    let mut kept = Vec::new();
    for mut stream in streams {
        stream.receive_until(draw(0..stream.confirmed + 1)).await;
        if draw(0..4) == 0 {
            inject_faults(&site, 1..2).await;
        }
        let is_kept = stream.free().await;
        kept.push((stream, is_kept));
    }
    kept.push((bystander, true));
    let began = Instant::now();
    for (stream, is_kept) in &mut kept {
        // The first may be confirmed as a duplicate, without a write.
        let next = stream.confirmed + 2;
        while stream.confirmed < next {
            assert!(began.elapsed() < TIME_TO_RESUME, "writes to {} have not resumed", stream.name);
            stream.publish().await;
        }
        if *is_kept {
            stream.receive_until(next).await;
        }
    }
    // The nodes now stop one after the other, and the last may be given a topic whose ledger it cannot recover alone.
    announce_fault(&["cannot open topic"]);
}

async fn inject_faults(site: &Site, count: std::ops::Range<u32>) {
    for _ in 0..draw(count) {
        pause(0..5000).await;
        let server = &site.servers[draw(0..site.servers.len())];
        let fault = draw(0..7);
        tracing::info!(host = %server.host(), fault, "simulated fault");
        match fault {
            0 => site.restart(Restart::Clean).await,
            1 => site.restart(Restart::PowerLoss).await,
            2 => server.crash().await,
            3 => {
                server.stop().await;
                server.start().await;
            }
            4 => {
                server.kill();
                server.start().await;
            }
            _ => {
                // The system logs are in namespaces of their own.
                for tenant in [TENANT, "public"] {
                    let names = server.call("GET", &format!("namespaces/{tenant}"), ()).await.1;
                    for name in serde_json::from_str::<Vec<String>>(&names).unwrap_or_default() {
                        server.call("PUT", &format!("namespaces/{name}/unload"), ()).await;
                    }
                }
            }
        }
    }
}

impl<'a> Stream<'a> {
    /// Creates the topic and the consumer's subscription. The consumer is absent afterwards.
    async fn open(site: &'a Site, protocol: Option<Protocol>, name: &str, payload_bytes: usize) -> Stream<'a> {
        let client = || match protocol {
            Some(protocol) => protocol.client(name),
            None => Box::new(Pulsar {
                client: site.first().pulsar(),
                topic: format!("persistent://{NAMESPACE}/{name}"),
                producer: None,
                consumer: None,
            }),
        };
        let mut stream = Stream {
            site,
            protocol,
            name: name.to_owned(),
            payload_bytes,
            producer: client(),
            consumer: client(),
            confirmed: 0,
            received: 0,
        };
        match protocol {
            Some(Protocol::Kafka) => site.first().kafka().await.create(&stream.kafka_name(), "retention.ms=-1").await,
            Some(Protocol::RocketMq) => {
                site.first().put(&format!("persistent/{NAMESPACE}/{}/partitions", stream.name), 1).await;
                site.commit_for_rocketmq(&stream.rocketmq_name(), 0).await;
            }
            None | Some(Protocol::Mqtt | Protocol::Amqp) => {
                patiently("a subscription", async { while stream.receive().await.is_none() {} }).await;
                stream.leave();
            }
        }
        stream
    }

    async fn fill(&mut self, is_calm: &Cell<bool>) {
        let mut progressed = Instant::now();
        while progressed.elapsed() < STALL {
            if self.publish().await || !is_calm.get() {
                progressed = Instant::now();
            }
            pause(0..100).await;
        }
    }

    /// Takes a drawn way out. Returns whether the consumer has received everything, and is still subscribed.
    async fn free(&mut self) -> bool {
        let path = format!("persistent/{NAMESPACE}/{}", self.name);
        let way = draw(0..4);
        eprintln!("way {way} out of {}, which has {} messages", self.name, self.confirmed);
        let server = self.site.last();
        match (self.protocol, way) {
            (None, 0) => self.ask_operator("POST", &format!("{path}/subscription/s/skip_all")).await,
            (None, 1) => self.ask_operator("DELETE", &format!("{path}/truncate")).await,
            (None, 2) => {
                self.leave();
                self.ask_operator("DELETE", &format!("{path}?force=true")).await;
            }
            (Some(Protocol::Amqp), 0) => {
                self.leave();
                // A purge spares what is being delivered.
                wait(5 * SECOND).await;
                Channel::confirming(server.host(), &NAMESPACE[TENANT.len() + 1..]).await.purge(&self.name).await;
            }
            (Some(Protocol::Mqtt), 0) => {
                self.leave();
                let clean_start = async || Device::try_connect(server.host(), Login::clean("subscriber")).await.code;
                until_equal(clean_start, 0).await;
            }
            _ => {
                self.receive_until(self.confirmed).await;
                // An unconfirmed message may be stored too, and a restart may have undone acknowledgements.
                let to_the_end = async { while [self.receive().await, self.receive().await] != [Some(0); 2] {} };
                patiently("the last message", to_the_end).await;
                self.release(way).await;
                return true;
            }
        }
        false
    }

    /// Gives up the received messages in the protocols in which receiving does not.
    async fn release(&self, way: u32) {
        match self.protocol {
            Some(Protocol::RocketMq) => {
                let name = self.rocketmq_name();
                let mut end = 0;
                for server in &self.site.servers {
                    let fields = json!({"topic": name, "queueId": 0});
                    let found = server.rocketmq().await.ask(MAX_OFFSET, fields, b"").await;
                    end = end.max(if found.code == 0 { found.number("offset") } else { 0 });
                }
                self.site.commit_for_rocketmq(&name, end).await;
            }
            Some(Protocol::Kafka) => {
                let name = self.kafka_name();
                let mut leader = Routed::new(self.site.first().host(), &name, "").leader().await;
                let end = leader.log_end(&name).await;
                if way < 2 {
                    leader.delete_records(&name, end).await.unwrap();
                } else {
                    leader.alter(&name, "retention.ms=1000").await;
                    until_equal(async || leader.log_start(&name).await, end).await;
                    leader.alter(&name, "retention.ms=-1").await;
                }
            }
            None | Some(Protocol::Mqtt | Protocol::Amqp) => {}
        }
    }

    async fn ask_operator(&self, method: &str, path: &str) {
        until(async || matches!(self.site.last().call(method, path, ()).await.0, 200 | 204)).await;
    }

    /// Only a call that is cancelled drops its connection, and one that finds a message ends at once.
    fn leave(&mut self) {
        while self.consumer.receive(self.site.first().host()).now_or_never().is_some() {}
    }

    /// Returns whether the next message was confirmed.
    async fn publish(&mut self) -> bool {
        let broker = self.any_broker();
        let payload = self.payload(self.confirmed);
        let is_confirmed = attempt(self.producer.publish(broker, &payload)).await.is_some();
        self.confirmed += usize::from(is_confirmed);
        is_confirmed
    }

    async fn receive_until(&mut self, end: usize) {
        let began = Instant::now();
        while self.received < end {
            assert!(began.elapsed() < 2 * MINUTE, "message {} of {} does not arrive", self.received, self.name);
            self.receive().await;
        }
    }

    /// Returns the number of messages that have come, or `None` after a failure. They may be repeated, but none is skipped.
    async fn receive(&mut self) -> Option<usize> {
        let broker = self.any_broker();
        let payloads = attempt(self.consumer.receive(broker)).await?;
        for payload in &payloads {
            let number: usize = std::str::from_utf8(&payload[..8]).unwrap().trim().parse().unwrap();
            assert!(*payload == self.payload(number), "message {number} of {} is altered", self.name);
            assert!(number <= self.received, "message {} of {} is lost", self.received, self.name);
            self.received += usize::from(number == self.received);
        }
        Some(payloads.len())
    }

    fn payload(&self, number: usize) -> Bytes {
        format!("{number:8}").repeat(self.payload_bytes / 8).into()
    }

    fn any_broker(&self) -> IpAddr {
        self.site.servers[draw(0..self.site.servers.len())].host()
    }

    fn kafka_name(&self) -> String {
        format!("{NAMESPACE}/{}", self.name)
    }

    fn rocketmq_name(&self) -> String {
        format!("{}%{}", NAMESPACE.replace('/', "|"), self.name)
    }
}

/// Waits a little after a failure.
async fn attempt<T>(call: impl Future<Output = Result<T, AnyError>>) -> Option<T> {
    match timeout(5 * SECOND, call).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(result) => Some(result),
        Err(error) => {
            tracing::info!(%error, "a simulated client has failed");
            wait(SECOND / 2).await;
            None
        }
    }
}

#[async_trait(?Send)]
impl Client for Pulsar {
    async fn publish(&mut self, _: IpAddr, payload: &Bytes) -> Result<(), AnyError> {
        let producer = match self.producer.take() {
            Some(producer) => producer,
            None => self.client.producer(&self.topic, ProducerOptions { batching: None, ..Default::default() }).await?,
        };
        producer.send(payload.clone()).await?;
        self.producer = Some(producer);
        Ok(())
    }

    async fn receive(&mut self, _: IpAddr) -> Result<Vec<Bytes>, AnyError> {
        let consumer = match self.consumer.take() {
            Some(consumer) => consumer,
            None => self.client.subscribe(std::slice::from_ref(&self.topic), "s", ConsumerOptions::default()).await?,
        };
        let mut payloads = Vec::new();
        if let Ok(message) = timeout(POLL_TIME, consumer.receive()).await {
            let message = message?;
            consumer.acknowledge(message.id())?;
            payloads.push(message.payload.clone());
        }
        self.consumer = Some(consumer);
        Ok(payloads)
    }
}
