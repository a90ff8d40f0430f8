//! Stores a collection of a namespace so that the cost of a change does not grow with its size.
//!
//! The collection's own node, its *head*, has the latest changes and names a page. A page never changes. It has earlier
//! changes, and names the page before it. When these have added half to the size of the collection, it is written again
//! into a new chain of pages. So all writes together are linear in the changes, and a reader fetches only the new pages.
//!
//! | Bytes of a page | Content |
//! |---|---|
//! | 8 | the name of the page before it, or 0; big-endian |
//! | the rest | changes, in the format of the collection |
//!
//! **Invariant:** a change is one compare-and-set of the head. A page exists before a head names it, and is deleted only
//! when no head can name it any more.
//!
//! Until the cluster version allows `Feature::PagedCollections`, a collection must stay in one node.

use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use metadata::{Expected, MetadataError, MetadataStore};
use pulsar_proto::NamespaceName;
use pulsar_proto::topic_name::encode_form;
use serde::{Deserialize, Serialize};

/// The changes that a head keeps, beyond which they go into a page.
pub const MAX_HEAD_BYTES: usize = 2 << 10;

const MIN_SPARE_BYTES: usize = 16 << 10;
const CONCURRENT_DELETIONS: usize = 16;

/// Only a corrupt chain, such as a circular one, is longer.
const MAX_PAGES: usize = 1 << 14;

/// The pages of one collection.
pub struct Pages<'a> {
    store: &'a dyn MetadataStore,
    parent: String,
}

/// What a head says about its pages. The default stands for none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Chain {
    /// The name of the newest page.
    pub page: u64,
    /// What may be added before the collection is written again.
    pub spare_bytes: u64,
}

/// A page as it is stored.
pub struct Page {
    pub path: String,
    pub value: Bytes,
}

/// Pages that no head names yet.
#[derive(Default)]
pub struct NewPages {
    pub chain: Chain,
    written: Vec<String>,
    replaced: Vec<String>,
}

impl Page {
    /// Whether it begins a chain, so that nothing of an earlier state counts.
    pub fn is_first(&self) -> bool {
        self.value.starts_with(&[0; 8])
    }

    pub fn changes(&self) -> &[u8] {
        self.value.get(8..).unwrap_or_default()
    }
}

impl<'a> Pages<'a> {
    pub fn new(store: &'a dyn MetadataStore, root: &str, namespace: &NamespaceName) -> Self {
        Self { store, parent: format!("{root}/{}", encode_form(namespace.as_str())) }
    }

    /// Returns the pages up to `newest`, oldest first: those after `known` if the chain has it, and otherwise all.
    ///
    /// `None` means that one is missing. Then the head has changed, or else the collection is corrupt.
    pub async fn read(&self, newest: u64, known: u64) -> Result<Option<Vec<Page>>, MetadataError> {
        let (mut pages, mut next) = (Vec::new(), newest);
        while next != known && next != 0 {
            let path = format!("{}/{next:016x}", self.parent);
            let value = self.store.get_from_view(&path).await?.map(|node| node.value).unwrap_or_default();
            let Some(before) = value.first_chunk().filter(|_| pages.len() < MAX_PAGES) else { return Ok(None) };
            next = u64::from_be_bytes(*before);
            // A slice would keep the buffer of a whole response alive.
            pages.push(Page { path, value: Bytes::copy_from_slice(&value) });
        }
        pages.reverse();
        Ok(Some(pages))
    }

    /// Adds changes to a chain, or begins a new one with the parts of the `whole` collection, which includes them.
    pub async fn write(
        &self,
        chain: Chain,
        changes: Vec<u8>,
        whole: impl FnOnce() -> Vec<Vec<u8>>,
    ) -> Result<NewPages, MetadataError> {
        let mut new = NewPages::default();
        let parts = match chain.spare_bytes.checked_sub(changes.len() as u64).filter(|_| chain.page != 0) {
            Some(spare_bytes) => {
                new.chain = Chain { spare_bytes, ..chain };
                vec![changes]
            }
            None => {
                // These were written for this version of the head or an earlier one, so none is of use after the next.
                new.replaced = self.store.children(&self.parent).await?;
                let parts = whole();
                new.chain.spare_bytes = MIN_SPARE_BYTES.max(parts.iter().map(Vec::len).sum::<usize>() / 2) as u64;
                parts
            }
        };
        for part in parts {
            let value = [&new.chain.page.to_be_bytes()[..], &part].concat();
            new.chain.page = runtime::random::value::<u64>().max(1);
            let name = format!("{:016x}", new.chain.page);
            if let Err(error) = self.store.put(&format!("{}/{name}", self.parent), value.into(), Expected::Any).await {
                self.delete(new.written).await;
                return Err(error);
            }
            new.written.push(name);
        }
        Ok(new)
    }

    /// Writes the head that names `new`, and deletes the pages that it replaces. Returns false if another writer was first.
    pub async fn commit(
        &self,
        path: &str,
        head: Bytes,
        expected: Expected,
        new: NewPages,
    ) -> Result<bool, MetadataError> {
        match self.store.put(path, head, expected).await {
            Ok(_) => {
                self.delete(new.replaced).await;
                Ok(true)
            }
            // A repeated write may conflict with its own first attempt, so its pages are left to the next new chain.
            Err(error) if error.is_bad_version() => Ok(false),
            Err(error) => {
                if matches!(error, MetadataError::TooLarge { .. } | MetadataError::Full { .. }) {
                    self.delete(new.written).await;
                }
                Err(error)
            }
        }
    }

    /// Deletes all pages of a collection whose head is gone.
    pub async fn delete_all(&self) -> Result<(), MetadataError> {
        self.store
            .delete_recursive(&self.parent)
            .await
            .or_else(|error| if error.is_invalid_path() { Ok(()) } else { Err(error) })
    }

    async fn delete(&self, names: Vec<String>) {
        let delete = |name: String| async move {
            if let Err(error) = self.store.delete(&format!("{}/{name}", self.parent), Expected::Any).await {
                tracing::debug!(parent = self.parent, name, %error, "an unused page stays until the next new chain");
            }
        };
        stream::iter(names).for_each_concurrent(CONCURRENT_DELETIONS, delete).await;
    }
}
