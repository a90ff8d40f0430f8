//! Each tenant's delayed RocketMQ messages wait in a schedule of its own.

use metadata::Expected;

use crate::simulation::protocols::rocketmq::{COMMIT, COMMON_SCHEDULE, Connection};
use crate::simulation::script::*;

const OF_SHOP: &str = "SCHEDULE_1_shop_TOPIC";
const SHOP: &str = "shop|ns%t";
const ON_NODES: &str = "rocketmqListeners=rocketmq://HOST:9876";

async fn add_tenant(server: &Server, tenant: &str) {
    let mut clusters = server.get("clusters").await;
    clusters.as_array_mut().unwrap().retain(|name| name != "global");
    server.put(&format!("tenants/{tenant}"), json!({"allowedClusters": clusters})).await;
    server.put(&format!("namespaces/{tenant}/ns"), ()).await;
}

/// Returns the number of messages in a schedule, if it exists.
async fn waiting(server: &Server, schedule: &str) -> Option<u64> {
    let (status, stats) = server.call("GET", &format!("persistent/pulsar/__rocketmq/{schedule}/stats"), ()).await;
    (status == 200).then(|| stats.parse::<Value>().unwrap()["subscriptions"]["release"]["msgBacklog"].as_u64())?
}

async fn patient_client(server: &Server) -> Connection {
    let mut client = server.rocketmq().await;
    client.retries = 1000;
    client
}

fn due_at(due_ms: u64) -> Value {
    json!({"TIMER_DELIVER_MS": due_ms})
}

#[test]
fn a_tenant_whose_due_messages_are_refused_delays_no_other() {
    script(async || {
        announce("cannot release a delayed or committed message");
        let server = standalone("--rocketmq backlogQuotaCheckIntervalInSeconds=1").await;
        add_tenant(&server, "shop").await;
        add_tenant(&server, "quiet").await;
        let (mut client, due_ms) = (server.rocketmq().await, unix_ms() + 20_000);
        client.send(SHOP, "first", Value::Null).await;
        server.subscribe("shop/ns/t-partition-0", "s").await.close().await;
        client.send(SHOP, "a backlog", Value::Null).await;
        for body in numbers(0..100) {
            client.send(SHOP, &body, due_at(due_ms)).await;
        }
        let quota = json!({"limitSize": 1, "limitTime": -1, "policy": "producer_request_hold"});
        server.post("namespaces/shop/ns/backlogQuota", quota).await;
        for topic in ["quiet|ns%t", "T"] {
            client.send(topic, "due", due_at(due_ms + 4000)).await;
        }
        for topic in ["quiet|ns%t", "T"] {
            assert_eq!(client.bodies(topic, 0, 1).await, ["due"]);
            assert!(unix_ms() < due_ms + 4500, "{} ms late", unix_ms() - due_ms - 4000);
        }
        assert!(is_logged("cannot release a delayed or committed message"));
        assert_eq!(waiting(&server, OF_SHOP).await, Some(100));
        server.delete("namespaces/shop/ns/backlogQuota").await;
        assert_eq!(client.bodies(SHOP, 2, 100).await, numbers(0..100));
    });
}

#[test]
fn delayed_and_committed_messages_of_a_tenant_survive_a_crash_in_its_schedule() {
    script(async || {
        let server = standalone("--rocketmq transactionTimeOut=3600000").await;
        add_tenant(&server, "shop").await;
        let mut client = server.rocketmq().await;
        let transaction = client.prepare(SHOP, "committed").await;
        client.end("p", transaction, COMMIT).await;
        assert_eq!(client.bodies(SHOP, 0, 1).await, ["committed"]);
        client.send(SHOP, "delayed", due_at(unix_ms() + 20_000)).await;
        wait(2 * SECOND).await;
        assert_eq!((waiting(&server, OF_SHOP).await, waiting(&server, COMMON_SCHEDULE).await), (Some(1), None));
        server.crash().await;
        assert_eq!(server.rocketmq().await.bodies(SHOP, 1, 1).await, ["delayed"]);
        until_equal(async || waiting(&server, OF_SHOP).await, Some(0)).await;
    });
}

#[test]
fn a_tenant_uses_the_common_schedule_until_the_upgrade_is_finalized() {
    script(async || {
        let [node] = nodes(ON_NODES).await;
        node.store().delete(cluster_version::NODE, Expected::Any).await.unwrap();
        announce_fault(warnings::ABSENT_NODE);
        node.stop().await;
        node.start().await;
        add_tenant(&node, "shop").await;
        let (mut client, due_ms) = (patient_client(&node).await, unix_ms() + 60_000);
        client.send(SHOP, "before", due_at(due_ms)).await;
        assert_eq!((waiting(&node, COMMON_SCHEDULE).await, waiting(&node, OF_SHOP).await), (Some(1), None));
        assert_eq!(node.call("POST", "hulse/cluster-version", ()).await.0, 200);
        wait(5 * SECOND).await;
        client.send(SHOP, "after", due_at(due_ms + 1000)).await;
        assert_eq!((waiting(&node, COMMON_SCHEDULE).await, waiting(&node, OF_SHOP).await), (Some(1), Some(1)));
        assert_eq!(client.bodies(SHOP, 0, 2).await, ["before", "after"]);
    });
}

#[test]
fn the_schedule_of_a_tenant_follows_its_topic_to_another_node() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let nodes: [Server; 3] = nodes(ON_NODES).await;
        add_tenant(&nodes[0], "shop").await;
        let due_ms = unix_ms() + 60_000;
        for (number, node) in (0..).zip(&nodes) {
            patient_client(node).await.send(SHOP, &number.to_string(), due_at(due_ms + number)).await;
        }
        let owner = nodes[0].get(&format!("/lookup/v2/topic/persistent/pulsar/__rocketmq/{OF_SHOP}")).await;
        let is_owner = |node: &&Server| owner["brokerUrl"].to_string().contains(&format!("{}:", node.host()));
        wait(5 * SECOND).await;
        nodes.iter().find(is_owner).unwrap().kill();
        wait(Duration::from_millis(due_ms - unix_ms())).await;
        let mut client = patient_client(nodes.iter().find(|node| !is_owner(node)).unwrap()).await;
        assert_eq!(client.bodies(SHOP, 0, 3).await, numbers(0..3));
    });
}

#[test]
fn the_schedule_of_a_deleted_tenant_goes_when_it_is_empty_and_a_new_tenant_gets_another() {
    script(async || {
        let server = standalone("--rocketmq forceDeleteNamespaceAllowed=true").await;
        add_tenant(&server, "shop").await;
        server.rocketmq().await.send(SHOP, "old", due_at(unix_ms() + 7 * 60_000)).await;
        server.delete("namespaces/shop/ns?force=true").await;
        server.delete("tenants/shop").await;
        wait(6 * MINUTE).await;
        assert_eq!(waiting(&server, OF_SHOP).await, Some(1));
        until_equal(async || waiting(&server, OF_SHOP).await, None::<u64>).await;

        add_tenant(&server, "shop").await;
        let mut client = server.rocketmq().await;
        client.send(SHOP, "new", json!({"DELAY": 1})).await;
        assert_eq!(client.bodies(SHOP, 0, 1).await, ["new"]);
    });
}
