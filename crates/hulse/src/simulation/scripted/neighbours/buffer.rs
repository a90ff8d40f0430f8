//! What held topics may keep of the publish buffer, and whose memory it is.

use kafka_protocol::messages::{DescribeGroupsRequest, GroupId};
use tokio::time::timeout;

use super::*;

/// Holds a tenant's topic by its quota, and returns the publishers that have sent nothing yet.
async fn held(server: &Server, name: &str, protocol: Protocol, count: usize) -> (Tenant, Vec<tenants::Publisher>) {
    let tenant = Tenant::create(server, name, protocol).await;
    let publishers = tenant.publishers(server, count).await;
    tenant.hold(server, Quota).await;
    (tenant, publishers)
}

/// Like [`held`], but each publisher has a connection of its own whose next message is read, because it also consumes or
/// its topic is scalable. Another tenant has published too.
async fn held_after_use(
    server: &Server,
    name: &str,
    protocol: Protocol,
    count: usize,
) -> (Tenant, Vec<tenants::Publisher>) {
    let tenant = Tenant::create(server, name, protocol).await;
    server.publish("earlier", ["small"]).await;
    let mut publishers = join_all((0..count).map(|_| tenant.connect(server))).await;
    tenant.flood(&mut publishers, 10).await;
    for publisher in &mut publishers {
        tenant.consume(publisher).await;
    }
    tenant.hold(server, Quota).await;
    (tenant, publishers)
}

/// Requires that `work` takes less than a second, two seconds from now.
pub(super) async fn check_is_prompt(work: impl Future<Output = ()>) {
    wait(2 * SECOND).await;
    let began = Instant::now();
    work.await;
    assert!(began.elapsed() < SECOND, "it has taken {:?}", began.elapsed());
}

/// Returns a tenant's series of a metric, or 0 if it has none.
async fn of_tenant(server: &Server, metric: &str, tenant: &str) -> u64 {
    let (page, label) = (server.call("GET", "/metrics/", ()).await.1, format!(r#"tenant="{tenant}""#));
    let line = page.lines().find(|line| line.starts_with(metric) && line.contains(&label));
    line.map_or(0, |line| line.rsplit_once(' ').unwrap().1.parse::<f64>().unwrap() as u64)
}

pub(super) async fn buffered(server: &Server, tenant: &str) -> u64 {
    of_tenant(server, "hulse_publish_buffer_bytes", tenant).await
}

#[test]
fn held_tenants_with_large_messages_do_not_keep_those_of_another_waiting() {
    const BYTES: usize = 2 << 20;
    script(async || {
        let (server, mut floods) = (standalone(SETTINGS).await, Vec::new());
        for (number, protocol) in [Mqtt, Amqp, RocketMq, Mqtt, Amqp, RocketMq].into_iter().enumerate() {
            floods.push(held(&server, &format!("held{number}"), protocol, 1).await);
        }
        let (tenants, publishers): (Vec<_>, Vec<_>) = floods.iter_mut().map(|(one, all)| (&*one, all)).unzip();
        let flooding = tenants.iter().zip(publishers).map(|(tenant, publishers)| tenant.flood(publishers, BYTES));
        let watching = async {
            check_is_prompt(server.publish("quiet", ["x".repeat(BYTES)])).await;
            for tenant in &tenants {
                assert_eq!(tenant.confirmed(), 0);
                tenant.lift(&server, Quota).await;
            }
        };
        tokio::join!(join_all(flooding), watching);
        for tenant in tenants {
            tenant.check_nothing_lost(&server).await;
        }
    });
}

#[test]
fn a_held_tenant_leaves_room_for_a_huge_kafka_request() {
    for protocol in [Scalable, Mqtt] {
        script(async move || {
            let server = standalone(&SETTINGS.replace("64M", "128M")).await;
            let (tenant, mut publishers) = held(&server, "held", protocol, 32).await;
            let mut kafka = server.kafka().await;
            kafka.create("quiet", "max.message.bytes=10000000").await;
            let records = vec![("k", "x".repeat(1 << 20)); 7];
            // A simulated connection carries 4 MB a second.
            let producing = async {
                wait(4 * SECOND).await;
                tokio::time::timeout(2 * SECOND, kafka.produce("quiet", &records)).await.unwrap();
            };
            runtime::select! {
                () = tenant.flood(&mut publishers, 1 << 19) => panic!("{protocol:?} is not held"),
                () = producing => {}
            }
            tenant.lift(&server, Quota).await;
        });
    }
}

#[test]
fn five_held_tenants_whose_large_messages_are_read_keep_no_other_topic_waiting() {
    const BYTES: usize = 5_000_000;
    script(async || {
        runtime::simulation::speed_up_network();
        let (server, mut floods) = (standalone(&SETTINGS.replace("64M", "512M")).await, Vec::new());
        let held = [(Mqtt, 16), (Scalable, 1), (Amqp, 1), (Mqtt, 1), (Scalable, 1)];
        for (number, (protocol, count)) in held.into_iter().enumerate() {
            floods.push(held_after_use(&server, &format!("held{number}"), protocol, count).await);
        }
        let (tenants, publishers): (Vec<_>, Vec<_>) = floods.iter_mut().map(|(one, all)| (&*one, all)).unzip();
        let flooding = tenants.iter().zip(publishers).zip(0..).map(async |((tenant, publishers), number)| {
            wait(SECOND / 4 * number).await;
            tenant.flood(publishers, BYTES).await;
        });
        let watching = async {
            check_is_prompt(server.publish("quiet", ["x".repeat(BYTES)])).await;
            for (number, messages) in [16, 1, 1, 1, 1].into_iter().enumerate() {
                assert_eq!(buffered(&server, &format!("held{number}")).await / BYTES as u64, messages);
            }
            // The later tenants have left the first less than it holds, so it gives way to itself.
            check_is_prompt(server.publish("held0/ns/other", ["x".repeat(60_000)])).await;
            for tenant in &tenants {
                tenant.lift(&server, Quota).await;
            }
        };
        tokio::join!(join_all(flooding), watching);
        for tenant in tenants {
            tenant.check_nothing_lost(&server).await;
        }
    });
}

#[test]
fn a_held_tenant_whose_large_messages_are_read_leaves_room_for_a_huge_kafka_request() {
    for protocol in [Scalable, Mqtt, Amqp] {
        script(async move || {
            runtime::simulation::speed_up_network();
            // The buffer has 27 MiB.
            let server = standalone(&SETTINGS.replace("64M", "160M")).await;
            let (tenant, mut publishers) = held_after_use(&server, "held", protocol, 20).await;
            let mut kafka = server.kafka().await;
            kafka.create("quiet", "max.message.bytes=10000000").await;
            let records = vec![("k", "x".repeat(1 << 20)); 6];
            let watching = async {
                check_is_prompt(async {
                    kafka.produce("quiet", &records).await;
                })
                .await;
                assert!(buffered(&server, "held").await > 6 << 20, "{protocol:?} is not held in memory");
                tenant.lift(&server, Quota).await;
            };
            tokio::join!(tenant.flood(&mut publishers, 1 << 20), watching);
            tenant.check_nothing_lost(&server).await;
        });
    }
}

#[test]
fn a_connection_of_two_tenants_does_not_wait_for_the_large_messages_of_the_one_that_it_used_last() {
    script(async || {
        runtime::simulation::speed_up_network();
        let server = standalone(&SETTINGS.replace("64M", "160M")).await;
        let (tenant, mut publishers) = held_after_use(&server, "held", Mqtt, 10).await;
        let mut device = server.mqtt(mqtt::Login::clean("")).await;
        let mut send = async |topic: &str, bytes: usize| {
            let message = mqtt::Message::new(&format!("persistent://{topic}"), &"x".repeat(bytes));
            assert_eq!(device.try_publish(&message).await, 0);
        };
        send("public/default/quiet", 10).await;
        send("held/ns/other", 10).await;
        let watching = async {
            check_is_prompt(send("public/default/quiet", 1 << 20)).await;
            assert_eq!(buffered(&server, "held").await >> 20, 10);
            tenant.lift(&server, Quota).await;
        };
        tokio::join!(tenant.flood(&mut publishers, 1 << 20), watching);
    });
}

#[test]
fn the_refusals_of_held_messages_earn_their_tenant_no_more_of_the_buffer() {
    script(async || {
        runtime::simulation::speed_up_network();
        let server = standalone(&SETTINGS.replace("64M", "160M")).await;
        let (tenant, mut publishers) = held_after_use(&server, "held", Mqtt, 20).await;
        let watching = async {
            for _ in 0..2 {
                wait(20 * SECOND).await;
                assert_eq!(buffered(&server, "held").await >> 20, 20);
            }
            tenant.lift(&server, Quota).await;
        };
        tokio::join!(tenant.flood(&mut publishers, 1 << 20), watching);
        tenant.check_nothing_lost(&server).await;
    });
}

#[test]
fn a_busy_tenant_whose_large_messages_arrive_slowly_gets_more_than_a_third_of_the_buffer() {
    script(async || {
        // The buffer has 19 MiB.
        let server = standalone(&SETTINGS.replace("64M", "128M")).await;
        let tenant = Tenant::create(&server, "busy", Mqtt).await;
        server.publish("earlier", ["small"]).await;
        let mut publishers = tenant.publishers(&server, 32).await;
        let flooding = publishers.iter_mut().map(async |publisher| while tenant.send(publisher, 400_000).await {});
        let watching = async {
            while server.get("tenants/busy/usage").await["publishBufferBytes"]["used"].as_u64() < Some(7 << 20) {
                assert!(tenant.confirmed() < 200, "the tenant does not get half of the buffer");
                wait(10 * MILLISECOND).await;
            }
        };
        runtime::select! {
            _ = join_all(flooding) => panic!("the tenant is refused"),
            () = watching => {}
        }
    });
}

#[test]
fn hundreds_of_connections_to_a_held_topic_do_not_stop_the_other_topics_of_their_tenant() {
    for protocol in [Mqtt, Amqp, RocketMq] {
        script(async move || {
            let server = standalone(SETTINGS).await;
            let (tenant, mut publishers) = held(&server, "held", protocol, 200).await;
            server.put("namespaces/held/free", ()).await;
            let watching = async {
                check_is_prompt(server.publish("held/free/t", ["small", &"large".repeat(20_000)])).await;
                tenant.lift(&server, Quota).await;
            };
            tokio::join!(tenant.flood(&mut publishers, 25_000), watching);
            tenant.check_nothing_lost(&server).await;
        });
    }
}

#[test]
fn a_message_that_waits_in_its_socket_is_refused_in_the_usual_time() {
    for protocol in [Mqtt, Amqp, RocketMq] {
        script(async move || {
            let server = standalone(SETTINGS).await;
            let (tenant, mut publishers) = held(&server, "held", protocol, 1).await;
            let began = Instant::now();
            let watching = async {
                wait(20 * SECOND).await;
                assert_eq!(buffered(&server, "held").await, 0);
                assert_eq!(server.get("tenants/held/usage").await["publishBufferBytes"]["isReached"], true);
            };
            let (is_confirmed, ()) = tokio::join!(tenant.send(&mut publishers[0], 600_000), watching);
            let took = began.elapsed();
            assert!(!is_confirmed && (30 * SECOND..32 * SECOND).contains(&took), "{protocol:?}: {took:?}");
        });
    }
}

#[test]
fn a_rate_limit_answers_a_send_of_rocketmq_at_once_and_leaves_the_next_in_its_socket() {
    const BYTES: usize = 1_000_000;
    script(async || {
        let server = standalone(SETTINGS).await;
        let tenant = Tenant::create(&server, "held", RocketMq).await;
        let (mut client, text) = (server.rocketmq().await, "x".repeat(BYTES));
        client.send("public|default%quiet", "small", Value::Null).await;
        client.send("held|ns%t", "small", Value::Null).await;
        tenant.limit_bytes(&server, BYTES / 10).await;

        let began = Instant::now();
        client.send("held|ns%t", &text, Value::Null).await;
        client.send("public|default%quiet", "small", Value::Null).await;
        assert!(began.elapsed() < 2 * SECOND, "the answers have taken {:?}", began.elapsed());
        let watching = async {
            wait(5 * SECOND).await;
            assert_eq!(buffered(&server, "held").await + buffered(&server, "public").await, 0);
        };
        tokio::join!(client.send("held|ns%t", &text, Value::Null), watching);
        // A second's worth has passed at once.
        assert!((9 * SECOND..12 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
    });
}

#[test]
fn a_rate_limit_leaves_a_kafka_request_without_acks_in_its_socket_until_it_is_lifted() {
    const BYTES: usize = 500_000;
    script(async || {
        let server = standalone(&format!("{SETTINGS} connectionMaxIdleMs=10000")).await;
        let tenant = Tenant::create(&server, "held", Kafka).await;
        let mut client = server.kafka().await;
        let first = client.produce("held/ns/t", &[("k", "small")]).await;
        tenant.limit_bytes(&server, BYTES / 100).await;
        let sending = async move {
            client.produce_without_answer("held/ns/t", &"x".repeat(BYTES)).await;
            wait(SECOND).await;
            client.produce_without_answer("held/ns/t", &"x".repeat(BYTES)).await;
            drop(client);
        };
        let watching = async {
            wait(30 * SECOND).await;
            assert_eq!(buffered(&server, "held").await, 0);
            assert_eq!(server.kafka().await.log_end("held/ns/t").await, first + 2);
            tenant.lift(&server, Rate).await;
            wait(7 * SECOND).await;
            assert_eq!(server.kafka().await.log_end("held/ns/t").await, first + 3);
        };
        tokio::join!(sending, watching);
    });
}

#[test]
fn kafka_requests_without_acks_wait_for_a_rate_limit_after_their_client_has_left() {
    script(async || {
        let server = standalone(SETTINGS).await;
        let tenant = Tenant::create(&server, "held", Kafka).await;
        tenant.limit_bytes(&server, 50).await;
        let mut client = server.kafka().await;
        for _ in 0..4 {
            client.produce_without_answer("held/ns/t", &"x".repeat(1000)).await;
        }
        drop(client);
        wait(90 * SECOND).await;
        assert_eq!(server.kafka().await.log_end("held/ns/t").await, 4);
    });
}

#[test]
fn a_server_stops_cleanly_while_a_message_waits_in_its_socket() {
    script(async || {
        let server = standalone(SETTINGS).await;
        let (tenant, mut publishers) = held(&server, "held", Amqp, 1).await;
        runtime::select! {
            _ = tenant.send(&mut publishers[0], 600_000) => panic!("the message is not held"),
            () = wait(2 * SECOND) => {}
        }
        server.stop().await;
    });
}

#[test]
fn a_first_long_message_is_charged_to_its_tenant_while_it_is_read_if_the_client_may_send_it() {
    script(async || {
        let server = standalone(&format!("--mqtt {TOKENS}")).await;
        server.put(&topic("t"), ()).await;
        server.post(&topic("t/permissions/writer"), ["produce"]).await;
        // The beginning of a PUBLISH of 1 MiB to `t`.
        let start = [&[0x30, 0x80, 0x80, 0x40, 0, 1, b't', 0][..], &vec![0; 100_000]].concat();
        let mut devices = Vec::new();
        for (role, charged) in [("stranger", [true, false]), ("writer", [true, true])] {
            let before = buffered(&server, "").await;
            let mut device = server.mqtt(mqtt::Login::clean(role).with_password(token(role))).await;
            device.write(&start).await;
            devices.push(device);
            wait(SECOND).await;
            let (unnamed, named) = (buffered(&server, "").await, buffered(&server, "public").await);
            assert_eq!([unnamed >= 100_000, named >= 100_000], charged, "{role}: {unnamed}, {named}");
            assert!(role == "stranger" || unnamed == before);
        }
    });
    script(async || {
        let server = standalone("--kafka").await;
        server.kafka().await.create("t", "").await;
        // The beginning of a Produce of version 3 and 1 MiB: the size, the header, its own fields, and partition 0 of `t`.
        let fields: [&[u8]; 5] = [
            &[0, 0x10, 0, 0],
            &[0, 0, 0, 3, 0, 0, 0, 1, 0, 0],
            &[0xff, 0xff, 0, 1, 0, 0, 0, 0],
            &[0, 0, 0, 1, 0, 1, b't', 0, 0, 0, 1, 0, 0, 0, 0],
            &vec![0; 100_000],
        ];
        let mut socket = TcpStream::connect(SocketAddr::new(server.host(), 9092)).await.unwrap();
        socket.write_all(&fields.concat()).await.unwrap();
        wait(SECOND).await;
        assert!(buffered(&server, "public").await >= 100_000 && buffered(&server, "").await == 0);
    });
}

#[test]
fn half_messages_and_json_bodies_are_charged_to_their_tenant() {
    script(async || {
        let server = standalone(SETTINGS).await;
        let tenant = Tenant::create(&server, "shop", RocketMq).await;
        let charged = async || of_tenant(&server, "hulse_client_memory_bytes", "shop").await;
        let mut client = server.rocketmq().await;
        let transaction = client.prepare("shop|ns%t", "half").await;
        until(async || charged().await > 0).await;
        client.end("p", transaction, crate::simulation::protocols::rocketmq::ROLLBACK).await;
        until_equal(charged, 0).await;

        // The request waits for the debt of the one before it.
        tenant.hold(&server, Rate).await;
        let body = json!({"valueSchema": r#"{"type":"BYTES"}"#, "messages": vec![json!({"payload": "x"}); 300]});
        let publishing = async {
            loop {
                server.call("POST", "/topics/persistent/shop/ns/t", &body).await;
            }
        };
        runtime::select! {
            _ = publishing => {}
            () = until(async || charged().await > 10_000) => {}
        }
        tenant.lift(&server, Rate).await;
    });
}

#[test]
fn publishes_of_the_management_api_to_a_held_queue_leave_connections_to_operators() {
    script(async || {
        let server = standalone(&format!("{SETTINGS} maxHttpServerConnections=80")).await;
        let (tenant, _) = held(&server, "held", Amqp, 0).await;
        let body = json!({"routing_key": "t", "payload": "x", "payload_encoding": "string"});
        let publishing = (0..70).map(|_| server.call("POST", "/api/exchanges/held%2Fns/amq.default/publish", &body));
        let watching = async {
            wait(5 * SECOND).await;
            let operators = join_all((0..20).map(|_| server.call("GET", "brokers/health", ()))).await;
            assert!(operators.iter().all(|(status, _)| *status == 200), "{operators:?}");
            tenant.lift(&server, Quota).await;
        };
        let (answers, ()) = tokio::join!(join_all(publishing), watching);
        assert_eq!(answers.iter().filter(|(status, _)| *status == 200).count(), 58, "{answers:?}");
    });
}

#[test]
fn publishes_of_the_management_api_to_a_held_queue_leave_memory_for_bodies_to_others() {
    script(async || {
        // The client memory must not be the first limit that the tenant meets.
        let server = &standalone(&SETTINGS.replace("64M", "2048M")).await;
        let (tenant, _) = held(server, "held", Amqp, 0).await;
        server.put("persistent/public/default/t", ()).await;
        let payload = "x".repeat(1_000_000);
        let body = &json!({"routing_key": "t", "payload": payload, "payload_encoding": "string"});
        // The memory for bodies has room for 34 of these, and a tenant's share for 30.
        let publishing = (0..34_u32).map(|index| async move {
            wait(SECOND / 5 * index).await;
            server.call("POST", "/api/exchanges/held%2Fns/amq.default/publish", body).await
        });
        let watching = async {
            wait(10 * SECOND).await;
            let body = json!({"messages": [{"payload": payload}]});
            let (status, answer) = server.call("POST", "/topics/persistent/public/default/t", body).await;
            assert_eq!(status, 200, "{answer}");
            tenant.lift(server, Quota).await;
        };
        let (answers, ()) = tokio::join!(join_all(publishing), watching);
        assert_eq!(answers.iter().filter(|(status, _)| *status == 200).count(), 30, "{answers:?}");
    });
}

#[test]
fn amqp_messages_that_wait_for_memory_behind_a_rate_limit_are_not_refused() {
    script(async || {
        runtime::simulation::speed_up_network();
        let servers = small_nodes::<3>().await;
        let tenant = Tenant::create(&servers[0], "held", Amqp).await;
        let server = &servers[(tenant.owner(&servers).await + 1) % servers.len()];
        let mut publishers = tenant.publishers(server, 24).await;
        tenant.flood(&mut publishers, 10).await;
        server.post(&tenant.policy("publishRate"), json!({"publishThrottlingRateInByte": 100_000})).await;
        wait(2 * SECOND).await;
        // The publish buffer and the client memory have room for about half of these messages.
        let sending = join_all(publishers.iter_mut().map(|publisher| tenant.send(publisher, 1_500_000)));
        let lifting = async {
            wait(MINUTE).await;
            tenant.lift(server, Rate).await;
        };
        assert_eq!(tokio::join!(sending, lifting).0, [true; 24]);
        announce_the_final_stop();
    });
}

#[test]
fn a_large_kafka_request_is_charged_while_it_waits_for_a_slow_publish() {
    script(async || {
        runtime::simulation::speed_up_network();
        let server = standalone(&format!("{SETTINGS} journalCommitOnIoThreads=false")).await;
        let mut client = server.kafka().await;
        client.create("t", "").await;
        client.produce("t", &[("k", "first")]).await;
        server.set_disk_speed(Speed { operations_per_second: 1, ..Speed::CLOUD_VOLUME });
        timeout(SECOND / 10, client.produce("t", &[("k", "slow")])).await.unwrap_err();
        let large = DescribeGroupsRequest::default().with_groups(vec![GroupId("g".repeat(1000).into()); 200]);
        timeout(SECOND / 10, client.call(0, large)).await.unwrap_err();
        assert_eq!(buffered(&server, "public").await / 1000, 200);
        server.set_disk_speed(Speed::CLOUD_VOLUME);
        until_equal(async || buffered(&server, "public").await, 0).await;
    });
}
