//! Three nodes have three replicas of everything soon after a restart or a partition.

use auto_recovery::{Catalog, is_narrow};
use bookkeeper_proto::LedgersRoot;
use futures_util::TryStreamExt as _;

use crate::simulation::script::*;

/// Fewer system logs make the nodes cheaper.
const QUIET: &str = "transactionCoordinatorEnabled=false";

/// Counts the ledgers, open or closed, whose metadata names too few bookies.
async fn narrow_ledgers(server: &Server) -> usize {
    let catalog = Catalog { store: server.store(), root: LedgersRoot::default() };
    let all: Vec<_> = catalog.all().await.unwrap().try_collect().await.unwrap();
    all.iter().filter(|(_, metadata)| is_narrow(metadata)).count()
}

/// Asks as `hulse node status` does, which compares the entries of all bookies.
async fn lacks_replicas(server: &Server) -> bool {
    Box::pin(crate::node::status::findings(&server.store())).await.unwrap().count(&list::UNDER_REPLICATED) > 0
}

/// Starts a node, and returns the time until its readiness probe lets the next one stop.
async fn start_and_catch_up(node: &Server) -> Duration {
    let began = Instant::now();
    node.start().await;
    until_equal(async || node.call("GET", "/status.html?replicas=complete", ()).await.0, 200).await;
    began.elapsed()
}

#[test]
fn ledgers_that_were_opened_without_a_node_are_completed_when_it_is_back() {
    script(async || {
        let [first, _second, third] = nodes(QUIET).await;
        third.stop().await;
        let consumer = first.subscribe("t", "s").await;
        first.subscribe("t", "backlog").await.close().await;
        let producer = first.producer("t").await;
        let silent = first.producer("empty").await;
        producer.publish(["a", "b"]).await;
        assert_eq!(consumer.take(1).await, ["a"]);
        wait(5 * SECOND).await;
        assert!(narrow_ledgers(&first).await >= 3, "those of two topics and a cursor");

        let restart = async {
            let took = start_and_catch_up(&third).await;
            assert!(took < 15 * SECOND, "{took:?}");
            assert_eq!(narrow_ledgers(&first).await, 0);
        };
        first.cures(&[list::UNDER_REPLICATED], restart).await;
        // A writer that has been fenced would warn now.
        producer.publish(["c"]).await;
        silent.publish(["first"]).await;
        assert_eq!(consumer.take(2).await, ["b", "c"]);
        assert_eq!(first.subscribe("t", "backlog").await.take(3).await, ["a", "b", "c"]);
        assert_eq!(first.read("empty").await, ["first"]);
        assert!(!lacks_replicas(&first).await);
        announce_the_final_stop();
    });
}

#[test]
fn an_open_ledger_whose_writer_has_crashed_is_completed_too() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        let [first, second, third] = nodes(QUIET).await;
        third.stop().await;
        let consumer = first.subscribe("t", "s").await;
        first.publish("t", ["a", "b"]).await;
        assert_eq!(consumer.take(1).await, ["a"]);
        consumer.close().await;
        wait(5 * SECOND).await;
        tokio::join!(first.crash(), second.crash());
        assert!(narrow_ledgers(&first).await > 0);
        let took = start_and_catch_up(&third).await;
        assert!(took < 100 * SECOND, "{took:?}");
        assert_eq!(narrow_ledgers(&first).await, 0);
        assert_eq!(first.subscribe("t", "s").await.take(1).await, ["b"]);
    });
}

#[test]
#[ignore = "long"]
fn a_rolling_restart_under_load_leaves_three_replicas() {
    script(async || {
        let reference = reference("").await;
        announce_fault(warnings::ABSENT_NODE);
        let restart = async {
            for node in &reference.nodes {
                node.stop().await;
                wait(10 * SECOND).await;
                let took = start_and_catch_up(node).await;
                assert!(took < 30 * SECOND, "{took:?}");
                assert_eq!(narrow_ledgers(node).await, 0);
            }
        };
        reference.under_load(restart).await;
    });
}

#[test]
fn searches_that_have_timed_out_in_a_partition_do_not_delay_the_repair() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::PARTITION);
        let all: [Server; 3] = nodes(QUIET).await;
        all[0].subscribe("t", "s").await.close().await;
        let producer = all[0].producer("t").await;
        producer.publish(["before"]).await;
        let owner = all[0].get("/lookup/v2/topic/persistent/public/default/t").await["brokerUrl"].to_string();
        let isolated = all[1..].iter().find(|node| !owner.contains(&format!("{}:", node.host()))).unwrap();
        all.iter().filter(|node| node.host() != isolated.host()).for_each(|node| node.partition(isolated));
        for number in numbers(0..45) {
            producer.publish([number]).await;
            wait(SECOND).await;
        }
        all[0].subscribe("opened-meanwhile", "s").await.close().await;
        all[0].publish("opened-meanwhile", ["a"]).await;
        assert!(lacks_replicas(&all[0]).await);
        heal();
        let healed = Instant::now();
        until(async || !lacks_replicas(&all[0]).await).await;
        assert!(healed.elapsed() < 20 * SECOND, "{:?}", healed.elapsed());
        assert_eq!(narrow_ledgers(&all[0]).await, 0);
        // A node that stayed in quarantine would be left out of new ledgers.
        for number in 0..6 {
            all[0].publish(&format!("later-{number}"), ["a"]).await;
            assert_eq!(narrow_ledgers(&all[0]).await, 0);
        }
    });
}
