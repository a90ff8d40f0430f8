//! A few waiting messages do not keep the others: their ledgers are replaced by remainders.

use client::{ConsumerOptions, OutgoingMessage, SubscriptionType};

use super::mqtt::abandon;
use super::mqtt_backlogs::{FLEET, LOG, figure, for_ever, publish_to_all};
use crate::simulation::protocols::amqp::{Content, DURABLE};
use crate::simulation::protocols::mqtt::{Login, Message};
use crate::simulation::protocols::rocketmq::COMMON_SCHEDULE;
use crate::simulation::script::*;

const MB: u64 = 1 << 20;

/// Ledgers of about a megabyte, so that the tests need little traffic.
const SMALL_LEDGERS: &str = "managedLedgerMaxSizePerLedgerMbytes=1 managedLedgerMinLedgerRolloverTimeMinutes=0";

fn large() -> String {
    "x".repeat(50_000)
}

async fn stored(server: &Server, path: &str) -> u64 {
    figure(server, path, "storageSize").await
}

/// Waits until a topic is no larger than this. Readers that resume keep their entries for up to a minute.
async fn shrinks_to(server: &Server, path: &str, most: u64) {
    for _ in 0..30 {
        if stored(server, path).await <= most {
            return;
        }
        wait(5 * SECOND).await;
    }
    panic!("{path} is still larger than {most} bytes: {}", server.get(&format!("{path}/internalStats")).await);
}

/// Sends about a megabyte a second to a device that acknowledges all of it.
async fn send_readings(server: &Server, megabytes: usize) {
    let mut present = server.mqtt(for_ever("present")).await;
    present.subscribe("d/present").await;
    for _ in 0..megabytes {
        let readings = vec![large(); 20];
        let (_, got) = tokio::join!(publish_to_all(server, &["d/present"], &readings), present.take(20));
        assert_eq!(got.len(), 20);
        wait(SECOND).await;
    }
    present.disconnect().await;
}

#[test]
fn the_command_for_an_absent_device_stays_and_the_readings_of_the_others_go() {
    script(async || {
        let server = standalone(FLEET).await;
        abandon(&server, for_ever("absent"), "d/absent").await;
        publish_to_all(&server, &["d/absent"], &["reboot".to_owned()]).await;
        send_readings(&server, 30).await;
        // The ledger with the last entry stays whole. It has 4 MB and what arrives during a rollover.
        shrinks_to(&server, &topic("fleet"), 6 * MB).await;
        assert!(server.metric("hulse_discarded_bytes_total", &["reason=\"carried\""]).await > MB as f64);
        server.crash().await;
        let mut device = server.mqtt(for_ever("absent")).await;
        assert_eq!(device.take(1).await, ["reboot"]);
        device.expect_nothing().await;
    });
}

#[test]
fn the_readings_between_many_commands_go_although_their_positions_are_on_disk() {
    script(async || {
        runtime::simulation::speed_up_network();
        let server = standalone(&format!("{FLEET} {SMALL_LEDGERS} --memory-limit=64M")).await;
        let (mut publisher, retained) = (server.mqtt(Login::clean("")).await, "x".repeat(1 << 20));
        for number in 0..3 {
            publisher.retain(&format!("large/{number}"), &retained).await;
        }
        abandon(&server, for_ever("absent"), "d/absent").await;
        let (commands, reading) = (numbers(0..600), "x".repeat(5000));
        for some in commands.chunks(50) {
            let both = |command| [("d/absent", command), ("d/nobody", &reading), ("d/nobody", &reading)];
            publisher.publish_all(some.iter().flat_map(both).map(|(name, text)| Message::new(name, text))).await;
        }
        shrinks_to(&server, &topic("fleet"), 3 * MB / 2).await;
        let before = figure(&server, LOG, "msgOutCounter").await;
        assert_eq!(server.mqtt(for_ever("absent")).await.take(600).await, commands);
        assert!(figure(&server, LOG, "msgOutCounter").await > before, "no page was read from the log");
    });
}

#[test]
fn acknowledged_readings_fill_no_quota_behind_a_waiting_command() {
    for policy in ["producer_exception", "consumer_backlog_eviction"] {
        script(async move || {
            let server = standalone(&format!("{FLEET} backlogQuotaCheckIntervalInSeconds=1")).await;
            server.post("namespaces/public/default/backlogQuota", json!({"limitSize": 8 * MB, "policy": policy})).await;
            abandon(&server, for_ever("absent"), "d/absent").await;
            publish_to_all(&server, &["d/absent"], &["reboot".to_owned()]).await;
            send_readings(&server, 14).await;
            assert!(!is_logged("backlog over its quota"));
            assert_eq!(server.mqtt(for_ever("absent")).await.take(1).await, ["reboot"]);
        });
    }
}

#[test]
#[ignore = "long"]
fn a_device_that_returns_frees_its_share_of_the_remainders_on_any_node() {
    script(async || {
        // The nodes stop one after the other.
        ["cannot re-replicate a ledger", "no ledger can be created now", "connection lost", "cannot open topic"]
            .into_iter()
            .for_each(announce);
        let all: [Server; 3] = nodes(&format!("{FLEET} {SMALL_LEDGERS}")).await;
        // Their sessions are in several partitions of the log, so some holders are on other brokers than the topic.
        let names = ["a", "b", "c", "returning"];
        for name in names {
            abandon(&all[0], for_ever(name), &format!("d/{name}")).await;
        }
        for round in 0..3 {
            publish_to_all(&all[1], &["d/a", "d/b", "d/c"], &numbers(round..round + 1)).await;
            publish_to_all(&all[1], &["d/returning"], &vec![large(); 5]).await;
            publish_to_all(&all[1], &["d/nobody"], &vec![large(); 17]).await;
        }
        wait(SECOND).await;
        publish_to_all(&all[1], &["d/nobody"], &numbers(0..1)).await;
        shrinks_to(&all[0], &topic("fleet"), 3 * MB / 2).await;
        let before = stored(&all[0], &topic("fleet")).await;
        assert_eq!(all[2].mqtt(for_ever("returning")).await.take(15).await, vec![large(); 15]);
        shrinks_to(&all[0], &topic("fleet"), before - 400_000).await;
        for name in &names[..3] {
            assert_eq!(all[2].mqtt(for_ever(name)).await.take(3).await, numbers(0..3));
        }
    });
}

#[test]
fn amqp_reminders_for_next_month_stay_and_the_short_delays_go() {
    script(async || {
        let server = standalone("--amqp").await;
        let mut channel = server.amqp().await;
        let direct = json!({"x-delayed-type": "direct"});
        channel.declare_exchange("later", "x-delayed-message", DURABLE, direct).await.unwrap();
        for queue in ["reminders", "short"] {
            channel.declare(queue, Value::Null).await;
            channel.bind(queue, "later", queue).await;
        }
        for number in numbers(0..30) {
            let reminder = ("reminders", number, (30 * DAY).as_millis() as u64);
            for (key, body, delay_ms) in [reminder].into_iter().chain(vec![("short", large(), 100); 10]) {
                let content = Content { headers: json!({"x-delay": delay_ms}), ..Content::new(&body) };
                channel.try_publish("later", key, &content).await.unwrap();
            }
        }
        let waiting = topic(broker::api::AMQP_DELAYED);
        shrinks_to(&server, &waiting, 5 * MB).await;
        server.crash().await;
        skip(31 * DAY).await;
        let mut channel = server.amqp().await;
        channel.consume("reminders").await;
        assert_eq!(channel.bodies(30).await, numbers(0..30));
        shrinks_to(&server, &waiting, 0).await;
    });
}

#[test]
fn a_rocketmq_message_for_tomorrow_stays_and_the_short_delays_go() {
    script(async || {
        let server = standalone(&format!("--rocketmq {SMALL_LEDGERS}")).await;
        let mut client = server.rocketmq().await;
        client.send("T", "tomorrow", json!({"TIMER_DELIVER_MS": unix_ms() + DAY.as_millis() as u64})).await;
        for _ in 0..50 {
            client.send("short", &large(), json!({"DELAY": 1})).await;
        }
        shrinks_to(&server, &format!("persistent/pulsar/__rocketmq/{COMMON_SCHEDULE}"), MB).await;
        server.crash().await;
        skip(DAY).await;
        assert_eq!(server.rocketmq().await.bodies("T", 0, 1).await, ["tomorrow"]);
    });
}

#[test]
fn a_pulsar_message_for_next_month_keeps_the_traffic_unless_its_namespace_asks() {
    script(async || {
        let server = standalone(SMALL_LEDGERS).await;
        let shared = || ConsumerOptions { subscription_type: SubscriptionType::Shared, ..ConsumerOptions::default() };
        let (consumer, producer) = (server.subscribe_with("t", "s", shared()).await, server.producer("t").await);
        let deliver_at_ms = Some(unix_ms() + (30 * DAY).as_millis() as u64);
        producer.send(OutgoingMessage { deliver_at_ms, ..message("reminder") }).await.unwrap();
        for _ in 0..7 {
            producer.publish(vec![large(); 10]).await;
            consumer.take(10).await;
        }
        wait(MINUTE).await;
        assert!(stored(&server, &topic("t")).await > 3 * MB);

        server.post("namespaces/public/default/carryRemainders", true).await;
        shrinks_to(&server, &topic("t"), 3 * MB / 2).await;
        let stats = server.get(&topic("t/stats")).await;
        assert_eq!(stats["subscriptions"]["s"]["msgBacklog"], 1);
        assert_eq!(server.get("namespaces/public/default/orphans").await["ledgers"], json!([]));
        consumer.close().await;
        server.crash().await;
        assert_eq!(server.read("t").await[0], "reminder");
        skip(31 * DAY).await;
        assert_eq!(server.subscribe_with("t", "s", shared()).await.take(1).await, ["reminder"]);
    });
}
