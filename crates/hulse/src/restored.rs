//! The first start on a data directory that is marked as a [copy](copy_status).

use std::path::Path;

use bookkeeper_proto::LedgersRoot;
use bookkeeper_proto::id_counter::IdCounter;
use bytes::Bytes;
use metadata::{Expected, MetadataStore};

use crate::data_folder;
use crate::process::AnyError;

/// Moves the mark from the directory into the metadata store, where all brokers see it. Call this before a ledger is
/// created. It can be repeated after a crash.
pub(crate) async fn take_mark(root: &Path, store: &dyn MetadataStore) -> Result<(), AnyError> {
    if !data_folder::has_copy_mark(root)? {
        return Ok(());
    }
    // The brokers of a cluster may be running, and keep the counter that they have read.
    if !data_folder::is_of_node(root)? {
        skip_ledger_ids(store).await?;
    }
    let before = store.get(copy_status::NODE).await?.map(|node| node.value);
    let node = copy_status::restored_node(before.as_ref(), "its data directory is a backup or a snapshot");
    store.put(copy_status::NODE, node, Expected::Any).await?;
    Ok(data_folder::remove_copy_mark(root)?)
}

/// Other regions name messages by their positions here, also those that were published after the backup. If new messages
/// had the same, the acknowledgements of a replicated subscription would remove them unread.
async fn skip_ledger_ids(store: &dyn MetadataStore) -> Result<(), AnyError> {
    let root = LedgersRoot::default();
    let current = IdCounter::highest(&store.children(&IdCounter::long_parent(&root)).await?);
    let prefix = current.next().ok_or("no ledger ids are left")?.prefix(&root);
    let (counter, _) = prefix.rsplit_once('/').expect("the prefix is a path");
    store.put(counter, Bytes::new(), Expected::Any).await?;
    Ok(())
}
