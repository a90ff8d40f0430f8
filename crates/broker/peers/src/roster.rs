//! The *roster* is the stored list of the brokers that may be giving each other proofs without the store.
//!
//! A registration ends with its session, so a broker that starts cannot tell from the registry whether others are still running.
//! Three rules keep them from going on without its changes:
//!
//! 1. Each broker asks all that are on the roster.
//! 2. Only a broker that is on the roster changes it, and it adds only brokers that it asks. Anyone may begin an empty one.
//! 3. A broker confirms a change only if it finds itself on the roster afterwards.
//!
//! The node has one broker id on each line.

use std::collections::BTreeSet;
use std::time::Duration;

use broker::{NODE_BROKERS, ROSTER};
use cluster_version::HULSE_BROKERS;
use futures_util::stream;
use metadata::{Expected, MetadataError, Node};
use runtime::BackgroundJob;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::info;

use crate::registry::{COOKIES, Changed, Listing};
use crate::{AnnounceError, Peers, Service};

/// How long a change waits for its broker to be added.
const PATIENCE: Duration = Duration::from_secs(10);

/// How long a stopping broker tries to leave.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// How a broker keeps the roster.
#[derive(Clone, Copy)]
pub struct RosterRules {
    /// The brokers that offer this service belong on the roster.
    pub service: &'static Service,
    /// If this is false, the operator vouches that the brokers on the roster that are not registered have ended.
    pub awaits_former_brokers: bool,
}

/// The roster as it was read.
#[derive(Clone)]
pub(crate) struct Roster {
    pub(crate) brokers: BTreeSet<String>,
    expected: Expected,
}

impl Roster {
    pub(crate) fn of(node: Option<Node>) -> Roster {
        let text = node.as_ref().map(|node| String::from_utf8_lossy(&node.value)).unwrap_or_default();
        Roster { brokers: text.lines().map(str::to_owned).collect(), expected: Expected::unchanged(node.as_ref()) }
    }

    fn refusal(&self) -> AnnounceError {
        AnnounceError::NotOnRoster { brokers: Vec::from_iter(self.brokers.iter().map(String::as_str)).join(", ") }
    }
}

impl Peers {
    /// Keeps the roster up to date while this broker is on it. It returns when the store is closed.
    pub async fn keep_roster(&self, rules: RosterRules) {
        *self.0.roster_rules.lock() = Some(rules);
        self.0.registry.watch_roster();
        let store = self.0.registry.store();
        let causes = stream::select_all(
            [ROSTER, HULSE_BROKERS, NODE_BROKERS, COOKIES].map(|path| store.watch(path).into_stream()),
        );
        BackgroundJob::new("update the roster of brokers").run(causes, || self.update_roster(None)).await;
    }

    /// Call this when the registration has been withdrawn. A broker that stays on the roster is removed by the others.
    pub async fn leave_roster(&self) {
        let Some(rules) = self.0.roster_rules.lock().take() else { return };
        self.0.registry.mirror.note_everything();
        let _ = timeout(LEAVE_TIMEOUT, self.update_roster(Some(rules))).await;
    }

    /// Returns when the store has this broker on the roster. Call it between storing a change and confirming it.
    pub async fn until_on_roster(&self) -> Result<(), AnnounceError> {
        let (store, deadline) = (self.0.registry.store(), Instant::now() + PATIENCE);
        let mut changes = store.watch(ROSTER);
        loop {
            let roster = Roster::of(timeout(PATIENCE, store.get(ROSTER)).await.map_err(|_| silent_store())??);
            if roster.brokers.contains(self.0.registry.own_id()) {
                return Ok(());
            }
            if !matches!(timeout_at(deadline, changes.next()).await, Ok(Some(_))) {
                return Err(roster.refusal());
            }
        }
    }

    /// Whether this broker was on the roster when it last read that. It does not wait for the store.
    pub fn was_on_roster(&self) -> bool {
        let registry = &self.0.registry;
        registry.last_listing().is_some_and(|listing| listing.roster.brokers.contains(registry.own_id()))
    }

    /// Whether a broker that starts now would not wait for this one.
    pub(crate) fn lacks_roster(&self, listing: &Listing) -> bool {
        listing.roster.brokers.is_empty() && self.0.roster_rules.lock().is_some()
    }

    /// `leaving` has the rules of a broker that stops.
    async fn update_roster(&self, leaving: Option<RosterRules>) -> Result<(), AnnounceError> {
        let (registry, own) = (&self.0.registry, self.0.registry.own_id());
        loop {
            registry.listing().await?;
            // Without a reading, this broker goes on asking those that it adds until the store has answered.
            let _turn = registry.mirror.turn().await;
            let rules = leaving.or(*self.0.roster_rules.lock());
            let Some((rules, listing)) = rules.zip(registry.last_listing()) else { return Ok(()) };
            let stored = &listing.roster.brokers;
            if !stored.contains(own) {
                if leaving.is_some() || !listing.is_registered {
                    return Ok(());
                }
                if !stored.is_empty() && rules.awaits_former_brokers {
                    return Err(listing.roster.refusal());
                }
            }
            let offering = listing.members.iter().filter(|member| member.offer(rules.service).is_some());
            let mut others = BTreeSet::from_iter(offering.map(|member| member.id.clone()));
            if next_roster(&listing, others.clone(), own, leaving.is_some()) == *stored {
                return Ok(());
            }
            // A request that hangs would keep the questions of others from being answered.
            if self.0.proof.is_store_silent() {
                return Err(silent_store().into());
            }
            // After an outage, the listing still has the registrations that have ended. Such a broker may stay, but not return.
            let registered = registry.store().children(HULSE_BROKERS).await?;
            others.retain(|id| registered.contains(id) || leaving.is_none() && stored.contains(id));
            let next = next_roster(&listing, others, own, leaving.is_some());
            if next == *stored {
                return Ok(());
            }
            if !stored.is_empty() && !stored.contains(own) {
                info!(brokers = ?stored, "replacing the roster without waiting for the brokers on it");
            }
            let value = Vec::from_iter(next).join("\n");
            let written = registry.store().put(ROSTER, value.into(), listing.roster.expected).await;
            registry.mirror.note(Changed::Roster);
            match written {
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                written => return Ok(written.map(drop)?),
            }
        }
    }
}

/// A node that has crashed stays on the roster while others run, so that it needs none of them when it returns.
fn next_roster(listing: &Listing, others: BTreeSet<String>, own: &str, is_leaving: bool) -> BTreeSet<String> {
    let mut next = others;
    if !is_leaving {
        next.insert(own.to_owned());
    }
    if !next.is_empty() {
        let other_nodes = listing.of_nodes.iter().filter(|id| *id != own);
        next.extend(other_nodes.filter(|id| listing.roster.brokers.contains(*id)).cloned());
    }
    next
}

fn silent_store() -> MetadataError {
    MetadataError::Unreachable { reason: "it does not answer".into() }
}

#[cfg(test)]
mod tests {
    use metadata::{MemoryStore, MetadataStore as _};

    use super::*;

    #[tokio::test]
    async fn the_golden_roster_is_read() {
        let store = MemoryStore::new();
        store.put("/hulse/roster-1", "a:8080\nb:8080".into(), Expected::Absent).await.unwrap();
        assert_eq!(Vec::from_iter(Roster::of(store.get(ROSTER).await.unwrap()).brokers), ["a:8080", "b:8080"]);
    }
}
