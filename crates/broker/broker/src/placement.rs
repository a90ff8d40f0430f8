//! Chooses the broker for a bundle (a hash range of a namespace's topics) that has no owner.
//!
//! The broker that receives the request takes the bundle, unless isolation policies (which reserve brokers for
//! namespaces) or an anti-affinity group (namespaces that should be on different brokers) favour another one. In that
//! case it asks the better broker to take the bundle, so that the client is always given an actual owner.

mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use broker_types::{BrokerError, BrokerErrorKind, Bundle, Namespace, WebAddress};
use policies::{FailureDomain, IsolationPolicies, IsolationPolicy, LocalPolicies};
use pulsar_proto::{NamespaceName, TopicName};
use tenancy::{NamespaceEphemeralData, Owner};
use tokio::time::timeout;
use topics::MovingTopics;

use self::rules::{AntiAffinityLoad, Patterns, Rule};
use crate::peer_brokers::peer_url;
use crate::serving::Broker;

pub use self::rules::Isolation;

/// Timeout for the metadata store, and for each broker that is asked to take a bundle. After it, clients should try
/// another broker.
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether this broker may still pass a bundle on to a better broker.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BrokerChoice {
    /// No broker has been chosen yet, so this one may ask another to take the bundle.
    Undecided,
    /// This broker has already been chosen. It never passes the bundle on, so requests cannot loop.
    ThisBroker,
}

impl Broker {
    /// Returns the topic's namespace and the owner of its bundle, assigning an owner if there is none.
    pub(crate) async fn owner(&self, topic: &TopicName) -> Result<(Arc<Namespace>, Owner), BrokerError> {
        self.resolve_owner(topic, BrokerChoice::Undecided).await
    }

    /// Like [`Self::owner`], with `choice` saying whether another broker may be asked to take the bundle.
    pub(crate) async fn resolve_owner(
        &self,
        topic: &TopicName,
        choice: BrokerChoice,
    ) -> Result<(Arc<Namespace>, Owner), BrokerError> {
        let ownership = &self.inner().ownership;
        loop {
            let namespace = self.namespace_of(topic).await?;
            let bundle = namespace.bundles.of(topic.namespace_str(), topic.bundle_hash());
            if let Some(owner) = ownership.local_ownership(&bundle)? {
                return Ok((namespace, owner));
            }
            // The future is boxed because this path is rare, and every topic request would otherwise carry its size.
            if let Some(other) = Box::pin(self.place_elsewhere(topic, &namespace, &bundle, choice)).await? {
                return Ok((namespace, Owner::Other(other)));
            }
            // Bundles of a namespace that is being deleted are released, and a reconnecting client must not make this
            // broker acquire one again.
            if namespace.policies.deleted && !self.is_stored_or_open(topic).await? {
                return Err(broker_types::topic_not_found(topic));
            }
            let owner = ownership.owner(&bundle).await?;
            // A split that this broker learns of after this check is handled by `give_up_split_bundles`.
            if !self.namespace_of(topic).await?.bundles.is_split(&bundle) {
                return Ok((namespace, owner));
            }
            ownership.unload(&bundle).await;
        }
    }

    /// Returns the other broker that owns the bundle or has just been asked to take it. `None` means that this broker
    /// may take it.
    async fn place_elsewhere(
        &self,
        topic: &TopicName,
        namespace: &Namespace,
        bundle: &Bundle,
        choice: BrokerChoice,
    ) -> Result<Option<Arc<NamespaceEphemeralData>>, BrokerError> {
        let (config, tenancy, ownership) = (self.config(), &self.inner().tenancy, &self.inner().ownership);
        let name = topic.namespace();
        if config.initializes_cluster || self.is_heartbeat(&name) {
            return Ok(None);
        }
        if let Some(other) = with_metadata_timeout(ownership.other_owner(bundle)).await? {
            return Ok(Some(other));
        }
        let isolation = self.isolation().await?;
        let group = namespace.local.anti_affinity_group().filter(|_| choice == BrokerChoice::Undecided);
        if isolation.0.is_empty() && group.is_none() {
            return Ok(None);
        }

        let mut brokers = tenancy.broker_addresses().await?;
        brokers.entry(config.broker_id.clone()).or_default();
        let running: Vec<&str> = brokers.keys().map(String::as_str).collect();
        let mut allowed = isolation.allowed(name.as_str(), &running);
        allowed.retain(|id| choice == BrokerChoice::Undecided || *id == config.broker_id);
        let load = match group {
            Some(group) => self.anti_affinity_load(&name, &group, &brokers).await?,
            None => AntiAffinityLoad::default(),
        };
        // Rotating by the bundle's hash spreads bundles over equally good brokers.
        let first = crc32c::crc32c(bundle.to_string().as_bytes()) as usize % allowed.len().max(1);
        allowed.rotate_left(first);
        allowed.sort_by_cached_key(|id| (load.count_near(id), *id != config.broker_id));

        let mut reason = "the isolation policies allow none of the running brokers".to_owned();
        for id in allowed {
            if id == config.broker_id {
                return Ok(None);
            }
            match self.ask_to_take_bundle(&brokers[id], topic).await {
                Ok(()) => {
                    let changing = || not_ready(format!("the owner of bundle `{bundle}` is changing"));
                    return ownership.other_owner(bundle).await?.ok_or_else(changing).map(Some);
                }
                Err(error) => reason = format!("{id}: {error}"),
            }
        }
        Err(not_ready(format!("no broker can take bundle `{bundle}`: {reason}")))
    }

    /// Collects the brokers that own bundles of the namespaces in the anti-affinity `group`, except the namespace
    /// `excluded`.
    async fn anti_affinity_load(
        &self,
        excluded: &NamespaceName,
        group: &str,
        brokers: &BTreeMap<String, WebAddress>,
    ) -> Result<AntiAffinityLoad, BrokerError> {
        let (tenancy, mut load) = (&self.inner().tenancy, AntiAffinityLoad::default());
        for name in tenancy.all_namespaces().await? {
            let Some(other) = tenancy.namespace(&name).await? else { continue };
            if name == *excluded || other.local.anti_affinity_group().as_deref() != Some(group) {
                continue;
            }
            let mut owners = BTreeSet::new();
            for bundle in other.bundles.all(name.as_str()) {
                let owner = tenancy.address_of_owner(&bundle).await?;
                owners.extend(brokers.iter().filter(|(_, at)| Some(*at) == owner.as_ref()).map(|(id, _)| id.clone()));
            }
            load.owners.extend(owners);
        }
        if self.config().failure_domains {
            load.domains = tenancy.failure_domains(&self.config().cluster).await?;
        }
        Ok(load)
    }

    async fn ask_to_take_bundle(&self, broker: &WebAddress, topic: &TopicName) -> Result<(), BrokerError> {
        let peers = self.inner().peers.get().ok_or_else(|| not_ready("this broker is starting".to_owned()))?;
        let url = peer_url(&**peers, &broker.url, broker.url_tls.as_deref())?;
        let taken = timeout(PLACEMENT_TIMEOUT, peers.take_bundle(url, topic)).await;
        taken.map_err(|_| not_ready(format!("the broker at {url} does not answer")))?
    }

    /// Unloads a bundle and, if it has topics, asks broker `to` to take it. A client lookup that reaches another broker
    /// first wins the race.
    ///
    /// # Errors
    /// Like [`Self::unload_bundle`], and `PreconditionFailed` if `to` is not running or is not allowed to own the
    /// bundle.
    pub async fn move_bundle(&self, namespace: &NamespaceName, range: &str, to: &str) -> Result<(), BrokerError> {
        let bundle = self.own_bundle(namespace, range).await?;
        let brokers = self.inner().tenancy.broker_addresses().await?;
        let running: Vec<&str> = brokers.keys().map(String::as_str).collect();
        let allowed = self.isolation().await?.allowed(namespace.as_str(), &running);
        if !allowed.contains(&to) {
            let message = format!("`{to}` is not one of the brokers that can take {bundle}: {}", allowed.join(", "));
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        let topic = self.all_topics(namespace).await?.into_iter().find(|topic| bundle.covers(topic));
        let _move = self.begin_move(MovingTopics::Bundle(bundle.clone()));
        self.inner().ownership.unload(&bundle).await;
        match topic {
            Some(topic) if to == self.config().broker_id => {
                drop(self.resolve_owner(&topic, BrokerChoice::ThisBroker).await?)
            }
            Some(topic) => self.ask_to_take_bundle(&brokers[to], &topic).await?,
            None => return Ok(()),
        }
        if self.inner().tenancy.address_of_owner(&bundle).await?.is_some_and(|owner| owner != brokers[to]) {
            let message =
                format!("a client lookup assigned {bundle} to another broker before `{to}` took it: try again");
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        Ok(())
    }

    /// Returns this cluster's isolation policies. While a separate configuration store is down, the policies that were
    /// read last are used.
    pub async fn isolation(&self) -> Result<Arc<Isolation>, BrokerError> {
        let read =
            with_metadata_timeout(self.isolation_policies(&self.config().cluster)).await.map(Option::unwrap_or_default);
        let mut last = self.inner().isolation.lock();
        if let Some((stored, isolation)) = &*last
            && read.as_ref().ok().is_none_or(|now| now == stored)
        {
            return Ok(isolation.clone());
        }
        let stored = read?;
        let isolation = Arc::new(Isolation::new(
            &stored,
            |error| tracing::warn!(%error, "ignoring an invalid namespace isolation policy"),
        ));
        *last = Some((stored, isolation.clone()));
        Ok(isolation)
    }

    /// Returns a cluster's namespace isolation policies, or `None` if it has never had any.
    pub async fn isolation_policies(&self, cluster: &str) -> Result<Option<IsolationPolicies>, BrokerError> {
        self.inner().tenancy.isolation_policies(cluster).await
    }

    /// Stores an isolation policy and unloads the namespaces in its unload scope. Fails with `InvalidArgument` if the
    /// policy is invalid.
    pub async fn set_isolation_policy(
        &self,
        cluster: &str,
        name: &str,
        policy: &IsolationPolicy,
    ) -> Result<(), BrokerError> {
        Rule::new(name, policy)?;
        if policy.namespaces.is_empty() || policy.primary.is_empty() || policy.min_primaries().is_none() {
            let message = "an isolation policy needs `namespaces`, `primary`, and an `auto_failover_policy` of the type `min_available` with the parameters `min_limit` and `usage_threshold`";
            return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
        }
        let tenancy = &self.inner().tenancy;
        let before = tenancy.isolation_policies(cluster).await?.unwrap_or_default();
        tenancy.set_isolation_policy(cluster, name, Some(policy)).await?;
        if cluster != self.config().cluster {
            return Ok(());
        }
        let moved = Patterns::namespaces_to_unload(before.get(name), policy);
        let mut not_unloaded = Vec::new();
        for namespace in tenancy.all_namespaces().await?.iter().filter(|namespace| moved.matches(namespace.as_str())) {
            let failed =
                self.unload_namespace(namespace).await.err().filter(|error| error.kind != BrokerErrorKind::NotFound);
            not_unloaded.extend(failed.map(|error| format!("{namespace} ({error})")));
        }
        if not_unloaded.is_empty() {
            return Ok(());
        }
        Err(not_ready(format!(
            "the policy is stored, but these namespaces have yet to be unloaded: {}",
            not_unloaded.join(", ")
        )))
    }

    /// Deletes an isolation policy without moving any bundle. Idempotent.
    pub async fn delete_isolation_policy(&self, cluster: &str, name: &str) -> Result<(), BrokerError> {
        self.inner().tenancy.set_isolation_policy(cluster, name, None).await
    }

    /// Returns a cluster's failure domains by name.
    pub async fn failure_domains(&self, cluster: &str) -> Result<BTreeMap<String, FailureDomain>, BrokerError> {
        self.inner().tenancy.failure_domains(cluster).await
    }

    /// Stores a failure domain. Fails with `AlreadyExists` if one of its brokers is in another domain.
    pub async fn set_failure_domain(
        &self,
        cluster: &str,
        name: &str,
        domain: &FailureDomain,
    ) -> Result<(), BrokerError> {
        for (other, other_domain) in self.failure_domains(cluster).await? {
            let in_both: Vec<&str> = other_domain.brokers.intersection(&domain.brokers).map(String::as_str).collect();
            if other != name && !in_both.is_empty() {
                let message = format!("[{}] already exists in {other}", in_both.join(", "));
                return Err(BrokerError::new(BrokerErrorKind::AlreadyExists, message));
            }
        }
        self.inner().tenancy.set_failure_domain(cluster, name, Some(domain)).await
    }

    /// Fails with `NotFound` if the domain does not exist.
    pub async fn delete_failure_domain(&self, cluster: &str, name: &str) -> Result<(), BrokerError> {
        self.inner().tenancy.set_failure_domain(cluster, name, None).await
    }

    /// Returns the policies that apply to a namespace in this cluster only. Fails with `NotFound` if the namespace
    /// does not exist.
    pub async fn local_policies(&self, namespace: &NamespaceName) -> Result<LocalPolicies, BrokerError> {
        Ok(self.existing_namespace(namespace).await?.local.clone())
    }

    /// Updates the local policies by read-modify-write, retrying on a version conflict. Fails with `NotFound` if the
    /// namespace does not exist.
    pub async fn update_local_policies(
        &self,
        namespace: &NamespaceName,
        change: impl Fn(&mut LocalPolicies) + Sync,
    ) -> Result<(), BrokerError> {
        self.existing_namespace(namespace).await?;
        let change = |local: &mut LocalPolicies| {
            change(local);
            Ok(())
        };
        self.inner().tenancy.update_local_policies(namespace, &change).await
    }
}

async fn with_metadata_timeout<T>(read: impl Future<Output = Result<T, BrokerError>>) -> Result<T, BrokerError> {
    timeout(PLACEMENT_TIMEOUT, read).await.map_err(|_| not_ready("the metadata store does not answer".to_owned()))?
}

fn not_ready(message: String) -> BrokerError {
    BrokerError::new(BrokerErrorKind::ServiceNotReady, message)
}
