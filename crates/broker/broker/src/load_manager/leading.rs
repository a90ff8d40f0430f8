//! The leader's work: it follows the load reports, runs the shedding rounds, and has the owners carry them out.

use std::collections::BTreeSet;
use std::sync::Arc;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, Bundle, SplitAlgorithm};
use leader_election::{Election, Role};
use load_balancer::{Action, Decision};
use pulsar_proto::NamespaceName;
use runtime::BackgroundJob;
use tenancy::Tenancy;
use tokio::time::{Instant, timeout};

use super::LoadManager;
use crate::catalog::Catalog;
use crate::dynamic_settings::Settings;
use crate::moves::{BundleMoves, SplitPoint};
use crate::owners::Owners;
use crate::parts::Resources;
use crate::peer_client::PeerClient;
use crate::placement::Placement;

/// After a split, the next round waits only for this many report intervals, by when the parts have been measured.
const REPORTS_AFTER_SPLIT: u32 = 4;

/// Carries out the moves and splits that the load manager plans while this broker is the leader.
pub struct Rebalancer {
    config: Arc<BrokerConfig>,
    settings: Arc<Settings>,
    tenancy: Arc<Tenancy>,
    peers: Arc<PeerClient>,
    catalog: Arc<Catalog>,
    placement: Arc<Placement>,
    load_manager: Arc<LoadManager>,
    owners: Arc<Owners>,
    bundle_moves: Arc<BundleMoves>,
}

impl Rebalancer {
    pub(crate) fn new(
        resources: &Resources,
        catalog: &Arc<Catalog>,
        placement: &Arc<Placement>,
        load_manager: &Arc<LoadManager>,
        owners: &Arc<Owners>,
        bundle_moves: &Arc<BundleMoves>,
    ) -> Arc<Self> {
        Arc::new(Self {
            config: resources.config.clone(),
            settings: resources.settings.clone(),
            tenancy: resources.tenancy.clone(),
            peers: resources.peers.clone(),
            catalog: catalog.clone(),
            placement: placement.clone(),
            load_manager: load_manager.clone(),
            owners: owners.clone(),
            bundle_moves: bundle_moves.clone(),
        })
    }

    pub(super) async fn lead_when_elected(&self, election: &Election) {
        let mut roles = election.roles();
        while roles.wait_for(|role| *role == Role::Leader).await.is_ok() {
            tracing::info!("this broker is now the leader, which places, moves and splits bundles");
            self.lead().await;
            self.load_manager.view().balancer.lock().forget_history();
            tracing::info!("this broker is no longer the leader");
        }
    }

    /// Returns when this broker is no longer the leader. A move that has begun is completed first.
    async fn lead(&self) {
        let (mut last_round, mut has_split) = (Instant::now(), false);
        let mut job = BackgroundJob::new("balance the load");
        while self.load_manager.role() == Role::Leader {
            let settings = self.settings.current();
            let config = &settings.load_balancing;
            let mut interval = config.shedding.interval;
            if has_split {
                interval = interval.min(REPORTS_AFTER_SPLIT * config.reporting.min_interval);
            }
            let step = async {
                let view = self.load_manager.read_reports().await?;
                view.balancer.lock().sample(view.now());
                if last_round.elapsed() >= interval {
                    has_split = self.run_round().await?;
                    last_round = Instant::now();
                }
                Ok::<(), BrokerError>(())
            };
            job.record(if config.is_enabled { step.await } else { Ok(()) });
            job.wait(config.reporting.min_interval).await;
        }
    }

    /// Plans a shedding round and carries it out, one decision after the other. Returns whether a bundle was split.
    async fn run_round(&self) -> Result<bool, BrokerError> {
        let (rules, view, settings) =
            (self.load_manager.balancing_rules().await?, self.load_manager.view(), self.settings.current());
        let plan = view.balancer.lock().plan(&rules, &settings.load_balancing, view.now());
        tracing::debug!(decisions = plan.decisions.len(), remarks = ?plan.remarks, "shedding round planned");
        let (mut has_split, mut failed, mut relieved) = (false, BTreeSet::new(), BTreeSet::new());
        for decision in &plan.decisions {
            let Decision { bundle, owner, action, .. } = decision;
            let to = if let Action::Move { to } = action { Some(to) } else { None };
            // Each further attempt with a broker that does not answer would cost a whole timeout.
            let is_skipped = self.load_manager.role() != Role::Leader
                || failed.contains(owner)
                || to.is_some_and(|to| failed.contains(to));
            if is_skipped {
                view.balancer.lock().move_skipped(bundle);
                continue;
            }
            let limit = settings.load_balancing.shedding.timeout;
            let late = |_| Err(failure(format!("it took more than {limit:?} (namespaceBundleUnloadingTimeoutMs)")));
            let result = timeout(limit, self.carry_out(decision)).await.unwrap_or_else(late);
            match (&result, to) {
                (Ok(()), Some(_)) => _ = relieved.insert(owner),
                (Ok(()), None) => has_split = true,
                (Err(_), Some(to)) => {
                    view.balancer.lock().move_failed(bundle, to, view.now());
                    failed.extend([owner, to]);
                }
                (Err(_), None) => _ = failed.insert(owner),
            }
            view.journal.lock().record(decision, result);
        }
        view.journal.lock().relieved_brokers += relieved.len() as u64;
        Ok(has_split)
    }

    async fn carry_out(&self, decision: &Decision) -> Result<(), BrokerError> {
        let invalid = || failure("the name of the bundle is invalid".to_owned());
        let bundle = Bundle::parse(&decision.bundle).ok_or_else(invalid)?;
        let namespace = NamespaceName::parse(bundle.namespace()).map_err(|_| invalid())?;
        let (view, range) = (self.load_manager.view(), bundle.range());
        let owner = view.address_of(&decision.owner).ok_or_else(|| failure("its owner has stopped".to_owned()))?;
        if self.tenancy.address_of_owner(&bundle).await?.as_ref() != Some(&owner) {
            return Err(failure("its owner has changed since the last report".to_owned()));
        }
        let is_here = decision.owner == self.config.broker_id;
        match &decision.action {
            Action::Move { to } => {
                // The booking of the plan may have run out during the earlier moves.
                view.balancer.lock().book(&decision.bundle, to, view.now());
                match self.unload_to(&namespace, &range, to).await {
                    Err(error) if error.redirect_to.is_some() => {
                        let (peers, url) = self.peers.reach(&owner)?;
                        peers.move_bundle(url, &namespace, &range, to).await
                    }
                    done => done,
                }
            }
            Action::Split { algorithm, unload } if is_here => {
                let point = match algorithm {
                    SplitAlgorithm::RangeEqually | SplitAlgorithm::SpecifiedPositions => SplitPoint::InTheMiddle,
                    SplitAlgorithm::TopicCountEqually => SplitPoint::BetweenTopics,
                    SplitAlgorithm::FlowOrQpsEqually => SplitPoint::ByTraffic,
                };
                self.bundle_moves.split_bundle(&namespace, &range, point, *unload).await
            }
            Action::Split { algorithm, unload } => {
                let (peers, url) = self.peers.reach(&owner)?;
                peers.split_bundle(url, &namespace, &range, *algorithm, *unload).await
            }
        }
    }

    /// Moves a bundle to broker `to`. Fails like [`BundleMoves::move_bundle`], with a redirect if its owner must do that.
    ///
    /// A Java broker leaves the destination to the leader, and redirects the request there. So a leader moves such a
    /// bundle itself: it has the owner unload it, and answers the lookups that follow with the destination.
    pub async fn unload_to(&self, namespace: &NamespaceName, range: &str, to: &str) -> Result<(), BrokerError> {
        let refusal = match self.bundle_moves.move_bundle(namespace, range, to).await {
            Err(error) if self.load_manager.role() == Role::Leader => error,
            done => return done,
        };
        let Some(owner) = refusal.redirect_to.clone() else { return Err(refusal) };
        let view = self.load_manager.read_reports().await?;
        let is_java_owner =
            |report: &load_balancer::LoadReport| !report.is_hulse() && super::web_address(report) == *owner;
        if !view.balancer.lock().reports().any(|(_, report)| is_java_owner(report)) {
            return Err(refusal);
        }
        let (bundle, brokers) = (self.catalog.bundle(namespace, range).await?, view.addresses());
        let isolation = self.placement.isolation().await?;
        let allowed = self.placement.best_brokers(namespace, None, &isolation, &brokers, &[]).await?;
        if !allowed.contains(&to) {
            let message = format!("`{to}` is not one of the brokers that can take {bundle}: {}", allowed.join(", "));
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        view.balancer.lock().book(&bundle.to_string(), to, view.now());
        let (peers, url) = self.peers.reach(&owner)?;
        if let Err(error) = peers.unload_bundle(url, namespace, range).await {
            view.balancer.lock().cancel_booking(&bundle.to_string());
            return Err(error);
        }
        if let Some(topic) = self.catalog.all_topics(namespace).await?.iter().find(|topic| bundle.covers(topic)) {
            self.owners.owner(topic).await?;
        }
        match self.tenancy.address_of_owner(&bundle).await? {
            Some(owner) if owner != brokers[to] => {
                Err(failure(format!("{bundle} was unloaded, but `{to}` has not taken it")))
            }
            Some(_) | None => Ok(()),
        }
    }
}

fn failure(message: String) -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, message)
}
