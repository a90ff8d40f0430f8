//! Limits on the counts and sizes that callers choose, and that the broker would otherwise allocate for or iterate
//! over. `docs/reference/limits.md` lists all limits.

use broker_types::{BrokerError, BrokerErrorKind};
use pulsar_proto::TopicName;
use topics::RESERVED_PROPERTY_PREFIX;

use crate::dynamic_settings::Settings;

pub use topics::MAX_BATCH_MESSAGES;

/// The most partitions of a topic while `maxNumPartitionsPerPartitionedTopic` is 0.
const DEFAULT_MAX_PARTITIONS: u32 = 10_000;

/// The most partitions of an existing topic that one request goes through, unless the configured limit is higher.
/// Pulsar and earlier versions store any number.
const MAX_VISITED_PARTITIONS: u32 = 100_000;

/// The largest size of a topic's properties, which are rewritten with its list of ledgers at every rollover.
const MAX_PROPERTIES_BYTES: usize = 512 << 10;

/// What storing a property takes in addition to its key and value.
const PROPERTY_OVERHEAD_BYTES: usize = 16;

impl Settings {
    /// Returns the most partitions that a topic may be given.
    pub(crate) fn max_partitions(&self) -> u32 {
        self.current().max_partitions_per_topic.unwrap_or(DEFAULT_MAX_PARTITIONS)
    }

    /// Fails with `InvalidArgument` unless a topic may be given this number of partitions.
    pub(crate) fn check_partitions(&self, partitions: u32) -> Result<(), BrokerError> {
        let message = match self.max_partitions() {
            _ if partitions == 0 => "Number of partitions should be more than 0".to_owned(),
            max if partitions > max => format!("Number of partitions should be less than or equal to {max}"),
            _ => return Ok(()),
        };
        Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message))
    }

    /// Returns the names of a topic's `count` partitions. Fails with `PreconditionFailed` if there are too many to go
    /// through.
    pub(crate) fn partition_names(&self, topic: &TopicName, count: u32) -> Result<Vec<TopicName>, BrokerError> {
        let max = self.max_partitions().max(MAX_VISITED_PARTITIONS);
        if count > max {
            let message = format!(
                "{topic} has {count} partitions, and a request can cover at most {max}: name a single partition, or \
                 delete the topic"
            );
            return Err(BrokerError::new(BrokerErrorKind::PreconditionFailed, message));
        }
        Ok((0..count).map(|index| topic.partition(index)).collect())
    }
}

/// Fails with `InvalidArgument` unless a user may give a topic these properties.
pub fn check_topic_properties<'a>(
    properties: impl IntoIterator<Item = (&'a String, &'a String)>,
) -> Result<(), BrokerError> {
    let mut bytes = 0;
    for (key, value) in properties {
        check_property_key(key)?;
        bytes += key.len() + value.len() + PROPERTY_OVERHEAD_BYTES;
    }
    if bytes > MAX_PROPERTIES_BYTES {
        let message = format!("the properties of a topic may take at most {MAX_PROPERTIES_BYTES} bytes, not {bytes}");
        return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
    }
    Ok(())
}

/// Fails with `InvalidArgument` for a key under which the broker stores the state of a topic.
pub(crate) fn check_property_key(key: &str) -> Result<(), BrokerError> {
    if key.starts_with(RESERVED_PROPERTY_PREFIX) {
        let message = format!(
            "cannot change the property `{key}`: keys that begin with `{RESERVED_PROPERTY_PREFIX}` are reserved for the \
             broker"
        );
        return Err(BrokerError::new(BrokerErrorKind::InvalidArgument, message));
    }
    Ok(())
}
