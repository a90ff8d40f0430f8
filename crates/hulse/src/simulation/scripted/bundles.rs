//! Bundles that are split while their topics are in use.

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
