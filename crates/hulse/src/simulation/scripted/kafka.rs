//! What a topic of Kafka clients keeps: retention and compaction, also through crashes and without clients.

mod corruption;
mod fetch_sessions;
mod old_records;
mod replicas;

use client::{ProducerAccessMode, ProducerOptions, ReaderOptions};
use kafka_protocol::ResponseError::{InvalidConfig, InvalidTimestamp, OffsetOutOfRange, PolicyViolation};

use crate::simulation::protocols::kafka::{Connection, NULL};
use crate::simulation::script::*;

/// The configs with which a topic is compacted as soon as possible.
const EAGER: &str = "cleanup.policy=compact segment.ms=100 min.cleanable.dirty.ratio=0";
const FUTURE_MS: u64 = 1 << 42;

/// Starts a server with the topic `t`.
async fn start(configs: &str) -> (Server, Connection) {
    let server = standalone("--kafka").await;
    let mut kafka = server.kafka().await;
    kafka.create("t", configs).await;
    (server, kafka)
}

async fn crash(server: &Server) -> Connection {
    server.crash().await;
    server.kafka().await
}

async fn compact(server: &Server) {
    let path = topic("t-partition-0/compaction");
    until_equal(async || server.call("PUT", &path, ()).await.0, 204).await;
    until_equal(async || server.get(&path).await["status"].take(), "SUCCESS").await;
}

async fn internal_stats(server: &Server) -> Value {
    server.get(&topic("t-partition-0/internalStats")).await
}

async fn stored_bytes(server: &Server) -> i64 {
    let stats = internal_stats(server).await;
    stats["totalSize"].as_i64().unwrap() + stats["compactedLedger"]["size"].as_i64().unwrap().max(0)
}

/// It does not load the topic.
async fn ledgers(server: &Server, name: &str) -> Vec<u64> {
    let info = server.get(&topic(&format!("{name}-partition-0/internal-info"))).await;
    info["ledgers"].as_array().unwrap().iter().map(|ledger| ledger["ledgerId"].as_u64().unwrap()).collect()
}

async fn has_any(server: &Server, name: &str, of: &[u64]) -> bool {
    ledgers(server, name).await.iter().any(|ledger| of.contains(ledger))
}

fn days(count: u64) -> Value {
    json!({"retentionTimeInMinutes": count * 24 * 60, "retentionSizeInMB": -1})
}

#[test]
fn a_topic_of_pulsar_keeps_its_records_once_kafka_clients_use_it() {
    script(async || {
        let server = standalone("--kafka").await;
        let (mut kafka, log_starts) =
            (server.kafka().await, [("read", 0), ("written", 0), ("limited", 0), ("listed", 1)]);
        for (name, _) in log_starts {
            server.publish(name, ["a"]).await;
        }
        let limit = json!({"retentionTimeInMinutes": 5, "retentionSizeInMB": 7});
        server.post(&topic("limited/retention"), &limit).await;
        assert_eq!([kafka.read("read", 0).await, kafka.read("limited", 0).await], [["0=a"]; 2]);
        assert_eq!((kafka.produce("written", &[(NULL, "b")]).await, kafka.log_start("listed").await), (1, 0));
        let mut kafka = crash(&server).await;
        for (name, log_start) in log_starts {
            server.trim(name).await;
            assert_eq!(kafka.log_start(name).await, log_start, "{name}");
        }
        assert_eq!(server.get(&topic("limited/retention")).await, limit);
    });
}

#[test]
fn the_default_retention_follows_the_namespace() {
    script(async || {
        let (server, mut kafka) = start("").await;
        kafka.create("sized", "retention.bytes=9000000").await;
        kafka.create("with-policy", "").await;
        kafka.create("with-config", "retention.ms=604800000").await;
        server.post(&topic("with-policy/retention"), days(7)).await;
        server.post("namespaces/public/default/retention", days(30)).await;
        let until_days = async |kafka: &mut Connection, name: &str, days: u32| {
            until_equal(async || kafka.config(name, "retention.ms").await, (days * DAY).as_millis().to_string()).await;
        };
        for (name, days) in [("t", 30), ("sized", 30), ("with-policy", 7), ("with-config", 7)] {
            until_days(&mut kafka, name, days).await;
        }
        kafka.create("late", "").await;
        kafka.produce("late", &[(NULL, "a")]).await;
        server.delete("namespaces/public/default/retention").await;
        for name in ["t", "sized", "with-policy", "with-config", "late"] {
            until_days(&mut kafka, name, 7).await;
        }
        let mut kafka = crash(&server).await;
        server.trim("late").await;
        assert_eq!(kafka.read("late", 0).await, ["0=a"]);
    });
}

#[test]
fn a_topic_is_served_while_its_policies_cannot_be_stored_and_gets_them_later() {
    script(async || {
        let (server, mut kafka) = start("").await;
        server.post("namespaces/public/default/retention", days(1)).await;
        server.put(&topic("plain"), ()).await;
        let fencing = ProducerOptions { access_mode: ProducerAccessMode::ExclusiveWithFencing, ..Default::default() };
        let obstacle = server.pulsar().producer("__change_events", fencing).await.unwrap();
        assert_eq!(kafka.produce("plain", &[(NULL, "a")]).await, 0);
        let path = topic("plain/inactiveTopicPolicies");
        assert_eq!(server.call("GET", &path, ()).await.1, "");
        obstacle.close().await;
        until(async || !server.call("GET", &path, ()).await.1.is_empty()).await;
        assert_eq!(server.get(&path).await["deleteWhileInactive"], false);
    });
}

#[test]
fn only_null_deletes_and_tombstones_stay_for_their_time() {
    script(async || {
        let (server, mut kafka) = start("cleanup.policy=compact").await;
        // The second key is stored in Base64, as which it reads like the third.
        kafka.produce("t", &[(&b""[..], ""), (b"\xff", "binary"), (b"/w==", "text"), (b"a", "1"), (b"b", "1")]).await;
        kafka.produce("t", &[("a", NULL)]).await;
        kafka.produce("t", &[("b", NULL)]).await;
        assert_eq!(kafka.read("t", 0).await.len(), 7);
        compact(&server).await;
        assert_eq!(kafka.read("t", 3).await, ["5=null", "6=null"]);
        assert_eq!(kafka.delete_records("t", 1).await, Err(PolicyViolation));
        let mut kafka = crash(&server).await;
        assert_eq!(kafka.read("t", 0).await, ["0=", "1=binary", "2=text", "5=null", "6=null"]);
        kafka.alter("t", "delete.retention.ms=0").await;
        // The last record stays.
        until_equal(async || kafka.read("t", 0).await, ["0=", "1=binary", "2=text", "6=null"]).await;
        kafka.produce("t", &[("c", "1")]).await;
        until_equal(async || kafka.read("t", 0).await, ["0=", "1=binary", "2=text", "7=1"]).await;
    });
}

#[test]
fn the_last_tombstone_stays_when_only_the_compacted_ledger_is_left() {
    script(async || {
        let (server, mut kafka) = start(EAGER).await;
        kafka.produce("t", &[("a", NULL)]).await;
        kafka.produce("t", &[("b", NULL)]).await;
        until(async || internal_stats(&server).await["totalSize"] == 0).await;
        let mut kafka = crash(&server).await;
        kafka.alter("t", "delete.retention.ms=0").await;
        until(async || kafka.read("t", 0).await.len() < 2).await;
        assert_eq!(kafka.read("t", 0).await, ["1=null"]);
    });
}

#[test]
fn compaction_frees_the_space_and_keeps_its_lags() {
    script(async || {
        let (server, mut kafka) =
            start("cleanup.policy=compact segment.bytes=200000 min.compaction.lag.ms=3600000").await;
        let value = |offset: usize| format!("{offset:1000}");
        for first in (0..2000).step_by(50) {
            kafka.produce("t", &Vec::from_iter((0..50).map(|key| (key.to_string(), value(first + key))))).await;
        }
        compact(&server).await;
        assert_eq!(kafka.read("t", 0).await.len(), 2000);
        assert_eq!(kafka.try_alter("t", "max.compaction.lag.ms=1000").await, Err(InvalidConfig));
        kafka.alter("t", "min.compaction.lag.ms=0 max.compaction.lag.ms=1000").await;
        until(async || (50_001..60_000).contains(&stored_bytes(&server).await)).await;
        assert_eq!(kafka.log_start("t").await, 0);
        assert!(
            kafka.read("t", 1).await.into_iter().eq((1950..2000).map(|offset| format!("{offset}={}", value(offset))))
        );
    });
}

#[test]
fn pulsars_compacted_ledger_is_read_only_as_far_as_the_log_is_trimmed_and_until_a_purge() {
    script(async || {
        let (server, mut kafka) = start("retention.bytes=0").await;
        kafka.produce("t", &[("a", "0"), ("a", "1")]).await;
        compact(&server).await;
        server.put(&topic("t/unload"), ()).await;
        until(async || internal_stats(&server).await["totalSize"] == 0).await;
        let mut kafka = server.kafka().await;
        kafka.alter("t", "retention.bytes=-1").await;
        kafka.produce("t", &[("b", "2"), ("b", "3")]).await;
        compact(&server).await;
        assert_eq!(kafka.read("t", 0).await, ["1=1", "2=2", "3=3"]);
        kafka.alter("t", "retention.ms=1").await;
        until_equal(async || kafka.log_start("t").await, 4).await;
        let compacted = ReaderOptions { read_compacted: true, ..ReaderOptions::default() };
        assert_eq!(server.read_with("t-partition-0", compacted).await, ["1", "3"]);
    });
}

#[test]
fn pulsars_compaction_runs_again_when_the_compacted_records_have_expired() {
    script(async || {
        let (server, mut kafka) = start(EAGER).await;
        kafka.produce("t", &[("a", "0")]).await;
        compact(&server).await;
        kafka.alter("t", "cleanup.policy=delete").await;
        until_equal(async || server.call("PUT", &topic("t-partition-0/compaction"), ()).await.0, 412).await;
        kafka.alter("t", "retention.ms=1").await;
        until_equal(async || stored_bytes(&server).await, 0).await;
        kafka.alter("t", "retention.ms=-1").await;
        kafka.produce("t", &[("a", "1")]).await;
        kafka.produce("t", &[("a", "2")]).await;
        compact(&server).await;
        let compacted = ReaderOptions { read_compacted: true, ..ReaderOptions::default() };
        assert_eq!(server.read_with("t-partition-0", compacted).await, ["2"]);
        assert_eq!(kafka.log_start("t").await, 1);
        assert_eq!(kafka.read("t", 1).await, ["1=1", "2=2"]);
    });
}

#[test]
fn pulsars_compaction_keeps_the_log_start() {
    script(async || {
        let (server, mut kafka) = start("retention.ms=1").await;
        kafka.produce("t", &[("a", "0"), ("b", "1")]).await;
        until_equal(async || kafka.log_start("t").await, 2).await;
        server.put(&topic("t/subscription/keeps"), ()).await;
        for _ in 0..2 {
            kafka.try_produce("t", FUTURE_MS, &[("a", "new")]).await.unwrap();
            compact(&server).await;
            assert_eq!(kafka.log_start("t").await, 2);
            server.put(&topic("t/unload"), ()).await;
            kafka = server.kafka().await;
            assert_eq!(kafka.log_start("t").await, 2);
        }
    });
}

#[test]
fn retention_removes_compacted_keys_but_not_the_backlog_of_a_subscription() {
    for policy in ["compact,delete", "delete"] {
        script(async move || {
            let (server, mut kafka) = start(EAGER).await;
            kafka.produce("t", &Vec::from_iter(numbers(0..50).into_iter().map(|key| (key, "old")))).await;
            server.put(&topic("t/subscription/s"), ()).await;
            kafka.produce("t", &[("a", "1"), ("a", "2")]).await;
            compact(&server).await;
            kafka.alter("t", &format!("cleanup.policy={policy} retention.ms=1")).await;
            until_equal(async || kafka.log_start("t").await, 52).await;
            until(async || internal_stats(&server).await["compactedLedger"]["entries"] == 1).await;
            assert_eq!(kafka.try_fetch("t", 51).await, Err(OffsetOutOfRange));
            kafka.produce("t", &[("b", "3")]).await;
            let consumer = server.subscribe("t", "s").await;
            assert_eq!(consumer.take(3).await, ["1", "2", "3"]);
            consumer.unsubscribe().await.unwrap();
            until_equal(async || (kafka.log_start("t").await, stored_bytes(&server).await), (53, 0)).await;
        });
    }
}

#[test]
fn a_purge_frees_its_space_although_the_retention_is_raised_at_once() {
    script(async || {
        let (server, mut kafka) = start("retention.ms=-1").await;
        kafka.produce("t", &[(NULL, "a"), (NULL, "b")]).await;
        server.put(&topic("t/unload"), ()).await;
        let mut kafka = server.kafka().await;
        kafka.alter("t", "retention.ms=1000").await;
        until_equal(async || kafka.log_start("t").await, 2).await;
        kafka.alter("t", "retention.ms=-1").await;
        until_equal(async || stored_bytes(&server).await, 0).await;
        assert_eq!(kafka.produce("t", &[(NULL, "c")]).await, 2);
    });
}

#[test]
fn deleting_all_records_frees_the_last_ledger_only_if_it_is_closed() {
    script(async || {
        let (server, mut kafka) = start("retention.ms=-1").await;
        kafka.produce("t", &[(NULL, "a")]).await;
        kafka.delete_records("t", 1).await.unwrap();
        kafka.produce("t", &[(NULL, "b")]).await;
        server.put(&topic("t/unload"), ()).await;
        let mut kafka = server.kafka().await;
        wait(5 * SECOND).await;
        assert_eq!(kafka.read("t", 1).await, ["1=b"]);
        kafka.delete_records("t", 2).await.unwrap();
        until_equal(async || stored_bytes(&server).await, 0).await;
        assert_eq!(kafka.produce("t", &[(NULL, "c")]).await, 2);
    });
}

#[test]
fn what_only_a_subscription_keeps_is_gone_for_kafka_clients() {
    for limit in ["retention.ms", "retention.bytes"] {
        script(async move || {
            let (server, mut kafka) = start("").await;
            server.put(&topic("t/subscription/s"), ()).await;
            kafka.produce("t", &[(NULL, "a"), (NULL, "b")]).await;
            server.put(&topic("t/unload"), ()).await;
            let mut kafka = server.kafka().await;
            assert_eq!(kafka.read("t", 0).await, ["0=a", "1=b"]);
            kafka.alter("t", &format!("{limit}=0")).await;
            until_equal(async || kafka.try_fetch("t", 0).await, Err(OffsetOutOfRange)).await;
            kafka.alter("t", &format!("{limit}=-1")).await;
            let mut kafka = crash(&server).await;
            assert_eq!(kafka.produce("t", &[(NULL, "c")]).await, 2);
            assert_eq!((kafka.log_start("t").await, kafka.offset_at("t", 0).await), (2, 2));
            assert_eq!(kafka.read("t", 2).await, ["2=c"]);
            assert_eq!(kafka.try_fetch("t", 1).await, Err(OffsetOutOfRange));
            assert_eq!(server.subscribe("t", "s").await.take(3).await, ["a", "b", "c"]);
        });
    }
}

#[test]
#[ignore = "long"]
fn a_record_stays_until_its_timestamp_has_expired() {
    for (policy, value_bytes) in [("delete", 1), ("delete", 150_000), ("compact,delete", 1)] {
        script(async move || {
            let server = standalone("--kafka maxMessageSize=100000").await;
            let (mut kafka, mut offsets, mut records) = (server.kafka().await, Vec::new(), Vec::new());
            kafka.create("t", &format!("cleanup.policy={policy} max.message.bytes=400000")).await;
            for (key, timestamp_ms) in [("a", 1), ("b", FUTURE_MS), ("c", 1)] {
                let value = key.repeat(value_bytes);
                let offset = kafka.try_produce("t", timestamp_ms, &[(key, &value)]).await.unwrap();
                offsets.push(offset);
                records.push(format!("{offset}={value}"));
                kafka = crash(&server).await;
            }
            if policy != "delete" {
                compact(&server).await;
            }
            kafka.alter("t", "retention.ms=1").await;
            until(async || kafka.log_start("t").await > 0).await;
            for _ in 0..2 {
                server.trim("t").await;
                assert_eq!(kafka.log_start("t").await, offsets[0] + 1);
                assert!(kafka.read("t", offsets[1]).await == records[1..]);
                kafka = crash(&server).await;
            }

            let soon_ms = unix_ms() + 30_000;
            let last = kafka.try_produce("t", soon_ms, &[("d", "")]).await.unwrap();
            kafka.delete_records("t", offsets[1] + 1).await.unwrap();
            until(async || kafka.log_start("t").await > last).await;
            assert!(unix_ms() > soon_ms);
            until_equal(async || stored_bytes(&server).await, 0).await;
        });
    }
}

#[test]
fn retention_by_size_and_a_purge() {
    script(async || {
        let (server, mut kafka) = start("retention.bytes=500000 segment.bytes=100000").await;
        let record = [(NULL, "x".repeat(50_000))];
        while kafka.produce("t", &record).await <= 60 {}
        until(async || stored_bytes(&server).await < 800_000).await;
        assert!(stored_bytes(&server).await >= 500_000);
        kafka.alter("t", "retention.ms=1000").await;
        until(async || kafka.log_start("t").await == kafka.log_end("t").await).await;
    });
}

#[test]
fn partitions_without_clients_are_purged_and_compacted() {
    script(async || {
        let (server, mut kafka) = start("retention.ms=2000").await;
        kafka.create("compacted", EAGER).await;
        for name in ["t", "compacted"] {
            assert_eq!(kafka.produce(name, &[("a", "1"), ("a", "2")]).await, 0);
        }
        let written = [ledgers(&server, "t").await, ledgers(&server, "compacted").await].concat();
        server.crash().await;
        until(async || !has_any(&server, "t", &written).await && !has_any(&server, "compacted", &written).await).await;
        let mut kafka = server.kafka().await;
        assert_eq!(kafka.log_start("t").await, 2);
        assert_eq!(kafka.read("compacted", 0).await, ["1=2"]);
    });
}

#[test]
fn the_log_start_is_not_one_that_retention_is_about_to_pass() {
    script(async || {
        let (server, mut kafka) = start("retention.bytes=10000").await;
        for offset in 0..4 {
            until(async || kafka.try_produce("t", FUTURE_MS, &[(NULL, "x".repeat(11_000))]).await.is_ok()).await;
            server.put(&topic("t/unload"), ()).await;
            assert_eq!(kafka.log_start("t").await, offset);
        }
    });
}

#[test]
fn an_owner_that_lacks_the_configs_trims_nothing() {
    script(async || {
        let (server, mut kafka) = start("retention.bytes=500000").await;
        server.put(&topic("adopted/partitions"), 1).await;
        for name in ["t", "adopted"] {
            assert_eq!(kafka.produce(name, &[(NULL, "a")]).await, 0);
        }
        let info = topic("adopted-partition-0/internal-info");
        until(async || server.get(&info).await["properties"]["hulse.has-log-configs"] == "1").await;
        server.stop().await;
        server.set("topicLevelPoliciesEnabled=false");
        server.start().await;
        for name in ["t", "adopted"] {
            server.trim(name).await;
            assert_eq!(server.kafka().await.read(name, 0).await, ["0=a"]);
        }
    });
}

#[test]
fn a_purge_reaches_a_topic_that_is_not_loaded() {
    script(async || {
        let (server, mut kafka) = start("").await;
        assert_eq!(kafka.produce("t", &[(NULL, "a")]).await, 0);
        let (mut kafka, written) = (crash(&server).await, ledgers(&server, "t").await);
        let began = Instant::now();
        kafka.alter("t", "retention.ms=1").await;
        until(async || !has_any(&server, "t", &written).await).await;
        assert!(began.elapsed() < MINUTE, "only the periodic check has found the topic");
        kafka.alter("t", "retention.ms=-1").await;
        assert_eq!(kafka.log_start("t").await, 1);
    });
}

#[test]
fn an_idle_partition_that_has_grown_is_trimmed_again() {
    script(async || {
        let server = standalone("--kafka kafkaLogRetentionCheckIntervalMs=1000").await;
        let mut kafka = server.kafka().await;
        kafka.create("t", "retention.bytes=10000").await;
        // The sizes differ, so that the partition has grown even if it is trimmed before it is unloaded.
        for bytes in [11_000, 12_000, 13_000] {
            until(async || kafka.try_produce("t", 1, &[(NULL, "x".repeat(bytes))]).await.is_ok()).await;
            let newest = ledgers(&server, "t").await.pop().unwrap();
            server.put(&topic("t/unload"), ()).await;
            until(async || ledgers(&server, "t").await == [newest]).await;
        }
    });
}

#[test]
fn timestamps_are_limited_on_the_side_that_the_configs_name() {
    script(async || {
        const HOUR_MS: u64 = 3_600_000;
        let (ok, refused) = (Ok(()), Err(InvalidTimestamp));
        let mut kafka = standalone("--kafka").await.kafka().await;
        // The records are two hours old, of now, two hours ahead, and without a timestamp.
        for (side, kind, expected) in [
            ("before", "CreateTime", [refused, ok, ok, ok]),
            ("after", "CreateTime", [ok, ok, refused, ok]),
            ("difference", "CreateTime", [refused, ok, refused, ok]),
            ("difference", "LogAppendTime", [ok; 4]),
        ] {
            let (name, now_ms) = (format!("{side}-{kind}"), unix_ms());
            kafka
                .create(&name, &format!("message.timestamp.type={kind} message.timestamp.{side}.max.ms={HOUR_MS}"))
                .await;
            let timestamps = [now_ms - 2 * HOUR_MS, now_ms, now_ms + 2 * HOUR_MS, (-1_i64).cast_unsigned()];
            for (timestamp_ms, expected) in timestamps.into_iter().zip(expected) {
                assert_eq!(kafka.try_produce(&name, timestamp_ms, &[(NULL, "a")]).await.map(drop), expected, "{name}");
            }
        }
    });
}
