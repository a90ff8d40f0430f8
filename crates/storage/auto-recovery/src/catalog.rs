//! Reads and updates a cluster's ledger metadata and bookie registrations.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;

use bookkeeper_proto::ledger_metadata::LedgerMetadataError;
use bookkeeper_proto::{
    AcceptedPaths, BookieId, LedgerId, LedgerMetadata, LedgerState, LedgerTreeWalk, LedgersRoot, UnexpectedNode,
};
use bytes::Bytes;
use cluster_version::Feature;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use ledger::placement::{RACKS_PATH, RackMap};
use metadata::{Expected, MetadataError, MetadataStore};

use crate::fragments::Presence;

/// Number of ledgers that a scan works on at a time if it also asks their bookies.
pub(crate) const CONCURRENT_READS: usize = 16;

/// Number of concurrent reads of metadata alone. A remote store sends the first 16 singly, and only the rest in batches.
pub(crate) const BATCHED_READS: usize = 256;

/// An empty node that is rewritten whenever a ledger loses a replica on purpose.
const NARROWINGS: &str = "/hulse/nodes-1/narrowings";

/// The ledgers and bookies of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct Catalog {
    pub store: Arc<dyn MetadataStore>,
    pub root: LedgersRoot,
}

/// Why the cluster's metadata could not be read or written.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CatalogError {
    #[error("cannot {doing} `{path}`")]
    Metadata { doing: &'static str, path: String, source: MetadataError },
    #[error("cannot parse the ledger metadata at `{path}`")]
    BadMetadata { path: String, source: LedgerMetadataError },
    #[error(transparent)]
    Unexpected(#[from] UnexpectedNode),
    #[error("`{root}` does not exist: this metadata store holds no cluster")]
    NotInitialized { root: String },
}

/// A ledger's metadata with the path and version that a compare-and-set needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VersionedMetadata {
    pub path: String,
    pub metadata: LedgerMetadata,
    pub version: i64,
    unknown: Vec<u8>,
}

/// The registered bookies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Registered {
    pub writable: BTreeSet<BookieId>,
    pub read_only: BTreeSet<BookieId>,
}

impl Registered {
    /// Returns how the bookie is registered. A bookie in both lists counts as writable.
    pub fn presence(&self, bookie: &BookieId) -> Presence {
        if self.writable.contains(bookie) {
            Presence::Writable
        } else if self.read_only.contains(bookie) {
            Presence::ReadOnly
        } else {
            Presence::Gone
        }
    }

    /// Returns the writable and the read-only bookies together.
    pub fn all(&self) -> BTreeSet<BookieId> {
        self.writable.union(&self.read_only).cloned().collect()
    }
}

/// Maps each bookie to the ledgers that use it.
pub type BookieIndex = BTreeMap<BookieId, Vec<LedgerId>>;

/// Finds the ledgers of a bookie that is leaving, again and again. A ledger of other bookies is read only once.
///
/// A ledger that did not name the bookie may have been given to it since; see [`Self::read_again`].
pub struct LedgersOf {
    bookie: BookieId,
    /// The ledgers that did not name the bookie, and were closed or found it not writable.
    unrelated: BTreeSet<LedgerId>,
}

impl LedgersOf {
    pub fn new(bookie: BookieId) -> LedgersOf {
        LedgersOf { bookie, unrelated: BTreeSet::new() }
    }

    /// Makes the next search read these ledgers, whatever the earlier ones have found.
    pub fn read_again(&mut self, ledgers: &[LedgerId]) {
        ledgers.iter().for_each(|ledger| _ = self.unrelated.remove(ledger));
    }

    /// Returns each of the `candidates` that names the bookie, with its [wanted replicas](ledger::wanted_replicas).
    ///
    /// # Errors
    /// Also fails if the metadata of one cannot be parsed, because that ledger may name the bookie.
    pub async fn search(
        &mut self,
        catalog: &Catalog,
        mut candidates: Vec<LedgerId>,
    ) -> Result<Vec<(LedgerId, usize)>, CatalogError> {
        let is_writable = catalog.registered().await?.presence(&self.bookie) == Presence::Writable;
        candidates.retain(|ledger| !self.unrelated.contains(ledger));
        let read = |ledger| async move { Ok::<_, CatalogError>((ledger, catalog.find(ledger).await?)) };
        let mut ledgers = pin!(stream::iter(candidates).map(read).buffered(BATCHED_READS));
        let mut own = Vec::new();
        while let Some((ledger, found)) = ledgers.try_next().await? {
            let Some(VersionedMetadata { metadata, .. }) = found else { continue };
            if metadata.segments.iter().any(|segment| segment.bookies.contains(&self.bookie)) {
                own.push((ledger, ledger::wanted_replicas(&metadata)));
            } else if !is_writable || matches!(metadata.state, LedgerState::Closed { .. }) {
                self.unrelated.insert(ledger);
            }
        }
        Ok(own)
    }
}

impl Catalog {
    /// Lists all ledgers in ascending order.
    ///
    /// # Errors
    /// Any failure that could make the list incomplete.
    pub async fn ledgers(&self) -> Result<Vec<LedgerId>, CatalogError> {
        let root = self.root.as_str();
        if !self.store.exists(root).await.map_err(failed("list", root))? {
            return Err(CatalogError::NotInitialized { root: root.to_owned() });
        }
        let mut walk = LedgerTreeWalk::new(root, AcceptedPaths::PossiblePaths);
        while let Some(directory) = walk.next_directory() {
            let children = self.store.children(directory).await.map_err(failed("list", directory))?;
            walk.listed(&children)?;
        }
        Ok(walk.into_ledgers())
    }

    /// Reads a ledger's metadata from whichever path the cluster's layout uses. Returns `None` if the ledger was
    /// deleted.
    pub async fn find(&self, ledger: LedgerId) -> Result<Option<VersionedMetadata>, CatalogError> {
        for path in self.root.possible_paths(ledger) {
            let Some(node) = self.store.get(&path).await.map_err(failed("read", &path))? else { continue };
            return match LedgerMetadata::decode(&node.value) {
                Ok(metadata) => Ok(Some(VersionedMetadata {
                    path,
                    metadata,
                    version: node.stat.version,
                    unknown: LedgerMetadata::unknown_fields(&node.value),
                })),
                Err(source) => Err(CatalogError::BadMetadata { path, source }),
            };
        }
        Ok(None)
    }

    /// Replaces the metadata by compare-and-set. Returns `false` if it has changed or the outcome is unknown; the
    /// caller must then read it again.
    pub async fn replace(&self, found: &VersionedMetadata, metadata: &LedgerMetadata) -> Result<bool, CatalogError> {
        // The first note is for a process that ends after the change, and the second for one that reads before it.
        let narrows = metadata.write_quorum < found.metadata.write_quorum;
        if narrows {
            self.note_narrowing().await?;
        }
        let value = metadata.encode_with(&found.unknown);
        let written = self.store.put(&found.path, value, Expected::Version(found.version)).await;
        if narrows {
            self.note_narrowing().await?;
        }
        match written {
            Ok(_) => Ok(true),
            Err(error) if error.is_bad_version() || error.is_not_found() || error.is_outcome_unknown() => Ok(false),
            Err(error) => Err(failed("replace", &found.path)(error)),
        }
    }

    async fn note_narrowing(&self) -> Result<(), CatalogError> {
        if self.allows(Feature::CountedNarrowing).await? {
            self.store.put(NARROWINGS, Bytes::new(), Expected::Any).await.map_err(failed("write", NARROWINGS))?;
        }
        Ok(())
    }

    /// Returns a number that changes whenever [`Self::replace`] takes a replica from a ledger. It is `None` while the
    /// commands of an earlier release may do that unnoticed.
    pub(crate) async fn narrowings(&self) -> Result<Option<i64>, CatalogError> {
        if !self.allows(Feature::CountedNarrowing).await? {
            return Ok(None);
        }
        let node = self.store.get(NARROWINGS).await.map_err(failed("read", NARROWINGS))?;
        Ok(Some(node.map_or(0, |node| node.stat.version + 1)))
    }

    /// Whether the stored cluster version allows a feature. One that cannot be parsed allows none.
    pub async fn allows(&self, feature: Feature) -> Result<bool, CatalogError> {
        let node = self.store.get(cluster_version::NODE).await.map_err(failed("read", cluster_version::NODE))?;
        let stored = cluster_version::decode(node.as_ref().map(|node| &node.value[..]));
        Ok(stored.is_ok_and(|version| version.allows(feature)))
    }

    /// Lists the registered bookies.
    ///
    /// A bookie that switches between writable and read-only is briefly in both lists. The writable list is read both
    /// before and after the read-only list, so that such a bookie is seen whichever way it moves.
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

    /// Reads the rack configuration. A malformed one counts as empty, because replicas in one rack are better than no
    /// replicas.
    pub async fn racks(&self) -> Result<RackMap, CatalogError> {
        let node = self.store.get(RACKS_PATH).await.map_err(failed("read", RACKS_PATH))?;
        let parsed = RackMap::parse(&node.map(|node| node.value).unwrap_or_default());
        Ok(parsed.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot parse the rack configuration; new replicas may end up in the same rack");
            RackMap::default()
        }))
    }

    /// Streams all ledgers with their metadata in ascending order. A ledger whose metadata cannot be parsed is skipped
    /// with a warning, because nothing can be concluded about it.
    ///
    /// # Errors
    /// Any failure that could make the result incomplete.
    pub async fn all(
        &self,
    ) -> Result<impl Stream<Item = Result<(LedgerId, LedgerMetadata), CatalogError>> + Send, CatalogError> {
        Ok(self.read_each(self.ledgers().await?, CONCURRENT_READS))
    }

    fn read_each(
        &self,
        ledgers: Vec<LedgerId>,
        concurrency: usize,
    ) -> impl Stream<Item = Result<(LedgerId, LedgerMetadata), CatalogError>> + Send {
        let read = move |ledger: LedgerId| async move {
            match self.find(ledger).await {
                Ok(found) => Ok(found.map(|found| (ledger, found.metadata))),
                Err(error @ CatalogError::BadMetadata { .. }) => {
                    tracing::warn!(%ledger, %error, "skipping a ledger with unreadable metadata; auto-recovery does not protect it");
                    Ok(None)
                }
                Err(error) => Err(error),
            }
        };
        stream::iter(ledgers).map(read).buffered(concurrency).try_filter_map(|found| ready(Ok(found)))
    }

    /// Builds the index from bookies to ledgers, over all ledgers except those that [`Catalog::all`] skips.
    ///
    /// # Errors
    /// Any failure that could make the index incomplete.
    pub async fn index(&self) -> Result<BookieIndex, CatalogError> {
        let mut ledgers = pin!(self.read_each(self.ledgers().await?, BATCHED_READS));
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

pub(crate) fn failed(doing: &'static str, path: &str) -> impl FnOnce(MetadataError) -> CatalogError {
    move |source| CatalogError::Metadata { doing, path: path.to_owned(), source }
}
