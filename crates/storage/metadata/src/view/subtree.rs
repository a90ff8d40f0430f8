//! The state machine that decides what is known of one subtree, and what must be read next.
//!
//! While other processes are *rejoining* after an outage, an ephemeral node that has vanished stays known, because its
//! holder has probably lost only its session.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::path::covering;
use crate::{Event, Node};

/// The memory of an entry besides its path and its value.
const ENTRY_BYTES: usize = 200;

/// While this many nodes are unread, they are read together. A remote store then needs far fewer requests for them.
pub(super) const BATCHED_READS: usize = 128;

/// What to remember of a subtree.
#[derive(Clone, Copy, Debug)]
pub struct Remember {
    /// Whether all nodes are read in advance. Otherwise only those that were asked for are known.
    pub all: bool,
    /// The number of levels below the root to which `all` and `trust` apply.
    pub levels: usize,
    /// Whether memory may answer that a node does not exist. Leave it off if callers delete data on that answer.
    pub absence: bool,
    /// Whether a changed value is read in advance. Otherwise any value that the node has had may be the answer during an
    /// outage, except an empty one.
    pub changes: bool,
    pub trust: Trust,
}

/// When memory answers although the servers would.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    Never,
    /// While the view has a lease. The answer may lack what the watch is about to report, so an error must cost only a retry.
    Watched,
    /// While the view has a lease. A write returns only after it has been announced, so the answer has every write that has
    /// returned. Without [`Remember::changes`], only creations and deletions are announced.
    Announced,
}

/// A read that brings a subtree up to date. The number is a stamp, which is returned with the result.
pub(super) enum Read {
    Children(String, u64),
    Node(String, u64),
}

pub(super) struct Subtree {
    root: String,
    remember: Remember,
    entries: BTreeMap<String, Entry>,
    /// The entries that must be read again.
    unread: BTreeSet<String>,
    /// The nodes whose children must be listed.
    unlisted: BTreeSet<String>,
    coverage: Coverage,
    bytes: usize,
    /// Beyond this memory, nodes are forgotten.
    max_bytes: usize,
    /// The number of deletions after which a subtree that has not fitted is listed again.
    relists_after: Option<usize>,
    /// Counts the times that events were missed, so that a listing from before is not recorded.
    resyncs: u64,
    last_stamp: u64,
}

/// Whether every node has an entry.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Coverage {
    Listing,
    Complete,
    Partial,
}

struct Entry {
    known: Known,
    /// Changes with each sign of a change, so that a read that began earlier is not recorded.
    stamp: u64,
    /// Whether the value has changed in a subtree whose changes are not read in advance.
    is_outdated: bool,
}

enum Known {
    Nothing,
    Absent,
    /// The node is among its parent's children, but its value is unknown.
    Exists,
    Present(Node),
}

impl Subtree {
    pub(super) fn new(root: &str, remember: Remember, max_bytes: usize) -> Subtree {
        Subtree {
            root: root.to_owned(),
            remember,
            entries: BTreeMap::new(),
            unread: BTreeSet::new(),
            unlisted: remember.all.then(|| root.to_owned()).into_iter().collect(),
            coverage: if remember.all { Coverage::Listing } else { Coverage::Partial },
            bytes: 0,
            max_bytes,
            relists_after: None,
            resyncs: 0,
            last_stamp: 0,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns how far memory is trusted for the level that is `deeper` levels below `path`.
    pub(super) fn trust(&self, path: &str, deeper: usize) -> Trust {
        if self.reaches(path, deeper) { self.remember.trust } else { Trust::Never }
    }

    /// Whether the other processes must be told of this change before its writer goes on.
    pub(super) fn is_announced(&self, event: &Event) -> bool {
        (self.remember.changes || !matches!(event, Event::Modified { .. }))
            && event.path().is_some_and(|path| self.trust(path, 0) == Trust::Announced)
    }

    /// Like [`Self::node`], unless there is a sign that the answer has changed.
    pub(super) fn settled_node(&self, path: &str) -> Option<Option<Node>> {
        if self.unread.contains(path) || self.entries.get(path).is_some_and(|entry| entry.is_outdated) {
            return None;
        }
        self.node(path).filter(|node| node.is_some() || self.unlisted.is_empty())
    }

    /// Like [`Self::children`], unless there is a sign that the answer has changed.
    pub(super) fn settled_children(&self, path: &str) -> Option<Vec<String>> {
        let is_settled = self.unlisted.is_empty() && self.unread.range(range_below(path)).next().is_none();
        is_settled.then(|| self.children(path))?
    }

    /// Returns the last known result of reading a node, if there is one.
    pub(super) fn node(&self, path: &str) -> Option<Option<Node>> {
        match self.entries.get(path).map(|entry| &entry.known) {
            Some(Known::Present(node)) => Some(Some(node.clone())),
            Some(Known::Absent) => self.remember.absence.then_some(None),
            None if self.has_all(path, 0) && path != self.root => self.remember.absence.then_some(None),
            Some(Known::Nothing | Known::Exists) | None => None,
        }
    }

    /// Returns the last known names of a node's children, if all are known.
    pub(super) fn children(&self, path: &str) -> Option<Vec<String>> {
        let mut names = self.has_all(path, 1).then(Vec::new)?;
        for (name, known) in self.below(path) {
            match known {
                Known::Nothing => return None,
                Known::Absent => {}
                Known::Exists | Known::Present(_) => names.push(name.to_owned()),
            }
        }
        Some(names)
    }

    /// Returns the names of a node's known ephemeral children.
    pub(super) fn ephemerals(&self, path: &str) -> Vec<String> {
        self.below(path).filter(|(_, known)| known.is_ephemeral()).map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns the reads to make now, unless the subtree is up to date.
    pub(super) fn next_reads(&self) -> Option<Vec<Read>> {
        let count = match self.unread.len() {
            0 => return self.unlisted.first().map(|path| vec![Read::Children(path.clone(), self.resyncs)]),
            1..BATCHED_READS => 1,
            _ => BATCHED_READS,
        };
        Some(self.unread.iter().take(count).map(|path| Read::Node(path.clone(), self.entries[path].stamp)).collect())
    }

    /// Returns the stamp for [`Self::on_node`] if the result of a caller's read is worth recording.
    pub(super) fn begin_read(&mut self, path: &str) -> Option<u64> {
        if !self.has_all(path, 0) && !self.entries.contains_key(path) {
            self.set(path, Known::Nothing);
        }
        self.entries
            .get(path)
            .filter(|entry| entry.is_outdated || matches!(entry.known, Known::Nothing | Known::Exists))
            .map(|entry| entry.stamp)
    }

    /// Ends the knowledge of a node if a read has found something else, so that memory never goes back behind that read.
    /// Returns whether it did.
    pub(super) fn compare(&mut self, path: &str, found: Option<&Node>) -> bool {
        let revision = |node: &Node| node.stat.revision();
        let Some(known) = self.settled_node(path).filter(|known| known.as_ref().map(revision) != found.map(revision))
        else {
            return false;
        };
        let is_same_node =
            known.zip(found).is_some_and(|(known, found)| known.stat.incarnation == found.stat.incarnation);
        let path = path.into();
        self.on_event(&if is_same_node { Event::Modified { path } } else { Event::Created { path } }, false);
        true
    }

    pub(super) fn on_event(&mut self, event: &Event, is_rejoining: bool) {
        if matches!(event, Event::Deleted { path } if self.reaches(path, 0)) {
            self.count_deletion();
        }
        match event {
            Event::ChildrenChanged { .. } => {}
            Event::Modified { path } if !self.remember.changes => match self.entries.get_mut(&**path) {
                Some(Entry { known: Known::Present(_), stamp, is_outdated }) => {
                    self.last_stamp += 1;
                    *stamp = self.last_stamp;
                    *is_outdated = true;
                }
                Some(_) => self.read_again(path),
                None => {}
            },
            Event::Created { path } | Event::Modified { path } | Event::Deleted { path } => {
                match self.entries.get(&**path) {
                    Some(entry) if is_rejoining && entry.known.is_ephemeral() => self.read_again(path),
                    None if self.coverage == Coverage::Partial || !self.reaches(path, 0) => {}
                    None if matches!(event, Event::Deleted { .. }) => {}
                    // Watches resume before the session does, and a newcomer must not hide its siblings until then.
                    None if is_rejoining && !self.remember.absence => {
                        self.set(path, Known::Absent);
                        self.read_again(path);
                    }
                    Some(_) | None => {
                        self.set(path, Known::Nothing);
                        self.read_again(path);
                    }
                }
            }
            Event::Resync => {
                self.resyncs += 1;
                Vec::from_iter(self.entries.keys().cloned()).iter().for_each(|path| self.read_again(path));
                self.unlisted.extend((self.coverage != Coverage::Partial).then(|| self.root.clone()));
            }
        }
    }

    /// Ends the knowledge of a node that has been written or deleted, of its descendants, and of the parents that its
    /// creation may have added.
    pub(super) fn forget(&mut self, path: &str) {
        let below = self.entries.range(range_below(path)).map(|(path, _)| path.as_str());
        let is_new = |parent: &&str| {
            parent.len() > self.root.len()
                && !self.entries.get(*parent).is_some_and(|it| matches!(it.known, Known::Exists | Known::Present(_)))
        };
        let parents = covering(path).filter(|parent| *parent != path).filter(is_new);
        for path in Vec::from_iter(parents.chain([path]).chain(below).map(Arc::<str>::from)) {
            self.on_event(&Event::Created { path }, false);
        }
    }

    pub(super) fn on_children(&mut self, parent: &str, stamp: u64, names: &[String]) {
        if stamp != self.resyncs {
            return;
        }
        self.unlisted.remove(parent);
        for path in names.iter().map(|name| format!("{parent}/{name}")) {
            if self.coverage == Coverage::Partial {
                return self.unlisted.clear();
            }
            if !self.entries.contains_key(&path) {
                self.set(&path, if self.coverage == Coverage::Complete { Known::Absent } else { Known::Nothing });
            }
            if self.entries.get(&path).is_some_and(|entry| !matches!(entry.known, Known::Present(_))) {
                self.read_again(&path);
            }
            if self.reaches(&path, 1) {
                self.unlisted.insert(path);
            }
        }
        if self.unlisted.is_empty() && self.coverage == Coverage::Listing {
            self.coverage = Coverage::Complete;
        }
    }

    /// Records the result of a read. Returns an event if it contradicts what was known.
    pub(super) fn on_node(&mut self, path: &str, stamp: u64, node: Option<&Node>, is_rejoining: bool) -> Option<Event> {
        let entry = self.entries.get(path).filter(|entry| entry.stamp == stamp)?;
        self.unread.remove(path);
        let missed = match (&entry.known, node) {
            (known, None) if is_rejoining && known.is_ephemeral() => return None,
            (Known::Nothing, _) | (Known::Absent, None) | (Known::Exists, Some(_)) => None,
            (Known::Absent, Some(_)) => Some(Event::Created { path: path.into() }),
            (Known::Exists | Known::Present(_), None) => Some(Event::Deleted { path: path.into() }),
            (Known::Present(old), Some(new)) => {
                (self.remember.changes && old.value != new.value).then(|| Event::Modified { path: path.into() })
            }
        };
        match node {
            Some(node) if !self.remember.changes && node.value.is_empty() => self.set(path, Known::Exists),
            // The value may be a slice of a large buffer.
            Some(node) => self.set(path, Known::Present(Node { value: Bytes::copy_from_slice(&node.value), ..*node })),
            None if self.remember.absence && (self.coverage == Coverage::Partial || !self.reaches(path, 0)) => {
                self.set(path, Known::Absent)
            }
            None => self.remove(path),
        }
        missed
    }

    /// Checks which of the ephemeral nodes have not come back.
    pub(super) fn end_rejoining(&mut self) {
        let ephemerals = self.entries.iter().filter(|(_, entry)| entry.known.is_ephemeral());
        self.unread.extend(ephemerals.map(|(path, _)| path.clone()));
    }

    pub(super) fn evict_last(&mut self) {
        if let Some(path) = self.entries.last_key_value().map(|(path, _)| path.clone()) {
            self.evict(&path);
        }
    }

    fn evict(&mut self, path: &str) {
        self.give_up(path);
        if self.remember.all {
            self.relists_after.get_or_insert(self.entries.len() / 2);
        }
    }

    fn count_deletion(&mut self) {
        match &mut self.relists_after {
            None => {}
            Some(left @ 1..) => *left -= 1,
            Some(0) => {
                self.relists_after = None;
                self.coverage = Coverage::Listing;
                self.unlisted = [self.root.clone()].into();
                let gone =
                    self.entries.iter().filter(|(_, entry)| matches!(entry.known, Known::Absent | Known::Nothing));
                Vec::from_iter(gone.map(|(path, _)| path.clone())).iter().for_each(|path| self.remove(path));
            }
        }
    }

    /// Stops following a node.
    pub(super) fn give_up(&mut self, path: &str) {
        self.remove(path);
        self.unlisted.remove(path);
        self.coverage = Coverage::Partial;
    }

    /// Whether every node has an entry on the level that is `deeper` levels below `path`.
    fn has_all(&self, path: &str, deeper: usize) -> bool {
        self.coverage == Coverage::Complete && self.reaches(path, deeper)
    }

    fn reaches(&self, path: &str, deeper: usize) -> bool {
        path.matches('/').count() + deeper <= self.root.matches('/').count().saturating_add(self.remember.levels)
    }

    fn below(&self, parent: &str) -> impl Iterator<Item = (&str, &Known)> {
        let (all, skip) = (self.entries.range(range_below(parent)), parent.len() + 1);
        all.map(move |(path, entry)| (&path[skip..], &entry.known)).filter(|(name, _)| !name.contains('/'))
    }

    fn read_again(&mut self, path: &str) {
        if let Some(entry) = self.entries.get_mut(path) {
            self.last_stamp += 1;
            entry.stamp = self.last_stamp;
            self.unread.insert(path.to_owned());
        }
    }

    fn set(&mut self, path: &str, known: Known) {
        self.remove(path);
        self.bytes += known.bytes(path);
        self.last_stamp += 1;
        self.entries.insert(path.to_owned(), Entry { known, stamp: self.last_stamp, is_outdated: false });
        if self.bytes > self.max_bytes && self.coverage == Coverage::Listing {
            // Reading the rest in advance would only displace what has been read.
            self.unread.clone().iter().for_each(|unread| self.evict(unread));
        }
        while self.bytes > self.max_bytes {
            // The neighbour with the more similar path goes, so that a flood of names displaces mostly its own kind.
            let likeness = |other: &&String| other.bytes().zip(path.bytes()).take_while(|(a, b)| a == b).count();
            let before = self.entries.range(..path.to_owned()).next_back();
            let neighbours = before.into_iter().chain(self.entries.range(path.to_owned()..).nth(1));
            let evicted = neighbours.map(|(other, _)| other).max_by_key(likeness).map_or(path, String::as_str);
            let evicted = evicted.to_owned();
            self.evict(&evicted);
        }
    }

    fn remove(&mut self, path: &str) {
        self.bytes -= self.entries.remove(path).map_or(0, |entry| entry.known.bytes(path));
        self.unread.remove(path);
    }
}

/// Returns the range of the paths of a node's descendants.
fn range_below(parent: &str) -> Range<String> {
    format!("{parent}/")..format!("{parent}0")
}

impl Known {
    fn is_ephemeral(&self) -> bool {
        matches!(self, Known::Present(node) if node.stat.ephemeral)
    }

    fn bytes(&self, path: &str) -> usize {
        ENTRY_BYTES + path.len() + if let Known::Present(node) = self { node.value.len() } else { 0 }
    }
}
