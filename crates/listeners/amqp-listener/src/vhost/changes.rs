//! Brings the copy of a virtual host up to date.
//!
//! Whoever learns of a change notes it in the [`Mirror`], and waits until it is in the copy. So any number of declarations take
//! about as long as one.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::try_join_all;
use metadata::{MetadataStore, Mirror, Unread};

use super::bindings::{BindingNode, CONCURRENCY};
use super::{VirtualHost, name_of, settings, store_failed};
use crate::exception::Exception;
use crate::routing::Name;

/// A node that has changed.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Changed {
    Settings,
    Record(Name),
    /// A record of whose change the view may not have heard.
    Announced(Name),
    Binding(BindingNode),
}

/// Begins to watch the virtual host with this path.
pub(super) fn mirror_of(store: &dyn MetadataStore, path: &str) -> Mirror<Changed> {
    let mirror = Mirror::default();
    let prefix = format!("{path}/");
    mirror.watch(store.watch(path), move |event| match event.path()?.strip_prefix(&prefix)? {
        settings::NODE => Some(Changed::Settings),
        node => name_of(node).map(Changed::Record).or_else(|| BindingNode::parse(node).map(Changed::Binding)),
    });
    mirror
}

impl VirtualHost {
    /// Takes in what other brokers have just declared. Call it before telling a client that something does not exist.
    pub(crate) async fn catch_up(self: &Arc<Self>) -> Result<(), Exception> {
        if self.is_clustered() {
            self.store.sync_watches().await.map_err(store_failed)?;
            self.apply_changes().await?;
        }
        Ok(())
    }

    /// Returns when the copy has a record as it is now, or as it was last known if the store is away.
    pub(super) async fn reload(self: &Arc<Self>, name: &Name) -> Result<(), Exception> {
        if self.broker().proof().is_store_silent() {
            // The other changes may need the store.
            let _turn = self.mirror.turn().await;
            return self.load(name, self.read(name).await?).await;
        }
        self.mirror.note(Changed::Record(name.clone()));
        self.apply_changes().await
    }

    /// Returns when the copy has the changes that were noted or reported before the call. This is cancel-safe.
    pub(super) async fn apply_changes(self: &Arc<Self>) -> Result<(), Exception> {
        let Some(reading) = self.mirror.begin_reading().await else { return Ok(()) };
        Box::pin(self.read_changes(&reading.unread)).await.inspect_err(|_| self.mirror.note_everything())?;
        reading.finish();
        Ok(())
    }

    async fn read_changes(self: &Arc<Self>, unread: &Unread<Changed>) -> Result<(), Exception> {
        if unread.is_everything || unread.keys.contains(&Changed::Settings) {
            let node = self.store.get(&self.path_of_settings()).await.map_err(store_failed)?;
            Box::pin(self.load_settings(node)).await?;
        }
        let mut names = BTreeSet::new();
        let mut bindings = Vec::new();
        for changed in &unread.keys {
            match changed {
                Changed::Settings => {}
                Changed::Record(name) | Changed::Announced(name) => _ = names.insert(name.clone()),
                Changed::Binding(node) => bindings.push(node),
            }
        }
        if unread.is_everything {
            let stored = self.store.children(&self.path).await.map_err(store_failed)?;
            names.extend(stored.iter().filter_map(|node| name_of(node)));
            let mut topology = self.topology.write();
            names.extend(std::mem::take(&mut topology.binding_sets).into_keys());
            names.extend(topology.queues.keys().chain(&topology.deleting).cloned().map(Name::Queue));
            names.extend(topology.routes.exchanges.keys().cloned().map(Name::Exchange));
        }
        let needs_store = unread.is_everything || unread.keys.iter().any(|key| matches!(key, Changed::Announced(_)));
        for some in Vec::from_iter(names).chunks(CONCURRENCY) {
            let records = if needs_store {
                try_join_all(Vec::from_iter(some.iter().map(|name| self.read_from_store(name)))).await?
            } else {
                try_join_all(Vec::from_iter(some.iter().map(|name| self.read(name)))).await?
            };
            for (name, record) in some.iter().zip(records) {
                self.load(name, record).await?;
            }
        }
        for some in bindings.chunks(CONCURRENCY) {
            try_join_all(Vec::from_iter(some.iter().map(|node| self.load_binding(node)))).await?;
        }
        Ok(())
    }
}
