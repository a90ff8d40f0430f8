//! Consumers that do not read delay no others. They stay connected, and get all their messages when they read again.

mod history;

use std::net::SocketAddr;

use bytes::{Buf as _, Bytes};
use runtime::net::TcpStream;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::simulation::protocols::mqtt::{Device, Login, Message};
use crate::simulation::protocols::patiently;
use crate::simulation::script::*;

const STALLED: &str = "persistent://stalled/ns/t";
const QUIET: &str = "persistent://quiet/ns/t";

/// The types of Pulsar's commands. Each is also the number of the field that holds the command.
const CONNECT: u8 = 2;
const CONNECTED: u8 = 3;
const SUBSCRIBE: u8 = 4;
const MESSAGE: u8 = 9;
const FLOW: u8 = 11;
const SUCCESS: u8 = 13;

/// Encodes a Protobuf field of less than 128 bytes.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    [&[(number << 3) | 2, bytes.len() as u8][..], bytes].concat()
}

/// Encodes a Protobuf field with a value below 128.
fn integer(number: u8, value: u8) -> Vec<u8> {
    vec![number << 3, value]
}

async fn send(socket: &mut TcpStream, kind: u8, fields: &[Vec<u8>]) {
    let command = [integer(1, kind), field(kind, &fields.concat())].concat();
    let size = command.len() as u32;
    socket.write_all(&[&(size + 4).to_be_bytes()[..], &size.to_be_bytes()[..], &command[..]].concat()).await.unwrap();
}

/// Returns what follows the command in the next frame.
async fn expect(socket: &mut TcpStream, kind: u8) -> Bytes {
    let mut frame = vec![0; patiently("a frame of Pulsar", socket.read_u32()).await.unwrap() as usize];
    socket.read_exact(&mut frame).await.unwrap();
    assert_eq!(frame[4..6], integer(1, kind));
    let mut frame = Bytes::from(frame);
    let command_bytes = frame.get_u32();
    frame.split_off(command_bytes as usize)
}

async fn payloads(socket: &mut TcpStream, count: usize) -> Vec<String> {
    let mut payloads = Vec::new();
    for _ in 0..count {
        // The magic number and the checksum come first.
        let mut block = expect(socket, MESSAGE).await.slice(6..);
        let metadata_bytes = block.get_u32();
        payloads.push(String::from_utf8_lossy(&block[metadata_bytes as usize..]).into_owned());
    }
    payloads
}

/// Returns a text in which a piece that is lost, repeated or out of place shows.
fn text_of_length(bytes: usize) -> String {
    const PATTERN: &str = "0123456789abcdefghijklmnopqrstuvwxyz-";
    let mut text = PATTERN.repeat(bytes.div_ceil(PATTERN.len()));
    text.truncate(bytes);
    text
}

/// Subscribes exclusively and grants permits.
async fn stalled_consumer(server: &Server, topic: &str, subscription: usize) -> TcpStream {
    let mut socket = TcpStream::connect(SocketAddr::new(server.host(), 6650)).await.unwrap();
    send(&mut socket, CONNECT, &[field(1, b"stalled"), integer(4, 19)]).await;
    expect(&mut socket, CONNECTED).await;
    let (topic, name) = (field(1, topic.as_bytes()), field(2, format!("s{subscription}").as_bytes()));
    send(&mut socket, SUBSCRIBE, &[topic, name, integer(3, 0), integer(4, 1), integer(5, 1)]).await;
    expect(&mut socket, SUCCESS).await;
    send(&mut socket, FLOW, &[integer(1, 1), integer(2, 100)]).await;
    socket
}

#[test]
fn stalled_consumers_of_one_tenant_do_not_delay_a_new_consumer_of_another() {
    check_neighbour_of_stalled_consumers(None);
}

#[test]
fn stalled_consumers_of_a_scalable_topic_do_not_delay_a_new_consumer_of_another_tenant() {
    check_neighbour_of_stalled_consumers(Some("scalable/stalled/ns/t"));
}

#[test]
fn stalled_consumers_of_rocketmq_do_not_delay_a_new_consumer_of_another_tenant() {
    const TOPIC: &str = "stalled|ns%t";
    script(async || {
        let (server, large) = with_quiet_backlog("--rocketmq").await;
        let mut producer = server.rocketmq().await;
        producer.send(TOPIC, "first", Value::Null).await;
        // Each consumer leaves a pull waiting, and does not read the response.
        let mut stalled = join_all((0..30).map(|_| server.rocketmq())).await;
        join_all(stalled.iter_mut().map(|consumer| timeout(SECOND, consumer.receive(TOPIC, 1, 1)))).await;
        producer.send(TOPIC, &large, Value::Null).await;
        expect_prompt_delivery(&server, &large).await;
        assert!(producer.bodies(TOPIC, 1, 1).await == [large.as_str()]);
        wait(12 * SECOND).await;
        let bodies = join_all(stalled.iter_mut().map(|consumer| consumer.bodies(TOPIC, 1, 1))).await;
        assert!(bodies == vec![vec![large]; 30]);
    });
}

#[test]
fn stalled_routed_sessions_of_mqtt_do_not_delay_a_new_consumer_of_another_tenant() {
    // All devices get one message, or each has its own.
    for names in [1, 30] {
        script(async move || {
            let (server, large) = with_quiet_backlog("--mqtt mqttTopicMappings=persistent://stalled/ns/d/#=t").await;
            let name = |device: usize| format!("persistent://stalled/ns/d/{}", device % names);
            let mut stalled = join_all((0..30).map(|device| subscribed_device(&server, name(device)))).await;
            let mut publisher = server.mqtt(Login::clean("")).await;
            for device in 0..names {
                publisher.publish(&name(device), &large).await;
            }
            expect_prompt_delivery(&server, &large).await;
            assert!(join_all(stalled.iter_mut().map(Device::receive)).await == [large.as_str(); 30]);
        });
    }
}

#[test]
fn entries_that_wait_for_a_receive_maximum_do_not_delay_a_new_consumer_of_another_tenant() {
    // Each device has a consumer of its own, or reads what the router has found.
    for filter in [STALLED, "persistent://stalled/ns/#"] {
        script(async move || {
            let (server, large) = with_quiet_backlog("--mqtt --kafka").await;
            server.subscribe(STALLED, "s").await.close().await;
            let connect = async |_| {
                let mut device = server.mqtt(Login { receive_maximum: Some(1), ..Login::clean("") }).await;
                device.subscribe(filter).await;
                device
            };
            let mut stalled = join_all((0..30).map(connect)).await;
            // The devices stop in the middle of the batch.
            let mut expected = Vec::from_iter((0..4).map(|number| large[number..number + 120_000].to_owned()));
            let records = Vec::from_iter(expected.iter().map(|value| ("k", value)));
            server.kafka().await.produce("stalled/ns/t", &records).await;
            expected.extend([large.clone(), "last".to_owned()]);
            server.publish(STALLED, &expected[4..]).await;
            expect_prompt_delivery(&server, &large).await;
            wait(2 * MINUTE).await;
            assert!(server.metric("hulse_spilled_bytes", &[]).await > 0.0);
            assert!(join_all(stalled.iter_mut().map(|device| device.take(6))).await == vec![expected; 30]);
            assert_eq!(server.metric("hulse_spilled_bytes", &[]).await, 0.0);
        });
    }
}

#[test]
fn broadcasts_that_count_for_more_than_the_memory_are_not_read_again_by_each_device() {
    const NAME: &str = "persistent://stalled/ns/d/all";
    script(async || {
        let (server, _) = with_quiet_backlog("--mqtt mqttTopicMappings=persistent://stalled/ns/d/#=t").await;
        let mut devices = join_all((0..100).map(|_| subscribed_device(&server, NAME.to_owned()))).await;
        let (mut publisher, payload) = (server.mqtt(Login::clean("")).await, "x".repeat(100_000));
        publisher.publish_all((0..3).map(|_| Message::new(NAME, &payload))).await;
        wait(SECOND).await;
        let stats = server.get("persistent/stalled/ns/t/stats").await;
        assert!(stats["subscriptions"].as_object().unwrap().len() == 1 && stats["msgOutCounter"] == 3, "{stats}");
        assert!(join_all(devices.iter_mut().map(|device| device.take(3))).await == vec![vec![payload; 3]; 100]);
    });
}

#[test]
fn stalled_consumers_of_a_topic_of_another_broker_do_not_delay_a_new_consumer_of_another_tenant() {
    script(async || {
        announce("connection lost");
        let [owner, server] = nodes("--mqtt --memory-limit=128M").await;
        let large = add_quiet_backlog(&server).await;
        for (tenant, node) in [("stalled", &owner), ("quiet", &server)] {
            let found = server.get(&format!("/lookup/v2/topic/persistent/{tenant}/ns/t")).await;
            if !found["brokerUrl"].as_str().unwrap().contains(&format!("{}:", node.host())) {
                let moving = format!("0x00000000_0xffffffff/unload?destinationBroker={}:8080", node.host());
                server.put(&format!("namespaces/{tenant}/ns/{moving}"), ()).await;
            }
        }
        let mut stalled = join_all((0..60).map(|_| subscribed_device(&server, STALLED.to_owned()))).await;
        owner.publish(STALLED, [&large]).await;
        // The copies take this long to arrive over one connection.
        wait(2 * SECOND).await;
        expect_prompt_delivery(&server, &large).await;
        assert!(join_all(stalled.iter_mut().map(Device::receive)).await == [large.as_str(); 60]);
        announce_the_final_stop();
    });
}

async fn subscribed_device(server: &Server, filter: String) -> Device {
    let mut device = server.mqtt(Login::clean("")).await;
    device.subscribe(&filter).await;
    device
}

/// A PUT on `creating` creates the topic of the stalled consumers.
fn check_neighbour_of_stalled_consumers(creating: Option<&'static str>) {
    script(async move || {
        let (server, large) = with_quiet_backlog("").await;
        if let Some(path) = creating {
            server.put(path, ()).await;
        }
        let mut sockets = join_all((0..30).map(|number| stalled_consumer(&server, STALLED, number))).await;
        let expected = [large.as_str(), &large[1..], "last"];
        server.publish(STALLED, expected).await;
        expect_prompt_delivery(&server, &large).await;
        wait(12 * SECOND).await;
        assert!(server.metric("hulse_spilled_bytes", &[]).await > 0.0);
        assert!(join_all(sockets.iter_mut().map(|socket| payloads(socket, 3))).await == [expected; 30]);
        assert_eq!(server.metric("hulse_spilled_bytes", &[]).await, 0.0);
    });
}

/// Returns a server with both tenants, and the large message that waits in the quiet one's subscription.
async fn with_quiet_backlog(settings: &str) -> (Server, String) {
    // Messages for consumers have 6 MiB, so eleven of these fill the share of a tenant.
    let server = standalone(&format!("--memory-limit=64M {settings}")).await;
    let large = add_quiet_backlog(&server).await;
    (server, large)
}

async fn add_quiet_backlog(server: &Server) -> String {
    let (clusters, large) = (server.get("clusters").await, text_of_length(500_000));
    let one_bundle = json!({"bundles": {"boundaries": ["0x00000000", "0xffffffff"], "numBundles": 1}});
    for tenant in ["stalled", "quiet"] {
        server.put(&format!("tenants/{tenant}"), json!({"allowedClusters": clusters})).await;
        server.put(&format!("namespaces/{tenant}/ns"), one_bundle.clone()).await;
    }
    server.subscribe(QUIET, "s").await.close().await;
    server.publish(QUIET, [&large]).await;
    large
}

/// Lets the stalled consumers take their memory, and requires that the quiet tenant then gets its message in a second.
async fn expect_prompt_delivery(server: &Server, large: &str) {
    wait(SECOND).await;
    let began = Instant::now();
    assert_eq!(server.subscribe(QUIET, "s").await.take(1).await[0].len(), large.len());
    assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
}
