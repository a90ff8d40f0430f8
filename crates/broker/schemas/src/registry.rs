//! Looks up, registers, checks and deletes the schemas of topics.
//!
//! A schema has numbered versions. Its locator is the metadata node that lists them, and a tombstone is a version that
//! marks the earlier ones as deleted.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use broker_types::{
    BrokerError, BrokerErrorKind, Schema, SchemaCompatibility, SchemaLocation, SchemaType, SchemaVersion,
};
use bytes::Bytes;
use ledger::Ledgers;
use metadata::MetadataStore;
use sha2::{Digest as _, Sha256};

use super::rules;
use super::storage::{Appended, SchemaStorage, VersionedLocator};

/// The schemas of all topics, stored in the metadata store and in ledgers. Each method takes a schema id, which all
/// partitions of a topic share.
pub struct SchemaRegistry {
    storage: SchemaStorage,
}

/// The rules that a new version of a schema must satisfy.
#[derive(Clone, Copy, Debug)]
pub struct SchemaRules {
    pub compatibility: SchemaCompatibility,
    /// If true, producers may register new versions.
    pub auto_update: bool,
}

fn incompatible(message: impl Into<String>) -> BrokerError {
    BrokerError::new(BrokerErrorKind::IncompatibleSchema, message)
}

impl SchemaRegistry {
    pub fn new(store: Arc<dyn MetadataStore>, ledgers: Arc<Ledgers>) -> Self {
        Self { storage: SchemaStorage::new(store, ledgers) }
    }

    /// Returns the given version, or the newest one. Deleting a schema hides all its earlier versions.
    pub async fn version(&self, id: &str, version: Option<i64>) -> Result<Option<SchemaVersion>, BrokerError> {
        let Some(found) = self.storage.locate(id).await? else { return Ok(None) };
        let from = version.unwrap_or(found.newest().version);
        let mut asked = None;
        for location in found.locations().into_iter().filter(|location| location.version >= from) {
            let read = self.storage.read(id, location).await?;
            if read.deleted {
                return Ok(None);
            }
            asked = asked.or(Some(read).filter(|read| read.version == from));
        }
        Ok(asked)
    }

    /// Returns the versions since the last deletion, oldest first.
    pub async fn versions(&self, id: &str) -> Result<Vec<SchemaVersion>, BrokerError> {
        let Some(found) = self.storage.locate(id).await? else { return Ok(Vec::new()) };
        let mut all = self.read_all(id, &found).await?;
        let dead = all.len() - since_last_deletion(&all).len();
        Ok(all.split_off(dead))
    }

    /// Returns the storage locations of all versions, oldest first, including deleted ones.
    pub async fn locations(&self, id: &str) -> Result<Vec<SchemaLocation>, BrokerError> {
        Ok(self.storage.locate(id).await?.map_or_else(Vec::new, |found| found.locations()))
    }

    async fn read_all(&self, id: &str, found: &VersionedLocator) -> Result<Vec<SchemaVersion>, BrokerError> {
        let mut all = Vec::new();
        for location in found.locations() {
            all.push(self.storage.read(id, location).await?);
        }
        Ok(all)
    }

    /// Finds the version that has this definition.
    pub async fn find(&self, id: &str, schema: &Schema) -> Result<Option<i64>, BrokerError> {
        check_data(schema)?;
        Ok(find_same_version(&self.versions(id).await?, schema))
    }

    /// Returns the version that has this definition, registering it if necessary. Durable on return.
    ///
    /// # Errors
    /// `InvalidSchema`; `IncompatibleSchema` if the rules do not allow the new version.
    pub async fn put(&self, id: &str, schema: &Schema, schema_rules: SchemaRules) -> Result<i64, BrokerError> {
        check_data(schema)?;
        loop {
            let found = self.storage.locate(id).await?;
            let all = match &found {
                Some(found) => self.read_all(id, found).await?,
                None => Vec::new(),
            };
            let alive = since_last_deletion(&all);
            if let Some(version) = find_same_version(alive, schema) {
                return Ok(version);
            }
            if !schema_rules.auto_update {
                return Err(incompatible("Schema not found and schema auto updating is disabled."));
            }
            rules::may_follow(alive, schema, schema_rules.compatibility).map_err(incompatible)?;
            let hash = Bytes::copy_from_slice(&Sha256::digest(&schema.data));
            let new = SchemaVersion { version: 0, registered_ms: now_ms(), deleted: false, schema: schema.clone() };
            if let Appended::Version(version) = self.storage.append(id, found.as_ref(), &new, hash).await? {
                tracing::info!(schema = id, version, kind = schema.kind.name(), "schema registered");
                return Ok(version);
            }
        }
    }

    /// Returns whether the schema would be accepted as a new version.
    pub async fn may_follow(
        &self,
        id: &str,
        schema: &Schema,
        strategy: SchemaCompatibility,
    ) -> Result<bool, BrokerError> {
        check_data(schema)?;
        Ok(rules::may_follow(&self.versions(id).await?, schema, strategy).is_ok())
    }

    /// Checks a consumer's schema against the registered versions.
    ///
    /// # Errors
    /// `IncompatibleSchema` if a consumer with this schema could not read the topic's messages, or the topic has no
    /// schema.
    pub async fn check_consumer(
        &self,
        id: &str,
        schema: &Schema,
        strategy: SchemaCompatibility,
    ) -> Result<(), BrokerError> {
        check_data(schema)?;
        let alive = self.versions(id).await?;
        if alive.is_empty() {
            return Err(incompatible("Topic does not have schema to check"));
        }
        rules::may_consume(&alive, schema, strategy).map_err(incompatible)
    }

    /// Deletes the schema by appending a tombstone version, after which version numbers continue. Returns the
    /// tombstone's version, or `None` if there is no schema.
    pub async fn mark_deleted(&self, id: &str) -> Result<Option<i64>, BrokerError> {
        loop {
            let Some(found) = self.storage.locate(id).await? else { return Ok(None) };
            if self.storage.read(id, found.newest()).await?.deleted {
                return Ok(None);
            }
            let nothing = Schema { kind: SchemaType::None, data: Bytes::new(), properties: Default::default() };
            let tombstone = SchemaVersion { version: 0, registered_ms: now_ms(), deleted: true, schema: nothing };
            let appended = self.storage.append(id, Some(&found), &tombstone, Bytes::new()).await?;
            if let Appended::Version(version) = appended {
                return Ok(Some(version));
            }
        }
    }

    /// Removes all versions. Returns the number of the newest one, or `None` if there is no schema.
    pub async fn delete(&self, id: &str) -> Result<Option<i64>, BrokerError> {
        let newest = self.storage.locate(id).await?.map(|found| found.newest().version);
        self.storage.delete(id).await?;
        Ok(newest)
    }
}

fn check_data(schema: &Schema) -> Result<(), BrokerError> {
    rules::validate(schema).map_err(|why| BrokerError::new(BrokerErrorKind::InvalidSchema, why))
}

/// Returns the versions since the last deletion.
fn since_last_deletion(all: &[SchemaVersion]) -> &[SchemaVersion] {
    let from = all.iter().rposition(|version| version.deleted).map_or(0, |deleted| deleted + 1);
    &all[from..]
}

fn find_same_version(all: &[SchemaVersion], schema: &Schema) -> Option<i64> {
    all.iter().find(|version| rules::is_same(&version.schema, schema)).map(|version| version.version)
}

/// Returns the registration time. It is only displayed, and no decision depends on it.
#[expect(clippy::disallowed_methods, reason = "the registry is driver code, and the time is only displayed")]
fn now_ms() -> i64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as i64)
}
