//! A request that waits does not stop the rest of its connection.

use super::mqtt_fleets::{ROUTER, backlogs, change_rule};
use crate::simulation::protocols::amqp::{DURABLE, EXCLUSIVE, Multiplexed, PASSIVE};
use crate::simulation::protocols::mqtt::Login;
use crate::simulation::script::*;

const PROTOCOLS: &str = "--amqp mqttListeners=mqtt://HOST:1883";

/// The delay of each answer of the metadata store. A request that needs several waits for many heartbeat intervals.
const SLOW: Duration = Duration::from_millis(900);

const DECLARE_OK: &str = "1: 50.11";
const CLOSE: &str = "1: 20.40";
const CONSUME_OK: &str = "2: 60.21";
const DELIVER: &str = "2: 60.60";

/// Returns a connection whose second channel consumes from the open queue `busy`, and publishes to it.
async fn busy_connection(node: &Server) -> Multiplexed {
    node.amqp().await.declare("busy", Value::Null).await;
    let mut connection = Multiplexed::open(node.host()).await;
    connection.consume(2, "busy").await;
    connection.publish(2, "busy").await;
    assert_eq!(connection.methods_within(SECOND).await, [CONSUME_OK, DELIVER]);
    connection
}

#[test]
fn heartbeats_and_other_channels_go_on_while_a_declaration_waits() {
    script(async || {
        let [node] = nodes(PROTOCOLS).await;
        let mut connection = busy_connection(&node).await;
        node.slow_down_store(SLOW);
        connection.declare(1, "new", DURABLE).await;
        connection.publish(2, "busy").await;
        // This stays behind the declaration of its channel, or else it would reach no queue.
        connection.publish(1, "new").await;
        assert_eq!(connection.methods_within(3 * SECOND).await, [DELIVER]);
        node.slow_down_store(Duration::ZERO);
        assert_eq!(connection.methods_within(5 * SECOND).await, [DECLARE_OK]);
        assert_eq!(node.amqp().await.ready("new").await, 1);
    });
}

#[test]
fn an_acknowledgement_on_the_channel_of_a_slow_declaration_does_not_stop_the_others() {
    script(async || {
        let [node] = nodes(PROTOCOLS).await;
        let mut connection = busy_connection(&node).await;
        node.slow_down_store(SLOW);
        connection.declare(2, "new", DURABLE).await;
        connection.acknowledge(2, 1).await;
        connection.publish(1, "busy").await;
        assert_eq!(connection.methods_within(3 * SECOND).await, [DELIVER]);
        node.slow_down_store(Duration::ZERO);
        assert_eq!(connection.methods_within(5 * SECOND).await, ["2: 50.11"]);
    });
}

#[test]
fn a_slow_declaration_that_fails_closes_only_its_channel() {
    script(async || {
        let [node] = nodes(PROTOCOLS).await;
        let mut connection = busy_connection(&node).await;
        node.slow_down_store(2 * SLOW);
        connection.declare(1, "missing", PASSIVE).await;
        assert_eq!(connection.methods_within(3 * SECOND / 2).await, [""; 0]);
        node.slow_down_store(Duration::ZERO);
        assert_eq!(connection.methods_within(5 * SECOND).await, [CLOSE]);
        connection.publish(2, "busy").await;
        assert_eq!(connection.methods_within(SECOND).await, [DELIVER]);
    });
}

#[test]
fn an_exclusive_queue_whose_connection_has_gone_during_its_declaration_is_deleted() {
    script(async || {
        let [node] = nodes(PROTOCOLS).await;
        let mut connection = busy_connection(&node).await;
        node.slow_down_store(SLOW);
        connection.declare(1, "own", EXCLUSIVE).await;
        assert_eq!(connection.methods_within(2 * SECOND).await, [""; 0]);
        drop(connection);
        wait(SECOND).await;
        node.slow_down_store(Duration::ZERO);
        wait(5 * SECOND).await;
        assert_eq!(node.amqp().await.inspect("own").await, Err(404));
    });
}

#[test]
fn heartbeats_go_on_while_a_dead_letter_waits_for_current_bindings() {
    script(async || {
        let [node] = nodes(PROTOCOLS).await;
        let mut channel = node.amqp().await;
        channel.declare("dead", Value::Null).await;
        channel.declare("jobs", json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"})).await;
        channel.publish("jobs", ["job"]).await;
        let mut connection = Multiplexed::open(node.host()).await;
        connection.consume(2, "jobs").await;
        assert_eq!(connection.methods_within(SECOND).await, [CONSUME_OK, DELIVER]);
        node.slow_down_store(5 * SLOW);
        // The node stops trusting its bindings meanwhile.
        assert_eq!(connection.methods_within(3 * SECOND).await, [""; 0]);
        connection.reject(2, 1).await;
        assert_eq!(connection.methods_within(4 * SECOND).await, [""; 0]);
        node.slow_down_store(Duration::ZERO);
        assert_eq!(connection.methods_within(10 * SECOND).await, [""; 0]);
        assert_eq!(node.amqp().await.ready("dead").await, 1);
    });
}

#[test]
fn an_mqtt_client_gets_its_pings_answered_while_its_session_moves_to_the_router() {
    script(async || {
        let server = standalone("--mqtt").await;
        change_rule(&server, "fleet/#", "fleet").await;
        let mut publisher = server.mqtt(Login::clean("publisher")).await;
        let mut device = server.mqtt(Login::lasting("device")).await;
        device.subscribe("busy").await;
        // Only the router serves a mapped filter, and the move takes several commits.
        server.set_disk_speed(Speed { operations_per_second: 1, ..Speed::CLOUD_VOLUME });
        device.begin_subscribing("fleet/#").await;
        for _ in 0..6 {
            wait(SECOND / 2).await;
            assert!(tokio::time::timeout(SECOND / 10, device.expect_nothing()).await.is_ok(), "no answer to a ping");
        }
        server.set_disk_speed(Speed::CLOUD_VOLUME);
        device.expect(0x90).await;
        assert!(backlogs(&server, "busy").await.get(ROUTER).is_some());
        publisher.publish("busy", "after").await;
        assert_eq!(device.receive().await, "after");
    });
}

#[test]
fn the_other_messages_of_an_mqtt_client_go_on_while_its_subscription_waits() {
    for login in [Login::clean, Login::lasting] {
        script(async move || {
            let [node] = nodes(PROTOCOLS).await;
            let mut publisher = node.mqtt(Login::clean("publisher")).await;
            let mut device = node.mqtt(login("device")).await;
            device.subscribe("busy").await;
            publisher.publish("busy", "before").await;
            assert_eq!(device.receive().await, "before");
            node.slow_down_store(SLOW);
            device.begin_subscribing("new").await;
            // The subscription passes through its phases meanwhile, and its SUBACK would fail `receive`.
            for number in numbers(0..8) {
                wait(SECOND / 2).await;
                publisher.publish("busy", &number).await;
                assert_eq!(device.receive().await, number);
            }
            node.slow_down_store(Duration::ZERO);
            device.expect(0x90).await;
        });
    }
}
