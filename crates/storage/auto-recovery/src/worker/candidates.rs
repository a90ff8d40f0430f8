//! Decides which marked ledger a replication worker tries next. A ledger is *marked* if it has an under-replication
//! marker in the metadata store.

use std::collections::BTreeSet;

use bookkeeper_proto::{LedgerId, UnderReplicationPaths};
use metadata::Event;

/// The marked ledgers that this worker has not tried since their last watch event.
///
/// Listing all markers gets more expensive as their number grows, so they are listed once at the start. After that,
/// watch events report new markers and released locks. They are listed again only if an event may have been missed and
/// all known candidates have been tried.
pub struct Candidates {
    /// The path prefix of the under-replication markers.
    markers_prefix: String,
    /// The path prefix of the ledger locks.
    locks_prefix: String,
    /// The candidates, each with its sort key in this worker's own order, so that workers do not all compete for the
    /// same ledger.
    untried: BTreeSet<(u64, LedgerId)>,
    /// The ledgers that are known to be marked. Many others are locked too, while they are widened or moved.
    marked: BTreeSet<LedgerId>,
    /// The ledgers for which no bookie was free. They are no candidates until their marker or the bookies change.
    lacking_bookie: BTreeSet<LedgerId>,
    /// The odd multiplier that turns a ledger id into its sort key.
    order: u64,
    /// Whether a watch event may have been missed since the markers were last listed.
    may_be_incomplete: bool,
}

impl Candidates {
    /// `order` seeds the order of the ledgers, and should be random and different for each worker.
    pub fn new(paths: &UnderReplicationPaths, order: u64) -> Candidates {
        let (markers_prefix, locks_prefix) = (format!("{}/", paths.ledgers()), format!("{}/", paths.locks()));
        // An odd multiplier gives every ledger a distinct sort key.
        Candidates {
            markers_prefix,
            locks_prefix,
            untried: BTreeSet::new(),
            marked: BTreeSet::new(),
            lacking_bookie: BTreeSet::new(),
            order: order | 1,
            may_be_incomplete: true,
        }
    }

    /// Adds a ledger to try, unless it is already a candidate or waits for a bookie.
    pub fn add(&mut self, ledger: LedgerId) {
        if !self.lacking_bookie.contains(&ledger) {
            self.untried.insert(((ledger.0 as u64).wrapping_mul(self.order), ledger));
        }
    }

    /// Sets a ledger aside until [`Self::bookies_changed`]. Returns whether it is the only one.
    pub fn wait_for_bookie(&mut self, ledger: LedgerId) -> bool {
        self.lacking_bookie.insert(ledger) && self.lacking_bookie.len() == 1
    }

    pub fn bookies_changed(&mut self) {
        std::mem::take(&mut self.lacking_bookie).into_iter().for_each(|ledger| self.add(ledger));
    }

    pub fn has_waiting(&self) -> bool {
        !self.lacking_bookie.is_empty()
    }

    /// Makes candidates of the waiting ledgers that are not among the ascending `existing` ones. An attempt removes
    /// their markers.
    pub fn note_existing(&mut self, existing: &[LedgerId]) {
        let deleted =
            Vec::from_iter(self.lacking_bookie.extract_if(.., |ledger| existing.binary_search(ledger).is_err()));
        deleted.into_iter().for_each(|ledger| self.add(ledger));
    }

    /// Handles a watch event for the auto-recovery nodes.
    pub fn on_watch_event(&mut self, event: &Event) {
        let (path, is_deleted) = match event {
            Event::Created { path } | Event::Modified { path } => (path, false),
            Event::Deleted { path } => (path, true),
            Event::ChildrenChanged { .. } => return,
            Event::Resync => return self.request_listing(),
        };
        let below = |prefix: &str| UnderReplicationPaths::parse_name(path.strip_prefix(prefix)?.rsplit('/').next()?);
        if let Some(ledger) = below(&self.markers_prefix) {
            self.lacking_bookie.remove(&ledger);
            if is_deleted {
                self.marked.remove(&ledger);
            } else {
                self.marked.insert(ledger);
                self.add(ledger);
            }
        } else if let Some(ledger) =
            below(&self.locks_prefix).filter(|ledger| is_deleted && self.marked.contains(ledger))
        {
            // The lock's holder may have given up on the ledger.
            self.add(ledger);
        }
    }

    /// Records that events may have been missed, so that the markers are listed again.
    pub fn request_listing(&mut self) {
        self.may_be_incomplete = true;
    }

    /// Whether the worker should list all markers now.
    pub fn wants_list(&self) -> bool {
        self.may_be_incomplete && self.untried.is_empty()
    }

    /// Whether there is nothing to try or to list.
    pub fn is_empty(&self) -> bool {
        !self.may_be_incomplete && self.untried.is_empty()
    }

    /// Takes a complete listing of the markers. The `locked` ledgers become candidates when they are unlocked.
    pub fn listed(&mut self, marked: Vec<LedgerId>, locked: &BTreeSet<LedgerId>) {
        self.may_be_incomplete = false;
        marked.iter().filter(|ledger| !locked.contains(ledger)).for_each(|ledger| self.add(*ledger));
        self.marked = marked.into_iter().collect();
    }

    /// Removes and returns the next ledger to try.
    pub fn take(&mut self) -> Option<LedgerId> {
        self.untried.pop_first().map(|(_, ledger)| ledger)
    }
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::LedgersRoot;

    use super::*;

    /// The numbers are ledgers. `expected` has the result of each `try`: a ledger, none, or that a listing is needed.
    fn check(input: &str, expected: &str) {
        let paths = UnderReplicationPaths::new(&LedgersRoot::default());
        // An `order` of 1 sorts the ledgers in ascending order.
        let mut candidates = Candidates::new(&paths, 1);
        let mut seen = Vec::new();
        for step in input.split(", ") {
            let (what, ledgers) = step.split_once(' ').unwrap_or((step, ""));
            let ledgers: Vec<LedgerId> = ledgers.split_whitespace().map(|id| LedgerId(id.parse().unwrap())).collect();
            let path = |path: fn(&UnderReplicationPaths, LedgerId) -> String| path(&paths, ledgers[0]).into();
            match what {
                "marked" => candidates.on_watch_event(&Event::Created { path: path(UnderReplicationPaths::ledger) }),
                "updated" => candidates.on_watch_event(&Event::Modified { path: path(UnderReplicationPaths::ledger) }),
                "unmarked" => candidates.on_watch_event(&Event::Deleted { path: path(UnderReplicationPaths::ledger) }),
                "locked" => candidates.on_watch_event(&Event::Created { path: path(UnderReplicationPaths::lock) }),
                "unlocked" => candidates.on_watch_event(&Event::Deleted { path: path(UnderReplicationPaths::lock) }),
                "resync" => candidates.on_watch_event(&Event::Resync),
                "waits" => _ = candidates.wait_for_bookie(ledgers[0]),
                "bookie" => candidates.bookies_changed(),
                "existing" => candidates.note_existing(&ledgers),
                "listed" => candidates.listed(ledgers, &BTreeSet::new()),
                "listed-locked" => candidates.listed(ledgers.clone(), &ledgers.into_iter().collect()),
                "try" if candidates.wants_list() => seen.push("list first".to_owned()),
                "try" => seen.push(candidates.take().map_or("none".to_owned(), |ledger| format!("ledger {ledger}"))),
                _ => panic!("unknown step `{step}`"),
            }
        }
        assert_eq!(seen.join(", "), expected, "{input}");
    }

    #[test]
    fn markers_are_listed_only_when_no_candidate_is_known() {
        check("try, listed 1 2 3, try, try, try, try", "list first, ledger 1, ledger 2, ledger 3, none");
        check("try, listed, marked 5, updated 5, marked 4, try, try, try", "list first, ledger 4, ledger 5, none");
        check("listed 1, locked 1, try, try, unlocked 1, try, try", "ledger 1, none, ledger 1, none");
        check("listed-locked 1, try, unlocked 1, try", "none, ledger 1");
        // After missed events, the markers are listed only once all known candidates have been tried.
        check(
            "try, listed 1 2, resync, try, resync, try, try, listed 3, try, try",
            "list first, ledger 1, ledger 2, list first, ledger 3, none",
        );
    }

    #[test]
    fn a_ledger_without_a_free_bookie_waits_for_one_or_for_a_new_marker() {
        check("listed, waits 1, unlocked 1, listed 1 2, try, try, bookie, try, try", "ledger 2, none, ledger 1, none");
        check("listed, waits 1, updated 1, try, unlocked 1, try", "ledger 1, ledger 1");
        check("listed, waits 1, unmarked 1, bookie, try", "none");
        check("listed, waits 1, waits 2, existing 2 3, try, try", "ledger 1, none");
    }

    /// Otherwise each ledger that is moved would cost every worker of the cluster two reads.
    #[test]
    fn the_lock_of_a_ledger_that_is_not_marked_concerns_no_worker() {
        check("listed, locked 1, unlocked 1, try", "none");
        check("listed 1, try, locked 1, unmarked 1, unlocked 1, try", "ledger 1, none");
    }

    #[test]
    fn every_worker_has_an_order_of_its_own() {
        let orders = [7, 0x9e37_79b9_7f4a_7c15_u64, 0xc2b2_ae3d_27d4_eb4f].map(|order| {
            let mut candidates = Candidates::new(&UnderReplicationPaths::new(&LedgersRoot::default()), order);
            candidates.listed((0..100).map(LedgerId).collect(), &BTreeSet::new());
            std::iter::from_fn(|| candidates.take()).collect::<Vec<_>>()
        });
        assert!(orders.iter().all(|order| order.len() == 100));
        assert!(orders[0][0..5] != orders[1][0..5] && orders[1][0..5] != orders[2][0..5]);
    }
}
