//! The in-memory state of a namespace, shared by everything that serves its topics.

use std::sync::OnceLock;

use policies::{AutoTopicCreationOverride, BundlesData, Defaults, Effective, Grants, LocalPolicies, Policies};

use crate::bundles::Bundles;
use crate::limits::SharedLimits;

/// A namespace's cached policies and bundles.
#[derive(Debug)]
pub struct Namespace {
    /// The policies that all clusters share.
    pub policies: Policies,
    /// The policies that apply in this cluster only.
    pub local: LocalPolicies,
    /// The hash ranges by which the namespace's topics are assigned to brokers.
    pub bundles: Bundles,
    /// The rate limits of the namespace's resource group.
    pub group: SharedLimits,
    /// The permissions, parsed from `policies` on first use.
    grants: OnceLock<Option<Grants>>,
}

impl Namespace {
    pub fn new(policies: Policies, bundles: Bundles, group: SharedLimits) -> Namespace {
        Namespace { policies, local: LocalPolicies::default(), bundles, group, grants: OnceLock::new() }
    }

    /// The effective policies of topics that have no topic-level policies.
    pub fn effective_policies(&self, defaults: &Defaults) -> Effective {
        let bookie_affinity = self.local.bookie_affinity_group.clone();
        let all = Effective { bookie_affinity, ..defaults.in_namespace(&self.policies) };
        if self.policies.rest.get("properties").is_none_or(|all| all.get(crate::HOLDING_PROPERTY).is_none()) {
            return all;
        }
        // No restored policy removes a message that is not acknowledged.
        let Effective { retention, message_ttl, subscription_expiration, backlog_size, backlog_age, .. } =
            all.discarding_nothing();
        // Kafka's groups have no cursors, so retention alone keeps what they have not read.
        let retention = self.policies.retention_policies.as_ref().map_or_else(|| all.retention.clone(), |_| retention);
        Effective { retention, message_ttl, subscription_expiration, backlog_size, backlog_age, ..all }
    }

    /// The permissions granted in the namespace; `None` if they cannot be parsed, in which case nothing is granted.
    pub fn grants(&self) -> Option<&Grants> {
        self.grants.get_or_init(|| Grants::of(&self.policies).ok()).as_ref()
    }

    /// A namespace that is served without having been created. It has one bundle and no policies.
    pub fn implicit() -> Namespace {
        Namespace::new(Policies::default(), Bundles::even(1), SharedLimits::default())
    }

    /// The namespace that a broker uses for its health check. It always exists, has no metadata node, has one bundle,
    /// and auto-creates topics regardless of the broker's settings.
    pub fn heartbeat() -> Namespace {
        let boundaries = ["0x00000000", "0xffffffff"].map(str::to_owned).to_vec();
        let bundles =
            Bundles::parse(&BundlesData { boundaries, num_bundles: 1 }).expect("the whole range is one bundle");
        let allow = AutoTopicCreationOverride { allow_auto_topic_creation: true, ..Default::default() };
        let rest = policies::offload::never();
        let policies = Policies { auto_topic_creation_override: Some(allow), rest, ..Default::default() };
        Namespace::new(policies, bundles, SharedLimits::default())
    }
}
