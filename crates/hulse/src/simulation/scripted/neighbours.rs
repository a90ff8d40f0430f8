//! A tenant that is busy or held back does not delay another.

mod buffer;
mod forwarding;
mod giving_way;
mod jobs;
mod tenants;
mod web_sockets;

use std::net::SocketAddr;

use runtime::net::TcpStream;
use runtime::random;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use self::tenants::Hold::{Limit, Producers, Quota, Rate};
use self::tenants::Protocol::{Amqp, Kafka, Mqtt, Pulsar, Rest, RocketMq, Scalable};
use self::tenants::{Hold, Protocol, SETTINGS, Tenant, small_nodes};
use crate::simulation::protocols::amqp::{self, Content, DURABLE};
use crate::simulation::protocols::mqtt;
use crate::simulation::script::*;

/// What a held tenant sends. It is more than the publish buffer.
const FLOOD_BYTES: usize = 9 << 20;
const NODE_FLOOD_BYTES: usize = 13 << 20;

/// A protocol, what holds it back, and the number of messages into which the flood is divided.
type Held = (Protocol, Hold, usize);

/// Holds tenants back while they flood a server that does not own their topic, if there is one. A quiet tenant publishes
/// to the same server.
async fn check(servers: &[Server], quiet: Protocol, held: &[Held]) {
    let quiet = Tenant::create(&servers[0], "quiet", quiet).await;
    let (at, mut floods) = (quiet.owner(servers).await, Vec::new());
    let server = &servers[at];
    for (number, &(protocol, hold, count)) in held.iter().enumerate() {
        let tenant = Tenant::create(server, &format!("held{number}"), protocol).await;
        if servers.len() > 1 {
            // Kafka's clients and REST go to the owner.
            let owner = if matches!(protocol, Kafka | Rest) { at } else { (at + 1) % servers.len() };
            tenant.move_to(servers, &servers[owner]).await;
        }
        let publishers = tenant.publishers(server, count).await;
        let rival = tenant.hold(server, hold).await;
        floods.push((tenant, publishers, hold, rival));
    }
    let (tenants, publishers): (Vec<_>, Vec<_>) =
        floods.iter_mut().map(|(tenant, publishers, hold, _)| ((&*tenant, *hold), publishers)).unzip();
    let flooding = tenants.iter().zip(publishers).map(async |((tenant, _), publishers)| {
        let bytes = if servers.len() > 1 { NODE_FLOOD_BYTES } else { FLOOD_BYTES } / publishers.len();
        tenant.flood(publishers, bytes).await;
    });
    let watching = async {
        let longest = quiet.longest_wait(server, 5 * SECOND).await;
        assert!(longest < SECOND, "beside {held:?}, the quiet tenant has waited {longest:?}");
        for ((tenant, hold), case) in tenants.iter().zip(held) {
            assert!(tenant.confirmed() < case.2, "{case:?} is not held back");
            tenant.lift(server, *hold).await;
        }
    };
    tokio::join!(join_all(flooding), watching);
    for (tenant, _) in tenants {
        tenant.check_nothing_lost(server).await;
    }
    quiet.check_nothing_lost(server).await;
    if servers.len() > 1 {
        announce_the_final_stop();
    }
}

fn check_standalone(held: &'static [Held]) {
    script(async move || {
        check(&[standalone(SETTINGS).await], Pulsar, held).await;
        assert!(is_logged("publishers wait for room in the publish buffer"));
    });
}

#[test]
fn a_rate_limit_on_a_scalable_topic_delays_no_other_tenant() {
    check_standalone(&[(Scalable, Rate, 50)]);
}

#[test]
fn a_backlog_quota_on_a_scalable_topic_delays_no_other_tenant() {
    check_standalone(&[(Scalable, Quota, 50)]);
}

#[test]
fn a_backlog_quota_that_holds_amqp_delays_no_other_tenant() {
    check_standalone(&[(Amqp, Quota, 16)]);
}

#[test]
fn a_backlog_quota_that_holds_rocketmq_delays_no_other_tenant() {
    check_standalone(&[(RocketMq, Quota, 4)]);
}

#[test]
fn a_backlog_quota_that_holds_mqtt_delays_no_other_tenant() {
    check_standalone(&[(Mqtt, Quota, 120)]);
}

#[test]
fn a_rate_limit_that_holds_rocketmq_delays_no_other_tenant() {
    check_standalone(&[(RocketMq, Rate, 40)]);
}

#[test]
fn a_limit_of_producers_that_holds_amqp_delays_no_other_tenant() {
    check_standalone(&[(Amqp, Producers, 16)]);
}

#[test]
fn several_held_tenants_together_delay_no_other_tenant() {
    check_standalone(&[(Mqtt, Quota, 20), (Amqp, Quota, 16), (Scalable, Rate, 100), (RocketMq, Quota, 20)]);
}

#[test]
fn a_rate_limit_on_another_node_that_holds_amqp_delays_no_other_tenant() {
    script(async || check(&small_nodes::<2>().await, Pulsar, &[(Amqp, Rate, 24)]).await);
}

/// Returns three nodes, on which the namespace `public/wide` asks for four bookies.
async fn nodes_that_lack_a_bookie() -> Vec<Server> {
    ["bookie", "cannot open topic", "cannot re-replicate a ledger"].into_iter().for_each(announce);
    let servers = small_nodes::<4>().await;
    // A policy may not ask for more bookies than there are when it is set.
    let four = json!({"bookkeeperEnsemble": 4, "bookkeeperWriteQuorum": 4, "bookkeeperAckQuorum": 4});
    servers[0].put("namespaces/public/wide", json!({"persistence": four})).await;
    servers[3].stop().await;
    wait(10 * SECOND).await;
    servers[..3].to_vec()
}

#[test]
fn a_namespace_that_asks_for_too_many_bookies_delays_no_other_tenant() {
    script(async || {
        let servers = nodes_that_lack_a_bookie().await;
        let quiet = Tenant::create(&servers[0], "quiet", Pulsar).await;
        let server = &servers[quiet.owner(&servers).await];
        let message = mqtt::Message::new("persistent://public/wide/t", &"x".repeat(NODE_FLOOD_BYTES / 16));
        let flooding = (0..16).map(async |_| server.mqtt(mqtt::Login::clean("")).await.try_publish(&message).await);
        runtime::select! {
            codes = join_all(flooding) => panic!("the messages are not held: {codes:?}"),
            longest = quiet.longest_wait(server, 5 * SECOND) => assert!(longest < SECOND, "{longest:?}"),
        }
        assert!(is_logged("publishers wait for room in the publish buffer"));
        announce_the_final_stop();
    });
}

#[test]
fn a_topic_takes_writes_as_soon_as_its_namespace_no_longer_asks_for_too_many_bookies() {
    script(async || {
        let server = &nodes_that_lack_a_bookie().await[0];
        // Only a write needs a ledger.
        let began = Instant::now();
        let consumer = server.subscribe("public/wide/t", "s").await;
        assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
        // The producer asks for the ledger, and is refused if that has failed before its answer.
        drop(server.pulsar().producer("public/wide/t", client::ProducerOptions::default()).await);
        // The delay between the attempts to create one must not grow.
        wait(40 * SECOND).await;
        assert_eq!(server.get("persistent/public/wide/t/internalStats").await["ledgers"], json!([]));
        server.delete("namespaces/public/wide/persistence").await;
        wait(3 * SECOND).await;
        let began = Instant::now();
        server.publish("public/wide/t", ["stored"]).await;
        assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
        assert_eq!(consumer.take(1).await, ["stored"]);
        announce_the_final_stop();
    });
}

#[test]
fn a_rate_limit_on_another_node_does_not_stop_the_other_clients_of_its_namespace() {
    for is_of_topic in [true, false] {
        script(async move || {
            let servers = small_nodes::<2>().await;
            let tenant = Tenant::create(&servers[0], "held", Amqp).await;
            let server = &servers[1 - tenant.owner(&servers).await];
            let mut channel = amqp::Channel::confirming(server.host(), "held/ns").await;
            channel.declare("other", Value::Null).await;
            channel.publish("other", ["before"]).await;
            let policy = match is_of_topic {
                true => "persistent/held/ns/t/publishRate",
                false => "tenants/held/limits",
            };
            server.post(policy, if is_of_topic { Rate } else { Limit }.value()).await;
            let mut publishers = tenant.publishers(server, 16).await;
            wait(2 * SECOND).await;
            let watching = async {
                wait(2 * SECOND).await;
                let began = Instant::now();
                channel.consume("other").await;
                assert_eq!(channel.bodies(1).await, ["before"]);
                if is_of_topic {
                    channel.cancel("other").await;
                    channel.publish("other", ["beside"]).await;
                }
                assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
                assert!(tenant.confirmed() < 8, "the flood is not held back");
                server.delete(policy).await;
            };
            tokio::join!(tenant.flood(&mut publishers, 100_000), watching);
            tenant.check_nothing_lost(server).await;
            announce_the_final_stop();
        });
    }
}

#[test]
fn a_held_topic_does_not_stop_the_other_connections_of_its_tenant_and_its_wait_is_a_metric() {
    script(async || {
        let server = standalone(SETTINGS).await;
        let held = Tenant::create(&server, "held", Scalable).await;
        let mut publishers = held.publishers(&server, 100).await;
        held.hold(&server, Quota).await;
        server.put("namespaces/held/free", ()).await;
        let watching = async {
            wait(5 * SECOND).await;
            let began = Instant::now();
            server.publish("held/free/t", ["small", &"large".repeat(20_000)]).await;
            assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
            let tenant = [r#"tenant="held""#];
            assert!(server.metric("hulse_publish_buffer_wait_seconds_total", &tenant).await > 2.0);
            let bytes = server.metric("hulse_publish_buffer_bytes", &tenant).await;
            assert!((3.5e6..4e6).contains(&bytes), "{bytes}");
            let shown = server.get("tenants/held/usage").await["publishBufferBytes"].clone();
            assert!(shown["isReached"] == true && shown["waitedSeconds"].as_f64() > Some(2.0), "{shown}");
            assert_eq!(shown["used"].as_f64(), Some(bytes));
            assert_eq!(server.get("alerts").await["alerts"]["HulseTenantWaitsForBuffer"]["worst"][0]["tenant"], "held");
            server.cures(&[list::TENANT_BUFFER], held.lift(&server, Quota)).await;
        };
        tokio::join!(held.flood(&mut publishers, FLOOD_BYTES / 100), watching);
        assert_eq!(server.get("tenants/held/usage").await["publishBufferBytes"]["isReached"], false);
    });
}

#[test]
fn a_tenant_that_publishes_at_full_speed_gets_the_whole_disk_and_takes_turns_with_another() {
    script_with_seeds(0..4, async || {
        let server = standalone(&format!("{SETTINGS} journalCommitOnIoThreads=false")).await;
        let (busy, quiet) =
            (Tenant::create(&server, "busy", Pulsar).await, Tenant::create(&server, "quiet", Pulsar).await);
        let mut publishers = busy.publishers(&server, 100).await;
        // The first write creates a ledger, and writes of metadata take no turns.
        quiet.longest_wait(&server, SECOND).await;
        server.set_disk_speed(Speed { bytes_per_second: 1_000_000, ..Speed::CLOUD_VOLUME });
        let flooding = publishers.iter_mut().map(async |publisher| while busy.send(publisher, 40_000).await {});
        let watching = async {
            let beside_first_burst = quiet.longest_wait(&server, 4 * SECOND).await;
            let before = busy.confirmed();
            wait(5 * SECOND).await;
            assert!(busy.confirmed() - before > 100, "{} of at most 125", busy.confirmed() - before);
            quiet.longest_wait(&server, 4 * SECOND).await.max(beside_first_burst)
        };
        runtime::select! {
            _ = join_all(flooding) => panic!("the busy tenant is refused"),
            longest = watching => assert!(longest < SECOND, "{longest:?}"),
        }
    });
}

#[test]
fn a_tenant_has_its_own_connections_to_a_remote_cluster_until_it_is_deleted() {
    script(async || {
        // The servers stop one after the other at the end.
        announce("connection lost");
        let keys = "--memory-limit=64M numIOThreads=1 replicationConnectionsPerBroker=1";
        let (near, far) = (standalone(&format!("{keys} clusterName=near")).await, standalone("clusterName=far").await);
        for (server, name, other) in [(&near, "far", &far), (&far, "near", &near)] {
            let host = other.host();
            let urls = json!({"serviceUrl": format!("http://{host}:8080"), "brokerServiceUrl": format!("pulsar://{host}:6650")});
            assert_eq!(server.call("PUT", &format!("clusters/{name}"), urls).await.0, 200);
        }
        let (held, quiet) = (Tenant::create(&near, "held", Pulsar).await, Tenant::create(&near, "quiet", Pulsar).await);
        Tenant::create(&far, "quiet", Pulsar).await;
        Tenant::create(&far, "held", Pulsar).await.hold(&far, Rate).await;
        for server in [&near, &far] {
            server.put("persistent/held/ns/many/partitions", 12).await;
        }
        for (server, tenant) in [(&far, &held), (&far, &quiet), (&near, &held), (&near, &quiet)] {
            assert_eq!(server.call("POST", &tenant.policy("replication"), ["near", "far"]).await.0, 200);
        }
        let (producer, consumer) = (near.producer(&quiet.topic()).await, far.subscribe(&quiet.topic(), "s").await);
        producer.publish(["before"]).await;
        assert_eq!(consumer.take(1).await, ["before"]);
        // The links of the partitions must be open before the remote broker stops reading their connection.
        let partitions = Vec::from_iter((0..12).map(|index| format!("persistent://held/ns/many-partition-{index}")));
        join_all(partitions.iter().map(|partition| near.publish(partition, ["first"]))).await;
        wait(SECOND).await;
        held.flood(&mut held.publishers(&near, 100).await, 10_000).await;
        // This is more than the remote broker holds and all links to a cluster may queue.
        let text = "x".repeat(15_000);
        join_all(partitions.iter().map(|partition| near.publish(partition, [text.as_str(); 100]))).await;
        wait(2 * SECOND).await;
        for _ in 0..5 {
            let began = Instant::now();
            producer.publish(["beside"]).await;
            assert_eq!(consumer.take(1).await, ["beside"]);
            assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
        }
        held.lift(&far, Rate).await;
        held.check_nothing_lost(&far).await;

        Server::close_pulsar_clients().await;
        let connections = async || far.metric("pulsar_active_connections", &[]).await;
        wait(5 * SECOND).await;
        let of_both = connections().await;
        assert_eq!(near.call("POST", &held.policy("replication"), ["near"]).await.0, 200);
        near.delete("persistent/held/ns/t?force=true").await;
        near.delete("persistent/held/ns/many/partitions?force=true").await;
        near.delete("namespaces/held/ns").await;
        near.delete("tenants/held").await;
        until_equal(connections, of_both / 2.0).await;
    });
}

#[test]
fn a_coordinator_closes_its_connection_for_a_tenant_a_minute_after_a_transaction() {
    script(async || {
        announce("connection lost");
        let (servers, mut producers) = (nodes::<2>("transactionCoordinatorEnabled=true").await, Vec::new());
        // Whichever node coordinates, one of the topics is on the other.
        for (server, name) in servers.iter().zip(["a", "b"]) {
            let (tenant, host) = (Tenant::create(server, name, Pulsar).await, server.host());
            if servers[tenant.owner(&servers).await].host() != host {
                let moving = format!("0x00000000_0xffffffff/unload?destinationBroker={host}:8080");
                server.put(&tenant.policy(&moving), ()).await;
            }
            producers.push(server.producer(&tenant.topic()).await);
        }
        let connections =
            || servers.iter().flat_map(Server::tasks).filter(|task| *task == "connection to a broker").count();
        let mut when_idle = Vec::new();
        for _ in 0..2 {
            let mut transaction = servers[0].pulsar().transaction(MINUTE).await.unwrap();
            for producer in &producers {
                transaction.queue(producer, message("committed")).await.unwrap();
            }
            transaction.commit().await.unwrap();
            wait(MINUTE + 5 * SECOND).await;
            when_idle.push(connections());
        }
        assert!(when_idle[1] <= when_idle[0], "{when_idle:?}");
        announce_the_final_stop();
    });
}

#[test]
fn a_queue_over_its_quota_does_not_delay_the_delayed_messages_of_another() {
    script(async || {
        announce("cannot store delayed AMQP messages in their queue");
        let server = standalone(SETTINGS).await;
        let mut channel = server.amqp().await;
        let direct = json!({"x-delayed-type": "direct"});
        channel.declare_exchange("later", "x-delayed-message", DURABLE, direct).await.unwrap();
        for queue in ["full", "other"] {
            channel.declare(queue, Value::Null).await;
            channel.bind(queue, "later", queue).await;
        }
        channel.publish("full", ["first"]).await;
        server.post(&topic("full/backlogQuota"), Quota.value()).await;
        wait(2 * SECOND).await;
        let began = Instant::now();
        for (queue, delay_ms) in [("full", 1000), ("other", 3000)] {
            let content = Content { headers: json!({"x-delay": delay_ms}), ..Content::new(queue) };
            channel.try_publish("later", queue, &content).await.unwrap();
        }
        channel.consume("other").await;
        assert_eq!(channel.bodies(1).await, ["other"]);
        assert!(began.elapsed() < 5 * SECOND, "{:?}", began.elapsed());
        server.delete(&topic("full/backlogQuota")).await;
        channel.consume("full").await;
        assert_eq!(channel.bodies(2).await, ["first", "full"]);
        assert!(began.elapsed() < 15 * SECOND, "{:?}", began.elapsed());
    });
}

#[test]
fn the_held_queues_of_a_tenant_do_not_delay_the_delayed_rocketmq_messages_of_another() {
    script(async || {
        announce("cannot release a delayed or committed message");
        let server = standalone(SETTINGS).await;
        let held = Tenant::create(&server, "held", RocketMq).await;
        Tenant::create(&server, "quiet", RocketMq).await;
        server.put("persistent/held/ns/many/partitions", 16).await;
        server.subscribe("held/ns/many", "s").await.close().await;
        let due = unix_ms() + 15_000;
        // These fill the window of the releasing task.
        join_all((0..16).map(async |queue| {
            let mut client = server.rocketmq().await;
            for properties in [Value::Null].into_iter().chain(vec![json!({"TIMER_DELIVER_MS": due}); 64]) {
                assert_eq!(client.try_send("held|ns%many", queue, "held", properties).await, 0);
            }
        }))
        .await;
        held.hold(&server, Quota).await;
        let mut client = server.rocketmq().await;
        client.send("quiet|ns%t", "quiet", json!({"TIMER_DELIVER_MS": due + 3000})).await;
        assert_eq!(client.bodies("quiet|ns%t", 0, 1).await, ["quiet"]);
        assert!(unix_ms() < due + 4000, "{} ms late", unix_ms() - due - 3000);
        held.lift(&server, Quota).await;
        until_equal(async || client.end_of("held|ns%many").await, 65).await;
    });
}

fn draw<T: Copy>(choices: &[T]) -> T {
    choices[random::value::<u32>() as usize % choices.len()]
}

/// A quiet tenant beside one to three that are held in drawn ways, on a standalone or on three nodes.
async fn history() {
    let is_cluster = draw(&[false, false, true]);
    let held = Vec::from_iter((0..draw(&[1, 1, 2, 3])).map(|_| {
        let protocol = draw(&[Pulsar, Scalable, Kafka, Mqtt, Amqp, RocketMq, Rest]);
        let holds: &[Hold] = match (protocol, is_cluster) {
            // A producer of Pulsar exists before its topic is held.
            (Pulsar | Scalable, _) => &[Quota, Rate, Limit],
            // These store a message before they pause for a rate limit.
            (Kafka | Rest, _) => &[Quota],
            (Mqtt | Amqp, false) | (RocketMq, _) => &[Quota, Producers],
            (Mqtt | Amqp, true) => &[Quota, Rate, Limit, Producers],
        };
        let hold = draw(holds);
        // A rate would let a few messages pass within the time.
        let fewest = if matches!(hold, Rate | Limit) { 16 } else { 6 };
        (protocol, hold, draw(&[fewest, 16, 40, 100]))
    }));
    let servers = if is_cluster { small_nodes::<3>().await.to_vec() } else { vec![standalone(SETTINGS).await] };
    check(&servers, draw(&[Pulsar, Kafka, Mqtt, Amqp, RocketMq, Rest]), &held).await;
}

#[test]
fn a_quiet_tenant_never_waits_a_second_for_held_ones() {
    script_with_seeds(0..2, history);
}
