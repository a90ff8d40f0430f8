//! Resolves the addresses of bookies and caches the connections to them.

use std::collections::BTreeSet;
use std::sync::Arc;

use bookkeeper_proto::{BookieId, LedgersRoot};
use metadata::{Event, MetadataStore, Watch};
use parking_lot::Mutex;
use runtime::HashMap;
use tokio::runtime::Handle;

use crate::BookieAccess;
use crate::remote::{AddressSource, Registration, RemoteBookie, RemoteConfig, ResolveError, resolve_from_view};

/// Remote bookies, resolved through their registrations. Connections are cached.
pub struct RemoteBookies {
    store: Arc<dyn MetadataStore>,
    root: LedgersRoot,
    pub(super) config: RemoteConfig,
    runtime: Handle,
    cache: Mutex<AddressCache>,
}

/// The bookies resolved so far, and the watch that invalidates their addresses.
struct AddressCache {
    /// Watch on the bookie registrations. Every lookup drains it, so no background task is needed.
    changes: Watch,
    /// Number of watch events received so far.
    change_count: u64,
    bookies: HashMap<BookieId, ResolvedBookie>,
}

/// A bookie's client and the address for which it was created.
#[derive(Clone)]
pub(super) struct ResolvedBookie {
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
        let cache =
            AddressCache { changes: store.watch(&root.available()), change_count: 0, bookies: HashMap::default() };
        RemoteBookies { store, root, config, runtime, cache: Mutex::new(cache) }
    }

    /// Like [`Bookies::reach`](crate::Bookies::reach). The metadata store is read only after registrations have changed
    /// and before each connection attempt, so a handle that the caller keeps follows a bookie to its new address.
    pub async fn access_to(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        Some(self.find(bookie).await?)
    }

    /// Like [`Self::access_to`], but returns the concrete type, which has the requests that only remote bookies support.
    pub async fn find(&self, bookie: &BookieId) -> Option<Arc<RemoteBookie>> {
        Some(self.lookup(bookie).await?.access)
    }

    /// Returns the bookies that are known to be unreachable or slow, among those that `is_wanted` selects.
    pub(super) fn unresponsive(&self, is_wanted: impl Fn(&BookieId) -> bool) -> BTreeSet<BookieId> {
        let cache = self.cache.lock();
        let found = cache.bookies.iter().filter(|(bookie, known)| is_wanted(bookie) && !known.access.is_responsive());
        found.map(|(bookie, _)| bookie.clone()).collect()
    }

    /// Returns the client of a bookie, if one has been created.
    pub(super) fn known(&self, bookie: &BookieId) -> Option<Arc<RemoteBookie>> {
        self.cache.lock().bookies.get(bookie).map(|known| known.access.clone())
    }

    pub(super) async fn lookup(&self, bookie: &BookieId) -> Option<ResolvedBookie> {
        let as_of = {
            let mut cache = self.cache.lock();
            cache.drain_changes();
            match cache.bookies.get(bookie) {
                Some(route) if route.as_of == cache.change_count => return Some(route.clone()),
                _ => cache.change_count,
            }
        };
        let resolved = resolve_from_view(&*self.store, &self.root, bookie).await;
        let mut cache = self.cache.lock();
        let known = cache.bookies.get(bookie).cloned();
        match resolved {
            Ok((host, port)) => {
                let address = format!("{host}:{port}");
                // If the address changed, new connections are used: those to the old address may hang for a long time.
                known.iter().filter(|route| route.address != address).for_each(|route| route.access.has_started());
                let same = known.filter(|route| route.address == address).map(|route| route.access);
                let access = same.unwrap_or_else(|| Arc::new(self.connect(bookie, &address)));
                let target = ResolvedBookie { access, address, as_of };
                cache.bookies.insert(bookie.clone(), target.clone());
                Some(target)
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
        let source = AddressSource::registered(Registration { store, root, bookie }, address);
        RemoteBookie::with_address_source(source, self.config.clone(), &self.runtime)
    }
}

impl AddressCache {
    fn drain_changes(&mut self) {
        while let Some(change) = self.changes.try_next() {
            self.change_count += 1;
            // Its name may have another IP address now, and nothing would ever answer on the old connections.
            if let Event::Created { path } = change
                && let Some((_, name)) = path.rsplit_once('/')
                && let Some(known) = self.bookies.get(&BookieId::from(name))
            {
                known.access.has_started();
            }
        }
    }
}
