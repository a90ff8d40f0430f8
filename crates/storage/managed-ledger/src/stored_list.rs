//! Reads and writes the whole list of a managed ledger.

use bytes::Bytes;
use metadata::{Expected, MetadataError, MetadataStore, Node, Stat};

use crate::OpenError;

pub const PAGES_ROOT: &str = "/hulse/ledger-pages-1";

pub async fn read(store: &dyn MetadataStore, name: &str) -> Result<Option<Node>, OpenError> {
    let path = format!("/managed-ledgers/{name}");
    store.get(&path).await.map_err(|source| OpenError::Metadata { path, source })
}

pub async fn write(store: &dyn MetadataStore, name: &str, value: Bytes, at: Expected) -> Result<Stat, MetadataError> {
    store.put(&format!("/managed-ledgers/{name}"), value, at).await
}

pub fn is_paged(node_value: &[u8]) -> bool {
    node_value.first() == Some(&7)
}
