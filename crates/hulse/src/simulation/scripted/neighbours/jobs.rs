//! Jobs whose reads hang give way to those of other tenants.

use super::*;

const TIERED: &str = "managedLedgerOffloadDriver=S3 managedLedgerOffloadBucket=b \
    managedLedgerOffloadServiceEndpoint=http://never-dialled.invalid numIOThreads=1";

#[test]
fn a_compaction_does_not_wait_for_those_of_other_tenants_that_hang_in_tiered_storage() {
    script(async || {
        announce("a read has hung while another tenant waited");
        let server = standalone(TIERED).await;
        let path = |tenant: &str, page: &str| format!("persistent/{tenant}/ns/t/{page}");
        let status = async |tenant: &str| server.get(&path(tenant, "compaction")).await["status"].clone();
        for name in ["a", "b", "c", "quiet"] {
            let tenant = Tenant::create(&server, name, Pulsar).await;
            server.publish(&tenant.topic(), ["old"]).await;
            if name != "quiet" {
                server.put(&tenant.policy("offloadDeletionLagMs"), 0).await;
                server.put(&path(name, "unload"), ()).await;
                server.publish(&tenant.topic(), ["new"]).await;
                server.put(&path(name, "offload"), json!({"ledgerId": i64::MAX, "entryId": 0})).await;
                until_equal(async || server.get(&path(name, "offload")).await["status"].clone(), "SUCCESS").await;
                assert_eq!(server.call("POST", &path(name, "trim"), ()).await.0, 200);
                wait(SECOND).await;
            }
        }
        server.crash().await;
        server.set_object_store_hanging(true);
        for name in ["a", "b", "c"] {
            server.put(&path(name, "compaction"), ()).await;
        }
        wait(SECOND).await;
        let began = Instant::now();
        server.put(&path("quiet", "compaction"), ()).await;
        until_equal(async || status("quiet").await, "SUCCESS").await;
        assert!((5 * SECOND..12 * SECOND).contains(&began.elapsed()), "{:?}", began.elapsed());
        assert_eq!(status("a").await, "ERROR");

        server.set_object_store_hanging(false);
        server.put(&path("a", "compaction"), ()).await;
        for name in ["a", "c"] {
            until_equal(async || status(name).await, "SUCCESS").await;
        }
    });
}
