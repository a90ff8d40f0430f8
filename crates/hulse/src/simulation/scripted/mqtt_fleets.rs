//! MQTT with many names: idle names go away, and routed sessions keep their messages through crashes.

use super::mqtt::{abandon, guarded, subscriptions, topic_of};
use crate::simulation::protocols::mqtt::*;
use crate::simulation::script::*;

/// The subscription that keeps the messages of all routed sessions.
pub(super) const ROUTER: &str = "mqtt.sessions-0";

/// Returns the last level of each name that has a topic, sorted.
async fn stored_names(server: &Server) -> Vec<String> {
    let topics: Vec<String> = serde_json::from_value(server.get("persistent/public/default").await).unwrap();
    let mut names = Vec::from_iter(topics.iter().filter_map(|topic| Some(topic.split_once("2F")?.1.to_owned())));
    names.sort();
    names
}

/// Returns the backlog of each durable subscription.
pub(super) async fn backlogs(server: &Server, name: &str) -> Value {
    let stats = server.get(&format!("{}/stats", topic_of(name))).await;
    let durable = stats["subscriptions"].as_object().unwrap().iter().filter(|(_, one)| one["isDurable"] == true);
    durable.map(|(name, one)| (name.clone(), one["msgBacklog"].clone())).collect()
}

/// Sets a mapping rule, or removes it if the target is empty.
pub(super) async fn change_rule(server: &Server, filter: &str, target: &str) {
    let path = format!("mqtt/rules?filter={}&topic={target}&partitionBy=name", filter.replace('#', "%23"));
    assert_eq!(server.call(if target.is_empty() { "DELETE" } else { "PUT" }, &path, ()).await.0, 200);
}

fn sorted(mut texts: Vec<String>) -> Vec<String> {
    texts.sort();
    texts
}

#[test]
fn a_clean_wildcard_has_consumers_only_on_the_names_that_are_in_use() {
    script(async || {
        let server = standalone("--mqtt").await;
        let mut publisher = server.mqtt(Login::clean("")).await;
        publisher.publish_all(["s/idle", "s/busy", "s/exact"].map(|name| Message::retained(name, "old"))).await;
        publisher.disconnect().await;
        let mut reader = server.mqtt(Login::clean("")).await;
        reader.try_subscribe(&["s/#", "s/exact"], 1).await;
        assert_eq!(reader.take(4).await, ["old"; 4]);
        let are_unused = async || {
            subscriptions(&server, "s/busy").await.is_empty() && subscriptions(&server, "s/idle").await.is_empty()
        };
        assert!(are_unused().await);
        for text in ["first", "again"] {
            until(are_unused).await;
            for name in ["exact", "busy"] {
                server.publish(&format!("s%2F{name}"), [text]).await;
                let got = reader.messages(1).await.remove(0);
                assert_eq!((got.name, &*got.payload), (format!("s/{name}"), text));
            }
        }
        reader.expect_nothing().await;
    });
}

#[test]
fn a_name_that_was_used_once_goes_away_under_its_wildcards() {
    script(async || {
        let server = standalone("--mqtt").await;
        let mut readers = [server.mqtt(Login::clean("")).await, server.mqtt(Login::lasting("lasting")).await];
        join_all(readers.iter_mut().map(|reader| reader.subscribe("reply/+"))).await;
        let mut slow = server.mqtt(Login::lasting("slow")).await;
        slow.subscribe("+/unread").await;
        server.put(&topic_of("reply/declared"), ()).await;
        let mut publisher = server.mqtt(Login::clean("")).await;
        for (name, qos) in [("declared", 1), ("unread", 1), ("exactly-once", 2), ("once", 1)] {
            assert_eq!(
                publisher.try_publish(&Message { qos, ..Message::new(&format!("reply/{name}"), name) }).await,
                0
            );
            assert_eq!(join_all(readers.iter_mut().map(Device::receive)).await, [name; 2]);
        }
        publisher.disconnect().await;

        until_equal(async || stored_names(&server).await, ["declared", "exactly-once", "unread"]).await;
        server.publish("reply%2Fonce", ["again"]).await;
        assert_eq!(join_all(readers.iter_mut().map(Device::receive)).await, ["again"; 2]);
        assert_eq!(stored_names(&server).await, ["declared", "exactly-once", "once", "unread"]);
    });
}

#[test]
fn idle_names_lose_their_closed_topics_and_then_cost_a_persistent_wildcard_nothing() {
    script(async || {
        let server = standalone("--mqtt").await;
        server.put(&topic_of("s/declared"), ()).await;
        for filter in ["s/unread", "+/waiting"] {
            assert_eq!(abandon(&server, Login::lasting("absent"), filter).await, 1);
        }
        let kept = ["declared", "unread", "waiting"];
        let names = [numbers(0..70), kept.map(str::to_owned).into()].concat();
        let messages = names.iter().map(|name| Message::retained(&format!("s/{name}"), name));
        server.mqtt(Login::clean("")).await.publish_all(messages).await;
        server.crash().await;
        until_equal(async || stored_names(&server).await, kept).await;

        let mut reader = server.mqtt(Login::lasting("lasting")).await;
        reader.subscribe("#").await;
        assert_eq!(sorted(reader.take(names.len()).await), sorted(names));
        assert_eq!(stored_names(&server).await, kept);
        reader.disconnect().await;
        server.mqtt(Login::clean("")).await.publish("s/7", "again").await;
        assert_eq!(server.mqtt(Login::lasting("lasting")).await.receive().await, "again");
        assert_eq!(sorted(server.mqtt(Login::lasting("absent")).await.take(2).await), ["unread", "waiting"]);
    });
}

#[test]
fn a_shared_wildcard_keeps_an_idle_name_only_if_its_group_was_created_beforehand() {
    script(async || {
        let server = standalone("--mqtt").await;
        server.mqtt(Login::clean("")).await.publish("job/kept", "early").await;
        server.put(&format!("{}/subscription/g", topic_of("job/kept")), ()).await;
        let mut member = server.mqtt(Login::clean("")).await;
        member.subscribe("$share/g/job/+").await;
        for payload in ["first", "again"] {
            server.mqtt(Login::clean("")).await.publish("job/once", payload).await;
            assert_eq!(member.receive().await, payload);
            until_equal(async || stored_names(&server).await, ["kept"]).await;
        }
    });
}

#[test]
fn a_group_ends_with_its_last_session() {
    script(async || {
        let server = standalone("--mqtt").await;
        let (mut publisher, mut member) = (server.mqtt(Login::clean("")).await, server.mqtt(Login::clean("")).await);
        server.put(&format!("{}/subscription/g", topic_of("c/kept")), ()).await;
        member.subscribe("$share/g/c/+").await;
        abandon(&server, Login::lasting("absent"), "$share/g/c/1").await;
        publisher.publish("c/2", "live").await;
        assert_eq!(member.receive().await, "live");
        member.unsubscribe("$share/g/c/+").await;
        for (name, expected) in [("c/1", &["g"][..]), ("c/2", &[]), ("c/kept", &["g"])] {
            assert_eq!(subscriptions(&server, name).await, expected, "{name}");
        }
        publisher.publish("c/1", "waiting").await;
        publisher.publish("c/2", "stale").await;
        assert_eq!(server.mqtt(Login::lasting("absent")).await.receive().await, "waiting");
        member.subscribe("$share/g/c/2").await;
        publisher.publish("c/2", "fresh").await;
        assert_eq!(member.receive().await, "fresh");
        server.crash().await;
        until(async || subscriptions(&server, "c/2").await.is_empty()).await;
        assert_eq!(subscriptions(&server, "c/1").await, ["g"]);
    });
}

#[test]
fn sessions_keep_their_backlog_when_a_rule_is_added() {
    script(async || {
        let (server, sessions) = (standalone("--mqtt").await, [("exact", "s/1"), ("wildcard", "s/+")]);
        for (id, filter) in sessions {
            assert_eq!(abandon(&server, Login::lasting(id), filter).await, 1);
        }
        server.mqtt(Login::clean("")).await.publish("s/1", "before").await;
        server.put(&topic("fleet/partitions"), 2).await;
        server.set("mqttTopicMappings=s/#=fleet");
        server.crash().await;
        server.mqtt(Login::clean("")).await.publish("s/1", "after").await;
        until(async || server.get(&topic("fleet/subscriptions")).await.to_string().contains(ROUTER)).await;
        for (id, _) in sessions {
            let got = server.mqtt(Login::lasting(id)).await.messages(2).await;
            assert_eq!(
                Vec::from_iter(got.iter().map(|one| (&*one.name, &*one.payload))),
                [("s/1", "before"), ("s/1", "after")]
            );
        }
    });
}

#[test]
fn absent_devices_keep_only_their_own_messages_through_a_crash() {
    script(async || {
        let server = standalone("--mqtt mqttTopicMappings=d/#=fleet").await;
        for device in 0..20 {
            assert_eq!(abandon(&server, Login::lasting(&format!("d{device}")), &format!("d/{device}/+")).await, 1);
        }
        let mut publisher = server.mqtt(Login::clean("publisher")).await;
        publisher.publish("d/reading", "unwanted").await;
        until_equal(async || backlogs(&server, "fleet").await, json!({ROUTER: 0})).await;
        for number in 0..80 {
            publisher.publish(&format!("d/{}/c", number % 40), &number.to_string()).await;
        }
        server.crash().await;
        server.put(&topic("fleet/unload"), ()).await;
        server.trim("fleet").await;
        until_equal(async || server.get("mqtt/sessions").await["items"].as_array().unwrap().len(), 20).await;
        for device in 0..20 {
            let got = server.mqtt(Login::lasting(&format!("d{device}"))).await.take(2).await;
            assert_eq!(got, [device.to_string(), (device + 40).to_string()]);
        }
        until_equal(async || backlogs(&server, "fleet").await, json!({ROUTER: 0})).await;
    });
}

#[test]
fn a_new_filter_gets_nothing_from_before_it_and_a_takeover_repeats_only_what_is_unacknowledged() {
    script(async || {
        let server = standalone("--mqtt mqttTopicMappings=d/#=fleet").await;
        let mut publisher = server.mqtt(Login::clean("publisher")).await;
        abandon(&server, Login::lasting("d"), "d/lamp").await;
        for number in 0..10 {
            publisher.publish(["d/lamp", "d/door"][number % 2], &number.to_string()).await;
        }
        let mut device = server.mqtt(Login { receive_maximum: Some(2), ..Login::lasting("d") }).await;
        let (first, second) = (device.delivery().await, device.delivery().await);
        device.subscribe("d/door").await;
        publisher.publish("d/door", "new").await;
        device.acknowledge(PUBACK, second.id).await;
        assert_eq!(device.delivery().await.payload, "4");
        assert_eq!(server.mqtt(Login::lasting("d")).await.delivery().await.id, first.id);
        server.crash().await;
        assert_eq!(server.mqtt(Login::lasting("d")).await.take(5).await, ["0", "4", "6", "8", "new"]);
    });
}

#[test]
fn a_dormant_session_expires_and_the_topic_keeps_nothing_for_it() {
    script(async || {
        let keys = "mqttTopicMappings=d/#=fleet mqttMaxSessionExpirySeconds=20 allowAutoSubscriptionCreation=false";
        let server = standalone(&format!("--mqtt {keys}")).await;
        assert_eq!(abandon(&server, Login::lasting("d"), "d/1").await, 1);
        wait(19 * SECOND).await;
        assert_eq!(backlogs(&server, "fleet").await, json!({ROUTER: 0}));
        until(async || subscriptions(&server, "fleet").await.is_empty()).await;
        until_equal(async || server.metric("hulse_mqtt_sessions", &[]).await, 0.0).await;
    });
}

#[test]
fn a_session_keeps_what_is_published_while_its_permission_is_revoked() {
    for grant in ["persistent/public/default/a/permissions/b", "namespaces/public/default/permissions/b"] {
        script(async move || {
            let (server, sessions) =
                (guarded("mqttTopicMappings=d/#=a").await, [("exact", "d/1"), ("wildcard", "d/1/#")]);
            let login = |id| Login::lasting(id).with_password(token("b"));
            server.post(grant, ["consume"]).await;
            for (id, filter) in sessions {
                assert_eq!(abandon(&server, login(id), filter).await, 1);
            }
            server.delete(grant).await;
            server.crash().await;
            let mut denied = server.mqtt(login("wildcard")).await;
            denied.subscribe("d/1/#").await;
            let mut publisher = server.mqtt(Login::clean("publisher").with_password(token("a"))).await;
            publisher.publish_all([Message::new("d/2", "unwanted"), Message::new("d/1", "during")]).await;
            until_equal(async || backlogs(&server, "a").await, json!({ROUTER: 1})).await;
            denied.expect_nothing().await;
            server.post(grant, ["consume"]).await;
            publisher.publish("d/1", "after").await;
            for (id, _) in sessions {
                assert_eq!(server.mqtt(login(id)).await.take(2).await, ["during", "after"]);
            }
        });
    }
}

#[test]
fn a_session_is_not_routed_until_its_revoked_permission_is_back() {
    script(async || {
        let (server, grant) = (guarded("mqttTopicMappings=d/#=fleet").await, topic("a/permissions/b"));
        let own = || Login::lasting("own").with_password(token("b"));
        server.post(&grant, ["consume"]).await;
        assert_eq!(abandon(&server, own(), "a").await, 1);
        // The router reads the topic for another role.
        let mut other = server.mqtt(Login::lasting("routed").with_password(token("a"))).await;
        other.subscribe("#").await;
        server.delete(&grant).await;
        change_rule(&server, "a/#", "a").await;
        let mut publisher = server.mqtt(Login::clean("publisher").with_password(token("a"))).await;
        publisher.publish("a", "during").await;
        assert_eq!(other.receive().await, "during");
        until_equal(async || backlogs(&server, "a").await, json!({ROUTER: 0, "b:own": 1})).await;
        server.post(&grant, ["consume"]).await;
        publisher.publish("a", "after").await;
        server.crash().await;
        let mut back = server.mqtt(own()).await;
        assert_eq!(back.take(2).await, ["during", "after"]);
        until(async || backlogs(&server, "a").await.as_object().unwrap().keys().eq([ROUTER])).await;
    });
}

#[test]
fn wildcards_over_many_names_share_one_subscription() {
    script(async || {
        let server = standalone("--mqtt").await;
        let names = Vec::from_iter((0..40).map(|number| format!("w/{number:02}")));
        assert_eq!(abandon(&server, Login::lasting("absent"), "w/+").await, 1);
        let mut readers = vec![server.mqtt(Login { receive_maximum: Some(3), ..Login::lasting("present") }).await];
        readers.extend(join_all(numbers(0..6).iter().map(|id| server.mqtt(Login::lasting(id)))).await);
        for reader in &mut readers {
            reader.subscribe("w/#").await;
        }
        server.mqtt(Login::clean("")).await.publish_all(names.iter().map(|name| Message::new(name, name))).await;
        for reader in &mut readers {
            assert_eq!(sorted(reader.take(40).await), names);
        }
        assert!(!is_logged("keeps its own subscriptions"));
        for name in &names {
            until_equal(async || backlogs(&server, name).await, json!({ROUTER: 1})).await;
        }
        server.crash().await;
        assert_eq!(sorted(server.mqtt(Login::lasting("absent")).await.take(40).await), names);
    });
}

#[test]
fn a_namespace_is_deleted_with_its_rules_except_those_of_the_key() {
    script(async || {
        let server = standalone("--mqtt mqttTopicMappings=persistent://public/n/k/#=keyed").await;
        server.put("namespaces/public/n", ()).await;
        change_rule(&server, "persistent://public/n/d/#", "first").await;
        change_rule(&server, "persistent://public/n/d/#", "second").await;
        change_rule(&server, "d/#", "other").await;
        server.delete("namespaces/public/n").await;
        server.put("namespaces/public/n", ()).await;
        server.crash().await;
        server.mqtt(Login::clean("")).await.publish("persistent://public/n/d/1", "unmapped").await;
        assert_eq!(server.get("persistent/public/n").await, json!(["persistent://public/n/d%2F1"]));
        let left = server.get("mqtt/rules").await;
        assert_eq!(
            Vec::from_iter(left["rules"].as_array().unwrap().iter().map(|rule| &rule["topic"])),
            ["keyed", "other"]
        );
        assert_eq!(left["retired"], json!([]));
    });
}

#[test]
fn a_repeated_qos_2_message_is_stored_once_although_its_rule_has_changed() {
    script(async || {
        let server = standalone("--mqtt mqttTopicMappings=d/#=first").await;
        abandon(&server, Login::lasting("reader"), "d/1").await;
        for target in ["second", ""] {
            let mut device = server.mqtt(Login::lasting("c")).await;
            device.send(&Message::exactly_once("d/1", "once", 7)).await;
            device.expect(PUBREC).await;
            server.crash().await;
            change_rule(&server, "d/#", target).await;
        }
        server.mqtt(Login::clean("publisher")).await.publish("d/1", "last").await;
        assert_eq!(server.mqtt(Login::lasting("reader")).await.take(2).await, ["once", "last"]);
    });
}
