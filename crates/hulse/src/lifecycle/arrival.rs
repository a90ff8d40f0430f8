//! Finds out when the running brokers reach a process that has just started. Their resolvers may give its previous
//! address for some time, and a rollout that went on meanwhile would leave them without a quorum.
//!
//! The new process asks a few brokers, its *witnesses*, with one ephemeral node each. A witness connects with the clients
//! that it uses for its work, and then deletes its node. Starting brokers are witnesses too, so processes that start
//! together do not wait for each other's readiness.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::BookieId;
use bytes::Bytes;
use cluster_version::HULSE_BROKERS;
use futures_util::future::try_join_all;
use ledger::directory::RegisteredBookies;
use metadata::{CreateMode, Expected, MetadataError, MetadataStore};
use peers::Peers;
use runtime::{BackgroundJob, Next, random};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use tracing::warn;

use super::SERVICE;
use crate::process::AnyError;
use crate::questions::answer_each;

/// Has an [`Arrival`] as JSON in `<witness>@<random>`. The node `@<random>` lasts as long as the session of those, which
/// tells their deletion by a witness from their expiry.
const ARRIVALS: &str = "/hulse/arrivals-1";

/// The limit keeps the cost of a start independent of the cluster's size.
const MAX_WITNESSES: usize = 5;

/// After this long, one confirmation is enough, because the fault is then that of the other witnesses. Kubernetes caches
/// names for 30 seconds.
const PATIENCE: Duration = Duration::from_secs(60);

/// A witness checks this often whether it is still asked.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The ids of the servers in a process that has registered them.
#[derive(Serialize, Deserialize)]
pub(crate) struct Arrival {
    pub(crate) broker: Option<String>,
    pub(crate) bookie: Option<String>,
}

/// The side of a running broker.
pub(crate) struct Witness {
    pub(crate) id: String,
    pub(crate) store: Arc<dyn MetadataStore>,
    pub(crate) peers: Peers,
    pub(crate) bookies: Arc<RegisteredBookies>,
}

impl Arrival {
    /// Returns when the witnesses have reached this process, and at once if there are none.
    pub(crate) async fn until_confirmed(&self, store: &dyn MetadataStore) {
        let began = Instant::now();
        let ask = || async {
            let suffix = format!("@{}", random::uuid());
            let asked = self.ask(store, &suffix, began).await;
            for witness in names_with(store, &suffix).await.unwrap_or_default() {
                // A node that is left disappears with the session.
                let _ = store.delete(&format!("{ARRIVALS}/{witness}{suffix}"), Expected::Any).await;
            }
            asked.map(|is_confirmed| if is_confirmed { Next::Never } else { Next::OnCause })
        };
        BackgroundJob::new("ask the brokers whether they reach this server").every(RETRY_DELAY, ask).await;
    }

    /// Returns false if the question must be repeated, because the session or all witnesses have gone.
    async fn ask(&self, store: &dyn MetadataStore, suffix: &str, began: Instant) -> Result<bool, MetadataError> {
        let witnesses = self.choose_witnesses(store).await?;
        if witnesses.is_empty() {
            return Ok(true);
        }
        let value = Bytes::from(serde_json::to_vec(self).expect("a struct of strings encodes"));
        let paths = Vec::from_iter(witnesses.iter().map(|witness| format!("{ARRIVALS}/{witness}{suffix}")));
        store.create(&format!("{ARRIVALS}/{suffix}"), Bytes::new(), CreateMode::Ephemeral).await?;
        try_join_all(paths.iter().map(|path| store.create(path, value.clone(), CreateMode::Ephemeral))).await?;
        let mut changes = store.watch(ARRIVALS);
        let mut has_warned = false;
        loop {
            let mut awaited = names_with(store, suffix).await?;
            if !awaited.remove("") {
                return Ok(false);
            }
            let is_confirmed = awaited.len() < witnesses.len();
            // Fast failover deletes the other registration also of a live broker that this one does not reach.
            let running = store.children(HULSE_BROKERS).await?;
            awaited.retain(|witness| running.contains(witness));
            let is_late = began.elapsed() >= PATIENCE;
            if is_late && !awaited.is_empty() && !std::mem::replace(&mut has_warned, true) {
                warn!(
                    brokers = ?awaited,
                    "these brokers do not reach this server; check advertisedAddress, DNS, the firewall and the keys for TLS"
                );
            }
            if awaited.is_empty() || is_confirmed && is_late {
                return Ok(is_confirmed);
            }
            let confirmation = async {
                while changes.next().await.is_some_and(|event| event.path().is_some_and(|it| !it.ends_with(suffix))) {}
            };
            // A timeout and a change lead to the same check.
            let _ = timeout(RETRY_DELAY, confirmation).await;
        }
    }

    async fn choose_witnesses(&self, store: &dyn MetadataStore) -> Result<Vec<String>, MetadataError> {
        let mut brokers = store.children(HULSE_BROKERS).await?;
        brokers.retain(|id| Some(id) != self.broker.as_ref());
        brokers.sort_by_cached_key(|_| random::value::<u32>());
        let mut chosen = Vec::new();
        for id in brokers {
            if chosen.len() < MAX_WITNESSES && peers::is_offering(store, &id, &SERVICE).await? {
                chosen.push(id);
            }
        }
        Ok(chosen)
    }
}

/// Returns the witnesses that have a node with this suffix.
async fn names_with(store: &dyn MetadataStore, suffix: &str) -> Result<BTreeSet<String>, MetadataError> {
    Ok(store.children(ARRIVALS).await?.iter().filter_map(|name| name.strip_suffix(suffix)).map(str::to_owned).collect())
}

impl Witness {
    /// Runs until the store is closed.
    pub(crate) async fn run(self) {
        let own = Arc::new(self);
        let confirm = |name| own.clone().confirm(format!("{ARRIVALS}/{name}"));
        answer_each(&*own.store, ARRIVALS, &format!("{}@", own.id), confirm).await;
    }

    /// Returns when the node is gone.
    async fn confirm(self: Arc<Self>, path: String) {
        let confirm = || async { self.try_confirm(&path).await.map(|_| Next::Never) };
        BackgroundJob::new("reach a server that has started").every(RETRY_DELAY, confirm).await;
    }

    async fn try_confirm(&self, path: &str) -> Result<(), AnyError> {
        let Some(node) = self.store.get(path).await? else { return Ok(()) };
        let Arrival { broker, bookie } = serde_json::from_slice(&node.value)?;
        if let Some(id) = broker {
            let members = self.peers.members().await?;
            let member =
                members.iter().find(|member| member.id == id).ok_or_else(|| format!("{id} is not registered"))?;
            self.peers.open(&SERVICE, &member.as_owner(), &[]).await?;
        }
        if let Some(id) = bookie.map(BookieId) {
            let reaching = timeout(ATTEMPT_TIMEOUT, self.bookies.until_responsive(&id));
            reaching.await.map_err(|_| format!("the bookie {id} does not answer"))?;
            // They were those of its previous address.
            self.bookies.forget_failures(&id);
        }
        Ok(self.store.delete(path, Expected::Any).await?)
    }
}

#[cfg(test)]
mod tests {
    /// Servers of different releases exchange this.
    #[test]
    fn golden_arrival() {
        let golden = r#"{"broker":null,"bookie":"a:3181"}"#;
        assert_eq!(serde_json::to_string(&serde_json::from_str::<super::Arrival>(golden).unwrap()).unwrap(), golden);
    }
}
