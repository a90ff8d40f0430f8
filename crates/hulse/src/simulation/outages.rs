//! Scripted histories around lost metadata sessions and partitions. The seed draws the settings and the timing.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use client::{Client, ClientOptions, Consumer, ConsumerOptions, InitialPosition, Producer, ProducerOptions};
use futures_util::future::{join_all, try_join_all};
use metadata::{MetadataStore as _, REJOIN_TIME};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::clients::{Stream, Workload, retry};
use super::cluster::{Cluster, Region};
use super::faults::cut_from_store;
use super::isolation::History;
use super::node::Node;
use super::store::SESSION_TIMEOUT;
use super::{checker, in_time, run_all};

const SECOND: Duration = Duration::from_secs(1);
const TOPIC: &str = "persistent://public/default/t";

/// Returns the history of a script on a cluster with drawn settings.
fn history(script: impl AsyncFnOnce(&Cluster, &mut SmallRng) -> Result<(), String> + Send + 'static) -> History {
    History::new(async move |seed| {
        let mut random = SmallRng::seed_from_u64(seed);
        let cluster = in_time("starting the cluster", Cluster::start(&mut random, runtime::cores())).await??;
        script(&cluster, &mut random).await?;
        cluster.check_processes().map(|()| BTreeSet::new())
    })
}

/// Like [`history`], for a script that must end in time and needs only the region of the clients.
fn short_history(script: impl AsyncFnOnce(&Region) -> Result<(), String> + Send + 'static) -> History {
    history(async move |cluster, _| in_time("the script", script(&cluster.home)).await?)
}

/// Ends the session, and fails all requests for `time`.
async fn refuse_requests(node: &Node, time: Duration) {
    let machine = node.machine();
    machine.store.0.suspend_session(true);
    sleep(Duration::from_millis(10)).await;
    machine.store.0.lose_session();
    sleep(time).await;
    machine.store.0.regain_session();
}

/// The store is away for 90 seconds, in which each bookie stalls once. The processes come back one by one.
async fn long_outage(
    cluster: &Cluster,
    random: &mut SmallRng,
    cut: impl AsyncFn(&Node, Duration),
) -> Result<(), String> {
    let opening = Workload::ALL.map(|workload| Stream::open(cluster, workload));
    let (streams, is_calm) = (in_time("subscribing", try_join_all(opening)).await??, Cell::new(false));
    let check_pauses = |phase: &str, limit: Duration| {
        let pauses = streams.iter().map(Stream::take_longest_pause).zip(Workload::ALL);
        let pauses = Vec::from_iter(pauses.filter(|(pause, _)| *pause >= limit));
        if pauses.is_empty() { Ok(()) } else { Err(format!("clients paused {phase}: {pauses:?}")) }
    };
    let observe = async {
        sleep(40 * SECOND).await;
        check_pauses("without the store", SECOND)?;
        for bookie in &cluster.home.bookies {
            bookie.process().freeze();
            sleep(2 * SECOND).await;
            bookie.process().resume();
            sleep(5 * SECOND).await;
        }
        check_pauses("for a stalled bookie", 3 * SECOND)?;
        sleep(30 * SECOND + REJOIN_TIME).await;
        check_pauses("when the store returned", SECOND)
    };
    let script = async {
        sleep(15 * SECOND).await;
        // The outage begins in the middle of a rollover, if the settings lead to any.
        let _ = timeout(5 * SECOND, cluster.home.store.watch("/ledgers/00").next()).await;
        check_pauses("at the start", Duration::MAX)?;
        let mut repairs = cluster.home.store.watch("/ledgers/underreplication/ledgers");
        let cuts = cluster.home.nodes().map(|node| cut(node, SECOND.mul_f64(random.random_range(90.0..95.0))));
        tokio::join!(join_all(cuts), observe).1?;
        is_calm.set(true);
        repairs.try_next().map_or(Ok(()), |event| Err(format!("a running bookie was taken for lost: {event:?}")))
    };
    tokio::try_join!(script, run_all(streams.iter().map(|stream| stream.run(&is_calm))))?;
    run_all(streams.into_iter().map(Stream::audit)).await
}

/// A client that knows only some brokers.
struct Pinned(Client);

impl Pinned {
    fn to(broker: &Node) -> Pinned {
        Pinned(Client::new(format!("pulsar://{}:6650", broker.host).parse().unwrap(), ClientOptions::default()))
    }

    async fn producer(&self) -> Producer {
        retry(|| self.0.producer(TOPIC, ProducerOptions::default())).await
    }

    async fn subscribe(&self, name: &str) -> Consumer {
        let options = || ConsumerOptions { initial_position: InitialPosition::Earliest, ..ConsumerOptions::default() };
        let topics = [TOPIC.to_owned()];
        retry(|| self.0.subscribe(&topics, name, options())).await
    }
}

async fn send(producer: &Producer, number: usize) -> Result<(), String> {
    let message: client::OutgoingMessage = checker::payload(TOPIC, number).into();
    let is_confirmed = matches!(timeout(5 * SECOND, producer.send(message)).await, Ok(Ok(_)));
    is_confirmed.then_some(()).ok_or_else(|| format!("message {number} was not confirmed"))
}

/// Receives and acknowledges messages until each of these has come, in this order.
async fn expect(consumer: &mut Consumer, numbers: impl IntoIterator<Item = usize>) -> Result<(), String> {
    for number in numbers {
        loop {
            let Ok(Ok(message)) = timeout(30 * SECOND, consumer.receive()).await else {
                return Err(format!("message {number} is lost"));
            };
            // A message whose acknowledgement fails is delivered again.
            let _ = consumer.acknowledge(message.id());
            if checker::number_of(TOPIC, &message.payload)? == number {
                break;
            }
        }
    }
    Ok(())
}

/// Creates the subscription `s`, and messages 0 to 2 in a ledger each. Returns their owner and another broker.
async fn prepare(region: &Region) -> Result<(&Node, &Node), String> {
    set_retention(region, 0).await;
    let client = Pinned::to(&region.brokers[0]);
    client.subscribe("s").await.close().await;
    for number in 0..3 {
        let producer = client.producer().await;
        send(&producer, number).await?;
        producer.close().await;
        region.change("PUT", "persistent/public/default/t/unload", Value::Null).await;
    }
    let (_, stats) = region.admin("GET", "persistent/public/default/t/stats", &Value::Null).await.unwrap();
    let owner = serde_json::from_slice::<Value>(&stats).unwrap()["ownerBroker"].take();
    let at = region.brokers.iter().position(|broker| owner == format!("{}:8080", broker.host)).unwrap();
    Ok((&region.brokers[at], &region.brokers[(at + 1) % region.brokers.len()]))
}

async fn set_retention(region: &Region, limit: i32) {
    let policy = json!({"retentionTimeInMinutes": limit, "retentionSizeInMB": limit});
    region.change("POST", "namespaces/public/default/retention", policy).await;
}

/// Takes the store and the other brokers from a broker, so that it cannot tell that the store is running.
async fn isolate(region: &Region, broker: &Node) {
    sleep(2 * SECOND).await;
    let others = region.brokers.iter().filter(|other| other.host != broker.host);
    others.for_each(|other| runtime::simulation::partition(broker.host, other.host));
    broker.machine().store.0.lose_session();
    sleep(2 * SESSION_TIMEOUT).await;
}

fn reconnect(broker: &Node) {
    runtime::simulation::heal();
    broker.machine().store.0.regain_session();
}

/// An owner without a session confirms messages until another broker has opened the topic, and none after that.
async fn two_owners(region: &Region) -> Result<(), String> {
    let (owner, other) = prepare(region).await?;
    let (first, second) = (Pinned::to(owner), Pinned::to(other));
    let old = first.producer().await;
    isolate(region, owner).await;
    send(&old, 3).await?;
    send(&second.producer().await, 4).await?;
    if send(&old, 5).await.is_ok() {
        return Err("two owners have confirmed messages".to_owned());
    }
    reconnect(owner);
    expect(&mut first.subscribe("s").await, 0..5).await
}

/// Like [`reconnect`], but the broker repeats its trim before it can learn in another way that it is fenced: from getting
/// the bundle back, or from writing its cursor.
async fn reconnect_for_trimming(broker: &Node) {
    let store = broker.machine().store;
    store.stall_writes(&["/namespace/", "/managed-ledgers/public/default/persistent/t/"]);
    reconnect(broker);
    sleep(3 * SECOND).await;
    store.stall_writes(&[]);
}

/// An owner without a session finds its ledgers consumed, while the next owner has to retain them. That one releases the
/// bundle, so the first one gets it back with a topic that is outdated.
async fn former_owner(region: &Region, reconnect: impl AsyncFnOnce(&Node)) -> Result<(), String> {
    let (owner, other) = prepare(region).await?;
    let (first, second) = (Pinned::to(owner), Pinned::to(other));
    let mut consumer = first.subscribe("s").await;
    expect(&mut consumer, [0]).await?;
    isolate(region, owner).await;
    expect(&mut consumer, 1..3).await?;
    sleep(3 * SECOND).await;
    set_retention(region, -1).await;
    let producer = second.producer().await;
    send(&producer, 3).await?;
    producer.close().await;
    region.change("PUT", "namespaces/public/default/unload", Value::Null).await;
    reconnect(owner).await;
    expect(&mut consumer, [3]).await?;
    // The bookies would collect deleted ledgers in this time.
    sleep(30 * SECOND).await;
    expect(&mut second.subscribe("late").await, 1..4).await
}

/// The consumer of a broker that alone has lost the store moves to the next owner.
async fn cut_off_alone(region: &Region) -> Result<(), String> {
    let (owner, other) = prepare(region).await?;
    let url = format!("pulsar://{}:6650,{}:6650", owner.host, other.host);
    let client = Pinned(Client::new(url.parse().unwrap(), ClientOptions::default()));
    let mut consumer = client.subscribe("s").await;
    owner.machine().store.0.lose_session();
    send(&Pinned::to(other).producer().await, 3).await?;
    expect(&mut consumer, 0..4).await
}

/// A topic moves to a broker that has missed a change of its policies, and gets another change there.
async fn outdated_policies(region: &Region) -> Result<(), String> {
    const PATH: &str = "persistent/public/pair/t";
    let [of_events, first, second] = [0, 1, 2].map(|index| region.brokers[index].host);
    // The first bundle has the topic, and the second has `__change_events`.
    let bundles = ["0x00000000_0x80000000", "0x80000000_0xffffffff"];
    let set = async |name: &str, value: u32| region.change("POST", &format!("{PATH}/{name}"), json!(value)).await;
    let move_to = async |bundle: &str, broker: std::net::IpAddr| {
        let path = format!("namespaces/public/pair/{bundle}/unload?destinationBroker={broker}:8080");
        region.admin("PUT", &path, &Value::Null).await;
    };
    region.change("PUT", "namespaces/public/pair", json!({"bundles": {"numBundles": 2}})).await;
    region.change("PUT", PATH, Value::Null).await;
    set("maxProducers", 1).await;
    move_to(bundles[1], of_events).await;
    for (owner, value) in [(second, 2), (first, 3)] {
        move_to(bundles[0], owner).await;
        set("maxProducers", value).await;
    }
    runtime::simulation::partition(of_events, second);
    let changes = async {
        set("maxProducers", 4).await;
        move_to(bundles[0], second).await;
        set("maxConsumers", 1).await;
    };
    let healing = async {
        sleep(2 * SECOND).await;
        runtime::simulation::heal();
    };
    tokio::join!(changes, healing);
    match region.admin("GET", &format!("{PATH}/maxProducers"), &Value::Null).await {
        Some((200, value)) if value == "4" => Ok(()),
        other => Err(format!("a confirmed change is undone: {other:?}")),
    }
}

/// A broker and a bookie lose one session after another while they start.
async fn interrupted_starts(region: &Region, random: &mut SmallRng) -> Result<(), String> {
    for node in [&region.bookies[0], &region.brokers[0]].repeat(6) {
        let machine = node.machine();
        node.process().kill();
        machine.store.close().await;
        sleep(SECOND).await;
        node.restart(machine.disk.after_kill(random.random()));
        for round in 1..20 {
            sleep(Duration::from_millis(random.random_range(0..30 * round))).await;
            refuse_requests(node, Duration::from_millis(random.random_range(0..150))).await;
        }
        sleep(3 * SECOND).await;
        node.check()?;
    }
    for (list, id) in [("/ledgers/available", "127.0.2.1:3181"), ("/loadbalance/brokers", "127.0.1.1:8080")] {
        if !region.store.exists(&format!("{list}/{id}")).await.unwrap() {
            return Err(format!("{id} is not registered"));
        }
    }
    Ok(())
}

#[test]
#[ignore = "long"]
fn loaded_topics_go_on_in_all_protocols_without_the_store() {
    history(async |cluster, random| long_outage(cluster, random, cut_from_store).await).check([0]);
    history(async |cluster, random| long_outage(cluster, random, refuse_requests).await).check([2]);
}

#[test]
fn fencing_and_not_the_session_keeps_two_owners_from_confirming() {
    let history = short_history(two_owners);
    history.check(0..2);
    history.check_finds("no fencing", "two owners have confirmed", 0..12);
}

#[test]
fn a_broker_without_a_session_deletes_nothing() {
    short_history(async |region| former_owner(region, async |broker| reconnect(broker)).await).check(0..3);
}

#[test]
#[ignore = "long"]
fn a_former_owner_that_trims_is_found() {
    const BUG: &str = "a former owner trims";
    let history = short_history(async |region| {
        let bug = if runtime::has_injected_bug(BUG) { BUG } else { "" };
        // Otherwise the owner begins no trim without the store, and the version of the topic's node is never tested.
        runtime::simulation::inject_bug("topics do not ask");
        let reconnect = async |broker: &Node| {
            runtime::simulation::inject_bug(bug);
            reconnect_for_trimming(broker).await;
        };
        former_owner(region, reconnect).await
    });
    history.check([0]);
    history.check_finds(BUG, "is lost", [0]);
}

#[test]
fn a_broker_that_alone_is_cut_off_lets_its_clients_go() {
    short_history(cut_off_alone).check(0..2);
}

#[test]
fn a_change_of_policies_keeps_those_that_its_broker_had_not_read() {
    let history = short_history(outdated_policies);
    history.check(0..2);
    history.check_finds("policies change without catching up", "a confirmed change is undone", 0..12);
}

#[test]
#[ignore = "long"]
fn a_start_outlasts_lost_sessions() {
    history(async |cluster, random| interrupted_starts(&cluster.home, random).await).check(0..2);
}
