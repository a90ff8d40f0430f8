//! Tests of the replication locks, including lost responses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use async_trait::async_trait;
use bookkeeper_proto::LedgersRoot;
use bytes::Bytes;
use metadata::{Created, Expected, MemoryStore, MetadataError, MetadataStore, Node, SessionWatch, Stat, Watch};

use super::*;

/// A store that loses the responses to lock requests, although writes take effect.
pub(crate) struct LossyStore {
    pub(crate) inner: MemoryStore,
    /// Number of upcoming lock requests that get no response.
    pub(crate) unanswered: AtomicU32,
    /// Total number of requests so far, for any path.
    pub(crate) requests: AtomicU64,
}

impl LossyStore {
    pub(crate) fn new() -> Arc<LossyStore> {
        Arc::new(LossyStore { inner: MemoryStore::new(), unanswered: AtomicU32::new(0), requests: AtomicU64::new(0) })
    }

    fn is_answered(&self, path: &str) -> bool {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let lose_one = |left: u32| left.checked_sub(1);
        !path.contains("/locks/") || self.unanswered.try_update(Ordering::Relaxed, Ordering::Relaxed, lose_one).is_err()
    }
}

#[async_trait]
impl MetadataStore for LossyStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        match self.is_answered(path) {
            true => self.inner.get(path).await,
            false => Err(MetadataError::Unreachable { reason: "test".into() }),
        }
    }
    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.inner.put(path, value, expected).await
    }
    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        let is_answered = self.is_answered(path);
        let created = self.inner.create(path, value, mode).await;
        if is_answered { created } else { Err(MetadataError::OutcomeUnknown { reason: "test".into() }) }
    }
    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        let is_answered = self.is_answered(path);
        let deleted = self.inner.delete(path, expected).await;
        if is_answered { deleted } else { Err(MetadataError::OutcomeUnknown { reason: "test".into() }) }
    }
    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.inner.delete_recursive(path).await
    }
    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.inner.children(path).await
    }
    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.inner.exists(path).await
    }
    fn watch(&self, prefix: &str) -> Watch {
        self.inner.watch(prefix)
    }
    fn session(&self) -> SessionWatch {
        self.inner.session()
    }
}

const LEDGER: LedgerId = LedgerId(12);

/// A store with a marked ledger, and its nodes.
async fn marked() -> (Arc<LossyStore>, UnderReplication) {
    let store = LossyStore::new();
    let nodes = UnderReplication::new(store.clone(), &LedgersRoot::default());
    nodes.prepare().await.unwrap();
    nodes.mark(LEDGER, &["a:1".into()], None).await.unwrap();
    (store, nodes)
}

fn locks(nodes: &UnderReplication, token: u64) -> Locks {
    Locks::new(nodes.clone(), "host".to_owned(), token)
}

/// Returns the marked ledgers that a holder could lock.
async fn waiting(locks: &Locks) -> Vec<LedgerId> {
    let unavailable = locks.unavailable().await.unwrap();
    locks.nodes.marked().await.unwrap().into_iter().filter(|ledger| !unavailable.contains(ledger)).collect()
}

#[tokio::test]
async fn one_holder_at_a_time() {
    let (_, nodes) = marked().await;
    // Both holders share one session, like a worker and an admin endpoint in the same process.
    let (mut one, mut other) = (locks(&nodes, 1), locks(&nodes, 2));
    assert_eq!(waiting(&one).await, [LEDGER]);
    assert!(one.take(LEDGER).await.unwrap());
    assert_eq!(nodes.worker_of(LEDGER).await.unwrap().as_deref(), Some("host"));
    assert_eq!(waiting(&other).await, []);
    assert!(!one.take(LEDGER).await.unwrap());
    assert!(!other.claim(LEDGER).await.unwrap());
    // Releasing another holder's lock has no effect.
    other.release(LEDGER).await.unwrap();
    assert!(one.is_ours(LEDGER).await.unwrap());

    // The marker is updated during the repair, so the ledger must be tried again.
    nodes.mark(LEDGER, &["b:1".into()], None).await.unwrap();
    one.finish(LEDGER).await.unwrap();
    assert_eq!(waiting(&other).await, [LEDGER]);
    assert!(other.take(LEDGER).await.unwrap());
    other.finish(LEDGER).await.unwrap();
    assert_eq!(nodes.worker_of(LEDGER).await.unwrap(), None);
    assert!(!one.take(LEDGER).await.unwrap(), "nothing is marked");
    assert!(one.claim(LEDGER).await.unwrap());
}

#[tokio::test]
async fn a_lock_that_was_made_without_an_answer_is_ours() {
    let (store, nodes) = marked().await;
    let (mut one, mut other) = (locks(&nodes, 1), locks(&nodes, 2));
    // The connection is back when the lock's owner is checked.
    store.unanswered.store(1, Ordering::Relaxed);
    assert!(one.take(LEDGER).await.unwrap());
    one.release(LEDGER).await.unwrap();
    // The connection is still down, so the owner can only be determined later.
    store.unanswered.store(2, Ordering::Relaxed);
    one.take(LEDGER).await.unwrap_err();
    assert!(!other.take(LEDGER).await.unwrap());
    assert_eq!((waiting(&other).await, waiting(&one).await), (vec![], vec![LEDGER]));
    assert!(one.take(LEDGER).await.unwrap());
    one.finish(LEDGER).await.unwrap();
    assert_eq!(nodes.worker_of(LEDGER).await.unwrap(), None);
}

#[tokio::test]
async fn a_lock_that_another_took_meanwhile_is_not_ours() {
    let (store, nodes) = marked().await;
    let (mut one, mut other) = (locks(&nodes, 1), locks(&nodes, 2));
    assert!(other.take(LEDGER).await.unwrap());
    store.unanswered.store(1, Ordering::Relaxed);
    one.take(LEDGER).await.unwrap_err();
    assert!(!one.take(LEDGER).await.unwrap());
    other.release(LEDGER).await.unwrap();
    assert!(one.take(LEDGER).await.unwrap());
}

#[tokio::test]
async fn release_all_releases_held_and_doubtful_locks() {
    let (store, nodes) = marked().await;
    let mut one = locks(&nodes, 1);
    assert!(one.claim(LedgerId(1)).await.unwrap());
    store.unanswered.store(2, Ordering::Relaxed);
    one.take(LEDGER).await.unwrap_err();
    // The owner of the first lock cannot be read, but the second lock is still released.
    store.unanswered.store(1, Ordering::Relaxed);
    one.release_all().await.unwrap_err();
    one.release_all().await.unwrap();
    let left = store.children(&nodes.paths().locks()).await.unwrap();
    assert!(left.is_empty(), "{left:?}");
}
