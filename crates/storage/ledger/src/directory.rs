//! Tracks the bookies of a cluster and provides access to them: see [`RegisteredBookies`].
//!
//! `known` chooses bookies from the last known state (registrations, racks, and recent failures from `quarantine`).
//! `connections` resolves addresses and caches connections. This module holds the task that watches the metadata store.
//! Unlike most of this crate, it needs a tokio runtime.
//!
//! **Invariants.** The last known state stays valid until the store reports a change. A failed read changes nothing,
//! and an empty list of bookies is taken as a problem of the store, not of the bookies. A quarantined bookie is
//! avoided, but never excluded. An unreachable or slow bookie replaces no other, and joins a new ensemble only if there
//! are too few without it.

mod connections;
mod known;
mod lag;
mod local;
mod missed;
mod quarantine;
mod reachability;
#[cfg(test)]
mod tests;
mod weights;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bookkeeper_proto::{BookieId, LedgersRoot};
use bytes::Bytes;
use metadata::{Event, MetadataError, MetadataStore, Watch};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use runtime::{BackgroundJob, Cutoff, HashMap, TaskKind};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{Instrument as _, info, info_span, warn};

pub use self::connections::RemoteBookies;
pub use self::known::{DirectoryConfig, Listing};
pub use self::local::LocalBookie;
pub use self::missed::RETURNS;
pub use self::quarantine::QuarantineConfig;

use self::known::{KnownBookies, PlacementRequest};
use self::lag::MeteredBookie;
use self::missed::Missed;
use crate::placement::{Groups, Placed, RACKS_PATH, RackMap};
use crate::remote::RemoteConfig;
use crate::{BookieAccess, Bookies, Lag, NotEnoughBookies, Quorums};

/// The metadata stores that hold the bookie registrations and the rack configuration.
#[derive(Clone)]
pub struct DirectoryStores {
    /// The store in which bookies register, below `root`.
    pub ledgers: Arc<dyn MetadataStore>,
    pub root: LedgersRoot,
    /// The store that holds the rack configuration ([`RACKS_PATH`]). This is the brokers' store, usually the same as
    /// `ledgers`.
    pub racks: Arc<dyn MetadataStore>,
}

/// Each rollover writes to the metadata store, so the return of a bookie must not cause all of them at once.
const MAX_WIDENED_PER_SECOND: u32 = 100;

/// The bookies that are registered in a cluster's metadata store.
///
/// A background task watches the store until this value is dropped.
pub struct RegisteredBookies {
    directory: Arc<Directory>,
    /// `None` in the result of [`Bookies::including_read_only`].
    watch_task: Option<JoinHandle<()>>,
    includes_read_only: bool,
}

/// The state that [`RegisteredBookies`] shares with its watch task.
struct Directory {
    stores: DirectoryStores,
    remote: RemoteBookies,
    local: Option<LocalBookie>,
    /// The origin of the times that are passed to [`KnownBookies`].
    began: Instant,
    state: Mutex<State>,
    missed: Missed,
    max_lag_bytes: Option<usize>,
    /// The access to each bookie, if `max_lag_bytes` is set.
    metered: Mutex<HashMap<BookieId, Arc<MeteredBookie>>>,
}

struct State {
    known: KnownBookies,
    rng: StdRng,
    /// The last value read from the rack node, kept so that an invalid value is logged only once.
    racks: Option<Bytes>,
    /// Whether the most recently chosen ensemble adhered to the placement policy, kept so that only changes are logged.
    adheres: bool,
    /// See [`Bookies::is_alone`]. Only the deletion of the other cookies makes it true again.
    is_alone: bool,
    /// See [`Bookies::members`].
    members: usize,
    /// A second since [`Directory::began`], and how often [`Bookies::admits_wider`] has agreed in it.
    widened: (u64, u32),
}

impl RegisteredBookies {
    /// Reads the registered bookies and their racks, then watches for changes in the background.
    ///
    /// `rng` breaks ties between equally suitable bookies. The watch task and the connections run on `runtime`.
    /// # Errors
    /// The metadata store cannot be read.
    pub async fn follow(
        stores: DirectoryStores,
        config: DirectoryConfig,
        remote: RemoteConfig,
        rng: StdRng,
        runtime: &Handle,
    ) -> Result<RegisteredBookies, MetadataError> {
        // The watches are set before the first read, so that no change is missed in between.
        let registrations = stores.ledgers.watch(&stores.root.available());
        let racks = stores.racks.watch(RACKS_PATH);
        let remote = RemoteBookies::new(stores.ledgers.clone(), stores.root.clone(), remote, runtime.clone());
        let local = config.local.clone();
        let (weighs_disks, max_lag_bytes) = (config.weighs_disks, config.max_lag_bytes);
        let cookies = stores.ledgers.watch(&stores.root.cookies());
        let state = State {
            known: KnownBookies::new(config),
            rng,
            racks: None,
            adheres: true,
            is_alone: local.is_some(),
            members: 0,
            widened: (0, 0),
        };
        let directory = Arc::new(Directory {
            stores,
            remote,
            local,
            began: Instant::now(),
            state: Mutex::new(state),
            missed: Missed::default(),
            max_lag_bytes,
            metered: Mutex::default(),
        });
        directory.refresh(true).await?;
        let following = {
            let directory = directory.clone();
            // The comparison never ends, and only reads.
            async move {
                runtime::select! {
                    biased;
                    () = directory.clone().follow(registrations, racks, cookies) => {}
                    () = directory.announce_returns() => {}
                    () = directory.compare_disks() => {}
                    () = directory.weigh_disks(), if weighs_disks => {}
                }
            }
        };
        let following = following.instrument(info_span!("bookie directory"));
        Ok(RegisteredBookies {
            directory,
            watch_task: Some(runtime::spawn_on(runtime, TaskKind::Critical("list of bookies"), following)),
            includes_read_only: false,
        })
    }

    /// Returns the last known list of registered bookies.
    pub fn registered(&self) -> Listing {
        self.directory.state.lock().known.registered().clone()
    }

    fn request<'a>(
        &self,
        groups: Option<&'a Groups>,
        quorums: Quorums,
        excluded: &'a BTreeSet<BookieId>,
    ) -> PlacementRequest<'a> {
        PlacementRequest { quorums, groups, excluded, includes_read_only: self.includes_read_only }
    }

    /// Returns the bookies to choose from that are unreachable or slow. With a bounded lag, a slow one that makes
    /// progress is waited for instead.
    fn unresponsive(&self) -> BTreeSet<BookieId> {
        let Directory { state, remote, metered, .. } = &*self.directory;
        let state = state.lock();
        let listing = state.known.registered();
        let mut found = remote.unresponsive(|bookie| {
            if self.includes_read_only { listing.contains(bookie) } else { listing.writable.contains(bookie) }
        });
        let is_waited_for = |known: &Arc<MeteredBookie>| known.is_slow() && known.is_progressing();
        found.retain(|bookie| !metered.lock().get(bookie).is_some_and(is_waited_for));
        found
    }
}

impl Drop for RegisteredBookies {
    fn drop(&mut self) {
        self.watch_task.iter().for_each(JoinHandle::abort);
    }
}

#[async_trait]
impl Bookies for RegisteredBookies {
    async fn reach(&self, bookie: &BookieId) -> Option<Arc<dyn BookieAccess>> {
        let access = match &self.directory.local {
            Some(local) if local.id == *bookie => local.access.clone(),
            _ => self.directory.remote.access_to(bookie).await?,
        };
        let Some(max_bytes) = self.directory.max_lag_bytes else { return Some(access) };
        let mut metered = self.directory.metered.lock();
        if metered.get(bookie).is_none_or(|known| !Arc::ptr_eq(&known.inner, &access)) {
            metered.insert(bookie.clone(), Arc::new(MeteredBookie::new(access, max_bytes)));
        }
        Some(metered[bookie].clone())
    }

    fn lag(&self, bookie: &BookieId) -> Lag {
        self.directory.metered.lock().get(bookie).map_or(Lag::Small, |metered| metered.lag())
    }

    fn bounds_lag(&self) -> bool {
        self.directory.max_lag_bytes.is_some()
    }

    fn writable(&self) -> Vec<BookieId> {
        self.registered().writable.difference(&self.unresponsive()).cloned().collect()
    }

    fn rack_of(&self, host: &str) -> Option<String> {
        Some(self.directory.state.lock().known.rack_map().of_host(host)?.rack().to_owned())
    }

    fn members(&self) -> usize {
        self.directory.state.lock().members
    }

    fn local(&self) -> Option<&BookieId> {
        self.directory.local.as_ref().map(|local| &local.id)
    }

    fn spare_bytes(&self) -> Option<u64> {
        self.directory.local.as_ref()?.access.spare_bytes()
    }

    fn is_alone(&self) -> bool {
        self.directory.state.lock().is_alone
    }

    fn choose(&self, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        self.choose_in(None, quorums)
    }

    fn choose_in(&self, groups: Option<&Groups>, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        let choose_without = |excluded: &BTreeSet<BookieId>| {
            let request = self.request(groups, quorums, excluded);
            self.directory.place(|State { known, rng, .. }, now| known.choose(now, request, rng))
        };
        choose_without(&self.unresponsive()).or_else(|_| choose_without(&BTreeSet::new()))
    }

    fn choose_healthy(&self, groups: Option<&Groups>, quorums: Quorums) -> Result<Vec<BookieId>, NotEnoughBookies> {
        let mut excluded = self.unresponsive();
        excluded.iter().for_each(|bookie| self.directory.note_missed(bookie));
        self.directory.place(|State { known, rng, .. }, now| {
            excluded.extend(known.quarantined(now).cloned());
            known.choose(now, self.request(groups, quorums, &excluded), rng)
        })
    }

    fn admits_wider(&self, groups: Option<&Groups>, wider: Quorums) -> bool {
        let second = self.directory.began.elapsed().as_secs();
        let mut state = self.directory.state.lock();
        state.widened = state.widened.max((second, 0));
        if state.widened.1 >= MAX_WIDENED_PER_SECOND || state.known.registered().writable.len() < wider.ensemble() {
            return false;
        }
        drop(state);
        self.choose_healthy(groups, wider).inspect(|_| self.directory.state.lock().widened.1 += 1).is_ok()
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
        let excluded = &self.unresponsive() | avoided;
        let request = self.request(groups, quorums, &excluded);
        let replacements = self
            .directory
            .place(|State { known, rng, .. }, now| known.replace(now, request, ensemble, position, rng))?;
        Ok(replacements.into_iter().next().expect("one position was to be filled"))
    }

    fn including_read_only(&self) -> Option<Arc<dyn Bookies>> {
        Some(Arc::new(RegisteredBookies {
            directory: self.directory.clone(),
            watch_task: None,
            includes_read_only: true,
        }))
    }

    fn is_registered_read_only(&self, bookie: &BookieId) -> bool {
        self.directory.state.lock().known.registered().read_only.contains(bookie)
    }

    /// Always `true`, because another bookie may register at any time.
    fn can_replace(&self) -> bool {
        true
    }

    fn check_writable(&self, quorums: Quorums) -> Result<(), NotEnoughBookies> {
        self.choose(quorums).map(drop)
    }

    async fn until_reachable(&self, count: usize) {
        self.directory.until_reachable(count).await;
    }

    fn cutoff(&self) -> Option<&Cutoff> {
        Some(&self.directory.remote.config.cutoff)
    }

    fn note_failure(&self, bookie: &BookieId) {
        self.directory.note_missed(bookie);
        // Such failures are not the bookie's fault.
        if self.cutoff().is_some_and(Cutoff::is_set) {
            return;
        }
        let now = self.directory.began.elapsed();
        let State { known, rng, .. } = &mut *self.directory.state.lock();
        if known.note_failure(now, bookie, rng) {
            warn!(%bookie, "bookie quarantined after repeated failures; new ensembles avoid it for a while");
        }
    }

    fn note_slow(&self, bookie: &BookieId) {
        self.directory.state.lock().known.note_slow(self.directory.began.elapsed(), bookie);
    }

    fn is_healthy(&self, bookie: &BookieId) -> bool {
        let is_healthy = self.directory.state.lock().known.is_healthy(self.directory.began.elapsed(), bookie);
        is_healthy && self.is_responsive(bookie)
    }

    fn is_responsive(&self, bookie: &BookieId) -> bool {
        self.directory.remote.known(bookie).is_none_or(|known| known.is_responsive())
    }
}

impl Directory {
    /// Runs `choose` on the current state, and logs when adherence to the placement policy changes.
    fn place(
        &self,
        choose: impl FnOnce(&mut State, Duration) -> Result<Placed, NotEnoughBookies>,
    ) -> Result<Vec<BookieId>, NotEnoughBookies> {
        let now = self.began.elapsed();
        let mut state = self.state.lock();
        let placed = choose(&mut state, now)?;
        if std::mem::replace(&mut state.adheres, placed.adheres) != placed.adheres {
            let adheres = placed.adheres;
            info!(adheres, "adherence of new ensembles to the placement policy has changed");
        }
        Ok(placed.bookies)
    }

    /// Refreshes the state after every watch event, and after a delay if a read failed. Returns when the store shuts
    /// down.
    async fn follow(self: Arc<Self>, mut registrations: Watch, mut racks: Watch, mut cookies: Watch) {
        let mut job = BackgroundJob::new("read the list of bookies");
        loop {
            // Any branch order is correct because everything is read again; events of the other branches stay in their
            // queues.
            let change = async {
                runtime::select! {
                    event = registrations.next() => (event, false),
                    event = racks.next() => (event, false),
                    event = cookies.next() => (event, true),
                }
            };
            let (event, is_of_cookies) = job.wait_for(change).await.unwrap_or((Some(Event::Resync), true));
            let Some(event) = event else { return };
            let more = std::iter::from_fn(|| registrations.try_next().or_else(|| racks.try_next()));
            std::iter::once(event).chain(more).for_each(|event| self.on_watch_event(&event));
            let refreshed = self.refresh(is_of_cookies || job.is_failing()).await;
            job.record(refreshed);
        }
    }

    /// Clears the failure history of a bookie that registers as writable: it has just started, or accepts writes again.
    fn on_watch_event(&self, event: &Event) {
        let Event::Created { path } = event else { return };
        let writable = path.strip_prefix(&*self.stores.root.available()).and_then(|name| name.strip_prefix('/'));
        if let Some(name) = writable {
            let bookie = name.into();
            self.state.lock().known.clear_history(&bookie);
            self.remote.known(&bookie).inspect(|known| known.has_started());
        }
    }

    async fn refresh(&self, counts_members: bool) -> Result<(), MetadataError> {
        let DirectoryStores { ledgers, root, racks } = &self.stores;
        // A bookie that switches between writable and read-only is briefly in both lists, and is not chosen during that
        // time.
        let writable = ledgers.children_from_view(&root.available()).await?;
        let read_only = ledgers.children(&root.read_only()).await?;
        let bookies =
            |names: Vec<String>| names.into_iter().filter(|name| name != LedgersRoot::READ_ONLY).map(BookieId);
        let listing = Listing { writable: bookies(writable).collect(), read_only: bookies(read_only).collect() };
        let may_be_alone = self.local.is_some() && listing.writable.len() + listing.read_only.len() == 1;
        self.update_listing(listing);
        // A bookie writes its cookie before it registers, and keeps it while it is down.
        let was_alone = self.state.lock().is_alone;
        if was_alone || may_be_alone || counts_members {
            let members = ledgers.children(&root.cookies()).await?.len();
            let mut state = self.state.lock();
            state.members = members;
            state.is_alone = (was_alone || may_be_alone) && (members == 1 || (members == 0 && was_alone));
        }
        let value = racks.get(RACKS_PATH).await?.map(|node| node.value).unwrap_or_default();
        self.update_racks(value);
        Ok(())
    }

    fn update_listing(&self, listing: Listing) {
        let (writable, read_only) = (listing.writable.len(), listing.read_only.len());
        if self.state.lock().known.update_listing(listing) {
            info!(writable, read_only, "the bookies of the cluster have changed");
        }
    }

    fn update_racks(&self, value: Bytes) {
        let mut state = self.state.lock();
        if state.racks.as_ref() == Some(&value) {
            return;
        }
        match RackMap::parse(&value) {
            Ok(map) => {
                if !map.malformed.is_empty() {
                    warn!(entries = ?map.malformed, "ignoring malformed bookie entries in the rack configuration at `{RACKS_PATH}`");
                }
                state.known.racks_changed(map);
            }
            Err(error) => warn!(%error, "cannot parse the rack configuration; using the last known racks"),
        }
        state.racks = Some(value);
    }
}
