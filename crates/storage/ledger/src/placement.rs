//! Chooses the bookies of a ledger so that losing a rack or a region does not lose all replicas of an entry.
//!
//! This module does no I/O: candidates go in, chosen bookies come out, and randomness comes from the caller's
//! generator. A [`Policy`] says how widely the bookies of a write quorum should be spread. A [`Location`] says where a
//! bookie is; [`Racks`] reads it from the operator's rack configuration. `search` finds bookies that satisfy the
//! policy.
//!
//! **Invariants.** No bookie appears in an ensemble twice. If every write quorum can cover the required racks and
//! regions, the chosen ensemble does. Under [`Policy::Synchronous`], no choice lets too few regions form an ack quorum.

mod groups;
mod location;
mod policy;
mod racks;
mod search;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use bookkeeper_proto::BookieId;
use rand::Rng;
use rand::seq::SliceRandom;

pub use self::groups::Groups;
pub use self::location::Location;
pub use self::policy::{Minimum, Policy};
pub use self::racks::{RACKS_PATH, RackMap, RackMapError, Racks};

use self::search::{FreeBookie, OpenPosition, Ring, Search};
use crate::{NotEnoughBookies, Quorums};

/// The inputs for choosing bookies.
#[derive(Clone, Copy, Debug)]
pub struct Placement<'a> {
    pub policy: &'a Policy,
    pub quorums: Quorums,
    /// The writable bookies.
    pub candidates: &'a [Candidate<'a>],
    /// Candidates that must never be chosen.
    pub excluded: &'a BTreeSet<BookieId>,
    /// The writer's location, if known. It is the preferred location for the first bookie of a new ensemble.
    pub writer_location: Option<&'a Location>,
}

/// A writable bookie and its location.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    pub bookie: &'a BookieId,
    pub location: &'a Location,
    /// The bookie failed often recently, and is chosen only if the other candidates are not enough.
    pub is_quarantined: bool,
    /// Among equally suitable candidates, the chance of being chosen is proportional to this.
    pub weight: u64,
}

/// How well an ensemble adheres to a placement policy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Adherence {
    /// Some write quorum covers less than the policy's minimum.
    Fails,
    /// Every write quorum covers the policy's minimum, but some cover less than the policy desires.
    MeetsMinimum,
    /// Every write quorum covers as much as the policy desires.
    MeetsDesired,
}

/// The bookies that were chosen.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placed {
    pub bookies: Vec<BookieId>,
    /// Whether each write quorum of the ensemble covers as many racks, regions or zones as the policy requires.
    pub adheres: bool,
}

impl Placement<'_> {
    /// Chooses the bookies for a new ledger, in ensemble order.
    ///
    /// # Errors
    /// There are too few bookies, or an enforced minimum cannot be met. In the second case, `available` is the number
    /// of bookies that could be placed without violating the minimum.
    pub fn new_ensemble(&self, rng: &mut impl Rng) -> Result<Placed, NotEnoughBookies> {
        let size = self.quorums.ensemble();
        let own = self.writer_location.map(|at| self.policy.site(at));
        let openings: Vec<_> = (0..size)
            .map(|position| OpenPosition { position, preferred_site: own.filter(|_| position == 0) })
            .collect();
        self.fill(&Ring::new(vec![None; size], self.quorums.write()), &openings, self.candidates.to_vec(), rng)
    }

    /// Puts `preferred` into a new ensemble if it is a healthy candidate. It takes the place of the member that is nearest
    /// to it, so the ensemble covers as many racks and regions as before.
    pub(crate) fn prefer(&self, preferred: &BookieId, ensemble: &mut [BookieId]) {
        let find = |bookie: &BookieId| self.candidates.iter().find(|candidate| candidate.bookie == bookie);
        let Some(own) = find(preferred).filter(|own| !own.is_quarantined && self.policy.admits(own.location)) else {
            return;
        };
        let site = self.policy.site(own.location);
        let distance = |member: &&mut BookieId| {
            let other = find(member).map(|other| self.policy.site(other.location));
            (**member != *preferred, other.map(|other| (other.region != site.region, other != site)))
        };
        if !self.excluded.contains(preferred)
            && let Some(nearest) = ensemble.iter_mut().min_by_key(distance)
        {
            *nearest = preferred.clone();
        }
    }

    /// Chooses a replacement bookie for `position`, preferably in the rack of the bookie that it replaces. `ensemble`
    /// lists the current bookies with their last known locations.
    ///
    /// The former bookie is chosen again only if there is no alternative.
    /// # Errors
    /// As for [`Self::new_ensemble`], except that only write quorums that contain `position` are checked.
    pub fn replacement(
        &self,
        ensemble: &[(&BookieId, &Location)],
        position: usize,
        rng: &mut impl Rng,
    ) -> Result<Placed, NotEnoughBookies> {
        self.replacements(ensemble, &[position], rng)
    }

    /// Like [`Self::replacement`], for several positions at once. The bookies are returned in the order of `positions`.
    ///
    /// # Errors
    /// As for [`Self::replacement`]. A call with fewer positions may succeed.
    pub fn replacements(
        &self,
        ensemble: &[(&BookieId, &Location)],
        positions: &[usize],
        rng: &mut impl Rng,
    ) -> Result<Placed, NotEnoughBookies> {
        let mut sites: Vec<_> = ensemble.iter().map(|(_, at)| Some(self.policy.site(at))).collect();
        let openings: Vec<_> =
            positions.iter().map(|at| OpenPosition { position: *at, preferred_site: sites[*at].take() }).collect();
        let is_former = |free: &Candidate<'_>| positions.iter().any(|at| ensemble[*at].0 == free.bookie);
        let mut candidates = self.candidates.to_vec();
        candidates.retain(|free| is_former(free) || !ensemble.iter().any(|(member, _)| *member == free.bookie));
        candidates.iter_mut().for_each(|free| free.is_quarantined |= is_former(free));
        self.fill(&Ring::new(sites, self.quorums.write()), &openings, candidates, rng)
    }

    /// Returns as few replacements as possible that make the ensemble adhere to the policy. The result is empty if the
    /// ensemble already adheres or no solution was found.
    pub fn improve(&self, ensemble: &[(&BookieId, &Location)], rng: &mut impl Rng) -> Vec<(usize, BookieId)> {
        let at: Vec<&Location> = ensemble.iter().map(|(_, at)| *at).collect();
        if self.policy.adherence(self.quorums, &at) != Adherence::Fails {
            return Vec::new();
        }
        // A member either keeps its position or leaves the ensemble; it never moves to another position.
        let members = ensemble.iter().map(|(member, _)| (*member).clone());
        let excluded = &members.chain(self.excluded.iter().cloned()).collect();
        let placement = Placement { excluded, ..*self };
        let sites: Vec<_> = at.iter().map(|at| self.policy.admits(at).then(|| self.policy.site(at))).collect();
        let minimum = self.policy.goals(self.quorums).minimum;
        let mut options: Vec<_> = (0..at.len())
            .map(|start| Ring::positions_to_change(&sites, self.quorums.write(), minimum, start))
            .collect();
        options.sort_by_key(Vec::len);
        let improved = options.into_iter().find_map(|positions| {
            let placed = placement.replacements(ensemble, &positions, rng).ok().filter(|placed| placed.adheres)?;
            Some(positions.into_iter().zip(placed.bookies).collect())
        });
        improved.unwrap_or_default()
    }

    /// Chooses a bookie for each of `openings`, from the healthy candidates if possible and otherwise from all.
    fn fill(
        &self,
        ring: &Ring<'_>,
        openings: &[OpenPosition<'_>],
        mut candidates: Vec<Candidate<'_>>,
        rng: &mut impl Rng,
    ) -> Result<Placed, NotEnoughBookies> {
        candidates
            .retain(|candidate| !self.excluded.contains(candidate.bookie) && self.policy.admits(candidate.location));
        candidates.shuffle(rng);
        if candidates.windows(2).any(|pair| pair[0].weight != pair[1].weight) {
            // Each draws an exponential waiting time at the rate of its weight. Positive floats sort like their bits.
            candidates.sort_by_cached_key(|candidate| {
                let uniform = (f64::from(rng.next_u32()) + 0.5) / (f64::from(u32::MAX) + 1.0);
                (-uniform.ln() / candidate.weight as f64).to_bits()
            });
        }
        candidates.sort_by_key(|candidate| candidate.is_quarantined);
        let healthy = candidates.partition_point(|candidate| !candidate.is_quarantined);
        let free = candidates.into_iter().enumerate().map(|(rank, candidate)| FreeBookie {
            site: self.policy.site(candidate.location),
            bookie: candidate.bookie,
            is_quarantined: candidate.is_quarantined,
            rank,
        });
        let free: Vec<_> = free.collect();
        // As in BookKeeper, choosing a quarantined bookie is worse than leaving the entries in one rack.
        self.fill_from(&free[..healthy], ring, openings)
            .or_else(|error| if healthy < free.len() { self.fill_from(&free, ring, openings) } else { Err(error) })
    }

    /// Chooses among `free`, with the widest spread that the search can reach.
    fn fill_from<'b>(
        &self,
        free: &[FreeBookie<'b>],
        ring: &Ring<'b>,
        openings: &[OpenPosition<'b>],
    ) -> Result<Placed, NotEnoughBookies> {
        let wanted = openings.len();
        if free.len() < wanted {
            return Err(NotEnoughBookies { wanted, available: free.len() });
        }
        let goals = self.policy.goals(self.quorums);
        let mut available = 0;
        for spread in goals.best_first() {
            let mut search = Search::new(ring.clone(), free, spread);
            if search.fill(openings) {
                let adheres = search.ring().covers(goals.minimum);
                return Ok(Placed { bookies: search.into_chosen(), adheres });
            }
            available = search.most_chosen();
        }
        Err(NotEnoughBookies { wanted, available })
    }
}
