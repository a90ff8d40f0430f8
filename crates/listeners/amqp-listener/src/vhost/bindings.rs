//! Stores bindings, so that the cost of a change does not depend on their number.
//!
//! The record of a queue or exchange holds the bindings that lead to it while it is small. Then they move, once, into a
//! *set* of nodes, `b-RECORD/SET/GROUP/ID` beside the record. The nodes are written first, and one compare-and-set of
//! the record makes them count. A node never changes, because its name is a hash of its value.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use broker::api::Feature;
use futures_util::future::try_join_all;
use metadata::{Expected, MetadataError, MetadataStore};
use runtime::random;

use super::{Changed, MAX_RECORD_BYTES, VirtualHost, name_of, node_of, path_of_record, store_failed, unreadable};
use crate::exception::{Code, Exception};
use crate::records::{Binding, BindingId, Declared, ExchangeSpec, Record};
use crate::routing::{Bindings, Name};

/// The bindings leave a larger record at their next change.
const SMALL_RECORD_BYTES: usize = 4096;

/// The limit of the bindings of one destination, which is that of about 120,000 with short keys.
const MAX_SET_BYTES: usize = 32 << 20;

/// A set has this many groups, so that each list of children fits into an answer of ZooKeeper.
const GROUPS: u128 = 16;

/// The number of nodes that are read or written at a time.
pub(super) const CONCURRENCY: usize = 64;

const PREFIX: &str = "b-";

/// The place of a binding that has its own node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BindingNode {
    pub(super) destination: Name,
    set: u64,
    id: BindingId,
}

/// The outcome of changing the bindings in a record.
enum InRecord {
    Done { has_changed: bool },
    MovedTo(u64),
    TooLarge(Box<Record>),
}

impl BindingNode {
    /// Parses a path below that of the virtual host.
    pub(super) fn parse(path: &str) -> Option<BindingNode> {
        let [record, set, _group, id] = Vec::from_iter(path.strip_prefix(PREFIX)?.split('/'))[..] else { return None };
        Some(BindingNode { destination: name_of(record)?, set: u64::from_str_radix(set, 16).ok()?, id: parse_id(id)? })
    }

    fn path(&self, vhost: &str) -> String {
        path_in(&path_of_set(vhost, &self.destination, self.set), self.id)
    }
}

impl VirtualHost {
    /// Returns whether the binding is new. The copy cannot tell that, because not every removal of a binding is announced.
    pub(crate) async fn bind(self: &Arc<Self>, destination: &Name, binding: &Binding) -> Result<bool, Exception> {
        let id = binding.id();
        let add = |record: &mut Option<Record>| {
            if let (None, Name::Exchange(name)) = (&record, destination) {
                *record = ExchangeSpec::built_in(name).cloned().map(Declared::Exchange).map(Record::new);
            }
            let record = record.as_mut().filter(|record| !record.is_deleting);
            let bindings = &mut record.ok_or_else(|| self.not_found(destination))?.bindings;
            let is_new = !bindings.iter().any(|other| other.key == binding.key && other.id() == id);
            bindings.extend(is_new.then(|| binding.clone()));
            Ok(is_new)
        };
        match self.change_in_record(&*self.store, destination, add).await? {
            InRecord::MovedTo(set) => {
                self.add_node(&BindingNode { destination: destination.clone(), set, id }, binding).await
            }
            done => self.announce(destination).await.map(|()| matches!(done, InRecord::Done { has_changed: true })),
        }
    }

    /// Returns whether any of the bindings existed.
    pub(super) async fn remove_bindings(
        self: &Arc<Self>,
        store: &dyn MetadataStore,
        destination: &Name,
        ids: &BTreeSet<BindingId>,
    ) -> Result<bool, Exception> {
        let remove = |record: &mut Option<Record>| {
            let Some(record) = record else { return Ok(false) };
            Ok(record.bindings.extract_if(.., |binding| ids.contains(&binding.id())).count() > 0)
        };
        let set = match self.change_in_record(store, destination, remove).await? {
            InRecord::MovedTo(set) => set,
            done => return Ok(matches!(done, InRecord::Done { has_changed: true })),
        };
        let nodes = Vec::from_iter(ids.iter().map(|id| BindingNode { destination: destination.clone(), set, id: *id }));
        let mut has_removed = false;
        for some in nodes.chunks(CONCURRENCY) {
            let removals = Vec::from_iter(some.iter().map(|node| self.remove_node(store, node)));
            has_removed |= try_join_all(removals).await?.contains(&true);
        }
        Ok(has_removed)
    }

    /// Like [`Self::announce`], for a binding that this broker has just changed.
    pub(super) async fn announce_binding(self: &Arc<Self>, destination: &Name, id: BindingId) -> Result<(), Exception> {
        match self.read(destination).await?.0.and_then(|record| record.binding_set()) {
            Some(set) => {
                self.announce_node(destination, &path_in(&path_of_set(&self.path, destination, set), id)).await
            }
            None => self.announce(destination).await,
        }
    }

    /// Applies `change`, which returns whether it has had an effect, unless the bindings are in a set or move there now.
    async fn change_in_record(
        self: &Arc<Self>,
        store: &dyn MetadataStore,
        destination: &Name,
        change: impl Fn(&mut Option<Record>) -> Result<bool, Exception>,
    ) -> Result<InRecord, Exception> {
        let mut may_move = true;
        loop {
            let attempt = |record: &mut Option<Record>| {
                let before = record.clone().filter(|record| !record.is_deleting);
                if let Some(set) = before.as_ref().and_then(Record::binding_set) {
                    return Ok(InRecord::MovedTo(set));
                }
                let has_changed = change(record)?;
                let large =
                    before.filter(|before| has_changed && may_move && before.encode().len() > SMALL_RECORD_BYTES);
                let Some(large) = large else { return Ok(InRecord::Done { has_changed }) };
                *record = Some(large.clone());
                Ok(InRecord::TooLarge(Box::new(large)))
            };
            match self.update_in(store, destination, |record, _| attempt(record)).await? {
                InRecord::TooLarge(_) if !self.broker().cluster_version().allows(Feature::AmqpBindingSets) => {
                    may_move = false
                }
                InRecord::TooLarge(record) => Box::pin(self.move_to_set(destination, &record)).await?,
                outcome => return Ok(outcome),
            }
        }
    }

    /// It has no effect if the bindings have changed meanwhile.
    async fn move_to_set(self: &Arc<Self>, destination: &Name, read: &Record) -> Result<(), Exception> {
        let set = random::value();
        let parent = path_of_set(&self.path, destination, set);
        let nodes_of = |record: &Record| {
            Vec::from_iter(record.bindings.iter().map(|binding| (path_in(&parent, binding.id()), binding.encode())))
        };
        let nodes = nodes_of(read);
        for some in nodes.chunks(CONCURRENCY) {
            let writes =
                Vec::from_iter(some.iter().map(|(path, value)| self.store.put(path, value.clone(), Expected::Any)));
            try_join_all(writes).await.map_err(store_failed)?;
        }
        let switch = |record: &mut Option<Record>| {
            let Some(record) = record else { return Ok(false) };
            if record.binding_set().is_none() && record.declared == read.declared && nodes_of(record) == nodes {
                record.replace_bindings_with(set);
            }
            Ok(record.binding_set() == Some(set))
        };
        if self.update(destination, switch).await? {
            self.delete_unused_sets(destination).await
        } else {
            self.store.delete_recursive(&parent).await.map_err(store_failed)
        }
    }

    async fn add_node(self: &Arc<Self>, node: &BindingNode, binding: &Binding) -> Result<bool, Exception> {
        let (destination, path, value) = (&node.destination, node.path(&self.path), binding.encode());
        let is_known = self.binding(destination, node.id).is_some();
        let bytes = self.topology.read().routes.bytes_of_bindings_to(destination);
        // Clients repeat their bindings when they connect, which must work while the store is away.
        if is_known && (!self.store.is_answering().await || self.store.exists(&path).await.map_err(store_failed)?) {
            return self.announce_node(destination, &path).await.map(|()| false);
        }
        if bytes >= MAX_SET_BYTES || value.len() > MAX_RECORD_BYTES {
            let what = self.describe(destination);
            let text = format!("the bindings of {what} may take {MAX_SET_BYTES} bytes, and each {MAX_RECORD_BYTES}");
            return Err(Code::PreconditionFailed.because(text));
        }
        self.require_roster().await?;
        let is_new = self.after_write(node, self.store.put(&path, value, Expected::Absent).await.map(drop)).await?;
        self.announce_node(destination, &path).await.map(|()| is_new)
    }

    async fn remove_node(self: &Arc<Self>, store: &dyn MetadataStore, node: &BindingNode) -> Result<bool, Exception> {
        self.require_roster().await?;
        self.after_write(node, store.delete(&node.path(&self.path), Expected::Any).await).await
    }

    /// Brings the copy up to date, and returns whether the write has changed anything.
    async fn after_write(
        self: &Arc<Self>,
        node: &BindingNode,
        written: Result<(), MetadataError>,
    ) -> Result<bool, Exception> {
        self.changed_ms.store(runtime::clock::unix_ms(), Relaxed);
        match written {
            Err(error) if !error.is_bad_version() && !error.is_not_found() => Err(store_failed(error)),
            written => {
                self.mirror.note(Changed::Binding(node.clone()));
                self.apply_changes().await.map(|()| written.is_ok())
            }
        }
    }

    pub(super) fn has_loaded(&self, destination: &Name, set: u64) -> bool {
        self.topology.read().binding_sets.get(destination) == Some(&set)
    }

    /// Takes the state of one node into the copy. The caller has the turn of the mirror.
    pub(super) async fn load_binding(&self, node: &BindingNode) -> Result<(), Exception> {
        // Any other set is read as a whole when its record names it.
        if self.has_loaded(&node.destination, node.set) {
            match self.read_node(node.path(&self.path)).await? {
                Some(binding) => self.topology.write().routes.add_binding(&node.destination, node.id, binding),
                None => _ = self.topology.write().routes.remove_binding(&node.destination, node.id),
            }
        }
        Ok(())
    }

    /// Only the nodes that the copy lacks are read.
    pub(super) async fn read_binding_set(&self, destination: &Name, set: u64) -> Result<Bindings, Exception> {
        let (parent, mut all, mut unknown) = (path_of_set(&self.path, destination, set), Bindings::new(), Vec::new());
        for group in 0..GROUPS {
            let names = self.store.children(&format!("{parent}/{group:x}")).await.map_err(store_failed)?;
            for id in names.iter().filter_map(|name| parse_id(name)) {
                match self.binding(destination, id) {
                    Some(known) => _ = all.insert(id, known),
                    None => unknown.push(id),
                }
            }
        }
        for ids in unknown.chunks(CONCURRENCY) {
            let reads = Vec::from_iter(ids.iter().map(|id| self.read_node(path_in(&parent, *id))));
            let bindings = try_join_all(reads).await?;
            all.extend(ids.iter().zip(bindings).filter_map(|(id, binding)| Some((*id, binding?))));
        }
        Ok(all)
    }

    async fn read_node(&self, path: String) -> Result<Option<Arc<Binding>>, Exception> {
        let Some(node) = self.store.get(&path).await.map_err(store_failed)? else { return Ok(None) };
        Ok(Some(Arc::new(Binding::decode(&node.value).map_err(|why| unreadable(&path, &why))?)))
    }

    pub(super) async fn delete_unused_sets(&self, destination: &Name) -> Result<(), Exception> {
        delete_unused_sets(&*self.store, &self.path, destination).await.map_err(store_failed)
    }

    /// Deletes the sets that crashes have left.
    pub(super) async fn delete_all_unused_sets(&self) -> Result<(), Exception> {
        for node in self.store.children(&self.path).await.map_err(store_failed)? {
            if let Some(destination) = node.strip_prefix(PREFIX).and_then(name_of) {
                self.delete_unused_sets(&destination).await?;
            }
        }
        Ok(())
    }
}

/// Deletes the sets that the record of a destination can no longer come to name.
pub(super) async fn delete_unused_sets(
    store: &dyn MetadataStore,
    vhost: &str,
    destination: &Name,
) -> Result<(), MetadataError> {
    // The sets are listed first, so none of them is newer than the record.
    let parent = path_of_sets(vhost, destination);
    let sets = store.children(&parent).await?;
    if sets.is_empty() {
        return Ok(());
    }
    let used = match store.get(&path_of_record(vhost, destination)).await?.map(|node| Record::decode(&node.value)) {
        None => None,
        Some(Ok(record)) if record.binding_set().is_some() => record.binding_set(),
        // Its bindings may be moving.
        Some(_) => return Ok(()),
    };
    for set in sets {
        if u64::from_str_radix(&set, 16).ok() != used {
            store.delete_recursive(&format!("{parent}/{set}")).await?;
        }
    }
    if used.is_none() {
        // It stays if a successor has a set already.
        let _ = store.delete(&parent, Expected::Any).await;
    }
    Ok(())
}

fn path_of_sets(vhost: &str, destination: &Name) -> String {
    format!("{vhost}/{PREFIX}{}", node_of(destination))
}

fn path_of_set(vhost: &str, destination: &Name, set: u64) -> String {
    format!("{}/{set:016x}", path_of_sets(vhost, destination))
}

fn path_in(set: &str, BindingId(id): BindingId) -> String {
    format!("{set}/{:x}/{id:032x}", id % GROUPS)
}

fn parse_id(name: &str) -> Option<BindingId> {
    u128::from_str_radix(name, 16).ok().map(BindingId)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_path_of_a_binding_is_stable_and_names_no_record() {
        let golden = "b-q-a%2Fb/0000000000000007/b/000000000000000000000000000000ab";
        let node = BindingNode { destination: Name::Queue("a/b".to_owned()), set: 7, id: BindingId(0xab) };
        assert_eq!(node.path("/v"), format!("/v/{golden}"));
        assert_eq!((BindingNode::parse(golden), name_of(golden)), (Some(node), None));
        assert_eq!(BindingNode::parse("b-q-a/0000000000000007/b"), None);
    }
}
