//! Looks up, registers, checks and deletes the schemas of topics.
//!
//! A schema has numbered versions. Its locator is the metadata node that lists them, and a tombstone is a version that
//! marks the earlier ones as deleted.
//!
//! A version that `hulse node abandon` has given up is passed over. The locator still has its hash, so it is readable again
//! once the same definition is registered.

use std::sync::Arc;

use broker_types::{
    BrokerError, BrokerErrorKind, Schema, SchemaCompatibility, SchemaLocation, SchemaType, SchemaVersion,
};
use bytes::Bytes;
use ledger::Ledgers;
use metadata::{Incarnation, MetadataStore};
use runtime::clock;
use sha2::{Digest as _, Sha256};

use super::formats::Origin;
use super::limits::{MAX_LISTED_BYTES, MAX_VERSIONS, Work};
use super::rules;
use super::storage::{Appended, SchemaStorage, Stored, VersionedLocator, memory_bytes};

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
    /// If false, a JSON schema must be in Avro's notation.
    pub legacy_json: bool,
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
        let live = live(self.storage.locate(id).await?.as_ref());
        let wanted =
            live.iter().rev().filter(|stored| version.is_none_or(|version| stored.location.version == version));
        for stored in Vec::from_iter(wanted) {
            if let Some(found) = self.storage.read(id, stored.location).await? {
                return Ok(Some(found));
            }
            for other in &live {
                // The primitive types have no data, and so all have the same hash.
                if other.hash == stored.hash
                    && let Some(found) = self.storage.read(id, other.location).await?
                    && !found.schema.data.is_empty()
                {
                    return Ok(Some(SchemaVersion { version: stored.location.version, ..found }));
                }
            }
        }
        Ok(None)
    }

    /// Whether a version with the very same data was given up.
    async fn has_lost(&self, id: &str, live: &[Stored], schema: &Schema) -> Result<bool, BrokerError> {
        let hash = hash_of(schema);
        match live.iter().rfind(|stored| stored.hash == hash && !schema.data.is_empty()) {
            Some(stored) => Ok(self.storage.read(id, stored.location).await?.is_none()),
            None => Ok(false),
        }
    }

    /// Returns the versions since the last deletion, oldest first.
    ///
    /// # Errors
    /// `NotAllowed` if they are too large to be held in memory together.
    pub async fn versions(&self, id: &str) -> Result<Vec<SchemaVersion>, BrokerError> {
        let (mut all, mut bytes) = (Vec::new(), 0);
        for stored in live(self.storage.locate(id).await?.as_ref()) {
            let Some(version) = self.storage.read(id, stored.location).await? else { continue };
            bytes += memory_bytes(&version.schema);
            if bytes > MAX_LISTED_BYTES {
                let why = format!("the versions of schema `{id}` exceed {MAX_LISTED_BYTES} bytes: get them one by one");
                return Err(BrokerError::new(BrokerErrorKind::NotAllowed, why));
            }
            all.push(version);
        }
        Ok(all)
    }

    /// Returns the storage locations of all versions, oldest first, including deleted ones.
    pub async fn locations(&self, id: &str) -> Result<Vec<SchemaLocation>, BrokerError> {
        Ok(self.storage.locate(id).await?.map_or_else(Vec::new, |found| found.locations()))
    }

    /// Finds the version that has this definition.
    pub async fn find(&self, id: &str, schema: &Schema) -> Result<Option<i64>, BrokerError> {
        self.find_among(id, &live(self.storage.locate(id).await?.as_ref()), schema).await
    }

    /// Finds the version that has this definition. Unless one has the very same data, the schema must be valid.
    async fn find_among(&self, id: &str, live: &[Stored], schema: &Schema) -> Result<Option<i64>, BrokerError> {
        let hash = hash_of(schema);
        for stored in live.iter().filter(|stored| stored.hash == hash) {
            if self.storage.read(id, stored.location).await?.is_some_and(|found| found.schema.kind == schema.kind) {
                return Ok(Some(stored.location.version));
            }
        }
        check_data(schema)?;
        let Some(identity) = rules::identity(schema) else { return Ok(None) };
        for stored in live {
            if self.read_for_comparison(id, stored).await?.as_ref().and_then(rules::identity) == Some(identity) {
                return Ok(Some(stored.location.version));
            }
        }
        Ok(None)
    }

    /// Checks a valid schema against the versions that the strategy names. The inner error is the incompatibility.
    async fn check_against(
        &self,
        id: &str,
        mut live: &[Stored],
        schema: &Schema,
        strategy: SchemaCompatibility,
    ) -> Result<Result<(), String>, BrokerError> {
        // If the newest version was given up, the one before it takes its place.
        while let Some((newest, earlier)) = live.split_last() {
            if self.storage.read(id, newest.location).await?.is_some() {
                break;
            }
            live = earlier;
        }
        let mut work = Work::for_check();
        for stored in rules::checked_versions(live, strategy) {
            let Some(earlier) = self.read_for_comparison(id, stored).await? else { continue };
            if let Err(why) = rules::check(&earlier, schema, strategy, &mut work) {
                return Ok(Err(why));
            }
        }
        Ok(Ok(()))
    }

    /// Reads one of possibly many versions. Other tasks run first, so that a long history does not occupy the thread.
    async fn read_for_comparison(&self, id: &str, stored: &Stored) -> Result<Option<Schema>, BrokerError> {
        tokio::task::yield_now().await;
        Ok(self.storage.read(id, stored.location).await?.map(|found| found.schema))
    }

    /// Returns the version that has this definition, registering it if necessary. Durable on return.
    ///
    /// # Errors
    /// `InvalidSchema`; `IncompatibleSchema` if the rules do not allow the new version.
    pub async fn put(&self, id: &str, schema: &Schema, schema_rules: SchemaRules) -> Result<i64, BrokerError> {
        let version = self.register(id, schema, schema_rules, &[]).await?;
        self.storage.mark_uploaded(id).await.map(|()| version)
    }

    /// Like [`Self::put`], for a producer or consumer, which would register its schema again if that were deleted.
    pub async fn put_for_client(&self, id: &str, schema: &Schema, rules: SchemaRules) -> Result<i64, BrokerError> {
        self.register(id, schema, rules, &Origin::field(true)).await
    }

    /// Whether there is a schema, and it is not known that only clients have registered its versions.
    pub async fn is_uploaded(&self, id: &str) -> Result<bool, BrokerError> {
        let found = self.storage.locate(id).await?;
        Ok(found.is_some_and(|found| !found.is_automatic() && !found.since_last_deletion().is_empty()))
    }

    async fn register(
        &self,
        id: &str,
        schema: &Schema,
        schema_rules: SchemaRules,
        origin: &[u8],
    ) -> Result<i64, BrokerError> {
        loop {
            let found = self.storage.locate(id).await?;
            let live = live(found.as_ref());
            if let Some(version) = self.find_among(id, &live, schema).await? {
                return Ok(version);
            }
            if !schema_rules.legacy_json {
                rules::check_not_legacy(schema).map_err(|why| BrokerError::new(BrokerErrorKind::InvalidSchema, why))?;
            }
            let was_accepted = self.has_lost(id, &live, schema).await?;
            if !schema_rules.auto_update && !was_accepted {
                return Err(incompatible("Schema not found and schema auto updating is disabled."));
            }
            if found.as_ref().is_some_and(|found| found.count() >= MAX_VERSIONS) {
                return Err(incompatible(format!(
                    "schema `{id}` has reached the limit of {MAX_VERSIONS} versions: delete it with force to start again"
                )));
            }
            if !was_accepted {
                self.check_against(id, &live, schema, schema_rules.compatibility).await?.map_err(incompatible)?;
            }
            let new = SchemaVersion { version: 0, registered_ms: now_ms(), deleted: false, schema: schema.clone() };
            if let Appended::Version(version) =
                self.storage.append(id, found.as_ref(), &new, hash_of(schema), origin).await?
            {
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
        let live = live(self.storage.locate(id).await?.as_ref());
        Ok(self.check_against(id, &live, schema, strategy).await?.is_ok())
    }

    /// Checks a consumer's schema against the registered versions.
    ///
    /// # Errors
    /// `IncompatibleSchema` if a consumer with this schema could not read the topic's messages, or the topic has no
    /// schema and the strategy needs one.
    pub async fn check_consumer(
        &self,
        id: &str,
        schema: &Schema,
        strategy: SchemaCompatibility,
    ) -> Result<(), BrokerError> {
        let (live, hash) = (live(self.storage.locate(id).await?.as_ref()), hash_of(schema));
        if live.iter().all(|stored| stored.hash != hash) {
            check_data(schema)?;
        }
        if live.is_empty() && strategy != SchemaCompatibility::AlwaysCompatible {
            return Err(incompatible(format!(
                "Failed to add schema to an active topic with empty(BYTES) schema: new schema type {}: \
                 Topic does not have schema to check",
                schema.kind.name()
            )));
        }
        self.check_against(id, &live, schema, strategy.for_consumer()).await?.map_err(incompatible)
    }

    /// Deletes the schema by appending a tombstone version, after which version numbers continue. Returns the
    /// tombstone's version, or `None` if there is no schema.
    pub async fn mark_deleted(&self, id: &str) -> Result<Option<i64>, BrokerError> {
        let mut meant = None;
        loop {
            let Some(found) = self.locate_again(id, &mut meant).await? else { return Ok(None) };
            if found.since_last_deletion().is_empty() {
                return Ok(None);
            }
            let nothing = Schema { kind: SchemaType::None, data: Bytes::new(), properties: Default::default() };
            let tombstone = SchemaVersion { version: 0, registered_ms: now_ms(), deleted: true, schema: nothing };
            let appended = self.storage.append(id, Some(&found), &tombstone, Bytes::new(), &[]).await?;
            if let Appended::Version(version) = appended {
                return Ok(Some(version));
            }
        }
    }

    /// Removes all versions. Returns the number of the newest one, or `None` if there is no schema.
    pub async fn delete(&self, id: &str) -> Result<Option<i64>, BrokerError> {
        self.delete_in(&*self.storage.store, id).await
    }

    /// Like [`Self::delete`], but writes to `store`, which may be the guard of a larger deletion.
    pub async fn delete_in(&self, store: &dyn MetadataStore, id: &str) -> Result<Option<i64>, BrokerError> {
        let mut meant = None;
        while let Some(found) = self.locate_again(id, &mut meant).await? {
            if self.storage.delete(store, id, &found).await? {
                return Ok(Some(found.newest().version));
            }
        }
        Ok(None)
    }

    /// Reads a locator for one attempt of a deletion. Later attempts find only the incarnation that the first has found.
    async fn locate_again(
        &self,
        id: &str,
        meant: &mut Option<Incarnation>,
    ) -> Result<Option<VersionedLocator>, BrokerError> {
        let found = self.storage.locate(id).await?;
        Ok(found.filter(|found| *meant.get_or_insert(found.revision.incarnation) == found.revision.incarnation))
    }
}

fn check_data(schema: &Schema) -> Result<(), BrokerError> {
    rules::validate(schema).map_err(|why| BrokerError::new(BrokerErrorKind::InvalidSchema, why))
}

fn live(found: Option<&VersionedLocator>) -> Vec<Stored> {
    found.map(VersionedLocator::since_last_deletion).unwrap_or_default()
}

fn hash_of(schema: &Schema) -> Bytes {
    Bytes::copy_from_slice(&Sha256::digest(&schema.data))
}

/// Returns the registration time. It is only displayed, and no decision depends on it.
fn now_ms() -> i64 {
    clock::unix().as_millis() as i64
}
