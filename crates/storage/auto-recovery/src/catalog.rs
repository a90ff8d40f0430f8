//! What the cluster says about its ledgers and bookies.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;

use bookkeeper_proto::ledger_metadata::LedgerMetadataError;
use bookkeeper_proto::{Accepted, BookieId, LedgerId, LedgerMetadata, LedgerTreeWalk, LedgersRoot, UnexpectedNode};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use ledger::placement::{RACKS_PATH, RackMap};
use metadata::{Expected, MetadataError, MetadataStore};

use crate::fragments::Presence;

/// Reads of metadata that are under way at once while all ledgers are looked at.
const READS_AT_ONCE: usize = 16;

/// The ledgers and bookies of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct Catalog {
    pub store: Arc<dyn MetadataStore>,
    pub root: LedgersRoot,
}

/// Why the cluster did not tell.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CatalogError {
    #[error("cannot {doing} `{path}`")]
    Metadata { doing: &'static str, path: String, source: MetadataError },
    #[error("cannot understand `{path}`")]
    BadMetadata { path: String, source: LedgerMetadataError },
    #[error(transparent)]
    Unexpected(#[from] UnexpectedNode),
    #[error("`{root}` does not exist: this metadata store holds no cluster")]
    NotInitialized { root: String },
}

/// A ledger's metadata, with what is needed to replace them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Found {
    pub path: String,
    pub metadata: LedgerMetadata,
    pub version: i64,
}

/// The bookies that run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Registered {
    pub writable: BTreeSet<BookieId>,
    pub read_only: BTreeSet<BookieId>,
}

impl Registered {
    pub fn presence(&self, bookie: &BookieId) -> Presence {
        if self.writable.contains(bookie) {
            Presence::Writable
        } else if self.read_only.contains(bookie) {
            Presence::ReadOnly
        } else {
            Presence::Gone
        }
    }

    pub fn all(&self) -> BTreeSet<BookieId> {
        self.writable.union(&self.read_only).cloned().collect()
    }
}

/// Which ledgers each bookie stands in.
pub type BookieIndex = BTreeMap<BookieId, Vec<LedgerId>>;

impl Catalog {
    /// All ledgers, ascending.
    ///
    /// # Errors
    /// Whatever keeps the list from being complete.
    pub async fn ledgers(&self) -> Result<Vec<LedgerId>, CatalogError> {
        let root = self.root.as_str();
        if !self.store.exists(root).await.map_err(failed("list", root))? {
            return Err(CatalogError::NotInitialized { root: root.to_owned() });
        }
        let mut walk = LedgerTreeWalk::new(root, Accepted::PossiblePaths);
        while let Some(directory) = walk.next_directory() {
            let children = self.store.children(directory).await.map_err(failed("list", directory))?;
            walk.listed(&children)?;
        }
        Ok(walk.into_ledgers())
    }

    /// The ledger, wherever the cluster's layout has it; `None`: it was deleted.
    pub async fn find(&self, ledger: LedgerId) -> Result<Option<Found>, CatalogError> {
        for path in self.root.possible_paths(ledger) {
            let Some(node) = self.store.get(&path).await.map_err(failed("read", &path))? else { continue };
            return match LedgerMetadata::decode(&node.value) {
                Ok(metadata) => Ok(Some(Found { path, metadata, version: node.stat.version })),
                Err(source) => Err(CatalogError::BadMetadata { path, source }),
            };
        }
        Ok(None)
    }

    /// Replaces metadata if they are still what was found; `false`: they are not, or it is not known, so read them again.
    pub async fn replace(&self, found: &Found, metadata: &LedgerMetadata) -> Result<bool, CatalogError> {
        match self.store.put(&found.path, metadata.encode(), Expected::Version(found.version)).await {
            Ok(_) => Ok(true),
            Err(error) if error.is_bad_version() || error.is_not_found() || error.is_outcome_unknown() => Ok(false),
            Err(error) => Err(failed("replace", &found.path)(error)),
        }
    }

    /// The bookies that run.
    ///
    /// A bookie that changes from one list to the other stands in both for a moment. It is read as "there" whichever way it goes:
    /// the list of the writable ones is read before and after the other one.
    pub async fn registered(&self) -> Result<Registered, CatalogError> {
        let list = async |path: String| {
            let names = self.store.children(&path).await.map_err(failed("list", &path))?;
            let names = names.into_iter().filter(|name| name != LedgersRoot::READ_ONLY);
            Ok::<_, CatalogError>(names.map(BookieId).collect::<BTreeSet<_>>())
        };
        let before = list(self.root.available()).await?;
        let read_only = list(self.root.read_only()).await?;
        let mut writable = list(self.root.available()).await?;
        writable.extend(before);
        Ok(Registered { writable, read_only })
    }

    /// Where operators say that bookies stand. What cannot be understood counts as not said: copies in one rack are better than
    /// no copies.
    pub async fn racks(&self) -> Result<RackMap, CatalogError> {
        let node = self.store.get(RACKS_PATH).await.map_err(failed("read", RACKS_PATH))?;
        let parsed = RackMap::parse(&node.map(|node| node.value).unwrap_or_default());
        Ok(parsed.unwrap_or_else(|error| {
            tracing::warn!(%error, "racks of bookies cannot be understood: replicas may come to stand in one");
            RackMap::default()
        }))
    }

    /// All ledgers with their metadata, ascending. Those whose metadata cannot be understood are left out, and a warning says so:
    /// nothing can be concluded about them.
    ///
    /// # Errors
    /// Whatever keeps them from being complete.
    pub async fn all(
        &self,
    ) -> Result<impl Stream<Item = Result<(LedgerId, LedgerMetadata), CatalogError>> + Send, CatalogError> {
        let read = move |ledger: LedgerId| async move {
            match self.find(ledger).await {
                Ok(found) => Ok(found.map(|found| (ledger, found.metadata))),
                Err(error @ CatalogError::BadMetadata { .. }) => {
                    tracing::warn!(%ledger, %error, "a ledger is left out: its replicas are not looked after");
                    Ok(None)
                }
                Err(error) => Err(error),
            }
        };
        let found = stream::iter(self.ledgers().await?).map(read).buffered(READS_AT_ONCE);
        Ok(found.try_filter_map(|found| ready(Ok(found))))
    }

    /// Which ledgers each bookie stands in, over all ledgers but those that [`Catalog::all`] leaves out.
    ///
    /// # Errors
    /// Whatever keeps the index from being complete.
    pub async fn index(&self) -> Result<BookieIndex, CatalogError> {
        let mut ledgers = pin!(self.all().await?);
        let mut index = BookieIndex::new();
        while let Some((ledger, metadata)) = ledgers.try_next().await? {
            let bookies: BTreeSet<BookieId> =
                metadata.segments.into_iter().flat_map(|segment| segment.bookies).collect();
            for bookie in bookies {
                index.entry(bookie).or_default().push(ledger);
            }
        }
        Ok(index)
    }
}

fn failed(doing: &'static str, path: &str) -> impl FnOnce(MetadataError) -> CatalogError {
    move |source| CatalogError::Metadata { doing, path: path.to_owned(), source }
}
