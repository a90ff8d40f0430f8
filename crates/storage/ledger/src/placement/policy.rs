use super::location::{DEFAULT_RACK, DEFAULT_REGION, DEFAULT_ZONE};
use super::search::{Ring, Site, Spread};
use super::{Adherence, Location};

/// How far apart the bookies of a write quorum should stand.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Policy {
    /// It does not matter. (`bookkeeperClientRackawarePolicyEnabled` and `bookkeeperClientRegionawarePolicyEnabled` are off.)
    Random,
    /// In several racks: `RackawareEnsemblePlacementPolicy`.
    RackAware { racks: Minimum },
    /// In several regions, and there in several racks: `RegionAwareEnsemblePlacementPolicy`.
    RegionAware {
        /// `reppMinimumRegionsForDurability`; the original enforces it where `reppRegionsToWrite` is set.
        regions: Minimum,
        racks: Minimum,
    },
    /// In several zones, and there in several upgrade domains: `ZoneawareEnsemblePlacementPolicy`.
    ZoneAware {
        /// `minNumZonesPerWriteQuorum`, `enforceStrictZoneawarePlacement`. Where it is enforced, bookies without a zone are not
        /// taken.
        zones: Minimum,
        /// `desiredNumZonesPerWriteQuorum`.
        desired_zones: usize,
    },
}

/// How many different places each write quorum covers, or as many as it has bookies.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Minimum {
    /// For racks `bookkeeperClientMinNumRacksPerWriteQuorum`.
    pub count: usize,
    /// Rather no ensemble than one that covers less; for racks `bookkeeperClientEnforceMinNumRacksPerWriteQuorum`.
    pub is_enforced: bool,
}

/// The original's: two racks if possible.
impl Default for Policy {
    fn default() -> Policy {
        Policy::RackAware { racks: Minimum::default() }
    }
}

impl Default for Minimum {
    fn default() -> Minimum {
        Minimum { count: 2, is_enforced: false }
    }
}

/// What a search tries to reach for every write quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Goals {
    desired: Spread,
    /// With less an ensemble does not adhere to the policy.
    pub(super) minimum: Spread,
    /// With less it is none.
    enforced: Spread,
}

impl Policy {
    /// Where a bookie stands that nobody has given a place.
    pub fn default_location(&self) -> &'static Location {
        match self {
            Policy::Random | Policy::RackAware { .. } => &DEFAULT_RACK,
            Policy::RegionAware { .. } => &DEFAULT_REGION,
            Policy::ZoneAware { .. } => &DEFAULT_ZONE,
        }
    }

    /// How well an ensemble is spread whose bookies stand there, in its order.
    pub fn adherence(&self, write_quorum: usize, ensemble: &[&Location]) -> Adherence {
        let ring = Ring::new(ensemble.iter().map(|at| Some(self.site(at))).collect(), write_quorum);
        let goals = self.goals(write_quorum);
        if !ring.covers(goals.minimum) || !ensemble.iter().all(|at| self.admits(at)) {
            Adherence::Fails
        } else if ring.covers(goals.desired) {
            Adherence::Strictly
        } else {
            Adherence::Softly
        }
    }

    /// Whether a bookie that stands there can be taken at all.
    pub(super) fn admits(&self, at: &Location) -> bool {
        !matches!(self, Policy::ZoneAware { zones, .. } if zones.is_enforced && *at == DEFAULT_ZONE)
    }

    /// The place, as far as the policy tells places apart.
    pub(super) fn site<'a>(&self, at: &'a Location) -> Site<'a> {
        match self {
            Policy::Random => Site { region: "", rack: "" },
            Policy::RackAware { .. } => Site { region: "", rack: at.rack() },
            Policy::RegionAware { .. } | Policy::ZoneAware { .. } => Site { region: at.region(), rack: at.rack() },
        }
    }

    pub(super) fn goals(&self, write_quorum: usize) -> Goals {
        let spread = |regions: usize, racks: usize| Spread {
            regions: regions.clamp(1, write_quorum),
            racks: racks.clamp(1, write_quorum),
        };
        let enforced = |minimum: Minimum| if minimum.is_enforced { minimum.count } else { 1 };
        match *self {
            Policy::Random => Goals { desired: Spread::ANY, minimum: Spread::ANY, enforced: Spread::ANY },
            Policy::RackAware { racks } => {
                let minimum = spread(1, racks.count);
                Goals { desired: minimum, minimum, enforced: spread(1, enforced(racks)) }
            }
            Policy::RegionAware { regions, racks } => {
                let minimum = spread(regions.count, racks.count);
                Goals { desired: minimum, minimum, enforced: spread(enforced(regions), enforced(racks)) }
            }
            // An upgrade takes a whole domain down, so that two bookies of one zone are better in two of them.
            Policy::ZoneAware { zones, desired_zones } => Goals {
                desired: spread(desired_zones.max(zones.count), write_quorum),
                minimum: spread(zones.count, 1),
                enforced: spread(enforced(zones), 1),
            },
        }
    }
}

impl Goals {
    /// What to try, from what is desired down to what is enforced. Regions are given up last.
    pub(super) fn best_first(self) -> impl Iterator<Item = Spread> {
        (self.enforced.regions..=self.desired.regions).rev().flat_map(move |regions| {
            // So many racks there are in so many regions.
            let least = self.enforced.racks.max(regions);
            (least..=self.desired.racks.max(least)).rev().map(move |racks| Spread { regions, racks })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Write quorum, and `regions.racks` in the order they are tried.
    fn check(policy: &Policy, write_quorum: usize, expected: &str) {
        let tried =
            policy.goals(write_quorum).best_first().map(|spread| format!("{}.{}", spread.regions, spread.racks));
        assert_eq!(tried.collect::<Vec<_>>().join(" "), expected, "{policy:?} {write_quorum}");
    }

    #[test]
    fn goals_are_given_up_one_after_the_other() {
        let at_least = |count| Minimum { count, is_enforced: false };
        let enforced = |count| Minimum { count, is_enforced: true };
        check(&Policy::Random, 3, "1.1");
        check(&Policy::default(), 3, "1.2 1.1");
        check(&Policy::default(), 1, "1.1");
        check(&Policy::RackAware { racks: enforced(2) }, 3, "1.2");
        check(&Policy::RackAware { racks: enforced(2) }, 1, "1.1");
        check(&Policy::RegionAware { regions: at_least(2), racks: at_least(3) }, 3, "2.3 2.2 1.3 1.2 1.1");
        check(&Policy::RegionAware { regions: enforced(2), racks: at_least(3) }, 3, "2.3 2.2");
        check(&Policy::ZoneAware { zones: enforced(2), desired_zones: 3 }, 3, "3.3 2.3 2.2");
        check(&Policy::ZoneAware { zones: enforced(2), desired_zones: 3 }, 2, "2.2");
    }
}
