//! Decides which marked ledger a worker tries next.

use std::collections::BTreeSet;

use bookkeeper_proto::{LedgerId, UnderReplicationPaths};
use metadata::Event;

/// Marked ledgers that this worker has not tried since they were last heard of.
///
/// A list of all marks costs more the more there are, so there is one to begin with. Afterwards the store tells what is marked and
/// what is no longer locked, and the next list is due when something may have been missed and all that is known is tried.
pub struct Candidates {
    marks: String,
    locks: String,
    /// With their places in this worker's own order, so that not all workers want the same ledger.
    untried: BTreeSet<(u64, LedgerId)>,
    order: u64,
    may_lack_some: bool,
}

impl Candidates {
    /// `order`: random; another one for each worker.
    pub fn new(paths: &UnderReplicationPaths, order: u64) -> Candidates {
        let (marks, locks) = (format!("{}/", paths.ledgers()), format!("{}/", paths.locks()));
        // Odd, so that no two ledgers have the same place.
        Candidates { marks, locks, untried: BTreeSet::new(), order: order | 1, may_lack_some: true }
    }

    pub fn add(&mut self, ledger: LedgerId) {
        self.untried.insert(((ledger.0 as u64).wrapping_mul(self.order), ledger));
    }

    /// Takes in what happened below the nodes of auto-recovery.
    pub fn hear(&mut self, event: &Event) {
        let (path, among) = match event {
            Event::Created { path } | Event::Modified { path } => (path, &self.marks),
            // Whoever had it may have given up.
            Event::Deleted { path } => (path, &self.locks),
            Event::ChildrenChanged { .. } => return,
            Event::Resync => return self.suspect(),
        };
        let name = path.strip_prefix(among.as_str()).and_then(|below| below.rsplit('/').next());
        if let Some(ledger) = name.and_then(UnderReplicationPaths::parse_name) {
            self.add(ledger);
        }
    }

    /// There may be marks that were not heard of.
    pub fn suspect(&mut self) {
        self.may_lack_some = true;
    }

    /// Whether only a list of all marks can tell more.
    pub fn wants_list(&self) -> bool {
        self.may_lack_some && self.untried.is_empty()
    }

    pub fn listed(&mut self, ledgers: Vec<LedgerId>) {
        self.may_lack_some = false;
        ledgers.into_iter().for_each(|ledger| self.add(ledger));
    }

    /// The next one to try.
    pub fn take(&mut self) -> Option<LedgerId> {
        self.untried.pop_first().map(|(_, ledger)| ledger)
    }
}

#[cfg(test)]
mod tests {
    use bookkeeper_proto::LedgersRoot;

    use super::*;

    /// `mN`: N is marked; `MN`: once more; `lN`, `uN`: N is locked, unlocked; `dN`: its mark is deleted; `?`: something was missed;
    /// `LN,N`: the list; `t`: a ledger is tried. Expected: what is tried, `L` where a list is wanted first.
    fn check(input: &str, expected: &str) {
        let paths = UnderReplicationPaths::new(&LedgersRoot::default());
        // In ascending order.
        let mut candidates = Candidates::new(&paths, 1);
        let mut seen = Vec::new();
        for word in input.split_whitespace() {
            let (what, ledgers) = word.split_at(1);
            let ledgers: Vec<LedgerId> = ledgers.split(',').filter_map(|id| id.parse().ok().map(LedgerId)).collect();
            let path = |path: fn(&UnderReplicationPaths, LedgerId) -> String| path(&paths, ledgers[0]).into();
            match what {
                "m" => candidates.hear(&Event::Created { path: path(UnderReplicationPaths::ledger) }),
                "M" => candidates.hear(&Event::Modified { path: path(UnderReplicationPaths::ledger) }),
                "d" => candidates.hear(&Event::Deleted { path: path(UnderReplicationPaths::ledger) }),
                "l" => candidates.hear(&Event::Created { path: path(UnderReplicationPaths::lock) }),
                "u" => candidates.hear(&Event::Deleted { path: path(UnderReplicationPaths::lock) }),
                "?" => candidates.hear(&Event::Resync),
                "L" => candidates.listed(ledgers),
                _ if candidates.wants_list() => seen.push("L".to_owned()),
                _ => seen.push(candidates.take().map_or("-".to_owned(), |ledger| ledger.to_string())),
            }
        }
        assert_eq!(seen.join(" "), expected, "{input}");
    }

    #[test]
    fn marks_are_listed_only_when_nothing_else_is_known() {
        check("t L1,2,3 t t t t", "L 1 2 3 -");
        check("t L m5 M5 m4 t t t", "L 4 5 -");
        check("t L1 l1 d1 t t u1 t t", "L 1 - 1 -");
        // What was missed is looked for once what is known is tried.
        check("t L1,2 ? t ? t t L3 t t", "L 1 2 L 3 -");
    }

    #[test]
    fn every_worker_has_an_order_of_its_own() {
        let orders = [7, 0x9e37_79b9_7f4a_7c15_u64, 0xc2b2_ae3d_27d4_eb4f].map(|order| {
            let mut candidates = Candidates::new(&UnderReplicationPaths::new(&LedgersRoot::default()), order);
            candidates.listed((0..100).map(LedgerId).collect());
            std::iter::from_fn(|| candidates.take()).collect::<Vec<_>>()
        });
        assert!(orders.iter().all(|order| order.len() == 100));
        assert!(orders[0][0..5] != orders[1][0..5] && orders[1][0..5] != orders[2][0..5]);
    }
}
