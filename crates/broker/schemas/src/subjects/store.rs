//! Reads and changes the durable state of subjects.
//!
//! Every change of a namespace's [`Index`] is one compare-and-set of its metadata node. So any broker may
//! write, and neither a race nor a crash gives one id to two schemas. A text is stored like a topic's schema, before the
//! index names it. A crash in between leaves it unused until the namespace is deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use broker_types::{BrokerError, Schema, SchemaType};
use futures_util::future::BoxFuture;
use pulsar_proto::NamespaceName;

use super::changes::Changes;
use super::indexes::{Freshness, Snapshot};
use super::{Index, SubjectError, Subjects, UNCHECKED};

/// An index that is being changed, with the texts that are not stored yet.
pub(crate) struct Draft {
    pub(crate) namespace: NamespaceName,
    pub(crate) index: Arc<Index>,
    pub(crate) texts: BTreeMap<u64, String>,
}

impl Draft {
    pub(crate) fn new(namespace: &NamespaceName, index: &Arc<Index>) -> Self {
        Self { namespace: namespace.clone(), index: index.clone(), texts: BTreeMap::new() }
    }

    pub(crate) fn index_mut(&mut self) -> &mut Index {
        Arc::make_mut(&mut self.index)
    }
}

impl Subjects {
    /// Deletes the index of a namespace. The texts go with the schemas of its topics.
    pub async fn delete_index(&self, guard: &metadata::Guard, namespace: &NamespaceName) -> Result<(), BrokerError> {
        self.indexes.delete(guard, namespace).await
    }

    /// Like [`Self::read`], but may miss the changes of which the store has not told this broker yet. It also
    /// answers while the store is away.
    pub(crate) async fn read_cached(&self, namespace: &NamespaceName) -> Result<Snapshot, BrokerError> {
        match self.indexes.cached(namespace) {
            Some(snapshot) => Ok(snapshot),
            None => Box::pin(self.indexes.load(namespace, Freshness::LastKnown)).await,
        }
    }

    /// Like [`Self::read`], but does not wait for a store that is away.
    pub(crate) async fn read_unless_away(&self, namespace: &NamespaceName) -> Result<Snapshot, BrokerError> {
        if self.store.is_answering().await { self.read(namespace).await } else { self.read_cached(namespace).await }
    }

    pub(crate) async fn read(&self, namespace: &NamespaceName) -> Result<Snapshot, BrokerError> {
        Box::pin(self.indexes.load(namespace, Freshness::Current)).await
    }

    /// Applies a change, again if another broker was first. It is durable on return. After an error of the store, its
    /// outcome is unknown.
    pub(crate) async fn transact<'a, T>(
        &self,
        namespace: &NamespaceName,
        change: impl Fn(Draft) -> BoxFuture<'a, Result<(Draft, T), SubjectError>>,
    ) -> Result<T, SubjectError> {
        let turn = self.writers.of(namespace);
        let (_turn, mut before) = (turn.lock().await, self.read(namespace).await?);
        loop {
            let (Draft { index, texts, .. }, result) = change(Draft::new(namespace, &before.index)).await?;
            if index.unsaved == Changes::default() {
                return Ok(result);
            }
            let format = self.indexes.format_for(&before, &index).await?;
            let names = |of: &Index| {
                BTreeSet::from_iter(index.unsaved.schemas.keys().filter_map(|id| Some(of.schemas.get(id)?.text)))
            };
            let (old, new) = (names(&before.index), names(&index));
            for (name, text) in texts.into_iter().filter(|(name, _)| new.contains(name)) {
                let text = Schema { kind: SchemaType::String, data: text.into(), properties: BTreeMap::new() };
                self.schemas.put(&text_id(namespace, name), &text, UNCHECKED).await?;
            }
            if Box::pin(self.indexes.write(namespace, &before, &index, format)).await? {
                self.delete_texts(namespace, &old - &new).await;
                return Ok(result);
            }
            // A repeated write may conflict with its own first attempt, and its texts are then in use.
            before = self.read(namespace).await?;
            self.delete_texts(namespace, &new - &names(&before.index)).await;
        }
    }

    pub(crate) async fn text(&self, draft: &Draft, name: u64) -> Result<String, SubjectError> {
        if let Some(text) = draft.texts.get(&name) {
            return Ok(text.clone());
        }
        let stored = self.schemas.version(&text_id(&draft.namespace, name), None).await?;
        Ok(String::from_utf8_lossy(&stored.ok_or(SubjectError::NoSchema)?.schema.data).into_owned())
    }

    async fn delete_texts(&self, namespace: &NamespaceName, names: BTreeSet<u64>) {
        for name in names {
            if let Err(error) = self.schemas.delete(&text_id(namespace, name)).await {
                tracing::info!(%namespace, %error, "cannot delete an unused schema: it stays as long as its namespace");
            }
        }
    }
}

/// The name of a topic is encoded in its schema id, so none has an `@` there.
fn text_id(namespace: &NamespaceName, name: u64) -> String {
    format!("{namespace}/@{name:016x}")
}
