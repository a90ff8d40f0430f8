//! A parsed copy in memory of all records below one node, such as the users, so that no login reads the store.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{RwLock, RwLockReadGuard};
use runtime::BackgroundJob;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::Mirror;
use crate::{Expected, Incarnation, MetadataError, MetadataStore, Node};

const READS_AT_ONCE: usize = 64;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long a change waits for this server's copy. After that, the watch brings it.
const OWN_COPY_PATIENCE: Duration = Duration::from_secs(2);

/// What is stored for one key, in a child of [`Self::ROOT`].
pub trait Mirrored: PartialEq + Sized + 'static {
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

/// What [`RecordMirror::update`] does with a record.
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
pub struct RecordMirror<T> {
    store: Arc<dyn MetadataStore>,
    records: RwLock<BTreeMap<String, Copied<T>>>,
    mirror: Mirror<String>,
    changed: Arc<Notify>,
}

impl<T: Mirrored> RecordMirror<T> {
    /// Creates an empty copy. `changed` is notified whenever a record in it changes.
    pub fn new(store: Arc<dyn MetadataStore>, changed: Arc<Notify>) -> Self {
        Self { store, records: RwLock::default(), mirror: Mirror::default(), changed }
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
        // A key that no node can have would make every later reading fail.
        if crate::path::check(&path).is_ok() {
            self.mirror.note(key.to_owned());
            let _ = timeout(OWN_COPY_PATIENCE, self.read_changes()).await;
        }
        Ok(())
    }

    /// Reads all records, and begins to watch them. Call it once, and then [`Self::follow`].
    pub async fn load(&self) -> Result<(), MetadataError> {
        let key_at = |path: &str| T::key_of(path.strip_prefix(T::ROOT)?.strip_prefix('/')?);
        self.mirror.watch(self.store.watch(T::ROOT).with_announcements(), move |event| key_at(event.path()?));
        self.read_changes().await
    }

    /// Reads all records from the store, also if the copy is not followed.
    pub async fn reload(&self) -> Result<(), MetadataError> {
        self.mirror.note_everything();
        self.read_changes().await
    }

    /// Keeps the copy up to date until the store is closed. While the store is away, the copy stays as it is.
    pub async fn follow(&self, mut job: BackgroundJob) {
        while job.is_failing() || self.mirror.until_outdated().await {
            match self.read_changes().await {
                Ok(()) => job.succeeded(),
                Err(MetadataError::Closed) => return,
                Err(error) => {
                    job.failed(&error);
                    // The job's own delay would take too much of the time in which a revocation must arrive.
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn read_changes(&self) -> Result<(), MetadataError> {
        let Some(reading) = self.mirror.begin_reading().await else { return Ok(()) };
        let keys = if reading.unread.is_everything {
            self.all_keys().await?
        } else {
            Vec::from_iter(reading.unread.keys.iter().cloned())
        };
        for keys in keys.chunks(READS_AT_ONCE) {
            let paths = Vec::from_iter(keys.iter().map(|key| T::path(key)));
            let nodes = self.store.get_all(&paths).await?;
            for (key, node) in keys.iter().zip(nodes) {
                let copy = |node: Node| {
                    let record = Arc::new(Self::parse(key, &node.value)?);
                    Some(Copied { record, incarnation: node.stat.incarnation })
                };
                self.keep(key, node.and_then(copy));
            }
        }
        reading.finish();
        Ok(())
    }

    /// Returns the keys of the records that have been deleted, and then those of the stored ones.
    async fn all_keys(&self) -> Result<Vec<String>, MetadataError> {
        let nodes = self.store.children(T::ROOT).await?;
        let listed = BTreeSet::from_iter(nodes.iter().filter_map(|node| T::key_of(node)));
        let mut keys = Vec::from_iter(self.records.read().keys().filter(|key| !listed.contains(*key)).cloned());
        keys.extend(listed);
        Ok(keys)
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
}
