//! Which bookies a ledger is put on, so that the loss of a rack or of a region does not take all copies of an entry.
//!
//! Pure decisions: who can be chosen comes in, who is chosen goes out, and chance comes from a generator. A [`Policy`] says how
//! far apart the bookies of a write quorum should stand, a [`Location`] where each stands ([`Racks`] reads it from what operators
//! have written). `search` finds bookies that satisfy both.
//!
//! **Invariants.** No bookie stands in an ensemble twice. If the wanted racks and regions can be covered by every write quorum, they
//! are.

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

use self::search::{Free, Opening, Ring, Search};
use crate::{NotEnoughBookies, Quorums};

/// What a choice of bookies depends on.
#[derive(Clone, Copy, Debug)]
pub struct Placement<'a> {
    pub policy: &'a Policy,
    pub quorums: Quorums,
    /// The bookies that take entries.
    pub candidates: &'a [Candidate<'a>],
    /// Those among them that are not taken, whatever happens.
    pub excluded: &'a BTreeSet<BookieId>,
    /// Where the writer is, if that is known: the first bookie of a new ensemble is sought there.
    pub own: Option<&'a Location>,
}

#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    pub bookie: &'a BookieId,
    pub at: &'a Location,
    /// It failed often of late, and is taken only when the others are not enough.
    pub is_quarantined: bool,
}

/// How far apart the bookies of an ensemble stand, by a policy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Adherence {
    /// Some write quorum covers less than the policy's minimum.
    Fails,
    /// The minimum, but not all that the policy would like to have.
    Softly,
    Strictly,
}

/// Who was chosen.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Placed {
    pub bookies: Vec<BookieId>,
    /// Each write quorum of the ensemble covers as many racks, regions or zones as the policy asks for.
    pub adheres: bool,
}

impl Placement<'_> {
    /// Bookies for a new ledger, in the order of its ensemble.
    ///
    /// # Errors
    /// Also when there are bookies enough, but an enforced minimum would be missed: `available` is how many could be placed before it
    /// was.
    pub fn new_ensemble(&self, rng: &mut impl Rng) -> Result<Placed, NotEnoughBookies> {
        let size = self.quorums.ensemble();
        let own = self.own.map(|at| self.policy.site(at));
        let openings: Vec<_> =
            (0..size).map(|position| Opening { position, best_at: own.filter(|_| position == 0) }).collect();
        self.fill(&Ring::new(vec![None; size], self.quorums.write()), &openings, self.candidates.to_vec(), rng)
    }

    /// Who takes over a position of an ensemble, at best in the rack of the bookie that was there. `ensemble`: its bookies, and where
    /// they stand or stood.
    ///
    /// The former bookie comes back only when there is no other way.
    /// # Errors
    /// As for a new ensemble; write quorums without the position do not count.
    pub fn successor(
        &self,
        ensemble: &[(&BookieId, &Location)],
        position: usize,
        rng: &mut impl Rng,
    ) -> Result<Placed, NotEnoughBookies> {
        self.successors(ensemble, &[position], rng)
    }

    /// The same for several positions at once; the bookies are in the order of `positions`.
    ///
    /// # Errors
    /// As for one. With fewer positions it may succeed.
    pub fn successors(
        &self,
        ensemble: &[(&BookieId, &Location)],
        positions: &[usize],
        rng: &mut impl Rng,
    ) -> Result<Placed, NotEnoughBookies> {
        let mut sites: Vec<_> = ensemble.iter().map(|(_, at)| Some(self.policy.site(at))).collect();
        let openings: Vec<_> =
            positions.iter().map(|at| Opening { position: *at, best_at: sites[*at].take() }).collect();
        let is_former = |free: &Candidate<'_>| positions.iter().any(|at| ensemble[*at].0 == free.bookie);
        let mut candidates = self.candidates.to_vec();
        candidates.retain(|free| is_former(free) || !ensemble.iter().any(|(member, _)| *member == free.bookie));
        candidates.iter_mut().for_each(|free| free.is_quarantined |= is_former(free));
        self.fill(&Ring::new(sites, self.quorums.write()), &openings, candidates, rng)
    }

    /// Bookies that take over positions, as few as possible, so that the ensemble adheres to the policy; none if it does already, or
    /// if no way was found.
    pub fn improve(&self, ensemble: &[(&BookieId, &Location)], rng: &mut impl Rng) -> Vec<(usize, BookieId)> {
        let at: Vec<&Location> = ensemble.iter().map(|(_, at)| *at).collect();
        if self.policy.adherence(self.quorums.write(), &at) != Adherence::Fails {
            return Vec::new();
        }
        // Whoever is in it stays where he is, or goes: nobody changes places.
        let members = ensemble.iter().map(|(member, _)| (*member).clone());
        let excluded = &members.chain(self.excluded.iter().cloned()).collect();
        let placement = Placement { excluded, ..*self };
        let sites: Vec<_> = at.iter().map(|at| self.policy.admits(at).then(|| self.policy.site(at))).collect();
        let minimum = self.policy.goals(self.quorums.write()).minimum;
        let mut ways: Vec<_> =
            (0..at.len()).map(|start| Ring::to_change(&sites, self.quorums.write(), minimum, start)).collect();
        ways.sort_by_key(Vec::len);
        let improved = ways.into_iter().find_map(|positions| {
            let placed = placement.successors(ensemble, &positions, rng).ok().filter(|placed| placed.adheres)?;
            Some(positions.into_iter().zip(placed.bookies).collect())
        });
        improved.unwrap_or_default()
    }

    fn fill(
        &self,
        ring: &Ring<'_>,
        openings: &[Opening<'_>],
        mut candidates: Vec<Candidate<'_>>,
        rng: &mut impl Rng,
    ) -> Result<Placed, NotEnoughBookies> {
        candidates.retain(|candidate| !self.excluded.contains(candidate.bookie) && self.policy.admits(candidate.at));
        candidates.shuffle(rng);
        candidates.sort_by_key(|candidate| candidate.is_quarantined);
        let healthy = candidates.partition_point(|candidate| !candidate.is_quarantined);
        let free = candidates.into_iter().enumerate().map(|(turn, candidate)| Free {
            site: self.policy.site(candidate.at),
            bookie: candidate.bookie,
            is_quarantined: candidate.is_quarantined,
            turn,
        });
        let free: Vec<_> = free.collect();
        // As in the original, it is worse to take a bookie that fails than to leave the entries in one rack.
        self.fill_from(&free[..healthy], ring, openings)
            .or_else(|error| if healthy < free.len() { self.fill_from(&free, ring, openings) } else { Err(error) })
    }

    fn fill_from<'b>(
        &self,
        free: &[Free<'b>],
        ring: &Ring<'b>,
        openings: &[Opening<'b>],
    ) -> Result<Placed, NotEnoughBookies> {
        let wanted = openings.len();
        if free.len() < wanted {
            return Err(NotEnoughBookies { wanted, available: free.len() });
        }
        let goals = self.policy.goals(self.quorums.write());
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
