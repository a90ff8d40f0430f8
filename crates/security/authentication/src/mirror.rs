//! A copy in memory of the records below one node of the metadata store, so that no login reads the store.
//!
//! **Invariant:** a record enters the copy only from a read, and one batch of reads runs at a time. An older value
//! therefore never replaces a newer one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use cluster_version::ClusterVersion;
use metadata::{Expected, MetadataError, MetadataStore, Watch};
use parking_lot::RwLock;
use pulsar_proto::topic_name::{decode_form, encode_form};
use runtime::BackgroundJob;
use tokio::sync::{Mutex, Notify};
use tokio::time::{sleep, timeout};
use tracing::warn;

use crate::UserError;

const READS_AT_ONCE: usize = 64;
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// How long a change waits for this server's copy. After that, the watch brings it.
const OWN_COPY_PATIENCE: Duration = Duration::from_secs(2);

/// What is stored for one role.
pub(crate) trait Record: PartialEq + Sized {
    const ROOT: &str;
    /// Precedes the role in its path, which keeps `.` and `..` out of paths.
    const PREFIX: &str;

    fn decode(bytes: &[u8]) -> Option<Self>;

    fn encode(&self, in_force: ClusterVersion) -> Result<Vec<u8>, UserError>;

    /// Returns what stands for a record that cannot be decoded. It must let nobody in.
    fn unreadable() -> Self;
}

pub(crate) struct Mirror<T> {
    store: Arc<dyn MetadataStore>,
    pub(crate) records: RwLock<BTreeMap<String, Arc<T>>>,
    reading: Mutex<()>,
    changed: Arc<Notify>,
}

impl<T: Record> Mirror<T> {
    pub(crate) fn new(store: Arc<dyn MetadataStore>, changed: Arc<Notify>) -> Self {
        Self { store, records: RwLock::default(), reading: Mutex::default(), changed }
    }

    pub(crate) fn get(&self, role: &str) -> Option<Arc<T>> {
        self.records.read().get(role).cloned()
    }

    /// Waits a few seconds at most for the changes that other servers have confirmed.
    pub(crate) async fn catch_up(&self) {
        self.store.are_copies_current(T::ROOT).await;
    }

    /// Reads a record from the store, with the precondition under which a write replaces exactly it.
    pub(crate) async fn read(&self, role: &str) -> Result<(Option<T>, Expected), MetadataError> {
        let Some(node) = self.store.get(&Self::path(role)).await? else { return Ok((None, Expected::Absent)) };
        Ok((Some(T::decode(&node.value).unwrap_or_else(T::unreadable)), node.stat.unchanged()))
    }

    /// Changes a record by read-modify-write, retrying on a conflict. `None` stands for one that does not exist.
    pub(crate) async fn update(
        &self,
        role: &str,
        in_force: ClusterVersion,
        change: impl Fn(Option<T>) -> Result<Option<T>, UserError>,
    ) -> Result<(), UserError> {
        let path = Self::path(role);
        loop {
            let (before, expected) = self.read(role).await?;
            let written = match change(before)? {
                Some(after) => self.store.put(&path, after.encode(in_force)?.into(), expected).await.map(drop),
                None if expected == Expected::Absent => Ok(()),
                None => self.store.delete(&path, expected).await,
            };
            match written {
                Err(error) if error.is_bad_version() || error.is_not_found() => {}
                Err(error) => return Err(error.into()),
                Ok(()) => break,
            }
        }
        let _ = timeout(OWN_COPY_PATIENCE, self.refresh(&[role.to_owned()])).await;
        Ok(())
    }

    /// Reads all records, beginning with those that have been deleted.
    pub(crate) async fn load(&self) -> Result<(), MetadataError> {
        let nodes = self.store.children(T::ROOT).await?;
        let listed = BTreeSet::from_iter(nodes.iter().filter_map(|node| Self::role_of(node)));
        let mut roles = Vec::from_iter(self.records.read().keys().filter(|role| !listed.contains(*role)).cloned());
        roles.extend(listed);
        self.refresh(&roles).await
    }

    /// Call this before [`Self::load`], so that no change is missed.
    pub(crate) fn watch(&self) -> Watch {
        self.store.watch(T::ROOT).with_announcements()
    }

    /// Keeps the copy up to date until the store is closed. While the store is away, the copy stays as it is.
    pub(crate) async fn follow(&self, mut watch: Watch) {
        let mut job = BackgroundJob::new("read users and revocations").about(T::ROOT);
        while let Some(first) = watch.next().await {
            let mut roles = Vec::new();
            let mut has_missed = false;
            for event in std::iter::once(first).chain(std::iter::from_fn(|| watch.try_next())) {
                match event.path().and_then(|path| path.rsplit_once('/')) {
                    Some((_, node)) => roles.extend(Self::role_of(node)),
                    None => has_missed = true,
                }
            }
            loop {
                match if has_missed { self.load().await } else { self.refresh(&roles).await } {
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

    async fn refresh(&self, roles: &[String]) -> Result<(), MetadataError> {
        for roles in roles.chunks(READS_AT_ONCE) {
            let paths = Vec::from_iter(roles.iter().map(|role| Self::path(role)));
            let _reading = self.reading.lock().await;
            let nodes = self.store.get_all(&paths).await?;
            for (role, node) in roles.iter().zip(nodes) {
                self.keep(role, node.as_ref().map(|node| &*node.value));
            }
        }
        Ok(())
    }

    fn keep(&self, role: &str, value: Option<&[u8]>) {
        let record = value.map(|value| {
            T::decode(value).unwrap_or_else(|| {
                let path = Self::path(role);
                warn!(path, "cannot parse a metadata node; its credentials are refused until it is deleted");
                T::unreadable()
            })
        });
        if self.get(role).as_deref() == record.as_ref() {
            return;
        }
        match record {
            Some(record) => self.records.write().insert(role.to_owned(), Arc::new(record)),
            None => self.records.write().remove(role),
        };
        self.changed.notify_one();
    }

    fn path(role: &str) -> String {
        format!("{}/{}{}", T::ROOT, T::PREFIX, encode_form(role))
    }

    fn role_of(node: &str) -> Option<String> {
        Some(decode_form(node.strip_prefix(T::PREFIX)?)?.into_owned())
    }
}
