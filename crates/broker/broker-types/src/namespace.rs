//! A namespace, as everybody who serves its topics knows it.

use std::sync::OnceLock;

use policies::{AutoTopicCreationOverride, BundlesData, Defaults, Effective, Grants, LocalPolicies, Policies};

use crate::bundles::Bundles;
use crate::limits::SharedLimits;

/// What is remembered of a namespace.
#[derive(Debug)]
pub struct Namespace {
    pub policies: Policies,
    pub local: LocalPolicies,
    pub bundles: Bundles,
    /// Of its resource group.
    pub group: SharedLimits,
    /// Read when somebody first asks for them.
    grants: OnceLock<Option<Grants>>,
}

impl Namespace {
    pub fn new(policies: Policies, bundles: Bundles, group: SharedLimits) -> Namespace {
        Namespace { policies, local: LocalPolicies::default(), bundles, group, grants: OnceLock::new() }
    }

    /// For its topics that have no policies of their own.
    pub fn in_force(&self, defaults: &Defaults) -> Effective {
        Effective { bookie_affinity: self.local.bookie_affinity_group.clone(), ..defaults.in_namespace(&self.policies) }
    }

    /// Who may do what in it. `None`: they cannot be read, so nothing is granted.
    pub fn grants(&self) -> Option<&Grants> {
        self.grants.get_or_init(|| Grants::of(&self.policies).ok()).as_ref()
    }

    /// A broker's own namespace: it always exists, has no node in the metadata, is one bundle, and creates topics whatever
    /// the broker's settings say.
    pub fn heartbeat() -> Namespace {
        let boundaries = ["0x00000000", "0xffffffff"].map(str::to_owned).to_vec();
        let bundles =
            Bundles::parse(&BundlesData { boundaries, num_bundles: 1 }).expect("the whole range is one bundle");
        let allow = AutoTopicCreationOverride { allow_auto_topic_creation: true, ..Default::default() };
        let policies = Policies { auto_topic_creation_override: Some(allow), ..Default::default() };
        Namespace::new(policies, bundles, SharedLimits::default())
    }
}
