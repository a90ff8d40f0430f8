//! The store on ZooKeeper, 3.6 or newer.
//!
//! Paths, bytes, versions and sequence numbers are ZooKeeper's own, so that servers and tools of the original see exactly
//! what they would have written. `session` keeps a session alive and replaces a lost one, `requests` decides what an answer
//! means, and above all what a missing one means.
//!
//! **Watches.** One recursive watch on the whole tree, as the original's metadata store has it. ZooKeeper does not repeat
//! what a recursive watch missed while its connection was down, so every reconnection is told as [`Event::Resync`].
//!
//! **Reads** are preceded by a `sync` on the same connection: a server that lags behind must not show a state older than a
//! write that somebody was told of.
//!
//! **Writes.** When a connection breaks before the answer has come, a write that names the state it expects is sent again
//! in the same session: success proves that it has happened. Whatever else the second answer says proves nothing, and the
//! outcome is reported as unknown; except for an ephemeral node, which shows its owner. Blind writes, sequential nodes
//! and deletions regardless of version are not sent twice, because the second could act on what others did in between; nor are values
//! that not every server takes ([`sizes`]).

pub(crate) mod config;
mod requests;
mod session;
mod sizes;
mod tunnel;
mod way;

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use tokio::task::JoinHandle;

use self::requests::Request;
use self::session::Keeper;
use crate::{
    ConnectError, ConnectOptions, CreateMode, Created, Expected, MetadataError, MetadataStore, Node, SessionWatch,
    Stat, Watch, path,
};

/// A session on ZooKeeper, replaced by a new one when it is lost.
pub(crate) struct ZooKeeperStore {
    keeper: Arc<Keeper>,
    task: JoinHandle<()>,
}

impl ZooKeeperStore {
    /// `servers` are `host:port` each. A missing chroot is created.
    pub(crate) async fn connect(
        servers: &[String],
        chroot: Option<&str>,
        options: &ConnectOptions,
    ) -> Result<ZooKeeperStore, ConnectError> {
        let keeper = Arc::new(Keeper::connect(servers, chroot, options).await?);
        let task = tokio::spawn(keeper.clone().keep());
        Ok(ZooKeeperStore { keeper, task })
    }
}

impl Drop for ZooKeeperStore {
    fn drop(&mut self) {
        self.task.abort();
        self.keeper.end();
    }
}

#[async_trait]
impl MetadataStore for ZooKeeperStore {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        path::check(path)?;
        Request::begin(&self.keeper, 0).await?.get(path).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        path::check_writable(path)?;
        self.keeper.sizes.check(path, value.len()).await?;
        Request::begin(&self.keeper, value.len()).await?.put(path, &value, expected).await
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        path::check_created(path, mode)?;
        self.keeper.sizes.check(path, value.len()).await?;
        Request::begin(&self.keeper, value.len()).await?.create(path, &value, mode).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        path::check_writable(path)?;
        Request::begin(&self.keeper, 0).await?.delete(path, expected).await
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        path::check_writable(path)?;
        Request::begin(&self.keeper, 0).await?.delete_recursive(path).await
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        path::check(path)?;
        Request::begin(&self.keeper, 0).await?.children(path).await
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        path::check(path)?;
        Request::begin(&self.keeper, 0).await?.exists(path).await
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.keeper.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.keeper.session.watch()
    }

    async fn close(&self) {
        self.task.abort();
        self.keeper.close().await;
    }
}
