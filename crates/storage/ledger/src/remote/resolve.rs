//! Resolves a bookie id to a host and port.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::service_info::ServiceInfoError;
use bookkeeper_proto::{BookieId, LedgersRoot, ServiceInfo};
use metadata::{MetadataError, MetadataStore, Node};
use tokio::time::timeout;

/// How long a connection attempt waits for the metadata store to resolve the bookie's address.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the address of a bookie cannot be resolved.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("cannot read `{path}`")]
    Metadata { path: String, source: MetadataError },
    #[error("cannot parse the bookie registration at `{path}`")]
    BadServiceInfo { path: String, source: ServiceInfoError },
    #[error("bookie {bookie} is not registered, and its id is not of the form `host:port`")]
    NotRegistered { bookie: BookieId },
}

/// Returns the host and port of a bookie from its registration (writable or read-only), or else from its id.
///
/// # Errors
/// [`ResolveError::NotRegistered`] may be temporary: the bookie is down or still starting.
pub async fn resolve(
    store: &dyn MetadataStore,
    root: &LedgersRoot,
    bookie: &BookieId,
) -> Result<(String, u16), ResolveError> {
    resolve_with(root, bookie, |path| async move { store.get(&path).await }).await
}

/// Like [`resolve`], but does not wait for a store that is away. Another bookie may have the address by now.
pub(crate) async fn resolve_or_last_known(
    store: &dyn MetadataStore,
    root: &LedgersRoot,
    bookie: &BookieId,
) -> Result<(String, u16), ResolveError> {
    resolve_with(root, bookie, |path| async move { store.get_or_last_known(&path).await }).await
}

async fn resolve_with<F: Future<Output = Result<Option<Node>, MetadataError>>>(
    root: &LedgersRoot,
    bookie: &BookieId,
    read: impl Fn(String) -> F,
) -> Result<(String, u16), ResolveError> {
    let mut value = bytes::Bytes::new();
    let mut path = root.writable_bookie(bookie);
    for registered_at in [root.writable_bookie(bookie), root.read_only_bookie(bookie)] {
        let node = read(registered_at.clone()).await;
        let failed = |source| ResolveError::Metadata { path: registered_at.clone(), source };
        if let Some(node) = node.map_err(failed)? {
            (value, path) = (node.value, registered_at);
            break;
        }
    }
    let address =
        ServiceInfo::address(bookie, &value).map_err(|source| ResolveError::BadServiceInfo { path, source })?;
    address.ok_or_else(|| ResolveError::NotRegistered { bookie: bookie.clone() })
}

/// How the address of a bookie is determined for a new connection.
pub(crate) enum AddressSource {
    /// A fixed `host:port`.
    Fixed(Arc<str>),
    Registered(Registration),
}

/// A bookie whose address is looked up for each connection, because it may restart elsewhere while another bookie takes
/// its old address.
pub(crate) struct Registration {
    pub(crate) store: Arc<dyn MetadataStore>,
    pub(crate) root: LedgersRoot,
    pub(crate) bookie: BookieId,
    /// Whether the bookie's id is its address, so that it can be reached while the metadata store is unavailable.
    pub(crate) id_is_address: bool,
}

impl AddressSource {
    /// The bookie's name in errors and logs.
    pub(super) fn name(&self) -> Arc<str> {
        match self {
            AddressSource::Fixed(address) => address.clone(),
            AddressSource::Registered(registration) => registration.bookie.0.as_str().into(),
        }
    }

    /// Returns the `host:port` for one connection attempt.
    pub(super) async fn address(&self) -> io::Result<Arc<str>> {
        let Registration { store, root, bookie, id_is_address } = match self {
            AddressSource::Fixed(address) => return Ok(address.clone()),
            AddressSource::Registered(registration) => registration,
        };
        if *id_is_address && !store.is_answering().await {
            return Ok(bookie.0.as_str().into());
        }
        match timeout(RESOLVE_TIMEOUT, resolve(&**store, root, bookie)).await {
            Ok(Ok((host, port))) => Ok(format!("{host}:{port}").into()),
            Err(_) | Ok(Err(ResolveError::Metadata { .. })) if *id_is_address => Ok(bookie.0.as_str().into()),
            Ok(Err(error)) => Err(io::Error::other(error)),
            Err(late) => Err(late.into()),
        }
    }
}
