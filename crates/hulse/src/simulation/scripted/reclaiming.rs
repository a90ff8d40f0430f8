//! What is reclaimed, and when: retention and TTL, also of topics that nobody opens.

use client::{ConsumerOptions, OutgoingMessage, SubscriptionType};

use crate::simulation::protocols::amqp::Channel;
use crate::simulation::protocols::kafka::Routed;
use crate::simulation::script::*;

const SMALL_LEDGERS: &str = "managedLedgerMaxEntriesPerLedger=5 managedLedgerMinLedgerRolloverTimeMinutes=0";

fn retention_of_a_day() -> Value {
    json!({"retentionTimeInMinutes": 24 * 60, "retentionSizeInMB": -1})
}

/// The number of times that any server has logged a line with both texts.
fn times_logged(text: &str, other: &str) -> usize {
    crate::simulation::log::recorded()
        .iter()
        .filter(|line| line.text.contains(text) && line.text.contains(other))
        .count()
}

fn openings(name: &str) -> usize {
    times_logged("topic opened", &format!("/default/{name}"))
}

/// The number of unloaded topics of `public/default` that the server knows, and whether they have any bytes.
async fn unloaded(server: &Server) -> (u64, bool) {
    let of = async |name| server.metric(name, &["public/default"]).await as u64;
    (of("hulse_evicted_topics").await, of("hulse_evicted_topics_storage_bytes").await > 0)
}

async fn restart(server: &Server) {
    server.stop().await;
    server.start().await;
}

/// Lets time leap, and then gives the upkeep of unloaded topics its turn.
async fn later(time: Duration) {
    leap(time).await;
    wait(2 * MINUTE + 15 * SECOND).await;
}

async fn discarded(server: &Server, unit: &str, reason: &str) -> u64 {
    server.metric(&format!("hulse_discarded_{unit}_total"), &[&format!("reason=\"{reason}\"")]).await as u64
}

/// The number of ledgers of the topic with this path in the admin API.
async fn ledger_count(server: &Server, path: &str) -> usize {
    server.get(&format!("{path}/internalStats")).await["ledgers"].as_array().unwrap().len()
}

#[test]
fn what_is_discarded_is_counted_by_its_reason() {
    script(async || {
        let server = standalone(SMALL_LEDGERS).await;
        server.post("namespaces/public/default/messageTTL", 60).await;
        for name in ["expiring", "skipped", "deleted"] {
            server.subscribe("t", name).await.close().await;
        }
        server.publish("t", numbers(0..10)).await;
        server.publish("idle", numbers(0..1)).await;
        server.post(&topic("t/subscription/skipped/skip/3"), ()).await;
        server.delete(&topic("t/subscription/deleted")).await;
        wait(6 * MINUTE).await;
        for (unit, reason, expected) in [
            ("entries", "requested", 3 + 10),
            ("subscriptions", "requested", 1),
            ("entries", "ttl", 10 + 7),
            ("entries", "retention", 10),
            ("topics", "inactive_topic", 1),
            ("entries", "inactive_topic", 1),
            ("entries", "backlog_quota", 0),
        ] {
            assert_eq!(discarded(&server, unit, reason).await, expected, "{unit} for {reason}");
        }
        assert!(discarded(&server, "bytes", "retention").await > 0);
    });
}

#[test]
fn a_hold_suspends_the_ttl_and_no_request() {
    script(async || {
        let server = standalone("ttlDurationDefaultInSeconds=60").await;
        server.subscribe("t", "s").await.close().await;
        server.put(&topic("t/subscription/hulse-restored"), ()).await;
        server.publish("t", numbers(0..3)).await;
        wait(6 * MINUTE).await;
        server.post(&topic("t/subscription/s/skip/1"), ()).await;
        assert_eq!(
            [discarded(&server, "entries", "ttl").await, discarded(&server, "entries", "requested").await],
            [0, 1]
        );
        server.delete(&topic("t/subscription/hulse-restored")).await;
        until_equal(async || discarded(&server, "entries", "ttl").await, 2).await;
    });
}

#[test]
fn retention_reaches_an_unloaded_topic_when_it_is_due_and_leaves_it_unloaded() {
    for level in ["namespace", "topic", "broker"] {
        script(async move || {
            let keys = "defaultRetentionTimeInMinutes=1440 defaultRetentionSizeInMB=-1";
            let server = standalone(if level == "broker" { keys } else { "" }).await;
            server.publish("kept", numbers(0..3)).await;
            match level {
                "namespace" => server.post("namespaces/public/default/retention", retention_of_a_day()).await,
                "topic" => server.post(&topic("kept/retention"), retention_of_a_day()).await,
                _ => {}
            }
            restart(&server).await;
            wait(MINUTE + 5 * SECOND).await;
            assert_eq!((unloaded(&server).await, openings("kept")), ((1, true), 1));
            // Its last ledger was closed with it.
            later(5 * HOUR).await;
            later(18 * HOUR).await;
            assert_eq!((unloaded(&server).await, openings("kept")), ((1, true), 1));
            later(5 * HOUR).await;
            later(2 * HOUR).await;
            // The event with the topic's policy has been trimmed too.
            let trimmed = 3 + u64::from(level == "topic");
            assert_eq!(
                (unloaded(&server).await, discarded(&server, "entries", "retention").await),
                ((1, false), trimmed)
            );
            later(100 * DAY).await;
            // It has been inactive for long enough, but only a client's use begins that count.
            assert_eq!((openings("kept"), discarded(&server, "topics", "inactive_topic").await), (2, 0));
        });
    }
}

#[test]
fn without_a_policy_nothing_is_read_or_opened() {
    script(async || {
        let server = standalone("").await;
        server.publish("idle", ["a"]).await;
        restart(&server).await;
        later(100 * DAY).await;
        let (_, page) = server.call("GET", "/metrics/", ()).await;
        assert_eq!((page.contains("hulse_evicted_topics{"), openings("idle")), (false, 1));
        server.post("namespaces/public/default/retention", retention_of_a_day()).await;
        later(HOUR).await;
        assert_eq!((unloaded(&server).await, openings("idle")), ((1, false), 2));
    });
}

#[test]
fn an_unloaded_topic_with_unlimited_retention_is_in_the_metrics_and_stays_closed() {
    script(async || {
        let server = standalone("").await;
        let unlimited = json!({"retentionTimeInMinutes": -1, "retentionSizeInMB": -1});
        server.post("namespaces/public/default/retention", unlimited).await;
        server.publish("kept", ["a"]).await;
        restart(&server).await;
        later(100 * DAY).await;
        assert_eq!((unloaded(&server).await, openings("kept")), ((1, true), 1));
    });
}

#[test]
fn a_ttl_reaches_an_unloaded_topic_after_a_crash_and_spares_its_subscription() {
    script(async || {
        let server = standalone("subscriptionExpirationTimeMinutes=60").await;
        server.post("namespaces/public/default/messageTTL", DAY.as_secs()).await;
        server.subscribe("t", "s").await.close().await;
        server.publish("t", numbers(0..5)).await;
        server.crash().await;
        later(2 * DAY).await;
        assert_eq!((discarded(&server, "entries", "ttl").await, unloaded(&server).await), (5, (1, false)));
        later(2 * DAY).await;
        assert_eq!(server.get(&topic("t/subscriptions")).await, json!(["s"]));
    });
}

#[test]
fn a_ttl_does_not_apply_the_default_retention_to_an_unloaded_topic_without_subscriptions() {
    script(async || {
        let server = standalone("ttlDurationDefaultInSeconds=86400").await;
        server.publish("unread", ["a"]).await;
        restart(&server).await;
        later(10 * DAY).await;
        assert_eq!((unloaded(&server).await, openings("unread")), ((1, true), 1));
    });
}

#[test]
fn no_quota_evicts_from_a_topic_that_is_open_only_for_its_retention() {
    script(async || {
        let server = standalone("backlogQuotaCheckIntervalInSeconds=1 preciseTimeBasedBacklogQuotaCheck=true").await;
        server.post("namespaces/public/default/retention", retention_of_a_day()).await;
        server.subscribe("t", "s").await.close().await;
        server.publish("t", ["consumed"]).await;
        server.post(&topic("t/subscription/s/skip/1"), ()).await;
        restart(&server).await;
        server.publish("t", ["waiting"]).await;
        restart(&server).await;
        let quota = json!({"limitTime": 60, "policy": "consumer_backlog_eviction"});
        server.post("namespaces/public/default/backlogQuota?backlogQuotaType=message_age", quota).await;
        later(2 * DAY).await;
        later(2 * DAY).await;
        let [trimmed, evicted] =
            [discarded(&server, "entries", "retention").await, discarded(&server, "entries", "backlog_quota").await];
        assert_eq!((trimmed, evicted, openings("t")), (1, 0, 3));
    });
}

#[test]
fn the_first_consumer_of_an_unloaded_topic_gets_no_expired_message() {
    script(async || {
        let server = standalone("ttlDurationDefaultInSeconds=86400").await;
        server.subscribe("t", "s").await.close().await;
        server.publish("t", numbers(0..80)).await;
        leap(23 * HOUR).await;
        server.publish("t", ["young"]).await;
        server.stop().await;
        leap(2 * HOUR).await;
        server.start().await;
        assert_eq!(server.subscribe("t", "s").await.take(1).await, ["young"]);
    });
}

#[test]
fn a_ttl_reaches_the_bundles_that_nobody_owns_after_a_restart_or_that_have_moved() {
    script(async || {
        announce("cannot re-replicate a ledger");
        let all: [Server; 3] = nodes("").await;
        let names = ["a", "b", "c", "d"];
        all[0].post("namespaces/public/default/messageTTL", DAY.as_secs()).await;
        for name in names {
            all[0].subscribe(name, "s").await.close().await;
            all[0].publish(name, ["old"]).await;
        }
        join_all(all.iter().map(Server::stop)).await;
        join_all(all.iter().map(Server::start)).await;
        wait(2 * MINUTE + 5 * SECOND).await;
        restart(&all[0]).await;
        later(2 * DAY).await;
        let expired = join_all(all.iter().map(|node| discarded(node, "entries", "ttl"))).await;
        assert_eq!(expired.iter().sum::<u64>(), 4);
    });
}

#[test]
fn the_ttl_of_a_topic_reaches_it_although_only_owners_read_its_policies() {
    script(async || {
        // The last nodes to stop warn that they lack the others.
        announce_fault(warnings::ABSENT_NODE);
        let all: [Server; 3] = nodes("transactionCoordinatorEnabled=false").await;
        let small = ["public/a", "public/b", "public/c"];
        for namespace in small {
            all[0].put(&format!("namespaces/{namespace}"), json!({"bundles": {"numBundles": 1}})).await;
        }
        let of_default = ["a", "b", "c", "d"].map(|name| format!("public/default/{name}"));
        for name in small.map(|namespace| format!("{namespace}/t")).iter().chain(&of_default) {
            all[0].subscribe(name, "s").await.close().await;
            all[0].post(&format!("persistent/{name}/messageTTL?messageTTL=86400"), ()).await;
            all[0].publish(name, ["old"]).await;
        }
        Server::close_pulsar_clients().await;
        join_all(all.iter().map(Server::stop)).await;
        leap(2 * DAY).await;
        join_all(all.iter().map(Server::start)).await;
        let expired =
            async || join_all(all.iter().map(|node| discarded(node, "entries", "ttl"))).await.iter().sum::<u64>();
        wait(2 * MINUTE).await;
        until_equal(expired, 7).await;
        for namespace in small {
            let stats = all[0].get(&format!("persistent/{namespace}/__change_events/stats")).await;
            let readers = stats["subscriptions"].as_object().unwrap().keys().filter(|name| *name != "__compaction");
            assert_eq!(readers.count(), 1, "{stats}");
        }
    });
}

#[test]
fn a_system_log_that_gets_one_record_in_each_ledger_is_compacted() {
    script(async || {
        let server = standalone("--kafka").await;
        server.kafka().await.create("t", "").await;
        for offset in 0..5 {
            Routed::new(server.host(), "t", "group").commit(offset).await;
            leap(5 * HOUR).await;
        }
        let nodes = server.metadata().await;
        let log = nodes.keys().find_map(|path| path.strip_prefix("/managed-ledgers/public/__kafka/persistent/"));
        let path = format!("persistent/public/__kafka/{}", log.expect("the offsets have a log"));
        until_equal(async || ledger_count(&server, &path).await, 1).await;
    });
}

#[test]
fn consumed_messages_take_only_a_small_part_of_what_is_left_on_the_disk() {
    // The reserve takes 64 MB of the disk.
    for (disk_mb, settings, is_trimmed) in
        [(160, "", true), (1000, "", false), (160, "managedLedgerMinLedgerRolloverTimeMinutes=11", false)]
    {
        script(async move || {
            let server = standalone(settings).await;
            server.disk().set_capacity_bytes(Some(disk_mb << 20));
            wait(11 * SECOND).await;
            let (consumer, producer) = (server.subscribe("t", "s").await, server.producer("t").await);
            for _ in 0..8 {
                producer.publish(["x".repeat(1 << 20)]).await;
                consumer.take(1).await;
                wait(2 * SECOND).await;
            }
            until_equal(async || discarded(&server, "entries", "retention").await > 0, is_trimmed).await;
        });
    }
}

#[test]
fn the_virtual_host_of_a_deleted_namespace_is_closed_after_its_last_client() {
    script(async || {
        let server = standalone("--amqp").await;
        let open_hosts = || server.tasks().iter().filter(|task| **task == "AMQP declarations").count();
        for _ in 0..2 {
            server.put("namespaces/public/passing", ()).await;
            let mut channel = Channel::confirming(server.host(), "passing").await;
            channel.declare("q", Value::Null).await;
            let (status, text) = server.call("DELETE", "persistent/public/passing/q?force=true", ()).await;
            assert!(matches!(status, 204 | 404), "{text}");
            server.delete("namespaces/public/passing").await;
            wait(25 * SECOND).await;
            assert_eq!(open_hosts(), 1);
            channel.close().await;
            until_equal(async || open_hosts(), 0).await;
        }
    });
}

#[test]
fn the_ledgers_of_policy_events_go_once_they_are_compacted() {
    script(async || {
        let server = standalone("").await;
        server.subscribe("t", "s").await.close().await;
        for limit in 1..=4 {
            server.post(&topic("t/maxProducers"), limit).await;
            restart(&server).await;
        }
        until_equal(async || ledger_count(&server, &topic("__change_events")).await, 0).await;
        server.crash().await;
        assert_eq!(server.get(&topic("t/maxProducers")).await, 4);
        server.post(&topic("t/maxConsumers"), 7).await;
        assert_eq!(server.get(&topic("t/maxProducers")).await, 4);
    });
}

#[test]
fn the_parents_of_a_change_share_one_wait_for_resends() {
    script(async || {
        // The final stop does not wait for the deletion of a cursor's ledger.
        announce("cannot notify a bookie of a deleted ledger");
        let server = standalone("brokerDeduplicationEnabled=true").await;
        server.put("scalable/public/default/t?numInitialSegments=2", json!({})).await;
        let producer = server.producer("t").await;
        for key in numbers(0..10) {
            producer.send(OutgoingMessage { key: Some(key), ..message("x") }).await.unwrap();
        }
        server.kill();
        drop(producer);
        server.start().await;
        let began = Instant::now();
        // The answer may come later than a script waits for it.
        drop(tokio::time::timeout(SECOND, server.call("POST", "scalable/public/default/t/merge/0/1", ())).await);
        until(async || server.get("scalable/public/default/t").await["segments"]["2"].is_object()).await;
        assert!((70..100).contains(&began.elapsed().as_secs()), "{:?}", began.elapsed());
        assert_eq!(times_logged("waits up to 80 seconds", "segments=2"), 1);
    });
}

#[test]
fn delayed_messages_stay_out_of_the_due_backlog_after_the_last_consumer_has_left() {
    script(async || {
        let server = standalone("").await;
        let shared = || ConsumerOptions { subscription_type: SubscriptionType::Shared, ..ConsumerOptions::default() };
        let counts = async || {
            let stats = server.get(&topic("t/stats")).await;
            ["msgBacklogNoDelayed", "msgDelayed"].map(|key| stats["subscriptions"]["s"][key].as_u64().unwrap())
        };
        let (consumer, producer) = (server.subscribe_with("t", "s", shared()).await, server.producer("t").await);
        producer.publish(numbers(0..10)).await;
        for _ in 0..100 {
            producer
                .send(OutgoingMessage { deliver_at_ms: Some(unix_ms() + 60_000), ..message("later") })
                .await
                .unwrap();
        }
        consumer.close().await;
        wait(5 * SECOND).await;
        assert_eq!(counts().await, [10, 100]);
        let consumer = server.subscribe_with("t", "s", shared()).await;
        wait(SECOND).await;
        assert_eq!(counts().await, [10, 100]);
        consumer.close().await;
        wait(MINUTE).await;
        assert_eq!(counts().await, [110, 0]);
        assert_eq!(server.subscribe_with("t", "s", shared()).await.take(110).await.len(), 110);
    });
}

#[test]
fn an_operator_sees_what_keeps_the_data_of_a_topic() {
    script(async || {
        let server = standalone(SMALL_LEDGERS).await;
        server.post("namespaces/public/default/retention", retention_of_a_day()).await;
        let holders = async |name: &str| {
            let answer = server.get(&topic(&format!("{name}/holders"))).await;
            let row = |one: &Value| {
                let (kind, name) = (one["kind"].as_str().unwrap(), one["name"].as_str().unwrap_or("-"));
                // Each message has a kilobyte.
                let (kilobytes, minutes) =
                    (one["keptBytes"].as_u64().unwrap() / 1000, one["ageSeconds"].as_u64().unwrap_or(0) / 60);
                format!("{kind} {name} {kilobytes} KB {minutes} min")
            };
            Vec::from_iter(answer["holders"].as_array().unwrap().iter().map(row))
        };
        let (producer, text) = (server.producer("t").await, "x".repeat(1000));
        let fill = async |count| {
            for _ in 0..count {
                producer.publish([&text]).await;
                wait(100 * MILLISECOND).await;
            }
        };
        fill(5).await;
        server.subscribe("t", "reminders").await.close().await;
        leap(10 * MINUTE).await;
        producer.send(OutgoingMessage { deliver_at_ms: Some(unix_ms() + 3_600_000), ..message(&text) }).await.unwrap();
        fill(4).await;
        server.subscribe("t", "slow").await.close().await;
        fill(2).await;
        leap(MINUTE).await;
        assert_eq!(
            holders("t").await,
            ["delay reminders 7 KB 1 min", "retention - 5 KB 11 min", "subscription slow 2 KB 1 min"]
        );
        server.put(&topic("parts/partitions"), 2).await;
        server.put("scalable/public/default/segments?numInitialSegments=1", json!({})).await;
        for name in ["parts", "segments"] {
            server.publish(name, [&text]).await;
            assert_eq!(holders(name).await, ["openLedger - 1 KB 0 min"]);
        }
    });
}
