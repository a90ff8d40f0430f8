//! The mapping between Kafka's topic names and Pulsar's.

use broker::api::{Domain, NamespaceName, TopicName, is_system, is_system_log};

use crate::{Code, Refusal};

/// The topics of the coordinators, which lie in the metadata namespace.
pub(crate) const INTERNAL_TOPICS: [&str; 2] = ["__consumer_offsets", "__transaction_state"];

/// The longest name that Kafka allows.
const MAX_SHORT_NAME_BYTES: usize = 249;

/// The longest name with a namespace. Encoded, it still fits into a path of the metadata store.
pub(crate) const MAX_FULL_NAME_BYTES: usize = 1024;

/// The namespaces in which a client's names without a slash lie.
#[derive(Clone, Copy)]
pub(crate) struct Namespaces<'a> {
    pub(crate) default: &'a NamespaceName,
    pub(crate) metadata: &'a NamespaceName,
}

/// Parses `topic`, `tenant/namespace/topic` or `persistent://tenant/namespace/topic`. In the last two forms, `topic` may
/// have characters that only Pulsar allows.
pub(crate) fn to_pulsar(name: &str, namespaces: Namespaces<'_>) -> Result<TopicName, Refusal> {
    if name.len() > MAX_FULL_NAME_BYTES {
        return Err(invalid(name, "it is too long"));
    }
    let parsed = if name.contains('/') {
        (!name.contains(char::is_control)).then(|| TopicName::parse(name))
    } else {
        check_legal(name)?;
        let namespace = if INTERNAL_TOPICS.contains(&name) { namespaces.metadata } else { namespaces.default };
        Some(TopicName::of(Domain::Persistent, namespace, name))
    };
    match parsed.and_then(Result::ok).filter(|topic| topic.domain() == Domain::Persistent && topic.cluster().is_none())
    {
        None => {
            Err(invalid(name, "expected `topic`, `tenant/namespace/topic` or `persistent://tenant/namespace/topic`"))
        }
        Some(topic) if topic.is_partition() => Err(invalid(name, "the ending `-partition-N` names a partition")),
        Some(topic) if is_system(&topic) && !is_internal(&topic) => Err(invalid(name, "it is reserved for the broker")),
        Some(topic) if [".", ".."].contains(&topic.local_name()) => Err(invalid(name, "it must not be `.` or `..`")),
        Some(topic) => Ok(topic),
    }
}

/// Returns the shortest name that [`to_pulsar`] maps to the topic.
pub(crate) fn to_kafka(topic: &TopicName, namespaces: Namespaces<'_>) -> String {
    let home = if INTERNAL_TOPICS.contains(&topic.local_name()) { namespaces.metadata } else { namespaces.default };
    if topic.namespace_str() == home.as_str() && check_legal(topic.local_name()).is_ok() {
        return topic.local_name().to_owned();
    }
    format!("{}/{}", topic.namespace_str(), topic.local_name())
}

pub(crate) fn is_internal(topic: &TopicName) -> bool {
    INTERNAL_TOPICS.contains(&topic.local_name()) && is_system_log(topic)
}

/// Fails unless a client may create a topic of this name.
pub(crate) fn check_creatable(topic: &TopicName) -> Result<(), Refusal> {
    if is_internal(topic) {
        return Err(invalid(topic.local_name(), "the broker creates this topic when it needs it"));
    }
    check_legal(topic.local_name())
}

fn check_legal(name: &str) -> Result<(), Refusal> {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    if !(1..=MAX_SHORT_NAME_BYTES).contains(&name.len()) || !name.bytes().all(is_legal) {
        return Err(invalid(name, "expected 1 to 249 ASCII letters, digits, `.`, `_` and `-`"));
    }
    Ok(())
}

fn invalid(name: &str, why: &str) -> Refusal {
    Refusal::new(Code::InvalidTopicException, format!("the topic name `{name:.300}` is invalid: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_map_both_ways() {
        let (default, metadata) = ("a/b".parse().unwrap(), "a/__kafka".parse().unwrap());
        let namespaces = Namespaces { default: &default, metadata: &metadata };
        for (name, pulsar, shortest) in [
            ("t.x_y-z", "a/b/t.x_y-z", "t.x_y-z"),
            ("a/b/t", "a/b/t", "t"),
            ("persistent://a/b/t", "a/b/t", "t"),
            ("c/d/t", "c/d/t", "c/d/t"),
            ("a/b/t:1", "a/b/t:1", "a/b/t:1"),
            ("__consumer_offsets", "a/__kafka/__consumer_offsets", "__consumer_offsets"),
            ("__transaction_state", "a/__kafka/__transaction_state", "__transaction_state"),
            ("a/b/__consumer_offsets", "a/b/__consumer_offsets", "a/b/__consumer_offsets"),
        ] {
            let topic = to_pulsar(name, namespaces).unwrap();
            assert_eq!(topic.as_str(), format!("persistent://{pulsar}"));
            assert_eq!(to_kafka(&topic, namespaces), shortest);
        }
        let long = "x".repeat(250);
        let wrong =
            ["", ".", "..", "a b", "x/y", "a/b/c/d", "a/b/", "a/b/..", "t-partition-1", "__change_events", &long];
        for name in wrong.into_iter().chain(["non-persistent://a/b/t", "persistent://a/b/c/d", "a/b/\0"]) {
            assert_eq!(to_pulsar(name, namespaces).unwrap_err().code, Code::InvalidTopicException, "{name}");
        }
    }
}
