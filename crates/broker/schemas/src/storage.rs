//! Durable schema storage. Each version of a schema is the only entry of its own ledger, and the schema's locator, a
//! node in the metadata store, lists these ledgers.

use std::sync::Arc;

use bookkeeper_proto::label::{Label, LedgerKind};
use bookkeeper_proto::{EntryId, LedgerId};
use broker_types::{BrokerError, BrokerErrorKind, Schema, SchemaLocation, SchemaType, SchemaVersion};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use ledger::{LedgerError, Ledgers};
use metadata::{Expected, MetadataStore, Revision};
use parking_lot::Mutex;
use prost::Message;
use pulsar_proto::TopicName;
use runtime::HashMap;
use tenancy::metadata_error;

use super::formats::{IndexEntry, KeyValuePair, LOCATOR, Origin, PositionInfo, SchemaEntry, SchemaInfo, SchemaLocator};

/// Size limit of the schema cache in bytes. A ledger's contents never change, so cached entries never become stale.
const MAX_CACHED_BYTES: usize = 16 << 20;

/// Estimated memory of a schema and of each of its properties, in addition to their text.
const SCHEMA_OVERHEAD_BYTES: usize = 512;
const PROPERTY_OVERHEAD_BYTES: usize = 128;

/// Reads, appends and deletes schema versions.
pub(super) struct SchemaStorage {
    pub(super) store: Arc<dyn MetadataStore>,
    ledgers: Arc<Ledgers>,
    cache: Mutex<Cache>,
}

/// The versions that were read, by ledger id. The cache is emptied when `bytes` would exceed [`MAX_CACHED_BYTES`].
#[derive(Default)]
struct Cache {
    by_ledger: HashMap<i64, SchemaVersion>,
    bytes: usize,
}

impl Cache {
    fn insert(&mut self, ledger: i64, version: &SchemaVersion) {
        self.remove(ledger);
        let bytes = memory_bytes(&version.schema);
        if bytes > MAX_CACHED_BYTES {
            return;
        }
        if self.bytes + bytes > MAX_CACHED_BYTES {
            *self = Cache::default();
        }
        self.by_ledger.insert(ledger, version.clone());
        self.bytes += bytes;
    }

    fn remove(&mut self, ledger: i64) {
        self.bytes -= self.by_ledger.remove(&ledger).map_or(0, |version| memory_bytes(&version.schema));
    }
}

/// Estimates the memory that a schema takes.
pub(super) fn memory_bytes(schema: &Schema) -> usize {
    let properties = schema.properties.iter().map(|(key, value)| PROPERTY_OVERHEAD_BYTES + key.len() + value.len());
    SCHEMA_OVERHEAD_BYTES + schema.data.len() + properties.sum::<usize>()
}

/// What the locator says about one version.
pub(super) struct Stored {
    pub(super) location: SchemaLocation,
    /// The SHA-256 of the version's data.
    pub(super) hash: Bytes,
}

/// A schema's locator, with the node version at which it was read.
pub(super) struct VersionedLocator {
    locator: SchemaLocator,
    pub(super) revision: Revision,
    /// The fields that a newer broker has written.
    unknown: Vec<u8>,
}

impl VersionedLocator {
    /// See [`Origin`].
    pub(super) fn is_automatic(&self) -> bool {
        Origin::is_automatic_in(&self.unknown)
    }

    pub(super) fn locations(&self) -> Vec<SchemaLocation> {
        self.locator.index.iter().map(location).collect()
    }

    /// The number of versions, including deleted ones and tombstones.
    pub(super) fn count(&self) -> usize {
        self.locator.index.len()
    }

    /// The versions after the last tombstone, oldest first. Only a tombstone has no hash.
    pub(super) fn since_last_deletion(&self) -> Vec<Stored> {
        let live = self.locator.index.rsplit(|entry| entry.hash.is_empty()).next().unwrap_or_default();
        live.iter().map(|entry| Stored { location: location(entry), hash: entry.hash.clone() }).collect()
    }

    pub(super) fn newest(&self) -> SchemaLocation {
        location(&self.locator.info)
    }
}

fn location(entry: &IndexEntry) -> SchemaLocation {
    SchemaLocation { version: entry.version, ledger: entry.position.ledger_id, entry: entry.position.entry_id }
}

/// The result of an attempt to add a version.
pub(super) enum Appended {
    Version(i64),
    /// A concurrent request added a version or deleted the schema. Read the locator again.
    Raced,
}

impl SchemaStorage {
    pub(super) fn new(store: Arc<dyn MetadataStore>, ledgers: Arc<Ledgers>) -> Self {
        Self { store, ledgers, cache: Mutex::default() }
    }

    pub(super) async fn locate(&self, id: &str) -> Result<Option<VersionedLocator>, BrokerError> {
        let path = path_of(id);
        let Some(node) = self.store.get_from_view(&path).await.map_err(|error| metadata_error(&path, error))? else {
            return Ok(None);
        };
        let locator = SchemaLocator::decode(node.value.clone()).map_err(|error| read_error(id, &error.to_string()))?;
        Ok(Some(VersionedLocator {
            locator,
            revision: node.stat.revision(),
            unknown: LOCATOR.unknown_fields(&node.value),
        }))
    }

    /// Reads the version that is stored at a location. Returns `None` if `hulse node abandon` has given it up.
    pub(super) async fn read(&self, id: &str, location: SchemaLocation) -> Result<Option<SchemaVersion>, BrokerError> {
        if let Some(known) = self.cache.lock().by_ledger.get(&location.ledger) {
            return Ok(Some(known.clone()));
        }
        self.load(id, location).await
    }

    /// Reads a version from its ledger into the cache.
    fn load<'a>(
        &'a self,
        id: &'a str,
        location: SchemaLocation,
    ) -> BoxFuture<'a, Result<Option<SchemaVersion>, BrokerError>> {
        Box::pin(async move {
            let entry = EntryId(location.entry);
            let read = self.ledgers.read(LedgerId(location.ledger), entry, entry, usize::MAX).await;
            if matches!(read, Err(LedgerError::GivenUp { .. })) {
                return Ok(None);
            }
            let views = read.map_err(|error| read_error(id, &error.to_string()))?;
            let payload = views.first().map(|view| view.payload()).unwrap_or_default();
            let decoded = SchemaEntry::decode(payload).and_then(|entry| SchemaInfo::decode(entry.schema_data));
            let info = decoded.map_err(|error| read_error(id, &error.to_string()))?;
            let schema = Schema {
                kind: SchemaType::from_stored(info.kind)
                    .ok_or_else(|| read_error(id, &format!("unknown type {}", info.kind)))?,
                // Copy the data, so that it does not keep the buffer of a whole commit or read alive.
                data: Bytes::copy_from_slice(&info.schema),
                properties: info.props.into_iter().map(|pair| (pair.key, pair.value)).collect(),
            };
            let version = SchemaVersion {
                version: location.version,
                registered_ms: info.timestamp,
                deleted: info.deleted,
                schema,
            };
            self.cache.lock().insert(location.ledger, &version);
            Ok(Some(version))
        })
    }

    /// Appends a version after those in `found`. `hash` is the SHA-256 of the data, and `first_fields` go into the
    /// locator if it is new. Durable on return.
    pub(super) async fn append(
        &self,
        id: &str,
        found: Option<&VersionedLocator>,
        new: &SchemaVersion,
        hash: Bytes,
        first_fields: &[u8],
    ) -> Result<Appended, BrokerError> {
        let Schema { kind, data, properties } = &new.schema;
        let info = SchemaInfo {
            schema_id: id.to_owned(),
            user: String::new(),
            kind: kind.stored(),
            // Copy the data, so that a slice of it does not keep a connection's whole buffer alive.
            schema: Bytes::copy_from_slice(data),
            timestamp: new.registered_ms,
            deleted: new.deleted,
            props: properties
                .iter()
                .map(|(key, value)| KeyValuePair { key: key.clone(), value: value.clone() })
                .collect(),
        };
        let version = found.map_or(0, |found| found.locator.info.version + 1);
        let nowhere = PositionInfo { ledger_id: -1, entry_id: -1 };
        let index = match found {
            Some(found) => found.locator.index.clone(),
            None => vec![IndexEntry { version, position: nowhere, hash: hash.clone() }],
        };
        let entry = SchemaEntry { schema_data: info.encode_to_vec().into(), index };
        let ledger = self.write(id, entry.encode_to_vec().into()).await?;

        let added = IndexEntry { version, position: PositionInfo { ledger_id: ledger.0, entry_id: 0 }, hash };
        let mut index = found.map_or_else(Vec::new, |found| found.locator.index.clone());
        index.push(added.clone());
        let unknown = found.map_or(first_fields, |found| &found.unknown[..]);
        let value = LOCATOR.with_unknown(SchemaLocator { info: added, index }.encode_to_vec(), unknown).into();
        let expected = found.map_or(Expected::Absent, |found| Expected::Revision(found.revision));
        let path = path_of(id);
        match self.store.put(&path, value, expected).await {
            Ok(_) => Ok(Appended::Version(version)),
            Err(error) if error.is_bad_version() => {
                // A starting broker repeats an interrupted write, which can then conflict with its own first attempt.
                if let Some(node) = self.store.get(&path).await.map_err(|error| metadata_error(&path, error))? {
                    let stored =
                        SchemaLocator::decode(node.value).map_err(|error| read_error(id, &error.to_string()))?;
                    if stored.index.iter().any(|entry| entry.position.ledger_id == ledger.0) {
                        return Ok(Appended::Version(version));
                    }
                }
                self.drop_ledger(ledger).await;
                Ok(Appended::Raced)
            }
            Err(error) => {
                // Unless the write may have taken effect, nothing refers to the ledger.
                if !error.is_outcome_unknown() {
                    self.drop_ledger(ledger).await;
                }
                Err(metadata_error(&path, error))
            }
        }
    }

    /// Records that somebody has uploaded a version.
    pub(super) async fn mark_uploaded(&self, id: &str) -> Result<(), BrokerError> {
        let path = path_of(id);
        loop {
            let node = self.store.get(&path).await.map_err(|error| metadata_error(&path, error))?;
            let Some(node) = node.filter(|node| Origin::is_automatic_in(&node.value)) else { return Ok(()) };
            let value = [&node.value[..], &Origin::field(false)].concat();
            match self.store.put(&path, value.into(), node.stat.unchanged()).await {
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                written => return written.map(drop).map_err(|error| metadata_error(&path, error)),
            }
        }
    }

    /// Deletes the locator and all ledgers of a schema. Returns false if the locator has changed since it was read.
    pub(super) async fn delete(
        &self,
        store: &dyn MetadataStore,
        id: &str,
        found: &VersionedLocator,
    ) -> Result<bool, BrokerError> {
        let path = path_of(id);
        // Delete the locator first, so that no reader is directed to a deleted ledger.
        match store.delete(&path, Expected::Revision(found.revision)).await {
            Ok(()) => {}
            Err(error) if error.is_bad_version() || error.is_not_found() => return Ok(false),
            Err(error) => return Err(metadata_error(&path, error)),
        }
        for location in found.locations() {
            self.cache.lock().remove(location.ledger);
            self.drop_ledger(LedgerId(location.ledger)).await;
        }
        Ok(true)
    }

    #[expect(clippy::disallowed_methods, reason = "its node was deleted, or the write of the node was refused")]
    async fn drop_ledger(&self, ledger: LedgerId) {
        if let Err(error) = self.ledgers.delete(ledger).await {
            tracing::warn!(%ledger, %error, "cannot delete the ledger of a schema: it is left orphaned");
        }
    }

    /// Creates a ledger that holds only this entry. It is durable and closed on return.
    fn write<'a>(&'a self, id: &'a str, payload: Bytes) -> BoxFuture<'a, Result<LedgerId, BrokerError>> {
        Box::pin(async move {
            let failed = |error: &dyn std::error::Error| {
                let error = runtime::ErrorChain(error);
                BrokerError::new(BrokerErrorKind::Persistence, format!("cannot write schema `{id}`: {error}"))
            };
            let text = |text: &str| Bytes::copy_from_slice(text.as_bytes());
            let custom =
                [("application", text("pulsar")), ("component", text("schema")), ("pulsar/schemaId", text(id))];
            // The first topic-level policy of a namespace needs the schema of its events.
            let is_system = TopicName::parse(id).is_ok_and(|topic| broker_types::is_system(&topic));
            let custom = custom.into_iter().map(|(key, value)| (key.to_owned(), value));
            let custom = custom.chain(is_system.then(ledger::reserve::request)).collect();
            let mut written = self.ledgers.write(custom).await.map_err(|error| failed(&error))?;
            let ledger = written.ledger();
            let payload = [&written.label(Label::new(LedgerKind::Schema, id))[..], &payload].concat().into();
            let added = written.add(payload).map(drop).map_err(|error| failed(&error));
            let closed = written.close().await.map(drop).map_err(|error| failed(&error));
            match added.and(closed) {
                Ok(()) => Ok(ledger),
                Err(error) => {
                    self.drop_ledger(ledger).await;
                    Err(error)
                }
            }
        })
    }
}

pub(super) fn path_of(id: &str) -> String {
    format!("/schemas/{id}")
}

fn read_error(id: &str, why: &str) -> BrokerError {
    BrokerError::new(BrokerErrorKind::Metadata, format!("cannot read schema `{id}`: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_counts_properties_and_deletions() {
        let properties = [("k".to_owned(), "v".repeat(MAX_CACHED_BYTES / 3))].into();
        let schema = Schema { kind: SchemaType::String, data: Bytes::new(), properties };
        let version = SchemaVersion { version: 0, registered_ms: 0, deleted: false, schema };
        let mut cache = Cache::default();
        cache.insert(0, &version);
        for ledger in 1..5 {
            cache.insert(ledger, &version);
            cache.insert(ledger, &version);
            cache.remove(ledger);
        }
        assert!(cache.by_ledger.contains_key(&0));
        assert_eq!(cache.bytes, memory_bytes(&version.schema));
        (1..3).for_each(|ledger| cache.insert(ledger, &version));
        assert_eq!(cache.by_ledger.len(), 1);
    }
}
