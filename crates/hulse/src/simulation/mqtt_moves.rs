//! A history in which healthy MQTT clients must notice neither the moves of bundles nor the deletion of idle topics.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use metadata::MetadataStore as _;
use rand::Rng as _;
use runtime::net::TcpStream;
use runtime::random;
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::sleep;

use super::cluster::Region;
use super::isolation::play;
use super::node::Node;
use super::{Verdict, in_time};

/// Takes the place of a bug's name.
pub(super) const NAME: &str = "MQTT moves";

const KEYS: &str = "loadBalancerSheddingEnabled=false brokerDeleteInactiveTopicsFrequencySeconds=1";

/// A client of MQTT 5 with a will, which takes one message at a time. It panics if its connection ends.
pub(super) struct Device(TcpStream);

pub(super) async fn history() -> Verdict {
    let home = Region::start("home", 0, (3, 2), KEYS).await;
    in_time("a slow subscriber", a_slow_subscriber_gets_a_whole_burst(&home)).await?;
    in_time("moving sessions", devices_outlast_the_moves_of_their_sessions(&home)).await?;
    in_time("retained updates", nobody_keeps_an_old_retained_message(&home)).await?;
    in_time("idle names", wildcards_follow_a_name_whose_topic_is_deleted(&home)).await?;
    home.nodes().try_for_each(Node::check)?;
    in_time("a stop", devices_outlast_the_stop_of_another_broker(&home)).await?;
    Ok(BTreeSet::new())
}

async fn a_slow_subscriber_gets_a_whole_burst(home: &Region) {
    let (mut slow, mut publisher) = (Device::connect(home, "slow", 0).await, Device::connect(home, "burst", 0).await);
    slow.subscribe("burst/#").await;
    // Together they are more than a connection takes from a fan-out.
    let payload = |number: usize| format!("{number:4000}");
    for number in 0..300 {
        publisher.publish("burst/1", &payload(number)).await;
    }
    for number in 0..300 {
        if number % 100 == 50 {
            unload(home, "default").await;
        }
        assert_eq!(slow.receive().await, payload(number));
        sleep(Duration::from_millis(50)).await;
    }
    join_all([slow, publisher].map(Device::disconnect)).await;
}

async fn devices_outlast_the_moves_of_their_sessions(home: &Region) {
    let mut witness = Device::connect(home, "witness", 0).await;
    witness.subscribe("wills").await;
    let connect = async |number: u8| Device::connect(home, &format!("device-{number}"), number % 2).await;
    let mut devices = join_all((0..40).map(connect)).await;
    for _ in 0..2 {
        unload(home, "__mqtt").await;
        join_all(devices.iter_mut().map(|device| device.subscribe("commands/+"))).await;
        sleep(Duration::from_secs(4)).await;
    }
    devices[0].publish("wills", "none").await;
    assert_eq!(witness.receive().await, "none");
    join_all(devices.into_iter().map(Device::disconnect)).await;
}

async fn devices_outlast_the_stop_of_another_broker(home: &Region) {
    let (staying, stopping) = (home.brokers[0].host, &home.brokers[1..]);
    let connect = async |number: u8| Device::connect_to(staying, &format!("staying-{number}"), number % 2).await;
    let mut devices = join_all((0..20).map(connect)).await;
    devices[0].subscribe("wills").await;
    for broker in stopping {
        broker.ask_to_stop();
        while broker.process().is_alive() {
            sleep(draw_ms(100)).await;
        }
        join_all(devices.iter_mut().map(|device| device.subscribe("commands/+"))).await;
    }
    sleep(Duration::from_secs(4)).await;
    devices[1].publish("wills", "none").await;
    assert_eq!(devices[0].receive().await, "none");
}

async fn nobody_keeps_an_old_retained_message(home: &Region) {
    let mut publisher = Device::connect(home, "state", 0).await;
    for round in 0..10 {
        let value = round.to_string();
        let subscribe = async |number: usize| {
            sleep(draw_ms(40)).await;
            let mut device = Device::connect(home, &format!("reader-{round}-{number}"), 0).await;
            device.subscribe(["state/1", "state/+"][number % 2]).await;
            while device.receive().await != value {}
            device.disconnect().await;
        };
        let update = async {
            sleep(draw_ms(80)).await;
            publisher.publish("state/1", &value).await;
        };
        tokio::join!(join_all((0..6).map(subscribe)), update);
    }
}

async fn wildcards_follow_a_name_whose_topic_is_deleted(home: &Region) {
    let mut readers = [Device::connect(home, "clean", 0).await, Device::connect(home, "lasting", 60).await];
    join_all(readers.iter_mut().map(|reader| reader.subscribe("reply/+"))).await;
    let exists =
        async || home.store.get("/managed-ledgers/public/default/persistent/reply%252F1").await.unwrap().is_some();
    for round in 0..6 {
        let mut publisher = Device::connect(home, "replier", 0).await;
        while exists().await {
            sleep(draw_ms(50)).await;
        }
        publisher.publish("reply/1", &round.to_string()).await;
        assert!(exists().await);
        publisher.disconnect().await;
        for reader in &mut readers {
            assert_eq!(reader.receive().await, round.to_string());
        }
    }
    join_all(readers.map(Device::disconnect)).await;
}

pub(super) async fn unload(home: &Region, namespace: &str) {
    home.change("PUT", &format!("namespaces/public/{namespace}/unload"), Value::Null).await;
}

pub(super) fn draw_ms(most: u64) -> Duration {
    Duration::from_millis(random::Source.random_range(1..=most))
}

impl Device {
    async fn connect(home: &Region, id: &str, expiry_s: u8) -> Device {
        Device::connect_to(home.any_broker(), id, expiry_s).await
    }

    pub(super) async fn connect_to(broker: IpAddr, id: &str, expiry_s: u8) -> Device {
        let mut device = Device(TcpStream::connect(SocketAddr::new(broker, 1883)).await.unwrap());
        let head = [5, 0x0e, 0, 0, 8, 0x21, 0, 1, 0x11, 0, 0, 0, expiry_s];
        device.send(0x10, &[&text("MQTT"), &head, &text(id), &[0], &text("wills"), &text(id)]).await;
        assert_eq!(device.expect(0x20).await[1], 0);
        device
    }

    pub(super) async fn subscribe(&mut self, filter: &str) {
        self.send(0x82, &[&[0, 1, 0], &text(filter), &[1]]).await;
        assert_eq!(self.expect(0x90).await, [0, 1, 0, 1]);
    }

    /// Only the names below `state` are retained.
    pub(super) async fn publish(&mut self, name: &str, payload: &str) {
        self.send(0x32 | u8::from(name.starts_with("state/")), &[&text(name), &[0, 1, 0], payload.as_bytes()]).await;
        assert_eq!(self.expect(0x40).await, [0, 1]);
    }

    pub(super) async fn receive(&mut self) -> String {
        let body = self.expect(0x30).await;
        let rest = &body[2 + usize::from(body[1])..];
        self.send(0x40, &[&rest[..2]]).await;
        String::from_utf8_lossy(&rest[3..]).into_owned()
    }

    pub(super) async fn disconnect(mut self) {
        self.send(0xe0, &[]).await;
        // A reset ends the connection as well.
        let _ = self.0.read_to_end(&mut Vec::new()).await;
    }

    /// All packets are short enough for a length of two bytes.
    async fn send(&mut self, first: u8, parts: &[&[u8]]) {
        let body = parts.concat();
        let (low, high) = ((body.len() % 128) as u8, (body.len() / 128) as u8);
        let head = if high == 0 { vec![first, low] } else { vec![first, low | 0x80, high] };
        self.0.write_all(&[head, body].concat()).await.unwrap();
    }

    async fn expect(&mut self, kind: u8) -> Vec<u8> {
        let [first, low] = self.0.read_u16().await.unwrap().to_be_bytes();
        let high = if low < 0x80 { 0 } else { self.0.read_u8().await.unwrap() };
        let mut body = vec![0; usize::from(low & 0x7f) + 128 * usize::from(high)];
        self.0.read_exact(&mut body).await.unwrap();
        assert_eq!(first & 0xf0, kind, "{body:?}");
        body
    }
}

pub(super) fn text(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat()
}

#[test]
fn mqtt_clients_do_not_notice_moves() {
    let seeds = std::env::var("SIM_SEEDS").unwrap_or_else(|_| "0..1".to_owned());
    let (first, end) = seeds.split_once("..").unwrap();
    for seed in first.parse().unwrap()..end.parse().unwrap() {
        let outcome = play(seed, NAME);
        assert!(outcome.result.is_ok() && outcome.failures.is_empty(), "seed {seed}: {outcome:?}");
    }
}
