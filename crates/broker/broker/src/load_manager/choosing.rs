//! Chooses the broker for a bundle without an owner.
//!
//! The leader chooses, because it knows what it has placed a moment ago. A broker that gets no answer from the leader
//! chooses by itself, from the same load reports. Either way the ownership node decides between rivals.

use std::collections::BTreeSet;
use std::time::Duration;

use broker_types::{BrokerError, Bundle, Namespace};
use leader_election::Role;
use load_balancer::{NamespaceRules, PlacementRequest, Rules, ZonedBroker, namespace_of};
use policies::LeaderBroker;
use pulsar_proto::{NamespaceName, TopicName};
use tokio::time::timeout;

use super::LoadManager;
use crate::owners::{not_ready, with_metadata_timeout};
use crate::peer_brokers::LeaderAnswer;

/// How long a lookup waits for the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a choice waits to learn which brokers store the topic.
const LOCALITY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long lookups go past a broker that did not answer.
const AVOID_FOR: Duration = Duration::from_secs(10);

pub(crate) const NONE_ALLOWED: &str = "the isolation policies allow none of the running brokers";

impl LoadManager {
    /// Chooses the broker for a topic's bundle on behalf of the broker that a client has `asked`, which then has the
    /// chosen one take it. Returns `None` if the bundle has an owner. Fails with `ServiceNotReady` if no broker is
    /// allowed.
    pub async fn choose_broker_for(&self, topic: &TopicName, asked: &str) -> Result<Option<String>, BrokerError> {
        if self.config.initializes_cluster || self.catalog.is_heartbeat(&topic.namespace()) {
            return Ok(Some(self.config.broker_id.clone()));
        }
        let namespace = self.catalog.namespace_for_new_topic(topic).await?;
        let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
        // Any client can send this request. It must not make the balancer count an owned bundle for another broker.
        if with_metadata_timeout(self.tenancy.address_of_owner(&bundle)).await?.is_some() {
            return Ok(None);
        }
        self.choose_for(&bundle, &[], Some((asked, topic)))
            .await?
            .ok_or_else(|| not_ready(NONE_ALLOWED.to_owned()))
            .map(Some)
    }

    /// Chooses a registered broker for a bundle without asking the leader, and returns its id. Each answer counts as
    /// load of that broker, so that a series of calls spreads the bundles. `None` means that no broker is allowed.
    /// `lookup` is the broker that a client has asked, and the topic. A broker that stores that topic is preferred.
    pub(crate) async fn choose_for(
        &self,
        bundle: &Bundle,
        excluded: &[String],
        lookup: Option<(&str, &TopicName)>,
    ) -> Result<Option<String>, BrokerError> {
        let (asked, topic) = lookup.unzip();
        let Ok(name) = NamespaceName::parse(bundle.namespace()) else { return Ok(None) };
        let view = with_metadata_timeout(self.read_reports()).await?;
        let namespace = with_metadata_timeout(self.tenancy.namespace(&name)).await?;
        let group = namespace.and_then(|namespace| namespace.local.anti_affinity_group());
        let (isolation, brokers, settings) =
            (self.placement.isolation().await?, view.addresses(), self.settings.current());
        let mut allowed = self.placement.best_brokers(&name, group.as_deref(), &isolation, &brokers, excluded).await?;
        if let Some(asked) = asked.filter(|asked| !settings.load_balancing.is_enabled && allowed.contains(asked)) {
            return Ok(Some(asked.to_owned()));
        }
        if let Some(topic) = topic
            && let Ok(Some(near)) = timeout(LOCALITY_TIMEOUT, self.brokers_with_data(topic, brokers.len())).await
            && near.iter().any(|id| allowed.contains(&id.as_str()))
        {
            allowed.retain(|id| near.iter().any(|other| other == id));
        }
        let request = PlacementRequest { bundle: &bundle.to_string(), allowed: &allowed, asked };
        let placement = view.balancer.lock().place(request, &settings.load_balancing, view.now());
        if let Some(placement) = &placement {
            let chosen = placement.broker.as_str();
            debug_assert!(allowed.contains(&chosen), "the placement policies do not allow {bundle} on {chosen}");
        }
        if let Some((placement, reason)) = placement.as_ref().and_then(|it| Some((it, it.reason.as_ref()?))) {
            view.journal.lock().record_placement(request.bundle, &placement.broker, reason);
        }
        Ok(placement.map(|placement| placement.broker))
    }

    /// Returns the brokers for new partitions of a namespace, the least loaded first, and the number of bundles that may be
    /// added for them. `None` means that the partitions are not spread. A broker's zone is the rack of its host's bookie.
    pub(crate) async fn brokers_for_partitions(
        &self,
        name: &NamespaceName,
        namespace: &Namespace,
    ) -> Result<Option<(Vec<ZonedBroker>, usize)>, BrokerError> {
        let (view, settings) = (self.read_reports().await?, self.settings.current());
        let (brokers, config) = (view.addresses(), &settings.load_balancing);
        let max_cuts = view.balancer.lock().cuts_left(namespace.bundles.all(name.as_str()).count(), config);
        // Each split would wait for a broker that does not answer.
        if max_cuts == 0 || brokers.values().any(|address| self.peers.liveness.is_silent(&address.url)) {
            return Ok(None);
        }
        let (isolation, group) = (self.placement.isolation().await?, namespace.local.anti_affinity_group());
        let allowed = self.placement.best_brokers(name, group.as_deref(), &isolation, &brokers, &[]).await?;
        let ids = view.balancer.lock().least_loaded(&allowed, config, view.now());
        let with_zone = |id: String| {
            let host = id.rsplit_once(':').map_or(id.as_str(), |(host, _)| host);
            ZonedBroker { zone: self.storage.ledgers.bookies().rack_of(host), id }
        };
        Ok((ids.len() >= 2).then(|| (ids.into_iter().map(with_zone).collect(), max_cuts)))
    }

    /// Returns the id of the leader, unless there is none or it is this broker.
    pub(super) fn other_leader(&self) -> Option<String> {
        let Role::Follower(value) = self.role() else { return None };
        let LeaderBroker { broker_id, service_url } = serde_json::from_slice(&value).ok()?;
        // Older Java brokers write only the URL.
        let id = if broker_id.is_empty() { service_url.split_once("://")?.1.to_owned() } else { broker_id };
        Some(id).filter(|id| *id != self.config.broker_id)
    }

    /// Asks the leader where the topic's bundle goes. Returns `None` if this broker has to decide.
    pub(crate) async fn ask_leader(&self, topic: &TopicName) -> Option<LeaderAnswer> {
        let (leader, view) = (self.other_leader()?, self.view());
        if view.now() < *view.leader_silent_until.lock() {
            return None;
        }
        self.registered_broker(&leader).await.ok()??;
        let address = view.address_of(&leader).filter(|address| !self.peers.liveness.is_silent(&address.url))?;
        let (peers, url) = self.peers.reach(&address).ok()?;
        let asking = peers.ask_leader(url, topic, &self.config.broker_id);
        match timeout(LEADER_TIMEOUT, self.peers.unless_gone(&address, asking)).await {
            Ok(Ok(answer)) => return Some(answer),
            Ok(Err(error)) => tracing::info!(%topic, leader, %error, "the leader chose no broker; choosing without it"),
            Err(_) => {
                tracing::info!(%topic, leader, "the leader does not answer; choosing a broker without it");
                *view.leader_silent_until.lock() = view.now() + AVOID_FOR;
            }
        }
        None
    }

    /// Returns the id of the registered broker that has this id, or this `host:port` in an admin REST URL.
    pub(crate) async fn registered_broker(&self, name: &str) -> Result<Option<String>, BrokerError> {
        let is_in = |url: &str| url.split_once("://").is_some_and(|(_, rest)| rest.trim_end_matches('/') == name);
        let find = || {
            let mut brokers = self.view().addresses().into_iter();
            brokers.find(|(id, at)| id == name || is_in(&at.url) || at.url_tls.as_deref().is_some_and(is_in))
        };
        // Reading the reports for every lookup would be costly in a large cluster. A broker that has gone since the
        // last read is noticed when it is asked.
        if find().is_none() {
            with_metadata_timeout(self.read_reports()).await?;
        }
        Ok(find().map(|(id, _)| id))
    }

    /// Has lookups go past a broker that did not answer, for a while.
    pub(crate) fn avoid(&self, broker: &str) {
        let view = self.view();
        view.balancer.lock().avoid(broker, view.now() + AVOID_FOR);
    }

    /// Collects the rules of the namespaces of which a broker reports a bundle.
    pub(super) async fn balancing_rules(&self) -> Result<Rules, BrokerError> {
        let names: BTreeSet<String> = {
            let balancer = self.view().balancer.lock();
            let bundles = balancer.reports().flat_map(|(_, report)| report.last_stats.keys());
            bundles.map(|bundle| namespace_of(bundle)).collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
        };
        let (isolation, brokers, mut rules) =
            (self.placement.isolation().await?, self.view().addresses(), Rules::new());
        for text in names {
            let Ok(name) = NamespaceName::parse(&text) else { continue };
            let found = match self.tenancy.namespace(&name).await {
                Ok(Some(namespace)) if !namespace.policies.deleted => {
                    let group = namespace.local.anti_affinity_group();
                    let mut allowed = None;
                    if group.is_some() || !isolation.0.is_empty() {
                        let best =
                            self.placement.best_brokers(&name, group.as_deref(), &isolation, &brokers, &[]).await?;
                        allowed = Some(best.into_iter().map(str::to_owned).collect());
                    }
                    NamespaceRules { brokers: allowed, group, bundles: namespace.bundles.all(&text).count() }
                }
                // A namespace that is gone or cannot be read is left alone, and does not hold up the others.
                Ok(_) | Err(_) => NamespaceRules { brokers: Some(BTreeSet::new()), group: None, bundles: usize::MAX },
            };
            rules.insert(text, found);
        }
        Ok(rules)
    }
}
