//! Questions about closed topics, which are answered without opening them: their offsets and their backlogs.

use std::collections::BTreeMap;

use kafka_protocol::messages::describe_log_dirs_request::DescribableLogDirTopic;
use kafka_protocol::messages::list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic};
use kafka_protocol::messages::offset_fetch_request::OffsetFetchRequestTopic;
use kafka_protocol::messages::offset_for_leader_epoch_request::{OffsetForLeaderPartition, OffsetForLeaderTopic};
use kafka_protocol::messages::{
    DescribeLogDirsRequest, GroupId, ListOffsetsRequest, MetadataRequest, OffsetFetchRequest,
    OffsetForLeaderEpochRequest, TopicName,
};
use kafka_protocol::protocol::StrBytes;

use crate::simulation::protocols::kafka::{Connection, Routed};
use crate::simulation::script::*;

const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const READ_UNCOMMITTED: i8 = 0;
const READ_COMMITTED: i8 = 1;

/// Within this time, a broker has read the backlogs of a bundle that had no owner.
const SURVEY_TIME: Duration = Duration::from_secs(40);

const BACKLOG: &str = "pulsar_subscription_back_log_no_delayed";
const AGE: &str = "pulsar_storage_backlog_age_seconds";

fn kafka_name(topic: &'static str) -> TopicName {
    TopicName(StrBytes::from_static_str(topic))
}

/// The number of times that any server has opened a topic whose name begins with `name`.
fn openings(name: &str) -> usize {
    let (lines, name) = (crate::simulation::log::recorded(), format!("/default/{name}"));
    lines.iter().filter(|line| line.text.contains("topic opened") && line.text.contains(&name)).count()
}

/// The writes to the disk and to the metadata store.
fn writes(server: &Server) -> (u64, u64) {
    (server.disk().counts().writes, server.metadata_writes())
}

async fn restart(server: &Server) {
    server.stop().await;
    server.start().await;
}

async fn offsets(kafka: &mut Connection, topic: &'static str, count: i32, timestamp: i64, isolation: i8) -> Vec<i64> {
    let partition = |index| ListOffsetsPartition::default().with_partition_index(index).with_timestamp(timestamp);
    let topic =
        ListOffsetsTopic::default().with_name(kafka_name(topic)).with_partitions((0..count).map(partition).collect());
    let request = ListOffsetsRequest::default().with_replica_id((-1).into()).with_isolation_level(isolation);
    let response = kafka.call(2, request.with_topics(vec![topic])).await;
    response.topics[0].partitions.iter().map(|partition| partition.offset).collect()
}

/// The log start, the last stable offset and the end of a topic's first partition.
async fn ends(kafka: &mut Connection, topic: &'static str) -> [i64; 3] {
    [
        offsets(kafka, topic, 1, EARLIEST, READ_UNCOMMITTED).await[0],
        offsets(kafka, topic, 1, LATEST, READ_COMMITTED).await[0],
        offsets(kafka, topic, 1, LATEST, READ_UNCOMMITTED).await[0],
    ]
}

/// The values that these servers report for a metric of the topic `t`.
async fn reported(servers: &[&Server], name: &str) -> Vec<i64> {
    let (mut values, start) = (Vec::new(), format!("{name}{{"));
    for server in servers {
        let (_, page) = server.call("GET", "/metrics/", ()).await;
        let lines = page.lines().filter(|line| line.starts_with(&start) && line.contains("/default/t\""));
        values.extend(lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<i64>().unwrap()));
    }
    values
}

/// Leaves the subscription `s` of `t` with `count` of `count + 5` messages. Two of the others are behind a gap.
async fn leave_backlog(server: &Server, count: usize) {
    let consumer = server.subscribe("t", "s").await;
    server.publish("t", numbers(0..count + 5)).await;
    for index in 0..7 {
        let message = consumer.next_message().await;
        if ![3, 4].contains(&index) {
            consumer.acknowledge_confirmed(message.id()).await.unwrap();
        }
    }
    consumer.close().await;
    Server::close_pulsar_clients().await;
    wait(2 * SECOND).await;
}

#[test]
fn a_lag_monitor_opens_no_partition_and_causes_no_write() {
    const COUNT: i32 = 300;
    script(async || {
        let server = standalone("--kafka").await;
        let mut kafka = server.kafka().await;
        kafka.create("t", "").await;
        server.post(&topic("t/partitions"), COUNT).await;
        kafka.produce("t", &[("k", "a"), ("k", "b"), ("k", "c")]).await;
        Routed::new(server.host(), "t", "group").commit(1).await;
        restart(&server).await;
        // The coordinator and the policies are loaded with their first use.
        Routed::new(server.host(), "t", "group").commit(1).await;
        let mut kafka = server.kafka().await;
        kafka.call(1, MetadataRequest::default().with_topics(None)).await;
        wait(5 * SECOND).await;

        let before = (writes(&server), openings("t"));
        let expected = Vec::from_iter((0..COUNT).map(|index| if index == 0 { 3 } else { 0 }));
        let mut reads = Vec::new();
        for _ in 0..2 {
            let metadata = kafka.call(1, MetadataRequest::default().with_topics(None)).await;
            assert!(metadata.topics.iter().any(|topic| topic.partitions.len() == COUNT as usize));
            for isolation in [READ_UNCOMMITTED, READ_COMMITTED] {
                assert_eq!(offsets(&mut kafka, "t", COUNT, LATEST, isolation).await, expected);
                assert_eq!(offsets(&mut kafka, "t", COUNT, EARLIEST, isolation).await, [0; COUNT as usize]);
            }
            let all = OffsetFetchRequestTopic::default().with_partition_indexes((0..COUNT).collect());
            let request = OffsetFetchRequest::default().with_group_id(GroupId(StrBytes::from_static_str("group")));
            let fetched = kafka.call(1, request.with_topics(Some(vec![all.with_name(kafka_name("t"))]))).await;
            assert_eq!(fetched.topics[0].partitions[0].committed_offset, 1);

            let first = OffsetForLeaderTopic::default().with_partitions(vec![OffsetForLeaderPartition::default()]);
            let request = OffsetForLeaderEpochRequest::default().with_topics(vec![first.with_topic(kafka_name("t"))]);
            assert_eq!(kafka.call(2, request).await.topics[0].partitions[0].end_offset, 3);
            let all =
                DescribableLogDirTopic::default().with_topic(kafka_name("t")).with_partitions((0..COUNT).collect());
            let directories = kafka.call(1, DescribeLogDirsRequest::default().with_topics(Some(vec![all]))).await;
            let described = directories.results[0].topics.iter().find(|topic| topic.name == kafka_name("t")).unwrap();
            assert_eq!(described.partitions.iter().filter(|partition| partition.partition_size > 0).count(), 1);
            reads.push(server.disk().counts().reads);
        }
        assert_eq!((writes(&server), openings("t")), before);
        assert_eq!(reads[0], reads[1], "the second round is answered from memory");

        kafka.produce("t", &[("k", "d")]).await;
        server.put(&topic("t-partition-0/unload"), ()).await;
        assert_eq!(ends(&mut kafka, "t").await, [0, 4, 4]);
    });
}

#[test]
fn the_sizes_of_all_logs_are_described_without_a_write() {
    for crashes in [false, true] {
        script(async move || {
            let server = standalone("--kafka offsetsTopicNumPartitions=2").await;
            let mut kafka = server.kafka().await;
            kafka.create("t", "").await;
            kafka.produce("t", &[("k", "a")]).await;
            Routed::new(server.host(), "t", "group").commit(1).await;
            let sizes = async || {
                let request = DescribeLogDirsRequest::default().with_topics(None);
                let topics = server.kafka().await.call(1, request).await.results.remove(0).topics;
                let all = topics.iter().flat_map(|topic| topic.partitions.iter().map(move |one| (topic, one)));
                BTreeMap::from_iter(
                    all.map(|(topic, one)| ((topic.name.clone(), one.partition_index), one.partition_size)),
                )
            };
            let expected = sizes().await;
            assert_eq!(expected.values().filter(|size| **size > 0).count(), 2, "{expected:?}");
            if crashes {
                server.crash().await
            } else {
                restart(&server).await
            }
            // The policies are loaded with their first use.
            server.kafka().await.call(1, MetadataRequest::default().with_topics(None)).await;
            wait(5 * SECOND).await;

            let before = writes(&server);
            assert_eq!(sizes().await, expected);
            assert_eq!(writes(&server), before);
        });
    }
}

#[test]
fn a_closed_partition_has_the_offsets_that_it_had_when_it_was_open() {
    for (configs, start) in [("", 0), ("", 4), ("retention.ms=60000", 6), ("cleanup.policy=compact segment.ms=1000", 0)]
    {
        script(async move || {
            let server = standalone("--kafka").await;
            let mut kafka = server.kafka().await;
            kafka.create("t", configs).await;
            for _ in 0..3 {
                kafka.produce("t", &[("k", "a"), ("k", "b")]).await;
                wait(2 * SECOND).await;
            }
            if start == 4 {
                kafka.delete_records("t", 4).await.unwrap();
            }
            wait(3 * MINUTE).await;
            assert_eq!(ends(&mut kafka, "t").await, [start, 6, 6], "{configs}");
            server.put(&topic("t-partition-0/unload"), ()).await;
            let before = openings("t");
            assert_eq!((ends(&mut kafka, "t").await, openings("t")), ([start, 6, 6], before), "{configs}");
        });
    }
}

#[test]
fn a_partition_is_opened_if_its_record_proves_nothing() {
    for case in ["crash", "transaction", "retention"] {
        script(async move || {
            let server = standalone("--kafka").await;
            let mut kafka = server.kafka().await;
            kafka.create("t", "retention.ms=3600000").await;
            kafka.produce("t", &[("k", "a"), ("k", "b")]).await;
            let expected = match case {
                "crash" => {
                    server.crash().await;
                    [0, 2, 2]
                }
                "transaction" => {
                    Routed::transactional(server.host(), "t", "id").leave_open("c").await;
                    server.put(&topic("t-partition-0/unload"), ()).await;
                    [0, 2, 3]
                }
                _ => {
                    server.put(&topic("t-partition-0/unload"), ()).await;
                    assert_eq!(ends(&mut kafka, "t").await, [0, 2, 2]);
                    leap(2 * HOUR).await;
                    [2, 2, 2]
                }
            };
            let before = openings("t");
            assert_eq!((ends(&mut server.kafka().await, "t").await, openings("t")), (expected, before + 1), "{case}");
        });
    }
}

#[test]
fn a_backlog_and_its_age_are_reported_without_a_client() {
    for case in ["stop", "kill", "unload", "bundle"] {
        script(async move || {
            let server = standalone("").await;
            leave_backlog(&server, 800).await;
            leap(HOUR).await;
            match case {
                "stop" => restart(&server).await,
                "kill" => server.crash().await,
                "unload" => server.put(&topic("t/unload"), ()).await,
                _ => server.put("namespaces/public/default/unload", ()).await,
            }
            wait(SURVEY_TIME).await;
            let before = (writes(&server), server.disk().counts().reads);
            for _ in 0..3 {
                assert_eq!(reported(&[&server], BACKLOG).await, [800], "{case}");
            }
            let age = reported(&[&server], AGE).await;
            assert!(matches!(age[..], [3640..3660]), "{case}: {age:?}");
            assert!(reported(&[&server], "pulsar_storage_backlog_size").await[0] > 800);
            assert_eq!(server.metric("pulsar_broker_msg_backlog", &[]).await, 800.0);
            assert_eq!(((writes(&server), server.disk().counts().reads), openings("t")), (before, 1), "{case}");

            server.post(&topic("t/subscription/s/skip/100"), ()).await;
            assert_eq!(reported(&[&server], BACKLOG).await, [700], "{case}");
        });
    }
}

#[test]
fn one_broker_reports_a_backlog_when_its_owner_changes() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let all: [Server; 3] = nodes("").await;
        let everyone = Vec::from_iter(&all);
        leave_backlog(&all[0], 50).await;
        for case in ["stop", "kill", "bundle"] {
            let mut found = Vec::new();
            for node in &all {
                found.push(reported(&[node], BACKLOG).await);
            }
            assert_eq!(found.concat(), [50], "before {case}");
            let index = found.iter().position(|values| !values.is_empty()).unwrap();
            let mut running = everyone.clone();
            match case {
                "stop" => running.remove(index).stop().await,
                "kill" => running.remove(index).kill(),
                _ => all[index].put("namespaces/public/default/unload", ()).await,
            }
            for _ in 0..2 * SURVEY_TIME.as_secs() / 5 {
                assert!(reported(&running, BACKLOG).await.len() <= 1, "{case}");
                wait(5 * SECOND).await;
            }
            assert_eq!(reported(&running, BACKLOG).await, [50], "{case}");
            if running.len() < all.len() {
                all[index].start().await;
                wait(SURVEY_TIME).await;
            }
        }
        assert_eq!(reported(&everyone, BACKLOG).await, [50]);
    });
}
