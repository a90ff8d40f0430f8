//! The last known state of a cluster's bookies, and the choice of bookies based on it.

use std::collections::BTreeSet;
use std::time::Duration;

use bookkeeper_proto::BookieId;
use rand::Rng;
use runtime::HashMap;

use super::quarantine::Quarantine;
use super::{LocalBookie, QuarantineConfig};
use crate::placement::{Candidate, Groups, Location, Placed, Placement, Policy, RackMap, Racks};
use crate::{NotEnoughBookies, Quorums};

/// How long readers prefer other bookies to one that was slow.
const SLOW_TIME: Duration = Duration::from_secs(60);

/// Settings for choosing bookies. The defaults are Pulsar's.
#[derive(Clone, Debug)]
pub struct DirectoryConfig {
    pub policy: Policy,
    /// `None` if `bookkeeperClientHealthCheckEnabled` is off.
    pub quarantine: Option<QuarantineConfig>,
    /// The host name or address under which this process may be listed in the rack configuration.
    pub own_host: Option<String>,
    pub local: Option<LocalBookie>,
    /// `maxReplicaLagBytes`: entries wait for a bookie that is further behind than this, for as long as it answers.
    pub max_lag_bytes: Option<usize>,
    /// `bookkeeperDiskWeightBasedPlacementEnabled`: bookies with more free space get more ledgers.
    pub weighs_disks: bool,
    /// `bookkeeperClientIsolationGroups`: ledgers are placed only on bookies of these groups. Empty means no
    /// restriction.
    pub groups: BTreeSet<String>,
    /// `bookkeeperClientSecondaryIsolationGroups`: additional groups, used when the primary groups have too few
    /// bookies.
    pub secondary_groups: BTreeSet<String>,
}

impl Default for DirectoryConfig {
    fn default() -> DirectoryConfig {
        DirectoryConfig {
            policy: Policy::default(),
            quarantine: Some(QuarantineConfig::default()),
            own_host: None,
            local: None,
            max_lag_bytes: None,
            weighs_disks: false,
            groups: BTreeSet::new(),
            secondary_groups: BTreeSet::new(),
        }
    }
}

/// The bookies that are registered.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Listing {
    pub writable: BTreeSet<BookieId>,
    /// A bookie that is in both lists is switching from one to the other, and is not chosen.
    pub read_only: BTreeSet<BookieId>,
}

impl Listing {
    fn is_empty(&self) -> bool {
        self.writable.is_empty() && self.read_only.is_empty()
    }

    pub(super) fn contains(&self, bookie: &BookieId) -> bool {
        self.writable.contains(bookie) || self.read_only.contains(bookie)
    }
}

/// A ledger's requirements for its bookies.
#[derive(Clone, Copy)]
pub(super) struct PlacementRequest<'a> {
    pub(super) quorums: Quorums,
    /// The ledger's own isolation groups, which override those of [`DirectoryConfig`].
    pub(super) groups: Option<&'a Groups>,
    /// Bookies that must not be chosen.
    pub(super) excluded: &'a BTreeSet<BookieId>,
    pub(super) includes_read_only: bool,
}

/// The last known registrations, racks and health of the bookies. All times are durations since an origin that the
/// caller chooses.
pub(super) struct KnownBookies {
    config: DirectoryConfig,
    /// Whether new ensembles include the local bookie.
    pub(super) prefers_local: bool,
    pub(super) weights: super::weights::DiskWeights,
    listing: Listing,
    racks: Racks,
    quarantine: Quarantine,
    /// Bookies that were slow, each with the time until which readers avoid it.
    slow: HashMap<BookieId, Duration>,
}

impl KnownBookies {
    pub(super) fn new(config: DirectoryConfig) -> KnownBookies {
        let quarantine = Quarantine::new(config.quarantine);
        KnownBookies {
            config,
            prefers_local: true,
            weights: Default::default(),
            listing: Listing::default(),
            racks: Racks::default(),
            quarantine,
            slow: HashMap::default(),
        }
    }

    /// Stores a new list of registered bookies and returns whether anything changed.
    ///
    /// An empty list is ignored: after an outage of the metadata store all bookies lose their sessions together, but
    /// keep serving. If they really are gone, requests to the chosen bookies fail soon enough.
    pub(super) fn update_listing(&mut self, listing: Listing) -> bool {
        let has_changed = !listing.is_empty() && listing != self.listing;
        if has_changed {
            self.listing = listing;
        }
        has_changed
    }

    pub(super) fn registered(&self) -> &Listing {
        &self.listing
    }

    pub(super) fn rack_map(&self) -> &RackMap {
        self.racks.current()
    }

    pub(super) fn racks_changed(&mut self, map: RackMap) {
        self.racks.replace(map);
    }

    /// Records a failure and returns whether it puts the bookie into quarantine.
    pub(super) fn note_failure(&mut self, now: Duration, bookie: &BookieId, rng: &mut impl Rng) -> bool {
        self.quarantine.note_failure(now, bookie, rng)
    }

    pub(super) fn note_slow(&mut self, now: Duration, bookie: &BookieId) {
        self.slow.insert(bookie.clone(), now + SLOW_TIME);
    }

    /// Whether the bookie is registered, not quarantined, and has not been slow recently.
    pub(super) fn is_healthy(&self, now: Duration, bookie: &BookieId) -> bool {
        let is_slow = self.slow.get(bookie).is_some_and(|until| now < *until);
        self.listing.contains(bookie) && !self.quarantine.contains(now, bookie) && !is_slow
    }

    /// The writable bookies that are in quarantine.
    pub(super) fn quarantined(&self, now: Duration) -> impl Iterator<Item = &BookieId> {
        self.listing.writable.iter().filter(move |bookie| self.quarantine.contains(now, bookie))
    }

    pub(super) fn clear_history(&mut self, bookie: &BookieId) {
        self.slow.remove(bookie);
        self.quarantine.clear_history(bookie);
    }

    pub(super) fn choose(
        &self,
        now: Duration,
        request: PlacementRequest<'_>,
        rng: &mut impl Rng,
    ) -> Result<Placed, NotEnoughBookies> {
        self.place(now, request, |placement| {
            let mut placed = placement.new_ensemble(rng)?;
            if let Some(local) = self.config.local.as_ref().filter(|_| self.prefers_local) {
                placement.prefer(&local.id, &mut placed.bookies);
            }
            Ok(placed)
        })
    }

    pub(super) fn replace(
        &self,
        now: Duration,
        request: PlacementRequest<'_>,
        ensemble: &[BookieId],
        position: usize,
        rng: &mut impl Rng,
    ) -> Result<Placed, NotEnoughBookies> {
        let ensemble: Vec<_> = ensemble.iter().map(|bookie| (bookie, self.location(bookie))).collect();
        self.place(now, request, |placement| placement.replacement(&ensemble, position, rng))
    }

    /// Chooses bookies within the primary isolation groups and, if that fails, within the primary and secondary groups
    /// together.
    fn place(
        &self,
        now: Duration,
        PlacementRequest { quorums, groups: of_ledger, excluded, includes_read_only }: PlacementRequest<'_>,
        mut place: impl FnMut(&Placement<'_>) -> Result<Placed, NotEnoughBookies>,
    ) -> Result<Placed, NotEnoughBookies> {
        let DirectoryConfig { policy, own_host, groups, secondary_groups, .. } = &self.config;
        let (groups, secondary_groups) =
            of_ledger.map_or((groups, secondary_groups), |own| (&own.primary, &own.secondary));
        let writer_location = own_host.as_ref().and_then(|host| self.racks.current().of_host(host));
        let mut place_in = |groups: &BTreeSet<String>| {
            let candidates = self.candidates(now, groups, includes_read_only);
            place(&Placement { policy, quorums, candidates: &candidates, excluded, writer_location })
        };
        place_in(groups).or_else(|error| {
            if groups.is_empty() || secondary_groups.is_empty() {
                return Err(error);
            }
            place_in(&groups.union(secondary_groups).cloned().collect())
        })
    }

    fn candidates(&self, now: Duration, groups: &BTreeSet<String>, includes_read_only: bool) -> Vec<Candidate<'_>> {
        let writable = self.listing.writable.difference(&self.listing.read_only);
        let read_only = self.listing.read_only.iter().filter(|_| includes_read_only);
        let allowed = writable.chain(read_only).filter(|bookie| self.racks.current().admits(bookie, groups));
        let candidate = |bookie| Candidate {
            bookie,
            location: self.location(bookie),
            is_quarantined: self.quarantine.contains(now, bookie),
            weight: self.weights.of(bookie),
        };
        allowed.map(candidate).collect()
    }

    fn location(&self, bookie: &BookieId) -> &Location {
        let is_registered = self.listing.contains(bookie);
        self.racks.of(bookie, is_registered).unwrap_or_else(|| self.config.policy.default_location())
    }
}
