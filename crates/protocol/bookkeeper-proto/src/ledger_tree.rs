//! How all ledgers under a root are found: which nodes to list, and what their children are.

use crate::LedgerId;
use crate::ledger_path::{self, RootChild};

/// A walk over the tree of ledgers, for whoever can list the children of a node.
///
/// It looks for short and long paths alike, whatever the cluster's layout says: a cluster may hold both. Anything that is
/// neither is an error, because a listing that leaves out what it does not understand would make ledgers look deleted.
#[derive(Debug)]
pub struct LedgerTreeWalk {
    root: String,
    accepted: Accepted,
    /// Directories still to be listed, and how many levels of directories lie between them and the leaves.
    waiting: Vec<(String, Below)>,
    ledgers: Vec<LedgerId>,
}

/// Which ledgers are where they should be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Accepted {
    /// Those whose path has the form of their id: what a client of the hierarchical layout finds again.
    UsualPaths,
    /// Short ids in the long form, too.
    PossiblePaths,
}

#[derive(Clone, Copy, Debug)]
enum Below {
    Root,
    Directories(usize),
}

/// A node where only directories and ledgers of known layouts should be.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("`{path}` is not the name of a ledger's node: refusing to take the listing for complete")]
pub struct UnexpectedNode {
    pub path: String,
}

impl LedgerTreeWalk {
    /// `root`: without a slash at its end.
    pub fn new(root: &str, accepted: Accepted) -> Self {
        Self { root: root.to_owned(), accepted, waiting: vec![(root.to_owned(), Below::Root)], ledgers: Vec::new() }
    }

    /// The next node whose children are wanted; `None` at the end.
    pub fn next_directory(&self) -> Option<&str> {
        self.waiting.last().map(|(path, _)| path.as_str())
    }

    /// The children of [`LedgerTreeWalk::next_directory`]. Directories vanish with their last ledger while one walks, so a
    /// directory without children is no error.
    pub fn listed(&mut self, children: &[String]) -> Result<(), UnexpectedNode> {
        let (directory, below) = self.waiting.pop().expect("called for a directory that was asked for");
        for name in children {
            let path = format!("{directory}/{name}");
            match below {
                Below::Root => match RootChild::of(name) {
                    // A ledger of the flat layout: nobody here would ever find it.
                    RootChild::Special if is_leaf(name) => return Err(UnexpectedNode { path }),
                    RootChild::Special => {}
                    kind @ (RootChild::Short | RootChild::Long) => {
                        self.waiting.push((path, Below::Directories(kind.directories_below())))
                    }
                },
                Below::Directories(0) => match self.parse(&path) {
                    Some(ledger) => self.ledgers.push(ledger),
                    None => return Err(UnexpectedNode { path }),
                },
                Below::Directories(_) if !is_directory(name) => return Err(UnexpectedNode { path }),
                Below::Directories(levels) => self.waiting.push((path, Below::Directories(levels - 1))),
            }
        }
        Ok(())
    }

    fn parse(&self, path: &str) -> Option<LedgerId> {
        let below_root = &path[self.root.len()..];
        let ledger = ledger_path::parse_below_root(below_root)?;
        (self.accepted == Accepted::PossiblePaths || ledger_path::below_root(ledger) == below_root).then_some(ledger)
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
