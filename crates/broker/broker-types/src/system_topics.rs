//! Recognizes the system topics, which brokers create for their own use.

use pulsar_proto::TopicName;

/// Whether this is a system topic. System topics are omitted from topic lists.
pub fn is_system(topic: &TopicName) -> bool {
    let base = topic.partitioned_topic();
    let name = base.local_name();
    name == "__change_events"
        || name.starts_with("__transaction_")
        || name.ends_with("__transaction_pending_ack")
        || is_coordinator(topic)
        || is_system_log_name(name)
}

/// Whether the topic is a system log or a partition of one: a compacted topic that only its owner writes.
pub fn is_system_log(topic: &TopicName) -> bool {
    topic.is_persistent() && is_system_log_name(topic.partitioned_topic().local_name())
}

fn is_system_log_name(name: &str) -> bool {
    matches!(name, "__consumer_offsets" | "__transaction_state") || name.starts_with("__system_log_")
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
