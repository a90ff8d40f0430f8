//! The conditions of load balancing. The topics are not persistent, which makes their traffic cheap.

use std::cell::Cell;

use client::{OutgoingMessage, Producer};

use super::*;

const KEYS: &str = "transactionCoordinatorEnabled=false statsUpdateFrequencyInSecs=1 defaultNumberOfNamespaceBundles=64
    loadBalancerReportUpdateMinIntervalMillis=1000 loadBalancerAutoBundleSplitEnabled=false";

/// Returns a producer for each partition of a new topic.
async fn partitions(server: &Server, count: usize) -> Vec<Producer> {
    server.put("namespaces/public/busy", ()).await;
    server.put("non-persistent/public/busy/t/partitions", count).await;
    let mut all = Vec::new();
    for index in 0..count {
        all.push(server.producer(&format!("non-persistent://public/busy/t-partition-{index}")).await);
    }
    all
}

/// Spreads 24 messages of this size over the producers, and takes a second.
async fn publish_round(producers: &[Producer], bytes: usize) {
    let payload = bytes::Bytes::from(vec![0; bytes]);
    let sends = producers.iter().cycle().take(24).map(|one| one.send(OutgoingMessage::from(payload.clone())));
    tokio::join!(join_all(sends), wait(SECOND));
}

#[test]
fn one_partition_makes_a_bundle_hot_and_the_brokers_unbalanced_until_there_are_more() {
    script(async || {
        runtime::simulation::speed_up_network();
        let [first, _second] = nodes(&format!("{KEYS} exposeBundlesMetricsInPrometheus=true")).await;
        announce_fault(warnings::ABSENT_NODE);
        let producers = partitions(&first, 24).await;
        let used = Cell::new(1);
        let publish = async || publish_round(&producers[..used.get()], MB as usize).await;
        repeating(publish, first.cures(&[list::BUNDLE_HOT, list::UNBALANCED], async { used.set(24) })).await;
    });
}

#[test]
fn bundles_move_often_until_the_load_has_been_even_for_a_day() {
    script(async || {
        let keys = format!("{KEYS} loadBalancerTrafficShedderMinMsgRate=1 loadBalancerSheddingIntervalMinutes=0.1");
        let [first] = nodes(&keys).await;
        announce_fault(warnings::ABSENT_NODE);
        let producers = partitions(&first, 24).await;
        join_all([2, 3, 4].map(|number| first.add_node([127, 0, 1, number], &keys))).await;
        repeating(async || publish_round(&producers, 10).await, first.cures(&[list::BUNDLES_MOVE], leap(DAY))).await;
    });
}
