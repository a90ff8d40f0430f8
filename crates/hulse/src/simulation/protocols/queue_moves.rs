//! A history in which AMQP's queues move and brokers fail, and which counts exactly what the clients of AMQP and
//! RocketMQ get.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use runtime::net::TcpStream;
use runtime::simulation;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, sleep, timeout};

use super::amqp::{Amqp, call, frame, method, read_frame, read_rest, short};
use super::{Attempt, Protocol, connect, expect, long, poll_byte, rocketmq};
use crate::simulation::cluster::{Cluster, NAMESPACE, Region};
use crate::simulation::isolation::play;
use crate::simulation::node::Node;
use crate::simulation::{Verdict, in_time};

/// Takes the place of a bug's name.
pub(crate) const NAME: &str = "queue moves";

const SECOND: Duration = Duration::from_secs(1);

/// The flags of `queue.declare`.
const PASSIVE: u8 = 1;
const AUTO_DELETE: u8 = 8;

/// A connection with one channel.
struct Channel(TcpStream);

pub(crate) async fn history() -> Verdict {
    let home = Region::start("home", 0, (3, 3), "loadBalancerSheddingEnabled=false").await;
    let cluster = Cluster { home, remote: None, deduplicates: false, offloads: false };
    in_time("creating the namespace", cluster.create_namespace()).await?;
    let home = &cluster.home;
    in_time("binding", bindings_hold_at_once(home)).await?.map_err(|error| format!("binding: {error}"))?;
    let pause = in_time("holding", jobs_stay_with_workers(home)).await?.map_err(|error| format!("holding: {error}"))?;
    in_time("stopping", an_abandoned_queue_goes(home)).await?.map_err(|error| format!("stopping: {error}"))?;
    Ok(BTreeSet::from([format!("RocketMQ's sends pause for {pause:?}")]))
}

/// A second queue matches too, so the publisher's broker has no reason to look for new bindings.
async fn bindings_hold_at_once(home: &Region) -> Attempt<()> {
    let (near, far) = (&home.brokers[0], &home.brokers[1]);
    let (mut binder, mut publisher) = (Channel::open(near, "bound").await?, Channel::open(far, "all").await?);
    publisher.bind("all", "#").await?;
    move_to(home, "bound", near).await?;
    for round in 0..12 {
        match round {
            10 => simulation::partition(near.host, far.host),
            11 => far.process().freeze(),
            _ => {}
        }
        timeout(3 * SECOND, binder.bind("bound", &round.to_string())).await??;
        far.process().resume();
        simulation::heal();
        publisher.publish("amq.topic", &round.to_string()).await?;
    }
    let length = binder.declare("bound", PASSIVE).await?;
    expect(length == 12, ("messages", length))
}

/// Kills the first broker, and returns for how long a RocketMQ producer of that broker cannot send.
async fn jobs_stay_with_workers(home: &Region) -> Attempt<Duration> {
    let (victim, other) = (&home.brokers[0], &home.brokers[1]);
    let (mut client, mut workers) = (Channel::open(other, "jobs").await?, Vec::new());
    move_to(home, "jobs", victim).await?;
    for broker in &home.brokers[1..] {
        let mut worker = Channel::open(broker, "jobs").await?;
        worker.consume("jobs").await?;
        workers.push(worker);
    }
    sleep(SECOND).await;
    for _ in 0..4 {
        client.publish("", "jobs").await?;
    }
    sleep(SECOND).await;
    for owner in [other, victim] {
        move_to(home, "jobs", owner).await?;
        sleep(SECOND).await;
    }
    for worker in &mut workers {
        let flags = worker.deliveries().await?;
        expect(flags == [false; 2], ("deliveries after two moves", flags))?;
    }

    let topic = json!({"topic": format!("{}%sent", NAMESPACE.replace('/', "|"))});
    let (_, route) = rocketmq::call(&mut connect(victim.host, 9876).await?, 105, topic, b"").await?;
    let route: Value = serde_json::from_slice(&route)?;
    let standby: SocketAddr = route["brokerDatas"][1]["brokerAddrs"]["0"].as_str().ok_or("no standby")?.parse()?;
    move_to(home, "sent-partition-0", victim).await?;
    victim.process().kill();
    let sending = async {
        let (began, mut producer) = (Instant::now(), Protocol::RocketMq.client("sent"));
        while producer.publish(standby.ip(), &Bytes::from("m")).await.is_err() {
            sleep(SECOND / 10).await;
        }
        began.elapsed()
    };
    let purge = method(1, [50, 30], &[vec![0, 0], short("jobs"), vec![0]].concat());
    // One worker comes to the new owner later than the purge.
    let stall = async {
        home.brokers[2].process().freeze();
        sleep(2 * SECOND).await;
        home.brokers[2].process().resume();
    };
    let ((), pause, purged) = tokio::join!(stall, sending, call(&mut client.0, &purge, [50, 31]));
    purged?;
    expect(pause <= 3 * SECOND, ("pause of RocketMQ", pause))?;

    drop(workers);
    sleep(SECOND).await;
    client.consume("jobs").await?;
    let flags = client.deliveries().await?;
    expect(flags == [true; 4], ("deliveries after a crash and a purge", flags)).map(|()| pause)
}

async fn an_abandoned_queue_goes(home: &Region) -> Attempt<()> {
    let mut consumer = Channel::open(&home.brokers[2], "all").await?;
    consumer.declare("temporary", AUTO_DELETE).await?;
    consumer.consume("temporary").await?;
    let mut witness = Channel::open(&home.brokers[1], "all").await?;
    witness.declare("temporary", PASSIVE).await?;
    home.brokers[2].ask_to_stop();
    sleep(30 * SECOND).await;
    let answer = witness.declare("temporary", PASSIVE).await;
    expect(answer.as_ref().is_err_and(|error| error.to_string().contains("NOT_FOUND")), answer)
}

async fn move_to(home: &Region, topic: &str, owner: &Node) -> Attempt<()> {
    let get = async |suffix: &str| -> Attempt<String> {
        let url = format!("http://{}:8080/lookup/v2/topic/persistent/{NAMESPACE}/{topic}{suffix}", owner.host);
        let limits = http_client::Limits { time: 10 * SECOND, response_bytes: 1 << 20 };
        let response = http_client::send(http_client::Request::get(&url), limits, None).await;
        Ok(String::from_utf8_lossy(&response.map_err(|error| error.to_string())?.body).into_owned())
    };
    while !get("").await?.contains(&format!("pulsar://{}:6650", owner.host)) {
        let bundle = get("/bundle").await?;
        let path = format!("namespaces/{NAMESPACE}/{bundle}/unload?destinationBroker={}:8080", owner.host);
        home.admin("PUT", &path, &Value::Null).await;
        sleep(SECOND / 10).await;
    }
    Ok(())
}

impl Channel {
    async fn open(broker: &Node, durable_queue: &str) -> Attempt<Channel> {
        Ok(Channel(Amqp::new(durable_queue).open(broker.host).await?))
    }

    /// Returns the length of the queue.
    async fn declare(&mut self, queue: &str, flags: u8) -> Attempt<u32> {
        self.0.write_all(&method(1, [50, 10], &[vec![0, 0], short(queue), vec![flags], long(b"")].concat())).await?;
        let answer = read_frame(&mut self.0).await?;
        expect(answer.starts_with(&[0, 50, 0, 11]), &answer)?;
        Ok(answer.slice(5 + queue.len()..).get_u32())
    }

    async fn bind(&mut self, queue: &str, key: &str) -> Attempt<()> {
        let arguments = [vec![0, 0], short(queue), short("amq.topic"), short(key), vec![0], long(b"")].concat();
        call(&mut self.0, &method(1, [50, 20], &arguments), [50, 21]).await
    }

    /// Returns when a message without a body is confirmed.
    async fn publish(&mut self, exchange: &str, key: &str) -> Attempt<()> {
        let publish = method(1, [60, 40], &[vec![0, 0], short(exchange), short(key), vec![1]].concat());
        let header = frame(2, 1, &[vec![0, 60], vec![0; 12]].concat());
        call(&mut self.0, &[publish, header].concat(), [60, 80]).await
    }

    async fn consume(&mut self, queue: &str) -> Attempt<()> {
        let arguments = [vec![0, 0], short(queue), short("c"), vec![0], long(b"")].concat();
        call(&mut self.0, &method(1, [60, 20], &arguments), [60, 21]).await
    }

    /// Returns the flag `redelivered` of each message that has come.
    async fn deliveries(&mut self) -> Attempt<Vec<bool>> {
        let mut flags = Vec::new();
        while poll_byte(&mut self.0).await?.is_some() {
            let deliver = read_rest(&mut self.0).await?;
            expect(deliver.starts_with(b"\0\x3c\0\x3c\x01c"), &deliver)?;
            flags.push(deliver[14] == 1);
            read_frame(&mut self.0).await?;
        }
        Ok(flags)
    }
}

#[test]
fn queues_keep_their_promises_through_moves_and_crashes() {
    let seeds = std::env::var("SIM_SEEDS").unwrap_or_else(|_| "0..2".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let outcome = play(seed, NAME);
        println!("seed {seed}: {outcome:?}");
        assert!(outcome.result.is_ok() && outcome.failures.is_empty());
    }
}
