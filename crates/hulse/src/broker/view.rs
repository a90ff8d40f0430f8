//! What a broker's [`View`] of the metadata holds, and how brokers announce their changes of it to each other.

use std::sync::Arc;
use std::time::Duration;

use metadata::{LEASE, Remember, Trust, Unannounced, View, WatchScope};
use peers::{CHANGES, PROOF, Peers};
use rate_limit::aligned_pause;
use runtime::TaskKind;
use runtime::clock::since_start;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// The pause between two looks at the kinds of brokers that the cluster has.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// The most writes that one call announces.
const WRITES_IN_A_ROUND: usize = 128;

/// The next round waits this long for the last one, which takes seconds if a broker does not answer.
const ROUND_PATIENCE: Duration = Duration::from_millis(20);

/// For outages only. Its reader keeps what it has read, so no request waits for the store.
const SPARE: Remember = Remember { all: true, levels: usize::MAX, absence: false, changes: true, trust: Trust::Never };
pub(super) const SPARE_WITH_ABSENCE: Remember = Remember { absence: true, ..SPARE };

const ANNOUNCED: Remember = Remember { trust: Trust::Announced, ..SPARE };
const ANNOUNCED_WITH_ABSENCE: Remember = Remember { absence: true, ..ANNOUNCED };

/// The subtrees in which a broker watches many paths. They leave out the ledgers and their repair.
pub(super) const WATCHED: WatchScope = WatchScope(&[
    "/admin",
    "/amqp",
    "/bookies",
    "/hulse",
    broker::ACL_PAGES,
    broker::api::DELETED_TENANTS,
    "/kafka",
    "/ledgers/available",
    peers::COOKIES,
    "/loadbalance",
    "/managed-ledgers",
    "/namespace",
    "/schema-subjects",
    "/schemas",
    "/topics",
]);

/// The metadata that clients need to find and use topics, the most urgent first.
pub(super) const SUBTREES: &[(&str, Remember)] = &[
    ("/hulse/brokers", SPARE),
    (broker::NODE_BROKERS, SPARE),
    (broker::ROSTER, Remember { all: false, ..SPARE_WITH_ABSENCE }),
    (peers::COOKIES, Remember { all: false, ..SPARE_WITH_ABSENCE }),
    ("/loadbalance/brokers", Remember { changes: false, ..SPARE }),
    // A client that is sent to a former owner looks its topic up again.
    ("/namespace", Remember { trust: Trust::Watched, ..SPARE }),
    ("/admin/policies", ANNOUNCED),
    // A check of a user's rights confirms that the user still exists, also during an outage.
    (authentication::USERS, ANNOUNCED),
    // This has a parsed copy, which reads the store.
    (broker::HOMES, Remember { all: false, ..ANNOUNCED }),
    (broker::ACL_PAGES, SPARE),
    ("/admin/local-policies", SPARE),
    ("/admin/resourcegroups", SPARE),
    ("/admin/partitioned-topics", ANNOUNCED_WITH_ABSENCE),
    ("/hulse/deletions-1", ANNOUNCED),
    ("/kafka/topics", ANNOUNCED),
    ("/kafka/group-configs", ANNOUNCED_WITH_ABSENCE),
    (broker::api::subjects::SUBJECT_PAGES, SPARE),
    ("/schema-subjects", SPARE_WITH_ABSENCE),
    ("/amqp", Remember { all: false, ..SPARE }),
    // These levels have the layouts, but not their controllers.
    ("/topics", Remember { all: false, levels: 3, ..ANNOUNCED_WITH_ABSENCE }),
    ("/schemas", Remember { all: false, ..ANNOUNCED_WITH_ABSENCE }),
    // These levels have the topics, but not their cursors.
    ("/managed-ledgers", Remember { levels: 4, changes: false, ..ANNOUNCED }),
];

/// Announces this broker's changes, and tells its view whether all others do the same. It never returns.
pub(super) async fn announce_changes(view: Arc<View>, peers: Peers) {
    let mut writes = view.writes_to_announce();
    let announce = async {
        let mut round = Vec::new();
        while writes.recv_many(&mut round, WRITES_IN_A_ROUND).await > 0 {
            let announcing = announce_round(peers.clone(), std::mem::take(&mut round));
            let _ = timeout(ROUND_PATIENCE, runtime::spawn(TaskKind::Job("announcing changes"), announcing)).await;
        }
    };
    let look = async {
        // After this time, the views of the others have this broker's registration.
        sleep(LEASE).await;
        loop {
            if let Ok(do_all_offer) = peers.do_all_offer(&[CHANGES, PROOF]).await {
                view.set_all_announce(do_all_offer && peers.is_registered());
            }
            sleep(aligned_pause(LOOK_INTERVAL, since_start())).await;
        }
    };
    tokio::join!(announce, look);
}

async fn announce_round(peers: Peers, writes: Vec<Unannounced>) {
    // The others refuse a broker that has withdrawn, and it serves no clients.
    if !peers.is_registered() {
        return;
    }
    let paths = Vec::from_iter(writes.iter().map(|write| &*write.path)).join("\0");
    let leases_end = Instant::now() + LEASE;
    // The first lease may pass while this broker catches up with the registry.
    match timeout_at(leases_end + LEASE, Box::pin(peers.announce(&CHANGES, paths.as_bytes()))).await {
        Ok(Ok(())) | Err(_) => {}
        Ok(Err(error)) => {
            tracing::debug!(%error, "cannot announce a change of the metadata");
            sleep_until(leases_end).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::backend::path::is_covered;

    use super::*;

    /// The lease says nothing about a watch outside the scope.
    #[test]
    fn the_view_is_watched_and_the_ledgers_are_not() {
        for (root, _) in SUBTREES {
            assert!(WATCHED.covers(root), "{root}");
        }
        for root in WATCHED.0 {
            assert_eq!(WATCHED.0.iter().filter(|other| is_covered(root, other)).count(), 1, "{root}");
        }
        for path in ["/ledgers/00/0000/L0001", "/ledgers/idgen", "/ledgers/underreplication/ledgers"] {
            assert!(!WATCHED.covers(path), "{path}");
        }
    }
}
