//! Finds all ledgers under the ledgers root in the metadata store: decides which nodes to list, and interprets their
//! children. `ledger_path` describes the short and the long form of their paths.

use crate::LedgerId;
use crate::ledger_path::{self, RootChild};

/// A walk over the tree of ledgers. The caller lists the children of each node.
///
/// The walk looks for both short and long paths, whatever the cluster's layout says, because a cluster may hold both.
/// Any other node is an error: a listing that skipped what it does not understand would make ledgers look deleted.
#[derive(Debug)]
pub struct LedgerTreeWalk {
    root: String,
    accepted: AcceptedPaths,
    /// Directories still to be listed, and how many levels of directories lie between them and the leaves.
    pending: Vec<(String, Depth)>,
    ledgers: Vec<LedgerId>,
}

/// Which ledger paths the walk accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AcceptedPaths {
    /// Only paths in the form that matches the id, which is where a client of the hierarchical layout looks.
    UsualPaths,
    /// Also short ids in the long form.
    PossiblePaths,
}

/// The position of a node in the tree.
#[derive(Clone, Copy, Debug)]
enum Depth {
    Root,
    /// A directory with this many levels of directories between it and the ledgers.
    Directories(usize),
}

/// An unknown node where only directories and ledgers of known layouts should be.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("unexpected node `{path}` in the ledger metadata tree: refusing to treat the list of ledgers as complete")]
pub struct UnexpectedNode {
    pub path: String,
}

impl LedgerTreeWalk {
    /// Starts a walk at `root`, which must not have a trailing slash.
    pub fn new(root: &str, accepted: AcceptedPaths) -> Self {
        Self { root: root.to_owned(), accepted, pending: vec![(root.to_owned(), Depth::Root)], ledgers: Vec::new() }
    }

    /// The next node whose children must be listed, or `None` when the walk is complete.
    pub fn next_directory(&self) -> Option<&str> {
        self.pending.last().map(|(path, _)| path.as_str())
    }

    /// Takes the children of [`LedgerTreeWalk::next_directory`]. A directory without children is not an error, because
    /// directories vanish with their last ledger during the walk.
    pub fn listed(&mut self, children: &[String]) -> Result<(), UnexpectedNode> {
        let (directory, below) =
            self.pending.pop().expect("`listed` is called only after `next_directory` returned a path");
        for name in children {
            let path = format!("{directory}/{name}");
            match below {
                Depth::Root => match RootChild::of(name) {
                    // A ledger of the flat layout, which Hulse would never find.
                    RootChild::Special if is_leaf(name) => return Err(UnexpectedNode { path }),
                    RootChild::Special => {}
                    kind @ (RootChild::Short | RootChild::Long) => {
                        self.pending.push((path, Depth::Directories(kind.directories_below())))
                    }
                },
                Depth::Directories(0) => match self.parse(&path) {
                    Some(ledger) => self.ledgers.push(ledger),
                    None => return Err(UnexpectedNode { path }),
                },
                Depth::Directories(_) if !is_directory(name) => return Err(UnexpectedNode { path }),
                Depth::Directories(levels) => self.pending.push((path, Depth::Directories(levels - 1))),
            }
        }
        Ok(())
    }

    fn parse(&self, path: &str) -> Option<LedgerId> {
        let below_root = &path[self.root.len()..];
        let ledger = ledger_path::parse_below_root(below_root)?;
        (self.accepted == AcceptedPaths::PossiblePaths || ledger_path::below_root(ledger) == below_root)
            .then_some(ledger)
    }

    /// All ledgers that were found, ascending, each once. Complete when there is no next directory.
    pub fn into_ledgers(mut self) -> Vec<LedgerId> {
        self.ledgers.sort_unstable();
        self.ledgers.dedup();
        self.ledgers
    }
}

fn is_directory(name: &str) -> bool {
    name.len() == 4 && name.bytes().all(|digit| digit.is_ascii_digit())
}

fn is_leaf(name: &str) -> bool {
    name.strip_prefix('L')
        .is_some_and(|digits| !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit()))
}
