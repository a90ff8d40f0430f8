//! Which bookies a cluster has, and the way to each: [`RegisteredBookies`].
//!
//! `known` decides with what was last heard (who is there, in which racks, who failed of late: `quarantine`), `connections` finds
//! bookies and keeps the ways to them; here is the task that listens to the metadata store. Unlike most of this crate, this module
//! needs a tokio runtime.
//!
//! **Invariants.** What was known stays true until the store says otherwise: no answer changes nothing, and an empty list of bookies
//! says more about the store than about the bookies. A quarantined bookie is avoided, never forbidden.

mod connections;
mod known;
mod quarantine;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::{BookieId, LedgersRoot};
use bytes::Bytes;
use metadata::{Event, MetadataError, MetadataStore, Watch};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{Instrument as _, debug, info, info_span, warn};

pub use self::connections::RemoteBookies;
pub use self::known::{DirectoryConfig, Listing};
pub use self::quarantine::QuarantineConfig;

use self::known::{Known, Wanted};
use crate::placement::{Groups, Placed, RACKS_PATH, RackMap};
use crate::remote::RemoteConfig;
use crate::{BookieAccess, Bookies, NotEnoughBookies, Quorums};

/// The pause after the store did not answer, unless it makes itself heard before.
const PAUSE: Duration = Duration::from_secs(1);

/// Where a cluster keeps what is to be known about its bookies.
#[derive(Clone)]
pub struct DirectoryStores {
    /// Where bookies are registered, below `root`.
    pub ledgers: Arc<dyn MetadataStore>,
    pub root: LedgersRoot,
    /// Where operators say which racks bookies are in ([`RACKS_PATH`]): the store of the brokers, mostly the same.
    pub racks: Arc<dyn MetadataStore>,
}

/// The bookies that are registered in a cluster's metadata store.
///
/// Follows the store until it is dropped.
pub struct RegisteredBookies {
    remote: RemoteBookies,
    directory: Arc<Directory>,
    follower: JoinHandle<()>,
}

struct Directory {
    stores: DirectoryStores,
    began: Instant,
    state: Mutex<State>,
}

struct State {
    known: Known,
    rng: StdRng,
    /// The last value of the node, so that it is not complained about twice.
    racks: Option<Bytes>,
    adheres: bool,
}

impl RegisteredBookies {
    /// Returns when it is known who is there, and follows changes from then on.
    ///
    /// `rng` chooses among bookies that are equally good. The task and the connections live on `runtime`.
    /// # Errors
    /// The store does not tell.
    pub async fn follow(
        stores: DirectoryStores,
        config: DirectoryConfig,
        remote: RemoteConfig,
        rng: StdRng,
        runtime: &Handle,
    ) -> Result<RegisteredBookies, MetadataError> {
        // Before the first look, so that no change is missed between the two.
        let registrations = stores.ledgers.watch(&stores.root.available());
        let racks = stores.racks.watch(RACKS_PATH);
        let remote = RemoteBookies::new(stores.ledgers.clone(), stores.root.clone(), remote, runtime.clone());
        let state = State { known: Known::new(config), rng, racks: None, adheres: true };
        let directory = Arc::new(Directory { stores, began: Instant::now(), state: Mutex::new(state) });
        directory.look().await?;
        let following = directory.clone().follow(registrations, racks).instrument(info_span!("bookie directory"));
        Ok(RegisteredBookies { remote, directory, follower: runtime.spawn(following) })
    }

    /// Who is registered, as last known.
    pub fn registered(&self) -> Listing {
        self.directory.state.lock().known.registered().clone()
    }
}

impl Drop for RegisteredBookies {
    fn drop(&mut self) {
        self.follower.abort();
    }
}

#[async_trait]
impl Bookies for RegisteredBookies {
    async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        self.remote.reach(bookie).await
    }

    fn choose(&self, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        self.choose_in(None, quorums)
    }

    fn choose_in(&self, groups: Option<&Groups>, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        self.directory.place(|State { known, rng, .. }, now| known.choose(now, Wanted { quorums, groups }, rng))
    }

    fn replace(
        &self,
        quorums: Quorums,
        ensemble: &[BookieId],
        position: usize,
        avoided: &BTreeSet<BookieId>,
    ) -> Result<BookieId, NotEnoughBookies> {
        self.replace_in(None, quorums, ensemble, position, avoided)
    }

    fn replace_in(
        &self,
        groups: Option<&Groups>,
        quorums: Quorums,
        ensemble: &[BookieId],
        position: usize,
        avoided: &BTreeSet<BookieId>,
    ) -> Result<BookieId, NotEnoughBookies> {
        let wanted = Wanted { quorums, groups };
        let successors = self
            .directory
            .place(|State { known, rng, .. }, now| known.replace(now, wanted, ensemble, position, avoided, rng))?;
        Ok(successors.into_iter().next().expect("one position was to be filled"))
    }

    /// Another bookie may come at any time.
    fn can_replace(&self) -> bool {
        true
    }

    fn check_writable(&self, quorums: Quorums) -> Result<(), NotEnoughBookies> {
        self.choose(quorums).map(drop)
    }

    fn note_failure(&self, bookie: &BookieId) {
        let now = self.directory.began.elapsed();
        let State { known, rng, .. } = &mut *self.directory.state.lock();
        if known.note_failure(now, bookie, rng) {
            warn!(%bookie, "a bookie fails often: new entries avoid it for a time");
        }
    }

    fn note_slow(&self, bookie: &BookieId) {
        self.directory.state.lock().known.note_slow(self.directory.began.elapsed(), bookie);
    }

    fn is_sound(&self, bookie: &BookieId) -> bool {
        self.directory.state.lock().known.is_sound(self.directory.began.elapsed(), bookie)
    }
}

impl Directory {
    fn place(
        &self,
        choose: impl FnOnce(&mut State, Duration) -> Result<Placed, NotEnoughBookies>,
    ) -> Result<Vec<BookieId>, NotEnoughBookies> {
        let now = self.began.elapsed();
        let mut state = self.state.lock();
        let placed = choose(&mut state, now)?;
        if std::mem::replace(&mut state.adheres, placed.adheres) != placed.adheres {
            let adheres = placed.adheres;
            info!(adheres, "whether write quorums are as far apart as the placement policy asks for has changed");
        }
        Ok(placed.bookies)
    }

    /// Looks again after every change, and after a pause when the store did not answer. Ends with the store.
    async fn follow(self: Arc<Self>, mut registrations: Watch, mut racks: Watch) {
        let mut is_current = true;
        loop {
            let retry = if is_current { Duration::MAX } else { PAUSE };
            // Any order is right, as everything is read anew; what the others had to say stays in their queues.
            let event = tokio::select! {
                event = registrations.next() => event,
                event = racks.next() => event,
                () = tokio::time::sleep(retry) => Some(Event::Resync),
            };
            let Some(event) = event else { return };
            let more = std::iter::from_fn(|| registrations.try_next().or_else(|| racks.try_next()));
            std::iter::once(event).chain(more).for_each(|event| self.hear(&event));
            is_current = match self.look().await {
                Ok(()) => true,
                Err(error) => {
                    debug!(%error, "the metadata store does not tell which bookies there are: those last known count");
                    false
                }
            };
        }
    }

    /// A bookie that registers has just started, or takes writes again: what spoke against it is past.
    fn hear(&self, event: &Event) {
        let Event::Created { path } = event else { return };
        let writable = path.strip_prefix(&*self.stores.root.available()).and_then(|name| name.strip_prefix('/'));
        if let Some(name) = writable {
            self.state.lock().known.forgive(&name.into());
        }
    }

    async fn look(&self) -> Result<(), MetadataError> {
        let DirectoryStores { ledgers, root, racks } = &self.stores;
        // A bookie that changes from one list to the other stands in both for a moment; it is not chosen then.
        let writable = ledgers.children(&root.available()).await?;
        let read_only = ledgers.children(&root.read_only()).await?;
        let bookies =
            |names: Vec<String>| names.into_iter().filter(|name| name != LedgersRoot::READ_ONLY).map(BookieId);
        let listing = Listing { writable: bookies(writable).collect(), read_only: bookies(read_only).collect() };
        self.listed(listing);
        let value = racks.get(RACKS_PATH).await?.map(|node| node.value).unwrap_or_default();
        self.racks_read(value);
        Ok(())
    }

    fn listed(&self, listing: Listing) {
        let (writable, read_only) = (listing.writable.len(), listing.read_only.len());
        if self.state.lock().known.listed(listing) {
            info!(writable, read_only, "the bookies of the cluster have changed");
        }
    }

    fn racks_read(&self, value: Bytes) {
        let mut state = self.state.lock();
        if state.racks.as_ref() == Some(&value) {
            return;
        }
        match RackMap::parse(&value) {
            Ok(map) => {
                if !map.not_understood.is_empty() {
                    warn!(entries = ?map.not_understood, "racks of some bookies in `{RACKS_PATH}` cannot be understood");
                }
                state.known.racks_changed(map);
            }
            Err(error) => warn!(%error, "racks of bookies cannot be understood: those last known count"),
        }
        state.racks = Some(value);
    }
}
