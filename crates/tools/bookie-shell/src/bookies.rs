//! Lists the bookies in the metadata store and resolves their addresses.

use std::net::IpAddr;

use bookkeeper_proto::layout::{AVAILABLE_PATH, READ_ONLY_PATH};
use bookkeeper_proto::{BookieId, LedgersRoot};
use ledger::remote::{ResolveError, resolve};
use metadata::MetadataStore;

use crate::Failure;
use crate::failure::metadata as failed;

/// Lists the writable bookies.
pub(crate) async fn writable(store: &dyn MetadataStore) -> Result<Vec<BookieId>, Failure> {
    let names = store.children(AVAILABLE_PATH).await.map_err(failed("list", AVAILABLE_PATH))?;
    Ok(names.into_iter().filter(|name| name != LedgersRoot::READ_ONLY).map(BookieId).collect())
}

/// Lists the read-only bookies.
pub(crate) async fn read_only(store: &dyn MetadataStore) -> Result<Vec<BookieId>, Failure> {
    let names = store.children(READ_ONLY_PATH).await.map_err(failed("list", READ_ONLY_PATH))?;
    Ok(names.into_iter().map(BookieId).collect())
}

/// Lists all bookies that have a cookie (the identity record that a bookie stores at its first start), whether or not
/// they are running.
pub(crate) async fn all(store: &dyn MetadataStore) -> Result<Vec<BookieId>, Failure> {
    let path = LedgersRoot::default().cookies();
    let names = store.children(&path).await.map_err(failed("list", &path))?;
    Ok(names.into_iter().map(BookieId).collect())
}

/// Returns the value of the bookie's registration node, or `None` if the bookie is not running.
pub(crate) async fn registered(store: &dyn MetadataStore, bookie: &BookieId) -> Result<Option<bytes::Bytes>, Failure> {
    let root = LedgersRoot::default();
    for path in [root.writable_bookie(bookie), root.read_only_bookie(bookie)] {
        if let Some(node) = store.get(&path).await.map_err(failed("read", &path))? {
            return Ok(Some(node.value));
        }
    }
    Ok(None)
}

/// Formats a bookie's id and address as one line, resolving its host name to an IP address.
pub(crate) async fn describe(store: &dyn MetadataStore, bookie: &BookieId) -> Result<String, Failure> {
    let (host, port) = match resolve(store, &LedgersRoot::default(), bookie).await {
        Ok(address) => address,
        Err(ResolveError::NotRegistered { .. }) => {
            return Ok(format!("BookieID:{bookie}, IP:UNKNOWN, Port:0, Hostname:UNKNOWN"));
        }
        Err(error) => return Err(error.into()),
    };
    let ip = match host.parse::<IpAddr>() {
        Ok(ip) => Some(ip),
        // A host name that no longer resolves is still shown.
        Err(_) => tokio::net::lookup_host((host.as_str(), port))
            .await
            .ok()
            .and_then(|mut found| found.next())
            .map(|at| at.ip()),
    };
    let ip = ip.map_or_else(|| "UNKNOWN".to_owned(), |ip| ip.to_string());
    Ok(format!("BookieID:{bookie}, IP:{ip}, Port:{port}, Hostname:{host}"))
}
