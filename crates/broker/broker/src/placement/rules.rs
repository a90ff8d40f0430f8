//! Decides which brokers may own a namespace's bundles, and which of them is best. No I/O.
//!
//! Isolation policies reserve brokers for namespaces. Namespaces of one anti-affinity group are spread over failure
//! domains (sets of brokers that may fail together) and over brokers.

use std::collections::{BTreeMap, BTreeSet};

use broker_types::{BrokerError, BrokerErrorKind};
use patterns::{Extent, Pattern, PatternError};
use policies::{FailureDomain, IsolationPolicies, IsolationPolicy, UnloadScope};

/// The compiled isolation policies of a cluster, ordered by name.
pub struct Isolation(pub Vec<Rule>);

/// One isolation policy with its regular expressions compiled.
pub struct Rule {
    pub name: String,
    namespaces: Patterns,
    /// The brokers that are reserved for these namespaces.
    primary: Patterns,
    /// The brokers that are used as well while fewer than `min_primaries` primary brokers are running.
    secondary: Patterns,
    min_primaries: usize,
}

impl Isolation {
    /// Compiles the policies. One with an invalid regular expression is skipped and reported to `on_invalid`.
    pub fn new(policies: &IsolationPolicies, mut on_invalid: impl FnMut(BrokerError)) -> Isolation {
        Isolation(
            policies
                .iter()
                .filter_map(|(name, policy)| Rule::new(name, policy).map_err(&mut on_invalid).ok())
                .collect(),
        )
    }

    /// Returns the first policy that matches the namespace.
    pub fn rule_for(&self, namespace: &str) -> Option<&Rule> {
        self.0.iter().find(|rule| rule.namespaces.matches(namespace))
    }

    /// Returns the running brokers that may own the namespace's bundles.
    pub(crate) fn allowed<'b>(&self, namespace: &str, running: &[&'b str]) -> Vec<&'b str> {
        let running = running.iter().copied();
        let Some(rule) = self.rule_for(namespace) else {
            return running.filter(|broker| !self.0.iter().any(|rule| rule.is_primary(broker))).collect();
        };
        let has_too_few_primaries =
            running.clone().filter(|broker| rule.is_primary(broker)).count() < rule.min_primaries;
        running.filter(|broker| rule.is_primary(broker) || has_too_few_primaries && rule.is_secondary(broker)).collect()
    }
}

impl Rule {
    pub(super) fn new(name: &str, policy: &IsolationPolicy) -> Result<Rule, BrokerError> {
        Ok(Rule {
            name: name.to_owned(),
            namespaces: Patterns::new(name, &policy.namespaces)?,
            primary: Patterns::new(name, &policy.primary)?,
            secondary: Patterns::new(name, &policy.secondary)?,
            min_primaries: policy.min_primaries().unwrap_or(1),
        })
    }

    /// Returns whether the broker id (`host:port`) or its host matches a primary pattern.
    pub fn is_primary(&self, broker: &str) -> bool {
        self.primary.matches_broker(broker)
    }

    /// Returns whether the broker id (`host:port`) or its host matches a secondary pattern.
    pub fn is_secondary(&self, broker: &str) -> bool {
        self.secondary.matches_broker(broker)
    }
}

/// A list of regular expressions. A name matches if one of them matches the whole name.
pub(super) struct Patterns(Vec<Pattern>);

impl Patterns {
    fn new(policy: &str, texts: &[String]) -> Result<Patterns, BrokerError> {
        let read = |text: &String| {
            compile(text).map_err(|error| {
                let message =
                    format!("`{text}` in isolation policy `{policy}` is not a valid regular expression: {error}");
                BrokerError::new(BrokerErrorKind::InvalidArgument, message)
            })
        };
        texts.iter().map(read).collect::<Result<_, _>>().map(Patterns)
    }

    /// Returns the namespaces to unload when a policy is set. Invalid patterns of the old policy are skipped, because
    /// they never placed a bundle.
    pub(super) fn namespaces_to_unload(old: Option<&IsolationPolicy>, new: &IsolationPolicy) -> Patterns {
        let before: BTreeSet<&String> = old.iter().flat_map(|old| &old.namespaces).collect();
        let now: BTreeSet<&String> = new.namespaces.iter().collect();
        let keeps_brokers =
            old.is_some_and(|old| BTreeSet::from_iter(&old.primary) == BTreeSet::from_iter(&new.primary));
        let moved = match new.unload_scope.unwrap_or_default() {
            UnloadScope::None => BTreeSet::new(),
            UnloadScope::Changed if keeps_brokers => &before ^ &now,
            UnloadScope::Changed | UnloadScope::AllMatching => &before | &now,
        };
        Patterns(moved.into_iter().filter_map(|text| compile(text).ok()).collect())
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        self.0.iter().any(|pattern| pattern.matches(name))
    }

    /// Matches a broker by its host, or by host and port.
    fn matches_broker(&self, id: &str) -> bool {
        self.matches(id) || id.rsplit_once(':').is_some_and(|(host, _)| self.matches(host))
    }
}

/// Only superusers set these patterns, so they may be larger than those of clients.
fn compile(pattern: &str) -> Result<Pattern, PatternError> {
    Pattern::compile(pattern, Extent::Whole, 10 << 20)
}

/// The brokers that own the other namespaces of an anti-affinity group.
#[derive(Default)]
pub(super) struct AntiAffinityLoad {
    /// Lists each broker once for every such namespace of which it owns bundles.
    pub(super) owners: Vec<String>,
    /// The failure domains. Brokers that are in none count as one common domain.
    pub(super) domains: BTreeMap<String, FailureDomain>,
}

impl AntiAffinityLoad {
    /// Returns how many of the namespaces are in the broker's failure domain, and how many on the broker itself. Lower
    /// is better.
    pub(super) fn count_near(&self, broker: &str) -> (usize, usize) {
        let domain = |broker: &str| self.domains.values().position(|domain| domain.brokers.contains(broker));
        let in_domain = self.owners.iter().filter(|other| domain(other) == domain(broker)).count();
        (in_domain, self.owners.iter().filter(|other| *other == broker).count())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn policy(namespaces: &[&str], primary: &str, scope: &str) -> IsolationPolicy {
        let failover =
            json!({"policy_type": "min_available", "parameters": {"min_limit": "2", "usage_threshold": "80"}});
        let policy = json!({
            "namespaces": namespaces, "primary": [primary], "secondary": ["s:1"], "auto_failover_policy": failover, "unload_scope": scope,
        });
        serde_json::from_value(policy).unwrap()
    }

    #[test]
    fn primary_brokers_are_kept_for_their_namespaces() {
        let of_java = ("j".to_owned(), policy(&[r"(o)\1"], "x", "none"));
        let mut left_out = 0;
        let isolation =
            Isolation::new(&[of_java, ("p".to_owned(), policy(&["t/(?!o).*"], r"p\d", "none"))].into(), |_| {
                left_out += 1
            });
        assert_eq!(left_out, 1);
        for (namespace, running, expected) in [
            ("t/n", "p1:1 p2:1 s:1 x:1", "p1:1 p2:1"),
            ("t/n", "p1:1 p22:1 s:1 s:2", "p1:1 s:1"),
            ("t/n", "x:1", ""),
            ("at/n", "p1:1 s:1 x:1", "s:1 x:1"),
            ("at/n", "p1:1", ""),
            ("t/o", "p1:1 x:1", "x:1"),
        ] {
            let running: Vec<&str> = running.split(' ').collect();
            assert_eq!(isolation.allowed(namespace, &running).join(" "), expected, "{namespace} on {running:?}");
        }
    }

    #[test]
    fn the_unload_scope_selects_the_namespaces_to_unload() {
        let old = policy(&["a", "b"], "p", "none");
        for (primary, scope, expected) in
            [("p", "changed", "ac"), ("q", "changed", "abc"), ("p", "all_matching", "abc"), ("q", "none", "")]
        {
            let moved = Patterns::namespaces_to_unload(Some(&old), &policy(&["b", "c"], primary, scope));
            assert_eq!(
                ["a", "b", "c", "d"].into_iter().filter(|name| moved.matches(name)).collect::<String>(),
                expected
            );
        }
    }

    #[test]
    fn domains_count_before_brokers() {
        let domains = serde_json::from_value(json!({"one": {"brokers": ["a", "b"]}})).unwrap();
        let load = AntiAffinityLoad { owners: ["a", "a", "c"].map(str::to_owned).into(), domains };
        assert_eq!(["a", "b", "c", "d"].map(|broker| load.count_near(broker)), [(2, 2), (2, 0), (1, 1), (1, 0)]);
    }
}
