//! Restores in place: a store that went back to a snapshot is its own backup, and gets what the plan changes.
//!
//! A bookie that accepts such a store marks it as [unreconciled](bookie_server::continuity). The mark is deleted last, and
//! a topic's node is written after its ledgers and cursors, so an interrupted reconciliation can be repeated.

use std::sync::Arc;

use bookie_server::cluster::Cluster;
use bookie_server::continuity::{node_path, unreconciled_path};
use bookkeeper_proto::layout::INSTANCE_ID_PATH;
use bookkeeper_proto::ledger_path::parse_ledger_path;
use bookkeeper_proto::{BookieId, LedgerMetadata};
use bytes::Bytes;
use managed_ledger::stored_list;
use metadata::{CreateMode, Expected, MetadataError, MetadataStore};

use crate::backup::{TOPICS, below, topic_at};
use crate::collected::drop_deleted_replicas;
use crate::restoring::{cluster_with, raise_marks, skip_used_ids};
use crate::{Backup, Error, Objects, Plan, Progress, Survey, for_each};

/// The exclusive right to reconcile a store, until [`Self::end`] or the end of the session.
pub struct Reconciliation {
    store: Arc<dyn MetadataStore>,
    cluster: Cluster,
    /// That of the session in which the lock was taken.
    generation: u64,
}

/// The order of the changes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Ledger,
    Other,
    Cursor,
    Topic,
    GoneLedger,
}

impl Reconciliation {
    /// Returns `None` if the store needs none, and fails if another process is at it.
    pub async fn begin(store: &Arc<dyn MetadataStore>) -> Result<Option<Reconciliation>, Error> {
        let cluster = cluster_with(store.get(INSTANCE_ID_PATH).await?.map(|node| node.value).as_ref());
        let generation = store.session().current().generation;
        let own = Reconciliation { store: store.clone(), cluster, generation };
        if let Err(error) = store.create(&own.lock_path(), Bytes::new(), CreateMode::Ephemeral).await {
            match store.get(&own.lock_path()).await? {
                Some(lock) if lock.stat.mine => {}
                Some(_) => return Err(Error::Reconciling),
                None => return Err(error.into()),
            }
        }
        if store.exists(&unreconciled_path(&own.cluster)).await? {
            return Ok(Some(own));
        }
        own.end().await.map(|()| None)
    }

    /// Reads the store as a backup of the time of its snapshot.
    pub async fn backup(&self, progress: Progress<'_>) -> Result<Backup, Error> {
        let mut backup = Backup::take(&self.store, progress).await?;
        let ledgers = || backup.nodes.iter().filter_map(|(path, value)| Some((parse_ledger_path(path)?, value)));
        let newest_ms = ledgers().filter_map(|(_, value)| LedgerMetadata::decode(value).ok()?.created_ms).max();
        // The counter has moved on, and an interrupted attempt has added ledgers. So the first attempt records the id.
        let path = unreconciled_path(&self.cluster);
        let recorded = backup.nodes.get(&path).and_then(|value| str::from_utf8(value).ok()?.parse().ok());
        let first_new = recorded.unwrap_or_else(|| ledgers().map(|(ledger, _)| ledger.0 + 1).max().unwrap_or(0));
        self.check_lock()?;
        self.store.put(&path, first_new.to_string().into(), Expected::Any).await?;
        backup.first_new_ledger = Some(first_new);
        backup.taken_ms = newest_ms.and_then(|ms| u64::try_from(ms).ok()).unwrap_or(backup.taken_ms);
        Ok(backup)
    }

    /// Returns the bookies without a mark, which are Java's and cannot list their ledgers.
    pub fn java_bookies(&self, backup: &Backup) -> Vec<BookieId> {
        let has_mark = |id: &str| backup.nodes.contains_key(&node_path(&self.cluster, &format!("marks/{id}")));
        let cookies = below(&backup.nodes, &self.cluster.root.cookies()).map(|(id, _)| id);
        cookies.filter(|id| !has_mark(id)).map(BookieId::from).collect()
    }

    /// Carries out a plan that was made from the other arguments. Brokers may start afterwards.
    pub async fn write(
        &self,
        Plan { mut nodes, .. }: Plan,
        (backup, survey, objects): (&Backup, &Survey, &Objects),
        progress: Progress<'_>,
    ) -> Result<(), Error> {
        survey.fence(progress).await?;
        drop_deleted_replicas(&mut nodes, survey, progress).await?;
        let first_new = backup.first_new_ledger.unwrap_or(0);
        skip_used_ids(&*self.store, &mut nodes, first_new, (backup, survey, objects), progress).await?;
        // The running bookies have raised their own.
        raise_marks(&mut nodes, &self.cluster, std::iter::empty(), survey);

        let changed = nodes.iter().filter(|(path, value)| backup.nodes.get(*path) != Some(*value));
        let removed = backup.nodes.keys().filter(|path| !nodes.contains_key(*path));
        let mut changes =
            Vec::from_iter(changed.map(|(path, value)| (path, Some(value))).chain(removed.map(|path| (path, None))));
        changes.sort_by_cached_key(Step::of);
        let change = async |(path, value): &(&String, Option<&Bytes>)| self.change(path, *value).await;
        for changes in changes.chunk_by(|a, b| Step::of(a) == Step::of(b)) {
            for_each((progress, "writing nodes"), changes, &change).await?;
        }
        self.change(&unreconciled_path(&self.cluster), None).await
    }

    /// Releases the lock.
    pub async fn end(self) -> Result<(), Error> {
        self.change(&self.lock_path(), None).await
    }

    async fn change(&self, path: &str, value: Option<&Bytes>) -> Result<(), Error> {
        self.check_lock()?;
        match (value, topic_at(path)) {
            (Some(value), Some(name)) => {
                let expected =
                    self.store.get(path).await?.map_or(Expected::Absent, |node| Expected::Version(node.stat.version));
                stored_list::write(&*self.store, name, value.clone(), expected).await?;
            }
            (Some(value), None) => _ = self.store.put(path, value.clone(), Expected::Any).await?,
            (None, _) => match self.store.delete(path, Expected::Any).await {
                Err(error) if !error.is_not_found() => return Err(error.into()),
                Ok(()) | Err(_) => {}
            },
        }
        Ok(())
    }

    fn check_lock(&self) -> Result<(), MetadataError> {
        if self.store.session().current().generation == self.generation {
            Ok(())
        } else {
            Err(MetadataError::SessionLost)
        }
    }

    fn lock_path(&self) -> String {
        node_path(&self.cluster, "reconciling")
    }
}

impl Step {
    fn of((path, value): &(&String, Option<&Bytes>)) -> Step {
        match (parse_ledger_path(path), value) {
            (Some(_), Some(_)) => Step::Ledger,
            (Some(_), None) => Step::GoneLedger,
            (None, _) if topic_at(path).is_some() => Step::Topic,
            (None, _) if path.starts_with(TOPICS) => Step::Cursor,
            (None, _) => Step::Other,
        }
    }
}
