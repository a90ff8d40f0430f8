//! Limits hold for all brokers together, also while bundles move and a node dies.

use std::cell::Cell;

use super::*;

const RATE: u64 = 12;
/// A reason code of MQTT.
const ACROSS_CLUSTER: &str =
    "resourceUsageTransportClassName=org.apache.pulsar.broker.resourcegroup.ResourceUsageTopicTransportManager";

fn announce_a_death() {
    announce("connection lost");
    announce("cannot re-replicate a ledger");
}

async fn owner(server: &Server, topic: &str) -> String {
    server.get(&format!("/lookup/v2/topic/persistent/public/default/{topic}")).await["brokerUrl"].to_string()
}

/// Returns a topic of each node, and moves bundles as far as that needs it.
async fn topic_of_each(nodes: &[Server; 3]) -> Vec<String> {
    let (mut topics, mut bundles) = (Vec::new(), Vec::new());
    for name in numbers(0..100) {
        let Some(node) = nodes.get(topics.len()) else { break };
        let bundle = node.get(&format!("/lookup/v2/topic/persistent/public/default/{name}/bundle")).await;
        if !bundles.contains(&bundle) {
            move_to(node, &name).await;
            bundles.push(bundle);
            topics.push(name);
        }
    }
    topics
}

async fn move_to(node: &Server, topic: &str) {
    if !owner(node, topic).await.contains(&node.host().to_string()) {
        let bundle = node.get(&format!("/lookup/v2/topic/persistent/public/default/{topic}/bundle")).await;
        let path = format!("namespaces/public/default/{}/unload", bundle.as_str().unwrap());
        node.put(&format!("{path}?destinationBroker={}:8080", node.host()), ()).await;
    }
    assert!(owner(node, topic).await.contains(&node.host().to_string()));
}

/// Sends to the topics as fast as they take it, and returns how many messages were confirmed within the time.
async fn flood(server: &Server, topics: &[String], text: &str, time: Duration) -> u64 {
    let (producers, confirmed) = (join_all(topics.iter().map(|topic| server.producer(topic))).await, Cell::new(0));
    let send = async |producer: &Producer| {
        while producer.send(message(text)).await.is_ok() {
            confirmed.set(confirmed.get() + 1);
        }
    };
    let _ = tokio::time::timeout(time, join_all(producers.iter().map(send))).await;
    confirmed.get()
}

#[test]
fn a_resource_group_counts_across_the_cluster_only_with_its_key() {
    for (settings, brokers) in [("", 3), (ACROSS_CLUSTER, 1)] {
        script(async move || {
            let nodes: [Server; 3] = nodes(settings).await;
            nodes[0].put("resourcegroups/g", json!({"publishRateInMsgs": RATE / 4})).await;
            nodes[0].post("namespaces/public/default/resourcegroup/g", ()).await;
            let passed = flood(&nodes[0], &topic_of_each(&nodes).await, "x", MINUTE).await;
            let allowed = brokers * 60 * RATE / 4;
            assert!(passed.abs_diff(allowed) <= allowed * 15 / 100, "{passed} instead of {allowed}");
            announce_the_final_stop();
        });
    }
}

#[test]
fn the_rate_of_a_tenant_holds_while_a_bundle_moves_and_the_coordinator_dies() {
    script(async || {
        announce_a_death();
        let nodes: [Server; 3] = nodes("").await;
        let topics = topic_of_each(&nodes).await;
        limit(&nodes[1], json!({"publishRateInMsgs": RATE})).await;
        let faults = async {
            wait(15 * SECOND).await;
            assert!(used(&nodes[2], "publishRateInMsgs").await.unwrap().abs_diff(RATE) <= RATE / 3);
            move_to(&nodes[2], &topics[1]).await;
            wait(15 * SECOND).await;
            nodes[0].kill();
        };
        let (passed, ()) = tokio::join!(flood(&nodes[2], &topics, "x", MINUTE), faults);
        assert!(passed.abs_diff(60 * RATE) <= 9 * RATE, "{passed}");
    });
}

#[test]
fn storage_holds_within_ten_seconds_of_traffic_while_a_bundle_moves_and_the_coordinator_dies() {
    const BYTES: u64 = 2000;
    const ROOM: u64 = 20 * RATE;
    script(async || {
        announce_a_death();
        let nodes: [Server; 3] = nodes("").await;
        let topics = topic_of_each(&nodes).await;
        for topic in &topics {
            nodes[2].subscribe(topic, "s").await.close().await;
        }
        limit(&nodes[1], json!({"publishRateInMsgs": RATE, "storageBytes": ROOM * BYTES})).await;
        let faults = async {
            wait(5 * SECOND).await;
            move_to(&nodes[2], &topics[1]).await;
            wait(10 * SECOND).await;
            nodes[0].kill();
        };
        let text = "x".repeat(BYTES as usize);
        let (stored, ()) = tokio::join!(flood(&nodes[2], &topics, &text, MINUTE), faults);
        assert!((ROOM * 9 / 10..=ROOM + 10 * RATE).contains(&stored), "{stored}");
        move_to(&nodes[1], &topics[2]).await;
        for _ in 0..5 {
            assert!(refusal(&nodes[1], &topics[2]).await.unwrap().contains("stored bytes"));
            wait(SECOND).await;
        }
    });
}

#[test]
fn the_open_ledger_of_an_idle_topic_counts_after_its_owner_and_the_coordinator_have_died() {
    script(async || {
        announce_a_death();
        let nodes: [Server; 3] = nodes("").await;
        let topics = topic_of_each(&nodes).await;
        nodes[1].subscribe(&topics[0], "s").await.close().await;
        // The second message tells the bookies that the first is confirmed.
        nodes[1].publish(&topics[0], ["x".repeat(50_000), "x".to_owned()]).await;
        limit(&nodes[1], json!({"storageBytes": 40_000})).await;
        wait(5 * SECOND).await;
        nodes[0].kill();
        for _ in 0..4 {
            assert!(refusal(&nodes[1], &topics[1]).await.is_some());
            wait(5 * SECOND).await;
        }
        assert!(used(&nodes[2], "storageBytes").await > Some(50_000));
        let opened = format!("topic opened topic=persistent://public/default/{}", topics[0]);
        let lines = crate::simulation::log::recorded();
        let openings = lines.iter().filter(|line| line.text.trim_end().ends_with(&opened));
        assert_eq!(openings.count(), 1, "counting has loaded the topic");
    });
}

#[test]
fn connections_count_across_the_cluster_and_nothing_is_written_to_the_metadata_store() {
    script(async || {
        let nodes: [Server; 3] = nodes("--mqtt").await;
        let count_writes = async || {
            let before: u64 = nodes.iter().map(Server::metadata_writes).sum();
            wait(20 * SECOND).await;
            nodes.iter().map(Server::metadata_writes).sum::<u64>() - before
        };
        let mut devices = Vec::new();
        limit(&nodes[0], json!({"connections": 2, "storageBytes": 1_000_000, "publishRateInMsgs": 100})).await;
        // Two of the three nodes do not own the topic.
        for (index, node) in nodes.iter().enumerate() {
            devices.push(node.mqtt(mqtt::Login::clean(&index.to_string())).await);
        }
        devices[0].publish("t", "x").await;
        devices[1].publish("t", "x").await;
        assert_eq!(devices[2].try_publish(&mqtt::Message::new("t", "x")).await, QUOTA_EXCEEDED);
        assert_eq!(used(&nodes[2], "connections").await, Some(2));
        devices[0].disconnect().await;
        // The other nodes learn of the free place with the next report.
        wait(2 * SECOND).await;
        nodes[2].mqtt(mqtt::Login::clean("2")).await.publish("t", "x").await;

        let with_limits = count_writes().await;
        nodes[0].delete(LIMITS).await;
        assert!(with_limits <= count_writes().await + 10, "{with_limits}");
    });
}
