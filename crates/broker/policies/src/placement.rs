//! The stored policies that place namespaces on brokers and bookies.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::grants::or_nothing;
use crate::stored::BundlesData;

/// The policies that apply to a namespace in one cluster only.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LocalPolicies {
    /// The boundaries of the namespace's bundles (hash ranges of its topics).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundles: Option<BundlesData>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bookie_affinity_group: Option<BookieAffinity>,
    /// Namespaces of the same group are spread over different brokers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace_anti_affinity_group: Option<String>,
    pub migrated: bool,
    /// The fields that this version does not know, preserved as they are.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
}

impl LocalPolicies {
    /// Returns the anti-affinity group in lower case, which is how groups are compared.
    pub fn anti_affinity_group(&self) -> Option<String> {
        self.namespace_anti_affinity_group.as_deref().filter(|group| !group.is_empty()).map(str::to_lowercase)
    }
}

/// The primary and secondary bookie groups of a namespace, each as a comma-separated list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BookieAffinity {
    #[serde(rename = "bookkeeperAffinityGroupPrimary", skip_serializing_if = "Option::is_none")]
    pub primary: Option<String>,
    #[serde(rename = "bookkeeperAffinityGroupSecondary", skip_serializing_if = "Option::is_none")]
    pub secondary: Option<String>,
}

/// A set of brokers that may fail together.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FailureDomain {
    #[serde(default, deserialize_with = "or_nothing")]
    pub brokers: BTreeSet<String>,
}

/// The isolation policies of a cluster, by name.
pub type IsolationPolicies = BTreeMap<String, IsolationPolicy>;

/// Reserves brokers for namespaces. Both are given as regular expressions.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct IsolationPolicy {
    #[serde(deserialize_with = "or_nothing")]
    pub namespaces: Vec<String>,
    #[serde(deserialize_with = "or_nothing")]
    pub primary: Vec<String>,
    #[serde(deserialize_with = "or_nothing")]
    pub secondary: Vec<String>,
    pub auto_failover_policy: Value,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unload_scope: Option<UnloadScope>,
}

impl IsolationPolicy {
    /// Returns the number of primary brokers below which secondary ones are used, or `None` if `auto_failover_policy`
    /// does not have the form that Pulsar requires.
    pub fn min_primaries(&self) -> Option<usize> {
        let number = |name: &str| match &self.auto_failover_policy["parameters"][name] {
            Value::String(text) => text.parse::<usize>().ok(),
            other => other.as_u64()?.try_into().ok(),
        };
        let is_valid =
            self.auto_failover_policy["policy_type"] == "min_available" && number("usage_threshold").is_some();
        number("min_limit").filter(|_| is_valid)
    }
}

/// Selects which namespaces are unloaded when an isolation policy is set.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UnloadScope {
    /// All namespaces that the old or the new policy matches.
    AllMatching,
    None,
    /// The namespaces of patterns that were added or removed, or all matching ones if the primary brokers changed.
    #[default]
    Changed,
}
