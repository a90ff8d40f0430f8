//! A history in which healthy MQTT clients must notice neither the moves of bundles nor the deletion of idle topics.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::future::join_all;
use metadata::MetadataStore as _;
use rand::RngExt as _;
use runtime::random;
use serde_json::Value;
use tokio::time::sleep;

use super::cluster::Region;
use super::isolation::History;
use super::node::Node;
use super::protocols::mqtt::{Device, Login};
use super::{Verdict, in_time};

const KEYS: &str = "loadBalancerSheddingEnabled=false brokerDeleteInactiveTopicsFrequencySeconds=1";

async fn history(_: u64) -> Verdict {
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
    let (mut slow, mut publisher) = (connect(home, "slow", 0).await, connect(home, "burst", 0).await);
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
    disconnect_all([slow, publisher]).await;
}

async fn devices_outlast_the_moves_of_their_sessions(home: &Region) {
    let mut witness = connect(home, "witness", 0).await;
    witness.subscribe("wills").await;
    let join = async |number: u32| connect(home, &format!("device-{number}"), number % 2).await;
    let mut devices = join_all((0..40).map(join)).await;
    for _ in 0..2 {
        unload(home, "__mqtt").await;
        join_all(devices.iter_mut().map(|device| device.subscribe("commands/+"))).await;
        sleep(Duration::from_secs(4)).await;
    }
    devices[0].publish("wills", "none").await;
    assert_eq!(witness.receive().await, "none");
    disconnect_all(devices).await;
}

async fn devices_outlast_the_stop_of_another_broker(home: &Region) {
    let (staying, stopping) = (home.brokers[0].host, &home.brokers[1..]);
    let join = async |number: u32| connect_to(staying, &format!("staying-{number}"), number % 2).await;
    let mut devices = join_all((0..20).map(join)).await;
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
    let mut publisher = connect(home, "state", 0).await;
    for round in 0..10 {
        let value = round.to_string();
        let subscribe = async |number: usize| {
            sleep(draw_ms(40)).await;
            let mut device = connect(home, &format!("reader-{round}-{number}"), 0).await;
            device.subscribe(["state/1", "state/+"][number % 2]).await;
            while device.receive().await != value {}
            device.disconnect().await;
        };
        let update = async {
            sleep(draw_ms(80)).await;
            publisher.retain("state/1", &value).await;
        };
        tokio::join!(join_all((0..6).map(subscribe)), update);
    }
}

async fn wildcards_follow_a_name_whose_topic_is_deleted(home: &Region) {
    let mut readers = [connect(home, "clean", 0).await, connect(home, "lasting", 60).await];
    join_all(readers.iter_mut().map(|reader| reader.subscribe("reply/+"))).await;
    let exists =
        async || home.store.get("/managed-ledgers/public/default/persistent/reply%252F1").await.unwrap().is_some();
    for round in 0..6 {
        let mut publisher = connect(home, "replier", 0).await;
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
    disconnect_all(readers).await;
}

pub(super) async fn unload(home: &Region, namespace: &str) {
    home.change("PUT", &format!("namespaces/public/{namespace}/unload"), Value::Null).await;
}

pub(super) fn draw_ms(most: u64) -> Duration {
    Duration::from_millis(random::Source.random_range(1..=most))
}

async fn connect(home: &Region, id: &str, expiry_s: u32) -> Device {
    connect_to(home.any_broker(), id, expiry_s).await
}

/// Connects a client with a will, which takes one message at a time.
pub(super) async fn connect_to(broker: IpAddr, id: &str, expiry_s: u32) -> Device {
    let login = Login { expiry_s, receive_maximum: Some(1), ..Login::clean(id).with_will("wills") };
    Device::connect(broker, login).await
}

async fn disconnect_all(devices: impl IntoIterator<Item = Device>) {
    join_all(devices.into_iter().map(async |mut device| device.disconnect().await)).await;
}

#[test]
#[ignore = "long"]
fn mqtt_clients_do_not_notice_moves() {
    History::new(history).check([0]);
}
