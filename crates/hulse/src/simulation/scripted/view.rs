//! Nodes answer from their view of the metadata: what that saves, and what holds on all nodes at once.

use std::collections::BTreeMap;

use client::StartPosition;
use futures_util::future::LocalBoxFuture;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{
    DescribeClusterRequest, DescribeGroupsRequest, FindCoordinatorRequest, GroupId, ListGroupsRequest, MetadataRequest,
    TopicName,
};

use crate::simulation::protocols::amqp::{Channel, Content};
use crate::simulation::protocols::kafka::Routed;
use crate::simulation::protocols::mqtt::Login;
use crate::simulation::protocols::rocketmq::ROUTE;
use crate::simulation::script::*;
use crate::simulation::store::delay_watches;

const REPEATS: u32 = 12;

/// The partitions of the topic `many`.
const PARTITIONS: usize = 40;

type Request = for<'a> fn(&'a Server) -> LocalBoxFuture<'a, ()>;

macro_rules! requests {
    ($($name:literal: |$node:ident| $request:expr,)*) => {
        &[$(($name, |$node| Box::pin(async move { _ = $request })),)*]
    };
}

/// Requests that change nothing. All but those of Pulsar and REST use a new connection.
const REQUESTS: &[(&str, Request)] = requests! {
    "Pulsar list of topics": |node| node.pulsar().topics_of("public/default").await.unwrap(),
    "Pulsar producer": |node| node.producer("plain").await.close().await,
    "Pulsar partitioned producer": |node| node.producer("k").await.close().await,
    "Pulsar consumer": |node| node.subscribe("plain", "s").await.close().await,
    "Pulsar reader": |node| {
        node.pulsar().reader("plain", StartPosition::Earliest, <_>::default()).await.unwrap().close().await
    },
    "REST lookup": |node| node.call("GET", "/lookup/v2/topic/persistent/public/default/plain", ()).await,
    "REST partitions": |node| node.get(&topic("many/partitions")).await,
    "REST stats": |node| node.get(&topic("plain/stats")).await,
    "REST partitioned stats": |node| node.get(&topic("k/partitioned-stats")).await,
    "REST retention": |node| node.get("namespaces/public/default/retention").await,
    "Kafka metadata": |node| assert_eq!(partitions(node, Some("many")).await, PARTITIONS),
    "Kafka metadata without partitions": |node| assert_eq!(partitions(node, Some("plain")).await, 1),
    "Kafka metadata of all topics": |node| assert!(partitions(node, None).await > PARTITIONS),
    "Kafka cluster": |node| node.kafka().await.call(0, DescribeClusterRequest::default()).await,
    "Kafka configs": |node| node.kafka().await.config("k", "retention.ms").await,
    "Kafka offsets": |node| node.kafka().await.log_end("k").await,
    "Kafka fetch": |node| node.kafka().await.try_fetch("k", 0).await,
    "Kafka coordinator": |node| node.kafka().await.call(0, FindCoordinatorRequest::default().with_key("g".into())).await,
    "Kafka committed offset": |node| assert_eq!(Routed::new(node.host(), "k", "g").committed().await, Some(1)),
    "Kafka groups": |node| node.kafka().await.call(0, ListGroupsRequest::default()).await,
    "Kafka group": |node| {
        node.kafka().await.call(0, DescribeGroupsRequest::default().with_groups(vec![GroupId("g".into())])).await
    },
    "AMQP declaration": |node| node.amqp().await.declare("q", Value::Null).await,
    "AMQP passive declaration": |node| node.amqp().await.ready("q").await,
    "AMQP exchange": |node| node.amqp().await.declare_exchange("x", "fanout", 0, Value::Null).await.unwrap(),
    "AMQP get": |node| node.amqp().await.get("full").await.unwrap(),
    "AMQP get of an empty queue": |node| node.amqp().await.get_nothing("q").await,
    "AMQP consumer": |node| node.amqp().await.consume("q").await,
    "AMQP publish": |node| node.amqp().await.try_publish("x", "", &Content::new("m")).await.unwrap(),
    "MQTT publish": |node| node.mqtt(Login::clean("sender")).await.publish("state", "on").await,
    "MQTT subscription": |node| node.mqtt(Login::clean("device")).await.subscribe("state").await,
    "RocketMQ route": |node| node.rocketmq().await.ask(ROUTE, json!({"topic": "public|default%k"}), b"").await,
    "RocketMQ pull": |node| node.rocketmq().await.bodies("public|default%k", 0, 1).await,
    "RocketMQ offsets": |node| node.rocketmq().await.end_of("public|default%k").await,
};

/// Returns the number of partitions that Kafka's protocol describes, for one topic or for all.
async fn partitions(node: &Server, topic: Option<&'static str>) -> usize {
    let topics = topic.map(|name| vec![MetadataRequestTopic::default().with_name(Some(TopicName(name.into())))]);
    let request = MetadataRequest::default().with_topics(topics).with_allow_auto_topic_creation(false);
    let described = node.kafka().await.call(4, request).await.topics;
    described.iter().flat_map(|topic| &topic.partitions).filter(|partition| partition.error_code == 0).count()
}

/// Returns how often the nodes have read each path since the last call, apart from their bookies' regular checks.
fn take_reads(all: &[Server]) -> BTreeMap<String, u32> {
    const REGULAR: [&str; 3] = ["/ledgers", "/ledgers/available", "/ledgers/INSTANCEID"];
    let mut reads = BTreeMap::new();
    for (path, count) in all.iter().flat_map(Server::take_metadata_reads_by_path) {
        *reads.entry(path).or_default() += count;
    }
    reads.retain(|path, _| !REGULAR.contains(&&**path) && !path.starts_with("/ledgers/underreplication"));
    reads
}

#[test]
fn requests_that_change_nothing_do_not_reach_the_store() {
    script(async || {
        let protocols = "--kafka --amqp mqttListeners=mqtt://HOST:1883 rocketmqListeners=rocketmq://HOST:9876";
        let all: [Server; 3] = nodes(protocols).await;
        all[0].put(&topic("many/partitions"), PARTITIONS).await;
        all[0].subscribe("plain", "s").await.close().await;
        all[0].publish("plain", ["m"]).await;
        all[0].kafka().await.create("k", "").await;
        let mut kafka = Routed::new(all[0].host(), "k", "g");
        kafka.produce("key", "value").await;
        kafka.commit(1).await;
        let mut channel = all[0].amqp().await;
        channel.declare("bound", Value::Null).await;
        channel.declare_exchange("x", "fanout", 0, Value::Null).await.unwrap();
        channel.bind("bound", "x", "").await;
        channel.declare("full", Value::Null).await;
        channel.publish("full", numbers(0..30)).await;
        // The first round also creates things, which the second one sees for the first time.
        for (_, request) in REQUESTS.iter().chain(REQUESTS) {
            for node in &all {
                request(node).await;
            }
        }
        wait(5 * SECOND).await;

        let mut failures = Vec::new();
        for (name, request) in REQUESTS {
            take_reads(&all);
            let began = Instant::now();
            for node in all.iter().cycle().take(REPEATS as usize) {
                request(node).await;
            }
            // Background jobs read a path once on each node, and a request would read it on at least a third of its turns.
            let mut reads = take_reads(&all);
            let proofs = 3 * (began.elapsed().as_secs() as u32 + 1);
            reads.retain(|path, count| *count >= REPEATS / 3 + if path == "/" { proofs } else { 0 });
            failures.extend((!reads.is_empty()).then(|| format!("{name}: {reads:?}")));
        }
        assert!(failures.is_empty(), "{failures:#?}");
        announce_the_final_stop();
    });
}

#[test]
fn amqp_declarations_wait_for_each_other_no_more_than_subscriptions_do() {
    script(async || {
        let all: [Server; 3] = nodes("--amqp").await;
        let mut channels = join_all(all.iter().cycle().take(60).map(Server::amqp)).await;
        // All bundles get an owner.
        join_all((0..60).map(async |number| all[0].subscribe(&format!("first{number}"), "s").await.close().await))
            .await;
        all.iter().for_each(|node| node.slow_down_store(40 * MILLISECOND));
        let began = Instant::now();
        join_all((0..60).map(async |number| all[number % 3].subscribe(&format!("t{number}"), "s").await)).await;
        let (subscriptions, began) = (began.elapsed(), Instant::now());
        let declare = async |(number, channel): (usize, &mut Channel)| {
            channel.declare(&format!("q{number}"), Value::Null).await;
        };
        join_all(channels.iter_mut().enumerate().map(declare)).await;
        let declarations = began.elapsed();
        // A queue is a subscription, a record and its announcement.
        assert!(declarations < 4 * subscriptions, "{declarations:?} against {subscriptions:?}");
    });
}

#[test]
fn a_grant_holds_on_all_nodes_at_once() {
    script(async || {
        announce("make the store demand credentials");
        delay_watches();
        let all: [Server; 3] = nodes(TOKENS).await;
        wait(2 * metadata::LEASE).await;
        all[1].node().machine().store.set_watch_lag(SECOND / 2);
        let status = async || all[1].status_for("app", &topic("t/partitions?checkAllowAutoCreation=true")).await;
        assert_eq!(status().await, 401);
        all[0].post("namespaces/public/default/permissions/app", ["produce"]).await;
        assert_eq!(status().await, 200);
    });
}

#[test]
fn a_new_user_logs_in_on_all_nodes_at_once_and_has_its_home() {
    script(async || {
        announce("make the store demand credentials");
        delay_watches();
        let all: [Server; 3] = nodes(&format!("{TOKENS} --mqtt brokerClientTokenRole=admin")).await;
        all[0].put("namespaces/public/team", ()).await;
        wait(2 * metadata::LEASE).await;
        all[1].node().machine().store.set_watch_lag(SECOND / 2);
        all[0].put("users/joe?namespace=public/team", json!({"password": "open sesame"})).await;
        let mut device = all[1].mqtt(Login::clean("").with_password("basic:joe:open sesame".to_owned())).await;
        device.publish("state", "on").await;
        let topics = all[0].get("namespaces/public/team/topics").await;
        assert!(topics.to_string().contains("public/team/state"), "{topics}");
        announce_the_final_stop();
    });
}

#[test]
fn a_node_that_was_not_told_waits_before_it_denies_a_right_refuses_a_user_or_chooses_a_home() {
    for first in ["right", "user", "home"] {
        script(async move || {
            announce("make the store demand credentials");
            announce_fault(warnings::ABSENT_NODE);
            delay_watches();
            let all: [Server; 3] = nodes(&format!("{TOKENS} --mqtt brokerClientTokenRole=admin")).await;
            all[0].put("namespaces/public/team", ()).await;
            all[0].post("namespaces/public/default/permissions/device", ["produce"]).await;
            all[0].post("namespaces/public/team/permissions/device", ["produce"]).await;
            wait(2 * metadata::LEASE).await;
            let status = async || all[1].status_for("app", &topic("t/partitions?checkAllowAutoCreation=true")).await;
            assert_eq!(status().await, 401);

            let (change, password) = match first {
                "right" => (("POST", "namespaces/public/default/permissions/app", json!(["produce"])), None),
                "user" => {
                    let password = "basic:device:open sesame".to_owned();
                    (("PUT", "users/device", json!({"password": "open sesame"})), Some(password))
                }
                _ => (("PUT", "roles/device/home", json!({"namespace": "public/team"})), Some(token("device"))),
            };
            // The writer waits for a lease, and the event takes a second longer.
            let set_lag = |lag| all[1].node().machine().store.set_watch_lag(lag);
            set_lag(metadata::LEASE + SECOND);
            all[1].partition(&all[0]);
            let end_lag = async {
                wait(SECOND / 4).await;
                set_lag(Duration::ZERO);
            };
            let ((code, text), ()) = tokio::join!(all[0].call(change.0, change.1, change.2), end_lag);
            assert!(code < 300, "{text}");
            heal();
            match password {
                None => assert_eq!(status().await, 200),
                Some(password) => {
                    all[1].mqtt(Login::clean("").with_password(password)).await.publish("state", "on").await
                }
            }
            let topics = all[0].get("namespaces/public/team/topics").await;
            assert_eq!(topics.to_string().contains("public/team/state"), first == "home", "{topics}");
            announce_the_final_stop();
        });
    }
}

#[test]
fn a_binding_is_made_again_although_its_node_has_not_heard_of_its_removal() {
    script(async || {
        delay_watches();
        let all: [Server; 3] = nodes("--amqp").await;
        let (mut first, mut second) = (all[0].amqp().await, all[1].amqp().await);
        first.declare("q", Value::Null).await;
        first.declare_exchange("x", "fanout", 0, Value::Null).await.unwrap();
        first.bind("q", "x", "").await;
        wait(2 * metadata::LEASE).await;
        all[1].node().machine().store.set_watch_lag(SECOND / 4);
        first.delete_exchange("x").await.unwrap();
        first.declare_exchange("x", "fanout", 0, Value::Null).await.unwrap();
        second.bind("q", "x", "").await;
        wait(SECOND).await;
        second.try_publish("x", "", &Content::new("m")).await.unwrap();
        assert_eq!(first.ready("q").await, 1);
    });
}

#[test]
fn a_majority_tells_which_topics_exist_while_the_store_and_a_node_are_silent() {
    script(async || {
        let all: [Server; 3] = nodes("").await;
        all[0].put(&topic("t/partitions"), 2).await;
        wait(2 * metadata::LEASE).await;
        announce_fault(warnings::ABSENT_NODE);
        announce("the metadata session");
        // The owner of the second partition has not opened it yet.
        announce("timeout reading topic-level policies");
        all[..2].iter().for_each(Server::cut_from_store);
        all[2].freeze();
        for _ in 0..40 {
            wait(SECOND / 2).await;
            let began = Instant::now();
            assert_eq!(all[1].get(&topic("t/partitions")).await["partitions"], 2);
            assert!(began.elapsed() < SECOND, "{:?}", began.elapsed());
        }
        all.iter().for_each(Server::resume);
        wait(MINUTE / 2).await;
    });
}
