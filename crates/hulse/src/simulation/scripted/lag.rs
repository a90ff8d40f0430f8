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

#[test]
fn the_reads_of_the_list_do_not_grow_with_partitions_that_have_no_subscription() {
    script(async || {
        let all: [Server; 3] = nodes("").await;
        let take_reads = || all.iter().map(Server::take_metadata_reads).sum::<u64>();
        leave_backlog(&all[0], "waiting").await;
        Server::close_pulsar_clients().await;
        let mut reads = Vec::new();
        for (name, partitions) in [("few", 30), ("many", 270)] {
            all[0].put(&topic(&format!("{name}/partitions")), partitions).await;
            all[0].put("namespaces/public/default/unload", ()).await;
            // The nodes also read in the background, so the quietest of some rounds counts.
            let mut fewest = u64::MAX;
            for _ in 0..10 {
                wait(3 * SECOND).await;
                take_reads();
                assert_eq!(behind(&all[1]).await, ["waiting"]);
                fewest = fewest.min(take_reads());
            }
            reads.push(fewest);
        }
        assert!(reads[0] == reads[1] && reads[1] < 30, "{reads:?}");
    });
}
