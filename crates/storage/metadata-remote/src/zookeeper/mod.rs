//! The ZooKeeper backend (ZooKeeper 3.6 or newer).
//!
//! Paths, values, versions and sequence numbers are ZooKeeper's own, so that Pulsar's servers and tools see exactly
//! what they would have written. `session` keeps a session alive and replaces a lost one. `requests` interprets
//! responses and, above all, missing responses.
//!
//! **Watches.** There is one recursive watch on each root of the [`metadata::WatchScope`], and one on each other path
//! that is watched. ZooKeeper does not replay what a recursive watch missed while its connection was down,
//! so every reconnection is reported as [`Event::Resync`].
//!
//! **Reads** are preceded by a ZooKeeper `sync` on the same connection, so that a lagging server never returns a state
//! older than an acknowledged write. A leader answers that by itself, also for a while after it has been replaced. So
//! `sync_watches` sends a transaction that changes nothing, which a quorum must commit.
//!
//! **Writes.** If the connection breaks before the response arrives, a conditional write is sent again in the same
//! session, and success proves that it took effect. Any other response to the retry proves nothing, so the outcome is
//! reported as unknown, except for an ephemeral node, whose owner can be checked. Unconditional writes and deletions
//! and sequential creations are not sent twice, because the retry could act on what other clients did in between. Nor
//! are values that exceed the default packet limit of the servers ([`sizes`]).

mod batching;
pub(crate) mod config;
mod connector;
mod migration;
mod requests;
mod revisions;
mod session;
mod sizes;
mod tunnel;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use metadata::backend::path;
use metadata::{
    ConnectError, ConnectOptions, CreateMode, Created, Expected, MetadataError, MetadataStore, Node, SessionWatch,
    Stat, Watch,
};
use runtime::TaskKind;
use tokio::task::JoinHandle;

use self::requests::Request;
use self::session::ZooKeeperSession;
use crate::connect::User;

/// A store backed by a ZooKeeper session, which is replaced when it is lost.
pub(crate) struct ZooKeeperStore {
    session: Arc<ZooKeeperSession>,
    task: JoinHandle<()>,
}

impl ZooKeeperStore {
    /// Connects to `servers`, each of which is `host:port`. A missing chroot is created.
    pub(crate) async fn connect(
        servers: &[String],
        chroot: Option<&str>,
        options: &ConnectOptions,
        user: User,
    ) -> Result<ZooKeeperStore, ConnectError> {
        let session = Arc::new(ZooKeeperSession::connect(servers, chroot, options).await?);
        let kept = session.clone();
        let task = runtime::spawn(TaskKind::Duty("ZooKeeper session"), async move {
            // Either branch ends the store, and the end of the task ends a server.
            let migrated = runtime::select! {
                biased;
                migrated = kept.clone().maintain() => migrated,
                migrated = migration::hold_up(&kept), if user == User::Server => migrated,
            };
            tracing::error!("{migrated}");
            kept.end();
        });
        Ok(ZooKeeperStore { session, task })
    }
}

impl Drop for ZooKeeperStore {
    fn drop(&mut self) {
        self.task.abort();
        self.session.end();
    }
}

#[async_trait]
impl MetadataStore for ZooKeeperStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        path::check(path)?;
        Request::begin(&self.session, 0).await?.get(path).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        path::check_writable(path)?;
        self.session.sizes.check(path, value.len()).await?;
        Request::begin(&self.session, value.len()).await?.put(path, &value, expected).await
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        path::check_created(path, mode)?;
        self.session.sizes.check(path, value.len()).await?;
        Request::begin(&self.session, value.len()).await?.create(path, &value, mode).await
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

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        path::check(path)?;
        Request::begin(&self.session, 0).await?.exists(path).await
    }

    async fn sync_watches(&self) -> Result<(), MetadataError> {
        Request::begin(&self.session, 0).await?.reach_quorum().await?;
        self.session.publish_arrived()
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.session.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.session.session.watch()
    }

    async fn close(&self) {
        self.task.abort();
        self.session.close().await;
    }
}
