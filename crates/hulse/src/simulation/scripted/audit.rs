//! The audit trail in restarts, outages and floods.

use metadata::Expected;
use tokio::time::timeout;

use crate::simulation::protocols::{Access, amqp, mqtt};
use crate::simulation::script::*;

const STORED: &str = "auditTrailRetentionDays=8";

/// Returns one field of the records at a path, newest first.
async fn field(server: &Server, path: &str, name: &str) -> Vec<String> {
    let answer = server.get(path).await;
    let lines = answer["lines"].as_array().unwrap();
    lines.iter().filter_map(|line| line["fields"][name].as_str()).map(str::to_owned).collect()
}

/// Makes a change whose record has this number.
async fn change(server: &Server, number: u32) {
    server.post("namespaces/public/default/messageTTL", number).await;
}

async fn changes(server: &Server) -> Vec<String> {
    field(server, "audit?filter=messageTTL", "change").await
}

async fn stored_pages(server: &Server) -> usize {
    server.store().children("/hulse/audit-1/changes").await.unwrap().len()
}

#[test]
fn records_outlive_restarts_until_their_retention_ends() {
    script(async || {
        let server = standalone(STORED).await;
        for number in [1, 2] {
            change(&server, number).await;
            wait(2 * SECOND).await;
        }
        assert_eq!(stored_pages(&server).await, 1);
        server.crash().await;
        skip(5 * DAY).await;
        // Only the stop stores the second one.
        change(&server, 3).await;
        change(&server, 4).await;
        server.stop().await;
        server.start().await;
        assert_eq!(changes(&server).await, ["4", "3", "2", "1"]);
        assert_eq!(field(&server, &format!("audit?since={}", unix_ms() - 3_600_000), "change").await, ["4", "3"]);
        skip(4 * DAY).await;
        assert_eq!(changes(&server).await, ["4", "3"]);
        skip(5 * DAY).await;
        assert_eq!(stored_pages(&server).await, 0);
    });
}

#[test]
fn a_server_without_authentication_stores_nothing() {
    script(async || {
        let server = standalone("").await;
        change(&server, 1).await;
        wait(MINUTE).await;
        assert_eq!(changes(&server).await, ["1"]);
        assert!(!server.metadata().await.keys().any(|path| path.contains("audit")));
        assert!(!server.tasks().contains(&"audit trail"));
    });
}

#[test]
fn records_wait_for_the_cluster_version() {
    script(async || {
        let [node] = nodes(STORED).await;
        node.store().delete(cluster_version::NODE, Expected::Any).await.unwrap();
        announce_fault(warnings::ABSENT_NODE);
        node.stop().await;
        node.start().await;
        change(&node, 1).await;
        wait(20 * SECOND).await;
        assert_eq!(stored_pages(&node).await, 0);
        assert_eq!(node.call("POST", "hulse/cluster-version", ()).await.0, 200);
        until_equal(async || stored_pages(&node).await, 1).await;
    });
}

#[test]
fn a_full_disk_delays_the_records_and_no_change() {
    script(async || {
        let server = standalone(STORED).await;
        announce("disk");
        announce("read-only");
        let producer = server.producer("t").await;
        server.disk().set_capacity_bytes(Some(server.disk().used_bytes() + (20 << 20)));
        while let Ok(Ok(_)) = timeout(20 * SECOND, producer.send(message(&"x".repeat(1 << 20)))).await {}
        drop(producer);
        timeout(SECOND, change(&server, 1)).await.unwrap();
        wait(20 * SECOND).await;
        assert_eq!(changes(&server).await, ["1"]);
        assert_eq!(stored_pages(&server).await, 0);
        server.disk().set_capacity_bytes(None);
        until_equal(async || stored_pages(&server).await, 1).await;
    });
}

#[test]
fn each_node_shows_the_records_of_all_also_of_a_lost_one() {
    script(async || {
        let nodes: [Server; 3] = nodes(STORED).await;
        for (number, node) in (1..=6).zip(nodes.iter().cycle()) {
            change(node, number).await;
        }
        assert_eq!(changes(&nodes[0]).await, ["6", "5", "4", "3", "2", "1"]);
        wait(2 * SECOND).await;
        announce_fault(warnings::ABSENT_NODE);
        nodes[2].cut_power();
        let first = nodes[1].get("audit?filter=messageTTL&limit=4").await;
        assert_eq!(field(&nodes[0], &format!("audit?before={}", first["next"]), "change").await, ["2", "1"]);
        assert_eq!(field(&nodes[0], &format!("audit?broker={}:8080", nodes[2].host()), "change").await, ["6", "3"]);
        nodes[2].start().await;
    });
}

#[test]
fn logins_go_on_and_are_recorded_while_the_store_is_away() {
    script(async || {
        let nodes = reference("").await.nodes;
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::STORE_OUTAGE);
        nodes.iter().for_each(Server::cut_from_store);
        timeout(SECOND, nodes[2].kafka()).await.unwrap();
        let path = "audit/access?role=app";
        let answer = nodes[0].get(path).await;
        assert_eq!(answer["lines"][0]["fields"]["protocol"], "Kafka", "{answer}");
        assert!(answer["unanswered"]["The metadata store"].is_string(), "{answer}");
        nodes.iter().for_each(Server::resume);
        wait(10 * SECOND).await;
        nodes[2].crash().await;
        assert_eq!(field(&nodes[0], path, "protocol").await, ["Kafka"]);
    });
}

#[test]
fn every_protocol_reports_its_logins_and_refused_permissions() {
    script(async || {
        let [node, ..] = reference("").await.nodes;
        for (role, protocol) in [("p", "Pulsar"), ("k", "Kafka"), ("m", "MQTT"), ("a", "AMQP"), ("r", "RocketMQ")] {
            node.post(&format!("namespaces/public/default/permissions/{role}"), ["consume"]).await;
            Access { tls: Access::tls().unwrap(), token: token(role) }.set();
            let is_refused = match protocol {
                "Pulsar" => node.pulsar().producer("t", Default::default()).await.is_err(),
                "Kafka" => node.kafka().await.try_alter("t", "retention.ms=1").await.is_err(),
                "MQTT" => {
                    node.mqtt(mqtt::Login::clean("d")).await.try_publish(&mqtt::Message::new("t", "x")).await != 0
                }
                "AMQP" => {
                    let mut channel = node.amqp().await;
                    channel.declare("q", Value::Null).await;
                    channel.try_publish("", "q", &amqp::Content::new("x")).await.is_err()
                }
                _ => node.rocketmq().await.try_send("public|default%r", 0, "x", Value::Null).await != 0,
            };
            assert!(is_refused, "{protocol}");
            let path = format!("audit/access?role={role}");
            assert_eq!(field(&node, &path, "protocol").await.pop().as_deref(), Some(protocol));
            assert!(!field(&node, &path, "right").await.is_empty(), "{protocol}");
        }
        // MQTT is still opening the logs of its sessions.
        announce_the_final_stop();
    });
}

#[test]
fn a_flood_of_refusals_is_counted_and_displaces_no_change() {
    script(async || {
        let server = standalone(&format!("--mqtt {TOKENS}")).await;
        change(&server, 1).await;
        for number in 0..110 {
            let login = mqtt::Login::clean("d").with_password(format!("token:guess-{number}"));
            assert_ne!(mqtt::Device::try_connect(server.host(), login).await.code, 0);
            assert_eq!(server.call("DELETE", &format!("tenants/t{number}"), ()).await.0, 404);
        }
        assert_eq!(field(&server, "audit/access?result=denied", "count").await, ["100", "10"]);
        assert!(!server.get("audit/access").await.to_string().contains("guess"));
        assert_eq!(field(&server, "audit", "count").await, ["10", "1"]);
        assert_eq!(server.get("audit").await["kept"], 1 + 100 + 2);
        assert_eq!(changes(&server).await, ["1"]);
    });
}
