//! Creates the metadata nodes that a new BookKeeper cluster needs.

use bookkeeper_proto::label::{LABEL_KEY_PATH, LabelKey};
use bookkeeper_proto::layout::{
    AVAILABLE_PATH, HIERARCHICAL_LAYOUT, INSTANCE_ID_PATH, LAYOUT_PATH, LEDGERS_ROOT, READ_ONLY_PATH,
};
use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore};

use crate::LedgerError;

/// Prepares a metadata store for a cluster, unless it is prepared already. Returns the cluster's instance id.
///
/// `new_instance_id` (a UUID in its 36 character form) is used for a new cluster only. Idempotent; a half-finished run of an
/// earlier process is completed.
/// # Errors
/// [`LedgerError::OtherLayout`]: the store uses a ledger layout that this client does not support.
pub async fn initialize(store: &dyn MetadataStore, new_instance_id: &str) -> Result<String, LedgerError> {
    for path in [LEDGERS_ROOT, AVAILABLE_PATH, READ_ONLY_PATH] {
        get_or_create(store, path, "").await?;
    }
    let instance_id = get_or_create(store, INSTANCE_ID_PATH, new_instance_id).await?;
    let layout = get_or_create(store, LAYOUT_PATH, HIERARCHICAL_LAYOUT).await?;
    if layout != HIERARCHICAL_LAYOUT {
        return Err(LedgerError::OtherLayout { found: layout, expected: HIERARCHICAL_LAYOUT });
    }
    Ok(instance_id)
}

/// Returns the key of the cluster's ledger labels. `new_secret` is used only if the cluster has none yet.
pub async fn label_key(store: &dyn MetadataStore, new_secret: &str) -> Result<LabelKey, LedgerError> {
    Ok(LabelKey::new(get_or_create(store, LABEL_KEY_PATH, new_secret).await?.as_bytes()))
}

/// Returns the value of the node, after creating the node with `value` if it does not exist.
async fn get_or_create(store: &dyn MetadataStore, path: &str, value: &str) -> Result<String, LedgerError> {
    let failed = |doing| move |source| LedgerError::Metadata { doing, path: path.to_owned(), source };
    if let Some(node) = store.get(path).await.map_err(failed("read"))? {
        return Ok(String::from_utf8_lossy(&node.value).into_owned());
    }
    match store.put(path, Bytes::copy_from_slice(value.as_bytes()), Expected::Absent).await {
        Ok(_) => Ok(value.to_owned()),
        // Another process is initializing the cluster concurrently, and its value wins.
        Err(MetadataError::BadVersion { .. }) => {
            let node = store.get(path).await.map_err(failed("read"))?;
            Ok(node.map(|node| String::from_utf8_lossy(&node.value).into_owned()).unwrap_or_default())
        }
        Err(error) => Err(failed("create")(error)),
    }
}
