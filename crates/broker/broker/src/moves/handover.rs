//! Hands a bundle (a hash range of a namespace's topics) over to another broker, so that its clients pause only for the
//! time that it takes to close and open its topics.
//!
//! 1. The owner announces the destination in the metadata store. From then on, any broker that finds the bundle without
//!    an owner sends it there.
//! 2. It sends the destination a lookup, which shows that the destination is serving and lets it load the policies
//!    and allocate the ids of the next ledgers.
//! 3. It closes the topics and releases the bundle. Producers and consumers are not told yet.
//! 4. It sends the lookup again, upon which the destination acquires the bundle.
//! 5. It closes the producers and consumers with the address of the new owner; see `moves`.
//!
//! The destination only answers lookups, so it may be a Pulsar broker.

use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, Bundle, WebAddress};
use pulsar_proto::{Domain, NamespaceName, TopicName};
use runtime::TaskKind;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use topics::MovingTopics;

use super::BundleMoves;
use crate::lifecycle::Stage;
use crate::owners::{BrokerChoice, not_ready};

/// Attempts to move a bundle that a Pulsar broker, or a request that was already under way, has placed elsewhere.
const MAX_MOVES: usize = 3;

/// A Pulsar broker may still have the previous owner in its cache, so it is asked again after each of these pauses.
const TAKE_DELAYS_MS: [u64; 7] = [0, 5, 10, 20, 50, 200, 1000];

/// The number of bundles that a stopping or draining broker hands over at a time. More would only lengthen the pause of each.
const CONCURRENT_HANDOVERS: usize = 4;

/// The number of names that are tried to find one in a bundle without topics.
const MAX_NAMES: u32 = 100_000;

impl BundleMoves {
    /// Hands a bundle over to the broker with the id `to`, which owns it on return.
    ///
    /// # Errors
    /// Like [`Self::unload_bundle`]; `PreconditionFailed` if `to` is not running or is not allowed to own the bundle;
    /// `ServiceNotReady` if it does not answer, in which case the bundle usually stays where it is.
    pub async fn move_bundle(
        self: &Arc<Self>,
        namespace: &NamespaceName,
        range: &str,
        to: &str,
    ) -> Result<(), BrokerError> {
        let bundle = self.owners.own_bundle(namespace, range).await?;
        let brokers = self.load_manager.read_addresses().await?;
        let running: Vec<&str> = brokers.keys().map(String::as_str).collect();
        let allowed = self.placement.isolation().await?.allowed(namespace.as_str(), &running);
        if !allowed.contains(&to) {
            let message = format!("`{to}` is not one of the brokers that can take {bundle}: {}", allowed.join(", "));
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        for _ in 0..MAX_MOVES {
            let (moves, bundle, destination) = (self.clone(), bundle.clone(), brokers[to].clone());
            let (reply, has_arrived) = oneshot::channel();
            // This runs in its own task, because the caller may be cancelled half-way.
            self.shards.spawn(TaskKind::Job("bundle handover"), move || async move {
                drop(reply.send(moves.hand_over(&bundle, &destination).await))
            });
            if has_arrived.await.unwrap_or_else(|_| Err(BrokerError::stopping()))? {
                return Ok(());
            }
            // If a third broker has the bundle, the caller is redirected there.
            self.owners.own_bundle(namespace, range).await?;
        }
        Err(not_ready(format!("{bundle} was unloaded, but `{to}` has not taken it")))
    }

    /// Performs one handover, and returns whether `to` owns the bundle afterwards. Must not be cancelled while the
    /// broker keeps running.
    async fn hand_over(&self, bundle: &Bundle, to: &WebAddress) -> Result<bool, BrokerError> {
        let ownership = &self.ownership;
        let open = self.load_manager.open_topics_of(bundle).await;
        // A namespace may store far more topics than are open, so it is listed only as a last resort.
        let topic = match open.iter().map(|it| &it.topic).filter(|it| it.domain() == Domain::Persistent).min() {
            Some(topic) => topic.clone(),
            None => self.name_in(bundle).await?,
        };
        let take = async || match self.owners.is_own_address(to) {
            true => self.owners.resolve_owner(&topic, BrokerChoice::ThisBroker).await.map(drop),
            false => self.owners.ask_to_take_bundle(to, &topic).await,
        };
        debug_assert!(bundle.covers(&topic), "the lookup of {topic} would not move {bundle}");
        ownership.begin_handover(bundle, to, open.len()).await?;
        let moved = async {
            take().await?;
            let mut clients_wait = Some(self.begin_move(MovingTopics::HandedOver(bundle.clone())));
            ownership.unload(bundle).await;
            for delay_ms in TAKE_DELAYS_MS {
                if delay_ms > 0 {
                    sleep(Duration::from_millis(delay_ms)).await;
                }
                take().await?;
                // The clients' connections look the owner up themselves, so they need not wait for the check below.
                drop(clients_wait.take());
                if let Some(owner) = self.tenancy.address_of_owner(bundle).await? {
                    return Ok(owner.url == to.url && (!owner.url.is_empty() || owner.url_tls == to.url_tls));
                }
            }
            Ok(false)
        };
        let moved = moved.await;
        ownership.end_transfer(bundle).await;
        if matches!(moved, Ok(true)) {
            tracing::info!(%bundle, to = to.url_tls.as_ref().unwrap_or(&to.url), "bundle handed over");
        }
        moved
    }

    /// Returns a topic name whose lookup makes a broker acquire the bundle. An existing topic is preferred, because
    /// Pulsar looks up no other unless topics are created automatically.
    async fn name_in(&self, bundle: &Bundle) -> Result<TopicName, BrokerError> {
        let invalid = |error: String| BrokerError::new(BrokerErrorKind::InvalidArgument, error);
        let namespace = NamespaceName::parse(bundle.namespace()).map_err(|error| invalid(error.to_string()))?;
        let existing = self.catalog.all_topics(&namespace).await?.into_iter();
        let invented =
            (0..MAX_NAMES).filter_map(|n| TopicName::of(Domain::Persistent, &namespace, &n.to_string()).ok());
        existing.chain(invented).find(|topic| bundle.covers(topic)).ok_or_else(|| {
            invalid(format!("{bundle} has no topics and is too narrow to be moved: unload it without a destination"))
        })
    }

    /// Enters [`Stage::Leaving`] and hands the bundles over, for at most half of the shutdown timeout.
    /// Bundles that no other broker takes stay here, and are released when their topics are closed. Returns
    /// whether this call has left all topics to other brokers.
    pub(crate) async fn leave_cluster(self: &Arc<Self>) -> bool {
        if !self.registration.lifecycle.advance(Stage::Leaving) || self.config.initializes_cluster {
            return false;
        }
        let leave = async {
            self.registration.announce_leaving().await;
            self.give_all_away(CONCURRENT_HANDOVERS).await;
            self.movable_bundles().is_empty()
                && self.load_manager.other_brokers().await.is_ok_and(|all| !all.is_empty())
        };
        // Without the metadata store, no other broker can take anything.
        let mut session = self.ownership.session();
        let is_cut_off = async {
            while session.current().state == metadata::SessionState::Alive {
                session.changed().await;
            }
        };
        // Either branch may be dropped half-way: closing the session removes what an unfinished handover leaves.
        runtime::select! {
            result = timeout(self.settings.current().shutdown_timeout / 2, leave) => result.unwrap_or_else(|_| {
                tracing::warn!("not all bundles were handed over in time; their clients look for the next owners themselves");
                false
            }),
            () = is_cut_off => false,
        }
    }

    /// Hands all bundles over to the brokers that the load balancer chooses, and returns those that are here afterwards.
    /// This broker stays in the cluster, so it can be given bundles again.
    ///
    /// # Errors
    /// `PreconditionFailed` if no other broker is running.
    pub async fn drain(self: &Arc<Self>) -> Result<Vec<String>, BrokerError> {
        if self.load_manager.other_brokers().await?.is_empty() {
            let message = "no other broker is running that could take the bundles: start one first";
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        let (moves, (reply, done)) = (self.clone(), oneshot::channel());
        // This runs in its own task, because the caller may be cancelled half-way.
        self.shards.spawn(TaskKind::Job("draining the broker"), move || async move {
            moves.give_all_away(CONCURRENT_HANDOVERS).await;
            let _ = reply.send(());
        });
        done.await.map_err(|_| BrokerError::stopping())?;
        Ok(self.movable_bundles().iter().map(ToString::to_string).collect())
    }

    /// Returns the bundles of this broker, except that of its health check.
    pub(super) fn movable_bundles(&self) -> Vec<Bundle> {
        let mut bundles = self.ownership.bundles();
        bundles
            .retain(|bundle| !NamespaceName::parse(bundle.namespace()).is_ok_and(|it| self.catalog.is_heartbeat(&it)));
        bundles
    }

    pub(super) async fn give_all_away(self: &Arc<Self>, at_a_time: usize) {
        let mut running = JoinSet::new();
        for bundle in self.movable_bundles() {
            if running.len() == at_a_time {
                running.join_next().await;
            }
            let moves = self.clone();
            runtime::spawn_in(
                &mut running,
                TaskKind::Job("bundle handover"),
                async move { moves.give_away(&bundle).await },
            );
        }
        running.join_all().await;
    }

    async fn give_away(&self, bundle: &Bundle) {
        let mut offered = Vec::new();
        while matches!(self.ownership.local_ownership(bundle), Ok(Some(_)))
            && let Ok(Some(to)) = self.owners.next_successor(bundle, &mut offered).await
        {
            match self.hand_over(bundle, &to).await {
                Ok(_) => {}
                // No name leads to the bundle, so it has no client to send anywhere.
                Err(error) if error.kind == BrokerErrorKind::InvalidArgument => self.ownership.unload(bundle).await,
                Err(error) => tracing::info!(%bundle, to = to.url, %error, "cannot hand the bundle over"),
            }
        }
    }
}
