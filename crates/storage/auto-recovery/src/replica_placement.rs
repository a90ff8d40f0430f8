//! Chooses the bookies that receive replicas, by the same rack and region policy as for new ledgers.
//!
//! A *segment* is a range of a ledger's entries that share one ensemble, and a *position* is an index in that ensemble.

use std::collections::BTreeSet;

use bookkeeper_proto::{BookieId, EntryId, LedgerMetadata, Segment};
use ledger::Quorums;
use ledger::placement::{Adherence, Candidate, Groups, Location, Placement, Policy, RackMap};
use rand::Rng;

use crate::fragments::Fragment;

/// A cluster's rack configuration and placement policy.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaPlacement<'a> {
    pub policy: &'a Policy,
    pub racks: &'a RackMap,
}

impl ReplicaPlacement<'_> {
    /// Rates a ledger by its worst segment. The location of a lost bookie counts too, because the loss is repaired
    /// separately. (BookKeeper omits it, and so reports every ledger of a lost bookie as badly placed.)
    pub fn adherence(&self, quorums: Quorums, metadata: &LedgerMetadata) -> Adherence {
        let of_segment = |segment: &Segment| {
            let at: Vec<&Location> = segment.bookies.iter().map(|bookie| self.location_of(bookie)).collect();
            self.policy.adherence(quorums, &at)
        };
        metadata.segments.iter().map(of_segment).min().unwrap_or(Adherence::MeetsDesired)
    }

    /// Returns the `writable` bookies in the ledger's isolation groups. Secondary groups are included only if the
    /// primary groups cannot fill an ensemble.
    pub fn admitted(&self, metadata: &LedgerMetadata, writable: &BTreeSet<BookieId>) -> BTreeSet<BookieId> {
        let Some(Groups { primary, secondary }) = Groups::of(&metadata.custom) else { return writable.clone() };
        let within = |groups: &BTreeSet<String>| -> BTreeSet<BookieId> {
            writable.iter().filter(|bookie| self.racks.admits(bookie, groups)).cloned().collect()
        };
        let first = within(&primary);
        if first.len() >= metadata.ensemble_size as usize { first } else { within(&(&primary | &secondary)) }
    }

    /// Chooses a replacement bookie from outside the ensemble for each of `positions`, in order. If there are too few
    /// bookies, the last positions get none.
    pub fn replacements(
        &self,
        quorums: Quorums,
        ensemble: &[BookieId],
        positions: &[usize],
        writable: &BTreeSet<BookieId>,
        rng: &mut impl Rng,
    ) -> Vec<BookieId> {
        let members = self.with_locations(ensemble);
        let free = self.free(ensemble, writable);
        let placement = self.placement(quorums, &free);
        let placed = (1..=positions.len())
            .rev()
            .find_map(|count| placement.replacements(&members, &positions[..count], rng).ok());
        placed.map(|placed| placed.bookies).unwrap_or_default()
    }

    /// Returns the fewest moves found that make each segment adhere to the policy. Segments that already adhere, or
    /// cannot, get no moves.
    pub fn moves(
        &self,
        quorums: Quorums,
        metadata: &LedgerMetadata,
        writable: &BTreeSet<BookieId>,
        rng: &mut impl Rng,
    ) -> Vec<(Fragment, BookieId)> {
        let writable = &self.admitted(metadata, writable);
        let mut moves = Vec::new();
        for (segment, ensemble) in metadata.segments.iter().map(|segment| &segment.bookies).enumerate() {
            let free = self.free(ensemble, writable);
            let improved = self.placement(quorums, &free).improve(&self.with_locations(ensemble), rng);
            moves.extend(improved.into_iter().map(|(position, to)| (Fragment { segment, position }, to)));
        }
        moves
    }

    /// Whether `to` may take the place of `from` in a ledger that does not name it yet.
    ///
    /// The replicas must stay in at least as many racks and regions, whatever the policy asks for: the ledger's writer
    /// may have had a stricter one. For the same reason, a replica in a known rack does not move to an unknown one.
    pub fn may_move(&self, metadata: &LedgerMetadata, from: &BookieId, to: &BookieId) -> bool {
        let Some(quorums) = Quorums::of(metadata) else { return false };
        let keeps_spread = |Segment { bookies, .. }: &Segment| {
            let Some(position) = bookies.iter().position(|bookie| bookie == from) else { return true };
            let before = Vec::from_iter(bookies.iter().map(|bookie| self.location_of(bookie)));
            let mut after = before.clone();
            after[position] = self.location_of(to);
            // Counts the replicas of an entry that are in the rack, or the region, of the one that moves.
            let crowd = |at: &[&Location], part: fn(&Location) -> &str, entry: usize| {
                let holders = Vec::from_iter(quorums.write_set(EntryId(entry as i64)));
                let shares = |other: &&usize| holders.contains(&position) && part(at[**other]) == part(at[position]);
                holders.iter().filter(shares).count()
            };
            let is_no_closer =
                |part| (0..bookies.len()).all(|entry| crowd(&after, part, entry) <= crowd(&before, part, entry));
            is_no_closer(Location::rack)
                && is_no_closer(Location::region)
                && self.policy.adherence(quorums, &after) >= self.policy.adherence(quorums, &before)
        };
        let is_in_groups = |groups: Groups| self.racks.admits(to, &groups.primary);
        metadata.segments.iter().all(|segment| !segment.bookies.contains(to) && keeps_spread(segment))
            && (self.racks.of(to).is_some() || self.racks.of(from).is_none())
            && Groups::of(&metadata.custom).is_none_or(is_in_groups)
    }

    fn placement<'b>(&'b self, quorums: Quorums, candidates: &'b [Candidate<'b>]) -> Placement<'b> {
        static NONE_EXCLUDED: BTreeSet<BookieId> = BTreeSet::new();
        Placement { policy: self.policy, quorums, candidates, excluded: &NONE_EXCLUDED, writer_location: None }
    }

    fn with_locations<'b>(&'b self, ensemble: &'b [BookieId]) -> Vec<(&'b BookieId, &'b Location)> {
        ensemble.iter().map(|bookie| (bookie, self.location_of(bookie))).collect()
    }

    /// Returns the writable bookies outside the ensemble, so that a bookie being replaced is not chosen again.
    fn free<'b>(&'b self, ensemble: &[BookieId], writable: &'b BTreeSet<BookieId>) -> Vec<Candidate<'b>> {
        let free = writable.iter().filter(|bookie| !ensemble.contains(bookie));
        free.map(|bookie| Candidate { bookie, location: self.location_of(bookie), is_quarantined: false, weight: 1 })
            .collect()
    }

    fn location_of(&self, bookie: &BookieId) -> &Location {
        self.racks.of(bookie).unwrap_or_else(|| self.policy.default_location())
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    #[test]
    fn a_ledger_stays_in_its_groups() {
        let racks = RackMap::parse(br#"{"p": {"p1": {}, "p2": {}}, "s": {"s1": {}}, "x": {"x1": {}}}"#).unwrap();
        let metadata = LedgerMetadata {
            ensemble_size: 2,
            write_quorum: 2,
            ack_quorum: 2,
            state: bookkeeper_proto::LedgerState::Open,
            segments: Vec::new(),
            digest: None,
            password: None,
            created_ms: None,
            custom: vec![Groups::parse("p", "s").unwrap().to_custom_metadata()],
            creator_token: None,
        };
        let ids = |names: &str| names.split(' ').map(BookieId::from).collect::<BTreeSet<_>>();
        let sites = ReplicaPlacement { policy: &Policy::default(), racks: &racks };
        assert_eq!(sites.admitted(&metadata, &ids("p1 p2 s1 x1")), ids("p1 p2"));
        assert_eq!(sites.admitted(&metadata, &ids("p1 s1 x1")), ids("p1 s1"));
    }

    /// A bookie's letters are its region and its rack, and one that begins with `?` has none. The first one is replaced.
    #[test]
    fn a_replica_moves_only_where_it_is_no_closer_to_the_others() {
        for (ensemble, write_quorum, target, expected) in [
            ("?1 ?2 ?3", 3, "?4", true),
            ("?1 ?2 ?3", 3, "?2", false),
            ("wa1 wb1 wc1", 3, "wa2", true),
            ("wa1 wb1 wc1", 3, "wd1", true),
            // The default policy would be content with two racks.
            ("wa1 wb1 wc1", 3, "wb2", false),
            ("wa1 wa2 wb1", 3, "wb2", true),
            ("ea1 wa1 wb1", 3, "wc1", false),
            ("wa1 wb1 wc1", 3, "?1", false),
            // The first and the third bookie hold no entry in common.
            ("wa1 wb1 wc1 wd1", 2, "wc2", true),
            ("wa1 wb1 wc1 wd1", 2, "wd2", false),
        ] {
            let bookies = Vec::from_iter(ensemble.split(' ').map(BookieId::from));
            let placed = BTreeSet::from_iter(ensemble.split(' ').chain([target]).filter(|id| !id.starts_with('?')));
            let racks = placed.iter().map(|id| format!(r#""{id}": {{"rack": "/{}/{}"}}"#, &id[..1], &id[1..2]));
            let racks = format!(r#"{{"default": {{{}}}}}"#, Vec::from_iter(racks).join(","));
            let metadata = LedgerMetadata {
                ensemble_size: bookies.len() as u32,
                write_quorum,
                segments: vec![Segment { first_entry: EntryId(0), bookies: bookies.clone() }],
                ..LedgerMetadata::decode(&crate::widening::tests::ledger_with(3)).unwrap()
            };
            let sites =
                ReplicaPlacement { policy: &Policy::default(), racks: &RackMap::parse(racks.as_bytes()).unwrap() };
            assert_eq!(sites.may_move(&metadata, &bookies[0], &target.into()), expected, "{ensemble} to {target}");
        }
    }

    /// Bookies are named after their racks: `a1` and `a2` are in `/a`, and `rackless1` has no configured rack.
    #[derive(Clone, Copy, Debug)]
    struct Case {
        ensemble: &'static str,
        /// The members of the ensemble that need a replacement.
        lost: &'static str,
        writable: &'static str,
        /// Every outcome that some seed gives, sorted. An outcome names the replacements in the order of `lost`.
        outcomes: &'static [&'static str],
    }

    fn check(case: Case) {
        let ids = |names: &str| names.split_whitespace().map(BookieId::from).collect::<Vec<_>>();
        let (ensemble, writable) = (ids(case.ensemble), ids(case.writable));
        let position_of = |lost: &BookieId| ensemble.iter().position(|member| member == lost).unwrap();
        let positions: Vec<usize> = ids(case.lost).iter().map(position_of).collect();
        let racks = ensemble.iter().chain(&writable).filter(|id| !id.0.starts_with("rackless"));
        let racks = racks.map(|id| format!(r#""{id}": {{"rack": "/{}"}}"#, &id.0[..1])).collect::<BTreeSet<_>>();
        let json = racks.into_iter().collect::<Vec<_>>().join(",");
        let racks = RackMap::parse(format!(r#"{{"default": {{{json}}}}}"#).as_bytes()).unwrap();
        let sites = ReplicaPlacement { policy: &Policy::default(), racks: &racks };
        let quorums = Quorums::new(ensemble.len() as u32, 2, 2).unwrap();
        let writable = writable.into_iter().collect();
        let found: BTreeSet<String> = (0..100)
            .map(|seed| {
                let rng = &mut StdRng::seed_from_u64(seed);
                let found = sites.replacements(quorums, &ensemble, &positions, &writable, rng);
                found.into_iter().map(|id| id.0).collect::<Vec<_>>().join(" ")
            })
            .collect();
        assert_eq!(found.into_iter().collect::<Vec<_>>(), case.outcomes, "{case:?}");
    }

    #[test]
    fn replacements_follow_the_placement_policy() {
        // A bookie in the rack of the lost one is preferred.
        check(Case { ensemble: "a1 b1", lost: "b1", writable: "a1 a2 b2 c1", outcomes: &["b2"] });
        // The next choice is any rack that the other members are not in.
        check(Case { ensemble: "a1 b1", lost: "b1", writable: "a1 a2 c1 d1", outcomes: &["c1", "d1"] });
        // The last choice is the rack of another member.
        check(Case { ensemble: "a1 b1", lost: "b1", writable: "a1 a2", outcomes: &["a2"] });
        // Each of two lost bookies is replaced from its own rack.
        check(Case { ensemble: "a1 b1 c1", lost: "a1 c1", writable: "b1 a2 c2", outcomes: &["a2 c2"] });
        // No bookie appears in an ensemble twice or replaces itself, so there is no replacement.
        check(Case { ensemble: "a1 b1", lost: "b1", writable: "a1 b1", outcomes: &[""] });
        // A partial replacement is better than none.
        check(Case { ensemble: "a1 b1 c1", lost: "a1 c1", writable: "b1 a2", outcomes: &["a2"] });
        // Without configured racks, any bookie outside the ensemble may be chosen.
        check(Case {
            ensemble: "rackless1 rackless2",
            lost: "rackless1",
            writable: "rackless2 rackless3 rackless4",
            outcomes: &["rackless3", "rackless4"],
        });
    }
}
