//! The copy-on-write B-tree of a paged list. A change rewrites only the pages from its ledgers up to the head.
//!
//! Pages are split but never merged, because nearly all ledgers leave a list at its ends.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use metadata::{Expected, MetadataError, MetadataStore};
use prost::Message;

use super::PAGES_ROOT;
use super::format::{Head, Item, Page, PageId, digest, join};
use super::pacing::pace;
use crate::formats::{CompressionType, NodeCompression, decode_node};
use crate::task;

/// Number of pages that are read, written or deleted concurrently.
const CONCURRENCY: usize = 32;

const COMPRESSION: NodeCompression = NodeCompression { codec: CompressionType::Lz4, threshold_bytes: 0 };

/// The id of a ledger, and its new encoded `LedgerInfo` or `None` to remove it. Changes are sorted by id.
pub(super) type Change = (i64, Option<Bytes>);

/// The pages of one managed ledger in the store.
pub(super) struct Pages<'a> {
    store: &'a dyn MetadataStore,
    directory: String,
    loaded: BTreeMap<PageId, Vec<Item>>,
}

/// The pages that one change of the tree creates and replaces.
#[derive(Default)]
pub(super) struct Rewrite {
    page_bytes: usize,
    salt: u64,
    pub created: BTreeMap<PageId, Bytes>,
    pub replaced: Vec<PageId>,
}

impl<'a> Pages<'a> {
    pub(super) fn new(store: &'a dyn MetadataStore, name: &str) -> Pages<'a> {
        Pages { store, directory: format!("{PAGES_ROOT}/{:032x}", digest(name.as_bytes())), loaded: BTreeMap::new() }
    }

    /// Returns the encoded `ManagedLedgerInfo` with at least the ledgers in `range`, and the pages that it came from.
    /// A page that is gone causes [`MetadataError::NotFound`].
    pub(super) async fn read(
        &mut self,
        head: &Head,
        range: &RangeInclusive<i64>,
    ) -> Result<(Bytes, BTreeSet<PageId>), MetadataError> {
        let (mut items, mut pages) = (head.root.clone(), BTreeSet::new());
        for _ in 0..head.height {
            let index_of = |ledger: i64| items.partition_point(|item| item.last_ledger < ledger);
            let level = items.iter().take(index_of(*range.end()) + 1).skip(index_of(*range.start()));
            let level = level.map(page_of).collect::<Result<Vec<_>, _>>()?;
            if !level.iter().all(|id| pages.insert(*id)) {
                return Err(damage(format!("the ledger list names a page below `{}` twice", self.directory)));
            }
            self.load(&level).await?;
            items = level.iter().flat_map(|id| self.loaded[id].iter().cloned()).collect();
        }
        items.extend_from_slice(&head.newest);
        Ok((join(&items, &head.rest), pages))
    }

    /// Applies the changes to `head`, and returns the pages that this takes. It writes nothing, and the same arguments
    /// give the same result.
    pub(super) async fn change(
        &mut self,
        head: &mut Head,
        changes: &[Change],
        salt: u64,
    ) -> Result<Rewrite, MetadataError> {
        let mut rewrite = Rewrite { page_bytes: head.page_bytes as usize, salt, ..Rewrite::default() };
        // Every write includes the head, so each of its two lists gets only a part of a page's size.
        let is_full = |items: &[Item]| items.len() > 1 && bytes_of(items) > head.page_bytes as usize / 8;
        let end = head.root.last().map(|item| item.last_ledger);
        let (older, newer) = changes.split_at(changes.partition_point(|(ledger, _)| Some(*ledger) <= end));
        let mut older = older.to_vec();
        head.newest = merge(&head.newest, newer);
        if is_full(&head.newest) {
            let closed = head.newest.drain(..head.newest.len() - 1);
            older.extend(closed.map(|item| (item.last_ledger, Some(item.value))));
        }
        head.root = self.change_level(&head.root, head.height, &older, &mut rewrite).await?;
        if head.root.is_empty() {
            head.height = 0;
        }
        while is_full(&head.root) {
            head.root = rewrite.pack(&head.root);
            head.height += 1;
        }
        Ok(rewrite)
    }

    fn change_level<'b>(
        &'b mut self,
        items: &'b [Item],
        height: u32,
        mut changes: &'b [Change],
        rewrite: &'b mut Rewrite,
    ) -> BoxFuture<'b, Result<Vec<Item>, MetadataError>> {
        Box::pin(async move {
            if height == 0 {
                return Ok(merge(items, changes));
            }
            let mut changed = Vec::new();
            for (index, item) in items.iter().enumerate() {
                let end = if index + 1 == items.len() { i64::MAX } else { item.last_ledger };
                let (below, later) = changes.split_at(changes.partition_point(|(ledger, _)| *ledger <= end));
                changes = later;
                if below.is_empty() {
                    changed.push(item.clone());
                    continue;
                }
                let id = page_of(item)?;
                let children = self.get(id).await?;
                let children = self.change_level(&children, height - 1, below, rewrite).await?;
                rewrite.replaced.push(id);
                changed.extend(rewrite.pack(&children));
            }
            Ok(changed)
        })
    }

    async fn load(&mut self, pages: &[PageId]) -> Result<(), MetadataError> {
        let missing: Vec<PageId> = pages.iter().copied().filter(|id| !self.loaded.contains_key(id)).collect();
        let mut count = 0;
        for batch in missing.chunks(CONCURRENCY) {
            for (id, items) in batch.iter().zip(join_all(batch.iter().map(|id| self.get(*id))).await) {
                let items = items?;
                for _ in &items {
                    count += 1;
                    pace(count).await;
                }
                self.loaded.insert(*id, items);
            }
        }
        Ok(())
    }

    async fn get(&self, id: PageId) -> Result<Vec<Item>, MetadataError> {
        let path = self.path(id);
        let Some(node) = self.store.get(&path).await? else { return Err(MetadataError::NotFound { path }) };
        match (digest(&node.value) == id).then(|| decode_node::<Page>(&node.value)) {
            Some(Ok(page)) => Ok(page.items),
            _ => Err(damage(format!("page `{path}` of the ledger list is corrupt"))),
        }
    }

    pub(super) async fn create(&self, pages: &BTreeMap<PageId, Bytes>) -> Result<(), MetadataError> {
        let create = |id: PageId| async move {
            match task::put(self.store, &self.path(id), pages[&id].clone(), Expected::Absent).await {
                // The name is the digest of the value, so an existing page is the right one.
                Err(error) if !error.is_bad_version() => Err(error),
                _ => Ok(()),
            }
        };
        for_each(pages.keys().copied().collect(), create).await
    }

    pub(super) async fn list(&self) -> Result<BTreeSet<PageId>, MetadataError> {
        let names = self.store.children(&self.directory).await?;
        Ok(names.iter().filter_map(|name| PageId::from_str_radix(name, 16).ok()).collect())
    }

    pub(super) async fn delete(&self, pages: BTreeSet<PageId>) -> Result<(), MetadataError> {
        for_each(Vec::from_iter(pages), |id| self.delete_node(self.path(id))).await
    }

    /// Deletes the parent of the pages if it is empty.
    pub(super) async fn delete_directory(&self) -> Result<(), MetadataError> {
        if self.store.exists(&self.directory).await? { self.delete_node(self.directory.clone()).await } else { Ok(()) }
    }

    async fn delete_node(&self, path: String) -> Result<(), MetadataError> {
        match self.store.delete(&path, Expected::Any).await {
            Err(MetadataError::NotFound { .. } | MetadataError::NotEmpty { .. }) => Ok(()),
            deleted => deleted,
        }
    }

    fn path(&self, id: PageId) -> String {
        format!("{}/{id:032x}", self.directory)
    }
}

impl Rewrite {
    /// Puts the items into new pages, and returns the references to those. The pages get equal sizes: offloading
    /// enlarges one ledger after the other, and a page that was left full would shed a tiny one each time.
    fn pack(&mut self, items: &[Item]) -> Vec<Item> {
        let total_bytes = bytes_of(items);
        let share_bytes = total_bytes.div_ceil(total_bytes.div_ceil(self.page_bytes).max(1));
        let (mut references, mut start, mut filled_bytes) = (Vec::new(), 0, 0);
        for (index, item) in items.iter().enumerate() {
            filled_bytes += item.encoded_len();
            if filled_bytes >= share_bytes || index + 1 == items.len() {
                let page = Page { salt: self.salt, items: items[start..=index].to_vec() };
                let value = COMPRESSION.apply(page.encode_to_vec().into());
                let id = digest(&value);
                self.created.insert(id, value);
                references.push(Item { last_ledger: item.last_ledger, value: id.to_be_bytes().to_vec().into() });
                (start, filled_bytes) = (index + 1, 0);
            }
        }
        references
    }
}

/// Describes the absence of a page that the current head names. Other errors stay as they are.
pub(super) fn as_damage(error: MetadataError) -> MetadataError {
    match error {
        MetadataError::NotFound { path } => damage(format!("page `{path}` of the ledger list is missing")),
        other => other,
    }
}

pub(super) fn damage(what: String) -> MetadataError {
    MetadataError::Io(Arc::new(std::io::Error::other(format!("{what}; restore the metadata from a backup"))))
}

async fn for_each<F: Future<Output = Result<(), MetadataError>>>(
    pages: Vec<PageId>,
    request: impl Fn(PageId) -> F,
) -> Result<(), MetadataError> {
    for batch in pages.chunks(CONCURRENCY) {
        let requests: Vec<F> = batch.iter().map(|id| request(*id)).collect();
        join_all(requests).await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

fn page_of(item: &Item) -> Result<PageId, MetadataError> {
    let id = item.value[..].try_into().map(PageId::from_be_bytes);
    id.map_err(|_| damage(format!("the reference to the page of ledger {} is corrupt", item.last_ledger)))
}

fn bytes_of(items: &[Item]) -> usize {
    items.iter().map(Item::encoded_len).sum()
}

fn merge(ledgers: &[Item], changes: &[Change]) -> Vec<Item> {
    let mut merged: BTreeMap<_, _> = ledgers.iter().map(|item| (item.last_ledger, Some(item.value.clone()))).collect();
    merged.extend(changes.iter().cloned());
    merged.into_iter().filter_map(|(last_ledger, value)| Some(Item { last_ledger, value: value? })).collect()
}
