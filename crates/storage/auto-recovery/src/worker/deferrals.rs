//! Decides what becomes of a ledger that was worked on, and when it is looked at again.

use std::collections::BTreeMap;
use std::time::Duration;

use bookkeeper_proto::LedgerId;

use crate::auditor::Now;

/// How long ledgers wait.
#[derive(Clone, Copy, Debug)]
pub struct Waits {
    /// `openLedgerRereplicationGracePeriod`: how long the writer of an open ledger may take to replace bookies that are gone.
    pub open_ledger: Duration,
    /// `rwRereplicateBackoffMs`: after the first failure of a ledger; it doubles with each further one.
    pub first_failure: Duration,
    /// `lockReleaseOfFailedLedgerGracePeriod`: what it grows to.
    pub longest_failure: Duration,
}

/// How a look at a ledger ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// Nothing is missing, or the ledger is gone.
    Complete,
    /// The ledger is open, and bookies that its writer adds to are gone.
    OpenWithoutBookies,
    /// Something is missing and cannot be copied now.
    Incomplete,
}

/// What to do with a ledger's lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Order {
    /// The mark goes, and the lock with it.
    Finish,
    /// Nobody else is to work on it either until it is due.
    Hold,
}

/// What to do with a ledger that is due.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Due {
    /// Its writer had time enough: look again, and recover it if it is still open and without bookies.
    Recover(LedgerId),
    /// Anybody may try again.
    Release(LedgerId),
}

/// Ledgers that are locked and wait, and how often each has failed.
pub struct Deferrals {
    waits: Waits,
    waiting: BTreeMap<LedgerId, (Now, Wait)>,
    failures: BTreeMap<LedgerId, u32>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Wait {
    ForWriter,
    AfterFailure,
}

impl Deferrals {
    pub fn new(waits: Waits) -> Self {
        Self { waits, waiting: BTreeMap::new(), failures: BTreeMap::new() }
    }

    pub fn decide(&mut self, now: Now, ledger: LedgerId, outcome: Outcome) -> Order {
        match outcome {
            Outcome::Complete => {
                self.failures.remove(&ledger);
                self.waiting.remove(&ledger);
                Order::Finish
            }
            Outcome::OpenWithoutBookies => {
                self.waiting.insert(ledger, (now + self.waits.open_ledger, Wait::ForWriter));
                Order::Hold
            }
            Outcome::Incomplete => {
                let failures = self.failures.entry(ledger).or_default();
                let doubled = self.waits.first_failure.saturating_mul(1 << (*failures).min(20));
                *failures += 1;
                let until = now + doubled.min(self.waits.longest_failure);
                self.waiting.insert(ledger, (until, Wait::AfterFailure));
                Order::Hold
            }
        }
    }

    /// A ledger whose time has come; it does not wait any more.
    pub fn due(&mut self, now: Now) -> Option<Due> {
        let first = self.waiting.iter().find(|(_, (at, _))| *at <= now);
        let (ledger, wait) = first.map(|(ledger, (_, wait))| (*ledger, *wait))?;
        self.waiting.remove(&ledger);
        Some(match wait {
            Wait::ForWriter => Due::Recover(ledger),
            Wait::AfterFailure => Due::Release(ledger),
        })
    }

    /// When the next ledger is due.
    pub fn next_at(&self) -> Option<Now> {
        self.waiting.values().map(|(at, _)| *at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ledgers_wait_for_their_writer_or_after_a_failure() {
        let seconds = Duration::from_secs;
        let waits = Waits { open_ledger: seconds(30), first_failure: seconds(5), longest_failure: seconds(60) };
        let mut deferrals = Deferrals::new(waits);
        let (a, b) = (LedgerId(1), LedgerId(2));
        assert_eq!(deferrals.decide(seconds(0), a, Outcome::OpenWithoutBookies), Order::Hold);
        assert_eq!(deferrals.decide(seconds(10), b, Outcome::Incomplete), Order::Hold);
        assert_eq!((deferrals.next_at(), deferrals.due(seconds(14))), (Some(seconds(15)), None));
        assert_eq!(deferrals.due(seconds(40)), Some(Due::Recover(a)));
        assert_eq!(deferrals.due(seconds(40)), Some(Due::Release(b)));
        assert_eq!((deferrals.next_at(), deferrals.due(seconds(99))), (None, None));
        // Each further failure takes twice as long, up to a limit, until the ledger is complete once.
        for (now, until) in [(100, 110), (200, 220), (300, 340), (400, 460), (500, 560)] {
            deferrals.decide(seconds(now), b, Outcome::Incomplete);
            assert_eq!(deferrals.next_at(), Some(seconds(until)));
        }
        assert_eq!(deferrals.decide(seconds(600), b, Outcome::Complete), Order::Finish);
        assert_eq!(deferrals.next_at(), None);
        deferrals.decide(seconds(700), b, Outcome::Incomplete);
        assert_eq!(deferrals.next_at(), Some(seconds(705)));
    }
}
