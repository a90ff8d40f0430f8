//! Chooses the bookies that receive replicas, by the same rack and region policy as for new ledgers.
//!
//! A *segment* is a range of a ledger's entries that share one ensemble, and a *position* is an index in that ensemble.

use std::collections::BTreeSet;

use bookkeeper_proto::{BookieId, LedgerMetadata, Segment};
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

    /// Bookies are named after their racks: `a1` and `a2` are in `/a`, and `-1` has no configured rack.
    fn check(ensemble: &str, positions: &[usize], writable: &str, expected: &[&str]) {
        let ids = |names: &str| names.split_whitespace().map(BookieId::from).collect::<Vec<_>>();
        let (ensemble, writable) = (ids(ensemble), ids(writable));
        let racks = ensemble.iter().chain(&writable).filter(|id| !id.0.starts_with('-'));
        let racks = racks.map(|id| format!(r#""{id}": {{"rack": "/{}"}}"#, &id.0[..1])).collect::<BTreeSet<_>>();
        let json = racks.into_iter().collect::<Vec<_>>().join(",");
        let racks = RackMap::parse(format!(r#"{{"default": {{{json}}}}}"#).as_bytes()).unwrap();
        let sites = ReplicaPlacement { policy: &Policy::default(), racks: &racks };
        let quorums = Quorums::new(ensemble.len() as u32, 2, 2).unwrap();
        let writable = writable.into_iter().collect();
        let found: BTreeSet<String> = (0..100)
            .map(|seed| {
                let rng = &mut StdRng::seed_from_u64(seed);
                let found = sites.replacements(quorums, &ensemble, positions, &writable, rng);
                found.into_iter().map(|id| id.0).collect::<Vec<_>>().join(" ")
            })
            .collect();
        assert_eq!(found.into_iter().collect::<Vec<_>>(), expected, "{ensemble:?} {positions:?} {writable:?}");
    }

    #[test]
    fn replacements_follow_the_placement_policy() {
        // The same rack is preferred, then a rack that the other bookies are not in.
        check("a1 b1", &[1], "a1 a2 b2 c1", &["b2"]);
        check("a1 b1", &[1], "a1 a2 c1 d1", &["c1", "d1"]);
        check("a1 b1", &[1], "a1 a2", &["a2"]);
        check("a1 b1 c1", &[0, 2], "b1 a2 c2", &["a2 c2"]);
        // No bookie appears in an ensemble twice or replaces itself.
        check("a1 b1", &[1], "a1 b1", &[""]);
        // A partial replacement is better than none.
        check("a1 b1 c1", &[0, 2], "b1 a2", &["a2"]);
        check("-1 -2", &[0], "-2 -3 -4", &["-3", "-4"]);
    }
}
