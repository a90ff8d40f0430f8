//! A parsed copy in memory of all records below one node, such as the users, so that no login reads the store.
//!
//! **Invariant:** a record enters the copy only from a read, and one batch of reads runs at a time. An older value
//! therefore never replaces a newer one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use runtime::BackgroundJob;
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout};

use crate::{Expected, Incarnation, MetadataError, MetadataStore, Node, Watch};

const READS_AT_ONCE: usize = 64;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long a change waits for this server's copy. After that, the watch brings it.
const OWN_COPY_PATIENCE: Duration = Duration::from_secs(2);

/// What is stored for one key, in a child of [`Self::ROOT`].
pub trait Mirrored: PartialEq + Sized {
    const ROOT: &str;

    fn node_name(key: &str) -> String;

    /// The inverse of [`Self::node_name`]. Returns `None` for a node that is no record.
    fn key_of(node_name: &str) -> Option<String>;

    fn decode(bytes: &[u8]) -> Option<Self>;

    /// Logs that a node cannot be decoded, and returns what stands for it.
    fn unreadable(path: &str) -> Option<Self>;

    fn path(key: &str) -> String {
        format!("{}/{}", Self::ROOT, Self::node_name(key))
    }
}

/// What [`Mirror::update`] does with a record.
pub enum Update {
    Keep,
    Write(Bytes),
    Delete,
}

/// A record, with the incarnation of the node from which it was read.
#[derive(PartialEq)]
pub struct Copied<T> {
    pub record: Arc<T>,
    pub incarnation: Incarnation,
}

/// The records of one kind, by their keys.
pub struct Mirror<T> {
    store: Arc<dyn MetadataStore>,
    records: RwLock<BTreeMap<String, Copied<T>>>,
    reading: Mutex<()>,
    changed: Arc<Notify>,
}

impl<T: Mirrored> Mirror<T> {
    /// Creates an empty copy. `changed` is notified whenever a record in it changes.
    pub fn new(store: Arc<dyn MetadataStore>, changed: Arc<Notify>) -> Self {
        Self { store, records: RwLock::default(), reading: Mutex::default(), changed }
    }

    pub fn store(&self) -> &Arc<dyn MetadataStore> {
        &self.store
    }

    pub fn get(&self, key: &str) -> Option<Arc<T>> {
        self.records.read().get(key).map(|copied| copied.record.clone())
    }

    /// Locks the whole copy for reading.
    pub fn records(&self) -> RwLockReadGuard<'_, BTreeMap<String, Copied<T>>> {
        self.records.read()
    }

    /// Waits a few seconds at most for the changes that other servers have confirmed, and returns whether it has them.
    pub async fn catch_up(&self) -> bool {
        self.store.are_copies_current(T::ROOT).await
    }

    /// Reads a record from the store, with the precondition under which a write replaces exactly it.
    pub async fn read(&self, key: &str) -> Result<(Option<T>, Expected), MetadataError> {
        let node = match self.store.get(&T::path(key)).await {
            // No node can have such a path.
            Err(error) if error.is_invalid_path() => None,
            read => read?,
        };
        Ok(node.map_or((None, Expected::Absent), |node| (Self::parse(key, &node.value), node.stat.unchanged())))
    }

    /// Changes a record by read-modify-write, retrying on a conflict. `change` gets `None` if there is none.
    pub async fn update<E: From<MetadataError>>(
        &self,
        key: &str,
        change: impl Fn(Option<T>) -> Result<Update, E>,
    ) -> Result<(), E> {
        self.update_in(&*self.store, key, change).await
    }

    /// Like [`Self::update`], but writes to `store`, which may be a [`Guard`](crate::Guard).
    pub async fn update_in<E: From<MetadataError>>(
        &self,
        store: &dyn MetadataStore,
        key: &str,
        change: impl Fn(Option<T>) -> Result<Update, E>,
    ) -> Result<(), E> {
        let path = T::path(key);
        loop {
            let (before, expected) = self.read(key).await?;
            let update = change(before)?;
            let written = match update {
                Update::Write(value) => store.put(&path, value, expected).await.map(drop),
                Update::Delete if expected != Expected::Absent => store.delete(&path, expected).await,
                Update::Delete | Update::Keep => Ok(()),
            };
            match written {
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                Err(error) => return Err(error.into()),
                Ok(()) => break,
            }
        }
        let _ = timeout(OWN_COPY_PATIENCE, self.refresh(&[key.to_owned()])).await;
        Ok(())
    }

    /// Reads all records, beginning with those that have been deleted.
    pub async fn load(&self) -> Result<(), MetadataError> {
        let nodes = self.store.children(T::ROOT).await?;
        let listed = BTreeSet::from_iter(nodes.iter().filter_map(|node| T::key_of(node)));
        let mut keys = Vec::from_iter(self.records.read().keys().filter(|key| !listed.contains(*key)).cloned());
        keys.extend(listed);
        self.refresh(&keys).await
    }

    /// Call this before [`Self::load`], so that no change is missed.
    pub fn watch(&self) -> Watch {
        self.store.watch(T::ROOT).with_announcements()
    }

    /// Keeps the copy up to date until the store is closed. While the store is away, the copy stays as it is.
    pub async fn follow(&self, mut watch: Watch, mut job: BackgroundJob) {
        while let Some(first) = watch.next().await {
            let mut keys = BTreeSet::new();
            let mut has_missed = false;
            for event in std::iter::once(first).chain(std::iter::from_fn(|| watch.try_next())) {
                match event.path() {
                    Some(path) => keys.extend(Self::key_at(path)),
                    None => has_missed = true,
                }
            }
            let keys = Vec::from_iter(keys);
            loop {
                match if has_missed { self.load().await } else { self.refresh(&keys).await } {
                    Ok(()) => break,
                    Err(MetadataError::Closed) => return,
                    Err(error) => job.failed(&error),
                }
                // The job's own delay would take too much of the time in which a revocation must arrive.
                sleep(RETRY_DELAY).await;
            }
            job.succeeded();
        }
    }

    async fn refresh(&self, keys: &[String]) -> Result<(), MetadataError> {
        for keys in keys.chunks(READS_AT_ONCE) {
            let paths = Vec::from_iter(keys.iter().map(|key| T::path(key)));
            let _reading = self.reading.lock().await;
            let nodes = self.store.get_all(&paths).await?;
            for (key, node) in keys.iter().zip(nodes) {
                let copy = |node: Node| {
                    let record = Arc::new(Self::parse(key, &node.value)?);
                    Some(Copied { record, incarnation: node.stat.incarnation })
                };
                self.keep(key, node.and_then(copy));
            }
        }
        Ok(())
    }

    fn keep(&self, key: &str, copy: Option<Copied<T>>) {
        if self.records.read().get(key) == copy.as_ref() {
            return;
        }
        match copy {
            Some(copy) => self.records.write().insert(key.to_owned(), copy),
            None => self.records.write().remove(key),
        };
        self.changed.notify_one();
    }

    fn parse(key: &str, value: &[u8]) -> Option<T> {
        T::decode(value).or_else(|| T::unreadable(&T::path(key)))
    }

    fn key_at(path: &str) -> Option<String> {
        T::key_of(path.strip_prefix(T::ROOT)?.strip_prefix('/')?)
    }
}
