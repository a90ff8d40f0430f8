//! The background job that stores this broker's pages, and deletes the old pages of all brokers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use metadata::{Expected, MetadataError};
use runtime::{BackgroundJob, TaskKind};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::page::{self, PageNode};
use crate::{AuditTrail, Stream};

/// The least time between two runs. It bounds the rate of writes, and what a crash loses.
const PAUSE: Duration = Duration::from_secs(1);

/// A run stores no further page of a stream after this many bytes. etcd keeps every write until its next compaction, so
/// the limits on the stored bytes alone would let a client fill it.
const MAX_BYTES_PER_RUN: u64 = 32 << 10;

/// A stream is trimmed when it gets a new page, and otherwise this often.
const TRIM_INTERVAL: Duration = Duration::from_secs(6 * 60 * 60);

/// For how long a stopping server waits for its last records to be stored.
const STOP_PATIENCE: Duration = Duration::from_secs(1);

/// The most nodes of one stream, so that their names fit into one answer of ZooKeeper.
const MAX_NODES: usize = 2048;

/// Tells whether records may be stored now. Otherwise they wait in memory.
type MayStore = Arc<dyn Fn() -> bool + Send + Sync>;

/// Stores the records of a trail until it is stopped or dropped.
pub struct Writer {
    trail: Arc<AuditTrail>,
    may_store: MayStore,
    task: JoinHandle<()>,
}

impl Writer {
    /// Starts nothing for a trail without a retention.
    pub fn start(trail: Arc<AuditTrail>, may_store: MayStore) -> Option<Writer> {
        trail.retention?;
        let task = runtime::spawn(TaskKind::Critical("audit trail"), run(trail.clone(), may_store.clone()));
        Some(Writer { trail, may_store, task })
    }

    /// Stores what is only in memory, unless that takes long.
    pub async fn stop(self) {
        self.task.abort();
        let storing = self.trail.store_waiting(u64::MAX);
        if (self.may_store)() && !matches!(timeout(STOP_PATIENCE, storing).await, Ok(Ok(()))) {
            tracing::info!("the newest audit records may not be stored: the metadata store has not taken them in time");
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn run(trail: Arc<AuditTrail>, may_store: MayStore) {
    let storing = async {
        let mut job = BackgroundJob::new("store the audit trail");
        loop {
            while !may_store() {
                sleep(10 * PAUSE).await;
            }
            job.record(trail.store_waiting(MAX_BYTES_PER_RUN).await);
            sleep(PAUSE).await;
            job.wait_for(trail.appended.notified()).await;
        }
    };
    let trimming = BackgroundJob::new("delete old audit records").every(TRIM_INTERVAL, || trail.trim(&Stream::ALL));
    tokio::join!(storing, trimming);
}

impl AuditTrail {
    /// Stores the oldest waiting pages of each stream, until they have taken `max_bytes`.
    ///
    /// Cancel-safe: at worst it leaves a superseded node, which the next trim deletes.
    pub(crate) async fn store_waiting(&self, max_bytes: u64) -> Result<(), MetadataError> {
        for stream in Stream::ALL {
            let waiting = {
                let state = self.state.lock();
                Vec::from_iter(state.buffers[stream as usize].pages.iter().filter(|page| page.unstored() > 0).cloned())
            };
            let mut bytes = 0;
            for page in &waiting {
                if bytes >= max_bytes {
                    self.appended.notify_one();
                    break;
                }
                let (node, value) = page.encode(stream);
                bytes += node.bytes;
                self.store.put(&node.path, value.into(), Expected::Any).await?;
                self.note_stored(stream, node);
                if let Some(superseded) = &page.stored {
                    self.delete(superseded).await?;
                }
            }
            if waiting.iter().any(|page| page.stored.is_none()) {
                self.trim(&[stream]).await?;
            }
        }
        Ok(())
    }

    fn note_stored(&self, stream: Stream, node: PageNode) {
        let mut state = self.state.lock();
        let pages = &mut state.buffers[stream as usize].pages;
        if let Some(page) = pages.iter_mut().find(|page| page.outline.first == node.outline.first) {
            page.stored = Some(node);
        }
        pages.retain(|page| page.unstored() > 0 || !page.is_full());
    }

    async fn trim(&self, streams: &[Stream]) -> Result<(), MetadataError> {
        for stream in streams {
            let nodes = page::list(&*self.store, &[*stream]).await?;
            for node in
                dispensable(nodes, max_stored_bytes(*stream), 1000 * runtime::clock::agreed_ms(), self.retention_us())
            {
                self.delete(&node).await?;
            }
        }
        Ok(())
    }

    async fn delete(&self, node: &PageNode) -> Result<(), MetadataError> {
        match self.store.delete(&node.path, Expected::Any).await {
            // Another broker has trimmed it.
            Err(MetadataError::NotFound { .. }) => Ok(()),
            outcome => outcome,
        }
    }
}

/// Returns the limit for all brokers together.
fn max_stored_bytes(stream: Stream) -> u64 {
    match stream {
        Stream::Changes | Stream::BulkChanges | Stream::Logins => 8 << 20,
        Stream::RefusedChanges | Stream::Views | Stream::BulkViews | Stream::Refusals => 2 << 20,
    }
}

/// Returns those nodes of a listing that are superseded, have expired, or exceed a limit.
fn dispensable(mut newest_first: Vec<PageNode>, max_bytes: u64, now_us: u64, retention_us: u64) -> Vec<PageNode> {
    let mut pages = BTreeSet::new();
    let mut bytes = 0;
    newest_first.retain(|node| {
        if !pages.insert(node.outline.id()) {
            return true;
        }
        bytes = node.bytes.saturating_add(bytes);
        bytes > max_bytes || pages.len() > MAX_NODES || node.outline.has_expired(now_us, retention_us)
    });
    newest_first
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::page::Outline;

    #[test]
    fn only_superseded_expired_and_excess_nodes_are_deleted() {
        let node = |(broker, first, last): (&str, u64, u64)| PageNode {
            path: String::new(),
            outline: Outline { broker: broker.to_owned(), first, last, count: 1 },
            bytes: 10,
        };
        let nodes = [("a", 50, 110), ("b", 50, 80), ("a", 50, 70), ("a", 10, 40)].map(node);
        for (max_bytes, retention, deleted) in [(30, 60, &[70][..]), (29, 60, &[70, 40]), (30, 19, &[80, 70, 40])] {
            let found = dispensable(nodes.to_vec(), max_bytes, 100, retention);
            assert_eq!(Vec::from_iter(found.iter().map(|node| node.outline.last)), deleted);
        }
        let many = (0..=MAX_NODES as u64).rev().map(|number| node(("a", number, number))).collect();
        assert_eq!(dispensable(many, u64::MAX, 0, 0), [node(("a", 0, 0))]);
    }
}
