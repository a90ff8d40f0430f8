//! The homes and rights of roles in a cluster with faults.

use crate::simulation::script::*;

#[test]
fn a_home_and_its_rights_reach_every_node_and_hold_without_the_metadata_store() {
    script(async || {
        announce_fault(warnings::ABSENT_NODE);
        announce_fault(warnings::STORE_OUTAGE);
        announce_fault(warnings::TAKEOVER);
        let all = reference("").await.nodes;
        all[0].put("namespaces/public/shop", ()).await;
        all[1].stop().await;
        all[2].cut_from_store();
        all[0].put("roles/app/home", json!({"namespace": "public/shop"})).await;
        all[0].put("rights/public/shop?role=app&topic=ord&prefix=true", ()).await;
        wait(10 * SECOND).await;
        all[2].resume();
        all[1].start().await;
        wait(20 * SECOND).await;
        let consumer = all[0].subscribe("public/shop/orders", "s").await;
        all[0].publish("orders", ["first"]).await;
        assert_eq!(consumer.take(1).await, ["first"]);

        all.iter().for_each(Server::cut_from_store);
        wait(20 * SECOND).await;
        for node in &all {
            node.publish("orders", ["m"]).await;
            assert_eq!(consumer.take(1).await, ["m"]);
            // The role has a grant on all of `public/default`.
            let refusal = node.pulsar().producer("other", Default::default()).await.err().unwrap();
            assert!(format!("{refusal:?}").contains("not authorized"), "{refusal:?}");
        }
        all.iter().for_each(Server::resume);
        wait(20 * SECOND).await;
    });
}
