//! Ties the steps of a long operation, such as a deletion, to the one thing on which it was decided.
//!
//! A process can pause before any step, and meanwhile others can finish the deletion and use the name again. So each
//! step does three things in this order:
//!
//! 1. It reads what it is going to change.
//! 2. It [confirms](Guard::confirm) that the guarded node still exists. So what it has read is not a successor's.
//! 3. It changes exactly the [`Revision`] that it has read, which the store compares in the same atomic action.
//!
//! This needs no transaction over several nodes, so they may be in different stores. It relies on one rule: the guarded
//! node is deleted after everything that is found by its name.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::try_join_all;

use crate::{
    CreateMode, Created, Expected, Incarnation, MetadataError, MetadataStore, Node, Revision, SessionWatch, Stat, Watch,
};

/// The number of nodes that a recursive deletion reads or deletes at a time.
const CONCURRENT_NODES: usize = 64;

/// A store whose writes fail with [`MetadataError::Superseded`] once a condition on another node has ended.
///
/// A creation has no revision to compare, so it may take effect late. If that would do harm, create the node empty,
/// and then write its value.
#[derive(Clone)]
pub struct Guard {
    store: Arc<dyn MetadataStore>,
    /// By the paths of their nodes. All must hold.
    conditions: Vec<(String, Condition)>,
}

#[derive(Clone, Copy)]
enum Condition {
    Exists(Incarnation),
    Unchanged(Revision),
    Absent,
}

impl Guard {
    /// Returns a guard that always holds. The next four methods add conditions.
    pub fn unconditional(store: Arc<dyn MetadataStore>) -> Guard {
        Guard { store, conditions: Vec::new() }
    }

    /// Holds until this incarnation of the node is deleted.
    #[must_use]
    pub fn while_exists(self, path: String, incarnation: Incarnation) -> Guard {
        self.with(path, Condition::Exists(incarnation))
    }

    /// Holds until the node is written or deleted.
    #[must_use]
    pub fn while_unchanged(self, path: String, revision: Revision) -> Guard {
        self.with(path, Condition::Unchanged(revision))
    }

    /// Holds while there is no node, or only an empty one. It is for what can be removed only after that node.
    #[must_use]
    pub fn while_absent(self, path: String) -> Guard {
        self.with(path, Condition::Absent)
    }

    /// Holds while the other guard holds too.
    #[must_use]
    pub fn and(mut self, other: &Guard) -> Guard {
        self.conditions.extend_from_slice(&other.conditions);
        self
    }

    fn with(mut self, path: String, condition: Condition) -> Guard {
        self.conditions.push((path, condition));
        self
    }

    /// Returns the incarnation that must exist, if there is one.
    pub fn incarnation(&self) -> Option<Incarnation> {
        self.conditions.iter().find_map(|(_, condition)| match condition {
            Condition::Exists(incarnation) => Some(*incarnation),
            Condition::Unchanged(_) | Condition::Absent => None,
        })
    }

    /// Returns the store without the conditions.
    pub fn store(&self) -> &Arc<dyn MetadataStore> {
        &self.store
    }

    /// Fails with [`MetadataError::Superseded`] unless the guard holds. Call it after reading what a step is going to
    /// change outside this store.
    pub async fn confirm(&self) -> Result<(), MetadataError> {
        for (path, condition) in &self.conditions {
            let node = self.store.get(path).await?;
            let holds = match *condition {
                Condition::Exists(incarnation) => node.is_some_and(|node| node.stat.incarnation == incarnation),
                Condition::Unchanged(revision) => node.is_some_and(|node| node.stat.revision() == revision),
                Condition::Absent => node.is_none_or(|node| node.value.is_empty()),
            };
            if !holds {
                return Err(MetadataError::Superseded { path: path.clone() });
            }
        }
        Ok(())
    }

    /// Returns whether the guard is known to have ended.
    pub async fn has_ended(&self) -> bool {
        self.confirm().await.is_err_and(|error| error.is_superseded())
    }

    /// Takes the first two steps of a write, and returns the precondition for the third.
    async fn prepare(&self, path: &str, expected: Expected) -> Result<Expected, MetadataError> {
        let exact = match expected {
            Expected::Absent | Expected::Revision(_) => expected,
            Expected::Any | Expected::Version(_) => {
                let node = self.store.get(path).await?;
                expected.check(path, node.as_ref().map(|node| node.stat.revision()))?;
                Expected::unchanged(node.as_ref())
            }
        };
        self.confirm().await?;
        Ok(exact)
    }

    /// Returns the node at `path` and its descendants, level by level.
    async fn read_levels(&self, path: &str) -> Result<Vec<Vec<(String, Revision)>>, MetadataError> {
        let mut levels = Vec::new();
        let mut paths = vec![path.to_owned()];
        while !paths.is_empty() {
            let mut level = Vec::new();
            for some in std::mem::take(&mut paths).chunks(CONCURRENT_NODES) {
                let read = |path| async move { tokio::try_join!(self.store.get(path), self.store.children(path)) };
                let found = try_join_all(Vec::from_iter(some.iter().map(String::as_str).map(read))).await?;
                for (path, (node, children)) in some.iter().zip(found) {
                    // On etcd, Pulsar writes nodes without their parents.
                    level.extend(node.map(|node| (path.clone(), node.stat.revision())));
                    paths.extend(children.iter().map(|child| format!("{path}/{child}")));
                }
            }
            levels.push(level);
        }
        Ok(levels)
    }

    /// Returns false if the node has been written or has got a child since it was read.
    async fn delete_leaf(&self, (path, revision): &(String, Revision)) -> Result<bool, MetadataError> {
        match self.store.delete(path, Expected::Revision(*revision)).await {
            Ok(()) | Err(MetadataError::NotFound { .. }) => Ok(true),
            Err(MetadataError::BadVersion { .. } | MetadataError::NotEmpty { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

#[async_trait]
impl MetadataStore for Guard {
    async fn get(&self, path: &str) -> Result<Option<Node>, MetadataError> {
        self.store.get(path).await
    }

    async fn put(&self, path: &str, value: Bytes, expected: Expected) -> Result<Stat, MetadataError> {
        loop {
            let exact = self.prepare(path, expected).await?;
            match self.store.put(path, value.clone(), exact).await {
                Err(error) if error.is_bad_version() && expected == Expected::Any => {}
                written => return written,
            }
        }
    }

    async fn create(&self, path: &str, value: Bytes, mode: CreateMode) -> Result<Created, MetadataError> {
        self.confirm().await?;
        self.store.create(path, value, mode).await
    }

    async fn delete(&self, path: &str, expected: Expected) -> Result<(), MetadataError> {
        loop {
            let exact = self.prepare(path, expected).await?;
            if exact == Expected::Absent {
                return Err(MetadataError::NotFound { path: path.into() });
            }
            match self.store.delete(path, exact).await {
                Err(error) if error.is_bad_version() && expected == Expected::Any => {}
                deleted => return deleted,
            }
        }
    }

    async fn delete_recursive(&self, path: &str) -> Result<(), MetadataError> {
        crate::path::check_writable(path)?;
        'attempts: loop {
            let levels = self.read_levels(path).await?;
            if levels.iter().all(Vec::is_empty) {
                return Ok(());
            }
            self.confirm().await?;
            for some in levels.iter().rev().flat_map(|level| level.chunks(CONCURRENT_NODES)) {
                let deleted = try_join_all(Vec::from_iter(some.iter().map(|node| self.delete_leaf(node)))).await?;
                if deleted.contains(&false) {
                    continue 'attempts;
                }
            }
            return Ok(());
        }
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
}
