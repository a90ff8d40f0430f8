//! Resolves the addresses of bookies and caches the connections to them.

use std::collections::HashMap;
use std::sync::Arc;

use bookkeeper_proto::{BookieId, LedgersRoot};
use metadata::{MetadataStore, Watch};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::BookieAccess;
use crate::remote::{Place, Registration, RemoteBookie, RemoteConfig, ResolveError, resolve};

/// Remote bookies, resolved through their registrations. Connections are cached.
pub struct RemoteBookies {
    store: Arc<dyn MetadataStore>,
    root: LedgersRoot,
    config: RemoteConfig,
    runtime: Handle,
    found: Mutex<Found>,
}

struct Found {
    /// Watch on the bookie registrations. Every lookup drains it, so no background task is needed.
    changes: Watch,
    /// Number of watch events received so far.
    heard: u64,
    bookies: HashMap<BookieId, Way>,
}

#[derive(Clone)]
pub(super) struct Way {
    pub(super) access: Arc<RemoteBookie>,
    /// The most recently resolved `host:port`.
    pub(super) address: String,
    /// The value of `change_count` before the address was read. After any later change the address must be resolved
    /// again.
    as_of: u64,
}

impl RemoteBookies {
    /// Creates an empty cache. The connections run on `runtime`.
    pub fn new(
        store: Arc<dyn MetadataStore>,
        root: LedgersRoot,
        config: RemoteConfig,
        runtime: Handle,
    ) -> RemoteBookies {
        let found = Found { changes: store.watch(&root.available()), heard: 0, bookies: HashMap::new() };
        RemoteBookies { store, root, config, runtime, found: Mutex::new(found) }
    }

    /// Like [`Bookies::reach`](crate::Bookies::reach). The metadata store is read only after registrations have changed
    /// and before each connection attempt, so a handle that the caller keeps follows a bookie to its new address.
    pub async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        Some(self.find(bookie).await?)
    }

    /// Like [`Self::reach`], but returns the concrete type, which has the requests that only remote bookies support.
    pub async fn find(&self, bookie: &BookieId) -> Option<Arc<RemoteBookie>> {
        Some(self.way(bookie).await?.access)
    }

    pub(super) async fn way(&self, bookie: &BookieId) -> Option<Way> {
        let as_of = {
            let mut found = self.found.lock();
            found.listen();
            match found.bookies.get(bookie) {
                Some(way) if way.as_of == found.heard => return Some(way.clone()),
                _ => found.heard,
            }
        };
        let resolved = resolve(&*self.store, &self.root, bookie).await;
        let mut found = self.found.lock();
        let known = found.bookies.get(bookie).cloned();
        match resolved {
            Ok((host, port)) => {
                let address = format!("{host}:{port}");
                // If the address changed, new connections are used: those to the old address may hang for a long time.
                let same = known.filter(|way| way.address == address).map(|way| way.access);
                let access = same.unwrap_or_else(|| Arc::new(self.connect(bookie, &address)));
                let way = Way { access, address, as_of };
                found.bookies.insert(bookie.clone(), way.clone());
                Some(way)
            }
            // Bookies keep running while the store is unavailable, so the cached address stays in use.
            Err(ResolveError::Metadata { .. }) if known.is_some() => known,
            // Another bookie may have the old address by now, and its "no such entry" would prove nothing about this
            // one.
            Err(error) => {
                tracing::debug!(%bookie, %error, "cannot resolve the address of a bookie");
                None
            }
        }
    }

    fn connect(&self, bookie: &BookieId, address: &str) -> RemoteBookie {
        let (store, root, bookie) = (self.store.clone(), self.root.clone(), bookie.clone());
        let is_at_its_id = bookie.0 == address;
        let place = Place::Registered(Registration { store, root, bookie, is_at_its_id });
        RemoteBookie::at(place, self.config.clone(), &self.runtime)
    }
}

impl Found {
    fn listen(&mut self) {
        while self.changes.try_next().is_some() {
            self.heard += 1;
        }
    }
}
