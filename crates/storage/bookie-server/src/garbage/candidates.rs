//! Which ledgers have been missing for long enough.

use std::collections::{HashMap, HashSet};

use bookkeeper_proto::LedgerId;

/// Ledgers that were missing in the last passes, and in how many.
#[derive(Debug)]
pub struct Candidates {
    missing: HashMap<LedgerId, u32>,
    passes: u32,
}

/// What may be deleted after a pass.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// These, ascending, if a direct look confirms it.
    Delete(Vec<LedgerId>),
    /// So many at once that something else is likely to be wrong.
    TooMany { due: usize },
}

impl Candidates {
    pub fn new(passes: u32) -> Self {
        Self { missing: HashMap::new(), passes }
    }

    /// After a complete listing: `stored` is what the bookie had before it began. A pass that failed is none, so that it neither
    /// counts nor makes anybody start anew.
    pub fn pass(&mut self, stored: &[LedgerId], listed: &[LedgerId], max_share: f64, always_allowed: usize) -> Verdict {
        let listed: HashSet<LedgerId> = listed.iter().copied().collect();
        let missing = stored.iter().filter(|ledger| !listed.contains(ledger));
        self.missing = missing.map(|ledger| (*ledger, self.missing.get(ledger).map_or(1, |times| times + 1))).collect();
        let due = self.missing.iter().filter(|(_, times)| **times >= self.passes);
        let mut due: Vec<LedgerId> = due.map(|(ledger, _)| *ledger).collect();
        if due.len() > always_allowed && due.len() as f64 > max_share * stored.len() as f64 {
            return Verdict::TooMany { due: due.len() };
        }
        due.sort_unstable();
        Verdict::Delete(due)
    }

    /// It was deleted.
    pub fn forget(&mut self, ledger: LedgerId) {
        self.missing.remove(&ledger);
    }

    pub fn clear(&mut self) {
        self.missing.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(ids: &[i64]) -> Vec<LedgerId> {
        ids.iter().copied().map(LedgerId).collect()
    }

    #[test]
    fn missing_once_is_not_enough() {
        let mut candidates = Candidates::new(2);
        for (stored, listed, expected) in [
            (&[1, 2, 3][..], &[1, 9][..], &[][..]),
            // 2 was seen again, 3 not.
            (&[1, 2, 3], &[1, 2], &[3]),
            // As long as it is not deleted it stays due.
            (&[1, 2, 3], &[1], &[3]),
            (&[1, 2, 3], &[1, 3], &[2]),
            (&[1], &[1], &[]),
        ] {
            let verdict = candidates.pass(&ids(stored), &ids(listed), 1.0, 0);
            assert_eq!(verdict, Verdict::Delete(ids(expected)), "{stored:?} {listed:?}");
        }
    }

    #[test]
    fn too_many_at_once_are_none() {
        let stored: Vec<LedgerId> = (0..10).map(LedgerId).collect();
        for (alive, max_share, always_allowed, expected) in
            [(6, 0.4, 0, Ok(4)), (5, 0.4, 0, Err(5)), (5, 0.4, 5, Ok(5)), (0, 1.0, 0, Ok(10)), (0, 0.0, 9, Err(10))]
        {
            let verdict = Candidates::new(1).pass(&stored, &stored[..alive], max_share, always_allowed);
            let found = match verdict {
                Verdict::Delete(due) => Ok(due.len()),
                Verdict::TooMany { due } => Err(due),
            };
            assert_eq!(found, expected, "{alive} alive");
        }
    }
}
