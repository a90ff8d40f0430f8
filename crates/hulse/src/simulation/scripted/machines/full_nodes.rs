//! Three nodes whose disks one backlog has filled. Reading, acknowledging and deleting work, and then writes resume.

use tokio::time::timeout;

use crate::simulation::script::*;

const MESSAGE_BYTES: usize = 256 << 10;

#[derive(Clone, Copy)]
enum WayOut {
    Consume,
    ClearBacklog,
    Truncate,
    Delete,
}

#[derive(Clone, Copy)]
enum Restart {
    None,
    Clean,
    PowerLoss,
}

#[test]
fn a_consumer_that_returns_frees_full_nodes() {
    check(Restart::None, WayOut::Consume);
}

#[test]
#[ignore = "long"]
fn a_consumer_frees_full_nodes_that_were_restarted() {
    check(Restart::Clean, WayOut::Consume);
}

#[test]
#[ignore = "long"]
fn an_operator_frees_full_nodes() {
    for way_out in [WayOut::Truncate, WayOut::ClearBacklog, WayOut::Delete] {
        check(Restart::None, way_out);
    }
}

#[test]
#[ignore = "long"]
fn an_operator_frees_full_nodes_that_were_restarted() {
    for way_out in [WayOut::Delete, WayOut::ClearBacklog, WayOut::Truncate] {
        check(Restart::Clean, way_out);
    }
}

#[test]
#[ignore = "long"]
fn full_nodes_are_freed_after_a_power_loss() {
    for way_out in [WayOut::Consume, WayOut::Delete] {
        check(Restart::PowerLoss, way_out);
    }
}

#[test]
fn a_topic_whose_own_writes_have_not_failed_is_freed_too() {
    script(async || {
        let all = start().await;
        all[0].subscribe("quiet", "s").await.close().await;
        all[0].publish("quiet", (0..32).map(text)).await;
        fill(&all).await;
        let consumer = all[1].subscribe("quiet", "s").await;
        consumer.take(32).await;
        until_writable(&all[2]).await;
        announce_the_final_stop();
    });
}

fn check(restart: Restart, way_out: WayOut) {
    script(async move || {
        let all = start().await;
        // A backlog that is stored before the disks shrink is one ledger, and so the last one.
        all[0].publish("t", (0..32).map(text)).await;
        let confirmed = fill(&all).await;
        if !matches!(restart, Restart::None) {
            // Nodes that end together miss each other.
            announce_fault(warnings::ABSENT_NODE);
        }
        match restart {
            Restart::None => {}
            Restart::Clean => _ = join_all(all.iter().map(Server::stop)).await,
            Restart::PowerLoss => all.iter().for_each(Server::cut_power),
        }
        if !matches!(restart, Restart::None) {
            join_all(all.iter().map(Server::start)).await;
            // A bookie that has started again takes what still fits. The topic `t` stays closed meanwhile.
            all[0].subscribe("rest", "s").await.close().await;
            if is_writable(&all[0], "rest").await {
                publish_until_full(&all[0], "rest").await;
            }
        }
        match way_out {
            WayOut::Consume => {
                let consumer = all[1].subscribe("t", "s").await;
                assert!(consumer.take(32 + confirmed).await.into_iter().eq((0..32).chain(0..confirmed).map(text)));
                consumer.close().await;
            }
            WayOut::ClearBacklog => all[1].post(&topic("t/subscription/s/skip_all"), ()).await,
            WayOut::Truncate => all[1].delete(&topic("t/truncate")).await,
            WayOut::Delete => all[1].delete(&topic("t?force=true")).await,
        }
        until_writable(&all[2]).await;
        announce_the_final_stop();
    });
}

/// Starts nodes that have the topic `t` with the subscription `s`.
async fn start() -> [Server; 3] {
    ["disk is full", "read-only", "write admission", "write failed", "cannot create"].into_iter().for_each(announce);
    runtime::simulation::speed_up_network();
    let all: [Server; 3] = nodes("").await;
    all[0].subscribe("t", "s").await.close().await;
    all
}

/// Limits the disks, and publishes to `t` until they are full. Returns the number of confirmed messages.
async fn fill(all: &[Server; 3]) -> usize {
    all.iter().for_each(|node| node.disk().set_capacity_bytes(Some(128 << 20)));
    publish_until_full(&all[0], "t").await
}

async fn publish_until_full(node: &Server, name: &str) -> usize {
    let producer = node.producer(name).await;
    let mut confirmed = 0;
    while let Ok(Ok(_)) = timeout(MINUTE, producer.send(message(&text(confirmed)))).await {
        confirmed += 1;
    }
    drop(producer);
    Server::close_pulsar_clients().await;
    wait(10 * SECOND).await;
    assert!(!is_writable(node, name).await);
    confirmed
}

async fn is_writable(node: &Server, name: &str) -> bool {
    let publish = async { node.pulsar().producer(name, Default::default()).await.ok()?.send(message("x")).await.ok() };
    matches!(timeout(2 * SECOND, publish).await, Ok(Some(_)))
}

async fn until_writable(node: &Server) {
    let began = Instant::now();
    while !is_writable(node, "t").await {
        assert!(began.elapsed() < MINUTE, "writes have not resumed");
        wait(SECOND).await;
    }
}

fn text(number: usize) -> String {
    format!("{number:8}").repeat(MESSAGE_BYTES / 8)
}
