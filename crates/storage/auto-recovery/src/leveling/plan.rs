//! Decides how much a node gives away, and to which nodes. This module has no I/O.
//!
//! The *level* is how full all disks would be if they were equally full. A node gives away only what it has above the
//! level, and fills no other beyond it. So the nodes need not agree on a plan, and no ledger moves back.

use std::collections::{BTreeMap, BTreeSet};

use bookkeeper_proto::{BookieId, LedgerId};

/// How full the disks of one node are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    pub used_bytes: u64,
    pub total_bytes: u64,
}

pub(super) type Disks = BTreeMap<BookieId, Usage>;

/// What is left of one node's round of moves.
#[derive(Debug)]
pub(super) struct Plan {
    level: f64,
    /// This node, as it will be when the space of its deleted ledgers is free.
    own: Usage,
    targets: Disks,
    /// This node's place among all nodes, from 0 up to 1.
    place: f64,
}

impl Usage {
    /// Returns the used part, from 0 to 1.
    pub(super) fn share(self) -> f64 {
        self.share_with(0.0)
    }

    fn share_with(self, more_bytes: f64) -> f64 {
        (self.used_bytes as f64 + more_bytes) / self.total_bytes.max(1) as f64
    }
}

impl Plan {
    /// Returns `None` unless the node `id` is above the level, and more than `margin` above a writable node below it.
    pub(super) fn new(
        id: &BookieId,
        reclaimable_bytes: u64,
        disks: &Disks,
        writable: &BTreeSet<BookieId>,
        margin: f64,
    ) -> Option<Plan> {
        let own = *disks.get(id)?;
        let sum = |part: fn(&Usage) -> u64| disks.values().map(|usage| part(usage) as f64).sum::<f64>();
        let used_bytes = sum(|usage| usage.used_bytes);
        let total_bytes = sum(|usage| usage.total_bytes);
        let level = used_bytes / total_bytes;
        let mut targets = disks.clone();
        targets.retain(|bookie, usage| writable.contains(bookie) && usage.share() < level);
        let is_too_full = own.share() > level && targets.values().any(|other| own.share() - other.share() > margin);
        is_too_full.then(|| Plan {
            level,
            own: Usage { used_bytes: own.used_bytes.saturating_sub(reclaimable_bytes), ..own },
            targets,
            place: disks.keys().take_while(|other| *other != id).count() as f64 / disks.len() as f64,
        })
    }

    /// Returns what the node has above the level.
    pub(super) fn left_bytes(&self) -> u64 {
        self.own.used_bytes.saturating_sub((self.level * self.own.total_bytes as f64) as u64)
    }

    pub(super) fn is_done(&self) -> bool {
        self.left_bytes() == 0 || self.targets.values().all(|target| target.share() >= self.level)
    }

    pub(super) fn targets(&self) -> BTreeSet<BookieId> {
        self.targets.keys().cloned().collect()
    }

    /// Puts ascending ledgers into the order in which they are tried: towards the older ones, from a start of this
    /// node's own. Neighbours share segments, which are then freed whole, and nodes do not compete for the same ledgers.
    pub(super) fn in_order(&self, mut ledgers: Vec<LedgerId>) -> Vec<LedgerId> {
        let start = (self.place * ledgers.len() as f64) as usize;
        ledgers.reverse();
        ledgers.rotate_left(start);
        ledgers
    }

    /// Returns the nodes, the emptiest first, for which a move of this size brings both disks nearer to the level.
    pub(super) fn targets_for(&self, bytes: u64) -> Vec<BookieId> {
        let half = bytes as f64 / 2.0;
        let gains = |target: &Usage| {
            self.own.share_with(-half) > self.level
                && target.share_with(half) < self.level
                && target.share_with(bytes as f64) < self.own.share()
        };
        let mut targets = Vec::from_iter(self.targets.iter().filter(|(_, usage)| gains(usage)));
        targets.sort_by(|(_, one), (_, other)| one.share().total_cmp(&other.share()));
        targets.into_iter().map(|(bookie, _)| bookie.clone()).collect()
    }

    pub(super) fn note_moved(&mut self, target: &BookieId, bytes: u64) {
        self.note_freed(bytes);
        self.targets.entry(target.clone()).and_modify(|usage| usage.used_bytes += bytes);
    }

    pub(super) fn note_freed(&mut self, bytes: u64) {
        self.own.used_bytes = self.own.used_bytes.saturating_sub(bytes);
    }

    /// Takes the latest report of a target, which may not include the last moves yet. `None` means that it has left.
    pub(super) fn note_report(&mut self, target: &BookieId, report: Option<Usage>) {
        match (self.targets.get_mut(target), report) {
            (Some(usage), Some(report)) => usage.used_bytes = usage.used_bytes.max(report.used_bytes),
            (_, None) | (None, _) => _ = self.targets.remove(target),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is the used bytes of a disk, with `/` and its size unless that is 100. The nodes are named `a`, `b` and so on.
    fn disks(words: &str) -> Disks {
        let usage = |word: &str| {
            let (used, total) = word.split_once('/').unwrap_or((word, "100"));
            Usage { used_bytes: used.parse().unwrap(), total_bytes: total.parse().unwrap() }
        };
        ('a'..).map(|name| BookieId(name.into())).zip(words.split(' ').map(usage)).collect()
    }

    fn plan(id: &BookieId, disks: &Disks) -> Option<Plan> {
        Plan::new(id, 0, disks, &disks.keys().cloned().collect(), 0.08)
    }

    /// Lets each node in turn make a plan and move ledgers of one size, until nothing moves. Returns the moves.
    fn level(disks: &mut Disks, bytes: u64) -> u64 {
        let mut moves = 0;
        loop {
            let before = moves;
            for id in Vec::from_iter(disks.keys().cloned()) {
                let Some(mut plan) = plan(&id, disks) else { continue };
                while let Some(target) = plan.targets_for(bytes).first() {
                    plan.note_moved(target, bytes);
                    disks.get_mut(&id).unwrap().used_bytes -= bytes;
                    disks.get_mut(target).unwrap().used_bytes += bytes;
                    moves += 1;
                    assert!(moves < 1000, "ledgers move back and forth");
                }
            }
            if moves == before {
                return moves;
            }
        }
    }

    #[test]
    fn disks_end_near_the_level_and_no_ledger_moves_twice() {
        for (before, bytes, after, moves) in [
            ("84 84 84 0", 1, "63 63 63 63", 63),
            ("80 80 0 20", 5, "45 45 45 45", 14),
            ("58 54 50", 1, "58 54 50", 0),
            ("59 56 50", 1, "55 56 54", 4),
            ("90 90 100/800", 1, "28 28 224/800", 124),
            // A move would only swap the roles, or fill a small disk.
            ("60 20", 40, "60 20", 0),
            ("850/1000 0/10", 12, "850/1000 0/10", 0),
        ] {
            let mut found = disks(before);
            assert_eq!((level(&mut found, bytes), found), (moves, disks(after)), "{before}");
        }
    }

    #[test]
    fn a_node_gives_away_neither_what_it_can_reclaim_nor_to_a_node_that_is_read_only() {
        let (all, id) = (disks("80 20"), BookieId::from("a"));
        let left = |reclaimable, writable: &str| {
            Plan::new(&id, reclaimable, &all, &[writable.into()].into(), 0.08).map(|plan| plan.left_bytes())
        };
        assert_eq!([left(0, "b"), left(10, "b"), left(40, "b"), left(0, "a")], [Some(30), Some(20), Some(0), None]);
    }

    #[test]
    fn a_target_that_others_have_filled_or_that_has_left_gets_nothing() {
        for (report, is_done) in [(Some(0), false), (Some(50), true), (None, true)] {
            let mut plan = plan(&"a".into(), &disks("80 20")).unwrap();
            plan.note_report(&"b".into(), report.map(|used_bytes| Usage { used_bytes, total_bytes: 100 }));
            assert_eq!((plan.is_done(), plan.targets_for(1).is_empty()), (is_done, is_done), "{report:?}");
        }
    }

    #[test]
    fn each_node_begins_with_ledgers_of_its_own() {
        let order = |id: &str| plan(&id.into(), &disks("80 80 80 0")).unwrap().in_order((0..8).map(LedgerId).collect());
        assert_eq!(["a", "b", "c"].map(|id| order(id)[0].0), [7, 5, 3]);
        assert_eq!(order("b"), [5, 4, 3, 2, 1, 0, 7, 6].map(LedgerId));
    }
}
