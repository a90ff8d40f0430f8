//! Lets typed clients of one protocol read what those of the other have written.
//!
//! Confluent's serializers put a schema id before each value, whereas Pulsar's clients put a schema version into the
//! metadata of a batch. Entries are stored as they were sent, and are translated on their way to a consumer, and only if
//! their topic has a subject. On any other topic with an Avro schema, a value with an id is only made undecodable.
//! `entry` rewrites the bytes, and this module finds the ids and versions.

mod chunk;
pub(crate) mod entry;
pub(crate) mod keys;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, OnceLock};

use broker_types::{BrokerError, SchemaType};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use metadata::Expected;
use parking_lot::Mutex;
use pulsar_proto::TopicName;

use self::entry::{Ids, Plan, Target, Unpacked, Written};
use self::keys::KeySchema;
use crate::avro::Avro;
use crate::subjects::indexes::{ChangeWatch, Snapshot};
use crate::subjects::{Format, Subjects, if_possible, subject_of};

/// An entry that is larger when decompressed is translated on another thread.
const INLINE_BYTES: usize = 128 << 10;

/// The size of each of a translator's caches. Producers choose their keys.
const MAX_CACHED: usize = 256;

/// The most schemas of keys, and Avro schemas of the topic, that a translator keeps.
const MAX_SCHEMAS: usize = 8;

/// Translates the entries of one topic.
pub struct Translator {
    subjects: Arc<Subjects>,
    topic: TopicName,
    max_message_bytes: usize,
    known: Mutex<Option<Arc<Known>>>,
    /// The translator of a shadow topic's source, which does the work for Pulsar's consumers.
    source: Mutex<Option<Arc<Translator>>>,
    /// The hashed UUIDs of the latest chunked messages that begin with a schema id, which only their first chunk shows.
    framed: Mutex<VecDeque<u64>>,
}

/// What is known about the topic's subject, until the index or the topic's schema changes.
struct Known {
    index_version: Expected,
    index_watch: Arc<ChangeWatch>,
    /// `None` if the topic has no subject.
    schema_watch: Option<ChangeWatch>,
    ids: Ids,
    key_ids: Ids,
    /// The newest Avro versions of the topic's schema. They are read for the first entry without a version.
    avro: OnceLock<(ChangeWatch, Vec<Bytes>)>,
    keys: Mutex<BTreeMap<i32, Option<Arc<KeySchema>>>>,
    /// The identifiers for which the index was read again in vain.
    missing: Mutex<BTreeSet<Vec<u8>>>,
    /// Each with the result of [`Avro::is_bytes`].
    versions: Mutex<BTreeMap<Written, Option<(i64, bool)>>>,
    prefixes: Mutex<BTreeMap<i64, Prefix>>,
}

/// What Confluent's serializers put before a value.
#[derive(Clone, Default)]
pub struct Prefix {
    /// Empty if the schema can have no id.
    pub bytes: Bytes,
    /// The prefix takes the place of the varint with which Pulsar's value begins.
    pub replaces_length: bool,
}

impl Translator {
    pub fn new(subjects: Arc<Subjects>, topic: TopicName, max_message_bytes: usize) -> Self {
        Self {
            subjects,
            topic,
            max_message_bytes,
            known: Mutex::default(),
            source: Mutex::default(),
            framed: Mutex::default(),
        }
    }

    /// Tells whether the topic is a shadow, and of which partitioned topic.
    pub fn set_source(&self, topic: Option<TopicName>) {
        let mut source = self.source.lock();
        if source.as_ref().map(|source| &source.topic) != topic.as_ref() {
            *source = topic.map(|topic| Arc::new(Self::new(self.subjects.clone(), topic, self.max_message_bytes)));
        }
    }

    /// Learns whether the topic has a subject, so that its first entry need not wait for the metadata store.
    pub fn prepare(&self) -> BoxFuture<'_, Result<(), BrokerError>> {
        Box::pin(async { self.known().await.map(drop) })
    }

    /// Returns whether [`Self::for_pulsar`] may change an entry.
    pub fn concerns_pulsar(&self, entry: &Bytes) -> bool {
        if let Some(source) = &*self.source.lock() {
            return source.concerns_pulsar(entry);
        }
        let is_unconcerned =
            self.known.lock().as_ref().is_some_and(|known| known.changes_nothing() && known.is_current());
        !is_unconcerned && entry::untyped_bytes(entry).is_some()
    }

    /// Returns an entry for a Pulsar consumer with a schema: without the prefixes of its values, and with a version.
    pub fn for_pulsar(self: Arc<Self>, entry: Bytes) -> BoxFuture<'static, Result<Bytes, BrokerError>> {
        let source = self.source.lock().clone();
        Box::pin(async move { Ok(source.unwrap_or(self).translate(&entry).await?.unwrap_or(entry)) })
    }

    /// Returns the schema version of an entry whose values may need a [`Self::prefix`] for a Kafka consumer.
    pub fn concerns_kafka(&self, entry: &Bytes) -> Option<i64> {
        if self.has_no_subject() { None } else { entry::schema_version(entry) }
    }

    /// Returns what goes before a value of this schema version.
    pub fn prefix(self: &Arc<Self>, version: i64) -> BoxFuture<'_, Result<Prefix, BrokerError>> {
        Box::pin(async move {
            let known = self.known().await?;
            let cached = known.prefixes.lock().get(&version).cloned();
            if cached.is_some() || known.schema_watch.is_none() {
                return Ok(cached.unwrap_or_default());
            }
            // A read may not be polled for a while, and must not hold up the writers of the index then.
            let this = self.clone();
            let task =
                runtime::spawn_with_result(
                    "schema id",
                    async move { this.subjects.prefix(&this.topic, version).await },
                );
            let bytes = Bytes::from(task.await.map_err(|_| BrokerError::stopping())??.unwrap_or_default());
            let prefix = Prefix { bytes, replaces_length: self.is_bytes(version).await? };
            remember(&known.prefixes, MAX_CACHED, version, prefix.clone());
            Ok(prefix)
        })
    }

    async fn translate(&self, entry: &Bytes) -> Result<Option<Bytes>, BrokerError> {
        let Some(size) = entry::untyped_bytes(entry) else { return Ok(None) };
        let mut known = self.known().await?;
        let has_avro = !self.avro(&known).await?.is_empty();
        if known.changes_nothing() {
            return Ok(None);
        }
        let (entry, max_bytes) = (entry.clone(), self.max_message_bytes);
        let Some(unpacked) = self.run(size, move || Unpacked::new(entry, max_bytes)).await? else { return Ok(None) };
        let unpacked = Arc::new(unpacked);
        let survey = |known: &Arc<Known>| {
            let (unpacked, known) = (unpacked.clone(), known.clone());
            self.run(size, move || unpacked.survey(&known.ids, &known.key_ids))
        };
        let mut found = survey(&known).await?;
        let is_news = {
            let missing = known.missing.lock();
            missing.len() < MAX_CACHED && !found.unknown.is_subset(&missing)
        };
        if is_news {
            // Another broker may have registered the schema a moment ago.
            let snapshot = self.subjects.read_unless_away(&self.topic.namespace()).await?;
            if snapshot.expected != known.index_version {
                known = self.learn(&snapshot);
                found = survey(&known).await?;
            }
            known.missing.lock().extend(found.unknown.iter().cloned());
        }
        let mut foreign = BTreeSet::new();
        if !found.unknown.is_empty() {
            let (avro, unpacked, known) = (self.avro(&known).await?.to_vec(), unpacked.clone(), known.clone());
            let bytes = avro.iter().map(|schema| size + schema.len()).sum::<usize>().max(size);
            foreign = self.run(bytes, move || unpacked.foreign(&known.ids, &avro)).await?;
        }
        if !found.needs_rewrite && foreign.is_empty() && (!has_avro || !self.is_framed_chunk(&unpacked)) {
            return Ok(None);
        }
        let mut keys = BTreeMap::new();
        for Written { id, .. } in found.keys {
            keys.extend(self.key_schema(&known, id).await?.map(|schema| (id, schema)));
        }
        let (is_mixed, mut targets) = (found.written.len() > 1, Vec::new());
        for written in found.written {
            let Some((version, is_bytes)) = self.version(&known, &written).await? else { continue };
            let mut schema = None;
            if is_mixed && known.ids.format(written.id) != Some(Format::Json) {
                schema = self.subjects.schemas.version(&self.topic.schema_id(), Some(version)).await?;
            }
            targets.push(Target { written, version, is_bytes, schema: schema.map(|version| version.schema) });
        }
        let rewrite = move || Some(unpacked.rewrite(&known.ids, &known.key_ids, Plan { targets, keys, foreign }));
        self.run(if is_mixed { usize::MAX } else { size }, rewrite).await
    }

    /// A consumer gets the chunks of a message in order, and from the first one again after it has reconnected.
    fn is_framed_chunk(&self, entry: &Unpacked) -> bool {
        let Some((uuid, has_id)) = entry.headless_chunk() else { return false };
        let (hash, mut framed) = (BuildHasherDefault::<DefaultHasher>::new().hash_one(uuid), self.framed.lock());
        let is_framed = has_id || framed.contains(&hash);
        if is_framed {
            framed.retain(|other| *other != hash);
            framed.push_front(hash);
            framed.truncate(MAX_CACHED);
        }
        is_framed
    }

    async fn avro<'a>(&self, known: &'a Known) -> Result<&'a [Bytes], BrokerError> {
        if let Some((_, avro)) = known.avro.get() {
            return Ok(avro);
        }
        let watch = self.watch_schema();
        let all = if_possible(Box::pin(self.subjects.topic_schemas(&self.topic)).await.map_err(Into::into))?;
        let avro = all.into_iter().flatten().rev().filter(|schema| schema.kind == SchemaType::Avro);
        Ok(&known.avro.get_or_init(|| (watch, avro.take(MAX_SCHEMAS).map(|schema| schema.data).collect())).1)
    }

    async fn key_schema(&self, known: &Known, id: i32) -> Result<Option<Arc<KeySchema>>, BrokerError> {
        if let Some(schema) = known.keys.lock().get(&id) {
            return Ok(schema.clone());
        }
        let draft = Box::pin(self.subjects.draft_of(&self.topic)).await?;
        let resolved = if_possible(Box::pin(self.subjects.resolved(&draft, id)).await)?;
        let schema = self.subjects.compute(move || KeySchema::new(&resolved?).map(Arc::new)).await?;
        remember(&known.keys, MAX_SCHEMAS, id, schema.clone());
        Ok(schema)
    }

    fn watch_schema(&self) -> ChangeWatch {
        ChangeWatch::new(&*self.subjects.store, &crate::storage::path_of(&self.topic.schema_id()))
    }

    async fn version(&self, known: &Known, written: &Written) -> Result<Option<(i64, bool)>, BrokerError> {
        if let Some(version) = known.versions.lock().get(written) {
            return Ok(*version);
        }
        let version = Box::pin(self.subjects.topic_version(&self.topic, written.id, written.indexes.clone())).await?;
        let version = match version {
            Some(version) => Some((version, self.is_bytes(version).await?)),
            None => None,
        };
        remember(&known.versions, MAX_CACHED, written.clone(), version);
        Ok(version)
    }

    async fn is_bytes(&self, version: i64) -> Result<bool, BrokerError> {
        let found = self.subjects.schemas.version(&self.topic.schema_id(), Some(version)).await?;
        let Some(found) = found else { return Ok(false) };
        self.run(found.schema.data.len(), move || Avro::is_bytes(&found.schema)).await
    }

    async fn run<T: Send + 'static>(
        &self,
        bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, BrokerError> {
        if bytes <= INLINE_BYTES { Ok(work()) } else { self.subjects.compute(work).await }
    }

    fn has_no_subject(&self) -> bool {
        self.known.lock().as_ref().is_some_and(|known| known.schema_watch.is_none() && known.is_current())
    }

    async fn known(&self) -> Result<Arc<Known>, BrokerError> {
        if let Some(known) = self.known.lock().clone().filter(|known| known.is_current()) {
            return Ok(known);
        }
        Ok(self.learn(&self.subjects.read_cached(&self.topic.namespace()).await?))
    }

    fn learn(&self, snapshot: &Snapshot) -> Arc<Known> {
        let index = &snapshot.index;
        let ids_of = |subject: &str| {
            let own = index.ids_with_record_names(subject);
            let named = index.record_subjects(&self.topic).enumerate();
            let named = named.flat_map(|(number, (_, versions))| versions.iter().map(move |one| (one.id, number)));
            let record_types: BTreeMap<_, _> = named.filter(|(id, _)| !own.contains(id)).collect();
            let schemas = own.iter().chain(record_types.keys()).filter_map(|id| Some((id, index.schemas.get(id)?)));
            Ids {
                formats: schemas.clone().map(|(id, schema)| (*id, schema.format())).collect(),
                by_guid: schemas.map(|(id, schema)| (schema.guid.clone(), *id)).collect(),
                record_types,
                last_id: index.last_id,
            }
        };
        let ids = ids_of(&subject_of(&self.topic));
        let known = Arc::new(Known {
            index_version: snapshot.expected,
            index_watch: snapshot.watch.clone(),
            schema_watch: (!ids.formats.is_empty()).then(|| self.watch_schema()),
            ids,
            key_ids: ids_of(&format!("{}-key", self.topic.local_name())),
            avro: OnceLock::new(),
            keys: Mutex::default(),
            missing: Mutex::default(),
            versions: Mutex::default(),
            prefixes: Mutex::default(),
        });
        *self.known.lock() = Some(known.clone());
        known
    }
}

impl Known {
    fn is_current(&self) -> bool {
        let schema_watch = self.schema_watch.as_ref().or(self.avro.get().map(|(watch, _)| watch));
        !self.index_watch.has_changed() && !schema_watch.is_some_and(ChangeWatch::has_changed)
    }

    fn changes_nothing(&self) -> bool {
        self.schema_watch.is_none()
            && self.key_ids.formats.is_empty()
            && self.avro.get().is_some_and(|(_, avro)| avro.is_empty())
    }
}

fn remember<K: Ord, V>(cache: &Mutex<BTreeMap<K, V>>, capacity: usize, key: K, value: V) {
    let mut cache = cache.lock();
    if cache.len() == capacity {
        cache.clear();
    }
    cache.insert(key, value);
}
