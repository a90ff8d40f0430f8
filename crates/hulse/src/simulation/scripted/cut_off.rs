//! A node that its clients reach, but neither the metadata store nor the other nodes.

use client::{Client, ClientOptions, Credentials};
use cluster_version::{HULSE_BROKERS, PULSAR_BROKERS};
use kafka_protocol::ResponseError;
use kafka_protocol::messages::offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic};
use kafka_protocol::messages::{
    FindCoordinatorRequest, GroupId, MetadataRequest, OffsetCommitRequest, OffsetFetchRequest, TopicName,
    metadata_request::MetadataRequestTopic,
};
use metadata::Expected;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use crate::simulation::protocols::amqp::{Channel, Content, EXCLUSIVE, FallibleChannel};
use crate::simulation::protocols::mqtt::Login;
use crate::simulation::protocols::rocketmq::{MAX_OFFSET, ROUTE, of_queue};
use crate::simulation::protocols::web_socket;
use crate::simulation::script::*;
use crate::simulation::steps::{self, Decision, Step};
use crate::simulation::store::delay_watches;

const PROTOCOLS: &str = "--kafka --amqp mqttListeners=mqtt://HOST:1883 rocketmqListeners=rocketmq://HOST:9876";
const SERVING: &str = "/status.html?state=serving";

/// A request that has no answer after this time counts as waiting.
const WAITING: Duration = Duration::from_secs(3);

/// The code with which RocketMQ's clients are told to try again.
const NOT_AVAILABLE: u16 = 14;

/// What nodes log when they lose the store, each other or their topics.
const WARNINGS: &[&str] = &[
    "no longer registered",
    "cut off from the metadata store",
    "the metadata session",
    "connection lost",
    "bookie quarantined",
    "cannot re-replicate a ledger",
    "cannot create the next ledger",
    "cannot finish a garbage collection pass",
    "cannot open topic",
    "cannot read entries for the subscription",
    "cannot write the managed ledger",
    "write failed, recovering",
    "taken over",
    "fenced",
    "closed without storing its final state",
];

async fn cluster<const COUNT: usize>() -> [Server; COUNT] {
    WARNINGS.iter().for_each(|text| announce(text));
    delay_watches();
    nodes(PROTOCOLS).await
}

/// Returns when the others have taken the node for dead, and its session has expired.
async fn cut_off(node: &Server, all: &[Server]) {
    all.iter().filter(|other| other.host() != node.host()).for_each(|other| node.partition(other));
    node.cut_from_store();
    wait(7 * SECOND).await;
}

fn reconnect(node: &Server) {
    heal();
    node.resume();
}

/// Returns the owner of a topic, and another node.
async fn owner_and_other<'a>(all: &'a [Server], name: &str) -> (&'a Server, &'a Server) {
    let owner = all[0].get(&format!("persistent/{name}/stats")).await["ownerBroker"].take();
    let at = all.iter().position(|node| owner == format!("{}:8080", node.host())).unwrap();
    (&all[at], &all[(at + 1) % all.len()])
}

async fn readiness(all: &[Server]) -> Vec<u16> {
    join_all(all.iter().map(async |node| node.call("GET", SERVING, ()).await.0)).await
}

#[test]
fn an_amqp_publish_waits_for_the_bindings_that_its_node_has_missed() {
    for (exchange, key) in [("amq.fanout", ""), ("", "q")] {
        script(async move || {
            let all: [Server; 3] = cluster().await;
            let (mut publisher, mut channel) = (all[0].amqp().await, all[1].amqp().await);
            cut_off(&all[0], &all).await;
            channel.declare("q", Value::Null).await;
            channel.bind("q", "amq.fanout", "").await;
            let (content, returning) = (Content::new("m"), async {
                wait(WAITING).await;
                reconnect(&all[0]);
            });
            assert_eq!(tokio::join!(publisher.try_publish(exchange, key, &content), returning).0, Ok(()));
            assert_eq!(channel.ready("q").await, 1);
        });
    }
}

/// Runs `fault`, after which the second node confirms a binding without waiting for the first, whose watch is late.
/// A message that the first node then confirms must reach the new queue.
fn check_routing_after(fault: impl AsyncFn(&[Server; 3]) -> Channel + Send + 'static) {
    script(async move || {
        announce_fault(warnings::PARTITION);
        let all: [Server; 3] = cluster().await;
        let mut channel = all[1].amqp().await;
        for queue in ["old", "new"] {
            channel.declare(queue, Value::Null).await;
            // A write of the first node would have an unknown outcome, and be repeated.
            if owner_and_other(&all, &format!("public/default/{queue}")).await.0.host() == all[0].host() {
                let lookup = format!("/lookup/v2/topic/persistent/public/default/{queue}/bundle");
                let bundle = all[0].call("GET", &lookup, ()).await.1.replace('"', "");
                let unload =
                    format!("namespaces/public/default/{bundle}/unload?destinationBroker={}:8080", all[1].host());
                all[0].put(&unload, ()).await;
                assert_eq!(channel.ready(queue).await, 0);
            }
        }
        channel.bind("old", "amq.fanout", "").await;
        let mut publisher = fault(&all).await;
        all[0].set_watch_lag(250 * MILLISECOND);
        channel.bind("new", "amq.fanout", "").await;
        let content = Content::new("m");
        let returning = async {
            wait(SECOND).await;
            all[0].stall_writes(&[]);
            heal();
        };
        assert_eq!(tokio::join!(publisher.try_publish("amq.fanout", "", &content), returning).0, Ok(()));
        assert_eq!([channel.ready("old").await, channel.ready("new").await], [1, 1]);
    });
}

/// The node withdraws its registration, or cannot restore it, so the others take it for dead.
#[test]
fn an_isolated_node_that_reaches_the_store_does_not_route_by_outdated_bindings() {
    // The node withdraws after more than five seconds.
    for (time, stalled) in [(12 * SECOND, &[][..]), (4700 * MILLISECOND, &[PULSAR_BROKERS])] {
        check_routing_after(async move |all| {
            let publisher = all[0].amqp().await;
            all[0].stall_writes(stalled);
            all[1..].iter().for_each(|other| all[0].partition(other));
            wait(time).await;
            assert!(is_logged("broker does not answer and is not registered any more"));
            publisher
        });
    }
}

/// The node cannot register again, or the others have not heard of that yet.
#[test]
fn a_node_with_a_new_session_does_not_route_by_outdated_bindings() {
    for (stalled, lag) in [(&[PULSAR_BROKERS, HULSE_BROKERS][..], Duration::ZERO), (&[], 1900 * MILLISECOND)] {
        check_routing_after(async move |all| {
            let publisher = all[0].amqp().await;
            cut_off(&all[0], all).await;
            all[0].stall_writes(stalled);
            all[1].set_watch_lag(lag);
            all[0].resume();
            wait(1500 * MILLISECOND).await;
            publisher
        });
    }
}

/// In the second case, the node cannot replace its registration before that expires.
#[test]
fn a_node_whose_old_session_expires_late_does_not_route_by_outdated_bindings() {
    for stalled in [&[][..], &[HULSE_BROKERS]] {
        check_routing_after(async move |all| {
            let publisher = all[0].amqp().await;
            all[0].stall_writes(stalled);
            all[0].abandon_session();
            wait(5 * SECOND).await;
            all[0].set_watch_lag(250 * MILLISECOND);
            let path = format!("{HULSE_BROKERS}/{}:8080", all[0].host());
            let is_replaced = all[0].record(&path).await.unwrap().stat.mine;
            assert_eq!(is_replaced, stalled.is_empty());
            if !is_replaced {
                all[0].store().delete(&path, Expected::Any).await.unwrap();
            }
            publisher
        });
    }
}

#[test]
fn a_node_of_whose_start_another_has_not_heard_does_not_route_by_outdated_bindings() {
    // The second lag is longer than the node waits for the others to hear of it.
    for (lag, time) in [(1900 * MILLISECOND, Duration::ZERO), (5 * SECOND, 2700 * MILLISECOND)] {
        check_routing_after(async move |all| {
            all[0].stop().await;
            wait(3 * SECOND).await;
            all[0].partition(&all[1]);
            all[1].set_watch_lag(lag);
            all[0].start().await;
            let publisher = all[0].amqp().await;
            wait(time).await;
            publisher
        });
    }
}

#[test]
fn an_isolated_node_that_reaches_the_store_logs_clients_in_and_sends_them_to_the_others() {
    script(async || {
        WARNINGS.iter().for_each(|text| announce(text));
        announce_fault(warnings::PARTITION);
        let all = reference("").await.nodes;
        all[1..].iter().for_each(|other| all[0].partition(other));
        wait(12 * SECOND).await;
        assert!(is_logged("broker does not answer and is not registered any more"));
        let consumer = all[1].subscribe("t", "s").await;
        all[0].publish("t", ["m"]).await;
        assert_eq!(consumer.take(1).await, ["m"]);
        heal();
        wait(5 * SECOND).await;
    });
}

#[test]
fn a_dead_letter_follows_the_bindings_that_its_node_has_missed() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        all[0].amqp().await.declare("q", json!({"x-dead-letter-exchange": "amq.fanout"})).await;
        let (owner, other) = owner_and_other(&all, "public/default/q").await;
        let (mut consumer, mut channel) = (owner.amqp().await, other.amqp().await);
        channel.declare("dead", Value::Null).await;
        consumer.publish("q", ["m"]).await;
        let tag = consumer.get("q").await.unwrap().tag;
        // The node keeps its session and its bundles.
        all.iter().filter(|node| node.host() != owner.host()).for_each(|node| owner.partition(node));
        owner.cut_from_store();
        channel.bind("dead", "amq.fanout", "").await;
        consumer.reject(tag).await;
        wait(SECOND / 10).await;
        reconnect(owner);
        until_equal(async || channel.ready("dead").await, 1).await;
    });
}

#[test]
fn an_outage_of_the_store_does_not_make_bindings_current_that_a_node_has_missed_before() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        let (mut publisher, mut channel) = (all[0].amqp().await, all[1].amqp().await);
        channel.declare("q", Value::Null).await;
        all[1..].iter().for_each(|other| all[0].partition(other));
        all[0].cut_from_store();
        // This is over before the first node is taken for dead.
        channel.bind("q", "amq.fanout", "").await;
        all[1..].iter().for_each(Server::cut_from_store);
        heal();
        wait(10 * SECOND).await;
        let answer = timeout(WAITING, publisher.try_publish("amq.fanout", "", &Content::new("m"))).await;
        assert!(answer.is_err(), "{answer:?}");
    });
}

#[test]
fn kafka_gets_no_offsets_from_a_former_owner() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        all[0].kafka().await.create("t", "").await;
        all[0].publish("t", ["old"]).await;
        let (owner, other) = owner_and_other(&all, "public/default/t-partition-0").await;
        let mut consumer = owner.kafka().await;
        assert_eq!(consumer.read("t", 0).await, ["0=old"]);
        cut_off(owner, &all).await;
        other.publish("t", numbers(1..4)).await;
        assert_eq!(consumer.try_fetch("t", 3).await, Err(ResponseError::NotLeaderOrFollower));
        assert_eq!(consumer.log_end("t").await, -1);
    });
}

#[test]
fn a_new_client_opens_its_producer_after_the_frozen_owner_is_replaced() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        all[0].put(&topic("t/partitions"), 12).await;
        all[0].publish("t", ["old"]).await;
        let (owner, other) = owner_and_other(&all, "public/default/t-partition-0").await;
        owner.freeze();
        other.publish("t", numbers(0..12)).await;
        owner.resume();
    });
}

#[test]
fn kafka_gets_no_offsets_from_an_owner_that_has_just_been_thawed() {
    script_with_seeds(0..3, async || {
        let all: [Server; 3] = cluster().await;
        all[0].kafka().await.create("t", "").await;
        all[0].publish("t", ["old"]).await;
        let (owner, other) = owner_and_other(&all, "public/default/t-partition-0").await;
        let mut consumer = owner.kafka().await;
        assert_eq!(consumer.read("t", 0).await, ["0=old"]);
        owner.freeze();
        wait(5 * SECOND).await;
        other.publish("t", numbers(1..4)).await;
        let thawing = async {
            wait(SECOND / 10).await;
            owner.resume();
        };
        let (fetched, ()) = tokio::join!(consumer.try_fetch("t", 3), thawing);
        assert_eq!(fetched, Err(ResponseError::NotLeaderOrFollower));
    });
}

#[test]
fn a_delayed_opening_does_not_take_a_topic_from_its_next_owner() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        all[0].kafka().await.create("t", "").await;
        all[0].publish("t", ["old"]).await;
        let (owner, other) = owner_and_other(&all, "public/default/t-partition-0").await;
        owner.put(&topic("t-partition-0/unload"), ()).await;
        let mut consumer = owner.kafka().await;
        let mut is_first = true;
        steps::watch(&owner.node(), move |step| {
            let is_log = matches!(&step, Step::Read { operation: "get", path } if path.ends_with("/t-partition-0"));
            if is_log && std::mem::take(&mut is_first) { Decision::Freeze } else { Decision::Perform }
        });
        let moving = async {
            wait(SECOND / 10).await;
            owner.freeze();
            wait(5 * SECOND).await;
            other.publish("t", ["new"]).await;
            owner.resume();
            wait(SECOND).await;
        };
        // The fetch begins the opening, and is answered without records when its wait ends.
        assert_eq!(tokio::join!(consumer.try_fetch("t", 0), moving).0, Ok(()));
        other.publish("t", ["newer"]).await;
        assert!(is_logged("may have another owner by now") && !is_logged("topic fenced"));
    });
}

#[test]
fn a_pulsar_reader_is_not_told_the_end_of_a_topic_by_a_former_owner() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        all[0].publish("t", ["old"]).await;
        let (owner, other) = owner_and_other(&all, "public/default/t").await;
        let reader = owner.subscribe("t", "s").await;
        reader.last_message_id().await.unwrap();
        cut_off(owner, &all).await;
        other.publish("t", ["new"]).await;
        let last = timeout(WAITING, reader.last_message_id()).await;
        assert!(last.is_err(), "{last:?}");
    });
}

#[test]
fn a_kafka_group_gets_no_offsets_from_a_former_coordinator() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        all[0].kafka().await.create("t", "").await;
        let group = || GroupId("g".into());
        let coordinator = async |asked: &Server| {
            let found = asked.kafka().await.call(0, FindCoordinatorRequest::default().with_key("g".into())).await;
            all.iter().position(|node| node.host().to_string() == found.host.as_str()).unwrap()
        };
        let commit = async |at: usize, offset| {
            let partitions = vec![OffsetCommitRequestPartition::default().with_committed_offset(offset)];
            let topic =
                OffsetCommitRequestTopic::default().with_name(TopicName("t".into())).with_partitions(partitions);
            let request = OffsetCommitRequest::default().with_group_id(group()).with_topics(vec![topic]);
            assert_eq!(all[at].kafka().await.call(2, request).await.topics[0].partitions[0].error_code, 0);
        };
        let former = coordinator(&all[0]).await;
        commit(former, 1).await;
        let mut client = all[former].kafka().await;
        let request = || OffsetFetchRequest::default().with_group_id(group()).with_topics(None);
        assert_eq!(client.call(3, request()).await.error_code, 0);
        cut_off(&all[former], &all).await;
        commit(coordinator(&all[(former + 1) % 3]).await, 2).await;
        let fetched = client.call(3, request()).await;
        assert_eq!(ResponseError::try_from_code(fetched.error_code), Some(ResponseError::NotCoordinator));
    });
}

#[test]
fn rocketmq_gets_no_offsets_from_a_former_owner() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        all[0].rocketmq().await.send("T", "old", Value::Null).await;
        let (owner, other) = owner_and_other(&all, "rocketmq/default/T-partition-0").await;
        let mut consumer = owner.rocketmq().await;
        assert_eq!(consumer.bodies("T", 0, 1).await, ["old"]);
        consumer.commit("T", 1).await;
        cut_off(owner, &all).await;
        other.publish("rocketmq/default/T-partition-0", numbers(1..4)).await;
        let (pull, query) = (11, 14);
        let fields = json!({"queueOffset": 3, "maxMsgNums": 1, "subscription": "", "sysFlag": 0});
        for request in [pull, query, MAX_OFFSET] {
            let answer = consumer.ask(request, of_queue("T", fields.clone()), b"").await;
            assert_eq!(answer.code, NOT_AVAILABLE, "{request}: {answer:?}");
        }
    });
}

#[test]
fn mqtt_gets_no_retained_message_from_a_former_owner() {
    // One of the nodes has the retained messages.
    for at in 0..3 {
        script(async move || {
            let all: [Server; 3] = cluster().await;
            let (node, other) = (&all[at], &all[(at + 1) % 3]);
            node.mqtt(Login::clean("first")).await.retain("state", "old").await;
            let retained = async || {
                let asking = node.call("GET", "mqtt/retained/public/default", ());
                timeout(2 * WAITING, asking).await.ok().filter(|(status, _)| *status < 500)
            };
            assert_eq!(retained().await.unwrap().0, 200);
            cut_off(node, &all).await;
            other.mqtt(Login::clean("second")).await.retain("state", "new").await;
            assert_eq!(retained().await, None);
        });
    }
}

#[test]
fn what_others_have_created_is_not_reported_as_missing() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        let (mut kafka, mut rocketmq, mut amqp) = (all[0].kafka().await, all[0].rocketmq().await, all[0].amqp().await);
        let mut describe = async || {
            let topics = vec![MetadataRequestTopic::default().with_name(Some(TopicName("t".into())))];
            let request = MetadataRequest::default().with_topics(Some(topics)).with_allow_auto_topic_creation(false);
            ResponseError::try_from_code(kafka.call(4, request).await.topics[0].error_code)
        };
        let paths = [topic("t/partitions"), "namespaces/public/new".to_owned()];
        let statuses = async || {
            join_all(paths.iter().map(async |path| Some(timeout(WAITING, all[0].call("GET", path, ())).await.ok()?.0)))
                .await
        };
        assert_eq!(describe().await, Some(ResponseError::UnknownTopicOrPartition));
        assert_eq!(statuses().await, [Some(404); 2]);
        cut_off(&all[0], &all).await;
        all[1].put(&paths[0], 2).await;
        all[1].put(&paths[1], ()).await;
        all[1].amqp().await.declare("q", Value::Null).await;
        let (statuses, described, route, queue) = tokio::join!(
            statuses(),
            timeout(WAITING, describe()),
            timeout(WAITING, rocketmq.ask(ROUTE, json!({"topic": "t"}), b"")),
            timeout(WAITING, amqp.inspect("q")),
        );
        assert!(statuses.iter().flatten().all(|status| *status >= 500), "{statuses:?}");
        assert_ne!(described, Ok(Some(ResponseError::UnknownTopicOrPartition)));
        assert!(route.iter().all(|route| route.code == NOT_AVAILABLE), "{route:?}");
        assert_ne!(queue, Ok(Err(404)));
    });
}

#[test]
fn a_node_that_is_left_behind_is_not_ready_and_closes_its_clients_until_it_is_back() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        all[0].amqp().await.declare("q", Value::Null).await;
        let (owner, other) = owner_and_other(&all, "public/default/q").await;
        let (mut consumer, mut device) = (owner.amqp().await, owner.mqtt(Login::clean("device")).await);
        consumer.consume("q").await;
        let mut reader = web_socket::open(owner, "reader", "public/default/q").await.unwrap();
        let began = Instant::now();
        cut_off(owner, &all).await;
        assert_eq!(consumer.bodies_until_end().await, [""; 0]);
        // A close frame.
        assert_eq!(reader.read_u8().await.unwrap(), 0x88);
        // `DISCONNECT`
        device.expect(0xe0).await;
        assert!(began.elapsed() < 30 * SECOND, "{:?}", began.elapsed());
        let expected = all.each_ref().map(|node| if node.host() == owner.host() { 503 } else { 200 });
        assert_eq!(readiness(&all).await, expected);
        assert_eq!(owner.call("GET", "/status.html", ()).await.0, 200);

        reconnect(owner);
        wait(2 * SECOND).await;
        assert_eq!(readiness(&all).await, [200; 3]);
        other.amqp().await.publish("q", ["m"]).await;
        assert_eq!(owner.amqp().await.get("q").await.unwrap().content.body, "m");
    });
}

#[test]
fn a_node_is_left_behind_although_it_cannot_read_the_last_change_of_the_registry() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        let registration = format!("/loadbalance/brokers/{}:8080", all[0].host());
        all[0].store().delete(&registration, metadata::Expected::Any).await.unwrap();
        // The node hears of that, and has no time to read or restore it.
        wait(MILLISECOND).await;
        cut_off(&all[0], &all).await;
        wait(30 * SECOND).await;
        assert_eq!(readiness(&all).await, [503, 200, 200]);
    });
}

#[test]
fn nodes_that_reach_each_other_stay_although_none_can_read_the_last_change_of_the_registry() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        let registration = format!("/loadbalance/brokers/{}:8080", all[0].host());
        all[0].store().delete(&registration, metadata::Expected::Any).await.unwrap();
        wait(MILLISECOND).await;
        all.iter().for_each(Server::cut_from_store);
        wait(MINUTE).await;
        assert_eq!(readiness(&all).await, [200; 3]);
    });
}

#[test]
fn amqp_routes_when_the_store_is_back_but_slow() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        let (mut publisher, content) = (all[0].amqp().await, Content::new("m"));
        publisher.declare("q", Value::Null).await;
        publisher.bind("q", "amq.fanout", "").await;
        publisher.try_publish("amq.fanout", "", &content).await.unwrap();
        all[0].cut_from_store();
        wait(WAITING).await;
        all[0].slow_down_store(400 * MILLISECOND);
        all[0].resume();
        for _ in 0..10 {
            assert_eq!(timeout(2 * WAITING, publisher.try_publish("amq.fanout", "", &content)).await, Ok(Ok(())));
            wait(SECOND).await;
        }
        all[0].slow_down_store(Duration::ZERO);
        assert_eq!(publisher.ready("q").await, 11);
    });
}

#[test]
fn an_exclusive_queue_ends_with_the_connection_that_a_node_has_closed_for_being_left_behind() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        let mut holder = all[0].amqp().await;
        holder.try_declare("own", EXCLUSIVE, Value::Null).await.unwrap();
        all[0].cut_from_store();
        holder.bodies_until_end().await;
        all[0].resume();
        let mut channel = all[1].amqp().await;
        until_equal(async || all[1].amqp().await.inspect("own").await, Err(404)).await;
        channel.declare("own", Value::Null).await;
    });
}

#[test]
fn a_minority_is_left_behind_although_its_nodes_reach_each_other() {
    script(async || {
        let all: [Server; 5] = cluster().await;
        let mut publisher = all[0].amqp().await;
        for node in &all[..2] {
            all[2..].iter().for_each(|other| node.partition(other));
            node.cut_from_store();
        }
        wait(5 * SECOND).await;
        assert!(timeout(WAITING, publisher.try_publish("amq.fanout", "", &Content::new("m"))).await.is_err());
        wait(22 * SECOND).await;
        assert_eq!(readiness(&all).await, [503, 503, 200, 200, 200]);
    });
}

/// The last node stays idle at first, and has no proof when its client begins.
async fn route_without_the_store<const COUNT: usize>(all: [Server; COUNT]) {
    let (mut busy, mut idle) = (all[0].amqp().await, all[COUNT - 1].amqp().await);
    busy.declare("q", Value::Null).await;
    busy.bind("q", "amq.fanout", "").await;
    let content = Content::new("m");
    idle.try_publish("amq.fanout", "", &content).await.unwrap();
    busy.try_publish("amq.fanout", "", &content).await.unwrap();
    all.iter().for_each(Server::cut_from_store);
    for number in 0..300 {
        let (channel, began) = (if number < 280 { &mut busy } else { &mut idle }, Instant::now());
        channel.try_publish("amq.fanout", "", &content).await.unwrap();
        assert!(began.elapsed() < SECOND / 2, "message {number}: {:?}", began.elapsed());
        wait(SECOND / 10).await;
    }
    assert_eq!(readiness(&all).await, [200; COUNT]);
    assert_eq!(busy.ready("q").await, 302);
}

#[test]
fn amqp_routes_while_the_store_is_away_for_all_nodes() {
    script(async || route_without_the_store(cluster::<1>().await).await);
    script(async || route_without_the_store(cluster::<2>().await).await);
    script(async || route_without_the_store(cluster::<6>().await).await);
}

#[test]
fn beside_a_node_of_an_earlier_release_only_the_store_gives_a_proof() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        let (store, path) = (all[0].store(), format!("{HULSE_BROKERS}/{}:8080", all[2].host()));
        let mut record: Value = serde_json::from_slice(&store.get(&path).await.unwrap().unwrap().value).unwrap();
        record["services"].as_object_mut().unwrap().remove("proof").unwrap();
        store.put(&path, record.to_string().into(), Expected::Any).await.unwrap();
        let (mut publisher, content) = (all[0].amqp().await, Content::new("m"));
        publisher.declare("q", Value::Null).await;
        publisher.bind("q", "amq.fanout", "").await;
        publisher.try_publish("amq.fanout", "", &content).await.unwrap();
        all.iter().for_each(Server::cut_from_store);
        assert!(timeout(3 * WAITING, publisher.try_publish("amq.fanout", "", &content)).await.is_err());
    });
}

#[test]
fn nodes_without_the_store_do_not_route_without_the_binding_of_one_that_has_returned_from_a_crash() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let all: [Server; 3] = cluster().await;
        let mut publisher = all[0].amqp().await;
        publisher.declare("q", Value::Null).await;
        all[2].kill();
        wait(10 * SECOND).await;
        all[..2].iter().for_each(Server::cut_from_store);
        wait(7 * SECOND).await;
        all[2].start().await;
        let mut channel = all[2].amqp().await;
        channel.bind("q", "amq.fanout", "").await;
        let (content, returning) = (Content::new("m"), async {
            wait(WAITING).await;
            all[..2].iter().for_each(Server::resume);
        });
        assert_eq!(tokio::join!(publisher.try_publish("amq.fanout", "", &content), returning).0, Ok(()));
        assert_eq!(channel.ready("q").await, 1);
    });
}

async fn can_bind(node: &Server) -> bool {
    let Ok(mut channel) = FallibleChannel::open(node.host(), "default").await else { return false };
    channel.bind("q", "amq.fanout", "").await.is_ok()
}

#[test]
fn a_node_that_joins_confirms_no_binding_until_those_without_the_store_have_heard_of_it() {
    for is_new in [false, true] {
        script(async move || {
            announce_fault(warnings::ABSENT_NODE);
            announce("cannot confirm an AMQP declaration");
            let all: [Server; 3] = cluster().await;
            all[0].amqp().await.declare("q", Value::Null).await;
            all[2].stop().await;
            wait(3 * SECOND).await;
            all[..2].iter().for_each(Server::cut_from_store);
            wait(7 * SECOND).await;
            let joining = if is_new {
                all[2].add_node([127, 0, 1, 9], PROTOCOLS).await
            } else {
                all[2].start().await;
                all[2].clone()
            };
            assert!(!can_bind(&joining).await);
            for queue in ["new", "q"] {
                let mut channel = FallibleChannel::open(joining.host(), "default").await.unwrap();
                assert!(channel.declare(queue).await.is_err());
            }
            assert!(is_logged("none of the brokers that ran before this one (127.0.1.1:8080, 127.0.1.2:8080)"));
            all[..2].iter().for_each(Server::resume);
            until(async || can_bind(&joining).await).await;
            until_equal(async || readiness(&all[..2]).await, vec![200, 200]).await;
            let mut publisher = all[0].amqp().await;
            publisher.try_publish("amq.fanout", "", &Content::new("m")).await.unwrap();
            assert_eq!(publisher.ready("q").await, 1);
        });
    }
}

#[test]
fn nobody_waits_after_a_clean_stop_or_for_brokers_that_the_operator_gives_up() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        announce("cannot confirm an AMQP declaration");
        let all: [Server; 3] = cluster().await;
        let store = all[0].store();
        let roster = async || store.get(broker::ROSTER).await.unwrap().unwrap().value;
        assert_eq!(roster().await, "127.0.1.1:8080\n127.0.1.2:8080\n127.0.1.3:8080");
        all[0].amqp().await.declare("q", Value::Null).await;
        all[2].kill();
        wait(10 * SECOND).await;
        announce_the_final_stop();
        join_all(all[..2].iter().map(Server::stop)).await;
        assert_eq!(roster().await, "");

        store.put(broker::ROSTER, "crashed:8080".into(), Expected::Any).await.unwrap();
        join_all(all.iter().map(Server::start)).await;
        assert!(!can_bind(&all[0]).await);
        let mut channel = FallibleChannel::open(all[0].host(), "default").await.unwrap();
        assert!(!channel.publish("amq.fanout", "", "m").await.unwrap(), "the refused binding routes");
        all[1].stop().await;
        all[1].set("amqpAwaitFormerBrokers=false");
        all[1].start().await;
        assert!(can_bind(&all[0]).await);
    });
}

#[test]
fn a_broker_that_stops_right_after_an_outage_stays_off_the_roster() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let all: [Server; 3] = cluster().await;
        all.iter().for_each(Server::cut_from_store);
        wait(8 * SECOND).await;
        all.iter().for_each(Server::resume);
        wait(3 * SECOND).await;
        all[2].stop().await;
        wait(SECOND).await;
        assert_eq!(all[0].record(broker::ROSTER).await.unwrap().value, "127.0.1.1:8080\n127.0.1.2:8080");
    });
}

#[test]
fn a_node_whose_bookie_is_decommissioned_is_not_asked() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let all: [Server; 3] = cluster().await;
        all[2].kill();
        wait(10 * SECOND).await;
        let (mut publisher, content) = (all[0].amqp().await, Content::new("m"));
        publisher.declare("q", Value::Null).await;
        publisher.bind("q", "amq.fanout", "").await;
        publisher.try_publish("amq.fanout", "", &content).await.unwrap();
        let cookie = format!("{}/{}:3181", peers::COOKIES, all[2].host());
        all[0].store().delete(&cookie, Expected::Any).await.unwrap();
        wait(WAITING).await;
        all[..2].iter().for_each(Server::cut_from_store);
        assert_eq!(timeout(WAITING, publisher.try_publish("amq.fanout", "", &content)).await, Ok(Ok(())));
    });
}

/// No duration makes a proof, so a stopped clock cannot extend one.
#[test]
fn a_node_gives_no_final_answer_from_the_moment_that_it_is_cut_off() {
    script(async || {
        announce_fault(warnings::PARTITION);
        let all: [Server; 3] = cluster().await;
        let (mut publisher, content) = (all[0].amqp().await, Content::new("m"));
        publisher.declare("q", Value::Null).await;
        publisher.bind("q", "amq.fanout", "").await;
        publisher.try_publish("amq.fanout", "", &content).await.unwrap();
        let (owner, _) = owner_and_other(&all, "public/default/q").await;
        let reader = owner.subscribe("q", "s").await;
        reader.last_message_id().await.unwrap();
        all.iter().filter(|other| other.host() != owner.host()).for_each(|other| owner.partition(other));
        owner.cut_from_store();
        let last = timeout(SECOND, reader.last_message_id()).await;
        assert!(last.is_err(), "{last:?}");
        reconnect(owner);
        reader.last_message_id().await.unwrap();
    });
}

#[test]
fn pipelined_amqp_publishes_share_their_questions() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        announce_fault(warnings::ABSENT_NODE);
        let mut publisher = Channel::open(all[0].host(), "default").await;
        publisher.declare("q", Value::Null).await;
        publisher.bind("q", "amq.fanout", "").await;
        // Each question now is a read of the store.
        all[2].stop().await;
        wait(3 * SECOND).await;
        all[0].take_metadata_reads_by_path();
        for body in numbers(0..200) {
            publisher.try_publish("amq.fanout", "", &Content::new(&body)).await.unwrap();
        }
        assert_eq!(publisher.ready("q").await, 200);
        let questions = all[0].take_metadata_reads_by_path()["/"];
        assert!(questions <= 20, "{questions}");
    });
}

#[test]
fn a_node_without_the_store_closes_the_consumer_whose_revocation_it_cannot_read() {
    script(async || {
        WARNINGS.iter().for_each(|text| announce(text));
        announce("make the store demand credentials");
        delay_watches();
        let all: [Server; 3] = nodes(&format!("{TOKENS} brokerClientTokenRole=admin")).await;
        all[0].post("namespaces/public/default/permissions/app", ["consume"]).await;
        all[0].put(&topic("t"), ()).await;
        let (owner, other) = owner_and_other(&all, "public/default/t").await;
        let options = ClientOptions { credentials: Credentials::token(token("app")), ..ClientOptions::default() };
        let client = Client::new(format!("pulsar://{}:6650", owner.host()).parse().unwrap(), options);
        let _consumer = client.subscribe(&["t".to_owned()], "s", <_>::default()).await.unwrap();
        owner.cut_from_store();
        other.delete("namespaces/public/default/permissions/app").await;
        wait(4 * SECOND).await;
        assert!(is_logged("because its permission was revoked"));
        owner.resume();
        client.close().await;
    });
}

#[test]
fn amqp_routes_while_the_nodes_get_the_store_back_one_after_the_other() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        let (mut publisher, content) = (all[0].amqp().await, Content::new("m"));
        publisher.declare("q", Value::Null).await;
        publisher.bind("q", "amq.fanout", "").await;
        for number in 0..250 {
            match number {
                10 => all.iter().for_each(Server::cut_from_store),
                100 => all[1].resume(),
                130 => all[2].resume(),
                180 => all[0].resume(),
                _ => {}
            }
            let began = Instant::now();
            publisher.try_publish("amq.fanout", "", &content).await.unwrap();
            assert!(began.elapsed() < SECOND / 2, "message {number}: {:?}", began.elapsed());
            wait(SECOND / 10).await;
        }
    });
}

#[test]
fn nodes_that_miss_the_store_and_one_node_keep_their_clients_and_give_no_final_answers() {
    script(async || {
        let all: [Server; 3] = cluster().await;
        all[0].amqp().await.declare("q", Value::Null).await;
        let (owner, other) = owner_and_other(&all, "public/default/q").await;
        let mut publisher = owner.amqp().await;
        publisher.publish("q", ["before"]).await;
        all.iter().for_each(Server::cut_from_store);
        other.kill();
        wait(MINUTE).await;
        assert_eq!(owner.call("GET", SERVING, ()).await.0, 200);
        publisher.publish("q", ["to a known queue"]).await;
        assert!(timeout(WAITING, publisher.try_publish("amq.fanout", "", &Content::new("m"))).await.is_err());
    });
}
