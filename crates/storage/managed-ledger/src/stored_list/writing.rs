//! One compare-and-set of a list of ledgers. The store's size limit is not known in advance: the list is paged when the
//! store refuses it, and its pages shrink until the store accepts them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use ledger::ErrorChain;
use metadata::{Expected, MetadataError, MetadataStore, Stat};

use super::format::{Head, PageId, digest, split};
use super::pacing::{in_parts, pace};
use super::tree::{Change, Pages, as_damage, damage};
use super::{PAGES_ROOT, path_of};
use crate::config::ListConfig;
use crate::formats::{FormatError, MAX_UNCOMPRESSED_BYTES, THINNED_MAGIC, uncompressed};
use crate::task;

const MAX_PAGE_BYTES: u32 = 32 << 10;

/// A page of this size still holds several references.
const MIN_PAGE_BYTES: u32 = 128;

/// A write of a managed ledger's node. It may be repeated after any error, and then writes the same values.
#[derive(Clone, Debug)]
pub(crate) struct ListPut {
    pub name: Arc<str>,
    pub expected: Expected,
    /// The head in the node that is replaced, if the list is paged.
    pub head: Option<Arc<Head>>,
    pub content: Content,
    pub config: ListConfig,
    /// Whether the list has a thinned ledger after this write.
    pub has_thinned: bool,
}

/// What a [`ListPut`] stores. Each `value` is an encoded `ManagedLedgerInfo`.
#[derive(Clone, Debug)]
pub(crate) enum Content {
    /// All ledgers. `before` has the value and the pages of the stored list, so that unchanged pages can stay.
    Whole { value: Bytes, before: Option<(Bytes, BTreeSet<PageId>)> },
    /// Only the new and changed ledgers of a paged list.
    Changes { value: Bytes, removed: Vec<i64> },
}

/// The node after a [`ListPut`].
#[derive(Debug)]
pub(crate) struct Written {
    pub stat: Stat,
    pub head: Option<Arc<Head>>,
}

impl ListPut {
    pub(crate) async fn run(&self, store: &dyn MetadataStore) -> Result<Written, MetadataError> {
        if self.head.is_none()
            && let Some(written) = self.put_one_node(store).await?
        {
            return Ok(written);
        }
        // This future is boxed, so that it does not enlarge every task.
        Box::pin(self.run_with_pages(store)).await
    }

    fn marked(&self, node: Bytes) -> Bytes {
        if self.has_thinned { [THINNED_MAGIC, &node].concat().into() } else { node }
    }

    /// Writes Pulsar's form, or returns `None` if that does not fit.
    async fn put_one_node(&self, store: &dyn MetadataStore) -> Result<Option<Written>, MetadataError> {
        let node = match &self.content {
            Content::Whole { value, .. } if value.len() <= MAX_UNCOMPRESSED_BYTES => {
                self.marked(self.config.compression.apply(value.clone()))
            }
            Content::Whole { .. } | Content::Changes { .. } => return Ok(None),
        };
        // A list that is paged will probably be refused again, which on ZooKeeper may leave the outcome unknown.
        if self.config.max_node_bytes.is_some_and(|max_bytes| node.len() > max_bytes as usize)
            || self.head.is_some() && matches!(check_room(store, node.len()).await, Err(MetadataError::TooLarge { .. }))
        {
            return Ok(None);
        }
        match task::put(store, &path_of(&self.name), node, self.expected).await {
            Err(MetadataError::TooLarge { .. }) => Ok(None),
            put => Ok(Some(Written { stat: put?, head: None })),
        }
    }

    async fn run_with_pages(&self, store: &dyn MetadataStore) -> Result<Written, MetadataError> {
        let mut pages = Pages::new(store, &self.name);
        let mut unused = BTreeSet::new();
        if matches!(self.content, Content::Whole { .. }) {
            // A crash or a former owner may have left pages. If the node is unchanged after the listing, every writer
            // of a listed page expects this version or an older one, and has lost once this write succeeds.
            let listed = pages.list().await?;
            if self.is_current(store).await? {
                unused = listed;
            }
        }
        let in_one_node = if self.head.is_some() { self.put_one_node(store).await? } else { None };
        let written = match in_one_node {
            Some(written) => written,
            None => self.put_paged(store, &mut pages, &mut unused).await?,
        };
        let mut deleted = pages.delete(unused).await;
        if written.head.is_none() {
            deleted = deleted.and(pages.delete_directory().await);
            tracing::info!(managed_ledger = %self.name, "the ledger list is in Pulsar's form again");
        } else if self.head.is_none() {
            tracing::info!(managed_ledger = %self.name, "the ledger list has outgrown one metadata node and is now paged; Java brokers cannot load this topic");
        }
        if let Err(error) = deleted {
            tracing::debug!(managed_ledger = %self.name, %error, "unused pages of the ledger list remain for now");
        }
        Ok(written)
    }

    /// Writes pages and their head. On success, `unused` has only pages that the new head does not lead to.
    async fn put_paged(
        &self,
        store: &dyn MetadataStore,
        pages: &mut Pages<'_>,
        unused: &mut BTreeSet<PageId>,
    ) -> Result<Written, MetadataError> {
        let path = path_of(&self.name);
        let undecodable = |error| damage(format!("cannot decode the list for `{path}`: {}", ErrorChain(&error)));
        let (mut base, changes) = self.plan().await.map_err(undecodable)?;
        if let Content::Whole { before: Some((_, in_use)), .. } = &self.content {
            unused.retain(|id| !in_use.contains(id));
        }
        let version = self.expected.version().unwrap_or(-1);
        let salt = digest(&base.to_node()) as u64 ^ version as u64;
        loop {
            let mut head = base.clone();
            let rewrite = match pages.change(&mut head, &changes, salt).await {
                // Another owner has replaced the page.
                Err(error) if error.is_not_found() && !self.is_current(store).await? => return Err(error),
                changed => changed.map_err(as_damage)?,
            };
            let node = self.marked(head.to_node());
            let put = async {
                pages.create(&rewrite.created).await?;
                task::put(store, &path, node.clone(), self.expected).await
            };
            match put.await {
                Ok(stat) => {
                    unused.extend(rewrite.replaced);
                    unused.retain(|id| !rewrite.created.contains_key(id));
                    // The items of `head` are slices that would keep the whole list in memory.
                    return Ok(Written { stat, head: Head::of_node(&node).map_err(undecodable)?.map(Arc::new) });
                }
                Err(MetadataError::TooLarge { .. }) if base.page_bytes / 2 >= MIN_PAGE_BYTES => {
                    base.page_bytes /= 2;
                    unused.extend(rewrite.created.into_keys());
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Returns the head to start from, and the changes of its ledgers.
    async fn plan(&self) -> Result<(Head, Vec<Change>), FormatError> {
        let (Content::Whole { value, .. } | Content::Changes { value, .. }) = &self.content;
        let (mut ledgers, rest) = split_paced(&uncompressed(value)?.into_owned().into()).await?;
        let new = || Head { page_bytes: MAX_PAGE_BYTES, refused_ledgers: u64::MAX, ..Head::default() };
        let mut head = Head { rest, ..self.head.as_deref().cloned().unwrap_or_else(new) };
        head.page_bytes = head.page_bytes.min(self.config.max_node_bytes.unwrap_or(u32::MAX)).max(MIN_PAGE_BYTES);
        if matches!(self.content, Content::Whole { .. }) {
            head.refused_ledgers = head.refused_ledgers.min(ledgers.len() as u64).max(1);
        }
        let removed = match &self.content {
            Content::Changes { removed, .. } => {
                assert!(self.head.is_some(), "changes of `{}` would replace its whole list", self.name);
                removed.clone()
            }
            Content::Whole { before: Some((before, _)), .. } if self.head.is_some() => {
                let (mut before, _) = split_paced(before).await?;
                for (index, (ledger, info)) in std::mem::take(&mut ledgers).into_iter().enumerate() {
                    if before.remove(&ledger).as_ref() != Some(&info) {
                        ledgers.insert(ledger, info);
                    }
                    pace(index).await;
                }
                before.into_keys().collect()
            }
            Content::Whole { .. } => {
                (head.height, head.root, head.newest) = (0, Vec::new(), Vec::new());
                Vec::new()
            }
        };
        let mut changes: BTreeMap<_, _> = ledgers.into_iter().map(|(ledger, info)| (ledger, Some(info))).collect();
        changes.extend(removed.into_iter().map(|ledger| (ledger, None)));
        Ok((head, changes.into_iter().collect()))
    }

    /// Returns whether the node still has the version that this write expects.
    async fn is_current(&self, store: &dyn MetadataStore) -> Result<bool, MetadataError> {
        let node = store.get(&path_of(&self.name)).await?;
        Ok(self.expected != Expected::Any && self.expected.holds_for(node.map(|node| node.stat.revision())))
    }
}

/// Works like [`split`], with pauses.
async fn split_paced(info: &Bytes) -> Result<(BTreeMap<i64, Bytes>, Bytes), FormatError> {
    let (mut ledgers, mut rest) = (BTreeMap::new(), Vec::new());
    let add = |part: &[u8]| {
        split(&info.slice_ref(part)).map(|(some, other)| {
            ledgers.extend(some);
            rest.extend_from_slice(&other);
        })
    };
    in_parts(info, add).await?;
    Ok((ledgers, rest.into()))
}

/// Fails with [`MetadataError::TooLarge`] unless the store accepts a value of this size. It changes nothing.
pub(crate) async fn check_room(store: &dyn MetadataStore, bytes: usize) -> Result<(), MetadataError> {
    let (absent, value) = (format!("{PAGES_ROOT}/size-check"), Bytes::from(vec![0; bytes]));
    let mut put = store.put(&absent, value.clone(), Expected::Version(0)).await;
    // ZooKeeper's client learns a low limit from the first request that exceeds it.
    if put.as_ref().is_err_and(MetadataError::is_outcome_unknown) {
        put = store.put(&absent, value, Expected::Version(0)).await;
    }
    match put {
        Err(error) if !error.is_bad_version() && !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
