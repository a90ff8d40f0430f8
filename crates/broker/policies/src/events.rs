//! The events of `__change_events`, the topic in which a namespace keeps the policies of its topics.
//!
//! Each event holds all policies of one topic, or none when they are gone; the last one of a key counts. Brokers read
//! them all when they begin to serve the namespace, and write them with the schema [`SCHEMA_TEXT`].

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use pulsar_proto::TopicName;
use pulsar_proto::topic_name::NameError;
use serde_json::{Value, json};

use crate::avro::{AvroError, Schema};
use crate::topic::{Scope, TopicPolicies};

/// The local name of that topic.
pub const CHANGE_EVENTS: &str = "__change_events";

/// The Avro schema of the events, to the byte as brokers of version 4.0 register it.
pub const SCHEMA_TEXT: &str = include_str!("pulsar_event.avsc");

/// What is registered beside it.
pub const SCHEMA_PROPERTIES: [(&str, &str); 2] =
    [("__alwaysAllowNull", "true"), ("__jsr310ConversionEnabled", "false")];

static SCHEMA: LazyLock<Schema> =
    LazyLock::new(|| Schema::parse(SCHEMA_TEXT.as_bytes()).expect("the text is part of this crate"));

/// [`SCHEMA_TEXT`], ready for use.
pub fn schema() -> &'static Schema {
    &SCHEMA
}

/// Begins the keys of global policies since 4.0.6. Before, they had the key of the local ones, and compaction kept only the
/// later of the two.
const GLOBAL_KEY_PREFIX: &str = "__G__";

/// Why an event cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum EventError {
    #[error("the key names no topic")]
    Key(#[from] NameError),
    #[error("the event is not as its schema says")]
    Avro(#[from] AvroError),
    #[error("the policies have another shape")]
    Policies(#[from] serde_json::Error),
}

/// A message to be written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    pub key: String,
    /// `None`: a null value, which takes the place of everything that had the key.
    pub value: Option<Vec<u8>>,
    /// The clusters that the message may be replicated to; `None`: all.
    pub replicate_to: Option<Vec<String>>,
}

impl Event {
    /// `policies` take the place of all that the topic had in their scope.
    ///
    /// # Errors
    /// The schema cannot hold them: a number is too large, or a name is none that it knows.
    pub fn set(
        topic: &TopicName,
        policies: &TopicPolicies,
        own_cluster: &str,
        schema: &Schema,
    ) -> Result<Self, EventError> {
        let topic = topic.partitioned_topic();
        let replicate_to = (!policies.is_global()).then(|| vec![own_cluster.to_owned()]);
        let event = json!({
            "actionType": "UPDATE",
            "eventType": "TOPIC_POLICY",
            "replicateTo": replicate_to,
            "topicPoliciesEvent": {
                "domain": topic.domain().as_str(),
                "tenant": topic.tenant(),
                "namespace": topic.namespace().local_name(),
                "topic": topic.local_name(),
                "policies": policies,
            },
        });
        let prefix = if policies.is_global() { GLOBAL_KEY_PREFIX } else { "" };
        Ok(Self { key: format!("{prefix}{topic}"), value: Some(schema.encode(&event)?), replicate_to })
    }

    /// The local policies of a topic are gone.
    ///
    /// Global ones are set to nothing instead: brokers before 4.0.6 cannot read the key of a null value with their prefix,
    /// and would not load the namespace any more.
    pub fn remove_local(topic: &TopicName, own_cluster: &str) -> Self {
        Self {
            key: topic.partitioned_topic().to_string(),
            value: None,
            replicate_to: Some(vec![own_cluster.to_owned()]),
        }
    }
}

/// The policies of a namespace's topics, as the events that were read so far leave them.
#[derive(Debug, Default)]
pub struct TopicPoliciesTable {
    topics: HashMap<TopicName, OfTopic>,
}

#[derive(Debug, Default)]
struct OfTopic {
    local: Option<Arc<TopicPolicies>>,
    global: Option<Arc<TopicPolicies>>,
    /// They came with the key of the local ones, and go with it.
    global_has_local_key: bool,
}

impl TopicPoliciesTable {
    /// Takes the next event in, and says whose policies it changed.
    ///
    /// `schema` is the one that the value was written with: later versions add fields in the midst of the others.
    ///
    /// # Errors
    /// The event cannot be read; nothing has changed.
    pub fn apply(&mut self, key: &str, value: Option<&[u8]>, schema: &Schema) -> Result<Option<TopicName>, EventError> {
        let (name, has_local_key) = match key.strip_prefix(GLOBAL_KEY_PREFIX) {
            Some(name) => (name, false),
            None => (key, true),
        };
        let Some(value) = value else {
            let topic = TopicName::parse(name)?.partitioned_topic();
            self.remove(&topic, has_local_key);
            return Ok(Some(topic));
        };
        let event = schema.decode(value)?;
        let text = |name: &str| event.get(name).and_then(Value::as_str);
        // Other events of the same record are about transactions. Without an action nothing is to be done.
        if text("eventType") != Some("TOPIC_POLICY") {
            return Ok(None);
        }
        let topic = TopicName::parse(name)?.partitioned_topic();
        let policies = event.get("topicPoliciesEvent").and_then(|event| event.get("policies"));
        match (text("actionType"), policies) {
            (Some("INSERT" | "UPDATE"), Some(policies)) => {
                let policies: TopicPolicies = serde::Deserialize::deserialize(policies)?;
                let of_topic = self.topics.entry(topic.clone()).or_default();
                if policies.is_global() {
                    (of_topic.global, of_topic.global_has_local_key) = (Some(Arc::new(policies)), has_local_key);
                } else {
                    of_topic.local = Some(Arc::new(policies));
                }
            }
            (Some("DELETE"), _) => self.remove(&topic, has_local_key),
            _ => return Ok(None),
        }
        Ok(Some(topic))
    }

    fn remove(&mut self, topic: &TopicName, has_local_key: bool) {
        let Some(of_topic) = self.topics.get_mut(topic) else { return };
        if has_local_key {
            of_topic.local = None;
        }
        if of_topic.global_has_local_key == has_local_key {
            of_topic.global = None;
        }
        if of_topic.local.is_none() && of_topic.global.is_none() {
            self.topics.remove(topic);
        }
    }

    /// What counts for a topic or one of its partitions: the local policies, or else the global ones. They are not mixed.
    pub fn in_force(&self, topic: &TopicName) -> Option<&Arc<TopicPolicies>> {
        self.get(topic, Scope::Local).or_else(|| self.get(topic, Scope::Global))
    }

    pub fn get(&self, topic: &TopicName, scope: Scope) -> Option<&Arc<TopicPolicies>> {
        let of_topic = self.topics.get(&topic.partitioned_topic())?;
        match scope {
            Scope::Local => of_topic.local.as_ref(),
            Scope::Global => of_topic.global.as_ref(),
        }
    }

    /// The topics that have policies.
    pub fn topics(&self) -> impl Iterator<Item = &TopicName> {
        self.topics.keys()
    }
}

#[cfg(test)]
mod tests {
    use sha2::{Digest, Sha256};

    use super::*;
    use crate::rates::DispatchRate;
    use crate::stored::{BacklogPolicy, BacklogQuota, PersistencePolicies, RetentionPolicies};
    use crate::topic::SubscriptionPolicies;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn bytes(hex: &str) -> Vec<u8> {
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
    }

    fn name(topic: &str) -> TopicName {
        TopicName::parse(topic).unwrap()
    }

    fn read(event: &Event) -> (TopicPoliciesTable, Option<TopicName>) {
        let mut table = TopicPoliciesTable::default();
        let changed = table.apply(&event.key, event.value.as_deref(), schema()).unwrap();
        (table, changed)
    }

    /// A message time to live of 1000 seconds for `persistent://t/geo/one`, written by a broker of version 4.0.1.
    const OF_4_0_1: &str = "02040200020202610002021470657273697374656e74020667656f02000200000000000000000000\
        0002000000000000000002d00f00000000000000000000000200020002027402066f6e65";

    #[test]
    fn the_schema_is_that_of_brokers_of_version_4_0() {
        assert_eq!(SCHEMA_TEXT.len(), 9217);
        let digest = hex(&Sha256::digest(SCHEMA_TEXT));
        assert_eq!(digest, "af67ec87115de71f3c556a74a8103fb1c89c1b27b17c53764b01ce5b094d47c2");
    }

    #[test]
    fn events_are_those_of_the_original() {
        let one = name("persistent://t/geo/one");
        let event = Event { key: one.to_string(), value: Some(bytes(OF_4_0_1)), replicate_to: Some(vec!["a".into()]) };
        let (table, changed) = read(&event);
        assert_eq!(changed.as_ref(), Some(&one));
        let expected = TopicPolicies { message_ttl_in_seconds: Some(1000), ..TopicPolicies::of(Scope::Local) };
        assert_eq!(**table.get(&one, Scope::Local).unwrap(), expected);

        let written = Event::set(&name("persistent://t/geo/one-partition-3"), &expected, "a", schema()).unwrap();
        assert_eq!(written, event);
    }

    /// Something in every kind of field.
    fn many() -> TopicPolicies {
        let rate = DispatchRate {
            dispatch_throttling_rate_in_msg: 10,
            dispatch_throttling_rate_in_byte: 1 << 40,
            relative_to_publish_rate: true,
            rate_period_in_second: 2,
        };
        let mut policies = TopicPolicies {
            subscription_types_enabled: vec!["Shared".into(), "Key_Shared".into()],
            replication_clusters: Some(vec!["a".into(), "b".into()]),
            persistence: Some(PersistencePolicies {
                managed_ledger_max_mark_delete_rate: 0.25,
                managed_ledger_storage_class_name: Some("fast".into()),
                ..Default::default()
            }),
            retention_policies: Some(RetentionPolicies { retention_time_in_minutes: -1, retention_size_in_mb: 7 }),
            max_producer_per_topic: Some(-1),
            compaction_threshold: Some(i64::MAX),
            dispatch_rate: Some(rate),
            schema_compatibility_strategy: Some("FORWARD".into()),
            offload_policies: json!({
                "managedLedgerOffloadDriver": "aws-s3",
                "managedLedgerExtraConfigurations": {"a": "b"},
                "managedLedgerOffloadedReadPriority": "TIERED_STORAGE_FIRST",
            })
            .as_object()
            .cloned(),
            ..TopicPolicies::default()
        };
        policies.back_log_quota_map.message_age =
            Some(BacklogQuota { limit_bytes: -1, limit_seconds: 60, policy: BacklogPolicy::ProducerException });
        policies.subscription_policies.insert("s".into(), SubscriptionPolicies { dispatch_rate: Some(rate) });
        policies
    }

    #[test]
    fn every_kind_of_policy_comes_back() {
        let topic = name("non-persistent://t/n/x/y-partition-z");
        let event = Event::set(&topic, &many(), "a", schema()).unwrap();
        let (table, _) = read(&event);
        assert_eq!(**table.in_force(&topic).unwrap(), many());
    }

    #[test]
    fn what_the_schema_cannot_hold_is_refused() {
        let check = |policies: TopicPolicies, expected: &str| {
            let error = Event::set(&name("persistent://t/n/x"), &policies, "a", schema()).unwrap_err();
            let reason = std::error::Error::source(&error).unwrap().to_string();
            assert_eq!(reason, format!("topicPoliciesEvent: policies: {expected}"));
        };
        check(
            TopicPolicies { subscription_types_enabled: vec!["Other".into()], ..Default::default() },
            "subscriptionTypesEnabled: `Other` is none of Exclusive, Shared, Failover, Key_Shared",
        );
        let retention = RetentionPolicies { retention_time_in_minutes: 1 << 40, retention_size_in_mb: 1 };
        check(
            TopicPolicies { retention_policies: Some(retention), ..Default::default() },
            "retentionPolicies: retentionTimeInMinutes: 1099511627776 is no whole number of 32 bits",
        );
    }

    /// `L5`: local policies with 5 producers; `G5`: global ones; `g5`: global ones under the key of local ones, as brokers wrote
    /// them before 4.0.6; `!`, `!G`: a null value for either key. Then what is in force, and what is global.
    #[test]
    fn the_last_event_of_a_key_counts_and_local_policies_hide_global_ones() {
        let topic = name("persistent://t/n/x");
        let check = |events: &str, expected: &str| {
            let mut table = TopicPoliciesTable::default();
            for event in events.split(' ') {
                let (kind, max) = event.split_at(1);
                let policies = TopicPolicies {
                    is_global: (kind != "L").then_some(true),
                    max_producer_per_topic: max.parse().ok(),
                    ..Default::default()
                };
                let mut message = Event::set(&topic, &policies, "a", schema()).unwrap();
                match event {
                    "!" => message = Event::remove_local(&topic, "a"),
                    "!G" => message.value = None,
                    _ if kind == "g" => message.key = topic.to_string(),
                    _ => {}
                }
                table.apply(&message.key, message.value.as_deref(), schema()).unwrap();
            }
            let max = |policies: Option<&Arc<TopicPolicies>>| {
                let max = policies.and_then(|policies| policies.max_producer_per_topic);
                max.map_or("-".to_owned(), |max| max.to_string())
            };
            let found = format!("{} {}", max(table.in_force(&topic)), max(table.get(&topic, Scope::Global)));
            assert_eq!(found, expected, "{events}");
        };
        check("L1", "1 -");
        check("L1 L2", "2 -");
        check("G3", "3 3");
        check("L1 G3", "1 3");
        check("L1 G3 !", "3 3");
        check("L1 G3 !G", "1 -");
        check("L1 g3", "1 3");
        check("L1 g3 !", "- -");
        check("g3 G4 !", "4 4");
        check("L1 ! !", "- -");
    }

    /// A field between others, as the order of the alphabet brings it about, and one within a record.
    #[test]
    fn fields_of_later_versions_are_read_and_written_with_their_schema() {
        let new_field = r#"{"name":"backLogNews","type":["null","string"],"default":null},{"name":"backLogQuotaMap""#;
        let text = SCHEMA_TEXT.replace(r#"{"name":"backLogQuotaMap""#, new_field).replace(
            r#"{"name":"retentionSizeInMB""#,
            r#"{"name":"retentionNews","type":"int"},{"name":"retentionSizeInMB""#,
        );
        let newer = Schema::parse(text.as_bytes()).unwrap();
        let mut policies = serde_json::to_value(many()).unwrap();
        policies["backLogNews"] = json!("new");
        policies["retentionPolicies"]["retentionNews"] = json!(4);
        let policies: TopicPolicies = serde_json::from_value(policies).unwrap();

        let topic = name("persistent://t/n/x");
        let event = Event::set(&topic, &policies, "a", &newer).unwrap();
        let mut table = TopicPoliciesTable::default();
        table.apply(&event.key, event.value.as_deref(), &newer).unwrap();
        assert_eq!(**table.in_force(&topic).unwrap(), policies);
        assert!(table.apply(&event.key, event.value.as_deref(), schema()).is_err(), "it cannot be read with ours");
        assert_eq!(**table.in_force(&topic).unwrap(), policies, "and changes nothing then");

        // Written with ours, it loses what is new and nothing else.
        let event = Event::set(&topic, &policies, "a", schema()).unwrap();
        assert_eq!(**read(&event).0.in_force(&topic).unwrap(), many());
    }

    #[test]
    fn other_events_change_nothing() {
        let event = json!({"actionType": "UPDATE", "eventType": "TRANSACTION_BUFFER_SNAPSHOT"});
        let value = schema().encode(&event).unwrap();
        let mut table = TopicPoliciesTable::default();
        assert_eq!(table.apply("whatever", Some(&value), schema()).unwrap(), None);
        assert!(table.apply("persistent://not-a-topic", None, schema()).is_err());
        assert_eq!(table.topics().count(), 0);
    }
}
