//! A node is starting, serving or leaving: what probes, operators and clients see of that.

use std::cell::Cell;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::join_group_request::JoinGroupRequestProtocol;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{
    FindCoordinatorRequest, GroupId, HeartbeatRequest, JoinGroupRequest, MetadataRequest, OffsetCommitRequest,
    OffsetFetchRequest, SyncGroupRequest, TopicName,
};
use metadata::CreateMode;
use runtime::simulation::remove_name;

use crate::simulation::protocols::amqp::EXCLUSIVE;
use crate::simulation::script::*;

const SERVING: &str = "/status.html?state=serving";
const STOP_CHECK: &str = "brokers/shutdown/check";

async fn status(server: &Server, path: &str) -> u16 {
    server.call("GET", path, ()).await.0
}

async fn until_stop_is_refused(server: &Server, reason: &str) {
    let answer = async || match server.call("GET", STOP_CHECK, ()).await {
        (409, text) if text.contains(reason) => None,
        other => Some(other),
    };
    until_equal(answer, None).await;
}

async fn start_until_serving(server: &Server) {
    server.start().await;
    until_equal(async || status(server, SERVING).await, 200).await;
}

async fn until_stoppable(server: &Server) {
    until_equal(async || status(server, STOP_CHECK).await, 200).await;
}

/// The nodes stop one after the other at the end of a script.
fn announce_the_last_stops() {
    ["cannot re-replicate a ledger", "no ledger can be created now", "connection lost"].into_iter().for_each(announce);
}

fn list_all_topics() -> MetadataRequest {
    MetadataRequest::default().with_topics(None)
}

#[test]
fn a_node_gets_no_topics_until_the_others_resolve_its_name() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::PARTITION);
        let [first, _, third] = nodes("").await;
        third.stop().await;
        remove_name(third.host());
        let meanwhile = async {
            wait(90 * SECOND).await;
            assert!(is_logged("these brokers do not reach this server"));
            until_stop_is_refused(&first, "127.0.1.3:8080 does not answer").await;
            for number in 0..8 {
                first.publish(&format!("t{number}"), ["a"]).await;
            }
            assert!(!is_logged("the chosen broker did not take the bundle"));
            heal();
        };
        // The script does not resolve the name either, so the start returns only afterwards.
        tokio::join!(third.start(), meanwhile);
        wait(2 * SECOND).await;
        assert_eq!(status(&third, SERVING).await, 200);
        until_stoppable(&first).await;
    });
}

#[test]
fn a_node_that_one_other_does_not_reach_is_alive_at_once_and_ready_after_a_minute() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::PARTITION);
        let [_, second, third] = nodes("").await;
        third.stop().await;
        third.partition(&second);
        let meanwhile = async {
            wait(50 * SECOND).await;
            assert_eq!(status(&third, "/status.html").await, 200);
            for path in [SERVING, "/status.html?replicas=complete", "brokers/ready"] {
                let (status, text) = third.call("GET", path, ()).await;
                assert!(status == 503 && text.contains("waits for the other brokers"), "{path}: {status} {text}");
            }
            wait(20 * SECOND).await;
            assert_eq!(status(&third, SERVING).await, 200);
        };
        tokio::join!(third.start(), meanwhile);
    });
}

#[test]
fn nodes_that_have_all_crashed_become_ready_together_or_one_after_the_other() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let all: [Server; 3] = nodes("").await;
        let began = Instant::now();
        all.iter().for_each(Server::kill);
        join_all(all.iter().map(start_until_serving)).await;
        all.iter().for_each(Server::kill);
        for node in &all {
            start_until_serving(node).await;
        }
        assert!(began.elapsed() < 30 * SECOND);
    });
}

#[test]
fn an_outage_of_all_nodes_leaves_them_ready_and_forbids_a_stop() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::STORE_OUTAGE);
        let all: [Server; 3] = nodes("").await;
        all.iter().for_each(Server::cut_from_store);
        wait(MINUTE).await;
        assert_eq!(join_all(all.iter().map(|node| status(node, SERVING))).await, [200; 3]);
        until_stop_is_refused(&all[0], "the metadata store").await;
        all.iter().for_each(Server::resume);
        until_stoppable(&all[0]).await;
    });
}

#[test]
fn a_node_can_be_stopped_only_while_the_others_can_stand_in() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let [first, second, third] = nodes("").await;
        first.subscribe("t", "s").await.close().await;
        let producer = first.producer("t").await;
        until_stoppable(&first).await;
        third.stop().await;
        until_stop_is_refused(&first, "127.0.1.3:3181 is down; fewer than 2 writable nodes").await;
        producer.publish(vec!["x".repeat(10_000); 50]).await;
        third.start().await;
        assert_eq!(status(&first, STOP_CHECK).await, 409);
        until_stoppable(&first).await;
        assert!(third.disk().counts().written_bytes > 500_000);
        second.freeze();
        until_stop_is_refused(&first, "127.0.1.2:8080 does not answer").await;
    });
}

#[test]
#[ignore = "long"]
fn no_node_can_be_stopped_while_another_lags() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        // One commit of the slow disk may take longer than a node tolerates by default.
        let [first, second, third] = nodes("journalCommitOnIoThreads=false bookkeeperClientTimeoutInSeconds=600").await;
        first.subscribe("t", "s").await.close().await;
        let producer = first.producer("t").await;
        until_stoppable(&first).await;
        let owner = first.get("/lookup/v2/topic/persistent/public/default/t").await["brokerUrl"].to_string();
        let slow = if owner.contains(&format!("{}:", third.host())) { second } else { third };
        // The lag must outlast the minute between two searches for missed entries.
        slow.set_disk_speed(Speed { bytes_per_second: 15_000, ..Speed::CLOUD_VOLUME });
        producer.publish(vec!["x".repeat(10_000); 250]).await;
        until_stop_is_refused(&first, &format!("{}:8080 is copying", slow.host())).await;
        slow.set_disk_speed(Speed::CLOUD_VOLUME);
        until_stoppable(&first).await;
    });
}

#[test]
fn every_kafka_partition_has_a_listed_leader_while_a_node_leaves() {
    script(async || {
        announce_the_last_stops();
        let [first, _, third] = nodes("--kafka").await;
        first.put(&topic("t/partitions"), 40).await;
        let mut client = first.kafka().await;
        let mut count_leaders = async || {
            let response = client.call(4, list_all_topics()).await;
            let mut leaders = Vec::from_iter(response.topics[0].partitions.iter().map(|one| one.leader_id));
            assert!(leaders.iter().all(|id| response.brokers.iter().any(|one| one.node_id == *id)), "{leaders:?}");
            leaders.sort();
            leaders.dedup();
            leaders.len()
        };
        assert_eq!(count_leaders().await, 3);
        let has_left = Cell::new(false);
        let leaving = async {
            third.stop().await;
            has_left.set(true);
        };
        let asking = async {
            while !has_left.get() {
                count_leaders().await;
            }
        };
        tokio::join!(leaving, asking);
        assert_eq!(count_leaders().await, 2);
    });
}

#[test]
fn a_leaving_node_tells_a_polling_kafka_client_the_new_leaders() {
    script(async || {
        announce_the_last_stops();
        let [first, _, third] = nodes("--kafka").await;
        first.put(&topic("t/partitions"), 16).await;
        let mut client = third.kafka().await;
        let own = client.call(4, list_all_topics()).await.controller_id;
        let meanwhile = async {
            wait(6 * SECOND).await;
            let partitions = &client.call(4, list_all_topics()).await.topics[0].partitions;
            assert!(partitions.iter().all(|one| one.error_code == 0 && one.leader_id != own));
            assert_eq!([status(&third, "/status.html").await, status(&third, SERVING).await], [200, 503]);
            assert_eq!(first.get("brokers").await.as_array().unwrap().len(), 3);
            until_stop_is_refused(&first, "127.0.1.3:8080 is leaving").await;
        };
        tokio::join!(third.stop(), meanwhile);
        start_until_serving(&third).await;
        let began = Instant::now();
        third.stop().await;
        assert!(began.elapsed() < 3 * SECOND, "without such a client, a stop does not wait");
    });
}

/// The versions are those of kafka-go.
#[test]
fn a_commit_at_the_former_coordinator_reaches_the_new_one() {
    script(async || {
        announce_the_last_stops();
        let all: [Server; 3] = nodes("--kafka").await;
        all[0].kafka().await.create("t", "").await;
        let coordinator = async |asked: &Server| {
            let found = asked.kafka().await.call(0, FindCoordinatorRequest::default().with_key("g".into())).await;
            all.iter().position(|node| node.host().to_string() == found.host.as_str()).unwrap()
        };
        let former = &all[coordinator(&all[0]).await];
        let mut client = former.kafka().await;
        let group = || GroupId("g".into());
        let join = JoinGroupRequest::default().with_group_id(group()).with_session_timeout_ms(30_000);
        let protocols = vec![JoinGroupRequestProtocol::default().with_name("any".into())];
        let joined = client.call(0, join.with_protocol_type("simulated".into()).with_protocols(protocols)).await;
        let member = || joined.member_id.clone();
        let generation = joined.generation_id;
        let sync = SyncGroupRequest::default().with_group_id(group()).with_member_id(member());
        assert_eq!(client.call(0, sync.with_generation_id(generation)).await.error_code, 0);
        let heartbeat = HeartbeatRequest::default().with_group_id(group()).with_member_id(member());
        assert_eq!(client.call(0, heartbeat.with_generation_id(generation)).await.error_code, 0);
        let mut commit = async |version, generation, offset| {
            let partitions = vec![OffsetCommitRequestPartition::default().with_committed_offset(offset)];
            let topic =
                OffsetCommitRequestTopic::default().with_name(TopicName("t".into())).with_partitions(partitions);
            let request = OffsetCommitRequest::default().with_group_id(group()).with_member_id(member());
            let request = request.with_generation_id_or_member_epoch(generation).with_topics(vec![topic]);
            ResponseError::try_from_code(client.call(version, request).await.topics[0].partitions[0].error_code)
        };
        let meanwhile = async {
            for offset in 1..=100 {
                assert_eq!(commit(2, generation, offset).await, None, "offset {offset}");
                wait(10 * MILLISECOND).await;
            }
            assert_eq!(commit(2, generation + 1, 101).await, Some(ResponseError::IllegalGeneration));
            assert_eq!(commit(7, generation, 102).await, Some(ResponseError::NotCoordinator));
            coordinator(former).await
        };
        let ((), next) = tokio::join!(former.stop(), meanwhile);
        let fetch = OffsetFetchRequest::default().with_group_id(group()).with_topics(None);
        assert_eq!(all[next].kafka().await.call(3, fetch).await.topics[0].partitions[0].committed_offset, 100);
    });
}

#[test]
fn the_client_of_a_stopped_node_declares_its_exclusive_queues_again_at_once() {
    script(async || {
        announce_the_last_stops();
        let [first, _, third] = nodes("--amqp").await;
        let names = ["a", "b", "c", "d"];
        let mut before = third.amqp().await;
        let mut after = first.amqp().await;
        for name in names {
            before.try_declare(name, EXCLUSIVE, Value::Null).await.unwrap();
            before.consume(name).await;
        }
        third.stop().await;
        let began = Instant::now();
        for name in names {
            after.try_declare(name, EXCLUSIVE, Value::Null).await.unwrap();
            after.publish(name, ["again"]).await;
        }
        assert!(began.elapsed() < 2 * SECOND);
    });
}

#[test]
#[ignore = "long"]
fn a_rolling_restart_by_the_stop_check_loses_nothing() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let reference = reference("").await;
        let restarts = async {
            for node in &reference.nodes {
                until_stoppable(node).await;
                node.stop().await;
                node.start().await;
            }
        };
        reference.under_load(restarts).await;
    });
}

/// Returns what the first node tells `hulse node status` about the bookie of the third.
async fn failures_to_reach_third(first: &Server, question: usize) -> Value {
    let store = first.store();
    let targets = json!([{"node": "127.0.1.3:3181", "address": "127.0.1.3:3181", "expects": "bookie"}]);
    let path = format!("/hulse/nodes-1/questions/{question}");
    store.create(&path, targets.to_string().into(), CreateMode::Ephemeral).await.unwrap();
    let path = format!("/hulse/nodes-1/answers/{question}-127.0.1.1:3181");
    until(async || store.exists(&path).await.unwrap()).await;
    serde_json::from_slice::<Value>(&store.get(&path).await.unwrap().unwrap().value).unwrap()["failures"].take()
}

#[test]
fn the_status_recognizes_a_node_that_has_returned() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let [first, _, third] = nodes("").await;
        assert_eq!(failures_to_reach_third(&first, 0).await, json!([]));
        third.crash().await;
        assert_eq!(failures_to_reach_third(&first, 1).await, json!([]));
        third.freeze();
        assert_eq!(failures_to_reach_third(&first, 2).await[0][1], json!({"stranger": "127.0.1.3:3181"}));
    });
}
