//! The conditions of how a cluster is set up. Most are found by `hulse node status`.

use auto_recovery::UnderReplication;

use super::*;

#[test]
fn nodes_are_too_few_until_there_are_three_and_must_have_the_same_settings() {
    script(async || {
        let [first, _second] = nodes(QUIET).await;
        announce_fault(warnings::ABSENT_NODE);
        let third = first.cures(&[list::TOO_FEW_NODES], first.add_node([127, 0, 1, 3], "")).await;
        first.cures(&[list::SETTING_DIFFERS], restart_with(&third, QUIET)).await;
    });
}

#[test]
fn the_status_finds_a_partition_a_frozen_node_a_wrong_clock_and_disabled_recovery() {
    script(async || {
        let [first, second] = nodes(&format!("{QUIET} fastFailoverEnabled=false")).await;
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::PARTITION);
        announce_fault(warnings::TAKEOVER);
        first.partition(&second);
        first.cures(&[list::NODE_UNREACHABLE], async { heal() }).await;

        let process = second.node().process();
        process.freeze();
        first.cures(&[list::NODE_SILENT], async { process.resume() }).await;

        process.set_clock_ahead(MINUTE);
        first.cures(&[list::CLOCKS_DIFFER], async { process.set_clock_ahead(Duration::ZERO) }).await;

        let recovery = UnderReplication::new(first.store(), &Default::default());
        recovery.set_enabled(false).await.unwrap();
        first.cures(&[list::RECOVERY_OFF], recovery.set_enabled(true)).await.unwrap();
    });
}

#[test]
fn a_node_has_a_loopback_address_until_it_advertises_another() {
    script(async || {
        announce("metadata session lost");
        let first = Server::first_node([192, 0, 2, 1], QUIET).await;
        let second = first.add_node([192, 0, 2, 2], &format!("{QUIET} bindAddress=HOST allowLoopback=true")).await;
        // It may never become ready.
        let _ = timeout(30 * SECOND, restart_with(&second, "advertisedAddress=127.0.0.1")).await;
        first.cures(&[list::LOOPBACK_ADDRESS], restart_with(&second, "advertisedAddress=192.0.2.2")).await;
    });
}

#[test]
fn an_upgrade_is_open_until_it_is_finalized() {
    script(async || {
        let [node] = nodes(QUIET).await;
        announce_fault(warnings::ABSENT_NODE);
        node.store().delete(cluster_version::NODE, metadata::Expected::Any).await.unwrap();
        node.crash().await;
        node.cures(&[list::NOT_FINALIZED], node.call("POST", "hulse/cluster-version", ())).await;
    });
}

#[test]
fn a_restored_cluster_is_a_copy_until_it_is_promoted() {
    script(async || {
        let [first, second] = nodes(QUIET).await;
        let restored = copy_status::restored_node(None, "it was restored");
        first.store().put(copy_status::NODE, restored, metadata::Expected::Any).await.unwrap();
        first.cures(&[list::UNPROMOTED_COPY], second.post("hulse/copy/promote", ())).await;
    });
}
