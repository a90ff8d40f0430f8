//! A held topic does not stop the connection over which a broker forwards its namespace to the owner.

use super::tenants::Hold::Rate;
use super::tenants::Protocol::Mqtt;
use super::tenants::{Tenant, small_nodes};
use crate::simulation::protocols::mqtt::{Device, Login, Message};
use crate::simulation::script::*;

const HELD: &str = "persistent://held/ns/t";
const RATE: &str = "persistent/held/ns/t/publishRate";

/// Returns the owner of the namespace, and the other node.
async fn owner_and_forwarder() -> (Server, Server) {
    let servers = small_nodes::<2>().await;
    let at = Tenant::create(&servers[0], "held", Mqtt).await.owner(&servers).await;
    (servers[at].clone(), servers[1 - at].clone())
}

async fn with_open_producer(server: &Server, topic: &str) -> Device {
    let mut device = server.mqtt(Login::clean("")).await;
    device.publish(topic, "first").await;
    device
}

fn padded(sender: usize, number: usize, bytes: usize) -> Message {
    Message::new(HELD, &format!("{sender} {number}{}", " ".repeat(bytes)))
}

/// Requires that the held topic has the first message of each sender, and then their numbers once and in order.
async fn expect_in_order(server: &Server, senders: usize, count: usize) {
    let texts = server.subscribe(HELD, "s").await.take(senders + senders * count).await;
    for sender in 0..senders {
        let prefix = format!("{sender} ");
        let stored = Vec::from_iter(texts.iter().filter_map(|text| text.trim_end().strip_prefix(&prefix)));
        assert_eq!(stored, numbers(0..count));
    }
    announce_the_final_stop();
}

#[test]
fn a_rate_that_is_set_while_producers_are_open_stops_no_other_topic_and_keeps_the_order() {
    for (count, bytes, is_unloaded) in [(10, 100_000, false), (400, 0, false), (40, 20_000, true), (10, 100_000, true)]
    {
        script(async move || {
            let (owner, server) = owner_and_forwarder().await;
            let mut other = with_open_producer(&server, "persistent://held/ns/other").await;
            let mut devices = join_all((0..3).map(|_| with_open_producer(&server, HELD))).await;
            server.post(RATE, Rate.value()).await;
            wait(2 * SECOND).await;
            let flooding = devices.iter_mut().enumerate().map(async |(sender, device)| {
                device.publish_all((0..count).map(|number| padded(sender, number, bytes))).await;
            });
            let watching = async {
                wait(3 * SECOND).await;
                let began = Instant::now();
                other.publish("persistent://held/ns/other", "small").await;
                other.publish("persistent://held/ns/other", &"large".repeat(20_000)).await;
                with_open_producer(&server, "persistent://held/ns/new").await;
                assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
                let held_bytes = owner.metric("hulse_publish_buffer_bytes", &[r#"tenant="held""#]).await;
                assert!((1e5..5e5).contains(&held_bytes), "the owner holds {held_bytes} bytes");
                if is_unloaded {
                    owner.put("persistent/held/ns/t/unload", ()).await;
                    wait(2 * SECOND).await;
                }
                server.delete(RATE).await;
            };
            tokio::join!(join_all(flooding), watching);
            expect_in_order(&owner, 3, count).await;
        });
    }
}

#[test]
fn a_held_message_that_takes_most_of_the_buffer_of_its_owner_stops_no_other_topic() {
    script(async || {
        runtime::simulation::speed_up_network();
        let (owner, server) = owner_and_forwarder().await;
        let mut device = with_open_producer(&server, HELD).await;
        server.post(RATE, json!({"publishThrottlingRateInByte": 1000})).await;
        wait(2 * SECOND).await;
        let watching = async {
            wait(2 * SECOND).await;
            assert!(owner.metric("hulse_publish_buffer_bytes", &[r#"tenant="held""#]).await > 1e6);
            let began = Instant::now();
            let mut other = with_open_producer(&server, "persistent://held/ns/other").await;
            other.publish("persistent://held/ns/other", &"large".repeat(20_000)).await;
            assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
            server.delete(RATE).await;
        };
        tokio::join!(device.publish_all([padded(0, 0, 20_000), padded(0, 1, 1_000_000)]), watching);
        expect_in_order(&owner, 1, 2).await;
    });
}

#[test]
fn messages_without_receipts_are_stored_although_their_client_leaves_while_their_topic_is_held() {
    script(async || {
        let (owner, server) = owner_and_forwarder().await;
        let mut device = with_open_producer(&server, HELD).await;
        server.post(RATE, Rate.value()).await;
        wait(2 * SECOND).await;
        for number in 0..60 {
            device.send(&Message { qos: 0, ..padded(0, number, 15_000) }).await;
        }
        device.disconnect().await;
        wait(15 * SECOND).await;
        let stored = owner.get("persistent/held/ns/t/stats").await["msgInCounter"].as_u64().unwrap();
        assert!(stored < 35, "{stored} messages have passed the rate");
        server.delete(RATE).await;
        expect_in_order(&owner, 1, 60).await;
    });
}
