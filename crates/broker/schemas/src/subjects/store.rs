//! Reads and changes the durable state of subjects.
//!
//! The [`Index`] of a namespace is one metadata node, and every change is one compare-and-set of it. So any broker may
//! write, and neither a race nor a crash gives one id to two schemas. A text is stored like a topic's schema, before the
//! index names it. A crash in between leaves it unused until the namespace is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use broker_types::{BrokerError, BrokerErrorKind, Schema, SchemaType};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use metadata::{Expected, MetadataStore, Watch};
use prost::Message as _;
use pulsar_proto::NamespaceName;
use pulsar_proto::topic_name::encode_form;
use runtime::HashMap;
use tenancy::metadata_error;

use super::index::FORMAT_VERSION;
use super::{Index, SubjectError, Subjects, UNCHECKED};
use crate::limits::MAX_INDEX_BYTES;

/// The encoded size of the cached indexes, beyond which all are forgotten. Decoded, they take five times as much.
const MAX_CACHED_BYTES: usize = 2 * MAX_INDEX_BYTES;
const SNAPSHOT_OVERHEAD_BYTES: usize = 256;

/// An index as it was read.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) index: Arc<Index>,
    pub(crate) expected: Expected,
    pub(crate) watch: Arc<ChangeWatch>,
    encoded: Bytes,
}

#[derive(Default)]
pub(super) struct Cache {
    snapshots: HashMap<NamespaceName, Snapshot>,
    bytes: usize,
    /// The writers of one broker take turns, so that only brokers race.
    turns: HashMap<NamespaceName, Weak<tokio::sync::Mutex<()>>>,
}

/// Tells without a lock or a task whether a node has changed.
pub(crate) struct ChangeWatch {
    flag: Arc<Flag>,
    _watch: Watch,
}

struct Flag(AtomicBool);

/// Whether a read may be answered from memory while the store is away.
#[derive(Clone, Copy)]
enum Freshness {
    Current,
    LastKnown,
}

/// An index that is being changed, with the texts that are not stored yet.
pub(crate) struct Draft {
    pub(crate) namespace: NamespaceName,
    pub(crate) index: Arc<Index>,
    pub(crate) texts: BTreeMap<u64, String>,
}

impl ChangeWatch {
    pub(crate) fn new(store: &dyn MetadataStore, path: &str) -> Self {
        let (flag, mut watch) = (Arc::new(Flag(AtomicBool::new(false))), store.watch(path));
        if watch.poll_next(&mut Context::from_waker(&Waker::from(flag.clone()))).is_ready() {
            flag.wake_by_ref();
        }
        Self { flag, _watch: watch }
    }

    pub(crate) fn has_changed(&self) -> bool {
        self.flag.0.load(Ordering::Acquire)
    }
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Release);
    }
}

impl Draft {
    pub(crate) fn new(namespace: &NamespaceName, index: &Arc<Index>) -> Self {
        Self { namespace: namespace.clone(), index: index.clone(), texts: BTreeMap::new() }
    }

    pub(crate) fn index_mut(&mut self) -> &mut Index {
        Arc::make_mut(&mut self.index)
    }
}

impl Subjects {
    /// Deletes the index of a namespace. The texts go with the schemas of its topics.
    pub async fn delete_index(&self, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let path = index_path(namespace);
        match self.store.delete(&path, Expected::Any).await {
            Err(error) if !error.is_not_found() && !error.is_invalid_path() => Err(metadata_error(&path, error)),
            _ => Ok(()),
        }
    }

    /// Like [`Self::read`], but may miss the changes of which the store has not told this broker yet. It also
    /// answers while the store is away.
    pub(crate) async fn read_cached(&self, namespace: &NamespaceName) -> Result<Snapshot, BrokerError> {
        match self.cached(namespace) {
            Some(snapshot) => Ok(snapshot),
            None => self.load(namespace, Freshness::LastKnown).await,
        }
    }

    /// Like [`Self::read`], but does not wait for a store that is away.
    pub(crate) async fn read_unless_away(&self, namespace: &NamespaceName) -> Result<Snapshot, BrokerError> {
        if self.store.is_answering().await { self.read(namespace).await } else { self.read_cached(namespace).await }
    }

    pub(crate) async fn read(&self, namespace: &NamespaceName) -> Result<Snapshot, BrokerError> {
        self.load(namespace, Freshness::Current).await
    }

    async fn load(&self, namespace: &NamespaceName, freshness: Freshness) -> Result<Snapshot, BrokerError> {
        let path = index_path(namespace);
        let before = self.cached(namespace).map(|snapshot| snapshot.watch);
        let watch = before.unwrap_or_else(|| Arc::new(ChangeWatch::new(&*self.store, &path)));
        let node = match freshness {
            Freshness::Current => self.store.get(&path).await,
            Freshness::LastKnown => self.store.get_or_last_known(&path).await,
        };
        let (encoded, expected) = match node {
            Ok(Some(node)) => (node.value, Expected::Version(node.stat.version)),
            Err(error) if !error.is_invalid_path() => return Err(metadata_error(&path, error)),
            _ => (Bytes::new(), Expected::Absent),
        };
        if let Some(same) = self.cached(namespace).filter(|one| one.expected == expected && one.encoded == encoded) {
            return Ok(same);
        }
        let is_known = |index: &Index| index.format_version == FORMAT_VERSION || expected == Expected::Absent;
        let index = Index::decode(&encoded[..]).ok().filter(is_known).ok_or_else(|| {
            let why = format!("metadata node `{path}` is corrupt, or was written by a newer version of Hulse");
            BrokerError::new(BrokerErrorKind::Metadata, why)
        })?;
        let snapshot = Snapshot { index: Arc::new(index), expected, watch, encoded };
        let size = |snapshot: &Snapshot| SNAPSHOT_OVERHEAD_BYTES + snapshot.encoded.len();
        let mut cache = self.cache.lock();
        if cache.bytes > MAX_CACHED_BYTES {
            (cache.snapshots, cache.bytes) = (HashMap::default(), 0);
        }
        let replaced = cache.snapshots.insert(namespace.clone(), snapshot.clone());
        cache.bytes = cache.bytes + size(&snapshot) - replaced.as_ref().map_or(0, size);
        Ok(snapshot)
    }

    /// Applies a change, again if another broker was first. It is durable on return. After an error of the store, its
    /// outcome is unknown.
    pub(crate) async fn transact<'a, T>(
        &self,
        namespace: &NamespaceName,
        change: impl Fn(Draft) -> BoxFuture<'a, Result<(Draft, T), SubjectError>>,
    ) -> Result<T, SubjectError> {
        let (path, turn) = (index_path(namespace), self.turn(namespace));
        let _turn = turn.lock().await;
        loop {
            let before = self.read(namespace).await?;
            let (mut draft, result) = change(Draft::new(namespace, &before.index)).await?;
            if draft.index == before.index {
                return Ok(result);
            }
            draft.index_mut().format_version = FORMAT_VERSION;
            check_size(&before.index, &draft.index)?;
            let names = |index: &Index| BTreeSet::from_iter(index.schemas.values().map(|schema| schema.text));
            let (old, new) = (names(&before.index), names(&draft.index));
            for (name, text) in draft.texts.into_iter().filter(|(name, _)| new.contains(name)) {
                let text = Schema { kind: SchemaType::String, data: text.into(), properties: BTreeMap::new() };
                self.schemas.put(&text_id(namespace, name), &text, UNCHECKED).await?;
            }
            match self.store.put(&path, draft.index.encode_to_vec().into(), before.expected).await {
                Ok(_) => {
                    before.watch.flag.wake_by_ref();
                    self.delete_texts(namespace, &old - &new).await;
                    return Ok(result);
                }
                Err(error) if error.is_bad_version() => self.delete_texts(namespace, &new - &old).await,
                Err(error) => return Err(metadata_error(&path, error).into()),
            }
        }
    }

    pub(crate) async fn text(&self, draft: &Draft, name: u64) -> Result<String, SubjectError> {
        if let Some(text) = draft.texts.get(&name) {
            return Ok(text.clone());
        }
        let stored = self.schemas.version(&text_id(&draft.namespace, name), None).await?;
        Ok(String::from_utf8_lossy(&stored.ok_or(SubjectError::NoSchema)?.schema.data).into_owned())
    }

    async fn delete_texts(&self, namespace: &NamespaceName, names: BTreeSet<u64>) {
        for name in names {
            if let Err(error) = self.schemas.delete(&text_id(namespace, name)).await {
                tracing::info!(%namespace, %error, "cannot delete an unused schema: it stays as long as its namespace");
            }
        }
    }

    fn cached(&self, namespace: &NamespaceName) -> Option<Snapshot> {
        self.cache.lock().snapshots.get(namespace).filter(|snapshot| !snapshot.watch.has_changed()).cloned()
    }

    fn turn(&self, namespace: &NamespaceName) -> Arc<tokio::sync::Mutex<()>> {
        let turns = &mut self.cache.lock().turns;
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(namespace).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(namespace.clone(), Arc::downgrade(&turn));
        turn
    }
}

/// The marks of soft deletions do not count, so that a full index can be emptied.
pub(super) fn check_size(before: &Index, after: &Index) -> Result<(), SubjectError> {
    let live = |index: &Index| index.all_versions(super::Visible::Live).count();
    if after.encoded_len() > MAX_INDEX_BYTES.max(before.encoded_len()) && live(after) >= live(before) {
        let why = "the namespace has too many schemas: delete some permanently, or use another namespace";
        return Err(SubjectError::TooLarge(why.to_owned()));
    }
    Ok(())
}

fn index_path(namespace: &NamespaceName) -> String {
    format!("/schema-subjects/{}", encode_form(namespace.as_str()))
}

/// The name of a topic is encoded in its schema id, so none has an `@` there.
fn text_id(namespace: &NamespaceName, name: u64) -> String {
    format!("{namespace}/@{name:016x}")
}
