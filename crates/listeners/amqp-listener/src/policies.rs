//! The settings of a virtual host: its policies, which give arguments to the queues and exchanges whose names they match,
//! and its default queue type. No I/O.
//!
//! This is a stored format: [`HostSettings`] is one node of the metadata store, in JSON. The records of queues and
//! exchanges have only what was declared, and each broker applies the policies to its copy of them.
//!
//! From cluster version 0.7 on, a policy is *dated*: it has the time from which it holds, and stays as a *retired* one when
//! it is replaced or deleted. So every broker can tell which TTL a queue had when a message was published.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use broker::api::{ClusterVersion, Feature};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::exception::{Code, Exception};
use crate::patterns::Pattern;
use crate::records::{Overflow, QueueArguments, QueueSpec, interval_ms};
use crate::retries::{self, DelayedRetry};
use crate::ttl_history::TtlHistory;

const VERSION: u32 = 1;

/// The version of the settings that need cluster version 0.7.
const DATED_VERSION: u32 = 2;

/// The most policies of a virtual host, and the most retired ones. Each broker keeps their patterns compiled.
pub const MAX_POLICIES: usize = 500;

/// The keys of a definition that have an effect, besides [`retries::KEYS`].
const APPLIED: [&str; 12] = [
    "message-ttl",
    "expires",
    "max-length",
    "max-length-bytes",
    "delivery-limit",
    "consumer-timeout",
    "dead-letter-exchange",
    "dead-letter-routing-key",
    "overflow",
    "max-age",
    "stream-max-segment-size-bytes",
    "alternate-exchange",
];

/// The prefixes of the keys that tell RabbitMQ how to store and replicate a queue. No client can tell their effect.
const HINTS: [&str; 5] = ["ha-", "queue-", "max-in-memory-", "target-group-size", "dead-letter-strategy"];

/// The keys that an operator policy may have, besides [`retries::KEYS`].
const OPERATOR_KEYS: [&str; 10] = [
    "message-ttl",
    "expires",
    "max-length",
    "max-length-bytes",
    "delivery-limit",
    "overflow",
    "max-in-memory-length",
    "max-in-memory-bytes",
    "queue-version",
    "target-group-size",
];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct HostSettings {
    pub(crate) description: String,
    pub(crate) tags: Vec<String>,
    pub(crate) default_queue_type: QueueType,
    policies: BTreeMap<String, Policy>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    operator_policies: BTreeMap<String, Policy>,
    /// In the order of their ends.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    retired: Vec<Retired>,
    /// Retired policies that ended by this time have been dropped. No policy gives a TTL to the messages from before it.
    #[serde(skip_serializing_if = "Option::is_none")]
    forgotten_ms: Option<u64>,
    /// The name of the virtual host, if its namespace does not tell it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) name: Option<String>,
}

/// One policy of each level applies to a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Level {
    Tenant,
    /// Only superusers set these. They limit what the policies of a tenant and the arguments of its queues allow.
    Operator,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Retired {
    level: Level,
    name: String,
    /// The first Unix time at which it no longer held.
    until_ms: u64,
    policy: Policy,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum QueueType {
    /// Some releases of RabbitMQ export the alias for a virtual host without a default.
    #[default]
    #[serde(alias = "undefined")]
    Classic,
    Quorum,
    Stream,
}

/// Its fields have RabbitMQ's names.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Policy {
    pub(crate) pattern: String,
    #[serde(rename = "apply-to", default)]
    pub(crate) apply_to: Target,
    #[serde(default)]
    pub(crate) priority: i64,
    pub(crate) definition: Map<String, Value>,
    /// Who has set it, as in [`QueueSpec`]. The limits that it gives are enforced with these permissions.
    #[serde(default)]
    pub(crate) role: Option<String>,
    #[serde(default)]
    pub(crate) host: Option<IpAddr>,
    /// The Unix time from which it holds. An undated policy keeps the meaning that it had under cluster version 0.6: its
    /// TTL reaches all messages, and it applies to every type of queue.
    #[serde(rename = "sinceMs", default, skip_serializing_if = "Option::is_none")]
    since_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Target {
    #[default]
    All,
    Exchanges,
    Queues,
    ClassicQueues,
    QuorumQueues,
    Streams,
}

/// The settings with their compiled policies.
#[derive(Default)]
pub(crate) struct Policies {
    pub(crate) settings: HostSettings,
    /// The highest priority comes first. Of each level, only the first that matches and holds applies.
    rules: Vec<Rule>,
}

/// What the policies make of a queue.
pub(crate) struct Applied {
    pub(crate) policy: Option<String>,
    pub(crate) operator_policy: Option<String>,
    pub(crate) spec: QueueSpec,
}

struct Rule {
    level: Level,
    name: String,
    /// Set if it is retired.
    until_ms: Option<u64>,
    policy: Policy,
    pattern: Arc<Pattern>,
    effects: Effects,
}

/// The [`APPLIED`] keys of a definition.
#[derive(Clone, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Effects {
    message_ttl: Option<u64>,
    expires: Option<u64>,
    max_length: Option<u64>,
    max_length_bytes: Option<u64>,
    /// A negative limit is none.
    delivery_limit: Option<i64>,
    consumer_timeout: Option<u64>,
    dead_letter_exchange: Option<String>,
    dead_letter_routing_key: Option<String>,
    overflow: Option<Overflow>,
    max_age: Option<String>,
    stream_max_segment_size_bytes: Option<u64>,
    alternate_exchange: Option<String>,
    #[serde(skip)]
    retry: DelayedRetry,
}

#[derive(Serialize, Deserialize)]
struct Stored {
    version: u32,
    #[serde(flatten)]
    settings: HostSettings,
}

impl HostSettings {
    pub(crate) fn decode(bytes: &[u8]) -> Result<HostSettings, String> {
        match serde_json::from_slice(bytes).map_err(|error| error.to_string())? {
            Stored { version: VERSION | DATED_VERSION, settings } => Ok(settings),
            Stored { version, .. } => Err(format!("it has version {version}, and this broker knows {DATED_VERSION}")),
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let stored = Stored { version: if self.is_dated() { DATED_VERSION } else { VERSION }, settings: self.clone() };
        serde_json::to_vec(&stored).expect("the settings have only string keys").into()
    }

    pub(crate) fn policies(&self, level: Level) -> &BTreeMap<String, Policy> {
        match level {
            Level::Tenant => &self.policies,
            Level::Operator => &self.operator_policies,
        }
    }

    /// Returns the date of a change that is made now, or `None` while changes are not dated. It is after the publish time
    /// of every message so far, and after every earlier change.
    pub(crate) fn date_of_change(&self, version: ClusterVersion, now_ms: u64) -> Option<u64> {
        let dates = self.all().flat_map(|(_, _, until_ms, policy)| [policy.since_ms, until_ms]).flatten();
        (version.allows(Feature::AmqpDatedPolicies) || self.is_dated()).then(|| dates.fold(now_ms + 1, u64::max))
    }

    /// Returns whether it has replaced a policy.
    ///
    /// Setting the same policy again changes only its author. If that dated it, repeating an import after an upgrade could
    /// take a queue's dead letter exchange away.
    pub(crate) fn set_policy(&mut self, level: Level, name: &str, policy: &Policy, date_ms: Option<u64>) -> bool {
        if let Some(old) = self.policies_mut(level).get_mut(name)
            && (&old.pattern, old.apply_to, old.priority) == (&policy.pattern, policy.apply_to, policy.priority)
            && old.definition == policy.definition
        {
            old.role.clone_from(&policy.role);
            old.host = policy.host;
            return true;
        }
        let has_replaced = self.remove_policy(level, name, date_ms);
        self.policies_mut(level).insert(name.to_owned(), Policy { since_ms: date_ms, ..policy.clone() });
        has_replaced
    }

    /// Returns whether there was one.
    pub(crate) fn remove_policy(&mut self, level: Level, name: &str, date_ms: Option<u64>) -> bool {
        let Some(since_ms) = self.policies(level).get(name).map(|policy| policy.since_ms) else { return false };
        // One without a TTL matters too, if it has kept another from applying.
        let matters = self.all().any(|(_, _, until_ms, other)| {
            other.definition.contains_key("message-ttl") && (until_ms.is_none() || until_ms > since_ms)
        });
        if let Some((policy, until_ms)) = self.policies_mut(level).remove(name).zip(date_ms.filter(|_| matters)) {
            self.retired.push(Retired { level, name: name.to_owned(), until_ms, policy });
        }
        true
    }

    /// Forgets the oldest retired policies until they are within their limit, and the node within `max_bytes`.
    pub(crate) fn make_room(&mut self, max_bytes: usize) {
        while self.retired.len() > MAX_POLICIES || !self.retired.is_empty() && self.encode().len() > max_bytes {
            let count = self.retired.len().saturating_sub(MAX_POLICIES).max(self.retired.len().div_ceil(8));
            self.forgotten_ms = self.retired.drain(..count).map(|retired| retired.until_ms).max();
        }
    }

    fn policies_mut(&mut self, level: Level) -> &mut BTreeMap<String, Policy> {
        match level {
            Level::Tenant => &mut self.policies,
            Level::Operator => &mut self.operator_policies,
        }
    }

    /// Returns each policy with its level, its name, and its end if it is retired.
    fn all(&self) -> impl Iterator<Item = (Level, &str, Option<u64>, &Policy)> {
        let present =
            move |level| self.policies(level).iter().map(move |(name, policy)| (level, &**name, None, policy));
        let retired = self.retired.iter().map(|one| (one.level, &*one.name, Some(one.until_ms), &one.policy));
        Level::ALL.into_iter().flat_map(present).chain(retired)
    }

    fn is_dated(&self) -> bool {
        self.name.is_some()
            || self.forgotten_ms.is_some()
            || self.all().any(|(_, _, until_ms, policy)| until_ms.or(policy.since_ms).is_some())
    }
}

impl Level {
    pub(crate) const ALL: [Level; 2] = [Level::Tenant, Level::Operator];
}

impl Target {
    fn of_queue(arguments: &QueueArguments) -> Target {
        match (&arguments.stream, arguments.quorum) {
            (Some(_), _) => Target::Streams,
            (None, true) => Target::QuorumQueues,
            (None, false) => Target::ClassicQueues,
        }
    }

    /// Whether a key of a policy is foreign to this type of queue. The keys are those of RabbitMQ 4.2.
    fn lacks(self, key: &str) -> bool {
        match key {
            "max-age" | "stream-max-segment-size-bytes" | "initial-cluster-size" => self != Target::Streams,
            "delivery-limit" | "dead-letter-strategy" | "target-group-size" => self != Target::QuorumQueues,
            "max-in-memory-length" | "max-in-memory-bytes" => self != Target::QuorumQueues,
            "max-priority" | "queue-mode" | "queue-master-locator" => self != Target::ClassicQueues,
            "ha-mode" | "ha-params" | "ha-sync-mode" => self != Target::ClassicQueues,
            "ha-promote-on-shutdown" | "ha-promote-on-failure" => self != Target::ClassicQueues,
            "message-ttl" | "expires" | "max-length" | "overflow" => self == Target::Streams,
            "dead-letter-exchange" | "dead-letter-routing-key" => self == Target::Streams,
            _ => false,
        }
    }
}

impl QueueType {
    /// Returns the `x-queue-type` of a queue that is declared without one. Only a classic queue can be temporary.
    pub(crate) fn implied(self, durable: bool, is_temporary: bool) -> Option<&'static str> {
        match self {
            _ if !durable || is_temporary => None,
            QueueType::Classic => None,
            QueueType::Quorum => Some("quorum"),
            QueueType::Stream => Some("stream"),
        }
    }
}

/// A feature that the cluster version must allow before a policy is stored.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Needed {
    pub(crate) feature: Feature,
    /// What a refusal calls it.
    pub(crate) attempt: &'static str,
}

impl Policy {
    /// Returns the feature that it needs, if any. This can take milliseconds.
    pub(crate) fn check(&self, level: Level, name: &str) -> Result<Option<Needed>, Exception> {
        if !(1..=255).contains(&name.len()) {
            return Err(invalid("a name has 1 to 255 bytes"));
        }
        let has_look_around = matches!(*Rule::of((level, name, None, self), None)?.pattern, Pattern::Backtracking(_));
        if level == Level::Tenant {
            let needed = Needed { feature: Feature::AmqpLookAround, attempt: "this pattern's look-around" };
            return Ok(has_look_around.then_some(needed));
        }
        let is_allowed = |key: &str| OPERATOR_KEYS.contains(&key) || retries::KEYS.contains(&key);
        match self.definition.keys().find(|key| !is_allowed(key)) {
            Some(key) => Err(invalid(format!("an operator policy cannot have the key '{key:.255}'"))),
            None => Ok(Some(Needed { feature: Feature::AmqpOperatorPolicies, attempt: "operator policies" })),
        }
    }

    /// Returns it with an author, whatever a client has said.
    pub(crate) fn signed(self, role: Option<String>, host: Option<IpAddr>) -> Policy {
        Policy { role, host, ..self }
    }

    fn applies_to(&self, queue_type: Target) -> bool {
        [Target::All, Target::Queues, queue_type].contains(&self.apply_to)
            && (self.since_ms.is_none() || !self.definition.keys().any(|key| queue_type.lacks(key)))
    }

    /// Returns the keys of its definition that would change what clients see on RabbitMQ, and have no effect here.
    pub(crate) fn unsupported(&self) -> Vec<&str> {
        let is_known = |key: &str| {
            APPLIED.contains(&key) || retries::KEYS.contains(&key) || HINTS.iter().any(|hint| key.starts_with(hint))
        };
        self.definition.keys().map(String::as_str).filter(|key| !is_known(key)).collect()
    }
}

impl Policies {
    /// Returns the policies of other settings. Only new patterns are compiled, because each can take milliseconds.
    pub(crate) fn with(&self, settings: HostSettings) -> Result<Policies, Exception> {
        let mut sorted = Vec::from_iter(settings.all());
        sorted.sort_by_key(|(_, name, _, policy)| (Reverse(policy.priority), *name));
        let mut known = BTreeMap::from_iter(self.rules.iter().map(|rule| (&rule.policy.pattern, rule.pattern.clone())));
        let mut rules = Vec::new();
        for listed @ (.., policy) in sorted {
            let rule = Rule::of(listed, known.get(&policy.pattern).cloned())?;
            known.insert(&policy.pattern, rule.pattern.clone());
            rules.push(rule);
        }
        Ok(Policies { settings, rules })
    }

    /// Returns `None` if no policy applies to the queue or has applied to it.
    pub(crate) fn of_queue(&self, name: &str, stored: &QueueSpec) -> Option<Applied> {
        let declared = stored.declared_arguments();
        let queue_type = Target::of_queue(declared);
        let is_match = |rule: &&Rule| rule.policy.applies_to(queue_type) && rule.pattern.matches(name);
        let matching = Vec::from_iter(self.rules.iter().filter(is_match));
        matching.first()?;
        let present = |level| matching.iter().copied().find(|rule| rule.level == level && rule.until_ms.is_none());
        let [of_tenant, of_operator] = Level::ALL.map(present);
        let effects = Effects::merge(of_tenant.map(|rule| &rule.effects), of_operator.map(|rule| &rule.effects));
        let mut arguments = effects.apply(base_of(stored, of_tenant));
        // An earlier release has stored the effect of a policy that the operator cannot see among the others.
        if arguments.dead_letter_exchange.is_none() {
            arguments.dead_letter_exchange.clone_from(&stored.arguments.dead_letter_exchange);
            arguments.dead_letter_routing_key.clone_from(&stored.arguments.dead_letter_routing_key);
        }
        let mut earlier_ttls = self.earlier_ttls(&matching, stored, &arguments);
        earlier_ttls.drop_last_if(arguments.message_ttl_ms);
        let author = match of_tenant.filter(|rule| rule.effects.apply(declared) != *declared) {
            // A client that names its own dead letter exchange must not get the permissions of an administrator for it.
            Some(rule) if declared.dead_letter_exchange.is_none() => Some(rule),
            _ if arguments.dead_letter_exchange.is_some() => None,
            _ => of_operator.or_else(|| {
                let with_ttl = matching.iter().copied().filter(|rule| rule.effects.message_ttl.is_some());
                with_ttl.filter(|rule| rule.until_ms.is_some()).max_by_key(|rule| rule.until_ms)
            }),
        };
        let mut spec =
            QueueSpec { arguments, earlier_ttls, before_policy: Some(Box::new(declared.clone())), ..stored.clone() };
        if let Some(Rule { policy, .. }) = author {
            spec.role.clone_from(&policy.role);
            spec.host = policy.host;
        }
        let [policy, operator_policy] = [of_tenant, of_operator].map(|rule| Some(rule?.name.clone()));
        Some(Applied { policy, operator_policy, spec })
    }

    /// Returns the name of the policy of an exchange, and the alternate exchange that it gives.
    pub(crate) fn of_exchange(&self, name: &str) -> Option<(&str, Option<&str>)> {
        let rule = self.rules.iter().find(|rule| {
            (rule.level, rule.until_ms) == (Level::Tenant, None)
                && [Target::All, Target::Exchanges].contains(&rule.policy.apply_to)
                && !name.is_empty()
                && rule.pattern.matches(name)
        })?;
        Some((&rule.name, rule.effects.alternate_exchange.as_deref()))
    }

    /// Goes through the times at which the rules that match a queue, or its own TTL, have changed.
    fn earlier_ttls(&self, matching: &[&Rule], stored: &QueueSpec, present: &QueueArguments) -> TtlHistory {
        // When an undated policy was set, its TTL could not outlast its dead letter exchange, so nobody meant it to.
        let ttl_of = |rule: &Rule| {
            let has_lost_exchange =
                rule.effects.dead_letter_exchange.is_some() && present.dead_letter_exchange.is_none();
            rule.effects.message_ttl.filter(|_| rule.policy.since_ms.is_some() || !has_lost_exchange)
        };
        // The indexes of the rules that begin or end at each time.
        let mut changes = BTreeMap::<u64, Vec<usize>>::new();
        changes.extend(stored.earlier_ttls.ends().chain(self.settings.forgotten_ms).map(|time| (time, Vec::new())));
        for (index, rule) in matching.iter().enumerate() {
            for time in [Some(rule.policy.since_ms.unwrap_or(0)), rule.until_ms].into_iter().flatten() {
                changes.entry(time).or_default().push(index);
            }
        }
        let mut holding = Level::ALL.map(|_| BTreeSet::<usize>::new());
        let mut history = TtlHistory::default();
        for (until_ms, changed) in changes {
            if let Some(last_ms) = until_ms.checked_sub(1) {
                let first = holding.each_ref().map(|indexes| Some(matching[*indexes.first()?]));
                let own = base_of(stored, first[Level::Tenant as usize]).message_ttl_ms;
                let by_policy = first.into_iter().flatten().filter_map(ttl_of).min();
                let is_known = Some(until_ms) > self.settings.forgotten_ms;
                history.push(until_ms, lower(stored.earlier_ttls.at(last_ms, own), by_policy.filter(|_| is_known)));
            }
            for index in changed {
                let indexes = &mut holding[matching[index].level as usize];
                if !indexes.remove(&index) {
                    indexes.insert(index);
                }
            }
        }
        history
    }
}

impl Rule {
    fn of(
        (level, name, until_ms, policy): (Level, &str, Option<u64>, &Policy),
        known: Option<Arc<Pattern>>,
    ) -> Result<Rule, Exception> {
        let pattern = known.map_or_else(|| Pattern::compile(&policy.pattern).map(Arc::new), Ok)?;
        let effects = Effects::parse(&policy.definition)?;
        Ok(Rule { level, name: name.to_owned(), until_ms, policy: policy.clone(), pattern, effects })
    }
}

impl Effects {
    fn parse(definition: &Map<String, Value>) -> Result<Effects, Exception> {
        let parse = |fields| serde_json::from_value::<Effects>(Value::Object(fields));
        for (key, value) in definition {
            let wrong = |why: &str| invalid(format!("invalid value of '{key:.255}': {why:.255}"));
            let one = parse(Map::from_iter([(key.clone(), value.clone())])).map_err(|why| wrong(&why.to_string()))?;
            let names = [&one.dead_letter_exchange, &one.dead_letter_routing_key, &one.alternate_exchange];
            if [one.expires, one.consumer_timeout].contains(&Some(0)) {
                return Err(wrong("expected an integer of at least 1"));
            } else if names.into_iter().flatten().any(|name| name.len() > 255) {
                return Err(wrong("expected a string of at most 255 bytes"));
            } else if one.max_age.is_some_and(|age| interval_ms(&age).is_none()) {
                return Err(wrong("expected a number and one of the units Y, M, D, h, m and s"));
            }
        }
        let effects = parse(definition.clone()).map_err(|why| invalid(why.to_string()))?;
        Ok(Effects { retry: DelayedRetry::of(definition, ""), ..effects })
    }

    /// Of two limits, the lower one holds. The operator's overflow takes precedence.
    fn merge(of_tenant: Option<&Effects>, of_operator: Option<&Effects>) -> Effects {
        let own = of_tenant.cloned().unwrap_or_default();
        let Some(operator) = of_operator else { return own };
        let delivery_limits = own.delivery_limit.into_iter().chain(operator.delivery_limit);
        Effects {
            message_ttl: lower(own.message_ttl, operator.message_ttl),
            expires: lower(own.expires, operator.expires),
            max_length: lower(own.max_length, operator.max_length),
            max_length_bytes: lower(own.max_length_bytes, operator.max_length_bytes),
            delivery_limit: delivery_limits.min_by_key(|limit| (limit.is_negative(), *limit)),
            overflow: operator.overflow.or(own.overflow),
            retry: own.retry.under_operator(operator.retry),
            ..own
        }
    }

    /// Of two limits, the lower one holds. Otherwise the policy takes precedence for a stream, and the argument for a queue.
    fn apply(&self, declared: &QueueArguments) -> QueueArguments {
        let mut all = declared.clone();
        all.consumer_timeout_ms = lower(all.consumer_timeout_ms, self.consumer_timeout);
        if let Some(stream) = &mut all.stream {
            stream.max_age = self.max_age.clone().or(stream.max_age.take());
            stream.max_bytes = self.max_length_bytes.or(stream.max_bytes);
            stream.segment_bytes = self.stream_max_segment_size_bytes.or(stream.segment_bytes);
            return all;
        }
        all.message_ttl_ms = lower(all.message_ttl_ms, self.message_ttl);
        all.expires_ms = lower(all.expires_ms, self.expires);
        all.max_length = lower(all.max_length, self.max_length);
        if all.overflow == Overflow::DropHead {
            all.overflow = self.overflow.unwrap_or_default();
        }
        let bytes = lower(declared.max_bytes(), self.max_length_bytes);
        (all.max_length_bytes, all.reject_above_bytes) =
            if all.overflow == Overflow::DropHead { (bytes, None) } else { (None, bytes) };
        all.dead_letter_exchange = all.dead_letter_exchange.or_else(|| self.dead_letter_exchange.clone());
        if all.dead_letter_exchange.is_some() && all.dead_letter_routing_key.is_none() {
            all.dead_letter_routing_key.clone_from(&self.dead_letter_routing_key);
        }
        if all.quorum {
            all.retry_by_policy = self.retry;
        }
        if let Some(limit) = self.delivery_limit.filter(|_| all.quorum) {
            (all.delivery_limit, all.has_default_limit) = (lower(all.delivery_limit, limit.try_into().ok()), false);
        }
        all
    }
}

/// Returns the arguments to which policies add. A tenant's policy replaces one that an earlier release has made arguments.
fn base_of<'a>(stored: &'a QueueSpec, of_tenant: Option<&Rule>) -> &'a QueueArguments {
    if of_tenant.is_some() { stored.declared_arguments() } else { &stored.arguments }
}

fn lower(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).min()
}

fn invalid(why: impl Into<String>) -> Exception {
    Code::PreconditionFailed.because(why)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::definitions::checked_table;

    const GOLDEN: &str = r#"{"version":1,"description":"d","tags":["t"],"defaultQueueType":"quorum","policies":{"p":{"pattern":"^q","apply-to":"quorum_queues","priority":2,"definition":{"message-ttl":5},"role":"admin","host":"10.0.0.1"}}}"#;

    const DATED_GOLDEN: &str = r#"{"version":2,"description":"","tags":[],"defaultQueueType":"classic","policies":{},"operatorPolicies":{"o":{"pattern":"","apply-to":"all","priority":0,"definition":{"max-length":2},"role":"o","host":null,"sinceMs":7}},"retired":[{"level":"tenant","name":"p","untilMs":9,"policy":{"pattern":"","apply-to":"all","priority":0,"definition":{"message-ttl":1},"role":"p","host":null,"sinceMs":5}}],"forgottenMs":3,"name":"my app"}"#;

    /// A date or 0 for none, the name of a policy or `!` and that of an operator policy, and its definition or null to
    /// delete it. Each policy matches all names, and its author has its name. The earlier name takes precedence.
    type Change<'a> = (u64, &'a str, Value);

    fn changed(changes: &[Change<'_>]) -> HostSettings {
        let mut settings = HostSettings::default();
        for (date_ms, name, definition) in changes {
            let (level, name) = name.strip_prefix('!').map_or((Level::Tenant, *name), |name| (Level::Operator, name));
            let date_ms = Some(*date_ms).filter(|date_ms| *date_ms > 0);
            match serde_json::from_value(json!({"pattern": "", "definition": definition, "role": name})) {
                Ok(policy) => settings.set_policy(level, name, &policy, date_ms),
                Err(_) => settings.remove_policy(level, name, date_ms),
            };
        }
        settings
    }

    fn applied(changes: &[Change<'_>], arguments: Value) -> Option<Applied> {
        Policies::default().with(changed(changes)).unwrap().of_queue("q", &queue(arguments))
    }

    fn queue(arguments: Value) -> QueueSpec {
        let arguments = QueueArguments::parse(&checked_table(arguments).unwrap()).unwrap();
        QueueSpec { arguments, ..QueueSpec::default() }
    }

    #[test]
    fn the_stored_form_stays_the_same() {
        assert_eq!(HostSettings::decode(GOLDEN.as_bytes()).unwrap().encode(), GOLDEN);
        assert!(HostSettings::decode(GOLDEN.replacen('1', "3", 1).as_bytes()).is_err());
        let mut dated =
            changed(&[(5, "p", json!({"message-ttl": 1})), (7, "!o", json!({"max-length": 2})), (9, "p", json!(null))]);
        dated.name = Some("my app".to_owned());
        dated.forgotten_ms = Some(3);
        assert_eq!(dated.encode(), DATED_GOLDEN);
        assert_eq!(HostSettings::decode(DATED_GOLDEN.as_bytes()), Ok(dated));
    }

    #[test]
    fn nothing_is_dated_under_cluster_version_0_6() {
        let mut settings = HostSettings::decode(GOLDEN.as_bytes()).unwrap();
        let policy = settings.policies["p"].clone();
        let date_ms = settings.date_of_change(ClusterVersion::V0_6, 9);
        assert!(settings.remove_policy(Level::Tenant, "p", date_ms));
        assert!(!settings.set_policy(Level::Tenant, "p", &policy, date_ms));
        assert_eq!(settings.encode(), GOLDEN);
    }

    #[test]
    fn a_message_has_the_ttl_that_held_when_it_was_published() {
        let ttl = |ms: u64| json!({ "message-ttl": ms });
        let (other, none) = (json!({"max-length": 1}), json!(null));
        // The expected TTLs are those of the times 5, 15, 25, 35 and 45. The queue has declared 9.
        for (what, changes, expected) in [
            ("set", vec![(10, "p", ttl(1))], [9, 1, 1, 1, 1]),
            ("undated", vec![(0, "p", ttl(1))], [1, 1, 1, 1, 1]),
            ("set again", vec![(10, "p", ttl(1)), (30, "p", ttl(1))], [9, 1, 1, 1, 1]),
            ("dated later", vec![(0, "p", ttl(1)), (20, "p", ttl(2))], [1, 1, 2, 2, 2]),
            (
                "raised and removed",
                vec![(10, "p", ttl(1)), (20, "p", ttl(2)), (40, "p", none.clone())],
                [9, 1, 2, 2, 9],
            ),
            ("hidden", vec![(10, "a", other.clone()), (20, "p", ttl(1)), (30, "a", none.clone())], [9, 9, 9, 1, 1]),
            (
                "hidden to its end",
                vec![(10, "a", other.clone()), (20, "p", ttl(1)), (30, "p", none.clone()), (40, "a", none.clone())],
                [9, 9, 9, 9, 9],
            ),
            (
                "operator",
                vec![(10, "p", ttl(3)), (20, "!o", ttl(2)), (30, "p", ttl(1)), (40, "p", other)],
                [9, 3, 2, 1, 2],
            ),
        ] {
            let spec = applied(&changes, json!({"x-message-ttl": 9})).unwrap().spec;
            let found = [5, 15, 25, 35, 45].map(|time| spec.earlier_ttls.at(time, spec.arguments.message_ttl_ms));
            assert_eq!(found, expected.map(Some), "{what}");
        }
    }

    #[test]
    fn an_undated_policy_drops_no_message_that_it_would_have_dead_lettered() {
        let old = json!({"message-ttl": 1, "dead-letter-exchange": "x", "delivery-limit": 5});
        let other = json!({"message-ttl": 1, "dead-letter-exchange": "x", "delivery-limit": 6});
        for (later, expected) in [(old.clone(), (Some(1), Some("x"))), (other, (None, None))] {
            let spec = applied(&[(0, "p", old.clone()), (10, "p", later)], json!({})).unwrap().spec;
            let ttl_ms = spec.earlier_ttls.at(5, spec.arguments.message_ttl_ms);
            assert_eq!((ttl_ms, spec.arguments.dead_letter_exchange.as_deref()), expected);
        }
    }

    #[test]
    fn a_forgotten_policy_lets_no_other_reach_back() {
        let mut changes = vec![(10, "p", json!({"message-ttl": 1}))];
        changes.extend((10..=511).map(|time| (time, "a", json!({ "max-length": time }))));
        changes.push((600, "a", json!(null)));
        let mut settings = changed(&changes);
        settings.make_room(usize::MAX);
        assert!(settings.retired.len() <= MAX_POLICIES);
        let spec = Policies::default().with(settings).unwrap().of_queue("q", &queue(json!({}))).unwrap().spec;
        assert_eq!(
            [10, 599, 600].map(|time| spec.earlier_ttls.at(time, spec.arguments.message_ttl_ms)),
            [None, None, Some(1)]
        );
    }

    #[test]
    fn a_dated_policy_with_a_foreign_key_gives_way_to_the_next() {
        for (date_ms, definition, expected) in [
            (1, json!({"delivery-limit": 1, "message-ttl": 1}), ["b", "a", "b"]),
            (0, json!({"delivery-limit": 1, "message-ttl": 1}), ["a", "a", "a"]),
            (1, json!({"ha-mode": "all"}), ["a", "b", "b"]),
            (1, json!({"max-age": "1D"}), ["b", "b", "a"]),
            (1, json!({"dead-letter-exchange": "x"}), ["a", "a", "b"]),
        ] {
            let changes = [(date_ms, "a", definition.clone()), (2, "b", json!({"max-length-bytes": 1}))];
            let policy = |kind| applied(&changes, json!({ "x-queue-type": kind })).unwrap().policy.unwrap();
            assert_eq!(["classic", "quorum", "stream"].map(policy), expected, "{definition}");
        }
    }

    #[test]
    fn an_operator_policy_limits_that_of_the_tenant() {
        let changes = [
            (1, "p", json!({"max-length": 9, "expires": 1, "delivery-limit": -1, "overflow": "reject-publish"})),
            (2, "!o", json!({"max-length": 2, "expires": 5, "delivery-limit": 30, "overflow": "drop-head"})),
        ];
        let expected = json!({"x-queue-type": "quorum", "x-max-length": 2, "x-expires": 1, "x-delivery-limit": 30});
        assert_eq!(
            applied(&changes, json!({"x-queue-type": "quorum"})).unwrap().spec.arguments,
            queue(expected).arguments
        );
    }

    #[test]
    fn an_operator_lends_no_permissions_to_a_dead_letter_exchange() {
        let role = |changes: &[Change<'_>], arguments| applied(changes, arguments).unwrap().spec.role;
        let limit = (1, "!o", json!({"max-length": 1}));
        let retired = [(1, "p", json!({"message-ttl": 1})), (2, "p", json!(null))];
        assert_eq!(role(std::slice::from_ref(&limit), json!({})).as_deref(), Some("o"));
        assert_eq!(role(std::slice::from_ref(&limit), json!({"x-dead-letter-exchange": "x"})), None);
        assert_eq!(role(&[limit, (2, "p", json!({"dead-letter-exchange": "x"}))], json!({})).as_deref(), Some("p"));
        assert_eq!(role(&retired, json!({})).as_deref(), Some("p"));
        assert_eq!(role(&retired, json!({"x-dead-letter-exchange": "x"})), None);
    }

    #[test]
    fn only_limits_without_a_dead_letter_exchange_of_the_client_are_enforced_as_the_administrator() {
        let policies = Policies::default().with(HostSettings::decode(GOLDEN.as_bytes()).unwrap()).unwrap();
        let role = |name, arguments| policies.of_queue(name, &queue(arguments)).map(|applied| applied.spec.role);
        assert_eq!(role("q", json!({"x-queue-type": "quorum"})), Some(Some("admin".to_owned())));
        assert_eq!(role("q", json!({"x-queue-type": "quorum", "x-dead-letter-exchange": "x"})), Some(None));
        assert_eq!([role("q", json!({})), role("r", json!({"x-queue-type": "quorum"}))], [None, None]);
    }

    #[test]
    fn a_policy_leaves_the_dead_letter_exchange_that_an_earlier_import_has_stored() {
        let policies = Policies::default().with(HostSettings::decode(GOLDEN.as_bytes()).unwrap()).unwrap();
        let before_policy = Some(Box::new(queue(json!({"x-queue-type": "quorum"})).arguments));
        let stored =
            QueueSpec { before_policy, ..queue(json!({"x-queue-type": "quorum", "x-dead-letter-exchange": "x"})) };
        let arguments = policies.of_queue("q", &stored).unwrap().spec.arguments;
        assert_eq!((arguments.message_ttl_ms, arguments.dead_letter_exchange.as_deref()), (Some(5), Some("x")));
    }

    #[test]
    fn a_definition_is_combined_with_the_arguments() {
        let (quorum, stream) = ("quorum", "stream");
        for (declared, definition, expected) in [
            (
                json!({"x-message-ttl": 3, "x-max-length": 9}),
                json!({"message-ttl": 5, "max-length": 2}),
                json!({"x-message-ttl": 3, "x-max-length": 2}),
            ),
            (
                json!({"x-max-length-bytes": 4}),
                json!({"overflow": "reject-publish"}),
                json!({"x-max-length-bytes": 4, "x-overflow": "reject-publish"}),
            ),
            (
                json!({"x-dead-letter-exchange": "a"}),
                json!({"dead-letter-exchange": "b", "dead-letter-routing-key": "k"}),
                json!({"x-dead-letter-exchange": "a", "x-dead-letter-routing-key": "k"}),
            ),
            (json!({}), json!({"delivery-limit": 1, "dead-letter-routing-key": "k", "max-age": "1D"}), json!({})),
            (
                json!({"x-queue-type": quorum}),
                json!({"delivery-limit": -1}),
                json!({"x-queue-type": quorum, "x-delivery-limit": -1}),
            ),
            (
                json!({"x-queue-type": stream, "x-max-age": "1h"}),
                json!({"max-age": "1D", "expires": 1}),
                json!({"x-queue-type": stream, "x-max-age": "1D"}),
            ),
        ] {
            let effects = Effects::parse(definition.as_object().unwrap()).unwrap();
            assert_eq!(effects.apply(&queue(declared).arguments), queue(expected).arguments, "{definition}");
        }
        for wrong in
            [json!({"expires": 0}), json!({"message-ttl": -1}), json!({"overflow": "x"}), json!({"max-age": "1"})]
        {
            assert!(Effects::parse(wrong.as_object().unwrap()).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_change_compiles_no_known_pattern_again() {
        let policy =
            |pattern| serde_json::from_value(json!({"pattern": pattern, "definition": {"message-ttl": 1}})).unwrap();
        let mut settings = HostSettings::default();
        settings.set_policy(Level::Tenant, "p", &policy("a"), Some(1));
        let before = Policies::default().with(settings.clone()).unwrap();
        settings.set_policy(Level::Tenant, "p", &policy("b"), Some(2));
        let [present, retired] = &before.with(settings).unwrap().rules[..] else { panic!("expected two rules") };
        assert!(present.pattern.matches("b") && Arc::ptr_eq(&retired.pattern, &before.rules[0].pattern));
    }
}
