//! Size limits for the names and properties that clients choose. The broker keeps them in memory and shows them in
//! statistics, metrics and logs.

use broker::api::{BrokerError, BrokerErrorKind};
use pulsar_proto::Command;
use pulsar_proto::proto::{KeyValue, ServerError};

use super::replies;

/// The most entries in a list of properties, each of which takes about a hundred bytes however short it is.
const MAX_PROPERTIES: usize = 10_000;

/// The most hash ranges of a consumer: one for each value of the hash.
const MAX_HASH_RANGES: usize = 1 << 16;

/// Size limits in bytes. The size of a set of properties is the sum of its keys and values.
#[derive(Debug, Clone, Copy)]
pub struct TextLimits {
    /// Maximum size of a topic, subscription, producer or consumer name (`brokerMaxNameSize`).
    pub name_bytes: usize,
    /// Maximum size of the properties of a producer or a subscription (`brokerMaxPropertiesSize`).
    pub properties_bytes: usize,
    /// Maximum size of a consumer's metadata (`maxConsumerMetadataSize`).
    pub consumer_metadata_bytes: usize,
}

impl Default for TextLimits {
    fn default() -> Self {
        Self { name_bytes: 32 << 10, properties_bytes: 512 << 10, consumer_metadata_bytes: 1024 }
    }
}

impl TextLimits {
    /// Checks the names in a command of the V5 client.
    pub(super) fn check_names(&self, names: &[&str]) -> Result<(), BrokerError> {
        let Some(name) = names.iter().find(|name| name.len() > self.name_bytes) else { return Ok(()) };
        let message =
            format!("a name (brokerMaxNameSize) has a max size of {} bytes, got {}", self.name_bytes, name.len());
        Err(BrokerError::new(BrokerErrorKind::NotAllowed, message))
    }

    /// Returns the error response for a PRODUCER or SUBSCRIBE command that exceeds a limit.
    pub(super) fn refusal(&self, command: &Command) -> Option<Command> {
        let bytes = |pairs: &[KeyValue]| pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum::<usize>();
        let (request_id, names, properties, metadata, ranges) = match command {
            Command::Producer(it) => {
                (it.request_id, [&*it.topic, it.producer_name(), it.initial_subscription_name()], &it.metadata, 0, 0)
            }
            Command::Subscribe(it) => {
                let names = [&*it.topic, it.consumer_name(), &*it.subscription];
                let ranges = it.key_shared_meta.as_ref().map_or(0, |keys| keys.hash_ranges.len());
                (it.request_id, names, &it.subscription_properties, bytes(&it.metadata), ranges)
            }
            _ => return None,
        };
        let counts = [("properties", MAX_PROPERTIES, properties.len()), ("hash ranges", MAX_HASH_RANGES, ranges)];
        if let Some((what, max, got)) = counts.into_iter().find(|(_, max, got)| got > max) {
            let message = format!("expected at most {max} {what}, got {got}");
            return Some(replies::error(request_id, ServerError::NotAllowedError, message));
        }
        let longest = names.into_iter().map(str::len).max().unwrap_or_default();
        let sizes = [
            (ServerError::MetadataError, "metadata has", self.consumer_metadata_bytes, metadata),
            (ServerError::NotAllowedError, "a name (brokerMaxNameSize) has", self.name_bytes, longest),
            (
                ServerError::NotAllowedError,
                "properties (brokerMaxPropertiesSize) have",
                self.properties_bytes,
                bytes(properties),
            ),
        ];
        let (code, what, max, got) = sizes.into_iter().find(|(.., max, got)| got > max)?;
        Some(replies::error(request_id, code, format!("{what} a max size of {max} bytes, got {got}")))
    }
}
