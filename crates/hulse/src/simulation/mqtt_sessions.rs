//! Histories in which MQTT sessions run on other brokers than those that store them, while brokers and the metadata
//! store fail, and while the mapping rules change.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use metadata::{MetadataStore as _, REJOIN_TIME};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use runtime::net::TcpStream;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{Cluster, Region};
use super::faults::{self, cut_from_store};
use super::in_time;
use super::isolation::History;
use super::mqtt_moves::{connect_to, draw_ms, unload};
use super::node::Node;
use super::protocols::mqtt::{Device, text};

const SECOND: Duration = Duration::from_secs(1);

/// A client of MQTT 3.1.1 with a persistent session, which sends itself numbers at QoS 2. It panics unless it gets each
/// one once and in order.
#[derive(Default)]
struct Echo {
    name: String,
    socket: Option<TcpStream>,
    is_subscribed: bool,
    /// The numbers of its messages that have had their PUBREC, that have had their PUBCOMP, and that have come back.
    stored: u32,
    completed: u32,
    received: u32,
    unreleased: BTreeSet<Vec<u8>>,
}

/// Plays a script on three brokers, one of which stores all sessions.
fn check(script: impl AsyncFnOnce(&Cluster, u64) + Send + 'static) {
    const KEYS: &str = "loadBalancerSheddingEnabled=false mqttSessionLogPartitions=1";
    let history = History::new(async move |seed| {
        let cluster = Cluster::of(Region::start("home", 0, (3, 3), KEYS).await);
        in_time("the script", script(&cluster, seed)).await?;
        cluster.check_processes().map(|()| BTreeSet::new())
    });
    history.check([0]);
}

/// A session that is away throughout gets the messages of each name in order, from all topics that have had them.
async fn rules_change_during_faults(cluster: &Cluster, seed: u64) -> Result<(), String> {
    let (home, changes) = (&cluster.home, Cell::new(0));
    home.change("PUT", "persistent/public/default/parts/partitions", json!(2)).await;
    let mut absent = Echo { name: "echo".to_owned(), ..Echo::default() };
    absent.connect(home.any_broker()).await.map_err(|error| error.to_string())?;
    absent.socket = None;
    let changing = async {
        let targets = ["&topic=single", "&topic=parts", "", "&topic=parts&partitionBy=1"];
        for target in targets.into_iter().cycle().skip(seed as usize % 2) {
            sleep(draw_ms(3000)).await;
            let method = if target.is_empty() { "DELETE" } else { "PUT" };
            home.change(method, &format!("mqtt/rules?filter=echo/%23{target}"), Value::Null).await;
            changes.set(changes.get() + 1);
        }
    };
    // A change that has begun goes on without its request.
    let counts = runtime::select! {
        counts = each_message_comes_once(cluster, seed) => counts?,
        () = changing => unreachable!("the changes do not end"),
    };
    assert!(changes.get() > 0, "the rules have never changed");
    while absent.connect(home.any_broker()).await.is_err() {
        sleep(SECOND).await;
    }
    let mut received = vec![0_u32; counts.len()];
    while received != counts {
        match absent.read().await.unwrap() {
            (0x62, id) => absent.send(0x70, &[&id]).await.unwrap(),
            (_, body) => {
                let next = &mut received[usize::from(body[7] - b'0')];
                assert_eq!(body[10..], next.to_be_bytes(), "{body:?}");
                *next += 1;
                absent.send(0x50, &[&body[8..10]]).await.unwrap();
            }
        }
    }
    Ok(())
}

/// Returns the number of messages of each client.
async fn each_message_comes_once(cluster: &Cluster, seed: u64) -> Result<Vec<u32>, String> {
    let (home, is_calm, mut random) = (&cluster.home, Cell::new(false), SmallRng::seed_from_u64(seed));
    let roam = async |number: usize| {
        let (mut echo, mut abandoned) = (Echo::new(number), Vec::new());
        loop {
            let (is_last, patience) =
                (is_calm.get(), draw_ms([60, 10_000][usize::from(runtime::random::value::<bool>())]));
            match timeout(patience, echo.exchange(home.any_broker())).await {
                Ok(Ok(())) if is_last && echo.received >= 10 => return echo.received,
                Ok(Ok(())) => {}
                // Every other client leaves its connections open, so that they are taken over.
                _ => abandoned.extend(echo.socket.take().filter(|_| number.is_multiple_of(2))),
            }
            sleep(draw_ms(400)).await;
        }
    };
    let moves = async {
        while !is_calm.get() {
            unload(home, "__mqtt").await;
            sleep(draw_ms(20_000)).await;
        }
    };
    let faults = async { faults::inject(cluster, &mut random).await.map(|_| is_calm.set(true)) };
    let (outcome, (), counts) = tokio::join!(faults, moves, join_all((0..4).map(roam)));
    outcome.map(|()| counts)
}

async fn sessions_come_to_the_router_together(home: &Region) {
    let connect = async |number: usize| connect_to(home.any_broker(), &number.to_string(), 60).await;
    let (mut publisher, mut readers) = (connect(0).await, join_all((1..5).map(connect)).await);
    join_all(readers.iter_mut().map(|reader| reader.subscribe("w/+"))).await;
    let names = BTreeSet::from_iter((0..18).map(|number| format!("w/{number}")));
    for name in &names {
        publisher.publish(name, name).await;
    }
    sleep(3 * SECOND).await;
    let cursors = home.store.children("/managed-ledgers/public/default/persistent/w%252F0").await.unwrap();
    assert_eq!(cursors, ["mqtt.sessions-0"]);
    for reader in &mut readers {
        let mut missing = names.clone();
        while !missing.is_empty() {
            assert!(missing.remove(&reader.receive().await));
        }
    }
}

async fn clients_come_and_go_without_the_store(home: &Region) {
    let (owner, end) = (owner(home).await.host, Instant::now() + 45 * SECOND + REJOIN_TIME);
    let run = async |(number, broker): (usize, &Node)| {
        let mut echo = Echo::new(number);
        echo.exchange(broker.host).await.unwrap();
        while Instant::now() < end {
            echo.socket.take_if(|_| echo.received.is_multiple_of(3));
            sleep(SECOND / 4 + draw_ms(500)).await;
            timeout(SECOND, echo.exchange(broker.host)).await.expect("a client has paused").unwrap();
        }
    };
    let outage = async {
        sleep(5 * SECOND).await;
        join_all(home.nodes().map(|node| cut_from_store(node, 35 * SECOND + draw_ms(4000)))).await;
    };
    tokio::join!(outage, join_all(home.brokers.iter().filter(|one| one.host != owner).enumerate().map(run)));
}

/// `fault` gets the broker that stores the sessions, and a client of another broker that it may disconnect.
fn check_that_no_will_is_published(fault: impl AsyncFnOnce(&Region, &Node, &mut Device) + Send + 'static) {
    check(async move |cluster, _| {
        let owner = owner(&cluster.home).await;
        let host = cluster.home.brokers.iter().find(|one| one.host != owner.host).unwrap().host;
        let mut witness = connect_to(host, "witness", 60).await;
        let mut other = connect_to(host, "leaving", 0).await;
        witness.subscribe("wills").await;
        fault(&cluster.home, owner, &mut other).await;
        sleep(5 * SECOND).await;
        let mut publisher = connect_to(host, "publisher", 0).await;
        publisher.publish("wills", "none").await;
        assert_eq!(witness.receive().await, "none");
    });
}

/// Returns the broker that stores the sessions.
async fn owner(home: &Region) -> &Node {
    const BUNDLES: &str = "/namespace/public/__mqtt";
    connect_to(home.any_broker(), "first", 0).await.disconnect().await;
    let bundles = home.store.children(BUNDLES).await.unwrap();
    assert_eq!(bundles.len(), 1);
    let node = home.store.get(&format!("{BUNDLES}/{}", bundles[0])).await.unwrap().unwrap();
    home.brokers.iter().find(|one| String::from_utf8_lossy(&node.value).contains(&one.host.to_string())).unwrap()
}

impl Echo {
    fn new(number: usize) -> Echo {
        Echo { name: format!("echo/{number}"), ..Echo::default() }
    }

    /// Finishes the last message, or sends the next. After a failure or a cancellation, the socket must be taken.
    async fn exchange(&mut self, broker: IpAddr) -> io::Result<()> {
        if self.socket.is_none() {
            self.connect(broker).await?;
        }
        let number = self.completed.min(self.received);
        if self.stored == number {
            self.send(0x34, &[&text(&self.name), &[0, 1], &number.to_be_bytes()]).await?;
        } else if self.completed == number {
            self.send(0x62, &[&[0, 1]]).await?;
        }
        while self.completed.min(self.received) == number || !self.unreleased.is_empty() {
            match self.read().await? {
                (0x50, id) => {
                    self.stored += 1;
                    self.send(0x62, &[&id]).await?;
                }
                (0x70, _) => self.completed += 1,
                (0x34 | 0x3c, body) => {
                    let (id, payload) = body[2 + self.name.len()..].split_at(2);
                    if self.unreleased.insert(id.to_vec()) {
                        assert_eq!(payload, self.received.to_be_bytes(), "{}", self.name);
                        self.received += 1;
                    }
                    self.send(0x50, &[id]).await?;
                }
                (0x62, id) => {
                    self.unreleased.remove(&id);
                    self.send(0x70, &[&id]).await?;
                }
                other => panic!("{} got {other:?}", self.name),
            }
        }
        Ok(())
    }

    async fn connect(&mut self, broker: IpAddr) -> io::Result<()> {
        self.socket = Some(TcpStream::connect(SocketAddr::new(broker, 1883)).await?);
        self.send(0x10, &[&text("MQTT"), &[4, 0, 0, 0], &text(&self.name)]).await?;
        let [is_present, 0] = self.read().await?.1[..] else { return Err(io::Error::other("refused")) };
        assert!(is_present == 1 || !self.is_subscribed, "the session of {} is lost", self.name);
        if !self.is_subscribed {
            self.send(0x82, &[&[0, 1], &text(&format!("{}/#", self.name)), &[2]]).await?;
            self.is_subscribed = self.read().await?.1 == [0, 1, 2];
        }
        self.is_subscribed.then_some(()).ok_or_else(|| io::Error::other("not subscribed"))
    }

    /// All packets are short enough for a length of one byte.
    async fn send(&mut self, first: u8, parts: &[&[u8]]) -> io::Result<()> {
        let body = parts.concat();
        self.socket.as_mut().unwrap().write_all(&[vec![first, body.len() as u8], body].concat()).await
    }

    async fn read(&mut self) -> io::Result<(u8, Vec<u8>)> {
        let socket = self.socket.as_mut().unwrap();
        let [first, length] = socket.read_u16().await?.to_be_bytes();
        let mut body = vec![0; length.into()];
        socket.read_exact(&mut body).await?;
        Ok((first, body))
    }
}

#[test]
#[ignore = "long"]
fn qos_2_is_exactly_once_whatever_fails() {
    check(async |cluster, seed| drop(each_message_comes_once(cluster, seed).await.unwrap()));
}

#[test]
#[ignore = "long"]
fn changes_of_the_rules_strand_and_reorder_nothing() {
    check(async |cluster, seed| rules_change_during_faults(cluster, seed).await.unwrap());
}

#[test]
fn wildcards_take_their_backlog_to_the_router() {
    check(async |cluster, _| sessions_come_to_the_router_together(&cluster.home).await);
}

#[test]
#[ignore = "long"]
fn sessions_resume_without_the_store() {
    check(async |cluster, _| clients_come_and_go_without_the_store(&cluster.home).await);
}

#[test]
fn a_restart_of_the_owner_publishes_no_will() {
    check_that_no_will_is_published(async |_, owner, leaving| {
        let machine = owner.machine();
        owner.process().kill();
        sleep(draw_ms(50)).await;
        owner.restart(machine.disk.after_kill(0));
        sleep(5 * SECOND).await;
        machine.store.close().await;
        leaving.disconnect().await;
    });
}

#[test]
fn a_freeze_of_the_owner_publishes_no_will() {
    check_that_no_will_is_published(async |_, owner, leaving| {
        owner.process().freeze();
        tokio::join!(leaving.disconnect(), sleep(8 * SECOND));
        owner.process().resume();
    });
}

#[test]
fn the_deletion_of_a_namespace_while_the_sessions_move_publishes_no_will() {
    check_that_no_will_is_published(async |home, _, _| {
        for _ in 0..8 {
            home.change("PUT", "namespaces/public/other", json!({"bundles": {"numBundles": 1}})).await;
            let moving = async {
                sleep(draw_ms(200)).await;
                unload(home, "__mqtt").await;
            };
            tokio::join!(home.change("DELETE", "namespaces/public/other", Value::Null), moving);
            sleep(2 * SECOND).await;
        }
    });
}
