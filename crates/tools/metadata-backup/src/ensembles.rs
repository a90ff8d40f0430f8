//! Rebuilds the ensembles of a ledger from the entries that each bookie holds.

use std::collections::BTreeMap;

use bookkeeper_proto::wire::Availability;
use bookkeeper_proto::{BookieId, EntryId, Segment};
use ledger::Quorums;

/// The entries of one ledger on each bookie that has any.
pub(crate) type Replicas = BTreeMap<BookieId, Availability>;

/// Returns segments in which the write set of each entry up to `last` has as many of its holders as possible. They
/// differ from the `known` ones, which begin at entry 0, only where a bookie lacks an entry that another one has.
pub(crate) fn rebuild(quorums: Quorums, known: &[Segment], replicas: &Replicas, last: EntryId) -> Vec<Segment> {
    let (mut ensemble, mut later) = (known[0].bookies.clone(), known[1..].iter().peekable());
    let mut segments = Vec::<Segment>::new();
    for entry in (0..=last.0.max(0)).map(EntryId) {
        if let Some(segment) = later.next_if(|segment| segment.first_entry <= entry) {
            ensemble.clone_from(&segment.bookies);
        }
        let holds = |bookie: &BookieId| replicas.get(bookie).is_some_and(|held| held.contains(entry));
        for position in quorums.write_set(entry) {
            let is_spare =
                |bookie: &&BookieId| holds(bookie) && quorums.write_set(entry).all(|at| ensemble[at] != **bookie);
            if !holds(&ensemble[position])
                && let Some(spare) = replicas.keys().find(is_spare)
            {
                match ensemble.iter().position(|member| member == spare) {
                    Some(elsewhere) => ensemble.swap(position, elsewhere),
                    None => ensemble[position] = spare.clone(),
                }
            }
        }
        if segments.last().is_none_or(|segment| segment.bookies != ensemble) {
            segments.push(Segment { first_entry: entry, bookies: ensemble.clone() });
        }
    }
    segments
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn every_replica_is_found_after_ensemble_changes(
            write in 1..4u32,
            stripes in 0..3u32,
            changes in prop::collection::vec((0..200i64, 0..5usize, 0..8u32), 0..6),
        ) {
            let (quorums, id) = (Quorums::new(write + stripes, write, 1).unwrap(), |n: u32| BookieId(n.to_string()));
            let mut ensemble: Vec<_> = (0..write + stripes).map(id).collect();
            let known = [Segment { first_entry: EntryId(0), bookies: ensemble.clone() }];
            let mut held = BTreeMap::<BookieId, Vec<EntryId>>::new();
            for entry in (0..200).map(EntryId) {
                for (_, position, bookie) in changes.iter().filter(|change| change.0 == entry.0) {
                    if !ensemble.contains(&id(*bookie)) {
                        ensemble[position % quorums.ensemble()] = id(*bookie);
                    }
                }
                quorums.write_set(entry).for_each(|at| held.entry(ensemble[at].clone()).or_default().push(entry));
            }
            let replicas: Replicas = held.into_iter().map(|(bookie, held)| (bookie, Availability::of(held))).collect();
            let segments = rebuild(quorums, &known, &replicas, EntryId(199));
            prop_assert!(segments.len() <= 1 + changes.len() * quorums.ensemble(), "{segments:?}");
            for entry in (0..200).map(EntryId) {
                let segment = segments.iter().rfind(|segment| segment.first_entry <= entry).unwrap();
                prop_assert!(quorums.write_set(entry).all(|at| replicas[&segment.bookies[at]].contains(entry)));
            }
        }
    }
}
