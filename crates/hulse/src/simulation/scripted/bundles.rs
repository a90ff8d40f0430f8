//! Bundles that are split while their topics are in use, and for the partitions of a new topic.

use crate::simulation::script::*;

const NAMESPACE: &str = "namespaces/public/one";
const TOPICS: usize = 12;

fn openings() -> usize {
    let lines = crate::simulation::log::recorded();
    lines.iter().filter(|line| line.text.contains("topic opened") && line.text.contains("/one/t")).count()
}

async fn open_topics(server: &Server) -> u64 {
    server.metric_sum("pulsar_topics_count", &[r#"namespace="public/one""#]).await
}

#[test]
fn a_split_closes_no_topic_and_its_parts_can_be_unloaded() {
    script(async || {
        let server = standalone("").await;
        server.put(NAMESPACE, json!({"bundles": {"numBundles": 1}})).await;
        let names = Vec::from_iter((0..TOPICS).map(|index| format!("public/one/t{index}")));
        let mut consumers = Vec::new();
        for name in &names {
            consumers.push(server.subscribe(name, "s").await);
        }
        let whole = format!("{NAMESPACE}/0x00000000_0xffffffff");
        server.put(&format!("{whole}/split?splitAlgorithmName=topic_count_equally_divide"), ()).await;
        for (name, consumer) in names.iter().zip(&consumers) {
            server.publish(name, ["after"]).await;
            consumer.acknowledge_confirmed(consumer.next_message().await.id()).await.unwrap();
        }
        assert_eq!(openings(), TOPICS);

        Server::close_pulsar_clients().await;
        let before = open_topics(&server).await;
        let boundaries = &server.get(&format!("{NAMESPACE}/bundles")).await["boundaries"];
        let part = [0, 1].map(|index| boundaries[index].as_str().unwrap()).join("_");
        server.put(&format!("{NAMESPACE}/{part}/unload"), ()).await;
        assert_eq!(before - open_topics(&server).await, TOPICS as u64 / 2);
    });
}

#[test]
fn of_two_equal_splits_at_once_the_second_fails_and_closes_no_topic() {
    script(async || {
        let [server] = nodes("").await;
        server.put(NAMESPACE, json!({"bundles": {"numBundles": 1}})).await;
        let names = Vec::from_iter((0..TOPICS).map(|index| format!("public/one/t{index}")));
        let producers = join_all(names.iter().map(|name| server.producer(name))).await;
        server.slow_down_store(SECOND / 100);
        let path = format!("{NAMESPACE}/0x00000000_0xffffffff/split");
        let answers = join_all([(); 2].map(|()| server.call("PUT", &path, ()))).await;
        assert_eq!(answers.iter().filter(|(status, _)| *status == 204).count(), 1, "{answers:?}");
        for producer in &producers {
            producer.send(message("after")).await.unwrap();
        }
        assert_eq!(openings(), TOPICS);
    });
}

/// Returns how many of these partitions of a topic each node serves.
async fn shares(nodes: &[Server], name: &str, indexes: std::ops::Range<usize>) -> Vec<usize> {
    let mut shares = vec![0; nodes.len()];
    for index in indexes {
        let partition = format!("public/one/{name}-partition-{index}");
        nodes[0].publish(&partition, ["first"]).await;
        let found = nodes[0].get(&format!("/lookup/v2/topic/persistent/{partition}")).await;
        let is_owner = |node: &Server| found["brokerUrl"].as_str().unwrap().contains(&format!("/{}:", node.host()));
        shares[nodes.iter().position(is_owner).unwrap()] += 1;
    }
    shares
}

#[test]
fn new_partitions_spread_over_nodes_and_zones_and_close_no_topic() {
    script(async || {
        let nodes: [Server; 4] = nodes("").await;
        for (node, zone) in nodes.iter().zip(["a", "a", "a", "b"]) {
            let path = format!("bookies/racks-info/{}:3181?group=default", node.host());
            node.post(&path, json!({"rack": format!("/{zone}")})).await;
        }
        nodes[0].put(NAMESPACE, json!({"bundles": {"numBundles": 1}})).await;
        wait(10 * SECOND).await;
        for (node, name) in nodes.iter().zip(["t0", "t1"]) {
            node.put(&format!("persistent/public/one/{name}/partitions"), 8).await;
            assert_eq!(shares(&nodes, name, 0..8).await, [2; 4], "{name}");
        }
        nodes[2].put("persistent/public/one/t2/partitions", 2).await;
        assert_eq!(shares(&nodes, "t2", 0..2).await[3], 1, "the only node of a zone");
        nodes[3].post("persistent/public/one/t0/partitions", 12).await;
        assert_eq!(shares(&nodes, "t0", 8..12).await, [1; 4]);
        assert_eq!(openings(), 22);
    });
}

/// Each node measures at its own time. If a young partition's one message counted as a rate, they would seem to differ.
#[test]
fn partitions_that_are_opened_evenly_do_not_move() {
    script(async || {
        let keys = "loadBalancerTrafficShedderMinMsgRate=2 loadBalancerSheddingIntervalMinutes=0";
        let nodes: [Server; 3] = nodes(keys).await;
        nodes[0].put(NAMESPACE, json!({"bundles": {"numBundles": 1}})).await;
        wait(10 * SECOND).await;
        for topic in 0..3 {
            nodes[0].put(&format!("persistent/public/one/t{topic}/partitions"), 12).await;
            for index in 0..12 {
                nodes[0].publish(&format!("public/one/t{topic}-partition-{index}"), ["first"]).await;
            }
            wait(6 * SECOND).await;
            for node in &nodes {
                let rate = node.get("broker-stats/load-report").await["msgRateIn"].as_f64().unwrap();
                assert_eq!((60.0 * rate).round(), f64::from(4 * (topic + 1)));
            }
        }
        assert_eq!(openings(), 36);
    });
}
