//! Whether a cluster or a standalone server is a *copy*: restored from a backup or a snapshot, and not promoted yet.
//!
//! The original may still run. So a copy serves its clients, but changes nothing outside itself. Code that writes to a
//! shared store, contacts another cluster or runs users' code asks [`CopyStatus`] first.
//!
//! The status is one node of the metadata store. A restore writes [`restored_node`], and a server that finds another
//! one's record in its offload store calls [`CopyStatus::yield_to`]. The crate knows no object store: `tiered-storage`
//! keeps that record. Its tests are in `tests.rs`, and `tests/e2e/clusters/test_copies.py` runs copies beside their originals.
//!
//! # Invariants
//!
//! - Only [`CopyStatus::promote`] ends the status of a copy.
//! - [`Record::generation`] never falls.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore};
use runtime::{BackgroundJob, clock};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// The node with the [`Record`] in JSON. Its name has the version of that format.
pub const NODE: &str = "/hulse/copy-1";

/// How long work waits for the check of a shared store, so that a store that hangs stops no replication.
const CHECK_PATIENCE: Duration = Duration::from_secs(10);

/// The status as one process knows it. Cheap to clone.
#[derive(Clone)]
pub struct CopyStatus {
    store: Arc<dyn MetadataStore>,
    known: watch::Sender<Known>,
}

/// What is stored. A cluster that has never been a copy has no node, which means the default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Why this is a copy, as a clause that follows "because". `None` for an original.
    pub reason: Option<String>,
    /// For an original, the time of its last promotion in Unix milliseconds: it may take over the shared stores whose
    /// owners are older. For a copy, what its promotion must exceed.
    pub generation: u64,
}

/// The refusal of work that a copy must not do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("this server is a copy, because {reason}; if it replaces the original, run `hulse admin copy promote`")]
pub struct IsCopy {
    pub reason: String,
}

/// Why the status cannot be read or changed. A change may have taken effect, and can be repeated.
#[derive(Debug, thiserror::Error)]
pub enum StatusError {
    #[error("cannot read or write the node `{NODE}`")]
    Store(#[from] MetadataError),
    #[error("the node `{NODE}` is corrupt: delete it if this is no copy of another cluster")]
    Corrupt,
}

#[derive(Default)]
struct Known {
    record: Record,
    /// That of the node, so that a slow read does not replace a later one.
    version: Option<i64>,
    /// Set while a shared store may still show that this is a copy.
    checking_until: Option<Instant>,
}

/// Returns the value of [`NODE`] in restored metadata, given the one in its backup.
#[must_use]
pub fn restored_node(before: Option<&Bytes>, reason: &str) -> Bytes {
    let before = before.and_then(|value| Record::decode(value).ok()).unwrap_or_default();
    Record { reason: Some(reason.to_owned()), ..before }.encode()
}

impl CopyStatus {
    /// Reads the status. To learn of the changes that other processes make, run [`Self::follow`].
    pub async fn open(store: Arc<dyn MetadataStore>) -> Result<CopyStatus, StatusError> {
        let status = CopyStatus { store, known: watch::Sender::default() };
        status.read().await?;
        Ok(status)
    }

    /// Returns when the metadata store is closed.
    pub async fn follow(self) {
        let changes = self.store.watch(NODE).into_stream();
        BackgroundJob::new("read whether this is a copy").run(changes, || async { self.read().await.map(drop) }).await;
    }

    /// Fails if this is known to be a copy.
    pub fn check(&self) -> Result<(), IsCopy> {
        self.known.borrow().record.check()
    }

    /// Like [`Self::check`], but first waits for a check that [`Self::begin_check`] has announced.
    pub async fn require_original(&self) -> Result<(), IsCopy> {
        let deadline = self.known.borrow().checking_until;
        if let Some(deadline) = deadline {
            let _ = timeout_at(deadline, self.until(|known| known.checking_until.is_none())).await;
        }
        self.check()
    }

    pub async fn until_original(&self) {
        self.until(|known| known.record.reason.is_none()).await;
    }

    pub async fn until_copy(&self) -> IsCopy {
        loop {
            if let Err(copy) = self.check() {
                return copy;
            }
            self.until(|known| known.record.reason.is_some()).await;
        }
    }

    /// Announces that this process is finding out who owns a shared store.
    pub fn begin_check(&self) {
        self.known.send_modify(|known| known.checking_until = Some(Instant::now() + CHECK_PATIENCE));
    }

    /// Ends that check, with or without a result.
    pub fn end_check(&self) {
        self.known.send_if_modified(|known| known.checking_until.take().is_some());
    }

    /// Returns the record with every change that was confirmed before the call.
    pub async fn read(&self) -> Result<Record, StatusError> {
        self.update(|_| {}).await
    }

    /// Durably makes this a copy, because another server owns a shared store with this generation. It changes nothing
    /// if this one has been promoted since. A copy keeps its first reason.
    pub async fn yield_to(&self, generation: u64, reason: &str) -> Result<Record, StatusError> {
        let change = |record: &mut Record| {
            if generation > record.generation {
                record.generation = generation;
                record.reason.get_or_insert_with(|| reason.to_owned());
            }
        };
        self.update(change).await
    }

    /// Durably makes this the original, which takes the shared stores from whoever has owned them until now.
    pub async fn promote(&self) -> Result<Record, StatusError> {
        let now_ms = clock::unix().as_millis() as u64;
        let change = |record: &mut Record| {
            *record = Record { reason: None, generation: now_ms.max(record.generation.saturating_add(1)) };
        };
        self.update(change).await
    }

    /// The store of the status, in which the owners of shared stores are kept too.
    #[must_use]
    pub fn store(&self) -> &dyn MetadataStore {
        &*self.store
    }

    async fn until(&self, condition: impl FnMut(&Known) -> bool) {
        // The sender is in `self`, so the wait cannot fail.
        drop(self.known.subscribe().wait_for(condition).await);
    }

    async fn update(&self, change: impl Fn(&mut Record)) -> Result<Record, StatusError> {
        loop {
            let node = self.store.get(NODE).await?;
            let before = node.as_ref().map(|node| Record::decode(&node.value)).transpose()?.unwrap_or_default();
            let mut version = node.map(|node| node.stat.version);
            let mut record = before.clone();
            change(&mut record);
            if record != before {
                match self.store.put(NODE, record.encode(), version.map_or(Expected::Absent, Expected::Version)).await {
                    Ok(stat) => version = Some(stat.version),
                    Err(error) if error.is_bad_version() => continue,
                    Err(error) => return Err(error.into()),
                }
            }
            self.note(&record, version);
            return Ok(record);
        }
    }

    fn note(&self, record: &Record, version: Option<i64>) {
        self.known.send_if_modified(|known| {
            if version <= known.version {
                return false;
            }
            match (&known.record.reason, &record.reason) {
                (None, Some(reason)) => tracing::info!(
                    reason,
                    "this server is a copy: it writes to no offload store, replicates nothing and runs no function or connector until `hulse admin copy promote`"
                ),
                (Some(_), None) => tracing::info!("this server has been promoted, and is no longer a copy"),
                (None, None) | (Some(_), Some(_)) => {}
            }
            known.record = record.clone();
            known.version = version;
            true
        });
    }
}

impl Record {
    /// Fails if this is the record of a copy.
    pub fn check(&self) -> Result<(), IsCopy> {
        self.reason.clone().map_or(Ok(()), |reason| Err(IsCopy { reason }))
    }

    fn decode(value: &[u8]) -> Result<Record, StatusError> {
        serde_json::from_slice(value).map_err(|_| StatusError::Corrupt)
    }

    fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("a text and a number encode").into()
    }
}
