//! Topic-level policies: the settings of one topic that override those of its namespace. The types mirror Pulsar's
//! stored form.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::rates::{DispatchRate, PublishRate, SubscribeRate};
use crate::stored::{
    AutoSubscriptionCreationOverride, BacklogQuotas, InactiveTopicPolicies, PersistencePolicies, RetentionPolicies,
};
use crate::unknown::{Unknown, keep_unknown_members};

/// Whether policies apply in one cluster, or in all clusters to which a topic is replicated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Scope {
    Local,
    Global,
}

/// The comma-separated names of the filters that inspect each entry before it is dispatched.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct EntryFilters {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entry_filter_names: Option<String>,
}

/// The policies of one subscription of a topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SubscriptionPolicies {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dispatch_rate: Option<DispatchRate>,
}

/// The policies that are set on one topic. The JSON field names are also those of the Avro record.
///
/// `None` and empty collections mean "not set". Negative numbers mean the same, but are reported as they were set.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", remote = "Self", default)]
pub struct TopicPolicies {
    /// True if the policies apply in all clusters to which the topic is replicated. A field that the local policies
    /// set takes precedence.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_global: Option<bool>,
    pub back_log_quota_map: BacklogQuotas,
    /// The allowed subscription types: `Exclusive`, `Shared`, `Failover`, `Key_Shared`.
    pub subscription_types_enabled: Vec<String>,
    /// Policies of single subscriptions, by subscription name.
    pub subscription_policies: BTreeMap<String, SubscriptionPolicies>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replication_clusters: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shadow_topics: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistence: Option<PersistencePolicies>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_policies: Option<RetentionPolicies>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deduplication_enabled: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deduplication_snapshot_interval_seconds: Option<i32>,
    #[serde(rename = "messageTTLInSeconds", skip_serializing_if = "Option::is_none")]
    pub message_ttl_in_seconds: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscription_expiration_time_in_minutes: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_producer_per_topic: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_consumer_per_topic: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_consumers_per_subscription: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_subscriptions_per_topic: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unacked_messages_on_consumer: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_unacked_messages_on_subscription: Option<i32>,
    /// Maximum message size in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_message_size: Option<i32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delayed_delivery_enabled: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delayed_delivery_tick_time_millis: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delayed_delivery_max_delay_in_millis: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dispatcher_pause_on_ack_state_persistent_enabled: Option<bool>,
    /// The settings of tiered storage; see [`Offload`](crate::Offload).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offload_policies: Option<Map<String, Value>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inactive_topic_policies: Option<InactiveTopicPolicies>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dispatch_rate: Option<DispatchRate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscription_dispatch_rate: Option<DispatchRate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub replicator_dispatch_rate: Option<DispatchRate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub publish_rate: Option<PublishRate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscribe_rate: Option<SubscribeRate>,
    /// Number of uncompacted bytes that triggers a compaction.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compaction_threshold: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema_compatibility_strategy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema_validation_enforced: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub entry_filters: Option<EntryFilters>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_subscription_creation_override: Option<AutoSubscriptionCreationOverride>,
    /// Fields that later versions have added.
    #[serde(flatten)]
    pub rest: Map<String, Value>,
    /// Unknown members found inside the typed fields.
    #[serde(skip)]
    pub unknown: Unknown,
}

keep_unknown_members!(TopicPolicies);

impl TopicPolicies {
    /// Returns empty policies of the given scope.
    pub fn of(scope: Scope) -> Self {
        Self { is_global: Some(scope == Scope::Global), ..Self::default() }
    }

    pub fn is_global(&self) -> bool {
        self.is_global == Some(true)
    }
}
