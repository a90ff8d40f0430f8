//! Reads, caches and writes the indexes of namespaces.
//!
//! A small index is one metadata node. A larger one has [`tenancy::pages`], so that a request reads or writes a few
//! kilobytes, except for a broker's first. Either way a change is one compare-and-set of the node.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use broker_types::{BrokerError, BrokerErrorKind};
use bytes::Bytes;
use cluster_version::Feature;
use metadata::{Expected, Guard, MetadataError, MetadataStore, Watch};
use parking_lot::Mutex;
use prost::Message as _;
use pulsar_proto::NamespaceName;
use pulsar_proto::topic_name::encode_form;
use runtime::HashMap;
use tenancy::metadata_error;
use tenancy::pages::{Chain, MAX_HEAD_BYTES, NewPages, Pages};

use super::changes::{Changes, PAGED, WHOLE};
use super::{Index, SubjectError};
use crate::limits::{MAX_INDEX_BYTES, MAX_NODE_BYTES};

/// The root of the pages.
pub const SUBJECT_PAGES: &str = "/hulse/subject-pages-1";

/// An index up to this size stays in the format that earlier releases read.
const MAX_UNPAGED_BYTES: usize = 16 << 10;
const PAGE_BYTES: usize = 64 << 10;

/// The encoded size of the cached indexes, beyond which all are forgotten. Decoded, they take five times as much.
const MAX_CACHED_BYTES: usize = 2 * MAX_INDEX_BYTES;
const SNAPSHOT_OVERHEAD_BYTES: usize = 256;

pub(super) struct Indexes {
    store: Arc<dyn MetadataStore>,
    cache: Mutex<Cache>,
    /// The readers of pages take turns, so that each page is read once.
    readers: Turns,
}

/// An index as it was read.
#[derive(Clone)]
pub(crate) struct Snapshot {
    pub(crate) index: Arc<Index>,
    pub(crate) expected: Expected,
    pub(crate) watch: Arc<ChangeWatch>,
    /// The value of the node.
    encoded: Bytes,
    /// The newest page or 0, and the index as the pages have it.
    page: u64,
    paged: Arc<Index>,
}

#[derive(Default)]
struct Cache {
    snapshots: HashMap<NamespaceName, Snapshot>,
    bytes: usize,
}

/// A lock for each namespace.
#[derive(Default)]
pub(super) struct Turns(Mutex<HashMap<NamespaceName, Weak<tokio::sync::Mutex<()>>>>);

/// Tells without a lock or a task whether a node has changed.
pub(crate) struct ChangeWatch {
    flag: Arc<Flag>,
    _watch: Watch,
}

struct Flag(AtomicBool);

/// Whether a read may be answered from memory while the store is away.
#[derive(Clone, Copy)]
pub(super) enum Freshness {
    Current,
    LastKnown,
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

impl Turns {
    pub(super) fn of(&self, namespace: &NamespaceName) -> Arc<tokio::sync::Mutex<()>> {
        let mut turns = self.0.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(namespace).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(namespace.clone(), Arc::downgrade(&turn));
        turn
    }
}

impl Indexes {
    pub(super) fn new(store: Arc<dyn MetadataStore>) -> Arc<Self> {
        Arc::new(Self { store, cache: Mutex::default(), readers: Turns::default() })
    }

    /// Returns the index unless the store has told of a change.
    pub(super) fn cached(&self, namespace: &NamespaceName) -> Option<Snapshot> {
        self.last_read(namespace).filter(|snapshot| !snapshot.watch.has_changed())
    }

    pub(super) async fn load(
        self: &Arc<Self>,
        namespace: &NamespaceName,
        freshness: Freshness,
    ) -> Result<Snapshot, BrokerError> {
        let (snapshot, head) = self.read_node(namespace, freshness).await?;
        match head {
            None => return Ok(snapshot),
            Some(head) if head.page == snapshot.page => return Ok(self.complete(namespace, snapshot, head)),
            Some(_) => {}
        }
        // A caller may not be polled for a while, and must not hold up the others then.
        let (this, namespace) = (self.clone(), namespace.clone());
        let read = async move { this.load_with_pages(&namespace, freshness).await };
        runtime::spawn_with_result("pages of subjects", read).await.map_err(|_| BrokerError::stopping())?
    }

    /// Decides whether a changed index is stored with pages, and checks its size.
    pub(super) async fn format_for(&self, before: &Snapshot, index: &Index) -> Result<u32, SubjectError> {
        let is_paged = before.page != 0
            || index.bytes > MAX_UNPAGED_BYTES
                && cluster_version::in_force(&*self.store)
                    .await
                    .map_err(tenancy::version_error)?
                    .allows(Feature::PagedCollections);
        let format = if is_paged { PAGED } else { WHOLE };
        check_size(&before.index, index, format).map(|()| format)
    }

    /// Stores the changes of an index. Returns false if another broker was first.
    pub(super) async fn write(
        &self,
        namespace: &NamespaceName,
        before: &Snapshot,
        index: &Index,
        format_version: u32,
    ) -> Result<bool, BrokerError> {
        let (path, pages) = (index_path(namespace), Pages::new(&*self.store, SUBJECT_PAGES, namespace));
        let (mut new, empty) = (NewPages::default(), Changes { format_version, ..Changes::default() });
        let value = if format_version == WHOLE {
            [empty.encode_to_vec(), index.encode(usize::MAX).concat()].concat()
        } else {
            let mut head = Changes::decode(&before.encoded[..]).map_err(|_| corrupt(namespace))?;
            head.extend(index.unsaved.clone());
            if head.page == 0 || head.encoded_len() > MAX_HEAD_BYTES {
                let chain = Chain { page: head.page, spare_bytes: head.spare_bytes };
                let changes = Changes { format_version: 0, page: 0, spare_bytes: 0, ..head }.encode_to_vec();
                new = pages.write(chain, changes, || index.encode(PAGE_BYTES)).await.map_err(failed)?;
                // A restore advances the last id in the node.
                head = Changes {
                    last_id: index.last_id,
                    page: new.chain.page,
                    spare_bytes: new.chain.spare_bytes,
                    ..empty
                };
            }
            head.encode_to_vec()
        };
        let is_written = pages
            .commit(&path, value.into(), before.expected, new)
            .await
            .map_err(|error| metadata_error(&path, error))?;
        before.watch.flag.wake_by_ref();
        Ok(is_written)
    }

    pub(super) async fn delete(&self, guard: &Guard, namespace: &NamespaceName) -> Result<(), BrokerError> {
        let path = index_path(namespace);
        match guard.delete(&path, Expected::Any).await {
            Err(error) if !error.is_not_found() && !error.is_invalid_path() => Err(metadata_error(&path, error)),
            _ => Pages::new(guard, SUBJECT_PAGES, namespace).delete_all().await.map_err(failed),
        }
    }

    async fn load_with_pages(
        &self,
        namespace: &NamespaceName,
        mut freshness: Freshness,
    ) -> Result<Snapshot, BrokerError> {
        let (turn, pages) = (self.readers.of(namespace), Pages::new(&*self.store, SUBJECT_PAGES, namespace));
        let (_turn, mut incomplete) = (turn.lock().await, None);
        loop {
            let (mut snapshot, head) = self.read_node(namespace, freshness).await?;
            let Some(head) = head else { return Ok(snapshot) };
            if incomplete.replace(head.page) == Some(head.page) {
                return Err(corrupt(namespace));
            }
            if let Some(new) = pages.read(head.page, snapshot.page).await.map_err(failed)? {
                for page in new {
                    if page.is_first() {
                        snapshot.paged = Arc::default();
                    }
                    Arc::make_mut(&mut snapshot.paged)
                        .apply(Changes::decode(page.changes()).map_err(|_| corrupt(namespace))?);
                    tokio::task::yield_now().await;
                }
                return Ok(self.complete(namespace, snapshot, head));
            }
            freshness = Freshness::Current;
        }
    }

    /// Returns the cached snapshot if the node is unchanged. Otherwise the snapshot has only the pages that are known,
    /// and the content of the node comes with it.
    async fn read_node(
        &self,
        namespace: &NamespaceName,
        freshness: Freshness,
    ) -> Result<(Snapshot, Option<Changes>), BrokerError> {
        let path = index_path(namespace);
        let before = self.cached(namespace).map(|snapshot| snapshot.watch);
        let watch = before.unwrap_or_else(|| Arc::new(ChangeWatch::new(&*self.store, &path)));
        let node = match freshness {
            Freshness::Current => self.store.get(&path).await,
            Freshness::LastKnown => self.store.get_from_view(&path).await,
        };
        let (encoded, expected) = match node {
            Ok(Some(node)) => (node.value, node.stat.unchanged()),
            Err(error) if !error.is_invalid_path() => return Err(metadata_error(&path, error)),
            _ => (Bytes::new(), Expected::Absent),
        };
        if let Some(same) = self.cached(namespace).filter(|one| one.expected == expected && one.encoded == encoded) {
            return Ok((same, None));
        }
        let is_known = |head: &Changes| head.format_version == if head.page == 0 { WHOLE } else { PAGED };
        let head = Changes::decode(&encoded[..]).ok().filter(|head| is_known(head) || expected == Expected::Absent);
        let head = head.ok_or_else(|| corrupt(namespace))?;
        let known = self.last_read(namespace).filter(|_| head.page != 0);
        let (page, paged) = known.map(|known| (known.page, known.paged)).unwrap_or_default();
        Ok((Snapshot { index: Arc::clone(&paged), expected, watch, encoded, page, paged }, Some(head)))
    }

    /// Adds the content of the node to a snapshot that has all its pages, and caches it.
    fn complete(&self, namespace: &NamespaceName, mut snapshot: Snapshot, head: Changes) -> Snapshot {
        (snapshot.page, snapshot.index) = (head.page, snapshot.paged.clone());
        Arc::make_mut(&mut snapshot.index).apply(head);
        let size = |snapshot: &Snapshot| SNAPSHOT_OVERHEAD_BYTES + snapshot.index.bytes;
        let mut cache = self.cache.lock();
        if cache.bytes > MAX_CACHED_BYTES {
            (cache.snapshots, cache.bytes) = (HashMap::default(), 0);
        }
        let replaced = cache.snapshots.insert(namespace.clone(), snapshot.clone());
        cache.bytes = cache.bytes + size(&snapshot) - replaced.as_ref().map_or(0, size);
        snapshot
    }

    fn last_read(&self, namespace: &NamespaceName) -> Option<Snapshot> {
        self.cache.lock().snapshots.get(namespace).cloned()
    }
}

/// The marks of soft deletions do not count, so that a full index can be emptied.
pub(super) fn check_size(before: &Index, after: &Index, format: u32) -> Result<(), SubjectError> {
    let why = match format {
        _ if after.bytes <= before.bytes || after.live_versions < before.live_versions => return Ok(()),
        WHOLE if after.bytes > MAX_NODE_BYTES && after.encode(MAX_NODE_BYTES).len() > 1 => {
            "the namespace has too many schemas for brokers of 0.4.0: upgrade all brokers"
        }
        _ if after.bytes > MAX_INDEX_BYTES => {
            "the namespace has too many schemas: delete some permanently, or use another namespace"
        }
        _ if after.unsaved.encoded_len() > MAX_NODE_BYTES => {
            "the subject has too many versions: delete some permanently"
        }
        _ => return Ok(()),
    };
    Err(SubjectError::TooLarge(why.to_owned()))
}

pub(super) fn index_path(namespace: &NamespaceName) -> String {
    format!("/schema-subjects/{}", encode_form(namespace.as_str()))
}

fn corrupt(namespace: &NamespaceName) -> BrokerError {
    let path = index_path(namespace);
    let why =
        format!("metadata node `{path}` or one of its pages is corrupt, or was written by a newer version of Hulse");
    BrokerError::new(BrokerErrorKind::Metadata, why)
}

fn failed(error: MetadataError) -> BrokerError {
    metadata_error(SUBJECT_PAGES, error)
}
