//! The etcd backend (etcd 3.4 or newer), with the key layout of Pulsar's metadata store.
//!
//! | `MetadataStore` | etcd |
//! |---|---|
//! | path | the key with the same bytes; there is no chroot |
//! | version | the key's version - 1 |
//! | ephemeral node | a key attached to the session's lease |
//! | next sequence number of a parent | the version of the parent's key, which is rewritten to take a number |
//! | creation and modification times | not stored: always 0, as in Pulsar |
//!
//! `wire` has the gRPC calls and `members` their connections, `session` keeps the lease alive, `changes` runs
//! the watch, and `requests` translates store operations to etcd transactions, which `batching` combines under load.
//! `upkeep` keeps the server's history from filling it.
//!
//! **Differences from Pulsar on etcd.** Missing parents are written as empty keys in the transaction that adds their
//! child. Pulsar does that only on ZooKeeper, but the keys do not disturb it, because it finds children by prefix. An
//! ephemeral node stays ephemeral when it is overwritten. Sequence numbers have ten digits, as on ZooKeeper. A parent
//! that Pulsar never wrote is reported as absent here too, although its children are listed.
//!
//! **Writes.** As on ZooKeeper, a conditional write whose response is lost is sent again, and only a successful retry
//! settles the outcome. A frozen member may still hold the first attempt and propose it much later, when its condition
//! may hold again. So with several members, a client that gives an attempt up first writes the *barrier* key, and every
//! write has the condition that the barrier is not newer than the revision that its client knew when sending it.

mod batching;
mod changes;
pub(crate) mod config;
mod members;
mod requests;
mod session;
pub(crate) mod upkeep;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use metadata::backend::path;
use metadata::{
    ConnectError, ConnectOptions, CreateMode, Created, Expected, MAX_VALUE_BYTES, MetadataError, MetadataStore, Node,
    SessionWatch, Stat, Watch,
};
use parking_lot::Mutex;
use runtime::TaskKind;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use self::requests::Request;
use self::session::EtcdSession;

/// An empty key that is written to give the watch an event.
const WATCH_MARK: &str = "/hulse-watch-mark";

/// How long a watch gets to reach the store's revision before [`WATCH_MARK`] is written.
const WATCH_PATIENCE: Duration = Duration::from_millis(100);

/// A store backed by an etcd session (a lease), which is replaced when it is lost.
pub(crate) struct EtcdStore {
    session: Arc<EtcdSession>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    runtime: tokio::runtime::Handle,
}

impl EtcdStore {
    /// Connects to `endpoints`, each of which is `http://host:port` or `https://host:port`.
    pub(crate) async fn connect(endpoints: &[String], options: &ConnectOptions) -> Result<EtcdStore, ConnectError> {
        let (session, revision) = EtcdSession::connect(endpoints, options).await?;
        let session = Arc::new(session);
        let mut tasks = vec![runtime::spawn(TaskKind::Critical("etcd session"), session.clone().maintain())];
        if !session.scope.0.is_empty() {
            let roots = Vec::from_iter(session.scope.0.iter().map(|root| (*root).to_owned()));
            let delivery = Some(session.delivery.clone());
            let following =
                changes::follow(session.etcd.clone(), roots, session.watchers.clone(), revision + 1, delivery);
            tasks.push(runtime::spawn(TaskKind::Critical("etcd watch"), following));
        }
        Ok(EtcdStore { session, tasks: Mutex::new(tasks), runtime: tokio::runtime::Handle::current() })
    }

    /// Aborts the background tasks and ends the session. Returns the lease that the caller must still revoke.
    fn stop(&self) -> Option<i64> {
        self.tasks.lock().drain(..).for_each(|task| task.abort());
        self.session.end()
    }
}

impl Drop for EtcdStore {
    fn drop(&mut self) {
        if let Some(lease) = self.stop() {
            let session = self.session.clone();
            runtime::spawn_on(&self.runtime, TaskKind::Job("releasing an etcd lease"), async move {
                session.release(lease).await
            });
        }
    }
}

#[async_trait]
impl MetadataStore for EtcdStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        path::check(path)?;
        Request::begin(&self.session, 0).await?.get(path).await
    }

    async fn get_all(&self, paths: &[String]) -> Result<Vec<Option<Node>>, MetadataError> {
        paths.iter().try_for_each(|path| path::check(path))?;
        Request::begin(&self.session, 0).await?.get_all(paths).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        path::check_writable(path)?;
        // The server enforces and reports its own limit.
        path::check_size(path, &value, MAX_VALUE_BYTES)?;
        Request::begin(&self.session, value.len()).await?.put(path, &value, expected).await
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        path::check_created(path, mode)?;
        path::check_size(path, &value, MAX_VALUE_BYTES)?;
        Request::begin(&self.session, value.len()).await?.create(path, &value, mode).await
    }

    async fn take_sequence_number(&self, prefix: &str) -> Result<String, MetadataError> {
        path::check_created(prefix, CreateMode::EphemeralSequential)?;
        self.session.lease()?;
        Request::begin(&self.session, 0).await?.next_path(prefix).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        path::check_writable(path)?;
        Request::begin(&self.session, 0).await?.delete(path, expected).await
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        path::check_writable(path)?;
        Request::begin(&self.session, 0).await?.delete_recursive(path).await
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        path::check(path)?;
        Request::begin(&self.session, 0).await?.children(path).await
    }

    async fn grandchildren(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        path::check(path)?;
        Request::begin(&self.session, 0).await?.grandchildren(path).await
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        path::check(path)?;
        Request::begin(&self.session, 0).await?.exists(path).await
    }

    async fn sync_watches(&self) -> Result<(), MetadataError> {
        let session = &self.session;
        self.exists("/").await?;
        let revision = session.revision();
        if session.scope.0.is_empty() || timeout(WATCH_PATIENCE, session.delivery.until(revision)).await.is_ok() {
            return Ok(());
        }
        // The last revision may have changed only keys of another program, which are not below `/`. An old server cannot
        // be asked about that.
        let marking = async {
            if let Err(error) = self.put(WATCH_MARK, Bytes::new(), Expected::Any).await {
                tracing::debug!(%error, "cannot write the key that advances the etcd watch");
            }
            std::future::pending().await
        };
        // The outcome of the write does not matter.
        runtime::select! {
            biased;
            delivered = timeout(session.operation_timeout, session.delivery.until(revision)) => {
                delivered.map_err(|_| MetadataError::Unreachable { reason: "the watch does not catch up".into() })
            }
            never = marking => never,
        }
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.session.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.session.session.watch()
    }

    async fn close(&self) {
        if let Some(lease) = self.stop() {
            self.session.release(lease).await;
        }
    }
}
