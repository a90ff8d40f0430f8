//! Mistakes that are made on purpose, around the product's cores, so that a test knows that they would be found.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use metadata::{CreateMode, Created, Expected, MetadataError, MetadataStore, Node, SessionWatch, Stat, Watch};

use super::super::planted::Planted as AroundLedgers;

/// A mistake. Each lies outside of the cores: what gets to them, or comes from them, is changed on its way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Planted {
    /// Bookies answer before their disk has synced.
    AnswersBeforeSync,
    /// A broker that opens a topic is told that the ledgers of the owner before are fenced, and they are not.
    FenceIsNotPassedOn,
    /// A broker takes a bundle that is another's for its own.
    TakesWhatIsOwned,
    /// A subscription that shares keys out is opened as one that shares messages out.
    ForgetsKeys,
}

impl Planted {
    pub const ALL: [Planted; 4] =
        [Planted::AnswersBeforeSync, Planted::FenceIsNotPassedOn, Planted::TakesWhatIsOwned, Planted::ForgetsKeys];

    /// Those of the bookies and the ways to them.
    pub(super) fn around_ledgers(self) -> Option<AroundLedgers> {
        match self {
            Planted::AnswersBeforeSync => Some(AroundLedgers::AnswersBeforeSync),
            Planted::FenceIsNotPassedOn => Some(AroundLedgers::FenceIsNotPassedOn),
            _ => None,
        }
    }
}

/// The metadata store as a broker sees it that is misled about who owns what.
pub(super) struct Misled {
    store: Arc<dyn MetadataStore>,
    planted: Planted,
}

impl Misled {
    pub(super) fn new(store: Arc<dyn MetadataStore>, planted: Planted) -> Misled {
        Misled { store, planted }
    }
}

#[async_trait]
impl MetadataStore for Misled {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.store.get(path).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        self.store.put(path, value, expected).await
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        match self.store.create(path, value, mode).await {
            Err(error)
                if self.planted == Planted::TakesWhatIsOwned
                    && path.starts_with("/namespace/")
                    && error.is_bad_version() =>
            {
                let node = self.store.get(path).await?.ok_or(error)?;
                Ok(Created { path: path.to_owned(), stat: node.stat })
            }
            created => created,
        }
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        self.store.delete(path, expected).await
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        self.store.delete_recursive(path).await
    }

    async fn children(&self, path: &str) -> Result<Vec<String>, MetadataError> {
        self.store.children(path).await
    }

    async fn exists(&self, path: &str) -> Result<bool, MetadataError> {
        self.store.exists(path).await
    }

    fn watch(&self, prefix: &str) -> Watch {
        self.store.watch(prefix)
    }

    fn session(&self) -> SessionWatch {
        self.store.session()
    }

    async fn close(&self) {
        self.store.close().await;
    }
}
