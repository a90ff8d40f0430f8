//! Finalizing an upgrade. Only this release can be simulated, so a cluster of 0.6.0 is one whose version is deleted.

use metadata::Expected;

use crate::simulation::script::*;

const VERSION: &str = "hulse/cluster-version";
const NOT_FINALIZED: &str = "hulse_upgrade_not_finalized";

#[test]
#[ignore = "long"]
fn the_reference_deployment_loses_nothing_in_restarts_and_in_finalizing() {
    script(async || {
        let reference = reference("").await;
        let [first, .., last] = &reference.nodes;
        assert_eq!(first.get(VERSION).await["version"], "0.9");
        // The nodes notice this at their next start.
        first.store().delete(cluster_version::NODE, Expected::Any).await.unwrap();
        let steps = async {
            wait(5 * SECOND).await;
            announce_fault(warnings::ABSENT_NODE);
            for node in &reference.nodes {
                node.stop().await;
                node.start().await;
                wait(5 * SECOND).await;
                assert_eq!(node.metric(NOT_FINALIZED, &[r#"cluster_version="0.6""#]).await, 1.0);
            }
            assert_eq!(last.get("alerts").await["alerts"]["HulseUpgradeNotFinalized"]["count"], 1);

            // A stopped node that has run this release holds nothing up.
            last.cut_power();
            wait(10 * SECOND).await;
            assert_eq!(first.call("POST", VERSION, ()).await.0, 200);
            last.start().await;
            wait(5 * SECOND).await;
        };
        reference.under_load(steps).await;
        for node in &reference.nodes {
            assert_eq!(node.metric(NOT_FINALIZED, &[r#"cluster_version="0.9""#]).await, 0.0);
        }
        assert!(last.get("alerts").await["alerts"]["HulseUpgradeNotFinalized"].is_null());
    });
}
