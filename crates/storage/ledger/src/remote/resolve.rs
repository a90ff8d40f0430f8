//! Resolves a bookie id to a host and port, and to what must answer there.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::identity::{Claim, Expectation, PLUGIN, PortKey};
use bookkeeper_proto::service_info::ServiceInfoError;
use bookkeeper_proto::{BookieId, LedgersRoot, ServiceInfo};
use metadata::{MetadataError, MetadataStore, Node};
use parking_lot::Mutex;
use tokio::sync::watch;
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

/// Returns the host and port of a bookie from its registration (writable or read-only), or else, if its id
/// was its first address, from its claim or its id.
///
/// # Errors
/// [`ResolveError::NotRegistered`] may be temporary: the bookie is down or still starting.
pub async fn resolve(
    store: &dyn MetadataStore,
    root: &LedgersRoot,
    bookie: &BookieId,
) -> Result<(String, u16), ResolveError> {
    Ok(resolve_with(root, bookie, |path| async move { store.get(&path).await }).await?.0)
}

/// Like [`resolve`], but returns `host:port` and what must answer there.
pub async fn locate(
    store: &dyn MetadataStore,
    root: &LedgersRoot,
    bookie: &BookieId,
) -> Result<(Arc<str>, Expectation), ResolveError> {
    let read = |path: String| async move { store.get(&path).await };
    let (resolved, claim) = tokio::join!(resolve_with(root, bookie, read), value_at(Claim::path(root, bookie), &read));
    let (((host, port), greets), claim) = (resolved?, claim?.and_then(|value| Claim::parse(&value)));
    let (cluster, generation) = match claim {
        Some(claim) => (Some(claim.cluster), claim.generation),
        None => (value_at(root.instance_id(), &read).await?.map(|id| String::from_utf8_lossy(&id).into_owned()), 0),
    };
    Ok((format!("{host}:{port}").into(), Expectation { bookie: Some(bookie.clone()), cluster, generation, greets }))
}

/// Like [`resolve`], but does not wait for a store that is away. Another bookie may have the address by now.
pub(crate) async fn resolve_from_view(
    store: &dyn MetadataStore,
    root: &LedgersRoot,
    bookie: &BookieId,
) -> Result<(String, u16), ResolveError> {
    Ok(resolve_with(root, bookie, |path| async move { store.get_from_view(&path).await }).await?.0)
}

/// Also returns whether the bookie greets. A registration knows better than a claim, which outlives a downgrade.
async fn resolve_with<F: Future<Output = Result<Option<Node>, MetadataError>>>(
    root: &LedgersRoot,
    bookie: &BookieId,
    read: impl Fn(String) -> F,
) -> Result<((String, u16), bool), ResolveError> {
    let not_registered = || ResolveError::NotRegistered { bookie: bookie.clone() };
    for path in [root.writable_bookie(bookie), root.read_only_bookie(bookie)] {
        let Some(value) = value_at(path.clone(), &read).await? else { continue };
        let address =
            ServiceInfo::address(bookie, &value).map_err(|source| ResolveError::BadServiceInfo { path, source })?;
        let greets = matches!(ServiceInfo::decode(&value), Ok(Some(info)) if info.properties.contains_key(PLUGIN));
        return Ok((address.ok_or_else(not_registered)?, greets));
    }
    let first = bookie.host_and_port().ok_or_else(not_registered)?;
    let claim = value_at(Claim::path(root, bookie), &read).await?.and_then(|value| Claim::parse(&value));
    let claimed = claim.map(|claim| BookieId(claim.address));
    let (host, port) = claimed.as_ref().and_then(BookieId::host_and_port).unwrap_or(first);
    Ok(((host.to_owned(), port), claimed.is_some()))
}

async fn value_at<F: Future<Output = Result<Option<Node>, MetadataError>>>(
    path: String,
    read: &impl Fn(String) -> F,
) -> Result<Option<bytes::Bytes>, ResolveError> {
    let node = read(path.clone()).await.map_err(|source| ResolveError::Metadata { path, source })?;
    Ok(node.map(|node| node.value))
}

/// Where a bookie is and what must answer there, for each new connection.
pub(crate) struct AddressSource {
    /// The bookie's name in errors and logs.
    pub(super) name: Arc<str>,
    /// `None` if the address is fixed.
    registration: Option<Registration>,
    last_known: watch::Sender<(Arc<str>, Expectation)>,
    /// Why the last handshake failed, kept so that it is logged only once.
    pub(super) refusal: Mutex<Option<String>>,
}

/// A bookie whose address is looked up for each connection, because it may restart elsewhere while another bookie takes
/// its old address.
pub(crate) struct Registration {
    pub(crate) store: Arc<dyn MetadataStore>,
    pub(crate) root: LedgersRoot,
    pub(crate) bookie: BookieId,
}

impl AddressSource {
    pub(super) fn fixed(address: &str, expected: Expectation) -> AddressSource {
        let last_known = watch::Sender::new((address.into(), expected));
        AddressSource { name: address.into(), registration: None, last_known, refusal: Mutex::default() }
    }

    /// `address` is the last known one.
    pub(crate) fn registered(registration: Registration, address: &str) -> AddressSource {
        let expected = Expectation { bookie: Some(registration.bookie.clone()), ..Expectation::default() };
        let name = registration.bookie.0.as_str().into();
        AddressSource { name, registration: Some(registration), ..AddressSource::fixed(address, expected) }
    }

    /// Returns the `host:port` for one connection attempt, and what must answer there.
    pub(super) async fn locate(&self) -> io::Result<(Arc<str>, Expectation)> {
        let Some(Registration { store, root, bookie }) = &self.registration else {
            return Ok(self.last_known.borrow().clone());
        };
        if store.is_answering().await {
            match timeout(RESOLVE_TIMEOUT, locate(&**store, root, bookie)).await {
                Ok(Ok(found)) => {
                    self.last_known.send_replace(found.clone());
                    return Ok(found);
                }
                Err(_) | Ok(Err(ResolveError::Metadata { .. })) => {}
                Ok(Err(error)) => return Err(io::Error::other(error)),
            }
        }
        // Another bookie may have the address by now, unless it is this one's id.
        let (address, expected) = self.last_known.borrow().clone();
        let greets = expected.greets || *address != *bookie.0;
        Ok((address, Expectation { greets, ..expected }))
    }

    /// Returns when a later generation of the bookie's disk is known. Never returns for `None`.
    pub(super) async fn until_replaced(&self, generation: Option<u64>) {
        let mut known = self.last_known.subscribe();
        // The sender is part of `self`, so the channel cannot close.
        drop(known.wait_for(|(_, expected)| generation.is_some_and(|own| own < expected.generation)).await);
    }

    /// Reads the cluster's key, if the metadata store answers.
    pub(super) async fn port_key(&self) -> Option<PortKey> {
        let Registration { store, root, .. } = self.registration.as_ref()?;
        store.is_answering().await.then_some(())?;
        Some(PortKey(timeout(RESOLVE_TIMEOUT, store.get(&PortKey::path(root))).await.ok()?.ok()??.value))
    }
}
