//! The nodes that BookKeeper keeps under the ledgers root in the metadata store, other than ledger metadata: their
//! paths, and the content that cluster initialization writes.

use std::fmt;

use crate::{BookieId, LedgerId, ledger_path};

/// The root of everything BookKeeper keeps in the metadata store, unless a bookie is configured for another.
pub const LEDGERS_ROOT: &str = "/ledgers";
/// Records which ledger manager laid out the tree. A bookie configured for another one must refuse to start.
pub const LAYOUT_PATH: &str = "/ledgers/LAYOUT";
/// Holds the cluster's UUID in 36 ASCII characters. A bookie of another cluster must not delete any ledger.
pub const INSTANCE_ID_PATH: &str = "/ledgers/INSTANCEID";
/// The parent of the nodes of writable bookies.
pub const AVAILABLE_PATH: &str = "/ledgers/available";
/// The parent of the nodes of read-only bookies.
pub const READ_ONLY_PATH: &str = "/ledgers/available/readonly";
/// Prefix of the sequential nodes whose numbers become ledger ids below 2^31.
pub const ID_GENERATOR_PREFIX: &str = "/ledgers/idgen/ID-";
/// The content of [`LAYOUT_PATH`] for the hierarchical manager (short paths below 2^31 - 1, long ones from there on):
/// layout version, class and version of the manager; no line feed at the end.
pub const HIERARCHICAL_LAYOUT: &str = "2\norg.apache.bookkeeper.meta.HierarchicalLedgerManagerFactory:1";

/// The paths under one root, `/ledgers` or another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LedgersRoot(String);

impl LedgersRoot {
    /// Takes the path of a metadata service URI, which must be absolute and not `/` itself. A trailing `/` is ignored.
    /// Returns `None` for an invalid path.
    pub fn new(path: &str) -> Option<Self> {
        let path = path.trim_end_matches('/');
        let parts = path.strip_prefix('/')?;
        (!parts.split('/').any(str::is_empty)).then(|| Self(path.to_owned()))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// See [`LAYOUT_PATH`].
    pub fn layout(&self) -> String {
        format!("{self}/LAYOUT")
    }

    /// See [`INSTANCE_ID_PATH`].
    pub fn instance_id(&self) -> String {
        format!("{self}/INSTANCEID")
    }

    /// The parent of the cookies of all bookies.
    pub fn cookies(&self) -> String {
        format!("{self}/cookies")
    }

    /// The node with a ledger id, in decimal, that was allocated when a bookie last found that it had lost entries.
    /// Earlier ledgers may have been longer than their bookies know. This is a Hulse extension.
    pub fn lost_before(&self) -> String {
        format!("{self}/underreplication/hulse-lost-before")
    }

    /// Like [`Self::lost_before`], for the last start of a bookie after a crash. Nothing shows that entries are lost, but
    /// its disks may be a copy from just before the crash. This is a Hulse extension.
    pub fn crashed_before(&self) -> String {
        format!("{self}/underreplication/hulse-crashed-before-1")
    }

    /// The node that holds a bookie's [`Cookie`](crate::Cookie).
    pub fn cookie(&self, bookie: &BookieId) -> String {
        format!("{self}/cookies/{bookie}")
    }

    /// The parent of the nodes of writable bookies, and of [`LedgersRoot::READ_ONLY`], which is not a bookie.
    pub fn available(&self) -> String {
        format!("{self}/available")
    }

    /// The child of [`LedgersRoot::available`] that is not a bookie.
    pub const READ_ONLY: &str = "readonly";

    /// See [`READ_ONLY_PATH`].
    pub fn read_only(&self) -> String {
        format!("{self}/available/{}", Self::READ_ONLY)
    }

    /// The node under which a bookie is registered while it is writable.
    pub fn writable_bookie(&self, bookie: &BookieId) -> String {
        format!("{self}/available/{bookie}")
    }

    /// The node under which a bookie is registered while it is read-only.
    pub fn read_only_bookie(&self, bookie: &BookieId) -> String {
        format!("{}/{bookie}", self.read_only())
    }

    /// See [`crate::ledger_path::ledger_path`], below this root.
    pub fn ledger(&self, ledger: LedgerId) -> String {
        format!("{self}{}", ledger_path::below_root(ledger))
    }

    /// See [`ledger_path::possible_below_root`].
    pub fn possible_paths(&self, ledger: LedgerId) -> impl Iterator<Item = String> {
        ledger_path::possible_below_root(ledger).map(move |path| format!("{self}{path}"))
    }
}

impl Default for LedgersRoot {
    fn default() -> Self {
        Self(LEDGERS_ROOT.to_owned())
    }
}

impl fmt::Display for LedgersRoot {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// BookKeeper's ledger manager type, which determines the paths of ledger metadata under the root.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LedgerManager {
    /// All ledgers are directly below the root.
    Flat,
    /// The short form below 2^31 - 1, the long form from there on.
    Hierarchical,
    /// The short form only.
    LegacyHierarchical,
    /// The long form only.
    LongHierarchical,
}

impl LedgerManager {
    const ALL: [LedgerManager; 4] = [
        LedgerManager::Flat,
        LedgerManager::Hierarchical,
        LedgerManager::LegacyHierarchical,
        LedgerManager::LongHierarchical,
    ];

    /// The name in metadata service URIs, and in layouts of format 1.
    pub fn name(self) -> &'static str {
        match self {
            LedgerManager::Flat => "flat",
            LedgerManager::Hierarchical => "hierarchical",
            LedgerManager::LegacyHierarchical => "legacyhierarchical",
            LedgerManager::LongHierarchical => "longhierarchical",
        }
    }

    /// The inverse of [`LedgerManager::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|manager| manager.name() == name)
    }

    /// The BookKeeper class that layouts of format 2 name.
    pub fn factory_class(self) -> &'static str {
        match self {
            LedgerManager::Flat => "org.apache.bookkeeper.meta.FlatLedgerManagerFactory",
            LedgerManager::Hierarchical => "org.apache.bookkeeper.meta.HierarchicalLedgerManagerFactory",
            LedgerManager::LegacyHierarchical => "org.apache.bookkeeper.meta.LegacyHierarchicalLedgerManagerFactory",
            LedgerManager::LongHierarchical => "org.apache.bookkeeper.meta.LongHierarchicalLedgerManagerFactory",
        }
    }

    fn from_factory_class(class: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|manager| manager.factory_class() == class)
    }

    /// What a new cluster's [`LAYOUT_PATH`] holds; no line feed at the end.
    pub fn layout(self) -> String {
        format!("2\n{}:1", self.factory_class())
    }

    /// Reads a layout of format 1 (`1\n<name>`, with or without `:<version>`) or 2 (`2\n<class>:<version>`).
    pub fn of_layout(bytes: &[u8]) -> Result<Self, LayoutError> {
        let text = String::from_utf8_lossy(bytes);
        let mut lines = text.lines();
        let malformed = || LayoutError::Malformed { found: text.chars().take(200).collect() };
        let format = lines.next().and_then(|line| line.trim().parse::<u32>().ok()).ok_or_else(malformed)?;
        let manager = lines.next().ok_or_else(malformed)?.trim();
        let (name, version) = match manager.split_once(':') {
            Some((name, version)) => (name, version.parse::<u32>().map_err(|_| malformed())?),
            None if format == 1 => (manager, 1),
            None => return Err(malformed()),
        };
        let known = match format {
            1 => Self::from_name(name),
            2 => Self::from_factory_class(name),
            found => return Err(LayoutError::UnknownFormat { found }),
        };
        match known {
            Some(known) if version == 1 => Ok(known),
            _ => Err(LayoutError::UnknownManager { name: name.to_owned(), version }),
        }
    }
}

/// Why a layout cannot be parsed. A process that does not understand the layout must not touch the ledgers.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum LayoutError {
    #[error("invalid ledger layout `{}`: expected the format number, a line feed, and the ledger manager with its version", found.escape_debug())]
    Malformed { found: String },
    #[error("the layout has format {found}: expected 1 or 2")]
    UnknownFormat { found: u32 },
    #[error("ledger manager `{name}` of version {version} is not known")]
    UnknownManager { name: String, version: u32 },
}
