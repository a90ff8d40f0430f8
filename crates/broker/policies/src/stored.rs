//! The JSON objects below `/admin` in the metadata store: clusters, tenants, namespace policies and partitioned topics.
//! Their shapes are public, and fields that this version does not know are preserved (in the fields named `rest`).

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer, Serialize};

use crate::unknown::{Unknown, keep_unknown_members};

/// Deserializes a limit in Pulsar's form, where a negative value means that it is not set.
fn limit<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u32>, D::Error> {
    let Some(number) = Option::<i64>::deserialize(from)?.filter(|number| *number >= 0) else { return Ok(None) };
    u32::try_from(number).map(Some).map_err(serde::de::Error::custom)
}

/// Deserializes a duration, treating a negative value as 0 (always elapsed).
fn from_0<'de, D: Deserializer<'de>>(from: D) -> Result<u32, D::Error> {
    Ok(limit(from)?.unwrap_or(0))
}

/// A cluster, stored at `/admin/clusters/<cluster>`. Unknown fields are preserved.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterData {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_url_tls: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker_service_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub broker_service_url_tls: Option<String>,
    #[serde(flatten)]
    pub rest: serde_json::Map<String, serde_json::Value>,
}

/// The leader broker, stored at `/loadbalance/leader`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct LeaderBroker {
    pub broker_id: String,
    pub service_url: String,
}

/// A tenant, stored at `/admin/policies/<tenant>`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct TenantInfo {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub admin_roles: Option<Vec<String>>,
    pub allowed_clusters: Vec<String>,
    #[serde(flatten)]
    pub rest: serde_json::Map<String, serde_json::Value>,
}

/// The bundles of a namespace: the hash ranges by which its topics are assigned to brokers. `boundaries` are hashes in
/// hexadecimal, such as `0x00000000`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct BundlesData {
    pub boundaries: Vec<String>,
    pub num_bundles: u32,
}

/// Overrides the broker's settings for automatic topic creation in a namespace.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct AutoTopicCreationOverride {
    pub allow_auto_topic_creation: bool,
    /// `partitioned` or `non-partitioned`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic_type: Option<String>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub default_num_partitions: Option<u32>,
}

/// Overrides the broker's setting for automatic subscription creation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct AutoSubscriptionCreationOverride {
    pub allow_auto_subscription_creation: bool,
}

/// How long, and up to what size, acknowledged messages are kept. -1 means unlimited.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct RetentionPolicies {
    pub retention_time_in_minutes: i64,
    #[serde(rename = "retentionSizeInMB")]
    pub retention_size_in_mb: i64,
}

/// The action to take while a backlog exceeds its quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BacklogPolicy {
    /// Producers are refused, and their clients wait.
    #[default]
    ProducerRequestHold,
    /// Producers are refused, and their clients fail their pending sends.
    ProducerException,
    /// The oldest messages are acknowledged.
    ConsumerBacklogEviction,
}

/// A limit on the size or age of a topic's backlog.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredBacklogQuota", into = "StoredBacklogQuota")]
pub struct BacklogQuota {
    /// The size limit. A negative value means unlimited.
    pub limit_bytes: i64,
    /// The age limit. A value of 0 or less means unlimited.
    pub limit_seconds: i64,
    pub policy: BacklogPolicy,
}

impl Default for BacklogQuota {
    /// Returns a quota without limits.
    fn default() -> Self {
        Self { limit_bytes: -1, limit_seconds: -1, policy: BacklogPolicy::default() }
    }
}

/// The stored form of a [`BacklogQuota`]. A missing number is 0, as Pulsar reads it.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct StoredBacklogQuota {
    /// The older name of `limit_size`. Both are written.
    limit: i64,
    limit_size: Option<i64>,
    limit_time: i64,
    policy: BacklogPolicy,
}

impl From<StoredBacklogQuota> for BacklogQuota {
    fn from(stored: StoredBacklogQuota) -> Self {
        let limit_bytes = stored.limit_size.unwrap_or(stored.limit);
        Self { limit_bytes, limit_seconds: stored.limit_time, policy: stored.policy }
    }
}

impl From<BacklogQuota> for StoredBacklogQuota {
    fn from(quota: BacklogQuota) -> Self {
        let BacklogQuota { limit_bytes, limit_seconds, policy } = quota;
        Self { limit: limit_bytes, limit_size: Some(limit_bytes), limit_time: limit_seconds, policy }
    }
}

/// The backlog quotas of a namespace, by type. `None` means that the broker's setting applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BacklogQuotas {
    /// The quota by size. Only its limit in bytes is used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub destination_storage: Option<BacklogQuota>,
    /// The quota by age. Only its limit in seconds is used.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message_age: Option<BacklogQuota>,
}

/// Selects which topics of a namespace count as inactive.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum InactiveTopicDeleteMode {
    #[default]
    DeleteWhenNoSubscriptions,
    DeleteWhenSubscriptionsCaughtUp,
}

/// Whether and when inactive topics are deleted. Overrides the broker's settings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct InactiveTopicPolicies {
    pub inactive_topic_delete_mode: InactiveTopicDeleteMode,
    #[serde(deserialize_with = "from_0")]
    pub max_inactive_duration_seconds: u32,
    pub delete_while_inactive: bool,
}

/// The ensemble and quorums of a namespace's new ledgers, and how often its cursors are written.
#[derive(Clone, Debug, Serialize, Deserialize, PartialEq)]
#[serde(rename_all = "camelCase", default)]
pub struct PersistencePolicies {
    pub bookkeeper_ensemble: i32,
    pub bookkeeper_write_quorum: i32,
    pub bookkeeper_ack_quorum: i32,
    /// Cursor writes per second for acknowledgements without a receipt. A value of 0 or less means unlimited.
    pub managed_ledger_max_mark_delete_rate: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managed_ledger_storage_class_name: Option<String>,
}

impl Default for PersistencePolicies {
    /// Returns the values that Pulsar assumes for missing fields.
    fn default() -> Self {
        Self {
            bookkeeper_ensemble: 2,
            bookkeeper_write_quorum: 2,
            bookkeeper_ack_quorum: 2,
            managed_ledger_max_mark_delete_rate: 0.0,
            managed_ledger_storage_class_name: None,
        }
    }
}

/// A namespace's policies, stored at `/admin/policies/<tenant>/<namespace>`. The fields that this version acts on are
/// typed, and all others are preserved.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(remote = "Self", default)]
pub struct Policies {
    pub replication_clusters: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bundles: Option<BundlesData>,
    #[serde(rename = "autoTopicCreationOverride", skip_serializing_if = "Option::is_none")]
    pub auto_topic_creation_override: Option<AutoTopicCreationOverride>,
    #[serde(rename = "autoSubscriptionCreationOverride", skip_serializing_if = "Option::is_none")]
    pub auto_subscription_creation_override: Option<AutoSubscriptionCreationOverride>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_policies: Option<RetentionPolicies>,
    pub backlog_quota_map: BacklogQuotas,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inactive_topic_policies: Option<InactiveTopicPolicies>,
    /// Message time to live. 0 means that messages do not expire.
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub message_ttl_in_seconds: Option<u32>,
    /// Time after which an unused subscription is deleted. A value of 0 or less means never.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subscription_expiration_time_minutes: Option<i32>,
    /// Number of uncompacted bytes that triggers a compaction. 0 means compaction on request only.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub compaction_threshold: Option<i64>,
    #[serde(rename = "deduplicationEnabled", skip_serializing_if = "Option::is_none")]
    pub deduplication_enabled: Option<bool>,
    /// Time between deduplication snapshots. 0 means that snapshots are triggered only by the number of entries.
    #[serde(
        deserialize_with = "limit",
        rename = "deduplicationSnapshotIntervalSeconds",
        skip_serializing_if = "Option::is_none"
    )]
    pub deduplication_snapshot_interval_seconds: Option<u32>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub max_producers_per_topic: Option<u32>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub max_consumers_per_topic: Option<u32>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub max_consumers_per_subscription: Option<u32>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub max_unacked_messages_per_consumer: Option<u32>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub max_unacked_messages_per_subscription: Option<u32>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub max_subscriptions_per_topic: Option<u32>,
    #[serde(deserialize_with = "limit", skip_serializing_if = "Option::is_none")]
    pub max_topics_per_namespace: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub persistence: Option<PersistencePolicies>,
    /// The allowed subscription types: `Exclusive`, `Shared`, `Failover`, `Key_Shared`. If empty, the broker's settings
    /// apply.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub subscription_types_enabled: Vec<String>,
    pub encryption_required: bool,
    /// True while the namespace is being deleted.
    pub deleted: bool,
    #[serde(flatten)]
    pub rest: serde_json::Map<String, serde_json::Value>,
    /// Unknown members found inside the typed fields.
    #[serde(skip)]
    pub unknown: Unknown,
}

keep_unknown_members!(Policies);

/// The metadata of a partitioned topic, stored below `/admin/partitioned-topics`.
#[derive(Clone, Debug, Default, Serialize, Deserialize, PartialEq)]
#[serde(default)]
pub struct PartitionedTopicMetadata {
    pub partitions: u32,
    /// True while the topic is being deleted.
    pub deleted: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub properties: Option<BTreeMap<String, String>>,
    #[serde(flatten)]
    pub rest: serde_json::Map<String, serde_json::Value>,
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Deserializes policies, applies `change`, and serializes them again.
    fn rewritten(stored: Value, change: impl FnOnce(&mut Policies)) -> Value {
        let mut policies: Policies = serde_json::from_value(stored).unwrap();
        change(&mut policies);
        serde_json::to_value(&policies).unwrap()
    }

    /// Returns policies as Pulsar writes them, with -1 for removed limits, and with fields that a later version might
    /// add.
    fn of_a_later_version() -> Value {
        json!({
            "replication_clusters": ["a"],
            "backlog_quota_map": {
                "destination_storage": {"limit": 5, "limitSize": 5, "limitTime": -1, "policy": "producer_exception", "new": 1},
                "another_type": {"limitSize": 7},
            },
            "bundles": {"boundaries": ["0x00000000", "0xffffffff"], "numBundles": 1, "new": [1]},
            "persistence": {
                "bookkeeperEnsemble": 3, "bookkeeperWriteQuorum": 2, "bookkeeperAckQuorum": 2,
                "managedLedgerMaxMarkDeleteRate": 0.5, "new": {"deep": true},
            },
            "retention_policies": {"retentionTimeInMinutes": -1, "retentionSizeInMB": -1, "new": "x"},
            "inactive_topic_policies": {
                "inactiveTopicDeleteMode": "delete_when_no_subscriptions", "maxInactiveDurationSeconds": 9,
                "deleteWhileInactive": true, "new": 1,
            },
            "autoTopicCreationOverride": {"allowAutoTopicCreation": true, "topicType": "partitioned", "defaultNumPartitions": 2, "new": 1},
            "autoSubscriptionCreationOverride": {"allowAutoSubscriptionCreation": true, "new": 1},
            "max_producers_per_topic": -1,
            "max_consumers_per_topic": -1,
            "max_consumers_per_subscription": -1,
            "max_unacked_messages_per_consumer": -1,
            "max_unacked_messages_per_subscription": -1,
            "max_subscriptions_per_topic": -1,
            "max_topics_per_namespace": -1,
            "message_ttl_in_seconds": -1,
            "deduplicationSnapshotIntervalSeconds": -1,
            "subscription_types_enabled": [],
            "encryption_required": false,
            "deleted": false,
            "quite_new": {"a": [null, 1]},
        })
    }

    #[test]
    fn nothing_is_lost_when_policies_are_written_again() {
        let stored = of_a_later_version();
        assert_eq!(rewritten(stored.clone(), |_| ()), stored);

        let policies: Policies = serde_json::from_value(stored).unwrap();
        let limits = [
            policies.max_producers_per_topic,
            policies.max_consumers_per_topic,
            policies.max_consumers_per_subscription,
            policies.max_unacked_messages_per_consumer,
            policies.max_unacked_messages_per_subscription,
            policies.max_subscriptions_per_topic,
            policies.max_topics_per_namespace,
            policies.message_ttl_in_seconds,
            policies.deduplication_snapshot_interval_seconds,
        ];
        assert_eq!(limits, [None; 9], "-1 is no limit");
    }

    #[test]
    fn changing_a_policy_preserves_the_other_fields() {
        let changed = rewritten(of_a_later_version(), |policies| {
            policies.max_producers_per_topic = Some(4);
            policies.persistence.as_mut().unwrap().bookkeeper_ensemble = 2;
            policies.retention_policies = None;
            policies.backlog_quota_map.destination_storage = None;
        });
        let mut expected = of_a_later_version();
        expected["max_producers_per_topic"] = json!(4);
        expected["persistence"]["bookkeeperEnsemble"] = json!(2);
        expected.as_object_mut().unwrap().remove("retention_policies");
        expected["backlog_quota_map"].as_object_mut().unwrap().remove("destination_storage");
        assert_eq!(changed, expected);
    }

    #[test]
    fn new_policies_have_no_more_members_than_pulsar_writes() {
        let text = serde_json::to_string(&Policies::default()).unwrap();
        assert_eq!(
            text,
            r#"{"replication_clusters":[],"backlog_quota_map":{},"encryption_required":false,"deleted":false}"#
        );
    }

    #[test]
    fn malformed_policies_are_refused() {
        for wrong in [
            json!([]),
            json!("x"),
            json!({"max_producers_per_topic": "many"}),
            json!({"max_producers_per_topic": 4_294_967_296_i64}),
            json!({"persistence": 3}),
            json!({"replication_clusters": {}}),
        ] {
            assert!(serde_json::from_value::<Policies>(wrong.clone()).is_err(), "{wrong}");
        }
    }
}
