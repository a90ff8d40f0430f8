//! The state machine that decides what is known of one subtree, and what must be read next.
//!
//! While other processes are *rejoining* after an outage, an ephemeral node that has vanished stays known, because its
//! holder has probably lost only its session.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::{Event, Node};

/// The memory for one subtree. Beyond it, nodes are forgotten.
pub(super) const MAX_BYTES: usize = 8 << 20;

/// The memory of an entry besides its path and its value.
const ENTRY_BYTES: usize = 200;

/// While this many nodes are unread, they are read together. A remote store then needs far fewer requests for them.
pub(super) const BATCHED_READS: usize = 128;

/// What to remember of a subtree.
#[derive(Clone, Copy, Debug)]
pub struct Remember {
    /// Whether all nodes are read in advance. Otherwise only those that were asked for are known.
    pub all: bool,
    /// The number of levels below the root to which `all` applies.
    pub levels: usize,
    /// Whether memory may answer that a node does not exist. Leave it off if callers delete data on that answer.
    pub absence: bool,
    /// Whether changes of values are followed. Otherwise any value that the node has had may be the answer, except an
    /// empty one.
    pub changes: bool,
}

/// A read that brings a subtree up to date.
pub(super) enum Read {
    Children(String),
    /// The number is the entry's stamp, which is returned with the result.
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
}

enum Known {
    Nothing,
    Absent,
    /// The node is among its parent's children, but its value is unknown.
    Exists,
    Present(Node),
}

impl Subtree {
    pub(super) fn new(root: &str, remember: Remember) -> Subtree {
        Subtree {
            root: root.to_owned(),
            remember,
            entries: BTreeMap::new(),
            unread: BTreeSet::new(),
            unlisted: remember.all.then(|| root.to_owned()).into_iter().collect(),
            coverage: if remember.all { Coverage::Listing } else { Coverage::Partial },
            bytes: 0,
            last_stamp: 0,
        }
    }

    pub(super) fn contains(&self, path: &str) -> bool {
        path.strip_prefix(&self.root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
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
            0 => return self.unlisted.first().map(|path| vec![Read::Children(path.clone())]),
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
            .filter(|entry| matches!(entry.known, Known::Nothing | Known::Exists))
            .map(|entry| entry.stamp)
    }

    pub(super) fn on_event(&mut self, event: &Event, is_rejoining: bool) {
        match event {
            Event::ChildrenChanged { .. } => {}
            Event::Modified { path } if !self.remember.changes => {
                if self.entries.get(&**path).is_some_and(|entry| !matches!(entry.known, Known::Present(_))) {
                    self.read_again(path);
                }
            }
            Event::Created { path } | Event::Modified { path } | Event::Deleted { path } => {
                match self.entries.get(&**path) {
                    Some(entry) if is_rejoining && entry.known.is_ephemeral() => self.read_again(path),
                    None if self.coverage == Coverage::Partial || !self.reaches(path, 0) => {}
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
                Vec::from_iter(self.entries.keys().cloned()).iter().for_each(|path| self.read_again(path));
                self.unlisted.extend((self.coverage != Coverage::Partial).then(|| self.root.clone()));
            }
        }
    }

    pub(super) fn on_children(&mut self, parent: &str, names: &[String]) {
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
            None if self.remember.absence && !self.has_all(path, 0) => self.set(path, Known::Absent),
            None => self.remove(path),
        }
        missed
    }

    /// Checks which of the ephemeral nodes have not come back.
    pub(super) fn end_rejoining(&mut self) {
        let ephemerals = self.entries.iter().filter(|(_, entry)| entry.known.is_ephemeral());
        self.unread.extend(ephemerals.map(|(path, _)| path.clone()));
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
        let (all, skip) = (self.entries.range(format!("{parent}/")..format!("{parent}0")), parent.len() + 1);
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
        self.entries.insert(path.to_owned(), Entry { known, stamp: self.last_stamp });
        if self.bytes > MAX_BYTES && self.coverage == Coverage::Listing {
            // Reading the rest in advance would only displace what has been read.
            self.unread.clone().iter().for_each(|unread| self.give_up(unread));
        }
        while self.bytes > MAX_BYTES {
            // The neighbour with the more similar path goes, so that a flood of names displaces mostly its own kind.
            let likeness = |other: &&String| other.bytes().zip(path.bytes()).take_while(|(a, b)| a == b).count();
            let before = self.entries.range(..path.to_owned()).next_back();
            let neighbours = before.into_iter().chain(self.entries.range(path.to_owned()..).nth(1));
            let evicted = neighbours.map(|(other, _)| other).max_by_key(likeness).map_or(path, String::as_str);
            let evicted = evicted.to_owned();
            self.give_up(&evicted);
        }
    }

    fn remove(&mut self, path: &str) {
        self.bytes -= self.entries.remove(path).map_or(0, |entry| entry.known.bytes(path));
        self.unread.remove(path);
    }
}

impl Known {
    fn is_ephemeral(&self) -> bool {
        matches!(self, Known::Present(node) if node.stat.ephemeral)
    }

    fn bytes(&self, path: &str) -> usize {
        ENTRY_BYTES + path.len() + if let Known::Present(node) = self { node.value.len() } else { 0 }
    }
}
