//! Finds the brokers that may own a bundle (a hash range of a namespace's topics).
//!
//! Isolation policies (which reserve brokers for namespaces) and anti-affinity groups (namespaces that should be on
//! different brokers) give the candidates. The load manager picks one of them.

mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_types::{BrokerConfig, BrokerError, BrokerErrorKind, WebAddress};
use parking_lot::Mutex;
use policies::{FailureDomain, IsolationPolicies, IsolationPolicy};
use pulsar_proto::NamespaceName;
use tenancy::Tenancy;

use self::rules::{AntiAffinityLoad, Patterns, Rule};
use crate::owners::with_metadata_timeout;
use crate::parts::Resources;

pub use self::rules::Isolation;

/// The isolation policies, failure domains and anti-affinity groups that restrict where a bundle may be placed.
pub struct Placement {
    /// The isolation policies that were read last, and their compiled form.
    isolation: Mutex<Option<(IsolationPolicies, Arc<Isolation>)>>,
    config: Arc<BrokerConfig>,
    tenancy: Arc<Tenancy>,
}

impl Placement {
    pub(crate) fn new(resources: &Resources) -> Arc<Self> {
        Arc::new(Self {
            isolation: Mutex::default(),
            config: resources.config.clone(),
            tenancy: resources.tenancy.clone(),
        })
    }

    /// Returns those of `brokers` that the isolation policies allow, that are not `excluded`, and that are farthest
    /// from the other namespaces of the anti-affinity `group`.
    pub(crate) async fn best_brokers<'b>(
        &self,
        namespace: &NamespaceName,
        group: Option<&str>,
        isolation: &Isolation,
        brokers: &'b BTreeMap<String, WebAddress>,
        excluded: &[String],
    ) -> Result<Vec<&'b str>, BrokerError> {
        let running: Vec<&str> = brokers.keys().map(String::as_str).collect();
        let is_left = |id: &&str| !excluded.iter().any(|other| other == id);
        let mut allowed = isolation.allowed(namespace.as_str(), &running);
        allowed.retain(is_left);
        if allowed.is_empty() {
            // The secondary brokers stand in for primary ones that are registered but cannot be used.
            allowed = isolation.allowed(namespace.as_str(), &running.into_iter().filter(is_left).collect::<Vec<_>>());
        }
        if let Some(group) = group {
            let load = self.anti_affinity_load(namespace, group, brokers).await?;
            let fewest = allowed.iter().map(|id| load.count_near(id)).min();
            allowed.retain(|id| Some(load.count_near(id)) == fewest);
        }
        Ok(allowed)
    }

    /// Collects the brokers that own bundles of the namespaces in the anti-affinity `group`, except the namespace
    /// `excluded`.
    async fn anti_affinity_load(
        &self,
        excluded: &NamespaceName,
        group: &str,
        brokers: &BTreeMap<String, WebAddress>,
    ) -> Result<AntiAffinityLoad, BrokerError> {
        let (tenancy, mut load) = (&self.tenancy, AntiAffinityLoad::default());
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
        if self.config.failure_domains {
            load.domains = tenancy.failure_domains(&self.config.cluster).await?;
        }
        Ok(load)
    }

    /// Returns this cluster's isolation policies. While a separate configuration store is down, the policies that were
    /// read last are used.
    pub async fn isolation(&self) -> Result<Arc<Isolation>, BrokerError> {
        let read =
            with_metadata_timeout(self.isolation_policies(&self.config.cluster)).await.map(Option::unwrap_or_default);
        let mut last = self.isolation.lock();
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
        self.tenancy.isolation_policies(cluster).await
    }

    /// Stores an isolation policy, and returns the namespaces in its unload scope.
    pub(crate) async fn store_isolation_policy(
        &self,
        cluster: &str,
        name: &str,
        policy: &IsolationPolicy,
    ) -> Result<Vec<NamespaceName>, BrokerError> {
        Rule::new(name, policy)?;
        if policy.namespaces.is_empty() || policy.primary.is_empty() || policy.min_primaries().is_none() {
            let message = "an isolation policy needs `namespaces`, `primary`, and an `auto_failover_policy` of the type `min_available` with the parameters `min_limit` and `usage_threshold`";
            return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
        }
        let tenancy = &self.tenancy;
        let before = tenancy.isolation_policies(cluster).await?.unwrap_or_default();
        tenancy.set_isolation_policy(cluster, name, Some(policy)).await?;
        if cluster != self.config.cluster {
            return Ok(Vec::new());
        }
        let moved = Patterns::namespaces_to_unload(before.get(name), policy);
        let mut namespaces = tenancy.all_namespaces().await?;
        namespaces.retain(|namespace| moved.matches(namespace.as_str()));
        Ok(namespaces)
    }

    /// Deletes an isolation policy without moving any bundle. Idempotent.
    pub async fn delete_isolation_policy(&self, cluster: &str, name: &str) -> Result<(), BrokerError> {
        self.tenancy.set_isolation_policy(cluster, name, None).await
    }

    /// Returns a cluster's failure domains by name.
    pub async fn failure_domains(&self, cluster: &str) -> Result<BTreeMap<String, FailureDomain>, BrokerError> {
        self.tenancy.failure_domains(cluster).await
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
        self.tenancy.set_failure_domain(cluster, name, Some(domain)).await
    }

    /// Fails with `NotFound` if the domain does not exist.
    pub async fn delete_failure_domain(&self, cluster: &str, name: &str) -> Result<(), BrokerError> {
        self.tenancy.set_failure_domain(cluster, name, None).await
    }
}
