//! Finds the entries of a ledger that lack replicas, from the entry lists of its bookies.

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::wire::Availability;
use bookkeeper_proto::{BookieId, EntryId, LedgerMetadata};
use ledger::Quorums;

use crate::fragments::entries_of;

/// A summary of the replicas that a ledger lacks.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MissingReplicas {
    /// How many entries lack a replica.
    pub entries: u64,
    /// The first of the entries with the fewest replicas. `replicas` is how many it has.
    pub worst: EntryId,
    pub replicas: usize,
    /// The bookies that lack entries.
    pub bookies: BTreeSet<BookieId>,
}

/// Compares what the bookies hold with what they should hold. Returns `None` if their lists show nothing missing.
///
/// `held` has the entry list of each bookie. A bookie without a list counts as holding everything, because a missing
/// list proves nothing.
pub fn missing_replicas(
    quorums: Quorums,
    metadata: &LedgerMetadata,
    held: &BTreeMap<BookieId, Availability>,
) -> Option<MissingReplicas> {
    let mut found: Option<MissingReplicas> = None;
    for (at, segment) in metadata.segments.iter().enumerate() {
        let lists: Vec<Option<&Availability>> = segment.bookies.iter().map(|bookie| held.get(bookie)).collect();
        for entry in entries_of(metadata, at) {
            let lacks = |position: &usize| lists[*position].is_some_and(|list| !list.contains(entry));
            let missing = quorums.write_set(entry).filter(lacks).count();
            if missing == 0 {
                continue;
            }
            let replicas = quorums.write() - missing;
            let gap =
                found.get_or_insert(MissingReplicas { entries: 0, worst: entry, replicas, bookies: BTreeSet::new() });
            gap.entries += 1;
            if replicas < gap.replicas {
                (gap.worst, gap.replicas) = (entry, replicas);
            }
            let bookies = quorums.write_set(entry).filter(lacks).map(|position| &segment.bookies[position]);
            for bookie in bookies {
                if !gap.bookies.contains(bookie) {
                    gap.bookies.insert(bookie.clone());
                }
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::{LedgerState, Segment};

    use super::*;

    /// Checks a closed ledger of ten entries on bookies a, b, c, and from entry 6 on a, b, d. `lists` has the form
    /// `b:0-3,5`; a bookie that is omitted returned no list.
    fn check(quorums: (u32, u32), lists: &str, expected: Option<(u64, i64, usize, &str)>) {
        let segment = |first_entry: i64, names: &str| Segment {
            first_entry: EntryId(first_entry),
            bookies: names.chars().map(|name| BookieId(name.to_string())).collect(),
        };
        let metadata = LedgerMetadata {
            ensemble_size: 3,
            write_quorum: quorums.0,
            ack_quorum: quorums.1,
            state: LedgerState::Closed { last_entry: EntryId(9), length: 0 },
            segments: vec![segment(0, "abc"), segment(6, "abd")],
            digest: None,
            password: None,
            created_ms: None,
            custom: Vec::new(),
            creator_token: None,
        };
        let held = lists.split_whitespace().map(|list| {
            let (bookie, runs) = list.split_once(':').unwrap();
            let runs = runs.split(',').filter(|run| !run.is_empty()).map(|run| {
                let (first, last) = run.split_once('-').unwrap_or((run, run));
                (EntryId(first.parse().unwrap()), EntryId(last.parse().unwrap()))
            });
            (BookieId::from(bookie), Availability::of_runs(runs))
        });
        let found = missing_replicas(Quorums::of(&metadata).unwrap(), &metadata, &held.collect());
        let expected = expected.map(|(entries, worst, replicas, bookies)| MissingReplicas {
            entries,
            worst: EntryId(worst),
            replicas,
            bookies: bookies.chars().map(|name| BookieId(name.to_string())).collect(),
        });
        assert_eq!(found, expected, "{quorums:?} {lists}");
    }

    #[test]
    fn entry_lists_reveal_missing_replicas() {
        check((3, 2), "a:0-9 b:0-9 c:0-5 d:6-9", None);
        check((3, 2), "", None);
        check((3, 2), "a:0-9 b:0-3,5-9 c:0-5 d:6-9", Some((1, 4, 2, "b")));
        check((3, 2), "a:0-9 b:0-3,5-9 c: d:6-9", Some((6, 4, 1, "bc")));
        // Only bookies that returned a list can count as lacking entries.
        check((3, 2), "a: b:", Some((10, 0, 1, "ab")));
        check((3, 2), "a: b: c: d:", Some((10, 0, 0, "abcd")));
        // Entry 4 belongs to b and c; a need not have it.
        check((2, 2), "a:0,2-3,5-6,8-9 b:0-1,3-4,6-7,9 c:1-2,4-5 d:7-8", None);
        check((2, 2), "a:0,2-3,5-6,8-9 b:0-1,3,6-7,9 c:1-2,4-5 d:7-8", Some((1, 4, 1, "b")));
    }
}
