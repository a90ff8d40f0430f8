//! Where bookies are, and the connections to them.

use std::collections::HashMap;
use std::sync::Arc;

use bookkeeper_proto::{BookieId, LedgersRoot};
use metadata::{MetadataStore, Watch};
use parking_lot::Mutex;
use tokio::runtime::Handle;

use crate::BookieAccess;
use crate::remote::{Place, Registration, RemoteBookie, RemoteConfig, ResolveError, resolve};

/// Bookies over the wire, found by their registration. Connections are kept.
pub struct RemoteBookies {
    store: Arc<dyn MetadataStore>,
    root: LedgersRoot,
    config: RemoteConfig,
    runtime: Handle,
    found: Mutex<Found>,
}

struct Found {
    /// Of registrations. It is listened to whenever somebody asks, so that no task has to.
    changes: Watch,
    /// How many changes have been heard of.
    heard: u64,
    bookies: HashMap<BookieId, Way>,
}

#[derive(Clone)]
pub(super) struct Way {
    pub(super) access: Arc<RemoteBookie>,
    /// `host:port`, as found last.
    pub(super) address: String,
    /// The changes that had been heard of before the address was read. With the next one it may be another.
    as_of: u64,
}

impl RemoteBookies {
    /// The connections are served by `runtime`.
    pub fn new(
        store: Arc<dyn MetadataStore>,
        root: LedgersRoot,
        config: RemoteConfig,
        runtime: Handle,
    ) -> RemoteBookies {
        let found = Found { changes: store.watch(&root.available()), heard: 0, bookies: HashMap::new() };
        RemoteBookies { store, root, config, runtime, found: Mutex::new(found) }
    }

    /// As [`Bookies::reach`](crate::Bookies::reach). Asks the metadata store only after registrations have changed, and before each
    /// connection: who keeps the way to a bookie that moves is led to its new place.
    pub async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        Some(self.find(bookie).await?)
    }

    /// The same, with what only a bookie over the wire can be asked.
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
                // Connections to where it was may hang for long: they are not waited for.
                let same = known.filter(|way| way.address == address).map(|way| way.access);
                let access = same.unwrap_or_else(|| Arc::new(self.connect(bookie, &address)));
                let way = Way { access, address, as_of };
                found.bookies.insert(bookie.clone(), way.clone());
                Some(way)
            }
            // Bookies outlive an absence of the store, and so do the ways to them.
            Err(ResolveError::Metadata { .. }) if known.is_some() => known,
            // Where it was may be another bookie by now, whose "no such entry" would prove nothing about this one.
            Err(error) => {
                tracing::debug!(%bookie, %error, "it is not known where a bookie is");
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
