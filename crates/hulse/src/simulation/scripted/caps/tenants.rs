//! Each limit of a tenant, on one broker.

use tokio::time::timeout;

use super::*;

#[test]
fn only_the_operator_changes_limits_and_they_go_with_the_tenant() {
    script(async || {
        let server = standalone("").await;
        let (path, info) = ("tenants/shop/limits", json!({"allowedClusters": ["standalone"]}));
        assert_eq!(server.call("POST", path, json!({"topics": 1})).await.0, 404);
        server.put("tenants/shop", &info).await;
        for (bad, status) in [
            (json!({}), 400),
            (json!({"storage": 1}), 400),
            (json!({"topics": -2}), 400),
            (json!({"publishRateInMsgs": 0}), 412),
        ] {
            assert_eq!(server.call("POST", path, &bad).await.0, status, "{bad}");
        }
        server.post(path, json!({"topics": 5, "connections": 7})).await;
        server.post(path, json!({"topics": -1, "storageBytes": 9})).await;
        // The tenant's administrators may replace its node, and may try to delete it.
        server.post("tenants/shop", &info).await;
        server.put("namespaces/shop/n", ()).await;
        assert_eq!(server.call("DELETE", "tenants/shop", ()).await.0, 409);
        server.crash().await;
        assert_eq!(server.get(path).await, json!({"connections": 7, "storageBytes": 9}));
        wait(3 * SECOND).await;
        assert_eq!(server.metric("hulse_tenant_limit", &["shop", "connections"]).await, 7.0);

        server.delete("namespaces/shop/n").await;
        server.delete("tenants/shop").await;
        wait(SECOND).await;
        assert!(!server.call("GET", "/metrics/", ()).await.1.contains("hulse_tenant_limit"));
        server.put("tenants/shop", &info).await;
        assert_eq!(server.get(path).await, json!({}));
    });
}

#[test]
fn all_protocols_share_the_publish_rate_of_their_tenant() {
    const RATE: u64 = 10;
    script(async || {
        let server = standalone(ALL_PROTOCOLS).await;
        let mut publishers = Vec::new();
        for protocol in PROTOCOLS {
            protocol.prepare(&server).await;
            publishers.push(protocol.publisher(&server).await);
            publishers.last_mut().unwrap().send(&["before"]).await.unwrap();
        }
        // A rate that the tenant's administrators set can only be lower.
        server.post("namespaces/public/default/publishRate", json!({"publishThrottlingRateInMsg": 1000})).await;
        limit(&server, json!({"publishRateInMsgs": RATE})).await;
        let end = Instant::now() + 20 * SECOND;
        let flood = async |publisher: &mut Publisher| {
            let mut stored = 0;
            while Instant::now() < end {
                publisher.send(&["x"]).await.unwrap();
                stored += 1;
            }
            stored
        };
        let stored: Vec<u64> = join_all(publishers.iter_mut().map(flood)).await;
        assert!((17 * RATE..=23 * RATE).contains(&stored.iter().sum()), "{stored:?}");
        assert!(stored.iter().all(|stored| *stored >= 2 * RATE), "{stored:?}");
        assert_eq!(server.metric("hulse_tenant_limit_reached", &["public", "publishRateInMsgs"]).await, 1.0);

        server.delete(LIMITS).await;
        wait(2 * SECOND).await;
        timeout(SECOND, publishers[2].send(&["x"; 5 * RATE as usize])).await.unwrap().unwrap();
    });
}

#[test]
fn the_dispatch_rate_of_a_tenant_holds_in_each_protocol() {
    const COUNT: usize = 12;
    script(async || {
        let (server, text) = (standalone(ALL_PROTOCOLS).await, "x".repeat(10_000));
        limit(&server, json!({"dispatchRateInBytes": text.len()})).await;
        for protocol in PROTOCOLS {
            protocol.prepare(&server).await;
            let (mut device, mut channel) = (server.mqtt(mqtt::Login::lasting("d")).await, server.amqp().await);
            let consumer = server.subscribe("Pulsar", "s").await;
            device.subscribe("Mqtt").await;
            let (mut publisher, began) = (protocol.publisher(&server).await, Instant::now());
            for _ in 0..COUNT {
                publisher.send(&[&text]).await.unwrap();
            }
            let received = match protocol {
                Protocol::Pulsar => consumer.take(COUNT).await.len(),
                Protocol::Kafka => {
                    let (mut connection, mut offset) = (server.kafka().await, 0);
                    while offset < COUNT {
                        offset += connection.read_some("Kafka", offset as i64).await;
                        wait(SECOND / 4).await;
                    }
                    offset
                }
                Protocol::Mqtt => device.take(COUNT).await.len(),
                Protocol::Amqp => {
                    channel.consume("Amqp").await;
                    channel.bodies(COUNT).await.len()
                }
                Protocol::RocketMq => server.rocketmq().await.receive(ROCKETMQ_TOPIC, 0, COUNT).await.len(),
            };
            // One message passes at once, and the last one is still owed.
            let took = began.elapsed();
            assert!(
                received == COUNT && (9 * SECOND..15 * SECOND).contains(&took),
                "{protocol:?}: {received} in {took:?}"
            );
            consumer.close().await;
            device.disconnect().await;
        }
    });
}

#[test]
fn a_tenant_at_its_storage_limit_is_refused_in_each_protocol_and_can_still_consume_and_delete() {
    script(async || {
        let (server, text) = (standalone(ALL_PROTOCOLS).await, "x".repeat(10_000));
        server.put("tenants/other", json!({"allowedClusters": ["standalone"]})).await;
        server.put("namespaces/other/n", ()).await;
        // A topic that is not loaded counts too.
        server.subscribe("unloaded", "s").await.close().await;
        server.publish("unloaded", [&text; 5]).await;
        server.put(&topic("unloaded/unload"), ()).await;
        limit(&server, json!({"storageBytes": 120_000})).await;
        let (consumer, mut publishers) = (server.subscribe("Pulsar", "s").await, Vec::new());
        for protocol in PROTOCOLS {
            protocol.prepare(&server).await;
            publishers.push(protocol.publisher(&server).await);
            publishers.last_mut().unwrap().send(&[&text]).await.unwrap();
        }
        wait(5 * SECOND).await;
        assert!((100_000..103_000).contains(&used(&server, "storageBytes").await.unwrap()));
        publishers[0].send(&[text.as_str(); 5]).await.unwrap();
        wait(5 * SECOND).await;

        let mut errors = Vec::new();
        for publisher in &mut publishers {
            errors.push(publisher.send(&["refused"]).await.unwrap_err());
        }
        let error = refusal(&server, "Pulsar").await.unwrap();
        assert!(
            error.contains("QuotaExceededException") && error.contains("its limit of 120000 stored bytes"),
            "{error}"
        );
        assert_eq!(errors[1..], ["PolicyViolation", "0x97", "0", "2"]);
        assert_eq!(server.get("alerts").await["alerts"]["HulseTenantNearLimit"]["worst"][0]["tenant"], "public");
        server.publish("other/n/t", ["a neighbour goes on"]).await;
        server.crash().await;
        wait(5 * SECOND).await;
        assert!(refusal(&server, "Pulsar").await.is_some());

        // Nothing was evicted, and both consuming and deleting free the space.
        assert_eq!(consumer.take(6).await, [text.as_str(); 6]);
        until_equal(async || refusal(&server, "Pulsar").await, None::<String>).await;
        server.publish("Pulsar", [&text; 6]).await;
        wait(5 * SECOND).await;
        assert!(refusal(&server, "Pulsar").await.is_some());
        server.delete(&topic("unloaded")).await;
        wait(3 * SECOND).await;
        assert_eq!(refusal(&server, "Pulsar").await, None);
    });
}

#[test]
fn the_connections_of_all_protocols_count_also_if_they_were_open_before() {
    script(async || {
        let (server, mut publishers) = (standalone(ALL_PROTOCOLS).await, Vec::new());
        for protocol in PROTOCOLS {
            protocol.prepare(&server).await;
            publishers.push(protocol.publisher(&server).await);
            publishers.last_mut().unwrap().send(&["x"]).await.unwrap();
        }
        limit(&server, json!({"connections": 6})).await;
        assert_eq!(used(&server, "connections").await, Some(5));
        let client = server.pulsar();
        let open = async |topic| client.producer(topic, ProducerOptions::default()).await.unwrap();
        let (one, other) = (open("one").await, open("other").await);

        let mut late = Protocol::Kafka.publisher(&server).await;
        assert_eq!(late.send(&["x"]).await, Err("PolicyViolation".to_owned()));
        let (status, error) =
            server.call("POST", "/topics/persistent/public/default/one", json!({"messages": [{"payload": "x"}]})).await;
        assert!(status == 429 && error.contains("has reached its limit of 6 connections"), "{status} {error}");
        for publisher in &mut publishers {
            publisher.send(&["x"]).await.unwrap();
        }
        tokio::join!(one.close(), other.close());
        late.send(&["x"]).await.unwrap();
    });
}

#[test]
fn topics_and_partitions_count_over_all_namespaces() {
    script(async || {
        let server = standalone("").await;
        server.put("namespaces/public/second", ()).await;
        server.put(&topic("plain"), ()).await;
        limit(&server, json!({"topics": 5})).await;
        let parts = "persistent/public/second/parts/partitions";
        let is_refused =
            |(status, text): (u16, String)| status >= 400 && text.contains("has reached its limit of 5 topics");
        assert!(is_refused(server.call("PUT", parts, 5).await));
        server.put(parts, 2).await;
        assert!(is_refused(server.call("POST", parts, 5).await));
        // Of the topics that are created at once, only as many pass as there is room for.
        let create = async |name: String| server.call("PUT", &topic(&name), ()).await.0;
        let mut statuses = join_all(numbers(0..4).into_iter().map(create)).await;
        statuses.sort_unstable();
        assert_eq!(statuses, [204, 204, 409, 409]);
        // A name that makes a topic a system topic does not exempt it.
        assert!(server.call("PUT", &topic("__transaction_x"), ()).await.0 >= 400);
        server.publish("public/second/parts", ["existing topics work"]).await;
        until_equal(async || used(&server, "topics").await, Some(5)).await;

        server.delete(&topic("plain")).await;
        wait(SECOND).await;
        server.publish("automatic", ["x"]).await;
    });
}

#[test]
fn delayed_messages_of_rocketmq_count_for_the_storage_limit_until_they_are_due() {
    script(async || {
        let (server, text) = (standalone("--rocketmq").await, "x".repeat(10_000));
        limit(&server, json!({"storageBytes": 40_000})).await;
        let (mut client, delayed) = (server.rocketmq().await, json!({"TIMER_DELAY_SEC": 60}));
        for _ in 0..5 {
            client.send(ROCKETMQ_TOPIC, &text, delayed.clone()).await;
        }
        wait(5 * SECOND).await;
        assert_eq!(used(&server, "storageBytes").await, Some(50_000));
        assert_ne!(client.try_send(ROCKETMQ_TOPIC, 0, &text, delayed).await, 0);
        wait(MINUTE).await;
        assert_eq!(client.bodies(ROCKETMQ_TOPIC, 0, 5).await, [text.as_str(); 5]);
        until(async || used(&server, "storageBytes").await < Some(60_000)).await;
    });
}

#[test]
fn a_rest_client_that_gives_up_waiting_does_not_exceed_the_publish_rate() {
    script(async || {
        let server = standalone("").await;
        server.subscribe("t", "s").await.close().await;
        limit(&server, json!({"publishRateInMsgs": 1})).await;
        let body = json!({"messages": [{"payload": "x"}]});
        for _ in 0..50 {
            let _ = timeout(SECOND / 5, server.call("POST", "/topics/persistent/public/default/t", &body)).await;
        }
        let stored = server.get(&topic("t/stats")).await["msgInCounter"].as_u64().unwrap();
        assert!((9..=14).contains(&stored), "{stored}");
    });
}
