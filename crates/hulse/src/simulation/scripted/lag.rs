//! The list of topics from which `hulse lag` learns which ones it has to examine.

use crate::simulation::script::*;

/// Returns the short names of the topics that may have a backlog, sorted.
async fn behind(server: &Server) -> Vec<String> {
    let page = server.get("topic-list/all?cluster=true&behind=true").await;
    let names = page["topics"].as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap());
    names.map(|name| name.trim_start_matches("persistent://public/default/").to_owned()).collect()
}

async fn leave_backlog(server: &Server, name: &str) {
    server.subscribe(name, "a b").await.close().await;
    server.publish(name, ["waits"]).await;
}

#[test]
fn a_topic_may_be_behind_if_it_shows_a_backlog_or_is_closed_with_a_subscription() {
    script(async || {
        let [a, b, _c] = nodes("").await;
        // Deduplication has a cursor, which is no subscription.
        a.post("namespaces/public/default/deduplication", true).await;
        for name in ["parts", "unread-parts"] {
            a.put(&topic(&format!("{name}/partitions")), 3).await;
        }
        for name in ["unread", "unread-parts-partition-0"] {
            a.publish(name, ["kept"]).await;
        }
        for name in ["plain:1", "parts-partition-1"] {
            leave_backlog(&a, name).await;
        }
        a.subscribe("caught-up", "s").await.close().await;
        Server::close_pulsar_clients().await;
        assert_eq!(behind(&b).await, ["parts", "plain:1"]);

        a.put("namespaces/public/default/unload", ()).await;
        assert_eq!(behind(&b).await, ["caught-up", "parts", "plain:1"]);
        assert_eq!(b.get("topic-list/all").await["count"], 5);

        // A partition that is open does not hide one that is closed.
        a.publish("parts-partition-0", ["kept"]).await;
        a.subscribe("caught-up", "s").await.close().await;
        assert_eq!(behind(&b).await, ["parts", "plain:1"]);
    });
}
