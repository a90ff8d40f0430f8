//! A history in which AMQP's queues move and brokers fail, and which counts exactly what the clients of AMQP and
//! RocketMQ get.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use metadata::MetadataStore as _;
use runtime::simulation;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::amqp::{AUTO_DELETE, Channel, Content, VIRTUAL_HOST};
use super::{Attempt, Protocol, connect, expect, rocketmq};
use crate::simulation::cluster::{Cluster, NAMESPACE, Region};
use crate::simulation::isolation::History;
use crate::simulation::node::Node;
use crate::simulation::{Verdict, in_time};

const SECOND: Duration = Duration::from_secs(1);

async fn history(_: u64) -> Verdict {
    let home = Region::start("home", 0, (3, 3), "loadBalancerSheddingEnabled=false").await;
    let cluster = Cluster::of(home);
    in_time("creating the namespace", cluster.create_namespace()).await?;
    let home = &cluster.home;
    in_time("binding", bindings_hold_at_once(home)).await?.map_err(|error| format!("binding: {error}"))?;
    let pause = in_time("sending", a_producer_turns_to_the_standby(home))
        .await?
        .map_err(|error| format!("sending: {error}"))?;
    in_time("holding", jobs_stay_with_workers(home)).await?.map_err(|error| format!("holding: {error}"))?;
    in_time("stopping", an_abandoned_queue_goes(home)).await?.map_err(|error| format!("stopping: {error}"))?;
    Ok(BTreeSet::from([format!("RocketMQ's sends pause for {pause:?}")]))
}

/// A second queue matches too, so the publisher's broker has no reason to look for new bindings.
async fn bindings_hold_at_once(home: &Region) -> Attempt<()> {
    let (near, far) = (&home.brokers[0], &home.brokers[1]);
    let (mut binder, mut publisher) = (open(near, "bound").await, open(far, "all").await);
    publisher.bind("all", "amq.topic", "#").await;
    move_to(home, "bound", near).await?;
    for round in 0..12 {
        match round {
            10 => simulation::partition(near.host, far.host),
            11 => far.process().freeze(),
            _ => {}
        }
        timeout(3 * SECOND, binder.bind("bound", "amq.topic", &round.to_string())).await?;
        far.process().resume();
        simulation::heal();
        publisher.try_publish("amq.topic", &round.to_string(), &Content::default()).await.unwrap();
    }
    let length = binder.ready("bound").await;
    expect(length == 12, ("messages", length))
}

/// Returns for how long a producer cannot send after the crash of its broker, which then starts again.
async fn a_producer_turns_to_the_standby(home: &Region) -> Attempt<Duration> {
    let victim = &home.brokers[0];
    let topic = json!({"topic": format!("{}%sent", NAMESPACE.replace('/', "|"))});
    let (_, route) = rocketmq::call(&mut connect(victim.host, 9876).await?, 105, topic, b"").await?;
    let route: Value = serde_json::from_slice(&route)?;
    let standby: SocketAddr = route["brokerDatas"][1]["brokerAddrs"]["0"].as_str().ok_or("no standby")?.parse()?;
    move_to(home, "sent-partition-0", victim).await?;
    victim.process().kill();
    let (began, mut producer) = (Instant::now(), Protocol::RocketMq.client("sent"));
    while producer.publish(standby.ip(), &Bytes::from("m")).await.is_err() {
        sleep(SECOND / 10).await;
    }
    let (pause, machine) = (began.elapsed(), victim.machine());
    machine.store.close().await;
    victim.restart(machine.disk.after_kill(0));
    sleep(10 * SECOND).await;
    expect(pause <= 3 * SECOND, pause).map(|()| pause)
}

/// Kills the first broker.
async fn jobs_stay_with_workers(home: &Region) -> Attempt<()> {
    let (victim, other) = (&home.brokers[0], &home.brokers[1]);
    let (mut client, mut workers) = (open(other, "jobs").await, Vec::new());
    move_to(home, "jobs", victim).await?;
    for broker in &home.brokers[1..] {
        let mut worker = open(broker, "jobs").await;
        worker.consume("jobs").await;
        workers.push(worker);
    }
    sleep(SECOND).await;
    client.publish("jobs", [""; 4]).await;
    sleep(SECOND).await;
    for owner in [other, victim] {
        move_to(home, "jobs", owner).await?;
        sleep(SECOND).await;
    }
    for worker in &mut workers {
        let flags = redelivered(worker).await;
        expect(flags == [false; 2], ("deliveries after two moves", flags))?;
    }

    victim.process().kill();
    // One worker comes to the new owner later than the purge.
    let stall = async {
        home.brokers[2].process().freeze();
        sleep(2 * SECOND).await;
        home.brokers[2].process().resume();
    };
    tokio::join!(stall, client.purge("jobs"));

    drop(workers);
    sleep(SECOND).await;
    client.consume("jobs").await;
    let flags = redelivered(&mut client).await;
    expect(flags == [true; 4], ("deliveries after a crash and a purge", flags))
}

async fn an_abandoned_queue_goes(home: &Region) -> Attempt<()> {
    let mut consumer = open(&home.brokers[2], "all").await;
    consumer.try_declare("temporary", AUTO_DELETE, Value::Null).await.unwrap();
    consumer.consume("temporary").await;
    let mut witness = open(&home.brokers[1], "all").await;
    witness.inspect("temporary").await.unwrap();
    home.brokers[2].ask_to_stop();
    sleep(30 * SECOND).await;
    let answer = witness.inspect("temporary").await;
    expect(answer == Err(404), answer)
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

async fn open(broker: &Node, durable_queue: &str) -> Channel {
    let mut channel = Channel::confirming(broker.host, VIRTUAL_HOST).await;
    channel.declare(durable_queue, Value::Null).await;
    channel
}

/// Returns the flag `redelivered` of each message that has come.
async fn redelivered(channel: &mut Channel) -> Vec<bool> {
    channel.deliveries().await.iter().map(|delivery| delivery.is_redelivered).collect()
}

#[test]
fn queues_keep_their_promises_through_moves_and_crashes() {
    History::new(history).check([0]);
}
