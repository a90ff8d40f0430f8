//! Dynamic configuration: keys whose values can change while a broker runs. Those that Pulsar has are dynamic there too.

use broker::SettingOverrides;

use super::security_directory::NODE_ROLE;
use super::{ConfigError, ServingKeys, Source, Values};

/// The keys that `hulse admin brokers update-dynamic-config` can change without a restart.
pub const DYNAMIC_KEYS: &[&str] = &[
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
    "confirmedUnixTime",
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
    "readOnlyRoles",
    "subscribeRatePeriodPerConsumerInSecond",
    "subscribeThrottlingRatePerConsumer",
    "subscriptionTypesEnabled",
    "superUserRoles",
];

impl ServingKeys {
    /// Returns a copy of these settings with `changes` applied.
    pub fn with_changes(&self, changes: &SettingOverrides) -> Result<ServingKeys, ConfigError> {
        let mut values = Values::default();
        for (key, text) in changes {
            let text = match default_of(key) {
                // Pulsar treats every value other than `true` as false.
                "true" | "false" => &text.eq_ignore_ascii_case("true").to_string(),
                _ => text,
            };
            values.insert(key.clone(), text, Source::Changed);
        }
        let mut changed = self.clone();
        changed.update_from(&values)?;
        changed.super_user_roles.0.extend(self.super_user_roles.0.get(NODE_ROLE).cloned());
        Ok(changed)
    }
}

/// Returns the default of a key, from which the caller infers whether the key is a boolean.
fn default_of(key: &str) -> &'static str {
    ServingKeys::rows().iter().find(|row| row[0] == key).map_or("", |row| row[1])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dynamic_values_are_parsed_like_static_values() {
        for key in DYNAMIC_KEYS {
            assert!(ServingKeys::is_known(key), "{key}");
        }
        let at_start = ServingKeys::parse(&Values::default()).unwrap();
        let check = |key: &str, value: &str, expected: Result<&str, &str>| {
            let changed = at_start.with_changes(&SettingOverrides::from([(key.to_owned(), value.to_owned())]));
            let configured = expected.map_err(str::to_owned).map(|text| {
                let mut values = Values::default();
                values.insert(key.to_owned(), text, Source::Set);
                ServingKeys { runtime: at_start.runtime.clone(), ..ServingKeys::parse(&values).unwrap() }
            });
            assert_eq!(format!("{:?}", changed.map_err(|error| error.to_string())), format!("{configured:?}"));
        };
        check("maxTenants", "5", Ok("5"));
        check("allowAutoTopicCreation", "False", Ok("false"));
        check("allowAutoSubscriptionCreation", "{\"a\":1}", Ok("false"));
        check("allowAutoTopicCreationType", "partitioned", Ok("partitioned"));
        let refusal =
            "maxTenants=x (changed while the broker runs) is not allowed: expected a whole number from 0 to 4294967295";
        check("maxTenants", "x", Err(refusal));
    }

    #[test]
    fn other_keys_are_not_read_again() {
        let mut at_start = ServingKeys::parse(&Values::default()).unwrap();
        at_start.runtime.iter_mut().for_each(|(_, text)| *text = "no address any more".to_owned());
        assert_eq!(
            at_start.with_changes(&SettingOverrides::from([("maxTenants".into(), "5".into())])).unwrap().max_tenants,
            5
        );
    }
}
