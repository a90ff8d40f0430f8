//! Blocked messages give way to a smaller tenant if their clients retry.

use broker::api::Pool;

use super::buffer::{buffered, check_is_prompt};
use super::tenants::Publisher;
use super::*;

/// Two of these and the message of the quiet tenant do not fit into the buffer of [`SETTINGS`].
const HELD_BYTES: usize = 3_000_000;
const QUIET_BYTES: usize = 4_000_000;

/// Holds a tenant, and returns publishers at `server` whose next messages are read. A rate leaves a debt of 20 seconds.
async fn hold(
    tenant: &Tenant,
    server: &Server,
    hold: Hold,
    count: usize,
) -> (Vec<Publisher>, Option<client::Producer>) {
    server.publish("earlier", ["small"]).await;
    let publishers = join_all((0..count).map(|_| tenant.connect(server))).await;
    if hold != Rate {
        return (publishers, tenant.hold(server, hold).await);
    }
    tenant.limit_bytes(server, 1000).await;
    server.publish(&tenant.topic(), ["x".repeat(21_000)]).await;
    (publishers, None)
}

#[test]
fn a_blocked_message_is_refused_only_when_a_smaller_tenant_waits_and_is_stored_later() {
    let cases = [(Mqtt, Quota), (Mqtt, Rate), (Amqp, Producers), (Amqp, Rate), (RocketMq, Quota), (Scalable, Quota)];
    for (protocol, how) in cases {
        script(async move || {
            runtime::simulation::speed_up_network();
            let server = standalone(SETTINGS).await;
            let tenant = Tenant::create(&server, "held", protocol).await.consuming(true);
            let (mut publishers, _rival) = hold(&tenant, &server, how, 2).await;
            let watching = async {
                wait(2 * SECOND).await;
                let held_bytes = buffered(&server, "held").await as usize;
                assert_eq!((held_bytes / HELD_BYTES, tenant.refused.get()), (2, 0), "{protocol:?}, {how:?}");
                check_is_prompt(server.publish("quiet", ["x".repeat(QUIET_BYTES)])).await;
                wait(SECOND).await;
                // A producer of Pulsar is closed, and sends its messages again by itself.
                assert_eq!(tenant.refused.get() > 0, protocol != Scalable, "{protocol:?}, {how:?}");
                assert_eq!(tenant.confirmed(), 0);
                tenant.lift(&server, how).await;
            };
            tokio::join!(tenant.flood(&mut publishers, HELD_BYTES), watching);
            tenant.check_nothing_lost(&server).await;
        });
    }
}

#[test]
fn a_producer_that_waits_for_its_own_debt_gives_way_and_does_not_pass_the_rate() {
    for protocol in [Scalable, RocketMq, Kafka] {
        script(async move || {
            runtime::simulation::speed_up_network();
            let (server, mut held) = (standalone(SETTINGS).await, Vec::new());
            for name in ["a", "b", "c"] {
                let tenant = Tenant::create(&server, name, protocol).await.consuming(true);
                let publisher = tenant.connect(&server).await;
                tenant.limit_bytes(&server, 1000).await;
                held.push((tenant, publisher));
            }
            let (tenants, publishers): (Vec<_>, Vec<_>) = held.iter_mut().map(|(one, other)| (&*one, other)).unzip();
            let flooding = tenants.iter().zip(publishers).zip(0..).map(async |((tenant, publisher), number)| {
                wait(SECOND / 10 * number).await;
                // A connection of Kafka is not read in the first five seconds of this debt.
                assert!(tenant.send(publisher, 10_000).await);
                tenant.flood(std::slice::from_mut(publisher), 2_300_000).await;
            });
            let watching = async {
                wait(4 * SECOND).await;
                check_is_prompt(server.publish("quiet", ["x".repeat(QUIET_BYTES)])).await;
                wait(SECOND).await;
                assert!(tenants.iter().all(|tenant| tenant.confirmed() == 1), "{protocol:?} has passed the rate");
            };
            tokio::join!(join_all(flooding), watching);
            for tenant in tenants {
                tenant.check_nothing_lost(&server).await;
            }
        });
    }
}

#[test]
fn a_blocked_message_whose_client_would_not_retry_is_not_refused() {
    for protocol in [Mqtt, Amqp, RocketMq] {
        script(async move || {
            runtime::simulation::speed_up_network();
            let server = standalone(SETTINGS).await;
            let tenant = Tenant::create(&server, "held", protocol).await.consuming(true);
            let (mut publishers, _) = hold(&tenant, &server, Quota, 2).await;
            let text = "x".repeat(HELD_BYTES);
            for publisher in &mut publishers {
                if protocol == Amqp {
                    *publisher = Publisher::Amqp(amqp::Channel::open(server.host(), "held/ns").await);
                    tenant.consume(publisher).await;
                }
                match publisher {
                    Publisher::Mqtt(device, _) => {
                        device.send(&mqtt::Message { qos: 0, ..mqtt::Message::new(&tenant.topic(), &text) }).await;
                    }
                    Publisher::Amqp(channel) => channel.publish("t", [&text]).await,
                    Publisher::RocketMq(client) => client.send_one_way("held|ns%t", &text).await,
                    Publisher::Pulsar(_) | Publisher::Kafka(_) | Publisher::Rest(_) => unreachable!(),
                }
            }
            wait(SECOND).await;
            let watching = async {
                wait(3 * SECOND).await;
                assert_eq!(server.get("tenants/public/usage").await["publishBufferBytes"]["isReached"], true);
                tenant.lift(&server, Quota).await;
            };
            tokio::join!(server.publish("quiet", ["x".repeat(QUIET_BYTES)]), watching);
            let stored = server.subscribe(&tenant.topic(), "s").await.take(3).await;
            assert!(stored[1..] == [text.as_str(); 2], "{protocol:?}");
        });
    }
}

#[test]
fn messages_that_wait_for_a_slow_disk_are_not_refused() {
    script(async || {
        runtime::simulation::speed_up_network();
        let servers = small_nodes::<2>().await;
        let mut busy = Vec::new();
        for (number, (protocol, owner)) in [(Mqtt, 0), (Amqp, 1), (RocketMq, 1), (Mqtt, 1)].into_iter().enumerate() {
            let tenant = Tenant::create(&servers[0], &format!("busy{number}"), protocol).await;
            tenant.move_to(&servers, &servers[owner]).await;
            tenant.flood(&mut tenant.publishers(&servers[0], 1).await, 10).await;
            let publishers = tenant.publishers(&servers[0], 8 - 2 * number).await;
            busy.push((tenant, publishers));
        }
        for server in &servers {
            server.set_disk_speed(Speed { bytes_per_second: 4_000_000, ..Speed::CLOUD_VOLUME });
        }
        join_all(busy.iter_mut().map(async |(tenant, publishers)| {
            tenant.flood(publishers, 1_000_000).await;
            assert_eq!(tenant.refused.get(), 0, "{}", tenant.name);
        }))
        .await;
        assert!(is_logged("publishers wait for room in the publish buffer"));
        announce_the_final_stop();
    });
}

#[test]
fn messages_that_a_rate_holds_on_another_node_give_way_on_both_nodes_and_do_not_pass_it() {
    // The buffer of the forwarding node has 12 MiB, and that of the owner for forwarded messages an eighth of it.
    for (protocol, count, is_quiet_forwarded) in
        [(Mqtt, 9, false), (Amqp, 9, false), (Amqp, 1, true), (RocketMq, 1, true)]
    {
        script(async move || {
            runtime::simulation::speed_up_network();
            let servers = small_nodes::<2>().await;
            let [server, owner] = &servers;
            let quiet = Tenant::create(server, "quiet", protocol).await;
            quiet.move_to(&servers, if is_quiet_forwarded { owner } else { server }).await;
            let mut quiet_publisher = quiet.connect(server).await;
            let tenant = Tenant::create(server, "held", protocol).await.consuming(true);
            tenant.move_to(&servers, owner).await;
            let (mut publishers, _) = hold(&tenant, server, Rate, count).await;
            let watching = async {
                let bytes = if is_quiet_forwarded { 1_000_000 } else { 5_000_000 };
                check_is_prompt(async { assert!(quiet.send(&mut quiet_publisher, bytes).await) }).await;
                wait(8 * SECOND).await;
                let stored = owner.get("persistent/held/ns/t/stats").await["msgInCounter"].clone();
                assert_eq!((stored, tenant.confirmed()), (json!(1), 0), "{protocol:?} has passed the rate");
                // A link waits for the debt if only the owner has needed the memory.
                assert_eq!(tenant.refused.get() > 0, !is_quiet_forwarded || protocol == RocketMq, "{protocol:?}");
                tenant.lift(server, Rate).await;
            };
            tokio::join!(tenant.flood(&mut publishers, 1_100_000), watching);
            let stored = owner.get("persistent/held/ns/t/stats").await["msgInCounter"].clone();
            assert_eq!(stored, 1 + count, "{protocol:?} is not stored once");
            tenant.check_nothing_lost(server).await;
            announce_the_final_stop();
        });
    }
}

#[test]
fn a_message_without_a_receipt_survives_its_sender_when_the_owner_needs_the_memory() {
    script(async || {
        runtime::simulation::speed_up_network();
        let servers = small_nodes::<2>().await;
        let [server, owner] = &servers;
        let (quiet, tenant) = (Tenant::create(server, "quiet", Mqtt).await, Tenant::create(server, "held", Mqtt).await);
        for tenant in [&quiet, &tenant] {
            tenant.move_to(&servers, owner).await;
        }
        let mut quiet_publisher = quiet.connect(server).await;
        // The link opens for a message that its client would send again.
        let mut device = server.mqtt(mqtt::Login::clean("")).await;
        device.publish(&tenant.topic(), "first").await;
        hold(&tenant, server, Rate, 0).await;
        for _ in 0..2 {
            device.send(&mqtt::Message { qos: 0, ..mqtt::Message::new(&tenant.topic(), &"x".repeat(1_100_000)) }).await;
        }
        wait(SECOND).await;
        drop(device);
        check_is_prompt(async { assert!(quiet.send(&mut quiet_publisher, 1_000_000).await) }).await;
        wait(SECOND).await;
        tenant.lift(server, Rate).await;
        until_equal(async || owner.get("persistent/held/ns/t/stats").await["msgInCounter"].clone(), 4).await;
        announce_the_final_stop();
    });
}

/// The size of a payload that just fits into a message.
fn largest_bytes(protocol: Protocol) -> usize {
    (if protocol == RocketMq { 4 << 20 } else { 5 << 20 }) - 8192
}

/// A tenant of [`crowded_history`], and its only publisher.
struct HeldTenant {
    tenant: Tenant,
    publisher: Publisher,
    hold: Hold,
    _rival: Option<client::Producer>,
}

impl HeldTenant {
    /// Draws a tenant that publishes to the first server. If a rate holds it, the debt lasts about `debt_s` seconds.
    async fn draw(servers: &[Server], name: &str, debt_s: usize) -> HeldTenant {
        let protocol = draw(&[Scalable, Scalable, Mqtt, Mqtt, Amqp, Amqp, RocketMq, RocketMq, Pulsar, Kafka]);
        let is_linked = matches!(protocol, Mqtt | Amqp | RocketMq);
        let hold = draw(if is_linked { &[Quota, Rate, Producers] } else { &[Quota, Rate][..] });
        let consumes = draw(&[true, true, true, false]);
        let tenant = Tenant::create(&servers[0], name, protocol).await.consuming(consumes);
        let server = &servers[if protocol == Kafka { tenant.owner(servers).await } else { 0 }];
        let mut publisher = tenant.connect(server).await;
        let mut rival = None;
        if hold == Rate {
            tenant.limit_bytes(server, 10_000 / debt_s).await;
            if is_linked && draw(&[true, true, false]) {
                server.publish(&tenant.topic(), ["x".repeat(10_000)]).await;
            } else {
                assert!(tenant.send(&mut publisher, 10_000).await);
            }
        } else {
            rival = tenant.hold(server, hold).await;
        }
        HeldTenant { tenant, publisher, hold, _rival: rival }
    }
}

/// Returns what all tenants hold of a server's publish buffers.
async fn all_buffered(server: &Server) -> usize {
    let page = server.call("GET", "/metrics/", ()).await.1;
    let series = page.lines().filter(|line| line.starts_with("hulse_publish_buffer_bytes{"));
    series.map(|line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap() as usize).sum()
}

/// A quiet tenant beside 50 that are held in drawn ways and each send one of the largest messages, with the default
/// memory limit, on a standalone or on two nodes. Only two are let go afterwards, because storing is what costs time.
async fn crowded_history() {
    runtime::simulation::speed_up_network();
    announce("connection lost");
    let (settings, is_cluster) = (SETTINGS.replace("64M", "512M"), draw(&[false, true]));
    let servers = if is_cluster { nodes::<2>(&settings).await.to_vec() } else { vec![standalone(&settings).await] };
    let (server, max_bytes) = (&servers[0], 5 << 20);
    let buffer_bytes = if is_cluster { 72 << 20 } else { 96 << 20 };
    let forwarded_bytes = if is_cluster { network::max_forwarded_bytes(buffer_bytes, max_bytes) } else { 0 };
    let peak_bytes = Pool::peak(buffer_bytes, max_bytes) + forwarded_bytes;
    server.publish("earlier", ["small"]).await;
    let quiet = Tenant::create(server, "quiet", draw(&[Pulsar, Scalable, Kafka, Mqtt, Amqp, RocketMq])).await;
    let entrance = &servers[if quiet.protocol == Kafka { quiet.owner(&servers).await } else { 0 }];
    let drawing = (0..50).map(async |number| {
        HeldTenant::draw(&servers, &format!("held{number}"), if number < 2 { 15 } else { 500 }).await
    });
    let mut held = join_all(drawing).await;

    let parts = held.iter_mut().map(|one| ((&one.tenant, one.hold), &mut one.publisher));
    let (tenants, publishers): (Vec<_>, Vec<_>) = parts.unzip();
    let confirmed_before = Vec::from_iter(tenants.iter().map(|(tenant, _)| tenant.confirmed()));
    let spread_ms = draw(&[1, 100, 1000]);
    let mut floods = tenants.iter().zip(publishers).map(async |((tenant, _), publisher)| {
        wait(MILLISECOND * (random::value::<u32>() % spread_ms)).await;
        tenant.flood(std::slice::from_mut(publisher), largest_bytes(tenant.protocol)).await;
    });
    let let_go = join_all(floods.by_ref().take(2));
    let publishing = async {
        wait(MILLISECOND * draw(&[2, 20, 200])).await;
        for bytes in [largest_bytes(quiet.protocol), 100, 70_000, 100, largest_bytes(quiet.protocol), 100] {
            let began = Instant::now();
            assert!(quiet.send(&mut quiet.connect(entrance).await, bytes).await, "the quiet tenant is refused");
            assert!(
                began.elapsed() < SECOND,
                "{bytes} bytes of {:?} have waited {:?}",
                quiet.protocol,
                began.elapsed()
            );
            wait(SECOND / 3).await;
        }
    };
    let measuring = async {
        for pause_ms in [30, 70, 900] {
            wait(MILLISECOND * pause_ms).await;
            let used_bytes = all_buffered(server).await;
            assert!(used_bytes <= peak_bytes, "{used_bytes} bytes are in the buffer");
        }
    };
    let watching = async {
        runtime::select! {
            _ = join_all(floods) => panic!("the tenants are not held"),
            _ = async { tokio::join!(publishing, measuring) } => {}
        }
        // The floods that have just been dropped may be within a frame.
        announce("the peer stalled in the middle of a large frame");
        for ((tenant, hold), before) in tenants.iter().zip(confirmed_before) {
            assert_eq!(tenant.confirmed(), before, "{hold:?} has not held {:?}", tenant.protocol);
        }
        for (tenant, hold) in &tenants[..2] {
            tenant.lift(server, *hold).await;
        }
    };
    tokio::join!(let_go, watching);
    for tenant in [tenants[0].0, tenants[1].0, &quiet] {
        tenant.check_nothing_lost(server).await;
    }
    if is_cluster {
        announce_the_final_stop();
        // With some seeds, such as 5000002, a node that stops beside the held tenants uses up its whole timeout.
        announce("graceful shutdown timed out");
    }
}

#[test]
fn a_quiet_tenant_never_waits_a_second_for_fifty_held_ones() {
    script(crowded_history);
}

/// In this history, the buffer is full and wanted when an MQTT message has found its topic.
#[test]
fn no_other_tenant_gets_the_room_of_a_message_that_leaves_a_queue() {
    script_with_seeds(151..152, crowded_history);
}

#[test]
#[ignore = "long"]
fn the_buffer_keeps_its_bound_with_a_seed_that_has_failed() {
    script_with_seeds([208], crowded_history);
}
