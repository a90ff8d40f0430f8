//! MQTT's sessions, wills and retained messages through crashes, and their expiry.

use crate::simulation::protocols::mqtt::*;
use crate::simulation::script::*;

/// The reason code "quota exceeded".
const NO_ROOM: u8 = 0x97;

/// Returns the admin API's path of the topic that an MQTT name stands for.
pub(super) fn topic_of(name: &str) -> String {
    topic(&name.replace('/', "%252F"))
}

pub(super) async fn subscriptions(server: &Server, name: &str) -> Vec<String> {
    let stats = server.get(&format!("{}/stats", topic_of(name))).await;
    Vec::from_iter(stats["subscriptions"].as_object().unwrap().keys().cloned())
}

/// Leaves a session without a connection, and returns the code of its `SUBACK`.
pub(super) async fn abandon(server: &Server, login: Login, filter: &str) -> u8 {
    let mut device = server.mqtt(login).await;
    let code = device.try_subscribe(&[filter], 1).await[0];
    device.disconnect().await;
    code
}

/// Starts a server on which the role `a` may use the topic `a` and nothing else.
pub(super) async fn guarded(settings: &str) -> Server {
    let server = standalone(&format!("--mqtt {TOKENS} {settings}")).await;
    server.put(&topic("a"), ()).await;
    server.post(&topic("a/permissions/a"), ["produce", "consume"]).await;
    server
}

async fn add_tenant(server: &Server, tenant: &str) {
    server.put(&format!("tenants/{tenant}"), json!({"allowedClusters": ["standalone"]})).await;
    server.put(&format!("namespaces/{tenant}/n"), ()).await;
}

fn summary(message: &Message) -> (&str, &str, bool) {
    (&message.name, &message.payload, message.is_retained)
}

#[test]
fn a_session_gets_the_topics_born_in_its_absence_after_a_crash() {
    script(async || {
        let server = standalone("--mqtt").await;
        let version_3 = |login| Login { is_version_3: true, ..login };
        let mut away = server.mqtt(version_3(Login::lasting("s1"))).await;
        assert!(!away.has_resumed);
        away.subscribe("#").await;
        away.disconnect().await;
        let mut sent = Vec::from_iter((0..100).map(|number| (format!("new/{}", number % 10), number.to_string())));
        let mut publisher = server.mqtt(Login::clean("")).await;
        publisher.publish_all(sent.iter().map(|(name, payload)| Message::new(name, payload))).await;
        server.crash().await;
        server.publish("of-pulsar", ["100"]).await;
        sent.push(("of-pulsar".to_owned(), "100".to_owned()));

        let mut back = server.mqtt(version_3(Login::lasting("s1"))).await;
        assert!(back.has_resumed);
        let mut got = Vec::from_iter(back.messages(101).await.into_iter().map(|one| (one.name, one.payload)));
        got.sort_by(|one, other| one.0.cmp(&other.0));
        sent.sort_by(|one, other| one.0.cmp(&other.0));
        assert_eq!(got, sent);
        back.disconnect().await;
        assert!(!server.mqtt(version_3(Login::clean("s1"))).await.has_resumed);
        assert!(subscriptions(&server, "new/3").await.is_empty());
    });
}

#[test]
fn a_packet_that_never_ends_does_not_prevent_a_takeover() {
    script(async || {
        let server = standalone("--mqtt").await;
        let mut first = server.mqtt(Login::clean("c")).await;
        first.write(b"\x30\x0b\0\x01t\0payloa").await;
        server.mqtt(Login::clean("c")).await;
        assert_eq!(first.expect(DISCONNECT).await[0], 0x8e);
    });
}

#[test]
fn qos_2_from_a_client_is_stored_once_across_a_reconnection_and_a_crash() {
    script(async || {
        let server = standalone("--mqtt").await;
        server.put(&topic("t/subscription/keep"), ()).await;
        let send_all = async |is_duplicate| {
            let mut device = server.mqtt(Login::lasting("c")).await;
            for id in 1..21 {
                device.send(&Message { is_duplicate, ..Message::exactly_once("t", &id.to_string(), id) }).await;
            }
            for id in 1..21 {
                assert_eq!(device.answer(PUBREC, id).await, 0);
            }
            device
        };
        let _first = send_all(false).await;
        server.crash().await;
        let _second = send_all(true).await;
        let mut device = send_all(true).await;
        device.acknowledge(PUBREL, 7).await;
        assert_eq!(device.answer(PUBCOMP, 7).await, 0);
        server.crash().await;
        let mut device = server.mqtt(Login::lasting("c")).await;
        device.send(&Message::exactly_once("t", "21", 7)).await;
        device.expect(PUBREC).await;
        assert_eq!(server.read("t").await, numbers(1..22));
    });
}

#[test]
fn qos_2_to_a_client_continues_each_exchange_after_a_crash() {
    script(async || {
        let server = standalone("--mqtt").await;
        let mut device = server.mqtt(Login::lasting("c")).await;
        assert_eq!(device.try_subscribe(&["t"], 2).await, [2]);
        let batching = server.pulsar().producer("t", Default::default()).await.unwrap();
        join_all(["complete", "received", "sent"].map(|text| batching.send(message(text)))).await;
        assert_eq!(server.get(&topic("t/internalStats")).await["numberOfEntries"], 1);
        let [complete, received, sent] = [device.delivery().await, device.delivery().await, device.delivery().await];
        device.acknowledge(PUBREC, complete.id).await;
        device.expect(PUBREL).await;
        device.acknowledge(PUBCOMP, complete.id).await;
        device.acknowledge(PUBREC, received.id).await;
        device.expect(PUBREL).await;
        server.crash().await;

        let mut device = server.mqtt(Login::lasting("c")).await;
        assert_eq!(device.expect(PUBREL).await[..], received.id.to_be_bytes());
        let again = device.delivery().await;
        assert_eq!((&*again.payload, again.id, again.is_duplicate), ("sent", sent.id, true));
        device.acknowledge(PUBREC, sent.id).await;
        until(async || server.get(&topic("t/stats")).await["subscriptions"]["mqtt.session.c"]["msgBacklog"] == 0).await;
    });
}

#[test]
fn a_will_is_published_unless_the_client_says_goodbye() {
    script(async || {
        let server = standalone("--mqtt").await;
        let mut watcher = server.mqtt(Login::lasting("watcher")).await;
        watcher.subscribe("will").await;
        server.mqtt(Login::clean("polite").with_will("will")).await.disconnect().await;
        drop(server.mqtt(Login { will_delay_s: 3000, ..Login::lasting("back").with_will("will") }).await);
        let _back = server.mqtt(Login::lasting("back")).await;
        drop(server.mqtt(Login::clean("lost").with_will("will")).await);
        assert_eq!(watcher.receive().await, "lost");

        let began = Instant::now();
        let mut silent = server.mqtt(Login { keep_alive_s: 60, ..Login::clean("silent").with_will("will") }).await;
        assert_eq!(watcher.receive().await, "silent");
        assert!((90..95).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
        assert_eq!(silent.expect(DISCONNECT).await[0], 0x8d);
    });
}

#[test]
fn a_delayed_will_is_published_after_a_crash() {
    script(async || {
        let server = standalone("--mqtt").await;
        let will = Some(Message::retained("late", "delayed"));
        let _device = server.mqtt(Login { will, will_delay_s: 1, ..Login::lasting("delayed") }).await;
        server.crash().await;
        let mut late = server.mqtt(Login::clean("")).await;
        late.subscribe("late").await;
        assert_eq!(late.receive().await, "delayed");
    });
}

#[test]
fn retained_messages_survive_a_crash_until_they_are_removed() {
    script(async || {
        let server = standalone("--mqtt mqttMaxRetainedSizeMB=1").await;
        let mut publisher = server.mqtt(Login::clean("")).await;
        for (name, payload, qos) in [("r/1", "old", 1), ("r/1", "one", 2), ("r/2", "two", 1), ("$r/3", "hidden", 1)] {
            assert_eq!(publisher.try_publish(&Message { qos, ..Message::retained(name, payload) }).await, 0);
        }
        assert_eq!(publisher.try_publish(&Message::retained("r/large", &"x".repeat(1 << 20))).await, NO_ROOM);
        server.crash().await;

        let mut reader = server.mqtt(Login::clean("")).await;
        assert_eq!(reader.try_subscribe(&["+/+", "r/2"], 1).await, [1, 1]);
        let got = reader.messages(3).await;
        let expected = [("r/1", "one", true), ("r/2", "two", true), ("r/2", "two", true)];
        assert_eq!(Vec::from_iter(got.iter().map(summary)), expected);
        reader.retain("r/1", "").await;
        assert_eq!(summary(&reader.delivery().await), ("r/1", "", false));
        server.crash().await;

        let mut reader = server.mqtt(Login::clean("")).await;
        reader.subscribe("#").await;
        reader.publish("r/2", "live").await;
        assert_eq!(reader.take(2).await, ["two", "live"]);
    });
}

#[test]
fn abandoned_sessions_of_one_tenant_leave_room_for_others() {
    script(async || {
        let server = standalone("--mqtt mqttMaxSessions=100").await;
        add_tenant(&server, "other").await;
        for number in 0..120 {
            let code = abandon(&server, Login::lasting(&format!("c{number}")), "x/#").await;
            assert_eq!(code, if number < 90 { 1 } else { NO_ROOM }, "{number}");
        }
        for other in ["other0", "other1"] {
            assert_eq!(abandon(&server, Login::lasting(other), "persistent://other/n/#").await, 1);
            assert_eq!(abandon(&server, Login::lasting("late"), "x/#").await, NO_ROOM);
            let willing = Device::try_connect(server.host(), Login::lasting("willing").with_will("x/w")).await;
            assert_eq!(willing.code, NO_ROOM);
            let mut publisher = server.mqtt(Login::lasting("publisher")).await;
            assert_eq!(publisher.try_publish(&Message::exactly_once("x/1", "twice", 1)).await, NO_ROOM);
            // A stored session is resumed although its tenant has no room.
            let stored = server.mqtt(Login::lasting("c89").with_will("x/w")).await;
            assert!(stored.has_resumed);
            server.crash().await;
        }
    });
}

#[test]
fn a_tenant_that_deletes_namespaces_still_leaves_room_for_others() {
    script(async || {
        let server = standalone("--mqtt mqttMaxSessions=100 mqttSessionLogPartitions=1").await;
        add_tenant(&server, "t").await;
        let mut kept = 0_u32;
        let mut leave_wills = async || {
            let login = |number| Login::lasting(&format!("c{number}")).with_will("persistent://t/n/w");
            while Device::try_connect(server.host(), Login { will_delay_s: 3600, ..login(kept) }).await.code == 0 {
                kept += 1;
            }
            // The refused session ends.
            until_equal(async || server.metric("hulse_mqtt_sessions", &[]).await, f64::from(kept)).await;
            kept
        };
        assert_eq!(leave_wills().await, 90);
        for number in 0..4 {
            server.put(&format!("namespaces/t/{number}"), ()).await;
            server.delete(&format!("namespaces/t/{number}")).await;
            // The first sessions leave the tenant, which makes room for some more.
            until(async || leave_wills().await > 90).await;
        }
        assert_eq!(abandon(&server, Login::lasting("other"), "x/#").await, 1);
    });
}

#[test]
fn a_wildcard_without_permission_never_uses_the_share_of_its_tenant() {
    script(async || {
        let server = guarded("mqttMaxSessions=100").await;
        let stranger = |id: &str| Login::lasting(id).with_password(token("stranger"));
        for number in 0..95 {
            let code = abandon(&server, stranger(&format!("c{number}")), "#").await;
            assert_eq!(code, if number < 90 { 1 } else { NO_ROOM }, "{number}");
        }
        for id in ["a0", "a1"] {
            assert_eq!(abandon(&server, Login::lasting(id).with_password(token("a")), "a").await, 1);
            assert_eq!(abandon(&server, stranger("late"), "#").await, NO_ROOM);
            server.crash().await;
        }
    });
}

#[test]
fn messages_and_sessions_expire() {
    script(async || {
        let server = standalone("--mqtt").await;
        assert_eq!(abandon(&server, Login::lasting("away"), "t").await, 1);
        let mut publisher = server.mqtt(Login::clean("")).await;
        for (payload, expiry_s) in [("brief", Some(10)), ("lasting", Some(60))] {
            assert_eq!(publisher.try_publish(&Message { expiry_s, ..Message::new("t", payload) }).await, 0);
        }
        assert_eq!(abandon(&server, Login { expiry_s: 10, ..Login::clean("brief") }, "t").await, 1);
        wait(9 * SECOND).await;
        assert_eq!(subscriptions(&server, "t").await, ["mqtt.session.away", "mqtt.session.brief"]);
        wait(11 * SECOND).await;
        assert_eq!(subscriptions(&server, "t").await, ["mqtt.session.away"]);
        let message = server.mqtt(Login::lasting("away")).await.delivery().await;
        assert!(message.payload == "lasting" && matches!(message.expiry_s, Some(39 | 40)), "{message:?}");
        assert!(!server.mqtt(Login::lasting("brief")).await.has_resumed);
    });
}

#[test]
fn a_clean_session_misses_nothing_when_its_topics_move_before_their_first_message() {
    script(async || {
        let server = standalone("--mqtt").await;
        let mut missing = Vec::from_iter((0..40).map(|number| format!("moving/{number}")));
        let (mut publisher, mut device) = (server.mqtt(Login::clean("p")).await, server.mqtt(Login::clean("")).await);
        publisher.publish_all(missing.iter().map(|name| Message::new(name, "old"))).await;
        device.subscribe("moving/#").await;
        let publishing = async {
            for (name, id) in missing.iter().zip(1..) {
                publisher.send(&Message { id, ..Message::new(name, "new") }).await;
                wait(2 * MILLISECOND).await;
            }
        };
        tokio::join!(server.put("namespaces/public/default/unload", ()), publishing);
        while !missing.is_empty() {
            let message = device.messages(1).await.remove(0);
            assert_eq!(message.payload, "new");
            missing.retain(|name| *name != message.name);
        }
    });
}

#[test]
fn a_connection_ends_with_its_token_unless_it_renews_it() {
    script(async || {
        let server = guarded("").await;
        let connect =
            async || server.mqtt(Login { token: Some(expiring_token("a", MINUTE)), ..Login::clean("") }).await;
        let (began, mut expiring, mut renewed, mut changed) =
            (Instant::now(), connect().await, connect().await, connect().await);
        renewed.authenticate_again(&token("a")).await;
        assert_eq!(renewed.expect(AUTH).await[0], 0);
        changed.authenticate_again(&token("admin")).await;
        assert_eq!(changed.expect(DISCONNECT).await[0], 0x87);
        assert_eq!(expiring.expect(DISCONNECT).await[0], 0xa0);
        assert!(began.elapsed() > 59 * SECOND);
        wait(5 * SECOND).await;
        renewed.subscribe("a").await;
    });
}
