//! Recognizes the system topics, which brokers create for their own use.

use pulsar_proto::TopicName;

use crate::config::BrokerConfig;

/// The default of [`BrokerConfig::function_metadata_topic`].
pub(crate) const DEFAULT_FUNCTION_METADATA: &str = "persistent://public/functions/metadata";

/// The local name of the topic in which the messages of a namespace's delayed AMQP exchanges wait.
pub const AMQP_DELAYED: &str = "__amqp_delayed__";

/// Whether the topic is [`AMQP_DELAYED`]. Only brokers write it, but it holds users' messages, so it is no system topic.
pub fn is_amqp_delayed(topic: &TopicName) -> bool {
    topic.local_name() == AMQP_DELAYED
}

/// Whether this is a system topic. System topics are omitted from topic lists.
pub fn is_system(topic: &TopicName) -> bool {
    // Lists call this for each topic, and finding the partitioned topic takes much longer than this test.
    if !topic.local_name().contains("__") && topic.namespace_str() != "pulsar/system" {
        return false;
    }
    let base = topic.partitioned_topic();
    let name = base.local_name();
    name == "__change_events"
        || name.starts_with("__transaction_")
        || name.ends_with("__transaction_pending_ack")
        || is_coordinator(topic)
        || is_system_log(topic)
}

/// Whether the topic has the only copy of what brokers keep for their clients: Kafka's offsets, MQTT's sessions,
/// RocketMQ's held messages, transactions or functions.
///
/// No policy and no request about a whole namespace discards any of it. It is deleted with its tenant, or by a forced
/// deletion that names the topic.
pub fn holds_broker_state(topic: &TopicName, config: &BrokerConfig) -> bool {
    is_system_log(topic)
        || is_coordinator(topic)
        || is_coordinator_log(topic)
        || holds_rocketmq_messages(topic)
        || topic.as_str() == config.function_metadata_topic
}

/// Whether the topic is one of Kafka's system logs, of which each tenant has its own. The other state serves all tenants.
pub fn holds_tenant_state(topic: &TopicName) -> bool {
    is_system_log(topic) && !topic.local_name().starts_with("__system_log_")
}

/// Whether the topic is a schedule of delayed RocketMQ messages, or has the undecided transactional ones.
pub(crate) fn holds_rocketmq_messages(topic: &TopicName) -> bool {
    let name = topic.local_name();
    is_in_reserved_namespace(topic)
        && (name.starts_with("SCHEDULE_") && name.contains("_TOPIC") || name == "RMQ_SYS_TRANS_HALF_TOPIC")
}

fn is_in_reserved_namespace(topic: &TopicName) -> bool {
    topic.is_persistent() && topic.namespace_str().rsplit('/').next().is_some_and(|local| local.starts_with("__"))
}

/// Whether the topic is a system log or a partition of one: a compacted topic that only its owner writes.
///
/// Only namespaces whose local name begins with `__` have system logs. In all others these names belong to users.
pub fn is_system_log(topic: &TopicName) -> bool {
    let is_log =
        |name: &str| matches!(name, "__consumer_offsets" | "__transaction_state") || name.starts_with("__system_log_");
    is_in_reserved_namespace(topic) && is_log(topic.partitioned_topic().local_name())
}

/// Whether the topic is a transaction coordinator's log, whose entries are records rather than messages.
pub fn is_coordinator_log(topic: &TopicName) -> bool {
    topic.namespace_str() == "pulsar/system" && topic.local_name().starts_with("__transaction_log_")
}

/// Whether the name is that of a subscription's pending-ack log. Opening it as a topic would take the log away from the
/// subscription.
pub fn is_pending_ack_log(topic: &TopicName) -> bool {
    topic.is_persistent() && topic.local_name().ends_with("__transaction_pending_ack")
}

/// Whether the topic represents a transaction coordinator.
pub fn is_coordinator(topic: &TopicName) -> bool {
    let base = topic.partitioned_topic();
    base.namespace_str() == "pulsar/system" && base.local_name() == "transaction_coordinator_assign"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_namespaces_that_begin_with_two_underscores_have_system_logs() {
        for (name, expected) in [
            ("a/__kafka/__consumer_offsets-partition-3", (true, true)),
            ("a/__kafka/__transaction_state", (true, true)),
            ("a/__b/__system_log_x", (true, true)),
            ("a/__kafka/orders", (false, false)),
            ("a/b/__consumer_offsets", (false, false)),
            ("__a/b/__system_log_x", (false, false)),
            // Pulsar takes every name with this prefix for that of a system topic.
            ("a/b/__transaction_state", (false, true)),
        ] {
            let topic = TopicName::parse(name).unwrap();
            assert_eq!((is_system_log(&topic), is_system(&topic)), expected, "{name}");
        }
    }
}
