//! Brings the copy of a virtual host up to date.
//!
//! Whoever learns of a change notes it, and waits until it is in the copy. One reading runs at a time, and reads all that has
//! been noted together. So any number of declarations take about as long as one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::try_join_all;
use metadata::{Event, Watch};
use parking_lot::Mutex;

use super::bindings::{BindingNode, CONCURRENCY};
use super::{VirtualHost, name_of, settings, store_failed};
use crate::exception::Exception;
use crate::routing::Name;

/// What has changed in the store and is not in the copy yet.
pub(super) struct Changes {
    watch: Watch,
    unread: Unread,
    /// The number of readings that have begun. A change is read by the next one.
    begun: u64,
    /// The number of the last reading that has succeeded.
    finished: u64,
}

#[derive(Default, PartialEq)]
struct Unread {
    names: BTreeSet<Name>,
    bindings: BTreeSet<BindingNode>,
    has_settings: bool,
    is_everything: bool,
    /// Whether what the view has last known of the records may be too old.
    needs_store: bool,
}

/// Gives the changes back unless they have been read.
struct Reading<'a> {
    changes: &'a Mutex<Changes>,
    taken: Unread,
}

impl Changes {
    pub(super) fn new(watch: Watch) -> Changes {
        let mut changes = Changes { watch, unread: Unread::default(), begun: 0, finished: 0 };
        changes.add_everything();
        changes
    }

    /// Returns a number that grows whenever the copy changes.
    pub(super) fn readings(&self) -> u64 {
        self.finished
    }

    fn add_everything(&mut self) {
        self.unread.is_everything = true;
        self.unread.needs_store = true;
    }

    pub(super) fn add_announced(&mut self, name: Name, binding: Option<BindingNode>) {
        self.unread.names.insert(name);
        self.unread.bindings.extend(binding);
        self.unread.needs_store = true;
    }

    pub(super) fn add_binding(&mut self, binding: BindingNode) {
        self.unread.bindings.insert(binding);
    }

    /// Notes the next event of the watch, under the lock with which it is taken. `None` means that the store is closed.
    pub(super) fn poll_event(&mut self, cx: &mut Context<'_>, parent: &str) -> Poll<Option<()>> {
        self.watch.poll_next(cx).map(|event| event.map(|event| self.note(&event, parent)))
    }

    /// Returns the number of the reading after which the copy has all that is known to have changed.
    fn awaited_reading(&mut self, parent: &str) -> u64 {
        while let Some(event) = self.watch.try_next() {
            self.note(&event, parent);
        }
        self.begun + u64::from(self.unread != Unread::default())
    }

    fn note(&mut self, event: &Event, parent: &str) {
        let Some(path) = event.path() else { return self.add_everything() };
        let Some(node) = path.strip_prefix(parent).and_then(|rest| rest.get(1..)) else { return };
        self.unread.names.extend(name_of(node));
        self.unread.has_settings |= node == settings::NODE;
        self.unread.bindings.extend(BindingNode::parse(node));
    }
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
            let _reloading = self.reloading.lock().await;
            return self.load(name, self.read(name).await?).await;
        }
        self.changes.lock().unread.names.insert(name.clone());
        self.apply_changes().await
    }

    /// Returns when the copy has the changes that were noted or reported before the call. This is cancel-safe.
    pub(super) async fn apply_changes(self: &Arc<Self>) -> Result<(), Exception> {
        let awaited = self.changes.lock().awaited_reading(&self.path);
        if self.changes.lock().finished >= awaited {
            return Ok(());
        }
        let _reloading = self.reloading.lock().await;
        let (mut reading, number) = {
            let mut changes = self.changes.lock();
            if changes.finished >= awaited {
                return Ok(());
            }
            changes.begun += 1;
            (Reading { changes: &self.changes, taken: std::mem::take(&mut changes.unread) }, changes.begun)
        };
        Box::pin(self.read_changes(&reading.taken)).await.inspect_err(|_| self.changes.lock().add_everything())?;
        reading.taken = Unread::default();
        self.changes.lock().finished = number;
        Ok(())
    }

    async fn read_changes(self: &Arc<Self>, unread: &Unread) -> Result<(), Exception> {
        if unread.has_settings || unread.is_everything {
            let node = self.store.get(&self.path_of_settings()).await.map_err(store_failed)?;
            Box::pin(self.load_settings(node)).await?;
        }
        let mut names = unread.names.clone();
        if unread.is_everything {
            let stored = self.store.children(&self.path).await.map_err(store_failed)?;
            names.extend(stored.iter().filter_map(|node| name_of(node)));
            let mut topology = self.topology.write();
            names.extend(std::mem::take(&mut topology.binding_sets).into_keys());
            names.extend(topology.queues.keys().chain(&topology.deleting).cloned().map(Name::Queue));
            names.extend(topology.routes.exchanges.keys().cloned().map(Name::Exchange));
        }
        for some in Vec::from_iter(names).chunks(CONCURRENCY) {
            let records = if unread.needs_store {
                try_join_all(Vec::from_iter(some.iter().map(|name| self.read_from_store(name)))).await?
            } else {
                try_join_all(Vec::from_iter(some.iter().map(|name| self.read(name)))).await?
            };
            for (name, record) in some.iter().zip(records) {
                self.load(name, record).await?;
            }
        }
        for some in Vec::from_iter(&unread.bindings).chunks(CONCURRENCY) {
            try_join_all(Vec::from_iter(some.iter().map(|node| self.load_binding(node)))).await?;
        }
        Ok(())
    }
}

impl Drop for Reading<'_> {
    fn drop(&mut self) {
        let (unread, taken) = (&mut self.changes.lock().unread, &mut self.taken);
        unread.names.append(&mut taken.names);
        unread.bindings.append(&mut taken.bindings);
        unread.has_settings |= taken.has_settings;
        unread.is_everything |= taken.is_everything;
        unread.needs_store |= taken.needs_store;
    }
}
