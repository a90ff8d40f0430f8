//! Table and property tests of ensemble placement.

use std::collections::BTreeSet;

use bookkeeper_proto::EntryId;
use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;

mod synchronous;

/// A test bookie, written as its location: `a` is in `/a`, `w1` in `/w/1`, and `-` has no configured rack. A trailing
/// `!` means that it is quarantined.
struct TestBookie {
    bookie: BookieId,
    at: Location,
    is_quarantined: bool,
}

fn parse_bookies(locations: &str, policy: &Policy) -> Vec<TestBookie> {
    let standing = |(number, text): (usize, &str)| {
        let location = text.trim_end_matches('!');
        let path: String = location.chars().flat_map(|part| ['/', part]).collect();
        let at = if location == "-" { policy.default_location().clone() } else { Location::parse(&path).unwrap() };
        TestBookie { bookie: BookieId(format!("{text}:{number}")), at, is_quarantined: text != location }
    };
    locations.split_whitespace().enumerate().map(standing).collect()
}

fn candidates(standing: &[TestBookie]) -> Vec<Candidate<'_>> {
    let known = standing.iter().map(|TestBookie { bookie, at, is_quarantined }| (bookie, at, *is_quarantined));
    known.map(|(bookie, location, is_quarantined)| Candidate { bookie, location, is_quarantined, weight: 1 }).collect()
}

fn at_least(count: usize) -> Minimum {
    Minimum { count, is_enforced: false }
}

fn enforced(count: usize) -> Minimum {
    Minimum { count, is_enforced: true }
}

fn quorums(ensemble: usize, write: usize) -> Quorums {
    Quorums::new(ensemble as u32, write as u32, 1).unwrap()
}

/// Returns the distinct outcomes of 200 seeds: the locations of the chosen bookies (with `*` if they do not adhere to
/// the policy), or "available of wanted".
fn outcomes(choose: impl Fn(&mut StdRng) -> Result<Placed, NotEnoughBookies>) -> String {
    let outcome = |seed| match choose(&mut StdRng::seed_from_u64(seed)) {
        Ok(placed) => {
            let locations: Vec<_> = placed.bookies.iter().map(|bookie| bookie.0.split(':').next().unwrap()).collect();
            locations.join(" ") + if placed.adheres { "" } else { "*" }
        }
        Err(NotEnoughBookies { wanted, available }) => format!("{available} of {wanted}"),
    };
    let outcomes: BTreeSet<String> = (0..200).map(outcome).collect();
    outcomes.into_iter().collect::<Vec<_>>().join(", ")
}

/// `size` is the ensemble size and the write quorum.
fn check_new(policy: &Policy, size: (usize, usize), own: Option<&str>, from: &str, expected: &str) {
    let (standing, own) = (parse_bookies(from, policy), own.map(|own| Location::parse(own).unwrap()));
    let placement = Placement {
        policy,
        quorums: quorums(size.0, size.1),
        candidates: &candidates(&standing),
        excluded: &BTreeSet::new(),
        writer_location: own.as_ref(),
    };
    let found = outcomes(|rng| placement.new_ensemble(rng));
    assert_eq!(found, expected, "{policy:?} {size:?} {own:?} from {from}");
}

/// Replaces the bookie at `position` in `ensemble`. All bookies of the ensemble are still candidates; those in `/x` are
/// excluded.
fn check_replacement(policy: &Policy, write: usize, ensemble: &str, position: usize, from: &str, expected: &str) {
    let (members, standing) = (parse_bookies(ensemble, policy), parse_bookies(&format!("{ensemble} {from}"), policy));
    let members: Vec<_> = members.iter().map(|TestBookie { bookie, at, .. }| (bookie, at)).collect();
    let placement = Placement {
        policy,
        quorums: quorums(members.len(), write),
        candidates: &candidates(&standing),
        excluded: &standing.iter().filter(|other| other.at.rack() == "/x").map(|other| other.bookie.clone()).collect(),
        writer_location: None,
    };
    let found = outcomes(|rng| placement.replacement(&members, position, rng));
    assert_eq!(found, expected, "{policy:?} {write} {ensemble} {position} from {from}");
}

/// The last bookie is preferred, and the ensemble is the first two.
#[test]
fn a_preferred_bookie_takes_the_place_of_the_nearest_member() {
    let (policy, excluded) = (&Policy::region_aware(0, at_least(2)), &BTreeSet::new());
    for (from, expected) in [("w1 w2 w2", [0, 2]), ("w1 e1 e2", [0, 2]), ("w1 w1", [0, 1]), ("w1 e1 e1!", [0, 1])] {
        let standing = parse_bookies(from, policy);
        let (id, candidates) = (|at: usize| standing[at].bookie.clone(), &candidates(&standing));
        let placement = Placement { policy, quorums: quorums(2, 2), candidates, excluded, writer_location: None };
        let mut ensemble = [0, 1].map(id);
        placement.prefer(&id(standing.len() - 1), &mut ensemble);
        assert_eq!(ensemble, expected.map(id), "{from}");
    }
}

#[test]
fn racks_are_spread() {
    let policy = &Policy::default();
    check_new(policy, (2, 2), None, "a a b", "a b, b a");
    check_new(policy, (1, 1), None, "a b", "a, b");
    check_new(policy, (3, 3), None, "a a a b c", "a b c, a c b, b a c, b c a, c a b, c b a");
    // Write quorums wrap around the end of the ensemble.
    check_new(policy, (4, 2), None, "a a b b", "a b a b, b a b a");
    check_new(policy, (3, 2), None, "a a b b", "a b a*, a b b*, b a a*, b a b*");
    // `b c` looks as good as any other start but is a dead end, so the search must backtrack.
    check_new(policy, (4, 2), None, "a a b c", "a b a c, a c a b, b a c a, c a b a");
}

#[test]
fn racks_are_spread_only_if_there_are_some() {
    check_new(&Policy::default(), (2, 2), None, "a a", "a a*");
    check_new(&Policy::default(), (2, 2), None, "- -", "- -*");
    check_new(&Policy::default(), (2, 2), None, "- - a", "- a, a -");
    check_new(&Policy::default(), (3, 2), None, "a b", "2 of 3");
    check_new(&Policy::RackAware { racks: enforced(2) }, (2, 2), None, "a a", "1 of 2");
    check_new(&Policy::RackAware { racks: enforced(2) }, (3, 2), None, "a a b b", "2 of 3");
    check_new(&Policy::Random, (2, 2), None, "a a b", "a a, a b, b a");
}

#[test]
fn the_first_bookie_is_close_to_the_writer() {
    check_new(&Policy::default(), (2, 2), Some("/a"), "a a b c", "a b, a c");
    check_new(&Policy::default(), (2, 2), Some("/d"), "a b", "a b, b a");
    check_new(&Policy::Random, (1, 1), Some("/a"), "a b", "a, b");
    let regions = &Policy::RegionAware { regions: at_least(2), racks: at_least(2) };
    check_new(regions, (2, 2), Some("/w/1"), "w1 w2 e1 e2", "w1 e1, w1 e2");
    check_new(regions, (2, 2), Some("/w/3"), "w1 w2 e1", "w1 e1, w2 e1");
}

#[test]
fn a_quarantined_bookie_is_taken_when_there_is_no_other_way() {
    let policy = &Policy::default();
    check_new(policy, (2, 2), None, "a b! c", "a c, c a");
    check_new(policy, (2, 2), None, "a a b!", "a a*");
    check_new(policy, (2, 2), None, "a a! b!", "a b!");
    check_new(policy, (3, 3), None, "a a b! b!", "a a b!");
    check_new(&Policy::RackAware { racks: enforced(2) }, (2, 2), None, "a a b!", "a b!");
}

#[test]
fn regions_count_before_racks() {
    let policy = &Policy::RegionAware { regions: at_least(2), racks: at_least(2) };
    check_new(policy, (2, 2), None, "w1 w2 e1", "e1 w1, e1 w2, w1 e1, w2 e1");
    check_new(policy, (2, 2), None, "w1 w1 w2", "w1 w2*, w2 w1*");
    check_new(policy, (2, 2), None, "- w1", "- w1, w1 -");
    let balanced = "e1 w1 w2 e1, e1 w2 w1 e1, w1 e1 w2 e1, w2 e1 w1 e1";
    check_new(policy, (4, 4), None, "w1 w1 w2 e1 e1 e1", balanced);
    let strict = &Policy::RegionAware { regions: enforced(2), racks: at_least(2) };
    check_new(strict, (2, 2), None, "w1 w2", "1 of 2");
    // The rack-aware policy ignores the region part of a location.
    check_new(&Policy::default(), (2, 2), Some("/w/1"), "w1 w2 e1", "w1 e1, w1 w2");
}

#[test]
fn zones_are_strict_and_have_upgrade_domains() {
    let policy = &Policy::ZoneAware { zones: enforced(2), desired_zones: 3 };
    check_new(policy, (3, 3), Some("/a/1"), "a1 a1 b1 c1", "a1 b1 c1, a1 c1 b1");
    check_new(policy, (3, 3), Some("/b/1"), "a1 a1 a2 b1", "b1 a1 a2, b1 a2 a1");
    check_new(policy, (2, 2), None, "a1 a2", "1 of 2");
    check_new(policy, (2, 2), None, "a1 -", "1 of 2");
}

#[test]
fn a_replacement_prefers_the_rack_of_the_failed_bookie() {
    let policy = &Policy::default();
    check_replacement(policy, 2, "a b", 1, "a b c", "b");
    check_replacement(policy, 2, "a x", 1, "a c", "c");
    check_replacement(policy, 2, "a x", 1, "a", "a*");
    check_replacement(policy, 2, "a a", 1, "a b", "b");
    check_replacement(policy, 2, "a x", 1, "", "0 of 1");
    let regions = &Policy::RegionAware { regions: at_least(2), racks: at_least(2) };
    check_replacement(regions, 2, "w1 e1", 1, "w2 e2 s1", "e2");
}

#[test]
fn a_failed_bookie_is_chosen_again_only_as_a_last_resort() {
    check_replacement(&Policy::default(), 2, "a b", 1, "", "b");
    check_replacement(&Policy::default(), 2, "a b", 1, "c", "c");
    check_replacement(&Policy::default(), 2, "a x", 1, "x x", "0 of 1");
}

#[test]
fn an_enforced_minimum_applies_only_to_changed_write_quorums() {
    let policy = &Policy::RackAware { racks: enforced(2) };
    check_replacement(policy, 2, "a x", 1, "a", "0 of 1");
    // The first two bookies already shared a rack.
    check_replacement(policy, 2, "a a b c", 3, "b d", "d*");
}

#[test]
fn several_replacements_at_once() {
    let check = |ensemble: &str, positions: &[usize], from: &str, expected: &str| {
        let policy = &Policy::default();
        let (members, free) = (parse_bookies(ensemble, policy), parse_bookies(&format!("{ensemble} {from}"), policy));
        let members: Vec<_> = members.iter().map(|TestBookie { bookie, at, .. }| (bookie, at)).collect();
        let placement = Placement {
            policy,
            quorums: quorums(members.len(), 2),
            candidates: &candidates(&free),
            excluded: &members.iter().map(|(bookie, _)| (*bookie).clone()).collect(),
            writer_location: None,
        };
        let found = outcomes(|rng| placement.replacements(&members, positions, rng));
        assert_eq!(found, expected, "{ensemble} {positions:?} from {from}");
    };
    check("a b c", &[1, 2], "b c d", "b c");
    check("a b a c", &[1, 3], "b a", "b a*");
    check("a b c", &[0, 1], "d", "1 of 2");
}

/// `expected` is the locations of the improved ensemble over many seeds, in the notation of `TestBookie`.
#[test]
fn an_ensemble_is_improved_by_few_moves() {
    let check = |policy: &Policy, write: usize, ensemble: &str, from: &str, expected: &str| {
        let (members, free) = (parse_bookies(ensemble, policy), parse_bookies(&format!("{ensemble} {from}"), policy));
        let members: Vec<_> = members.iter().map(|TestBookie { bookie, at, .. }| (bookie, at)).collect();
        let placement = Placement {
            policy,
            quorums: quorums(members.len(), write),
            candidates: &candidates(&free),
            excluded: &BTreeSet::new(),
            writer_location: None,
        };
        let found = outcomes(|rng| {
            let mut bookies: Vec<BookieId> = members.iter().map(|(bookie, _)| (*bookie).clone()).collect();
            for (position, bookie) in placement.improve(&members, rng) {
                assert!(!bookies.contains(&bookie), "{bookie} would be in it twice");
                bookies[position] = bookie;
            }
            Ok(Placed { bookies, adheres: true })
        });
        assert_eq!(found, expected, "{policy:?} {write} {ensemble} from {from}");
    };
    let racks = &Policy::default();
    check(racks, 2, "a b", "c", "a b");
    check(racks, 2, "a a", "a b", "a b");
    check(racks, 3, "a a a", "a b c", "a a b, a a c");
    check(racks, 2, "a a a a", "b b b", "a b a b");
    check(racks, 2, "a b b a", "a b", "a b a b");
    // There is no other rack, or it has too few bookies.
    check(racks, 2, "a a", "a a", "a a");
    check(racks, 2, "a a a a", "b", "a a a a");
    check(&Policy::Random, 2, "a a", "b", "a a");
    let zones = &Policy::ZoneAware { zones: enforced(2), desired_zones: 3 };
    check(zones, 2, "a1 -", "b1", "a1 b1");
}

#[test]
fn how_well_an_ensemble_is_spread() {
    let check = |policy: &Policy, write: usize, ensemble: &str, expected: Adherence| {
        let standing = parse_bookies(ensemble, policy);
        let at: Vec<&Location> = standing.iter().map(|standing| &standing.at).collect();
        assert_eq!(policy.adherence(quorums(at.len(), write), &at), expected, "{policy:?} {write} {ensemble}");
    };
    let (racks, regions) = (&Policy::default(), &Policy::RegionAware { regions: at_least(2), racks: at_least(2) });
    check(racks, 2, "a b", Adherence::MeetsDesired);
    check(racks, 2, "a b a", Adherence::Fails);
    check(racks, 3, "a b a", Adherence::MeetsDesired);
    check(racks, 1, "a a", Adherence::MeetsDesired);
    check(racks, 2, "- -", Adherence::Fails);
    check(&Policy::Random, 2, "- -", Adherence::MeetsDesired);
    check(regions, 2, "w1 w2", Adherence::Fails);
    check(regions, 2, "w1 e1", Adherence::MeetsDesired);
    let zones = &Policy::ZoneAware { zones: enforced(2), desired_zones: 3 };
    check(zones, 3, "a1 b1 c1", Adherence::MeetsDesired);
    check(zones, 3, "a1 b1 a2", Adherence::MeetsMinimum);
    check(zones, 3, "a1 a1 a2", Adherence::Fails);
    check(zones, 2, "a1 -", Adherence::Fails);
}

/// A cluster in which each bookie is in one of four racks of two regions, and the placement requirements.
#[derive(Clone, Debug)]
struct Case {
    locations: Vec<Location>,
    size: usize,
    write: usize,
    regions: usize,
    racks: usize,
    is_enforced: bool,
    seed: u64,
}

impl Case {
    fn any() -> impl Strategy<Value = Case> {
        let location = (0..2, 0..2).prop_map(|(region, rack)| Location::parse(&format!("/{region}/{rack}")).unwrap());
        let locations = proptest::collection::vec(location, 1..=6);
        let sizes = (1..=5_usize).prop_flat_map(|size| (Just(size), 1..=size));
        let case = |(locations, (size, write), regions, racks, is_enforced, seed)| Case {
            locations,
            size,
            write,
            regions,
            racks,
            is_enforced,
            seed,
        };
        (locations, sizes, 1..=2_usize, 1..=4_usize, any::<bool>(), any::<u64>()).prop_map(case)
    }

    fn policy(&self) -> Policy {
        let minimum = |count| Minimum { count, is_enforced: self.is_enforced };
        Policy::RegionAware { regions: minimum(self.regions), racks: minimum(self.racks) }
    }

    /// Whether all write quorums that contain one of `positions` adhere to the policy.
    fn adheres(&self, ensemble: &[&Location], positions: &[usize]) -> bool {
        (0..self.size as i64).all(|entry| {
            let quorum: Vec<_> = quorums(self.size, self.write).write_set(EntryId(entry)).collect();
            let regions: BTreeSet<_> = quorum.iter().map(|position| ensemble[*position].region()).collect();
            let racks: BTreeSet<_> = quorum.iter().map(|position| ensemble[*position].rack()).collect();
            let is_covered = regions.len() >= self.regions.min(self.write) && racks.len() >= self.racks.min(self.write);
            is_covered || !quorum.iter().any(|position| positions.contains(position))
        })
    }

    /// Checks by brute force whether any assignment of `free` to the `open` positions makes `positions` adhere.
    fn is_possible<'a>(
        &self,
        ensemble: &mut [&'a Location],
        free: &[&'a Location],
        open: &[usize],
        positions: &[usize],
    ) -> bool {
        let Some((position, others)) = open.split_first() else { return self.adheres(ensemble, positions) };
        let before = ensemble[*position];
        let found = (0..free.len()).any(|taken| {
            ensemble[*position] = free[taken];
            let left = [&free[..taken], &free[taken + 1..]].concat();
            self.is_possible(ensemble, &left, others, positions)
        });
        ensemble[*position] = before;
        found
    }

    /// `members` is the current ensemble, empty for a new one. `open` lists the positions that need a bookie.
    fn check(&self, members: &[Location], open: &[usize]) {
        let named = |at: &Location, name: &str, number| (BookieId(format!("{name}:{number}")), at.clone());
        let free: Vec<_> = self.locations.iter().enumerate().map(|(number, at)| named(at, "free", number)).collect();
        let members: Vec<_> = members.iter().enumerate().map(|(number, at)| named(at, "member", number)).collect();
        let members: Vec<_> = members.iter().map(|(bookie, at)| (bookie, at)).collect();
        let known = free.iter().map(|(bookie, at)| (bookie, at)).chain(members.iter().copied());
        let failed = open.iter().filter_map(|position| members.get(*position)).map(|(bookie, _)| (*bookie).clone());
        let candidates: Vec<_> =
            known.map(|(bookie, location)| Candidate { bookie, location, is_quarantined: false, weight: 1 }).collect();
        let policy = self.policy();
        let placement = Placement {
            policy: &policy,
            quorums: quorums(self.size, self.write),
            candidates: &candidates,
            excluded: &failed.collect(),
            writer_location: None,
        };
        let rng = &mut StdRng::seed_from_u64(self.seed);
        let result = if members.is_empty() {
            placement.new_ensemble(rng)
        } else {
            placement.replacement(&members, open[0], rng)
        };

        let anywhere = &self.locations[0];
        let mut ensemble: Vec<_> = (0..self.size).map(|i| members.get(i).map_or(anywhere, |(_, at)| at)).collect();
        let locations: Vec<_> = self.locations.iter().collect();
        let is_enough = locations.len() >= open.len();
        let can_adhere = is_enough && self.is_possible(&mut ensemble, &locations, open, open);
        assert_eq!(result.is_ok(), is_enough && (can_adhere || !self.is_enforced), "{result:?}");
        let Ok(placed) = result else { return };
        assert_eq!(placed.bookies.len(), open.len());
        assert_eq!(placed.bookies.iter().collect::<BTreeSet<_>>().len(), open.len(), "a bookie was chosen twice");
        for (position, bookie) in open.iter().zip(&placed.bookies) {
            ensemble[*position] = &free.iter().find(|(id, _)| id == bookie).expect("only free bookies are chosen").1;
        }
        assert_eq!(self.adheres(&ensemble, open), can_adhere);
        let all: Vec<_> = (0..self.size).collect();
        assert_eq!(placed.adheres, self.adheres(&ensemble, &all));
    }
}

proptest! {
    #[test]
    fn a_new_ensemble_adheres_if_any_does(case in Case::any()) {
        case.check(&[], &(0..case.size).collect::<Vec<_>>());
    }

    #[test]
    fn a_changed_ensemble_adheres_if_any_does(case in Case::any(), members in 0..1024_u32, open in 0..5_usize) {
        let member = |i| Location::parse(&format!("/{}/{}", (members >> (2 * i)) & 1, (members >> (2 * i + 1)) & 1)).unwrap();
        let members: Vec<_> = (0..case.size).map(member).collect();
        case.check(&members, &[open % case.size]);
    }
}
