//! The schema ids that Confluent's deserializers expect before the values of typed Pulsar producers.

use std::collections::BTreeMap;
use std::sync::Arc;

use broker::api::{FetchError, FetchedEntry, Translator};
use kafka_records::{ReadOptions, ValuePrefix};

/// The prefixes for the entries of one read, by their first offsets. It is empty unless the topic has a subject.
pub(crate) struct Prefixes(BTreeMap<u64, ValuePrefix>);

impl Prefixes {
    pub(crate) async fn of(entries: &[FetchedEntry], translator: &Arc<Translator>) -> Result<Prefixes, FetchError> {
        let mut prefixes = BTreeMap::new();
        for entry in entries.iter().filter(|entry| entry.facts.has_schema_version) {
            let Some(version) = translator.concerns_kafka(&entry.payload) else { continue };
            let prefix = translator.prefix(version).await.map_err(|error| FetchError::Storage(error.message))?;
            prefixes.extend(
                ValuePrefix::new(&prefix.bytes, prefix.replaces_length).map(|prefix| (entry.first_offset, prefix)),
            );
        }
        Ok(Prefixes(prefixes))
    }

    pub(crate) fn options(&self, entry: &FetchedEntry, options: &ReadOptions) -> ReadOptions {
        ReadOptions { value_prefix: self.0.get(&entry.first_offset).copied(), ..*options }
    }
}
