//! The effective policies of one namespace's topics, shared by all shards that serve them.

use std::sync::Arc;

use parking_lot::RwLock;
use policies::avro::Schema;
use policies::events::{EventError, TopicPoliciesTable};
use policies::log::{LogConfigs, LogRecord};
use policies::{BacklogPolicy, BacklogQuota, Effective, RetentionPolicies, Scope, TopicPolicies};
use pulsar_proto::TopicName;
use runtime::HashMap;

use crate::limits::SharedLimits;
use crate::system_topics::{DEFAULT_FUNCTION_METADATA, holds_rocketmq_messages, is_amqp_delayed, is_system};

/// The current policies of a namespace and its topics. They are read only when a topic opens or its policies change.
pub struct EffectivePolicies {
    state: RwLock<State>,
}

/// The result of the last read of a topic's [`LogRecord`].
#[derive(Debug, PartialEq, Eq)]
pub enum KnownRecord {
    Read(LogRecord),
    Unreadable,
}

/// The contents of [`EffectivePolicies`].
struct State {
    /// Shared by all topics that have no policies of their own.
    namespace: Arc<Effective>,
    /// The policies of the namespace's system topics.
    system_topics: Arc<Effective>,
    topic_policies: TopicPoliciesTable,
    /// The records by the name without a partition suffix.
    log_records: HashMap<TopicName, KnownRecord>,
    /// The broker's retention.
    default_retention: RetentionPolicies,
    /// The full name of the topic that has the functions and connectors.
    function_metadata_topic: String,
    is_loaded: bool,
    /// Topics have stopped waiting for `topic_policies`, which have not been read yet.
    is_provisional: bool,
    /// The namespace's policies have changed and cannot be read.
    is_namespace_stale: bool,
    /// The rate limits of the namespace's resource group.
    group: SharedLimits,
}

impl EffectivePolicies {
    /// Creates the state from a namespace's policies, with no topic policies yet.
    pub fn new(of_namespace: Effective, group: SharedLimits) -> Self {
        let system_topics = Arc::new(of_namespace.of_system_topic());
        let (namespace, topic_policies) = (Arc::new(of_namespace), TopicPoliciesTable::default());
        let state = State {
            namespace,
            system_topics,
            topic_policies,
            is_loaded: false,
            is_provisional: false,
            is_namespace_stale: false,
            group,
            log_records: HashMap::default(),
            default_retention: RetentionPolicies::default(),
            function_metadata_topic: DEFAULT_FUNCTION_METADATA.to_owned(),
        };
        Self { state: RwLock::new(state) }
    }

    /// Sets the retention of topics without a policy. Otherwise they count as keeping nothing.
    #[must_use]
    pub fn with_default_retention(mut self, retention: RetentionPolicies) -> Self {
        self.state.get_mut().default_retention = retention;
        self
    }

    /// Names the topic that has the functions and connectors, from which no policy discards.
    #[must_use]
    pub fn with_function_metadata(mut self, topic: String) -> Self {
        self.state.get_mut().function_metadata_topic = topic;
        self
    }

    /// The effective policies of a topic or of one of its partitions.
    pub fn for_topic(&self, topic: &TopicName) -> Arc<Effective> {
        let state = self.state.read();
        if is_system(topic) {
            return state.system_topics.clone();
        }
        if state.is_provisional {
            return Arc::new(state.namespace.provisional());
        }
        let mut local = state.topic_policies.get(topic, Scope::Local).cloned();
        if let Some(configs) = state.log_configs(topic) {
            Arc::make_mut(local.get_or_insert_default())
                .follow_log_configs(&configs, &state.inherited_retention(topic));
        }
        let layers = state.topic_policies.get(topic, Scope::Global).into_iter().chain(&local);
        let mut all = layers.fold(state.namespace.clone(), |below, own| Arc::new(below.of_topic(own)));
        if is_amqp_delayed(topic) || holds_rocketmq_messages(topic) {
            keep_waiting_messages(Arc::make_mut(&mut all));
        } else if topic.as_str() == state.function_metadata_topic {
            let Effective { compaction_threshold_bytes, is_in_doubt, .. } = *all;
            all = Arc::new(Effective { compaction_threshold_bytes, is_in_doubt, ..all.discarding_nothing() });
        }
        if state.is_in_doubt(topic) {
            Arc::make_mut(&mut all).is_in_doubt = true;
        }
        all
    }

    /// The policies of the topics that have none of their own.
    pub fn of_namespace(&self) -> Arc<Effective> {
        self.state.read().namespace.clone()
    }

    /// The policies that an open topic enforces. It discards nothing while they are in doubt.
    pub fn enforced_on(&self, topic: &TopicName) -> Arc<Effective> {
        let all = self.for_topic(topic);
        if all.is_in_doubt { Arc::new(all.discarding_nothing()) } else { all }
    }

    /// Has a topic's local policies [follow](TopicPolicies::follow_log_configs) these configs.
    pub fn follow_log_configs(&self, topic: &TopicName, configs: &LogConfigs, local: &mut TopicPolicies) {
        local.follow_log_configs(configs, &self.state.read().inherited_retention(topic));
    }

    /// The log configs that are in effect for a topic.
    pub fn log_configs(&self, topic: &TopicName) -> Option<LogConfigs> {
        self.state.read().log_configs(topic)
    }

    pub fn log_record(&self, topic: &TopicName) -> Option<LogRecord> {
        self.state.read().log_record(topic).cloned()
    }

    /// Whether anything here suggests that the topic has a record.
    pub fn expects_log_record(&self, topic: &TopicName) -> bool {
        let state = self.state.read();
        state.is_provisional || state.known_record(topic).is_some() || state.log_configs(topic).is_some()
    }

    /// Replaces what is known of a topic's record, and returns whether that has changed.
    pub fn set_log_record(&self, topic: &TopicName, record: Option<KnownRecord>) -> bool {
        let records = &mut self.state.write().log_records;
        let has_changed = records.remove(topic) != record;
        records.extend(record.map(|record| (topic.clone(), record)));
        has_changed
    }

    /// The policies that are set on the topic itself.
    pub fn topic_policies(&self, topic: &TopicName, scope: Scope) -> Option<Arc<TopicPolicies>> {
        self.state.read().topic_policies.get(topic, scope).cloned()
    }

    /// Whether the policies of any topic itself have a retention or a TTL.
    pub fn has_own_retention_or_ttl(&self) -> bool {
        let table = &self.state.read().topic_policies;
        let has = |topic, scope| {
            table
                .get(topic, scope)
                .is_some_and(|own| own.retention_policies.is_some() || own.message_ttl_in_seconds.is_some())
        };
        table.topics().any(|topic| has(topic, Scope::Local) || has(topic, Scope::Global))
    }

    /// The rate limits shared by all topics of the namespace's resource group.
    pub fn group(&self) -> SharedLimits {
        self.state.read().group.clone()
    }

    /// Replaces the namespace's policies and its resource group's limits.
    pub fn set_namespace(&self, of_namespace: Effective, group: SharedLimits) {
        let mut state = self.state.write();
        state.group = group;
        state.is_namespace_stale = false;
        state.system_topics = Arc::new(of_namespace.of_system_topic());
        state.namespace = Arc::new(of_namespace);
    }

    /// Marks the policies of all topics as [provisional](Effective::is_provisional) until [`Self::set_topics`].
    pub fn set_provisional(&self) {
        let mut state = self.state.write();
        state.is_provisional = !state.is_loaded;
    }

    /// Puts the policies of all topics [in doubt](Effective::is_in_doubt) until [`Self::set_namespace`].
    pub fn set_namespace_stale(&self) {
        self.state.write().is_namespace_stale = true;
    }

    /// See [`TopicPoliciesTable::is_unreadable`].
    pub fn is_unreadable(&self, topic: &TopicName, scope: Scope) -> bool {
        self.state.read().topic_policies.is_unreadable(topic, scope)
    }

    /// Replaces all topic policies after a full reload. Returns whether any topic's policies may have changed.
    pub fn set_topics(&self, own: TopicPoliciesTable) -> bool {
        let has_some = own.topics().next().is_some();
        let mut state = self.state.write();
        let old = std::mem::replace(&mut state.topic_policies, own);
        state.is_loaded = true;
        std::mem::take(&mut state.is_provisional) || has_some || old.topics().next().is_some()
    }

    /// Applies one topic policy event; see [`TopicPoliciesTable::apply`].
    ///
    /// # Errors
    /// The event cannot be decoded, which puts the policies of its topic in doubt.
    pub fn apply(&self, key: &str, value: Option<&[u8]>, schema: &Schema) -> Result<Option<TopicName>, EventError> {
        self.state.write().topic_policies.apply(key, value, schema)
    }
}

impl State {
    fn known_record(&self, topic: &TopicName) -> Option<&KnownRecord> {
        if self.log_records.is_empty() { None } else { self.log_records.get(&topic.partitioned_topic()) }
    }

    fn log_record(&self, topic: &TopicName) -> Option<&LogRecord> {
        match self.known_record(topic)? {
            KnownRecord::Read(record) => Some(record),
            KnownRecord::Unreadable => None,
        }
    }

    fn log_configs(&self, topic: &TopicName) -> Option<LogConfigs> {
        let copy = self.topic_policies.get(topic, Scope::Local).and_then(|own| own.log_configs());
        let record = self.log_record(topic).filter(|record| record.applies || copy.is_some());
        copy.max(record.map(|record| record.log.clone()))
    }

    fn inherited_retention(&self, topic: &TopicName) -> RetentionPolicies {
        let global = self.topic_policies.get(topic, Scope::Global).and_then(|own| own.retention_policies.as_ref());
        global.or(self.namespace.retention.as_ref()).unwrap_or(&self.default_retention).clone()
    }

    fn is_in_doubt(&self, topic: &TopicName) -> bool {
        self.is_namespace_stale
            || [Scope::Local, Scope::Global].iter().any(|scope| self.topic_policies.is_unreadable(topic, *scope))
            || self.known_record(topic) == Some(&KnownRecord::Unreadable)
    }
}

/// No consumer could have taken a message that is not due, so its age does not count, and it is not evicted.
fn keep_waiting_messages(all: &mut Effective) {
    all.message_ttl = None;
    all.subscription_expiration = None;
    all.backlog_age = BacklogQuota::default();
    if all.backlog_size.policy == BacklogPolicy::ConsumerBacklogEviction {
        all.backlog_size.policy = BacklogPolicy::ProducerException;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn no_policy_discards_a_delayed_message_or_a_function() {
        let quota = BacklogQuota { limit_bytes: 9, limit_seconds: 1, policy: BacklogPolicy::ConsumerBacklogEviction };
        let namespace = Effective {
            message_ttl: Some(Duration::from_secs(1)),
            subscription_expiration: Some(Duration::from_secs(1)),
            backlog_size: quota,
            backlog_age: quota,
            ..Effective::default()
        };
        let all = EffectivePolicies::new(namespace.clone(), SharedLimits::default());
        let on = |name: &str| all.enforced_on(&TopicName::parse(name).unwrap());
        assert_eq!(*on("a/b/jobs"), namespace);
        let backlog_size = BacklogQuota { policy: BacklogPolicy::ProducerException, ..quota };
        let expected = Effective { backlog_size, backlog_age: BacklogQuota::default(), ..Effective::default() };
        for topic in ["a/b/__amqp_delayed__", "a/__b/SCHEDULE_1_shop_TOPIC", "a/__b/RMQ_SYS_TRANS_HALF_TOPIC"] {
            assert_eq!(*on(topic), expected, "{topic}");
        }
        assert!(on("a/b/SCHEDULE_1_shop_TOPIC").message_ttl.is_some() && on("a/__b/t").message_ttl.is_some());
        let unlimited = RetentionPolicies { retention_time_in_minutes: -1, retention_size_in_mb: -1 };
        assert_eq!(on("public/functions/metadata").retention, Some(unlimited));
        assert!(!on("public/functions/metadata").is_in_doubt);
        let moved = EffectivePolicies::new(namespace, SharedLimits::default())
            .with_function_metadata("persistent://a/b/jobs".to_owned());
        assert_eq!(moved.enforced_on(&TopicName::parse("a/b/jobs").unwrap()), on("public/functions/metadata"));
    }
}
