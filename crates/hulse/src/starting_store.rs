//! The metadata store of a process that is starting. No step of a start depends on one session, so a request that a
//! lost session has interrupted is repeated in the next one instead of ending the process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use metadata::{
    CreateMode, Created, Expected, MetadataError, MetadataStore, Node, SessionState, SessionWatch, Stat, Watch,
};
use tracing::warn;

const RETRY_DELAY: Duration = Duration::from_millis(200);

type Answer<T> = Result<T, MetadataError>;

/// A phase of a start. Its stores repeat interrupted requests until it is dropped.
///
/// A repetition below a `CheckedStore` would use a session that has not been checked. So one phase ends when that store
/// is open, and the next one wraps it.
#[derive(Default)]
pub(crate) struct Starting(Arc<Phase>);

#[derive(Default)]
struct Phase {
    has_ended: AtomicBool,
    has_warned: AtomicBool,
}

struct StartingStore {
    inner: Arc<dyn MetadataStore>,
    phase: Arc<Phase>,
}

impl Starting {
    pub(crate) fn wrap(&self, inner: Arc<dyn MetadataStore>) -> Arc<dyn MetadataStore> {
        Arc::new(StartingStore { inner, phase: self.0.clone() })
    }
}

impl Drop for Starting {
    fn drop(&mut self) {
        self.0.has_ended.store(true, Ordering::Relaxed);
    }
}

impl StartingStore {
    /// Returns the last answer, and the error of an earlier attempt that may have taken effect.
    async fn repeat<T, F: Future<Output = Answer<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> (Answer<T>, Option<MetadataError>) {
        let mut unknown = None;
        while !self.phase.has_ended.load(Ordering::Relaxed) {
            let before = self.inner.session().current();
            let is_interrupted = || before.state != SessionState::Alive || self.inner.session().current() != before;
            match request().await {
                Err(MetadataError::SessionLost) => {}
                Err(MetadataError::Unreachable { .. }) if is_interrupted() => {}
                Err(error @ MetadataError::OutcomeUnknown { .. }) if is_interrupted() => unknown = Some(error),
                answer => return (answer, unknown),
            }
            if !self.phase.has_warned.swap(true, Ordering::Relaxed) {
                warn!("metadata session lost during startup; the start continues when the store answers");
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        (request().await, unknown)
    }

    /// Finds out whether the conflict of a repeated write is with its own first attempt.
    async fn settle(&self, path: &str, value: &Bytes, expected: Expected, unknown: MetadataError) -> Answer<Stat> {
        let Ok(Some(Node { value: found, stat })) = self.get(path).await else { return Err(unknown) };
        let is_next = expected.is_followed_by(stat.revision());
        if expected == Expected::Any || expected != Expected::Absent && !is_next {
            return Err(unknown);
        }
        if found == value && is_next && (stat.mine || !stat.ephemeral) {
            return Ok(stat);
        }
        Err(MetadataError::BadVersion { path: path.to_owned(), expected, found: Some(stat.version) })
    }
}

#[async_trait]
impl MetadataStore for StartingStore {
    async fn get(&self, path: &str) -> Answer<Option<Node>> {
        self.repeat(|| self.inner.get(path)).await.0
    }

    async fn get_all(&self, paths: &[String]) -> Answer<Vec<Option<Node>>> {
        self.repeat(|| self.inner.get_all(paths)).await.0
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Answer<Stat> {
        match self.repeat(|| self.inner.put(path, value.clone(), expected)).await {
            (Err(_), Some(unknown)) => self.settle(path, &value, expected, unknown).await,
            (answer, _) => answer,
        }
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Answer<Created> {
        match self.repeat(|| self.inner.create(path, value.clone(), mode)).await {
            (Err(_), Some(unknown)) => {
                Ok(Created { path: path.to_owned(), stat: self.settle(path, &value, Expected::Absent, unknown).await? })
            }
            (answer, _) => answer,
        }
    }

    async fn take_sequence_number(&self, prefix: &str) -> Answer<String> {
        self.repeat(|| self.inner.take_sequence_number(prefix)).await.0
    }

    /// A deletion may depend on a lock of the session, or hit a later node of the same name, so it is not repeated.
    async fn delete(&self, path: &str, expected: Expected) -> Answer<()> {
        self.inner.delete(path, expected).await
    }

    async fn delete_recursive(&self, path: &str) -> Answer<()> {
        self.inner.delete_recursive(path).await
    }

    async fn children(&self, path: &str) -> Answer<Vec<String>> {
        self.repeat(|| self.inner.children(path)).await.0
    }

    async fn grandchildren(&self, path: &str) -> Answer<Vec<String>> {
        self.repeat(|| self.inner.grandchildren(path)).await.0
    }

    async fn exists(&self, path: &str) -> Answer<bool> {
        self.repeat(|| self.inner.exists(path)).await.0
    }

    async fn sync_watches(&self) -> Answer<()> {
        self.repeat(|| self.inner.sync_watches()).await.0
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.inner.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.inner.session()
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}
