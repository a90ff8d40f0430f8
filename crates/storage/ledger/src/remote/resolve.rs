use std::io;
use std::sync::Arc;
use std::time::Duration;

use bookkeeper_proto::service_info::ServiceInfoError;
use bookkeeper_proto::{BookieId, LedgersRoot, ServiceInfo};
use metadata::{MetadataError, MetadataStore};
use tokio::time::timeout;

/// How long a connection waits for the store to tell where the bookie is.
const STORE_PATIENCE: Duration = Duration::from_secs(2);

/// Why it is not known where a bookie is.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("cannot read `{path}`")]
    Metadata { path: String, source: MetadataError },
    #[error("cannot understand `{path}`")]
    BadServiceInfo { path: String, source: ServiceInfoError },
    #[error("bookie {bookie} is not registered, and its id is not of the form `host:port`")]
    NotRegistered { bookie: BookieId },
}

/// Host and port of a bookie, from where it is registered (writable or read-only), else from its id.
///
/// # Errors
/// [`ResolveError::NotRegistered`] may pass: the bookie is down, or starts.
pub async fn resolve(
    store: &dyn MetadataStore,
    root: &LedgersRoot,
    bookie: &BookieId,
) -> Result<(String, u16), ResolveError> {
    let mut value = bytes::Bytes::new();
    let mut path = root.writable_bookie(bookie);
    for registered_at in [root.writable_bookie(bookie), root.read_only_bookie(bookie)] {
        let node = store.get(&registered_at).await;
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

/// Where connections to a bookie lead.
pub(crate) enum Place {
    /// `host:port`.
    Fixed(Arc<str>),
    Registered(Registration),
}

/// A bookie that may start anew elsewhere, while another one takes the address that it had.
pub(crate) struct Registration {
    pub(crate) store: Arc<dyn MetadataStore>,
    pub(crate) root: LedgersRoot,
    pub(crate) bookie: BookieId,
    /// Its id names its address, so that it can be found without the store.
    pub(crate) is_at_its_id: bool,
}

impl Place {
    /// What the bookie is called in errors and logs.
    pub(super) fn name(&self) -> Arc<str> {
        match self {
            Place::Fixed(address) => address.clone(),
            Place::Registered(registration) => registration.bookie.0.as_str().into(),
        }
    }

    /// Host and port, for one connection.
    pub(super) async fn address(&self) -> io::Result<Arc<str>> {
        let Registration { store, root, bookie, is_at_its_id } = match self {
            Place::Fixed(address) => return Ok(address.clone()),
            Place::Registered(registration) => registration,
        };
        match timeout(STORE_PATIENCE, resolve(&**store, root, bookie)).await {
            Ok(Ok((host, port))) => Ok(format!("{host}:{port}").into()),
            Err(_) | Ok(Err(ResolveError::Metadata { .. })) if *is_at_its_id => Ok(bookie.0.as_str().into()),
            Ok(Err(error)) => Err(io::Error::other(error)),
            Err(late) => Err(late.into()),
        }
    }
}
