//! What a change of MQTT's mapping rules waits for.

use super::mqtt_fleets::change_rule;
use crate::simulation::protocols::mqtt::*;
use crate::simulation::script::*;

const SETTINGS: &str = "--mqtt backlogQuotaCheckIntervalInSeconds=1";
const BLOCKED: &str = "persistent://held/ns/t";
const QUOTA: &str = "namespaces/held/ns/backlogQuota";

/// Puts the topic [`BLOCKED`] over a quota that holds its publishes.
async fn block(server: &Server) {
    server.put("tenants/held", json!({"allowedClusters": ["standalone"]})).await;
    server.put("namespaces/held/ns", ()).await;
    server.subscribe(BLOCKED, "s").await.close().await;
    server.publish(BLOCKED, ["a backlog"]).await;
    server.post(QUOTA, json!({"limitSize": 1, "limitTime": -1, "policy": "producer_request_hold"})).await;
    wait(2 * SECOND).await;
}

#[test]
fn a_change_does_not_wait_for_the_blocked_publishes_of_another_tenant() {
    script(async || {
        let server = standalone(SETTINGS).await;
        let (mut reader, mut publisher) = (server.mqtt(Login::clean("")).await, server.mqtt(Login::clean("")).await);
        reader.subscribe("d/#").await;
        publisher.publish("d/1", "before").await;
        block(&server).await;
        // The first blocked client also reads the names that move, and the last one is leaving.
        let mut once = server.mqtt(Login::clean("")).await;
        once.subscribe("d/#").await;
        once.send(&Message::new(BLOCKED, "at least once")).await;
        let mut leaving = server.mqtt(Login::clean("")).await;
        leaving.send(&Message::new(BLOCKED, "leaving")).await;
        drop(leaving);
        wait(SECOND).await;

        let began = Instant::now();
        change_rule(&server, "d/#", "fleet").await;
        publisher.publish("d/1", "after").await;
        assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
        assert_eq!(reader.take(2).await, ["before", "after"]);
        assert_eq!(once.take(1).await, ["after"]);
        assert_eq!(server.read(BLOCKED).await, ["a backlog"]);
        server.delete(QUOTA).await;
        assert_eq!(once.answer(PUBACK, 1).await, 0);
    });
}

#[test]
fn a_change_waits_for_the_blocked_publishes_of_a_name_that_it_moves() {
    script(async || {
        let server = standalone(SETTINGS).await;
        block(&server).await;
        let (mut reader, mut device) = (server.mqtt(Login::clean("")).await, server.mqtt(Login::clean("")).await);
        reader.subscribe(BLOCKED).await;
        device.send(&Message::new(BLOCKED, "before")).await;
        wait(SECOND).await;

        let began = Instant::now();
        let changing = async {
            change_rule(&server, BLOCKED, "fleet").await;
            assert!(began.elapsed() >= 3 * SECOND, "{:?}", began.elapsed());
        };
        let lifting = async {
            wait(3 * SECOND).await;
            server.delete(QUOTA).await;
        };
        futures_util::future::join(changing, lifting).await;
        assert_eq!(device.answer(PUBACK, 1).await, 0);
        server.mqtt(Login::clean("")).await.publish(BLOCKED, "after").await;
        assert_eq!(reader.take(2).await, ["before", "after"]);
    });
}
