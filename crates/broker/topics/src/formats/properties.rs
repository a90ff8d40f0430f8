//! The text properties of topics and subscriptions.

use std::collections::BTreeMap;

use crate::options::{SubscriptionFlag, TopicFlag};

/// The prefix of the topic properties that hold the broker's own state. Users neither see nor change them.
pub const RESERVED_PROPERTY_PREFIX: &str = "hulse.";

/// What the subscriptions of an MQTT session without a role have before the client id. Their names have no colon,
/// unlike those of sessions with a role.
pub const MQTT_SESSION_PREFIX: &str = "mqtt.session.";

/// The topic property that names a subscription whose last consumers went by key.
pub(crate) const KEYED_SUBSCRIPTION: &str = "hulse.keyed-subscription";

/// The topic property with a position (`ledger:entry`) before which no transaction is open.
pub(crate) const OPEN_FROM: &str = "hulse.open-transactions-from";

/// The property that names the topic of a pending-ack log. The name of the log is ambiguous: subscription `b-c` of topic
/// `a` and subscription `c` of topic `a-b` produce the same one.
pub(crate) const ACK_LOG_TOPIC: &str = "hulse.topic";

type Properties = BTreeMap<String, String>;

impl SubscriptionFlag {
    pub fn is_in(self, properties: &Properties) -> bool {
        properties.contains_key(self.key())
    }

    /// Returns the properties of a subscription that has only this flag. The value is the version.
    pub fn to_properties(self) -> Properties {
        [(self.key().to_owned(), "1".to_owned())].into()
    }

    pub fn remove_from(self, properties: &mut Properties) {
        properties.remove(self.key());
    }

    pub(super) fn key(self) -> &'static str {
        match self {
            SubscriptionFlag::Private => "hulse.private",
            SubscriptionFlag::Temporary => "mqtt.shared",
            SubscriptionFlag::Incidental => "hulse.incidental",
            SubscriptionFlag::WorkQueue => "queue.declared",
            SubscriptionFlag::TwoPriorities => "queue.two-priorities",
            SubscriptionFlag::StrictPriorities => "queue.strict-priorities",
            SubscriptionFlag::Chunks => "queue.chunks",
        }
    }
}

impl TopicFlag {
    /// Returns the name of the property. The flag is set whatever its value is.
    pub fn key(self) -> &'static str {
        self.stored().0
    }

    pub fn to_property(self) -> (String, String) {
        let (key, value) = self.stored();
        (key.to_owned(), value.to_owned())
    }

    /// Returns the changes of a topic's properties that set the flag.
    pub fn to_changes(self) -> Vec<(String, Option<String>)> {
        let (key, value) = self.to_property();
        vec![(key, Some(value))]
    }

    fn stored(self) -> (&'static str, &'static str) {
        match self {
            TopicFlag::Disposable => ("hulse.disposable", "1"),
            TopicFlag::LegacySegment => ("hulse.segment-1", "true"),
            TopicFlag::Sealed => ("hulse.sealed-1", "true"),
            TopicFlag::ResumingReaders => ("hulse.resuming-readers", "1"),
            TopicFlag::DeadLetters => ("hulse.dead-letters", "1"),
        }
    }
}

/// Whether a subscription is named like that of a session. Up to 0.4.0, those were stored without a flag.
pub(crate) fn is_named_like_session(name: &str) -> bool {
    name.starts_with(MQTT_SESSION_PREFIX) && !name.contains(':')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_are_stable() {
        for (key, flag) in [
            ("hulse.private", SubscriptionFlag::Private),
            ("mqtt.shared", SubscriptionFlag::Temporary),
            ("hulse.incidental", SubscriptionFlag::Incidental),
            ("queue.declared", SubscriptionFlag::WorkQueue),
            ("queue.two-priorities", SubscriptionFlag::TwoPriorities),
            ("queue.strict-priorities", SubscriptionFlag::StrictPriorities),
            ("queue.chunks", SubscriptionFlag::Chunks),
        ] {
            let golden = Properties::from([(key.to_owned(), "1".to_owned())]);
            assert!(flag.is_in(&golden) && !flag.is_in(&Properties::new()));
            assert_eq!(flag.to_properties(), golden);
        }
        for (key, value, flag) in [
            ("hulse.disposable", "1", TopicFlag::Disposable),
            ("hulse.segment-1", "true", TopicFlag::LegacySegment),
            ("hulse.sealed-1", "true", TopicFlag::Sealed),
            ("hulse.resuming-readers", "1", TopicFlag::ResumingReaders),
            ("hulse.dead-letters", "1", TopicFlag::DeadLetters),
        ] {
            assert_eq!((flag.key(), flag.to_changes()), (key, vec![(key.to_owned(), Some(value.to_owned()))]));
        }
    }
}
