//! Keys whose values may change while a broker runs. The original has all of them among its own.

use broker::Changes;

use super::{ConfigError, Serving, Source, Value, Values};

pub(crate) const CHANGING: &[&str] = &[
    "allowAutoSubscriptionCreation",
    "allowAutoTopicCreation",
    "allowAutoTopicCreationType",
    "brokerDeleteInactiveTopicsEnabled",
    "brokerDeleteInactiveTopicsFrequencySeconds",
    "brokerDeleteInactiveTopicsMaxInactiveDurationSeconds",
    "brokerDeleteInactiveTopicsMode",
    "brokerPublisherThrottlingMaxByteRate",
    "brokerPublisherThrottlingMaxMessageRate",
    "brokerShutdownTimeoutMs",
    "defaultNumPartitions",
    "defaultNumberOfNamespaceBundles",
    "dispatchThrottlingOnBatchMessageEnabled",
    "dispatchThrottlingOnNonBacklogConsumerEnabled",
    "dispatchThrottlingRateInByte",
    "dispatchThrottlingRateInMsg",
    "dispatchThrottlingRatePerSubscriptionInByte",
    "dispatchThrottlingRatePerSubscriptionInMsg",
    "dispatchThrottlingRatePerTopicInByte",
    "dispatchThrottlingRatePerTopicInMsg",
    "dispatchThrottlingRateRelativeToPublishRate",
    "dispatcherMaxReadBatchSize",
    "dispatcherMaxReadSizeBytes",
    "dispatcherMaxRoundRobinBatchSize",
    "forceDeleteNamespaceAllowed",
    "forceDeleteTenantAllowed",
    "isAllowAutoUpdateSchemaEnabled",
    "keySharedLookAheadMsgInReplayThresholdPerConsumer",
    "keySharedLookAheadMsgInReplayThresholdPerSubscription",
    "maxNamespacesPerTenant",
    "maxNumPartitionsPerPartitionedTopic",
    "maxPublishRatePerTopicInBytes",
    "maxPublishRatePerTopicInMessages",
    "maxTenants",
    "maxTopicsPerNamespace",
    "subscribeRatePeriodPerConsumerInSecond",
    "subscribeThrottlingRatePerConsumer",
    "subscriptionTypesEnabled",
    "superUserRoles",
];

impl Serving {
    /// The same keys with some other values.
    pub(crate) fn changed(&self, changes: &Changes) -> Result<Serving, ConfigError> {
        let mut values = Values::default();
        for (key, text) in &self.runtime {
            let text = match changes.get(*key) {
                // To the original everything is false that is not true.
                Some(text) if ["true", "false"].contains(&default_of(key)) => {
                    if text.eq_ignore_ascii_case("true") {
                        "true"
                    } else {
                        "false"
                    }
                }
                Some(text) => text.trim(),
                None => text,
            };
            let value = Value { text: text.to_owned(), source: Source::Changed, unset: None };
            values.by_key.insert((*key).to_owned(), value);
        }
        Serving::parse(&values)
    }
}

/// The default of a key, which tells its type.
fn default_of(key: &str) -> &'static str {
    Serving::rows().iter().find(|row| row[0] == key).map_or("", |row| row[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_changes_is_read_like_what_is_configured() {
        for key in CHANGING {
            assert!(Serving::is_known(key), "{key}");
        }
        let at_start = Serving::parse(&Values::default()).unwrap();
        let check = |key: &str, value: &str, expected: Result<&str, &str>| {
            let changed = at_start.changed(&Changes::from([(key.to_owned(), value.to_owned())]));
            let text = changed.map(|keys| keys.runtime.iter().find(|(name, _)| *name == key).unwrap().1.clone());
            assert_eq!(text.as_deref().map_err(ToString::to_string), expected.map_err(str::to_owned));
        };
        check("maxTenants", "5", Ok("5"));
        check("allowAutoTopicCreation", "False", Ok("false"));
        check("allowAutoSubscriptionCreation", "{\"a\":1}", Ok("false"));
        check("allowAutoTopicCreationType", "partitioned", Ok("partitioned"));
        let refusal =
            "maxTenants=x (changed while the broker runs) is not allowed: expected a whole number from 0 to 4294967295";
        check("maxTenants", "x", Err(refusal));
    }
}
