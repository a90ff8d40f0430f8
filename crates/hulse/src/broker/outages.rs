//! What a broker does while it has no metadata session (`zookeeperSessionExpiredPolicy`).

use std::time::Duration;

use broker::api::Broker;
use hulse_config::SessionExpiredPolicy;
use ledger::Ledgers;
use metadata::{Remember, SessionState, SessionWatch};
use peers::Peers;
use thiserror::Error;
use tokio::time::{sleep, timeout};

const COPY: Remember = Remember { all: true, levels: usize::MAX, absence: false, changes: true };
pub(super) const COPY_WITH_ABSENCE: Remember = Remember { absence: true, ..COPY };

/// The metadata that clients need to find and use the topics that are loaded, the most urgent first.
pub(super) const REMEMBERED: &[(&str, Remember)] = &[
    ("/hulse/brokers", COPY),
    ("/loadbalance/brokers", Remember { changes: false, ..COPY }),
    ("/namespace", COPY),
    ("/admin/policies", COPY),
    (broker::ACL_PAGES, COPY),
    ("/admin/local-policies", COPY),
    ("/admin/resourcegroups", COPY),
    ("/admin/partitioned-topics", COPY_WITH_ABSENCE),
    ("/hulse/deletions-1", COPY),
    ("/kafka/topics", COPY),
    ("/kafka/group-configs", COPY_WITH_ABSENCE),
    (broker::api::subjects::SUBJECT_PAGES, COPY),
    ("/schema-subjects", COPY_WITH_ABSENCE),
    ("/amqp", Remember { all: false, ..COPY }),
    ("/topics", Remember { all: false, ..COPY_WITH_ABSENCE }),
    ("/schemas", Remember { all: false, ..COPY_WITH_ABSENCE }),
    // These levels have the topics, but not their cursors.
    ("/managed-ledgers", Remember { levels: 4, changes: false, ..COPY }),
];

/// How often a broker without a session looks for signs that the others have one, and how long it waits for each.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why the process shut itself down.
#[derive(Debug, Error)]
#[error("the metadata session has expired, and zookeeperSessionExpiredPolicy is `shutdown`; `reconnect` keeps serving")]
pub(super) struct SessionExpired;

/// Applies the policy, and returns when the process must stop.
pub(super) async fn follow(
    policy: SessionExpiredPolicy,
    mut session: SessionWatch,
    broker: &Broker,
    peers: Option<&Peers>,
    ledgers: &Ledgers,
) -> SessionExpired {
    if policy == SessionExpiredPolicy::Shutdown {
        let generation = session.current().generation;
        while session.current().state != SessionState::Lost && session.current().generation == generation {
            session.changed().await;
        }
        return SessionExpired;
    }
    broker.owners().keep_bundles_without_session();
    loop {
        while session.current().state == SessionState::Alive {
            session.changed().await;
        }
        let fenced_before = ledgers.fenced_writers();
        while session.current().state != SessionState::Alive {
            sleep(CHECK_INTERVAL).await;
            // Either sign shows that the store works for others. They take the bundles, and this broker's clients would
            // never learn of it.
            let is_alone = ledgers.fenced_writers() != fenced_before
                || match peers {
                    Some(peers) => timeout(CHECK_TIMEOUT, peers.is_unknown_to_others()).await == Ok(true),
                    None => false,
                };
            if is_alone {
                broker.owners().give_up_bundles_until_reconnected();
                session.changed().await;
            }
        }
    }
}
