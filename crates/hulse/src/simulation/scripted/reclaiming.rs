//! What is reclaimed, and when: retention and TTL, also of topics that nobody opens.

use crate::simulation::script::*;

const SMALL_LEDGERS: &str = "managedLedgerMaxEntriesPerLedger=5 managedLedgerMinLedgerRolloverTimeMinutes=0";

async fn discarded(server: &Server, unit: &str, reason: &str) -> u64 {
    server.metric(&format!("hulse_discarded_{unit}_total"), &[&format!("reason=\"{reason}\"")]).await as u64
}

#[test]
fn what_is_discarded_is_counted_by_its_reason() {
    script(async || {
        let server = standalone(SMALL_LEDGERS).await;
        server.post("namespaces/public/default/messageTTL", 60).await;
        for name in ["expiring", "skipped", "deleted"] {
            server.subscribe("t", name).await.close().await;
        }
        server.publish("t", numbers(0..10)).await;
        server.publish("idle", numbers(0..1)).await;
        server.post(&topic("t/subscription/skipped/skip/3"), ()).await;
        server.delete(&topic("t/subscription/deleted")).await;
        wait(6 * MINUTE).await;
        for (unit, reason, expected) in [
            ("entries", "requested", 3 + 10),
            ("subscriptions", "requested", 1),
            ("entries", "ttl", 10 + 7),
            ("entries", "retention", 10),
            ("topics", "inactive_topic", 1),
            ("entries", "inactive_topic", 1),
            ("entries", "backlog_quota", 0),
        ] {
            assert_eq!(discarded(&server, unit, reason).await, expected, "{unit} for {reason}");
        }
        assert!(discarded(&server, "bytes", "retention").await > 0);
    });
}

#[test]
fn a_hold_suspends_the_ttl_and_no_request() {
    script(async || {
        let server = standalone("ttlDurationDefaultInSeconds=60").await;
        server.subscribe("t", "s").await.close().await;
        server.put(&topic("t/subscription/hulse-restored"), ()).await;
        server.publish("t", numbers(0..3)).await;
        wait(6 * MINUTE).await;
        server.post(&topic("t/subscription/s/skip/1"), ()).await;
        assert_eq!(
            [discarded(&server, "entries", "ttl").await, discarded(&server, "entries", "requested").await],
            [0, 1]
        );
        server.delete(&topic("t/subscription/hulse-restored")).await;
        until_equal(async || discarded(&server, "entries", "ttl").await, 2).await;
    });
}
