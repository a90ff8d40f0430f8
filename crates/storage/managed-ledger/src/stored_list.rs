//! Reads and writes the list of a managed ledger's ledgers in the metadata store.
//!
//! The node `/managed-ledgers/<name>` holds Pulsar's `ManagedLedgerInfo` for as long as the store accepts that. A longer
//! list is *paged*: the node holds the *head* of a tree whose *pages* are nodes below [`PAGES_ROOT`]. A head is not a
//! protobuf message, so no reader can take it for a short list. [`read`] is the only way to the ledgers of both forms.
//!
//! A page never changes. A write creates its new pages, replaces the head by compare-and-set, and then deletes the
//! pages that it has replaced, so the node's version fences former owners in both forms.
//!
//! `format` has the bytes, `tree` the reading and changing of pages, and `writing` the choice between the forms. With
//! `pacing`, a long list does not block its thread.

pub(crate) mod format;
pub(crate) mod pacing;
mod tree;
pub(crate) mod writing;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore, Stat};
use prost::Message;
use pulsar_proto::topic_name::encode_form;

pub use self::format::is_paged;
use self::format::{Head, PageId};
use self::tree::Pages;
use self::writing::{Content, ListPut};
use crate::config::ListConfig;
use crate::formats::{
    FormatError, KeyValue, LedgerInfo, ManagedLedgerInfo, decode_node, uncompressed, without_thinned_magic,
};
use crate::managed_ledger::OpenError;

/// The parent of all pages. Its name has the version of the format.
pub const PAGES_ROOT: &str = "/hulse/ledger-pages-1";

/// What is stored about a managed ledger, with all its ledgers.
#[derive(Clone, Debug)]
pub struct StoredList {
    pub stat: Stat,
    pub info: ManagedLedgerInfo,
    /// The same as `info` in Pulsar's uncompressed form, with the fields that this version does not know.
    pub value: Bytes,
    /// The value of the node itself.
    pub(crate) node: Bytes,
    pub(crate) head: Option<Arc<Head>>,
    pub(crate) pages: BTreeSet<PageId>,
}

/// Reads a managed ledger's list as it was at one moment, also while its owner writes. Returns `None` if there is no
/// node.
///
/// # Errors
/// The node or one of its pages is unreadable, missing or corrupt. A part of a list is never returned.
pub async fn read(store: &dyn MetadataStore, name: &str) -> Result<Option<StoredList>, OpenError> {
    read_covering(store, name, i64::MIN..=i64::MAX).await
}

/// Returns the last ledger of a list without reading a page. A head lacks it only after its newest ledgers were removed.
///
/// # Errors
/// Those of [`read`].
pub async fn newest_ledger(store: &dyn MetadataStore, name: &str) -> Result<Option<LedgerInfo>, OpenError> {
    Ok(read_covering(store, name, i64::MAX..=i64::MAX).await?.and_then(|mut list| list.info.ledger_info.pop()))
}

/// Stores a list of any length for a managed ledger that is not open. `value` is in Pulsar's form.
///
/// # Errors
/// Those of [`MetadataStore::put`]. The call may be repeated after an unknown outcome.
pub async fn write(
    store: &dyn MetadataStore,
    name: &str,
    value: Bytes,
    expected: Expected,
) -> Result<Stat, MetadataError> {
    let has_thinned = has_thinned(&value);
    let content = Content::Whole { value: value.slice_ref(without_thinned_magic(&value)), before: None };
    let put = ListPut { name: name.into(), expected, head: None, content, config: ListConfig::default(), has_thinned };
    Ok(put.run(store).await?.stat)
}

/// Whether a list in Pulsar's form has a [thinned](crate::remainder) ledger.
#[must_use]
pub fn has_thinned(value: &[u8]) -> bool {
    decode_node::<ManagedLedgerInfo>(value).is_ok_and(|info| info.ledger_info.iter().any(|one| one.remainder.is_some()))
}

/// Deletes the pages of a managed ledger whose node is gone. It does nothing while the node exists.
///
/// # Errors
/// Some pages may remain.
pub async fn delete_leftover_pages(store: &dyn MetadataStore, name: &str) -> Result<(), MetadataError> {
    let pages = Pages::new(store, name);
    // The listing comes first, so that it has no page of a later topic of this name.
    let listed = pages.list().await?;
    if !listed.is_empty() && store.exists(&path_of(name)).await? {
        return Ok(());
    }
    pages.delete(listed).await?;
    pages.delete_directory().await
}

/// Returns those of the `wanted` ledgers that a managed ledger lists now. It reads only the pages around them.
pub(crate) async fn find_ledgers(
    store: &dyn MetadataStore,
    name: &str,
    wanted: BTreeSet<i64>,
) -> Result<Vec<LedgerInfo>, OpenError> {
    let Some((first, last)) = wanted.first().zip(wanted.last()) else { return Ok(Vec::new()) };
    let found = read_covering(store, name, *first..=*last).await?;
    let ledgers = found.into_iter().flat_map(|list| list.info.ledger_info);
    Ok(ledgers.filter(|ledger| wanted.contains(&ledger.ledger_id)).collect())
}

/// Returns the properties in a managed ledger's node of either form.
pub(crate) fn properties_of(node: &[u8]) -> Result<Vec<KeyValue>, FormatError> {
    let head = Head::of_node(node)?;
    Ok(decode_node::<ManagedLedgerInfo>(head.as_ref().map_or(node, |head| &head.rest))?.properties)
}

/// Returns the path of a managed ledger's node.
#[must_use]
pub fn path_of(name: &str) -> String {
    format!("/managed-ledgers/{name}")
}

/// Returns the path of a cursor's node.
#[must_use]
pub fn cursor_path_of(name: &str, cursor: &str) -> String {
    format!("{}/{}", path_of(name), encode_form(cursor))
}

/// Works like [`read`], but may leave out the ledgers outside `range`.
async fn read_covering(
    store: &dyn MetadataStore,
    name: &str,
    range: RangeInclusive<i64>,
) -> Result<Option<StoredList>, OpenError> {
    let path = path_of(name);
    let metadata_error = |source| OpenError::Metadata { path: path.clone(), source };
    let format_error = |source| OpenError::Format { path: path.clone(), source };
    // Pages are kept between attempts, so that a long list can be read while its owner keeps replacing some of them.
    let (mut tree, mut failed_at) = (None, None);
    loop {
        let Some(node) = store.get(&path).await.map_err(metadata_error)? else { return Ok(None) };
        let head = Head::of_node(&node.value).map_err(format_error)?.map(Arc::new);
        let (value, pages): (Bytes, _) = match &head {
            None => (uncompressed(&node.value).map_err(format_error)?.into_owned().into(), BTreeSet::new()),
            Some(head) => {
                match Box::pin(tree.get_or_insert_with(|| Pages::new(store, name)).read(head, &range)).await {
                    Err(error) if error.is_not_found() && failed_at.as_ref() != Some(&node) => {
                        failed_at = Some(node);
                        continue;
                    }
                    read => read.map_err(|error| metadata_error(tree::as_damage(error)))?,
                }
            }
        };
        drop(tree);
        let mut info = ManagedLedgerInfo::default();
        pacing::in_parts(&value, |part| info.merge(part)).await.map_err(|error| format_error(error.into()))?;
        return Ok(Some(StoredList { stat: node.stat, info, value, node: node.value, head, pages }));
    }
}
