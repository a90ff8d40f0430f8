//! Topics that brokers make for themselves.

use pulsar_proto::TopicName;

/// Topics of the brokers themselves: left out of lists.
pub fn is_system(topic: &TopicName) -> bool {
    let base = topic.partitioned_topic();
    let name = base.local_name();
    name == "__change_events"
        || name.starts_with("__transaction_")
        || name.ends_with("__transaction_pending_ack")
        || is_coordinator(topic)
}

/// Whether the topic is the log of a coordinator. Its entries are records and no messages.
pub fn is_coordinator_log(topic: &TopicName) -> bool {
    topic.namespace_str() == "pulsar/system" && topic.local_name().starts_with("__transaction_log_")
}

/// Whether the name is that of the log of what transactions have acknowledged on a subscription. Opening it as a topic would take it
/// away from the subscription.
pub fn is_pending_ack_log(topic: &TopicName) -> bool {
    topic.is_persistent() && topic.local_name().ends_with("__transaction_pending_ack")
}

/// Whether the topic stands for a coordinator of transactions.
pub fn is_coordinator(topic: &TopicName) -> bool {
    let base = topic.partitioned_topic();
    base.namespace_str() == "pulsar/system" && base.local_name() == "transaction_coordinator_assign"
}
